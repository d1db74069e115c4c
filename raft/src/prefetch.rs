//! Prefetches a replica into the CPU cache.
//!
//! With thousands of groups, stepping a replica mostly means waiting for cache misses along a chain of pointers. A
//! caller that knows which replicas come next can prefetch them one pointer level at a time, while it steps the
//! earlier ones.

use crate::raft::{Raft, Role};
use crate::types::Index;

const CACHE_LINE_BYTES: usize = 64;
/// Only this much of a value is prefetched, because the CPU fetches the rest of a longer one automatically.
const BYTES_MAX: usize = 1024;
/// The maximum number of commands that one call prefetches.
const COMMANDS_MAX: Index = 8;
/// The cache level that is closest to the CPU.
const NEAREST_CACHE_LEVEL: i32 = 0;

/// Asks the CPU to load `value` into its cache, without waiting for it.
#[inline(always)]
pub fn prefetch<T: ?Sized>(value: &T) {
    let first = std::ptr::from_ref(value).cast::<u8>();
    prefetch_bytes(first, size_of_val(value), align_of_val(value));
}

/// Like [`prefetch`], for only the first `len` bytes of `value`.
#[inline(always)]
pub fn prefetch_front<T>(value: &T, len: usize) {
    prefetch_bytes(std::ptr::from_ref(value).cast(), len, align_of::<T>());
}

/// The number of iterations does not depend on the address, so the loop is unrolled if the length is a constant.
#[inline(always)]
fn prefetch_bytes(first: *const u8, len: usize, alignment: usize) {
    let len = len.min(BYTES_MAX);
    for line in 0..len.div_ceil(CACHE_LINE_BYTES) {
        branches::prefetch_read_data::<u8, NEAREST_CACHE_LEVEL>(first.wrapping_add(line * CACHE_LINE_BYTES));
    }
    // A value that starts in the middle of a cache line may reach into one more.
    if len > alignment {
        branches::prefetch_read_data::<u8, NEAREST_CACHE_LEVEL>(first.wrapping_add(len - 1));
    }
}

impl Raft {
    /// Prefetches the memory that stepping the replica will touch, `depth` pointers away from it: 1 or 2.
    #[doc(hidden)]
    #[inline]
    pub fn prefetch(&self, depth: u8) {
        match (depth, &self.role) {
            (1, role) => {
                self.log.prefetch_end();
                if let Role::Leader(leader) = role {
                    prefetch(&**leader);
                }
            }
            (_, Role::Leader(leader)) => prefetch(&leader.peers[..]),
            _ => {}
        }
    }

    /// Prefetches the data of a few entries from `first` to `last`. Returns the last index that it has covered.
    #[doc(hidden)]
    #[inline]
    pub fn prefetch_commands(&self, first: Index, last: Index) -> Index {
        let last = last.min(first + COMMANDS_MAX - 1);
        // A single entry is needed right away, so there is nothing to overlap its cache misses with.
        if first < last
            && let Ok(entries) = self.slice(first..last + 1)
        {
            for entry in entries {
                prefetch(&entry.data[..]);
            }
        }
        last
    }

    /// Whether the next `ready` has entries to apply. This check follows no pointer.
    #[doc(hidden)]
    #[inline]
    pub fn will_apply(&self) -> bool {
        self.applying < self.apply_limit()
    }

    /// Whether the log has entries that a message may let the replica apply.
    #[doc(hidden)]
    #[inline]
    pub fn may_apply_soon(&self) -> bool {
        self.applying < self.log.last_index()
    }

    /// Whether the next `ready` has entries to persist.
    #[doc(hidden)]
    #[inline]
    pub fn will_write(&self) -> bool {
        self.writes.handed_out() < self.log.last_index()
    }
}
