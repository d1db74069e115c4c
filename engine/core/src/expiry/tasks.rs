//! The asynchronous tasks of expiry: surveys and sweeps. `Expiry` and `LeaderSweeps` start them, and poll the state
//! that they share with them.
//!
//! A sweep deletes with ordinary batches, so replicas need no code for expiry, and locks, pauses, watches and full
//! disks treat it like any other delete.

use super::sweep::sweep_slice;
use crate::op::Op;
use crate::op::{Outcome, Response};
use crate::routing::port::{BACKGROUND_TIMEOUT_NS, MS, Port};
use crate::routing::routing_table::Position;
use floe_shard::transaction::Span;
use floe_shard::watch::{ChangesFound, ChangesRequest, ChangesResponse};
use floe_shard::{Descriptor, KeyRange, LeaderRequest, LeaderResponse, Route};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::sync::{Arc, OnceLock, Weak};

/// The maximum number of shards that a survey asks at once.
const SURVEY_REQUESTS_MAX: usize = 1024;

/// A request for the last written version of some shards, and its result.
pub struct Survey {
    pub(super) shards: Vec<(Route, Span)>,
    /// The version of each shard that has responded. It is set when the survey ends.
    pub(super) found: OnceLock<Vec<(Span, u64)>>,
}

/// The state that a sweep's task shares with the core that waits for it. The task stops when the core drops this.
pub struct Sweep {
    /// Rows up to this version are deleted. It rises when newer marks fall due during the sweep, so that a long pass
    /// does not read past rows that have expired in the meantime.
    pub(super) through: AtomicU64,
    /// How many batches may be in flight.
    pub(super) window: AtomicUsize,
    pub(super) deleted: AtomicU64,
    /// The keys that the sweep has not reached. It is set when the task ends.
    pub(super) rest: OnceLock<Option<Span>>,
}

impl Sweep {
    pub fn new(through: u64, window: usize) -> Self {
        Self { through: through.into(), window: window.into(), deleted: 0.into(), rest: OnceLock::new() }
    }
}

pub enum ExpiryTask {
    Survey(Arc<Survey>),
    /// Deletes a span's expired rows slice by slice, until none is left or a slice makes no progress.
    Sweep(Span, Weak<Sweep>),
    /// Runs one slice that the placement driver has requested from this node.
    Slice(Span, Weak<Sweep>),
}

impl ExpiryTask {
    pub async fn run(self, port: Arc<dyn Port>) {
        let (rest, sweep) = match self {
            Self::Survey(survey) => {
                _ = survey.found.set(last_writes(&*port, &survey.shards).await);
                return;
            }
            Self::Sweep(span, sweep) => (sweep_span(&*port, span.to_range(), &sweep).await, sweep),
            Self::Slice(span, sweep) => (sweep_slice(&*port, span.to_range(), &sweep).await, sweep),
        };
        if let Some(sweep) = sweep.upgrade() {
            _ = sweep.rest.set(rest.map(Span::from));
        }
    }
}

pub(super) fn changes_of(response: Response) -> Outcome<ChangesResponse> {
    if let LeaderResponse::Changes(response) = response.into_leader_response()? {
        Ok(*response)
    } else {
        Err(Response::MISMATCHED)
    }
}

async fn last_writes(port: &dyn Port, shards: &[(Route, Span)]) -> Vec<(Span, u64)> {
    let mut found = Vec::new();
    for shards in shards.chunks(SURVEY_REQUESTS_MAX) {
        let deadline = port.now() + 1000 * MS;
        let send = |(route, _): &(Route, Span)| {
            port.send_to_leader(*route, LeaderRequest::Changes(ChangesRequest::LastWrite), deadline)
        };
        let responses = Vec::from_iter(shards.iter().map(send));
        for (response, (_, span)) in responses.into_iter().zip(shards) {
            match changes_of(response.await) {
                Ok(response) => found.push((span.clone(), response.version)),
                Err(failure) => {
                    _ = port.refresh_route(&Position::At(span.to_range().start), failure, deadline)
                }
            }
        }
    }
    found
}

/// Sweeps a range slice by slice. Returns the keys that remain if a slice makes no progress.
async fn sweep_span(port: &dyn Port, mut range: KeyRange, sweep: &Weak<Sweep>) -> Option<KeyRange> {
    loop {
        let Some(rest) = request_slice(port, &range, sweep).await else { return Some(range) };
        let rest = rest?;
        if rest.start <= range.start {
            return Some(range);
        }
        range = rest;
    }
}

/// Has the leader of the range's first shard sweep one slice, and returns the rest of the range. The outer `None`
/// means that the request failed or the sweep was cancelled.
async fn request_slice(port: &dyn Port, range: &KeyRange, sweep: &Weak<Sweep>) -> Option<Option<KeyRange>> {
    let through = sweep.upgrade()?.through.load(Relaxed);
    let window = sweep.upgrade()?.window.load(Relaxed) as u32;
    // The slice's last batch may be sent after its time is up, and may then take until its own deadline.
    let deadline = port.now() + 2 * BACKGROUND_TIMEOUT_NS;
    let span = Span::from(range.clone());
    let mut requested = range.clone();
    let op_for = |shard: &Descriptor| {
        requested = span.clip(&shard.range).expect("the shard contains the first key");
        let request = ChangesRequest::Sweep { span: requested.clone().into(), through, window };
        Op::Leader(shard.route(), LeaderRequest::Changes(request).into())
    };
    let response = port.route(Position::At(range.start.clone()), deadline, op_for).await.outcome().ok()?;
    let ChangesFound::Swept { rest } = changes_of(response).ok()?.found else { return None };
    let start = match rest {
        Some(rest) => rest.clip(&requested)?.start,
        None if requested.end == range.end => return Some(None),
        None => requested.end,
    };
    Some(Some(KeyRange { start, end: range.end.clone() }))
}
