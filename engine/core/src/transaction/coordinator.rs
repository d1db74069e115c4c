//! [`Coordinator`] runs the two-phase commit for the batches that a node receives. `Service` passes it every
//! transaction and snapshot request. It has no durable state, because the shards' lock tables record everything
//! that remains to be done after a crash.
//!
//! For example, a batch writes `a` in shard 1 and `x` in shard 2, and `a` is its primary key:
//!
//! 1. `Plan` divides the batch into one part per shard, and the attempt gets a new transaction id.
//! 2. Shard 2 receives `Prepare`. It checks the conditions of its part, and locks `x`.
//! 3. Shard 1 receives `Commit`. It checks its own conditions, writes `a`, and stores a commit record. This log
//!    entry is the commit point, so the client gets its response now.
//! 4. The leader of shard 1 has its node's `Resolver` write and unlock `x`. The coordinator is not involved.
//!
//! If step 2 or 3 is rejected, the coordinator aborts the prepared parts. If the outcome of step 3 is unknown, it
//! leaves them alone, because only the primary knows whether they must be written. A batch within one shard skips
//! steps 2 and 4, and is sent as a plain write if it can be expressed as one.
//!
//! Invariants:
//!
//! - `Commit` is sent only after every other shard has confirmed its `Prepare`.
//! - Neither `Prepare` nor `Commit` is sent again if it may have been applied. A new attempt has a new id.
//! - A part is aborted only if `Commit` was never sent, is known to have failed, or was barred by `CheckStatus`.
//! - A commit starts to abort all its parts before it queues for a key, so it never waits while keeping locks.

use super::plan::{Plan, Share};
use super::resolver::Resolver;
use super::sharing::Sharing;
use super::snapshot;
use super::turn::Turn;
use crate::metrics::CoreMetrics;
use crate::op::{Line, Op, Outcome, Reply, Transact};
use crate::routing::port::{Backoff, MS, Port};
use crate::routing::slot::Wait;
use bytes::Bytes;
use floe_raft::{Bug, Nanos};
use floe_shard::transaction::{Change, Check, SmallBytes, Span, Ticket, TransactionId, TransactionStep};
use floe_shard::{BusyReason, CommandHead, KEY_BYTES_MAX, LeaderRequest, Refusal, Route, Stamp};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};

/// The memory budget for all batches and snapshot requests that a node has in flight.
const BYTES_MAX: usize = 64 << 20;
/// The fixed cost of one such request, in addition to its keys and values.
const REQUEST_BYTES: usize = 1024;
/// The initial time to live of a prepared part. It doubles after each attempt that was too slow, up to
/// `TIME_TO_LIVE_MS_MAX`.
const TIME_TO_LIVE_MS: u32 = 1_000;
const TIME_TO_LIVE_MS_MAX: u32 = 16_000;
/// How many times a `Prepare` or a `Commit` is sent to a busy shard before the attempt is aborted. The attempt's own
/// parts may be what overloads that core, and a new attempt would overload it again.
const BUSY_TRIES: u32 = 10;
/// After this many rejections a queued commit also backs off, because its claims are evidently not helping.
const TURNS_MAX: u32 = 4;

/// A node's transaction coordinator.
pub struct Coordinator {
    port: Arc<dyn Port>,
    directory_id: u128,
    boot_epoch: u64,
    /// The number of attempts since this boot, from which transaction ids are made.
    attempts: AtomicU64,
    /// The part of `BYTES_MAX` that is in use.
    bytes: AtomicUsize,
    pub resolver: Arc<Resolver>,
    sharing: Arc<Sharing>,
    /// The first core's metrics, which count for the whole node.
    metrics: Arc<CoreMetrics>,
}

/// The parameters of one commit attempt.
#[derive(Clone, Copy)]
struct Attempt {
    ticket: Option<Ticket>,
    time_to_live_ms: u32,
    deadline: Nanos,
}

impl Coordinator {
    /// Creates the coordinator for one boot of a node.
    pub fn new(
        port: Arc<dyn Port>,
        directory_id: u128,
        boot_epoch: u64,
        metrics: Arc<CoreMetrics>,
    ) -> Arc<Self> {
        let (attempts, bytes) = Default::default();
        let resolver = Resolver::new(port.clone());
        let sharing = Sharing::new(port.clone());
        Arc::new(Self { port, directory_id, boot_epoch, attempts, bytes, resolver, sharing, metrics })
    }

    /// Records that the cluster has reached version 0.4. Until then the coordinator behaves as in release 0.3.
    pub fn on_upgraded(&self) {
        self.resolver.is_upgraded.store(true, Relaxed);
    }

    pub fn is_upgraded(&self) -> bool {
        self.resolver.is_upgraded.load(Relaxed)
    }

    /// Serves a commit or a snapshot, and forwards any other transaction request to its shard or node.
    ///
    /// # Errors
    /// The rejection, or the reason why the outcome is unknown. The request is rejected as `Busy` if the node's
    /// memory budget is exhausted, and as `Disabled` if it needs cluster version 0.4 and the node has not learned
    /// of it.
    pub async fn serve(&self, request: Op, deadline: Nanos) -> Outcome {
        let too_new = || {
            Reply::Refused(Refusal::Disabled {
                reason: "this node has not yet seen `floe upgrade finish` take effect".into(),
            })
        };
        let request = if self.is_upgraded() { request } else { request.for_0_3().ok_or_else(too_new)? };

        let bytes = REQUEST_BYTES + request.size();
        let result = match request {
            // The guard charges the budget for every request, and the charge is returned below.
            _ if self.bytes.fetch_add(bytes, Relaxed) + bytes > BYTES_MAX => {
                Err(Reply::busy(BusyReason::Requests))
            }
            Op::Transact(batch, line) => {
                self.commit(&batch, line, deadline).await.inspect(|reply| match reply {
                    Reply::Done => _ = self.metrics.transaction_commits.fetch_add(1, Relaxed),
                    Reply::ConditionFailed { .. } => {
                        _ = self.metrics.transaction_conflicts.fetch_add(1, Relaxed)
                    }
                    _ => {}
                })
            }
            Op::Snapshot { spans, backup } => {
                let sharing = (self.is_upgraded() && backup.is_none()).then_some(&self.sharing);
                Box::pin(snapshot::take(&*self.port, sharing, spans, backup, deadline)).await
            }
            request => self.port.send(request, deadline).await.outcome(),
        };
        self.bytes.fetch_sub(bytes, Relaxed);
        result
    }

    /// Commits a batch. Retries until it succeeds, fails for a reason that a retry cannot fix, or times out.
    async fn commit(&self, transact: &Transact, line: Option<Line>, deadline: Nanos) -> Outcome {
        transact.batch.check().map_err(|error| Reply::bad(error.to_string()))?;
        // The client's role was checked only against the batch's keys, so the primary key must be one of them. A
        // range with an empty start uses the lowest valid key, a single zero byte.
        let Transact { batch, primary, .. } = transact;
        let key = Span::Key(&transact.primary);
        let mut spans = batch.changes.iter().map(Change::span).chain(batch.checks.iter().map(Check::span));
        if primary.len() > KEY_BYTES_MAX
            || !spans.any(|span| span.overlaps(&key) || span.start().is_empty() && **primary == [0])
        {
            return Err(Reply::bad("the primary key is not one of the batch's keys".into()));
        }

        // The first attempt uses a ticket only if the call has already queued.
        let mut ticket = line.filter(|line| line.is_joined).map(|line| line.ticket);
        if ticket.is_none() && batch.validated_ranges().next().is_some() {
            return Err(Reply::bad("a transaction with leader-validated ranges needs a ticket".into()));
        }

        let mut backoff = Backoff::default();
        let mut time_to_live_ms = TIME_TO_LIVE_MS;
        let mut refusals = 0;
        let mut turn = Turn::new(&*self.port, line.is_some());
        loop {
            let mut result = self.attempt(transact, Attempt { ticket, time_to_live_ms, deadline }).await;
            let mut has_turn = false;
            // A lock, a claim or a pause is in the way, and `attempt` has started to abort the prepared parts.
            // Queue in every shard of the batch, so that a stream of newer transactions cannot starve this one.
            if matches!(result, Err(Reply::Refused(Refusal::Locked { .. }))) && self.is_upgraded() {
                let ticket = *ticket
                    .get_or_insert_with(|| line.map_or_else(|| self.port.draw_ticket(), |it| it.ticket));
                refusals += 1;
                match Box::pin(turn.wait(transact, ticket, deadline)).await {
                    Ok(()) => has_turn = refusals <= TURNS_MAX,
                    Err(reply) => result = reply.outcome(),
                }
            }

            match result {
                // The attempt took so long that a participant may have asked the primary to bar it.
                Err(Reply::Refused(Refusal::Aborted)) => {
                    time_to_live_ms = TIME_TO_LIVE_MS_MAX.min(2 * time_to_live_ms)
                }
                // The attempt did not commit. The next one divides the batch by the current routing table.
                Err(Reply::Refused(
                    Refusal::Locked { .. } | Refusal::WrongEpoch { .. } | Refusal::NoSuchShard { .. },
                )) => {}
                result => return turn.end(result),
            }

            if !has_turn {
                backoff.wait(&*self.port, deadline).await?;
            }
            self.metrics.commit_retries.fetch_add(1, Relaxed);
        }
    }

    /// Runs one two-phase commit under a new transaction id.
    async fn attempt(&self, transact: &Transact, attempt: Attempt) -> Outcome {
        let mut plan = Plan::new(transact, &self.port.routing_table().map());
        if attempt.ticket.is_some() && Bug::ClaimTrusted.is_planted() {
            for it in plan.iter_mut() {
                it.primary.1.part.checks.clear();
            }
        }
        let Plan { primary: (route, Share { part, numbers }), others } = match plan {
            Ok(plan) => plan,
            Err(reply) => return reply.outcome(),
        };

        // The boot epoch keeps ids increasing across restarts, which the primaries' abort watermarks rely on.
        let serial = (self.boot_epoch, self.attempts.fetch_add(1, Relaxed) + 1);
        let id = TransactionId { coordinator: self.directory_id, serial };
        let primary = &transact.primary;
        let (prepared, mut result) = self.prepare(id, primary, others, attempt).await;
        if result == Ok(Reply::Done) {
            // Only the deciding entry carries the exactly-once stamp, so the primary's session table records the
            // outcome of the whole batch.
            let stamp =
                transact.stamp.map(|(handle, number, lowest_open)| Stamp { handle, number, lowest_open });
            // Without prepared parts no commit record is needed, so a plain write is enough if it can express the
            // part.
            let command = match prepared.is_empty().then(|| part.encode_plain(route.range_epoch)).flatten() {
                Some(plain) if stamp.is_some() => stamped(&plain, stamp),
                Some(plain) => plain,
                None => {
                    TransactionStep::Commit { id, primary: primary.clone(), others: prepared.clone(), part }
                        .encode(route.range_epoch, stamp)
                }
            };
            let tries = if prepared.is_empty() { 1 } else { BUSY_TRIES };
            result = numbers.translate(self.write_while_busy(route, command, tries, attempt).await);
        }

        // If the outcome of `Commit` is unknown, the transaction may have committed, and an abort would lose some
        // of its writes. The parts then stay locked until the primary resolves them or their leaders ask it.
        let is_in_doubt = matches!(result, Err(Reply::Unknown(_))) && !Bug::AbortAfterDoubt.is_planted();
        if result != Ok(Reply::Done) && !is_in_doubt && !prepared.is_empty() {
            self.resolver.abort(id, prepared);
        }
        result
    }

    /// Sends `Prepare` to all shards except the primary, in parallel. Returns the spans that may now be locked, and
    /// `Done` if every shard has confirmed.
    async fn prepare(
        &self,
        id: TransactionId,
        primary: &SmallBytes,
        shares: BTreeMap<Route, Share>,
        attempt @ Attempt { time_to_live_ms, .. }: Attempt,
    ) -> (Vec<Span>, Outcome) {
        let time_to_live_ns = Nanos::from(time_to_live_ms) * MS;
        // From this time on the other participants may get the transaction aborted, so a much later confirmation is
        // useless.
        let overdue_at = self.port.now() + time_to_live_ns;
        let attempt = Attempt { deadline: attempt.deadline.min(overdue_at + time_to_live_ns), ..attempt };

        let sent = Vec::from_iter(shares.into_iter().map(|(route, Share { part, numbers })| {
            let hull = part.hull();
            let step = TransactionStep::Prepare { id, primary: primary.clone(), time_to_live_ms, part };
            let command = step.encode(route.range_epoch, None);
            (self.write(route, command.clone(), attempt), route, command, hull, numbers)
        }));

        // Wait for every response even after a failure, to learn which parts have to be aborted.
        let mut prepared = Vec::new();
        let mut verdict = Ok(Reply::Done);
        for (answer, route, command, hull, numbers) in sent {
            let mut result = answer.await.outcome();
            // The rejected parts are sent again one at a time, which gives their cores time to work off the others.
            if matches!(result, Err(Reply::Refused(Refusal::Busy(_)))) && verdict == Ok(Reply::Done) {
                result = Box::pin(self.write_while_busy(route, command, BUSY_TRIES - 1, attempt)).await;
            }
            let result = numbers.translate(result);
            // A `Prepare` whose outcome is unknown may have taken its locks.
            prepared.extend(hull.filter(|_| matches!(result, Ok(Reply::Done) | Err(Reply::Unknown(_)))));
            verdict = match result {
                // A failed condition or a conflict is final, so it takes precedence over errors that allow a retry.
                _ if matches!(verdict, Ok(Reply::ConditionFailed { .. } | Reply::Leader(_))) => continue,
                Ok(Reply::Done) => continue,
                Err(Reply::Unknown(_)) if Bug::DoubtTakenForYes.is_planted() => continue,
                // `Commit` will not be sent, so the attempt has certainly failed and can be retried. `Aborted`
                // doubles the time to live, which only an attempt that was too slow needs.
                Err(Reply::Unknown(_) | Reply::Refused(Refusal::DeadlinePassed)) => {
                    let is_late = self.port.now() >= overdue_at;
                    Err(Reply::Refused(if is_late {
                        Refusal::Aborted
                    } else {
                        Refusal::Locked { leader: None }
                    }))
                }
                result => result,
            };
        }
        (prepared, verdict)
    }

    /// Sends a command up to `tries` times while it is rejected as `Busy`, which guarantees that it was not
    /// applied.
    async fn write_while_busy(
        &self,
        route: Route,
        command: Bytes,
        mut tries: u32,
        attempt: Attempt,
    ) -> Outcome {
        let mut backoff = Backoff::default();
        loop {
            let result = self.write(route, command.clone(), attempt).await.outcome();
            tries -= 1;
            if !matches!(result, Err(Reply::Refused(Refusal::Busy(_))))
                || tries == 0
                || backoff.wait(&*self.port, attempt.deadline).await.is_err()
            {
                return result;
            }
        }
    }

    /// Sends a command to a shard. With a ticket it travels in `Propose`, so that the call's own claims and those
    /// of later calls do not block it.
    fn write(&self, route: Route, command: Bytes, Attempt { ticket, deadline, .. }: Attempt) -> Wait {
        match ticket {
            Some(ticket) => self.port.ask_leader(route, LeaderRequest::Propose(ticket, command), deadline),
            None => self.port.send(Op::Write { shard: route.shard, command }, deadline),
        }
    }
}

/// Adds an exactly-once stamp to a plain command.
pub(crate) fn stamped(command: &[u8], stamp: Option<Stamp>) -> Bytes {
    let (head, payload) = CommandHead::split(command).expect("the command was just encoded");
    CommandHead { stamp, ..head }.join(payload)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::op::Reply;
    use crate::routing::port::UNAWAITED_NS;
    use crate::routing::routing_table::{Position, RoutingTable};
    use crate::routing::slot::Slot;
    use crate::routing::task::block_on;
    use floe_shard::{NodeId, Refusal, UnknownReason, WriteBatch, pre_split, split_head};
    use parking_lot::Mutex;

    /// A port that responds to writes immediately with scripted replies, and records the transaction step in each
    /// write.
    struct Script(RoutingTable, Vec<Reply>, Mutex<Vec<TransactionStep>>);

    fn ready(answer: Reply) -> Wait {
        let slot = Slot::new();
        slot.answer(answer);
        Wait { slot, deadline: 0 }
    }

    impl Port for Script {
        fn now(&self) -> Nanos {
            0
        }
        fn wall(&self) -> u64 {
            0
        }
        fn random(&self) -> u64 {
            0
        }
        fn sleep(&self, _: Nanos) -> Wait {
            ready(Reply::Done)
        }
        fn routing_table(&self) -> &RoutingTable {
            &self.0
        }
        fn look_up(&self, _: Position, _: Nanos) -> Wait {
            ready(Reply::Done)
        }
        fn send(&self, request: Op, _: Nanos) -> Wait {
            let (Op::Write { command, .. }, mut steps) = (request, self.2.lock()) else {
                return ready(Reply::Done);
            };
            steps.push(TransactionStep::decode(split_head(&command).unwrap().1).unwrap());
            ready(self.1[steps.len() - 1].clone())
        }
    }

    /// Commits a batch on two shards. Returns the result, and the attempt number and time to live of each step.
    fn commit(answers: Vec<Reply>) -> (Outcome, Vec<(u64, Option<u32>)>) {
        let port =
            Arc::new(Script(RoutingTable::new(&pre_split(&[NodeId(1)], 2, 1)), answers, Mutex::default()));
        let batch = (&*WriteBatch::new().put("a", "").put(&[0xF0], "")).into();
        let transact = Transact { batch, primary: "a".into(), stamp: None };
        let result = block_on(
            Coordinator::new(port.clone(), 1, 1, Arc::default()).commit(&transact, None, UNAWAITED_NS),
            0,
        );
        let sent = Vec::from_iter(port.2.lock().iter().map(|step| match step {
            TransactionStep::Prepare { id, time_to_live_ms, .. } => (id.serial.1, Some(*time_to_live_ms)),
            TransactionStep::Commit { id, .. } => (id.serial.1, None),
            TransactionStep::Cleanup(_) => panic!("{step:?}"),
        }));
        (result.unwrap(), sent)
    }

    /// The replies are: the first prepare has an unknown outcome; the second succeeds but its commit is aborted; the
    /// third succeeds and its commit has an unknown outcome. No step with an unknown outcome may be resent, and only
    /// the abort may lengthen the locks' time to live.
    #[test]
    fn no_step_is_repeated_after_a_doubt_and_a_broken_connection_earns_no_longer_locks() {
        let doubt = Reply::Unknown(UnknownReason::Disconnected);
        let (result, sent) = commit(vec![
            doubt.clone(),
            Reply::Done,
            Reply::Refused(Refusal::Aborted),
            Reply::Done,
            doubt.clone(),
        ]);
        assert_eq!(result, doubt.outcome());
        assert_eq!(sent, [(1, Some(1000)), (2, Some(1000)), (2, None), (3, Some(2000)), (3, None)]);
    }

    /// Seed 0 of the simulator's combined runs found this. A transaction's parts in some 70 shards exceeded the log
    /// memory of their cores in every attempt, so it never committed.
    #[test]
    fn a_prepare_that_finds_its_shard_busy_is_sent_again_a_few_times() {
        let busy = Reply::Refused(Refusal::Busy(BusyReason::LogMemory));
        let after = |refusals| commit([vec![busy.clone(); refusals], vec![Reply::Done; 2]].concat());
        assert_eq!(after(1), (Ok(Reply::Done), vec![(1, Some(1000)), (1, Some(1000)), (1, None)]));
        assert_eq!(after(BUSY_TRIES as usize).0, busy.outcome());
    }

    #[test]
    fn a_commit_that_finds_its_shard_busy_is_sent_again_a_few_times() {
        let busy = Reply::Refused(Refusal::Busy(BusyReason::LogMemory));
        let after =
            |refusals| commit([vec![Reply::Done], vec![busy.clone(); refusals], vec![Reply::Done]].concat());
        assert_eq!(after(1), (Ok(Reply::Done), vec![(1, Some(1000)), (1, None), (1, None)]));
        assert_eq!(after(BUSY_TRIES as usize).0, busy.outcome());
    }
}
