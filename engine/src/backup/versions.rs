//! Keeps a restored cluster from giving out a version that a program may remember.
//!
//! Such a version may be the backup's, one that the source gave out later, or one of a cluster that was restored from
//! the same backup before. Nobody can ask those clusters. So versions jump far ahead of the backup's, and by one more
//! for each microsecond that has passed. They stay below 2^53, which a number in JSON holds exactly.

use super::manifest::Manifest;
use super::{BackupError, Reporter};
use crate::client::Client;
use crate::error::{ClusterError, ReadError};
use bytes::Bytes;
use floe_core::error::read_failure;
use floe_core::op::{Outcome, Reply};
use floe_core::placement::ClusterVersion;
use floe_core::routing::routing_table::Position;
use floe_core::routing::task::block_on;
use floe_os::clock;
use floe_shard::{KeyRange, LeaderReply, LeaderRequest, Refusal};

/// More than five recoveries of the source skip.
const AHEAD: u64 = 10_000_000_000_000;

/// Has all shards of the range give out versions above any that the backup's keys may have had.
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
    let (floor, mut next) = (now_us.max(highest.saturating_add(AHEAD + age_us)), range.start.clone());
    // The range may later be lost with all its replicas. A recovery then finds the floor in the meta shard.
    if reporter.retry(|| client.cluster().wait())?.version >= ClusterVersion::V0_5 {
        match reporter.retry(|| client.record_versions(floor).wait()) {
            // Such a role can't raise any shard either, which the first request below reports.
            Err(BackupError::Cluster(ClusterError::Denied(_))) => {}
            recorded => recorded?,
        }
    }
    loop {
        next = reporter.retry(|| {
            let raised = block_on(raise_at(client, &next, floor), client.deadline());
            raised.map_or(Err(ReadError::TimedOut), |it| it.map_err(read_failure))
        })?;
        if next.is_empty() || !range.contains(&next) {
            return Ok(());
        }
    }
}

/// Raises the versions of the shard that has this key, and returns that shard's end.
async fn raise_at(client: &Client, key: &Bytes, floor: u64) -> Outcome<Bytes> {
    let (caller, position, mut end) = (client.caller(), Position::At(key.clone()), Bytes::new());
    let deadline = caller.deadline();
    while clock::now() < deadline {
        let asked = caller.port.route(&position, deadline, |shard| {
            end = shard.range.end.clone();
            caller.port.ask_leader(shard.route(), LeaderRequest::RaiseVersions(floor), deadline)
        });
        if asked.await?.1 == Reply::Leader(LeaderReply::Done.into()) {
            return Ok(end);
        }
    }
    Err(Reply::Refused(Refusal::DeadlinePassed))
}
