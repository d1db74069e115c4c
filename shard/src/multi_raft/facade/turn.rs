//! One turn of a core, which corresponds to the loop over `Ready` in etcd-io/raft.
//!
//! Each replica in the ready queue is stepped once, and their combined output goes into one [`Output`]: one append
//! to the WAL, and one batch per peer. This is where all batching happens. A replica's step (`step_replica`) does
//! the following:
//!
//! 1. It emits the replica's own records, proposes held commands, and starts a ReadIndex round if reads are
//!    waiting.
//! 2. It takes Raft's `Ready`, and emits its log writes and messages.
//! 3. It applies committed entries (`apply.rs`), and answers the writes and reads that were waiting for them.
//! 4. It updates the budgets, and queues the replica again if work remains (`end_step`).
//!
//! For example, a write to three replicas takes four steps. The leader takes one to append the entry and one to
//! apply it, and each follower takes one to append it. A follower whose only remaining output is its
//! acknowledgement sends that without a step. A replica that only replicates skips most of this (`steady.rs`).

use super::MultiRaft;
use super::replicas::NO_LONGER_A_MEMBER;
use crate::message::ids::ShardId;
use crate::message::peer::PeerMessage;
use crate::message::record::Record;
use crate::multi_raft::leadership::send_raft_message;
use crate::multi_raft::snapshot::end_transfers;
use crate::replica::Lifecycle;
use crate::state::output::{Output, PersistToken};
use crate::state::sink::Sink;
use floe_raft::{Index, Message, Nanos, Ready, SnapshotInstall, WriteId};
use std::ops::Range;

/// State that is carried from one turn to the next.
#[derive(Default)]
pub(super) struct TurnState {
    /// A buffer that each replica's step reuses. It is taken out while a turn runs.
    ready: Ready,
    /// Followers that need no turn, but owe their leaders an acknowledgement.
    owing_ack: Vec<usize>,
    /// The number of steps in this turn, including those on receipt of a message.
    pub(super) steps: usize,
    /// The work that this turn has spent on applying entries, in bytes (see `apply.rs`).
    pub(super) applied_bytes: usize,
    /// Whether the last turn reached a limit before it had stepped all queued replicas.
    pub(super) has_backlog: bool,
    /// The shards whose leaders have applied entries in the turns at time `applied_at`.
    pub(super) unpublished_shards: Vec<ShardId>,
    /// The shards that wait for memory before they apply more, those that have waited longest first.
    pub(super) awaiting_room: Vec<ShardId>,
    applied_at: Nanos,
    /// The context for the next ReadIndex round. It is unique across replicas and across restarts.
    read_context_next: u64,
}

impl TurnState {
    pub(super) fn new(boot_epoch: u64) -> Self {
        Self { read_context_next: boot_epoch << 40, ..Self::default() }
    }

    pub(super) fn owe_ack(&mut self, slot: usize) {
        self.owing_ack.push(slot);
    }
}

impl MultiRaft {
    /// Runs one turn: steps each replica that has work at most once. Log records and messages go to `sink`, and
    /// everything else is appended to `out`.
    ///
    /// The work per turn is limited, so call this again while [`MultiRaft::has_work`] is true.
    pub fn collect(&mut self, now: Nanos, out: &mut Output, sink: &mut dyn Sink) {
        self.advance_clock(now);
        self.record_published();
        self.leadership.advance_transfers(&mut self.table);
        self.fast_path.release_acks(sink);
        self.send_acks(sink);
        self.serve_deferred_reads();
        self.maybe_propose_cleanups();

        let mut ready = std::mem::take(&mut self.turn.ready);
        // The length is read once, so a replica that queues itself again waits for the next turn.
        let queued = self.table.queue().len();
        let mut stepped = 0;
        while stepped < queued && self.has_room_in_turn() {
            self.table.prefetch_queued(stepped == 0, sink);
            if let Some(slot) = self.table.pop_ready() {
                self.step_replica(slot, &mut ready, out, sink);
            }
            stepped += 1;
            self.turn.steps += 1;
        }
        self.turn.ready = ready;
        self.turn.has_backlog = stepped < queued;
        self.turn.steps = 0;
        self.turn.applied_bytes = 0;
        self.outbox.deferring_shards.on_turn_ended(self.outbox.stats.proposals);

        self.snapshots.log_budget.update_levels(&mut self.table);
        self.snapshots.schedule.start_due(&mut self.table, &mut self.outbox);
        self.splits.move_events_to(out);
        self.outbox.move_to(out, sink);
    }

    /// Whether a call to [`MultiRaft::collect`] has anything to do.
    pub fn has_work(&self) -> bool {
        !self.table.queue().is_empty()
            || !self.turn.owing_ack.is_empty()
            || self.leadership.has_work()
            || !self.outbox.is_empty()
            || self.snapshots.schedule.has_work(&self.table)
    }

    /// Whether this turn may step another replica. Both limits keep it short, so that heartbeats are not delayed.
    #[inline]
    pub(super) fn has_room_in_turn(&self) -> bool {
        self.turn.steps < self.table.limits().turn_replicas_max
            && self.turn.applied_bytes < self.table.config().turn_apply_bytes_max
    }

    /// Records a time by which the leaders' latest writes were visible to readers. Once the clock has advanced, the
    /// views of the earlier turns are known to be published.
    pub(super) fn record_published(&mut self) {
        let now = self.table.now();
        let applied_at = std::mem::replace(&mut self.turn.applied_at, now);
        debug_assert!(applied_at <= now, "the clock went back from {applied_at} to {now}");
        if applied_at < now {
            for shard in self.turn.unpublished_shards.drain(..) {
                if let Some(slot) = self.table.running(shard) {
                    self.table[slot].on_published(now);
                }
            }
        }
    }

    /// Sends the acknowledgements of followers that have nothing else to do. A queued follower sends its own in its
    /// step.
    fn send_acks(&mut self, sink: &mut dyn Sink) {
        for (at, &slot) in self.turn.owing_ack.iter().enumerate() {
            self.table.prefetch_slots(at == 0, |ahead| self.turn.owing_ack.get(at + ahead).copied());
            let is_queued = self.table.queue().contains(slot);
            let replica = &mut self.table[slot];
            if !is_queued
                && replica.is_participating()
                && let Some(message) = replica.raft.take_only_ack()
                && let Some(addr) = replica.routes.to(message.to)
            {
                let shard = replica.shard;
                let epoch = replica.descriptor.epoch;
                sink.send(addr, PeerMessage::Raft { shard, epoch, message });
            }
        }
        self.turn.owing_ack.clear();
    }

    /// Gives one replica its turn.
    fn step_replica(&mut self, slot: usize, ready: &mut Ready, out: &mut Output, sink: &mut dyn Sink) {
        self.report_last_write(slot);
        out.turned.push(self.table[slot].shard);
        if self.is_steady(slot) {
            self.step_steady(slot, out, sink);
        } else {
            self.step_general(slot, ready, out, sink);
        }
    }

    /// A step that checks for every kind of work.
    #[inline(never)]
    fn step_general(&mut self, slot: usize, ready: &mut Ready, out: &mut Output, sink: &mut dyn Sink) {
        let replica = &mut self.table[slot];
        replica.take_own_records(out, sink);
        if replica.raft.is_candidate() {
            self.placement.on_needs_leader(slot, replica);
        } else {
            self.leadership.elections.on_settled(slot);
        }
        self.record_role(slot);

        // A replica that is booting, leaving or broken writes its own records, but its Raft group is not stepped.
        if !self.table[slot].is_participating() {
            if self.table[slot].work.merge.is_in_progress() {
                // Otherwise every heartbeat would schedule a turn for the merge, even after the replica is
                // destroyed.
                self.table[slot].work.merge = Default::default();
            }
            self.transactions.after_turn(slot, &mut self.table, &mut self.outbox);
            self.recorders.after_turn(slot, &mut self.table, &mut self.outbox);
            return self.leadership.record_progress(slot, &mut self.table);
        }

        self.release_applied(slot);
        let now = self.table.now();
        let (replica, config) = self.table.with_config(slot);
        replica.propose_held(now, config.turn_bytes_max, &mut self.outbox);
        if replica.work.reads.needs_round() {
            let has_started =
                replica.work.reads.start_round(&mut replica.raft, now, &mut self.turn.read_context_next);
            self.outbox.stats.read_rounds += u64::from(has_started);
        }

        replica.turn_bytes = 0;
        if self.only_replicates(slot) {
            self.replicate(slot, out, sink);
        } else {
            self.fast_path.slow_visits += 1;
            self.handle_ready(slot, ready, out, sink);
        }
        self.end_step(slot);
    }

    /// Drops or detaches the entries that earlier steps have applied. This is not done right after applying them, so
    /// that they remain visible to whoever inspects the replica between turns, unless it becomes idle.
    #[inline]
    pub(super) fn release_applied(&mut self, slot: usize) {
        self.snapshots.log_budget.maybe_drop_applied(slot, &mut self.table);
        let now = self.table.now();
        let replica = &mut self.table[slot];
        replica.attached.detach_once_per_period(now, replica.applied, &mut replica.raft);
    }

    /// Takes Raft's `Ready`, and does everything that it asks for.
    #[inline(never)]
    fn handle_ready(&mut self, slot: usize, ready: &mut Ready, out: &mut Output, sink: &mut dyn Sink) {
        let now = self.table.now();
        let written = self.take_ready(slot, ready, out, sink);
        let replica = &mut self.table[slot];
        if let Some(leadership) = ready.leadership {
            self.outbox.stats.elections += u64::from(leadership.is_self && replica.shard != ShardId::META);
            replica.on_leader_changed(leadership, &mut self.outbox, out);
        }

        self.write(slot, ready, written, out, sink);
        self.send(slot, ready, out, sink);
        self.apply(slot, ready.committed.clone(), out);

        self.table[slot].answer_reads(now, ready, &mut self.outbox, out);

        for &follower in &ready.snapshots_needed {
            self.snapshots.begin_transfer(slot, follower, &mut self.table, &mut self.outbox);
        }
    }

    /// Fills `ready`, and returns the indexes of the entries to write. A leader's appends are sent during this
    /// call, each after the messages that precede it, so that the order is preserved.
    fn take_ready(
        &mut self,
        slot: usize,
        ready: &mut Ready,
        out: &mut Output,
        sink: &mut dyn Sink,
    ) -> Range<Index> {
        let replica = &mut self.table[slot];
        debug_assert!(
            replica.lifecycle != Lifecycle::Booting,
            "{}: stepped before its first record",
            replica.shard
        );
        let boot_epoch = self.leadership.boot_epoch();
        let shard = replica.shard;
        let epoch = replica.descriptor.epoch;
        let routes = &replica.routes;
        replica.raft.ready_lent(ready, |earlier, append| {
            for message in earlier.drain(..) {
                if let Some(addr) = routes.to(message.to) {
                    send_raft_message(addr, boot_epoch, (shard, epoch), message, out, sink);
                }
            }
            if let Some(addr) = routes.to(append.to) {
                sink.send_append(addr, shard, epoch, append);
            }
        })
    }

    /// The bookkeeping after a replica's step: backpressure, snapshots, merges, budgets and the next wake-up.
    pub(super) fn end_step(&mut self, slot: usize) {
        self.record_role(slot);
        if self.admission.is_memory_short || self.table[slot].is_corrupt() {
            self.update_throttle(slot);
        }

        // A follower that accepts or applies no entries would never reach the read index, so send its readers
        // elsewhere.
        if self.table[slot].has_follower_reads()
            && (!self.table.accepts_commands(slot)
                || self.leadership.apply_stalls.check(slot, &self.table).is_err())
        {
            self.table[slot].redirect_reads(&mut self.outbox);
        }

        let Self { table, snapshots, .. } = self;
        if self.splits.after_turn(&table[slot]) {
            snapshots.schedule.request(slot, table);
        }
        snapshots.schedule.maybe_request(slot, table);

        if table[slot].routes.membership_index != table[slot].raft.membership_index() {
            table.refresh_routes(slot, &self.leadership.peers);
        }
        let (replica, config) = table.with_config(slot);
        snapshots.log_budget.compact(replica, Some(config.log_bytes_max));

        let now = table.now();
        // A merge's state is in these lazy parts, which most replicas have not allocated.
        if table[slot].has_lazy_parts() && table[slot].advance_merge(now, &mut self.outbox) {
            table.watch(slot);
        }

        self.sessions.count(slot, table);
        self.transactions.after_turn(slot, table, &mut self.outbox);
        self.recorders.after_turn(slot, table, &mut self.outbox);
        self.leadership.record_progress(slot, table);

        let replica = &mut table[slot];
        let may_propose_held = !replica.work.held.is_empty() && !replica.is_holding_commands();
        let has_more_work =
            replica.raft.has_ready() || may_propose_held || !replica.work.own_records.is_empty();
        if replica.raft.is_at_rest() {
            replica.shrink();
        }
        if has_more_work {
            table.enqueue(slot);
        }

        self.update_lists(slot);
        self.table.arm(slot);
        if self.table[slot].should_leave() {
            self.leave(slot, NO_LONGER_A_MEMBER);
        }
        self.record_steadiness(slot);
    }

    /// Records a change of role. A replica that has lost its leadership stops sending snapshots.
    #[inline]
    fn record_role(&mut self, slot: usize) {
        if self.table[slot].is_role_recorded() {
            return;
        }
        let has_lost_leadership = self.leadership.record_role(slot, &mut self.table[slot]);
        if has_lost_leadership {
            end_transfers(slot, "the sender lost its leadership", &mut self.table, &mut self.outbox);
        }
    }

    /// Queues the replica after an input that concerns only Raft. A leader with nothing to do for that input gets
    /// no turn.
    pub(super) fn touch_if_ready(&mut self, slot: usize) {
        if self.table[slot].needs_turn() { self.table.touch_raft(slot) } else { self.update_lists(slot) }
    }

    /// Puts a leader on the work list that it needs, if any.
    pub(super) fn update_lists(&mut self, slot: usize) {
        if self.leadership.update_lists(slot, &mut self.table) {
            self.on_idle(slot);
        }
    }

    /// Frees the spare memory of an idle replica, and the log that no member needs any longer.
    pub(super) fn on_idle(&mut self, slot: usize) {
        self.snapshots.log_budget.maybe_drop_applied(slot, &mut self.table);
        let (replica, config) = self.table.with_config(slot);
        self.snapshots.log_budget.compact(replica, Some(config.log_bytes_max));
        if replica.is_steady && !replica.has_lazy_parts() {
            // The entries cannot wait for the sweep, because each of them keeps a whole frame in memory.
            replica.attached.detach(replica.applied, &mut replica.raft);
            self.table.shrink_later(slot);
        } else {
            replica.shrink();
        }
    }

    /// Emits the WAL records that Raft needs. A snapshot's install record comes after the entries, and keeps those
    /// that are after the snapshot's mark.
    fn write(
        &mut self,
        slot: usize,
        ready: &mut Ready,
        written: Range<Index>,
        out: &mut Output,
        sink: &mut dyn Sink,
    ) {
        let install = ready.snapshot.take();
        if install.is_none() {
            self.snapshots.receiver.drop_unwanted(&mut self.table[slot], &mut self.outbox);
        }
        let Some(write) = ready.write else { return };
        let shard = self.table[slot].shard;
        let replica = self.table[slot].id;
        if let Some(state) = ready.hard_state {
            sink.write(Record::HardState { shard, replica, state });
        }
        if !written.is_empty() {
            self.write_entries(slot, written, sink);
        }
        if let Some(install) = install {
            self.install(slot, write, install, out, sink);
        }
        out.persists.push(PersistToken { shard, write });
    }

    #[inline]
    pub(super) fn write_entries(&mut self, slot: usize, indexes: Range<Index>, sink: &mut dyn Sink) {
        let replica = &self.table[slot];
        debug_assert!(!indexes.is_empty(), "{}: a WAL record for the entries {indexes:?}", replica.shard);
        let entries = replica.raft.lend(indexes);
        self.leadership.on_appended(slot, entries, &self.table);
        sink.write_entries(replica.shard, replica.id, entries);
    }

    /// Replaces the replica's state with a received snapshot, and emits the record that commits the replacement.
    fn install(
        &mut self,
        slot: usize,
        write: WriteId,
        install: SnapshotInstall,
        out: &mut Output,
        sink: &mut dyn Sink,
    ) {
        let replica = &mut self.table[slot];
        let Some(record) = self.snapshots.receiver.install(replica, write, install, &mut self.outbox) else {
            return;
        };
        sink.write(record);
        replica.skip_proposals(&mut self.outbox, out);
        self.splits.on_descriptor(&replica.descriptor);
        self.table.refresh_routes(slot, &self.leadership.peers);
    }

    /// Emits Raft's messages. A message without a route is dropped, as if the network had lost it.
    fn send(&self, slot: usize, ready: &mut Ready, out: &mut Output, sink: &mut dyn Sink) {
        let replica = &self.table[slot];
        let shard = replica.shard;
        let epoch = replica.descriptor.epoch;
        let routed = |message: Message| Some((replica.routes.to(message.to)?, message));
        for (addr, message) in ready.messages.drain(..).filter_map(routed) {
            send_raft_message(addr, self.leadership.boot_epoch(), (shard, epoch), message, out, sink);
        }
        for (addr, message) in ready.messages_after_persist.drain(..).filter_map(routed) {
            out.sends_after.push((addr, PeerMessage::Raft { shard, epoch, message }));
        }
    }
}
