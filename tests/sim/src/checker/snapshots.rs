//! Checks that a scan sees each shard at a single log index, however many pages it takes.
//!
//! The linearizability checker verifies each row separately. But two rows can each be valid on their own, and yet
//! never have existed at the same time. This checker therefore searches the shard's committed history for one index
//! at which all returned rows existed, and all other keys in the range were absent.

use crate::checker::Violation;
use crate::checker::durability::{Changes, value_at};
use crate::checker::intent::StoredValue;
use floe_raft::Index;
use floe_shard::{FOUNDED_AT, ShardId};
use std::collections::BTreeMap;

/// What a scan saw of the keys in its range: the row, or `None` where there was none.
pub type ScannedRows = BTreeMap<u32, Option<StoredValue>>;

/// The checker.
#[derive(Debug, Default)]
pub struct ScanChecker {
    scans: Vec<(ShardId, ScannedRows)>,
}

impl ScanChecker {
    /// Records what a scan saw of a shard before it finished or gave up.
    pub fn record_read(&mut self, shard: ShardId, seen: ScannedRows) {
        self.scans.push((shard, seen));
    }

    /// Compares the scans of a shard with the committed changes of each key.
    ///
    /// # Errors
    /// Returns a violation if the rows of a scan never existed at the same time.
    pub fn check(&self, shard: ShardId, changes: &Changes) -> Result<(), Violation> {
        for (_, seen) in self.scans.iter().filter(|(owner, _)| *owner == shard) {
            let of_key = |key: &u32| changes.get(key).into_iter().flatten().map(|(index, _)| *index);
            // The rows change only at these indexes, so no others need to be tried.
            let mut indexes: Vec<Index> = seen.keys().flat_map(of_key).collect();
            indexes.push(FOUNDED_AT.index);
            let matches_at = |at: Index| seen.iter().all(|(key, row)| value_at(changes, *key, at) == *row);
            if !indexes.into_iter().any(matches_at) {
                let detail = format!("{shard}: a scan saw {seen:?}, which never existed at the same time");
                return Err(Violation::new("snapshot", detail));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHARD: ShardId = ShardId(1);

    /// Returns the property that a scan with these rows violates, if any. In the history, key 1 is written at indexes
    /// 2 and 5 and deleted at 7, and key 2 is written at index 4.
    fn violated_property(seen: &[(u32, Option<StoredValue>)]) -> Option<&'static str> {
        let changes = [(1, vec![(2, Some(10)), (5, Some(11)), (7, None)]), (2, vec![(4, Some(20))])];
        let mut snapshots = ScanChecker::default();
        snapshots.record_read(SHARD, seen.iter().copied().collect());
        snapshots.check(SHARD, &changes.into()).err().map(|violation| violation.property)
    }

    #[test]
    fn scan_of_rows_from_one_index_passes() {
        assert_eq!(violated_property(&[(1, None), (2, None)]), None, "before the first write");
        assert_eq!(violated_property(&[(1, Some((10, 2))), (2, None)]), None);
        assert_eq!(violated_property(&[(1, Some((10, 2))), (2, Some((20, 4)))]), None);
        assert_eq!(
            violated_property(&[(1, None), (2, Some((20, 4))), (3, None)]),
            None,
            "after the deletion"
        );
    }

    #[test]
    fn scan_of_rows_from_different_indexes_is_reported() {
        assert_eq!(
            violated_property(&[(1, Some((11, 5))), (2, None)]),
            Some("snapshot"),
            "key 2 existed by then"
        );
        assert_eq!(
            violated_property(&[(1, Some((10, 2))), (3, Some((30, 6)))]),
            Some("snapshot"),
            "key 3 was never written"
        );
        assert_eq!(violated_property(&[(1, None), (2, Some((20, 4))), (3, Some((30, 8)))]), Some("snapshot"));
    }

    #[test]
    fn scans_of_other_shards_are_ignored() {
        let mut snapshots = ScanChecker::default();
        snapshots.record_read(ShardId(2), [(1, Some((1, 2)))].into());
        assert_eq!(snapshots.check(SHARD, &Changes::new()), Ok(()));
    }
}
