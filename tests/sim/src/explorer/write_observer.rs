//! Tells the checker of transactions when each write takes effect, and checks that a sweep deletes only the versions
//! that have expired.

use super::requests::step_of;
use crate::checker::transactions::{CommittedState, writer_of};
use crate::workload::transactions::{Checkers, expiry};
use crate::world::machine::Applied;
use floe_core::op::Op;
use floe_raft::Nanos;
use floe_shard::transaction::{Change, Cleanup, TransactionId, TransactionStep};
use floe_shard::{LeaderRequest, ShardId};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub(super) struct WriteObserver {
    /// The checker's number for each transaction that was staged.
    writers: BTreeMap<TransactionId, usize>,
    /// The commands that some leader has applied, by shard and version.
    applied: BTreeSet<(ShardId, u64)>,
}

impl WriteObserver {
    /// Follows the commits in one round. Such a transaction takes effect as soon as anybody acts on its commit, which
    /// is before any of its values is written.
    pub fn on_sent(&mut self, op: &Op, committed: &mut CommittedState) {
        if let Some(TransactionStep::Stage { id, part, .. }) = step_of(op) {
            let writer_of_change =
                |change: &Change| if let Change::Put(_, value) = change { writer_of(value) } else { None };
            self.writers.extend(part.changes.iter().find_map(writer_of_change).map(|writer| (id, writer)));
        } else if let Op::Leader(_, request) = op
            && let LeaderRequest::Cleanup(cleanup) = &**request
            && !matches!(cleanup, Cleanup::Decide { .. })
            && let (ids, true) = cleanup.outcomes()
        {
            for &writer in ids.iter().filter_map(|id| self.writers.get(id)) {
                committed.on_committed(writer);
            }
        }
    }

    /// Passes a command that has reached a state machine on to the checkers.
    pub fn on_applied(&mut self, now: Nanos, applied: Applied, swept_through: u64, checkers: &mut Checkers) {
        let Applied { shard, version, puts, range, rows } = applied;
        if self.applied.insert((shard, version)) {
            let deleted = checkers.history.on_written(now, version, &range, &expiry::rows_of(&*rows, &range));
            for (key, _) in deleted.into_iter().filter(|(key, _)| key.starts_with(expiry::PREFIX)) {
                if let Some(row) =
                    checkers.history.row_at(&key, version - 1).filter(|row| row.version > swept_through)
                {
                    checkers.fail("no early expiry", format!("{key:?} is swept at version {}", row.version));
                }
            }
        }
        for (writer, key) in puts {
            checkers.committed.on_applied(writer, key, version);
        }
    }
}
