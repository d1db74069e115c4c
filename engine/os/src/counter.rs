//! [`Counter`]: a count that many threads add to on a hot path.
//!
//! An atomic increment would cost a get from memory several percent, and far more if its cache line were shared. Each
//! thread therefore owns one cell of every counter, which it updates with a plain load and store.

use parking_lot::Mutex;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

/// Threads beyond this number share one more cell, and increment it atomically.
const OWNED_CELLS: usize = 128;

/// A bit for each cell that a live thread owns.
static OWNED: Mutex<u128> = Mutex::new(0);

/// The position of a thread's cell, which is `OWNED_CELLS` for the shared one.
struct CellOwner(usize);

impl CellOwner {
    fn new() -> Self {
        let mut owned = OWNED.lock();
        let cell = owned.trailing_ones();
        *owned |= 1_u128.checked_shl(cell).unwrap_or(0);
        Self(cell as usize)
    }
}

impl Drop for CellOwner {
    fn drop(&mut self) {
        *OWNED.lock() &= !1_u128.checked_shl(self.0 as u32).unwrap_or(0);
    }
}

#[repr(align(64))]
#[derive(Default)]
struct Cell(AtomicU64);

/// A counter that is cheap to add to, and slow to read.
pub struct Counter(Box<[Cell]>);

impl Default for Counter {
    fn default() -> Self {
        Self((0..=OWNED_CELLS).map(|_| Cell::default()).collect())
    }
}

impl Counter {
    #[inline]
    pub fn add(&self, count: u64) {
        thread_local! {
            static OWNER: CellOwner = CellOwner::new();
        }
        // A thread that is exiting may already have given its cell back.
        let position = OWNER.try_with(|owner| owner.0).unwrap_or(OWNED_CELLS);
        let cell = &self.0[position].0;
        if position < OWNED_CELLS {
            cell.store(cell.load(Relaxed) + count, Relaxed);
        } else {
            cell.fetch_add(count, Relaxed);
        }
    }

    pub fn sum(&self) -> u64 {
        self.0.iter().map(|cell| cell.0.load(Relaxed)).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Barrier;

    #[test]
    fn no_count_is_lost_with_more_threads_than_cells() {
        const THREADS: usize = OWNED_CELLS + 20;
        let counter = Counter::default();
        // The threads of the second pass take over the cells of the first.
        for _ in 0..2 {
            let all_have_cells = Barrier::new(THREADS);
            std::thread::scope(|scope| {
                for _ in 0..THREADS {
                    scope.spawn(|| {
                        counter.add(0);
                        all_have_cells.wait();
                        for _ in 0..10_000 {
                            counter.add(1);
                        }
                    });
                }
            });
        }
        assert_eq!(counter.sum(), 2 * THREADS as u64 * 10_000);
    }
}
