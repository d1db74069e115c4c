//! [`KeptBoundaries`]: the boundaries that operators have asked for. No shards merge across them by themselves.
//!
//! ```text
//! "kept/" CRC-64 of the key, big-endian      an empty row of the meta shard
//! ```
//!
//! Two keys with one checksum only keep a boundary too many.

use std::collections::BTreeSet;

use bytes::Bytes;
use floe_shard::WriteBatch;

use floe_os::sys::crc64;

pub(crate) const KEPT_PREFIX: &[u8] = b"kept/";
/// Rows in one write.
const ROWS_MAX: usize = 4096;

#[derive(Default)]
pub(super) struct KeptBoundaries {
    all: BTreeSet<u64>,
    unstored: BTreeSet<u64>,
    /// Those that a merge has removed all the same, since it was under way. They are to be made again.
    pub lost: BTreeSet<Bytes>,
}

impl KeptBoundaries {
    pub fn load(&mut self, row_key: &[u8]) {
        self.all.extend(row_key.last_chunk().copied().map(u64::from_be_bytes));
    }

    pub fn has(&self, key: &[u8]) -> bool {
        self.all.contains(&crc64(key))
    }

    pub fn set(&mut self, key: &[u8], is_kept: bool) {
        let sum = crc64(key);
        if if is_kept { self.all.insert(sum) } else { self.all.remove(&sum) } {
            self.unstored.insert(sum);
        }
    }

    /// Whether all rows have entered the log.
    pub fn is_stored(&self) -> bool {
        self.unstored.is_empty()
    }

    /// Hands rows that are out of date to `write`, which says whether they have entered the log.
    pub fn store(&mut self, write: impl FnOnce(&WriteBatch) -> bool) {
        let mut batch = WriteBatch::new();
        for sum in self.unstored.iter().take(ROWS_MAX) {
            let key = [KEPT_PREFIX, &sum.to_be_bytes()].concat();
            _ = if self.all.contains(sum) { batch.put(key, "") } else { batch.delete(key) };
        }
        if !batch.is_empty() && write(&batch) {
            self.unstored.extract_if(.., |_| true).take(ROWS_MAX).for_each(drop);
        }
    }
}
