//! [`LargeReads`] limits the memory of the reads that run on thread pools.
//!
//! Small reads need many threads to keep a disk busy. But the size of a row is known only once its read is in progress,
//! and 64 threads that each find 8 MiB would exhaust a small node. So the store calls [`hold`] before it allocates
//! memory for rows, and a read that grows beyond a threshold waits there for one of a few *places*:
//!
//! | the read holds | it needs |
//! |---|---|
//! | up to 128 KiB | nothing |
//! | up to 4 MiB, as for a full page | a place of the first tier |
//! | more, as for the largest value | also a place of the second tier |
//!
//! The read keeps its places until its result has been passed on. Every read takes the tiers in the same order, and one
//! that has both never waits, so there is no deadlock.

use parking_lot::{Condvar, Mutex};
use std::cell::RefCell;
use std::sync::Arc;

/// A read that holds more than this needs a place of the corresponding tier.
const TIER_FROM_BYTES: [usize; 2] = [128 << 10, 4 << 20];
/// The memory of one place in each tier. The largest value is read, decompressed and copied.
const PLACE_BYTES: [usize; 2] = [4 << 20, 24 << 20];
const PLACES_MIN: [usize; 2] = [2, 1];

thread_local! {
    /// The read that this thread is running, if it is limited.
    static CURRENT: RefCell<Option<ReadPlaces>> = const { RefCell::new(None) };
}

/// The places for the large reads of one core's shards. There is no limit until [`LargeReads::limit`] sets one.
#[derive(Default)]
pub struct LargeReads {
    tiers: Mutex<[Tier; 2]>,
    freed: [Condvar; 2],
}

#[derive(Default)]
struct Tier {
    taken: usize,
    places: Option<usize>,
}

/// The places that one read has taken. Dropping it frees them.
pub struct ReadPlaces {
    reads: Arc<LargeReads>,
    bytes: usize,
    tiers: usize,
}

impl LargeReads {
    /// Divides this much memory equally between the tiers.
    pub fn limit(&self, bytes: usize) {
        for (at, tier) in self.tiers.lock().iter_mut().enumerate() {
            tier.places = Some((bytes / 2 / PLACE_BYTES[at]).max(PLACES_MIN[at]));
        }
    }

    /// Runs a read on this thread. The caller must keep the places for as long as it has the result.
    pub fn run<T>(self: &Arc<Self>, read: impl FnOnce() -> T) -> (T, ReadPlaces) {
        CURRENT.set(Some(ReadPlaces { reads: Arc::clone(self), bytes: 0, tiers: 0 }));
        let result = read();
        (result, CURRENT.take().expect("reads are not nested"))
    }
}

/// Declares that this thread's read is about to hold `bytes` more, and waits for a place if it needs one. Outside
/// [`LargeReads::run`] it does nothing. The caller must hold no lock that another read may need.
#[inline]
pub fn hold(bytes: usize) {
    // The application may read while its thread exits, when the variable is gone.
    _ = CURRENT.try_with(|current| {
        if let Some(places) = &mut *current.borrow_mut() {
            places.grow(bytes);
        }
    });
}

impl ReadPlaces {
    fn grow(&mut self, bytes: usize) {
        self.bytes += bytes;
        while TIER_FROM_BYTES.get(self.tiers).is_some_and(|&from| self.bytes > from) {
            let at = self.tiers;
            let mut tiers = self.reads.tiers.lock();
            while tiers[at].places.is_some_and(|places| tiers[at].taken >= places) {
                self.reads.freed[at].wait(&mut tiers);
            }
            tiers[at].taken += 1;
            self.tiers += 1;
        }
    }
}

impl Drop for ReadPlaces {
    fn drop(&mut self) {
        for at in 0..self.tiers {
            self.reads.tiers.lock()[at].taken -= 1;
            self.reads.freed[at].notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::AtomicUsize;
    use std::sync::atomic::Ordering::SeqCst;

    /// Returns the most threads that held `bytes` at the same time, of 16 that each do so repeatedly.
    fn most_at_once(reads: &Arc<LargeReads>, bytes: usize) -> usize {
        let holding = AtomicUsize::new(0);
        let most = AtomicUsize::new(0);
        std::thread::scope(|scope| {
            for _ in 0..16 {
                scope.spawn(|| {
                    for _ in 0..20 {
                        let ((), _places) = reads.run(|| hold(bytes));
                        most.fetch_max(holding.fetch_add(1, SeqCst) + 1, SeqCst);
                        std::thread::yield_now();
                        holding.fetch_sub(1, SeqCst);
                    }
                });
            }
        });
        most.into_inner()
    }

    #[test]
    fn large_reads_take_turns_and_small_ones_do_not_wait_for_them() {
        let reads = Arc::new(LargeReads::default());
        reads.limit(24 << 20);
        assert!(most_at_once(&reads, 1 << 20) <= 3);
        assert_eq!(most_at_once(&reads, 8 << 20), 1);

        let _all_places = [8 << 20, 1 << 20, 1 << 20].map(|bytes| reads.run(|| hold(bytes)));
        assert!(most_at_once(&reads, 128 << 10) >= 1);
    }
}
