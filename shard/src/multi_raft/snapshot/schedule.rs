//! Decides when a shard saves a snapshot, and starts it. `saved.rs` handles the result.
//!
//! A shard is due when it has applied a lot since its last snapshot, when memory or WAL space runs short, or when
//! most of the data in its snapshot or files has been deleted. It then waits in a queue. Each turn of the core
//! starts snapshots from the queue, up to the limits on concurrent ones.
//!
//! A large snapshot takes disk bandwidth from the WAL, so few of them run at a time. A small flush mostly waits for its
//! syncs, and a core with thousands of written shards needs hundreds per second. Small flushes therefore have a higher
//! limit of their own, and overtake large snapshots that are waiting.
//!
//! # Saving on demand
//!
//! With a `flush_log_bytes` of 0, shards are saved *on demand*. A machine with files that keeps overwriting the
//! same rows frees no memory by flushing, and its shard has already dropped that log from memory. It is therefore
//! flushed when its unflushed state is large. The size of its log matters only if a restart would have too much to
//! replay. Under an even load all replicas would reach such a threshold at the same moment, so each one scales the
//! threshold by its own factor between 1 and 2.
//!
//! # Kinds of snapshots
//!
//! A machine without files serializes its whole state. A machine with files *flushes*: it writes its state into
//! those files, and the snapshot only refers to them, so it is useless to another node.
//!
//! When a follower needs a snapshot of a machine with files, it gets a manifest of the files, or else a separate
//! copy of the whole state. The time and space for that grow with the state. These snapshots therefore have their
//! own queue, which advances as followers download them, and no flush waits behind it. No WAL record refers to
//! them, so a restart never has to read a whole state.
//!
//! A shard that is saved only because it pins an old WAL segment may take a *checkpoint* instead of flushing. The
//! snapshot itself then contains the little data that the files lack.

use super::sender;
use crate::machine::{Dump, DumpHead, Export};
use crate::message::config::ShardConfig;
use crate::message::ids::ShardId;
use crate::replica::Replica;
use crate::replica::table::ReplicaTable;
use crate::state::outbox::TurnOutbox;
use crate::state::output::SnapshotSave;
use crate::state::snapshot::{Manifest, SavingSnapshot, SnapshotKind, Transfer};
use crate::state::snapshot_file::SnapshotFile;
use bytes::Bytes;
use floe_raft::{Nanos, ReplicaId};
use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::sync::Arc;

/// The most snapshots for followers that are being saved at a time.
const FOR_FOLLOWERS_MAX: usize = 1;
/// No further snapshot for a follower is made while this many shards are sending theirs.
const SENDING_MAX: usize = 4;
/// The most small checkpoints for the WAL that are being serialized at a time. They need no disk, but each takes a
/// turn of the core, so the limit on other snapshots would be too low for thousands of shards.
const WAL_CHECKPOINTS_MAX: usize = 32;
/// The most small flushes in progress. The engine runs eight at a time, and the others keep its threads busy until the
/// core's next turn.
const SMALL_FLUSHES_MAX: usize = 16;
/// A search for the largest shards picks one in this many. The search cost per snapshot is then independent of the
/// number of shards.
const SHARDS_PER_PICK: usize = 64;
/// The delay before retrying a failed snapshot, a flush that the machine postponed, or a failed read of a file.
pub(crate) const RETRY_AFTER_NS: Nanos = 1_000_000_000;
/// The interval between two passes of checks for mostly deleted data. A shard whose rows are constantly added and
/// deleted is saved this often.
const DELETED_CHECK_INTERVAL_NS: Nanos = 5_000_000_000;
/// The number of shards that one call checks.
const DELETED_CHECKS_MAX: usize = 16;
/// A snapshot is rewritten to save space only if it would shrink by at least this much.
const SNAPSHOT_SHRINKS_MIN: u64 = 1 << 20;
/// The fractional part of the golden ratio, in 64 bits.
const GOLDEN_RATIO: u64 = 0x9E37_79B9_7F4A_7C15;
/// This many steps of the golden ratio add up to about a third, which spreads the three replicas of a shard as far
/// apart as possible.
const REPLICA_STRIDE: u64 = 7;

/// Why a snapshot is wanted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SnapshotReason {
    /// The shard pins an old WAL segment, or has more log than a restart should replay.
    PinsLog,
    /// A search for the largest shards has picked it.
    Picked,
    /// A search for the shards with the most log to replay has picked it.
    PickedForReplay,
    Other,
}

/// The slots of the shards that wait to be saved, and the number of this queue's snapshots in progress.
#[derive(Default)]
struct SnapshotQueue {
    /// Each slot, and whether a search for the largest shards has picked it.
    waiting: VecDeque<(usize, bool)>,
    /// The number of waiting slots that were picked.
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

    fn pop(&mut self) -> Option<(usize, bool)> {
        let (slot, is_picked) = self.waiting.pop_front()?;
        self.picked -= usize::from(is_picked);
        debug_assert!(
            self.picked <= self.waiting.len(),
            "{} of {} slots are picked",
            self.picked,
            self.waiting.len()
        );
        Some((slot, is_picked))
    }
}

/// Decides which replicas of a core are saved, and when.
#[derive(Default)]
pub(crate) struct SnapshotSchedule {
    /// Shards that need a snapshot in order to truncate their log or free memory. Only small flushes start from here.
    for_log: SnapshotQueue,
    /// Shards that have reached the front of `for_log`, and need more than a small flush.
    large: SnapshotQueue,
    /// Shards that need a separate snapshot for a follower.
    for_followers: SnapshotQueue,
    /// Slots that have left that queue, and may still be sending their snapshot.
    sending: Vec<usize>,
    /// When the next pass of checks for mostly deleted data starts.
    deleted_check_at: Nanos,
    /// The shard at which the current pass continues.
    deleted_check_from: Option<ShardId>,
    /// The size up to which a snapshot may be stored in the WAL, or 0 if none may.
    pub(crate) wal_snapshot_bytes_max: usize,
    /// The number of checkpoints for the WAL that are in progress. No queue counts them.
    wal_checkpoints: usize,
    /// The time until which the copies of uncommitted entries have used up their rate limit (see `log_truncation.rs`).
    pub(super) uncommitted_copies_until: Nanos,
}

impl SnapshotSchedule {
    /// Queues a shard whose applied log or unflushed state has exceeded its threshold.
    #[inline]
    pub(crate) fn maybe_request(&mut self, slot: usize, table: &mut ReplicaTable) {
        if table[slot].save.unsaved_bytes >= ShardConfig::flush_bytes_min(table.config().flush_log_bytes) {
            self.maybe_request_large(slot, table);
        }
    }

    fn maybe_request_large(&mut self, slot: usize, table: &mut ReplicaTable) {
        let replica = &table[slot];
        let config = table.config();
        let Replica { save, machine, .. } = replica;
        let is_on_demand = config.flush_log_bytes == 0;
        let bytes_min = ShardConfig::flush_bytes_min(config.flush_log_bytes);
        if !save.may_queue(table.now()) {
            return;
        }

        let reaches = |bytes: usize, bound: usize| {
            let bound = bound.max(bytes_min);
            let bound = if is_on_demand { with_jitter(bound, replica.shard, replica.id) } else { bound };
            bytes >= bound.min(config.log_bytes_max)
        };

        // If a machine reports no unflushed bytes, assume that it uses as much memory as its log.
        let unflushed = if is_on_demand { machine.unflushed_bytes() as usize } else { 0 };
        let held = if unflushed > 0 { unflushed } else { save.unsaved_bytes };
        // At a restart, the average shard is about halfway to this threshold, and all of that log has to fit into
        // memory.
        let replay_bytes = (config.core_log_bytes_max / table.len()).saturating_mul(4) / 3;

        if held >= bytes_min && reaches(held, (machine.size_bytes() / 2) as usize) {
            self.request(slot, table);
        } else if unflushed > 0 && reaches(save.unsaved_bytes, replay_bytes) {
            self.request_for(SnapshotReason::PinsLog, slot, &mut table[slot]);
        }
    }

    /// Queues the shard, unless it is queued already or a snapshot of it is being saved.
    pub(crate) fn request(&mut self, slot: usize, table: &mut ReplicaTable) {
        self.request_for(SnapshotReason::Other, slot, &mut table[slot]);
    }

    pub(super) fn request_for(&mut self, reason: SnapshotReason, slot: usize, replica: &mut Replica) {
        match reason {
            SnapshotReason::PinsLog | SnapshotReason::PickedForReplay => replica.save.reset_after = true,
            SnapshotReason::Picked | SnapshotReason::Other => replica.save.needs_flush = true,
        }
        if !replica.save.is_in_progress() {
            replica.save.is_queued = true;
            self.for_log
                .push(slot, matches!(reason, SnapshotReason::Picked | SnapshotReason::PickedForReplay));
        }
    }

    /// Queues a shard for which a follower needs a new snapshot.
    pub(super) fn request_for_follower(&mut self, slot: usize, table: &mut ReplicaTable) {
        if !needs_separate_follower_snapshot(&table[slot]) {
            self.request(slot, table);
        } else if !std::mem::replace(&mut table[slot].save.is_queued_for_follower, true) {
            self.for_followers.push(slot, false);
        }
    }

    /// Queues the replicas with the highest `bytes`: the largest one and, on a core with many shards, a few more
    /// that are above the mean.
    ///
    /// It takes O(shards of this core), unless enough of the earlier picks are still queued.
    pub(crate) fn request_largest(&mut self, bytes: impl Fn(&Replica) -> u64, table: &mut ReplicaTable) {
        self.pick_largest(SnapshotReason::Picked, bytes, table);
    }

    /// Like `request_largest`, by the log that a restart would replay. A checkpoint is enough to shorten that.
    pub(crate) fn request_longest_replays(&mut self, table: &mut ReplicaTable) {
        self.pick_largest(
            SnapshotReason::PickedForReplay,
            |replica| replica.save.unsaved_bytes as u64,
            table,
        );
    }

    fn pick_largest(
        &mut self,
        reason: SnapshotReason,
        bytes: impl Fn(&Replica) -> u64,
        table: &mut ReplicaTable,
    ) {
        let picks = table.len().div_ceil(SHARDS_PER_PICK);
        if self.for_log.picked + self.large.picked >= picks {
            return;
        }

        let is_eligible = |replica: &Replica| {
            replica.is_participating() && may_change_base(replica) && replica.save.may_queue(table.now())
        };
        let mut sum = 0;
        let mut largest = BinaryHeap::with_capacity(picks + 1);
        for (slot, replica) in table.range(..) {
            let size = bytes(replica);
            sum += size;
            let is_large = largest.len() < picks || largest.peek() > Some(&Reverse((size, slot)));
            if size > 0 && is_large && is_eligible(replica) {
                largest.push(Reverse((size, slot)));
                if largest.len() > picks {
                    largest.pop();
                }
            }
        }

        let mean = sum / table.len() as u64;
        for (rank, Reverse((size, slot))) in largest.into_sorted_vec().into_iter().enumerate() {
            // Saving short logs would not help while a long one is being saved, or cannot be.
            if size >= mean || rank == 0 && reason != SnapshotReason::PickedForReplay {
                self.request_for(reason, slot, &mut table[slot]);
            }
        }
    }

    /// Like `request_largest`, by unflushed bytes. Only machines that are among the largest on the whole node count.
    pub(crate) fn request_largest_unflushed(&mut self, table: &mut ReplicaTable) {
        self.request_largest(
            |replica| {
                if replica.machine.internals().is_among_largest() {
                    replica.machine.unflushed_bytes()
                } else {
                    0
                }
            },
            table,
        );
    }

    /// Checks the next few shards, and queues those whose snapshot or files consist mostly of deleted rows.
    pub(crate) fn request_mostly_deleted(&mut self, table: &mut ReplicaTable) {
        let now = table.now();
        if self.deleted_check_from.is_none() && now >= self.deleted_check_at {
            self.deleted_check_at = now.saturating_add(DELETED_CHECK_INTERVAL_NS);
            self.deleted_check_from = Some(ShardId::META);
        }
        let Some(from) = self.deleted_check_from else { return };
        let due = table.range(from..).take(DELETED_CHECKS_MAX).filter(|(_, replica)| {
            replica.save.not_before <= now
                && (replica.machine.is_mostly_deleted() || has_mostly_deleted_snapshot(replica))
        });
        self.deleted_check_from =
            table.range(from..).nth(DELETED_CHECKS_MAX).map(|(_, replica)| replica.shard);
        for slot in Vec::from_iter(due.map(|(slot, _)| slot)) {
            self.request(slot, table);
        }
    }

    /// Whether a queued snapshot can start now.
    pub(crate) fn has_work(&self, table: &ReplicaTable) -> bool {
        self.may_start_small() || self.may_start_large(table) || self.may_start_for_follower(table)
    }

    fn may_start_small(&self) -> bool {
        self.for_log.may_start(SMALL_FLUSHES_MAX) && self.wal_checkpoints < WAL_CHECKPOINTS_MAX
    }

    fn may_start_large(&self, table: &ReplicaTable) -> bool {
        self.large.may_start(table.config().snapshots_in_flight)
    }

    /// Takes the next slot whose snapshot may start, and returns whether that is for a follower.
    fn pop_due(&mut self, table: &ReplicaTable) -> Option<(usize, bool)> {
        if self.may_start_for_follower(table) {
            return self.for_followers.pop().map(|(slot, _)| (slot, true));
        }
        while !self.may_start_large(table) {
            if !self.may_start_small() {
                return None;
            }
            let (slot, is_picked) = self.for_log.pop()?;
            if table[slot].machine.internals().is_flush_small() {
                return Some((slot, false));
            }
            self.large.push(slot, is_picked);
        }
        self.large.pop().map(|(slot, _)| (slot, false))
    }

    fn may_start_for_follower(&self, table: &ReplicaTable) -> bool {
        self.for_followers.may_start(FOR_FOLLOWERS_MAX)
            && self.sending.iter().filter(|&&slot| table[slot].work.outgoing.is_sending()).count()
                < SENDING_MAX
    }

    /// Starts as many queued snapshots as the limits allow. It is called in every turn.
    pub(crate) fn start_due(&mut self, table: &mut ReplicaTable, outbox: &mut TurnOutbox) {
        while let Some((slot, is_for_follower)) = self.pop_due(table) {
            let is_wanted = if is_for_follower {
                self.sending.retain(|&other| other != slot && table[other].work.outgoing.is_sending());
                self.sending.push(slot);
                table[slot].save.is_queued_for_follower = false;
                table[slot].work.outgoing.awaits_snapshot()
            } else {
                table[slot].save.is_queued = false;
                may_change_base(&table[slot])
            };

            let now = table.now();
            let replica = &mut table[slot];
            if replica.save.saving.is_some() {
                // The other queue has already started a snapshot. When that one ends, `on_saved` checks what is
                // still needed.
                continue;
            }

            if may_snapshot(replica)
                && is_wanted
                && let Some(save) = self.start(now, replica, is_for_follower, outbox)
            {
                outbox.save_snapshot(save);
            } else if !table[slot].save.is_queued_for_follower {
                // No other snapshot is coming for the followers that wait.
                sender::fail(slot, Transfer::is_waiting, "no snapshot can be taken right now", table, outbox);
            }
        }
    }

    /// Starts the first snapshot of a split child. It skips the queue, because requests are waiting for it.
    pub(crate) fn maybe_start_first(
        &mut self,
        slot: usize,
        table: &mut ReplicaTable,
        outbox: &mut TurnOutbox,
    ) {
        let now = table.now();
        let replica = &mut table[slot];
        if replica.work.awaits_first_snapshot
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
        outbox: &mut TurnOutbox,
    ) -> Option<SnapshotSave> {
        debug_assert!(replica.save.saving.is_none(), "{}: a second snapshot is being saved", replica.shard);
        debug_assert!(
            !replica.incoming.has_generation(),
            "{}: a snapshot would overtake the one received",
            replica.shard
        );
        let kind = if for_follower && needs_separate_follower_snapshot(replica) {
            SnapshotKind::ForFollower
        } else if replica.machine.has_files() {
            SnapshotKind::FileNames
        } else {
            SnapshotKind::WholeState
        };
        let may_export = replica.work.splitting.is_none();
        let export = if kind == SnapshotKind::ForFollower && may_export {
            replica.machine.internals().export()
        } else {
            None
        };

        let is_full_copy = kind == SnapshotKind::ForFollower && export.is_none();
        if is_full_copy && !outbox.has_room_for(replica.shard, replica.machine.size_bytes()) {
            return None;
        }

        let save = start_snapshot(replica, kind, export, self.wal_snapshot_bytes_max);
        if let Some(saving) = &replica.save.saving {
            *self.in_progress(saving) += 1;
        } else {
            replica.save.not_before = now.saturating_add(RETRY_AFTER_NS);
            outbox.stats.flushes_postponed += 1;
        }
        save
    }

    /// Stops counting the replica's snapshot as in progress, and returns it.
    pub(super) fn forget(&mut self, replica: &mut Replica) -> Option<Box<SavingSnapshot>> {
        let saving = replica.save.saving.take()?;
        *self.in_progress(&saving) -= 1;
        Some(saving)
    }

    /// The counter that limits snapshots like this one.
    fn in_progress(&mut self, saving: &SavingSnapshot) -> &mut usize {
        if saving.is_for_wal && saving.is_checkpoint {
            &mut self.wal_checkpoints
        } else if saving.kind == SnapshotKind::ForFollower {
            &mut self.for_followers.saving
        } else if saving.is_small {
            &mut self.for_log.saving
        } else {
            &mut self.large.saving
        }
    }
}

/// Whether followers need a different snapshot than the one that the WAL would refer to.
fn needs_separate_follower_snapshot(replica: &Replica) -> bool {
    replica.machine.has_files() || replica.work.splitting.is_some()
}

/// Whether a snapshot may start. It may not once an incoming snapshot has a generation, because that one must
/// stay the newest.
fn may_snapshot(replica: &Replica) -> bool {
    replica.is_participating()
        && !replica.incoming.has_generation()
        && replica.applied.index > 0
        // A state that was lost at startup is empty, and must not replace the files on the disk. Such a replica
        // has applied nothing, and can still write a `Reset`.
        && (!replica.is_lost() || replica.save.unsaved_bytes > 0 || !replica.can_write_reset())
}

/// Whether a snapshot may become the base. Until a split is finished, only the parent's log can create the
/// child's replicas, so it must not be truncated.
fn may_change_base(replica: &Replica) -> bool {
    replica.work.splitting.is_none()
}

/// Whether most of the data in the replica's snapshot has been deleted since.
fn has_mostly_deleted_snapshot(replica: &Replica) -> bool {
    let bytes_min = (replica.machine.size_bytes() + replica.system.sessions.memory_bytes() as u64) * 2
        + SNAPSHOT_SHRINKS_MIN;
    replica.base.snapshot_len.is_some_and(|len| len.get() > bytes_min)
}

/// Captures the state for a snapshot. Returns `None` if the flush is postponed.
fn start_snapshot(
    replica: &mut Replica,
    kind: SnapshotKind,
    export: Option<Arc<dyn Export>>,
    wal_snapshot_bytes_max: usize,
) -> Option<SnapshotSave> {
    let mark = replica.applied;
    let membership = replica.raft.membership_at(replica.applied.index).clone();
    assert!(
        membership == replica.descriptor.membership(),
        "{}: {membership:?} at {}, but the descriptor says {:?}",
        replica.shard,
        replica.applied,
        replica.descriptor
    );

    // During an unfinished split a follower gets the state before it, so that it applies the split and creates
    // the child.
    let before_split = match &replica.work.splitting {
        Some(splitting) if kind == SnapshotKind::ForFollower => Some(&splitting.before),
        _ => None,
    };
    let (mark, descriptor, system) = match before_split {
        Some(before_split) => (before_split.mark, &before_split.descriptor, &before_split.system),
        None => (mark, &replica.descriptor, &*replica.system),
    };
    let system = system.encode();
    let head = DumpHead::at(mark, descriptor);

    let is_small = kind == SnapshotKind::FileNames && replica.machine.internals().is_flush_small();
    let (body, is_checkpoint): (Box<dyn Dump>, bool) = if let Some(before_split) = before_split {
        (before_split.machine.lock().expect("only its core uses it").dump(), false)
    } else if kind == SnapshotKind::FileNames {
        flush(replica, &head, &system)?
    } else if let Some(export) = &export {
        (Box::new(Manifest(Arc::clone(export))), false)
    } else {
        (replica.machine.dump(), false)
    };

    let rows_bytes = if is_checkpoint { replica.machine.unflushed_bytes() } else { 0 };
    let is_for_wal = kind == SnapshotKind::FileNames && replica.fits_wal(rows_bytes, wal_snapshot_bytes_max);
    let generation = replica.base.take_generation();
    let data = Box::new(SnapshotFile::new(&head, &system, body));
    let descriptor = head.descriptor.encode();
    let covered_bytes = replica.save.unsaved_bytes;
    let saving = SavingSnapshot {
        generation,
        mark,
        descriptor,
        covered_bytes,
        kind,
        is_for_wal,
        is_checkpoint,
        is_small,
        export,
    };
    replica.save.saving = Some(Box::new(saving));
    let is_long = kind == SnapshotKind::ForFollower;
    Some(SnapshotSave { shard: replica.shard, replica: replica.id, generation, data, is_long })
}

/// Takes a checkpoint if that is enough and the machine offers one, and flushes otherwise. Also returns whether
/// it took a checkpoint.
fn flush(replica: &mut Replica, head: &DumpHead, system: &Bytes) -> Option<(Box<dyn Dump>, bool)> {
    if replica.work.participant.blocks_flush() {
        return None;
    }
    let is_enough =
        replica.save.reset_after && !replica.save.needs_flush && !replica.work.awaits_first_snapshot;
    let checkpoint = if is_enough { replica.machine.checkpoint(head) } else { None };
    let is_checkpoint = checkpoint.is_some();
    let body = checkpoint.or_else(|| replica.machine.flush_with(head, system.clone()))?;
    replica.save.needs_flush = false;
    Some((body, is_checkpoint))
}

/// Scales a threshold by a factor between 1 and 2. Steps of the golden ratio spread consecutive ids evenly over
/// that range.
fn with_jitter(bytes: usize, shard: ShardId, id: ReplicaId) -> usize {
    let number = shard.0.wrapping_add(id.get().wrapping_mul(REPLICA_STRIDE));
    let part = (number.wrapping_mul(GOLDEN_RATIO) >> 54) as usize;
    bytes.saturating_add(bytes / 1024 * part)
}
