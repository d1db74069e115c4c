//! `Cluster` is the top of a run: it owns the world, the workloads, the faults and the checkers, and dispatches
//! events to them.
//!
//! Each core is a production `Worker`, and this module acts as its I/O driver:
//!
//! 1. An event puts an input into a core's inbox, and schedules a step a few microseconds later (`World::input`).
//! 2. The step passes the inbox to `Worker::step`, along with the time on the node's own clock (`run_core`).
//! 3. The checkers inspect the core's replicas (`check_core` in `inspection/step_checks.rs`).
//! 4. The step's effects, such as disk calls, frames and responses, become new events with random latencies
//!    (`execute_effects`).
//!
//! The first violation is recorded by `World::record_violation`, and ends the run when control returns to `run_until`.

mod controls;
mod processes;

use crate::checker::Violation;
use crate::fault::older_copy::advance_older_copy;
use crate::fault::triggered::{crash_after_snapshot_install, fail_new_leader};
use crate::fault::wipe::Wipes;
use crate::fault::{FaultInjector, restart_followers};
use crate::inspection::step_checks::ReplicaCheckers;
use crate::operator::disaster::Disaster;
use crate::operator::elastic::{Elastic, JOINER, remove_guests, request_join};
use crate::operator::members::add_initial_learners;
use crate::operator::merges::Merges;
use crate::operator::splits::{Splits, crash_during_split, request_splits, split_again};
use crate::operator::tuning::tune_at_random;
use crate::operator::upgrade::Upgrade;
use crate::plan::RunPlan;
use crate::workload::transactions::{TRANSACTION_CLIENTS, Transactions};
use crate::workload::{Traffic, Workload};
use crate::world::World;
use crate::world::clock::{MS, US};
use crate::world::disk::Crash;
use crate::world::event::Event;
use crate::world::network::NetEvent;
use crate::world::node::{Core, Node};
use floe_core::op::{OpClass, Response};
use floe_core::seam::{DisconnectReason, Input};
use floe_raft::Nanos;
use floe_shard::{CoreAddr, RequestId};

/// A running cluster.
pub struct Cluster {
    /// The nodes, their disks, the network and the clock.
    pub world: World,
    /// The checkers that inspect the replicas after each step.
    pub checkers: ReplicaCheckers,
    /// The plain clients.
    pub workload: Workload,
    pub(crate) transactions: Transactions,
    pub(crate) injector: FaultInjector,
    pub(crate) wipes: Wipes,
    pub(crate) elastic: Elastic,
    pub(crate) splits: Splits,
    pub(crate) merges: Merges,
    pub(crate) upgrade: Upgrade,
    pub(crate) disaster: Disaster,
}

impl Cluster {
    /// A cluster whose nodes all start at once, on empty disks.
    pub fn new(plan: RunPlan) -> Self {
        let mut world = World::new(plan);
        let workload = Workload::new(&mut world);
        let mut cluster = Self {
            checkers: ReplicaCheckers::default(),
            transactions: Transactions::new(&world.plan, workload.clients.key_names()),
            injector: FaultInjector::default(),
            wipes: Wipes::default(),
            elastic: Elastic::default(),
            splits: Splits::default(),
            merges: Merges::default(),
            upgrade: Upgrade::new(&world.plan),
            disaster: Disaster::default(),
            workload,
            world,
        };
        for node in 0..cluster.world.nodes.len() {
            cluster.start_node(node);
        }
        cluster
    }

    /// Starts the plan's clients.
    pub fn start_clients(&mut self) {
        self.workload.traffic = Traffic::Load;
        self.start_transactions();
        if self.world.plan.splits {
            self.world.queue.after(100 * MS, Event::RequestSplits);
        }
        for client in 0..self.world.plan.load.clients {
            let after = self.world.random.below(10 * MS);
            self.world.queue.after(after, Event::Client(client));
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
            if let Some(violation) = self.world.violation.take() {
                return Err(violation);
            }
            if done(self) {
                return Ok(true);
            }
            if self.now() >= end {
                return Ok(false);
            }
            match self.world.queue.pop() {
                Some(event) => {
                    self.world.stores.advance_to(self.now());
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

    fn handle(&mut self, event: Event) {
        let Self { world, checkers, workload, injector, wipes, elastic, splits, upgrade, .. } = self;
        let now = world.queue.now();
        match event {
            // A connection is established only if the handshake succeeds. `handshake` handles the failures.
            Event::Net(NetEvent::Connect(pair))
                if world.network.can_connect(&pair) && !world.handshake(upgrade, pair) => {}
            Event::Net(event) => {
                world.network.handle(now, event);
                world.pump_network();
            }
            Event::Disk(node, ticket) => {
                let incarnation = world.nodes[node].incarnation;
                if let Some((core, op, result)) = world.nodes[node].disk.complete(ticket) {
                    world.input(node, incarnation, core, Input::Disk { op, result });
                }
            }
            Event::Background(node, incarnation) => world.run_background(node, incarnation),
            Event::StepCore(node, incarnation, core) => self.run_core(node, incarnation, core),
            Event::Timer(node, incarnation, core, at) => {
                if let Some(process) = world.nodes[node].process_of(incarnation) {
                    let waiting = &mut process.cores[usize::from(core)];
                    // Cancelling an event is slow, so ignore a timer that has since been set for another time.
                    if waiting.timer_at == at {
                        waiting.timer_at = Nanos::MAX;
                        world.wake(node, core);
                    }
                }
            }
            Event::Input(node, incarnation, core, input) => world.input(node, incarnation, core, *input),
            Event::Client(client) => workload.begin_next_call(world, checkers, client),
            Event::RequestJoin => request_join(world),
            Event::RemoveGuests => remove_guests(world, checkers, workload),
            Event::DiscoverPeers(node, incarnation, round) => world.discover_peers(node, incarnation, round),
            Event::MetaResponse(client, response) => self.on_response(client, Some(*response)),
            Event::Response(client @ JOINER.., _) => self.on_response(client, None),
            Event::Response(client, answer) => self.on_copy_response(client, answer),
            Event::RoutedRequest(client) => workload.route(world, checkers, client),
            Event::TransactionResponse(number, result) => self.on_transaction_response(number, Some(result)),
            Event::Job(number) => self.run_job(number),
            Event::RequestSplits => request_splits(world, workload),
            Event::BurstCall(node, key) => splits.send_burst_call(world, checkers, workload, node, key),
            Event::SplitAgain(key) => split_again(world, key),
            Event::CrashDuringSplit => crash_during_split(world, checkers),
            Event::ReadFromView(node, incarnation, client, read) => {
                self.read_from_view(node, incarnation, client, *read)
            }
            Event::AddInitialLearners => add_initial_learners(world, checkers, workload, wipes),
            Event::NextFault => self.next_fault(),
            Event::FailNewLeader(node) => fail_new_leader(world, checkers, node),
            Event::CrashAfterSnapshotInstall(node) => crash_after_snapshot_install(world, checkers, node),
            Event::RestartLeaseFollowers(leader, followers, duration_ns) => {
                restart_followers(world, checkers, leader, &followers, duration_ns)
            }
            Event::Mute(node, duration_ns) if world.faults_enabled => world.mute(node, duration_ns),
            Event::Mute(..) => {}
            Event::AdvanceMultiStageFault => {
                injector.advance_multi_stage_fault(world, checkers, workload, wipes)
            }
            Event::InjectAtCandidate(node) => self.inject_at_candidate(Some(node)),
            Event::CandidateTimeout => self.inject_at_candidate(None),
            Event::Tune(seed) => tune_at_random(world, seed),
            Event::EndFault(fault) => self.end_fault(&fault),
            Event::OlderCopy(node, step) => advance_older_copy(world, checkers, elastic, node, step),
            Event::Restart(node, incarnation) => {
                if world.nodes[node].incarnation == incarnation && world.nodes[node].process.is_none() {
                    self.start_node(node);
                }
            }
            Event::WipeDirectory(node, down) => self.try_wipe(node, down),
            Event::Readmit(node) => self.advance_readmission(node),
            Event::Kill(node, incarnation) => {
                if world.nodes[node].process_of(incarnation).is_some() {
                    world.end_node(checkers, node, Crash::Process);
                }
            }
        }
    }

    /// Runs one step of a core, checks its replicas, executes its effects, and schedules its next step or timer.
    fn run_core(&mut self, node: usize, incarnation: u64, core: u16) {
        let now = self.world.queue.now();
        let Node { id, paused_until, clock, ref mut process, incarnation: current, .. } =
            self.world.nodes[node];
        if current != incarnation {
            return;
        }
        let Some(process) = process else { return };
        if paused_until > now {
            return self.world.queue.at(paused_until, Event::StepCore(node, incarnation, core));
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
            self.world.trace.record_input(now, me, input);
        }

        // Model the CPU time of the step: 2 µs, plus 1 µs per input.
        state.free_at = now + US * (2 + state.inbox.len() as u64);
        let Core { worker, inbox, effects, .. } = state;
        let has_received_support = inbox.iter().any(|input| matches!(input, Input::Support { .. }));
        worker.step(local, inbox, effects);
        let has_more = !deferred_inputs.is_empty();
        inbox.extend(deferred_inputs);
        self.world.steps += 1;

        self.check_core(node, core, has_received_support);
        self.execute_effects(node, core);

        // The effects may have ended the process.
        let Some(process) = self.world.nodes[node].process_of(incarnation) else { return };
        let state = &mut process.cores[usize::from(core)];
        if has_more || state.worker.has_work() {
            return self.world.wake(node, core);
        }

        let due = clock.true_time(state.worker.deadline());
        if due != Nanos::MAX && due != state.timer_at {
            state.timer_at = due;
            let late = if due > now { self.world.random.skewed(20 * US) } else { 2 * US };
            self.world.queue.at(due.max(now) + late, Event::Timer(node, incarnation, core, due));
        }
    }

    /// Executes the effects of a core's last step.
    pub(crate) fn execute_effects(&mut self, node: usize, core: u16) {
        let now = self.world.queue.now();
        let Node { id, incarnation, ref mut process, ref mut disk, ref mut writes, .. } =
            self.world.nodes[node];
        let Some(process) = process else { return };
        let state = &mut process.cores[usize::from(core)];
        let mut effects = std::mem::take(&mut state.effects);
        let me = CoreAddr { node: id, core };

        for (op, call) in effects.disk.drain(..) {
            let number = crate::world::disk::op_number(op);
            self.world.trace.record_on_core(now, me, &[3, number], || format!("-> {op:?} {call:?}"));
            let delay = if self.world.faults_enabled { self.splits.delay_ns(now, node, &call) } else { 0 };
            let delay = delay + writes.wait_ns(now, &call, self.world.plan.write_every_ns);
            let (ticket, latency) = disk.issue(core, op, call);
            self.world.queue.after(delay + latency, Event::Disk(node, ticket));
        }

        for (to, message) in effects.to_cores.drain(..) {
            self.world
                .trace
                .record_on_core(now, me, &[4, u64::from(to)], || format!("-> core {to} {message:?}"));
            let input = Box::new(Input::Core { from: core, message });
            // Messages between cores are always delivered, and in order, because their delays are equal and the
            // queue is FIFO for equal times.
            self.world.queue.after(5 * US, Event::Input(node, incarnation, to, input));
        }

        for (frames, is_urgent) in [(&mut effects.urgent_sends, true), (&mut effects.sends, false)] {
            for (to, frame) in frames.drain(..) {
                self.world.trace.record_on_core(
                    now,
                    me,
                    &[5, to.node.0, u64::from(to.core), frame.len() as u64],
                    || format!("-> {to} frame of {} bytes", frame.len()),
                );
                self.world.network.send(now, me, to, &frame, is_urgent);
            }
        }

        for (peer, reason) in effects.disconnects.drain(..) {
            // The simulated network never corrupts a frame, so a bad one is a bug in its sender or receiver.
            if let DisconnectReason::BadFrame(error) = reason {
                self.world.violation.get_or_insert(Violation::new(
                    "protocol",
                    format!("{me} rejects a frame of {peer}: {error}"),
                ));
            }
            self.world.network.disconnect(now, me, peer);
        }

        let misrouted =
            effects.misrouted.drain(..).map(|(id, misrouted)| (id, Response::Rejected(misrouted.rejection)));
        let mut answers: Vec<_> = effects.answers.drain(..).chain(misrouted).collect();
        answers.sort_by_key(|(id, _)| state.clients.get(id).map(|(_, class)| *class));
        let events = std::mem::take(&mut effects.events);
        let tasks = std::mem::take(&mut effects.tasks);
        state.effects = effects;

        self.observe_transactions(node, tasks);
        self.world.pump_network();
        for (id, answer) in answers {
            self.on_answer(node, core, id, answer);
        }
        for event in events {
            self.on_event(node, core, event);
        }
    }

    fn on_answer(&mut self, node: usize, core: u16, id: RequestId, answer: Response) {
        let now = self.world.queue.now();
        let me = CoreAddr { node: self.world.nodes[node].id, core };
        self.world.trace.record_on_core(now, me, &[6, id.0], || format!("-> response {} {answer:?}", id.0));
        let Some(process) = &mut self.world.nodes[node].process else { return };
        match process.cores[usize::from(core)].clients.remove(&id) {
            Some((client, class)) => {
                let event = match class {
                    OpClass::Shard => Event::Response(client, Some(answer)),
                    OpClass::Coordination => Event::TransactionResponse(client, answer),
                    OpClass::Meta if TRANSACTION_CLIENTS.contains(&client) => {
                        Event::TransactionResponse(client, answer)
                    }
                    OpClass::Meta => Event::MetaResponse(client, answer.into_meta().into()),
                };
                let after = self.world.random.skewed(10 * US);
                self.world.queue.after(after, event);
            }
            None => self.world.record_violation(Violation::new(
                "one response",
                format!("{me} responded to request {} twice, or it was never sent: {answer:?}", id.0),
            )),
        }
    }
}
