//! [`Coordinator`]: commits the batches that come in at a node, and carries out the recoveries that its leaders ask
//! for. It keeps nothing that a crash could lose: the shards' lock tables say all that is left to do.
//!
//! Invariants:
//! - `Commit` is sent only after a yes from every other part.
//! - Neither `Prepare` nor `Commit` is repeated after a doubt. A new attempt has a new id.
//! - A part is aborted only if `Commit` was never sent, has surely failed, or `CheckStatus` has barred it.
//! - A record is forgotten only when shards that cover all its spans have applied `Resolve`.

use super::plan::{Plan, Share};
use super::snapshot;
use crate::op::{Op, Outcome, Reply, Transact};
use crate::routing::port::{Backoff, MS, Port, UNAWAITED_NS};
use crate::routing::routing_table::Position;
use crate::routing::slot::Wait;
use crate::routing::task::spawn;
use bytes::Bytes;
use floe_raft::{Bug, Nanos};
use floe_shard::transaction::{Change, Check, Cleanup, Recovery, SmallBytes, Span, Step, TransactionId};
use floe_shard::{BusyReason, CommandHead, Descriptor, KEY_BYTES_MAX, LeaderRequest, Refusal, Route, Stamp};
use parking_lot::Mutex;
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
/// How long finished records gather for one `Forget` per shard.
const FORGET_AFTER_NS: Nanos = 100 * MS;

/// A node's coordinator of transactions.
pub struct Coordinator {
    port: Arc<dyn Port>,
    directory_id: u128,
    boot_epoch: u64,
    attempts: AtomicU64,
    bytes: AtomicUsize,
    /// The primary key and the id of each record that may be forgotten.
    finished: Mutex<Vec<(SmallBytes, TransactionId)>>,
}

impl Coordinator {
    /// The coordinator of one boot of a node.
    pub fn new(port: Arc<dyn Port>, directory_id: u128, boot_epoch: u64) -> Arc<Self> {
        let (attempts, bytes, finished) = Default::default();
        Arc::new(Self { port, directory_id, boot_epoch, attempts, bytes, finished })
    }

    /// Serves any request of a client.
    ///
    /// # Errors
    /// Why it has no reply.
    pub async fn serve(self: &Arc<Self>, request: Op, deadline: Nanos) -> Outcome {
        let bytes = REQUEST_BYTES + request.size();
        let result = match request {
            _ if self.bytes.fetch_add(bytes, Relaxed) + bytes > BYTES_MAX => {
                Err(Reply::busy(BusyReason::Requests))
            }
            Op::Transact(batch) => self.commit(&batch, deadline).await,
            Op::Snapshot { spans, backup } => {
                Box::pin(snapshot::take(&*self.port, spans, backup, deadline)).await
            }
            request => self.port.send(request, deadline).await.outcome(),
        };
        self.bytes.fetch_sub(bytes, Relaxed);
        result
    }

    async fn commit(self: &Arc<Self>, transact: &Transact, deadline: Nanos) -> Outcome {
        transact.batch.check().map_err(|error| Reply::bad(error.to_string()))?;
        // Its caller's role was checked on the batch's keys. A range that begins with no key has the lowest one.
        let (Transact { batch, primary, .. }, key) = (transact, Span::Key(&transact.primary));
        let mut spans = batch.changes.iter().map(Change::span).chain(batch.checks.iter().map(Check::span));
        if primary.len() > KEY_BYTES_MAX
            || !spans.any(|span| span.overlaps(&key) || span.start().is_empty() && **primary == [0])
        {
            return Err(Reply::bad("the primary key is none of the batch's".into()));
        }
        let (mut backoff, mut time_to_live_ms) = (Backoff::default(), TIME_TO_LIVE_MS);
        loop {
            match self.attempt(transact, time_to_live_ms, deadline).await {
                Err(Reply::Refused(Refusal::Aborted)) => {
                    time_to_live_ms = TIME_TO_LIVE_MS_MAX.min(2 * time_to_live_ms)
                }
                Err(Reply::Refused(
                    Refusal::Locked { .. } | Refusal::WrongEpoch { .. } | Refusal::NoSuchShard { .. },
                )) => {}
                result => return result,
            }
            backoff.wait(&*self.port, deadline).await?;
        }
    }

    async fn attempt(
        self: &Arc<Self>,
        transact: &Transact,
        time_to_live_ms: u32,
        deadline: Nanos,
    ) -> Outcome {
        let plan = Plan::new(transact, &self.port.routing_table().map());
        let Plan { primary: (route, Share { part, numbers }), others } = match plan {
            Ok(plan) => plan,
            Err(reply) => return reply.outcome(),
        };
        let serial = (self.boot_epoch, self.attempts.fetch_add(1, Relaxed) + 1);
        let (id, primary) = (TransactionId { coordinator: self.directory_id, serial }, &transact.primary);
        let (prepared, mut result) = self.prepare(id, primary, others, time_to_live_ms, deadline).await;
        if result == Ok(Reply::Done) {
            let stamp =
                transact.stamp.map(|(handle, number, lowest_open)| Stamp { handle, number, lowest_open });
            result = numbers.translate(
                match prepared.is_empty().then(|| part.encode_plain(route.range_epoch)).flatten() {
                    Some(plain) => {
                        let command = if stamp.is_some() { stamped(&plain, stamp) } else { plain };
                        self.write(route, command, deadline).await.outcome()
                    }
                    None => {
                        let step =
                            Step::Commit { id, primary: primary.clone(), others: prepared.clone(), part };
                        let tries = if prepared.is_empty() { 1 } else { COMMIT_TRIES };
                        self.write_while_busy(
                            route,
                            || step.encode(route.range_epoch, stamp),
                            tries,
                            deadline,
                        )
                        .await
                    }
                },
            );
        }
        let is_in_doubt = matches!(result, Err(Reply::Unknown(_))) && !Bug::AbortAfterDoubt.is_planted();
        if result != Ok(Reply::Done) && !is_in_doubt && !prepared.is_empty() {
            let (this, deadline) = (Arc::clone(self), self.port.now() + UNAWAITED_NS);
            // If that fails, the parts' leaders ask the primary.
            spawn(async move { drop(this.resolve(id, prepared, false, deadline).await) });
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
        time_to_live_ms: u32,
        deadline: Nanos,
    ) -> (Vec<Span>, Outcome) {
        let time_to_live_ns = Nanos::from(time_to_live_ms) * MS;
        // From then on the other parts may be aborted, so a much later yes is of no use.
        let overdue_at = self.port.now() + time_to_live_ns;
        let deadline = deadline.min(overdue_at + time_to_live_ns);
        let sent = Vec::from_iter(shares.into_iter().map(|(route, Share { part, numbers })| {
            let (hull, step) =
                (part.hull(), Step::Prepare { id, primary: primary.clone(), time_to_live_ms, part });
            (self.write(route, step.encode(route.range_epoch, None), deadline), hull, numbers)
        }));
        let (mut prepared, mut verdict) = (Vec::new(), Ok(Reply::Done));
        for (answer, hull, numbers) in sent {
            let result = numbers.translate(answer.await.outcome());
            prepared.extend(hull.filter(|_| matches!(result, Ok(Reply::Done) | Err(Reply::Unknown(_)))));
            verdict = match result {
                _ if matches!(verdict, Ok(Reply::ConditionFailed { .. })) => continue,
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
        command: impl Fn() -> Bytes,
        mut tries: u32,
        deadline: Nanos,
    ) -> Outcome {
        let mut backoff = Backoff::default();
        loop {
            let result = self.write(route, command(), deadline).await.outcome();
            tries -= 1;
            if !matches!(result, Err(Reply::Refused(Refusal::Busy(_))))
                || tries == 0
                || backoff.wait(&*self.port, deadline).await.is_err()
            {
                return result;
            }
        }
    }

    fn write(&self, route: Route, command: Bytes, deadline: Nanos) -> Wait {
        self.port.send(Op::Write { shard: route.shard, command }, deadline)
    }

    /// Begins what a leader has asked for. If it fails, the leader asks again.
    pub fn recover(self: &Arc<Self>, Recovery { id, primary, spans, has_record, patience_ns }: Recovery) {
        let (this, deadline) = (Arc::clone(self), self.port.now() + patience_ns);
        spawn(async move {
            if has_record {
                if this.resolve(id, spans, true, deadline).await.is_ok()
                    || Bug::RecordForgottenEarly.is_planted()
                {
                    this.forget(primary, id).await;
                }
            } else if let Some(commits) = this.check_status(id, primary, deadline).await {
                drop(this.resolve(id, spans, commits, deadline + patience_ns).await);
            }
        });
    }

    /// Whether the transaction has committed; if not, it never will. `None` = the primary doesn't say.
    async fn check_status(&self, id: TransactionId, primary: SmallBytes, deadline: Nanos) -> Option<bool> {
        let position = Position::At(primary.to_bytes());
        let request = LeaderRequest::Cleanup(Cleanup::CheckStatus { id, primary });
        match self
            .port
            .route(&position, deadline, |it| self.port.ask_leader(it.route(), request.clone(), deadline))
            .await
        {
            Ok((_, Reply::Done)) => Some(true),
            Err(Reply::Refused(Refusal::Aborted)) => Some(false),
            _ => None,
        }
    }

    /// Succeeds when shards that cover all spans have applied `Resolve`.
    async fn resolve(
        &self,
        id: TransactionId,
        mut spans: Vec<Span>,
        commits: bool,
        deadline: Nanos,
    ) -> Outcome<()> {
        let (mut backoff, request) =
            (Backoff::default(), LeaderRequest::Cleanup(Cleanup::Resolve { id, commits }));
        loop {
            let mut sent = Vec::new();
            for span in spans.drain(..) {
                let map = self.port.routing_table().map();
                let mut send = |shard: &Descriptor, span| {
                    sent.push((self.port.ask_leader(shard.route(), request.clone(), deadline), span))
                };
                match map.locate(span.start()).filter(|shard| span.lies_in(&shard.range)) {
                    Some(shard) => send(shard, Some(span)),
                    None => map
                        .covering(&span.to_range())
                        .for_each(|it| send(it, span.clip(&it.range).map(Span::from))),
                }
            }
            for (result, span) in sent {
                match result.await.outcome() {
                    Ok(Reply::Done) => {}
                    Err(failure @ Reply::Refused(Refusal::Unavailable { .. })) => return Err(failure),
                    _ => spans.extend(span),
                }
            }
            if spans.is_empty() {
                return Ok(());
            }
            backoff.wait(&*self.port, deadline).await?;
        }
    }

    /// The first record that is finished waits for others, and has all of them forgotten.
    async fn forget(&self, primary: SmallBytes, id: TransactionId) {
        {
            let mut finished = self.finished.lock();
            finished.push((primary, id));
            if finished.len() > 1 {
                return;
            }
        }
        self.port.sleep(FORGET_AFTER_NS).await;
        let (finished, map) = (std::mem::take(&mut *self.finished.lock()), self.port.routing_table().map());
        let mut by_shard = BTreeMap::<_, Vec<_>>::new();
        for (primary, id) in finished {
            by_shard
                .entry(map.locate(&primary).expect("the map covers every key").route())
                .or_default()
                .push(id);
        }
        for (route, ids) in by_shard {
            self.port.ask_leader(
                route,
                LeaderRequest::Cleanup(Cleanup::Forget(ids)),
                self.port.now() + UNAWAITED_NS,
            );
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
    use crate::routing::routing_table::RoutingTable;
    use crate::routing::slot::Slot;
    use crate::routing::task::block_on;
    use floe_shard::{NodeId, Refusal, UnknownReason, WriteBatch, pre_split, split_head};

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
        let result = block_on(Coordinator::new(port.clone(), 1, 1).commit(&transact, UNAWAITED_NS), 0);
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
