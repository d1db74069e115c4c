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
//! all parts staged and comes to the same result. That is also why a missing response is not a reason to abort. The
//! attempt must then win the race in the primary's log, with `Decide`.
//!
//! # Invariants
//!
//! - `Commit` is sent only after every other shard has confirmed its `Prepare`.
//! - Neither `Prepare` nor `Commit` is sent again if it may have been applied, and `Stage` is never sent again.
//! - Parts are aborted only if the transaction can no longer commit.

use super::plan::{Plan, Share};
use super::resolver::Resolver;
use super::staging::StagingPolicy;
use crate::op::{Op, Outcome, Reply, Transact};
use crate::placement::ClusterFeature;
use crate::routing::port::{Backoff, MS, Port};
use crate::routing::slot::Wait;
use bytes::Bytes;
use floe_raft::{Bug, Nanos};
use floe_shard::transaction::{
    Part, Span, Ticket, TransactionId, TransactionStep, with_precise_mutations, witness_of,
};
use floe_shard::{CommandHead, LeaderRequest, Refusal, Route, Stamp};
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
    pub(super) transact: &'a Transact,
    pub(super) id: TransactionId,
    pub(super) ticket: Option<Ticket>,
    pub(super) time_to_live_ms: u32,
    pub(super) began_at: Nanos,
    pub(super) deadline: Nanos,
}

impl Attempt<'_> {
    pub(super) async fn commit_in_two_rounds(&self, plan: Plan) -> Outcome {
        let Plan { primary: (route, Share { part, numbers }), others } = plan;
        let (prepared, mut result) = self.prepare(others).await;
        if result == Ok(Reply::Done) {
            let stamp = self.stamp();
            let has_appends = part.has_appends();
            // Without prepared parts no commit record is needed, so a plain write is enough if it can express the
            // part.
            let command = match prepared.is_empty().then(|| part.encode_plain(route.range_epoch)).flatten() {
                Some(plain) if stamp.is_some() => stamped(&plain, stamp),
                Some(plain) => plain,
                None => {
                    let primary = self.transact.primary.clone();
                    let step =
                        TransactionStep::Commit { id: self.id, primary, others: prepared.clone(), part };
                    self.encode(&step, route, stamp)
                }
            };
            let tries = if prepared.is_empty() { 1 } else { BUSY_TRIES };
            let reply = self.write_while_busy(route, command, tries, self.deadline).await;
            result = numbers.translate(reply.outcome_of_step(has_appends));
        }

        // If the outcome of `Commit` is unknown, the transaction may have committed, and an abort would lose some
        // of its writes. The parts then stay locked until the primary resolves them or their leaders ask it.
        let is_in_doubt = matches!(result, Err(Reply::Unknown(_))) && !Bug::AbortAfterDoubt.is_planted();
        if !result.as_ref().is_ok_and(Reply::is_written) && !is_in_doubt && !prepared.is_empty() {
            self.resolver.abort(self.id, prepared);
        }
        result
    }

    /// Sends `Prepare` to all shards except the primary, in parallel. Returns the spans that may now be locked, and
    /// `Done` if every shard has confirmed.
    async fn prepare(&self, shares: BTreeMap<Route, Share>) -> (Vec<Span>, Outcome) {
        let Self { id, time_to_live_ms, .. } = *self;
        let deadline = self.part_deadline();
        let sent = Vec::from_iter(shares.into_iter().map(|(route, Share { part, numbers })| {
            let hull = part.hull();
            let step = TransactionStep::Prepare {
                id,
                primary: self.transact.primary.clone(),
                time_to_live_ms,
                part,
            };
            let command = self.encode(&step, route, None);
            (self.write(route, command.clone(), deadline), route, command, hull, numbers)
        }));

        // Wait for every response even after a failure, to learn which parts have to be aborted.
        let mut prepared = Vec::new();
        let mut verdict = Ok(Reply::Done);
        for (reply, route, command, hull, numbers) in sent {
            let mut reply = reply.await;
            // The rejected parts are sent again one at a time, which gives their cores time to work off the others.
            let is_busy = matches!(reply, Reply::Refused(Refusal::Busy(_)));
            if is_busy && verdict == Ok(Reply::Done) {
                reply = Box::pin(self.write_while_busy(route, command, BUSY_TRIES - 1, deadline)).await;
            }
            let result = numbers.translate(reply.outcome_of_step(false));
            self.staging.on_result(self.port.now(), route.shard, &result);
            // A `Prepare` whose outcome is unknown may have taken its locks.
            prepared.extend(hull.filter(|_| matches!(result, Ok(Reply::Done) | Err(Reply::Unknown(_)))));
            // `Commit` will not be sent after any failure, so even a doubt means that the attempt has failed.
            if !(matches!(result, Err(Reply::Unknown(_))) && Bug::DoubtTakenForYes.is_planted()) {
                self.add_result(&mut verdict, result);
            }
        }
        (prepared, verdict)
    }

    pub(super) async fn commit_in_one_round(&self, Plan { primary, others }: Plan) -> Outcome {
        let Self { id, time_to_live_ms, .. } = *self;
        let shares = Vec::from_iter(std::iter::once(primary).chain(others));
        let hulls =
            Vec::from_iter(shares.iter().map(|(_, it)| it.part.hull().expect("every part has a key")));
        let sent =
            Vec::from_iter(shares.into_iter().enumerate().map(|(at, (route, Share { part, numbers }))| {
                let primary = self.transact.primary.clone();
                let witness = witness_of(&hulls[at], &primary);
                let (hulls, stamp, deadline) = match at {
                    0 if Bug::RecordOmitsOwnSpan.is_planted() => {
                        (hulls[1..].to_vec(), self.stamp(), self.deadline)
                    }
                    0 => (hulls.clone(), self.stamp(), self.deadline),
                    _ => (Vec::new(), None, self.part_deadline()),
                };
                let step = TransactionStep::Stage { time_to_live_ms, primary, id, witness, hulls, part };
                (self.write(route, self.encode(&step, route, stamp), deadline), route, numbers)
            }));

        let mut staged = Vec::new();
        let mut verdict = Ok(Reply::Done);
        // The first response with an unknown outcome, and whether it is the primary's.
        let mut doubt = None;
        for (at, ((reply, route, numbers), hull)) in sent.into_iter().zip(hulls).enumerate() {
            let result = numbers.translate(reply.await.outcome_of_step(false));
            self.staging.on_result(self.port.now(), route.shard, &result);
            match result {
                Ok(Reply::Done) => staged.push(hull),
                Err(unknown @ Reply::Unknown(_)) => {
                    staged.push(hull);
                    doubt.get_or_insert((unknown, at == 0));
                }
                rejection => self.add_result(&mut verdict, rejection),
            }
        }

        // After a rejection one part can never be staged, so the others may be aborted whatever became of them.
        if verdict == Ok(Reply::Done) {
            let Some((unknown, is_of_primary)) = doubt else {
                self.resolver.commit(id, self.transact.primary.clone(), staged);
                return verdict;
            };
            if !Bug::DoubtAbortsAll.is_planted()
                && (is_of_primary || !Box::pin(self.abort_in_primary()).await)
            {
                // The call's deadline may have passed. Keep trying, because otherwise the primary would hold its locks
                // until the silent shard responds.
                self.resolver.try_abort(id, self.transact.primary.clone(), staged);
                return Err(unknown);
            }
            self.add_result(&mut verdict, Err(unknown));
        } else if let Some((unknown, true)) = doubt
            && verdict.is_err()
            && self.transact.stamp.is_some()
        {
            // The primary may have recorded a failed condition under the stamp, by its position in this attempt's part.
            // A retry would get that position back, even if a split or a merge has changed the part. So let the client
            // probe, and then use a new stamp.
            verdict = Err(unknown);
        }
        self.resolver.abort(id, staged);
        verdict
    }

    /// Returns whether the primary has aborted its staged part. If the part is gone, the primary may already have
    /// committed the transaction.
    async fn abort_in_primary(&self) -> bool {
        let was_there = self.resolver.decide(self.id, &self.transact.primary, false, self.deadline).await;
        was_there.is_some_and(|it| it || Bug::AbortTrustsAbsence.is_planted())
    }

    /// Combines one shard's result with those before it. A failure must mean that the attempt cannot commit.
    fn add_result(&self, verdict: &mut Outcome, result: Outcome) {
        *verdict = match result {
            // Report the first failure in the order of the batch, as one shard would. A failed read or condition may be
            // the reason why a mutation in another shard has failed.
            Ok(Reply::ConditionFailed { condition }) if matches!(verdict, Ok(Reply::ConditionFailed { condition: other }) if condition < *other) => {
                result
            }
            // A failed condition or a conflict is final, so it takes precedence over errors that allow a retry.
            _ if matches!(verdict, Ok(Reply::ConditionFailed { .. } | Reply::Leader(_))) => return,
            Ok(Reply::Done) => return,
            // Both rejections cause a retry. `Aborted` also doubles the time to live, which only an attempt that was
            // too slow needs.
            Err(Reply::Unknown(_) | Reply::Refused(Refusal::DeadlinePassed)) => {
                let is_late = self.port.now() >= self.began_at + self.time_to_live_ns();
                Err(Reply::Refused(if is_late { Refusal::Aborted } else { Refusal::Locked { leader: None } }))
            }
            result => result,
        };
    }

    fn encode(&self, step: &TransactionStep, route: Route, stamp: Option<Stamp>) -> Bytes {
        let command = step.encode(route.range_epoch, stamp);
        let is_precise = step.part().is_some_and(Part::has_mutations_or_appends)
            && self.resolver.cluster_version.has(ClusterFeature::PreciseMutations);
        if is_precise { with_precise_mutations(&command) } else { command }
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
    async fn write_while_busy(&self, route: Route, command: Bytes, mut tries: u32, deadline: Nanos) -> Reply {
        let mut backoff = Backoff::default();
        loop {
            let reply = self.write(route, command.clone(), deadline).await;
            tries -= 1;
            if !matches!(reply, Reply::Refused(Refusal::Busy(_)))
                || tries == 0
                || backoff.wait(self.port, deadline).await.is_err()
            {
                return reply;
            }
        }
    }

    /// Sends a command to a shard. With a ticket it travels in `Propose`, so that the call's own claims and those
    /// of later calls do not block it.
    fn write(&self, route: Route, command: Bytes, deadline: Nanos) -> Wait {
        match self.ticket {
            Some(ticket) => self.port.ask_leader(route, LeaderRequest::Propose(ticket, command), deadline),
            None => self.port.send(Op::Write { shard: route.shard, command }, deadline),
        }
    }
}

/// Adds an exactly-once stamp to a plain command.
pub(super) fn stamped(command: &[u8], stamp: Option<Stamp>) -> Bytes {
    let (head, payload) = CommandHead::split(command).expect("the command was just encoded");
    CommandHead { stamp, ..head }.join(payload)
}
