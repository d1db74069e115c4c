//! The last step of a core's startup. From what `start.rs` has read, it opens the core's WAL for writing and
//! restores each shard's replica.
//!
//! If a replica's snapshot or files are corrupt, the node still starts, and the replica is marked as having lost
//! its state so that it can be repaired. Errors that say nothing about the data, such as I/O errors, fail the start
//! instead.

use super::bootstrap;
use super::start::{FoundAtStart, FoundShard};
use crate::boot_record::{BootRecord, stream_name};
use crate::metrics::set;
use crate::seam::{Effects, Event, Failure, StartReport};
use crate::tuning::{CoreTuning, FRAMES_IN_FLIGHT_MAX};
use crate::worker::WorkerConfig;
use crate::worker::replicas::promise::{DurablePromise, wanted_promise_ns};
use crate::worker::replicas::snapshots::snapshot_path;
use bytes::Bytes;
use floe_raft::{Entry, EntryKind, Mark, Membership, Nanos};
use floe_shard::ShardState;
use floe_shard::{MultiRaft, Results, ShardId, StateMachine, kinds, open_snapshot_with};
use floe_wal::{Record, Wal, WalConfig};
use std::sync::Arc;

/// Opens the WAL after its recovered end, and restores the replicas.
pub(crate) fn open(
    now: Nanos,
    config: &WorkerConfig,
    seed: u64,
    record: &Arc<BootRecord>,
    found: FoundAtStart,
    effects: &mut Effects,
) -> Result<(Wal, MultiRaft, DurablePromise), Failure> {
    let stream = record.current().first + u32::from(config.me.core);
    let wal_config = wal_config(config, record, stream);
    let mut wal = Wal::new(wal_config, found.own.as_ref(), now, &mut effects.disk);
    wal.share_disk(config.node_budgets.disk_queue.clone(), config.cores);
    // The settings that `config` lacks arrive with the first `Input::Tune`.
    wal.tune(&config.wal, CoreTuning::default().seal_after_ns, 0);

    let mut multi = MultiRaft::new(config.me, config.shard.clone(), record.boot_epoch, seed);
    if config.shortcuts.fast_path {
        multi.enable_fast_path();
    }
    if config.shortcuts.transactions {
        multi.enable_transaction_shortcuts();
    }
    multi.replicas_mut().set_copy(config.progress.is_copy());
    config.cells.keep_unread_views(config.shortcuts.unread_views_max);
    // Requests that wait for one locked key must not use up all the core's request slots.
    multi.outbox_mut().limit_blocked(config.requests_max / 2);
    let promise =
        DurablePromise::start(now, wanted_promise_ns(&config.shard.raft), &found, &mut wal, &mut multi);
    let report = report(record, &found);

    // Copy tombstones from old streams into this core's own, because the old streams will be removed.
    for (&shard, &lowest_replica) in &found.tombstones {
        let own = found.own.as_ref().and_then(|own| own.tombstones.get(&shard));
        if own.is_none_or(|&own| own < lowest_replica) {
            wal.append(Record::ShardTombstone { shard, lowest_replica });
        }
        multi.placement_mut().forbid(shard, lowest_replica);
    }

    let known: std::collections::BTreeSet<ShardId> =
        found.shards.iter().map(|found| found.state.shard).collect();
    for shard in found.shards {
        restore(now, config, shard, &mut multi)?;
    }
    set(&config.metrics.replicas_damaged, multi.corrupt_replicas() as u64);
    let is_known = |shard| known.contains(&shard) || found.tombstones.contains_key(&shard);
    bootstrap::create_initial_replicas(now, config, record, &mut multi, is_known);

    tracing::debug!(
        node = config.me.node.0,
        core = config.me.core,
        shards = report.shards,
        frames = report.frames,
        wal_bytes = report.bytes,
        torn_bytes = report.torn_bytes,
        rehomed = report.rehomed,
        "core recovered"
    );
    config
        .metrics
        .change_leaders()
        .extend(multi.replicas().shards().filter(|&shard| shard != ShardId::META).map(|shard| (shard, None)));
    effects.events.push(Event::Started(report));
    Ok((wal, multi, promise))
}

fn wal_config(config: &WorkerConfig, record: &BootRecord, stream: u32) -> WalConfig {
    let settings = &config.wal;
    WalConfig {
        dir: format!("wal/{}", stream_name(stream)).into(),
        stream,
        store_uuid: record.store_uuid,
        boot_epoch: record.boot_epoch,
        segment_bytes_min: settings.segment_bytes_min,
        segment_bytes_max: settings.segment_bytes_max,
        frames_in_flight: FRAMES_IN_FLIGHT_MAX,
        frame_bytes_max: settings.frame_bytes_max,
        spares: settings.spares,
        seal_idle_ns: CoreTuning::default().seal_after_ns,
        has_parity: !record.may_roll_back,
        progress: Some(config.progress.stream_slots(config.me.core)),
    }
}

fn report(record: &BootRecord, found: &FoundAtStart) -> StartReport {
    let (frames, bytes, torn_bytes) = found.replayed;
    let shards = || found.shards.iter().filter(|found| found.state.shard != ShardId::META);
    StartReport {
        shards: shards().count(),
        frames,
        bytes,
        torn_bytes,
        rehomed: shards().filter(|found| found.moved).count(),
        boot_epoch: record.boot_epoch,
        store_uuid: record.store_uuid,
    }
}

/// Drops the log entries that the state machine's files already include. A crash between a flush and its WAL record
/// leaves such entries. The last of them, `to`, was logged before it was applied, so it must be in the log. Returns
/// `false` if it is not.
fn skip_applied(state: &mut ShardState, to: Mark) -> bool {
    if to != state.flushed {
        let Some(at) = state.entries.iter().position(|entry| entry.mark == to) else { return false };
        state.entries.drain(..=at);
        state.flushed = to;
    }
    true
}

/// Why a replica's state could not be restored.
enum RestoreError {
    /// One of this replica's files is corrupt or missing. The node continues without the state.
    Lost(String),
    /// The node can't start.
    Fatal(Failure),
}

/// Restores the state machine from the snapshot that the WAL names, and returns the session table. Errors refer to
/// the snapshot as `path`.
fn restore_state(
    state: &mut ShardState,
    snapshot: Result<Bytes, String>,
    path: &str,
    machine: &mut dyn StateMachine,
    descriptors_lacked: fn() -> u64,
) -> Result<Results, RestoreError> {
    let lost = |why: String| RestoreError::Lost(format!("{path}: {why}"));
    let (head, mut results, body) =
        open_snapshot_with(&snapshot.map_err(lost)?).map_err(|error| lost(error.to_string()))?;

    // After a crash, the log may continue from the state machine's files, which are then newer than their snapshot.
    let matches_log =
        |mark: Mark| mark == state.flushed || machine.has_files() && mark.index < state.flushed.index;
    if head.shard != state.shard || !matches_log(head.mark) {
        return Err(lost(format!(
            "it holds {} at {}, but the log says {} at {}",
            head.shard, head.mark, state.shard, state.flushed
        )));
    }
    if head.mark == state.flushed {
        // The WAL record of a flush only names the snapshot, so the descriptor of that time comes from the
        // snapshot.
        state.descriptor = head.descriptor.encode();
    }

    let shortages_before = descriptors_lacked();
    machine.restore(&body).map_err(|error| match kinds::explain_unreadable(&body, machine.kind_name()) {
        Some(why) => RestoreError::Fatal(Failure::Boot(format!("{path}: {error}; {why}"))),
        // The files may be intact, so the replica must not be replaced. It cannot run without them either.
        None if machine.internals().io_error().is_some() || descriptors_lacked() > shortages_before => {
            RestoreError::Fatal(Failure::Disk(error.to_string()))
        }
        None => RestoreError::Lost(error.to_string()),
    })?;

    let newer = machine.newer();
    let found = newer.as_ref().unwrap_or(&head);
    if let Some(flushed) = machine.newer_results()
        && found.mark != head.mark
    {
        results = Results::decode(&flushed)
            .ok_or_else(|| lost("the results in its state machine's files are corrupt".into()))?;
    }
    if !skip_applied(state, found.mark) {
        return Err(lost(format!(
            "the files that it names are at {}, but the log says {}",
            found.mark, state.flushed
        )));
    }
    state.descriptor = found.descriptor.encode();
    Ok(results)
}

/// Adds a replica. If its snapshot, its state machine's files and its log are inconsistent, it is marked as having
/// lost its state.
///
/// # Errors
/// The log is corrupt, the snapshot was written by another kind of state machine, or an I/O error prevents the
/// state machine from opening its files.
fn restore(
    now: Nanos,
    config: &WorkerConfig,
    found: FoundShard,
    multi: &mut MultiRaft,
) -> Result<(), Failure> {
    let FoundShard { mut state, dump: snapshot, is_snapshot_in_wal, moved } = found;
    let shard = state.shard;
    let wal_snapshot = if is_snapshot_in_wal { snapshot.clone().and_then(Result::ok) } else { None };
    let path = if is_snapshot_in_wal {
        format!("the snapshot of shard {} in the WAL", shard.0).into()
    } else {
        snapshot_path(shard, state.replica, state.generation)
    };
    let mut machine = config.machine(state.shard);
    let restored = snapshot
        .map(|snapshot| restore_state(&mut state, snapshot, &path, &mut *machine, config.descriptors_lacked))
        .transpose();
    let has_invalid_membership =
        |entry: &&Entry| entry.kind == EntryKind::Membership && Membership::decode(&entry.data).is_none();
    if let Some(entry) = state.entries.iter().find(has_invalid_membership) {
        let why = format!("shard {}: entry {} holds an invalid membership", state.shard, entry.mark);
        return Err(Failure::Corrupt(why));
    }
    multi.restore_with(now, state, wal_snapshot, machine, moved);
    match restored {
        Ok(results) => multi.restore_results(shard, results.unwrap_or_default()),
        Err(RestoreError::Lost(reason)) => multi.record_lost_state(shard, reason),
        Err(RestoreError::Fatal(failure)) => return Err(failure),
    }
    Ok(())
}
