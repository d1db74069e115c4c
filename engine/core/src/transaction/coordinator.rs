//! [`Coordinator`] commits the batches that a node receives. `Service` passes it every transaction and snapshot
//! request. It has no durable state, because the shards' lock tables record everything that remains to be done after a
//! crash.
//!
//! For each attempt, `CommitPlan` divides the batch into one part per shard, and `Attempt` runs one of two protocols
//! under a new transaction id. `StagingPolicy` chooses between them.
//!
//! Invariant: a commit starts to abort all its parts before it queues for a key, so it never waits while keeping locks.
//!
//! | module | purpose |
//! |---|---|
//! | `service` | admits requests once the cluster has enabled transactions |
//! | `plan` | divides a batch by shard |
//! | `attempt`, `staging` | the commit protocols, in one round and in two; the choice between them |
//! | `claims`, `resolver` | queues a rejected commit; resolves prepared parts |
//! | `silent_shards` | remembers which shard a stuck recovery waits for |
//! | `snapshot`, `snapshot_batcher` | serves a snapshot request; combines the waiting callers into rounds |
//! | `snapshot_round`, `pause_timeouts` | pauses writers and takes views; decides how long that may take |
//! | `windowed_sender` | sends a round's requests to many leaders |

mod attempt;
mod claims;
mod pause_timeouts;
mod plan;
mod resolver;
mod service;
mod silent_shards;
mod snapshot;
mod snapshot_batcher;
mod snapshot_round;
mod staging;
mod windowed_sender;

pub use service::Service;

use self::attempt::Attempt;
use self::claims::CommitClaims;
use self::plan::CommitPlan;
use self::resolver::Resolver;
use self::snapshot::{SnapshotCoordinator, SnapshotRequest};
use self::staging::{StagingPolicy, can_be_staged};
use crate::metrics::CoreMetrics;
use crate::op::{Op, Outcome, QueueEntry, Response, Transact};
use crate::placement::{ClusterFeature, ClusterState, ClusterVersion};
use crate::routing::port::{Backoff, Port};
use floe_raft::Nanos;
use floe_shard::transaction::{Change, Check, Span, Ticket, TransactionId};
use floe_shard::{BusyReason, KEY_BYTES_MAX, Rejection};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::sync::{Arc, OnceLock};

/// The memory budget for all batches and snapshot requests that a node has in flight, unless the node is small.
const BYTES_MAX: usize = 64 << 20;
/// The fixed cost of one such request, in addition to its keys and values.
const REQUEST_BYTES: usize = 1024;
/// The initial time to live of a prepared part. It doubles after each attempt that was too slow, up to
/// `TIME_TO_LIVE_MS_MAX`.
const TIME_TO_LIVE_MS: u32 = 1_000;
const TIME_TO_LIVE_MS_MAX: u32 = 16_000;
/// After this many rejections a queued commit also backs off, because its claims are evidently not helping.
const QUEUED_RETRIES_MAX: u32 = 4;

/// A node's transaction coordinator.
pub struct Coordinator {
    port: Arc<dyn Port>,
    directory_id: u128,
    boot_epoch: u64,
    /// The number of attempts since this boot, from which transaction ids are made.
    attempts: AtomicU64,
    /// The part of `bytes_max` that is in use.
    bytes: AtomicUsize,
    bytes_max: AtomicUsize,
    /// The number of commits in flight.
    commits: AtomicUsize,
    staging: StagingPolicy,
    pub resolver: Arc<Resolver>,
    snapshots: SnapshotCoordinator,
    /// The first core's metrics, which count for the whole node.
    metrics: Arc<CoreMetrics>,
    /// Knows the cluster version. Without it, the coordinator uses the newest formats.
    cluster_state: OnceLock<Arc<ClusterState>>,
}

/// What may differ between the attempts of one commit.
#[derive(Clone, Copy)]
struct AttemptOptions {
    ticket: Option<Ticket>,
    time_to_live_ms: u32,
    is_staged: bool,
}

impl Coordinator {
    /// Creates the coordinator for one boot of a node.
    pub fn new(
        port: Arc<dyn Port>,
        directory_id: u128,
        boot_epoch: u64,
        metrics: Arc<CoreMetrics>,
    ) -> Arc<Self> {
        let resolver = Resolver::new(port.clone());
        let snapshots = SnapshotCoordinator::new(port.clone());
        Arc::new(Self {
            port,
            directory_id,
            boot_epoch,
            attempts: AtomicU64::new(0),
            bytes: AtomicUsize::new(0),
            bytes_max: AtomicUsize::new(BYTES_MAX),
            commits: AtomicUsize::new(0),
            staging: StagingPolicy::default(),
            resolver,
            snapshots,
            metrics,
            cluster_state: OnceLock::new(),
        })
    }

    /// Sets the memory budget for the requests in flight.
    pub fn limit_memory(&self, bytes: usize) {
        self.bytes_max.store(bytes, Relaxed);
    }

    /// Serves a commit or a snapshot, and forwards any other transaction request to its shard or node.
    ///
    /// # Errors
    /// The rejection, or the reason why the outcome is unknown. The request is rejected as `Busy` if the node's
    /// memory budget is exhausted.
    pub async fn serve(&self, request: Op, deadline: Nanos) -> Outcome {
        let bytes = REQUEST_BYTES + request.size();
        // Every request is charged, even one that is then rejected, and the charge is returned below.
        let bytes_in_flight = self.bytes.fetch_add(bytes, Relaxed) + bytes;
        let result = match request {
            _ if bytes_in_flight > self.bytes_max.load(Relaxed) => Err(Response::busy(BusyReason::Requests)),
            Op::Transact(batch, queue_entry) => {
                self.commits.fetch_add(1, Relaxed);
                let result = self.commit(&batch, queue_entry, deadline).await;
                self.commits.fetch_sub(1, Relaxed);
                self.count_in_metrics(&result);
                result
            }
            Op::Snapshot { spans, backup, accepts_list } => {
                let request = SnapshotRequest { spans, backup, accepts_list };
                Box::pin(self.snapshots.take(request, deadline)).await
            }
            request => self.port.send(request, deadline).await.outcome(),
        };
        self.bytes.fetch_sub(bytes, Relaxed);
        result
    }

    fn count_in_metrics(&self, commit: &Outcome) {
        let counter = match commit {
            Ok(response) if response.is_written() => &self.metrics.transaction_commits,
            Ok(Response::ConditionFailed { .. }) => &self.metrics.transaction_conflicts,
            _ => return,
        };
        counter.fetch_add(1, Relaxed);
    }

    /// Commits a batch. Retries until it succeeds, fails for a reason that a retry cannot fix, or times out.
    async fn commit(&self, transact: &Transact, queue_entry: Option<QueueEntry>, deadline: Nanos) -> Outcome {
        transact.batch.check().map_err(|error| Response::bad_command(error.to_string()))?;
        check_primary_key(transact)?;

        // The first attempt uses a ticket only if the call has already queued.
        let mut ticket = queue_entry.filter(|entry| entry.has_joined).map(|entry| entry.ticket);
        if ticket.is_none() && transact.batch.validated_ranges().next().is_some() {
            return Err(Response::bad_command(
                "a transaction with leader-validated ranges needs a ticket".into(),
            ));
        }

        let mut backoff = Backoff::default();
        let mut time_to_live_ms = TIME_TO_LIVE_MS;
        let mut rejections = 0;
        let mut may_stage = can_be_staged(transact);
        let mut claims = CommitClaims::new(&*self.port, queue_entry.is_some());
        // The command version of an append depends on the cluster version, which a new node learns within a moment.
        while transact.batch.has_appends() && self.cluster_version() == ClusterVersion::UNKNOWN {
            backoff.wait(&*self.port, deadline).await?;
        }
        loop {
            let plan = self.plan(transact);
            let now = self.port.now();
            let is_staged = may_stage
                && (ticket.is_some() || !self.staging.is_busy(now, self.commits.load(Relaxed)))
                && plan.as_ref().is_ok_and(|plan| self.staging.may_lock_primary(now, plan));
            let mut result = match plan {
                Ok(plan) => {
                    let options = AttemptOptions { ticket, time_to_live_ms, is_staged };
                    self.attempt(transact, plan, options, deadline).await
                }
                Err(response) => response.outcome(),
            };
            let mut is_first_in_queue = false;
            // A lock, a claim or a pause is in the way, and `attempt` has started to abort the prepared parts.
            // Queue in every shard of the batch, so that a stream of newer transactions cannot starve this one.
            if matches!(result, Err(Response::Rejected(Rejection::Locked { .. }))) {
                let ticket = *ticket.get_or_insert_with(|| {
                    queue_entry.map_or_else(|| self.port.draw_ticket(), |entry| entry.ticket)
                });
                rejections += 1;
                let queued = async {
                    let plan = self.plan(transact)?;
                    let locks_primary = may_stage && self.stages_retry(&plan, is_staged);
                    claims.wait(plan, ticket, locks_primary, deadline).await
                };
                match Box::pin(queued).await {
                    Ok(()) => is_first_in_queue = rejections <= QUEUED_RETRIES_MAX,
                    Err(response) => result = response.outcome(),
                }
            }

            match result {
                // The attempt took so long that a participant may have asked the primary to bar it.
                Err(Response::Rejected(Rejection::Aborted)) => {
                    time_to_live_ms = TIME_TO_LIVE_MS_MAX.min(2 * time_to_live_ms)
                }
                // A `Stage` must not be sent again, whereas two-phase commit can wait for a busy shard.
                Err(Response::Rejected(Rejection::Busy(_))) if is_staged => may_stage = false,
                // The attempt did not commit. The next one divides the batch by the current routing table.
                Err(Response::Rejected(
                    Rejection::Locked { .. } | Rejection::WrongEpoch { .. } | Rejection::NoSuchShard { .. },
                )) => {}
                result => return claims.end(result),
            }

            if !is_first_in_queue {
                backoff.wait(&*self.port, deadline).await?;
            }
            self.metrics.commit_retries.fetch_add(1, Relaxed);
        }
    }

    fn cluster_version(&self) -> ClusterVersion {
        self.cluster_state.get().map_or(ClusterVersion::NEWEST, |state| state.cluster_version())
    }

    fn plan(&self, transact: &Transact) -> Outcome<CommitPlan> {
        CommitPlan::new(transact, &self.port.routing_table().map())
    }

    /// Called when an attempt has met a lock. Returns whether the next one is going to lock the primary's part.
    fn stages_retry(&self, plan: &CommitPlan, was_staged: bool) -> bool {
        if plan.others.is_empty() {
            return false;
        }
        let now = self.port.now();
        if was_staged {
            self.staging.on_locked(now, plan);
        }
        self.staging.may_lock_primary(now, plan)
    }

    /// Runs one attempt under a new transaction id.
    async fn attempt(
        &self,
        transact: &Transact,
        plan: CommitPlan,
        options: AttemptOptions,
        deadline: Nanos,
    ) -> Outcome {
        let AttemptOptions { ticket, time_to_live_ms, is_staged } = options;
        debug_assert!(
            time_to_live_ms <= TIME_TO_LIVE_MS_MAX,
            "a part would keep its locks for {time_to_live_ms} ms"
        );

        // The boot epoch keeps ids increasing across restarts, which the shards' abort watermarks rely on.
        let serial = (self.boot_epoch, self.attempts.fetch_add(1, Relaxed) + 1);
        let attempt = Attempt {
            port: &*self.port,
            resolver: &self.resolver,
            staging: &self.staging,
            checks_appends: transact.batch.has_appends()
                && self.cluster_version().has(ClusterFeature::CheckedAppends),
            transact,
            id: TransactionId { coordinator: self.directory_id, serial },
            ticket,
            time_to_live_ms,
            began_at: self.port.now(),
            deadline,
        };
        if is_staged && !plan.others.is_empty() {
            attempt.commit_in_one_round(plan).await
        } else {
            attempt.commit_in_two_rounds(plan).await
        }
    }
}

/// Checks that the primary key is one of the batch's keys, because the client's role was checked only against those.
fn check_primary_key(Transact { batch, primary, .. }: &Transact) -> Outcome<()> {
    let key = Span::Key(primary);
    // A range with an empty start uses the lowest valid key, a single zero byte.
    let is_lowest_key = **primary == [0];
    let mut spans = batch.changes.iter().map(Change::span).chain(batch.checks.iter().map(Check::span));
    let is_in_batch = primary.len() <= KEY_BYTES_MAX
        && spans.any(|span| span.overlaps(&key) || (is_lowest_key && span.start().is_empty()));
    if is_in_batch {
        Ok(())
    } else {
        Err(Response::bad_command("the primary key is not one of the batch's keys".into()))
    }
}

#[cfg(test)]
mod tests {
    use super::attempt::BUSY_TRIES;
    use super::*;
    use crate::routing::port::BACKGROUND_TIMEOUT_NS;
    use crate::routing::routing_table::RoutingTable;
    use crate::routing::slot::Wait;
    use crate::routing::stub_port::{StubPort, ready};
    use crate::routing::task::block_on;
    use SentStep::{Commit, Prepare};
    use floe_shard::transaction::TransactionStep;
    use floe_shard::{
        LeaderRequest, LeaderResponse, NodeId, Rejection, UnknownReason, WriteBatch, pre_split, split_head,
    };
    use parking_lot::Mutex;

    /// A port that responds to writes immediately with scripted responses, and records the transaction step in each
    /// write. It grants every claim.
    struct ScriptedPort {
        table: RoutingTable,
        responses: Vec<Response>,
        steps: Mutex<Vec<TransactionStep>>,
    }

    /// What the tests check of a step that the coordinator has sent.
    #[derive(Debug, PartialEq, Eq)]
    enum SentStep {
        Prepare { attempt: u64, ttl_ms: u32 },
        Commit { attempt: u64 },
    }

    impl StubPort for ScriptedPort {
        fn table(&self) -> &RoutingTable {
            &self.table
        }
        fn respond(&self, request: Op, _: Nanos) -> Wait {
            let command = match request {
                Op::Write { command, .. } => command,
                Op::Leader(_, request) => match &*request {
                    LeaderRequest::Propose(_, command) => command.clone(),
                    LeaderRequest::Claim(_) => {
                        return ready(Response::Leader(
                            LeaderResponse::ClaimGranted { highest_ticket: 0 }.into(),
                        ));
                    }
                    _ => return ready(Response::Done),
                },
                _ => return ready(Response::Done),
            };
            let mut steps = self.steps.lock();
            steps.push(TransactionStep::decode(split_head(&command).unwrap().1).unwrap());
            ready(self.responses[steps.len() - 1].clone())
        }
    }

    /// Commits a batch on two shards. Returns the result, and the steps that were sent.
    fn commit(responses: Vec<Response>) -> (Outcome, Vec<SentStep>) {
        let table = RoutingTable::new(&pre_split(&[NodeId(1)], 2, 1));
        let port = Arc::new(ScriptedPort { table, responses, steps: Mutex::default() });
        let batch = (&*WriteBatch::new().put("a", "").put(&[0xF0], "")).into();
        let transact = Transact { batch, primary: "a".into(), stamp: None };
        let result = block_on(
            Coordinator::new(port.clone(), 1, 1, Arc::default()).commit(
                &transact,
                None,
                BACKGROUND_TIMEOUT_NS,
            ),
            0,
        );
        let sent = Vec::from_iter(port.steps.lock().iter().map(|step| match step {
            TransactionStep::Prepare { id, time_to_live_ms, .. } => {
                Prepare { attempt: id.serial.1, ttl_ms: *time_to_live_ms }
            }
            TransactionStep::Commit { id, .. } => Commit { attempt: id.serial.1 },
            TransactionStep::Cleanup(_) | TransactionStep::Stage { .. } => panic!("{step:?}"),
        }));
        (result.unwrap(), sent)
    }

    /// The responses are: the first prepare has an unknown outcome; the second succeeds but its commit is aborted; the
    /// third succeeds and its commit has an unknown outcome. No step with an unknown outcome may be resent, and only
    /// the abort may lengthen the locks' time to live.
    #[test]
    fn step_in_doubt_is_never_resent_and_only_an_abort_extends_the_lock_ttl() {
        let doubt = Response::Unknown(UnknownReason::Disconnected);
        let (result, sent) = commit(vec![
            doubt.clone(),
            Response::Done,
            Response::Rejected(Rejection::Aborted),
            Response::Done,
            doubt.clone(),
        ]);
        assert_eq!(result, doubt.outcome());
        assert_eq!(
            sent,
            [
                Prepare { attempt: 1, ttl_ms: 1000 },
                Prepare { attempt: 2, ttl_ms: 1000 },
                Commit { attempt: 2 },
                Prepare { attempt: 3, ttl_ms: 2000 },
                Commit { attempt: 3 }
            ]
        );
    }

    /// Seed 0 of the simulator's combined runs found this. A transaction's parts in some 70 shards exceeded the log
    /// memory of their cores in every attempt, so it never committed.
    #[test]
    fn prepare_is_resent_to_a_busy_shard_a_limited_number_of_times() {
        let busy = Response::Rejected(Rejection::Busy(BusyReason::LogMemory));
        let after = |rejections| commit([vec![busy.clone(); rejections], vec![Response::Done; 2]].concat());
        assert_eq!(
            after(1),
            (
                Ok(Response::Done),
                vec![
                    Prepare { attempt: 1, ttl_ms: 1000 },
                    Prepare { attempt: 1, ttl_ms: 1000 },
                    Commit { attempt: 1 }
                ]
            )
        );
        assert_eq!(after(BUSY_TRIES as usize).0, busy.outcome());
    }

    #[test]
    fn commit_is_resent_to_a_busy_shard_a_limited_number_of_times() {
        let busy = Response::Rejected(Rejection::Busy(BusyReason::LogMemory));
        let after = |rejections| {
            commit([vec![Response::Done], vec![busy.clone(); rejections], vec![Response::Done]].concat())
        };
        assert_eq!(
            after(1),
            (
                Ok(Response::Done),
                vec![Prepare { attempt: 1, ttl_ms: 1000 }, Commit { attempt: 1 }, Commit { attempt: 1 }]
            )
        );
        assert_eq!(after(BUSY_TRIES as usize).0, busy.outcome());
    }
}
