//! A [`Round`] is one attempt at a consistent snapshot across shards. Without timestamps, that requires a moment at
//! which none of the ranges is being written, so the writers are paused briefly. Nothing is written to the Raft logs.
//!
//! 1. The coordinator pings each shard. This wakes idle groups and confirms that all have leaders before any writer
//!    has to wait. A leader whose writers were paused recently responds only when they have had their turn.
//! 2. Each leader pauses the writers of the ranges, and takes a view.
//! 3. When all leaders have responded, each is told to resume, and reports whether its pause was unbroken. All
//!    unbroken pauses have overlapped, so their views were current at the same moment.
//!
//! Rounds wait for each other only in step 1, where they hold nothing. Their pauses overlap freely, so the rounds of
//! different nodes can neither deadlock nor reject each other. Pauses have no tickets either, because a view is
//! correct whatever is claimed.
//!
//! A pause breaks at its time limit, so a coordinator that dies cannot block writers for long. A view gets its id only
//! at `Resume`, so a pause that breaks leaves nothing to free.
//!
//! A round serves several [`Selection`]s, and each succeeds if its own pauses do. A shard that is down or a key that
//! stays locked therefore fails only the callers that need it.

use super::pause_timeouts::{Patience, PauseTimeouts};
use super::windowed_sender::{LeaderCall, WindowedSender};
use crate::op::{HeldView, Outcome, Response};
use crate::routing::port::Port;
use crate::transaction::common::release_views;
use floe_os::environment::len_limit;
use floe_raft::Nanos;
use floe_shard::transaction::{Span, Token};
use floe_shard::{KeyRange, LeaderRequest, LeaderResponse, Rejection, Route};
use std::collections::{BTreeMap, BTreeSet};

/// The result of a selection whose shards did not respond in time. A round with a longer timeout may succeed.
pub(super) const TOO_SLOW: Response = Response::Rejected(Rejection::DeadlinePassed);
/// The result of a selection that has met a stuck lock, a split or a new leader. The next round may succeed.
pub(super) const REJECTED: Response = Response::Rejected(Rejection::Locked { leader: None });

/// The time that a round is allowed for each shard, and for each byte of its range, which its view repeats.
const SHARD_NS: Nanos = 50_000;
const RANGE_BYTE_NS: Nanos = 50;
/// Replaces `SHARD_NS` for a backup, whose views are checkpoints and take longer to create.
const CHECKPOINT_NS: Nanos = 200_000;
/// When pauses keep timing out, the next round waits this many times as long as they have lasted. The leaders' own rest
/// is shorter, because it also delays snapshots that do not need the stuck shard.
const REST_PER_TIMEOUT: u64 = 3;
/// The maximum number of pauses in one shard among which a round divides the selections that have failed before.
const RETRY_PAUSES_MAX: usize = 16;

/// The shards that some ranges overlap, in key order.
pub(super) struct Selection {
    pub(super) shards: Vec<SelectedShard>,
    /// An earlier round has failed for these ranges.
    is_retry: bool,
}

pub(super) struct SelectedShard {
    pub(super) route: Route,
    range: KeyRange,
    /// The keys to pause.
    spans: Vec<Span>,
}

impl Selection {
    /// Looks up sorted and disjoint spans in the routing table.
    pub(super) fn new(port: &dyn Port, spans: &[Span], is_retry: bool) -> Self {
        let map = port.routing_table().map();
        let mut shards = Vec::<SelectedShard>::new();
        for span in spans {
            let range = span.to_range();
            for shard in map.covering(&range) {
                // Naming all keys saves sending the shard's boundaries, which may be long.
                let own =
                    if range.covers(&shard.range) { Some(KeyRange::all()) } else { span.clip(&shard.range) };
                let own = own.map(Span::from);
                match shards.last_mut().filter(|last| last.range == shard.range) {
                    Some(last) => last.spans.extend(own),
                    None => shards.push(SelectedShard {
                        route: shard.route(),
                        range: shard.range.clone(),
                        spans: Vec::from_iter(own),
                    }),
                }
            }
        }
        Self { shards, is_retry }
    }
}

/// One attempt, for any number of selections.
pub(super) struct Round<'a> {
    port: &'a dyn Port,
    sender: WindowedSender<'a>,
    timeouts: &'a PauseTimeouts,
    patience: Patience,
    backup: Option<u128>,
    /// The round's shards, each with the result of its ping.
    pings: BTreeMap<Route, Outcome<()>>,
    allowance_ns: Nanos,
    /// How long the round waits for its pauses.
    pub(super) timeout_ns: Nanos,
}

/// The outcome of a round.
pub(super) struct TakenViews {
    /// The snapshot under which the nodes hold the views.
    pub(super) id: u128,
    /// For each selection, its views in key order.
    pub(super) results: Vec<Outcome<Vec<HeldView>>>,
    /// All views that are still held, including those that only a failed selection has needed.
    pub(super) held: Vec<HeldView>,
    /// How long to wait before the next round with the same patience.
    pub(super) rest_ns: Nanos,
}

impl<'a> Round<'a> {
    /// Prepares a round on the shards of these selections.
    pub(super) fn new(
        port: &'a dyn Port,
        timeouts: &'a PauseTimeouts,
        patience: Patience,
        backup: Option<u128>,
        selections: &[Selection],
    ) -> Self {
        let shard_ns = if backup.is_some() { CHECKPOINT_NS } else { SHARD_NS };
        let mut pings = BTreeMap::new();
        let mut allowance_ns = 0;
        for shard in selections.iter().flat_map(|selection| &selection.shards) {
            if pings.insert(shard.route, Err(TOO_SLOW)).is_none() {
                allowance_ns += shard_ns + RANGE_BYTE_NS * size_of_range(&shard.range) as u64;
            }
        }
        let timeout_ns = timeouts.timeout_ns(patience, allowance_ns);
        let sender = WindowedSender::new(port);
        Self { port, sender, timeouts, patience, backup, pings, allowance_ns, timeout_ns }
    }

    /// Whether the round has all shards of a selection, which may then join it until the pauses begin.
    pub(super) fn covers(&self, selection: &Selection) -> bool {
        selection.shards.iter().all(|shard| self.pings.contains_key(&shard.route))
    }

    /// Waits until every shard is ready to be paused, or until the deadline.
    pub(super) async fn ping(&mut self, deadline: Nanos) {
        let calls = self.pings.keys().map(|&route| LeaderCall::new(route, LeaderRequest::Ping)).collect();
        let responses = self.sender.send_all(calls, deadline).await;
        for (ping, response) in self.pings.values_mut().zip(responses) {
            // `NotLeader` ends the call, so that the client can try a node that reaches the leader.
            *ping = match response {
                Response::Rejected(Rejection::WrongEpoch { .. } | Rejection::NoSuchShard { .. }) => {
                    Err(REJECTED)
                }
                response => response.outcome().map(drop),
            };
        }
    }

    /// Pauses and resumes the shards of the selections whose pings have succeeded.
    pub(super) async fn take_views(mut self, selections: &[Selection]) -> TakenViews {
        let began = self.port.now();
        let id = self.backup.unwrap_or_else(|| self.port.random_id());
        let plan = PausePlan::new(selections, &self.pings);
        let tokens = self.pause(id, &plan).await;
        let views = self.resume(&plan, &tokens).await;
        let took_ns = self.port.now() - began;

        let results = Vec::from_iter(plan.needs.into_iter().map(|needs| {
            let needs = needs?;
            // A failed pause is the cause, and the views of the others were then not kept.
            needs.iter().try_for_each(|&at| tokens[at].clone().map(drop))?;
            needs.iter().map(|&at| views[at].clone()).collect()
        }));
        let has_timed_out = tokens.contains(&Err(TOO_SLOW));
        let mut held = Vec::from_iter(views.into_iter().flatten());
        if !results.iter().any(Result::is_ok) {
            release_views(self.port, id, &std::mem::take(&mut held), self.backup.is_some());
        } else if !has_timed_out {
            self.timeouts.on_success(took_ns, self.allowance_ns);
        }
        let is_stuck = has_timed_out && self.patience != Patience::LOWEST;
        TakenViews { id, results, held, rest_ns: if is_stuck { REST_PER_TIMEOUT * took_ns } else { 0 } }
    }

    /// The time limit of the pauses. It exceeds the timeout, so that the healthy shards are still paused when the round
    /// gives up on a slow one.
    fn limit_ns(&self) -> Nanos {
        self.timeout_ns + self.timeout_ns / 2
    }

    async fn pause(&mut self, snapshot: u128, plan: &PausePlan<'_>) -> Vec<Outcome<Token>> {
        let limit_ns = self.limit_ns();
        let is_for_backup = self.backup.is_some();
        let calls = Vec::from_iter(plan.pauses.iter().map(|pause| {
            let spans = Vec::from_iter(pause.spans.iter().copied().cloned());
            let bytes = spans.iter().map(Span::size).sum();
            let request = LeaderRequest::Pause { spans, limit_ns, snapshot, is_for_backup };
            LeaderCall { bytes, ..LeaderCall::new(pause.shard.route, request) }
        }));
        let responses = self.sender.send_all(calls, self.port.now() + self.timeout_ns).await;
        Vec::from_iter(responses.into_iter().map(|response| match response.into_leader_response() {
            Ok(LeaderResponse::Paused(token)) => Ok(token),
            Ok(_) => Err(Response::MISMATCHED),
            Err(failure) => Err(retry_if_misrouted(failure)),
        }))
    }

    /// Ends all pauses, also after a failure, so that their writers do not wait for the time limit. Returns the view of
    /// each.
    async fn resume(&mut self, plan: &PausePlan<'_>, tokens: &[Outcome<Token>]) -> Vec<Outcome<HeldView>> {
        let mut keeps_view = vec![false; tokens.len()];
        for needs in plan.needs.iter().flatten() {
            if needs.iter().all(|&at| tokens[at].is_ok()) {
                for &at in needs {
                    keeps_view[at] = true;
                }
            }
        }

        let paused =
            Vec::from_iter((0..).zip(tokens).filter_map(|(at, token)| Some((at, *token.as_ref().ok()?))));
        let calls = Vec::from_iter(paused.iter().map(|&(at, pause): &(usize, Token)| {
            let shard = plan.pauses[at].shard;
            let request = LeaderRequest::Resume { pause, keeps_view: keeps_view[at] };
            LeaderCall { bytes: size_of_range(&shard.range), ..LeaderCall::new(shard.route, request) }
        }));
        let mut views = vec![Err(REJECTED); tokens.len()];
        let until = self.port.now() + 2 * self.limit_ns();
        self.sender
            .send_each(calls, until, |call, response| {
                let (at, _) = paused[call];
                views[at] = match response.outcome() {
                    // The range epoch is unchanged, so the routing table has the same range, and can share its memory.
                    Ok(Response::View(view)) => {
                        Ok(HeldView { span: plan.pauses[at].shard.range.clone().into(), ..*view })
                    }
                    // The pause has broken, most likely at its time limit.
                    Ok(_) => Err(TOO_SLOW),
                    Err(failure) => Err(retry_if_misrouted(failure)),
                };
            })
            .await;
        views
    }
}

fn retry_if_misrouted(failure: Response) -> Response {
    if failure.is_routing_failure() { REJECTED } else { failure }
}

fn size_of_range(range: &KeyRange) -> usize {
    range.start.len() + range.end.len()
}

/// The pauses of a round, and which of them each selection needs.
///
/// A shard normally gets one pause for all selections. But a stuck lock fails the whole pause that covers it, so
/// selections that have failed before are divided among several. Those that then succeed leave, and the rest are
/// divided more finely in the next round.
struct PausePlan<'a> {
    pauses: Vec<PlannedPause<'a>>,
    /// For each selection, the positions of its pauses in key order, or the failure of one of its pings.
    needs: Vec<Outcome<Vec<usize>>>,
}

struct PlannedPause<'a> {
    shard: &'a SelectedShard,
    spans: BTreeSet<&'a Span>,
}

impl<'a> PausePlan<'a> {
    fn new(selections: &'a [Selection], pings: &BTreeMap<Route, Outcome<()>>) -> Self {
        // Number the different spans that are retried in each shard.
        let mut retried = BTreeMap::<Route, BTreeMap<&[Span], usize>>::new();
        for shard in selections.iter().filter(|selection| selection.is_retry).flat_map(|retry| &retry.shards)
        {
            let numbers = retried.entry(shard.route).or_default();
            let next = numbers.len();
            numbers.entry(&shard.spans).or_insert(next);
        }

        let mut pauses = Vec::new();
        let mut positions = BTreeMap::new();
        let mut needs = Vec::new();
        for Selection { shards, is_retry } in selections {
            let pinged = shards.iter().try_for_each(|shard| pings[&shard.route].clone());
            let place = |shard: &'a SelectedShard| {
                let group =
                    is_retry.then(|| retried[&shard.route][&shard.spans[..]] % len_limit(RETRY_PAUSES_MAX));
                let at = *positions.entry((shard.route, group)).or_insert_with(|| {
                    pauses.push(PlannedPause { shard, spans: BTreeSet::new() });
                    pauses.len() - 1
                });
                pauses[at].spans.extend(&shard.spans);
                at
            };
            needs.push(pinged.map(|()| shards.iter().map(place).collect()));
        }
        Self { pauses, needs }
    }
}
