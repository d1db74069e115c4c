//! Makes a backup's checkpoints durable, opens them at a start, and removes them.
//!
//! A checkpoint is saved as a split child is: hard links to the shard's tables and one small table, or the whole state
//! of a memory store. A small shard without tables saves only its rows. The file, `checkpoints/<backup>-<number>`, has
//! the format of a shard's snapshot.
//!
//! Invariant: a file is durably gone before the tree that it names is removed. Otherwise it might name another tree
//! later.

use crate::files;
use floe_core::views::read_cell::ReadCells;
use floe_core::worker::MachineFactory;
use floe_os::clock;
use floe_os::pool::Pool;
use floe_shard::transaction::Checkpoint;
use floe_shard::{DumpHead, StateMachine, StateView, encode_dump, open_dump};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

const DIR: &str = "checkpoints";
/// A shard can't flush until its checkpoint is saved, so several are saved at a time.
const THREADS_MAX: usize = 4;

/// A checkpoint's file, and the machine that has its state.
type Saved = (PathBuf, Box<dyn StateMachine>);

/// The files of a node's checkpoints.
pub(super) struct CheckpointFiles {
    dir: PathBuf,
    is_dir_durable: AtomicBool,
    cells: Arc<ReadCells>,
    saved: Mutex<BTreeMap<u64, Saved>>,
    threads: Arc<Pool>,
}

impl CheckpointFiles {
    /// Opens the checkpoints that an earlier start has saved. Call it before any tree is made or removed.
    pub(super) fn open(node_dir: &Path, cells: &Arc<ReadCells>, machines: &MachineFactory) -> Arc<Self> {
        let threads = Pool::new("floe-checkpoint", THREADS_MAX);
        let files = Arc::new(Self {
            dir: node_dir.join(DIR),
            is_dir_durable: AtomicBool::new(false),
            cells: cells.clone(),
            saved: Mutex::default(),
            threads,
        });
        for path in fs::read_dir(&files.dir).into_iter().flatten().flatten().map(|entry| entry.path()) {
            if let Err(why) = files.open_one(&path, machines) {
                tracing::warn!(path = %path.display(), "a backup's checkpoint is dropped: {why}");
                files.unlink(&path);
            }
        }
        files
    }

    fn open_one(&self, path: &Path, machines: &MachineFactory) -> Result<(), String> {
        let parse = |(backup, number)| {
            u128::from_str_radix(backup, 16).ok().zip(u64::from_str_radix(number, 16).ok())
        };
        let (backup, number) = path
            .file_name()
            .and_then(|it| parse(it.to_str()?.split_once('-')?))
            .ok_or("its name is none of Floe's")?;
        let bytes = fs::read(path).map_err(|error| error.to_string())?;
        let (head, body) = open_dump(&bytes.into()).map_err(|error| error.to_string())?;
        let mut machine = machines(head.shard);
        machine.freeze();
        machine.restore(&body).map_err(|error| error.to_string())?;
        self.cells.views.checkpoints.begin(clock::now(), backup, number)?;
        self.serve(number, head, (path.into(), machine));
        Ok(())
    }

    /// Saves a checkpoint in the background. It is served from then on, or dropped if that fails.
    pub(super) fn save(self: &Arc<Self>, backup: u128, number: u64, checkpoint: Box<Checkpoint>) {
        let this = Arc::clone(self);
        let started = self.threads.run(move || {
            if !this.cells.views.checkpoints.has(number) {
                return;
            }
            let Checkpoint { head, machine, flush_guard } = *checkpoint;
            let mut machine = machine.into_inner().expect("nobody has locked it");
            let path = this.dir.join(format!("{backup:x}-{number:x}"));
            if let Err(error) = this.write(&path, &head, &mut *machine) {
                tracing::error!(path = %path.display(), %error, "a backup's checkpoint can't be saved");
                this.cells.views.checkpoints.release(backup, Some(&[number]));
            }
            drop(flush_guard);
            this.serve(number, head, (path, machine));
        });
        if started.is_err() {
            self.cells.views.checkpoints.release(backup, Some(&[number]));
        }
    }

    fn write(&self, path: &Path, head: &DumpHead, machine: &mut dyn StateMachine) -> io::Result<()> {
        machine.freeze();
        let (state, mut body) =
            (if machine.has_files() { machine.flush(head) } else { Some(machine.dump()) }, Vec::new());
        state.ok_or_else(|| io::Error::other("the state machine doesn't flush"))?.write(&mut body)?;
        machine.flush_ended();
        if !self.is_dir_durable.load(Ordering::Relaxed) || !self.dir.exists() {
            fs::create_dir_all(&self.dir)?;
            files::sync(&self.dir.join(".."))?;
            self.is_dir_durable.store(true, Ordering::Relaxed);
        }
        files::write(path, &encode_dump(head, &body.into()))?;
        files::sync(&self.dir)
    }

    fn serve(&self, number: u64, head: DumpHead, saved: Saved) {
        let state = saved.1.view().map(|view| StateView { view, range: head.descriptor.range });
        self.saved.lock().insert(number, saved);
        if !state.is_some_and(|state| self.cells.views.checkpoints.serve(number, state)) {
            self.remove_now(number);
        }
    }

    /// Removes a checkpoint in the background. One that is still being saved is removed right after that.
    pub(super) fn remove(self: &Arc<Self>, number: u64) {
        let this = Arc::clone(self);
        // Without a thread it stays until an hour after the next start.
        let _ = self.threads.run(move || this.remove_now(number));
    }

    fn remove_now(&self, number: u64) {
        let saved = self.saved.lock().remove(&number);
        if let Some((_, mut machine)) = saved.filter(|(path, _)| self.unlink(path)) {
            machine.destroy();
        }
    }

    /// Returns whether the file is durably gone.
    fn unlink(&self, path: &Path) -> bool {
        let removed = files::if_found(fs::remove_file(path).and_then(|()| files::sync(&self.dir)));
        if let Err(error) = &removed {
            tracing::warn!(path = %path.display(), %error, "a checkpoint can't be removed");
        }
        removed.is_ok()
    }

    /// Returns when no thread works on the files any more.
    pub(super) fn close(&self) {
        self.threads.close();
        self.saved.lock().clear();
    }
}
