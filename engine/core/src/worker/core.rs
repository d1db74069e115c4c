//! A core that runs: one turn after another over its replicas, log and requests.

use crate::metrics::{add, set};
use crate::op::{Lane, Reply};
use crate::placement::PlacementDriver;
use crate::protocol::control::ControlMessage;
use crate::protocol::transaction::refuse_step;
use crate::protocol::{codec, v5};
use crate::seam::{Chore, CoreMessage, DisconnectReason, Effects, Event, Failure, Input, OutFrame};
use crate::worker::WorkerConfig;
use crate::worker::agent::Agent;
use crate::worker::backpressure::{self, Backpressure, lacks_segments};
use crate::worker::connections::{self, Connections};
use crate::worker::disk_watch::{Change, DiskWatch};
use crate::worker::founding::Founders;
use crate::worker::outbox::Outbox;
use crate::worker::promise::DurablePromise;
use crate::worker::requests::{Origin, Place, Requests};
use crate::worker::settle::Settling;
use crate::worker::snapshots::Snapshots;
use crate::worker::stopping::Stopping;
use floe_raft::{Entries, LentAppend, Nanos, ReplicaId};
use floe_shard::output::{LogWrite, Output, PersistToken, RefusedMessage};
use floe_shard::peer::{PeerBatch, PeerMessage};
use floe_shard::request::{Refusal, RequestId};
use floe_shard::{Answer, CoreAddr, Epoch, MultiRaft, NodeId, Request, ShardId, Sink};
use floe_wal::disk::{DiskResult, OpId, OpOwner};
use floe_wal::{FrameSeq, Record, Wal};
use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::Ordering;

pub(crate) const MS: Nanos = 1_000_000;
/// How often a core looks after things that no event announces: parked requests and the log's space.
pub(crate) const HOUSEKEEPING_NS: Nanos = 20 * MS;

/// A request is prefetched this many answers before its own.
const ANSWERS_AHEAD: usize = 4;

/// How a turn ended.
pub enum Progress {
    /// The core goes on.
    Running,
    /// Everything is answered and durable after a clean shutdown.
    Stopped,
    /// A recovery has given the node up, as this text says.
    Lost(String),
}

/// What waits until the stream is durable up to the frame `until`.
#[derive(Default)]
pub(crate) struct HeldBack {
    until: FrameSeq,
    persists: Vec<PersistToken>,
    pub(crate) sends: Vec<(CoreAddr, PeerMessage)>,
}

/// A core that runs.
pub struct Core {
    pub(crate) config: WorkerConfig,
    pub(crate) wal: Wal,
    pub(crate) multi: MultiRaft,
    pub(crate) snapshots: Snapshots,
    pub(crate) requests: Requests,
    pub(crate) parked: Vec<RequestId>,
    /// For shards without a replica on this node: a node where a replica was found.
    pub(crate) members_found: BTreeMap<ShardId, NodeId>,
    pub(crate) connections: Connections,
    pub(crate) held: VecDeque<HeldBack>,
    pub(crate) founders: Founders,
    pub(crate) agent: Agent,
    /// Is there while this core leads the meta shard.
    pub(crate) placement_driver: Option<PlacementDriver>,
    /// The last frame with tombstones that the start has written; `FrameSeq::MAX` once this core has reported that its
    /// stream holds everything that was found.
    pub(crate) settled_at: Option<FrameSeq>,
    pub(crate) settling: Settling,
    pub(crate) disk_watch: DiskWatch,
    pub(crate) promise: DurablePromise,
    pub(crate) housekeeping_at: Nanos,
    pub(crate) backpressure: Backpressure,
    pub(crate) stopping: Option<Stopping>,
    pub(crate) output: Output,
    pub(crate) outbox: Outbox,
    pub(crate) expired: Vec<RequestId>,
    pub(crate) latencies: Vec<u64>,
}

impl Core {
    // ---- inputs

    /// Takes one input.
    ///
    /// # Errors
    /// A write failed: the core must stop.
    pub fn take(&mut self, now: Nanos, input: Input, effects: &mut Effects) -> Result<(), Failure> {
        match input {
            Input::Request { id, deadline, park_until, request } => {
                add(&self.config.metrics.requests, 1);
                self.admit(now, Origin::Local(id), deadline, park_until, request, effects);
            }
            Input::Frame { from, body } => {
                if let Some(batch) = self.receive(from, codec::decode(body), effects) {
                    self.on_batch(now, from, batch, effects);
                }
            }
            Input::Support { from, body } => {
                if let Some(message) = self.receive(from, codec::decode_support(&body), effects) {
                    self.multi.receive_support(now, from, message);
                }
            }
            Input::Control { from, body } => {
                if let Some(message) = self.receive(from, ControlMessage::decode(&body), effects) {
                    self.on_control(now, from, message, effects);
                }
            }
            Input::Arriving { from } => {
                self.connections.heard(from);
                self.multi.on_arriving(now, from);
            }
            Input::Disk { op, result } => self.on_disk(now, op, result, effects)?,
            Input::PeerUp { peer, .. } if self.maybe_bar(peer, effects) => {}
            Input::PeerUp { peer, cores, version } => self.peer_up(now, peer, cores, version),
            Input::PeerDown { peer } => self.peer_down(now, peer, effects),
            Input::SendQueue { peer, bytes } => self.connections.on_send_queue(peer, bytes),
            Input::FrameDropped { peer } => self.frame_dropped(peer),
            Input::Core { message, .. } => self.on_core(now, &message, effects),
            Input::Tune(tuning) => self.tune(now, &tuning),
            Input::Shutdown => self.stop(now),
        }
        Ok(())
    }

    /// Counts a frame in. One that can't be decoded ends its connection.
    fn receive<T>(
        &mut self,
        from: CoreAddr,
        decoded: Result<T, codec::CodecError>,
        effects: &mut Effects,
    ) -> Option<T> {
        add(&self.config.metrics.frames_received, 1);
        self.connections.heard(from);
        decoded.map_err(|error| effects.disconnects.push((from, error.into()))).ok()
    }

    fn on_batch(&mut self, now: Nanos, from: CoreAddr, mut batch: PeerBatch, effects: &mut Effects) {
        let is_older = !self.connections.has_control_frames(from);
        let is_for_worker =
            |message: &mut _| matches!(message, PeerMessage::Request { .. } | PeerMessage::Answer { .. });
        for message in batch.messages.extract_if(.., is_for_worker) {
            let is_meta =
                |id| self.requests.get_mut(RequestId(id)).is_some_and(|it| it.op.lane() == Lane::Meta);
            if is_older && let Some(control) = v5::decode(&message, is_meta) {
                self.on_control(now, from, control, effects);
                continue;
            }
            match message {
                // An older node passes on whatever its clients send.
                PeerMessage::Request { id, request: Request::Write { command, .. }, .. }
                    if is_older && let Err(refusal) = refuse_step(&command) =>
                {
                    self.outbox.send(from, PeerMessage::Answer { id, answer: Answer::Refused(refusal) });
                }
                PeerMessage::Request { id, remaining_ns, request, .. } => {
                    let deadline = now.saturating_add(remaining_ns);
                    self.admit(now, Origin::Peer(from, id), deadline, deadline, request.into(), effects);
                }
                PeerMessage::Answer { id, answer } => {
                    self.on_answer(now, RequestId(id), answer.into(), Some(from), effects);
                }
                _ => unreachable!("only requests and answers are taken out"),
            }
        }
        if !batch.is_empty() {
            self.multi.receive(now, from, batch);
        }
    }

    fn on_disk(
        &mut self,
        now: Nanos,
        op: OpId,
        result: DiskResult,
        effects: &mut Effects,
    ) -> Result<(), Failure> {
        match op.owner {
            OpOwner::Wal => self
                .wal
                .on_disk(now, op.number, result, &mut effects.disk)
                .map_err(|failure| Failure::Disk(failure.to_string())),
            OpOwner::Store => {
                self.snapshots.on_disk(op.number, result, &mut self.multi, &mut effects.disk);
                Ok(())
            }
            OpOwner::Boot => self.on_boot_disk(now, op.number, result, effects),
            OpOwner::Recovery(_) => Ok(()),
        }
    }

    /// A connection is up.
    pub fn peer_up(&mut self, now: Nanos, peer: CoreAddr, cores: u16, version: u16) {
        self.connections.up(peer, cores, version);
        match version >= codec::SUPPORT_VERSION {
            true => self.multi.supporting_peer_up(now, peer, cores),
            false => self.multi.peer_up(now, peer.node, cores),
        }
        self.housekeeping_at = now;
    }

    // ---- the turn

    /// Does everything that the inputs since the last turn ask for.
    ///
    /// # Errors
    /// The core must stop.
    pub fn turn(&mut self, now: Nanos, effects: &mut Effects) -> Result<Progress, Failure> {
        self.watch_disk(now);
        self.multi.tick(now);
        self.expire(now, effects);
        if now >= self.housekeeping_at {
            if let Some(why) = self.maybe_leave_as_lost(effects) {
                return Ok(Progress::Lost(why));
            }
            self.housekeep(now, effects);
        }
        self.promise.turn(now, &mut self.wal, &mut self.multi);
        self.release_durable();
        self.collect(now, effects);
        self.wal.tick(now, &mut effects.disk);
        self.wal.submit(now, &mut effects.disk);
        self.report_settled(now, effects);
        self.send(effects);
        self.count();
        Ok(self.go_on_stopping(now, effects))
    }

    /// The replicas.
    pub fn multi(&self) -> &MultiRaft {
        &self.multi
    }

    /// The shards whose replicas were stepped in the last turn.
    pub fn turned(&self) -> &[ShardId] {
        &self.output.turned
    }

    /// Whether another turn would do something at once.
    pub fn has_work(&self) -> bool {
        self.multi.has_work() || (self.stopping.is_some() && !self.outbox.is_empty())
    }

    /// Tells the replicas whether the log's disk stalls, and the operator whether it is stuck.
    fn watch_disk(&mut self, now: Nanos) {
        let core = self.config.me;
        match self.disk_watch.turn(now, self.wal.waiting_since(), self.wal.answers()) {
            None => {}
            Some(Change::Stuck) => {
                add(&self.config.metrics.wal_stuck, 1);
                let why = if lacks_segments(&self.config, &self.wal) { "is full" } else { "doesn't answer" };
                tracing::error!(%core, "the log's disk {why}: this core stops leading if other nodes do better");
            }
            Some(Change::Answers { after }) => {
                let ms = after / MS;
                tracing::warn!(%core, ms, "the log's disk answers again: this core may lead again");
            }
        }
        self.multi.set_stalled(now, self.disk_watch.is_stalled(), self.disk_watch.half_patience());
    }

    /// Releases, in order, what has waited for the log to become durable.
    fn release_durable(&mut self) {
        let durable = self.wal.durable();
        while self.held.front().is_some_and(|held| held.until <= durable) {
            let held = self.held.pop_front().expect("looked at in the condition");
            self.multi.persisted(&held.persists);
            for (peer, message) in held.sends {
                self.outbox.send(peer, message);
            }
        }
    }

    /// Keeps what has to wait until all records so far are durable. The turns of one frame share one list.
    fn hold_back(&mut self, output: &mut Output) {
        if output.persists.is_empty() && output.sends_after.is_empty() {
            return;
        }
        let until = self.wal.barrier();
        let mut held = self.held.pop_back_if(|held| held.until == until).unwrap_or_default();
        held.until = until;
        held.persists.append(&mut output.persists);
        held.sends.append(&mut output.sends_after);
        self.held.push_back(held);
    }

    fn collect(&mut self, now: Nanos, effects: &mut Effects) {
        let mut output = std::mem::take(&mut self.output);
        output.turned.clear();
        backpressure::refuse_proposals(&self.config, &mut self.wal, &mut self.multi);
        self.multi.collect_into(
            now,
            &mut output,
            &mut Encoding { wal: &mut self.wal, outbox: &mut self.outbox },
        );
        for &shard in &output.turned {
            self.config.cells.refresh(shard, &self.multi);
        }
        self.pass_splits_on(now, effects);
        self.hold_back(&mut output);
        for (peer, batch) in std::mem::take(&mut output.sends) {
            self.outbox.send_batch(peer, batch);
        }
        self.pass_answers_on(now, &mut output.answers, effects);
        self.pass_transactions_on(now, effects);
        effects.chores.extend(self.multi.take_frozen().into_iter().map(Chore::Absorb));
        self.note_leaders(&output.leaders, effects);
        self.unpark_split(now, &output.leaders, effects);
        output.leaders.clear();
        for shard in self.multi.take_destroyed() {
            self.config.metrics.change_leaders().remove(&shard);
        }
        for save in output.dump_saves.drain(..) {
            self.snapshots.save(save, &mut effects.disk);
        }
        for read in output.dump_reads.drain(..) {
            self.snapshots.read(read, &mut effects.disk);
        }
        for job in output.jobs.drain(..) {
            self.snapshots.run(job, false, &mut effects.disk);
        }
        for job in output.stagings.drain(..) {
            self.snapshots.run(job, true, &mut effects.disk);
        }
        for remove in output.dump_removes.drain(..) {
            self.snapshots.remove(remove, &mut effects.disk);
        }
        // A node creates no replica before its founding is decided. The leader that ordered one repeats the order.
        for descriptor in output.creates.drain(..).filter(|_| self.founders.is_decided()) {
            let machine = self.config.machine(descriptor.shard);
            self.multi.create(now, descriptor, machine);
        }
        for RefusedMessage { peer, shard, from, why } in output.refused.drain(..) {
            let me = self.config.me;
            tracing::warn!(core = %me, %peer, %shard, %from, %why, "a peer's message is refused; is the peer faulty?");
        }
        self.output = output;
    }

    fn pass_answers_on(&mut self, now: Nanos, answers: &mut Vec<(RequestId, Answer)>, effects: &mut Effects) {
        let mut answers = answers.drain(..);
        while let Some((id, answer)) = answers.next() {
            if let Some((ahead, _)) = answers.as_slice().get(ANSWERS_AHEAD) {
                self.requests.prefetch(*ahead);
            }
            self.on_answer(now, id, answer.into(), None, effects);
        }
    }

    fn send(&mut self, effects: &mut Effects) {
        self.multi.take_support(|peer, message| {
            self.connections.said(peer);
            effects.urgent_sends.push((peer, counted(&self.config, codec::encode_support(&message))));
        });
        self.outbox.flush(self.config.me.node, &mut self.connections, |peer, frame, is_urgent| {
            let frames = if is_urgent { &mut effects.urgent_sends } else { &mut effects.sends };
            frames.push((peer, counted(&self.config, frame)));
        });
    }

    fn housekeep(&mut self, now: Nanos, effects: &mut Effects) {
        self.housekeeping_at = now + HOUSEKEEPING_NS;
        self.look_after_connections(effects);
        self.look_after_founding(now, effects);
        for id in std::mem::take(&mut self.parked) {
            match self.requests.get_mut(id) {
                Some(pending) if pending.place != Place::Parked => {}
                Some(pending) if pending.park_until <= now && now < pending.deadline => {
                    self.finish(now, id, Reply::Refused(Refusal::NotLeader { leader: None }), effects);
                }
                Some(_) => self.try_once(now, id, effects),
                None => {}
            }
        }
        self.look_after_cluster(now, effects);
        self.look_after_transactions(now, effects);
        self.look_after_repairs(now);
        self.look_after_checks(now);
        self.backpressure.free_space(now, &self.config, &mut self.wal, &mut self.multi);
        let gone = self.config.cells.views.take_gone(now);
        if !gone.is_empty() {
            self.multi.free(gone);
        }
        backpressure::report_fitness(&self.config, &self.multi);
        self.count_stalled();
    }

    fn count_stalled(&self) {
        let (metric, stalled) = (&self.config.metrics.replicas_standing, self.multi.standing_still() as u64);
        if stalled > metric.load(Ordering::Relaxed) {
            tracing::error!(core = %self.config.me, stalled, "replicas apply nothing; `floe status` names them");
        }
        set(metric, stalled);
    }

    fn look_after_connections(&mut self, effects: &mut Effects) {
        let connections::Overdue { stuck, owed } = self.connections.look();
        effects.disconnects.extend(stuck.into_iter().map(|peer| (peer, DisconnectReason::Silent)));
        for peer in owed {
            self.outbox.send_batch(peer, PeerBatch::default());
        }
    }

    /// Notes new leaders. The lock is taken once for all of them, since there are many after a node's death.
    fn note_leaders(&self, changed: &[(ShardId, Option<NodeId>)], effects: &mut Effects) {
        if changed.is_empty() {
            return;
        }
        self.config
            .metrics
            .change_leaders()
            .extend(changed.iter().copied().filter(|(shard, _)| *shard != ShardId::META));
        for &(shard, leader) in changed {
            tracing::debug!(core = %self.config.me, %shard, ?leader, "leader");
            effects.events.push(Event::Leader { shard, leader });
        }
    }

    fn count(&mut self) {
        let metrics = &self.config.metrics;
        if !self.latencies.is_empty() {
            metrics.request_latency.record_all(self.latencies.drain(..));
        }
        let wal = self.wal.stats();
        if !wal.write_latencies_ns.is_empty() {
            metrics.wal_write_latency.record_all(wal.write_latencies_ns);
        }
        set(&metrics.wal_writes, wal.frames);
        set(&metrics.wal_bytes, wal.bytes);
        set(&metrics.wal_entries, wal.entries);
        set(&metrics.wal_queued_bytes, self.wal.queued_bytes() as u64);
        set(&metrics.wal_disk_bytes, self.wal.bytes_used());
        if self.config.me.core == 0 {
            set(&metrics.disk_free_bytes, self.config.disk.free_bytes());
            set(&metrics.disk_full, self.config.disk.fill() as u64);
        }
        set(&metrics.log_memory_bytes, self.multi.log_bytes() as u64);
        set(&metrics.session_bytes, self.multi.session_bytes() as u64);
        set(&metrics.requests_pending, self.requests.len() as u64);
        let shard = self.multi.stats();
        set(&metrics.proposals, shard.proposals);
        set(&metrics.commits, shard.commits);
        set(&metrics.applied, shard.applied);
        set(&metrics.elections, shard.elections);
        set(&metrics.hand_overs, shard.hand_overs);
        set(&metrics.dumps_installed, shard.installs);
        set(&metrics.flushes_postponed, shard.flushes_postponed);
        set(&metrics.reads, shard.reads);
        set(&metrics.read_rounds, shard.read_rounds);
        set(&metrics.messages_refused, shard.messages_refused);
        let liveness = self.multi.liveness();
        set(&metrics.support_lapses, liveness.lapses);
        set(&metrics.support_epochs, liveness.epochs);
        set(&metrics.groups_retrying, liveness.retrying as u64);
        set(&metrics.groups_settling, liveness.settling as u64);
    }

    /// When a turn is wanted without input.
    pub fn deadline(&self) -> Nanos {
        self.multi
            .deadline()
            .min(self.wal.deadline())
            .min(self.requests.earliest())
            .min(self.housekeeping_at)
            .min(self.stopping.as_ref().map_or(Nanos::MAX, Stopping::deadline))
            .min(self.disk_watch.deadline(self.wal.waiting_since()))
    }

    /// Once everything found or bootstrapped at start is durable in this core's stream, core 0 is told.
    fn report_settled(&mut self, now: Nanos, effects: &mut Effects) {
        if !self.founders.is_decided() {
            return;
        }
        let barrier = self.wal.barrier();
        let until = *self.settled_at.get_or_insert(barrier);
        if until != FrameSeq::MAX && self.wal.durable() >= until && self.multi.is_settled() {
            self.settled_at = Some(FrameSeq::MAX);
            let me = self.config.me.core;
            if me == 0 {
                self.on_core(now, &CoreMessage::Settled, effects);
            } else {
                effects.to_cores.push((0, CoreMessage::Settled));
            }
        }
    }

    /// Takes a message from another core of this node, or from this one.
    pub fn on_core(&mut self, now: Nanos, message: &CoreMessage, effects: &mut Effects) {
        match message {
            CoreMessage::Settled => self.settling.core_settled(&mut effects.disk),
            CoreMessage::Boot(record) => self.on_stage(now, record, effects),
            CoreMessage::Half(message) => self.adopt(now, message),
            CoreMessage::SplitFinished { parent, child } => self.multi.finish_split(*parent, *child),
        }
    }
}

/// Counts a frame as sent.
fn counted(config: &WorkerConfig, frame: OutFrame) -> OutFrame {
    add(&config.metrics.frames_sent, 1);
    add(&config.metrics.bytes_sent, frame.len() as u64);
    frame
}

/// Encodes a turn's records and messages as the replicas hand them out.
struct Encoding<'a> {
    wal: &'a mut Wal,
    outbox: &'a mut Outbox,
}

impl Sink for Encoding<'_> {
    fn write(&mut self, write: LogWrite) {
        self.wal.append(record(write));
    }

    fn write_entries(&mut self, shard: ShardId, replica: ReplicaId, entries: Entries<'_>) {
        self.wal.append_entries(shard, replica, entries);
    }

    fn prefetch(&self, shard: ShardId) {
        self.wal.prefetch(shard);
    }

    fn send(&mut self, peer: CoreAddr, message: PeerMessage) {
        self.outbox.send(peer, message);
    }

    fn send_append(&mut self, peer: CoreAddr, shard: ShardId, epoch: Epoch, append: LentAppend<'_>) {
        self.outbox.send_append(peer, shard, epoch, append);
    }
}

fn record(write: LogWrite) -> Record {
    match write {
        LogWrite::Entries { shard, replica, entries } => Record::Entries { shard, replica, entries },
        LogWrite::HardState { shard, replica, state } => Record::HardState { shard, replica, state },
        LogWrite::TruncatePrefix { shard, replica, flushed, generation } => {
            Record::TruncatePrefix { shard, replica, flushed, generation }
        }
        LogWrite::SnapshotInstall { shard, replica, mark, generation, descriptor, keep_suffix } => {
            Record::SnapshotInstall { shard, replica, mark, generation, descriptor, keep_suffix }
        }
        LogWrite::Tombstone { shard, lowest_replica } => Record::ShardTombstone { shard, lowest_replica },
        LogWrite::Reset(state) => Record::ShardReset(state),
    }
}

/// How long the log's disk may take for a call. The default is the upper election timeout.
pub(crate) fn patience(config: &WorkerConfig) -> Nanos {
    match config.wal.stuck_after {
        Some(after) => u64::try_from(after.as_nanos()).unwrap_or(Nanos::MAX),
        None => config.shard.raft.election_timeout_max_ns,
    }
}
