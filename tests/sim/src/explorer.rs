//! The explorer runs transactions, splits, merges, snapshots, watches and expiry in thousands of small scenarios.
//!
//! Some bugs of these protocols need four rare events in order, and the cluster simulator commits too few transactions
//! per second to get there. The explorer runs the same product code on both sides: clients, coordinators, resolvers and
//! merge tasks, and each shard's leader with its locks and parked polls. It leaves out what lies between and below
//! them, namely the WAL, the network, followers and the placement driver.
//!
//! A scenario has a few shards, keys and clients, and two nodes. It runs in two phases:
//!
//! 1. The calls run while the scheduler injects faults. The invariants are checked after every turn of a leader. All
//!    calls must end, and all locks and frozen shards must disappear without any help.
//! 2. Without faults, a transaction must read the committed state and commit, and all watches must catch up.
//!
//! | module | purpose |
//! |---|---|
//! | `scenario` | what a seed decides before the run |
//! | `scheduler` | orders all events, and draws the faults |
//! | `calls` | the clients' operations |
//! | `node`, `port` | a node's coordinator and routing table, and how futures reach the scheduler |
//! | `requests` | carries requests and responses, and retries like a core's router |
//! | `leader`, `log` | one shard, and what survives a change of its leader |
//! | `operator` | splits, merges, and repetitions of background tasks |
//! | `write_observer` | tells the checkers when each write takes effect |

mod calls;
mod leader;
mod log;
mod node;
mod operator;
mod port;
mod requests;
mod scenario;
mod scheduler;
#[cfg(test)]
mod tests;
mod write_observer;

pub use scenario::{NUMBER_LIMIT, Scenario};

use self::leader::{Input, Leader, TurnOutput};
use self::node::Node;
use self::operator::{BoundaryChange, Operator, Task};
use self::port::{PortEvent, SharedState};
use self::requests::{Message, Requests};
use self::scenario::Features;
use self::scheduler::{Lane, ScenarioFault, Scheduler, Target};
use self::write_observer::WriteObserver;
use crate::checker::Violation;
use crate::checker::protocol::ProtocolChecker;
use crate::world::clock::SEC;
use crate::world::environment::Environment;
use crate::world::machine::{MachineFiles, ModelStore};
use floe_core::op::Response;
use floe_core::routing::slot::Slot;
use floe_core::worker::MachineFactory;
use floe_raft::Nanos;
use floe_shard::{Descriptor, NodeId, ShardId, SplitEvent, pre_split};
use std::collections::BTreeMap;
use std::sync::Arc;

const NODES: usize = 2;
/// How long a phase may last after its last fault. An optimistic lock whose release was lost stays for 30 s.
const PHASE_TIMEOUT_NS: Nanos = 90 * SEC;

/// The result of a scenario.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// The hash of all events.
    pub hash: u64,
    /// What the scenario has exercised.
    pub counts: Counts,
    /// The first violation.
    pub violation: Option<Violation>,
}

/// How often some things have happened, by name.
pub type Counts = BTreeMap<&'static str, u64>;

enum Event {
    /// The client with this number starts.
    StartClient(u64),
    /// A future's timer fires.
    Wake(Arc<Slot>, Response),
    Message(Message),
    /// A leader's write or job has completed, or the operator has an order for it. The number is the leader's
    /// incarnation.
    Input(ShardId, u64, Input),
    /// A leader takes a turn.
    Turn(ShardId),
    /// A leader's timer fires.
    Tick(ShardId),
    /// A node learns a shard's new range.
    LearnRange(usize, Descriptor),
    Task(usize, Task),
    /// The operator orders a split or a merge, with this many attempts left.
    BoundaryChange(BoundaryChange, u32),
    Fault(ScenarioFault),
    /// Only advances the time, to the end of a fault.
    AdvanceClock,
}

struct Explorer {
    features: Features,
    scheduler: Scheduler,
    shared: Arc<SharedState>,
    nodes: [Node; NODES],
    leaders: BTreeMap<ShardId, Leader>,
    requests: Requests,
    operator: Operator,
    invariants: ProtocolChecker,
    write_observer: WriteObserver,
    files: MachineFiles,
    machines: MachineFactory,
    /// The number of clients that have not ended.
    running_clients: u64,
}

/// Runs a scenario.
pub fn explore(scenario: &Scenario) -> Report {
    crate::run::plant(scenario.bug);
    Environment::install(scenario.seed, Features::draw(scenario.seed).has_small_limits);
    let mut explorer = Explorer::new(scenario);
    let violation = explorer.run(scenario).err();
    let mut counts = explorer.scheduler.counts.clone();
    counts.insert("commits", explorer.shared.checkers().committed.moment() as u64);
    counts.insert("snapshots", explorer.shared.checkers().snapshots);
    counts.insert("watch events", explorer.shared.checkers().events);
    counts.extend(explorer.shared.checkers().snapshot_calls.named());
    let hash = explorer.scheduler.hash();
    explorer.drop_futures();
    Report { hash, counts, violation }
}

impl Explorer {
    fn new(scenario: &Scenario) -> Self {
        let features = Features::draw(scenario.seed);
        let shards = pre_split(&[NodeId(1)], features.shards, 1);
        let shared = SharedState::new(&features);
        let files = MachineFiles::default();
        let mut explorer = Self {
            scheduler: Scheduler::new(scenario, &features),
            nodes: std::array::from_fn(|index| Node::new(index, &features, &shards, &shared)),
            leaders: BTreeMap::new(),
            requests: Requests::default(),
            operator: Operator::new(&shards),
            invariants: ProtocolChecker::default(),
            write_observer: WriteObserver::default(),
            machines: ModelStore::factory(&files, u64::MAX),
            running_clients: 0,
            features,
            shared,
            files,
        };
        explorer.scheduler.print(|| explorer.features.to_string());
        for descriptor in shards {
            let shard = descriptor.shard;
            let machine = (explorer.machines)(shard);
            explorer.add_leader(shard, shard.0 as usize % NODES).bootstrap(descriptor, machine);
            explorer.request_turn(shard);
        }
        explorer
    }

    fn run(&mut self, scenario: &Scenario) -> Result<(), Violation> {
        for number in (0..self.features.clients).filter(|number| scenario.includes(*number)) {
            self.running_clients += 1;
            self.scheduler.schedule_at(self.features.client_start_time(number), Event::StartClient(number));
        }
        self.run_until_quiet()?;
        self.scheduler.stop_faults();
        self.begin_final_calls();
        self.run_until_quiet()
    }

    fn run_until_quiet(&mut self) -> Result<(), Violation> {
        let began_at = self.scheduler.now();
        loop {
            self.drain_port_events();
            if let Some(violation) = self.shared.checkers().committed.violation.take() {
                return Err(violation);
            }
            let Some(unfinished) = self.unfinished_work() else { return Ok(()) };
            let has_timed_out =
                self.scheduler.now() > began_at.max(self.scheduler.faults_end_at()) + PHASE_TIMEOUT_NS;
            let event = match self.scheduler.pop() {
                Some(event) if !has_timed_out => event,
                _ => return Err(Violation::new(unfinished, self.invariants.to_string())),
            };
            self.shared.set_time(self.scheduler.now());
            self.handle(event)?;
        }
    }

    /// Returns the property that would be violated if the scenario stayed in this state forever.
    fn unfinished_work(&self) -> Option<&'static str> {
        if self.running_clients > 0 || self.requests.has_pending() {
            Some("one response")
        } else if self.invariants.has_locks() {
            Some("locks are released")
        } else if self.invariants.has_frozen_shard() {
            Some("frozen shards are merged")
        } else if self.operator.has_changes_in_progress() || self.scheduler.has_active_fault() {
            Some("liveness")
        } else {
            None
        }
    }

    fn handle(&mut self, event: Event) -> Result<(), Violation> {
        match event {
            Event::StartClient(number) => self.start_client(number),
            Event::Wake(slot, response) => slot.answer(response),
            Event::Message(message) => self.on_message(message),
            Event::Input(shard, incarnation, input) if self.leaders[&shard].incarnation == incarnation => {
                self.deliver(shard, input)
            }
            Event::Input(..) | Event::AdvanceClock => {}
            Event::Turn(shard) => return self.turn(shard),
            Event::Tick(shard) => {
                let now = self.scheduler.now();
                if self.leader(shard).take_timer(now) {
                    self.request_turn(shard);
                }
            }
            Event::LearnRange(node, descriptor) => self.learn_range(node, &descriptor),
            Event::Task(node, task) => self.nodes[node].run(task),
            Event::BoundaryChange(change, attempts_left) => {
                self.advance_boundary_change(change, attempts_left)
            }
            Event::Fault(fault) => self.inject_fault(fault),
        }
        Ok(())
    }

    /// Schedules what the futures have asked for since the last event.
    fn drain_port_events(&mut self) {
        while let Some(event) = self.shared.pop() {
            match event {
                PortEvent::Request(request) => self.send(request),
                PortEvent::Served(id, node, response) => self.respond(id, Target::Node(node), response),
                PortEvent::Sleep { node, until, slot, response } => self.scheduler.schedule_timer(
                    Lane::of_node(node, "sleep"),
                    until,
                    Event::Wake(slot, response),
                ),
                // The placement driver rejects such a boundary.
                PortEvent::SplitAt(key) if key.len() > floe_shard::KEY_BYTES_MAX => {}
                PortEvent::SplitAt(key) => self.start_boundary_change(BoundaryChange::Split(key)),
                PortEvent::ClientEnded => self.running_clients -= 1,
            }
        }
    }

    fn add_leader(&mut self, shard: ShardId, node: usize) -> &mut Leader {
        let leader = Leader::new(shard, &self.nodes[node], &self.features, self.scheduler.now());
        // Observe it while it is empty, so that a split child's first snapshot does not explain a gap in a watch.
        leader.report_gap_causes(&mut self.shared.checkers().gap_causes);
        self.leaders.entry(shard).or_insert(leader)
    }

    fn leader(&mut self, shard: ShardId) -> &mut Leader {
        self.leaders.get_mut(&shard).expect("leaders are never removed")
    }

    /// Queues an input for a leader's next turn. Several inputs may share that turn.
    fn deliver(&mut self, shard: ShardId, input: Input) {
        self.leader(shard).inbox.push(input);
        self.request_turn(shard);
    }

    fn request_turn(&mut self, shard: ShardId) {
        if !std::mem::replace(&mut self.leader(shard).has_turn_scheduled, true) {
            self.scheduler.schedule_soon(Lane::of_shard(shard, "turn"), Event::Turn(shard));
        }
    }

    fn turn(&mut self, shard: ShardId) -> Result<(), Violation> {
        let now = self.scheduler.now();
        let leader = self.leader(shard);
        let node = leader.node;
        let incarnation = leader.incarnation;
        let TurnOutput { responses, completions, tasks, split_events, has_work, timer } = leader.turn(now);

        for (id, response) in responses {
            self.respond(id, Target::Shard(shard), response);
        }
        for (kind, input) in completions {
            self.scheduler
                .schedule_soon(Lane::of_shard(shard, kind), Event::Input(shard, incarnation, input));
        }
        for task in tasks {
            self.start_task(shard, node, task);
        }
        for event in split_events {
            self.on_split_event(shard, node, event);
        }
        if has_work {
            self.request_turn(shard);
        }
        if let Some(at) = timer {
            self.scheduler.schedule_timer(Lane::of_shard(shard, "timer"), at, Event::Tick(shard));
        }

        let checkers = &mut *self.shared.checkers();
        if self.features.has_watches() {
            self.leaders[&shard].report_gap_causes(&mut checkers.gap_causes);
        }
        for applied in self.files.take_applied() {
            self.write_observer.on_applied(now, applied, self.shared.swept_through(), checkers);
        }
        self.invariants.observe_leader(shard, &self.leaders[&shard].multi);
        self.invariants.check()
    }

    fn on_split_event(&mut self, shard: ShardId, node: usize, event: SplitEvent) {
        match event {
            SplitEvent::Range(descriptor) => {
                self.learn_range(node, &descriptor);
                let other = (node + 1) % NODES;
                self.scheduler.schedule_soon(
                    Lane::of_node(other, "ranges"),
                    Event::LearnRange(other, descriptor.clone()),
                );
                self.on_range_applied(&descriptor);
            }
            SplitEvent::Half(half) => {
                let child = half.shard();
                if !self.leaders.contains_key(&child) {
                    self.scheduler.count("splits");
                    self.add_leader(child, node);
                }
                let now = self.scheduler.now();
                self.leader(child).adopt(now, *half);
                self.invariants.observe_leader(child, &self.leaders[&child].multi);
                self.request_turn(child);
            }
            SplitEvent::Finished { parent, child } => self.deliver(parent, Input::SplitFinished(child)),
            SplitEvent::Missed { .. } => unreachable!("the only replica of {shard} misses no split"),
        }
    }

    /// Updates a node's routing table, and has the node destroy the shards that a merge has ended.
    fn learn_range(&mut self, node: usize, descriptor: &Descriptor) {
        self.nodes[node].cells.routing_table.learn([descriptor]);
        let is_merged_away = |leader: &&Leader| {
            leader.node == node && leader.descriptor().is_some_and(|own| descriptor.supersedes(own))
        };
        for shard in Vec::from_iter(self.leaders.values().filter(is_merged_away).map(|leader| leader.shard)) {
            self.request_turn(shard);
        }
    }

    /// Drops the futures that are still waiting. Each of them owns the slot that owns its waker, so they would leak.
    fn drop_futures(&mut self) {
        let shared_clients = std::mem::take(&mut self.shared.checkers().shared_clients);
        drop(shared_clients);
        let mut slots = self.requests.take_slots();
        while let Some(event) = self.scheduler.pop() {
            if let Event::Wake(slot, _) = event {
                slots.push(slot);
            }
        }
        loop {
            // A future that is dropped may still send requests, for example to release its locks.
            while let Some(event) = self.shared.pop() {
                slots.extend(event.into_slot());
            }
            let Some(slot) = slots.pop() else { return };
            slot.redirect(drop);
        }
    }
}
