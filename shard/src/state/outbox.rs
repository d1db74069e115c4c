//! [`TurnOutbox`] collects the output that a core produces between two turns, and remembers who waits for each result.
//!
//! Every component adds messages, answers and disk work here, and the end of the turn moves them into the `Output`.
//!
//! A *job* is work of a state machine that may block on the disk. It runs on a background thread, and the core
//! never waits for it. A command that needs a job therefore delays only its own shard. Each job has a token, under
//! which the outbox keeps a `Waiter` that says what to do with the result.

mod callers;
mod contention;
mod deferring_shards;
mod page_in_flight;
mod read_budget;

pub(crate) use page_in_flight::{PageInFlight, Requester};
pub(crate) use read_budget::DeferredRead;

use crate::machine::job::JobResult;
use crate::machine::{Job, JobDone, QueryResult, StateView};
use crate::message::activity::{Activity, ActivityKind};
use crate::message::descriptor::Descriptor;
use crate::message::ids::{CoreAddr, ShardId};
use crate::message::leader_request::{ChangesFound, ChangesResponse, LeaderResponse, Page};
use crate::message::ownership::SerializedState;
use crate::message::peer::PeerMessage;
use crate::message::request::{Query, Rejection, RequestId, ShardResponse};
use crate::message::status::Stats;
use crate::state::output::{Event, Output, RejectedMessage, SnapshotRead, SnapshotRemove, SnapshotSave};
use crate::state::sink::Sink;
use bytes::Bytes;
use callers::Callers;
use contention::Contention;
use deferring_shards::DeferringShards;
use floe_raft::{ReplicaId, Term};
use read_budget::ReadBudget;
use std::collections::BTreeMap;

/// The most invalid messages that one turn reports individually.
const REJECTED_REPORTED_MAX: usize = 4;

/// What is waiting for a job's result.
pub(crate) enum Waiter {
    /// A replica that cannot apply its next command until the job has fetched its rows.
    Command(ShardId, ReplicaId),
    /// A replica holds this request's command until the job has read its rows.
    Preread(ShardId, ReplicaId, RequestId),
    /// A get or a scan. `state` is the view that the job reads, if the scan can continue in it.
    Read { id: RequestId, query: Query, state: Option<StateView> },
    /// A custom query of the state machine.
    Query(RequestId),
    /// A transaction's read of a page from this shard.
    Page(ShardId, Box<PageInFlight>),
    /// A replica that is receiving a snapshot. The job stages one chunk of it.
    Chunk(ShardId, ReplicaId),
    /// The job reads a chunk of this shard's files for a follower.
    FileRead(ShardId),
    /// The job looks for the key at which this shard should split.
    SplitKey(ShardId, JobResult<Option<Bytes>>),
    /// The job serializes this shard's state for a merge.
    Merge(ShardId, SerializedState),
    /// A request for the size of a range, in bytes and rows.
    Size(RequestId, JobResult<(u64, u64)>),
    /// A page for a watch or an expiry sweep, which is read at this version.
    Rows(RequestId, u64, JobResult<Page>),
    /// The job only frees memory.
    Nobody,
}

impl Waiter {
    /// Whether the job's result holds rows, so that the job needs a place in the read budget.
    fn needs_read_budget(&self) -> bool {
        matches!(self, Self::Read { .. } | Self::Query(_) | Self::Page(..) | Self::Rows(..))
    }
}

/// The pending output of the next turn ([`Output`]), the open requests, and the jobs in progress.
#[derive(Default)]
pub struct TurnOutbox {
    sends: Vec<(CoreAddr, PeerMessage)>,
    answers: Vec<(RequestId, ShardResponse)>,
    jobs: BTreeMap<u64, Waiter>,
    last_job: u64,
    last_number: u64,
    rejected_in_turn: usize,
    /// A request whose reply is in here stays open until the end of the turn.
    pub(crate) events: Vec<Event>,
    /// Events for the log output. They are kept apart because they must not cause a turn.
    pub(crate) notices: Vec<Event>,
    /// The number of transaction requests that found an earlier read invalidated.
    pub(crate) conflicts: u64,
    pub(crate) contention: Contention,
    /// See [`crate::MultiRaft::enable_transaction_shortcuts`].
    pub(crate) takes_transaction_shortcuts: bool,
    pub(crate) deferring_shards: DeferringShards,
    /// The cluster's identity, or 0 if it is not known yet.
    pub(crate) origin: u128,
    /// The number of watch polls that found a gap.
    pub(crate) gaps: u64,
    /// The disk space available for snapshots to or from other nodes. `None` means unlimited.
    pub(crate) disk_room: Option<u64>,
    /// The size of the values that the entry being applied has produced beyond its own bytes.
    pub(crate) computed_bytes: usize,
    pub(crate) callers: Callers,
    pub(crate) read_budget: ReadBudget,
    pub(crate) stats: Stats,
}

impl TurnOutbox {
    /// The number of requests that have not been answered yet.
    pub fn open_requests(&self) -> usize {
        self.callers.open()
    }

    /// Counters of the work done since the start.
    pub fn stats(&self) -> Stats {
        self.stats
    }

    /// The number of requests that are waiting for a lock or a pause.
    pub fn blocked_requests(&self) -> usize {
        self.callers.blocked()
    }

    /// The number of transaction retries whose first read was served by this core.
    pub fn transaction_retries(&self) -> u64 {
        self.contention.retries
    }

    /// Sets how much disk space a snapshot may take that is made for a follower or received from a leader.
    pub fn set_disk_room(&mut self, bytes: u64) {
        self.disk_room = Some(bytes);
    }

    /// Sets the cluster's identity. No watch is served before this is called.
    pub fn set_origin(&mut self, origin: u128) {
        self.origin = origin;
    }

    /// Sets how many requests may wait for locks and pauses. The initial limit is 0.
    pub fn limit_blocked(&mut self, requests_max: usize) {
        self.callers.blocked_max = requests_max;
    }

    /// The number of reads and validations that found their optimistic lock broken since the last call.
    pub fn take_conflicts(&mut self) -> u64 {
        std::mem::take(&mut self.conflicts)
    }

    /// Queues a message, or drops it if there is no route.
    pub(crate) fn send(&mut self, route: Option<CoreAddr>, message: PeerMessage) {
        if let Some(to) = route {
            self.sends.push((to, message));
        }
    }

    pub(crate) fn answer(&mut self, id: RequestId, answer: ShardResponse) {
        self.callers.answer(id, answer, &mut self.answers);
    }

    /// Answers a read whose job is done.
    pub(crate) fn answer_read(
        &mut self,
        id: RequestId,
        done: Result<JobDone, String>,
        answer: impl FnOnce(QueryResult) -> ShardResponse,
    ) {
        self.stats.reads += 1;
        match done {
            Ok(JobDone::Read(found)) => self.answer(id, answer(found)),
            Ok(other) => panic!("a read completed with {other:?}"),
            Err(reason) => self.answer(id, ShardResponse::Rejected(Rejection::Unavailable { reason })),
        }
    }

    pub(crate) fn respond(&mut self, id: RequestId, response: LeaderResponse) {
        self.events.push(Event::Response(id, response));
    }

    pub(crate) fn respond_with_changes(&mut self, id: RequestId, version: u64, found: ChangesFound) {
        self.gaps += u64::from(matches!(found, ChangesFound::Gap(_)));
        self.read_budget.spend(found.size());
        self.respond(
            id,
            LeaderResponse::Changes(ChangesResponse { origin: self.origin, version, found }.into()),
        );
    }

    pub(crate) fn respond_with_conflict(&mut self, id: RequestId, read: Option<usize>) {
        self.conflicts += 1;
        self.respond(id, LeaderResponse::Broken { read: read.map(|at| at as u32) });
    }

    /// Reports something for the log output.
    pub(crate) fn report(&mut self, shard: ShardId, term: Term, kind: ActivityKind) {
        self.notices.push(Event::Activity(Box::new(Activity { shard, term, kind })));
    }

    /// Returns a number that is unique on this core.
    pub(crate) fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    /// Whether the disk has room for a snapshot. If not, the shard is recorded for a warning to the operator.
    pub(crate) fn has_room_for(&mut self, shard: ShardId, bytes: u64) -> bool {
        let has_room = self.disk_room.is_none_or(|room| bytes <= room);
        if !has_room {
            self.notices.push(Event::OutOfRoom(shard, bytes));
        }
        has_room
    }

    pub(crate) fn save_snapshot(&mut self, save: SnapshotSave) {
        self.events.push(Event::SaveSnapshot(save));
    }

    pub(crate) fn read_snapshot(&mut self, read: SnapshotRead) {
        self.events.push(Event::ReadSnapshot(read));
    }

    pub(crate) fn remove_snapshot(&mut self, shard: ShardId, replica: ReplicaId, generation: u64) {
        self.events.push(Event::RemoveSnapshot(SnapshotRemove { shard, replica, generation }));
    }

    pub(crate) fn create_replica(&mut self, descriptor: Descriptor) {
        self.events.push(Event::Create(descriptor));
    }

    /// Counts a message that no correct peer would send. The first few of each turn are reported.
    pub(crate) fn reject(&mut self, refused: RejectedMessage) {
        self.stats.messages_refused += 1;
        if self.rejected_in_turn < REJECTED_REPORTED_MAX {
            self.rejected_in_turn += 1;
            self.events.push(Event::Rejected(refused));
        }
    }

    /// Queues a job and returns its token. A read job may have to wait for a free place in the read budget.
    pub(crate) fn start_job(&mut self, waiter: Waiter, job: Job) -> u64 {
        self.last_job += 1;
        let job = (self.last_job, job);
        let admitted = if waiter.needs_read_budget() { self.read_budget.admit_job(job) } else { Some(job) };
        if let Some((token, job)) = admitted {
            self.events.push(Event::Job { token, job, is_long: matches!(waiter, Waiter::Chunk(..)) });
        }
        self.jobs.insert(self.last_job, waiter);
        self.last_job
    }

    /// Returns what was waiting for a finished job, and starts a queued read job if this one has freed a place.
    pub(crate) fn finish_job(&mut self, token: u64) -> Waiter {
        let waiter = self.jobs.remove(&token).unwrap_or_else(|| panic!("job {token} was never requested"));
        if waiter.needs_read_budget()
            && let Some((token, job)) = self.read_budget.on_job_done()
        {
            self.events.push(Event::Job { token, job, is_long: false });
        }
        waiter
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.sends.is_empty()
            && !self.read_budget.has_deferred()
            && self.answers.is_empty()
            && self.events.is_empty()
    }

    pub(crate) fn move_to(&mut self, out: &mut Output, sink: &mut dyn Sink) {
        for (to, message) in self.sends.drain(..) {
            sink.send(to, message);
        }
        out.answers.append(&mut self.answers);
        if self.events.is_empty() && self.notices.is_empty() {
            return;
        }
        for event in &self.events {
            if let Event::Response(id, _) | Event::Resumed(id, _) = event {
                self.callers.close(*id);
            }
        }
        self.rejected_in_turn = 0;
        // These lists are taken, so that a burst leaves no large buffer behind.
        out.events.extend(std::mem::take(&mut self.notices));
        out.events.extend(std::mem::take(&mut self.events));
    }
}
