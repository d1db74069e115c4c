//! `Cluster` owns the whole state of a run, and runs its event loop.
//!
//! It holds the nodes with their cores, disks and clocks, the network, the clients and the checkers. Each core is a
//! production `Worker`, and this module acts as its I/O driver:
//!
//! 1. An event puts an input into a core's inbox, and schedules a step a few microseconds later (`input`, `wake`).
//! 2. The step passes the inbox to `Worker::step`, along with the time on the node's own clock (`run_core`).
//! 3. The checkers inspect the core's replicas (`check_core` in `step_checks.rs`).
//! 4. The step's effects, such as disk calls, frames and responses, become new events with random latencies
//!    (`execute_effects`).
//!
//! The first violation is recorded by `record_violation`, and ends the run when control returns to `run_until`.

use crate::checker::Violation;
use crate::checker::ages::AgeChecker;
use crate::checker::protocol::ProtocolChecker;
use crate::checker::raft_safety::RaftSafetyChecker;
use crate::checker::ranges::RangeChecker;
use crate::checker::recovery::CrashRecoveryChecker;
use crate::checker::votes::VoteChecker;
use crate::fault::MultiStageFault;
use crate::fault::wipe::Wipes;
use crate::operator::elastic::{Elastic, JOINER};
use crate::operator::splits::Splits;
use crate::operator::upgrade::Upgrade;
use crate::plan::{FaultKind, RunPlan};
use crate::record::coverage::Coverage;
pub use crate::record::found::RareEvents;
use crate::record::trace::Trace;
use crate::run::FAULTS_MIN;
use crate::workload::client::{Call, ClientId, Clients};
use crate::workload::routed_requests::RoutedRequests;
use crate::workload::transactions::{TRANSACTION_CLIENTS, Transactions};
use crate::world::addresses::Addresses;
use crate::world::clock::{MS, Queue, US};
use crate::world::disk::{Crash, Disk};
pub use crate::world::event::Event;
use crate::world::network::{Delivery, NetEvent, Network};
use crate::world::node::{Core, Node};
use crate::world::store::StoreContext;
use floe_checker::random::Random;
use floe_core::op::{OpClass, Reply};
use floe_core::seam::{DisconnectReason, Input};
use floe_raft::{Index, Nanos};
use floe_shard::{CoreAddr, Descriptor, NodeId, RequestId, ShardId, pre_split};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// When pacing the load, this many faults that were drawn but did not strike count as one that struck.
const SKIPPED_FAULTS_PER_STRIKE: u64 = 10;

/// Whether clients begin operations on their own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Traffic {
    /// Each client begins a new operation after its previous one.
    Load,
    /// Clients begin no new operations.
    None,
}

/// A running cluster.
pub struct Cluster {
    /// The configuration of the run.
    pub plan: RunPlan,
    pub(crate) random: Random,
    pub(crate) queue: Queue<Event>,
    pub(crate) nodes: Vec<Node>,
    /// The network between the nodes.
    pub network: Network,
    /// The clients and their history.
    pub clients: Clients,
    /// The checker of Raft's safety properties, which also holds each shard's committed history.
    pub safety: RaftSafetyChecker,
    pub(crate) votes: VoteChecker,
    pub(crate) ages: AgeChecker,
    pub(crate) recovery: CrashRecoveryChecker,
    pub(crate) ranges: RangeChecker,
    pub(crate) protocol: ProtocolChecker,
    /// The trace of the run.
    pub trace: Trace,
    /// The current data shards, updated as splits and merges take effect.
    pub shards: Arc<Vec<Descriptor>>,
    /// The shards that the cluster was bootstrapped with.
    pub(crate) initial_shards: Arc<Vec<Descriptor>>,
    /// The faults that have struck so far.
    pub faults: Coverage,
    pub(crate) traffic: Traffic,
    pub(crate) faults_enabled: bool,
    /// The number of faults so far. It includes those that the plan suppressed, so that a minimized run paces its
    /// load as the original did.
    pub faults_total: u64,
    /// The number of faults drawn so far, including those that the plan suppressed.
    pub faults_drawn: u64,
    /// How many client ids have been given to the operator's requests, such as leadership transfers and membership
    /// changes.
    pub(crate) operators: ClientId,
    /// The node and shard of a new leader that will be struck as soon as its commit index exceeds this index.
    pub(crate) watched_new_leader: Option<(usize, ShardId, Index)>,
    /// The multi-stage fault that is in progress.
    pub(crate) multi_stage_fault: Option<MultiStageFault>,
    /// A fault that is waiting for a replica to become a candidate.
    pub(crate) fault_awaiting_candidate: Option<FaultKind>,
    /// No further fault waits for a candidate until this time, because otherwise no election would ever succeed.
    pub(crate) candidates_spared_until: Nanos,
    /// The nodes whose disks may have lost durable data. They are few enough for every shard to keep a quorum.
    pub(crate) damaged: BTreeSet<usize>,
    /// The voters whose removal or demotion was requested, and may still take effect.
    pub(crate) leaving_voters: BTreeSet<(ShardId, NodeId)>,
    pub(crate) addresses: Addresses,
    pub(crate) wipes: Wipes,
    pub(crate) elastic: Elastic,
    pub(crate) splits: Splits,
    pub(crate) merges: crate::operator::merges::Merges,
    pub(crate) disaster: crate::operator::disaster::Disaster,
    pub(crate) upgrade: Upgrade,
    pub(crate) transactions: Transactions,
    pub(crate) routed_requests: RoutedRequests,
    pub(crate) stores: StoreContext,
    violation: Option<Violation>,
    /// Whether the last call of each probe or operator client was executed.
    pub(crate) probes: BTreeMap<ClientId, bool>,
    /// Steps taken by all cores.
    pub steps: u64,
    /// Counts of rare events.
    pub rare_events: RareEvents,
}

/// The first id of burst clients, which arrive many at once and send a single operation each.
pub const FIRST_BURST_CLIENT: ClientId = 1 << 19;
/// The first id of probes, the clients that the simulator uses for its own checks.
pub const FIRST_PROBE_CLIENT: ClientId = 1 << 20;
/// The first id of the probes that ask for leadership transfers and membership changes.
pub const FIRST_OPERATOR_CLIENT: ClientId = 1 << 21;

impl Cluster {
    /// A cluster whose nodes all start at once, on empty disks.
    pub fn new(plan: RunPlan) -> Self {
        let mut random = Random::new(plan.seed ^ 0xF10E);
        let ids: Vec<NodeId> = (1..=plan.cores.len() as u64).map(NodeId).collect();
        let shards = Arc::new(pre_split(&ids, plan.shards, plan.replication));
        let nodes = ids.iter().zip(&plan.cores).map(|(&id, &cores)| {
            Node::new(id, cores, Disk::new(random.fork(), plan.disk.clone()), random.fork())
        });
        let nodes = nodes.collect();
        let mut network = Network::new(random.fork(), plan.network.clone());
        network.draw_distances(&ids, plan.distance_ns_max);
        let mut clients = Clients::new(random.fork(), plan.load.clone(), &shards);
        clients.shards_may_split = plan.splits;
        clients.durability.reached = plan.load.has_transactions.then(Default::default);
        clients.durability.has_merges = plan.merges;
        let transactions = Transactions::new(&plan, clients.key_names());
        let mut cluster = Self {
            random,
            queue: Queue::default(),
            nodes,
            network,
            clients,
            safety: RaftSafetyChecker::default(),
            votes: VoteChecker::default(),
            ages: AgeChecker::default(),
            recovery: CrashRecoveryChecker::default(),
            ranges: RangeChecker::default(),
            protocol: ProtocolChecker::default(),
            trace: Trace::new(plan.prints),
            initial_shards: shards.clone(),
            splits: Splits::default(),
            merges: Default::default(),
            disaster: Default::default(),
            upgrade: Upgrade::new(&plan),
            transactions,
            routed_requests: RoutedRequests::default(),
            shards,
            faults: Coverage::default(),
            traffic: Traffic::None,
            faults_enabled: false,
            faults_total: 0,
            faults_drawn: 0,
            operators: 0,
            watched_new_leader: None,
            multi_stage_fault: None,
            fault_awaiting_candidate: None,
            candidates_spared_until: 0,
            damaged: BTreeSet::new(),
            leaving_voters: BTreeSet::new(),
            addresses: Addresses::default(),
            wipes: Wipes::default(),
            elastic: Elastic::default(),
            stores: StoreContext::new(&plan),
            violation: None,
            probes: BTreeMap::new(),
            steps: 0,
            rare_events: RareEvents::default(),
            plan,
        };
        for node in 0..cluster.nodes.len() {
            cluster.start_node(node);
        }
        cluster
    }

    /// The ids of all shards, the meta shard first.
    pub(crate) fn shard_ids(&self) -> impl Iterator<Item = ShardId> + use<> {
        let shards = self.shards.clone();
        [ShardId::META].into_iter().chain((0..shards.len()).map(move |at| shards[at].shard))
    }

    /// Returns the true time.
    pub fn now(&self) -> Nanos {
        self.queue.now()
    }

    /// Starts the plan's clients.
    pub fn start_clients(&mut self) {
        self.traffic = Traffic::Load;
        self.start_transactions();
        if self.plan.splits {
            self.queue.after(100 * MS, Event::RequestSplits);
        }
        for client in 0..self.plan.load.clients {
            let after = self.random.below(10 * MS);
            self.queue.after(after, Event::Client(client));
        }
    }

    /// Handles events until `done` returns true, or until `within` has elapsed. Returns whether `done` returned
    /// true.
    ///
    /// # Errors
    /// Returns the first violation that a checker has found.
    pub fn run_until(
        &mut self,
        within: Nanos,
        mut done: impl FnMut(&mut Self) -> bool,
    ) -> Result<bool, Violation> {
        let end = self.now().saturating_add(within);
        loop {
            if let Some(violation) = self.violation.take() {
                return Err(violation);
            }
            if done(self) {
                return Ok(true);
            }
            if self.now() >= end {
                return Ok(false);
            }
            match self.queue.pop() {
                Some(event) => {
                    self.stores.advance_to(self.now());
                    self.handle(event);
                }
                None => return Ok(false),
            }
        }
    }

    /// Handles events for the given duration.
    ///
    /// # Errors
    /// Returns the first violation that a checker has found.
    pub fn run_for(&mut self, time: Nanos) -> Result<(), Violation> {
        self.run_until(time, |_| false).map(|_| ())
    }

    /// Records a violation. Only the first one is kept.
    pub(crate) fn record_violation(&mut self, violation: Violation) {
        let now = self.now();
        self.trace.note(now, &[0xBAD], || format!("VIOLATION {violation}"));
        self.violation.get_or_insert(violation);
    }

    fn handle(&mut self, event: Event) {
        let now = self.queue.now();
        match event {
            // A connection is established only if the handshake succeeds. `handshake` handles the failures.
            Event::Net(NetEvent::Connect(pair))
                if self.network.can_connect(&pair) && !self.handshake(pair) => {}
            Event::Net(event) => {
                self.network.handle(now, event);
                self.pump_network();
            }
            Event::Disk(node, ticket) => {
                let incarnation = self.nodes[node].incarnation;
                if let Some((core, op, result)) = self.nodes[node].disk.complete(ticket) {
                    self.input(node, incarnation, core, Input::Disk { op, result });
                }
            }
            Event::Background(node, incarnation) => self.run_background(node, incarnation),
            Event::StepCore(node, incarnation, core) => self.run_core(node, incarnation, core),
            Event::Timer(node, incarnation, core, at) => {
                if let Some(process) = self.nodes[node].process_of(incarnation) {
                    let waiting = &mut process.cores[usize::from(core)];
                    // Cancelling an event is slow, so ignore a timer that has since been set for another time.
                    if waiting.timer_at == at {
                        waiting.timer_at = Nanos::MAX;
                        self.wake(node, core);
                    }
                }
            }
            Event::Input(node, incarnation, core, input) => self.input(node, incarnation, core, *input),
            Event::Client(client) => self.begin_next_call(client),
            Event::RequestJoin => self.request_join(),
            Event::RemoveGuests => self.remove_guests(),
            Event::DiscoverPeers(node, incarnation, round) => self.discover_peers(node, incarnation, round),
            Event::MetaReply(client, reply) => self.on_reply(client, Some(*reply)),
            Event::Answer(client @ JOINER.., _) => self.on_reply(client, None),
            Event::Answer(client, answer) => self.on_copy_response(client, answer),
            Event::RoutedRequest(client) => self.route(client),
            Event::TransactionReply(number, result) => self.on_transaction_response(number, Some(result)),
            Event::Job(number) => self.run_job(number),
            Event::RequestSplits => self.request_splits(),
            Event::BurstCall(node, key) => self.send_burst_call(node, key),
            Event::SplitAgain(key) => self.split_again(key),
            Event::CrashDuringSplit => self.crash_during_split(),
            Event::ReadFromView(node, incarnation, client, read) => {
                self.read_from_view(node, incarnation, client, *read)
            }
            Event::AddInitialLearners => self.add_initial_learners(),
            Event::NextFault => self.next_fault(),
            Event::FailNewLeader(node) => self.fail_new_leader(node),
            Event::CrashAfterSnapshotInstall(node) => self.crash_after_snapshot_install(node),
            Event::RestartLeaseFollowers(leader, followers, duration_ns) => {
                self.restart_followers(leader, &followers, duration_ns)
            }
            Event::Mute(node, duration_ns) if self.faults_enabled => self.mute(node, duration_ns),
            Event::Mute(..) => {}
            Event::AdvanceMultiStageFault => self.advance_multi_stage_fault(),
            Event::InjectAtCandidate(node) => self.inject_at_candidate(Some(node)),
            Event::CandidateTimeout => self.inject_at_candidate(None),
            Event::Tune(seed) => self.tune_at_random(seed),
            Event::EndFault(fault) => self.end_fault(&fault),
            Event::OlderCopy(node, step) => self.advance_older_copy(node, step),
            Event::Restart(node, incarnation) => {
                if self.nodes[node].incarnation == incarnation && self.nodes[node].process.is_none() {
                    self.start_node(node);
                }
            }
            Event::WipeDirectory(node, down) => self.try_wipe(node, down),
            Event::Readmit(node) => self.advance_readmission(node),
            Event::Kill(node, incarnation) => {
                if self.nodes[node].process_of(incarnation).is_some() {
                    self.end_node(node, Crash::Process);
                }
            }
        }
    }

    /// Moves the network's scheduled events into the queue, and its deliveries into the cores' inboxes.
    pub(crate) fn pump_network(&mut self) {
        for (at, event) in std::mem::take(&mut self.network.scheduled) {
            self.queue.at(at, Event::Net(event));
        }
        for delivery in std::mem::take(&mut self.network.deliveries) {
            let (to, input) = match delivery {
                Delivery::Up { to, peer, cores } => {
                    (to, Input::PeerUp { peer, cores, version: self.version_between(to, peer) })
                }
                Delivery::Down { to, peer } => (to, Input::PeerDown { peer }),
                Delivery::Frame { to, from, body: (kind, body) } => (to, Input::of_frame(from, kind, body)),
            };
            let node = index(to.node);
            let incarnation = self.nodes[node].incarnation;
            self.input(node, incarnation, to.core, input);
        }
    }

    // ---- cores

    /// Delivers an input to a core, if that incarnation of its node is still running.
    pub fn input(&mut self, node: usize, incarnation: u64, core: u16, input: Input) {
        let Some(process) = self.nodes[node].process_of(incarnation) else { return };
        let Some(state) = process.cores.get_mut(usize::from(core)) else { return };
        state.inbox.push(input);
        self.wake(node, core);
    }

    /// Schedules a step of a core, unless one is scheduled already.
    pub(crate) fn wake(&mut self, node: usize, core: u16) {
        let now = self.queue.now();
        let Node { incarnation, paused_until, ref mut process, .. } = self.nodes[node];
        let Some(process) = process else { return };
        let state = &mut process.cores[usize::from(core)];
        if !std::mem::replace(&mut state.is_scheduled, true) {
            let soon = now + self.random.skewed(5 * US);
            self.queue
                .at(soon.max(state.free_at).max(paused_until), Event::StepCore(node, incarnation, core));
        }
    }

    /// Runs one step of a core, checks its replicas, executes its effects, and schedules its next step or timer.
    fn run_core(&mut self, node: usize, incarnation: u64, core: u16) {
        let now = self.queue.now();
        let Node { id, paused_until, clock, ref mut process, incarnation: current, .. } = self.nodes[node];
        if current != incarnation {
            return;
        }
        let Some(process) = process else { return };
        if paused_until > now {
            return self.queue.at(paused_until, Event::StepCore(node, incarnation, core));
        }

        let state = &mut process.cores[usize::from(core)];
        state.is_scheduled = false;
        // A starting core gets one input per step, so that the checkers see the state that it has recovered before
        // a new leader changes it.
        let inputs_max = if state.worker.multi().is_some() { state.inbox.len() } else { 1 };
        let deferred_inputs = state.inbox.split_off(inputs_max.min(state.inbox.len()));
        let local = clock.local(now);
        let me = CoreAddr { node: id, core };
        for input in &state.inbox {
            self.trace.record_input(now, me, input);
        }

        // Model the CPU time of the step: 2 µs, plus 1 µs per input.
        state.free_at = now + US * (2 + state.inbox.len() as u64);
        let Core { worker, inbox, effects, .. } = state;
        let has_received_support = inbox.iter().any(|input| matches!(input, Input::Support { .. }));
        worker.step(local, inbox, effects);
        let has_more = !deferred_inputs.is_empty();
        inbox.extend(deferred_inputs);
        self.steps += 1;

        self.check_core(node, core, has_received_support);
        self.execute_effects(node, core);

        // The effects may have ended the process.
        let Some(process) = self.nodes[node].process_of(incarnation) else { return };
        let state = &mut process.cores[usize::from(core)];
        if has_more || state.worker.has_work() {
            return self.wake(node, core);
        }

        let due = clock.true_time(state.worker.deadline());
        if due != Nanos::MAX && due != state.timer_at {
            state.timer_at = due;
            let late = if due > now { self.random.skewed(20 * US) } else { 2 * US };
            self.queue.at(due.max(now) + late, Event::Timer(node, incarnation, core, due));
        }
    }

    /// Executes the effects of a core's last step.
    pub(crate) fn execute_effects(&mut self, node: usize, core: u16) {
        let now = self.queue.now();
        let Node { id, incarnation, ref mut process, ref mut disk, ref mut writes, .. } = self.nodes[node];
        let Some(process) = process else { return };
        let state = &mut process.cores[usize::from(core)];
        let mut effects = std::mem::take(&mut state.effects);
        let me = CoreAddr { node: id, core };

        for (op, call) in effects.disk.drain(..) {
            let number = crate::world::disk::op_number(op);
            self.trace.record_on_core(now, me, &[3, number], || format!("-> {op:?} {call:?}"));
            let delay = if self.faults_enabled { self.splits.delay_ns(now, node, &call) } else { 0 };
            let delay = delay + writes.wait_ns(now, &call, self.plan.write_every_ns);
            let (ticket, latency) = disk.issue(core, op, call);
            self.queue.after(delay + latency, Event::Disk(node, ticket));
        }

        for (to, message) in effects.to_cores.drain(..) {
            self.trace.record_on_core(now, me, &[4, u64::from(to)], || format!("-> core {to} {message:?}"));
            let input = Box::new(Input::Core { from: core, message });
            // Messages between cores are always delivered, and in order, because their delays are equal and the
            // queue is FIFO for equal times.
            self.queue.after(5 * US, Event::Input(node, incarnation, to, input));
        }

        for (frames, is_urgent) in [(&mut effects.urgent_sends, true), (&mut effects.sends, false)] {
            for (to, frame) in frames.drain(..) {
                self.trace.record_on_core(
                    now,
                    me,
                    &[5, to.node.0, u64::from(to.core), frame.len() as u64],
                    || format!("-> {to} frame of {} bytes", frame.len()),
                );
                self.network.send(now, me, to, &frame, is_urgent);
            }
        }

        for (peer, reason) in effects.disconnects.drain(..) {
            // The simulated network never corrupts a frame, so a bad one is a bug in its sender or receiver.
            if let DisconnectReason::BadFrame(error) = reason {
                self.violation.get_or_insert(Violation::new(
                    "protocol",
                    format!("{me} rejects a frame of {peer}: {error}"),
                ));
            }
            self.network.disconnect(now, me, peer);
        }

        let misrouted =
            effects.misrouted.drain(..).map(|(id, misrouted)| (id, Reply::Refused(misrouted.refusal)));
        let mut answers: Vec<_> = effects.answers.drain(..).chain(misrouted).collect();
        answers.sort_by_key(|(id, _)| state.clients.get(id).map(|(_, class)| *class));
        let events: Vec<_> = effects.events.drain(..).collect();
        let tasks = std::mem::take(&mut effects.tasks);
        state.effects = effects;

        self.observe_transactions(node, tasks);
        self.pump_network();
        for (id, answer) in answers {
            self.on_answer(node, core, id, answer);
        }
        for event in events {
            self.on_event(node, core, event);
        }
    }

    fn on_answer(&mut self, node: usize, core: u16, id: RequestId, answer: Reply) {
        let now = self.queue.now();
        let me = CoreAddr { node: self.nodes[node].id, core };
        self.trace.record_on_core(now, me, &[6, id.0], || format!("-> answer {} {answer:?}", id.0));
        let Some(process) = &mut self.nodes[node].process else { return };
        match process.cores[usize::from(core)].clients.remove(&id) {
            Some((client, class)) => {
                let event = match class {
                    OpClass::Shard => Event::Answer(client, Some(answer)),
                    OpClass::Coordination => Event::TransactionReply(client, answer),
                    OpClass::Meta if TRANSACTION_CLIENTS.contains(&client) => {
                        Event::TransactionReply(client, answer)
                    }
                    OpClass::Meta => Event::MetaReply(client, answer.into_meta().into()),
                };
                let after = self.random.skewed(10 * US);
                self.queue.after(after, event);
            }
            None => self.record_violation(Violation::new(
                "one answer",
                format!("{me} answered request {} twice, or it was never sent: {answer:?}", id.0),
            )),
        }
    }

    // ---- clients

    /// Whether the clients should wait for more faults.
    ///
    /// The load is spread over the minimum number of faults, so that each fault meets some of it. Faults that were
    /// drawn but did not strike count a little too, because some kinds need load in order to strike.
    fn is_ahead_of_faults(&self) -> bool {
        let faults = self.faults_total.max(self.faults_drawn / SKIPPED_FAULTS_PER_STRIKE);
        let operations_allowed = self.plan.load.operations * (faults + 1) / FAULTS_MIN;
        self.faults_enabled && !self.plan.faults.is_empty() && self.clients.counts.begun >= operations_allowed
    }

    fn begin_next_call(&mut self, client: ClientId) {
        if self.traffic == Traffic::None || self.disaster.has_begun || self.clients.is_waiting(client) {
            return;
        }
        if self.is_ahead_of_faults() {
            return self.queue.after(5 * MS, Event::Client(client));
        }
        let up: Vec<usize> =
            (0..self.nodes.len()).filter(|node| self.nodes[*node].process.is_some()).collect();
        if up.is_empty() {
            return self.queue.after(10 * MS, Event::Client(client));
        }
        let node = *self.random.pick(&up);
        let call = self.clients.begin(self.queue.now(), client);
        self.send_call(client, node, call);
    }

    /// Returns whether a probe's last completed call was executed, or `None` if it has no result yet.
    pub fn outcome(&self, client: ClientId) -> Option<bool> {
        self.probes.get(&client).copied()
    }

    /// Sends a call that a client has begun to a node.
    pub fn submit(&mut self, client: ClientId, node: usize, call: Call) {
        self.send_call(client, node, call);
    }

    /// Returns the node with this index.
    pub fn node(&self, node: usize) -> &Node {
        &self.nodes[node]
    }

    /// Sets the number of cores that a node will have after its next start.
    pub fn set_cores(&mut self, node: usize, cores: u16) {
        self.nodes[node].cores_next = cores;
    }

    /// Completes a client's operation, checks the response, and schedules the client's next operation.
    pub(crate) fn complete_client_call(&mut self, client: ClientId, answer: Option<Reply>) {
        let now = self.queue.now();
        match self.clients.end(now, client, answer, &self.safety) {
            // These clients were checked before the disaster began, and their checkers cannot follow a recovery.
            Err(_) if self.disaster.has_begun => {}
            Err(violation) => self.record_violation(violation),
            Ok(done) if client < FIRST_BURST_CLIENT => {
                // A client whose operation was not executed backs off a little.
                let back_off = if done { 0 } else { self.random.below(4 * self.plan.load.think_ns) };
                let after = self.clients.think() + back_off;
                self.queue.after(after, Event::Client(client));
            }
            Ok(_) if client < FIRST_PROBE_CLIENT => {}
            Ok(done) => {
                self.probes.insert(client, done);
            }
        }
    }
}

/// Converts a node id into an index into `Cluster::nodes`.
pub(crate) fn index(node: NodeId) -> usize {
    node.0 as usize - 1
}
