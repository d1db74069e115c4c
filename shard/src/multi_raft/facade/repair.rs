//! The methods of `MultiRaft` that detect and repair corrupt replicas, and that throttle single replicas. The
//! protocol is described in `shard/src/multi_raft/repair.rs`.

use super::MultiRaft;
use crate::machine::Pressure;
use crate::message::check::{self, CHECK_VERSION};
use crate::message::ids::{CoreAddr, ShardId};
use crate::multi_raft::repair::{RepairEvent, RepairMessage};
use crate::state::repair::Severity;
use floe_raft::{EntryKind, Nanos, ReplicaId};

impl MultiRaft {
    /// Proposes a consistency check, if this core leads the shard. All nodes must understand the entry's version.
    pub fn maybe_propose_check(&mut self, now: Nanos, shard: ShardId, check: u128) {
        let now = self.advance_clock(now);
        let entry = check::encode(check);
        if let Some(slot) = self.table.running(shard)
            && self.table[slot].raft.propose(now, EntryKind::Admin, CHECK_VERSION, entry).is_ok()
        {
            self.table.touch(slot);
        }
    }

    /// Reports that the state of the local replica is wrong. The replica stops serving, and a snapshot from the
    /// leader replaces its state. A sole voter continues to serve, because nobody could replace it.
    pub fn record_corruption(&mut self, shard: ShardId, reason: String) {
        if let Some(slot) = self.table.running(shard) {
            let is_only_voter = self.table[slot].other_voters().next().is_none();
            let severity = if is_only_voter { Severity::Corrupt } else { Severity::Lost };
            self.repairs.record_impaired(
                slot,
                reason,
                severity,
                &self.leadership.peers,
                &mut self.table,
                &mut self.outbox,
            );
        }
    }

    /// Reports that the replica that was just restored has its log, but has lost the state that the log builds on.
    pub fn record_lost_state(&mut self, shard: ShardId, reason: String) {
        let slot = self.table.slot(shard).expect("the replica was just restored");
        self.repairs.record_impaired(
            slot,
            reason,
            Severity::Lost,
            &self.leadership.peers,
            &mut self.table,
            &mut self.outbox,
        );
    }

    /// Detects corrupt replicas and advances their repairs. Call it several times per election timeout.
    pub fn tick_repairs(&mut self, now: Nanos) -> Vec<RepairEvent> {
        self.advance_clock(now);
        self.repairs.examine_all(&self.leadership.peers, &mut self.table, &mut self.outbox);
        self.repairs.advance_all(&self.leadership.peers, &mut self.table, &mut self.outbox);
        self.admission.is_memory_short = self.table.pressure() > Pressure::None;
        for slot in self.table.throttled() {
            self.update_throttle(slot);
        }
        std::mem::take(&mut self.repairs.events)
    }

    /// Processes a message that a peer sent for a [`RepairEvent::Send`].
    pub fn receive_repair(&mut self, now: Nanos, sender: CoreAddr, message: RepairMessage) {
        self.advance_clock(now);
        if let Some((from, to)) = ReplicaId::new(message.from).zip(ReplicaId::new(message.to))
            && let Some(slot) = self.addressee(sender, ShardId(message.shard), from, to)
            && self.repairs.on_message(slot, (from, sender), message, &mut self.table)
        {
            self.snapshots.begin_repair(slot, from, &mut self.table);
        }
    }

    /// The number of corrupt replicas on this core.
    pub fn corrupt_replicas(&self) -> usize {
        self.repairs.slots().filter(|&slot| self.table[slot].is_corrupt()).count()
    }

    /// The number of replicas on this core whose files fail with I/O errors.
    pub fn replicas_with_io_errors(&self) -> usize {
        self.repairs.slots().len() - self.corrupt_replicas()
    }

    /// Whether the local replica is corrupt or has I/O errors, and leaves reads to other replicas.
    pub fn defers_to_others(&self, shard: ShardId) -> bool {
        self.table.get(shard).is_some_and(|replica| replica.defers_to_others())
    }

    /// Whether the local replica is corrupt.
    pub fn is_corrupt(&self, shard: ShardId) -> bool {
        self.table.get(shard).is_some_and(|replica| replica.is_corrupt())
    }

    /// Whether the local replica is corrupt but knows of no healthier replica to defer to.
    pub fn is_last_resort(&self, shard: ShardId) -> bool {
        self.table.get(shard).is_some_and(|replica| replica.is_corrupt() && !replica.defers_to_others())
    }

    /// Makes a replica reject commands for as long as it holds memory that the other shards need.
    pub(super) fn update_throttle(&mut self, slot: usize) {
        let exceeds_share = self.repairs.is_log_full(slot, &self.table)
            || self.table[slot].machine.internals().exceeds_share();
        self.table.set_throttled(slot, exceeds_share);
    }
}
