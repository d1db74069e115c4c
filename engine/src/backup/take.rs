//! The first phase of a backup: takes a snapshot across shards whose views are saved as durable checkpoints, and
//! records the metadata that a restore needs, such as pins and TTLs.

use super::holders::{CheckpointHolders, CheckpointListing, unavailable_error};
use super::manifest::{Manifest, Splitting};
use super::{BackupError, Reporter, layout};
use crate::client::Client;
use crate::error::ReadError;
use floe_core::error::read_failure;
use floe_core::op::{HeldView, Outcome, Response};
use floe_core::routing::task::block_on;
use floe_os::clock;
use floe_raft::Nanos;
use floe_shard::transaction::Span;
use floe_shard::{BusyReason, KeyRange, Rejection};
use std::collections::BTreeMap;
use std::time::Duration;

/// The snapshot's timeout is the client's timeout plus this much per shard, which leaves time for a second attempt.
const TIMEOUT_PER_SHARD_NS: Nanos = 3_000_000;
/// It is extended by this much for each byte of the shards' ranges, which the list of checkpoints repeats.
const TIMEOUT_PER_BYTE_NS: Nanos = 500;
/// How long to keep retrying while a leader with a full disk transfers its leadership. This is short because each
/// attempt uses space on the other nodes.
const FULL_DISK_NS: Nanos = 15_000_000_000;
/// The number of shards probed concurrently when diagnosing a timeout.
const PROBES_MAX: usize = 256;

/// Takes a snapshot, records its checkpoints in the manifest, and waits until all of them are durable. If the call
/// is interrupted while it waits, the nodes continue saving them, so the next run can resume.
pub(super) fn take_checkpoints(
    client: &Client,
    manifest: &mut Manifest,
    holders: &mut CheckpointHolders,
    reporter: &mut Reporter<'_>,
) -> Result<(), BackupError> {
    reporter.begin("taking a snapshot", 0);
    let began = clock::now();
    let mut shards = reporter.retry(|| {
        let cluster = client.admin().status().wait()?;
        holders.add_running_nodes(&cluster);
        // Release any checkpoints left by an earlier attempt.
        holders.release_all();
        manifest.taken_at = Some(Duration::from_nanos(clock::wall()).as_secs());
        // An outer error may be retried, whereas an inner error is final.
        match snapshot(client, manifest, cluster.shards) {
            Ok(shards) => Ok(Ok(shards)),
            Err(failure) => match read_failure(failure) {
                error @ ReadError::Busy(BusyReason::DiskFull) if clock::now() > began + FULL_DISK_NS => {
                    Ok(Err(error))
                }
                ReadError::TimedOut => Err(BackupError::Read(diagnose_timeout(client, &manifest.range))),
                error => Err(error.into()),
            },
        }
    })??;

    for shard in &mut shards {
        let span = shard.span.clip(&manifest.range);
        shard.span = span.ok_or_else(|| read_failure(Response::MISMATCHED))?.into();
    }

    let cluster = reporter.retry(|| client.admin().status().wait())?;
    manifest.pins = cluster.pins;
    manifest.splitting = Some(Splitting::of(&cluster.policy));
    manifest.ttls = reporter
        .retry(|| client.admin().ttls_blocking())?
        .into_iter()
        .map(|rule| (rule.range, rule.ttl))
        .collect();
    manifest.automatic = layout::automatic_boundaries(client, &shards, reporter)?;

    manifest.shards = shards;
    manifest.save_unfinished()?;
    await_durable(&manifest.shards, holders, reporter)
}

fn snapshot(client: &Client, manifest: &Manifest, shards: u64) -> Outcome<Vec<HeldView>> {
    let caller = client.caller();
    let bytes: usize =
        client.admin().shards().iter().map(|(_, range)| range.start.len() + range.end.len()).sum();
    let deadline =
        caller.deadline().saturating_add(shards * TIMEOUT_PER_SHARD_NS + bytes as u64 * TIMEOUT_PER_BYTE_NS);
    let request = caller.request_snapshot(vec![manifest.range.clone()], Some(manifest.id), deadline);
    let (_, checkpoints) =
        block_on(request, deadline).unwrap_or(Err(Response::Rejected(Rejection::DeadlinePassed)))?;
    Ok(checkpoints)
}

/// Diagnoses a snapshot timeout by reading one key from each shard.
fn diagnose_timeout(client: &Client, range: &KeyRange) -> ReadError {
    for batch in client.admin().shards().chunks(PROBES_MAX) {
        let reads = Vec::from_iter(batch.iter().filter_map(|(shard, keys)| {
            let first = Span::from(keys.clone()).clip(range)?.start.max("\0".into());
            Some((shard.0, client.get(first)))
        }));
        for (shard, read) in reads {
            if let Err(error @ (ReadError::TimedOut | ReadError::Unavailable(_))) = read.wait() {
                return ReadError::Unavailable(format!(
                    "shard {shard} has no leader that is serving ({error}); `floe status` shows its replicas"
                ));
            }
        }
    }
    ReadError::Unavailable(
        "the shards did not pause their writers in time; `floe status` lists keys that stay locked".into(),
    )
}

fn await_durable(
    shards: &[HeldView],
    holders: &mut CheckpointHolders,
    reporter: &mut Reporter<'_>,
) -> Result<(), BackupError> {
    reporter.begin("saving the snapshot on the nodes", shards.len());
    holders.begin(shards);
    let mut listed = BTreeMap::<u64, CheckpointListing>::new();
    // The list is built on a core, so poll less often when it is long.
    let pause = Duration::from_micros(20_000 + 10 * shards.len() as u64);
    for shard in shards {
        let began = clock::now();
        while listed.get(&shard.node).and_then(|all| all.is_durable(shard.number)) != Some(true) {
            let waited = Duration::from_nanos(clock::now() - began);
            // A short wait is normal, and is not reported.
            if waited >= Duration::from_secs(1) {
                let error = unavailable_error(shard, "it isn't saved yet");
                if waited > reporter.retry_timeout {
                    return Err(error);
                }
                reporter.wait_for(&error);
            }
            std::thread::sleep(pause);
            listed.insert(shard.node, reporter.retry(|| holders.list_checkpoints(shard))?);
        }
        holders.on_progress();
        reporter.add(1, 0);
    }
    Ok(())
}
