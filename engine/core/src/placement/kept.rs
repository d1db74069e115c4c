//! [`KeptBoundaries`] is the set of shard boundaries that operators have requested. Shards never merge
//! automatically across them.
//!
//! ```text
//! "kept/" CRC-64 of the key, big-endian      an empty row of the meta shard
//! ```
//!
//! Only a checksum of each key is stored. A collision is harmless, because it merely keeps one boundary too many.

use floe_os::environment::len_limit;
use std::collections::BTreeSet;

use bytes::Bytes;
use floe_shard::WriteBatch;

use floe_os::sys::crc64;

pub(crate) const KEPT_PREFIX: &[u8] = b"kept/";
/// The maximum number of rows in one write.
const ROWS_MAX: usize = 4096;

#[derive(Default)]
pub(super) struct KeptBoundaries {
    checksums: BTreeSet<u64>,
    unstored: BTreeSet<u64>,
    /// Kept boundaries that were removed by a merge that was already in progress. They have to be created again.
    pub lost: BTreeSet<Bytes>,
}

impl KeptBoundaries {
    pub fn load(&mut self, row_key: &[u8]) {
        self.checksums.extend(row_key.last_chunk().copied().map(u64::from_be_bytes));
    }

    pub fn has(&self, key: &[u8]) -> bool {
        self.checksums.contains(&crc64(key))
    }

    pub fn set(&mut self, key: &[u8], is_kept: bool) {
        let checksum = crc64(key);
        let has_changed =
            if is_kept { self.checksums.insert(checksum) } else { self.checksums.remove(&checksum) };
        if has_changed {
            self.unstored.insert(checksum);
        }
    }

    /// Whether all changes have been appended to the Raft log.
    pub fn is_stored(&self) -> bool {
        self.unstored.is_empty()
    }

    /// Passes the outdated rows to `write`, which returns whether it has appended them to the Raft log.
    pub fn store(&mut self, write: impl FnOnce(&WriteBatch) -> bool) {
        let mut batch = WriteBatch::new();
        for checksum in self.unstored.iter().take(len_limit(ROWS_MAX)) {
            let key = [KEPT_PREFIX, &checksum.to_be_bytes()].concat();
            if self.checksums.contains(checksum) {
                batch.put(key, "");
            } else {
                batch.delete(key);
            }
        }
        if !batch.is_empty() && write(&batch) {
            for _ in 0..self.unstored.len().min(len_limit(ROWS_MAX)) {
                self.unstored.pop_first();
            }
        }
    }
}
