//! The on-disk part of one shard's LSM tree.
//!
//! A tree is a list of sorted *runs*, newest first. A run consists of SSTables, or parts of them, whose key ranges
//! are disjoint and ascending. A flush adds a run, and a compaction replaces several adjacent runs with one. Every
//! change goes through `Tree::commit`, which durably writes the *table list* and then publishes a new immutable
//! version of the tree ([`Tables`]). Readers hold a version for as long as they like, without a lock.
//!
//! | modules | purpose |
//! |---|---|
//! | `table`, `index`, `writer`, `extent` | one SSTable, how it is written, and key ranges of it |
//! | `lookup`, `cursor` | gets and scans |
//! | `cache`, `files`, `page_cache` | the block cache and file reads |
//! | `list`, `folder`, `opening`, `copies` | the table list and the tree's directory |
//! | `upgrade` | reading the table lists of old trees |
//! | `policy`, `garbage`, `sample`, `choice`, `compaction` | choosing and running compactions |
//! | `verify`, `corruption`, `scrub`, `io_faults` | detecting corruption and tracking I/O errors |
//! | `salvage` | dropping corrupt data at an operator's request |
//!
//! Rows are stored as follows. Keys that start with `0xFF` are escaped so that `END` sorts after every user key.
//!
//! ```text
//! key     the user's key; a leading 0xFF is followed by an extra 0x00
//! value   version u64 LE | the user's bytes
//! ```
//!
//! # Invariants
//!
//! - The published version contains every flush that has returned.
//! - An SSTable is durable before a table list refers to it. It is deleted only when no view uses it and no list
//!   that a restart could find refers to it.

mod cache;
mod choice;
mod compaction;
mod copies;
mod corruption;
mod cursor;
mod extent;
mod files;
mod folder;
mod garbage;
mod index;
mod io_faults;
mod list;
mod lookup;
mod opening;
mod page_cache;
mod policy;
mod salvage;
mod sample;
mod scrub;
mod table;
mod tables;
mod upgrade;
mod verify;
mod writer;

pub(super) use choice::CompactionStep;
pub(super) use cursor::{Cursor, ReadOptions};
pub(super) use extent::intersection;
pub(super) use files::{ReadTier, read_at};
pub(super) use garbage::RowSize;
pub(super) use list::FlushRecord;
pub use list::tables_of_tree;
pub(super) use policy::{CompactionDebt, RUNS_MAX};
pub use salvage::Corruption;
pub(super) use sample::RowStatus;
pub(super) use scrub::Scrub;
pub(super) use tables::Tables;
pub(super) use verify::check_file_checksum;
pub(super) use writer::RunWriter;

use super::limiter::{RateLimiter, WriteReason};
use super::memtable::{Range, WriteBuffer};
use crate::LsmSettings;
use crate::error::StoreError;
use crate::format::Keys;
use crate::shrinkage::Shrinkage;
use arc_swap::ArcSwap;
use bytes::Bytes;
use choice::CompactionState;
use extent::{Extent, Run, disk_bytes, overlapping_by, replace_extents};
use files::TableFiles;
use floe_os::environment;
use floe_os::space::SpaceNeeds;
use floe_shard::{KeyRange, StoredKey};
use folder::TreeFolder;
use list::TableList;
use parking_lot::Mutex;
use std::borrow::Cow;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64};

/// A sentinel that sorts after every user key in its stored form.
const END: [u8; 2] = [0xFF, 1];
/// Under a rolling range delete, small SSTables are not combined until a tree has this many files.
const ROLLING_TABLES_MAX: usize = 256;
/// The subdirectory of a tree's directory that holds its SSTables.
pub(super) const TABLES: &str = "tables";

/// Resources that all trees of a node share.
pub(super) struct TreeResources {
    pub(super) files: Arc<TableFiles>,
    pub(super) limiter: Arc<RateLimiter>,
    /// How many more bytes startup may read to verify SSTables whose identities are not recorded
    /// (`upgrade.rs`).
    verify_bytes_left: AtomicU64,
}

impl TreeResources {
    pub(super) fn new(settings: &LsmSettings, write_buffer: &Arc<WriteBuffer>) -> Self {
        Self {
            files: TableFiles::new(settings),
            limiter: Arc::new(RateLimiter::new(settings.background_bytes_per_second, write_buffer.clone())),
            verify_bytes_left: opening::VERIFY_BYTES_MAX.into(),
        }
    }

    /// Returns the disk space that flushes and compactions need before compaction frees any. Takes O(trees).
    pub(super) fn needs(&self) -> SpaceNeeds {
        let largest = self.files.trees().iter().map(|tree| tree.file_bytes).max();
        self.limiter.needs(largest.unwrap_or(0))
    }
}

/// One shard's SSTables. Only one thread at a time may flush into a tree, but any number may compact it.
pub(super) struct Tree {
    folder: Arc<TreeFolder>,
    tables: Arc<ArcSwap<Tables>>,
    /// This lock serializes commits: it must be held to publish a new version.
    list: Mutex<TableList>,
    compactions: Mutex<CompactionState>,
    /// The [`CompactionDebt`] of the published version.
    debt: AtomicU8,
    /// Whether anything was committed since the tree was opened.
    has_changed: AtomicBool,
    /// Whether the passing of time may make a compaction of garbage due. It keeps the periodic check of an idle tree
    /// down to one load.
    may_await_garbage: AtomicBool,
    limiter: Arc<RateLimiter>,
    pub(super) shrinkage: Shrinkage,
}

impl Tree {
    fn new(list: TableList, tables: Tables, shared: &TreeResources) -> Self {
        let folder = tables.folder.clone();
        let limiter = shared.limiter.clone();
        let debt = tables.picker(limiter.compact_after_tables()).debt().0.into();
        let tables = Arc::new(ArcSwap::from_pointee(tables));
        shared.files.add_tree(&tables);
        Self {
            folder,
            tables,
            list: list.into(),
            compactions: Mutex::default(),
            debt,
            has_changed: false.into(),
            may_await_garbage: true.into(),
            shrinkage: Shrinkage::default(),
            limiter,
        }
    }

    /// Closes the tree, and arranges for `remove` to be called when the last view of it is dropped.
    pub(super) fn remove_by(self, remove: impl FnOnce() + Send + Sync + 'static) {
        self.folder.removal.get_or_init(|| Box::new(remove));
    }

    /// Returns the current version.
    pub(super) fn tables(&self) -> Arc<Tables> {
        self.tables.load_full()
    }

    /// Returns the compaction debt. A corrupt tree is never compacted, so it reports 0 and throttles nobody.
    pub(super) fn debt(&self) -> CompactionDebt {
        CompactionDebt(if self.folder.corruption.get().is_none() { self.debt.load(Relaxed) } else { 0 })
    }

    /// Returns the snapshot file that was stored with the last flush.
    pub(super) fn snapshot(&self) -> Option<Bytes> {
        Some(self.list.lock().head.as_ref()?.snapshot.clone())
    }

    /// Atomically and durably adds the rows that `write` produces, in ascending order, and `head` if it is given.
    pub(super) fn ingest(
        &self,
        write: impl FnOnce(&mut RunWriter) -> Result<(), StoreError>,
        head: Option<FlushRecord>,
    ) -> Result<(), StoreError> {
        self.add_run(self.write_run(write)?, 0, head)
    }

    fn add_run(&self, run: Run, joins_from_bytes: u64, head: Option<FlushRecord>) -> Result<(), StoreError> {
        let mut list = self.list.lock();
        self.commit_run(&mut list, self.tables(), run, joins_from_bytes, head)
    }

    /// Like [`Tree::ingest`], but first trims the existing runs: it cuts out all keys outside the shard's range in
    /// `head`, and most keys in `deleted`. `write` receives the trimmed version, so that it can write tombstones
    /// for the rest. Returns the size of the new run on disk.
    pub(super) fn flush(
        &self,
        deleted: &[Range],
        write: impl FnOnce(&Tables, &mut RunWriter) -> Result<(), StoreError>,
        head: FlushRecord,
    ) -> Result<u64, StoreError> {
        // If the last list write failed, resolve that first. Otherwise every failed attempt would leave its
        // SSTables behind.
        self.resolve_list_in_doubt()?;

        // Hold the list lock while cutting. A compaction that committed in between would keep the rows that are
        // cut.
        let mut list = self.list.lock();
        let tables = self.tables();
        let deleted = Vec::from_iter(deleted.iter().map(stored_keys_of_range));
        let within_range = list::trim_to_range(&tables.runs, &head.flushed.keys);
        let trimmed_runs = replace_extents(&within_range, |extent| self.cut(extent, &deleted));
        drop(within_range);
        let trimmed = Tables::new(&self.folder, trimmed_runs, None);
        let is_unchanged =
            trimmed.extents().map(|extent| extent.id).eq(tables.extents().map(|extent| extent.id));
        drop(tables);

        if !is_unchanged {
            self.compactions.lock().garbage.on_cut(&deleted, environment::now());
        }
        let bytes_min = self.moved_bytes_min(&trimmed);

        // If nothing was cut, release the lock so that compactions can commit while the new run is written.
        if is_unchanged {
            drop(list);
            let run = self.write_run(move |rows| write(&trimmed, rows))?;
            let bytes = disk_bytes(&run);
            environment::preempt();
            self.add_run(run, bytes_min, Some(head))?;
            return Ok(bytes);
        }

        let run = self.write_run(|rows| write(&trimmed, rows))?;
        let bytes = disk_bytes(&run);
        self.commit_run(&mut list, Arc::new(trimmed), run, bytes_min, Some(head))?;
        Ok(bytes)
    }

    /// Returns the size from which an SSTable that overlaps nothing is kept as it is. Under a rolling range delete,
    /// even a small one will be dropped before rewriting it would pay.
    fn moved_bytes_min(&self, tables: &Tables) -> u64 {
        let is_rolling = self.compactions.lock().garbage.is_rolling();
        if is_rolling && tables.files.len() < ROLLING_TABLES_MAX { 0 } else { self.limiter.moved_bytes_min() }
    }

    /// Returns what remains of an extent after the deleted ranges are cut out of it.
    ///
    /// An extent that is deleted entirely is always dropped. A partial deletion is left to tombstones in two
    /// cases: it covers a few rows in the middle, so cutting would only lengthen the table list, or the extent is being
    /// compacted, and the compaction would have to restart after each cut.
    ///
    /// Writing tombstones reads the deleted rows. A corrupt tree may not be able to, so it cuts small ranges too.
    fn cut(&self, extent: &Arc<Extent>, deleted: &[Keys]) -> Run {
        let bytes_min = if self.folder.corruption.get().is_some() { 0 } else { self.limiter.cut_bytes_min() };
        let is_large = |keys: &Keys| extent.table.size_of(keys).map_or(true, |size| size.bytes >= bytes_min);
        let is_at_an_end = |keys: &Keys| keys.start == extent.keys.start || keys.end == extent.keys.end;
        let is_cut = |keys: &Keys| {
            if *keys == extent.keys {
                return true;
            }
            (is_at_an_end(keys) || is_large(keys)) && !self.compactions.lock().is_busy(extent)
        };

        let within = overlapping_by(deleted, |keys| keys, &extent.keys)
            .iter()
            .map(|keys| intersection(keys, &extent.keys));
        let mut remaining = Run::new();
        let mut start = extent.keys.start.clone();
        for keys in within.filter(is_cut) {
            remaining.extend(extent.with_keys(start..keys.start));
            start = keys.end;
        }
        remaining.extend(extent.with_keys(start..extent.keys.end.clone()));
        remaining
    }

    fn write_run(
        &self,
        write: impl FnOnce(&mut RunWriter) -> Result<(), StoreError>,
    ) -> Result<Run, StoreError> {
        let mut rows = RunWriter::new(self, WriteReason::Flush);
        write(&mut rows).and_then(|()| rows.finish()).map_err(|error| self.diagnose(error))
    }

    /// Commits `below` with a flush's run on top. See [`Tables::with_newer_run`] for `joins_from_bytes`.
    fn commit_run(
        &self,
        list: &mut TableList,
        below: Arc<Tables>,
        run: Run,
        joins_from_bytes: u64,
        head: Option<FlushRecord>,
    ) -> Result<(), StoreError> {
        let size = run.iter().map(|extent| extent.size).sum();
        let bytes_below = below.size.bytes;
        let runs = below.with_newer_run(run, joins_from_bytes);
        drop(below);
        self.commit(list, runs, head)?;
        self.compactions.lock().on_flushed(size, bytes_below, self.folder.scans.load(Relaxed) > 0);
        Ok(())
    }

    /// Looks for the cause of a failed write. If the tree's files or its directory are missing, records and returns
    /// that corruption instead of `error`.
    fn diagnose(&self, error: StoreError) -> StoreError {
        let missing = self.tables().check_identities().err();
        let cause = missing.or_else(|| verify::open(&self.folder.path.join(TABLES)).err());
        match cause {
            Some(cause) if cause.is_corruption() => {
                self.folder.record_error(&cause);
                cause
            }
            _ => error,
        }
    }

    /// Rewrites the table list if the last attempt to write it failed. After that, the failed attempt's SSTables
    /// can be deleted.
    fn resolve_list_in_doubt(&self) -> Result<(), StoreError> {
        let mut list = self.list.lock();
        if !list.is_in_doubt() {
            return Ok(());
        }
        let runs = self.tables().runs.clone();
        self.commit(&mut list, runs, None)
    }

    /// Durably makes `runs` the tree's contents, and publishes them. If `head` is `None`, the previous head is
    /// kept.
    fn commit(
        &self,
        list: &mut TableList,
        runs: Vec<Run>,
        head: Option<FlushRecord>,
    ) -> Result<(), StoreError> {
        debug_assert!(
            runs.iter().all(extent::is_sorted),
            "{}: the extents of a run overlap",
            self.folder.path
        );
        let head = head.or_else(|| list.head.clone());
        let mut after = Tables::new(&self.folder, runs, head.as_ref().map(|head| head.flushed.clone()));
        // This thread is allowed to block, so `take_files` deletes obsolete files here instead of on the remover
        // thread. Their space is then free by the time the caller continues.
        if let Err(error) = list.write(self, after.runs.clone(), head) {
            after.take_files();
            return Err(self.diagnose(error));
        }

        self.has_changed.store(true, Relaxed);
        self.debt.store(after.picker(self.limiter.compact_after_tables()).debt().0, Relaxed);
        let before = self.tables.swap(Arc::new(after));
        if let Some(mut without_readers) = Arc::into_inner(before) {
            without_readers.take_files();
        }
        Ok(())
    }
}

/// Converts a range of user keys to stored keys. `low` is inclusive, `high` is exclusive, and `None` means
/// unbounded.
fn stored_keys_between(low: &[u8], high: Option<&[u8]>) -> Keys {
    escape_key(low).into()..high.map_or(END.into(), |high| escape_key(high).into())
}

pub(super) fn stored_keys_of(KeyRange { start, end }: &KeyRange) -> Keys {
    stored_keys_between(start, (!end.is_empty()).then_some(end))
}

pub(super) fn stored_keys_of_range((low, high): &Range) -> Keys {
    stored_keys_between(&low.to_bytes(), high.as_ref().map(StoredKey::to_bytes).as_deref())
}

/// Returns an identity for a new file, which is the current time in nanoseconds.
fn new_identity() -> u64 {
    floe_os::clock::wall()
}

/// Escapes a user key for storage. The encoding preserves the order of keys.
fn escape_key(key: &[u8]) -> Cow<'_, [u8]> {
    match key {
        [0xFF, rest @ ..] => Cow::Owned([&[0xFF, 0], rest].concat()),
        _ => Cow::Borrowed(key),
    }
}

/// Converts a stored key back to the user's key.
fn user_key(key: &[u8]) -> Cow<'_, [u8]> {
    match key {
        [0xFF, 0, rest @ ..] => Cow::Owned([&[0xFF], rest].concat()),
        _ => Cow::Borrowed(key),
    }
}
