//! One shard's tables on disk, kept by lsm-tree. Nothing outside of `store` uses that library.
//!
//! The library *writes*: tables by ingestion, new ones by compaction, each with seven syncs or so, on background
//! threads only. It isn't asked to *read*: its `get` takes a lock that it holds across those syncs, which put p99.9 at
//! 12 to 16 ms on a hot shard. Instead the tables of its newest version are published after each change ([`Tables`]).
//! Readers hold them as long as they like, and need no lock: a table that compaction has replaced is unlinked when its
//! last holder lets go. So nothing needs old versions inside the tree, and every compaction may drop them. `lookup.rs`
//! and `cursor.rs` read published tables, and `files.rs` says how they do so without waiting.
//!
//! Reads of published tables stay below 0.2 ms. The price is that Floe depends on undocumented parts of the library, so
//! its version is pinned.
//!
//! Tables that are mostly deletions are rewritten, so that deleted rows cost little to scan past.
//!
//! ```text
//! key    as the user's; one that begins      0xFF 0x01: sorts after every user's key as it is stored
//!        with 0xFF has a 0x00 behind that
//! value  version u64 LE | the user's bytes   the flush's snapshot: mark, descriptor, membership, state hash
//! ```
//!
//! Invariant: published tables hold every ingestion that has returned: they are read from the tree and stored under
//! one lock.

mod copies;
mod cursor;
mod damage;
mod files;
mod halves;
mod lookup;
mod opening;
mod outline;
mod owners;
mod page_cache;
mod scrub;
mod verify;

pub(super) use files::Reach;
pub(super) use halves::Kept;
pub(super) use scrub::Scrub;
pub use verify::tables_of_tree;
pub(super) use verify::{check_whole, current_for};

use super::changes::Changes;
use super::limiter::{Limiter, Reason, Throttle, Writing};
use super::memtable::Budget;
use super::ranges::Ranges;
use crate::LsmSettings;
use arc_swap::ArcSwap;
use bytes::Bytes;
use files::Files;
use floe_os::open_files;
use floe_os::space::Needs;
use floe_shard::{StoredKey, Versioned};
use lsm_tree::compaction::Leveled;
use lsm_tree::config::PartitioningPolicy;
use lsm_tree::{
    AbstractTree, AnyIngestion, AnyTree, Cache, Config, SeqNo, SequenceNumberCounter, Slice, Table,
};
use outline::Outline;
use owners::Owners;
use parking_lot::{Mutex, RwLock};
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use verify::Flaw;

/// Key of the row that holds the last flush's snapshot file. It is a row because lsm-tree writes nothing else together
/// with rows.
///
/// The key is short, because an open table has its last key in memory several times. It still sorts after every user's
/// key, because a user's key that begins with 0xFF is stored with a 0x00 behind that.
const META_KEY: [u8; 2] = [0xFF, 1];
/// Above every sequence number that a tree gives.
const NEWEST: SeqNo = SeqNo::MAX >> 1;
/// Runs of level 0 beyond which nothing is flushed until compaction has caught up. (From 255 on a tree can't be read.)
pub(super) const LEVEL0_RUNS_MAX: usize = 30;
/// The same for a damaged tree, which takes no new writes beyond the first bound.
const DAMAGED_RUNS_MAX: usize = 200;
/// A smaller tree stays in level 0 until it has enough tables for a merge.
const MOVED_BYTES_MIN: u64 = 1 << 20;
/// A table is *tiny* if it is below both this size and this part of its tree.
const TINY_BYTES: u64 = 1 << 20;
const TINY_PART: u64 = 32;
/// With fewer deletions than this a tree's tables are never written anew.
const REWRITE_MIN: u64 = 100;
/// The file in a tree's directory that names the newest version. Without it the library would begin with an empty tree,
/// and remove the old tables at the next opening.
pub(super) const CURRENT: &str = "current";
/// Where a tree's tables lie in its directory.
pub(super) const TABLES: &str = "tables";

/// What the trees of a node share.
pub(super) struct TreeResources {
    cache: Arc<Cache>,
    pub(super) files: Arc<Files>,
    pub(super) limiter: Arc<Limiter>,
    /// What may still be read of tables whose identities are unknown.
    unknown_bytes_left: AtomicU64,
}

impl TreeResources {
    pub(super) fn new(settings: &LsmSettings, memory: &Arc<Budget>) -> Self {
        Self {
            cache: Arc::new(Cache::with_capacity_bytes(settings.cache_bytes)),
            files: Files::new(settings.open_files_max),
            limiter: Arc::new(Limiter::new(settings.background_bytes_per_second, memory.clone())),
            unknown_bytes_left: opening::UNKNOWN_BYTES_MAX.into(),
        }
    }

    /// Bytes of disk that flushes and merges need before merges give some back. O(trees).
    pub(super) fn needs(&self) -> Needs {
        let largest = self.files.trees().iter().map(|tree| tree.bytes()).max();
        self.limiter.needs(largest.unwrap_or(0))
    }

    fn config(&self, changes: &Arc<Changes>, dir: &Path, next: &SequenceNumberCounter) -> Config {
        // The cache has up to 256 shards, by the number of processors, and refuses a block that doesn't fit into one.
        // Each get would then read a whole filter or index again. Partitions have about 4 KiB.
        Config::new(dir, next.clone(), SequenceNumberCounter::default())
            .filter_block_partitioning_policy(PartitioningPolicy::all(true))
            .index_block_partitioning_policy(PartitioningPolicy::all(true))
            .use_cache(self.cache.clone())
            .use_descriptor_table(Some(self.files.open.clone()))
            .with_compaction_filter_factory(Some(Arc::new(Throttle::new(
                self.limiter.clone(),
                changes.clone(),
                dir,
            ))))
    }
}

/// A tree.
pub(super) struct Tree {
    tree: AnyTree,
    dir: PathBuf,
    tables: Arc<ArcSwap<Tables>>,
    /// What was published and is still held by somebody. Locked while more is published.
    published: Mutex<Vec<Weak<Tables>>>,
    changes: Arc<Changes>,
    limiter: Arc<Limiter>,
    /// A merge of all tables holds this alone, other merges share it. Without it there could be a deadlock: one merge
    /// would have the turn to change the list and wait for the other inside the library, while the other waits for its
    /// turn.
    merging: RwLock<()>,
    /// Deletions that the last rewrite of all tables began with, if it freed little.
    futile: AtomicU64,
    /// The last step was a rewrite of all tables, and failed: something smaller is next.
    rewrite_failed: AtomicBool,
    /// All tables were written anew under the range that the shard has now.
    is_trimmed: AtomicBool,
}

/// What came of a step of compaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Done,
    /// No step was due.
    Idle,
    /// Another merge or an export must end first, or the disk lacks the space.
    Blocked,
}

impl Tree {
    /// Makes an empty tree in a directory that doesn't exist. Takes seven syncs.
    pub(super) fn create(dir: &Path, shared: &TreeResources) -> Result<Self, String> {
        if dir.exists() {
            return Err(format!("{} exists already", dir.display()));
        }
        let tree = Self::load(dir, shared)?;
        let parent = dir.parent().unwrap_or(Path::new("."));
        let synced = fs::File::open(parent).and_then(|parent| parent.sync_all());
        synced.map_err(|error| format!("syncing {}: {error}", parent.display()))?;
        Ok(tree)
    }

    /// Opens a tree that was made before.
    pub(super) fn open(dir: &Path, shared: &TreeResources) -> Result<Self, String> {
        let bad_block = opening::check(dir, &shared.unknown_bytes_left)?;
        let tree =
            Self::load(dir, shared).map_err(|error| opening::blame(dir).map_or(error, String::from))?;
        bad_block.iter().for_each(|flaw| tree.tables().note(flaw));
        Ok(tree)
    }

    /// Closes the tree. `remove` is called when the last view of it is gone.
    pub(super) fn remove_by(self, remove: impl FnOnce() + Send + Sync + 'static) {
        self.tables().owners.folder.removal.get_or_init(|| Box::new(remove));
    }

    fn load(dir: &Path, shared: &TreeResources) -> Result<Self, String> {
        let (next, changes) = (SequenceNumberCounter::default(), Changes::new(dir));
        let tree = shared.config(&changes, dir, &next).open().map_err(|error| failure(dir, &error))?;
        // The library counts from 0 again; a new table must be newer than every old one.
        next.fetch_max(tree.get_highest_persisted_seqno().map_or(0, |highest| highest + 1));
        changes.opened(tree.current_version().id());
        let tables = Arc::new(Tables::of(&tree, None, None, &Owners::new(dir, &shared.files, &changes)));
        let published = Mutex::new(vec![Arc::downgrade(&tables)]);
        let tables = Arc::new(ArcSwap::new(tables));
        shared.files.add_tree(&tables);
        let (dir, limiter) = (dir.into(), shared.limiter.clone());
        let (merging, futile) = (RwLock::default(), AtomicU64::new(0));
        let rewrite_failed = AtomicBool::new(false);
        Ok(Self {
            tree,
            dir,
            tables,
            published,
            changes,
            limiter,
            merging,
            futile,
            rewrite_failed,
            is_trimmed: AtomicBool::new(false),
        })
    }

    /// The newest published tables.
    pub(super) fn tables(&self) -> Arc<Tables> {
        self.tables.load_full()
    }

    /// Adds rows in ascending order, and `meta` if there is any, all at once and durably.
    pub(super) fn ingest(
        &self,
        write: impl FnOnce(&mut Rows) -> Result<(), String>,
        meta: Option<&[u8]>,
    ) -> Result<(), String> {
        let fail = |error| failure(&self.dir, &error);
        self.change(|| {
            let ingestion = self.tree.ingestion().map_err(fail)?;
            let writing = Writing::begin(&self.limiter, Reason::Flush, &self.dir)
                .map_err(|error| format!("{}: {error}", self.dir.display()))?;
            let mut rows = Rows { ingestion, writing, dir: &self.dir, row: Vec::new() };
            write(&mut rows)?;
            if let Some(meta) = meta {
                rows.ingestion.write(META_KEY.as_slice(), meta).map_err(fail)?;
            }
            self.changes.take_turn()?;
            rows.ingestion.finish().map_err(fail)
        })
    }

    /// One step of compaction.
    pub(super) fn compact(&self) -> Result<Step, String> {
        if self.tables().damage().is_some() {
            return Ok(Step::Idle);
        }
        if let Some(step) = self.maybe_drop_foreign() {
            return step;
        }
        let is_rewrite_due = self.is_rewrite_due();
        let has_failed = self.rewrite_failed.swap(false, Ordering::Relaxed);
        if is_rewrite_due && !has_failed && self.has_room_to_rewrite()? {
            let Some(_alone) = self.merging.try_write() else { return Ok(Step::Blocked) };
            return self.rewrite();
        }
        if !is_rewrite_due && self.tables().can_wait(self.limiter.compact_after_tables()) {
            return Ok(Step::Idle);
        }
        let Some(_beside_others) = self.merging.try_read() else { return Ok(Step::Blocked) };
        let leveled = Leveled::default()
            .with_l0_threshold(self.limiter.compact_after_tables())
            .with_table_target_size(self.limiter.table_bytes());
        let step = self.merge(|| self.tree.compact(Arc::new(leveled.clone()), NEWEST))?;
        Ok(if is_rewrite_due && step == Step::Idle { Step::Blocked } else { step })
    }

    /// Writes all tables anew, without what is deleted.
    fn rewrite(&self) -> Result<Step, String> {
        let before = self.tables();
        let step = self.merge(|| self.tree.major_compact(self.limiter.table_bytes(), NEWEST));
        self.rewrite_failed.store(step.is_err(), Ordering::Relaxed);
        let step = step?;
        self.is_trimmed.store(before.kept == *self.changes.kept.lock(), Ordering::Relaxed);
        let is_futile = self.tables().rows_put() > before.rows_put() / 4 * 3;
        self.futile.store(if is_futile { before.deleted } else { 0 }, Ordering::Relaxed);
        Ok(step)
    }

    fn has_room_to_rewrite(&self) -> Result<bool, String> {
        let has_room = self.limiter.has_room(&self.dir, self.tables().bytes_undeleted());
        has_room.map_err(|error| format!("{}: {error}", self.dir.display()))
    }

    fn merge(&self, merge: impl FnOnce() -> lsm_tree::Result<()>) -> Result<Step, String> {
        let version = self.tree.current_version().id();
        // A merge would give the rows of a foreign table a sound checksum.
        self.tables().check_names()?;
        let mut is_suspect = false;
        let merged = self.change(|| {
            // The library may merely move tables to another level, which changes the list at once. A merge gives the
            // turn back while it writes.
            self.changes.take_turn()?;
            merge()
                .inspect_err(|error| is_suspect = verify::is_damage(error))
                .map_err(|error| failure(&self.dir, &error))
        });
        if is_suspect {
            self.tables().check_contents()?;
        }
        merged?;
        Ok(if self.tree.current_version().id() == version { Step::Idle } else { Step::Done })
    }

    /// Whether all tables are to be written anew, without what is deleted.
    pub(super) fn is_rewrite_due(&self) -> bool {
        let tables = self.tables();
        tables.deleted >= tables.rewrite_from(self.futile.load(Ordering::Relaxed))
            || tables.are_largely_foreign() && !self.is_trimmed.load(Ordering::Relaxed)
    }

    /// Writes into the tree, publishes what came of it, and clears up after a failure.
    fn change(&self, write: impl FnOnce() -> Result<(), String>) -> Result<(), String> {
        self.changes.begin();
        let written = write();
        self.publish();
        let needed = || {
            let held: Vec<_> = self.published.lock().iter().filter_map(Weak::upgrade).collect();
            (held.iter().flat_map(|tables| tables.numbers()).collect(), self.tables().numbers().count())
        };
        self.changes.end(self.tree.current_version().id(), written.is_err(), needed);
        if written.is_err() {
            self.tables().check_names()?;
        }
        written
    }

    fn publish(&self) {
        let mut published = self.published.lock();
        let kept = self.changes.kept.lock().clone();
        let before = self.tables();
        let tables = Arc::new(Tables::of(&self.tree, kept, Some(&before), &before.owners));
        if !tables.numbers().eq(before.numbers()) {
            tables.note_identities();
        }
        published.retain(|tables| tables.strong_count() > 0);
        published.push(Arc::downgrade(&tables));
        self.tables.store(tables);
        drop(published);
        // This thread may wait for the disk, so the space is free when it goes on.
        if let Some(mut unread) = Arc::into_inner(before) {
            unread.runs.clear();
        }
    }
}

/// Rows on their way into a tree.
pub(super) struct Rows<'a> {
    ingestion: AnyIngestion<'a>,
    writing: Writing,
    dir: &'a Path,
    /// Holds one row at a time; reused.
    row: Vec<u8>,
}

impl Rows<'_> {
    pub(super) fn put(&mut self, key: &[u8], version: u64, value: &[u8]) -> Result<(), String> {
        self.row.clear();
        self.row.extend_from_slice(&version.to_le_bytes());
        self.row.extend_from_slice(value);
        self.ingestion
            .write(&*stored(key), self.row.as_slice())
            .map_err(|error| failure(self.dir, &error))?;
        self.wrote(key.len() + self.row.len())
    }

    pub(super) fn delete(&mut self, key: &[u8]) -> Result<(), String> {
        self.ingestion.write_tombstone(&*stored(key)).map_err(|error| failure(self.dir, &error))?;
        self.wrote(key.len())
    }

    fn wrote(&mut self, bytes: usize) -> Result<(), String> {
        let waited = self.writing.wrote(bytes as u64);
        waited.map_err(|error| format!("{}: {error}", self.dir.display()))
    }
}

/// The tables of one version of a tree: runs from new to old; the tables of a run are disjoint and ascend.
pub(super) struct Tables {
    runs: Vec<Vec<Table>>,
    level0_runs: usize,
    /// By the tables' numbers. One that couldn't be read is missing until the next change.
    outlines: BTreeMap<u64, Arc<Outline>>,
    owners: Owners,
    kept: Option<Kept>,
    /// The tree's number in the cache.
    tree_id: u64,
    bytes: u64,
    /// Keys of all tables, of which `deleted` say "deleted". A key counts once per table that has it.
    keys: u64,
    deleted: u64,
}

/// The last holder of a replaced table is mostly a core or a caller, and neither may wait for its file to be removed.
impl Drop for Tables {
    fn drop(&mut self) {
        if self.runs.iter().flatten().any(|table| table.is_deleted.load(Ordering::Acquire)) {
            let held = (std::mem::take(&mut self.runs), std::mem::take(&mut self.owners.tables));
            // Without a thread they are dropped here.
            let _ = self.files().remover.run(move || drop(held));
        }
    }
}

/// A value as it is stored: see [`Tables::versioned`].
pub(super) type TableValue = Slice;
/// A key of the tables, and its value; `None` = it is deleted.
pub(super) type TableRow = Result<(StoredKey, Option<TableValue>), String>;

impl Tables {
    fn of(tree: &AnyTree, kept: Option<Kept>, before: Option<&Self>, owners: &Owners) -> Self {
        let version = tree.current_version();
        let runs: Vec<Vec<Table>> =
            version.iter_levels().flat_map(|level| level.iter()).map(|run| run.to_vec()).collect();
        let sum = |of: fn(&Table) -> u64| runs.iter().flatten().map(of).sum();
        let bytes = sum(|table| table.metadata.file_size);
        let (keys, deleted) = (sum(|table| table.metadata.item_count), sum(Table::tombstone_count));
        let level0_runs = version.iter_levels().next().map_or(0, |level| level.iter().count());
        let outline = |table: &Table| {
            let known = before
                .filter(|before| before.kept == kept)
                .and_then(|before| before.outlines.get(&table.id()));
            Some((
                table.id(),
                known.cloned().or_else(|| Outline::of(table, kept.as_ref()).ok().map(Arc::new))?,
            ))
        };
        let outlines = runs.iter().flatten().filter_map(outline).collect();
        let tree_id = tree.id();
        let owners = owners.next(tree_id, runs.iter().flatten());
        Self { runs, level0_runs, outlines, owners, kept, tree_id, bytes, keys, deleted }
    }

    fn dir(&self) -> &Path {
        &self.owners.folder.path
    }

    fn files(&self) -> &Files {
        &self.owners.folder.files
    }

    /// Whether another flush may add a run. A damaged tree gets no compaction, and must still let its log go.
    pub(super) fn take_flushes(&self) -> bool {
        !self.are_piled_up() || self.damage().is_some() && self.level0_runs < DAMAGED_RUNS_MAX
    }

    /// Whether too many runs wait for compaction.
    pub(super) fn are_piled_up(&self) -> bool {
        self.level0_runs >= LEVEL0_RUNS_MAX
    }

    /// Whether the step that the library would take next isn't worth its cost.
    fn can_wait(&self, compact_after: u8) -> bool {
        self.are_few_and_small(compact_after) || self.are_due_by_tiny_ones(compact_after.into())
    }

    /// Whether level 0 is full only if its tiny tables count, and holds less than twice as many as make it full. Each
    /// move adds a tiny table, for which the receiver would write much of the tree anew.
    fn are_due_by_tiny_ones(&self, full: usize) -> bool {
        let sizes = || self.runs[..self.level0_runs].iter().flatten().map(|table| table.metadata.file_size);
        (full..(2 * full).min(LEVEL0_RUNS_MAX / 2)).contains(&sizes().count())
            && sizes().filter(|&size| size >= TINY_BYTES.min(self.bytes / TINY_PART)).count() < full
    }

    /// Whether there is only a little in level 0. The library would move a tree's first table down for five syncs.
    fn are_few_and_small(&self, compact_after: u8) -> bool {
        let is_all_in_level0 = self.level0_runs == self.runs.len();
        is_all_in_level0
            && self.numbers().count() < usize::from(compact_after)
            && self.bytes < MOVED_BYTES_MIN
    }

    /// Runs that wait for compaction.
    pub(super) fn level0_runs(&self) -> usize {
        self.level0_runs
    }

    /// Whether there are no tables.
    pub(super) fn is_empty(&self) -> bool {
        self.runs.is_empty()
    }

    #[cfg(test)]
    pub(super) fn runs(&self) -> usize {
        self.runs.len()
    }

    /// Names of its tables' files.
    pub(super) fn numbers(&self) -> impl Iterator<Item = u64> + '_ {
        self.runs.iter().flatten().map(Table::id)
    }

    /// Bytes on disk.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Keys with a value. A key counts once per table that has a value for it.
    fn rows_put(&self) -> u64 {
        self.keys - self.deleted
    }

    /// Number of deletions from which on all tables are written anew, without what is deleted. It is half the number of
    /// keys with a value, so that at least one row goes for each row that is written again. If the last rewrite freed
    /// little, because the deleted rows had not been there, it takes twice as many deletions as last time.
    fn rewrite_from(&self, futile: u64) -> u64 {
        (self.keys / 3).max(2 * futile).max(REWRITE_MIN)
    }

    /// Bytes that are left once everything is written anew. This is a guess from the mean size of a row, as if each
    /// deletion were of a row.
    fn bytes_undeleted(&self) -> u64 {
        self.bytes / self.keys.max(1) * self.rows_put().saturating_sub(self.deleted)
    }

    /// Whether so much is deleted that it is worth writing all tables anew.
    pub(super) fn are_mostly_deleted(&self) -> bool {
        self.deleted >= self.rewrite_from(0)
    }

    /// Bytes that `deleted` more deletions and these deleted ranges would free. This is a guess from the mean size of a
    /// row and the first key of each table. O(tables).
    pub(super) fn bytes_freed_by(&self, deleted: u64, ranges: &Ranges) -> u64 {
        let tables = self.runs.iter().flatten().map(|table| &table.metadata);
        let covered = tables.filter(|table| ranges.covering(&users(table.key_range.min())).is_some());
        let covered: u64 = covered.map(|table| table.file_size).sum();
        (covered + self.bytes / self.keys.max(1) * deleted).min(self.bytes)
    }

    /// The snapshot file that the last flush brought along.
    pub(super) fn meta(&self) -> Result<Option<Bytes>, String> {
        Ok(self.find(&META_KEY)?.map(|found| Bytes::copy_from_slice(&found)))
    }

    pub(super) fn versioned(&self, value: &[u8]) -> Result<Versioned, String> {
        let short = || format!("{}: a value of {} bytes has no version", self.dir().display(), value.len());
        let (version, value) = value.split_first_chunk().ok_or_else(short)?;
        Ok(Versioned { version: u64::from_le_bytes(*version), value: Bytes::copy_from_slice(value) })
    }
}

/// A user's key as it is stored. Keeps the order.
fn stored(key: &[u8]) -> Cow<'_, [u8]> {
    match key {
        [0xFF, rest @ ..] => Cow::Owned([&[0xFF, 0], rest].concat()),
        _ => Cow::Borrowed(key),
    }
}

/// The user's key that was stored as `key`.
fn users(key: &[u8]) -> StoredKey {
    match key {
        [0xFF, 0, rest @ ..] => StoredKey::new(&[&[0xFF], rest].concat()),
        _ => StoredKey::new(key),
    }
}

fn failure(path: &Path, error: &lsm_tree::Error) -> String {
    if let lsm_tree::Error::Io(error) = error
        && let Some(flaw) = error.get_ref().filter(|it| it.is::<Flaw>())
    {
        return flaw.to_string();
    }
    let remedy = if let lsm_tree::Error::Io(error) = error { open_files::note(error) } else { "" };
    format!("{}: {error}{remedy}", path.display())
}
