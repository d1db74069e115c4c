//! [`Coordinator`]: commits the batches that come in at a node. It keeps nothing that a crash could lose:
//! the shards' lock tables say all that is left to do.
//!
//! Invariants:
//! - `Commit` is sent only after a yes from every other part.
//! - Neither `Prepare` nor `Commit` is repeated after a doubt. A new attempt has a new id.
//! - A part is aborted only if `Commit` was never sent, has surely failed, or `CheckStatus` has barred it.
//! - All parts are aborted before a commit waits in line.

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
use floe_shard::transaction::{Change, Check, SmallBytes, Span, Step, Ticket, TransactionId};
use floe_shard::{BusyReason, CommandHead, KEY_BYTES_MAX, LeaderRequest, Refusal, Route, Stamp};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};

/// What the batches and snapshots may take that a node has under way.
const BYTES_MAX: usize = 64 << 20;
/// What one of them takes besides its keys and values.
const REQUEST_BYTES: usize = 1024;
/// A part's first time to live. It doubles with each attempt that was too slow, up to the second.
const TIME_TO_LIVE_MS: u32 = 1_000;
const TIME_TO_LIVE_MS_MAX: u32 = 16_000;
/// How often a `Commit` is sent to a busy shard. Its own parts may have filled that core, as they would again.
const COMMIT_TRIES: u32 = 10;
/// Refusals after which a commit that is in line pauses as well. Its claims are of no use then.
const TURNS_MAX: u32 = 4;

/// A node's coordinator of transactions.
pub struct Coordinator {
    port: Arc<dyn Port>,
    directory_id: u128,
    boot_epoch: u64,
    attempts: AtomicU64,
    bytes: AtomicUsize,
    pub resolver: Arc<Resolver>,
    sharing: Arc<Sharing>,
    /// Those of the first core, which stand for the node.
    metrics: Arc<CoreMetrics>,
}

/// One attempt to commit.
#[derive(Clone, Copy)]
struct Attempt {
    ticket: Option<Ticket>,
    time_to_live_ms: u32,
    deadline: Nanos,
}

impl Coordinator {
    /// The coordinator of one boot of a node.
    pub fn new(
        port: Arc<dyn Port>,
        directory_id: u128,
        boot_epoch: u64,
        metrics: Arc<CoreMetrics>,
    ) -> Arc<Self> {
        let (attempts, bytes) = Default::default();
        let (resolver, sharing) = (Resolver::new(port.clone()), Sharing::new(port.clone()));
        Arc::new(Self { port, directory_id, boot_epoch, attempts, bytes, resolver, sharing, metrics })
    }

    /// The cluster has version 0.4. Until then all is done as release 0.3 does it.
    pub fn on_upgraded(&self) {
        self.resolver.is_upgraded.store(true, Relaxed);
    }

    pub fn is_upgraded(&self) -> bool {
        self.resolver.is_upgraded.load(Relaxed)
    }

    /// Serves any request of a client.
    ///
    /// # Errors
    /// Why it has no reply.
    pub async fn serve(&self, request: Op, deadline: Nanos) -> Outcome {
        let too_new = || {
            Reply::Refused(Refusal::Disabled {
                reason: "this node hasn't heard of `floe upgrade finish`".into(),
            })
        };
        let request = if self.is_upgraded() { request } else { request.for_0_3().ok_or_else(too_new)? };
        let bytes = REQUEST_BYTES + request.size();
        let result = match request {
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

    async fn commit(&self, transact: &Transact, line: Option<Line>, deadline: Nanos) -> Outcome {
        transact.batch.check().map_err(|error| Reply::bad(error.to_string()))?;
        // Its caller's role was checked on the batch's keys. A range that begins with no key has the lowest one.
        let (Transact { batch, primary, .. }, key) = (transact, Span::Key(&transact.primary));
        let mut spans = batch.changes.iter().map(Change::span).chain(batch.checks.iter().map(Check::span));
        if primary.len() > KEY_BYTES_MAX
            || !spans.any(|span| span.overlaps(&key) || span.start().is_empty() && **primary == [0])
        {
            return Err(Reply::bad("the primary key is none of the batch's".into()));
        }
        let mut ticket = line.filter(|line| line.is_joined).map(|line| line.ticket);
        if ticket.is_none() && batch.vouchers().next().is_some() {
            return Err(Reply::bad("leaders vouch only for a transaction that has a ticket".into()));
        }
        let (mut backoff, mut time_to_live_ms, mut refusals) = (Backoff::default(), TIME_TO_LIVE_MS, 0);
        let mut turn = Turn::new(&*self.port, line.is_some());
        loop {
            let mut result = self.attempt(transact, Attempt { ticket, time_to_live_ms, deadline }).await;
            let mut has_turn = false;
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
                Err(Reply::Refused(Refusal::Aborted)) => {
                    time_to_live_ms = TIME_TO_LIVE_MS_MAX.min(2 * time_to_live_ms)
                }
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

    async fn attempt(&self, transact: &Transact, attempt: Attempt) -> Outcome {
        let mut plan = Plan::new(transact, &self.port.routing_table().map());
        if attempt.ticket.is_some() && Bug::ClaimTrusted.is_planted() {
            plan.iter_mut().for_each(|it| it.primary.1.part.checks.clear());
        }
        let Plan { primary: (route, Share { part, numbers }), others } = match plan {
            Ok(plan) => plan,
            Err(reply) => return reply.outcome(),
        };
        let serial = (self.boot_epoch, self.attempts.fetch_add(1, Relaxed) + 1);
        let (id, primary) = (TransactionId { coordinator: self.directory_id, serial }, &transact.primary);
        let (prepared, mut result) = self.prepare(id, primary, others, attempt).await;
        if result == Ok(Reply::Done) {
            let stamp =
                transact.stamp.map(|(handle, number, lowest_open)| Stamp { handle, number, lowest_open });
            let command = match prepared.is_empty().then(|| part.encode_plain(route.range_epoch)).flatten() {
                Some(plain) if stamp.is_some() => stamped(&plain, stamp),
                Some(plain) => plain,
                None => Step::Commit { id, primary: primary.clone(), others: prepared.clone(), part }
                    .encode(route.range_epoch, stamp),
            };
            let tries = if prepared.is_empty() { 1 } else { COMMIT_TRIES };
            result = numbers.translate(self.write_while_busy(route, command, tries, attempt).await);
        }
        let is_in_doubt = matches!(result, Err(Reply::Unknown(_))) && !Bug::AbortAfterDoubt.is_planted();
        if result != Ok(Reply::Done) && !is_in_doubt && !prepared.is_empty() {
            self.resolver.abort(id, prepared);
        }
        result
    }

    /// Has all shards but the primary prepare their parts. Returns the spans that may be locked, and `Done` if all
    /// have said yes.
    async fn prepare(
        &self,
        id: TransactionId,
        primary: &SmallBytes,
        shares: BTreeMap<Route, Share>,
        attempt @ Attempt { time_to_live_ms, .. }: Attempt,
    ) -> (Vec<Span>, Outcome) {
        let time_to_live_ns = Nanos::from(time_to_live_ms) * MS;
        // From then on the other parts may be aborted, so a much later yes is of no use.
        let overdue_at = self.port.now() + time_to_live_ns;
        let attempt = Attempt { deadline: attempt.deadline.min(overdue_at + time_to_live_ns), ..attempt };
        let sent = Vec::from_iter(shares.into_iter().map(|(route, Share { part, numbers })| {
            let (hull, step) =
                (part.hull(), Step::Prepare { id, primary: primary.clone(), time_to_live_ms, part });
            (self.write(route, step.encode(route.range_epoch, None), attempt), hull, numbers)
        }));
        let (mut prepared, mut verdict) = (Vec::new(), Ok(Reply::Done));
        for (answer, hull, numbers) in sent {
            let result = numbers.translate(answer.await.outcome());
            prepared.extend(hull.filter(|_| matches!(result, Ok(Reply::Done) | Err(Reply::Unknown(_)))));
            verdict = match result {
                _ if matches!(verdict, Ok(Reply::ConditionFailed { .. } | Reply::Leader(_))) => continue,
                Ok(Reply::Done) => continue,
                Err(Reply::Unknown(_)) if Bug::DoubtTakenForYes.is_planted() => continue,
                // Only an attempt that was too slow earns a longer time to live.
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

    fn write(&self, route: Route, command: Bytes, Attempt { ticket, deadline, .. }: Attempt) -> Wait {
        match ticket {
            Some(ticket) => self.port.ask_leader(route, LeaderRequest::Propose(ticket, command), deadline),
            None => self.port.send(Op::Write { shard: route.shard, command }, deadline),
        }
    }
}

/// A plain command with a stamp.
pub(crate) fn stamped(command: &[u8], stamp: Option<Stamp>) -> Bytes {
    let (head, payload) = CommandHead::split(command).expect("it was just encoded");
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

    /// Gives writes these answers at once, and notes their steps.
    struct Script(RoutingTable, Vec<Reply>, Mutex<Vec<Step>>);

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
            steps.push(Step::decode(split_head(&command).unwrap().1).unwrap());
            ready(self.1[steps.len() - 1].clone())
        }
    }

    /// Commits a batch on two shards. Returns the result, and each step's attempt and time to live.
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
            Step::Prepare { id, time_to_live_ms, .. } => (id.serial.1, Some(*time_to_live_ms)),
            Step::Commit { id, .. } => (id.serial.1, None),
            Step::Cleanup(_) => panic!("{step:?}"),
        }));
        (result.unwrap(), sent)
    }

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

    #[test]
    fn a_commit_that_finds_its_shard_busy_is_sent_again_a_few_times() {
        let busy = Reply::Refused(Refusal::Busy(BusyReason::LogMemory));
        let after =
            |refusals| commit([vec![Reply::Done], vec![busy.clone(); refusals], vec![Reply::Done]].concat());
        assert_eq!(after(1), (Ok(Reply::Done), vec![(1, Some(1000)), (1, None), (1, None)]));
        assert_eq!(after(COMMIT_TRIES as usize).0, busy.outcome());
    }
}
