//! Sends a commit from the client to a coordinator, and finds out its outcome if the response is lost.
//!
//! An exactly-once client cannot simply resend a batch across shards, because only the primary records its stamp.
//! It sends a *probe* with the same stamp instead: a write to the primary key whose only condition never holds. The
//! primary's log then orders the two:
//!
//! - If the commit came first, the session table answers the probe with the commit's result.
//! - If the probe came first, the session table records its failure under the stamp, so the original commit can no
//!   longer succeed. The client then sends the batch again with a new stamp.
//! - If the primary's part is staged, the probe waits for its lock, and then one of the two cases applies.

use crate::error::{CommitOutcome, WriteError, failure};
use crate::op::{Op, Outcome, QueueEntry, Response, Transact};
use crate::routing::once::ClientSession;
use crate::routing::port::{Backoff, Port};
use crate::routing::routing_table::Position;
use crate::routing::slot::{Slot, Wait};
use crate::routing::task::spawn;
use crate::transaction::common::stamped;
use floe_raft::Nanos;
use floe_shard::transaction::{Check, LOCKED_PART_BYTES_MAX, Part, SmallBytes, Span};
use floe_shard::{BusyReason, CommandError, Descriptor, Rejection, Stamp};
use std::collections::BTreeMap;
use std::sync::Arc;

/// How long to wait for the response to an exactly-once batch, or to a probe. For batches it doubles with each
/// retry.
const ATTEMPT_TIMEOUT_NS: Nanos = 2_000_000_000;

/// The maximum number of scanned rows that the replicas read again at commit time. If a transaction has scanned
/// more, the leaders validate its ranges with their optimistic locks instead (`LeaderValidatedRange`).
pub const RECHECKED_ROWS_MAX: usize = 10_000;

/// The parts of a client that transactions need. The simulator builds its own.
#[derive(Clone)]
pub struct Caller {
    /// Access to the cluster.
    pub port: Arc<dyn Port>,
    /// The timeout of each call.
    pub timeout_ns: Nanos,
    /// The client session, if writes are exactly-once.
    pub once: Option<Arc<ClientSession>>,
    /// The maximum number of scanned rows that the replicas read again at commit time, normally
    /// [`RECHECKED_ROWS_MAX`].
    pub rechecked_rows_max: usize,
}

impl Caller {
    pub fn deadline(&self) -> Nanos {
        self.port.now().saturating_add(self.timeout_ns)
    }

    /// Sends a request, and retries while its node finds no leader. That rejection guarantees that it had no
    /// effect.
    pub async fn send_with_retries(&self, request: &Op, deadline: Nanos) -> Outcome {
        let mut backoff = Backoff::default();
        loop {
            match self.port.send(request.clone(), deadline).await.outcome_with_version() {
                Err(Response::Rejected(Rejection::NotLeader { .. })) => {
                    backoff.wait(&*self.port, deadline).await?
                }
                result => return result,
            }
        }
    }

    /// Starts to commit a batch. The commit continues whether or not the result is awaited.
    pub fn begin_commit(self, batch: Part) -> Result<Wait, WriteError> {
        let mut transact = checked(batch, None)?;
        let slot = Slot::new();
        let deadline = self.deadline();
        let wait = Wait { slot: slot.clone(), deadline };
        spawn(async move { slot.answer(self.commit(&mut transact, None, deadline).await.into()) });
        Ok(wait)
    }

    /// Commits a checked batch. `queue_entry` is set if the batch comes from an interactive transaction.
    pub(super) async fn commit(
        &self,
        transact: &mut Arc<Transact>,
        queue_entry: Option<QueueEntry>,
        deadline: Nanos,
    ) -> Outcome {
        if transact.batch.size() > LOCKED_PART_BYTES_MAX && !transact.batch.has_appends() {
            let primary = Box::pin(self.key_of_largest_part(&transact.batch, deadline)).await?;
            Arc::make_mut(transact).primary = as_primary(primary);
        }
        match &self.once {
            Some(session) => {
                Box::pin(self.commit_exactly_once(session, transact, queue_entry, deadline)).await
            }
            None => self.send_with_retries(&Op::Transact(transact.clone(), queue_entry), deadline).await,
        }
    }

    /// Returns a key of the shard with the largest part. Only the primary's part may exceed the size limit for
    /// locked parts, so that shard has to be the primary. The client makes this choice because its probes must go
    /// there.
    async fn key_of_largest_part(&self, batch: &Part, deadline: Nanos) -> Outcome<SmallBytes> {
        let changes = batch.changes.iter().map(|change| (change.span(), change.size()));
        let checks = batch.checks.iter().map(|check| (check.span(), check.size()));
        let all = Vec::from_iter(changes.chain(checks));
        // The size of each shard's part, and its first key.
        let mut parts = BTreeMap::new();
        for (Span::Key(key) | Span::Range(key, _), bytes) in all {
            let route =
                || self.port.routing_table().map().locate(key).expect("the map covers every key").route();
            // Epoch 0 marks a range that the routing table does not know yet.
            if route().range_epoch == 0 {
                self.port.look_up(Position::At(key.to_bytes()), 0, deadline).await.outcome()?;
            }
            let (part_bytes, _) = parts.entry(route()).or_insert((0, key));
            *part_bytes += bytes;
        }
        let (_, key) = parts.into_values().max().expect("the batch has keys");
        Ok(key.clone())
    }

    /// Commits exactly once. Each iteration uses a new stamp, and starts only if the previous one can no longer
    /// write.
    async fn commit_exactly_once(
        &self,
        session: &Arc<ClientSession>,
        transact: &mut Arc<Transact>,
        mut queue_entry: Option<QueueEntry>,
        deadline: Nanos,
    ) -> Outcome {
        let mut backoff = Backoff::default();
        let mut attempt_timeout_ns = ATTEMPT_TIMEOUT_NS;
        let mut horizon = 0;
        loop {
            let write = session
                .open(self.port.wall_clock().max(horizon))
                .ok_or(Response::busy(BusyReason::Requests))?;
            Arc::make_mut(transact).stamp =
                Some((write.stamp.handle, write.stamp.number, write.stamp.lowest_open));
            let until = deadline.min(self.port.now().saturating_add(attempt_timeout_ns));
            match self.send_with_retries(&Op::Transact(transact.clone(), queue_entry), until).await {
                Err(doubt @ Response::Unknown(_)) => {
                    // A batch without writes can safely run twice.
                    let needs_probe = !transact.batch.changes.is_empty();
                    if needs_probe {
                        let result = self.probe(transact, write.stamp, deadline).await.ok_or(doubt)?;
                        if result.is_written() {
                            return Ok(result);
                        }
                    }
                }
                Err(Response::Rejected(Rejection::Forgotten { horizon: newer })) => horizon = newer,
                Err(Response::Rejected(Rejection::DeadlinePassed)) => {}
                result => return result,
            }
            // The previous copy may have left claims, which must not block the next one.
            if let Some(queue_entry) = queue_entry.as_mut() {
                queue_entry.has_joined = true;
            }
            attempt_timeout_ns = attempt_timeout_ns.saturating_mul(2);
            backoff.wait(&*self.port, deadline).await?;
        }
    }

    /// Returns the result that is recorded for this stamp. If the batch has not committed, it never will. `None` means
    /// that the outcome is still unknown.
    async fn probe(
        &self,
        Transact { primary, .. }: &Transact,
        stamp: Stamp,
        deadline: Nanos,
    ) -> Option<Response> {
        // No row has version 0, so the condition always fails.
        let probe = Part { checks: vec![Check::Version(primary.clone(), 0)], changes: Vec::new() };
        let mut backoff = Backoff::default();
        loop {
            let until = deadline.min(self.port.now() + ATTEMPT_TIMEOUT_NS);
            let op_for = |shard: &Descriptor| {
                let plain = probe.encode_plain(shard.epoch.range).expect("the key was validated");
                Op::Write { shard: shard.shard, command: stamped(&plain, Some(stamp)) }
            };
            match self
                .port
                .route(Position::At(primary.to_bytes()), until, op_for)
                .await
                .outcome_with_version()
            {
                Ok(response) => return Some(response),
                Err(Response::Rejected(
                    Rejection::Forgotten { .. } | Rejection::Denied { .. } | Rejection::BadCommand { .. },
                )) => return None,
                Err(_) => backoff.wait(&*self.port, deadline).await.ok()?,
            }
        }
    }
}

/// Checks a batch against all limits. If no primary key is given, the batch's first key is used.
pub(super) fn checked(batch: Part, primary: Option<SmallBytes>) -> Result<Arc<Transact>, CommandError> {
    batch.check()?;
    let primary = primary.or_else(|| batch.first_key().cloned()).ok_or(CommandError::EmptyBatch)?;
    Ok(Arc::new(Transact { batch, primary: as_primary(primary), stamp: None }))
}

/// Replaces the empty start of a range with the lowest valid key, because a probe needs a valid key.
fn as_primary(key: SmallBytes) -> SmallBytes {
    if key.is_empty() { "\0".into() } else { key }
}

/// Converts the response to [`Caller::begin_commit`] into the public result.
pub fn commit_outcome(answer: Response) -> Result<CommitOutcome, WriteError> {
    if answer.is_written() {
        return Ok(CommitOutcome::Committed);
    }
    match answer {
        Response::ConditionFailed { condition } => Ok(CommitOutcome::ConditionFailed { condition }),
        other => Err(failure(other, WriteError::from_rejection, WriteError::OutcomeUnknown)),
    }
}
