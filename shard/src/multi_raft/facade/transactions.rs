//! The shortcuts of transactions that concern a whole core: deferred cleanups (`state/transaction/decisions.rs`), and
//! the notes that let transactions read published views (`state/transaction/history.rs`).

use super::MultiRaft;
use crate::message::command::transaction::TransactionId;
use crate::message::config::MemoryLimits;
use crate::message::ids::ShardId;
use crate::state::locks::LockTableItem;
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

    /// Returns the note that belongs to the current [`MultiRaft::view`] of a shard, if it has one.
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
}
