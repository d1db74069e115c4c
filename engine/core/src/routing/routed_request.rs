//! [`RoutedRequest`]: one call, from its first attempt to its outcome. It decides whether an answer ends the call.
//!
//! The caller's side retries a misrouted request; the core doesn't. After a split the child may live on another core,
//! and only the caller knows the key of a custom command. A node does this for the gets and batches of its remote
//! clients, too.
//!
//! - A request that took an outdated route surely had no effect, and is sent again by the new one.
//! - A remote client's request that is aimed at a gap of the map waits until its range is looked up.
//! - Any other write that may have been executed is never sent again, unless it is exactly-once. Once such a write was
//!   in doubt, a refusal no longer means "not done": it refers to one copy, and another may be committed.
//!
//! Time is an argument, so the simulator runs this as it is. `dispatch.rs` runs it for real callers.

use super::once::OpenWrite;
use super::routing_table::{Position, RoutingTable};
use crate::op::{Op, Reply};
use bytes::Bytes;
use floe_raft::{Nanos, Planted, is_planted};
use floe_shard::{CommandHead, Descriptor, KeyRange, Query, Refusal, ShardMap, UnknownReason, with_batch};

/// The pause before a copy that has no better route than the last one. It doubles each time.
const PAUSE_MIN_NS: Nanos = 2_000_000;
const PAUSE_MAX_NS: Nanos = 32_000_000;
/// How long the first copy of an exactly-once write may go unanswered. It doubles with each one that does.
const PATIENCE_NS: Nanos = 1_000_000_000;

/// What a request's shard is found by.
#[derive(Clone, Debug)]
pub enum RoutingKey {
    /// The keys in the request. A scan's page has none, and goes back to its scan.
    Inside,
    /// As `Inside`, for a batch that may delete up to its shard's end: the end that its caller knew.
    UpTo(Bytes),
    /// The key that came with a command of the caller's own machine.
    Key(Bytes),
}

/// One call with its routing and retry state, across all copies of its request.
#[derive(Debug)]
pub struct RoutedRequest {
    request: Op,
    routing_key: RoutingKey,
    deadline: Nanos,
    once: Option<Box<Once>>,
    /// The refusal that has shown the route to be wrong.
    misrouted: Option<Box<Refusal>>,
    pause_ns: Nanos,
    /// The request has been aimed at nothing but gaps.
    is_unrouted: bool,
}

#[derive(Debug)]
struct Once {
    write: OpenWrite,
    patience_ns: Nanos,
    /// Why the outcome of an earlier copy isn't known.
    doubt: Option<UnknownReason>,
}

impl RoutedRequest {
    /// A routed request that ends by `deadline`.
    pub fn new(request: Op, routing_key: RoutingKey, deadline: Nanos) -> Self {
        let is_unrouted = range_epoch_of(&request) == Some(0);
        Self {
            request,
            routing_key,
            deadline,
            once: None,
            misrouted: None,
            pause_ns: PAUSE_MIN_NS,
            is_unrouted,
        }
    }

    /// Makes the write exactly-once.
    pub fn count_once(&mut self, write: OpenWrite) {
        change_head(&mut self.request, |head| head.stamp = Some(write.stamp));
        self.once = Some(Box::new(Once { write, patience_ns: PATIENCE_NS, doubt: None }));
    }

    /// The copy that is to be sent now, and its deadline.
    pub fn copy(&self, now: impl FnOnce() -> Nanos) -> (Op, Nanos) {
        let patient_until =
            self.once.as_ref().map_or(Nanos::MAX, |once| now().saturating_add(once.patience_ns));
        (self.request.clone(), self.deadline.min(patient_until))
    }

    /// Takes the answer to a copy. Returns the pause after which [`RoutedRequest::reroute`] and the next copy are due.
    ///
    /// # Errors
    /// The call is over, and this is its caller's answer.
    pub fn on_answer(
        &mut self,
        now: Nanos,
        answer: Reply,
        routing_table: &RoutingTable,
    ) -> Result<Nanos, Reply> {
        let mut last_word = Refusal::DeadlinePassed;
        match (answer, &mut self.once) {
            (Reply::Refused(refusal @ (Refusal::WrongEpoch { .. } | Refusal::NoSuchShard { .. })), _) => {
                if let Refusal::WrongEpoch { descriptor } = &refusal {
                    routing_table.learn([&**descriptor]);
                }
                self.misrouted = Some(Box::new(refusal));
                if self
                    .owner(&routing_table.map())
                    .is_some_and(|owner| owner.map_or(true, |owner| self.is_better(owner)))
                {
                    return Ok(0);
                }
            }
            (Reply::Unknown(reason), Some(once)) => {
                once.doubt = Some(reason).filter(|_| !is_planted(Planted::DoubtForgotten));
                once.patience_ns =
                    once.patience_ns.saturating_mul(1 + u64::from(reason == UnknownReason::DeadlinePassed));
            }
            (Reply::Refused(Refusal::Forgotten { horizon }), Some(once)) if once.doubt.is_none() => {
                once.write.renumber_above(horizon);
                change_head(&mut self.request, |head| head.stamp = Some(once.write.stamp));
            }
            (Reply::Refused(refusal), Some(once)) if once.may_outlast(&refusal) => last_word = refusal,
            (answer, _) => return Err(self.end_with(answer)),
        }
        let pause = self.pause_ns;
        self.pause_ns = PAUSE_MAX_NS.min(2 * pause);
        if now + pause < self.deadline { Ok(pause) } else { Err(self.end_with(Reply::Refused(last_word))) }
    }

    /// Routes the next copy by the newest map, if the last one was misrouted.
    ///
    /// # Errors
    /// No shard can take the request as it is, and this is its caller's answer.
    pub fn reroute(&mut self, routing_table: &RoutingTable) -> Result<(), Reply> {
        let (Some(refusal), map) = (self.misrouted.take(), routing_table.map()) else { return Ok(()) };
        let owner = self
            .owner(&map)
            .unwrap_or(Err(*refusal))
            .map_err(|refusal| self.end_with(Reply::Refused(refusal)))?;
        self.is_unrouted &= owner.epoch.range == 0;
        change_head(&mut self.request, |head| head.range_epoch = owner.epoch.range);
        match &mut self.request {
            Op::Read { shard, range_epoch, .. } => (*shard, *range_epoch) = (owner.shard, owner.epoch.range),
            Op::Write { shard, .. } => *shard = owner.shard,
            Op::Query { route, .. } => *route = owner.route(),
            _ => {}
        }
        Ok(())
    }

    /// Where the request's keys lie, if it is aimed at a gap of the map.
    pub fn position_in_gap(&self) -> Option<Position> {
        (range_epoch_of(&self.request)? == 0).then(|| self.position())?
    }

    /// Where the request's keys lie.
    pub fn position(&self) -> Option<Position> {
        Some(match (&self.routing_key, &self.request) {
            (RoutingKey::Key(key), _) | (_, Op::Read { query: Query::Get { key }, .. }) => {
                Position::At(key.clone())
            }
            (_, Op::Read { query: Query::Scan { end, reverse: true, .. }, .. }) => {
                Position::Below(end.clone())
            }
            (_, Op::Read { query: Query::Scan { start, .. }, .. }) => Position::At(start.clone()),
            _ => Position::At(self.span()?.start),
        })
    }

    /// Goes on after the ranges at [`RoutedRequest::position_in_gap`] were looked up. Returns what
    /// [`RoutedRequest::on_answer`] does.
    pub fn on_lookup(&mut self, now: Nanos, routing_table: &RoutingTable) -> Result<Nanos, Reply> {
        // A caller that has found a gap has known no shard's end.
        if self.is_unrouted
            && let (Some(position), RoutingKey::UpTo(end)) = (self.position_in_gap(), &mut self.routing_key)
            && let Some(entry) = position.entry_in(&routing_table.map())
        {
            *end = entry.range.end.clone();
        }
        self.on_answer(
            now,
            Reply::Refused(Refusal::NoSuchShard { shard: self.request.shard() }),
            routing_table,
        )
    }

    /// When the call ends at the latest.
    pub fn deadline(&self) -> Nanos {
        self.deadline
    }

    /// Bytes of the request.
    pub fn size(&self) -> usize {
        self.request.size()
    }

    /// What the caller hears if no further copy follows this answer.
    pub fn end_with(&self, answer: Reply) -> Reply {
        match (answer, self.once.as_ref().and_then(|once| once.doubt)) {
            (Reply::Refused(_), Some(doubt)) => Reply::Unknown(doubt),
            (answer, _) => answer,
        }
    }

    /// The shard that has the request's keys, or the boundary between them. `None` = that can't be told here.
    fn owner<'a>(&self, map: &'a ShardMap) -> Option<Result<&'a Descriptor, Refusal>> {
        if let (RoutingKey::Key(key), _) | (_, Op::Read { query: Query::Get { key }, .. }) =
            (&self.routing_key, &self.request)
        {
            return map.locate(key).map(Ok);
        }
        let mut span = self.span()?;
        let owner = map.locate(&span.start)?;
        if span.end.is_empty() {
            let RoutingKey::UpTo(end) = &self.routing_key else { return None };
            // After a merge the batch would delete more than its caller meant.
            if owner.epoch.range > 0 && owner.range.is_parted_by(end) {
                return None;
            }
            span.end = end.clone();
        }
        Some(if owner.range.covers(&span) {
            Ok(owner)
        } else {
            Err(Refusal::SpansShards { boundary: owner.range.end.clone() })
        })
    }

    /// The keys of a batch, from the lowest to the highest.
    fn span(&self) -> Option<KeyRange> {
        let Op::Write { command, .. } = &self.request else { return None };
        with_batch(CommandHead::split(command)?.1, |batch| batch.span()).ok()
    }

    fn is_better(&self, owner: &Descriptor) -> bool {
        range_epoch_of(&self.request).is_some_and(|epoch| epoch < owner.epoch.range)
    }
}

/// The range epoch by which a request was routed.
fn range_epoch_of(request: &Op) -> Option<u64> {
    match request {
        Op::Read { range_epoch, .. } => Some(*range_epoch),
        Op::Write { command, .. } => CommandHead::split(command).map(|(head, _)| head.range_epoch),
        Op::Query { route, .. } => Some(route.range_epoch),
        _ => None,
    }
}

impl Once {
    /// Whether a later copy is worth sending. A caller hears of overload at once, unless that would leave it in doubt.
    fn may_outlast(&self, refusal: &Refusal) -> bool {
        match refusal {
            Refusal::DeadlinePassed | Refusal::Unavailable { .. } | Refusal::NotLeader { .. } => true,
            Refusal::Busy(_) => self.doubt.is_some(),
            _ => false,
        }
    }
}

fn change_head(request: &mut Op, change: impl FnOnce(&mut CommandHead)) {
    if let Op::Write { command, .. } = request
        && let Some((mut head, payload)) = CommandHead::split(command)
    {
        change(&mut head);
        *command = head.join(payload);
    }
}
