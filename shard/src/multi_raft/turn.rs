//! One turn of a core. Every replica that may have something to do is stepped once, and one [`Output`] takes what all
//! of them want done: one append to the log, and one batch per peer. Nothing else batches.
//!
//! A write takes four turns of replicas: two of the leader, and one of each follower. A follower that only owes its
//! acknowledgement sends it without a turn.

use super::MultiRaft;
use crate::check::CheckedState;
use crate::group::{Applied, Fetching};
use crate::ids::ShardId;
use crate::leadership::post;
use crate::outbox::{Event, Waiter};
use crate::output::{LogWrite, Output, PersistToken};
use crate::ownership::OwnershipEntry;
use crate::peer::PeerMessage;
use crate::sink::Sink;
use crate::snapshot::end_transfers;
use floe_raft::{EntryKind, Index, Message, Nanos, Ready, SnapshotInstall, WriteId, if_planted};
use std::ops::Range;

/// What turns keep for themselves.
#[derive(Default)]
pub(super) struct Turn {
    /// Reused by each replica's step. It is taken out while a turn runs.
    ready: Ready,
    /// Followers that need no turn, but owe their leaders an acknowledgement.
    acking: Vec<usize>,
    /// Bytes of the entries that this turn has applied.
    applied_bytes: usize,
    /// The leaders that have applied entries in the turns at `applied_at`.
    have_applied: Vec<ShardId>,
    applied_at: Nanos,
    /// The next ReadIndex round gets this context. No two replicas use the same, nor do two boots.
    read_context_next: u64,
}

impl Turn {
    pub(super) fn new(boot_epoch: u64) -> Self {
        Self { read_context_next: boot_epoch << 40, ..Self::default() }
    }

    pub(super) fn owe_ack(&mut self, slot: usize) {
        self.acking.push(slot);
    }
}

impl MultiRaft {
    /// [`MultiRaft::collect`] without a clone of any entry. Log records and messages go to `sink`. [`Output::writes`]
    /// gets nothing, and [`Output::sends`] only heartbeats and their answers.
    #[doc(hidden)]
    pub fn collect_into(&mut self, now: Nanos, out: &mut Output, sink: &mut dyn Sink) {
        self.advance_clock(now);
        self.date_applied();
        self.turn.applied_bytes = 0;
        self.leadership.hand_over_next(&mut self.table);
        self.send_acks(sink);
        self.serve_deferred_reads();
        let mut ready = std::mem::take(&mut self.turn.ready);
        for turns in 0..self.table.queue().len().min(self.table.limits().turn_replicas_max) {
            if self.turn.applied_bytes >= self.table.config().turn_apply_bytes_max {
                break;
            }
            self.table.prefetch_queued(turns == 0, sink);
            if let Some(slot) = self.table.pop_ready() {
                self.step_replica(slot, &mut ready, out, sink);
            }
        }
        self.turn.ready = ready;
        self.snapshots.log_budget.update_levels(&mut self.table);
        self.snapshots.schedule.start_due(&mut self.table, &mut self.outbox, out);
        self.leadership.post_older_heartbeats(out);
        self.outbox.move_to(out, sink);
    }

    /// What has come up since the last call. Call it after [`MultiRaft::collect`], once the turn's views are published.
    #[doc(hidden)]
    pub fn take_events(&mut self) -> Vec<Event> {
        for event in &self.outbox.events {
            if let Event::Reply(id, _) | Event::Resumed(id, _) = event {
                self.outbox.callers.close(*id);
            }
        }
        std::mem::take(&mut self.outbox.events)
    }

    /// Whether [`MultiRaft::collect`] would do something.
    pub fn has_work(&self) -> bool {
        !self.table.queue().is_empty()
            || !self.turn.acking.is_empty()
            || self.leadership.has_work()
            || !self.outbox.is_empty()
            || self.snapshots.schedule.has_work(&self.table)
    }

    /// Once the clock has moved on, the views of the last turns are published.
    fn date_applied(&mut self) {
        let now = self.table.now();
        if std::mem::replace(&mut self.turn.applied_at, now) < now {
            for shard in self.turn.have_applied.drain(..) {
                self.table.running(shard).into_iter().for_each(|slot| self.table[slot].on_published(now));
            }
        }
    }

    fn send_acks(&mut self, sink: &mut dyn Sink) {
        for (at, &slot) in self.turn.acking.iter().enumerate() {
            self.table.prefetch_slots(at == 0, |ahead| self.turn.acking.get(at + ahead).copied());
            let (is_queued, replica) = (self.table.queue().contains(slot), &mut self.table[slot]);
            if !is_queued
                && replica.takes_part()
                && let Some(message) = replica.raft.take_only_ack()
                && let Some(addr) = replica.routes.to(message.to)
            {
                let (shard, epoch) = (replica.shard, replica.descriptor.epoch);
                sink.send(addr, PeerMessage::Raft { shard, epoch, message });
            }
        }
        self.turn.acking.clear();
    }

    fn step_replica(&mut self, slot: usize, ready: &mut Ready, out: &mut Output, sink: &mut dyn Sink) {
        let replica = &mut self.table[slot];
        replica.take_own_records(out, sink);
        out.turned.push(replica.shard);
        if replica.raft.is_candidate() {
            self.placement.on_needs_leader(slot, replica);
        } else {
            self.leadership.elections.on_settled(slot);
        }
        self.note_role(slot);
        if !self.table[slot].takes_part() {
            if self.table[slot].work.merge.is_under_way() {
                // Each heartbeat would give it a turn for that, even once it is destroyed.
                self.table[slot].work.merge = Default::default();
            }
            self.transactions.after_turn(slot, &mut self.table, &mut self.outbox);
            self.recorders.after_turn(slot, &mut self.table, &mut self.outbox);
            return self.leadership.note_progress(slot, &mut self.table);
        }
        if !self.table[slot].raft.is_quiet() {
            self.leadership.older.on_awake(slot);
        }
        // What a turn applies is still in the log after it for whoever looks at the replica, unless that falls idle.
        self.snapshots.log_budget.maybe_drop_applied(slot, &mut self.table);
        let (now, (replica, config)) = (self.table.now(), self.table.with_config(slot));
        replica.attached.detach_once_per_period(now, replica.applied, &mut replica.raft);
        replica.propose_held(now, config.turn_bytes_max, &mut self.outbox);
        if replica.work.reads.are_unasked() {
            let is_asked = replica.work.reads.ask(&mut replica.raft, now, &mut self.turn.read_context_next);
            self.outbox.stats.read_rounds += u64::from(is_asked);
        }
        let written = self.take_ready(slot, ready, out, sink);
        let replica = &mut self.table[slot];
        replica.turn_bytes = 0;
        if let Some(leadership) = ready.leadership {
            self.leadership.spreading.on_change();
            self.outbox.stats.elections += u64::from(leadership.is_self && replica.shard != ShardId::META);
            replica.on_leader_changed(leadership, &mut self.outbox, out);
        }
        self.write(slot, ready, written, out, sink);
        self.send(slot, ready, out, sink);
        self.apply(slot, ready, out);
        if !ready.reads.is_empty() && self.table[slot].leads {
            self.leadership.note_use(slot, false, &self.table);
        }
        self.table[slot].answer_reads(now, ready, &mut self.outbox, out);
        for &follower in &ready.snapshots_needed {
            // Manifests came with the same protocol as support.
            let core = self.table[slot].routes.to(follower);
            let takes_files = core.is_some_and(|it| self.leadership.supports().given(it).is_some());
            self.snapshots.begin_transfer(slot, follower, takes_files, &mut self.table, &mut self.outbox);
        }
        self.end_step(slot);
    }

    /// Fills `ready`. A leader's appends are sent meanwhile, each after the messages that come before it. Returns the
    /// indexes of the entries to write.
    fn take_ready(
        &mut self,
        slot: usize,
        ready: &mut Ready,
        out: &mut Output,
        sink: &mut dyn Sink,
    ) -> Range<Index> {
        let (replica, boot_epoch) = (&mut self.table[slot], self.leadership.boot_epoch());
        let (shard, epoch, routes) = (replica.shard, replica.descriptor.epoch, &replica.routes);
        replica.raft.ready_lent(ready, |earlier, append| {
            for message in earlier.drain(..) {
                if let Some(addr) = routes.to(message.to) {
                    post(addr, boot_epoch, (shard, epoch), message, out, sink);
                }
            }
            if let Some(addr) = routes.to(append.to) {
                sink.send_append(addr, shard, epoch, append);
            }
        })
    }

    fn end_step(&mut self, slot: usize) {
        self.note_role(slot);
        if self.admission.is_memory_short || self.table[slot].is_damaged() {
            self.update_throttle(slot);
        }
        if self.table[slot].has_follower_reads()
            && (!self.table.takes_commands(slot)
                || self.leadership.apply_stalls.check(slot, &self.table).is_err())
        {
            self.table[slot].turn_reads_away(&mut self.outbox);
        }
        let Self { table, snapshots, .. } = self;
        if self.splits.after_turn(&table[slot]) {
            snapshots.schedule.want(slot, table);
        }
        snapshots.schedule.maybe_want(slot, table);
        if table[slot].routes.since != table[slot].raft.membership_index() {
            table.refresh_routes(slot, &self.leadership.peers);
        }
        let (replica, config) = table.with_config(slot);
        snapshots.log_budget.compact(replica, Some(config.log_bytes_max));
        let now = table.now();
        if table[slot].advance_merge(now, &mut self.outbox) {
            table.watch(slot);
        }
        self.sessions.count(slot, table);
        self.transactions.after_turn(slot, table, &mut self.outbox);
        self.recorders.after_turn(slot, table, &mut self.outbox);
        self.leadership.note_progress(slot, table);
        let replica = &mut table[slot];
        let has_more = replica.raft.has_ready()
            || !replica.work.held.is_empty() && !replica.is_holding_commands()
            || !replica.work.own_records.is_empty();
        if replica.raft.is_quiet() || replica.raft.is_at_rest() {
            replica.shrink();
        }
        if has_more {
            table.enqueue(slot);
        }
        self.list(slot);
        self.table.arm(slot);
        if self.table[slot].is_to_leave() {
            self.leave(slot);
        }
    }

    /// A replica whose leadership has ended sends no more snapshots.
    fn note_role(&mut self, slot: usize) {
        if self.leadership.note_role(slot, &mut self.table[slot]) {
            end_transfers(slot, &mut self.table, &mut self.outbox);
        }
    }

    /// Queues the replica after an input for Raft alone. A leader that has nothing to do for it gets no turn.
    pub(super) fn touch_if_ready(&mut self, slot: usize) {
        if self.table[slot].needs_turn() { self.table.touch(slot) } else { self.list(slot) }
    }

    /// Puts a leader on the list that it needs, if any.
    fn list(&mut self, slot: usize) {
        if self.leadership.list(slot, &mut self.table) {
            self.on_idle(slot);
        }
    }

    /// A leader that is on no list gives back its spare memory, and the log that followers no longer need.
    pub(super) fn on_idle(&mut self, slot: usize) {
        self.snapshots.log_budget.maybe_drop_applied(slot, &mut self.table);
        let (replica, config) = self.table.with_config(slot);
        self.snapshots.log_budget.compact(replica, Some(config.log_bytes_max));
        replica.shrink();
    }

    /// Writes what Raft wants durable. The record of a snapshot that is installed comes after the entries: of them it
    /// keeps those after its mark.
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
        let (shard, replica) = (self.table[slot].shard, self.table[slot].id);
        if let Some(state) = ready.hard_state {
            sink.write(LogWrite::HardState { shard, replica, state });
        }
        if !written.is_empty() {
            let entries = self.table[slot].raft.lend(written);
            self.leadership.on_appended(slot, entries, &self.table);
            sink.write_entries(shard, replica, entries);
        }
        if let Some(install) = install {
            self.install(slot, write, install, out, sink);
        }
        out.persists.push(PersistToken { shard, write });
    }

    fn install(
        &mut self,
        slot: usize,
        write: WriteId,
        install: SnapshotInstall,
        out: &mut Output,
        sink: &mut dyn Sink,
    ) {
        let replica = &mut self.table[slot];
        let Some(record) = self.snapshots.receiver.install(replica, write, install) else { return };
        sink.write(record);
        replica.skip_proposals(&mut self.outbox, out);
        self.splits.on_descriptor(&replica.descriptor);
        self.table.refresh_routes(slot, &self.leadership.peers);
        if_planted!(Planted::InstallBeforeRecord => self.finish_install(slot));
    }

    fn send(&self, slot: usize, ready: &mut Ready, out: &mut Output, sink: &mut dyn Sink) {
        let replica = &self.table[slot];
        let (shard, epoch) = (replica.shard, replica.descriptor.epoch);
        let routed = |message: Message| Some((replica.routes.to(message.to)?, message));
        for (addr, message) in ready.messages.drain(..).filter_map(routed) {
            post(addr, self.leadership.boot_epoch(), (shard, epoch), message, out, sink);
        }
        for (addr, message) in ready.messages_after_persist.drain(..).filter_map(routed) {
            out.sends_after.push((addr, PeerMessage::Raft { shard, epoch, message }));
        }
    }

    /// Applies committed entries, up to a command that has to wait for the disk.
    fn apply(&mut self, slot: usize, ready: &Ready, out: &mut Output) {
        let Self { table, outbox, leadership, .. } = self;
        let (now, replica) = (table.now(), &mut table[slot]);
        if let Some(last) = ready.committed.clone().last() {
            replica.apply_to = last;
        }
        if replica.apply_to <= replica.applied.index
            || replica.work.fetching.is_some()
            || replica.awaits_repair()
        {
            return;
        }
        let (mut has_written, mut prefetched) = (false, replica.applied.index);
        let members_before = replica.descriptor.epoch.membership;
        while replica.applied.index < replica.apply_to && replica.takes_part() {
            if replica.applied.index == prefetched {
                prefetched = replica.raft.prefetch_commands(prefetched + 1, replica.apply_to);
            }
            let entry = replica.next_entry();
            let (mark, kind, size) = (entry.mark, entry.kind, entry.size());
            if let Some(why) = replica.obstacle(entry) {
                replica.break_down(why);
                break;
            }
            // Other entries may change all of the replica, so they can't be borrowed from it.
            let other = (kind != EntryKind::Command).then(|| entry.clone());
            let applied = match &other {
                None => replica.apply_command(now, outbox),
                Some(entry)
                    if self.splits.maybe_apply(replica, entry)
                        && OwnershipEntry::of(entry)
                            .is_none_or(|it| it.apply(mark, replica, &mut self.splits)) =>
                {
                    Applied::Nothing
                }
                Some(_) => break,
            };
            if let Applied::Awaits(job) = applied {
                let job = outbox.start_job(Waiter::Command(replica.shard, replica.id), job);
                replica.work.fetching = Some(Fetching::Runs(job));
                break;
            }
            replica.note_applied(mark, size);
            if let Some(entry) = &other {
                replica.apply_other(entry);
                outbox.events.extend(CheckedState::at(entry, replica).map(|it| Event::Checked(it.into())));
            }
            outbox.stats.applied += 1;
            self.turn.applied_bytes += size;
            has_written |= kind != EntryKind::Noop;
            replica.settle_proposals(&applied, outbox, out);
        }
        replica.raft.applied(replica.applied.index);
        replica.applied_by = Nanos::MAX;
        self.turn.have_applied.extend(replica.leads.then_some(replica.shard));
        if has_written && replica.leads {
            leadership.note_use(slot, true, table);
        }
        if table[slot].descriptor.epoch.membership != members_before {
            table.refresh_routes(slot, &leadership.peers);
            leadership.on_members_changed(&table[slot]);
        }
        self.snapshots.log_budget.maybe_detach(slot, table);
    }
}
