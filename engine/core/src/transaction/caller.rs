//! Batches across shards, and how a client learns what became of one whose answer was lost.
//!
//! After a doubt an exactly-once client sends a *probe* under the batch's stamp: a write to the primary key whose one
//! condition never holds. If the commit came first, the session table answers "written". Else it notes the failure,
//! which bars the commit, and the batch is sent under a new stamp.

use crate::error::{CommitOutcome, WriteError, failure};
use crate::protocol::transaction::{
    Failure, Transact, TransactionReply, TransactionRequest, TransactionResult, result_of,
};
use crate::routing::once::Handle;
use crate::routing::port::{Backoff, Port};
use crate::routing::routing_table::Position;
use crate::routing::slot::{Slot, Wait};
use crate::routing::task::spawn;
use crate::transaction::coordinator::stamped;
use floe_raft::{Bug, Nanos};
use floe_shard::transaction::{Check, Part, SmallBytes};
use floe_shard::{Answer, BusyReason, CommandError, Request, Stamp};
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

impl Caller {
    pub fn deadline(&self) -> Nanos {
        self.port.now().saturating_add(self.timeout_ns)
    }

    /// Sends a request again while its node finds no leader. It then surely had no effect.
    pub async fn ask(&self, request: &TransactionRequest, deadline: Nanos) -> TransactionResult {
        let mut backoff = Backoff::default();
        loop {
            match self.port.ask(request.clone(), deadline).await {
                Err(Failure::NotLeader(_)) => backoff.wait(&*self.port, deadline).await?,
                result => return result,
            }
        }
    }

    /// Commits a batch, whether or not the call is awaited. Without a primary key, its first key is that.
    pub fn begin_commit(self, batch: Part, primary: Option<SmallBytes>) -> Result<Wait, WriteError> {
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
        Ok(started?)
    }

    /// [`Caller::begin_commit`], and its outcome.
    pub async fn commit(self, batch: Part, primary: Option<SmallBytes>) -> Result<CommitOutcome, WriteError> {
        commit_outcome(self.begin_commit(batch, primary)?.await)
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

/// What the answer to [`Caller::begin_commit`] means.
pub fn commit_outcome(answer: Answer) -> Result<CommitOutcome, WriteError> {
    match answer {
        Answer::Done => Ok(CommitOutcome::Committed),
        Answer::ConditionFailed { condition } => Ok(CommitOutcome::ConditionFailed { condition }),
        other => Err(failure(other, WriteError::from_refusal, WriteError::OutcomeUnknown)),
    }
}
