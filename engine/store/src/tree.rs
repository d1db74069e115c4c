//! One shard's tables on disk.
//!
//! A tree is a list of *runs*, from new to old. The tables of a run are disjoint and ascend. A flush adds a run, and a
//! merge makes one run of several neighbours. After each change the runs are published ([`Tables`]). Readers hold them
//! as long as they like, and need no lock.
//!
//! - `table`, `index`, `writer`: one table, and how it is made;
//! - `lookup`, `cursor`: gets and scans; `cache`, `files`, `page_cache`: where their blocks come from;
//! - `list`, `folder`, `opening`, `copies`: the tree's directory;
//! - `policy`, `merge`, `halves`: which runs are merged, and how;
//! - `verify`, `damage`, `scrub`: how bad files are found.
//!
//! The crate lsm-tree encodes and decodes the tables. Those parts of it are undocumented, so its version is pinned.
//!
//! ```text
//! key    as the user's; one that begins      0xFF 0x01: sorts after every user's key as it is stored
//!        with 0xFF has a 0x00 behind that
//! value  version u64 LE | the user's bytes   the flush's snapshot: mark, descriptor, membership, state hash
//! ```
//!
//! Invariants:
//! - Published tables hold every flush that has returned.
//! - A table is durable before a list names it. It goes only when no list that a start may find names it, and no view.

mod cache;
mod copies;
mod cursor;
mod damage;
mod files;
mod folder;
mod halves;
mod index;
mod list;
mod lookup;
mod merge;
mod opening;
mod page_cache;
mod policy;
mod scrub;
mod table;
mod tables;
mod verify;
mod writer;

pub(super) use cursor::Cursor;
pub(super) use files::Reach;
pub use list::tables_of_tree;
pub(super) use merge::Step;
pub(super) use policy::{RUNS_CROWDED, RUNS_MAX, RUNS_URGENT};
pub(super) use scrub::Scrub;
pub(super) use tables::Tables;
pub(super) use verify::check_whole;
pub(super) use writer::Rows;

use super::limiter::{Limiter, Reason};
use super::memtable::{Budget, Range};
use crate::LsmSettings;
use arc_swap::ArcSwap;
use files::Files;
use floe_os::open_files;
use floe_os::space::Needs;
use folder::Folder;
use list::List;
use lsm_tree::SeqNo;
use merge::Merges;
use parking_lot::Mutex;
use std::borrow::Cow;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use tables::Run;

/// Key of the row that holds the last flush's snapshot file. It sorts after every user's key, because a user's key that
/// begins with 0xFF is stored with a 0x00 behind that.
const META_KEY: [u8; 2] = [0xFF, 1];
/// Above the sequence number of every row.
const NEWEST: SeqNo = SeqNo::MAX >> 1;
/// The file in a tree's directory that names the newest list.
pub(super) const CURRENT: &str = "current";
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
        let largest = self.files.trees().iter().map(|tree| tree.size.disk_bytes).max();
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
    limiter: Arc<Limiter>,
}

impl Tree {
    fn new(folder: Arc<Folder>, list: u64, runs: Vec<Run>, shared: &TreeResources) -> Self {
        let tables = Arc::new(ArcSwap::from_pointee(Tables::new(&folder, runs)));
        shared.files.add_tree(&tables);
        let (list, limiter) = (Mutex::new(List::found(list)), shared.limiter.clone());
        Self { folder, tables, list, merges: Mutex::default(), limiter }
    }

    /// Closes the tree. `remove` is called when the last view of it is gone.
    pub(super) fn remove_by(self, remove: impl FnOnce() + Send + Sync + 'static) {
        self.folder.removal.get_or_init(|| Box::new(remove));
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
        let run = self.write_run(write, meta)?;
        let mut list = self.list.lock();
        let runs = self.tables().below(run);
        self.commit(&mut list, runs)
    }

    /// [`Tree::ingest`] that also drops the tables which lie within `deleted`. `write` is shown the others.
    pub(super) fn flush(
        &self,
        deleted: &[Range],
        write: impl FnOnce(&Tables, &mut Rows) -> Result<(), String>,
        meta: &[u8],
    ) -> Result<(), String> {
        // A merge that ended meanwhile would keep the rows of the dropped tables.
        let (mut list, tables) = (self.list.lock(), self.tables());
        let Some(left) = tables.without_covered(deleted) else {
            drop(list);
            return self.ingest(move |rows| write(&tables, rows), Some(meta));
        };
        drop(tables);
        let run = self.write_run(|rows| write(&left, rows), Some(meta))?;
        self.commit(&mut list, left.below(run))
    }

    fn write_run(
        &self,
        write: impl FnOnce(&mut Rows) -> Result<(), String>,
        meta: Option<&[u8]>,
    ) -> Result<Run, String> {
        let mut rows = Rows::new(self, Reason::Flush);
        let written = write(&mut rows)
            .and_then(|()| meta.map_or(Ok(()), |meta| rows.add(&META_KEY, Some(meta.into()))))
            .and_then(|()| rows.finish());
        // The whole directory may be gone.
        written.or_else(|error| self.tables().check_names().map_err(String::from).and(Err(error)))
    }

    /// Makes these the tree's runs, durably. After some errors they are published all the same.
    fn commit(&self, list: &mut List, mut runs: Vec<Run>) -> Result<(), String> {
        runs.retain(|run| !run.is_empty());
        let fail = |error: std::io::Error| failure(&self.folder.path, &error.into());
        list.prepare(&self.folder, &runs).map_err(fail)?;
        let before = self.tables();
        let (named, after) =
            (list.name(&self.folder, &before.runs, &runs), before.next(runs, before.kept.clone()));
        after.note_identities();
        self.tables.store(Arc::new(after));
        // This thread may wait for the disk, so the space is free when it goes on.
        if let Some(mut unread) = Arc::into_inner(before) {
            unread.runs.clear();
        }
        named.map_err(fail)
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
fn users(key: &[u8]) -> Cow<'_, [u8]> {
    match key {
        [0xFF, 0, rest @ ..] => Cow::Owned([&[0xFF], rest].concat()),
        _ => Cow::Borrowed(key),
    }
}

fn failure(path: &Path, error: &lsm_tree::Error) -> String {
    match error {
        lsm_tree::Error::Io(error) => format!("{}: {error}{}", path.display(), open_files::note(error)),
        _ => format!("{}: {error}", path.display()),
    }
}
