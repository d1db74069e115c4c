//! Takes a snapshot across shards. Nothing is logged.
//!
//! 1. Each shard is pinged. That wakes quiet groups, and shows that all have leaders, before any writer waits.
//! 2. Each leader pauses the writers of the ranges, and takes a view.
//! 3. When all have, each is told to resume, and says whether its pause was unbroken. If all were, the views were all
//!    current at one moment.

use super::sharing::Sharing;
use crate::op::{HeldView, HolderRequest, Op, Outcome, Reply};
use crate::routing::port::{Backoff, MS, Port, UNAWAITED_NS};
use floe_raft::Nanos;
use floe_shard::transaction::Span;
use floe_shard::{BusyReason, KEY_BYTES_MAX, KeyRange, LeaderReply, LeaderRequest, NodeId, Refusal, Route};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

/// Most ranges of one snapshot.
const RANGES_MAX: usize = 256;
/// The list of a snapshot's views must fit a frame.
const VIEWS_BYTES_MAX: usize = 16 << 20;
/// A pause breaks by itself after the first of these, plus the second for each shard. That doubles with each attempt
/// that fails, up to the third. With very many shards it doubles once.
const PAUSE_NS: Nanos = 50 * MS;
const PAUSE_PER_SHARD_NS: Nanos = 50_000;
const PAUSE_NS_MAX: Nanos = 2_000 * MS;
/// For a backup each shard adds this instead, since its view is a checkpoint.
const PAUSE_PER_CHECKPOINT_NS: Nanos = 200_000;
/// Where leaders are far, a pause may last this many times as long as the pings have taken.
const PINGS_PER_PAUSE: u64 = 3;
/// After an attempt that has failed, writers get this many times as long as it has paused them.
const WRITERS_SHARE: u64 = 10;
/// Requests under way at a time. They leave room for other callers under the default `requests_max`.
const WINDOW_MAX: usize = 8192;

/// Ranges in order, none of which is empty or touches another.
///
/// # Errors
/// They break a limit.
pub fn normalized(mut ranges: Vec<KeyRange>) -> Result<Vec<KeyRange>, String> {
    ranges.retain(|range| range.end.is_empty() || range.start < range.end);
    ranges.sort_by(|one, other| one.start.cmp(&other.start));
    ranges.dedup_by(|next, last| {
        let touches = last.end.is_empty() || next.start <= last.end;
        if touches && !last.covers(next) {
            last.end = next.end.clone();
        }
        touches
    });
    match ranges.iter().map(|range| range.start.len().max(range.end.len())).max() {
        Some(len) if len > KEY_BYTES_MAX + 1 => Err(format!("a key of {len} bytes; at most {KEY_BYTES_MAX}")),
        _ if ranges.len() > RANGES_MAX => {
            Err(format!("a snapshot of {} ranges; at most {RANGES_MAX}", ranges.len()))
        }
        _ => Ok(ranges),
    }
}

/// The shards of a snapshot, each with its keys there.
pub(super) type Shards = Vec<(Route, Vec<Span>)>;

/// With `sharing`, the first attempt is made together with other callers. Later ones are made alone, so that one
/// caller's stuck key holds up no other.
pub(super) async fn take(
    port: &dyn Port,
    mut sharing: Option<&Arc<Sharing>>,
    spans: Vec<Span>,
    backup: Option<u128>,
    deadline: Nanos,
) -> Outcome {
    let ranges = normalized(spans.iter().map(Span::to_range).collect()).map_err(Reply::bad)?;
    let (mut backoff, mut stretch) = (Backoff::default(), 1_u64);
    let mut leaders = Leaders { port, window: WINDOW_MAX };
    loop {
        let (shards, pinged_at) = (shards_of(port, &ranges)?, port.now());
        if ping(&mut leaders, &shards, deadline).await? {
            let travel_ns = (PINGS_PER_PAUSE * (port.now() - pinged_at)).min(PAUSE_NS_MAX / 2);
            if let Some(sharing) = sharing.take() {
                match sharing.take(shards, travel_ns).await {
                    snapshot @ Reply::Snapshot(_) => return Ok(snapshot),
                    _ => continue,
                }
            }
            let (began, id) = (port.now(), backup.unwrap_or_else(|| port.random_id()));
            let per_shard_ns = if backup.is_some() { PAUSE_PER_CHECKPOINT_NS } else { PAUSE_PER_SHARD_NS };
            let first_ns = PAUSE_NS.max(travel_ns) + per_shard_ns * shards.len() as u64;
            let limit_ns = first_ns.saturating_mul(stretch).min(PAUSE_NS_MAX.max(2 * first_ns));
            match attempt(&mut leaders, shards, id, backup.is_some(), limit_ns).await {
                Err(failure) if failure.is_of_routing() => {}
                Err(Reply::Refused(Refusal::Locked { .. } | Refusal::DeadlinePassed)) => {
                    stretch = stretch.saturating_mul(2)
                }
                views => return Ok(Reply::Snapshot((id, views?).into())),
            }
            port.sleep((WRITERS_SHARE * (port.now() - began)).min(deadline.saturating_sub(port.now()))).await;
        }
        backoff.wait(port, deadline).await?;
    }
}

/// The shards that have keys of the ranges, in order, each with those keys.
fn shards_of(port: &dyn Port, ranges: &[KeyRange]) -> Outcome<Shards> {
    let (map, mut shards, mut bytes) = (port.routing_table().map(), Shards::new(), 0);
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
        return Err(Reply::bad(format!(
            "the snapshot's list of shards has {bytes} bytes; at most {VIEWS_BYTES_MAX}"
        )));
    }
    Ok(shards)
}

/// Asks more leaders than a core takes requests.
struct Leaders<'a> {
    port: &'a dyn Port,
    /// Requests that are sent together. It shrinks when a core is busy.
    window: usize,
}

impl Leaders<'_> {
    /// Hands each result to `take`, in any order, until that fails. A request that finds a core busy is sent again, as
    /// long as others get through.
    async fn ask(
        &mut self,
        mut requests: VecDeque<(Route, LeaderRequest)>,
        deadline: Nanos,
        mut take: impl FnMut(Route, Outcome) -> Outcome<()>,
    ) -> Outcome<()> {
        let busy = Err(Reply::busy(BusyReason::Requests));
        while let count @ 1.. = self.window.min(requests.len()) {
            let sent = Vec::from_iter(requests.drain(..count).map(|(route, request)| {
                (route, self.port.ask_leader(route, request.clone(), deadline), request)
            }));
            let mut refused = Vec::new();
            for (route, result, request) in sent {
                match result.await.outcome() {
                    result if result == busy => refused.push((route, request)),
                    result => take(route, result)?,
                }
            }
            if refused.len() == count {
                refused.into_iter().try_for_each(|(route, _)| take(route, busy.clone()))?;
            } else if !refused.is_empty() {
                self.window = (count - refused.len()).div_ceil(2);
                requests.extend(refused);
            }
        }
        Ok(())
    }
}

/// Whether the map is right. It waits for the shards' leaders.
async fn ping(leaders: &mut Leaders<'_>, shards: &[(Route, Vec<Span>)], deadline: Nanos) -> Outcome<bool> {
    let (pings, mut is_right) =
        (shards.iter().map(|(route, _)| (*route, LeaderRequest::Ping)).collect(), true);
    let take = |_, result: Outcome| {
        match result {
            Err(Reply::Refused(Refusal::WrongEpoch { .. } | Refusal::NoSuchShard { .. })) => is_right = false,
            result => drop(result?),
        }
        Ok(())
    };
    leaders.ask(pings, deadline, take).await.map(|()| is_right)
}

/// One attempt with the shortest pauses.
pub(super) async fn first_attempt(
    port: &dyn Port,
    shards: Shards,
    snapshot: u128,
    travel_ns: Nanos,
) -> Outcome<Vec<HeldView>> {
    let limit_ns = PAUSE_NS.max(travel_ns) + PAUSE_PER_SHARD_NS * shards.len() as u64;
    attempt(&mut Leaders { port, window: WINDOW_MAX }, shards, snapshot, false, limit_ns).await
}

async fn attempt(
    leaders: &mut Leaders<'_>,
    shards: Shards,
    snapshot: u128,
    is_for_backup: bool,
    limit_ns: Nanos,
) -> Outcome<Vec<HeldView>> {
    let (port, mut paused, mut failure) = (leaders.port, Vec::new(), None);
    let pause = |(route, spans)| (route, LeaderRequest::Pause { spans, limit_ns, snapshot, is_for_backup });
    let take = |route, result: Outcome| {
        match result.and_then(Reply::of_leader) {
            Ok(LeaderReply::Paused(pause)) => paused.push((route, pause)),
            result => failure = result.err().or(Some(Reply::MISFIT)),
        }
        Ok(())
    };
    leaders.ask(shards.into_iter().map(pause).collect(), port.now() + limit_ns, take).await?;
    // No core is too busy for these.
    let (keeps_view, until, mut views) = (failure.is_none(), port.now() + 2 * limit_ns, Vec::new());
    let resume = |(route, pause)| port.ask_leader(route, LeaderRequest::Resume { pause, keeps_view }, until);
    for result in Vec::from_iter(paused.into_iter().map(resume)) {
        match result.await.outcome() {
            Ok(Reply::View(view)) => views.push(*view),
            result => {
                failure = failure.or(result.err()).or(Some(Reply::Refused(Refusal::Locked { leader: None })))
            }
        }
    }
    views.sort_by(|one, other| one.span.start().cmp(other.span.start()));
    let Some(failure) = failure else { return Ok(views) };
    release_views(port, snapshot, &views, is_for_backup);
    Err(failure)
}

/// Tells the nodes to let go of views, without waiting. A node that doesn't hear it does so after a while.
pub(super) fn release_views(port: &dyn Port, snapshot: u128, views: &[HeldView], are_checkpoints: bool) {
    for (node, numbers) in by_node(views) {
        let request = match are_checkpoints {
            true => HolderRequest::DropCheckpoints(snapshot, Some(numbers)),
            false => HolderRequest::Release(snapshot),
        };
        port.send(Op::Holder(node, request), port.now() + UNAWAITED_NS);
    }
}

/// The numbers of the views that each node holds.
pub(super) fn by_node(views: &[HeldView]) -> BTreeMap<NodeId, Vec<u64>> {
    let mut by_node = BTreeMap::<_, Vec<_>>::new();
    views.iter().for_each(|view| by_node.entry(NodeId(view.node)).or_default().push(view.number));
    by_node
}
