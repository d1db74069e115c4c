//! The trees of a shard that has split. The child's tree begins as a copy of the parent's by hard links, since tables
//! never change.
//!
//! A tree drops the other shard's rows only once its own newest flush has the shorter range, so that no restart needs
//! them. It then drops the tables that lie wholly outside of its range. Merges leave out the other shard's rows, and a
//! tree of which they are a third is rewritten.

use super::table::Table;
use super::verify::Flaw;
use super::{META_KEY, Tables, Tree, stored};
use floe_shard::Descriptor;
use std::sync::Arc;

/// No tree is written anew to get rid of less.
const FOREIGN_BYTES_MIN: u64 = 256 << 10;

/// A shard's range, in keys as they are stored.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Kept(pub(super) Vec<u8>, pub(super) Vec<u8>);

impl Kept {
    /// `None` = the shard has never split, so everything is kept.
    fn of(Descriptor { range, epoch, .. }: &Descriptor) -> Option<Self> {
        let end = if range.end.is_empty() { META_KEY.to_vec() } else { stored(&range.end).into() };
        (epoch.range > 1).then(|| Self(stored(&range.start).into(), end))
    }

    /// Whether the range has no key from `first` to `last`, both included.
    fn excludes(&self, first: &[u8], last: &[u8]) -> bool {
        last < &self.0[..] || first >= &self.1[..]
    }

    /// Whether all rows from `first` to `last` may go.
    pub(super) fn spares(&self, first: &[u8], last: &[u8]) -> bool {
        self.excludes(first, last) && last != META_KEY
    }

    /// Whether the table surely has no foreign row.
    pub(super) fn has_all(&self, table: &Table) -> bool {
        *table.first == META_KEY || *self.0 <= *table.first && *table.last < *self.1
    }

    /// Bytes of a table's rows that lie outside, roughly. May wait for the disk.
    pub(super) fn foreign_bytes(&self, table: &Table) -> Result<u64, Flaw> {
        let ends = if self.has_all(table) { Vec::new() } else { table.block_ends()? };
        let starts = [&*table.first].into_iter().chain(ends.iter().map(|end| &end[..]));
        let foreign = starts.zip(&ends).filter(|(from, to)| self.excludes(from, to)).count();
        Ok(table.size.bytes * foreign as u64 / ends.len().max(1) as u64)
    }
}

impl Tables {
    /// Whether the tree's newest flush has this descriptor's range.
    pub(crate) fn are_kept_to(&self, descriptor: &Descriptor) -> bool {
        self.kept == Kept::of(descriptor)
    }

    fn foreign_bytes(&self) -> u64 {
        self.foreign_bytes.values().sum()
    }

    /// Bytes of the rows within the shard's range, before compression.
    pub(crate) fn own_bytes(&self) -> u64 {
        self.size.bytes - self.foreign_bytes()
    }

    pub(super) fn are_largely_foreign(&self) -> bool {
        self.foreign_bytes() > FOREIGN_BYTES_MIN.max(self.size.bytes / 3)
    }
}

impl Tree {
    /// The tree's newest flush has this descriptor, so no restart needs rows outside of its range.
    pub(crate) fn keep_to(&self, descriptor: &Descriptor) {
        let kept = Kept::of(descriptor);
        if self.tables().kept != kept {
            let (_list, tables) = (self.list.lock(), self.tables());
            self.tables.store(Arc::new(tables.next(tables.runs.clone(), kept)));
        }
    }

    /// The next flush has this descriptor. If a merge has widened the range, no compaction may drop its rows.
    pub(crate) fn widen_to(&self, descriptor: &Descriptor) {
        if self.tables().kept.as_ref().zip(Kept::of(descriptor)).is_some_and(|(now, next)| now.1 < next.1) {
            self.keep_to(descriptor);
        }
    }
}
