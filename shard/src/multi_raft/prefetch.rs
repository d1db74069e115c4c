//! Brings the replicas that a batch of inputs is for into the processor's cache: see `raft/src/prefetch.rs`.

use super::MultiRaft;
use crate::group::Replica;
use crate::ids::ShardId;
use floe_raft::Part;

/// Fewer replicas than this stay in the cache anyway.
const REPLICAS_MIN: usize = 256;
/// Replicas that are read together. More would push each other out of the cache before they are stepped.
pub(super) const PREFETCHED_MAX: usize = 64;

impl MultiRaft {
    /// Says which replicas get inputs next; only the first 64 count. It changes nothing but the time that those take.
    #[doc(hidden)]
    pub fn prefetch(&mut self, shards: impl Iterator<Item = ShardId>) {
        if self.replicas.len() >= REPLICAS_MIN {
            let slots =
                Vec::from_iter(shards.take(PREFETCHED_MAX).filter_map(|id| self.slots.get(&id).copied()));
            self.prefetch_slots(&slots);
        }
    }

    /// [`MultiRaft::prefetch`] for the replicas that get the next turns.
    pub(super) fn prefetch_queued(&mut self) {
        if self.replicas.len() >= REPLICAS_MIN {
            self.prefetch_slots(&Vec::from_iter(self.queue.iter().take(PREFETCHED_MAX)));
        }
    }

    fn prefetch_slots(&mut self, slots: &[usize]) {
        for depth in 0..4 {
            std::hint::black_box(
                slots.iter().fold(0, |all, &slot| all ^ self.replicas[slot].prefetch(depth)),
            );
        }
    }
}

impl Replica {
    #[inline]
    fn prefetch(&mut self, depth: u8) -> u64 {
        let own = match depth {
            0 => {
                let counts = self.dumping.undumped_bytes ^ self.log_bytes_counted ^ self.routes.len();
                let marks = self.applied.index ^ self.base.flushed.index ^ self.descriptor.epoch.range;
                counts as u64 ^ marks ^ self.routes_since ^ u64::from(self.takes_part())
            }
            1 => {
                let work = &self.work;
                let waiting =
                    work.proposals.len() ^ work.held.len() ^ work.own_records.len() ^ work.turn_bytes;
                let flags = work.is_there() && work.is_empty() ^ self.has_business();
                waiting as u64 ^ u64::from(flags) ^ self.machine.prefetch(0)
            }
            2 => self.work.proposals.oldest_index() ^ self.machine.prefetch(1),
            _ => 0,
        };
        own ^ self.raft.prefetch(depth)
    }
}
