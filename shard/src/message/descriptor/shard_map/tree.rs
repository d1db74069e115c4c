//! [`Tree`] is the copy-on-write B-tree behind `ShardMap`.
//!
//! A clone shares all nodes except the root, and an update copies only the shared nodes on its path. Empty nodes
//! are removed, but underfull nodes are never merged.
//!
//! Items are ordered by a 64-bit number, their *head*, and then by their key. A node stores its heads contiguously,
//! so a search rarely has to follow a pointer to a key.

use bytes::Bytes;
use std::sync::Arc;

/// The maximum number of items or children in a node.
const WIDTH: usize = if cfg!(test) { 4 } else { 64 };

/// An item of a tree.
pub(super) trait Item: Clone {
    /// The key that orders items with equal heads.
    fn key(&self) -> &Bytes;
}

/// A tree, or one of its nodes. Only a root may be empty.
#[derive(Clone)]
pub(super) enum Tree<T> {
    Leaf(Entries<T>),
    Inner(Entries<Child<T>>),
}

/// The sorted content of a node: its items and their heads.
#[derive(Clone)]
pub(super) struct Entries<T> {
    /// Stored inline, which saves a pointer dereference per level. The extra element holds the overflow before a
    /// split.
    heads: [u64; WIDTH + 1],
    items: Vec<T>,
}

/// A subtree, with the key of its first item.
#[derive(Clone)]
pub(super) struct Child<T> {
    key: Bytes,
    tree: Arc<Tree<T>>,
}

impl<T: Clone> Item for Child<T> {
    fn key(&self) -> &Bytes {
        &self.key
    }
}

impl<T: Item> Entries<T> {
    fn of(items: impl Iterator<Item = (u64, T)>) -> Self {
        let mut heads = [0; WIDTH + 1];
        let items = items.zip(&mut heads).map(|((head, item), stored_head)| {
            *stored_head = head;
            item
        });
        let items = items.collect();
        Self { heads, items }
    }

    /// The number of items that have a lower head, or this head and a key for which `is_before` is true.
    #[inline]
    fn count_before(&self, head: u64, is_before: &impl Fn(&[u8]) -> bool) -> usize {
        let heads = &self.heads[..self.items.len()];
        // If the keys have a long common prefix, all heads are equal, and only the keys need to be searched.
        let lower =
            if heads.first() == Some(&head) { 0 } else { heads.partition_point(|other| *other < head) };
        if heads.get(lower) != Some(&head) {
            return lower;
        }
        let upper = if heads.last() == Some(&head) {
            heads.len()
        } else {
            heads.partition_point(|other| *other <= head)
        };
        lower + self.items[lower..upper].partition_point(|item| is_before(item.key()))
    }

    fn first(&self) -> (u64, Bytes) {
        (self.heads[0], self.items[0].key().clone())
    }

    fn remove(&mut self, at: usize) {
        self.heads.copy_within(at + 1..self.items.len(), at);
        self.items.remove(at);
    }

    /// Inserts an item. If the node overflows, it is split and its upper half is returned.
    fn insert(&mut self, at: usize, head: u64, item: T) -> Option<Self> {
        debug_assert!(at == 0 || self.heads[at - 1] <= head, "head {head} is out of order at {at}");
        self.heads.copy_within(at..self.items.len(), at + 1);
        self.heads[at] = head;
        self.items.reserve_exact(1);
        self.items.insert(at, item);
        if self.items.len() <= WIDTH {
            return None;
        }
        let upper = Self::of(self.heads[WIDTH / 2..].iter().copied().zip(self.items.drain(WIDTH / 2..)));
        self.items.shrink_to_fit();
        Some(upper)
    }
}

impl<T> Default for Tree<T> {
    fn default() -> Self {
        Self::Leaf(Entries { heads: [0; WIDTH + 1], items: Vec::new() })
    }
}

impl<T: Item> Tree<T> {
    /// Builds a tree from sorted items. It takes O(items).
    pub(super) fn of(items: impl Iterator<Item = (u64, T)>) -> Self {
        let mut level = Vec::from_iter(full_nodes(items).map(Self::Leaf));
        while level.len() > 1 {
            level = full_nodes(level.into_iter().map(Self::into_child)).map(Self::Inner).collect();
        }
        level.pop().unwrap_or_default()
    }

    fn first(&self) -> (u64, Bytes) {
        match self {
            Self::Leaf(entries) => entries.first(),
            Self::Inner(entries) => entries.first(),
        }
    }

    fn into_child(self) -> (u64, Child<T>) {
        let (head, key) = self.first();
        (head, Child { key, tree: Arc::new(self) })
    }

    /// The last item that has a lower head, or this head and a key for which `is_before` is true.
    pub(super) fn last_before(&self, head: u64, is_before: impl Fn(&[u8]) -> bool) -> Option<&T> {
        let mut node = self;
        loop {
            match node {
                Self::Leaf(entries) => {
                    return entries.items.get(entries.count_before(head, &is_before).checked_sub(1)?);
                }
                Self::Inner(entries) => {
                    node = &entries.items[entries.count_before(head, &is_before).checked_sub(1)?].tree;
                    // Otherwise each step of the binary search would wait for its own cache miss.
                    floe_raft::prefetch(node);
                }
            }
        }
    }

    /// Iterates in order, starting at the item that [`Tree::last_before`] finds, or at the first item if it finds
    /// none.
    pub(super) fn iter_from(&self, head: u64, is_before: impl Fn(&[u8]) -> bool) -> Iter<'_, T> {
        let mut node = self;
        let mut above = Vec::new();
        loop {
            match node {
                Self::Leaf(entries) => {
                    let at = entries.count_before(head, &is_before).saturating_sub(1);
                    return Iter { above, leaf: entries.items[at..].iter() };
                }
                Self::Inner(entries) => {
                    let at = entries.count_before(head, &is_before).saturating_sub(1);
                    above.push(entries.items[at + 1..].iter());
                    node = &entries.items[at].tree;
                }
            }
        }
    }

    /// Adds an item. If items with the same head and key exist, it replaces the last of them and returns that one.
    pub(super) fn put(&mut self, head: u64, item: T) -> Option<T> {
        let mut replaced = None;
        if let Some(upper) = self.put_below(head, item, &mut replaced) {
            let halves = [std::mem::take(self), upper];
            *self = Self::Inner(Entries::of(halves.into_iter().map(Self::into_child)));
        }
        replaced
    }

    /// Removes the last item with this head and key. It must exist, and must not be the only item in the tree.
    pub(super) fn remove(&mut self, head: u64, key: &[u8]) {
        match self {
            Self::Leaf(entries) => entries.remove(entries.count_before(head, &|other| other <= key) - 1),
            Self::Inner(entries) => {
                let at = entries.count_before(head, &|other| other <= key) - 1;
                let child = Arc::make_mut(&mut entries.items[at].tree);
                child.remove(head, key);
                if child.is_empty() {
                    entries.remove(at);
                } else {
                    (entries.heads[at], entries.items[at].key) = child.first();
                }
            }
        }
    }

    fn is_empty(&self) -> bool {
        match self {
            Self::Leaf(entries) => entries.items.is_empty(),
            Self::Inner(entries) => entries.items.is_empty(),
        }
    }

    /// Inserts into this subtree. Returns the node's upper half if it has split.
    fn put_below(&mut self, head: u64, item: T, replaced: &mut Option<T>) -> Option<Self> {
        match self {
            Self::Leaf(entries) => {
                let after = entries.count_before(head, &|key| key <= &item.key()[..]);
                if after > 0
                    && entries.heads[after - 1] == head
                    && entries.items[after - 1].key() == item.key()
                {
                    *replaced = Some(std::mem::replace(&mut entries.items[after - 1], item));
                    return None;
                }
                entries.insert(after, head, item).map(Self::Leaf)
            }
            Self::Inner(entries) => {
                let after = entries.count_before(head, &|key| key <= &item.key()[..]);
                if after == 0 {
                    entries.heads[0] = head;
                    entries.items[0].key = item.key().clone();
                }
                let at = after.saturating_sub(1);
                let upper = Arc::make_mut(&mut entries.items[at].tree).put_below(head, item, replaced)?;
                let (head, child) = upper.into_child();
                entries.insert(at + 1, head, child).map(Self::Inner)
            }
        }
    }
}

/// Groups items into full nodes.
fn full_nodes<T: Item>(mut items: impl Iterator<Item = (u64, T)>) -> impl Iterator<Item = Entries<T>> {
    std::iter::from_fn(move || {
        Some(Entries::of(items.by_ref().take(WIDTH))).filter(|entries| !entries.items.is_empty())
    })
}

/// An in-order iterator over a tree.
pub(super) struct Iter<'a, T> {
    /// The unvisited children of each node on the path to the current leaf.
    above: Vec<std::slice::Iter<'a, Child<T>>>,
    leaf: std::slice::Iter<'a, T>,
}

impl<'a, T> Iterator for Iter<'a, T> {
    type Item = &'a T;

    fn next(&mut self) -> Option<&'a T> {
        loop {
            if let Some(item) = self.leaf.next() {
                return Some(item);
            }
            match self.above.last_mut()?.next().map(|child| &*child.tree) {
                Some(Tree::Leaf(entries)) => self.leaf = entries.items.iter(),
                Some(Tree::Inner(entries)) => self.above.push(entries.items.iter()),
                None => drop(self.above.pop()),
            }
        }
    }
}
