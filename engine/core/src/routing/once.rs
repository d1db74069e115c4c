//! The caller's side of exactly-once writes.
//!
//! Each command carries a *stamp* with the id of a client session and the write's sequence number in it. Before a
//! shard executes the command, it looks the stamp up in its session table, and answers a duplicate with the stored
//! result. The stamp also contains the lowest number that is still in flight, so that the shard can discard the
//! results below it.

use floe_shard::Stamp;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The maximum number of writes that a client session may have in flight.
const IN_FLIGHT_MAX: usize = 1024;

/// A client session, which numbers the exactly-once writes of one client and its clones.
#[derive(Debug)]
pub struct ClientSession {
    id: u128,
    numbers: Mutex<SequenceNumbers>,
}

#[derive(Debug, Default)]
struct SequenceNumbers {
    last: u64,
    open: BTreeSet<u64>,
}

/// A write in flight. Shards keep its result at least until this is dropped, within their limits on sessions.
#[derive(Debug)]
pub struct OpenWrite {
    handle: Arc<ClientSession>,
    pub(crate) stamp: Stamp,
}

impl SequenceNumbers {
    fn open_above(&mut self, handle: u128, floor: u64) -> Stamp {
        self.last = self.last.max(floor).saturating_add(1);
        self.open.insert(self.last);
        debug_assert!(
            self.open.len() <= IN_FLIGHT_MAX,
            "the session has {} writes in flight",
            self.open.len()
        );
        Stamp { handle, number: self.last, lowest_open: self.open.first().copied().unwrap_or(self.last) }
    }
}

impl ClientSession {
    /// Creates a client session. `id` must be random.
    pub fn new(id: u128) -> Arc<Self> {
        Arc::new(Self { id, numbers: Mutex::default() })
    }

    /// Assigns the next number, which is also above the caller's wall-clock time. Returns `None` if too many writes
    /// are in flight.
    pub fn open(self: &Arc<Self>, clock_ns: u64) -> Option<OpenWrite> {
        let mut numbers = self.numbers.lock();
        if numbers.open.len() >= IN_FLIGHT_MAX {
            return None;
        }
        let stamp = numbers.open_above(self.id, clock_ns);
        Some(OpenWrite { handle: self.clone(), stamp })
    }
}

impl OpenWrite {
    /// Gives the write a new number above `horizon`. This is safe only if no copy with the old number has been
    /// executed or is still in flight.
    pub(super) fn renumber_above(&mut self, horizon: u64) {
        let mut numbers = self.handle.numbers.lock();
        numbers.open.remove(&self.stamp.number);
        self.stamp = numbers.open_above(self.handle.id, horizon);
    }
}

impl Drop for OpenWrite {
    fn drop(&mut self) {
        self.handle.numbers.lock().open.remove(&self.stamp.number);
    }
}
