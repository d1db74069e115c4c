//! Batches across shards, and how a client learns what became of one whose answer was lost.
//!
//! After a doubt an exactly-once client sends a *probe* under the batch's stamp: a write to the primary key whose one
//! condition never holds. If the commit came first, the session table answers "written". Else it notes the failure,
//! which bars the commit, and the batch is sent under a new stamp.

use super::{Backend, Call, Client, failure};
use crate::access::dispatch::SinkPort;
use crate::access::mailbox::{Slot, Wait};
use crate::access::once::Handle;
use crate::access::routing_table::Position;
use crate::access::task::spawn;
use crate::access::transaction::{Backoff, Port, stamped};
use crate::control::transaction::{
    Failure, Transact, TransactionReply, TransactionRequest, TransactionResult, result_of,
};
use crate::error::{CommitOutcome, WriteError};
use floe_raft::{Bug, Nanos};
use floe_shard::transaction::{Check, Part, SmallBytes};
use floe_shard::{Answer, BusyReason, CommandError, Request, Stamp, WriteBatch};
use std::sync::Arc;

/// How long the first copy of an exactly-once batch, and each probe, may go unanswered. For batches it doubles.
const PATIENCE_NS: Nanos = 2_000_000_000;

/// What transactions need of a client. The simulator makes one of its own.
#[derive(Clone)]
pub struct Caller {
    /// The way to the cluster.
    pub port: Arc<dyn Port>,
    /// How long each call may take.
    pub timeout_ns: Nanos,
    /// The client session, if writes are exactly-once.
    pub once: Option<Arc<Handle>>,
}

impl Client {
    /// Applies a batch on any keys, in any shards: all of it if all of its conditions hold, or nothing.
    ///
    /// It takes one round of consensus within one shard, and two across shards. Put a hot key first: the shard of the
    /// first key that is written decides, and locks nothing. The batch may have 4 MiB, and its range deletes need ends.
    ///
    /// ```no_run
    /// # let client = floe::Client::connect(&["10.0.0.1:7401"])?;
    /// let mut batch = floe::WriteBatch::new();
    /// batch.if_absent("names/ann").put("users/7", "ann").put("names/ann", "7");
    /// client.write_across_blocking(&batch)?.committed()?;
    /// # Ok::<(), floe::Error>(())
    /// ```
    pub fn write_across(&self, batch: &WriteBatch) -> Call<CommitOutcome, WriteError> {
        self.caller().commit(batch.into(), None)
    }

    /// [`Client::write_across`] on this thread.
    ///
    /// # Errors
    /// See [`WriteError`].
    pub fn write_across_blocking(&self, batch: &WriteBatch) -> Result<CommitOutcome, WriteError> {
        self.write_across(batch).wait()
    }

    pub(crate) fn caller(&self) -> Caller {
        let port: Arc<dyn Port> = match self.backend.clone() {
            Backend::Node(node) => Arc::new(SinkPort(node)),
            Backend::Remote(remote) => Arc::new(SinkPort(remote)),
        };
        Caller {
            port,
            timeout_ns: self.timeout.as_nanos().try_into().unwrap_or(Nanos::MAX),
            once: self.once.clone(),
        }
    }
}

impl Caller {
    pub(crate) fn deadline(&self) -> Nanos {
        self.port.now().saturating_add(self.timeout_ns)
    }

    /// Sends a request again while its node finds no leader. It then surely had no effect.
    pub(crate) async fn ask(&self, request: &TransactionRequest, deadline: Nanos) -> TransactionResult {
        let mut backoff = Backoff::default();
        loop {
            match self.port.ask(request.clone(), deadline).await {
                Err(Failure::NotLeader(_)) => backoff.wait(&*self.port, deadline).await?,
                result => return result,
            }
        }
    }

    /// Commits a batch, whether or not the call is awaited. Without a primary key, its first key is that.
    pub fn commit(self, batch: Part, primary: Option<SmallBytes>) -> Call<CommitOutcome, WriteError> {
        let primary =
            batch.check().and(primary.or_else(|| batch.first_key().cloned()).ok_or(CommandError::EmptyBatch));
        let started = primary.map(|primary| {
            // A range may begin with no key at all, and the probe needs one.
            let primary = if primary.is_empty() { "\0".into() } else { primary };
            let (slot, deadline) = (Slot::new(), self.deadline());
            let wait = Wait { slot: slot.clone(), deadline };
            spawn(async move {
                let transact = Transact { batch, primary, stamp: None };
                let result = match &self.once {
                    Some(session) => Box::pin(self.commit_once(session, transact, deadline)).await,
                    None => self.ask(&TransactionRequest::Transact(transact), deadline).await,
                };
                slot.answer(match result {
                    Ok(TransactionReply::Done) => Answer::Done,
                    Ok(TransactionReply::ConditionFailed(condition)) => Answer::ConditionFailed { condition },
                    other => other.err().unwrap_or(Failure::MISFIT).into_answer(),
                });
            });
            wait
        });
        Call::new(started.map_err(WriteError::from), |answer| match answer {
            Answer::Done => Ok(CommitOutcome::Committed),
            Answer::ConditionFailed { condition } => Ok(CommitOutcome::ConditionFailed { condition }),
            other => Err(failure(other, WriteError::from_refusal, WriteError::OutcomeUnknown)),
        })
    }

    async fn commit_once(
        &self,
        session: &Arc<Handle>,
        mut transact: Transact,
        deadline: Nanos,
    ) -> TransactionResult {
        let (mut backoff, mut patience_ns, mut horizon) = (Backoff::default(), PATIENCE_NS, 0);
        loop {
            let write =
                session.open(self.port.wall().max(horizon)).ok_or(Failure::busy(BusyReason::Requests))?;
            transact.stamp = Some((write.stamp.handle, write.stamp.number, write.stamp.lowest_open));
            let until = deadline.min(self.port.now().saturating_add(patience_ns));
            match self.ask(&TransactionRequest::Transact(transact.clone()), until).await {
                // Without effects, a second execution does no harm.
                Err(Failure::Unknown(_)) if transact.batch.changes.is_empty() => {}
                Err(Failure::Unknown(_)) if Bug::SentAgainWithoutProbe.is_planted() => {}
                Err(doubt @ Failure::Unknown(_)) => {
                    if self.probe(&transact.primary, write.stamp, deadline).await.ok_or(doubt)? {
                        return Ok(TransactionReply::Done);
                    }
                }
                Err(Failure::Forgotten(newer)) => horizon = newer,
                Err(Failure::DeadlinePassed) => {}
                result => return result,
            }
            patience_ns = patience_ns.saturating_mul(2);
            backoff.wait(&*self.port, deadline).await?;
        }
    }

    /// Whether the batch with this stamp has committed; if not, it never will. `None` = that stays unknown.
    async fn probe(&self, primary: &SmallBytes, stamp: Stamp, deadline: Nanos) -> Option<bool> {
        let probe = Part { checks: vec![Check::Version(primary.clone(), 0)], changes: Vec::new() };
        let (mut backoff, position) = (Backoff::default(), Position::At(primary.to_bytes()));
        loop {
            let until = deadline.min(self.port.now() + PATIENCE_NS);
            let sent = self.port.route(&position, until, |shard| {
                let command = stamped(
                    &probe.encode_plain(shard.epoch.range).expect("its key was checked"),
                    Some(stamp),
                );
                let answer = self.port.send(Request::Write { shard: shard.shard, command }, until);
                async { result_of(answer.await) }
            });
            match sent.await {
                Ok((_, reply)) => return Some(reply == TransactionReply::Done),
                Err(Failure::Forgotten(_) | Failure::Denied(_) | Failure::Refused(_)) => return None,
                Err(_) => backoff.wait(&*self.port, deadline).await.ok()?,
            }
        }
    }
}
