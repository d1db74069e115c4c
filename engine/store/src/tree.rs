//! One shard's tables on disk.
//!
//! A tree is a list of *runs*, from new to old. A run consists of tables, or of parts of them, that are disjoint and
//! ascend. A flush adds a run, and a merge makes one run of several neighbours. After each change the runs are
//! published ([`Tables`]). Readers hold them as long as they like, and need no lock.
//!
//! - `table`, `index`, `writer`: one table, and how it is made; `extent`: a part of one;
//! - `lookup`, `cursor`: gets and scans; `cache`, `files`, `page_cache`: where their blocks come from;
//! - `list`, `folder`, `opening`, `copies`: the tree's directory;
//! - `policy`, `garbage`, `choice`, `merge`: which runs are merged, and how;
//! - `verify`, `damage`, `scrub`: how corrupt files are found; `io_faults`: files that fail with I/O errors;
//! - `salvage`: how an operator drops what is corrupt.
//!
//! ```text
//! key    as the user's; one that begins with 0xFF has a 0x00 behind that
//! value  version u64 LE | the user's bytes
//! ```
//!
//! Invariants:
//! - Published tables hold every flush that has returned.
//! - A table is durable before a list names it. It goes only when no list that a start may find names it, and no view.

mod cache;
mod choice;
mod copies;
mod cursor;
mod damage;
mod extent;
mod files;
mod folder;
mod garbage;
mod index;
mod io_faults;
mod list;
mod lookup;
mod merge;
mod opening;
mod page_cache;
mod policy;
mod salvage;
mod scrub;
mod table;
mod tables;
mod verify;
mod writer;

pub(super) use choice::Step;
pub(super) use cursor::Cursor;
pub(super) use extent::common;
pub(super) use files::{Reach, read_at};
pub(super) use list::Head;
pub use list::tables_of_tree;
pub(super) use policy::{Lag, RUNS_MAX};
pub use salvage::Corruption;
pub(super) use scrub::Scrub;
pub(super) use tables::Tables;
pub(super) use verify::check_whole;
pub(super) use writer::Rows;

use super::limiter::{Limiter, Reason};
use super::memtable::{Budget, Range};
use crate::LsmSettings;
use crate::error::StoreError;
use crate::format::Keys;
use arc_swap::ArcSwap;
use bytes::Bytes;
use choice::Merges;
use extent::{Extent, Run, overlapping_by, replaced};
use files::Files;
use floe_os::space::Needs;
use floe_shard::{KeyRange, StoredKey};
use folder::Folder;
use list::List;
use parking_lot::Mutex;
use std::borrow::Cow;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64};

/// It sorts after every user's key as that is stored.
const END: [u8; 2] = [0xFF, 1];
/// Where a tree's tables lie in its directory.
pub(super) const TABLES: &str = "tables";

/// What the trees of a node share.
pub(super) struct TreeResources {
    pub(super) files: Arc<Files>,
    pub(super) limiter: Arc<Limiter>,
    /// What may still be read of tables whose identities are unknown.
    unknown_bytes_left: AtomicU64,
}

impl TreeResources {
    pub(super) fn new(settings: &LsmSettings, memory: &Arc<Budget>) -> Self {
        Self {
            files: Files::new(settings),
            limiter: Arc::new(Limiter::new(settings.background_bytes_per_second, memory.clone())),
            unknown_bytes_left: opening::UNKNOWN_BYTES_MAX.into(),
        }
    }

    /// Bytes of disk that flushes and merges need before merges give some back. O(trees).
    pub(super) fn needs(&self) -> Needs {
        let largest = self.files.trees().iter().map(|tree| tree.size_of_files.disk_bytes).max();
        self.limiter.needs(largest.unwrap_or(0))
    }
}

/// A tree. One thread at a time flushes into it, and any number merge.
pub(super) struct Tree {
    folder: Arc<Folder>,
    tables: Arc<ArcSwap<Tables>>,
    /// Whoever publishes tables holds this.
    list: Mutex<List>,
    merges: Mutex<Merges>,
    /// The [`Lag`] of the published tables.
    lag: AtomicU8,
    /// Since it was opened.
    has_changed: AtomicBool,
    limiter: Arc<Limiter>,
}

impl Tree {
    fn new(list: List, tables: Tables, shared: &TreeResources) -> Self {
        let (folder, limiter) = (tables.folder.clone(), shared.limiter.clone());
        let lag = tables.shape(limiter.compact_after_tables()).lag().0.into();
        let tables = Arc::new(ArcSwap::from_pointee(tables));
        shared.files.add_tree(&tables);
        Self {
            folder,
            tables,
            list: list.into(),
            merges: Mutex::default(),
            lag,
            has_changed: false.into(),
            limiter,
        }
    }

    /// Closes the tree. `remove` is called when the last view of it is gone.
    pub(super) fn remove_by(self, remove: impl FnOnce() + Send + Sync + 'static) {
        self.folder.removal.get_or_init(|| Box::new(remove));
    }

    /// The newest published tables.
    pub(super) fn tables(&self) -> Arc<Tables> {
        self.tables.load_full()
    }

    /// None in a damaged tree, where no merge is waited for.
    pub(super) fn lag(&self) -> Lag {
        Lag(if self.folder.damage.get().is_none() { self.lag.load(Relaxed) } else { 0 })
    }

    /// The snapshot file that the last flush brought along.
    pub(super) fn snapshot(&self) -> Option<Bytes> {
        Some(self.list.lock().head.as_ref()?.snapshot.clone())
    }

    /// Adds rows in ascending order, and a head if there is one, all at once and durably.
    pub(super) fn ingest(
        &self,
        write: impl FnOnce(&mut Rows) -> Result<(), StoreError>,
        head: Option<Head>,
    ) -> Result<(), StoreError> {
        self.add_run(self.write_run(write)?, 0, head)
    }

    fn add_run(&self, run: Run, joins_from_bytes: u64, head: Option<Head>) -> Result<(), StoreError> {
        let mut list = self.list.lock();
        let runs = self.tables().below(run, joins_from_bytes);
        self.commit(&mut list, runs, head)
    }

    /// [`Tree::ingest`] that first cuts out what lies outside of the head's range, and most of what lies in `deleted`.
    /// `write` is shown what is left.
    pub(super) fn flush(
        &self,
        deleted: &[Range],
        write: impl FnOnce(&Tables, &mut Rows) -> Result<(), StoreError>,
        head: Head,
    ) -> Result<(), StoreError> {
        // Otherwise each attempt would leave its tables behind.
        self.maybe_end_doubt()?;
        // A merge that ended meanwhile would keep the rows that are cut.
        let (mut list, tables) = (self.list.lock(), self.tables());
        let (deleted, takes_cuts) = (Vec::from_iter(deleted.iter().map(keys_in)), list.takes_cuts(self));
        let left =
            replaced(&list.fit(&tables.runs, &head.flushed.keys), |it| self.cut(it, &deleted, takes_cuts));
        let left = Tables::new(&self.folder, left, None);
        let bytes_min = self.limiter.moved_bytes_min();
        let is_same = left.extents().map(|it| it.id).eq(tables.extents().map(|it| it.id));
        drop(tables);
        if is_same {
            drop(list);
            return self.add_run(self.write_run(move |rows| write(&left, rows))?, bytes_min, Some(head));
        }
        let runs = left.below(self.write_run(|rows| write(&left, rows))?, bytes_min);
        self.commit(&mut list, runs, Some(head))
    }

    /// What is left of an extent without the deleted keys. Few rows are left to tombstones, which keeps the list short.
    /// So are those of a merge under way, which would have to begin anew after each cut.
    fn cut(&self, extent: &Arc<Extent>, deleted: &[Keys], takes_cuts: bool) -> Run {
        let is_large = |keys: &Keys| {
            extent.table.size_of(keys).map_or(true, |it| it.bytes >= self.limiter.cut_bytes_min())
        };
        let is_cut = |keys: &Keys| {
            *keys == extent.keys || takes_cuts && is_large(keys) && !self.merges.lock().has(extent)
        };
        let within =
            overlapping_by(deleted, |keys| keys, &extent.keys).iter().map(|keys| common(keys, &extent.keys));
        let (mut left, mut start) = (Run::new(), extent.keys.start.clone());
        for keys in within.filter(is_cut) {
            left.extend(extent.with(std::mem::replace(&mut start, keys.end)..keys.start));
        }
        left.extend(extent.with(start..extent.keys.end.clone()));
        left
    }

    fn write_run(&self, write: impl FnOnce(&mut Rows) -> Result<(), StoreError>) -> Result<Run, StoreError> {
        let mut rows = Rows::new(self, Reason::Flush);
        write(&mut rows).and_then(|()| rows.finish()).map_err(|error| self.explain(error))
    }

    /// A write has failed. The whole directory may be gone, which is damage.
    fn explain(&self, error: StoreError) -> StoreError {
        let missing = self.tables().check_names().err();
        let cause = missing.or_else(|| verify::open(&self.folder.path.join(TABLES)).err());
        cause.filter(StoreError::is_corruption).inspect(|cause| self.folder.note(cause)).unwrap_or(error)
    }

    /// Writes the list again if the last attempt has failed. That frees the tables of that attempt.
    fn maybe_end_doubt(&self) -> Result<(), StoreError> {
        let mut list = self.list.lock();
        let runs = list.is_in_doubt().then(|| self.tables().runs.clone());
        runs.map_or(Ok(()), |runs| self.commit(&mut list, runs, None))
    }

    /// Makes these the tree's runs, durably, and publishes them. Without a new head the last one stays.
    fn commit(&self, list: &mut List, runs: Vec<Run>, head: Option<Head>) -> Result<(), StoreError> {
        let head = head.or_else(|| list.head.clone());
        let mut after = Tables::new(&self.folder, runs, head.as_ref().map(|head| head.flushed.clone()));
        // This thread may wait for the disk, so the space of files that go is free when it goes on.
        if let Err(error) = list.write(self, after.runs.clone(), head) {
            after.take_files();
            return Err(self.explain(error));
        }
        self.has_changed.store(true, Relaxed);
        self.lag.store(after.shape(self.limiter.compact_after_tables()).lag().0, Relaxed);
        if let Some(mut unread) = Arc::into_inner(self.tables.swap(Arc::new(after))) {
            unread.take_files();
        }
        Ok(())
    }
}

/// The stored keys from `low`, inclusive, to `high`, exclusive (`None` = all).
fn keys_from(low: &[u8], high: Option<&[u8]>) -> Keys {
    stored(low).into()..high.map_or(END.into(), |high| stored(high).into())
}

pub(super) fn keys_of(KeyRange { start, end }: &KeyRange) -> Keys {
    keys_from(start, (!end.is_empty()).then_some(end))
}

pub(super) fn keys_in((low, high): &Range) -> Keys {
    keys_from(&low.to_bytes(), high.as_ref().map(StoredKey::to_bytes).as_deref())
}

/// This nanosecond.
fn new_identity() -> u64 {
    std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos() as u64
}

/// A user's key as it is stored. Keeps the order.
fn stored(key: &[u8]) -> Cow<'_, [u8]> {
    match key {
        [0xFF, rest @ ..] => Cow::Owned([&[0xFF, 0], rest].concat()),
        _ => Cow::Borrowed(key),
    }
}

/// The user's key that was stored as `key`.
fn users(key: &[u8]) -> Cow<'_, [u8]> {
    match key {
        [0xFF, 0, rest @ ..] => Cow::Owned([&[0xFF], rest].concat()),
        _ => Cow::Borrowed(key),
    }
}
