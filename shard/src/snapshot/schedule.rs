//! When a shard is saved. `saved.rs` goes on from there.
//!
//! A shard is due when much was applied since its last snapshot, when memory or space for logs runs short, or when most
//! of what its snapshot or its files hold was deleted. It then waits in a queue, from which each turn of the core takes
//! as many as may be saved at a time.
//!
//! A machine without files hands out its whole state. One with files *flushes*: it writes its state into them, and its
//! snapshot merely names them, so that snapshot is of no use to another node. When a follower needs a snapshot of such
//! a machine, the whole state is saved for it. That takes as long as the state is large. So these snapshots have a
//! queue of their own, and no other shard waits for them.
//!
//! A shard that is saved only because it keeps an old segment of the log may take a *checkpoint* instead of a flush:
//! the snapshot itself then holds the little that the files lack.

use super::file::SnapshotFile;
use crate::group::Replica;
use crate::ids::ShardId;
use crate::machine::{Dump, DumpHead, Pressure};
use crate::multi_raft::MultiRaft;
use crate::output::{DumpSave, Output};
use bytes::Bytes;
use floe_raft::{Mark, Nanos, Planted, is_planted};
use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};

/// Whole states of machines with files that are saved at a time.
const FOR_FOLLOWERS_MAX: usize = 1;
/// A search for the largest shards picks one in so many. So the searches cost the same per snapshot with any number of
/// shards.
const SHARDS_PER_PICK: usize = 64;
/// Pause after a snapshot that couldn't be saved, a flush that the machine doesn't want now, or a file that can't be
/// read.
pub(crate) const RETRY_AFTER_NS: Nanos = 1_000_000_000;
/// Pause between looks at how much of the machines' files is deleted. A shard whose rows come and go is saved that
/// often.
const LOOK_FOR_DELETED_NS: Nanos = 5_000_000_000;
/// Shards that one call looks at.
const DELETED_LOOKS_MAX: usize = 16;
/// A snapshot that could shrink by less isn't made anew for that.
const SNAPSHOT_SHRINKS_MIN: u64 = 1 << 20;

/// What a snapshot holds, and for whom it is made.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SnapshotKind {
    /// The whole state of a machine without files. The log names the snapshot, and followers take it.
    WholeState,
    /// The names of the files that a machine has flushed its state into. The log names the snapshot.
    FileNames,
    /// The whole state of a machine with files, or the state before an unfinished split. Only followers take it, and no
    /// record names it.
    ForFollower,
}

/// Why a snapshot is wanted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Reason {
    /// The shard keeps an old segment of the log.
    PinsLog,
    /// A search for the largest shards has picked it.
    Picked,
    Other,
}

/// Shards that wait to be saved, by their slots, and how many of the queue's snapshots are being saved.
#[derive(Default)]
pub(super) struct SnapshotQueue {
    /// With each slot, whether a search for the largest shards has picked it.
    waiting: VecDeque<(usize, bool)>,
    /// How many of those were picked.
    picked: usize,
    saving: usize,
}

impl SnapshotQueue {
    fn may_start(&self, saving_max: usize) -> bool {
        self.saving < saving_max && !self.waiting.is_empty()
    }

    fn push(&mut self, slot: usize, is_picked: bool) {
        self.picked += usize::from(is_picked);
        self.waiting.push_back((slot, is_picked));
    }

    fn pop(&mut self) -> Option<usize> {
        let (slot, is_picked) = self.waiting.pop_front()?;
        self.picked -= usize::from(is_picked);
        Some(slot)
    }

    pub(super) fn on_ended(&mut self) {
        self.saving -= 1;
    }
}

/// Where a replica stands with its own snapshots.
#[derive(Default)]
pub(crate) struct Dumping {
    /// Bytes of the entries that were applied since the mark of the last snapshot.
    pub(crate) undumped_bytes: usize,
    pub(super) saving: Option<Box<SavingSnapshot>>,
    /// The replica is in one of the core's queues.
    pub(super) is_queued: bool,
    /// After a failure no snapshot is begun before this time.
    pub(super) not_before: Nanos,
    /// Once the snapshot is named, the whole shard is to be written anew, so that old segments of the log can go.
    pub(super) reset_after: bool,
    /// What was applied since the last snapshot was copied forward once. If it pins the log again, the shard is saved.
    pub(super) is_copied: bool,
    /// Since the last snapshot began, one was wanted for more than the log's sake. A checkpoint won't do.
    needs_flush: bool,
}

impl Dumping {
    /// A leader's snapshot has taken the state's place.
    pub(super) fn on_replaced(&mut self) {
        (self.undumped_bytes, self.is_copied) = (0, false);
    }

    /// Whether a snapshot is being saved, or waits for its turn.
    pub(crate) fn is_under_way(&self) -> bool {
        self.is_queued || self.saving.is_some()
    }

    fn may_queue(&self, now: Nanos) -> bool {
        !self.is_under_way() && self.not_before <= now
    }
}

/// A snapshot that is being saved.
pub(super) struct SavingSnapshot {
    pub(super) generation: u64,
    pub(super) mark: Mark,
    pub(super) descriptor: Bytes,
    /// The part of `undumped_bytes` that the snapshot covers.
    pub(super) covered_bytes: usize,
    pub(super) kind: SnapshotKind,
}

impl MultiRaft {
    /// Snapshots a shard whose applied log has grown beyond its bound.
    pub(crate) fn maybe_want_snapshot(&mut self, slot: usize) {
        let dumping = &self.replicas[slot].dumping;
        let floor = self.config.flush_log_bytes;
        if dumping.undumped_bytes < floor || !dumping.may_queue(self.now) {
            return;
        }
        let half = (self.replicas[slot].machine.size_bytes() / 2) as usize;
        let bound = floor.max(half).min(self.config.log_bytes_max);
        if self.replicas[slot].dumping.undumped_bytes >= bound {
            self.want_snapshot(slot);
        }
    }

    /// Puts the shard into a queue, unless it is in one or a snapshot of it is being saved.
    pub(crate) fn want_snapshot(&mut self, slot: usize) {
        self.queue_snapshot(slot, Reason::Other);
    }

    /// [`Self::want_dump`] with a reason.
    pub(super) fn queue_snapshot(&mut self, slot: usize, reason: Reason) {
        let replica = &mut self.replicas[slot];
        replica.dumping.needs_flush |= reason != Reason::PinsLog;
        if !replica.dumping.is_queued && replica.dumping.saving.is_none() {
            replica.dumping.is_queued = true;
            let is_for_follower = (replica.machine.has_files() || replica.work.splitting.is_some())
                && replica.awaits_snapshot();
            let snapshots = &mut self.snapshots;
            let queue = if is_for_follower { &mut snapshots.for_followers } else { &mut snapshots.for_log };
            queue.push(slot, reason == Reason::Picked);
        }
    }

    /// Snapshots the replicas of which `bytes` is the most: the largest one, and of many shards some more that are
    /// above the mean. O(shards of this core), unless enough of those that were picked before still wait.
    pub(super) fn snapshot_where_most(&mut self, bytes: impl Fn(&Replica) -> u64) {
        let picks = self.slots.len().div_ceil(SHARDS_PER_PICK);
        if self.snapshots.for_log.picked >= picks {
            return;
        }
        let may = |replica: &Replica| {
            replica.takes_part() && replica.may_name_snapshot() && replica.dumping.may_queue(self.now)
        };
        let (mut sum, mut largest) = (0, BinaryHeap::with_capacity(picks + 1));
        for &slot in self.slots.values() {
            let size = bytes(&self.replicas[slot]);
            sum += size;
            let is_large = largest.len() < picks || largest.peek() > Some(&Reverse((size, slot)));
            if size > 0 && is_large && may(&self.replicas[slot]) {
                largest.push(Reverse((size, slot)));
                if largest.len() > picks {
                    largest.pop();
                }
            }
        }
        let mean = sum / self.slots.len() as u64;
        for (rank, Reverse((size, slot))) in largest.into_sorted_vec().into_iter().enumerate() {
            if rank == 0 || size >= mean {
                self.queue_snapshot(slot, Reason::Picked);
            }
        }
    }

    /// How short memory runs for states that aren't in files yet. All machines of a node share it, so one is asked.
    pub fn pressure(&self) -> Pressure {
        let first = self.slots.iter().find(|(shard, _)| **shard != ShardId::META);
        first.map_or(Pressure::None, |(_, &slot)| self.replicas[slot].machine.pressure())
    }

    /// Flushes the machines that hold the most of that memory on this core: up to one in 64. O(shards of this core),
    /// unless as many still wait for their turn.
    pub fn flush_largest(&mut self) {
        self.snapshot_where_most(|replica| replica.machine.unflushed_bytes());
    }

    /// Snapshots the shards whose snapshots or files hold mostly what was deleted since: nobody may ever write to them
    /// again. Goes round the shards of this core now and then, and looks at a few of them with each call.
    pub fn maybe_flush_deleted(&mut self) {
        if self.snapshots.look_for_deleted_from.is_none() && self.now >= self.snapshots.look_for_deleted_at {
            self.snapshots.look_for_deleted_at = self.now.saturating_add(LOOK_FOR_DELETED_NS);
            self.snapshots.look_for_deleted_from = Some(ShardId::META);
        }
        let Some(from) = self.snapshots.look_for_deleted_from else { return };
        let mut rest = self.slots.range(from..);
        let is_due = |&slot: &usize| {
            let replica = &self.replicas[slot];
            replica.dumping.not_before <= self.now
                && (replica.machine.is_mostly_deleted() || replica.has_outgrown_snapshot())
        };
        let due: Vec<_> =
            rest.by_ref().take(DELETED_LOOKS_MAX).map(|(_, &slot)| slot).filter(is_due).collect();
        self.snapshots.look_for_deleted_from = rest.next().map(|(&shard, _)| shard);
        due.into_iter().for_each(|slot| self.want_snapshot(slot));
    }

    fn may_snapshot_for_follower(&self) -> bool {
        self.snapshots.for_followers.may_start(FOR_FOLLOWERS_MAX)
    }

    /// Whether a shard waits whose snapshot may begin.
    pub(crate) fn may_start_snapshot(&self) -> bool {
        self.snapshots.for_log.may_start(self.config.dumps_in_flight) || self.may_snapshot_for_follower()
    }

    /// Starts the snapshots that may begin. Called with each turn.
    pub(crate) fn start_snapshots(&mut self, out: &mut Output) {
        while self.may_start_snapshot() {
            let is_for_follower = self.may_snapshot_for_follower();
            let snapshots = &mut self.snapshots;
            let queue = if is_for_follower { &mut snapshots.for_followers } else { &mut snapshots.for_log };
            let Some(slot) = queue.pop() else { return };
            self.replicas[slot].dumping.is_queued = false;
            let replica = &self.replicas[slot];
            let is_wanted =
                if is_for_follower { replica.awaits_snapshot() } else { replica.may_name_snapshot() };
            if !replica.may_snapshot() || !is_wanted {
                self.offer_or_give_up(slot, None);
                continue;
            }
            out.dump_saves.extend(self.begin_snapshot(slot, is_for_follower));
        }
    }

    fn begin_snapshot(&mut self, slot: usize, is_for_follower: bool) -> Option<DumpSave> {
        let replica = &mut self.replicas[slot];
        let kind = match replica.machine.has_files() {
            has_files if is_for_follower && (has_files || replica.work.splitting.is_some()) => {
                SnapshotKind::ForFollower
            }
            true => SnapshotKind::FileNames,
            false => SnapshotKind::WholeState,
        };
        let save = replica.start_snapshot(kind);
        if save.is_some() {
            self.snapshots.queue_of(kind).saving += 1;
        } else {
            replica.dumping.not_before = self.now.saturating_add(RETRY_AFTER_NS);
            self.stats.flushes_postponed += 1;
        }
        save
    }

    /// Begins the first snapshot of a replica that was split off. Callers wait for it, so it passes the queue by.
    pub(crate) fn maybe_snapshot_half(&mut self, slot: usize) {
        let replica = &self.replicas[slot];
        if replica.work.is_unborn && replica.dumping.may_queue(self.now) {
            let save = self.begin_snapshot(slot, false);
            self.next_output.dump_saves.extend(save);
        }
    }

    /// The replica leaves: nobody waits for its snapshot any more.
    pub(crate) fn forget_snapshot(&mut self, slot: usize) {
        if let Some(saving) = self.replicas[slot].dumping.saving.take() {
            self.snapshots.queue_of(saving.kind).on_ended();
        }
    }
}

impl Replica {
    /// Not while a leader's snapshot is on its way in and has its number already: that one must stay the newest.
    fn may_snapshot(&self) -> bool {
        self.takes_part()
            && self.install.is_none()
            && !self.incoming.as_ref().is_some_and(|incoming| incoming.has_generation())
            && self.applied.index > 0
    }

    /// Until a split is finished, the log is all that can make the new shard's replicas.
    fn may_name_snapshot(&self) -> bool {
        self.work.splitting.is_none() || is_planted(Planted::DumpBeforeSplitEnds)
    }

    /// Most of what the replica's snapshot holds was deleted since.
    fn has_outgrown_snapshot(&self) -> bool {
        let least =
            (self.machine.size_bytes() + self.results.memory_bytes() as u64) * 2 + SNAPSHOT_SHRINKS_MIN;
        self.base.snapshot_len.is_some_and(|len| len.get() > least)
    }

    /// `None` = the machine doesn't want to flush now.
    fn start_snapshot(&mut self, kind: SnapshotKind) -> Option<DumpSave> {
        let mark = self.snapshot_mark();
        let membership = self.raft.membership_at(self.applied.index).clone();
        assert!(
            membership == self.descriptor.membership(),
            "{}: {membership:?} at {}, but the descriptor says {:?}",
            self.shard,
            self.applied,
            self.descriptor
        );
        let splitting = self.work.splitting.as_ref().filter(|_| kind == SnapshotKind::ForFollower);
        let before =
            splitting.map(|splitting| &splitting.before).filter(|_| !is_planted(Planted::DumpSkipsSplit));
        let (mark, descriptor, results) = before
            .map_or((mark, &self.descriptor, &*self.results), |it| (it.mark, &it.descriptor, &it.results));
        let results = if is_planted(Planted::ResultsNotDumped) { Bytes::new() } else { results.encode() };
        let head = DumpHead {
            shard: self.shard,
            mark,
            descriptor: descriptor.clone(),
            membership: descriptor.membership(),
        };
        let body = match before {
            Some(before) => before.machine.lock().expect("only its core uses it").dump(),
            None if kind == SnapshotKind::FileNames => self.flush(&head, &results)?,
            None => self.machine.dump(),
        };
        let generation = self.take_generation();
        let data = Box::new(SnapshotFile::new(&head, &results, body));
        self.dumping.saving = Some(Box::new(SavingSnapshot {
            generation,
            mark,
            descriptor: head.descriptor.encode(),
            covered_bytes: self.dumping.undumped_bytes,
            kind,
        }));
        let is_long = kind == SnapshotKind::ForFollower;
        Some(DumpSave { shard: self.shard, replica: self.id, generation, data, is_long })
    }

    /// Takes a checkpoint if that is enough and the machine offers one; else flushes.
    fn flush(&mut self, head: &DumpHead, results: &Bytes) -> Option<Box<dyn Dump>> {
        let is_enough = self.dumping.reset_after && !self.dumping.needs_flush && !self.work.is_unborn;
        let checkpoint = if is_enough { self.machine.checkpoint(head) } else { None };
        let body = checkpoint.or_else(|| self.machine.flush_with(head, results.clone()))?;
        self.dumping.needs_flush = false;
        Some(body)
    }

    /// Where the state stands that is saved.
    fn snapshot_mark(&self) -> Mark {
        let before = self.applied.index - 1;
        match self.raft.term_at(before) {
            Some(term) if is_planted(Planted::DumpMarkTooOld) => Mark::new(term, before),
            _ => self.applied,
        }
    }
}
