//! [`WriteBuffer`]: the node's write buffer, which is the memory limit that the memtables of all shards share.
//!
//! Each memtable holds a `BufferCharge` against the buffer. The node reacts in stages as the buffer fills:
//!
//! | share in use | reaction |
//! |---|---|
//! | 1/2 | The node's largest memtables are flushed, whichever cores they are on. |
//! | 5/8 | Writers are throttled, increasingly as usage rises. |
//! | 3/4 | Shards that cannot flush reject writes, which leaves the rest to the healthy shards. |
//! | all | All shards reject writes. |
//! | 9/8 | All replicas stop applying entries, until flushes have made room. |
//!
//! Rejecting writes is not enough, because a small entry can have a large result, and many may be committed already. A
//! follower that catches up and a replay have nothing to reject at all. The last eighth lets the writes that were in
//! flight finish, so that a shard whose flushes are failing does not stop the reads of the others.
//!
//! To find the largest memtables without a node-wide sorted list, the buffer counts memtables by size class. A core
//! then only compares its own memtables with the highest class in use.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use floe_os::environment;
use floe_shard::Pressure;
use parking_lot::Mutex;

/// A charge may differ from its memtable's size by at most `1 / LAG_PART`, and by at most `LAG_BYTES_MAX`.
const LAG_DIVISOR: u64 = 32;
const LAG_BYTES_MAX: u64 = 32 << 10;
/// A smaller memtable frees too little to be flushed in place of a checkpoint.
const EARLY_FLUSH_BYTES_MIN: u64 = 8 << 10;

/// Returns a memtable's size class. Each class is twice as large as the previous one. Memtables below 8 KiB are in
/// class 0 and are not counted.
fn class_of(bytes: u64) -> u32 {
    (bytes >> 12).max(1).ilog2()
}

/// The memory limit for all memtables of a node, and their current usage.
pub(crate) struct WriteBuffer {
    used: AtomicU64,
    max: u64,
    /// The number of active memtables in each size class. `top_class` caches the highest class that has any.
    classes: Mutex<[u32; 64]>,
    top_class: AtomicU32,
}

impl WriteBuffer {
    pub(crate) fn new(max: u64) -> Arc<Self> {
        Arc::new(Self {
            used: AtomicU64::new(0),
            max,
            classes: Mutex::new([0; 64]),
            top_class: AtomicU32::new(0),
        })
    }

    /// Returns the bytes that all memtables currently use.
    pub(crate) fn used(&self) -> u64 {
        self.used.load(Ordering::Relaxed)
    }

    /// Whether committed entries have to wait before they are applied.
    pub(crate) fn is_overfull(&self) -> bool {
        self.used() >= self.max.saturating_add(self.max / 8)
    }

    /// Whether a shard with `bytes` of unflushed data must reject writes. A shard that cannot flush has to leave a
    /// quarter of the buffer free, and no single shard may use more than seven eighths.
    pub(crate) fn is_exceeded_by(
        &self,
        bytes: impl FnOnce() -> u64,
        is_flush_stalled: impl FnOnce() -> bool,
    ) -> bool {
        if self.used() < self.max / 4 * 3 {
            return false;
        }
        let bytes = bytes();
        bytes >= self.max / 8 * 7 || bytes > 0 && is_flush_stalled()
    }

    /// Whether a memtable is large enough to be flushed in order to free memory. The largest memtables may be
    /// unable to flush, so progressively smaller ones qualify as the buffer fills.
    pub(crate) fn is_among_largest(&self, bytes: u64) -> bool {
        // At half full, the top two classes qualify. The allowed distance from the top class doubles with each
        // further sixteenth of the buffer.
        let sixteenths = (self.used().saturating_sub(self.max / 2) / (self.max / 16).max(1)).min(6);
        class_of(bytes) + (1 << sixteenths) >= self.top_class.load(Ordering::Relaxed)
    }

    /// Whether memory is short, and a memtable of this size is among the first to be flushed.
    pub(crate) fn is_next_to_flush(&self, bytes: u64) -> bool {
        self.pressure() != Pressure::None
            && bytes >= environment::limit(EARLY_FLUSH_BYTES_MIN)
            && class_of(bytes) + 1 >= self.top_class.load(Ordering::Relaxed)
    }

    fn reclassify(&self, from: u32, to: u32) {
        if from != to {
            let mut classes = self.classes.lock();
            classes[from as usize] -= u32::from(from > 0);
            classes[to as usize] += u32::from(to > 0);
            let top_class = classes.iter().rposition(|count| *count > 0).unwrap_or(0);
            self.top_class.store(top_class as u32, Ordering::Relaxed);
        }
    }

    /// Returns the write pressure, which rises from 0 at five eighths of the buffer to 255 when it is full. See
    /// [`floe_shard::StoreInternals::write_pressure`].
    pub(crate) fn write_pressure(&self) -> u8 {
        let excess = self.used().checked_sub(self.max / 8 * 5);
        excess.map_or(0, |excess| (excess / (self.max / 8 * 3 / 256).max(1)).min(255) as u8)
    }

    /// Returns how short of memtable memory the node is.
    pub(crate) fn pressure(&self) -> Pressure {
        match self.used() {
            used if used >= self.max => Pressure::Full,
            used if used > self.max / 2 => Pressure::Tight,
            _ => Pressure::None,
        }
    }
}

/// A memtable's share of the write buffer. Dropping it releases the share.
pub(crate) struct BufferCharge {
    write_buffer: Arc<WriteBuffer>,
    bytes: u64,
    class: u32,
}

impl BufferCharge {
    pub(crate) fn new(write_buffer: &Arc<WriteBuffer>) -> Self {
        Self { write_buffer: write_buffer.clone(), bytes: 0, class: 0 }
    }

    /// Calls [`BufferCharge::set`] unless the change is small. All cores share the buffer's counter, so updating it for
    /// every row would cause contention.
    #[inline]
    pub(crate) fn set_lazily(&mut self, bytes: u64) {
        if bytes.abs_diff(self.bytes) > (bytes / LAG_DIVISOR).min(LAG_BYTES_MAX) {
            self.set(bytes);
        }
    }

    pub(crate) fn set(&mut self, bytes: u64) {
        // If the charge shrinks, the difference wraps around, and the sum wraps back.
        let used = self.write_buffer.used.fetch_add(bytes.wrapping_sub(self.bytes), Ordering::Relaxed);
        debug_assert!(
            used >= self.bytes,
            "one charge has {} bytes, but all together have {used}",
            self.bytes
        );
        self.write_buffer.reclassify(self.class, class_of(bytes));
        self.bytes = bytes;
        self.class = class_of(bytes);
    }

    /// Removes the memtable from the size classes, because it is already being flushed. Its bytes remain charged.
    pub(super) fn seal(&mut self) {
        self.write_buffer.reclassify(std::mem::take(&mut self.class), 0);
    }
}

impl Drop for BufferCharge {
    fn drop(&mut self) {
        self.set(0);
    }
}
