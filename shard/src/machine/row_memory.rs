//! [`RowMemory`] limits the rows that all memory stores of a node hold together.
//!
//! A memory store cannot flush, so the only way to stay within the limit is to stop growing. There are two levels:
//!
//! | rows | reaction |
//! |---|---|
//! | at `bytes_max` | Leaders on this node reject every write that does not only delete. |
//! | at `follower_bytes_max` | Followers on this node stop applying such writes. |
//!
//! The second level protects a node whose leaders have more room than it has, because they are on larger nodes or share
//! them with fewer shards. It leaves space for the writes that were in flight when the first was reached.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

/// The approximate memory that a row takes in addition to its key and value.
pub(crate) const ROW_OVERHEAD_BYTES: u64 = 128;
/// A charge is rounded to a multiple of this, because all cores share the counter and would contend for it.
const CHARGE_STEP_BYTES: u64 = 4 << 10;

/// The memory for the rows of a node's memory stores, and their current usage.
#[derive(Debug)]
pub struct RowMemory {
    used: AtomicU64,
    bytes_max: u64,
    follower_bytes_max: u64,
}

impl RowMemory {
    /// Creates the limits that the module's header describes.
    pub fn new(bytes_max: u64, follower_bytes_max: u64) -> Arc<Self> {
        Arc::new(Self { used: AtomicU64::new(0), bytes_max, follower_bytes_max })
    }

    /// How much the rows may still grow before leaders reject writes.
    pub(super) fn room(&self) -> u64 {
        self.bytes_max.saturating_sub(self.used.load(Relaxed))
    }

    /// How much the rows may still grow before followers stop.
    pub(super) fn follower_room(&self) -> u64 {
        self.follower_bytes_max.saturating_sub(self.used.load(Relaxed))
    }
}

/// One store's share of a [`RowMemory`], or nothing if the store has no limit. Dropping it releases the share.
#[derive(Default)]
pub(super) struct RowCharge {
    pub(super) memory: Option<Arc<RowMemory>>,
    bytes: u64,
}

impl RowCharge {
    pub(super) fn new(memory: Arc<RowMemory>) -> Self {
        Self { memory: Some(memory), bytes: 0 }
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn set(&mut self, bytes: u64) {
        let bytes = (bytes + CHARGE_STEP_BYTES / 2) / CHARGE_STEP_BYTES * CHARGE_STEP_BYTES;
        if bytes != self.bytes
            && let Some(memory) = &self.memory
        {
            // If the charge shrinks, the difference wraps around, and the sum wraps back.
            memory.used.fetch_add(bytes.wrapping_sub(self.bytes), Relaxed);
            self.bytes = bytes;
        }
    }
}

/// A clone of a store shares its rows, so it is charged only once it changes.
impl Clone for RowCharge {
    fn clone(&self) -> Self {
        Self { memory: self.memory.clone(), bytes: 0 }
    }
}

impl Drop for RowCharge {
    fn drop(&mut self) {
        self.set(0);
    }
}
