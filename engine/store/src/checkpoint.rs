//! A *checkpoint* saves a small memtable inside the shard's snapshot and keeps it in memory.
//!
//! Like a flush, it allows the WAL to be truncated, but it creates no SSTable. It therefore takes fewer syncs and
//! leaves nothing to compact. A shard takes a checkpoint when the only reason to flush would be that it pins the WAL.
//!
//! Each checkpoint rewrites the whole memtable, so a larger memtable qualifies only if most writes are overwrites.
//!
//! ```text
//!  0  magic "FLOELSM3"
//!  8  state hash u64
//! 16  index of the state u64
//! 24  number of the tree below the rows u64; 0 = there is none
//! 32  index of that tree's last flush u64
//! 40  the shard's range as a row: its start as the key, its end as the value
//!     rows as in `snapshot_format`; version 0 = the key is deleted
//! ```
//!
//! The rows are all changes since the tree's last flush, so each checkpoint supersedes the previous one. Startup
//! loads them as the memtable on top of the tree, unless a later flush has made the tree at least as recent.

use super::error::StoreError;
use super::memtable::{Entry, EntryRef, Memtable, value};
use super::snapshot_format::{split_row, write_row};
use bytes::Bytes;
use floe_os::environment;
use floe_raft::Index;
use floe_shard::kinds::CHECKPOINT_MAGIC;
use floe_shard::{Dump, KeyRange, StoredKey};
use std::io::{self, Write};

/// A memtable up to this size is not worth an SSTable.
const SMALL_BYTES: u64 = 128 << 10;
/// A larger memtable is always flushed, because startup reads a checkpoint into memory in one piece.
const MEMTABLE_BYTES_MAX: u64 = 4 << 20;
/// The version that marks a tombstone. No command has this index.
pub(super) const DELETED: u64 = 0;

/// Whether a memtable of this size should be checkpointed instead of flushed. `applied_bytes` is the size of the
/// commands since the last checkpoint or flush, so checkpoints never write much more than half as much as the WAL.
pub(super) fn suits_checkpoint(memtable_bytes: u64, applied_bytes: u64) -> bool {
    memtable_bytes <= (applied_bytes / 2).clamp(environment::limit(SMALL_BYTES), MEMTABLE_BYTES_MAX)
}

/// A checkpoint that is about to be written.
pub(super) struct Checkpoint {
    pub(super) hash: u64,
    pub(super) index: Index,
    pub(super) range: KeyRange,
    /// The number of the shard's tree, and the index of its last flush.
    pub(super) tree: Option<(u64, Index)>,
    /// If there is a tree, the memtable has no deleted ranges, because the format cannot store them.
    pub(super) memtable: Memtable,
}

impl Dump for Checkpoint {
    fn write(self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
        let (tree, tree_index) = self.tree.unwrap_or_default();
        out.write_all(CHECKPOINT_MAGIC)?;
        out.write_all([self.hash, self.index, tree, tree_index].map(u64::to_le_bytes).as_flattened())?;
        let KeyRange { start, end } = &self.range;
        write_row(out, start, 0, end)?;
        let mut written = Ok(());
        self.memtable.visit(&self.range, &mut |key, entry| {
            written = write_entry(out, key, entry);
            written.is_ok()
        });
        written
    }
}

/// Writes a memtable's row.
pub(super) fn write_entry(out: &mut dyn Write, key: &[u8], row: EntryRef) -> io::Result<()> {
    let (version, value) = row.unwrap_or((DELETED, &[]));
    write_row(out, key, version, value)
}

/// A decoded checkpoint.
pub(super) struct DecodedCheckpoint {
    pub(super) hash: u64,
    pub(super) index: Index,
    pub(super) range: KeyRange,
    /// The number of the underlying tree, and the log index up to which it must have been flushed.
    pub(super) tree: Option<(u64, Index)>,
    pub(super) rows: Vec<(StoredKey, Entry)>,
}

impl DecodedCheckpoint {
    /// Reads the bytes after [`CHECKPOINT_MAGIC`].
    pub(super) fn read(bytes: &[u8]) -> Result<Self, StoreError> {
        let truncated = || StoreError::corruption("a checkpoint of the durable store is truncated");
        let (header, mut rest) = bytes.split_first_chunk::<32>().ok_or_else(truncated)?;
        let [hash, index, tree, tree_index] =
            [0, 1, 2, 3].map(|word: usize| u64::from_le_bytes(header.as_chunks::<8>().0[word]));
        let (start, _, end) = split_row(&mut rest)?.ok_or_else(truncated)?;
        let range = KeyRange { start: Bytes::copy_from_slice(start), end: Bytes::copy_from_slice(end) };
        let mut rows = Vec::new();
        while !rest.is_empty() {
            let (key, version, bytes) = split_row(&mut rest)?.ok_or_else(truncated)?;
            let entry = if version == DELETED { None } else { value(version, bytes) };
            rows.push((StoredKey::new(key), entry));
        }
        Ok(Self { hash, index, range, tree: (tree > 0).then_some((tree, tree_index)), rows })
    }
}
