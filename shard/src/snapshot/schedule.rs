//! When a shard is saved. `saved.rs` goes on from there.
//!
//! A shard is due when much was applied since its last snapshot, when memory or space for logs runs short, or when most
//! of what its snapshot or its files hold was deleted. It then waits in a queue, from which each turn of the core takes
//! as many as may be saved at a time.
//!
//! With a `flush_log_bytes` of 0 shards are saved *by need*. A machine with files that overwrites the same rows again
//! and again gains no memory by a flush, and its shard has dropped that log already. So it is flushed when its
//! unflushed state is large. Its log counts only where a restart would have too much to replay. Under an even load all
//! replicas would reach such a bound at the same moment, so each stretches the bound by a factor of its own.
//!
//! A machine without files hands out its whole state. One with files *flushes*: it writes its state into them, and its
//! snapshot merely names them, so that snapshot is of no use to another node. When a follower needs a snapshot of such
//! a machine, it gets a manifest of the files, or else the whole state is saved for it. That takes as much time and
//! room as the state is large. So these snapshots have a queue of their own, which moves on as followers take them. No
//! flush waits for it. No record names them, so a restart never reads a whole state.
//!
//! A shard that is saved only because it keeps an old segment of the log may take a *checkpoint* instead of a flush:
//! the snapshot itself then holds the little that the files lack.

use super::file::SnapshotFile;
use super::file_reads::Manifest;
use super::sender::{self, Transfer};
use crate::config::ShardConfig;
use crate::group::Replica;
use crate::ids::ShardId;
use crate::machine::{Dump, DumpHead, Export};
use crate::outbox::Outbox;
use crate::output::{DumpSave, Output};
use crate::table::Table;
use bytes::Bytes;
use floe_raft::{Mark, Nanos, Planted, ReplicaId, if_planted, is_planted};
use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::sync::Arc;

/// Whole states of machines with files that are saved at a time.
const FOR_FOLLOWERS_MAX: usize = 1;
/// No further one is made while so many shards send theirs.
const SENDING_MAX: usize = 4;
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
/// The fraction of the golden ratio, in 64 bits.
const GOLDEN_RATIO: u64 = 0x9E37_79B9_7F4A_7C15;
/// So many steps of the golden ratio come to about a third, which keeps three replicas of a shard furthest apart.
const REPLICA_STRIDE: u64 = 7;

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
    /// The shard keeps an old segment of the log, or more log than a restart should replay.
    PinsLog,
    /// A search for the largest shards has picked it.
    Picked,
    Other,
}

/// Shards that wait to be saved, by their slots, and how many of the queue's snapshots are being saved.
#[derive(Default)]
struct Queue {
    /// With each slot, whether a search for the largest shards has picked it.
    waiting: VecDeque<(usize, bool)>,
    /// How many of those were picked.
    picked: usize,
    saving: usize,
}

impl Queue {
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
}

/// The state of a replica's own snapshots.
#[derive(Default)]
pub(crate) struct SaveState {
    /// Bytes of the entries that were applied since the mark of the last snapshot.
    pub(crate) unsaved_bytes: usize,
    /// Bytes that count for this replica in the core's budget: see `log_budget.rs`.
    pub(super) log_bytes_counted: usize,
    pub(super) saving: Option<Box<SavingSnapshot>>,
    /// The replica is in the queue for the log.
    is_queued: bool,
    /// It is in the queue for followers.
    is_queued_for_follower: bool,
    /// After a failure no snapshot is begun before this time.
    pub(super) not_before: Nanos,
    /// Once the snapshot is named, the whole shard is to be written anew, so that old segments of the log can go.
    pub(super) reset_after: bool,
    /// What was applied since the last snapshot was copied forward once. If it pins the log again, the shard is saved.
    pub(super) is_copied: bool,
    /// Since the last snapshot began, one was wanted for more than the log's sake. A checkpoint won't do.
    needs_flush: bool,
}

impl SaveState {
    /// A leader's snapshot has replaced the state, and is saved already.
    pub(crate) fn on_restored(&mut self) {
        self.unsaved_bytes = 0;
        self.is_copied = false;
    }

    /// Whether the replica is saving a snapshot of its own state under this number.
    pub(crate) fn is_saving(&self, generation: u64) -> bool {
        self.saving.as_ref().is_some_and(|saving| saving.generation == generation)
    }

    /// Whether a snapshot is being saved, or waits for its turn.
    pub(crate) fn is_under_way(&self) -> bool {
        self.is_queued || self.saving.is_some()
    }

    pub(crate) fn may_queue(&self, now: Nanos) -> bool {
        !self.is_under_way() && self.not_before <= now
    }
}

/// A snapshot that is being saved.
pub(super) struct SavingSnapshot {
    pub(super) generation: u64,
    pub(super) mark: Mark,
    pub(super) descriptor: Bytes,
    /// The part of `unsaved_bytes` that the snapshot covers.
    pub(super) covered_bytes: usize,
    pub(super) kind: SnapshotKind,
    /// The files, if the snapshot is their manifest.
    pub(super) export: Option<Arc<dyn Export>>,
}

/// Decides which replicas of a core are saved, and when.
#[derive(Default)]
pub(crate) struct Schedule {
    /// Shards whose log is to be cut.
    for_log: Queue,
    /// Shards whose machines have files, and of which a follower needs the whole state.
    for_followers: Queue,
    /// Slots that have left that queue, and may still be sending.
    sending: Vec<usize>,
    /// When machines are asked next whether most of their files is deleted.
    look_for_deleted_at: Nanos,
    /// The shard at which the round of such looks goes on.
    look_for_deleted_from: Option<ShardId>,
}

impl Schedule {
    /// Queues a shard whose applied log or unflushed state has grown beyond its bound.
    pub(crate) fn maybe_want(&mut self, slot: usize, table: &mut Table) {
        let (replica, config) = (&table[slot], table.config());
        let (Replica { save, machine, .. }, is_by_need) = (replica, config.flush_log_bytes == 0);
        let least = ShardConfig::flush_bytes_min(config.flush_log_bytes);
        if save.unsaved_bytes < least || !save.may_queue(table.now()) {
            return;
        }
        let reaches = |bytes: usize, bound: usize| {
            let bound = bound.max(least);
            let bound = if is_by_need { stretched(bound, replica.shard, replica.id) } else { bound };
            bytes >= bound.min(config.log_bytes_max)
        };
        // A machine that tells of no unflushed bytes may take as much memory as its log.
        let unflushed = if is_by_need { machine.unflushed_bytes() as usize } else { 0 };
        let held = if unflushed > 0 { unflushed } else { save.unsaved_bytes };
        // A restart finds about half of each bound, and has to hold that much log in memory.
        let replay_bytes = (config.core_log_bytes_max / table.len()).saturating_mul(4) / 3;
        if held >= least && reaches(held, (machine.size_bytes() / 2) as usize) {
            self.want(slot, table);
        } else if unflushed > 0 && reaches(save.unsaved_bytes, replay_bytes) {
            table[slot].save.reset_after = true;
            self.want_for(Reason::PinsLog, slot, &mut table[slot]);
        }
    }

    /// Queues the shard, unless it is queued already or a snapshot of it is being saved.
    pub(crate) fn want(&mut self, slot: usize, table: &mut Table) {
        self.want_for(Reason::Other, slot, &mut table[slot]);
    }

    pub(super) fn want_for(&mut self, reason: Reason, slot: usize, replica: &mut Replica) {
        replica.save.needs_flush |= reason != Reason::PinsLog;
        if !replica.save.is_under_way() {
            replica.save.is_queued = true;
            self.for_log.push(slot, reason == Reason::Picked);
        }
    }

    /// Queues a shard of which a follower needs a new snapshot.
    pub(super) fn want_for_follower(&mut self, slot: usize, table: &mut Table) {
        if !table[slot].needs_own_for_followers() {
            self.want(slot, table);
        } else if !std::mem::replace(&mut table[slot].save.is_queued_for_follower, true) {
            self.for_followers.push(slot, false);
        }
    }

    /// Queues the replicas of which `bytes` is the most: the largest one, and of many shards some more that are
    /// above the mean. O(shards of this core), unless enough of those that were picked before still wait.
    pub(crate) fn want_largest(&mut self, bytes: impl Fn(&Replica) -> u64, table: &mut Table) {
        let picks = table.len().div_ceil(SHARDS_PER_PICK);
        if self.for_log.picked >= picks {
            return;
        }
        let may = |it: &Replica| it.takes_part() && it.may_name_snapshot() && it.save.may_queue(table.now());
        let (mut sum, mut largest) = (0, BinaryHeap::with_capacity(picks + 1));
        for (slot, replica) in table.range(..) {
            let size = bytes(replica);
            sum += size;
            let is_large = largest.len() < picks || largest.peek() > Some(&Reverse((size, slot)));
            if size > 0 && is_large && may(replica) {
                largest.push(Reverse((size, slot)));
                if largest.len() > picks {
                    largest.pop();
                }
            }
        }
        let mean = sum / table.len() as u64;
        for (rank, Reverse((size, slot))) in largest.into_sorted_vec().into_iter().enumerate() {
            if rank == 0 || size >= mean {
                self.want_for(Reason::Picked, slot, &mut table[slot]);
            }
        }
    }

    /// The same by unflushed bytes, of those that are among the node's largest.
    pub(crate) fn want_largest_unflushed(&mut self, table: &mut Table) {
        self.want_largest(
            |it| if it.machine.is_among_largest() { it.machine.unflushed_bytes() } else { 0 },
            table,
        );
    }

    /// Looks at a few more shards, and queues those whose snapshots or files hold mostly deleted rows.
    pub(crate) fn want_mostly_deleted(&mut self, table: &mut Table) {
        let now = table.now();
        if self.look_for_deleted_from.is_none() && now >= self.look_for_deleted_at {
            self.look_for_deleted_at = now.saturating_add(LOOK_FOR_DELETED_NS);
            self.look_for_deleted_from = Some(ShardId::META);
        }
        let Some(from) = self.look_for_deleted_from else { return };
        let due = table.range(from..).take(DELETED_LOOKS_MAX).filter(|(_, it)| {
            it.save.not_before <= now && (it.machine.is_mostly_deleted() || it.has_outgrown_snapshot())
        });
        self.look_for_deleted_from = table.range(from..).nth(DELETED_LOOKS_MAX).map(|(_, it)| it.shard);
        Vec::from_iter(due.map(|(slot, _)| slot)).into_iter().for_each(|slot| self.want(slot, table));
    }

    /// Whether a shard waits whose snapshot may begin.
    pub(crate) fn has_work(&self, table: &Table) -> bool {
        self.for_log.may_start(table.config().dumps_in_flight) || self.is_followers_turn(table)
    }

    fn is_followers_turn(&self, table: &Table) -> bool {
        self.for_followers.may_start(FOR_FOLLOWERS_MAX)
            && self.sending.iter().filter(|&&slot| table[slot].work.outgoing.is_sending()).count()
                < SENDING_MAX
    }

    /// Starts the snapshots that may begin. Called with each turn.
    pub(crate) fn start_due(&mut self, table: &mut Table, outbox: &mut Outbox, out: &mut Output) {
        while self.has_work(table) {
            let is_for_follower = self.is_followers_turn(table);
            let Some(slot) = self.queue(is_for_follower).pop() else { return };
            let is_wanted = if is_for_follower {
                self.sending.retain(|&other| other != slot && table[other].work.outgoing.is_sending());
                self.sending.push(slot);
                table[slot].save.is_queued_for_follower = false;
                table[slot].work.outgoing.awaits_snapshot()
            } else {
                table[slot].save.is_queued = false;
                table[slot].may_name_snapshot()
            };
            let (now, replica) = (table.now(), &mut table[slot]);
            if replica.save.saving.is_some() {
                // The other queue has come first. The end of that snapshot looks at what is still needed.
                continue;
            }
            match (replica.may_snapshot() && is_wanted)
                .then(|| self.start(now, replica, is_for_follower, outbox))
            {
                Some(Some(save)) => out.dump_saves.push(save),
                _ if table[slot].save.is_queued_for_follower => {}
                _ => sender::fail(slot, Transfer::is_waiting, table, outbox),
            }
        }
    }

    /// Starts the first snapshot of a split child. Callers wait for it, so it skips the queue.
    pub(crate) fn maybe_start_first(&mut self, slot: usize, table: &mut Table, outbox: &mut Outbox) {
        let (now, replica) = (table.now(), &mut table[slot]);
        if replica.work.is_unborn
            && replica.save.may_queue(now)
            && let Some(save) = self.start(now, replica, false, outbox)
        {
            outbox.save_snapshot(save);
        }
    }

    fn start(
        &mut self,
        now: Nanos,
        replica: &mut Replica,
        for_follower: bool,
        outbox: &mut Outbox,
    ) -> Option<DumpSave> {
        let kind = match replica.machine.has_files() {
            _ if for_follower && replica.needs_own_for_followers() => SnapshotKind::ForFollower,
            true => SnapshotKind::FileNames,
            false => SnapshotKind::WholeState,
        };
        let may_export = replica.work.outgoing.may_export() && replica.work.splitting.is_none();
        let export =
            if kind == SnapshotKind::ForFollower && may_export { replica.machine.export() } else { None };
        let is_a_copy = kind == SnapshotKind::ForFollower && export.is_none();
        if is_a_copy && !outbox.has_room_for(replica.shard, replica.machine.size_bytes()) {
            return None;
        }
        let save = replica.start_snapshot(kind, export);
        if save.is_some() {
            self.queue(kind == SnapshotKind::ForFollower).saving += 1;
        } else {
            replica.save.not_before = now.saturating_add(RETRY_AFTER_NS);
            outbox.stats.flushes_postponed += 1;
        }
        save
    }

    /// The snapshot that the replica is saving no longer counts as under way. Returns it.
    pub(super) fn forget(&mut self, replica: &mut Replica) -> Option<Box<SavingSnapshot>> {
        let saving = replica.save.saving.take()?;
        self.queue(saving.kind == SnapshotKind::ForFollower).saving -= 1;
        Some(saving)
    }

    fn queue(&mut self, is_for_follower: bool) -> &mut Queue {
        if is_for_follower { &mut self.for_followers } else { &mut self.for_log }
    }
}

impl Replica {
    /// Whether followers need another snapshot than the one that the log would name.
    fn needs_own_for_followers(&self) -> bool {
        self.machine.has_files() || self.work.splitting.is_some()
    }

    /// Not while a leader's snapshot is on its way in and has its number already: that one must stay the newest.
    fn may_snapshot(&self) -> bool {
        self.takes_part()
            && !self.incoming.has_generation()
            && self.applied.index > 0
            // A state that was lost at the start must not take the place of its files.
            && (!self.is_lost() || self.save.unsaved_bytes > 0)
    }

    /// Until a split is finished, the log is all that can make the new shard's replicas.
    fn may_name_snapshot(&self) -> bool {
        self.work.splitting.is_none() || is_planted(Planted::DumpBeforeSplitEnds)
    }

    /// Most of what the replica's snapshot holds was deleted since.
    fn has_outgrown_snapshot(&self) -> bool {
        let least = (self.machine.size_bytes() + self.system.sessions.memory_bytes() as u64) * 2
            + SNAPSHOT_SHRINKS_MIN;
        self.base.snapshot_len.is_some_and(|len| len.get() > least)
    }

    /// `None` = the machine doesn't want to flush now.
    fn start_snapshot(&mut self, kind: SnapshotKind, export: Option<Arc<dyn Export>>) -> Option<DumpSave> {
        let mut mark = self.applied;
        if_planted!(Planted::DumpMarkTooOld => mark = crate::planted::older_mark(self));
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
        let (mark, descriptor, system) = before
            .map_or((mark, &self.descriptor, &*self.system), |it| (it.mark, &it.descriptor, &it.system));
        let system = if is_planted(Planted::ResultsNotDumped) { Bytes::new() } else { system.encode() };
        let head = DumpHead::at(mark, descriptor);
        let body = match before {
            Some(before) => before.machine.lock().expect("only its core uses it").dump(),
            None if kind == SnapshotKind::FileNames => self.flush(&head, &system)?,
            None => match export.clone() {
                Some(export) => Box::new(Manifest(export)),
                None => self.machine.dump(),
            },
        };
        let generation = self.base.take_generation();
        let data = Box::new(SnapshotFile::new(&head, &system, body));
        let (descriptor, covered_bytes) = (head.descriptor.encode(), self.save.unsaved_bytes);
        let saving = SavingSnapshot { generation, mark, descriptor, covered_bytes, kind, export };
        self.save.saving = Some(Box::new(saving));
        let is_long = kind == SnapshotKind::ForFollower;
        Some(DumpSave { shard: self.shard, replica: self.id, generation, data, is_long })
    }

    /// Takes a checkpoint if that is enough and the machine offers one; else flushes.
    fn flush(&mut self, head: &DumpHead, system: &Bytes) -> Option<Box<dyn Dump>> {
        if self.work.participant.bars_flush() {
            return None;
        }
        let is_enough = self.save.reset_after && !self.save.needs_flush && !self.work.is_unborn;
        let checkpoint = if is_enough { self.machine.checkpoint(head) } else { None };
        let body = checkpoint.or_else(|| self.machine.flush_with(head, system.clone()))?;
        self.save.needs_flush = false;
        Some(body)
    }
}

/// Stretches a bound by a factor from 1 to 2. Steps of the golden ratio spread neighbouring numbers evenly.
fn stretched(bytes: usize, shard: ShardId, id: ReplicaId) -> usize {
    let number = shard.0.wrapping_add(id.get().wrapping_mul(REPLICA_STRIDE));
    let part = (number.wrapping_mul(GOLDEN_RATIO) >> 54) as usize;
    bytes.saturating_add(bytes / 1024 * part)
}
