//! [`RoutedRequest`] is the retry logic of one call. Given the response to an attempt, it decides whether the call
//! is over or another attempt, called a *copy*, should be sent.
//!
//! A misrouted request is retried on the caller's side instead of in the core, because after a split the child may
//! be on another core, and only the caller knows the key of a custom command. A node does the same for the gets and
//! batches of its remote clients.
//!
//! - A request that used an outdated route is guaranteed to have had no effect, and is sent again on the new route.
//! - A remote client's request whose key falls into a gap in the map waits until that range has been looked up.
//! - A write that may have been executed is never sent again, unless it is exactly-once.
//! - Once an attempt of an exactly-once write has had an unknown outcome, the write is *in doubt*. A later rejection
//!   then no longer means "not applied", because it refers to only one copy.
//!
//! For example, the first copy of an exactly-once write times out, and the second is rejected because the deadline
//! has passed. The first copy may still be committed, so the caller is told that the outcome is unknown.
//!
//! This file only decides. `run.rs` has the one loop that sends and waits, for callers and coordinators alike.

mod run;

use super::once::OpenWrite;
use super::routing_table::{Position, RoutingTable};
use crate::op::{Op, Response};
use floe_raft::Nanos;
use floe_shard::transaction::decode_mutating_batch;
use floe_shard::{CommandHead, Descriptor, KeyRange, Query, Rejection, ShardMap, UnknownReason, with_batch};

/// The initial pause before a retry that has no better route than the last attempt. It doubles each time.
const PAUSE_MIN_NS: Nanos = 2_000_000;
const PAUSE_MAX_NS: Nanos = 32_000_000;
/// The timeout of the first attempt of an exactly-once write. It doubles each time an attempt times out.
const TIMEOUT_NS: Nanos = 1_000_000_000;

/// How to find the shard of a request.
#[derive(Clone, Debug)]
pub enum RoutingKey {
    /// By the keys in the request. The page of a scan is not rerouted, but handed back to its scan.
    Inside,
    /// By a position that the caller supplies, for example the key of a command for a custom state machine.
    Given(Position),
}

/// One call with its routing and retry state, across all copies of its request.
#[derive(Debug)]
pub struct RoutedRequest {
    request: Op,
    routing_key: RoutingKey,
    deadline: Nanos,
    once: Option<Box<ExactlyOnce>>,
    /// The rejection that showed the route to be outdated.
    misrouted: Option<Box<Rejection>>,
    pause_ns: Nanos,
}

#[derive(Debug)]
struct ExactlyOnce {
    write: OpenWrite,
    timeout_ns: Nanos,
    /// Why the outcome of an earlier copy is unknown, if it is.
    doubt: Option<UnknownReason>,
}

impl RoutedRequest {
    /// Starts a call that ends at `deadline` at the latest.
    pub fn new(request: Op, routing_key: RoutingKey, deadline: Nanos) -> Self {
        Self { request, routing_key, deadline, once: None, misrouted: None, pause_ns: PAUSE_MIN_NS }
    }

    /// Makes the write exactly-once.
    pub fn make_exactly_once(&mut self, write: OpenWrite) {
        debug_assert!(self.once.is_none(), "the write already has a stamp: {:?}", self.once);
        change_head(&mut self.request, |head| head.stamp = Some(write.stamp));
        self.once = Some(Box::new(ExactlyOnce { write, timeout_ns: TIMEOUT_NS, doubt: None }));
    }

    /// Returns the copy to send now, and its deadline.
    pub fn copy(&self, now: impl FnOnce() -> Nanos) -> (Op, Nanos) {
        let copy_deadline =
            self.once.as_ref().map_or(Nanos::MAX, |once| now().saturating_add(once.timeout_ns));
        (self.request.clone(), self.deadline.min(copy_deadline))
    }

    /// Handles the response to a copy. Returns how long to pause before calling [`RoutedRequest::reroute`] and
    /// sending the next copy.
    ///
    /// # Errors
    /// The call is over, and the error is the response for its caller.
    pub fn on_response(
        &mut self,
        now: Nanos,
        response: Response,
        routing_table: &RoutingTable,
    ) -> Result<Nanos, Response> {
        let mut final_rejection = Rejection::DeadlinePassed;
        match (response, &mut self.once) {
            (
                Response::Rejected(
                    rejection @ (Rejection::WrongEpoch { .. } | Rejection::NoSuchShard { .. }),
                ),
                _,
            ) => {
                if let Rejection::WrongEpoch { descriptor } = &rejection {
                    routing_table.learn([&**descriptor]);
                }
                self.misrouted = Some(Box::new(rejection));
                // Do not pause if a newer route is already known, or if `reroute` is going to end the call.
                let needs_pause = match self.owner(&routing_table.map()) {
                    Some(Ok(owner)) => !self.is_newer_route(owner),
                    Some(Err(_)) => false,
                    None => true,
                };
                if !needs_pause {
                    return Ok(0);
                }
            }
            // A core holds a coordinator's request only briefly while the shard has no leader.
            (Response::Rejected(Rejection::NotLeader { .. }), _)
                if matches!(self.request, Op::Leader(..)) => {}
            (Response::Unknown(reason), Some(once)) => {
                once.doubt = Some(reason);
                if reason == UnknownReason::DeadlinePassed {
                    once.timeout_ns = once.timeout_ns.saturating_mul(2);
                }
            }
            // The shard no longer remembers numbers this low. Renumbering is safe only if no earlier copy can have
            // been executed.
            (Response::Rejected(Rejection::Forgotten { horizon }), Some(once)) if once.doubt.is_none() => {
                once.write.renumber_above(horizon);
                change_head(&mut self.request, |head| head.stamp = Some(once.write.stamp));
            }
            (Response::Rejected(rejection), Some(once)) if once.should_retry(&rejection) => {
                final_rejection = rejection
            }
            (response, _) => return Err(self.final_response(response)),
        }

        let pause = self.pause_ns;
        self.pause_ns = PAUSE_MAX_NS.min(2 * pause);
        if now + pause < self.deadline {
            Ok(pause)
        } else {
            Err(self.final_response(Response::Rejected(final_rejection)))
        }
    }

    /// Routes the next copy by the newest map, if the last one was misrouted.
    ///
    /// # Errors
    /// No single shard can serve the request, and the error is the response for its caller.
    pub fn reroute(&mut self, routing_table: &RoutingTable) -> Result<(), Response> {
        self.reroute_with(routing_table, readdress)
    }

    /// Like `reroute`, but `address` adapts the request to its new shard.
    fn reroute_with(
        &mut self,
        routing_table: &RoutingTable,
        address: impl FnOnce(&mut Op, &Descriptor),
    ) -> Result<(), Response> {
        let Some(rejection) = self.misrouted.take() else { return Ok(()) };
        let map = routing_table.map();
        let owner = self
            .owner(&map)
            .unwrap_or(Err(*rejection))
            .map_err(|rejection| self.final_response(Response::Rejected(rejection)))?;
        address(&mut self.request, owner);
        Ok(())
    }

    /// The position of the request's keys, if the request is aimed at a gap in the map.
    pub fn position_in_gap(&self) -> Option<Position> {
        if range_epoch_of(&self.request) == Some(0) { self.position() } else { None }
    }

    /// The position of the request's keys.
    fn position(&self) -> Option<Position> {
        Some(match (&self.routing_key, &self.request) {
            (RoutingKey::Given(position), _) => position.clone(),
            (_, Op::Read { query: Query::Get { key }, .. }) => Position::At(key.clone()),
            (_, Op::Read { query: Query::Scan { end, reverse: true, .. }, .. }) => {
                Position::Below(end.clone())
            }
            (_, Op::Read { query: Query::Scan { start, .. }, .. }) => Position::At(start.clone()),
            _ => Position::At(self.span()?.start),
        })
    }

    /// The deadline of the whole call.
    pub fn deadline(&self) -> Nanos {
        self.deadline
    }

    /// Ends the call, and returns the response for its caller. That frees an exactly-once write's sequence number,
    /// which must happen before the caller can start its next write.
    pub fn finish(self, response: Response) -> Response {
        self.final_response(response)
    }

    /// The response for the caller if no retry follows this response. A rejection becomes an unknown outcome if an
    /// earlier copy is in doubt.
    fn final_response(&self, response: Response) -> Response {
        match (response, self.once.as_ref().and_then(|once| once.doubt)) {
            (Response::Rejected(_), Some(doubt)) => Response::Unknown(doubt),
            (response, _) => response,
        }
    }

    /// The shard that owns the request's keys, or a rejection with the boundary that separates them. Returns `None`
    /// if that cannot be determined here.
    fn owner<'a>(&self, map: &'a ShardMap) -> Option<Result<&'a Descriptor, Rejection>> {
        if let RoutingKey::Given(position) = &self.routing_key {
            return position.entry_in(map).map(Ok);
        }
        if let Op::Read { query: Query::Get { key }, .. } = &self.request {
            return map.locate(key).map(Ok);
        }
        let span = self.span()?;
        let owner = map.locate(&span.start)?;
        Some(if owner.range.covers(&span) {
            Ok(owner)
        } else {
            Err(Rejection::SpansShards { boundary: owner.range.end.clone() })
        })
    }

    /// The range from the lowest to the highest key of a batch.
    fn span(&self) -> Option<KeyRange> {
        let Op::Write { command, .. } = &self.request else { return None };
        match decode_mutating_batch(command) {
            Some(batch) => Some(batch.covering_span()?.to_range()),
            None => with_batch(CommandHead::split(command)?.1, |batch| batch.span()).ok(),
        }
    }

    fn is_newer_route(&self, owner: &Descriptor) -> bool {
        range_epoch_of(&self.request).is_some_and(|epoch| epoch < owner.epoch.range)
    }
}

/// Addresses an unchanged request to another shard.
fn readdress(request: &mut Op, owner: &Descriptor) {
    change_head(request, |head| head.range_epoch = owner.epoch.range);
    match request {
        Op::Read { shard, range_epoch, .. } => {
            *shard = owner.shard;
            *range_epoch = owner.epoch.range;
        }
        Op::Write { shard, .. } => *shard = owner.shard,
        Op::Query { route, .. } => *route = owner.route(),
        _ => {}
    }
}

/// The range epoch by which a request was routed.
fn range_epoch_of(request: &Op) -> Option<u64> {
    match request {
        Op::Read { range_epoch, .. } => Some(*range_epoch),
        Op::Write { command, .. } => CommandHead::split(command).map(|(head, _)| head.range_epoch),
        Op::Query { route, .. } | Op::Leader(route, _) => Some(route.range_epoch),
        _ => None,
    }
}

impl ExactlyOnce {
    /// Whether to retry after this rejection. Overload is reported to the caller immediately, unless that would leave
    /// the write in doubt.
    fn should_retry(&self, rejection: &Rejection) -> bool {
        match rejection {
            Rejection::DeadlinePassed | Rejection::Unavailable { .. } | Rejection::NotLeader { .. } => true,
            Rejection::Busy(_) => self.doubt.is_some(),
            _ => false,
        }
    }
}

fn change_head(request: &mut Op, change: impl FnOnce(&mut CommandHead)) {
    if let Op::Write { command, .. } = request
        && let Some((mut head, _)) = CommandHead::split(command)
    {
        change(&mut head);
        *command = head.replace_in(command).expect("the command has a header");
    }
}
