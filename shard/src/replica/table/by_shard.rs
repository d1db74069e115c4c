//! The calls with which the core's worker inspects replicas. It names them by shard, because slots are private to this
//! crate.

use super::ReplicaTable;
use crate::machine::{Pressure, StateView};
use crate::message::descriptor::Descriptor;
use crate::message::ids::ShardId;
use crate::message::status::{LeaseSupports, Readable};
use crate::state::transaction::Footprint;
use floe_raft::{Mark, Nanos, Raft, Support};
use std::sync::Arc;

impl ReplicaTable {
    /// Whether every replica has a durable record in this core's WAL.
    ///
    /// A replica that was recovered from another core's WAL must first be rewritten into this one. After a start,
    /// each turn does that for a limited number of replicas.
    pub fn is_settled(&self) -> bool {
        !self.is_any_booting()
    }

    /// The descriptor that the shard's local replica has applied.
    pub fn descriptor(&self, shard: ShardId) -> Option<&Descriptor> {
        self.get(shard).map(|replica| &replica.descriptor)
    }

    /// The Raft state of the shard's local replica, for inspection.
    pub fn raft(&self, shard: ShardId) -> Option<&Raft> {
        self.get(shard).map(|replica| &replica.raft)
    }

    /// The shard's last applied entry, and the hash of its state there. All replicas have the same hash at the same
    /// entry.
    pub fn state_hash(&self, shard: ShardId) -> Option<(Mark, u64)> {
        let replica = self.get(shard).filter(|replica| !replica.is_lost())?;
        Some((replica.applied, replica.machine.state_hash() ^ replica.system.summary()))
    }

    /// The time by which everything that the shard's replica has applied was visible to readers, if it knows that.
    pub fn published_by(&self, shard: ShardId) -> Option<Nanos> {
        self.get(shard).map(|replica| replica.published_by).filter(|&time| time < Nanos::MAX)
    }

    /// The total size of all states, in memory and in files. It takes O(shards of this core).
    pub fn size_bytes(&self) -> u64 {
        self.range(..).map(|(_, replica)| replica.machine.size_bytes()).sum()
    }

    /// The conditions under which other threads may read the shard without going through the core. Returns `None`
    /// if no running replica here can serve reads.
    pub fn readable(&self, shard: ShardId) -> Option<Readable> {
        self[self.running(shard)?].readable()
    }

    /// The supports behind the leader's lease. The lease is also valid whenever the required number of them are
    /// active. The set changes only during a turn of the replica.
    pub fn lease_supports(
        &self,
        shard: ShardId,
    ) -> Option<LeaseSupports<impl Iterator<Item = &Arc<Support>> + Clone>> {
        let raft = &self[self.running(shard)?].raft;
        raft.lease_supports().map(|(needed, supports)| LeaseSupports { term: raft.term(), needed, supports })
    }

    /// A view of the shard's current state. Returns `None` if the shard has no usable replica here, or if its state
    /// machine has no views. Reading a key that a transaction has locked fails.
    pub fn view(&self, shard: ShardId) -> Option<StateView> {
        let replica = &self[self.running(shard)?];
        if replica.is_lost() {
            return None;
        }
        let StateView { view, range } = replica.view()?;
        Some(StateView { view: replica.system.locks.guard(view), range })
    }

    /// Whether the shard's replica has accepted a membership change that it cannot propose yet.
    pub fn has_waiting_change(&self, shard: ShardId) -> bool {
        self.get(shard).is_some_and(|replica| replica.work.requested_change.is_some())
    }

    /// The memory pressure from unflushed data. All state machines of a node share that memory, so it is enough to
    /// ask one.
    pub fn pressure(&self) -> Pressure {
        let first = self.range(..).find(|(_, replica)| replica.shard != ShardId::META);
        first.map_or(Pressure::None, |(_, replica)| replica.machine.pressure())
    }

    /// The total size of the applied entries that no snapshot covers, which a restart would load into memory. It takes
    /// O(shards of this core).
    pub fn replay_bytes(&self) -> u64 {
        self.range(..).map(|(_, replica)| replica.save.unsaved_bytes as u64).sum()
    }

    /// See [`crate::StoreInternals::write_pressure`].
    #[inline]
    pub fn write_pressure(&self, shard: ShardId) -> u8 {
        self.slot(shard).map_or(0, |slot| self[slot].machine.internals().write_pressure())
    }

    /// How much of the write buffer a replica's state uses.
    pub fn footprint(&self, shard: ShardId) -> Option<Footprint> {
        let replica = &self[self.running(shard)?];
        let generation = replica.base.generation;
        let written = replica.save.unsaved_bytes as u64;
        Some(Footprint { generation, written, bytes: replica.machine.view()?.buffered_bytes() })
    }

    /// Makes the local replica forget its move, because the order was withdrawn.
    pub fn withdraw_move(&mut self, shard: ShardId) {
        if let Some(slot) = self.running(shard) {
            self[slot].work.current_move = None;
        }
    }
}
