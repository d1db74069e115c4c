//! The calls that find and repair damaged replicas, and the backpressure on single replicas.

use crate::check::{self, CHECK_VERSION};
use floe_raft::{EntryKind, Nanos, ReplicaId};

use super::MultiRaft;
use crate::ids::{CoreAddr, ShardId};
use crate::machine::Pressure;
use crate::repair::{RepairEvent, RepairMessage, Severity};

#[doc(hidden)]
impl MultiRaft {
    /// Proposes a check's entry, if the shard is led here. All nodes must know its version.
    pub fn maybe_propose_check(&mut self, now: Nanos, shard: ShardId, check: u128) {
        let (now, entry) = (self.advance_clock(now), check::encode(check));
        if let Some(slot) = self.table.running(shard)
            && self.table[slot].raft.propose(now, EntryKind::Admin, CHECK_VERSION, entry).is_ok()
        {
            self.table.touch(slot);
        }
    }

    /// The state of the shard's replica here is wrong. It is served no more, and a leader's snapshot replaces it. An
    /// only voter goes on serving.
    pub fn note_damage(&mut self, shard: ShardId, reason: String) {
        if let Some(slot) = self.table.running(shard) {
            let is_only_voter = self.table[slot].other_voters().next().is_none();
            let severity = if is_only_voter { Severity::Corrupt } else { Severity::Lost };
            self.repairs.note(
                slot,
                reason,
                severity,
                &self.leadership.peers,
                &mut self.table,
                &mut self.outbox,
            );
        }
    }

    /// The replica that was just restored has its log, but not the state below it.
    pub fn note_lost_state(&mut self, shard: ShardId, reason: String) {
        let slot = self.table.slot(shard).expect("the replica was just restored");
        self.repairs.note(
            slot,
            reason,
            Severity::Lost,
            &self.leadership.peers,
            &mut self.table,
            &mut self.outbox,
        );
    }

    /// Finds damaged replicas and goes on with their repairs. Call it several times per election timeout.
    pub fn look_after_repairs(&mut self, now: Nanos) -> Vec<RepairEvent> {
        self.advance_clock(now);
        self.repairs.examine_all(&self.leadership.peers, &mut self.table, &mut self.outbox);
        self.repairs.advance_all(&self.leadership.peers, &mut self.table, &mut self.outbox);
        self.admission.is_memory_short = self.pressure() > Pressure::None;
        self.table.throttled().into_iter().for_each(|slot| self.update_throttle(slot));
        std::mem::take(&mut self.repairs.events)
    }

    /// Takes what a peer's [`RepairEvent::Send`] has sent.
    pub fn receive_repair(&mut self, now: Nanos, sender: CoreAddr, message: RepairMessage) {
        self.advance_clock(now);
        if let Some((from, to)) = ReplicaId::new(message.from).zip(ReplicaId::new(message.to))
            && let Some(slot) = self.addressee(sender, ShardId(message.shard), from, to)
            && self.repairs.on_message(slot, (from, sender), message, &mut self.table)
        {
            self.snapshots.begin_repair(slot, from, &mut self.table);
        }
    }

    /// How many replicas here are damaged.
    pub fn damaged_replicas(&self) -> usize {
        self.repairs.slots().filter(|&slot| self.table[slot].is_damaged()).count()
    }

    /// How many replicas here have files that fail with I/O errors.
    pub fn replicas_with_io_errors(&self) -> usize {
        self.repairs.slots().len() - self.damaged_replicas()
    }

    /// Whether the shard's replica here is damaged or has I/O errors, and leaves reads to other replicas.
    pub fn defers_to_others(&self, shard: ShardId) -> bool {
        self.table.get(shard).is_some_and(|replica| replica.defers_to_others())
    }

    /// Whether the shard's replica here is damaged.
    pub fn is_damaged(&self, shard: ShardId) -> bool {
        self.table.get(shard).is_some_and(|replica| replica.is_damaged())
    }

    /// Whether the shard's replica here is damaged, and knows of none that would do better.
    pub fn is_last_resort(&self, shard: ShardId) -> bool {
        self.table.get(shard).is_some_and(|replica| replica.is_damaged() && !replica.defers_to_others())
    }

    /// A replica takes no commands while it holds memory that the other shards need.
    pub(super) fn update_throttle(&mut self, slot: usize) {
        let is_over = self.repairs.is_log_full(slot, &self.table) || self.table[slot].machine.exceeds_share();
        self.table.set_throttled(slot, is_over);
    }
}
