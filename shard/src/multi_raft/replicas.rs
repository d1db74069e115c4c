//! How replicas come to this core and go.
//!
//! - [`MultiRaft::bootstrap`]: one of a new shard;
//! - [`MultiRaft::restore`]: one that recovery found;
//! - [`MultiRaft::create`]: one that a leader's order asks for;
//! - `leave`: one that was removed from its shard destroys itself.
//!
//! `group/members.rs` says how a shard's members change. A leader tells other nodes what that means for them: it
//! *orders* it (`Placement`).
//!
//! Invariant: a replica that was destroyed here never comes back.

use super::MultiRaft;
use super::next_output::NextOutput;
use crate::descriptor::{Descriptor, ReplicaPlace, ReplicaRole};
use crate::group::{Asked, AskedChange, FOUNDED_AT, Lifecycle, MEMBERSHIP_ASKS, OnDurable, Replica};
use crate::ids::{CoreAddr, ShardId};
use crate::leadership::Peers;
use crate::machine::{MemoryStore, StateMachine};
use crate::output::{LogWrite, ShardState};
use crate::peer::PeerMessage;
use crate::request::{Answer, BusyReason, Refusal, UnknownReason};
use crate::results::Results;
use floe_raft::{HardState, Index, Lazy, Mark, Nanos, Planted, Raft, ReplicaId, Restored, is_planted};
use std::sync::Arc;

impl MultiRaft {
    /// Creates this node's replica of a new, empty shard. The replica takes part once its first record is durable.
    ///
    /// # Panics
    /// If the shard is here already, or `descriptor` names no replica on this node.
    pub fn bootstrap(&mut self, now: Nanos, descriptor: Descriptor, machine: Box<dyn StateMachine>) {
        let place = descriptor.replica_on(self.me.node);
        let Some(place) = place else { panic!("{}: {descriptor:?} has no replica here", self.me) };
        let state = ShardState {
            shard: descriptor.shard,
            replica: place.replica,
            home_epoch: 1,
            descriptor: descriptor.encode(),
            hard_state: HardState::default(),
            flushed: FOUNDED_AT,
            generation: 0,
            entries: Vec::new(),
            lowest_replica: place.replica.get(),
        };
        let shard = state.shard;
        self.add(now, state, descriptor, machine, true, true);
        let slot = self.slots[&shard];
        self.replicas[slot].yield_to_first_voter(self.now, slot, &self.config.raft);
    }

    /// Brings back a replica that recovery found. `machine` holds the state at `state.flushed`, and
    /// `state.descriptor` is the one in force there. If there is a snapshot, that is the descriptor in the snapshot's
    /// head. With `rehome` the replica first writes its whole state into this core's log, under the next home epoch.
    ///
    /// # Panics
    /// If the shard is here already, or `state` is not what was once written.
    pub fn restore(
        &mut self,
        now: Nanos,
        mut state: ShardState,
        machine: Box<dyn StateMachine>,
        rehome: bool,
    ) {
        let descriptor = match Descriptor::decode(&state.descriptor) {
            Ok(descriptor) => descriptor,
            Err(error) => panic!("{}: {error}", state.shard),
        };
        state.home_epoch += u64::from(rehome);
        self.add(now, state, descriptor, machine, rehome, false);
    }

    /// Gives a replica that was just restored the results that were saved with its state.
    pub fn restore_results(&mut self, shard: ShardId, results: Results) {
        *self.replicas[self.slots[&shard]].results = results;
    }

    pub(crate) fn add(
        &mut self,
        now: Nanos,
        mut state: ShardState,
        descriptor: Descriptor,
        machine: Box<dyn StateMachine>,
        writes_state: bool,
        is_new: bool,
    ) {
        self.advance_clock(now);
        assert!(
            descriptor.shard == state.shard,
            "{} with the descriptor of {}",
            state.shard,
            descriptor.shard
        );
        let restored = Restored {
            hard_state: state.hard_state,
            snapshot: state.flushed,
            membership: descriptor.membership(),
            entries: std::mem::take(&mut state.entries),
            applied: state.flushed.index,
        };
        let seed = self.seed ^ state.shard.0.rotate_left(17);
        let mut raft = Raft::new(state.replica, Arc::clone(&self.raft_config), restored, self.now, seed);
        raft.set_append_entries_max(self.limits.append_entries_max);

        raft.allow_promises(self.promise_allowed_ns);
        if !is_new {
            raft.owe_promise(self.now, self.promise_owed_ns);
        }
        raft.set_full(self.is_full());
        raft.set_pressed(self.snapshots.log_budget.is_pressed());
        let mut replica = Box::new(Replica::new(&state, descriptor, raft, machine));
        replica.refresh_routes(self.leadership.peers(), &mut self.interner);
        let is_wedged = self.leadership.is_wedged() || replica.lacks_its_half();
        replica.raft.set_wedged(self.now, is_wedged);
        self.splits.on_descriptor(&replica.descriptor);
        if writes_state {
            replica.lifecycle = Lifecycle::Booting;
            self.booting += 1;
            let record = LogWrite::Reset(Box::new(replica.state()));
            replica.write_own(record, Some(OnDurable::Boot));
        }
        let slot = self.free.pop().unwrap_or(self.replicas.len());
        let before = self.slots.insert(state.shard, slot);
        assert!(before.is_none(), "{}: {} is here already", self.me, state.shard);
        if replica.head_starts > 0 {
            self.leadership.add_starter(slot);
        }
        if !is_new && replica.is_unled() {
            self.unled.insert(slot, MEMBERSHIP_ASKS);
        }
        if slot == self.replicas.len() {
            self.replicas.push(replica);
        } else {
            self.replicas[slot] = replica;
        }
        self.touch(slot);
    }

    /// Proposes a change of the members. If it isn't known yet which voters are alive, the change waits until it is.
    pub(crate) fn ask_change(&mut self, slot: usize, asked: AskedChange) -> Result<(), Refusal> {
        let replica = &self.replicas[slot];
        let bears_a_shard = replica.raft.is_leader() && (self.awaits_meta(slot) || replica.is_splitting());
        let replica = &mut self.replicas[slot];
        if replica.work.asked_change.is_some() {
            return Err(Refusal::Busy(BusyReason::MemberChange));
        }
        let is_too_early =
            bears_a_shard || matches!(replica.change_members(self.now, &asked)?, Asked::TooEarly);
        // A move looks at the descriptor anew before each try.
        if is_too_early && asked.id.is_some() {
            replica.work.asked_change = Some(asked);
            self.watched.insert(slot);
        }
        Ok(())
    }

    /// Once per heartbeat: tries a change again that waits.
    pub(crate) fn check_change(&mut self, slot: usize) {
        let Some(asked @ AskedChange { id: Some(id), .. }) = self.replicas[slot].work.asked_change.take()
        else {
            return;
        };
        match self.ask_change(slot, asked) {
            Ok(()) => self.touch(slot),
            Err(refusal) => self.callers.answer(id, Answer::Refused(refusal), &mut self.next_output.answers),
        }
    }

    /// An earlier boot has destroyed the shard's replicas below `lowest` here. None of them may come back.
    pub fn forbid(&mut self, shard: ShardId, lowest: u64) {
        let known = self.lowest.entry(shard).or_default();
        *known = lowest.max(*known);
    }

    /// Creates the replica that an order of its leader asks for ([`crate::Output::creates`]). The replica holds
    /// nothing, and takes part once its first record is durable. Nothing happens if the order is out of date.
    ///
    /// A voter is never created here, because it might have forgotten what it promised.
    pub fn create(&mut self, now: Nanos, descriptor: Descriptor, machine: Box<dyn StateMachine>) {
        self.advance_clock(now);
        if let Some(ReplicaPlace { replica, role: ReplicaRole::Learner, .. }) = self.creatable(&descriptor) {
            self.add_empty(replica, descriptor, machine);
        }
    }

    pub(crate) fn add_empty(
        &mut self,
        replica: ReplicaId,
        descriptor: Descriptor,
        machine: Box<dyn StateMachine>,
    ) {
        let state = ShardState {
            shard: descriptor.shard,
            replica,
            home_epoch: 1,
            descriptor: descriptor.encode(),
            hard_state: HardState::default(),
            flushed: Mark::ZERO,
            generation: 0,
            entries: Vec::new(),
            lowest_replica: replica.get(),
        };
        self.lowest.remove(&descriptor.shard);
        self.add(self.now, state, descriptor, machine, true, true);
    }

    /// The replica that `descriptor` wants on this core, unless the shard has one here, or that one was destroyed.
    pub(crate) fn creatable(&self, descriptor: &Descriptor) -> Option<ReplicaPlace> {
        let shard = descriptor.shard;
        let place = descriptor.replica_on(self.me.node)?;
        let is_home = shard.core(self.config.cores) == self.me.core;
        let is_new = !self.slots.contains_key(&shard);
        let may_come = self.lowest.get(&shard).is_none_or(|&lowest| place.replica.get() >= lowest);
        (is_home && is_new && may_come).then_some(*place)
    }

    /// Once per heartbeat: replicas that may have been removed show their descriptors to the other members.
    pub(crate) fn ask_members(&mut self) {
        for slot in self.unled_lap.next(|from| self.unled.range(from..).map(|(&slot, _)| slot)) {
            let Some(left) = self.unled.remove(&slot) else { continue };
            let replica = &self.replicas[slot];
            if replica.lifecycle == Lifecycle::Booting {
                self.unled.insert(slot, left);
            }
            if !replica.takes_part() || !replica.is_unled() {
                continue;
            }
            self.show_descriptor(slot);
            if left > 1 {
                self.unled.insert(slot, left - 1);
            }
        }
    }

    pub(crate) fn show_descriptor(&mut self, slot: usize) {
        let replica = &self.replicas[slot];
        let (shard, me) = (replica.shard, replica.id);
        for &(_, addr) in &*replica.routes {
            let descriptor = Box::new(replica.descriptor.clone());
            self.next_output.send(addr, PeerMessage::Placement { shard, from: me, to: me, descriptor });
        }
    }

    /// A leader says who the members are, or a replica without a leader asks.
    pub(super) fn on_placement(
        &mut self,
        sender: CoreAddr,
        from: ReplicaId,
        to: ReplicaId,
        descriptor: Descriptor,
    ) {
        if let Some(slot) = self.running(descriptor.shard)
            && self.replicas[slot].raft.is_leader()
        {
            // The asker knows no leader. If it is a learner, no campaign of it will wake a quiet one.
            self.wake_by(slot, from);
        }
        match self.running(descriptor.shard) {
            Some(slot) if descriptor.epoch.membership < self.replicas[slot].descriptor.epoch.membership => {
                self.tell_removed(slot, sender, from);
            }
            // An order for another replica of this node counts, too: that one is to come in this one's place.
            Some(slot) => {
                self.maybe_start_as_heir(slot);
                self.maybe_leave(&descriptor);
            }
            None => match self.creatable(&descriptor) {
                Some(place) if place.role == ReplicaRole::Learner => {
                    self.next_output.creates.extend((place.replica == to).then_some(descriptor))
                }
                Some(place) => self.splits.on_missed(descriptor, place.replica == to),
                None => {}
            },
        }
    }

    /// Destroys the shard's replica here, if this descriptor has removed it. Some replica must have applied the
    /// descriptor.
    pub fn maybe_leave(&mut self, descriptor: &Descriptor) {
        let Some(slot) = self.running(descriptor.shard) else { return };
        let replica = &self.replicas[slot];
        let is_newer = descriptor.epoch.membership > replica.descriptor.epoch.membership;
        // A former leader first applies what its callers wait for. It will be told again.
        let owes_answers = replica.proposals.len() > 0 && replica.applied.index < replica.raft.commit();
        if is_newer && descriptor.has_removed(replica.id) && !owes_answers && replica.install.is_none() {
            self.leave(slot);
        }
    }

    /// Tells `from` that it was removed, if it was. It doesn't know that: it asks for votes, or whether it is a
    /// member.
    pub(crate) fn tell_removed(&mut self, slot: usize, addr: CoreAddr, from: ReplicaId) {
        let replica = &self.replicas[slot];
        let descriptor = &replica.descriptor;
        if descriptor.has_removed(from) {
            let descriptor = Box::new(descriptor.clone());
            let (shard, me) = (replica.shard, replica.id);
            let order = PeerMessage::Placement { shard, from: me, to: from, descriptor };
            self.next_output.send(addr, order);
        }
    }

    /// Destroys the replica. It says nothing more, and its callers are answered. Its files go once its tombstone is
    /// durable.
    pub(crate) fn leave(&mut self, slot: usize) {
        self.unled.remove(&slot);
        self.leadership.on_awake(slot);
        self.end_outgoing(slot);
        self.drop_incoming(slot);
        self.forget_snapshot(slot);
        let replica = &mut self.replicas[slot];
        assert!(replica.install.is_none(), "{}: leaves while a snapshot is installed", replica.shard);
        replica.lifecycle = Lifecycle::Leaving;
        if is_planted(Planted::FilesGoneBeforeTombstone) {
            replica.machine.destroy();
        }
        let lowest_replica = replica.id.get() + 1;
        let record = LogWrite::Tombstone { shard: replica.shard, lowest_replica };
        replica.work.own_records.clear();
        replica.write_own(record, Some(OnDurable::Leave));
        let refused = || Answer::Refused(Refusal::NotLeader { leader: None });
        let mut answers = Vec::new();
        answers.extend(replica.work.held.drain(..).map(|held| (held.id, refused())));
        answers.extend(replica.work.reads.drain().map(|read| (read.id, refused())));
        answers.extend(replica.work.handing_over.take().map(|(id, _)| (id, refused())));
        answers.extend(replica.work.asked_change.take().and_then(|asked| Some((asked.id?, refused()))));
        while let Some((id, _)) = replica.proposals.skip(u64::MAX) {
            answers.push((id, Answer::Unknown(UnknownReason::LeadershipLost)));
        }
        replica.work.held_bytes = 0;
        replica.work.splitting = None;
        for (id, answer) in answers {
            self.callers.answer(id, answer, &mut self.next_output.answers);
        }
        self.touch(slot);
    }

    /// The shards whose replicas here were destroyed since the last call.
    pub fn take_destroyed(&mut self) -> impl Iterator<Item = ShardId> + use<> {
        std::mem::take(&mut self.destroyed).into_iter()
    }

    /// The tombstone is durable.
    pub(crate) fn finish_leave(&mut self, slot: usize) {
        let replica = &mut self.replicas[slot];
        let (shard, lowest) = (replica.shard, replica.id.get() + 1);
        let generation = std::mem::take(&mut replica.base.generation);
        self.slots.remove(&shard);
        self.destroyed.insert(shard);
        self.splits.on_progress(shard, Index::MAX);
        self.forbid(shard, lowest);
        if generation > 0 {
            self.push_remove(slot, generation);
        }
        self.uncount_log(slot);
        self.sessions.forget(slot);
        self.replicas[slot].results = Lazy::default();
        self.replicas[slot].machine.destroy();
        self.replicas[slot].machine = Box::new(MemoryStore::new());
        self.free.push(slot);
    }
}

impl Replica {
    /// For each leader that a list serves: orders what its descriptor asks of other nodes.
    pub(crate) fn order_placements(&mut self, peers: &Peers, output: &mut NextOutput) {
        let order = |to| PeerMessage::Placement {
            shard: self.shard,
            from: self.id,
            to,
            descriptor: Box::new(self.descriptor.clone()),
        };
        let may_lack = self
            .descriptor
            .replicas
            .iter()
            .filter(|place| place.role == ReplicaRole::Learner || self.has_split());
        for place in may_lack.filter(|place| self.raft.is_unheard(place.replica)) {
            if let Some(addr) = self.route(place.replica) {
                output.send(addr, order(place.replica));
            }
        }
        if self.work.farewells.is_empty() {
            return;
        }
        for farewell in &mut self.work.farewells {
            if let Some(addr) = peers.route(farewell.node, self.shard) {
                output.send(addr, order(farewell.replica));
                farewell.left -= 1;
            }
        }
        self.work.farewells.retain(|farewell| farewell.left > 0);
    }

    /// Whether a removed replica that can be reached is still to be told. The leader stays on a list for that,
    /// or nobody would tell a replica that has no timer.
    pub(crate) fn owes_farewell(&self, peers: &Peers) -> bool {
        self.work.farewells.iter().any(|gone| peers.route(gone.node, self.shard).is_some())
    }
}
