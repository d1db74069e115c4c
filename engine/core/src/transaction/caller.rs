//! Batches across shards, and how a client learns what became of one whose answer was lost.
//!
//! After a doubt an exactly-once client sends a *probe* under the batch's stamp: a write to the primary key whose one
//! condition never holds. If the commit came first, the session table answers "written". Else it notes the failure,
//! which bars the commit, and the batch is sent under a new stamp.

use crate::error::{CommitOutcome, WriteError, failure};
use crate::op::{Line, Op, Outcome, Reply, Transact};
use crate::routing::once::Handle;
use crate::routing::port::{Backoff, Port};
use crate::routing::routing_table::Position;
use crate::routing::slot::{Slot, Wait};
use crate::routing::task::spawn;
use crate::transaction::coordinator::stamped;
use floe_raft::{Bug, Nanos};
use floe_shard::transaction::{Check, LOCKED_PART_BYTES_MAX, Part, SmallBytes, Span};
use floe_shard::{BusyReason, CommandError, Refusal, Stamp};
use std::collections::BTreeMap;
use std::sync::Arc;

/// How long the first copy of an exactly-once batch, and each probe, may go unanswered. For batches it doubles.
const PATIENCE_NS: Nanos = 2_000_000_000;

/// If a transaction has scanned more rows, the leaders vouch for them.
pub const RECHECKED_ROWS_MAX: usize = 10_000;

/// What transactions need of a client. The simulator makes one of its own.
#[derive(Clone)]
pub struct Caller {
    /// The way to the cluster.
    pub port: Arc<dyn Port>,
    /// How long each call may take.
    pub timeout_ns: Nanos,
    /// The client session, if writes are exactly-once.
    pub once: Option<Arc<Handle>>,
    /// Rows of a transaction's scans that every replica reads again at the commit: [`RECHECKED_ROWS_MAX`].
    pub rechecked_rows_max: usize,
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

    /// Commits a batch, whether or not the call is awaited.
    pub fn begin_commit(self, batch: Part) -> Result<Wait, WriteError> {
        let (mut transact, slot, deadline) = (checked(batch, None)?, Slot::new(), self.deadline());
        let wait = Wait { slot: slot.clone(), deadline };
        spawn(async move { slot.answer(self.commit(&mut transact, None, deadline).await.into()) });
        Ok(wait)
    }

    pub(super) async fn commit(
        &self,
        transact: &mut Arc<Transact>,
        line: Option<Line>,
        deadline: Nanos,
    ) -> Outcome {
        if transact.batch.size() > LOCKED_PART_BYTES_MAX {
            let primary = Box::pin(self.key_of_largest_part(&transact.batch, deadline)).await?;
            Arc::make_mut(transact).primary = as_primary(primary);
        }
        match &self.once {
            Some(session) => Box::pin(self.commit_once(session, transact, line, deadline)).await,
            None => self.ask(&Op::Transact(transact.clone(), line), deadline).await,
        }
    }

    /// Only the primary's part may be too large for a lock. The caller chooses it, because a probe has to go there.
    async fn key_of_largest_part(&self, batch: &Part, deadline: Nanos) -> Outcome<SmallBytes> {
        let changes = batch.changes.iter().map(|it| (it.span(), it.size()));
        let (all, mut parts) = (
            Vec::from_iter(changes.chain(batch.checks.iter().map(|it| (it.span(), it.size())))),
            BTreeMap::new(),
        );
        for (Span::Key(key) | Span::Range(key, _), bytes) in all {
            let route =
                || self.port.routing_table().map().locate(key).expect("the map covers every key").route();
            if route().range_epoch == 0 {
                self.port.look_up(Position::At(key.to_bytes()), deadline).await.outcome()?;
            }
            parts.entry(route()).or_insert((0, key)).0 += bytes;
        }
        Ok(parts.into_values().max().expect("the batch has keys").1.clone())
    }

    async fn commit_once(
        &self,
        session: &Arc<Handle>,
        transact: &mut Arc<Transact>,
        mut line: Option<Line>,
        deadline: Nanos,
    ) -> Outcome {
        let (mut backoff, mut patience_ns, mut horizon) = (Backoff::default(), PATIENCE_NS, 0);
        loop {
            let write =
                session.open(self.port.wall().max(horizon)).ok_or(Reply::busy(BusyReason::Requests))?;
            Arc::make_mut(transact).stamp =
                Some((write.stamp.handle, write.stamp.number, write.stamp.lowest_open));
            let until = deadline.min(self.port.now().saturating_add(patience_ns));
            match self.ask(&Op::Transact(transact.clone(), line), until).await {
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
            // The first copy may have left claims.
            line.iter_mut().for_each(|line| line.is_joined = true);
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

/// A batch that keeps all limits. Without a primary key, its first key is that.
pub(super) fn checked(batch: Part, primary: Option<SmallBytes>) -> Result<Arc<Transact>, CommandError> {
    batch.check()?;
    let primary = primary.or_else(|| batch.first_key().cloned()).ok_or(CommandError::EmptyBatch)?;
    Ok(Arc::new(Transact { batch, primary: as_primary(primary), stamp: None }))
}

/// A range may begin with no key at all, and the probe needs one.
fn as_primary(key: SmallBytes) -> SmallBytes {
    if key.is_empty() { "\0".into() } else { key }
}

/// What the answer to [`Caller::begin_commit`] means.
pub fn commit_outcome(answer: Reply) -> Result<CommitOutcome, WriteError> {
    match answer {
        Reply::Done => Ok(CommitOutcome::Committed),
        Reply::ConditionFailed { condition } => Ok(CommitOutcome::ConditionFailed { condition }),
        other => Err(failure(other, WriteError::from_refusal, WriteError::OutcomeUnknown)),
    }
}
