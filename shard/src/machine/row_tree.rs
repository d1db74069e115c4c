//! [`RowTree`] is a copy-on-write B+ tree that holds the rows of a memory store or a memtable.
//!
//! A clone costs one reference count, and serves as a consistent view. A write copies those nodes on its path that
//! a clone still shares, and updates the others in place. A writer therefore pays nothing while there are no
//! clones. Each clone costs it at most one path per later write, and never more than the whole tree. Nodes that
//! only an old clone uses are freed with that clone, so there is no garbage collection.
//!
//! Invariants:
//!
//! - Keys ascend within a node, and from one child to the next.
//! - Every key in a child is at least that child's `first`, and below the next child's. The `first` of a node's
//!   first child is ignored.
//! - All leaves have the same depth, and no node is empty.

use super::stored_key::StoredKey;
use bytes::Bytes;
use std::iter::Peekable;
use std::sync::Arc;

/// The most rows in a leaf. It is small because a write to a shared leaf copies all of them.
const LEAF_MAX: usize = 16;
/// The most children of an inner node.
const INNER_MAX: usize = 32;

/// The memory store's value for a key.
#[derive(Clone, Debug)]
pub(crate) struct Slot {
    pub(crate) version: u64,
    pub(crate) value: Bytes,
    /// The row's contribution to the store's hash.
    pub(crate) hash: u64,
}

/// An ordered copy-on-write map from keys to values of type `S`, which are called slots. Cloning takes O(1).
#[derive(Clone)]
pub struct RowTree<S> {
    /// `None` if the tree is empty.
    root: Option<Arc<Node<S>>>,
    len: usize,
}

#[derive(Clone)]
enum Node<S> {
    Leaf(Vec<(StoredKey, S)>),
    Inner(Vec<Child<S>>),
}

#[derive(Clone)]
struct Child<S> {
    first: StoredKey,
    node: Arc<Node<S>>,
}

impl<S> Default for RowTree<S> {
    fn default() -> Self {
        Self { root: None, len: 0 }
    }
}

impl<S: Clone> RowTree<S> {
    /// The number of rows.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether the tree has no rows.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the slot of a key. It takes O(log n).
    pub fn get(&self, key: &StoredKey) -> Option<&S> {
        let mut node = self.root.as_ref()?;
        loop {
            match &**node {
                Node::Leaf(rows) => return position(rows, key).ok().map(|at| &rows[at].1),
                Node::Inner(children) => node = &children[child_of(children, key)].node,
            }
        }
    }

    /// The row with the highest key.
    pub fn last(&self) -> Option<(&StoredKey, &S)> {
        let mut last = None;
        self.visit(&StoredKey::new(b""), None, true, &mut |key, slot| {
            last = Some((key, slot));
            false
        });
        last
    }

    /// Stores a slot, and returns the one that it replaces. It takes O(log n), and copies the path if that is
    /// shared.
    pub fn insert(&mut self, key: StoredKey, slot: S) -> Option<S> {
        let mut old = None;
        self.insert_sorted(std::iter::once((key, slot)), &mut |_, replaced| old = Some(replaced));
        old
    }

    /// Stores several slots, and passes each replaced one to `replaced`. If a key occurs more than once, the last
    /// slot wins.
    ///
    /// Neighbouring rows share the descent to their leaf, so this is much faster than inserting them one by one. It
    /// is fastest if the rows are already sorted.
    pub fn insert_all(&mut self, mut rows: Vec<(StoredKey, S)>, replaced: &mut dyn FnMut(&StoredKey, S)) {
        if !rows.is_sorted_by(|(one, _), (other, _)| one <= other) {
            // Stable, so that the last of equal keys stays last.
            rows.sort_by(|(one, _), (other, _)| one.cmp(other));
        }
        self.insert_sorted(rows.into_iter(), replaced);
    }

    /// Stores rows that are sorted by key. Equal keys are allowed.
    fn insert_sorted(
        &mut self,
        rows: impl Iterator<Item = (StoredKey, S)>,
        replaced: &mut dyn FnMut(&StoredKey, S),
    ) {
        let mut sorted = SortedRows { rows: rows.peekable(), added: 0, replaced };
        while sorted.rows.peek().is_some() {
            let root = self.root.get_or_insert_with(|| Arc::new(Node::Leaf(Vec::new())));
            if let Some(right) = insert(root, &mut sorted, None) {
                // The root has split. The first child's key is ignored, so any value will do.
                let left = Child { first: right.first.clone(), node: root.clone() };
                *root = Arc::new(Node::Inner(vec![left, right]));
            }
        }
        self.len += sorted.added;
    }

    /// Removes a key, and returns its slot. It takes O(log n), and copies the path if that is shared and the key
    /// exists.
    pub fn remove(&mut self, key: &StoredKey) -> Option<S> {
        // Look first, so that removing a missing key copies no shared node.
        self.get(key)?;
        let root = self.root.as_mut()?;
        let old = remove(root, key);
        self.len -= 1;
        while let Node::Inner(children) = &**root
            && let [only] = &children[..]
        {
            *root = only.node.clone();
        }
        self.root.take_if(|root| root.len() == 0);
        debug_assert_eq!(self.root.is_none(), self.len == 0, "the tree counts {} rows", self.len);
        Some(old)
    }

    /// Removes and returns the rows in `low..high`, where `None` means no upper bound. It takes O(removed rows *
    /// log n).
    pub fn remove_range(&mut self, low: &StoredKey, high: Option<&StoredKey>) -> Vec<(StoredKey, S)> {
        let mut keys = Vec::new();
        self.visit(low, high, false, &mut |key, _| {
            keys.push(key.clone());
            true
        });
        let remove =
            |key: StoredKey| self.remove(&key).map(|slot| (key, slot)).expect("the key was just visited");
        keys.into_iter().map(remove).collect()
    }

    /// Removes all rows outside `low..high`, where `None` means no upper bound. It copies at most two paths, but
    /// visits the remaining leaves to count their rows.
    pub(crate) fn retain_range(&mut self, low: &StoredKey, high: Option<&StoredKey>) {
        self.len = self.root.as_mut().map_or(0, |root| retain(root, low, high));
        if self.len == 0 {
            self.root = None;
        }
    }

    /// Passes the rows in `low..high` to `on_row` in ascending or reverse order, until it returns false. A `high` of
    /// `None` means no upper bound.
    pub fn visit<'a>(
        &'a self,
        low: &StoredKey,
        high: Option<&StoredKey>,
        reverse: bool,
        on_row: &mut dyn FnMut(&'a StoredKey, &'a S) -> bool,
    ) {
        if let Some(root) = &self.root {
            visit(root, low, high, reverse, on_row);
        }
    }
}

impl<S: Clone> Node<S> {
    fn len(&self) -> usize {
        match self {
            Self::Leaf(rows) => rows.len(),
            Self::Inner(children) => children.len(),
        }
    }

    fn rows(&self) -> usize {
        match self {
            Self::Leaf(rows) => rows.len(),
            Self::Inner(children) => children.iter().map(|child| child.node.rows()).sum(),
        }
    }

    fn max(&self) -> usize {
        match self {
            Self::Leaf(_) => LEAF_MAX,
            Self::Inner(_) => INNER_MAX,
        }
    }

    /// Splits off the upper part of an overfull node. If the new row came last, the keys are probably ascending, so
    /// the lower part is left full.
    fn split(&mut self, was_appended: bool) -> Option<Child<S>> {
        if self.len() <= self.max() {
            return None;
        }
        debug_assert_eq!(self.len(), self.max() + 1, "a node must be split as soon as it overflows");
        let at = if was_appended { self.len() - 1 } else { self.len() / 2 };
        let (first, upper) = match self {
            Self::Leaf(rows) => {
                let upper = split_off(rows, at, LEAF_MAX);
                (upper[0].0.clone(), Self::Leaf(upper))
            }
            Self::Inner(children) => {
                let upper = split_off(children, at, INNER_MAX);
                (upper[0].first.clone(), Self::Inner(upper))
            }
        };
        Some(Child { first, node: Arc::new(upper) })
    }
}

/// Reserves room for one more element. The capacity grows only to `max + 1`, where plain doubling would reach twice
/// the maximum.
fn make_room<T>(entries: &mut Vec<T>, max: usize) {
    if entries.len() == entries.capacity() {
        entries.reserve_exact(entries.len().max(4).min(max + 1 - entries.len()));
    }
}

fn split_off<T>(entries: &mut Vec<T>, at: usize, max: usize) -> Vec<T> {
    let mut upper = Vec::with_capacity(max + 1);
    upper.extend(entries.drain(at..));
    upper
}

/// The position of a key, or the position at which it would be inserted. The search is linear, because the CPU then
/// prefetches the node, whereas each step of a binary search would stall on its own cache miss.
fn position<S>(rows: &[(StoredKey, S)], key: &StoredKey) -> Result<usize, usize> {
    let at = rows.iter().take_while(|(stored, _)| stored < key).count();
    if rows.get(at).is_some_and(|(stored, _)| stored == key) { Ok(at) } else { Err(at) }
}

/// The index of the child in which `key` belongs.
fn child_of<S>(children: &[Child<S>], key: &StoredKey) -> usize {
    children[1..].iter().take_while(|child| child.first <= *key).count()
}

/// The sorted rows that are being inserted.
struct SortedRows<'a, S, I: Iterator<Item = (StoredKey, S)>> {
    rows: Peekable<I>,
    added: usize,
    replaced: &'a mut dyn FnMut(&StoredKey, S),
}

/// Inserts at least one row of the run into the subtree `node`, whose keys are all below `end`.
///
/// It stops at the first row that is not below `end`, or when the node overflows. In that case it returns the part
/// that was split off, and the caller links it in and descends again.
fn insert<S: Clone, I: Iterator<Item = (StoredKey, S)>>(
    node: &mut Arc<Node<S>>,
    sorted: &mut SortedRows<'_, S, I>,
    end: Option<&StoredKey>,
) -> Option<Child<S>> {
    let is_within = |key: &StoredKey| end.is_none_or(|end| key < end);
    let node = Arc::make_mut(node);
    let mut at = 0;
    let was_appended = match node {
        Node::Leaf(rows) => {
            while rows.len() <= LEAF_MAX
                && let Some((key, slot)) = sorted.rows.next_if(|(key, _)| is_within(key))
            {
                let found = position(&rows[at..], &key);
                at += found.unwrap_or_else(|at| at);
                if found.is_ok() {
                    (sorted.replaced)(&key, std::mem::replace(&mut rows[at].1, slot));
                } else {
                    make_room(rows, LEAF_MAX);
                    rows.insert(at, (key, slot));
                    sorted.added += 1;
                }
            }
            at + 1 == rows.len()
        }
        Node::Inner(children) => {
            while children.len() <= INNER_MAX
                && let Some((key, _)) = sorted.rows.peek().filter(|(key, _)| is_within(key))
            {
                at += child_of(&children[at..], key);
                let (below, above) = children.split_at_mut(at + 1);
                let end = above.first().map(|next| &next.first).or(end);
                if let Some(upper) = insert(&mut below[at].node, sorted, end) {
                    make_room(children, INNER_MAX);
                    children.insert(at + 1, upper);
                }
            }
            at + 2 == children.len()
        }
    };
    node.split(was_appended)
}

/// Removes a key that exists in the subtree `node`.
fn remove<S: Clone>(node: &mut Arc<Node<S>>, key: &StoredKey) -> S {
    match Arc::make_mut(node) {
        Node::Leaf(rows) => {
            let at = position(rows, key).expect("only a key that is there is removed");
            rows.remove(at).1
        }
        Node::Inner(children) => {
            let at = child_of(children, key);
            let old = remove(&mut children[at].node, key);
            match children[at].node.len() {
                0 => drop(children.remove(at)),
                len if len < children[at].node.max() / 4 => maybe_merge(children, at),
                _ => {}
            }
            old
        }
    }
}

/// Keeps only the rows in `low..high` in the subtree `node`, and returns their number.
fn retain<S: Clone>(node: &mut Arc<Node<S>>, low: &StoredKey, high: Option<&StoredKey>) -> usize {
    match Arc::make_mut(node) {
        Node::Leaf(rows) => rows.retain(|(key, _)| key >= low && high.is_none_or(|high| key < high)),
        Node::Inner(children) => {
            children.drain(..child_of(children, low));
            children.truncate(high.map_or(usize::MAX, |high| child_of(children, high) + 1));
            children.pop_if(|last| retain(&mut last.node, low, high) == 0);
            if children.first_mut().is_some_and(|first| retain(&mut first.node, low, None) == 0) {
                children.remove(0);
            }
        }
    }
    node.rows()
}

/// Merges an underfull child with a neighbour, if together they fill at most half a node.
fn maybe_merge<S: Clone>(children: &mut Vec<Child<S>>, at: usize) {
    let left = at.saturating_sub(1);
    let Some([one, other]) = children.get(left..left + 2) else { return };
    if one.node.len() + other.node.len() > one.node.max() / 2 {
        return;
    }
    debug_assert!(one.node.len() > 0 && other.node.len() > 0, "child {left} or its neighbour is empty");
    let Child { first, node } = children.remove(left + 1);
    match (Arc::make_mut(&mut children[left].node), Arc::unwrap_or_clone(node)) {
        (Node::Leaf(rows), Node::Leaf(mut more)) => rows.append(&mut more),
        (Node::Inner(inner), Node::Inner(mut more)) => {
            // This child is no longer the first in its node, so its key has to be valid from now on.
            more[0].first = first;
            inner.append(&mut more);
        }
        _ => unreachable!("leaves have the same depth"),
    }
}

fn visit<'a, S: Clone>(
    node: &'a Node<S>,
    low: &StoredKey,
    high: Option<&StoredKey>,
    reverse: bool,
    on_row: &mut dyn FnMut(&'a StoredKey, &'a S) -> bool,
) -> bool {
    match node {
        Node::Leaf(rows) => {
            let from = rows.partition_point(|(key, _)| key < low);
            let to = high.map_or(rows.len(), |high| rows.partition_point(|(key, _)| key < high));
            let mut rows = rows[from..to.max(from)].iter();
            let mut next = || if reverse { rows.next_back() } else { rows.next() };
            while let Some((key, slot)) = next() {
                if !on_row(key, slot) {
                    return false;
                }
            }
            true
        }
        Node::Inner(children) => {
            let from = child_of(children, low);
            let to = high.map_or(children.len() - 1, |high| child_of(children, high));
            let mut children = children[from..=to.max(from)].iter();
            let mut next = || if reverse { children.next_back() } else { children.next() };
            while let Some(child) = next() {
                if !visit(&child.node, low, high, reverse, on_row) {
                    return false;
                }
            }
            true
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use floe_checker::random::Random;
    use std::collections::BTreeMap;

    fn key(number: u64) -> StoredKey {
        StoredKey::new(format!("{number:05}").as_bytes())
    }

    fn slot(version: u64) -> Slot {
        Slot { version, value: Bytes::new(), hash: 0 }
    }

    fn rows(tree: &RowTree<Slot>, low: u64, high: Option<u64>, reverse: bool) -> Vec<(Bytes, u64)> {
        let mut rows = Vec::new();
        tree.visit(&key(low), high.map(key).as_ref(), reverse, &mut |key, slot| {
            rows.push((key.to_bytes(), slot.version));
            true
        });
        rows
    }

    fn rows_of(tree: &RowTree<Slot>) -> Vec<(Bytes, u64)> {
        rows(tree, 0, None, false)
    }

    fn model_rows(model: &BTreeMap<u64, u64>, low: u64, high: Option<u64>) -> Vec<(Bytes, u64)> {
        let range = model.range(low..high.unwrap_or(u64::MAX).max(low));
        range.map(|(number, version)| (key(*number).to_bytes(), *version)).collect()
    }

    /// Applies random inserts, removals, scans and range deletes to the tree and to a `BTreeMap`, and compares them.
    /// Clones taken along the way must not change.
    #[test]
    fn row_tree_matches_btree_map_and_clones_stay_unchanged() {
        let mut random = Random::new(7);
        let mut tree = RowTree::<Slot>::default();
        let mut model = BTreeMap::new();
        let mut snapshots = Vec::new();
        for version in 0..40_000 {
            // The tree grows to a few thousand rows, shrinks to a few, and grows again.
            let removes = if version / 10_000 % 2 == 0 { 1 } else { 9 };
            let number = random.below(4_000);
            if random.below(10) < removes {
                let old = tree.remove(&key(number)).map(|slot| slot.version);
                assert_eq!(old, model.remove(&number));
            } else {
                let old = tree.insert(key(number), slot(version)).map(|slot| slot.version);
                assert_eq!(old, model.insert(number, version));
            }
            assert_eq!(tree.len(), model.len());
            if version % 97 == 0 {
                let low = random.below(4_000);
                let high = random.below(5_000);
                let high = (high < 4_000).then_some(high);
                let mut expected = model_rows(&model, low, high);
                assert_eq!(rows(&tree, low, high, false), expected);
                expected.reverse();
                assert_eq!(rows(&tree, low, high, true), expected);
            }
            if version % 499 == 0 {
                let low = random.below(4_000);
                let high = low + random.below(60);
                let removed = tree.remove_range(&key(low), Some(&key(high)));
                let removed: Vec<_> =
                    removed.iter().map(|(key, slot)| (key.to_bytes(), slot.version)).collect();
                assert_eq!(removed, model_rows(&model, low, Some(high)));
                model.retain(|number, _| !(low..high).contains(number));
            }
            if version % 2_000 == 0 {
                snapshots.push((tree.clone(), model.clone()));
            }
        }
        for (tree, model) in snapshots {
            assert_eq!(rows(&tree, 0, None, false), model_rows(&model, 0, None));
            assert!((0..4_000).all(|n| tree.get(&key(n)).map(|slot| slot.version) == model.get(&n).copied()));
        }
    }

    fn root(tree: &RowTree<Slot>) -> &Arc<Node<Slot>> {
        tree.root.as_ref().expect("the tree has rows")
    }

    #[test]
    fn insert_all_equals_inserting_rows_individually() {
        let mut random = Random::new(11);
        let mut tree = RowTree::<Slot>::default();
        let mut model = BTreeMap::new();
        let mut snapshot = (tree.clone(), model.clone());
        for version in 0..600 {
            let from = random.below(4_000);
            let spread = [8, 300, 4_000][version as usize % 3];
            let count = random.below(120);
            let mut numbers: Vec<_> = (0..count).map(|_| from + random.below(spread)).collect();
            if version % 2 == 0 {
                numbers.sort_unstable();
            }
            let versions = (0..).map(|place| version * 1000 + place);
            let rows: Vec<_> = numbers.into_iter().zip(versions).collect();
            let mut old = Vec::new();
            let mut old_of_model = Vec::new();
            for &(number, version) in &rows {
                old_of_model.extend(model.insert(number, version).map(|old| (key(number).to_bytes(), old)));
            }
            let rows = rows.into_iter().map(|(number, version)| (key(number), slot(version))).collect();
            tree.insert_all(rows, &mut |key, slot| old.push((key.to_bytes(), slot.version)));
            old.sort_unstable();
            old_of_model.sort_unstable();
            assert_eq!((old, tree.len()), (old_of_model, model.len()));
            if version % 100 == 0 {
                let (tree_then, model_then) = std::mem::replace(&mut snapshot, (tree.clone(), model.clone()));
                assert_eq!(rows_of(&tree_then), model_rows(&model_then, 0, None));
            }
        }
        assert_eq!(rows_of(&tree), model_rows(&model, 0, None));
        shape(root(&tree), 0, &mut Vec::new());
    }

    #[test]
    fn node_capacity_does_not_grow_beyond_maximum() {
        fn largest_capacity(node: &Node<Slot>) -> usize {
            match node {
                Node::Leaf(rows) => rows.capacity(),
                Node::Inner(children) => {
                    let below = children.iter().map(|child| largest_capacity(&child.node)).max();
                    (children.capacity() * LEAF_MAX / INNER_MAX).max(below.unwrap_or(0))
                }
            }
        }
        let mut random = Random::new(5);
        let mut tree = RowTree::default();
        for number in 0..20_000 {
            tree.insert(key(random.below(90_000)), slot(number));
            let _snapshot = (number % 7 == 0).then(|| tree.clone());
        }
        assert!(largest_capacity(root(&tree)) <= LEAF_MAX + 1, "{}", largest_capacity(root(&tree)));
    }

    /// Counts the nodes, and records the depth of every leaf.
    fn shape(node: &Node<Slot>, depth: usize, depths: &mut Vec<usize>) -> usize {
        assert!(node.len() <= node.max(), "{} in a node", node.len());
        match node {
            Node::Leaf(_) => {
                depths.push(depth);
                1
            }
            Node::Inner(children) => {
                1 + children.iter().map(|child| shape(&child.node, depth + 1, depths)).sum::<usize>()
            }
        }
    }

    #[test]
    fn row_tree_stays_balanced_and_frees_nodes_as_rows_are_removed() {
        let mut tree = RowTree::default();
        for number in 0..20_000 {
            drop(tree.insert(key(number), slot(number)));
        }
        let mut depths = Vec::new();
        let nodes = shape(root(&tree), 0, &mut depths);
        assert!(nodes < 20_000 / LEAF_MAX * 11 / 10, "rows in order fill their leaves: {nodes} nodes");
        assert!(depths.iter().all(|depth| *depth == depths[0]));
        // Remove all but every hundredth row. Without merging leaves, the 200 remaining rows would take 200 leaves.
        for number in (0..20_000).filter(|number| number % 100 > 0) {
            drop(tree.remove(&key(number)));
        }
        let nodes = shape(root(&tree), 0, &mut Vec::new());
        assert!(nodes <= 90, "{nodes} nodes for 200 rows");
        for number in 0..20_000 {
            drop(tree.remove(&key(number)));
        }
        assert_eq!((tree.root.is_none(), tree.len()), (true, 0), "an empty tree has no root");
    }

    #[test]
    fn write_copies_only_shared_nodes_on_its_path() {
        let mut tree = RowTree::default();
        for number in 0..5_000 {
            drop(tree.insert(key(number), slot(0)));
        }
        let before = Arc::as_ptr(root(&tree));
        tree.insert(key(2_500), slot(1));
        assert_eq!(Arc::as_ptr(root(&tree)), before, "an unshared root is updated in place");
        let snapshot = tree.clone();
        tree.insert(key(2_500), slot(2));
        let (Node::Inner(ours), Node::Inner(theirs)) = (&**root(&tree), &**root(&snapshot)) else { panic!() };
        let copied = ours.iter().zip(theirs).filter(|(one, other)| !Arc::ptr_eq(&one.node, &other.node));
        assert_eq!(copied.count(), 1, "only the path to the written row is copied");
    }
}
