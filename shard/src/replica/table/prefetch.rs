//! Prefetches the replicas that will be stepped next into the CPU cache (see `raft/src/prefetch.rs`). With
//! thousands of groups, the cost of a put is mostly cache misses.
//!
//! Reaching a replica's data takes a chain of pointers, so the prefetches form a pipeline. A loop over replicas
//! calls this module before each item. The item 10 positions ahead gets the first [`Level`] of the chain, the item
//! 8 positions ahead gets the second, and so on. The memory therefore arrives while the CPU works on earlier items.
//!
//! Each cache line still costs time. A message on the general path therefore prefetches only Raft's memory, and a
//! step prefetches the state machine only if it may have something to apply.

use super::ReplicaTable;
use crate::message::ids::ShardId;
use crate::replica::Replica;
use crate::state::sink::Sink;
use floe_raft::{prefetch, prefetch_front};

/// With fewer replicas than this, they stay in the cache anyway.
const REPLICAS_MIN: usize = 256;

/// The stages of the pipeline. The value is the distance in items at which the stage runs. Each stage loads the
/// pointers that the next one follows.
#[derive(Clone, Copy)]
enum Level {
    Slot = 10,
    Pointer = 8,
    Replica = 6,
    Parts = 4,
    Leaves = 2,
}

/// Calls `fetch` with each level and the distance of the item that is due for it. Before a loop's first item, all
/// nearer items are due as well.
#[inline(always)]
fn for_each_due(is_first: bool, mut fetch: impl FnMut(Level, usize) -> Option<()>) {
    if is_first {
        for level in [Level::Slot, Level::Pointer, Level::Replica, Level::Parts, Level::Leaves] {
            for ahead in 0..level as usize {
                if fetch(level, ahead).is_none() {
                    break;
                }
            }
        }
    }
    // This is not a loop, so that each call is compiled for its own level.
    fetch(Level::Slot, Level::Slot as usize);
    fetch(Level::Pointer, Level::Pointer as usize);
    fetch(Level::Replica, Level::Replica as usize);
    fetch(Level::Parts, Level::Parts as usize);
    fetch(Level::Leaves, Level::Leaves as usize);
}

impl ReplicaTable {
    /// Prefetches for a loop over inputs. `shard_at(n)` returns the shard of the input `n` positions ahead. With
    /// `for_requests`, the key range is prefetched as well.
    #[inline]
    pub(crate) fn prefetch(
        &self,
        is_first: bool,
        for_requests: bool,
        shard_at: impl Fn(usize) -> Option<ShardId>,
    ) {
        if self.replicas.len() < REPLICAS_MIN {
            return;
        }
        for_each_due(
            is_first,
            #[inline(always)]
            |level, ahead| {
                let shard = shard_at(ahead)?;
                match level {
                    Level::Slot => self.slots.prefetch(shard),
                    _ => self.fetch(self.slot(shard)?, level),
                }
                if for_requests && matches!(level, Level::Parts) {
                    prefetch_for_command(self.get(shard)?);
                }
                Some(())
            },
        );
    }

    /// Like `prefetch`, for a loop over slots.
    #[inline]
    pub(crate) fn prefetch_slots(&self, is_first: bool, slot_at: impl Fn(usize) -> Option<usize>) {
        if self.replicas.len() >= REPLICAS_MIN {
            for_each_due(
                is_first,
                #[inline(always)]
                |level, ahead| slot_at(ahead).map(|slot| self.fetch(slot, level)),
            );
        }
    }

    /// Like `prefetch`, for the replicas at the front of the ready queue.
    pub(crate) fn prefetch_queued(&mut self, is_first: bool, sink: &dyn Sink) {
        if self.replicas.len() < REPLICAS_MIN {
            return;
        }
        for_each_due(
            is_first,
            #[inline(always)]
            |level, ahead| {
                let slot = self.queue.get(ahead)?;
                self.fetch(slot, level);
                if matches!(level, Level::Parts | Level::Leaves) {
                    let replica = &mut self[slot];
                    let will_write = replica.raft.will_write();
                    let will_apply = replica.raft.will_apply();
                    prefetch_for_step(replica, level, will_write, will_apply, sink);
                }
                Some(())
            },
        );
    }

    /// Looks up the slots for [`ReplicaTable::prefetch_receivers`]. The lookups do not depend on each other, so their
    /// cache misses overlap without a pipeline. `slots` stays empty if there is no need to prefetch.
    #[inline]
    pub(crate) fn find_receivers(&self, shards: impl Iterator<Item = ShardId>, slots: &mut Vec<usize>) {
        slots.clear();
        if self.replicas.len() >= REPLICAS_MIN {
            // A shard without a replica gets any slot, so that the positions stay aligned.
            slots.extend(shards.map(|shard| self.slot(shard).unwrap_or(0)));
            for &slot in slots.iter() {
                prefetch(&self.replicas[slot]);
            }
        }
    }

    /// Prefetches for a loop over messages whose replicas are stepped on receipt. `slots` begins with the receiver of
    /// the next message.
    pub(crate) fn prefetch_receivers(&mut self, is_first: bool, slots: &[usize], sink: &dyn Sink) {
        for_each_due(
            is_first,
            #[inline(always)]
            |level, ahead| {
                if matches!(level, Level::Slot | Level::Pointer) {
                    return None;
                }
                let slot = *slots.get(ahead)?;
                self.fetch(slot, level);
                if matches!(level, Level::Parts | Level::Leaves) {
                    let replica = &mut self[slot];
                    let will_write = !replica.leads;
                    let will_apply = replica.raft.may_apply_soon();
                    prefetch_for_step(replica, level, will_write, will_apply, sink);
                }
                Some(())
            },
        );
    }

    #[inline(always)]
    fn fetch(&self, slot: usize, level: Level) {
        match level {
            Level::Slot => {}
            Level::Pointer => {
                prefetch(&self.replicas[slot]);
                self.queue.prefetch(slot);
            }
            Level::Replica => prefetch_front(&self[slot], Replica::HOT_BYTES),
            Level::Parts => self[slot].raft.prefetch(1),
            Level::Leaves => self[slot].raft.prefetch(2),
        }
    }
}

/// Prefetches what a step needs besides Raft's memory, at the level `Parts` or `Leaves`.
#[inline(always)]
fn prefetch_for_step(
    replica: &mut Replica,
    level: Level,
    will_write: bool,
    will_apply: bool,
    sink: &dyn Sink,
) {
    let is_deepest = matches!(level, Level::Leaves);
    if will_write {
        sink.prefetch(replica.shard, if is_deepest { 2 } else { 1 });
    }
    if will_apply && is_deepest {
        if let Some(entry) = replica.raft.entry(replica.applied.index + 1) {
            prefetch(&entry.data[..]);
        }
        replica.machine.internals_mut().prefetch();
    } else if will_apply {
        prefetch(&*replica.machine);
        prefetch_for_command(replica);
    }
}

#[inline(always)]
fn prefetch_for_command(replica: &Replica) {
    if replica.proposals.is_there() {
        prefetch(&*replica.proposals);
    }
    prefetch(&replica.descriptor.range.start[..]);
    prefetch(&replica.descriptor.range.end[..]);
}
