//! The trees of a shard that has split. The child's tree begins as a copy of the parent's by hard links, since tables
//! never change.
//!
//! A tree drops the other shard's rows only once its own newest flush has the shorter range, so that no restart needs
//! them. It then drops the tables that lie wholly outside of its range. Merges leave out the other shard's rows, and a
//! tree of which they are a third is rewritten.

use super::{META_KEY, NEWEST, Step, Tables, Tree, stored};
use floe_shard::Descriptor;
use lsm_tree::AbstractTree;

use std::sync::atomic::Ordering;

/// No tree is written anew to get rid of less.
const FOREIGN_BYTES_MIN: u64 = 256 << 10;

/// A shard's range, in keys as they are stored.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Kept(pub(super) Vec<u8>, pub(super) Vec<u8>);

impl Kept {
    /// `None` = the shard has never split, so everything is kept.
    fn of(Descriptor { range, epoch, .. }: &Descriptor) -> Option<Self> {
        let end = if range.end.is_empty() { META_KEY.to_vec() } else { stored(&range.end).into() };
        (epoch.range > 1).then(|| Self(stored(&range.start).into(), end))
    }

    /// Whether the range has no key from `first` to `last`, both included.
    pub(super) fn excludes(&self, first: &[u8], last: &[u8]) -> bool {
        last < &self.0[..] || first >= &self.1[..]
    }

    /// Whether all rows from `first` to `last` may go.
    pub(crate) fn spares(&self, first: &[u8], last: &[u8]) -> bool {
        self.excludes(first, last) && last != META_KEY
    }
}

impl Tables {
    /// Whether the tree's newest flush has this descriptor's range.
    pub(crate) fn are_kept_to(&self, descriptor: &Descriptor) -> bool {
        self.kept == Kept::of(descriptor)
    }

    fn foreign_bytes(&self) -> u64 {
        self.outlines.values().map(|outline| outline.foreign_bytes).sum()
    }

    /// Bytes on disk of the rows within the shard's range.
    pub(crate) fn own_bytes(&self) -> u64 {
        self.bytes - self.foreign_bytes()
    }

    pub(super) fn are_largely_foreign(&self) -> bool {
        self.foreign_bytes() > FOREIGN_BYTES_MIN.max(self.bytes / 3)
    }
}

impl Tree {
    /// The tree's newest flush has this descriptor, so no restart needs rows outside of its range.
    pub(crate) fn keep_to(&self, descriptor: &Descriptor) {
        let kept = Kept::of(descriptor);
        if std::mem::replace(&mut *self.changes.kept.lock(), kept.clone()) != kept {
            self.is_trimmed.store(false, Ordering::Relaxed);
            self.publish();
        }
    }

    /// The next flush has this descriptor. If a merge has widened the range, no compaction may drop its rows.
    pub(crate) fn widen_to(&self, descriptor: &Descriptor) -> Result<(), String> {
        if self.tables().kept.as_ref().zip(Kept::of(descriptor)).is_some_and(|(now, next)| now.1 < next.1) {
            self.changes.take_turn()?;
            self.keep_to(descriptor);
            self.changes.give_turn_back();
        }
        Ok(())
    }

    /// Drops tables that lie wholly outside of the range; `None` if there are none.
    pub(super) fn maybe_drop_foreign(&self) -> Option<Result<Step, String>> {
        let tables = self.tables();
        let (kept, mut ranges) =
            (tables.kept.as_ref()?, tables.runs.iter().flatten().map(|table| &table.metadata.key_range));
        let spare = ranges.find(|keys| kept.spares(keys.min(), keys.max()))?;
        let side = if **spare.max() < *kept.0 { &[][..]..&kept.0[..] } else { &kept.1[..]..&META_KEY[..] };
        let Some(_alone) = self.merging.try_write() else { return Some(Ok(Step::Blocked)) };
        Some(self.merge(|| {
            if self.tables().kept != tables.kept {
                return Ok(());
            }
            self.tree.drop_range(side)?;
            // The library would keep the former list, and so the files, until its next merge.
            self.tree.get_version_history_lock().maintenance(&self.dir, NEWEST)
        }))
    }
}
