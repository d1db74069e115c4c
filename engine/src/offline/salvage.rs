//! Finds corrupt tables in the directory of a stopped node, and drops their rows on request. `floe salvage` uses it.

use super::{DirectorySurvey, lock, survey_locked};
use floe_core::worker::snapshots::snapshot_path;
use floe_raft::{EntryKind, Membership};
use floe_shard::{ShardId, ShardState, open_dump};
use floe_store::Corruption;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::Path;

/// What was found in the tables of one replica.
#[derive(Debug)]
pub enum Salvaged {
    /// They are corrupt, and the shard has no other replica. Nothing was changed.
    OnlyCopy(Corruption),
    /// They are corrupt, and the shard has other replicas. Nothing was changed, because the replicas would differ.
    Replicated(Corruption),
    /// They were corrupt, and were rewritten without the lost ranges.
    Dropped(Corruption),
    /// They can't be examined or rewritten, for this reason.
    Failed(String),
}

/// Reads the tables of all replicas, and returns the replicas that have a problem. The shards in `drop` lose their
/// unreadable key ranges if they have no other replica.
///
/// # Errors
/// A node is running on the directory, its WAL can't be replayed, or it has no replica of a shard in `drop`.
pub fn salvage_directory(dir: &Path, drop: &[ShardId]) -> Result<BTreeMap<ShardId, Salvaged>, String> {
    let _lock = lock(dir, File::try_lock).map_err(|error| error.to_string())?;
    let survey = survey_locked(dir).map_err(|error| error.to_string())?;
    if !survey.is_sound() {
        return Err("the WAL is corrupt, so the node's shards are unknown: run `floe wal verify`".into());
    }
    let replicas = newest_replicas(&survey);
    if let Some(shard) = drop.iter().find(|shard| !replicas.contains_key(shard)) {
        return Err(format!("{} has no replica of shard {}", dir.display(), shard.0));
    }
    let mut found = BTreeMap::new();
    // A replica without a snapshot has no tables.
    for (shard, state) in replicas.into_iter().filter(|(_, state)| state.generation > 0) {
        let salvaged = salvage_replica(dir, state, drop.contains(&shard));
        if let Some(salvaged) = salvaged.unwrap_or_else(|why| Some(Salvaged::Failed(why))) {
            found.insert(shard, salvaged);
        }
    }
    Ok(found)
}

/// After the number of cores has changed, several WAL streams can hold a shard. A start takes the newest state, too.
fn newest_replicas(survey: &DirectorySurvey) -> BTreeMap<ShardId, &ShardState> {
    let mut states = Vec::from_iter(survey.streams.iter().flat_map(|stream| stream.shards.values()));
    states.sort_by_key(|state| (state.replica, state.home_epoch));
    states.into_iter().map(|state| (state.shard, state)).collect()
}

fn salvage_replica(dir: &Path, state: &ShardState, may_drop: bool) -> Result<Option<Salvaged>, String> {
    let path = dir.join(&*snapshot_path(state.shard, state.replica, state.generation));
    let bytes = fs::read(&path).map_err(|error| format!("{}: {error}", path.display()))?;
    let (head, body) = open_dump(&bytes.into()).map_err(|error| format!("{}: {error}", path.display()))?;
    let last_change = state.entries.iter().rfind(|entry| entry.kind == EntryKind::Membership);
    let members =
        last_change.and_then(|entry| Membership::decode(&entry.data)).map_or(head.membership, |it| it.0);
    let mut all = members.voters.iter().chain(&members.voters_outgoing).chain(&members.learners);
    let is_only_copy = all.all(|&id| id == state.replica);
    let corruption = floe_store::salvage(dir, &body, may_drop && is_only_copy)?;
    Ok(match (is_only_copy, may_drop) {
        _ if corruption.errors.is_empty() => None,
        (false, _) => Some(Salvaged::Replicated(corruption)),
        (true, false) => Some(Salvaged::OnlyCopy(corruption)),
        (true, true) => Some(Salvaged::Dropped(corruption)),
    })
}
