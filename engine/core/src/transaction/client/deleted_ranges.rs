//! [`DeletedRanges`] holds a transaction's range deletes. Every read has to be compared with them, so they are also
//! indexed as a union of disjoint ranges, in which a lookup takes O(log n).

use bytes::Bytes;
use floe_shard::KeyRange;
use floe_shard::transaction::Span;
use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};

/// The ranges that a transaction has deleted. None of them is empty or unbounded.
#[derive(Default)]
pub(super) struct DeletedRanges {
    /// In the order of the calls.
    deletes: Vec<Delete>,
    /// Maps the start of each range of the union to its end. No two of them overlap or touch.
    union: BTreeMap<Bytes, Bytes>,
}

/// One range delete, and what is needed to undo its effect on the union.
struct Delete {
    range: KeyRange,
    /// The start of the union's range that it has become part of.
    merged_start: Bytes,
    /// The earlier ranges of the union that were merged into that one.
    absorbed: Vec<(Bytes, Bytes)>,
}

impl DeletedRanges {
    pub(super) fn len(&self) -> usize {
        self.deletes.len()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &KeyRange> {
        self.deletes.iter().map(|delete| &delete.range)
    }

    pub(super) fn contains(&self, key: &[u8]) -> bool {
        self.range_containing(key).is_some()
    }

    pub(super) fn covers(&self, range: &KeyRange) -> bool {
        self.range_containing(&range.start).is_some_and(|(_, end)| range.end <= *end)
    }

    /// Returns the first deleted keys that a scan of `range` meets, as far as they are contiguous.
    pub(super) fn first_in(&self, range: &KeyRange, reverse: bool) -> Option<KeyRange> {
        let (start, end) = if reverse {
            let below = if range.end.is_empty() { Unbounded } else { Excluded(&range.end[..]) };
            self.union.range::<[u8], _>((Unbounded, below)).next_back()?
        } else {
            let next = || self.union.range::<[u8], _>((Included(&range.start[..]), Unbounded)).next();
            self.range_containing(&range.start).or_else(next)?
        };
        Span::Range(start.into(), end.into()).clip(range)
    }

    pub(super) fn push(&mut self, range: KeyRange) {
        debug_assert!(range.start < range.end, "a deleted range must be bounded and not empty: {range:?}");
        let touched = self.last_starting_at_or_below(&range.start).filter(|(_, end)| **end >= range.start);
        let merged_start = touched.map_or(&range.start, |(start, _)| start).clone();
        let absorbed =
            Vec::from_iter(self.union.extract_if(merged_start.clone()..=range.end.clone(), |_, _| true));
        let merged_end = absorbed.last().map_or(&range.end, |(_, end)| end.max(&range.end)).clone();
        self.union.insert(merged_start.clone(), merged_end);
        self.deletes.push(Delete { range, merged_start, absorbed });
    }

    /// Undoes all deletes after the first `len`.
    pub(super) fn truncate(&mut self, len: usize) {
        for Delete { merged_start, absorbed, .. } in self.deletes.drain(len..).rev() {
            let removed = self.union.remove(&merged_start);
            debug_assert!(removed.is_some(), "the union has no range at {merged_start:?} to undo");
            self.union.extend(absorbed);
        }
    }

    /// Returns the range of the union that contains the key.
    fn range_containing(&self, key: &[u8]) -> Option<(&Bytes, &Bytes)> {
        self.last_starting_at_or_below(key).filter(|(_, end)| key < &end[..])
    }

    /// Returns the last range of the union that starts at or below the key.
    fn last_starting_at_or_below(&self, key: &[u8]) -> Option<(&Bytes, &Bytes)> {
        self.union.range::<[u8], _>((Unbounded, Included(key))).next_back()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use floe_raft::mix;

    const KEYS: u8 = 24;

    fn range(start: u8, end: u8) -> KeyRange {
        KeyRange { start: vec![start].into(), end: vec![end].into() }
    }

    #[test]
    fn union_index_matches_the_list_after_random_deletes_and_rollbacks() {
        let mut state = 0;
        let mut below = |bound: u8| {
            state += 1;
            (mix(state) % u64::from(bound)) as u8
        };
        let mut deleted = DeletedRanges::default();
        for _ in 0..5_000 {
            let start = below(KEYS);
            if below(5) == 0 {
                deleted.truncate(below(deleted.len() as u8 + 1).into());
            } else {
                deleted.push(range(start, start + 1 + below(4)));
            }

            let is_deleted = |key: &u8| deleted.iter().any(|range| range.contains(&[*key]));
            let end = start + 1 + below(KEYS);
            assert_eq!(deleted.contains(&[start]), is_deleted(&start));
            assert_eq!(deleted.covers(&range(start, end)), (start..end).all(|key| is_deleted(&key)));
            for reverse in [false, true] {
                let mut keys = Vec::from_iter(start..end);
                if reverse {
                    keys.reverse();
                }
                let first = keys.into_iter().skip_while(|key| !is_deleted(key)).take_while(is_deleted);
                let expected = first.clone().min().zip(first.max()).map(|(low, high)| range(low, high + 1));
                assert_eq!(deleted.first_in(&range(start, end), reverse), expected);
            }
        }
    }
}
