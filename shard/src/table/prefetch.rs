//! Brings the replicas that are stepped next into the processor's cache, level by level (`raft/src/prefetch.rs`).
//! Among thousands of groups a put is mostly cache misses.
//!
//! Each cache line costs time even so. So an input gets Raft's memory only, and a turn gets the state machine only if
//! it has something to apply.

use super::Table;
use crate::group::Replica;
use crate::ids::ShardId;
use floe_raft::prefetch;

/// Fewer replicas than this stay in the cache anyway.
const REPLICAS_MIN: usize = 256;
/// Replicas that are fetched together. More would push each other out of the cache before they are stepped.
pub(crate) const PREFETCHED_MAX: usize = 32;

impl Table {
    /// Prefetches the first of these replicas for an input. A request also needs the key range.
    pub(crate) fn prefetch(&self, shards: impl Iterator<Item = ShardId>, with_range: bool) {
        if self.replicas.len() < REPLICAS_MIN {
            return;
        }
        let (slots, len) = batch(shards.take(PREFETCHED_MAX).filter_map(|shard| self.slot(shard)));
        let replicas = || slots[..len].iter().map(|&slot| &self[slot]);
        replicas().for_each(prefetch);
        replicas().for_each(|replica| {
            replica.raft.prefetch(1);
            prefetch(&*replica.proposals);
            if with_range {
                prefetch_range(replica);
            }
        });
        replicas().for_each(|replica| replica.raft.prefetch(2));
    }

    /// Prefetches the replicas that get the next turns, and tells `expect` their shards.
    pub(crate) fn prefetch_queued(&mut self, expect: impl Fn(ShardId)) {
        if self.replicas.len() < REPLICAS_MIN {
            return;
        }
        let queued = self.queue.iter().take(PREFETCHED_MAX).inspect(|&slot| expect(self[slot].shard));
        let applying = queued.filter(|&slot| self[slot].raft.prefetch_committed());
        let (slots, len) = batch(applying.inspect(|&slot| {
            prefetch(&*self[slot].machine);
            prefetch_range(&self[slot]);
        }));
        slots[..len].iter().for_each(|&slot| self[slot].machine.prefetch());
    }
}

fn prefetch_range(replica: &Replica) {
    prefetch(&replica.descriptor.range.start[..]);
    prefetch(&replica.descriptor.range.end[..]);
}

/// Collects slots without an allocation, and counts them.
fn batch(slots: impl Iterator<Item = usize>) -> ([usize; PREFETCHED_MAX], usize) {
    let (mut batch, mut len) = ([0; PREFETCHED_MAX], 0);
    slots.for_each(|slot| (batch[len], len) = (slot, len + 1));
    (batch, len)
}
