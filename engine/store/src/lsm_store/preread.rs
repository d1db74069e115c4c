//! Checks that the rows a command depends on are readable before a shard's only voter proposes it, because such a
//! replica has nobody to repair it (`shard/src/replica/preread.rs`).

use bytes::Bytes;
use floe_shard::{Job, JobDone, StoreInternals, View};

use super::LsmStore;

/// The core looks up this many rows itself, at a few microseconds each. A job reads larger batches.
const INLINE_ROWS_MAX: usize = 64;

impl LsmStore {
    /// Returns a job that reads the rows of those keys that the core can't read without blocking, if there are any.
    pub(super) fn preread_job(&self, keys: &mut dyn Iterator<Item = &[u8]>) -> Option<Job> {
        self.published_tables()?;
        // The version of a long row is in the index, so finding that would not show that its value can be read.
        let unverified =
            keys.enumerate().filter(|(at, key)| *at >= INLINE_ROWS_MAX || self.row_now(key).is_none());
        let keys = Vec::from_iter(unverified.map(|(_, key)| Bytes::copy_from_slice(key)));
        if keys.is_empty() {
            return None;
        }
        let view = self.current_view();
        Some(Box::new(move || {
            for key in keys {
                view.get(&key)?;
            }
            Ok(JobDone::Done)
        }))
    }
}
