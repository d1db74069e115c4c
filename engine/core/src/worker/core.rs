//! `Core` is a running core. `take` passes each input to the component that handles it, and `turn` then does the
//! resulting work in this order:
//!
//! 1. It advances the timers, expires requests, and does housekeeping if that is due.
//! 2. It releases the votes and acknowledgements whose WAL frames have become durable.
//! 3. It steps the replicas that have work, and publishes their new views.
//! 4. It submits the WAL frame and sends the network frames.
//!
//! Steady replicas are stepped even earlier, when `take` reads their messages. Most turns are *short*: between two
//! housekeeping ticks, they run the timers and the WAL's upkeep only if those are due. Limits are checked in every
//! turn.
//!
//! A Raft message that may be sent only after a record is durable waits in `HeldBack`. For example, when a replica
//! votes, its response is held until the WAL frame with that vote, and all frames before it, are durable.

use super::WorkerConfig;
use super::admission::backpressure::{self, Backpressure, lacks_segments};
use super::admission::node_budgets::BudgetShare;
use super::cluster::agent::Agent;
use super::cluster::ownership;
use super::cluster::splits;
use super::context::{Context, Shared};
use super::monitoring::disk_watch::{DiskChange, DiskWatch};
use super::monitoring::file_watch::FileWatch;
use super::monitoring::gauges;
use super::monitoring::load::LoadWatch;
use super::monitoring::progress::ProgressWatch;
use super::peers::connections::{self, Connections};
use super::peers::inbox::{Inbox, receive};
use super::peers::outbox::PeerOutbox;
use super::replicas::checks;
use super::replicas::events;
use super::replicas::promise::{DurablePromise, wanted_promise_ns};
use super::replicas::repairs;
use super::replicas::sink::EncodingSink;
use super::replicas::snapshots::Snapshots;
use super::replicas::transactions;
use super::routing::Router;
use super::routing::requests::Origin;
use super::startup::bootstrap::Bootstrap;
use super::startup::restore;
use super::startup::settle::Settling;
use super::startup::start::FoundAtStart;
use super::stopping::Stopping;
use crate::boot_record::BootRecord;
use crate::metrics::{add, set};
use crate::protocol::codec;
use crate::protocol::control::ControlMessage;
use crate::seam::{CoreMessage, DisconnectReason, Effects, Failure, Input, OutFrame};
use crate::tuning::CoreTuning;
use floe_os::{log_throttle, throttled};
use floe_raft::Nanos;
use floe_shard::output::{Output, PersistToken};
use floe_shard::peer::{PeerBatch, PeerMessage};
use floe_shard::{CoreAddr, MultiRaft, NodeId, ShardId};
use floe_wal::disk::{DiskResult, OpId, OpOwner};
use floe_wal::{FrameSeq, Wal};
use std::collections::VecDeque;
use std::sync::Arc;

pub(crate) const MS: Nanos = 1_000_000;
/// The interval of housekeeping, the periodic work that no event triggers, such as retrying parked requests and
/// freeing WAL space.
pub(crate) const HOUSEKEEPING_NS: Nanos = 20 * MS;

/// How a turn ended.
pub enum Progress {
    /// The core keeps running.
    Running,
    /// A clean shutdown is complete: all requests are answered and everything is durable.
    Stopped,
    /// A recovery has declared this node lost. The text says so for the operator.
    Lost(String),
}

/// Notifications and messages that wait until the WAL is durable up to the frame `until`.
#[derive(Default)]
struct HeldBack {
    until: FrameSeq,
    persists: Vec<PersistToken>,
    sends: Vec<(CoreAddr, PeerMessage)>,
}

/// A running core.
pub struct Core {
    pub(super) shared: Shared,
    router: Router,
    snapshots: Snapshots,
    held: VecDeque<HeldBack>,
    bootstrap: Bootstrap,
    agent: Agent,
    /// The WAL frame that must be durable before this core can report that it has settled. It covers the tombstones
    /// written at startup. It is `FrameSeq::MAX` once the report has been sent.
    settled_at: Option<FrameSeq>,
    settling: Settling,
    disk_watch: DiskWatch,
    file_watch: FileWatch,
    load: LoadWatch,
    progress: ProgressWatch,
    budget_share: BudgetShare,
    promise: DurablePromise,
    housekeeping_at: Nanos,
    /// When the memory held by snapshots across shards is next accounted for.
    views_at: Nanos,
    backpressure: Backpressure,
    stopping: Option<Stopping>,
    output: Output,
    /// The replicas' deadline as of the last turn, or `None` if every turn runs all timers.
    tick_at: Option<Nanos>,
}

impl Core {
    /// Opens the WAL after its recovered end, and restores the replicas.
    ///
    /// # Errors
    /// The WAL is corrupt, or the directory was written by a different kind of state machine.
    pub fn new(
        now: Nanos,
        config: &WorkerConfig,
        seed: u64,
        record: &Arc<BootRecord>,
        found: FoundAtStart,
        effects: &mut Effects,
    ) -> Result<Self, Failure> {
        let (wal, multi, promise) = restore::open(now, config, seed, record, found, effects)?;
        let connections = Connections::new(config.shard.raft.election_timeout_max_ns, HOUSEKEEPING_NS);
        let outbox = PeerOutbox::new(config.shortcuts.fast_path);
        Ok(Self {
            shared: Shared { config: config.clone(), multi, wal, connections, outbox },
            router: Router::default(),
            snapshots: Snapshots::default(),
            held: VecDeque::new(),
            bootstrap: Bootstrap::new(now, record.clone()),
            agent: Agent::default(),
            settled_at: None,
            settling: Settling::new(record.clone()),
            disk_watch: DiskWatch::new(disk_stuck_timeout(config)),
            file_watch: FileWatch::default(),
            load: LoadWatch::new(now),
            progress: ProgressWatch::new(config.progress.clone(), config.me.core, record.store_uuid),
            budget_share: BudgetShare::default(),
            promise,
            housekeeping_at: now,
            views_at: now,
            backpressure: Backpressure::new(now, config.wal.bytes_max),
            stopping: None,
            output: Output::default(),
            tick_at: None,
        })
    }

    /// Begins a turn. Call it before the turn's first input.
    pub fn begin_turn(&mut self) {
        self.output.turned.clear();
    }

    /// Handles one input.
    ///
    /// # Errors
    /// A disk write failed, so the core must stop.
    pub fn take(&mut self, now: Nanos, input: Input, effects: &mut Effects) -> Result<(), Failure> {
        let Self { shared, router, bootstrap, agent, stopping, .. } = self;
        let cx = &mut shared.at(now, effects);
        let mut inbox = Inbox { router, bootstrap, agent, stopping: stopping.as_ref() };
        match input {
            Input::Request { id, deadline, park_until, request } => {
                add(&cx.config.metrics.requests, 1);
                router.admit(Origin::Local(id), deadline, park_until, request, cx);
            }
            Input::Frame { from, body } => inbox.on_frame(from, body, &mut self.output, cx),
            Input::Support { from, body } => {
                if let Some(message) = receive(from, codec::decode_support(&body), cx) {
                    cx.multi.receive_support(now, from, message);
                }
            }
            Input::Control { from, body } => {
                if let Some(message) = receive(from, ControlMessage::decode(&body), cx) {
                    inbox.on_control(from, message, cx);
                }
            }
            Input::Arriving { from } => {
                cx.connections.record_received(from);
                cx.multi.on_arriving(now, from);
            }
            Input::Disk { op, result } => self.on_disk(now, op, result, effects)?,
            Input::PeerUp { peer, .. } if ownership::disconnect_if_barred(peer, cx) => {}
            Input::PeerUp { peer, cores } => self.peer_up(now, peer, cores),
            Input::PeerDown { peer } => self.peer_down(now, peer, effects),
            Input::SendQueue { peer, bytes } => cx.connections.on_send_queue(peer, bytes),
            Input::FrameDropped { peer } => {
                cx.connections.record_dropped_frame(peer);
                // A farewell tells the peer that all its unanswered requests were rejected. That would be wrong if
                // the dropped frame contained responses.
                cx.outbox.withdraw_farewell(peer);
            }
            Input::Core { message, .. } => self.on_core(now, &message, effects),
            Input::Tune(tuning) => self.tune(now, &tuning),
            Input::Shutdown if stopping.is_some() => {}
            Input::Shutdown => {
                if lacks_segments(cx.config, cx.wal) {
                    // The next start needs a fresh segment, however short this run was, so free one now.
                    self.backpressure.free_space(now, cx.config, cx.wal, cx.multi);
                }
                *stopping = Some(Stopping::begin(cx));
            }
        }
        Ok(())
    }

    /// Passes a completed disk operation to the component that issued it.
    fn on_disk(
        &mut self,
        now: Nanos,
        op: OpId,
        result: DiskResult,
        effects: &mut Effects,
    ) -> Result<(), Failure> {
        let Shared { wal, multi, .. } = &mut self.shared;
        let calls = &mut effects.disk;
        match op.owner {
            OpOwner::Wal => {
                wal.on_disk(now, op.number, result, calls)
                    .map_err(|error| Failure::Disk(error.to_string()))?;
                // Report this now, so that the messages of this turn find their replicas' writes durable.
                multi.frames_persisted(wal.durable());
            }
            OpOwner::Store => {
                let effective_bytes_max = self.backpressure.effective_bytes_max;
                let wal_has_room = |shard, len| wal.has_room_for_snapshot(shard, len, effective_bytes_max);
                self.snapshots.on_disk(op.number, result, &wal_has_room, multi, calls);
            }
            OpOwner::Boot if !self.bootstrap.is_saving() => {
                self.settling.on_disk(op.number, result, calls)?
            }
            OpOwner::Boot => {
                if let Some(record) = self.bootstrap.on_disk(result, calls)? {
                    self.on_core(now, &CoreMessage::Boot(record.into()), effects);
                }
            }
            OpOwner::Progress => {
                result.map_err(|error| Failure::Disk(error.to_string()))?;
                self.progress.on_written();
            }
            OpOwner::Recovery(_) => {}
        }
        Ok(())
    }

    /// Handles a message from a core of this node, possibly this one.
    pub fn on_core(&mut self, now: Nanos, message: &CoreMessage, effects: &mut Effects) {
        let cx = &mut self.shared.at(now, effects);
        match message {
            CoreMessage::Settled => self.settling.core_settled(&mut cx.effects.disk),
            CoreMessage::Boot(record) => self.bootstrap.on_stage(record, &mut self.settling, cx),
            CoreMessage::Half(message) => splits::adopt(message, cx),
            CoreMessage::SplitFinished { parent, child } => cx.multi.finish_split(*parent, *child),
        }
    }

    /// Registers a new connection.
    pub fn peer_up(&mut self, now: Nanos, peer: CoreAddr, cores: u16) {
        self.shared.connections.on_up(peer, cores);
        self.shared.multi.peer_up(now, peer, cores);
        self.housekeeping_at = now;
    }

    fn peer_down(&mut self, now: Nanos, peer: CoreAddr, effects: &mut Effects) {
        let cx = &mut self.shared.at(now, effects);
        cx.connections.on_down(peer);
        self.bootstrap.peer_down(peer);
        self.agent.ranges.record_received(peer.node, 0);
        // Queued messages must not reach the peer's next process, which reuses the same request ids.
        cx.outbox.forget(peer);
        for held in &mut self.held {
            held.sends.retain(|(to, _)| *to != peer);
        }
        cx.multi.peer_down(now, peer);
        self.router.peer_down(peer, cx);
    }

    /// Passes new settings to each component. Work in progress that exceeds a lowered limit is allowed to finish.
    pub(crate) fn tune(&mut self, now: Nanos, tuning: &CoreTuning) {
        let CoreTuning { shard, limits, sessions, wal, memory, .. } = tuning;
        self.shared.config.shard = shard.clone();
        self.shared.config.wal = wal.clone();
        self.shared.multi.tune(now, shard.clone(), *limits);
        self.shared.multi.sessions_mut().set_limits(*sessions);
        self.shared.multi.limit_memory(memory.transactions);
        self.shared.connections.queued_bytes_max = memory.peer_bytes;
        self.router.memory = *memory;
        self.promise.set_wanted(
            now,
            wanted_promise_ns(&shard.raft),
            &mut self.shared.wal,
            &mut self.shared.multi,
        );
        self.shared.wal.tune(&tuning.wal, tuning.seal_after_ns, tuning.frame_gap_ns);
        self.shared.connections.set_timeout(shard.raft.election_timeout_max_ns, HOUSEKEEPING_NS);
        self.disk_watch.set_timeout(disk_stuck_timeout(&self.shared.config));
        self.backpressure.on_tune(now);
        self.budget_share.watch = tuning.watch;
    }

    /// Does all the work that results from the inputs since the last turn.
    ///
    /// # Errors
    /// The core must stop.
    pub fn turn(&mut self, now: Nanos, effects: &mut Effects) -> Result<Progress, Failure> {
        self.watch_disk(now);
        let is_short = self.tick_at.is_some() && now < self.housekeeping_at && self.stopping.is_none();
        let cx = &mut self.shared.at(now, effects);
        // If an input has moved a deadline forward, this turn finds that out at its end, and the next one ticks.
        if !is_short || self.tick_at.is_some_and(|at| at <= now) {
            cx.multi.tick(now);
        }
        self.router.expire(cx);

        if now >= self.housekeeping_at {
            // A lost node that is already shutting down finishes that instead, because a caller is waiting for it.
            if let Some(why) = cx.config.cluster_state.as_ref().and_then(|state| state.lost_reason())
                && self.stopping.is_none()
            {
                ownership::leave_as_lost(&mut self.router, cx);
                return Ok(Progress::Lost(why));
            }
            self.housekeep(now, effects);
        }

        self.promise.turn(now, &mut self.shared.wal, &mut self.shared.multi);
        // Release first, so that this turn's step can commit what has just become durable.
        self.release_durable();
        self.step_replicas(now, effects);

        let wal = &mut self.shared.wal;
        if !is_short || wal.has_unissued_frames() || wal.deadline() <= now {
            wal.tick(now, &mut effects.disk);
        }
        self.report_settled(now, effects);

        let cx = &mut self.shared.at(now, effects);
        // Appends leave while the WAL write is still in flight, so the leader and its followers write in parallel.
        send_frames(cx);
        self.router.publish_metrics(&cx.config.metrics);
        gauges::publish_counters(&mut self.load, cx);
        if !is_short {
            gauges::measure_wal(cx);
        }

        let takes_short_turns = cx.config.shortcuts.fast_path && self.stopping.is_none();
        self.tick_at = takes_short_turns.then(|| cx.multi.deadline());
        let Some(stopping) = &mut self.stopping else { return Ok(Progress::Running) };
        let are_files_saved = self.progress.flush(&mut cx.effects.disk) && self.snapshots.is_idle();
        Ok(stopping.advance(&mut self.router, are_files_saved, cx))
    }

    /// The replicas.
    pub fn multi(&self) -> &MultiRaft {
        &self.shared.multi
    }

    /// Answers all pending requests after the core has failed.
    pub(super) fn answer_all(&mut self, now: Nanos, effects: &mut Effects) {
        self.router.answer_all(&mut self.shared.at(now, effects));
    }

    /// The shards whose replicas were stepped in the last turn.
    pub fn turned(&self) -> &[ShardId] {
        &self.output.turned
    }

    /// Whether another turn would have work to do immediately.
    pub fn has_work(&self) -> bool {
        self.shared.multi.has_work() || (self.stopping.is_some() && !self.shared.outbox.is_empty())
    }

    /// When the core needs a turn even if there is no input.
    pub fn deadline(&self) -> Nanos {
        self.tick_at
            .unwrap_or_else(|| self.shared.multi.deadline())
            .min(self.shared.wal.deadline())
            .min(self.router.deadline())
            .min(self.housekeeping_at + self.skippable_ticks() * HOUSEKEEPING_NS)
            .min(self.stopping.as_ref().map_or(Nanos::MAX, Stopping::deadline))
            .min(self.disk_watch.deadline(self.shared.wal.waiting_since()))
    }

    /// Tells the replicas whether the WAL's disk is stalled, and logs when it becomes stuck or recovers.
    fn watch_disk(&mut self, now: Nanos) {
        let CoreAddr { node: NodeId(node), core } = self.shared.config.me;
        match self.disk_watch.turn(now, self.shared.wal.waiting_since(), self.shared.wal.completed_calls()) {
            None => {}
            Some(DiskChange::Stuck) => {
                add(&self.shared.config.metrics.wal_stuck, 1);
                let reason = if lacks_segments(&self.shared.config, &self.shared.wal) {
                    "the disk is full"
                } else {
                    "the disk is not responding"
                };
                throttled!(
                    ERROR,
                    "the WAL's disk is stalled; transferring this core's leaderships to healthier nodes",
                    node,
                    core,
                    reason
                );
            }
            Some(DiskChange::Recovered { after }) => {
                let duration_ms = after / MS;
                throttled!(
                    WARN,
                    "the WAL's disk has recovered; this core may lead shards again",
                    node,
                    core,
                    duration_ms
                );
            }
        }
        self.shared.multi.set_stalled(now, self.disk_watch.is_stalled(), self.disk_watch.half_timeout());
    }

    /// Releases, in order, everything that was waiting for WAL frames that are now durable.
    fn release_durable(&mut self) {
        let durable = self.shared.wal.durable();
        while let Some(held) = self.held.pop_front_if(|held| held.until <= durable) {
            self.shared.multi.persisted(&held.persists);
            for (peer, message) in held.sends {
                self.shared.outbox.send(peer, message);
            }
        }
    }

    /// Steps the replicas that have work, and dispatches their output.
    fn step_replicas(&mut self, now: Nanos, effects: &mut Effects) {
        let cx = &mut self.shared.at(now, effects);
        let output = &mut self.output;
        backpressure::reject_proposals(self.backpressure.log_bytes_max, cx.config, cx.wal, cx.multi);
        cx.multi.collect(now, output, &mut EncodingSink { wal: cx.wal, outbox: cx.outbox });

        // Publish the new views before anything else leaves. A writer that gets its response must be able to read
        // its write, and a lease must stop being served before a vote or a transfer ends it.
        cx.config.cells.refresh_all(&output.turned, cx.multi);
        if !output.events.is_empty() {
            splits::dispatch_split_events(&mut output.events, &self.bootstrap, cx);
        }

        hold_back(&mut self.held, output, cx.wal);
        while let Some((peer, batch)) = output.heartbeats.pop_first() {
            cx.outbox.send_batch(peer, batch);
        }
        self.router.dispatch_answers(&mut output.answers, cx);

        if !output.leaders.is_empty() {
            gauges::record_leaders(&output.leaders, cx);
            self.router.unpark_after_split(&output.leaders, cx);
            output.leaders.clear();
        }
        if !output.events.is_empty() {
            let events = std::mem::take(&mut output.events);
            events::dispatch(events, &mut self.router, &mut self.snapshots, &self.bootstrap, cx);
        }
    }

    /// The number of housekeeping ticks that an idle core may sleep through. Core 0 and the meta shard's core
    /// never do, because they have duties for the whole node.
    fn skippable_ticks(&self) -> u64 {
        let Shared { config, multi, connections, .. } = &self.shared;
        let is_empty =
            multi.replicas().len() == 0 && self.router.requests().is_empty() && self.bootstrap.is_decided();
        if is_empty && config.me.core > 0 && !config.owns(ShardId::META) {
            connections.skippable_checks()
        } else {
            0
        }
    }

    /// Does the periodic work, every `HOUSEKEEPING_NS`.
    fn housekeep(&mut self, now: Nanos, effects: &mut Effects) {
        let skippable_ticks = self.skippable_ticks();
        let cx = &mut self.shared.at(now, effects);
        let skipped_ticks = ((now - self.housekeeping_at) / HOUSEKEEPING_NS).min(skippable_ticks);
        self.housekeeping_at = now + HOUSEKEEPING_NS;
        // Connections measure silence in ticks, so make up for the ticks that were skipped on purpose.
        for _ in 0..=skipped_ticks {
            tick_connections(cx);
        }

        self.budget_share.renew(&mut self.backpressure, cx);
        self.bootstrap.tick_bootstrap(cx);
        self.settling.tick(now, &mut cx.effects.disk);
        self.progress.tick(cx);
        self.router.unpark_all(cx);

        let is_participating =
            self.bootstrap.is_decided() && self.stopping.is_none() && !self.disk_watch.is_stuck();
        self.agent.tick_cluster(is_participating, &mut self.router, cx);
        transactions::tick_transactions(&self.router, cx);
        if now >= self.views_at {
            self.views_at = transactions::tick_snapshots(cx);
        }
        repairs::tick_repairs(cx);
        checks::tick_checks(cx);
        cx.config.cells.compactions.advance(now, cx.config.me.core, cx.multi);

        cx.multi.allow_wal_snapshots(cx.config.shortcuts.wal_snapshot_bytes_max);
        self.backpressure.free_space(now, cx.config, cx.wal, cx.multi);
        self.router.log_pressure = self.backpressure.log_pressure(cx.wal);
        let gone = cx.config.cells.views.take_gone(now);
        if !gone.is_empty() {
            cx.multi.free(gone);
        }

        self.file_watch.maybe_check(self.disk_watch.is_stalled(), cx);
        set(&cx.config.metrics.alive_at, now);
        backpressure::report_health(cx.config, cx.multi);
        gauges::count_stalled(cx);
        self.load.maybe_publish(cx);
        log_throttle::tick(now);
    }

    /// Tells core 0 once everything that was recovered or bootstrapped at startup is durable in this core's own
    /// stream.
    fn report_settled(&mut self, now: Nanos, effects: &mut Effects) {
        if !self.bootstrap.is_decided() {
            return;
        }
        let barrier = self.shared.wal.barrier();
        let until = *self.settled_at.get_or_insert(barrier);
        if until != FrameSeq::MAX
            && self.shared.wal.durable() >= until
            && self.shared.multi.replicas().is_settled()
        {
            self.settled_at = Some(FrameSeq::MAX);
            let me = self.shared.config.me.core;
            if me == 0 {
                self.on_core(now, &CoreMessage::Settled, effects);
            } else {
                effects.to_cores.push((0, CoreMessage::Settled));
            }
        }
    }
}

/// Holds back the output that must wait until all records appended so far are durable. Turns that wait for the same
/// WAL frame share one list.
fn hold_back(queue: &mut VecDeque<HeldBack>, output: &mut Output, wal: &Wal) {
    if output.persists.is_empty() && output.sends_after.is_empty() {
        return;
    }
    let until = wal.barrier();
    debug_assert!(
        queue.back().is_none_or(|last| last.until <= until),
        "output for WAL frame {until} would be queued behind output for a later frame"
    );
    let mut held = queue.pop_back_if(|held| held.until == until).unwrap_or_default();
    held.until = until;
    held.persists.append(&mut output.persists);
    held.sends.append(&mut output.sends_after);
    queue.push_back(held);
}

/// Encodes the turn's heartbeats and queued messages into frames for the driver.
fn send_frames(cx: &mut Context) {
    cx.multi.take_support(|peer, message| {
        cx.connections.record_sent(peer);
        cx.effects.urgent_sends.push((peer, count_sent(cx.config, codec::encode_support(&message))));
    });
    cx.outbox.flush(cx.connections, |peer, frame, is_urgent| {
        let frames = if is_urgent { &mut cx.effects.urgent_sends } else { &mut cx.effects.sends };
        frames.push((peer, count_sent(cx.config, frame)));
    });
}

/// Closes stuck connections, and sends keepalives on quiet ones.
fn tick_connections(cx: &mut Context) {
    let connections::Overdue { stuck, need_keepalive } = cx.connections.check();
    cx.effects.disconnects.extend(stuck.into_iter().map(|peer| (peer, DisconnectReason::Silent)));
    for peer in need_keepalive {
        cx.outbox.send_batch(peer, PeerBatch::default());
    }
}

/// Counts a frame as sent.
fn count_sent(config: &WorkerConfig, frame: OutFrame) -> OutFrame {
    add(&config.metrics.frames_sent, 1);
    add(&config.metrics.bytes_sent, frame.len() as u64);
    frame
}

/// How long a WAL operation may take before the disk is considered stuck. The default is the maximum election
/// timeout.
pub(crate) fn disk_stuck_timeout(config: &WorkerConfig) -> Nanos {
    match config.wal.stuck_after {
        Some(after) => u64::try_from(after.as_nanos()).unwrap_or(Nanos::MAX),
        None => config.shard.raft.election_timeout_max_ns,
    }
}
