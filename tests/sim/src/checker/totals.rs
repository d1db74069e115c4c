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
pub struct Totals {
    /// The observations, each with the key, the index of its last addition, and the total.
    seen: BTreeSet<(u32, Index, u64)>,
}

impl Totals {
    /// Records a read of a counter whose last addition was at this index.
    pub fn saw(&mut self, key: u32, version: Index, total: u64) {
        self.seen.insert((key, version, total));
    }

    /// Compares the observed totals with the committed additions to each key.
    ///
    /// # Errors
    /// Returns a violation if a total differs.
    pub fn judge(&self, changes: &Changes) -> Result<(), Violation> {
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
    fn a_total_that_its_history_does_not_make_is_found() {
        let changes = Changes::from([(1, vec![(2, Some(5)), (4, Some(7)), (9, Some(1))])]);
        let judge = |version, total| {
            let mut totals = Totals::default();
            totals.saw(1, version, total);
            totals.judge(&changes).is_ok()
        };
        assert!(judge(2, 5) && judge(4, 22) && judge(9, 67));
        assert!(!judge(4, 7), "the first addition is missing");
        assert!(!judge(4, 26), "in the other order");
        assert!(!judge(4, added(22, 7)), "the second one counts twice");
        assert!(!judge(9, 22), "the last one is missing");
    }
}
