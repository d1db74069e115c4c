//! Connects the transactions' futures to the simulator.
//!
//! A future cannot borrow the `Cluster`, so `SimPort` turns each request or sleep into a `Job`, and leaves it in
//! the shared `TransactionHarness`. The cluster moves these jobs into its event queue. When a job has a result, it
//! completes a `Slot`, which wakes the future.
//!
//! While faults are on, requests and responses may be delayed, even beyond the time to live of a prepared part. A
//! client's connection may break at any point of a commit.

use super::staging::{OneRoundCommits, RequestFate};
use super::{Checkers, ClientPort, ClientState};
use crate::checker::gaps::GapCauses;
use crate::cluster::Cluster;
use crate::plan::RunPlan;
use crate::workload::Traffic;
use crate::workload::calls::send_copy;
use crate::workload::client::Call;
use crate::world::clock::{MS, SEC, US};
use crate::world::machine::Machine;
use bytes::Bytes;
use floe_checker::random::Random;
use floe_core::op::{Op, OpClass, Response};
use floe_core::routing::port::{DatedRow, Port};
use floe_core::routing::routing_table::{Position, RoutingTable};
use floe_core::routing::slot::{Slot, Wait};
use floe_core::routing::task::spawn;
use floe_core::views::read_cell::ReadCells;
use floe_core::views::unlocked_reads;
use floe_raft::Nanos;
use floe_shard::transaction::{RecoveryKind, STEP_VERSION, TransactionRecovery, TransactionStep};
use floe_shard::{CommandHead, LeaderRequest, Rejection, Route, StateView, UnknownReason, ViewId};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard};

pub(super) type Job = Box<dyn FnOnce(&mut Cluster) + Send>;

/// A `Commit` that is held back for this long is barred, because its parts are overdue and have asked for its
/// status.
const COMMIT_DELAY_NS: Nanos = 1_400 * MS;
const DISCONNECTED: Response = Response::Unknown(UnknownReason::Disconnected);

/// The state that the futures share with the cluster.
#[derive(Clone)]
pub(super) struct TransactionHarness {
    shared: Arc<Mutex<HarnessState>>,
    checkers: Arc<Mutex<Checkers>>,
}

pub(super) struct HarnessState {
    pub(super) now: Nanos,
    /// The incarnation and the local time of each node that is running.
    node_times: Vec<Option<(u64, Nanos)>>,
    pub(super) faults_enabled: bool,
    pub(super) one_round_commits: OneRoundCommits,
    pub(super) random: Random,
    /// The jobs that are not in the event queue yet, each with its delay.
    pub(super) jobs: Vec<(Nanos, Job)>,
    pub(super) expired_rows: u64,
}

impl TransactionHarness {
    pub(super) fn new(plan: &RunPlan, foreign_keys: Vec<Bytes>) -> Self {
        let seed = plan.seed;
        let mut random = Random::new(seed ^ 0x7A45);
        let keys = *random.pick(&[8, 24, 64]);
        let shared = HarnessState {
            now: 0,
            node_times: Vec::new(),
            faults_enabled: false,
            one_round_commits: OneRoundCommits::default(),
            random,
            jobs: Vec::new(),
            expired_rows: 0,
        };
        let checkers = Checkers {
            keys,
            foreign_keys,
            long_percent: if seed.is_multiple_of(5) { 5 } else { 0 },
            staging_percent: 50,
            rare_percent: if plan.machine == Machine::RealStore { 12 } else { 0 },
            snapshot_calls_percent: if plan.load.has_snapshot_calls { 25 } else { 0 },
            gap_causes: GapCauses::new(plan.tuning(plan.shard.clone()).watch),
            ..Checkers::default()
        };
        Self { shared: Arc::new(Mutex::new(shared)), checkers: Arc::new(Mutex::new(checkers)) }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, HarnessState> {
        self.shared.lock().expect("the lock is not poisoned")
    }

    pub(super) fn checkers(&self) -> MutexGuard<'_, Checkers> {
        self.checkers.lock().expect("the lock is not poisoned")
    }

    pub(super) fn set_time(&self, cluster: &Cluster) {
        let shared = &mut *self.lock();
        let now = cluster.now();
        shared.now = now;
        self.checkers().committed.now = now;
        shared.faults_enabled = cluster.world.faults_enabled;
        shared.node_times.clear();
        let nodes = cluster.world.nodes.iter();
        shared.node_times.extend(
            nodes.map(|node| node.process.as_ref().map(|_| (node.incarnation, node.clock.local(now)))),
        );
    }

    pub(super) fn after(&self, ns: Nanos, job: impl FnOnce(&mut Cluster) + Send + 'static) {
        self.lock().jobs.push((ns, Box::new(job)));
    }

    /// Schedules a job after a random network delay.
    fn after_network_delay(
        &self,
        stalls: bool,
        lag_ns: Nanos,
        job: impl FnOnce(&mut Cluster) + Send + 'static,
    ) {
        let ns = {
            let HarnessState { random, faults_enabled, .. } = &mut *self.lock();
            let delay_max_ns = match random.below(1000) {
                _ if *faults_enabled && stalls => 3 * SEC,
                0 if *faults_enabled => 2 * SEC,
                1..100 if *faults_enabled => 30 * MS,
                _ => 50 * US,
            };
            random.below(delay_max_ns)
        };
        self.after(ns + lag_ns, job);
    }
}

/// The port of a coordinator, or of one operation of a client.
pub(super) struct SimPort {
    pub(super) harness: TransactionHarness,
    cells: Arc<ReadCells>,
    node: usize,
    /// Set for a coordinator, which lives only as long as this incarnation of its node. A client can switch to
    /// another node.
    incarnation: Option<u64>,
    /// The incarnation whose views `cells` has.
    cells_incarnation: u64,
    /// The maximum extra delay of each request and each response.
    lag_ns: Nanos,
    state: ClientState,
}

/// The nodes that a client may reach.
fn serving_nodes(cluster: &mut Cluster) -> Vec<usize> {
    let serves = |node: &usize| {
        cluster.transactions.coordinator(&cluster.world, *node).is_some()
            && !cluster.world.disaster_phase.returned.contains(node)
            && !cluster.world.is_rejected(cluster.world.nodes[*node].id)
    };
    Vec::from_iter((0..cluster.world.nodes.len()).filter(serves))
}

fn any_node(cluster: &mut Cluster) -> Option<usize> {
    let nodes = serving_nodes(cluster);
    (!nodes.is_empty()).then(|| *cluster.world.random.pick(&nodes))
}

/// Decides whether to hold back a `Commit` in the disaster phase. If so, its shard receives a late `CheckStatus`
/// for the coordinator's previous attempt just before the `Commit` arrives.
fn maybe_delay_commit(
    cluster: &mut Cluster,
    harness: &TransactionHarness,
    node: usize,
    request: &Op,
) -> bool {
    if cluster.world.disaster_phase.has_begun
        && cluster.workload.traffic == Traffic::Load
        && let Some(command) = request.command()
        && CommandHead::version_of(command) >= STEP_VERSION
        && let Some((_, payload)) = CommandHead::split(command)
        && let Some(TransactionStep::Commit { mut id, primary, others, .. }) =
            TransactionStep::decode(payload)
        && let Some(sender) = cluster.transactions.coordinator(&cluster.world, node)
        && !others.is_empty()
        && cluster.world.random.percent(3)
    {
        id.serial.1 -= 1;
        // Only the recovery of a record uses the route.
        let route = Route { shard: request.shard(), range_epoch: 0 };
        let late = TransactionRecovery {
            id,
            route,
            key: primary,
            spans: Vec::new(),
            kind: RecoveryKind::Part,
            timeout_ns: SEC,
        };
        harness.after(COMMIT_DELAY_NS - 50 * MS, move |_| sender.resolver.recover(vec![late]));
        return true;
    }
    false
}

/// Serves a transaction's read from a view, as a gateway does for a remote client. Such a client sends it to the node
/// that it believes to be the leader, so half of the reads go to any node whose view serves them, instead of to `node`.
/// The cores may be paused, because a gateway's thread can resume before they do.
///
/// A view that serves must have one of the leases that the lease checker has examined. The opacity checker would
/// notice a read without one only if a new leader had already overwritten its row.
fn serve_in_gateway(
    cluster: &mut Cluster,
    harness: &TransactionHarness,
    node: usize,
    request: &Op,
) -> Option<Response> {
    request.as_unlocked_read()?;
    let nodes = if cluster.world.random.percent(50) { serving_nodes(cluster) } else { vec![node] };
    let serve_on = |node: usize| {
        let node = &cluster.world.nodes[node];
        let cells = &node.process.as_ref()?.cells;
        let now = node.clock.local(cluster.now());
        let (response, _) = unlocked_reads::serve(cells, request, || now)?;
        if cells.leased_term(request.shard(), now).is_none() {
            harness.checkers().fail("lease", format!("{} serves {request:?} without one", node.id));
        }
        Some(response)
    };
    let mut responses = Vec::from_iter(nodes.into_iter().filter_map(serve_on));
    (!responses.is_empty()).then(|| responses.swap_remove(cluster.world.random.index(responses.len())))
}

fn node_unavailable() -> Rejection {
    Rejection::Unavailable { reason: "nobody is there".into() }
}

impl SimPort {
    pub(super) fn of_coordinator(harness: &TransactionHarness, cluster: &Cluster, node: usize) -> Self {
        let cells = cluster.world.nodes[node].process.as_ref().expect("the node is running").cells.clone();
        let state = ClientState::default();
        let cells_incarnation = cluster.world.nodes[node].incarnation;
        let incarnation = Some(cells_incarnation);
        Self { harness: harness.clone(), cells, node, incarnation, cells_incarnation, lag_ns: 0, state }
    }

    fn lag(&self) -> Nanos {
        let random = &mut self.harness.lock().random;
        if self.lag_ns > 0 && random.below(2) == 0 { random.below(self.lag_ns) } else { 0 }
    }

    pub(super) fn of_client(harness: &TransactionHarness, cluster: &mut Cluster) -> Option<Self> {
        let node = any_node(cluster)?;
        Some(Self { incarnation: None, ..Self::of_coordinator(harness, cluster, node) })
    }

    /// Sends a request over the simulated network. `arrive` is called with the node that it reaches, if any, and
    /// with the time left until its deadline.
    fn transmit(
        &self,
        deadline: Nanos,
        stalls: bool,
        fate: RequestFate,
        arrive: impl FnOnce(&mut Cluster, Option<usize>, Nanos, Arc<Slot>) + Send + 'static,
    ) -> Wait {
        let slot = Slot::new();
        let node = self.node;
        let incarnation = self.incarnation;
        let wait = Wait { slot: slot.clone(), deadline };
        let late_ns = if let RequestFate::Late(ns) = fate { ns } else { 0 };
        self.harness.after_network_delay(stalls, self.lag() + late_ns, move |cluster| {
            let node = match incarnation {
                Some(incarnation) => cluster.world.nodes[node].process_of(incarnation).map(|_| node),
                None if cluster.transactions.coordinator(&cluster.world, node).is_some()
                    && cluster.world.random.percent(70) =>
                {
                    Some(node)
                }
                None => any_node(cluster),
            };
            arrive(cluster, node, deadline.saturating_sub(cluster.now()), slot);
        });
        wait
    }
}

impl ClientPort for SimPort {
    fn checkers(&self) -> MutexGuard<'_, Checkers> {
        self.harness.checkers()
    }

    fn state(&self) -> &ClientState {
        &self.state
    }

    fn node(&self) -> usize {
        self.node
    }

    fn sibling(&self, lag_ns: Nanos) -> Arc<dyn ClientPort> {
        let harness = self.harness.clone();
        let cells = self.cells.clone();
        Arc::new(Self { harness, cells, incarnation: None, lag_ns, state: ClientState::default(), ..*self })
    }

    fn suggest_split(&self, key: Bytes) {
        self.harness.after(0, move |cluster| {
            if cluster.world.faults_enabled && cluster.world.plan.splits {
                cluster.world.request_splits_at(vec![key.to_vec()]);
            }
        });
    }
}

impl Port for SimPort {
    fn now(&self) -> Nanos {
        self.harness.lock().now
    }

    /// Returns a wall clock that is skewed differently on each node.
    fn wall_clock(&self) -> u64 {
        self.now() + self.node as u64 * 100 * MS
    }

    fn random(&self) -> u64 {
        self.harness.lock().random.next_u64()
    }

    fn sleep(&self, ns: Nanos) -> Wait {
        let slot = Slot::new();
        let deadline = self.now() + ns;
        let wait = Wait { slot: slot.clone(), deadline };
        self.harness.after(ns, move |_| slot.answer(Response::Done));
        wait
    }

    fn routing_table(&self) -> &RoutingTable {
        &self.cells.routing_table
    }

    fn look_up(&self, _: Position, _: usize, _: Nanos) -> Wait {
        self.sleep(0)
    }

    fn get_from_view(&self, key: &[u8]) -> Option<DatedRow> {
        if self.state.is_dead.load(Relaxed) {
            return None;
        }
        let node_time = self.harness.lock().node_times[self.node];
        let (_, local) = node_time.filter(|(incarnation, _)| *incarnation == self.cells_incarnation)?;
        let found = self.cells.get_dated(key, || local)?;
        // A real client shares its node's clock. Here that one drifts against the port's, by less than 2 %.
        let age_ns = local.saturating_sub(found.unchanged_since) / 50 * 49;
        Some(DatedRow { unchanged_since: self.now().saturating_sub(age_ns), ..found })
    }

    fn hold_view(&self, snapshot: u128, state: StateView) -> Option<ViewId> {
        let (_, local) = self.harness.lock().node_times[self.node]?;
        self.cells.views.hold_alone(local, snapshot, state)
    }

    fn send(&self, mut request: Op, deadline: Nanos) -> Wait {
        if self.state.is_dead.load(Relaxed) {
            return self.sleep(0);
        }
        // Some reads insist on a lock, so that the path with locks is tested as often.
        if request.as_unlocked_read().is_some()
            && self.harness.lock().random.percent(30)
            && let Op::Leader(_, request) = &mut request
            && let LeaderRequest::ReadMany(reads) = Arc::make_mut(request)
        {
            reads.accepts_unlocked = false;
        }
        if self.incarnation.is_none() {
            self.state.on_sent(&request);
        }
        let fate =
            self.harness.lock().observe_one_round_commit(&request, &mut self.harness.checkers().committed);
        if request.class() == OpClass::Coordination && request.command().is_none() {
            return self.coordinate(request, deadline, fate);
        }
        // A write carries the time that it had left when it was sent, so it still takes effect if it arrives late.
        let timeout_ns = deadline.saturating_sub(self.now());
        let stalls = request.command().is_some() && self.harness.lock().random.percent(1);
        let harness = self.harness.clone();
        self.transmit(deadline, stalls, fate, move |cluster, node, _, mut slot| {
            let Some(node) = node else { return slot.answer(Response::Rejected(node_unavailable())) };
            if let RequestFate::Unanswered(ns) | RequestFate::Lost(ns) = fate {
                let slot = std::mem::replace(&mut slot, Slot::new());
                harness.after(ns, move |_| slot.answer(DISCONNECTED));
            }
            if let RequestFate::Lost(_) = fate {
                return;
            }
            let number = cluster.transactions.next_number();
            cluster.transactions.awaited.insert(number, slot);
            let is_held = !stalls && maybe_delay_commit(cluster, &harness, node, &request);
            let send = move |cluster: &mut Cluster| {
                send_copy(&mut cluster.world, number, node, Call { request, timeout_ns })
            };
            if is_held { harness.after(COMMIT_DELAY_NS, send) } else { send(cluster) }
        })
    }
}

impl SimPort {
    /// Sends a coordination request. A client's goes to its node's coordinator, and a coordinator's goes to a core.
    fn coordinate(&self, request: Op, deadline: Nanos, fate: RequestFate) -> Wait {
        let harness = self.harness.clone();
        let is_client = self.incarnation.is_none();
        let lag_ns = self.lag();
        self.transmit(deadline, false, fate, move |cluster, node, timeout_ns, mut slot: Arc<Slot>| {
            let Some(node) = node else { return slot.answer(Response::Rejected(node_unavailable())) };
            if let RequestFate::AnsweredLate(ns) = fate {
                let harness = harness.clone();
                slot = Slot::calling(Box::new(move |response| {
                    harness.after(ns, move |_| slot.answer(response))
                }));
            }
            if let Some(response) = serve_in_gateway(cluster, &harness, node, &request) {
                return harness.after_network_delay(false, lag_ns, move |_| slot.answer(response));
            }
            let coordinator =
                if is_client { cluster.transactions.coordinator(&cluster.world, node) } else { None };
            let Some(coordinator) = coordinator else {
                let number = cluster.transactions.next_number();
                cluster.transactions.awaited.insert(number, slot);
                return cluster.world.send_to_core(number, node, Call { request, timeout_ns });
            };
            // Sometimes break the client's connection, while the coordinator continues with the commit.
            if matches!(request, Op::Transact(..))
                && cluster.world.faults_enabled
                && cluster.world.random.percent(8)
            {
                let slot = slot.clone();
                harness.after(cluster.world.random.skewed(MS), move |_| slot.answer(DISCONNECTED));
            }
            let incarnation = cluster.world.nodes[node].incarnation;
            spawn(async move {
                let result = coordinator.serve(request, deadline).await;
                harness.after_network_delay(false, lag_ns, move |cluster| {
                    slot.answer(
                        cluster.world.nodes[node]
                            .process_of(incarnation)
                            .map_or(DISCONNECTED, |_| result.into()),
                    )
                });
            });
        })
    }
}
