//! Flushes a shard's sealed memtables to its tree, on a background thread. A flush is also how the store takes a
//! Raft snapshot. It has three steps:
//!
//! 1. The rows are written to SSTables and committed to the table list, atomically with the snapshot's header (the
//!    applied position, descriptor, membership and state hash).
//! 2. The caller gets a small snapshot that refers to the tree, and saves it as a file unless it fits into the WAL.
//! 3. The caller appends a WAL record that contains the snapshot or refers to its file.
//!
//! A crash at any point leaves the previously durable state intact. After step 1 the tree is merely ahead of the
//! snapshot in the WAL, and recovery replays the Raft log from the tree's position.
//!
//! Once the SSTables are published, the memtables are marked as flushed from oldest to newest, so that a concurrent
//! split cannot resurrect old rows (see `SealedMemtable::set_flushed`).
//!
//! SSTables have no range tombstones. A deleted range is cut out of the tree's extents, and each row that the cut
//! leaves behind gets a point tombstone.

use super::memtable::{EntryRef, Memtable, Range, SealedMemtable};
use super::snapshot_format;
use super::stores::{Stores, TreeHandle};
use super::tree::{Cursor, FlushRecord, ReadOptions, RunWriter, Tables, Tree};
use crate::error::StoreError;
use bytes::Bytes;
use floe_os::environment;
use floe_raft::if_planted;
use floe_shard::{Dump, DumpHead, KeyRange, StoredKey, encode_snapshot_with};
use std::cmp::Ordering;
use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// A pending flush. Writing it as a `Dump` performs the flush and then outputs the snapshot's body.
pub(super) struct TreeFlush {
    pub(super) stores: Arc<Stores>,
    pub(super) tree_handle: Arc<TreeHandle>,
    /// The memtables to flush, newest first.
    pub(super) sealed: Vec<Arc<SealedMemtable>>,
    pub(super) head: DumpHead,
    pub(super) results: Bytes,
    /// The tree of the shard that this one was split from.
    pub(super) origin: Option<Arc<TreeHandle>>,
    /// Previous trees, which are deleted once this flush has succeeded.
    pub(super) retired: Vec<Arc<TreeHandle>>,
    pub(super) body: Bytes,
    /// Whether the tree is a backup's copy, which is never compacted.
    pub(super) is_frozen: bool,
}

impl TreeFlush {
    fn ingest(&self) -> Result<(), StoreError> {
        let started_at = environment::now();
        let tree = self.tree_handle.tree_or_copy(&self.stores, self.origin.as_deref())?;
        let memtable = SealedMemtable::combined(&self.sealed);
        let head = FlushRecord::new(&self.head, encode_snapshot_with(&self.head, &self.results, &self.body));
        let bytes = FlushWriter::flush(tree, &memtable.ranges().to_vec(), head, |writer| {
            write_memtable(&memtable, &self.head.descriptor.range, writer)
        })?;
        self.stores.flushes.fetch_add(1, Relaxed);
        tracing::debug!(
            shard = self.head.shard.0, index = self.head.mark.index,
            dir = %self.stores.path(self.tree_handle.number()), bytes,
            duration_ms = environment::since(started_at).as_millis() as u64, "flush finished"
        );
        Ok(())
    }
}

impl Dump for TreeFlush {
    fn write(mut self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
        self.ingest()
            .inspect_err(|error| {
                self.stores.record_io_error(&self.stores.path(self.tree_handle.number()), error)
            })
            .map_err(io::Error::other)?;
        debug_assert_eq!(
            self.tree_handle.tables().and_then(|tables| Some(tables.flushed.as_ref()?.index)),
            Some(self.head.mark.index),
            "SSTables are published before their memtables are released"
        );
        SealedMemtable::set_flushed(self.sealed.iter());
        if !self.is_frozen {
            self.stores.compact(&self.tree_handle);
        }
        for tree_handle in self.retired.drain(..) {
            self.stores.remove(tree_handle);
        }
        out.write_all(&self.body)
    }
}

/// Returns the body of a snapshot that refers to this tree.
pub(super) fn snapshot_body(hash: u64, tree_handle: &TreeHandle) -> Bytes {
    Bytes::copy_from_slice(&snapshot_format::encode_tree_reference(hash, tree_handle.number()))
}

/// Writes a memtable's rows within `range`.
fn write_memtable(memtable: &Memtable, range: &KeyRange, writer: &mut FlushWriter) -> Result<(), StoreError> {
    let mut result = Ok(());
    memtable.visit(range, &mut |key, row| {
        result = writer.set(key, row);
        result.is_ok()
    });
    result
}

/// Writes rows in ascending order, interleaved with tombstones for the existing rows that deleted ranges still
/// cover.
pub(super) struct FlushWriter<'a, 'tree> {
    tables: &'a Tables,
    /// The deleted ranges that have not been reached yet. `covered` iterates over the existing rows in the current
    /// one.
    deleted: std::slice::Iter<'a, Range>,
    covered: Option<Cursor<'a>>,
    rows: &'a mut RunWriter<'tree>,
}

impl FlushWriter<'_, '_> {
    /// Runs a flush that deletes these ranges from the tree and adds the rows that `write` sets. Returns the
    /// number of bytes written.
    pub(super) fn flush(
        tree: &Tree,
        deleted: &[Range],
        head: FlushRecord,
        write: impl FnOnce(&mut FlushWriter) -> Result<(), StoreError>,
    ) -> Result<u64, StoreError> {
        let write = |tables: &Tables, rows: &mut RunWriter| {
            let mut writer = FlushWriter { tables, deleted: deleted.iter(), covered: None, rows };
            write(&mut writer)?;
            writer.delete_below(None)
        };
        tree.flush(deleted, write, head)
    }

    /// Writes a row, or a tombstone if `row` is `None`. Keys must be ascending.
    pub(super) fn set(&mut self, key: &[u8], row: EntryRef) -> Result<(), StoreError> {
        self.delete_below(Some(key))?;
        match row {
            Some((version, value)) => self.rows.put(key, version, value),
            None if self.tables.runs() > 0 => self.rows.delete(key),
            // An empty tree has nothing for a tombstone to hide.
            None => Ok(()),
        }
    }

    /// Writes tombstones for the covered rows before `key`, or for all of them if it is `None`. An existing row at
    /// `key` itself is skipped, because the caller is about to replace it.
    fn delete_below(&mut self, key: Option<&[u8]>) -> Result<(), StoreError> {
        loop {
            while let Some(covered) = &mut self.covered
                && let Some(next) = covered.key()
            {
                match key.map_or(Ordering::Less, |key| next[..].cmp(key)) {
                    Ordering::Greater => return Ok(()),
                    Ordering::Equal => {}
                    Ordering::Less => {
                        let mut needs_tombstone = !covered.is_deleted();
                        if_planted!(Bug::CoveredRowsKept => needs_tombstone = false);
                        if needs_tombstone {
                            self.rows.delete(&next)?;
                        }
                    }
                }
                covered.step()?;
            }
            let Some((low, high)) = self.deleted.next() else { return Ok(()) };
            let high = high.as_ref().map(StoredKey::to_bytes);
            let options = ReadOptions { is_keys_only: true, ..ReadOptions::FORWARD };
            self.covered = Some(self.tables.rows(&low.to_bytes(), high.as_deref(), options)?);
        }
    }
}
