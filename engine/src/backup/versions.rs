//! Prevents a restored cluster from reusing a version that an application may still remember, which could make a
//! stale `if_version` condition succeed.
//!
//! The remembered version may come from the backup, from a later write to the source, or from another cluster
//! restored from the same backup. None of those clusters can be asked, and the clock is all that they share. A restore
//! therefore continues from the current time in microseconds, as a recovery does. No shard assigns a million versions
//! per second, so none overtakes the clock.
//!
//! If the backup's versions are already ahead of the clock, the restore jumps far beyond them instead, plus one for
//! each microsecond since the backup was taken. Versions stay below 2^53, so a JSON number can represent them exactly.

use super::manifest::Manifest;
use super::{BackupError, Reporter};
use crate::client::Client;
use crate::error::{ClusterError, ReadError};
use bytes::Bytes;
use floe_core::error::read_failure;
use floe_core::op::{Op, Outcome, Response};
use floe_core::routing::routing_table::Position;
use floe_core::routing::task::block_on;
use floe_os::clock;
use floe_shard::{KeyRange, LeaderRequest, LeaderResponse, Rejection};

/// The size of the jump. It exceeds the versions that five recoveries of the source would skip.
const VERSION_JUMP: u64 = 10_000_000_000_000;

/// Makes every shard in `range` assign versions above any that the backup's keys may have had.
pub(super) fn raise(
    client: &Client,
    manifest: &Manifest,
    range: &KeyRange,
    reporter: &mut Reporter<'_>,
) -> Result<(), BackupError> {
    let now_us = clock::wall() / 1000;
    let age_us =
        manifest.taken_at.map_or(0, |seconds| now_us.saturating_sub(seconds.saturating_mul(1_000_000)));
    let highest = manifest.files.iter().map(|file| file.version_max).max().unwrap_or(0);
    let floor = if highest < now_us { now_us } else { highest.saturating_add(VERSION_JUMP + age_us) };
    let mut next = range.start.clone();
    // Also record the floor in the meta shard, where a recovery can find it if all replicas of the range are lost.
    match reporter.retry(|| client.record_versions(floor).wait()) {
        // Such a role cannot raise a shard's versions either, and the first request below reports that.
        Err(BackupError::Cluster(ClusterError::Denied(_))) => {}
        recorded => recorded?,
    }

    loop {
        next = reporter.retry(|| {
            let raised = block_on(raise_at(client, &next, floor), client.deadline());
            raised.map_or(Err(ReadError::TimedOut), |outcome| outcome.map_err(read_failure))
        })?;
        if next.is_empty() || !range.contains(&next) {
            return Ok(());
        }
    }
}

/// Raises the versions of the shard that contains `key`, and returns that shard's end key.
async fn raise_at(client: &Client, key: &Bytes, floor: u64) -> Outcome<Bytes> {
    let caller = client.caller();
    let mut end = Bytes::new();
    let deadline = caller.deadline();
    while clock::now() < deadline {
        let asked = caller.port.route(Position::At(key.clone()), deadline, |shard| {
            end = shard.range.end.clone();
            Op::Leader(shard.route(), LeaderRequest::RaiseVersions(floor).into())
        });
        if asked.await.outcome()? == Response::Leader(LeaderResponse::Done.into()) {
            return Ok(end);
        }
    }
    Err(Response::Rejected(Rejection::DeadlinePassed))
}
