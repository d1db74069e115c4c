//! Saves a backup's checkpoints to disk, reopens them at startup, and removes them.
//!
//! A checkpoint is a shard's state as of the backup's snapshot. The node keeps it until the backup has copied it,
//! even across restarts. Cores request saves and removals as background tasks.
//!
//! A checkpoint is saved in the same way as the child of a split. For the durable store, that means hard links to
//! the shard's SSTables plus one small new SSTable, or just the rows if the shard is small and has no SSTables. For
//! the in-memory store it is the whole state. The file `checkpoints/<backup>-<number>` has the format of a shard's
//! snapshot.
//!
//! Invariant: a checkpoint's file is durably removed before the LSM tree that it refers to. Otherwise the file
//! could survive a crash and later refer to a different tree.

use crate::durable_dirs::DurableDirs;
use floe_core::views::MaintenanceError;
use floe_core::views::read_cell::ReadCells;
use floe_core::worker::MachineFactory;
use floe_os::clock;
use floe_os::pool::Pool;
use floe_os::throttled;
use floe_os::vfs::{DataPath, if_found};
use floe_raft::if_planted;
use floe_shard::transaction::Checkpoint;
use floe_shard::{
    BadPayload, DumpHead, SnapshotError, StateMachine, StateView, encode_snapshot, open_snapshot,
};
use parking_lot::Mutex;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

const DIR: &str = "checkpoints";
/// A shard cannot flush until its checkpoint has been saved, so several are saved in parallel.
const THREADS_MAX: usize = 4;

/// A checkpoint's file, and the state machine that holds its state.
struct SavedCheckpoint {
    path: DataPath,
    machine: Box<dyn StateMachine>,
}

/// Why a saved checkpoint cannot be reopened.
#[derive(Debug, thiserror::Error)]
enum CheckpointError {
    #[error("its name is not one that Floe uses")]
    Name,
    #[error(transparent)]
    Read(#[from] io::Error),
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    #[error("{0}")]
    Restore(BadPayload),
    #[error(transparent)]
    OtherBackup(#[from] MaintenanceError),
}

/// The files of a node's checkpoints.
pub struct CheckpointFiles {
    dir: DataPath,
    durable_dirs: DurableDirs,
    cells: Arc<ReadCells>,
    saved: Mutex<BTreeMap<u64, SavedCheckpoint>>,
    threads: Arc<Pool>,
}

impl CheckpointFiles {
    /// Opens the checkpoints saved before the last restart, and deletes any that cannot be opened. Call this before
    /// any LSM tree is created or removed.
    pub fn open(node_dir: &DataPath, cells: &Arc<ReadCells>, machines: &MachineFactory) -> Arc<Self> {
        let threads = Pool::new("floe-checkpoint", THREADS_MAX);
        let files = Arc::new(Self {
            dir: node_dir.join(DIR),
            durable_dirs: DurableDirs::default(),
            cells: cells.clone(),
            saved: Mutex::default(),
            threads,
        });
        // Read this first, because removing a file changes it. A time in the future counts as now.
        let unused_s = files.dir.stat().map_or(0, |dir| clock::wall_s().saturating_sub(dir.modified.0));
        // Only one backup's checkpoints are kept. A crash may have left files of an earlier one, so start with the
        // newest.
        let mut paths = files.dir.list().unwrap_or_default();
        paths.sort_by_cached_key(|path| Reverse(path.stat().map(|file| file.modified).ok()));
        for path in paths {
            if let Err(why) = files.open_one(&path, machines) {
                throttled!(WARN, "dropping a backup's checkpoint", %path, reason = %why);
                files.unlink(&path);
            }
        }
        cells.views.checkpoints.on_reopened((unused_s.max(0) as u64).saturating_mul(1_000_000_000));
        files
    }

    /// Saves the time of the last use as the directory's modification time. If that fails or is lost, the checkpoints
    /// only look older after a restart, until their backup uses them again.
    pub fn save_last_use_time(&self) {
        let dir = self.dir.clone();
        let now = clock::wall();
        let _ = self.threads.run(move || _ = dir.open().and_then(|dir| dir.set_modified(now)));
    }

    fn open_one(&self, path: &DataPath, machines: &MachineFactory) -> Result<(), CheckpointError> {
        let parse = |(backup, number)| {
            u128::from_str_radix(backup, 16).ok().zip(u64::from_str_radix(number, 16).ok())
        };
        let (backup, number) = path
            .file_name()
            .to_str()
            .and_then(|name| parse(name.split_once('-')?))
            .ok_or(CheckpointError::Name)?;

        let bytes = path.read()?;
        let (head, body) = open_snapshot(&bytes.into())?;
        // This comes first, because a tree that has been restored is no longer removed as a stray.
        let checkpoints = &self.cells.views.checkpoints;
        checkpoints.begin(clock::now(), backup, number)?;
        let mut machine = machines(head.shard);
        machine.internals_mut().freeze();
        if let Err(error) = machine.restore(&body) {
            checkpoints.release(backup, Some(&[number]));
            return Err(CheckpointError::Restore(error));
        }
        self.serve(number, head, SavedCheckpoint { path: path.clone(), machine });
        Ok(())
    }

    /// Saves a checkpoint in the background and then starts serving it. If saving fails, the checkpoint is
    /// released.
    pub fn save(self: &Arc<Self>, backup: u128, number: u64, checkpoint: Box<Checkpoint>) {
        let this = Arc::clone(self);
        let started = self.threads.run(move || {
            // The backup may have released the checkpoint while this task was queued.
            if !this.cells.views.checkpoints.has(number) {
                return;
            }

            let Checkpoint { head, machine, flush_guard } = *checkpoint;
            let mut machine = machine.into_inner().expect("nobody has locked it");
            let path = this.dir.join(format!("{backup:x}-{number:x}"));
            if let Err(error) = this.write(&path, &head, &mut *machine) {
                throttled!(ERROR, "a backup's checkpoint can't be saved", %path, %error);
                this.cells.views.checkpoints.release(backup, Some(&[number]));
            }

            drop(flush_guard);
            // If the checkpoint has been released, `serve` removes its files again.
            this.serve(number, head, SavedCheckpoint { path, machine });
        });
        if started.is_err() {
            self.cells.views.checkpoints.release(backup, Some(&[number]));
        }
    }

    fn write(&self, path: &DataPath, head: &DumpHead, machine: &mut dyn StateMachine) -> io::Result<()> {
        machine.internals_mut().freeze();
        let state = if machine.has_files() { machine.flush(head) } else { Some(machine.dump()) };
        let mut body = Vec::new();
        state.ok_or_else(|| io::Error::other("the state machine doesn't flush"))?.write(&mut body)?;
        machine.flush_ended();

        self.durable_dirs.ensure(&self.dir)?;
        let bytes = encode_snapshot(head, &body.into());
        if_planted!(Bug::CheckpointNotSynced => return path.write(&bytes));
        path.write_synced(&bytes)?;
        self.dir.sync()
    }

    /// Makes a saved checkpoint readable, or removes it if it is no longer wanted.
    fn serve(&self, number: u64, head: DumpHead, saved: SavedCheckpoint) {
        let state = saved.machine.view().map(|view| StateView { view, range: head.descriptor.range });
        self.saved.lock().insert(number, saved);
        let is_served = state.is_some_and(|state| self.cells.views.checkpoints.serve(number, state));
        if !is_served {
            self.remove_now(number);
        }
    }

    /// Removes a checkpoint in the background. If it is still being saved, it is removed as soon as that finishes.
    pub fn remove(self: &Arc<Self>, number: u64) {
        let this = Arc::clone(self);
        // If no thread can be started, the checkpoint remains until it expires an hour after the next start.
        let _ = self.threads.run(move || this.remove_now(number));
    }

    fn remove_now(&self, number: u64) {
        let saved = self.saved.lock().remove(&number);
        // Destroy the tree only if the file that refers to it is durably gone.
        if let Some(SavedCheckpoint { path, mut machine }) = saved
            && self.unlink(&path)
        {
            machine.destroy();
        }
    }

    /// Deletes a checkpoint's file. Returns whether it is durably gone.
    fn unlink(&self, path: &DataPath) -> bool {
        let removed = if_found(path.remove_file().and_then(|()| self.dir.sync()));
        if let Err(error) = &removed {
            throttled!(WARN, "a checkpoint can't be removed", %path, %error);
        }
        removed.is_ok()
    }

    /// Waits for the background threads to finish, and closes the checkpoints without deleting them.
    pub fn close(&self) {
        self.threads.close();
        self.saved.lock().clear();
    }
}
