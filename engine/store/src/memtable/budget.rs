//! [`Budget`]: the node's write buffer.
//!
//! | used | then |
//! |---|---|
//! | a half | the node's largest memtables are flushed, on whichever cores they are |
//! | five eighths | writers are slowed, more and more |
//! | three quarters | shards that can't flush take no writes |
//! | all | no shard takes writes |

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use floe_shard::Pressure;
use parking_lot::Mutex;

/// A charge differs from its memtable's size by at most this part, and by at most so many bytes.
const LAG_PART: u64 = 32;
const LAG_BYTES_MAX: u64 = 32 << 10;

/// Each class of memtables is twice as large as the one before. Those below 8 KiB have class 0, and aren't counted.
fn class_of(bytes: u64) -> u32 {
    (bytes >> 12).max(1).ilog2()
}

/// What all memtables of a node may take together.
pub(crate) struct Budget {
    used: AtomicU64,
    max: u64,
    /// How many active memtables each class has, and the highest class that has any.
    classes: Mutex<[u32; 64]>,
    top_class: AtomicU32,
}

impl Budget {
    pub(crate) fn new(max: u64) -> Arc<Self> {
        Arc::new(Self {
            used: AtomicU64::new(0),
            max,
            classes: Mutex::new([0; 64]),
            top_class: AtomicU32::new(0),
        })
    }

    /// Bytes that all memtables take now.
    pub(crate) fn used(&self) -> u64 {
        self.used.load(Ordering::Relaxed)
    }

    /// Whether a shard is to take no more. Those that can't flush leave a quarter free, and any other an eighth.
    pub(crate) fn is_exceeded_by(
        &self,
        bytes: impl FnOnce() -> u64,
        is_stuck: impl FnOnce() -> bool,
    ) -> bool {
        self.used() >= self.max / 4 * 3 && {
            let bytes = bytes();
            bytes >= self.max / 8 * 7 || bytes > 0 && is_stuck()
        }
    }

    /// Whether a memtable is large enough to be flushed for memory's sake. The largest may be unable to flush, so ever
    /// smaller ones will do as the buffer fills.
    pub(crate) fn is_among_largest(&self, bytes: u64) -> bool {
        let sixteenths = (self.used().saturating_sub(self.max / 2) / (self.max / 16).max(1)).min(6);
        class_of(bytes) + (1 << sixteenths) >= self.top_class.load(Ordering::Relaxed)
    }

    fn reclassify(&self, from: u32, to: u32) {
        if from != to {
            let mut classes = self.classes.lock();
            classes[from as usize] -= u32::from(from > 0);
            classes[to as usize] += u32::from(to > 0);
            self.top_class
                .store(classes.iter().rposition(|count| *count > 0).unwrap_or(0) as u32, Ordering::Relaxed);
        }
    }

    /// See [`floe_shard::StateMachine::strain`].
    pub(crate) fn strain(&self) -> u8 {
        let excess = self.used().checked_sub(self.max / 8 * 5);
        excess.map_or(0, |excess| (excess / (self.max / 8 * 3 / 256).max(1)).min(255) as u8)
    }

    /// How short of memory the node is.
    pub(crate) fn pressure(&self) -> Pressure {
        match self.used() {
            used if used >= self.max => Pressure::Full,
            used if used > self.max / 2 => Pressure::Tight,
            _ => Pressure::None,
        }
    }
}

/// A memtable's share of the budget, given back when it is dropped.
pub(crate) struct Charge {
    budget: Arc<Budget>,
    bytes: u64,
    class: u32,
}

impl Charge {
    pub(crate) fn new(budget: &Arc<Budget>) -> Self {
        Self { budget: budget.clone(), bytes: 0, class: 0 }
    }

    /// [`Charge::set`], unless the difference is small. All cores share the budget, so not every row should change it.
    #[inline]
    pub(crate) fn follow(&mut self, bytes: u64) {
        if bytes.abs_diff(self.bytes) > (bytes / LAG_PART).min(LAG_BYTES_MAX) {
            self.set(bytes);
        }
    }

    pub(crate) fn set(&mut self, bytes: u64) {
        // If the charge shrinks, the difference wraps around, and the sum wraps back.
        self.budget.used.fetch_add(bytes.wrapping_sub(self.bytes), Ordering::Relaxed);
        self.budget.reclassify(self.class, class_of(bytes));
        (self.bytes, self.class) = (bytes, class_of(bytes));
    }

    /// Its memtable is being flushed, and is no candidate any more.
    pub(super) fn seal(&mut self) {
        self.budget.reclassify(std::mem::take(&mut self.class), 0);
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.set(0);
    }
}
