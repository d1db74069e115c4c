//! The shortcuts of transactions that concern a whole core: deferred cleanups (`state/transaction/decisions.rs`), and
//! the notes that let transactions read published views (`state/transaction/history.rs`).

use super::MultiRaft;
use crate::message::command::transaction::TransactionId;
use crate::message::config::MemoryLimits;
use crate::message::ids::ShardId;
use crate::message::request::RequestId;
use crate::state::locks::LockTableItem;
use crate::state::transaction::LockStats;
use crate::state::transaction::ViewNote;

impl MultiRaft {
    /// Lets leaders defer cleanups, serve reads from decided parts, and provide notes for their views.
    pub fn enable_transaction_shortcuts(&mut self) {
        self.outbox.takes_transaction_shortcuts = true;
    }

    /// Replaces the limits on the memory for transactions.
    pub fn limit_memory(&mut self, limits: MemoryLimits) {
        self.transactions.limits = limits;
        self.outbox.callers.limits = limits;
    }

    /// Returns the note that belongs to the current `ReplicaTable::view` of a shard, if it has one.
    pub fn view_note(&self, shard: ShardId) -> Option<ViewNote> {
        if !self.outbox.takes_transaction_shortcuts {
            return None;
        }
        let slot = self.table.running(shard)?;
        self.table[slot].view_note(self.table.now())
    }

    /// Lists the parts, commit records and abort watermarks of the shard's local replica.
    pub fn holdings(&self, shard: ShardId) -> Vec<(TransactionId, LockTableItem)> {
        self.table.get(shard).map_or_else(Vec::new, |replica| replica.system.locks.holdings().collect())
    }
}

impl MultiRaft {
    /// Proposes all deferred cleanups of this core, if they are due.
    #[inline]
    pub(super) fn maybe_propose_cleanups(&mut self) {
        if self.outbox.deferring_shards.are_due(self.table.now(), self.outbox.stats.proposals) {
            self.propose_cleanups();
        }
    }

    fn propose_cleanups(&mut self) {
        let now = self.table.now();
        for shard in self.outbox.deferring_shards.take() {
            if let Some(slot) = self.table.running(shard)
                && self.table[slot].propose_deferred_cleanups(now, &mut self.outbox)
            {
                self.table.touch(slot);
            }
        }
    }

    /// Withdraws a request that is waiting for a lock or a pause, and returns whether it was. A withdrawn request
    /// is guaranteed to have no effect, and gets no answer.
    pub fn withdraw(&mut self, shard: ShardId, id: RequestId) -> bool {
        let Some(slot) = self.table.slot(shard) else { return false };
        let work = &mut self.table[slot].work;
        let has_waited =
            work.participant.has_leader_locks() && work.participant.withdraw(id, &mut self.outbox);
        if has_waited {
            self.outbox.callers.close(id);
        }
        has_waited
    }

    /// Rejects the blocked requests for which `is_late` is true. It takes O(blocked requests and their shards).
    pub fn reject_blocked(&mut self, is_late: impl FnMut(RequestId) -> bool) {
        if self.outbox.blocked_requests() > 0 {
            self.transactions.reject_past_deadline(is_late, &mut self.table, &mut self.outbox);
        }
    }

    /// Lock statistics of all replicas. It takes O(prepared parts on this core).
    pub fn lock_stats(&self) -> LockStats {
        self.transactions.stats(&self.table)
    }

    /// The keys on which transactions have queued during the last few seconds, and how often. Call it regularly.
    pub fn contended_keys(&mut self) -> Vec<(bytes::Bytes, u64)> {
        self.outbox.contention.keys(self.table.now())
    }
}
