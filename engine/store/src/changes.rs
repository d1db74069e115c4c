//! A tree's list of tables has one change at a time, and a change that failed leaves nothing behind.
//!
//! lsm-tree writes each list into a file of its own, `v<number>`, and has `current` name it by a rename. If what comes
//! after the rename fails, the library takes the change for undone: its next list gets the same number, and is written
//! over the file that `current` names. A kill just then would leave a tree that can't be opened. So a thread that is
//! about to change the list waits for its turn, and first makes `current` name the list that the library goes on from.
//!
//! The files of a failed flush or merge are removed as soon as nobody writes into the tree. Until then they can't be
//! told from files that others are writing. They can't wait for the next start, because the disk may be full.

use lsm_tree::file::rewrite_atomic;
use parking_lot::{Condvar, Mutex};
use std::collections::BTreeSet;
use std::fs::{self, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::panic::RefUnwindSafe;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::{self, ThreadId};
use std::time::Duration;

use super::tree::{CURRENT, Kept, TABLES, current_for};

/// How often a merge that can't be refused any more tries to have its turn, and the pause between.
const TRIES: u32 = 100;
const PAUSE: Duration = Duration::from_millis(100);

/// Who writes into a tree, and who may change its list of tables.
pub(super) struct Changes {
    dir: PathBuf,
    state: Mutex<State>,
    turn_ended: Condvar,
    /// What merges keep; `None` = everything.
    pub(super) kept: Mutex<Option<Kept>>,
}

/// lsm-tree requires this trait. Nothing panics while the state is locked, so a panic never leaves it half changed.
impl RefUnwindSafe for Changes {}

#[derive(Default)]
struct State {
    /// Number of the list that the library goes on from.
    list: u64,
    /// Only this thread changes the list.
    turn: Option<ThreadId>,
    /// Flushes and merges under way.
    writers: usize,
    /// A failure, or a kill before the start, may have left files.
    has_leftovers: bool,
}

impl Changes {
    /// For the tree in `dir`.
    pub(super) fn new(dir: &Path) -> Arc<Self> {
        let state = Mutex::new(State { has_leftovers: true, ..State::default() });
        Arc::new(Self { dir: dir.into(), state, turn_ended: Condvar::new(), kept: Mutex::default() })
    }

    /// The tree was opened with this list.
    pub(super) fn opened(&self, list: u64) {
        self.state.lock().list = list;
    }

    /// This thread begins to write into the tree.
    pub(super) fn begin(&self) {
        self.state.lock().writers += 1;
    }

    /// Waits until nobody else changes the list. Fails if `current` names another list and can't be rewritten.
    pub(super) fn take_turn(&self) -> Result<(), String> {
        let mut state = self.state.lock();
        while state.turn.is_some() {
            self.turn_ended.wait(&mut state);
        }
        state.turn = Some(thread::current().id());
        let list = state.list;
        drop(state);
        self.name_list(list).inspect_err(|_| self.give_turn_back())
    }

    /// Like [`Self::take_turn`], for a merge that has written all its tables. The library can't be told of an error any
    /// more, so this tries again for some seconds.
    ///
    /// # Panics
    /// If the directory can't be written for all that time: going on could ruin the tree.
    pub(super) fn await_turn(&self) {
        for _ in 0..TRIES {
            match self.take_turn() {
                Ok(()) => return,
                Err(error) => tracing::error!(%error, "a tree's `current` can't be written; trying again"),
            }
            thread::sleep(PAUSE);
        }
        panic!(
            "{}: `{CURRENT}` can't be written, and without that a change could ruin the tree: check the disk",
            self.dir.display()
        );
    }

    /// Lets others change the list. Does nothing if this thread doesn't have the turn.
    pub(super) fn give_turn_back(&self) {
        let mut state = self.state.lock();
        if state.turn == Some(thread::current().id()) {
            state.turn = None;
            self.turn_ended.notify_one();
        }
    }

    /// This thread has written what it had to, or has failed; `list` is the library's newest list. `needed` returns all
    /// tables that are still read, those of `list` among them, and how many `list` has.
    pub(super) fn end(&self, list: u64, has_failed: bool, needed: impl FnOnce() -> (BTreeSet<u64>, usize)) {
        let mut state = self.state.lock();
        if state.turn == Some(thread::current().id()) {
            state.turn = None;
            state.list = list;
            self.turn_ended.notify_one();
        }
        state.writers -= 1;
        state.has_leftovers |= has_failed;
        if state.has_leftovers && state.writers == 0 {
            let (needed, of_list) = needed();
            // `current` may name tables of the change that failed.
            let list = state.list;
            let cleared = self.name_list(list).and_then(|()| self.remove_leftovers(list, &needed));
            if let Err(error) = &cleared {
                tracing::warn!(%error, "files of a failed flush or merge can't be removed yet; the next flush tries again");
            }
            // A replaced table that somebody still reads goes with its last reader. If the library holds it as well,
            // the next call removes it.
            state.has_leftovers = cleared.is_err() || needed.len() > of_list;
        }
    }

    /// Makes `current` name this list, unless it does already.
    fn name_list(&self, list: u64) -> Result<(), String> {
        let path = self.dir.join(CURRENT);
        let fail = |error: io::Error| format!("{}: {error}", path.display());
        let read = |path: &Path| match fs::read(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            read => read.map(Some).map_err(|error| format!("{}: {error}", path.display())),
        };
        if read(&path)?.is_some_and(|current| current.starts_with(&list.to_le_bytes())) {
            return Ok(());
        }
        // Without the list there is nothing left to ruin, and the next change writes both files anew.
        let Some(bytes) = read(&self.dir.join(format!("v{list}")))? else { return Ok(()) };
        let text = current_for(list, &bytes);
        let overwrite = |_| {
            // A full disk may have no space for a new file, but the old file has as many bytes and can be overwritten.
            let file = OpenOptions::new().write(true).open(&path)?;
            file.write_all_at(&text, 0).and_then(|()| file.sync_all())
        };
        rewrite_atomic(&path, &text).or_else(overwrite).map_err(fail)
    }

    fn remove_leftovers(&self, list: u64, needed: &BTreeSet<u64>) -> Result<(), String> {
        let is_list_to_be =
            |name: &str| name.strip_prefix('v')?.parse().ok().map(|number: u64| number > list);
        remove_if(&self.dir, |name| name.starts_with(".tmp") || is_list_to_be(name) == Some(true))?;
        let is_unneeded = |name: &str| name.parse().is_ok_and(|number: u64| !needed.contains(&number));
        remove_if(&self.dir.join(TABLES), is_unneeded)
    }
}

fn remove_if(dir: &Path, is_leftover: impl Fn(&str) -> bool) -> Result<(), String> {
    let fail = |error: io::Error| format!("{}: {error}", dir.display());
    for entry in fs::read_dir(dir).map_err(fail)? {
        let entry = entry.map_err(fail)?;
        if entry.file_name().to_str().is_some_and(&is_leftover) {
            match fs::remove_file(entry.path()) {
                // Its last reader has just let go of it.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                removed => removed.map_err(fail)?,
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_failure_has_left_stays_as_long_as_somebody_writes() {
        let dir = tempfile::tempdir().unwrap();
        let table = dir.path().join(TABLES).join("7");
        fs::create_dir(dir.path().join(TABLES)).unwrap();
        fs::write(&table, "half a table").unwrap();
        fs::write(dir.path().join(CURRENT), 4_u64.to_le_bytes()).unwrap();
        let changes = Changes::new(dir.path());
        changes.opened(4);
        changes.begin();
        changes.begin();
        changes.end(4, true, || (BTreeSet::new(), 0));
        assert!(table.exists(), "it may be the other one's");
        changes.end(4, false, || (BTreeSet::new(), 0));
        assert!(!table.exists());
    }
}
