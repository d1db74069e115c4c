//! [`Leader`] runs one shard as the only voter of a `MultiRaft` of its own.
//!
//! An entry commits when its write is reported as durable, so delaying that report stands for slow replication. A
//! change of leader builds a new `MultiRaft` from the log. That drops the old leader's memory, such as its optimistic
//! locks and parked polls, and any suffix of its uncommitted entries.

use super::log::Log;
use super::node::Node;
use super::operator::Task;
use super::scenario::Features;
use crate::checker::gaps::GapCauses;
use crate::world::clock::{NodeClock, SEC};
use floe_checker::random::Random;
use floe_core::op::{HeldView, Op, Response};
use floe_core::views::read_cell::ReadCells;
use floe_core::views::unlocked_reads;
use floe_raft::Nanos;
use floe_shard::output::{Output, PersistToken, SnapshotSave};
use floe_shard::transaction::PauseView;
use floe_shard::watch::WatchLimits;
use floe_shard::{
    CoreAddr, Descriptor, Event, Half, Job, MultiRaft, NodeId, Rejection, RequestId, Route, ShardConfig,
    ShardId, Split, SplitEvent, StateMachine, open_snapshot_with,
};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Something that a leader handles in its next turn.
pub(super) enum Input {
    Request(RequestId, Op),
    /// The request's deadline is near, so it must stop waiting for a lock.
    Withdraw(RequestId),
    Persisted(Vec<PersistToken>),
    Job(u64, Job),
    Save(SnapshotSave),
    Split(Split),
    SplitFinished(ShardId),
}

/// The output of a turn.
#[derive(Default)]
pub(super) struct TurnOutput {
    pub responses: Vec<(RequestId, Response)>,
    /// The inputs that complete this turn's writes and jobs, each with the kind of its lane.
    pub completions: Vec<(&'static str, Input)>,
    pub tasks: Vec<Task>,
    pub split_events: Vec<SplitEvent>,
    /// Whether the leader needs another turn now.
    pub has_work: bool,
    /// The true time of a timer that has to be scheduled.
    pub timer: Option<Nanos>,
}

pub(super) struct Leader {
    pub shard: ShardId,
    /// The node whose clock it reads, and where it publishes its views.
    pub node: usize,
    /// Counts the shard's leaders.
    pub incarnation: u64,
    pub multi: MultiRaft,
    pub inbox: Vec<Input>,
    pub has_turn_scheduled: bool,
    clock: NodeClock,
    cells: Arc<ReadCells>,
    config: ShardConfig,
    watch_limits: WatchLimits,
    serves_unlocked_reads: bool,
    log: Log,
    output: Output,
    /// The requests that it has accepted and not answered.
    pending: BTreeSet<RequestId>,
    /// The true time of the earliest timer that is scheduled.
    timer_at: Nanos,
    /// Whether the parent of a split waits for this shard's first entry.
    is_parent_waiting: bool,
}

fn new_multi_raft(config: &ShardConfig, watch_limits: WatchLimits, incarnation: u64) -> MultiRaft {
    let mut multi =
        MultiRaft::new(CoreAddr { node: NodeId(1), core: 0 }, config.clone(), incarnation, incarnation);
    multi.enable_transaction_shortcuts();
    multi.replicas_mut().allow_promises(SEC);
    multi.outbox_mut().limit_blocked(1024);
    multi.outbox_mut().set_origin(1);
    multi.limit_watches(watch_limits);
    multi
}

impl Leader {
    /// Creates a leader that has no replica yet.
    pub fn new(shard: ShardId, node: &Node, features: &Features, now: Nanos) -> Self {
        let mut config = ShardConfig::default();
        config.raft.leases = features.has_leases;
        // Heartbeats have no receiver here. They only drive slow work, such as merges.
        config.raft.heartbeat_interval_ns = SEC / 4;
        config.raft.election_timeout_min_ns = SEC;
        config.raft.election_timeout_max_ns = 2 * SEC;
        if features.flushes_often {
            config.flush_log_bytes = 256;
        }
        let mut multi = new_multi_raft(&config, features.watch_limits, 1);
        multi.tick(node.clock.local(now));
        Self {
            shard,
            node: node.index,
            incarnation: 1,
            multi,
            inbox: Vec::new(),
            has_turn_scheduled: false,
            clock: node.clock,
            cells: node.cells.clone(),
            config,
            watch_limits: features.watch_limits,
            serves_unlocked_reads: features.serves_unlocked_reads,
            log: Log::default(),
            output: Output::default(),
            pending: BTreeSet::new(),
            timer_at: Nanos::MAX,
            is_parent_waiting: false,
        }
    }

    pub fn bootstrap(&mut self, descriptor: Descriptor, machine: Box<dyn StateMachine>) {
        self.multi.bootstrap(self.clock.local(0), descriptor, machine);
    }

    pub fn adopt(&mut self, now: Nanos, half: Half) {
        self.is_parent_waiting = true;
        self.multi.adopt(self.clock.local(now), half);
    }

    pub fn descriptor(&self) -> Option<&Descriptor> {
        self.multi.replicas().descriptor(self.shard)
    }

    /// Whether another leader can take over. A real node replays a split that is not finished, but here the parent
    /// would not restart with its child.
    pub fn is_replaceable(&self) -> bool {
        self.log.state.is_some() && !self.is_parent_waiting
    }

    /// Replaces this leader with a new one on `node`. Returns the requests that are left without a response.
    pub fn replace(
        &mut self,
        now: Nanos,
        node: &Node,
        mut machine: Box<dyn StateMachine>,
        random: &mut Random,
    ) -> Vec<RequestId> {
        self.cells.close([self.shard].into_iter());
        let raft = self.multi.replicas().raft(self.shard).expect("only a leader with a log is replaced");
        // A leader that has not committed an entry of its own may not know that its predecessor's are committed.
        if raft.is_leader() && raft.term_at(raft.commit()) == Some(raft.term()) {
            self.log.truncate(random.between(raft.commit(), raft.last_mark().index));
        }

        self.node = node.index;
        self.clock = node.clock;
        self.cells = node.cells.clone();
        self.incarnation += 1;
        self.multi = new_multi_raft(&self.config, self.watch_limits, self.incarnation);
        self.timer_at = Nanos::MAX;

        let mut state = self.log.state.clone().expect("only a leader with a log is replaced");
        let mut system = Default::default();
        if let Some(snapshot) = self.log.snapshots.get(&state.generation) {
            let (head, saved, body) = open_snapshot_with(snapshot).expect("the snapshot is intact");
            machine.restore(&body).expect("the snapshot is intact");
            state.descriptor = head.descriptor.encode();
            system = saved;
        }
        self.multi.restore(self.clock.local(now), state, machine, false);
        self.multi.restore_results(self.shard, system);

        // Requests that the old leader has not seen yet reach the new one.
        self.inbox.retain(|input| matches!(input, Input::Request(..)));
        std::mem::take(&mut self.pending).into_iter().collect()
    }

    /// Returns whether a timer that fires now is still needed.
    pub fn take_timer(&mut self, now: Nanos) -> bool {
        let is_due = self.timer_at <= now;
        if is_due {
            self.timer_at = Nanos::MAX;
        }
        is_due
    }

    pub fn turn(&mut self, true_time: Nanos) -> TurnOutput {
        let now = self.clock.local(true_time);
        let mut turn = TurnOutput::default();
        self.has_turn_scheduled = false;
        for input in std::mem::take(&mut self.inbox) {
            self.handle_input(now, input, &mut turn);
        }
        let map = self.cells.routing_table.map();
        if let Some(owner) = self.descriptor().and_then(|own| map.locate(&own.range.start)) {
            self.multi.maybe_leave_if_superseded(self.shard, owner);
        }
        self.multi.tick(now);
        self.output.turned.clear();
        self.multi.collect(now, &mut self.output, &mut self.log);
        self.cells.refresh(self.shard, &self.multi);
        self.take_output(now, &mut turn);

        for (id, response) in &mut turn.responses {
            self.pending.remove(id);
            *response = self.cells.views.hold_rest(now, None, std::mem::replace(response, Response::Done));
        }
        turn.has_work = self.multi.has_work();
        let timer_at = self.clock.true_time(self.multi.deadline());
        if timer_at < self.timer_at && self.descriptor().is_some() {
            self.timer_at = timer_at;
            turn.timer = Some(timer_at);
        }
        turn
    }

    fn handle_input(&mut self, now: Nanos, input: Input, turn: &mut TurnOutput) {
        let multi = &mut self.multi;
        match input {
            Input::Request(id, op)
                if self.serves_unlocked_reads
                    && let Some((response, _)) = unlocked_reads::serve(&self.cells, &op, || now) =>
            {
                turn.responses.push((id, response))
            }
            Input::Request(id, op) => {
                let submitted = match op {
                    Op::Write { shard, command } => multi.submit_write(now, id, shard, command),
                    Op::Read { shard, range_epoch, query, consistency, .. } => {
                        multi.submit_read(now, id, Route { shard, range_epoch }, query, consistency)
                    }
                    Op::Leader(route, request) => multi.submit_to_leader(now, id, route, request),
                    other => unreachable!("no call sends {other:?} to a leader"),
                };
                match submitted {
                    Ok(()) => _ = self.pending.insert(id),
                    Err(answer) => turn.responses.push((id, answer.into())),
                }
            }
            Input::Withdraw(id) => {
                if multi.withdraw(self.shard, id) {
                    turn.responses.push((id, Response::Rejected(Rejection::DeadlinePassed)));
                }
            }
            Input::Persisted(tokens) => multi.persisted(&tokens),
            Input::Job(token, job) => multi.job_done(token, job()),
            Input::Save(SnapshotSave { shard, replica, generation, data, .. }) => {
                let mut file = Vec::new();
                let saved =
                    data.write(&mut file).map(|()| file.len() as u64).map_err(|error| error.to_string());
                self.log.snapshots.insert(generation, file.into());
                multi.snapshot_saved(shard, replica, generation, saved);
            }
            Input::Split(split) => multi.order_split(now, split),
            Input::SplitFinished(child) => multi.finish_split(self.shard, child),
        }
    }

    fn take_output(&mut self, now: Nanos, turn: &mut TurnOutput) {
        let output = &mut self.output;
        turn.responses.extend(output.answers.drain(..).map(|(id, answer)| (id, answer.into())));
        if !output.persists.is_empty() {
            turn.completions.push(("log write", Input::Persisted(std::mem::take(&mut output.persists))));
        }
        output.leaders.clear();

        let mut recoveries = Vec::new();
        for event in std::mem::take(&mut output.events) {
            match event {
                Event::Response(id, response) => turn.responses.push((id, Response::Leader(response.into()))),
                Event::Resumed(id, resumed) => turn.responses.push((id, self.hold_view(now, *resumed))),
                Event::Recover(recovery) => recoveries.push(recovery),
                Event::Frozen(frozen) => turn.tasks.push(Task::Absorb(frozen)),
                Event::Job { token, job, .. } => turn.completions.push(("job", Input::Job(token, job))),
                Event::SaveSnapshot(save) => turn.completions.push(("flush", Input::Save(save))),
                Event::Split(event) => {
                    self.is_parent_waiting &= !matches!(event, SplitEvent::Finished { .. });
                    turn.split_events.push(event);
                }
                _ => {}
            }
        }
        if !recoveries.is_empty() {
            turn.tasks.push(Task::Recover(recoveries));
        }
    }

    fn hold_view(&self, now: Nanos, PauseView { snapshot, index, state, .. }: PauseView) -> Response {
        let views = &self.cells.views;
        let span = state.range.clone().into();
        let number = views.hold_for_snapshot(now, snapshot, self.shard, state, Default::default());
        let number = number.expect("a scenario takes few snapshots");
        Response::View(HeldView { shard: self.shard.0, span, index, node: views.node().0, number }.into())
    }

    /// Tells the checker of watches which changes this leader does not have.
    pub fn report_gap_causes(&self, causes: &mut GapCauses) {
        let core = CoreAddr { node: NodeId(self.shard.0), core: 0 };
        causes.observe(core, self.incarnation, &self.multi, &[self.shard]);
    }
}
