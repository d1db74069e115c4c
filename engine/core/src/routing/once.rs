//! The caller's side of exactly-once writes. A stamp in each command names a client session and the write's number in
//! it. The shard looks the stamp up in its session table before it executes the command.

use floe_shard::Stamp;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Writes that a client session may have under way.
const OPEN_MAX: usize = 1024;

/// A client session: numbers the exactly-once writes of one client and its clones.
#[derive(Debug)]
pub struct Handle {
    id: u128,
    numbers: Mutex<Numbers>,
}

#[derive(Debug, Default)]
struct Numbers {
    last: u64,
    open: BTreeSet<u64>,
}

/// A write that is under way. Shards keep its result until this is dropped.
#[derive(Debug)]
pub struct OpenWrite {
    handle: Arc<Handle>,
    pub(crate) stamp: Stamp,
}

impl Numbers {
    fn open_above(&mut self, handle: u128, floor: u64) -> Stamp {
        self.last = self.last.max(floor).saturating_add(1);
        self.open.insert(self.last);
        Stamp { handle, number: self.last, lowest_open: self.open.first().copied().unwrap_or(self.last) }
    }
}

impl Handle {
    /// A client session with a random id.
    pub fn new(id: u128) -> Arc<Self> {
        Arc::new(Self { id, numbers: Mutex::default() })
    }

    /// Numbers a write, by the caller's wall clock; `None` if too many are under way.
    pub fn open(self: &Arc<Self>, clock_ns: u64) -> Option<OpenWrite> {
        let mut numbers = self.numbers.lock();
        (numbers.open.len() < OPEN_MAX)
            .then(|| OpenWrite { handle: self.clone(), stamp: numbers.open_above(self.id, clock_ns) })
    }
}

impl OpenWrite {
    /// Gives the write a new number. No copy under the old one may have been executed, or be under way.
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
