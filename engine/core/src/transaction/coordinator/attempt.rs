//! [`Attempt`] commits a batch once, under one transaction id. `Coordinator` chooses the protocol, and retries.
//!
//! # Two rounds
//!
//! For example, a batch writes `a` in shard 1 and `x` in shard 2, and `a` is its primary key:
//!
//! 1. Shard 2 receives `Prepare`. It checks the conditions of its part, and locks `x`.
//! 2. Shard 1 receives `Commit`. It checks its own conditions, writes `a`, and stores a commit record. This log
//!    entry is the commit point, so the client gets its response now.
//! 3. The leader of shard 1 has its node's `Resolver` write and unlock `x`. The coordinator is not involved.
//!
//! If step 1 or 2 is rejected, the prepared parts are aborted. If the outcome of step 2 is unknown, they are left
//! alone, because only the primary knows whether they must be written. A batch within one shard needs only step 2,
//! and is sent as a plain write if it can be expressed as one.
//!
//! # One round
//!
//! Both shards receive `Stage` at the same time, and both lock their keys. Once both have confirmed, the transaction
//! has committed: the client gets its response, and this node resolves the parts. If the node dies, the primary finds
//! all parts staged and comes to the same result. So if a response is missing, the attempt cannot simply discard the
//! parts, because the primary may be committing them. It sends `Decide` to abort the transaction, and discards them
//! only if that is the first `Decide` in the primary's log.
//!
//! # Invariants
//!
//! - `Commit` is sent only after every other shard has confirmed its `Prepare`.
//! - Neither `Prepare` nor `Commit` is sent again if it may have been applied, and `Stage` is never sent again.
//! - Parts are aborted only if the transaction can no longer commit.

use super::plan::{CommitPlan, ConditionMap, PlannedPart};
use super::resolver::{Decision, Resolver};
use super::staging::StagingPolicy;
use crate::op::{Op, Outcome, Response, Transact};
use crate::routing::port::{Backoff, MS, Port};
use crate::routing::slot::Wait;
use crate::transaction::common::stamped;
use bytes::Bytes;
use floe_raft::{Nanos, if_planted};
use floe_shard::transaction::{
    Part, Span, Ticket, TransactionId, TransactionStep, with_checked_appends, with_precise_mutations,
    witness_of,
};
use floe_shard::{LeaderRequest, Rejection, Route, Stamp};
use std::collections::BTreeMap;
use std::sync::Arc;

/// How many times a `Prepare` or a `Commit` is sent to a busy shard before the attempt is aborted. The attempt's own
/// parts may be what overloads that core, and a new attempt would overload it again.
pub(super) const BUSY_TRIES: u32 = 10;

/// One attempt to commit a batch.
pub(super) struct Attempt<'a> {
    pub(super) port: &'a dyn Port,
    pub(super) resolver: &'a Arc<Resolver>,
    pub(super) staging: &'a StagingPolicy,
    /// Whether the batch has appends, and all replicas can apply command version 7.
    pub(super) checks_appends: bool,
    pub(super) transact: &'a Transact,
    pub(super) id: TransactionId,
    pub(super) ticket: Option<Ticket>,
    pub(super) time_to_live_ms: u32,
    pub(super) began_at: Nanos,
    pub(super) deadline: Nanos,
}

/// A `Prepare` in flight.
struct SentPrepare {
    response: Wait,
    route: Route,
    /// The command, in case it has to be sent again to a busy shard.
    command: Bytes,
    /// The span that covers the part's keys.
    span: Option<Span>,
    conditions: ConditionMap,
}

/// A `Stage` in flight.
struct SentStage {
    response: Wait,
    route: Route,
    conditions: ConditionMap,
}

/// What the responses to all `Stage` requests of an attempt add up to.
enum StagingResult {
    /// Every shard has confirmed, so the transaction has committed.
    AllStaged,
    /// A shard has rejected its part. `primary_doubt` is the primary's response, if its outcome is unknown.
    Rejected { failure: Outcome, primary_doubt: Option<Response> },
    /// No shard has rejected its part, but one has not confirmed it. `doubt` is the first such response.
    InDoubt { doubt: Response, is_from_primary: bool },
}

impl Attempt<'_> {
    pub(super) async fn commit_in_two_rounds(&self, plan: CommitPlan) -> Outcome {
        let CommitPlan { primary_route, primary: PlannedPart { part, conditions }, others } = plan;
        let other_count = others.len();
        let (prepared, mut result) = self.prepare(others).await;
        if result == Ok(Response::Done) {
            debug_assert_eq!(
                prepared.len(),
                other_count,
                "`Commit` must name every other part of {:?}",
                self.id
            );
            let command = self.encode_commit(part, primary_route, &prepared);
            let tries = if prepared.is_empty() { 1 } else { BUSY_TRIES };
            let response = self.write_while_busy(primary_route, command, tries, self.deadline).await;
            result = conditions.translate(response.outcome_with_version());
        }

        // If the outcome of `Commit` is unknown, the transaction may have committed, and an abort would lose some
        // of its writes. The parts then stay locked until the primary resolves them or their leaders ask it.
        let mut is_in_doubt = matches!(result, Err(Response::Unknown(_)));
        if_planted!(Bug::AbortAfterDoubt if is_in_doubt => is_in_doubt = false);
        let has_committed = result.as_ref().is_ok_and(Response::is_written);
        if !has_committed && !is_in_doubt && !prepared.is_empty() {
            self.resolver.abort(self.id, prepared);
        }
        result
    }

    /// Encodes the primary's part as the command that commits the transaction.
    fn encode_commit(&self, part: Part, route: Route, prepared: &[Span]) -> Bytes {
        let stamp = self.stamp();
        // Without prepared parts no commit record is needed, so a plain write is enough if it can express the part.
        if prepared.is_empty()
            && let Some(plain) = part.encode_plain(route.range_epoch)
        {
            return if stamp.is_some() { stamped(&plain, stamp) } else { plain };
        }
        let primary = self.transact.primary.clone();
        let step = TransactionStep::Commit { id: self.id, primary, others: prepared.to_vec(), part };
        self.encode(&step, route, stamp)
    }

    /// Sends `Prepare` to all shards except the primary, in parallel. Returns the spans that may now be locked, and
    /// `Done` if every shard has confirmed.
    async fn prepare(&self, parts: BTreeMap<Route, PlannedPart>) -> (Vec<Span>, Outcome) {
        let deadline = self.part_deadline();
        let sent =
            Vec::from_iter(parts.into_iter().map(|(route, part)| self.send_prepare(route, part, deadline)));

        // Wait for every response even after a failure, to learn which parts have to be aborted.
        let mut prepared = Vec::new();
        let mut combined = Ok(Response::Done);
        for SentPrepare { response, route, command, span, conditions } in sent {
            let mut response = response.await;
            // The rejected parts are sent again one at a time, which gives their cores time to work off the others.
            let is_busy = matches!(response, Response::Rejected(Rejection::Busy(_)));
            if is_busy && combined == Ok(Response::Done) {
                response = Box::pin(self.write_while_busy(route, command, BUSY_TRIES - 1, deadline)).await;
            }
            let result = conditions.translate(response.outcome());
            self.staging.on_result(self.port.now(), route.shard, &result);

            // A `Prepare` whose outcome is unknown may have taken its locks.
            let is_in_doubt = matches!(result, Err(Response::Unknown(_)));
            if is_in_doubt || result == Ok(Response::Done) {
                prepared.extend(span);
            }
            // `Commit` will not be sent after any failure, so even a doubt means that the attempt has failed.
            self.add_result(&mut combined, result);
        }
        (prepared, combined)
    }

    fn send_prepare(&self, route: Route, planned: PlannedPart, deadline: Nanos) -> SentPrepare {
        let Self { id, time_to_live_ms, .. } = *self;
        let PlannedPart { part, conditions } = planned;
        let span = part.covering_span();
        let primary = self.transact.primary.clone();
        let step = TransactionStep::Prepare { id, primary, time_to_live_ms, part };
        let command = self.encode(&step, route, None);
        let response = self.write(route, command.clone(), deadline);
        SentPrepare { response, route, command, span, conditions }
    }

    pub(super) async fn commit_in_one_round(&self, plan: CommitPlan) -> Outcome {
        let id = self.id;
        debug_assert!(!plan.others.is_empty(), "{id:?} is within one shard, and must not be staged");
        let (sent, spans) = self.send_stages(plan);
        let (result, staged) = self.collect_stages(sent, spans).await;
        match result {
            StagingResult::AllStaged => {
                self.resolver.commit(id, self.transact.primary.clone(), staged);
                Ok(Response::Done)
            }
            StagingResult::Rejected { failure, primary_doubt } => {
                // One part can never be staged, so the others may be aborted whatever became of them.
                self.resolver.abort(id, staged);
                // The primary may have recorded a failed condition under the stamp, by its position in this attempt's
                // part. A retry would get that position back, even if a split or a merge has changed the part. So let
                // the client probe, and then use a new stamp.
                if let Some(doubt) = primary_doubt
                    && failure.is_err()
                    && self.transact.stamp.is_some()
                {
                    return Err(doubt);
                }
                failure
            }
            StagingResult::InDoubt { doubt, is_from_primary } => {
                // All parts may be staged, in which case a recovery would commit them. They may be aborted only once
                // the primary has decided so. If the primary itself is silent, the caller does not wait for that.
                if !is_from_primary && Box::pin(self.abort_in_primary()).await {
                    return self.abort_for_retry(staged);
                }
                // The call's deadline may have passed. Keep trying, because otherwise the primary would hold its locks
                // until the silent shard responds.
                self.resolver.try_abort(id, self.transact.primary.clone(), staged);
                Err(doubt)
            }
        }
    }

    /// Sends `Stage` to all shards in parallel. Returns the requests, and the span that covers each part's keys. The
    /// primary comes first in both.
    fn send_stages(&self, plan: CommitPlan) -> (Vec<SentStage>, Vec<Span>) {
        let Self { id, time_to_live_ms, .. } = *self;
        let spans =
            Vec::from_iter(plan.parts().map(|part| part.covering_span().expect("every part has a key")));
        let mut sent = Vec::with_capacity(spans.len());
        for (at, (route, PlannedPart { part, conditions })) in plan.into_parts().enumerate() {
            debug_assert!(!part.has_appends(), "{id:?} has appends, and must not be staged");
            let is_primary = at == 0;
            // The primary's record lists all parts, so that a recovery can find them.
            let mut recorded_spans = if is_primary { spans.clone() } else { Vec::new() };
            if_planted!(Bug::RecordOmitsOwnSpan if is_primary => recorded_spans.remove(0));
            let stamp = if is_primary { self.stamp() } else { None };
            let deadline = if is_primary { self.deadline } else { self.part_deadline() };

            let primary = self.transact.primary.clone();
            let witness = witness_of(&spans[at], &primary);
            let step = TransactionStep::Stage {
                time_to_live_ms,
                primary,
                id,
                witness,
                covering_spans: recorded_spans,
                part,
            };
            let response = self.write(route, self.encode(&step, route, stamp), deadline);
            sent.push(SentStage { response, route, conditions });
        }
        (sent, spans)
    }

    /// Waits for the response to every `Stage`. Also returns the spans of the parts that may now be staged.
    async fn collect_stages(&self, sent: Vec<SentStage>, spans: Vec<Span>) -> (StagingResult, Vec<Span>) {
        let part_count = spans.len();
        let mut staged = Vec::new();
        let mut combined = Ok(Response::Done);
        let mut primary_doubt = None;
        let mut other_doubt = None;
        for (at, (SentStage { response, route, conditions }, span)) in sent.into_iter().zip(spans).enumerate()
        {
            let result = conditions.translate(response.await.outcome());
            self.staging.on_result(self.port.now(), route.shard, &result);
            match result {
                Ok(Response::Done) => staged.push(span),
                Err(doubt @ Response::Unknown(_)) => {
                    staged.push(span);
                    if at == 0 {
                        primary_doubt = Some(doubt);
                    } else {
                        other_doubt.get_or_insert(doubt);
                    }
                }
                rejection => self.add_result(&mut combined, rejection),
            }
        }

        let is_rejected = combined != Ok(Response::Done);
        // Aborting is safe only if a part is certainly not staged, and committing only if none is missing.
        assert_eq!(
            is_rejected,
            staged.len() < part_count,
            "{:?} has {} of {part_count} parts, with the result {combined:?}",
            self.id,
            staged.len()
        );
        let result = if is_rejected {
            StagingResult::Rejected { failure: combined, primary_doubt }
        } else if let Some(doubt) = primary_doubt {
            StagingResult::InDoubt { doubt, is_from_primary: true }
        } else if let Some(doubt) = other_doubt {
            StagingResult::InDoubt { doubt, is_from_primary: false }
        } else {
            StagingResult::AllStaged
        };
        (result, staged)
    }

    /// Returns whether the primary has aborted its staged part. If the part is gone, the primary may already have
    /// committed the transaction.
    async fn abort_in_primary(&self) -> bool {
        let decision = self.resolver.decide(self.id, &self.transact.primary, false, self.deadline).await;
        if_planted!(Bug::AbortTrustsAbsence if decision == Decision::PartGone => return true);
        decision == Decision::Settled
    }

    /// Aborts the staged parts of an attempt that can no longer commit, and has the coordinator retry.
    fn abort_for_retry(&self, staged: Vec<Span>) -> Outcome {
        let rejection = self.retryable_rejection();
        self.resolver.abort(self.id, staged);
        Err(rejection)
    }

    /// The result of an attempt that has failed because a shard did not respond in time. Both rejections cause a retry.
    /// `Aborted` also doubles the time to live, which only an attempt that was too slow needs.
    fn retryable_rejection(&self) -> Response {
        let is_late = self.port.now() >= self.began_at + self.time_to_live_ns();
        Response::Rejected(if is_late { Rejection::Aborted } else { Rejection::Locked { leader: None } })
    }

    /// Combines one shard's result with those before it. A failure must mean that the attempt cannot commit.
    fn add_result(&self, combined: &mut Outcome, result: Outcome) {
        *combined = match (&*combined, &result) {
            // Report the first failure in the order of the batch, as one shard would. A failed read or condition may be
            // the reason why a mutation in another shard has failed.
            (
                Ok(Response::ConditionFailed { condition: reported }),
                Ok(Response::ConditionFailed { condition }),
            ) if condition < reported => result,
            // A failed condition or a conflict is final, so it takes precedence over errors that allow a retry.
            (Ok(Response::ConditionFailed { .. } | Response::Leader(_)), _) => return,
            (_, Ok(Response::Done)) => return,
            (_, Err(Response::Unknown(_) | Response::Rejected(Rejection::DeadlinePassed))) => {
                Err(self.retryable_rejection())
            }
            _ => result,
        };
    }

    fn encode(&self, step: &TransactionStep, route: Route, stamp: Option<Stamp>) -> Bytes {
        let command = step.encode(route.range_epoch, stamp);
        match step.part() {
            Some(part) if self.checks_appends && part.has_appends() => with_checked_appends(&command),
            Some(part) if part.has_mutations_or_appends() => with_precise_mutations(&command),
            _ => command,
        }
    }

    fn time_to_live_ns(&self) -> Nanos {
        Nanos::from(self.time_to_live_ms) * MS
    }

    /// How long to wait for a shard other than the primary. After the time to live, the other participants may get the
    /// transaction aborted, so a much later confirmation is useless.
    fn part_deadline(&self) -> Nanos {
        self.deadline.min(self.began_at + 2 * self.time_to_live_ns())
    }

    /// Only the primary's entry carries the exactly-once stamp, so its session table records the outcome of the whole
    /// batch.
    fn stamp(&self) -> Option<Stamp> {
        self.transact.stamp.map(|(handle, number, lowest_open)| Stamp { handle, number, lowest_open })
    }

    /// Sends a command up to `tries` times while it is rejected as `Busy`, which guarantees that it was not
    /// applied.
    async fn write_while_busy(
        &self,
        route: Route,
        command: Bytes,
        mut tries: u32,
        deadline: Nanos,
    ) -> Response {
        let mut backoff = Backoff::default();
        loop {
            let response = self.write(route, command.clone(), deadline).await;
            tries -= 1;
            let is_busy = matches!(response, Response::Rejected(Rejection::Busy(_)));
            if !is_busy || tries == 0 || backoff.wait(self.port, deadline).await.is_err() {
                return response;
            }
        }
    }

    /// Sends a command to a shard. With a ticket it travels in `Propose`, so that the call's own claims and those
    /// of later calls do not block it.
    fn write(&self, route: Route, command: Bytes, deadline: Nanos) -> Wait {
        match self.ticket {
            Some(ticket) => {
                self.port.send_to_leader(route, LeaderRequest::Propose(ticket, command), deadline)
            }
            None => self.port.send(Op::Write { shard: route.shard, command }, deadline),
        }
    }
}
