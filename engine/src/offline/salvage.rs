//! Finds corrupt SSTables in a stopped node's directory and, on request, drops the rows that cannot be read. This
//! implements `floe salvage`.
//!
//! Rows are dropped only from a shard's sole replica. Dropping them from one of several replicas would make the
//! replicas diverge.
//!
//! A corrupt snapshot in the WAL keeps the whole node from starting. Its shard cannot be saved, but giving it up lets
//! the node start with the others (`wal_patches.rs`).

use super::wal_patches::Patch;
use super::{DirectorySurvey, OfflineError, lock, open, survey_locked};
use bytes::Bytes;
use floe_core::progress;
use floe_core::worker::snapshots::snapshot_path;
use floe_os::vfs::DataPath;
use floe_raft::{EntryKind, Membership};
use floe_shard::{Descriptor, ShardId, ShardState, SnapshotError, open_snapshot};
use floe_store::Corruption;
use std::collections::{BTreeMap, BTreeSet};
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
    /// A snapshot in the WAL is corrupt, so the node does not start. Nothing was changed.
    BlocksWal {
        /// Whether the shard still needs that snapshot, and so has lost its rows.
        is_needed: bool,
    },
    /// The node starts again in spite of the shard's corrupt snapshot in the WAL.
    WalUnblocked {
        /// As in [`Salvaged::BlocksWal`].
        is_needed: bool,
    },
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
    /// A corrupt record cannot be trusted with the vote and the log of a replica that others rely on.
    #[error(
        "the WAL has a corrupt snapshot of shard {0}, which has other replicas: treat this node's disk as lost, and \
         let the others replace its replicas"
    )]
    CorruptReplicatedSnapshot(u64),
    /// The WAL cannot be rewritten.
    #[error("can't rewrite the WAL: {0}")]
    Patch(io::Error),
    /// The boot record cannot be rewritten.
    #[error("can't rewrite node.floe: {0}")]
    BootRecord(io::Error),
    /// The directory has no replica of a shard whose rows should be dropped.
    #[error("{} has no replica of shard {shard}", dir.display())]
    NoReplica { dir: PathBuf, shard: u64 },
    /// The command cannot act as the owner of the node's files.
    #[error("the node could not use the new files: {0}. Run the command as the user that owns node.floe")]
    Owner(io::Error),
    /// A replica's snapshot cannot be read.
    #[error("{}: {error}", path.display())]
    Read { path: PathBuf, error: io::Error },
    /// A replica's snapshot is invalid.
    #[error("{}: {error}", path.display())]
    Snapshot { path: PathBuf, error: SnapshotError },
    /// The store cannot examine or rewrite a replica's SSTables, for this reason.
    #[error("{0}")]
    Tables(String),
}

/// Reads the SSTables of all replicas, and returns the replicas that have a problem. For each shard in `drop` that
/// has no other replica, the unreadable key ranges are removed. The files of all other shards stay as they are.
///
/// `before_changes` is called with the ids of the user and the group that own the node's files, unless `drop` is empty.
///
/// # Errors
/// Fails if a node is running on the directory, if its WAL cannot be replayed, or if it has no replica of a shard
/// in `drop`.
pub fn salvage_directory(
    dir: &Path,
    drop: &[ShardId],
    before_changes: impl FnOnce(u32, u32) -> io::Result<()>,
) -> Result<BTreeMap<ShardId, Salvaged>, SalvageError> {
    let dir = &open(dir)?;
    let _lock = lock(dir, false)?;
    let (survey, patches) = survey_with_patches(&dir.read_only())?;
    if !drop.is_empty() {
        let owner = dir.join("node.floe").stat().map(|stat| stat.owner);
        owner.and_then(|(user, group)| before_changes(user, group)).map_err(SalvageError::Owner)?;
        crate::upgrade::maybe_end_rollback(dir, &survey.record).map_err(SalvageError::BootRecord)?;
    }
    let mut replicas = newest_replicas(&survey);
    let blocking = blocking_shards(&patches, &replicas)?;
    if let Some(shard) = drop.iter().find(|shard| !replicas.contains_key(shard) && !blocking.contains(shard))
    {
        return Err(SalvageError::NoReplica { dir: dir.to_path_buf(), shard: shard.0 });
    }

    let mut found = BTreeMap::new();
    let unblocks = blocking.iter().all(|shard| drop.contains(shard));
    if unblocks {
        patches.iter().try_for_each(|patch| patch.write(dir)).map_err(SalvageError::Patch)?;
    }
    for shard in blocking {
        let snapshot = replicas.remove(&shard).and_then(|replica| replica.wal_snapshot);
        let is_needed = snapshot.is_some_and(|snapshot| open_snapshot(snapshot).is_err());
        found.insert(
            shard,
            if unblocks { Salvaged::WalUnblocked { is_needed } } else { Salvaged::BlocksWal { is_needed } },
        );
    }

    // A replica without a snapshot has no SSTables.
    for (shard, replica) in replicas.into_iter().filter(|(_, replica)| replica.state.generation > 0) {
        let salvaged = salvage_replica(dir, replica, drop.contains(&shard));
        if let Some(salvaged) = salvaged.unwrap_or_else(|why| Some(Salvaged::Failed(why))) {
            found.insert(shard, salvaged);
        }
    }
    Ok(found)
}

/// Accepts that the WAL has lost its end, so that the node starts with the rest. Returns whether it had.
///
/// This deletes the progress file. The node then treats its directory as a copy, so replicas that have others cannot
/// help to erase the lost writes there.
///
/// # Errors
/// Fails if a node is running on the directory, or if the rest of its WAL is corrupt too.
pub fn truncate_wal(dir: &Path) -> Result<bool, SalvageError> {
    let dir = &open(dir)?;
    let _lock = lock(dir, false)?;
    if survey_locked(dir, &[], true)?.is_sound() {
        return Ok(false);
    }
    if !survey_locked(dir, &[], false)?.is_sound() {
        return Err(SalvageError::CorruptWal);
    }
    dir.join(progress::FILE).remove_file().and_then(|()| dir.sync()).map_err(SalvageError::Patch)?;
    Ok(true)
}

/// Surveys the WAL. If it is corrupt only within snapshots, the result describes it as the patches would leave it.
fn survey_with_patches(dir: &DataPath) -> Result<(DirectorySurvey, Vec<Patch>), SalvageError> {
    let mut survey = survey_locked(dir, &[], true)?;
    let mut patches = Vec::new();
    for stream in &survey.streams {
        let losses = stream.findings.iter().filter(|finding| finding.is_loss);
        patches
            .extend(losses.filter_map(|finding| Patch::of(dir, survey.record.store_uuid, stream, finding)));
    }
    if !patches.is_empty() {
        survey = survey_locked(dir, &patches, true)?;
    }
    if survey.is_sound() { Ok((survey, patches)) } else { Err(SalvageError::CorruptWal) }
}

/// Returns the shards whose snapshots the patches give up, after checking that each has no other replica.
fn blocking_shards(
    patches: &[Patch],
    replicas: &BTreeMap<ShardId, Replica>,
) -> Result<BTreeSet<ShardId>, SalvageError> {
    let mut shards = BTreeSet::new();
    for recorded in patches.iter().flat_map(|patch| &patch.frame.replicas) {
        let state = replicas.get(&recorded.shard).map_or(recorded, |replica| replica.state);
        let is_alone = match last_change(state) {
            Some(members) => is_only_member(state, &members),
            None => {
                Descriptor::decode(&state.descriptor).is_ok_and(|descriptor| descriptor.replicas.len() == 1)
            }
        };
        if !is_alone {
            return Err(SalvageError::CorruptReplicatedSnapshot(state.shard.0));
        }
        shards.insert(state.shard);
    }
    Ok(shards)
}

/// Returns the latest membership change in the Raft log, which supersedes the membership in the snapshot.
fn last_change(state: &ShardState) -> Option<Membership> {
    let entry = state.entries.iter().rfind(|entry| entry.kind == EntryKind::Membership)?;
    Membership::decode(&entry.data).map(|(members, _)| members)
}

fn is_only_member(state: &ShardState, members: &Membership) -> bool {
    members
        .voters
        .iter()
        .chain(&members.voters_outgoing)
        .chain(&members.learners)
        .all(|&id| id == state.replica)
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

fn salvage_replica(
    dir: &DataPath,
    replica: Replica,
    may_drop: bool,
) -> Result<Option<Salvaged>, SalvageError> {
    let Replica { state, wal_snapshot } = replica;
    let file = dir.join(&*snapshot_path(state.shard, state.replica, state.generation));
    let path = file.to_path_buf();
    let bytes = match wal_snapshot {
        Some(snapshot) => snapshot.clone(),
        None => file.read().map_err(|error| SalvageError::Read { path: path.clone(), error })?.into(),
    };
    let (head, body) = open_snapshot(&bytes).map_err(|error| SalvageError::Snapshot { path, error })?;

    let is_only_copy = is_only_member(state, &last_change(state).unwrap_or(head.membership));

    let corruption =
        floe_store::salvage(dir, &body, may_drop && is_only_copy).map_err(SalvageError::Tables)?;
    if corruption.errors.is_empty() {
        return Ok(None);
    }
    let salvaged = if !is_only_copy {
        Salvaged::Replicated(corruption)
    } else if may_drop {
        Salvaged::Dropped(corruption)
    } else {
        Salvaged::OnlyCopy(corruption)
    };
    Ok(Some(salvaged))
}
