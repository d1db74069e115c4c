//! Batches across shards, and how a client learns what became of one whose answer was lost.
//!
//! After a doubt an exactly-once client sends a *probe* under the batch's stamp: a write to the primary key whose one
//! condition never holds. If the commit came first, the session table answers "written". Else it notes the failure,
//! which bars the commit, and the batch is sent under a new stamp.

use crate::error::{CommitOutcome, WriteError, failure};
use crate::op::{Op, Outcome, Reply, Transact};
use crate::routing::once::Handle;
use crate::routing::port::{Backoff, Port};
use crate::routing::routing_table::Position;
use crate::routing::slot::{Slot, Wait};
use crate::routing::task::spawn;
use crate::transaction::coordinator::stamped;
use floe_raft::{Bug, Nanos};
use floe_shard::transaction::{Check, Part, SmallBytes};
use floe_shard::{BusyReason, CommandError, Refusal, Stamp};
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
    pub async fn ask(&self, request: &Op, deadline: Nanos) -> Outcome {
        let mut backoff = Backoff::default();
        loop {
            match self.port.send(request.clone(), deadline).await.outcome() {
                Err(Reply::Refused(Refusal::NotLeader { .. })) => backoff.wait(&*self.port, deadline).await?,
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
                    None => self.ask(&Op::Transact(transact.into()), deadline).await,
                };
                slot.answer(result.into());
            });
            wait
        });
        Ok(started?)
    }

    /// [`Caller::begin_commit`], and its outcome.
    pub async fn commit(self, batch: Part, primary: Option<SmallBytes>) -> Result<CommitOutcome, WriteError> {
        commit_outcome(self.begin_commit(batch, primary)?.await)
    }

    async fn commit_once(&self, session: &Arc<Handle>, mut transact: Transact, deadline: Nanos) -> Outcome {
        let (mut backoff, mut patience_ns, mut horizon) = (Backoff::default(), PATIENCE_NS, 0);
        loop {
            let write =
                session.open(self.port.wall().max(horizon)).ok_or(Reply::busy(BusyReason::Requests))?;
            transact.stamp = Some((write.stamp.handle, write.stamp.number, write.stamp.lowest_open));
            let until = deadline.min(self.port.now().saturating_add(patience_ns));
            match self.ask(&Op::Transact(transact.clone().into()), until).await {
                // Without effects, a second execution does no harm.
                Err(Reply::Unknown(_)) if transact.batch.changes.is_empty() => {}
                Err(Reply::Unknown(_)) if Bug::SentAgainWithoutProbe.is_planted() => {}
                Err(doubt @ Reply::Unknown(_)) => {
                    if self.probe(&transact.primary, write.stamp, deadline).await.ok_or(doubt)? {
                        return Ok(Reply::Done);
                    }
                }
                Err(Reply::Refused(Refusal::Forgotten { horizon: newer })) => horizon = newer,
                Err(Reply::Refused(Refusal::DeadlinePassed)) => {}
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
                self.port.send(Op::Write { shard: shard.shard, command }, until)
            });
            match sent.await {
                Ok((_, reply)) => return Some(reply == Reply::Done),
                Err(Reply::Refused(
                    Refusal::Forgotten { .. } | Refusal::Denied { .. } | Refusal::BadCommand { .. },
                )) => return None,
                Err(_) => backoff.wait(&*self.port, deadline).await.ok()?,
            }
        }
    }
}

/// What the answer to [`Caller::begin_commit`] means.
pub fn commit_outcome(answer: Reply) -> Result<CommitOutcome, WriteError> {
    match answer {
        Reply::Done => Ok(CommitOutcome::Committed),
        Reply::ConditionFailed { condition } => Ok(CommitOutcome::ConditionFailed { condition }),
        other => Err(failure(other, WriteError::from_refusal, WriteError::OutcomeUnknown)),
    }
}
