//! [`SpanIndex`] finds the owners of spans that overlap a given span, in logarithmic time. Locks, claims, pauses
//! and parked polls all use it.
//!
//! The first few single keys are kept in a short list, and all other spans in an interval tree that is balanced as
//! a treap. Both are copy-on-write, so a view can cheaply keep the locks that existed when it was taken.

use super::few_keys::FewKeys;
use crate::message::command::transaction::{Access, Span};
use floe_raft::mix;
use std::cmp::Ordering;
use std::sync::Arc;

type Tree<O> = Option<Arc<Node<O>>>;

#[derive(Clone, Debug)]
struct Node<O> {
    span: Span,
    owner: O,
    /// The treap's heap priority, which is at least that of every descendant.
    priority: u64,
    /// The range with the highest end in this subtree. Single keys are not considered, because the tree's order is
    /// enough to find them.
    furthest: Option<Arc<Span>>,
    /// The subtree has several spans, and all belong to `owner`. A search that ignores this owner skips them, so a
    /// command's thousands of ranges are not each compared with those of a decided transaction.
    owns_descendants: bool,
    left: Tree<O>,
    right: Tree<O>,
}

/// A multiset of spans with their owners. A pair that was inserted twice has to be removed twice.
#[derive(Clone, Debug)]
pub(crate) struct SpanIndex<O> {
    few: Option<Arc<FewKeys<O>>>,
    root: Tree<O>,
    inserted: u64,
}

impl<O: Copy + Ord> Default for SpanIndex<O> {
    fn default() -> Self {
        Self::EMPTY
    }
}

impl<O: Copy + Ord> SpanIndex<O> {
    const EMPTY: Self = Self { few: None, root: None, inserted: 0 };

    pub(crate) fn is_empty(&self) -> bool {
        self.few.is_none() && self.root.is_none()
    }

    pub(crate) fn insert(&mut self, span: Span, owner: O) {
        if self.few.as_ref().is_none_or(|few| few.has_room())
            && let Span::Key(key) = span
        {
            return Arc::make_mut(self.few.get_or_insert_default()).push(key, owner);
        }
        // Hashing a counter gives priorities that are well distributed but deterministic.
        self.inserted += 1;
        let priority = mix(self.inserted);
        let node =
            Node { span, owner, priority, furthest: None, owns_descendants: false, left: None, right: None };
        insert(&mut self.root, node);
    }

    pub(crate) fn remove(&mut self, span: Span<&[u8]>, owner: O) {
        if let (Span::Key(_), Some(few)) = (span, &mut self.few)
            && let Some((at, _)) = few.find(span, |listed| listed == owner)
        {
            Arc::make_mut(few).remove(at);
            self.few.take_if(|few| few.is_empty());
        } else {
            remove(&mut self.root, span, owner);
        }
    }

    /// Returns the first owner of an overlapping span that satisfies `accepts`.
    pub(crate) fn find(&self, span: Span<&[u8]>, accepts: impl FnMut(O) -> bool) -> Option<O> {
        self.find_among(span, |_| true, accepts)
    }

    /// Like [`SpanIndex::find`], but ignores the owners that `is_relevant` rejects, without visiting all of their
    /// spans.
    fn find_among(
        &self,
        span: Span<&[u8]>,
        is_relevant: impl Fn(O) -> bool,
        mut accepts: impl FnMut(O) -> bool,
    ) -> Option<O> {
        let mut accepts = |owner| is_relevant(owner) && accepts(owner);
        let listed = self.few.as_ref().and_then(|few| few.find(span, &mut accepts));
        listed.map(|(_, owner)| owner).or_else(|| find(&self.root, span, &is_relevant, &mut accepts))
    }

    /// Returns the owner of any span that overlaps this one.
    pub(crate) fn first(&self, span: Span<&[u8]>) -> Option<O> {
        self.find(span, |_| true)
    }

    /// Returns the highest owner up to `limit` that has an overlapping span and satisfies `accepts`.
    ///
    /// Spans with the same start are sorted by owner. The cost therefore depends on the number of different starts
    /// among the overlapping spans, and only logarithmically on how many owners are queued at each.
    pub(crate) fn highest(&self, span: Span<&[u8]>, limit: O, accepts: impl FnMut(O) -> bool) -> Option<O> {
        let mut search = OwnerSearch { span, limit, accepts, best: None };
        search.descend(&self.root, None, None);
        if let Some(few) = &self.few {
            few.find(span, |owner| {
                search.consider(owner);
                false
            });
        }
        search.best
    }

    /// Visits the owner of each span that overlaps this one.
    pub(crate) fn visit(&self, span: Span<&[u8]>, mut visit: impl FnMut(O)) {
        self.find(span, |owner| {
            visit(owner);
            false
        });
    }
}

impl<O: Copy + Ord> Node<O> {
    fn compare(&self, span: Span<&[u8]>, owner: O) -> Ordering {
        self.span
            .start()
            .cmp(span.start())
            .then_with(|| (self.owner, self.span.end()).cmp(&(owner, span.end())))
    }

    fn is_leaf(&self) -> bool {
        self.left.is_none() && self.right.is_none()
    }

    fn on_children_changed(&mut self) {
        let is_owned =
            |child: &Arc<Self>| child.owner == self.owner && (child.owns_descendants || child.is_leaf());
        self.owns_descendants = !self.is_leaf() && self.left.iter().chain(&self.right).all(is_owned);

        let below = self.left.iter().chain(&self.right).filter_map(|child| child.furthest.as_ref());
        let below = below.max_by_key(|range| range.end());
        let is_range = matches!(self.span, Span::Range(..));
        self.furthest = if is_range && below.is_none_or(|range| range.end() < self.span.end()) {
            Some(self.span.clone().into())
        } else {
            below.cloned()
        };
        debug_assert!(
            self.left.iter().chain(&self.right).all(|child| child.priority <= self.priority),
            "a child of {:?} has a higher priority",
            self.span
        );
    }
}

fn insert<O: Copy + Ord>(tree: &mut Tree<O>, mut new: Node<O>) {
    if let Some(node) = tree.as_mut().filter(|node| node.priority > new.priority) {
        let node = Arc::make_mut(node);
        let is_lower = node.compare(new.span.borrowed(), new.owner).is_lt();
        insert(if is_lower { &mut node.right } else { &mut node.left }, new);
        return node.on_children_changed();
    }
    (new.left, new.right) = split(tree.take(), &new);
    new.on_children_changed();
    *tree = Some(Arc::new(new));
}

/// Splits a tree into the nodes that sort before `at` and the rest.
fn split<O: Copy + Ord>(tree: Tree<O>, at: &Node<O>) -> (Tree<O>, Tree<O>) {
    let Some(mut root) = tree else { return (None, None) };
    let node = Arc::make_mut(&mut root);
    if node.compare(at.span.borrowed(), at.owner).is_lt() {
        // The root and its left subtree are below the split point, which lies in the right subtree.
        let (lower, upper) = split(node.right.take(), at);
        node.right = lower;
        node.on_children_changed();
        (Some(root), upper)
    } else {
        let (lower, upper) = split(node.left.take(), at);
        node.left = upper;
        node.on_children_changed();
        (lower, Some(root))
    }
}

fn remove<O: Copy + Ord>(tree: &mut Tree<O>, span: Span<&[u8]>, owner: O) {
    let Some(node) = tree.as_mut().map(Arc::make_mut) else { return };
    match node.compare(span, owner) {
        Ordering::Less => remove(&mut node.right, span, owner),
        Ordering::Greater => remove(&mut node.left, span, owner),
        Ordering::Equal => {
            *tree = join(node.left.take(), node.right.take());
            return;
        }
    }
    node.on_children_changed();
}

/// Joins two trees. All nodes of `low` must sort before those of `high`.
fn join<O: Copy + Ord>(low: Tree<O>, high: Tree<O>) -> Tree<O> {
    if let (Some(low), Some(high)) = (&low, &high) {
        debug_assert!(
            low.compare(high.span.borrowed(), high.owner).is_le(),
            "{:?} does not sort before {:?}",
            low.span,
            high.span
        );
    }
    match (low, high) {
        (Some(mut low), Some(high)) if low.priority > high.priority => {
            let node = Arc::make_mut(&mut low);
            node.right = join(node.right.take(), Some(high));
            node.on_children_changed();
            Some(low)
        }
        (low @ Some(_), Some(mut high)) => {
            let node = Arc::make_mut(&mut high);
            node.left = join(low, node.left.take());
            node.on_children_changed();
            Some(high)
        }
        (low, high) => low.or(high),
    }
}

fn find<O: Copy + Ord>(
    tree: &Tree<O>,
    span: Span<&[u8]>,
    is_relevant: &impl Fn(O) -> bool,
    accepts: &mut impl FnMut(O) -> bool,
) -> Option<O> {
    let node = tree.as_ref()?;
    if node.owns_descendants && !is_relevant(node.owner) {
        return None;
    }
    #[cfg(test)]
    super::tests::count_visited_node();
    let begins_lower = node.span.start() < span.start();
    let reaches_span =
        |node: &Node<O>| node.furthest.as_ref().is_some_and(|range| range.reaches(span.start()));
    // If this node starts before the span, so does its whole left subtree. They can overlap the span only through a
    // range that reaches into it.
    if !begins_lower || reaches_span(node) {
        let searches_left = !begins_lower || node.left.as_deref().is_some_and(reaches_span);
        let found = if searches_left { find(&node.left, span, is_relevant, accepts) } else { None };
        if found.is_some() || !span.reaches(node.span.start()) {
            return found;
        }
        if node.span.reaches(span.start()) && accepts(node.owner) {
            return Some(node.owner);
        }
    }
    find(&node.right, span, is_relevant, accepts)
}

/// The state of [`SpanIndex::highest`].
struct OwnerSearch<'a, O, F> {
    span: Span<&'a [u8]>,
    limit: O,
    accepts: F,
    best: Option<O>,
}

impl<O: Copy + Ord, F: FnMut(O) -> bool> OwnerSearch<'_, O, F> {
    fn consider(&mut self, owner: O) {
        if owner <= self.limit && Some(owner) > self.best && (self.accepts)(owner) {
            self.best = Some(owner);
        }
    }

    /// Searches a subtree from right to left. Its ancestors show that all its starts lie between `floor` and `ceiling`.
    fn descend(&mut self, tree: &Tree<O>, floor: Option<&[u8]>, ceiling: Option<&[u8]>) {
        let Some(node) = tree else { return };
        #[cfg(test)]
        super::tests::count_visited_node();
        let start = node.span.start();
        if self.span.reaches(start) {
            // If every relevant node on the right has this node's start, it also has this owner or a higher one.
            let is_last_start = ceiling == Some(start) || self.span == Span::Key(start);
            if !is_last_start || node.owner <= self.limit {
                self.descend(&node.right, Some(start), ceiling);
            }
            if node.span.reaches(self.span.start()) {
                self.consider(node.owner);
            }
        }
        let furthest_left = node.left.as_ref().and_then(|left| left.furthest.as_ref());
        let has_range_on_left = furthest_left.is_some_and(|range| range.reaches(self.span.start()));
        if start < self.span.start() && !has_range_on_left {
            return;
        }
        // Likewise, if every relevant node on the left has this node's start, it has this owner or a lower one.
        let is_first_start = floor == Some(start) || (start == self.span.start() && !has_range_on_left);
        if !is_first_start || Some(node.owner) > self.best {
            self.descend(&node.left, floor, Some(start));
        }
    }
}

/// Separate indexes for the spans that are read and those that are written.
#[derive(Clone, Debug)]
pub(crate) struct AccessIndex<O> {
    pub(crate) reads: SpanIndex<O>,
    pub(crate) writes: SpanIndex<O>,
}

impl<O: Copy + Ord> Default for AccessIndex<O> {
    fn default() -> Self {
        Self::EMPTY
    }
}

impl<O: Copy + Ord> AccessIndex<O> {
    pub(super) const EMPTY: Self = Self { reads: SpanIndex::EMPTY, writes: SpanIndex::EMPTY };

    pub(crate) fn of(&mut self, access: Access) -> &mut SpanIndex<O> {
        if access == Access::Read { &mut self.reads } else { &mut self.writes }
    }

    /// Returns an owner whose span conflicts with this access.
    pub(crate) fn conflict(&self, span: Span<&[u8]>, access: Access) -> Option<O> {
        self.conflict_among(span, access, |_| true)
    }

    /// Like [`AccessIndex::conflict`], but considers only the owners that `is_relevant` selects.
    pub(super) fn conflict_among(
        &self,
        span: Span<&[u8]>,
        access: Access,
        is_relevant: impl Fn(O) -> bool,
    ) -> Option<O> {
        self.writes.find_among(span, &is_relevant, |_| true).or_else(|| {
            if access == Access::Write { self.reads.find_among(span, &is_relevant, |_| true) } else { None }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn random_span(seed: u64) -> Span {
        let start = mix(seed) as u8 % 60;
        let length = (mix(seed) >> 8) as u8 % 16;
        let key = |byte: u8| [byte][..].into();
        match length {
            0 => Span::Range(key(start), "".into()),
            1..8 => Span::Range(key(start), key(start + length)),
            _ => Span::Key(key(start)),
        }
    }

    #[test]
    fn search_skips_the_overlapping_ranges_of_an_ignored_owner() {
        let mut index = AccessIndex::default();
        for byte in 0..200 {
            index.writes.insert(Span::Range([0, byte][..].into(), [1, byte][..].into()), 1);
        }
        index.writes.insert(Span::Range([0, 150][..].into(), [0, 151][..].into()), 2);
        let visits = std::cell::Cell::new(0);
        let is_relevant = |owner| {
            visits.set(visits.get() + 1);
            owner != 1
        };
        assert_eq!(index.conflict_among(Span::Range(&[0], &[1]), Access::Write, is_relevant), Some(2));
        assert!(visits.get() < 50, "{} of 201 spans were visited", visits.get());
    }

    #[test]
    fn span_index_matches_linear_search_and_clones_stay_unchanged() {
        let mut index = SpanIndex::default();
        let mut list = Vec::<(Span, u64)>::new();
        for step in 1..5_000 {
            let before = (index.clone(), list.clone());
            if mix(step) % 80 >= list.len() as u64 {
                list.push((random_span(step), step % 7));
                index.insert(random_span(step), step % 7);
            } else {
                let (span, owner) = list.swap_remove(step as usize % list.len());
                index.remove(span.borrowed(), owner);
            }
            for (index, list) in [(&index, &list), (&before.0, &before.1)] {
                let requested = random_span(!step);
                let mut found = Vec::new();
                index.visit(requested.borrowed(), |owner| found.push(owner));
                let overlapping = list.iter().filter(|(span, _)| span.clip(&requested.to_range()).is_some());
                let mut expected = Vec::from_iter(overlapping.map(|(_, owner)| *owner));
                expected.sort();
                found.sort();
                assert_eq!(found, expected, "step {step}: {requested:?}");
                let counted = index.find_among(requested.borrowed(), |owner| owner != 2, |_| true);
                assert_eq!(counted.is_some(), expected.iter().any(|owner| *owner != 2), "step {step}");
                let limit = mix(step + 1) % 8;
                let highest = expected.into_iter().filter(|owner| *owner <= limit && *owner != 2).max();
                assert_eq!(
                    index.highest(requested.borrowed(), limit, |owner| owner != 2),
                    highest,
                    "step {step}"
                );
            }
        }
    }
}
