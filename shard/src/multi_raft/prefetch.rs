//! Brings the replicas that are stepped next into the processor's cache: see `raft/src/prefetch.rs`.
//!
//! Each cache line costs time even so. So an input gets Raft's memory only, and a turn gets the state machine only if
//! it has something to apply.

use super::MultiRaft;
use crate::group::Replica;
use crate::ids::ShardId;
use floe_raft::prefetch;

/// Fewer replicas than this stay in the cache anyway.
const REPLICAS_MIN: usize = 256;
/// Replicas that are fetched together. More would push each other out of the cache before they are stepped.
pub(super) const PREFETCHED_MAX: usize = 32;

impl MultiRaft {
    /// Says which replicas get requests next; only the first 32 count. It changes nothing but the time that those take.
    #[doc(hidden)]
    pub fn prefetch(&self, shards: impl Iterator<Item = ShardId>) {
        self.prefetch_slots(self.slots_of(shards), Replica::prefetch_range);
    }

    /// The same for inputs that only Raft looks at.
    pub(super) fn prefetch_rafts(&self, shards: impl Iterator<Item = ShardId>) {
        self.prefetch_slots(self.slots_of(shards), |_| {});
    }

    /// The same for the replicas that get the next turns.
    pub(super) fn prefetch_queued(&mut self) {
        if self.replicas.len() < REPLICAS_MIN {
            return;
        }
        let mut applying = Batch::default();
        for slot in self.queue.iter().take(PREFETCHED_MAX) {
            let replica = &self.replicas[slot];
            if replica.raft.prefetch_committed() {
                prefetch(&*replica.machine);
                replica.prefetch_range();
                applying.push(slot);
            }
        }
        applying.iter().for_each(|slot| self.replicas[slot].machine.prefetch());
    }

    fn slots_of(&self, shards: impl Iterator<Item = ShardId>) -> impl Iterator<Item = usize> {
        shards.take(PREFETCHED_MAX).filter_map(|shard| self.slots.get(&shard).copied())
    }

    fn prefetch_slots(&self, slots: impl Iterator<Item = usize>, also: impl Fn(&Replica)) {
        if self.replicas.len() < REPLICAS_MIN {
            return;
        }
        let mut batch = Batch::default();
        slots.take(PREFETCHED_MAX).for_each(|slot| batch.push(slot));
        let replicas = || batch.iter().map(|slot| &*self.replicas[slot]);
        replicas().for_each(prefetch);
        replicas().for_each(|replica| {
            replica.raft.prefetch(1);
            prefetch(&*replica.proposals);
            also(replica);
        });
        replicas().for_each(|replica| replica.raft.prefetch(2));
    }
}

impl Replica {
    fn prefetch_range(&self) {
        prefetch(&self.descriptor.range.start[..]);
        prefetch(&self.descriptor.range.end[..]);
    }
}

/// The slots of up to [`PREFETCHED_MAX`] replicas.
struct Batch {
    slots: [usize; PREFETCHED_MAX],
    len: usize,
}

impl Default for Batch {
    fn default() -> Self {
        Self { slots: [0; PREFETCHED_MAX], len: 0 }
    }
}

impl Batch {
    fn push(&mut self, slot: usize) {
        self.slots[self.len] = slot;
        self.len += 1;
    }

    fn iter(&self) -> impl Iterator<Item = usize> {
        self.slots[..self.len].iter().copied()
    }
}
