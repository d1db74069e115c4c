//! Takes a consistent snapshot across shards. Without timestamps, that requires a moment at which none of the
//! ranges is being written, so the writers are paused briefly. Nothing is written to the Raft logs.
//!
//! 1. The coordinator pings each shard. This wakes idle groups and confirms that all have leaders before any writer
//!    has to wait.
//! 2. Each leader pauses the writers of the ranges, and takes a view.
//! 3. When all leaders have a view, each is told to resume, and reports whether its pause was unbroken. If all
//!    were, the pauses overlapped, so all views were current at the same moment.
//!
//! A pause breaks at its time limit, so a coordinator that dies cannot block writers for long. After a broken pause
//! the coordinator releases the views and tries again with a longer limit.
//!
//! A view gets its id only at `Resume`, so a pause that breaks leaves nothing to free. Pauses have no tickets,
//! because a view is correct whatever is claimed, and a pause that queued in one shard would hold up the writers of
//! all the others.

use super::snapshot_batcher::SnapshotBatcher;
use crate::op::{HeldView, Outcome, Reply};
use crate::routing::port::{Backoff, MS, Port};
use crate::transaction::common::{normalized, release_views};
use floe_os::environment::len_limit;
use floe_raft::Nanos;
use floe_shard::transaction::Span;
use floe_shard::{BusyReason, KeyRange, LeaderReply, LeaderRequest, Refusal, Route};
use std::collections::VecDeque;
use std::sync::Arc;

/// The list of a snapshot's views must fit in one frame.
const VIEWS_BYTES_MAX: usize = 16 << 20;
/// The time limit of a pause starts at `PAUSE_NS`, plus `PAUSE_PER_SHARD_NS` for each shard. It doubles after each
/// failed attempt, up to `PAUSE_NS_MAX` or twice the initial limit, whichever is higher.
const PAUSE_NS: Nanos = 50 * MS;
const PAUSE_PER_SHARD_NS: Nanos = 50_000;
const PAUSE_NS_MAX: Nanos = 2_000 * MS;
/// Replaces `PAUSE_PER_SHARD_NS` for a backup, whose views are checkpoints and take longer to create.
const PAUSE_PER_CHECKPOINT_NS: Nanos = 200_000;
/// On a slow network, a pause may last this many times as long as the pings took.
const PINGS_PER_PAUSE: u64 = 3;
/// After a failed attempt, the writers get this many times as long as it paused them.
const WRITE_TIME_PER_PAUSE: u64 = 10;
/// The maximum number of requests in flight. It leaves room for other callers under the default `requests_max`.
const WINDOW_MAX: usize = 8192;

/// The shards of a snapshot, each with the spans that it contributes.
pub(super) type SnapshotShards = Vec<(Route, Vec<Span>)>;

/// Takes a snapshot, retrying until the deadline.
///
/// With `batcher`, the first attempt is made together with other callers. Retries are made alone, so that a locked
/// key in one caller's range does not hold up the others.
pub(super) async fn take(
    port: &dyn Port,
    mut batcher: Option<&Arc<SnapshotBatcher>>,
    spans: Vec<Span>,
    backup: Option<u128>,
    deadline: Nanos,
) -> Outcome {
    let ranges = normalized(spans.iter().map(Span::to_range).collect())
        .map_err(|error| Reply::bad_command(error.to_string()))?;
    let mut backoff = Backoff::default();
    let mut limit_factor = 1_u64;
    let mut sender = WindowedSender { port, window: len_limit(WINDOW_MAX) };
    loop {
        let shards = shards_of(port, &ranges)?;
        let pinged_at = port.now();
        if ping(&mut sender, &shards, deadline).await? {
            let network_ns = (PINGS_PER_PAUSE * (port.now() - pinged_at)).min(PAUSE_NS_MAX / 2);
            if let Some(batcher) = batcher.take() {
                match batcher.take(shards, network_ns).await {
                    snapshot @ Reply::Snapshot(_) => return Ok(snapshot),
                    _ => continue,
                }
            }

            let began = port.now();
            let id = backup.unwrap_or_else(|| port.random_id());
            let per_shard_ns = if backup.is_some() { PAUSE_PER_CHECKPOINT_NS } else { PAUSE_PER_SHARD_NS };
            let first_ns = PAUSE_NS.max(network_ns) + per_shard_ns * shards.len() as u64;
            let limit_ns = first_ns.saturating_mul(limit_factor).min(PAUSE_NS_MAX.max(2 * first_ns));
            match attempt(&mut sender, shards, id, backup.is_some(), limit_ns).await {
                Err(failure) if failure.is_routing_failure() => {}
                Err(Reply::Refused(Refusal::Locked { .. } | Refusal::DeadlinePassed)) => {
                    limit_factor = limit_factor.saturating_mul(2)
                }
                views => return Ok(Reply::Snapshot((id, views?).into())),
            }
            port.sleep(
                (WRITE_TIME_PER_PAUSE * (port.now() - began)).min(deadline.saturating_sub(port.now())),
            )
            .await;
        }
        backoff.wait(port, deadline).await?;
    }
}

/// Returns the shards that overlap the ranges, in key order, each with its part of them.
fn shards_of(port: &dyn Port, ranges: &[KeyRange]) -> Outcome<SnapshotShards> {
    let map = port.routing_table().map();
    let mut shards = SnapshotShards::new();
    let mut bytes = 0;
    for range in ranges {
        for shard in map.covering(range) {
            let own = Span::from(range.clone()).clip(&shard.range).map(Span::from);
            match shards.last_mut().filter(|(route, _)| *route == shard.route()) {
                Some((_, spans)) => spans.extend(own),
                None => shards.push((shard.route(), Vec::from_iter(own))),
            }
            bytes += 64 + shard.range.start.len() + shard.range.end.len();
        }
    }
    if bytes > VIEWS_BYTES_MAX {
        return Err(Reply::bad_command(format!(
            "the snapshot's list of shards has {bytes} bytes; at most {VIEWS_BYTES_MAX}"
        )));
    }
    Ok(shards)
}

/// Sends requests to many leaders, in windows, because there may be more shards than a core accepts requests.
struct WindowedSender<'a> {
    port: &'a dyn Port,
    /// The number of requests that are sent together. It shrinks when a core is busy.
    window: usize,
}

impl WindowedSender<'_> {
    /// Passes each result to `take`, in any order, and stops if that fails. A request that is rejected as busy is
    /// retried as long as other requests get through.
    async fn send_all(
        &mut self,
        mut requests: VecDeque<(Route, LeaderRequest)>,
        deadline: Nanos,
        mut take: impl FnMut(Route, Outcome) -> Outcome<()>,
    ) -> Outcome<()> {
        let busy = Err(Reply::busy(BusyReason::Requests));
        while !requests.is_empty() {
            let count = self.window.min(requests.len());
            debug_assert!(count > 0, "the window is closed with {} requests left", requests.len());
            let sent = Vec::from_iter(requests.drain(..count).map(|(route, request)| {
                (route, self.port.send_to_leader(route, request.clone(), deadline), request)
            }));
            let mut rejected = Vec::new();
            for (route, result, request) in sent {
                match result.await.outcome() {
                    result if result == busy => rejected.push((route, request)),
                    result => take(route, result)?,
                }
            }
            if rejected.len() == count {
                for (route, _) in rejected {
                    take(route, busy.clone())?;
                }
            } else if !rejected.is_empty() {
                self.window = (count - rejected.len()).div_ceil(2);
                requests.extend(rejected);
            }
        }
        Ok(())
    }
}

/// Waits until every shard has a leader. Returns `false` if the routing table turns out to be outdated.
async fn ping(
    sender: &mut WindowedSender<'_>,
    shards: &[(Route, Vec<Span>)],
    deadline: Nanos,
) -> Outcome<bool> {
    let pings = shards.iter().map(|(route, _)| (*route, LeaderRequest::Ping)).collect();
    let mut is_routing_current = true;
    let take = |_, result: Outcome| {
        match result {
            Err(Reply::Refused(Refusal::WrongEpoch { .. } | Refusal::NoSuchShard { .. })) => {
                is_routing_current = false
            }
            result => drop(result?),
        }
        Ok(())
    };
    sender.send_all(pings, deadline, take).await.map(|()| is_routing_current)
}

/// Makes one attempt with the initial time limit.
pub(super) async fn first_attempt(
    port: &dyn Port,
    shards: SnapshotShards,
    snapshot: u128,
    network_ns: Nanos,
) -> Outcome<Vec<HeldView>> {
    let limit_ns = PAUSE_NS.max(network_ns) + PAUSE_PER_SHARD_NS * shards.len() as u64;
    attempt(&mut WindowedSender { port, window: len_limit(WINDOW_MAX) }, shards, snapshot, false, limit_ns)
        .await
}

/// Pauses all shards, resumes them, and returns their views if no pause broke.
async fn attempt(
    sender: &mut WindowedSender<'_>,
    shards: SnapshotShards,
    snapshot: u128,
    is_for_backup: bool,
    limit_ns: Nanos,
) -> Outcome<Vec<HeldView>> {
    let port = sender.port;
    let shard_count = shards.len();
    let mut paused = Vec::new();
    let mut failure = None;
    let pause = |(route, spans)| (route, LeaderRequest::Pause { spans, limit_ns, snapshot, is_for_backup });
    let take = |route, result: Outcome| {
        match result.and_then(Reply::into_leader_reply) {
            Ok(LeaderReply::Paused(pause)) => paused.push((route, pause)),
            result => failure = Some(result.err().unwrap_or(Reply::MISMATCHED)),
        }
        Ok(())
    };
    sender.send_all(shards.into_iter().map(pause).collect(), port.now() + limit_ns, take).await?;

    // Resume every paused shard even after a failure, so that its writers do not wait for the time limit. These
    // requests need no window, because a core never rejects them as busy.
    let keeps_view = failure.is_none();
    let until = port.now() + 2 * limit_ns;
    let mut views = Vec::new();
    let resume =
        |(route, pause)| port.send_to_leader(route, LeaderRequest::Resume { pause, keeps_view }, until);
    for result in Vec::from_iter(paused.into_iter().map(resume)) {
        match result.await.outcome() {
            Ok(Reply::View(view)) => views.push(*view),
            // The pause has broken, or its shard did not confirm that it was unbroken.
            result => {
                let broken_pause = Reply::Refused(Refusal::Locked { leader: None });
                failure.get_or_insert(result.err().unwrap_or(broken_pause));
            }
        }
    }

    views.sort_by(|one, other| one.span.start().cmp(other.span.start()));
    let Some(failure) = failure else {
        debug_assert_eq!(views.len(), shard_count, "snapshot {snapshot:x} must have a view of every shard");
        return Ok(views);
    };
    release_views(port, snapshot, &views, is_for_backup);
    Err(failure)
}
