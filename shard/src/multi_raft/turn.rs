//! One turn of a core. Every replica that may have something to do is stepped once, and one [`Output`] takes what all
//! of them want done: one append to the log, and one batch per peer. Nothing else batches.

use super::MultiRaft;
use super::prefetch::PREFETCHED_MAX;
use super::submit::Served;
use crate::command::CommandHead;
use crate::group::{Applied, Fate, Replica};
use crate::ids::ShardId;
use crate::leadership::post;
use crate::output::{LogWrite, Output, PersistToken};
use crate::peer::PeerMessage;
use crate::request::{Answer, BusyReason, Refusal, UnknownReason};
use floe_raft::{EntryKind, Leadership, Message, Nanos, Planted, Ready, is_planted};

impl MultiRaft {
    /// Steps the replicas that are ready, each once at the most, and adds what they want done to `out`. What the caps
    /// leave over waits for the next call: see [`MultiRaft::has_work`].
    pub fn collect(&mut self, now: Nanos, out: &mut Output) {
        self.advance_clock(now);
        self.applied_bytes = 0;
        if self.leadership.is_handing_over() {
            self.lend(|leadership, table| leadership.hand_over_next(table));
        }
        self.send_acks(out);
        for turns in 0..self.queue.len().min(self.limits.turn_replicas_max) {
            if self.applied_bytes >= self.config.turn_apply_bytes_max {
                break;
            }
            if turns.is_multiple_of(PREFETCHED_MAX) {
                self.prefetch_queued();
            }
            if let Some(slot) = self.queue.pop() {
                self.turn(slot, out);
            }
        }
        self.weigh_logs();
        self.start_snapshots(out);
        self.leadership.post_older_heartbeats(self.boot_epoch, out);
        self.next_output.move_to(out);
    }

    /// Whether [`MultiRaft::collect`] would do something.
    pub fn has_work(&self) -> bool {
        !self.queue.is_empty()
            || !self.acking.is_empty()
            || self.leadership.has_work()
            || !self.next_output.is_empty()
            || self.may_start_snapshot()
    }

    /// Sends the acknowledgements of followers that have nothing else to do. That saves each of them a turn.
    fn send_acks(&mut self, out: &mut Output) {
        for slot in self.acking.drain(..).filter(|&slot| !self.queue.contains(slot)) {
            let replica = &mut self.replicas[slot];
            if let Some(message) = replica.takes_part().then(|| replica.raft.take_only_ack()).flatten()
                && let Some(addr) = replica.route(message.to)
            {
                let (shard, epoch) = (replica.shard, replica.descriptor.epoch);
                out.sends.entry(addr).or_default().messages.push(PeerMessage::Raft { shard, epoch, message });
            }
        }
    }

    fn turn(&mut self, slot: usize, out: &mut Output) {
        write_own_records(&mut self.replicas[slot], out);
        out.turned.push(self.replicas[slot].shard);
        self.changed.note(slot);
        if !self.replicas[slot].raft.is_candidate() {
            self.leadership.on_campaign_over(slot);
        } else if self.replicas[slot].is_unled() {
            self.unled.entry(slot).or_insert(1);
        }
        self.note_tenure(slot);
        if !self.replicas[slot].takes_part() {
            return self.note_progress(slot);
        }
        if !self.replicas[slot].raft.is_quiet() {
            self.leadership.on_awake(slot);
        }
        // What a turn applies is still in the log after it, for whoever looks at the replica.
        self.maybe_drop_applied(slot);
        self.propose_held(slot, out);
        self.ask_reads(slot);
        let mut ready = std::mem::take(&mut self.ready);
        self.replicas[slot].raft.ready(&mut ready);
        self.replicas[slot].turn_bytes = 0;
        if let Some(leadership) = ready.leadership {
            self.note_leadership(slot, leadership, out);
        }
        self.write(slot, &mut ready, out);
        self.send(slot, &mut ready, out);
        self.apply(slot, &ready, out);
        self.answer_reads(slot, &ready, out);
        for &follower in &ready.snapshots_needed {
            self.begin_transfer(slot, follower);
        }
        self.ready = ready;
        self.end_turn(slot);
    }

    fn end_turn(&mut self, slot: usize) {
        self.note_tenure(slot);
        self.go_on_splitting(slot);
        self.maybe_want_snapshot(slot);
        let replica = &mut self.replicas[slot];
        if replica.routes_since != replica.raft.membership_index() {
            replica.refresh_routes(self.leadership.peers(), &mut self.interner);
        }
        replica.maybe_compact(Some(self.config.log_bytes_max));
        self.count_log(slot);
        self.count_sessions(slot);
        self.note_progress(slot);
        let replica = &mut self.replicas[slot];
        if replica.raft.has_ready() || !replica.work.held.is_empty() || !replica.work.own_records.is_empty() {
            self.queue.push(slot);
        }
        if replica.raft.is_quiet() || replica.raft.is_at_rest() {
            replica.shrink();
        }
        self.list(slot);
        self.timers.arm(slot, self.replicas[slot].timer_at());
        if self.replicas[slot].is_to_leave() {
            self.leave(slot);
        }
    }

    /// Drops the log in memory that followers no longer need. An answer that says so brings no turn.
    pub(crate) fn trim_log(&mut self, slot: usize) {
        self.maybe_drop_applied(slot);
        self.replicas[slot].maybe_compact(Some(self.config.log_bytes_max));
        self.count_log(slot);
    }

    /// Proposes commands that earlier turns had no room for, as far as this one has.
    fn propose_held(&mut self, slot: usize, out: &mut Output) {
        let Self { replicas, config, callers, stats, now, .. } = self;
        let replica = &mut replicas[slot];
        while let Some(held) = replica.work.held.front() {
            let len = held.command.len();
            let has_room = replica.turn_bytes == 0 || replica.turn_bytes + len <= config.turn_bytes_max;
            if !has_room && replica.raft.is_leader() {
                break;
            }
            let held = replica.work.held.pop_front().expect("the front was just looked at");
            replica.work.held_bytes -= len;
            replica.turn_bytes += len;
            let version = CommandHead::version_of(&held.command);
            let proposed = replica.propose(*now, held.id, EntryKind::Command, version, held.command);
            match proposed {
                Ok(()) => stats.proposals += 1,
                Err(refusal) => callers.answer(held.id, Answer::Refused(refusal), &mut out.answers),
            }
        }
    }

    fn ask_reads(&mut self, slot: usize) {
        let replica = &mut self.replicas[slot];
        if replica.work.reads.are_unasked()
            && replica.work.reads.ask(&mut replica.raft, self.now, &mut self.read_context_next)
        {
            self.stats.read_rounds += 1;
        }
    }

    fn note_leadership(&mut self, slot: usize, leadership: Leadership, out: &mut Output) {
        self.leadership.on_leader_changed();
        self.stats.elections += u64::from(leadership.is_self && self.replicas[slot].shard != ShardId::META);
        let replica = &mut self.replicas[slot];
        let leader_node = leadership.leader.and_then(|leader| replica.descriptor.node_of(leader));
        out.leaders.push((replica.shard, leader_node));
        if leadership.leader.is_none() {
            return;
        }
        replica.head_starts = 0;
        let other = |leader| Answer::Refused(replica.not_leader(leader));
        let settled = match replica.work.handing_over {
            Some((_, target)) if leadership.leader == Some(target) => Answer::Done,
            _ => other(leadership.leader),
        };
        if let Some((id, _)) = replica.work.handing_over.take_if(|_| !leadership.is_self) {
            self.callers.answer(id, settled, &mut out.answers);
        }
    }

    /// Writes what Raft wants durable. The record of a snapshot that is installed comes after the entries: of them it
    /// keeps those after its mark.
    fn write(&mut self, slot: usize, ready: &mut Ready, out: &mut Output) {
        let install = ready.snapshot.take();
        self.drop_unwanted_snapshot(slot, install.is_some());
        let Some(write) = ready.write else { return };
        let (shard, replica) = (self.replicas[slot].shard, self.replicas[slot].id);
        if let Some(state) = ready.hard_state {
            out.writes.push(LogWrite::HardState { shard, replica, state });
        }
        if !ready.entries.is_empty() {
            self.leadership.on_appended(slot, &ready.entries, &self.replicas);
            let entries = ready.entries.drain(..).collect();
            out.writes.push(LogWrite::Entries { shard, replica, entries });
        }
        if let Some(install) = install {
            self.install_snapshot(slot, write, install, out);
            if is_planted(Planted::InstallBeforeRecord) {
                self.finish_install(slot);
            }
        }
        out.persists.push(PersistToken { shard, write });
    }

    fn send(&mut self, slot: usize, ready: &mut Ready, out: &mut Output) {
        let Self { replicas, boot_epoch, .. } = self;
        let replica = &replicas[slot];
        let (shard, epoch) = (replica.shard, replica.descriptor.epoch);
        for message in ready.messages.drain(..) {
            if let Some(addr) = replica.route(message.to) {
                let batch = out.sends.entry(addr).or_default();
                post(batch, *boot_epoch, shard, epoch, message);
            }
        }
        let routed = |message: Message| Some((replica.route(message.to)?, message));
        let late = ready.messages_after_persist.drain(..).filter_map(routed);
        out.sends_after
            .extend(late.map(|(addr, message)| (addr, PeerMessage::Raft { shard, epoch, message })));
    }

    /// Applies committed entries, up to a command that has to wait for the disk.
    fn apply(&mut self, slot: usize, ready: &Ready, out: &mut Output) {
        let Self { replicas, callers, stats, interner, jobs, next_output, now, applied_bytes, .. } = self;
        let replica = &mut replicas[slot];
        if let Some(last) = ready.committed.clone().last() {
            replica.apply_to = last;
        }
        if replica.apply_to <= replica.applied.index || replica.work.fetching.is_some() {
            return;
        }
        let (first, mut has_written) = (replica.applied.index + 1, false);
        let members_before = replica.descriptor.epoch.membership;
        for index in first..replica.apply_to + 1 {
            let entry = replica.raft.slice(index..index + 1).map(|mut entries| entries.next().cloned());
            let Ok(Some(entry)) = entry else {
                panic!("{}: {index} is gone from the log, and not applied: {entry:?}", replica.shard);
            };
            if replica.maybe_stop_at(&entry) || !self.splits.maybe_apply(replica, &entry) {
                break;
            }
            let applied = replica.apply(&entry);
            if matches!(applied, Applied::Pending) {
                jobs.fetch(replica, next_output);
                break;
            }
            stats.applied += 1;
            *applied_bytes += entry.size();
            has_written |= entry.kind != EntryKind::Noop;
            while replica.proposals.is_there()
                && let Some((id, fate)) = replica.proposals.settle(entry.mark)
            {
                let answer = match fate {
                    Fate::Applied => {
                        stats.commits += 1;
                        replica.answer_for(&applied, index)
                    }
                    Fate::Overwritten => Answer::Refused(Refusal::Overwritten),
                    Fate::Unknown => Answer::Unknown(UnknownReason::LeadershipLost),
                };
                callers.answer(id, answer, &mut out.answers);
            }
        }
        replica.raft.applied(replica.applied.index);
        if has_written && replica.leads {
            self.leadership.note_use(*now, slot, true, &self.config);
        }
        if replica.descriptor.epoch.membership != members_before {
            replica.refresh_routes(self.leadership.peers(), interner);
            self.leadership.on_members_changed(replica);
        }
        self.maybe_detach(slot, first..self.replicas[slot].applied.index + 1);
    }

    /// Serves the reads whose index is confirmed and applied, and turns away those whose round was dropped.
    pub(crate) fn answer_reads(&mut self, slot: usize, ready: &Ready, out: &mut Output) {
        let Self { replicas, callers, stats, jobs, next_output, now, config, .. } = self;
        let replica = &mut replicas[slot];
        if !ready.reads.is_empty() && replica.leads {
            self.leadership.note_use(*now, slot, false, config);
        }
        for read in &ready.reads {
            replica.work.reads.confirm(read.context, read.index);
        }
        for &context in &ready.reads_dropped {
            replica.work.reads.drop_round(context);
        }
        while replica.work.reads.len() > 0
            && let Some((read, may_serve)) = replica.work.reads.pop(replica.applied.index)
        {
            if !callers.wants(read.id) {
                callers.close(read.id);
                continue;
            }
            let served = if may_serve {
                replica.serve(&read.query, read.range_epoch)
            } else {
                Served::Now(Answer::Refused(replica.read_refusal(read.consistency, *now)))
            };
            match served {
                Served::Now(answer) => {
                    stats.reads += u64::from(may_serve);
                    callers.answer(read.id, answer, &mut out.answers);
                }
                Served::Later(job, state) => jobs.read((read.id, read.query), (job, state), next_output),
            }
        }
    }

    /// If Raft has given up to hand the leadership over, whoever asked for it is refused.
    pub(crate) fn check_hand_over(&mut self, slot: usize) {
        let replica = &mut self.replicas[slot];
        let runs = replica.raft.status().transfer_to.is_some();
        if let Some((id, _)) = replica.work.handing_over.take_if(|_| replica.raft.is_leader() && !runs) {
            let answer = Answer::Refused(Refusal::Busy(BusyReason::Transfer));
            self.callers.answer(id, answer, &mut self.next_output.answers);
        }
    }

    /// The shards with a replica on this core, in order.
    pub fn shards(&self) -> impl Iterator<Item = ShardId> {
        self.slots.keys().copied()
    }
}

/// Hands out the records of this crate's own, in the order in which they came up.
fn write_own_records(replica: &mut Replica, out: &mut Output) {
    if replica.work.own_records.is_empty() {
        return;
    }
    out.writes.append(&mut replica.work.own_records);
    if let Some(&(write, _)) = replica.work.own_writes.back() {
        out.persists.push(PersistToken { shard: replica.shard, write });
    }
}
