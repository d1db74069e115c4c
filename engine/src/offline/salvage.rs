//! Finds corrupt SSTables in a stopped node's directory and, on request, drops the rows that cannot be read. This
//! implements `floe salvage`.
//!
//! Rows are dropped only from a shard's sole replica. Dropping them from one of several replicas would make the
//! replicas diverge.

use super::{DirectorySurvey, OfflineError, lock, survey_locked};
use bytes::Bytes;
use floe_core::worker::snapshots::snapshot_path;
use floe_raft::{EntryKind, Membership};
use floe_shard::{DumpError, ShardId, ShardState, open_dump};
use floe_store::Corruption;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

/// The result for a replica whose SSTables have a problem.
#[derive(Debug)]
pub enum Salvaged {
    /// The SSTables are corrupt, and the shard has no other replica. Nothing was changed.
    OnlyCopy(Corruption),
    /// The SSTables are corrupt, and the shard has other replicas. Nothing was changed, because the replicas would
    /// diverge.
    Replicated(Corruption),
    /// The SSTables were corrupt, and have been rewritten without the unreadable key ranges.
    Dropped(Corruption),
    /// The SSTables cannot be examined or rewritten, for the given reason.
    Failed(SalvageError),
}

/// Why a directory, or one of its replicas, cannot be salvaged.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SalvageError {
    /// The directory cannot be inspected.
    #[error(transparent)]
    Directory(#[from] OfflineError),
    /// The WAL cannot be replayed.
    #[error("the WAL is corrupt, so the node's shards are unknown: run `floe wal verify`")]
    CorruptWal,
    /// The directory has no replica of a shard whose rows should be dropped.
    #[error("{} has no replica of shard {shard}", dir.display())]
    NoReplica { dir: PathBuf, shard: u64 },
    /// A replica's snapshot cannot be read.
    #[error("{}: {error}", path.display())]
    Read { path: PathBuf, error: io::Error },
    /// A replica's snapshot is invalid.
    #[error("{}: {error}", path.display())]
    Snapshot { path: PathBuf, error: DumpError },
    /// The store cannot examine or rewrite a replica's SSTables, for this reason.
    #[error("{0}")]
    Tables(String),
}

/// Reads the SSTables of all replicas, and returns the replicas that have a problem. For each shard in `drop` that
/// has no other replica, the unreadable key ranges are removed.
///
/// # Errors
/// Fails if a node is running on the directory, if its WAL cannot be replayed, or if it has no replica of a shard
/// in `drop`.
pub fn salvage_directory(dir: &Path, drop: &[ShardId]) -> Result<BTreeMap<ShardId, Salvaged>, SalvageError> {
    let _lock = lock(dir, File::try_lock)?;
    let survey = survey_locked(dir)?;
    if !survey.is_sound() {
        return Err(SalvageError::CorruptWal);
    }
    let replicas = newest_replicas(&survey);
    if let Some(shard) = drop.iter().find(|shard| !replicas.contains_key(shard)) {
        return Err(SalvageError::NoReplica { dir: dir.to_owned(), shard: shard.0 });
    }

    let mut found = BTreeMap::new();
    // A replica without a snapshot has no SSTables.
    for (shard, replica) in replicas.into_iter().filter(|(_, replica)| replica.state.generation > 0) {
        let salvaged = salvage_replica(dir, replica, drop.contains(&shard));
        if let Some(salvaged) = salvaged.unwrap_or_else(|why| Some(Salvaged::Failed(why))) {
            found.insert(shard, salvaged);
        }
    }
    Ok(found)
}

/// A replica as the WAL describes it.
struct Replica<'a> {
    state: &'a ShardState,
    /// Its snapshot, if that is in the WAL instead of a file.
    wal_snapshot: Option<&'a Bytes>,
}

/// Returns the newest state of each shard, as a node does at startup. Several WAL streams can hold the same shard
/// after the number of cores has changed.
fn newest_replicas(survey: &DirectorySurvey) -> BTreeMap<ShardId, Replica<'_>> {
    let mut replicas = Vec::new();
    for stream in &survey.streams {
        for (shard, state) in &stream.shards {
            replicas.push(Replica { state, wal_snapshot: stream.snapshots.get(shard) });
        }
    }
    replicas.sort_by_key(|replica| (replica.state.replica, replica.state.home_epoch));
    replicas.into_iter().map(|replica| (replica.state.shard, replica)).collect()
}

fn salvage_replica(dir: &Path, replica: Replica, may_drop: bool) -> Result<Option<Salvaged>, SalvageError> {
    let Replica { state, wal_snapshot } = replica;
    let path = dir.join(&*snapshot_path(state.shard, state.replica, state.generation));
    let bytes = match wal_snapshot {
        Some(snapshot) => snapshot.clone(),
        None => fs::read(&path).map_err(|error| SalvageError::Read { path: path.clone(), error })?.into(),
    };
    let (head, body) = open_dump(&bytes).map_err(|error| SalvageError::Snapshot { path, error })?;

    // The latest membership change in the Raft log supersedes the membership in the snapshot.
    let last_change = state.entries.iter().rfind(|entry| entry.kind == EntryKind::Membership);
    let members =
        last_change.and_then(|entry| Membership::decode(&entry.data)).map_or(head.membership, |it| it.0);
    let mut all = members.voters.iter().chain(&members.voters_outgoing).chain(&members.learners);
    let is_only_copy = all.all(|&id| id == state.replica);

    let corruption =
        floe_store::salvage(dir, &body, may_drop && is_only_copy).map_err(SalvageError::Tables)?;
    Ok(match (is_only_copy, may_drop) {
        _ if corruption.errors.is_empty() => None,
        (false, _) => Some(Salvaged::Replicated(corruption)),
        (true, false) => Some(Salvaged::OnlyCopy(corruption)),
        (true, true) => Some(Salvaged::Dropped(corruption)),
    })
}
