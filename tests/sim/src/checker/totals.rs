//! Checks the counters of `counter.rs`. Each must reflect all of its additions exactly once, in the order of its
//! shard's log.

use crate::checker::Violation;
use crate::checker::durability::Changes;
use floe_raft::Index;
use std::collections::BTreeSet;

/// Applies an addition to a total. The operation is neither commutative nor idempotent, so reordered or repeated
/// additions give a different result.
pub fn added(total: u64, number: u64) -> u64 {
    total.wrapping_mul(3).wrapping_add(number)
}

/// The checker.
#[derive(Debug, Default)]
pub struct CounterChecker {
    /// The observations, each with the key, the index of its last addition, and the total.
    seen: BTreeSet<(u32, Index, u64)>,
}

impl CounterChecker {
    /// Records a read of a counter whose last addition was at this index.
    pub fn record_read(&mut self, key: u32, version: Index, total: u64) {
        self.seen.insert((key, version, total));
    }

    /// Compares the observed totals with the committed additions to each key.
    ///
    /// # Errors
    /// Returns a violation if a total differs.
    pub fn check(&self, changes: &Changes) -> Result<(), Violation> {
        for &(key, version, total) in &self.seen {
            let until = |(index, _): &&(Index, Option<u64>)| *index <= version;
            let additions = changes.get(&key).into_iter().flatten().take_while(until);
            let expected = additions.filter_map(|(_, number)| *number).fold(0, added);
            if total != expected {
                let detail = format!("counter {key} was {total} at {version}, its history says {expected}");
                return Err(Violation::new("total", detail));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn total_that_differs_from_the_committed_additions_is_reported() {
        let changes = Changes::from([(1, vec![(2, Some(5)), (4, Some(7)), (9, Some(1))])]);
        let is_valid = |version, total| {
            let mut totals = CounterChecker::default();
            totals.record_read(1, version, total);
            totals.check(&changes).is_ok()
        };
        assert!(is_valid(2, 5) && is_valid(4, 22) && is_valid(9, 67));
        assert!(!is_valid(4, 7), "the first addition is missing");
        assert!(!is_valid(4, 26), "in the other order");
        assert!(!is_valid(4, added(22, 7)), "the second one counts twice");
        assert!(!is_valid(9, 22), "the last one is missing");
    }
}
