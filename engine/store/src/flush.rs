//! A flush makes a shard's memtables durable in its tree, on a background thread. One ingestion writes their rows
//! together with the snapshot's head (mark, descriptor, membership, state hash), all at once. Then a small snapshot
//! file that names the tree is saved, and a record in the log names that file. A crash at any of these steps leaves
//! whole what was durable before.
//!
//! Once its tables are published, a flush marks its oldest memtable as flushed first. So a split between two marks
//! brings no old row back.
//!
//! lsm-tree has no tombstones for ranges. So a deleted range becomes a tombstone for each key that the tables hold in
//! it. These keys are found one at a time while writing, so a range may cover any number of them; it only takes longer.

use super::memtable::{Memtable, Range, Sealed};
use super::snapshot_format;
use super::stores::{Home, Stores};
use super::tree::{Rows, Tables};
use bytes::Bytes;
use floe_shard::{Dump, DumpHead, KeyRange, StoredKey, encode_dump_with};
use std::io::{self, Write};
use std::iter::Peekable;
use std::sync::Arc;

/// A flush, and the snapshot that comes of it.
pub(super) struct TreeFlush {
    pub(super) stores: Arc<Stores>,
    pub(super) home: Arc<Home>,
    /// From new to old.
    pub(super) sealed: Vec<Arc<Sealed>>,
    pub(super) head: DumpHead,
    pub(super) results: Bytes,
    /// The tree of the shard that this one was split from.
    pub(super) origin: Option<Arc<Home>>,
    /// Trees that nothing names any more.
    pub(super) retired: Vec<Arc<Home>>,
    pub(super) body: Bytes,
    /// The tree is never compacted.
    pub(super) is_frozen: bool,
}

impl TreeFlush {
    fn ingest(&self) -> Result<(), String> {
        let tree = self.home.tree_or_copy(&self.stores, self.origin.as_deref())?;
        tree.widen_to(&self.head.descriptor)?;
        let tables = tree.tables();
        let memtable = Sealed::merged(&self.sealed);
        let (descriptor, meta) =
            (&self.head.descriptor, encode_dump_with(&self.head, &self.results, &self.body));
        tree.ingest(|rows| write(&memtable, &descriptor.range, &tables, rows), Some(&meta))?;
        tree.keep_to(descriptor);
        Ok(())
    }
}

impl Dump for TreeFlush {
    fn write(mut self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
        self.ingest().map_err(io::Error::other)?;
        Sealed::set_flushed(self.sealed.iter());
        if !self.is_frozen {
            self.stores.compact(&self.home);
        }
        self.retired.drain(..).for_each(|home| self.stores.remove(home));
        out.write_all(&self.body)
    }
}

/// The snapshot's bytes for a tree.
pub(super) fn body(hash: u64, home: &Home) -> Bytes {
    Bytes::copy_from_slice(&snapshot_format::of_tree(hash, home.number()))
}

/// Writes a memtable's rows within `range`.
fn write(memtable: &Memtable, range: &KeyRange, tables: &Tables, rows: &mut Rows<'_>) -> Result<(), String> {
    let mut overlay = Overlay::new(memtable.ranges().to_vec(), tables, rows);
    let (mut result, mut bytes) = (Ok(()), Vec::new());
    memtable.visit(range, &mut |key, entry| {
        bytes.clear();
        key.write_to(|part| bytes.extend_from_slice(part));
        result = overlay.set(&bytes, entry.as_ref().map(|row| (row.version, &row.value[..])));
        result.is_ok()
    });
    result.and_then(|()| overlay.finish())
}

/// Writes rows in ascending order, and between them tombstones for what deleted ranges cover in the tables.
pub(super) struct Overlay<'a, 'tree> {
    covered: Peekable<Box<dyn Iterator<Item = Result<Bytes, String>> + 'a>>,
    has_tables: bool,
    rows: &'a mut Rows<'tree>,
}

impl<'a, 'tree> Overlay<'a, 'tree> {
    pub(super) fn new(deleted: Vec<Range>, tables: &'a Tables, rows: &'a mut Rows<'tree>) -> Self {
        let covered: Box<dyn Iterator<Item = _>> = Box::new(deleted.into_iter().flat_map(|(low, high)| {
            let (low, high) = (low.to_bytes(), high.as_ref().map(StoredKey::to_bytes));
            tables.rows(&low, high.as_deref(), false).filter_map(|row| match row {
                Ok((key, value)) => value.map(|_| Ok(key.to_bytes())),
                Err(error) => Some(Err(error)),
            })
        }));
        Self { covered: covered.peekable(), has_tables: !tables.is_empty(), rows }
    }

    /// Sets a key to a version and a value; `None` deletes it.
    pub(super) fn set(&mut self, key: &[u8], row: Option<(u64, &[u8])>) -> Result<(), String> {
        let is_later = |next: &Result<Bytes, _>| next.as_ref().is_ok_and(|next| next > key);
        while let Some(next) = self.covered.next_if(|next| !is_later(next)).transpose()? {
            if next != key {
                self.rows.delete(&next)?;
            }
        }
        match row {
            Some((version, value)) => self.rows.put(key, version, value),
            None if self.has_tables => self.rows.delete(key),
            None => Ok(()),
        }
    }

    pub(super) fn finish(mut self) -> Result<(), String> {
        self.covered.try_for_each(|key| self.rows.delete(&key?))
    }
}
