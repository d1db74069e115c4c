//! A flush makes a shard's memtables durable in its tree, on a background thread. One ingestion writes their rows
//! together with the snapshot's head (mark, descriptor, membership, state hash), all at once. Then a small snapshot
//! file that names the tree is saved, and a record in the log names that file. A crash at any of these steps leaves
//! whole what was durable before.
//!
//! Once its tables are published, a flush marks its oldest memtable as flushed first. So a split between two marks
//! brings no old row back.
//!
//! A deleted range is cut out of the tables. Where the tree leaves some of its rows, each of them gets a tombstone.

use super::memtable::{Lent, Memtable, Range, Sealed};
use super::snapshot_format;
use super::stores::{Home, Stores};
use super::tree::{Cursor, Head, Reach, Rows, Tables, Tree};
use crate::error::StoreError;
use bytes::Bytes;
use floe_shard::{Dump, DumpHead, KeyRange, StoredKey, encode_dump_with};
use std::cmp::Ordering;
use std::io::{self, Write};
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
    fn ingest(&self) -> Result<(), StoreError> {
        let tree = self.home.tree_or_copy(&self.stores, self.origin.as_deref())?;
        let memtable = Sealed::merged(&self.sealed);
        let head = Head::new(&self.head, encode_dump_with(&self.head, &self.results, &self.body));
        Overlay::flush(tree, &memtable.ranges().to_vec(), head, |it| {
            write(&memtable, &self.head.descriptor.range, it)
        })
    }
}

impl Dump for TreeFlush {
    fn write(mut self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
        self.ingest()
            .inspect_err(|error| self.stores.note_io_error(&self.home, error))
            .map_err(io::Error::other)?;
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
fn write(memtable: &Memtable, range: &KeyRange, overlay: &mut Overlay) -> Result<(), StoreError> {
    let mut result = Ok(());
    memtable.visit(range, &mut |key, row| {
        result = overlay.set(key, row);
        result.is_ok()
    });
    result
}

/// Writes rows in ascending order, and between them tombstones for what deleted ranges cover in the tables.
pub(super) struct Overlay<'a, 'tree> {
    tables: &'a Tables,
    /// The ranges that are left, and the rows that are left of the one before them.
    deleted: std::slice::Iter<'a, Range>,
    covered: Option<Cursor<'a>>,
    rows: &'a mut Rows<'tree>,
}

impl Overlay<'_, '_> {
    /// Deletes some ranges of a tree, and adds what `write` sets.
    pub(super) fn flush(
        tree: &Tree,
        deleted: &[Range],
        head: Head,
        write: impl FnOnce(&mut Overlay) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        let write = |tables: &Tables, rows: &mut Rows| {
            let mut overlay = Overlay { tables, deleted: deleted.iter(), covered: None, rows };
            write(&mut overlay).and_then(|()| overlay.delete_below(None))
        };
        tree.flush(deleted, write, head)
    }

    /// Sets a key to a version and a value; `None` deletes it.
    pub(super) fn set(&mut self, key: &[u8], row: Lent) -> Result<(), StoreError> {
        self.delete_below(Some(key))?;
        match row {
            Some((version, value)) => self.rows.put(key, version, value),
            None if self.tables.runs() > 0 => self.rows.delete(key),
            None => Ok(()),
        }
    }

    /// Deletes the covered rows below a key (`None` = all), and passes the key itself.
    fn delete_below(&mut self, key: Option<&[u8]>) -> Result<(), StoreError> {
        loop {
            while let Some(covered) = &mut self.covered
                && let Some(next) = covered.key()
            {
                match key.map_or(Ordering::Less, |key| next[..].cmp(key)) {
                    Ordering::Greater => return Ok(()),
                    Ordering::Less if covered.value().is_some() => self.rows.delete(&next)?,
                    _ => {}
                }
                covered.step()?;
            }
            let Some((low, high)) = self.deleted.next() else { return Ok(()) };
            let high = high.as_ref().map(StoredKey::to_bytes);
            self.covered = Some(self.tables.rows(&low.to_bytes(), high.as_deref(), false, Reach::Disk)?);
        }
    }
}
