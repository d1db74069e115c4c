//! [`RangeTombstones`]: a memtable's range tombstones.
//!
//! One batch may delete hundreds of thousands of ranges in any order, and a view may be taken after every command.
//! The ranges are therefore stored in a copy-on-write [`RowTree`], like the rows, so adding one takes O(log n) and
//! a clone is a view.
//!
//! Invariant: no two ranges overlap or touch, and none is empty.

use super::memtable::{Range, successor};
use floe_shard::{RowTree, StoredKey};

/// Maps the start of each range to its end.
#[derive(Clone, Default)]
pub(super) struct RangeTombstones(RowTree<Option<StoredKey>>);

impl RangeTombstones {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns the range that contains `key`. Takes O(log n).
    pub(super) fn covering(&self, key: &StoredKey) -> Option<Range> {
        if self.is_empty() {
            return None;
        }
        let (low, high) = self.0.get(key).map(|high| (key, high)).or_else(|| self.last_below(key))?;
        high.as_ref().is_none_or(|high| key < high).then(|| (low.clone(), high.clone()))
    }

    /// Returns the last range that starts before `key`.
    fn last_below(&self, key: &StoredKey) -> Option<(&StoredKey, &Option<StoredKey>)> {
        let mut last = None;
        self.0.visit(&StoredKey::new(b""), Some(key), true, &mut |low, high| {
            last = Some((low, high));
            false
        });
        last
    }

    /// Adds a range and joins it with those that it touches. Returns the joined range and the ranges that it
    /// replaces.
    pub(super) fn add(&mut self, (mut low, mut high): Range) -> (Range, Vec<Range>) {
        if let Some((start, end)) = self.last_below(&low)
            && end.as_ref().is_none_or(|end| *end >= low)
        {
            low = start.clone();
        }
        // Remove every range that starts within the new one or exactly at its end. Only the last can extend
        // further.
        let replaced = self.0.remove_range(&low, high.as_ref().map(successor).as_ref());
        if let Some((_, end)) = replaced.last() {
            high = high.zip(end.clone()).map(|(one, other)| one.max(other));
        }
        self.0.insert(low.clone(), high.clone());
        ((low, high), replaced)
    }

    /// Returns all ranges in ascending order.
    pub(super) fn to_vec(&self) -> Vec<Range> {
        let mut all = Vec::with_capacity(self.0.len());
        self.0.visit(&StoredKey::new(b""), None, false, &mut |low, high| {
            all.push((low.clone(), high.clone()));
            true
        });
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use floe_checker::random::Random;

    #[test]
    fn range_tombstones_cover_exactly_the_added_keys_and_never_touch() {
        let key = |number: usize| StoredKey::new(format!("{number:05}").as_bytes());
        let mut random = Random::new(1);
        let mut ranges = RangeTombstones::default();
        let mut covered = [false; 9_000];
        for pass in 1..=3_000 {
            let low = random.index(8_000);
            let high = low + 1 + random.index(if pass % 200 == 0 { 400 } else { 3 });
            covered[low..high].fill(true);
            ranges.add((key(low), Some(key(high))));
            if pass % 100 == 0 {
                assert!((0..9_000).all(|at| ranges.covering(&key(at)).is_some() == covered[at]), "{pass}");
                let runs = covered.chunk_by(|one, next| one == next).filter(|run| run[0]).count();
                assert_eq!(ranges.to_vec().len(), runs);
            }
        }
    }
}
