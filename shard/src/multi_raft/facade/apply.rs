//! Applies a replica's committed entries during its step, within the limits on the turn's work and the node's memory.
//!
//! Raft limits only the size of the entries that one step gets. That is not enough, because a small entry can read many
//! rows or produce a large one. For example, a mutation of 50 bytes can write 1 MiB. Blocks that are read and values
//! that are computed therefore count toward the turn's limit too, and a replica that reaches it continues in a later
//! turn.
//!
//! A step thus adds little more than that limit to the store, so it is enough to ask once per step whether the node has
//! room. If not, the replica waits. This holds equally for a leader, a follower that catches up, and a replay.

use super::MultiRaft;
use crate::message::ownership::OwnershipEntry;
use crate::multi_raft::split::Splits;
use crate::replica::{ApplyWait, Replica};
use crate::state::context::ApplyOutcome;
use crate::state::outbox::{TurnOutbox, Waiter};
use crate::state::output::Event;
use crate::state::output::Output;
use floe_raft::{Entry, EntryKind, Index, Nanos};
use std::ops::Range;

/// Reading an SSTable block from the caches counts as applying this many bytes. By default, a turn therefore ends
/// after 512 blocks.
const APPLIED_BYTES_PER_BLOCK: usize = 2 << 10;
/// An entry other than a command waits for room only if it is larger than this, as that of a merge is. Elections and
/// membership changes can thus finish on a node that has none.
const SMALL_ENTRY_BYTES_MAX: usize = 64 << 10;

impl MultiRaft {
    /// Lets the replicas that wait for memory check again. Call it periodically, because other threads free the memory.
    pub fn retry_awaiting_room(&mut self) {
        for shard in self.turn.awaiting_room.drain(..) {
            if let Some(slot) = self.table.slot(shard)
                && matches!(self.table[slot].work.apply_wait, Some(ApplyWait::Room))
            {
                self.table[slot].work.apply_wait = None;
                self.table.touch(slot);
            }
        }
    }

    /// Applies committed entries. It stops at an entry that has to wait for the disk or for memory, and once the turn
    /// is used up.
    #[inline]
    pub(super) fn apply(&mut self, slot: usize, committed: Range<Index>, out: &mut Output) {
        let replica = &mut self.table[slot];
        if let Some(last) = committed.last() {
            replica.apply_to = last;
        }
        if replica.apply_to > replica.applied.index
            && replica.work.apply_wait.is_none()
            && !replica.awaits_repair()
        {
            self.apply_entries(slot, out);
        }
    }

    fn apply_entries(&mut self, slot: usize, out: &mut Output) {
        let Self { table, outbox, .. } = self;
        let now = table.now();
        let (replica, config) = table.with_config(slot);
        debug_assert!(
            !replica.is_lost(),
            "{}: applying to a lost state at {}",
            replica.shard,
            replica.applied
        );
        let mut prefetched_to = replica.applied.index;
        let membership_epoch_before = replica.descriptor.epoch.membership;
        let mut blocks_read = replica.machine.internals().blocks_read();
        let mut must_yield = false;
        let mut has_room = false;
        while replica.applied.index < replica.apply_to && replica.is_participating() && !must_yield {
            if replica.applied.index == prefetched_to {
                prefetched_to = replica.raft.prefetch_commands(prefetched_to + 1, replica.apply_to);
            }
            let entry = replica.next_entry();
            let mark = entry.mark;
            let kind = entry.kind;
            let size = entry.size();
            // Skipping an entry that this release does not understand would make the replica diverge, so it stops
            // instead.
            if let Some(why) = replica.reason_to_stop(entry) {
                replica.mark_broken(why);
                break;
            }

            if !has_room && (kind == EntryKind::Command || size > SMALL_ENTRY_BYTES_MAX) {
                if must_wait_for_room(replica, entry) {
                    replica.work.apply_wait = Some(ApplyWait::Room);
                    self.turn.awaiting_room.push(replica.shard);
                    break;
                }
                has_room = true;
            }

            // Other kinds of entries may change any part of the replica, so they are cloned instead of borrowed
            // from its log.
            let non_command = if kind == EntryKind::Command { None } else { Some(entry.clone()) };
            let applied = if let Some(entry) = &non_command {
                if !apply_split_or_ownership(entry, replica, &mut self.splits, outbox) {
                    break;
                }
                ApplyOutcome::Nothing
            } else {
                replica.apply_command(now, outbox)
            };

            let before = std::mem::replace(&mut blocks_read, replica.machine.internals().blocks_read());
            let extra_bytes = blocks_read.wrapping_sub(before) as usize * APPLIED_BYTES_PER_BLOCK
                + std::mem::take(&mut outbox.computed_bytes);
            if extra_bytes > 0 {
                self.turn.applied_bytes += extra_bytes;
                must_yield = self.turn.applied_bytes >= config.turn_apply_bytes_max;
            }

            // The command needs rows from the disk. It has changed nothing, and is applied again when the job is
            // done.
            if let ApplyOutcome::NeedsRows(job) = applied {
                let token = outbox.start_job(Waiter::Command(replica.shard, replica.id), job);
                replica.work.apply_wait = Some(ApplyWait::Fetching(token));
                break;
            }

            replica.record_applied(mark, size);
            if let Some(entry) = &non_command {
                replica.apply_other(entry, outbox);
                if let Some(checked) = replica.checked_state(entry) {
                    outbox.events.push(Event::Checked(Box::new(checked)));
                }
            }
            outbox.stats.applied += 1;
            self.turn.applied_bytes += size;
            replica.settle_proposals(&applied, outbox, out);
        }

        if must_yield && replica.applied.index < replica.apply_to {
            table.enqueue(slot);
        }
        self.after_applying(slot, membership_epoch_before);
    }

    /// The bookkeeping after a replica has applied entries.
    #[inline]
    fn after_applying(&mut self, slot: usize, membership_epoch_before: u64) {
        let Self { table, leadership, .. } = self;
        let replica = &mut table[slot];
        replica.raft.applied(replica.applied.index);
        debug_assert!(
            replica.base.flushed.index <= replica.applied.index,
            "{}: flushed {} is beyond applied {}",
            replica.shard,
            replica.base.flushed,
            replica.applied
        );
        // The new state is not published yet. `record_published` fills in the time in a later turn.
        replica.published_by = Nanos::MAX;
        if replica.leads {
            self.turn.unpublished_shards.push(replica.shard);
        }

        if table[slot].descriptor.epoch.membership != membership_epoch_before {
            table.refresh_routes(slot, &leadership.peers);
            leadership.on_members_changed(&table[slot]);
        }
        self.snapshots.log_budget.maybe_detach(slot, table);
    }
}

#[inline]
fn must_wait_for_room(replica: &Replica, entry: &Entry) -> bool {
    let only_deletes = || entry.kind == EntryKind::Command && replica.only_deletes(&entry.data);
    replica.machine.internals().must_wait_for_room(replica.raft.is_leader(), &only_deletes)
}

/// Applies what the entry means for a split, a merge or a recovery, if anything. Returns false if the replica could
/// not, and has stopped.
fn apply_split_or_ownership(
    entry: &Entry,
    replica: &mut Replica,
    splits: &mut Splits,
    outbox: &mut TurnOutbox,
) -> bool {
    if !splits.maybe_apply(replica, entry, outbox) {
        return false;
    }
    match OwnershipEntry::of(entry) {
        Some(change) => change.apply(entry.mark, replica, splits, outbox),
        None => true,
    }
}
