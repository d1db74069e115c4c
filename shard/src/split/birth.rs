//! How the replica of a shard that was split off comes to be.
//!
//! Mostly it is made from its [`Half`]: that is saved as its first snapshot, a `Reset` names the snapshot, and once
//! this record is durable the replica takes part. It then greets the others, and the *heir* campaigns with each
//! greeting.
//!
//! A node that was away may get past the split by a snapshot of the parent. It has *missed* the birth, and its voter is
//! created empty when another replica asks for it. That voter has never voted or acknowledged anything, so it is one
//! that lags. It doesn't campaign before it is fed.

use floe_raft::{HardState, Index, Nanos, Planted, is_planted};

use super::parting::{Half, Picture};
use crate::descriptor::Descriptor;
use crate::group::{FOUNDED_AT, Lifecycle, Replica};
use crate::machine::StateMachine;
use crate::multi_raft::MultiRaft;
use crate::output::ShardState;

/// Campaigns that an heir may begin ahead of time: at its start, with greetings, and with heartbeats.
const HEIR_STARTS: u8 = 16;

impl Replica {
    /// Whether the replica may be a voter without a state.
    pub(crate) fn lacks_its_half(&self) -> bool {
        self.has_split() && !self.is_fed()
    }
}

impl MultiRaft {
    /// Makes the child's replica from its half, unless this core has a replica of the child, or had one.
    pub fn adopt(&mut self, now: Nanos, half: Half) {
        let (shard, Half { parent, state, is_heir }) = (half.shard(), half);
        self.splits.awaited.insert(shard, (parent, state.mark.index));
        if is_planted(Planted::HalfReplacesReplica)
            && let Some(slot) = self.running(shard)
        {
            self.replicas[slot].machine = state.machine.into_inner().expect("nobody has locked it");
        } else if let Some(&slot) = self.slots.get(&shard) {
            self.splits.on_progress(shard, self.replicas[slot].applied.index);
        } else if self.lowest.contains_key(&shard) && !is_planted(Planted::HalfIgnoresTombstone) {
            self.splits.on_progress(shard, Index::MAX);
        } else {
            self.add_half(now, state, is_heir);
        }
    }

    fn add_half(
        &mut self,
        now: Nanos,
        Picture { mark, descriptor, machine, results }: Picture,
        is_heir: bool,
    ) {
        let mark = if is_planted(Planted::VersionsBeginAnew) { FOUNDED_AT } else { mark };
        let place = descriptor.replica_on(self.me.node).expect("only a member makes a half");
        let (shard, replica) = (descriptor.shard, place.replica);
        let state = ShardState {
            shard,
            replica,
            home_epoch: 1,
            descriptor: descriptor.encode(),
            hard_state: HardState { term: mark.term, ..HardState::default() },
            flushed: mark,
            generation: 0,
            entries: Vec::new(),
            lowest_replica: replica.get(),
        };
        self.add(now, state, descriptor, machine.into_inner().expect("nobody has locked it"), false, true);
        let slot = self.slots[&shard];
        let replica = &mut self.replicas[slot];
        (replica.lifecycle, replica.work.is_unborn) = (Lifecycle::Booting, true);
        replica.head_starts = if is_heir { HEIR_STARTS } else { 0 };
        if !is_planted(Planted::ResultsNotInherited) {
            *replica.results = results;
        }
        self.booting += 1;
        self.leadership.add_starter(slot);
        self.watched.insert(slot);
        self.maybe_snapshot_half(slot);
    }

    /// The replica has begun to take part.
    pub(crate) fn greet_siblings(&mut self, slot: usize) {
        if self.splits.awaited.contains_key(&self.replicas[slot].shard) {
            self.show_descriptor(slot);
            self.maybe_start_as_heir(slot);
        }
    }

    /// One more replica of the shard is there, so a campaign may find a majority now.
    pub(crate) fn maybe_start_as_heir(&mut self, slot: usize) {
        let replica = &self.replicas[slot];
        if replica.may_start_ahead() && self.splits.awaited.contains_key(&replica.shard) {
            self.leadership.queue_election(slot);
        }
    }

    /// Creates a voter that has missed its shard's birth, unless it exists or was destroyed. The caller vouches that
    /// the voter can't have existed in a directory that this node has lost.
    pub fn create_missed(&mut self, now: Nanos, descriptor: Descriptor, machine: Box<dyn StateMachine>) {
        self.advance_clock(now);
        if let Some(place) = self.creatable(&descriptor).filter(|_| descriptor.epoch.range > 1) {
            self.add_empty(place.replica, descriptor, machine);
        }
    }
}
