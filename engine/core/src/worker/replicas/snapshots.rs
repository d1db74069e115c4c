//! Saves, reads and removes the snapshots of state machines, which are stored as
//! `dump/s<shard>-r<replica>-g<generation>`. It also runs the background jobs in which state machines access their
//! own files.
//!
//! A WAL record may name a snapshot only after the file has been saved and its directory synced. A file that no
//! record names is never restored, and is removed at startup. A snapshot therefore needs no temporary name. The files
//! that are saved during one sync of the directory share the next one.
//!
//! A snapshot that may be small enough for the WAL is serialized in memory first. It gets a file only if it turns out
//! not to fit (`shard/src/replica/wal_snapshot.rs`).

use bytes::Bytes;
use floe_os::throttled;
use floe_raft::ReplicaId;
use floe_shard::output::{SnapshotRead, SnapshotRemove, SnapshotSave};
use floe_shard::state_machine::Job;
use floe_shard::{MultiRaft, ShardId};
use floe_wal::disk::{DiskCall, DiskCalls, DiskDone, DiskError, DiskPath, DiskResult, OpId, OpOwner};
use std::collections::BTreeMap;

/// The directory of the snapshots, relative to the data directory.
pub const SNAPSHOT_DIR: &str = "dump";

/// The path of a snapshot's file.
pub fn snapshot_path(shard: ShardId, replica: ReplicaId, generation: u64) -> DiskPath {
    format!("{SNAPSHOT_DIR}/{}", snapshot_name(shard, replica, generation)).into()
}

/// A snapshot's file name without the directory.
pub fn snapshot_name(shard: ShardId, replica: ReplicaId, generation: u64) -> String {
    format!("s{:016x}-r{:x}-g{generation:x}", shard.0, replica.get())
}

/// The shard that a file in the directory belongs to. This also recognizes the temporary names that earlier
/// releases used.
pub fn snapshot_shard(name: &str) -> Option<ShardId> {
    let id = name.strip_prefix('s')?.get(..16)?;
    u64::from_str_radix(id, 16).ok().map(ShardId)
}

#[derive(Clone, Copy)]
enum SnapshotStep {
    Serialize { is_small: bool },
    Save,
}

/// A snapshot whose file is saved, but whose name is not durable yet.
struct SavedFile {
    shard: ShardId,
    replica: ReplicaId,
    generation: u64,
    len: u64,
}

enum SnapshotOp {
    Save { shard: ShardId, replica: ReplicaId, generation: u64, step: SnapshotStep },
    SyncDirectory(Vec<SavedFile>),
    Read { token: u64, len: usize },
    Remove,
    Job { token: u64 },
}

/// The disk operations in flight for one core's snapshots and jobs.
#[derive(Default)]
pub struct Snapshots {
    ops: BTreeMap<u64, SnapshotOp>,
    last_op_number: u64,
    /// While the directory is being synced, the files that wait for its next sync.
    next_sync: Option<Vec<SavedFile>>,
}

impl Snapshots {
    /// Starts to save a snapshot.
    pub fn save(&mut self, save: SnapshotSave, multi: &MultiRaft, calls: &mut DiskCalls) {
        let is_wal_candidate = multi.is_wal_candidate(&save);
        let is_small = multi.is_small_save(&save);
        let SnapshotSave { shard, replica, generation, data, is_long } = save;
        let path = snapshot_path(shard, replica, generation);
        let (step, call) = if is_wal_candidate {
            (SnapshotStep::Serialize { is_small }, DiskCall::Serialize { path, data, is_small })
        } else {
            (SnapshotStep::Save, DiskCall::Save { path, data, is_long, is_small })
        };
        self.issue(SnapshotOp::Save { shard, replica, generation, step }, call, calls);
    }

    /// Starts to read part of a snapshot.
    pub fn read(&mut self, read: SnapshotRead, calls: &mut DiskCalls) {
        let SnapshotRead { token, shard, replica, generation, offset, len } = read;
        let path = snapshot_path(shard, replica, generation);
        let len = len as usize;
        self.issue(SnapshotOp::Read { token, len }, DiskCall::Read { path, offset, len }, calls);
    }

    /// Starts to remove a snapshot. Nothing waits for the result.
    pub fn remove(&mut self, remove: SnapshotRemove, calls: &mut DiskCalls) {
        let path = snapshot_path(remove.shard, remove.replica, remove.generation);
        self.issue(SnapshotOp::Remove, DiskCall::Remove { path }, calls);
    }

    /// Starts a state machine's job.
    pub fn run(&mut self, (token, job): (u64, Job), is_long: bool, calls: &mut DiskCalls) {
        self.issue(SnapshotOp::Job { token }, DiskCall::Run { job, is_long }, calls);
    }

    /// Handles the result of a disk operation, and passes it on to the replicas. `wal_has_room` says whether the WAL
    /// can take a shard's snapshot of a given length.
    pub fn on_disk(
        &mut self,
        number: u64,
        result: DiskResult,
        wal_has_room: &dyn Fn(ShardId, usize) -> bool,
        multi: &mut MultiRaft,
        calls: &mut DiskCalls,
    ) {
        match self.ops.remove(&number).expect("a completion names a call in flight") {
            SnapshotOp::Save { shard, replica, generation, step } => match (step, result) {
                (_, Err(error)) => report_failure(shard, replica, generation, &error, multi),
                (SnapshotStep::Serialize { is_small }, Ok(DiskDone::Read(snapshot))) => {
                    if wal_has_room(shard, snapshot.len())
                        && multi.keep_in_wal(shard, replica, generation, &snapshot)
                    {
                        return;
                    }
                    let path = snapshot_path(shard, replica, generation);
                    let call = DiskCall::Save { path, data: Box::new(snapshot), is_long: false, is_small };
                    self.issue(
                        SnapshotOp::Save { shard, replica, generation, step: SnapshotStep::Save },
                        call,
                        calls,
                    );
                }
                (SnapshotStep::Save, Ok(DiskDone::Saved(len))) => {
                    let file = SavedFile { shard, replica, generation, len };
                    // A sync that has already begun may miss the new name.
                    match &mut self.next_sync {
                        Some(files) => files.push(file),
                        None => self.sync_directory(vec![file], calls),
                    }
                }
                (_, Ok(other)) => panic!("saving a snapshot completed with {other:?}"),
            },
            SnapshotOp::SyncDirectory(files) => {
                for SavedFile { shard, replica, generation, len } in files {
                    match &result {
                        Ok(_) => multi.snapshot_saved(shard, replica, generation, Ok(len)),
                        Err(error) => report_failure(shard, replica, generation, error, multi),
                    }
                }
                if let Some(files) = self.next_sync.take().filter(|files| !files.is_empty()) {
                    self.sync_directory(files, calls);
                }
            }
            SnapshotOp::Read { token, len } => multi.snapshot_read(token, read_bytes(result, len)),
            SnapshotOp::Job { token } => {
                let done = match result {
                    Ok(DiskDone::Ran(done)) => Ok(done),
                    Ok(other) => panic!("a job completed with {other:?}"),
                    Err(error) => Err(error.to_string()),
                };
                if let Err(error) = &done {
                    throttled!(ERROR, "cannot read or write a state machine's files", %error);
                }
                multi.job_done(token, done);
            }
            SnapshotOp::Remove => {
                if let Err(error) = result {
                    throttled!(WARN, "cannot remove an old snapshot; will retry at the next start", %error);
                }
            }
        }
    }

    /// Whether nothing is in flight.
    pub fn is_idle(&self) -> bool {
        self.ops.is_empty()
    }

    fn sync_directory(&mut self, files: Vec<SavedFile>, calls: &mut DiskCalls) {
        self.next_sync = Some(Vec::new());
        self.issue(SnapshotOp::SyncDirectory(files), DiskCall::SyncDir { dir: SNAPSHOT_DIR.into() }, calls);
    }

    fn issue(&mut self, op: SnapshotOp, call: DiskCall, calls: &mut DiskCalls) {
        self.last_op_number += 1;
        self.ops.insert(self.last_op_number, op);
        calls.push((OpId { owner: OpOwner::Store, number: self.last_op_number }, call));
    }
}

fn report_failure(
    shard: ShardId,
    replica: ReplicaId,
    generation: u64,
    error: &DiskError,
    multi: &mut MultiRaft,
) {
    throttled!(WARN, "cannot save a snapshot; will retry", shard = shard.0, generation, %error);
    multi.snapshot_saved(shard, replica, generation, Err(error.to_string()));
}

fn read_bytes(result: DiskResult, len: usize) -> Result<Bytes, String> {
    match result {
        Ok(DiskDone::Read(bytes)) if bytes.len() <= len => Ok(bytes),
        Ok(other) => Err(format!("a read completed with {other:?}")),
        Err(error) => Err(error.to_string()),
    }
}
