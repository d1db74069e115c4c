//! Checks that the rows a command depends on are readable before a shard's only voter proposes it, because such a
//! replica has nobody to repair it (`shard/src/group/preread.rs`).

use bytes::Bytes;
use floe_shard::command::as_plain;
use floe_shard::{Batch, Job, JobDone, StateMachine, View, with_batch};

use super::LsmStore;

/// The core looks up this many rows itself, at a few microseconds each. A job reads larger batches.
const INLINE_ROWS_MAX: usize = 64;

impl LsmStore {
    pub(super) fn preread_job(&self, payload: &[u8]) -> Option<Job> {
        if as_plain(payload).is_some() || self.published_tables().is_none() {
            return None;
        }
        let keys = with_batch(payload, |batch| self.unverified_keys(batch)).ok()?;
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

    /// The keys that the batch reads, without those that were just read successfully.
    fn unverified_keys(&self, batch: &Batch<'_>) -> Vec<Bytes> {
        let keys = batch.keys_read().enumerate();
        keys.filter(|(at, key)| *at >= INLINE_ROWS_MAX || self.version_now(key).is_none())
            .map(|(_, key)| Bytes::copy_from_slice(key))
            .collect()
    }
}
