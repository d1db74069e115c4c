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

use crate::activity::{Activity, ActivityKind};
use crate::check::CheckedState;
use crate::descriptor::Descriptor;
use crate::ids::{CoreAddr, ShardId};
use crate::job::JobResult;
use crate::leader_request::{ChangesFound, ChangesReply, LeaderReply, Page, PauseView, TransactionRecovery};
use crate::machine::{Job, JobDone, QueryResult, StateView};
use crate::output::{DumpRead, DumpRemove, DumpSave, Output, RefusedMessage};
use crate::ownership::{Frozen, SerializedState};
use crate::peer::PeerMessage;
use crate::request::{Answer, Query, Refusal, RequestId};
use crate::sink::Sink;
use crate::status::Stats;
use bytes::Bytes;
use callers::Callers;
use contention::Contention;
use deferring_shards::DeferringShards;
use floe_raft::{ReplicaId, Term};
use read_budget::ReadBudget;
use std::collections::BTreeMap;

/// The most invalid messages that one turn reports individually.
const REFUSED_REPORTED_MAX: usize = 4;

/// Output of a turn in addition to [`Output`]. That struct is part of the released API and cannot get new fields.
pub enum Event {
    /// The reply to a `LeaderRequest`. Refusals and the results of cleanups are delivered as answers instead.
    Reply(RequestId, LeaderReply),
    /// The worker must retain this view, and identify it in the reply to the `Resume` request.
    Resumed(RequestId, Box<PauseView>),
    /// An unfinished transaction that the node's coordinator has to recover.
    Recover(TransactionRecovery),
    /// A frozen shard whose state must be sent to its left neighbour.
    Frozen(Box<Frozen>),
    /// A replica has applied the entry of a consistency check.
    Checked(Box<CheckedState>),
    /// This shard's follower on that core has lost entries that it had acknowledged.
    EntriesLost(ShardId, CoreAddr),
    /// Something to write to the log output.
    Activity(Box<Activity>),
}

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
pub(crate) struct TurnOutbox {
    sends: Vec<(CoreAddr, PeerMessage)>,
    next: Output,
    jobs: BTreeMap<u64, Waiter>,
    last_job: u64,
    last_number: u64,
    /// A request whose reply is in here stays open until the worker takes the event.
    pub(crate) events: Vec<Event>,
    /// These are kept apart from `events`, because they must not cause a turn.
    pub(crate) activities: Vec<Activity>,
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
    /// The last shard whose snapshot exceeded `disk_room`, and the snapshot's size.
    pub(crate) out_of_room: Option<(ShardId, u64)>,
    /// The size of the values that the entry being applied has produced beyond its own bytes.
    pub(crate) computed_bytes: usize,
    pub(crate) callers: Callers,
    pub(crate) read_budget: ReadBudget,
    pub(crate) stats: Stats,
}

impl TurnOutbox {
    /// Queues a message, or drops it if there is no route.
    pub(crate) fn send(&mut self, route: Option<CoreAddr>, message: PeerMessage) {
        if let Some(to) = route {
            self.sends.push((to, message));
        }
    }

    pub(crate) fn answer(&mut self, id: RequestId, answer: Answer) {
        self.callers.answer(id, answer, &mut self.next);
    }

    /// Answers a read whose job is done.
    pub(crate) fn answer_read(
        &mut self,
        id: RequestId,
        done: Result<JobDone, String>,
        answer: impl FnOnce(QueryResult) -> Answer,
    ) {
        self.stats.reads += 1;
        match done {
            Ok(JobDone::Read(found)) => self.answer(id, answer(found)),
            Ok(other) => panic!("a read completed with {other:?}"),
            Err(reason) => self.answer(id, Answer::Refused(Refusal::Unavailable { reason })),
        }
    }

    pub(crate) fn reply(&mut self, id: RequestId, reply: LeaderReply) {
        self.events.push(Event::Reply(id, reply));
    }

    pub(crate) fn reply_changes(&mut self, id: RequestId, version: u64, found: ChangesFound) {
        self.gaps += u64::from(matches!(found, ChangesFound::Gap(_)));
        self.read_budget.spend(found.size());
        self.reply(id, LeaderReply::Changes(ChangesReply { origin: self.origin, version, found }.into()));
    }

    pub(crate) fn reply_conflict(&mut self, id: RequestId, read: Option<usize>) {
        self.conflicts += 1;
        self.reply(id, LeaderReply::Broken { read: read.map(|at| at as u32) });
    }

    /// Reports something for the log output.
    pub(crate) fn report(&mut self, shard: ShardId, term: Term, kind: ActivityKind) {
        self.activities.push(Activity { shard, term, kind });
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
            self.out_of_room = Some((shard, bytes));
        }
        has_room
    }

    pub(crate) fn save_snapshot(&mut self, save: DumpSave) {
        self.next.dump_saves.push(save);
    }

    pub(crate) fn read_snapshot(&mut self, read: DumpRead) {
        self.next.dump_reads.push(read);
    }

    pub(crate) fn remove_snapshot(&mut self, shard: ShardId, replica: ReplicaId, generation: u64) {
        self.next.dump_removes.push(DumpRemove { shard, replica, generation });
    }

    pub(crate) fn create_replica(&mut self, descriptor: Descriptor) {
        self.next.creates.push(descriptor);
    }

    /// Counts a message that no correct peer would send. The first few of each turn are reported.
    pub(crate) fn refuse(&mut self, refused: RefusedMessage) {
        self.stats.messages_refused += 1;
        if self.next.refused.len() < REFUSED_REPORTED_MAX {
            self.next.refused.push(refused);
        }
    }

    /// Queues a job and returns its token. A read job may have to wait for a free place in the read budget.
    pub(crate) fn start_job(&mut self, waiter: Waiter, job: Job) -> u64 {
        self.last_job += 1;
        let job = (self.last_job, job);
        match waiter {
            Waiter::Chunk(..) => self.next.stagings.push(job),
            _ if waiter.needs_read_budget() => {
                if let Some(job) = self.read_budget.admit_job(job) {
                    self.next.jobs.push(job);
                }
            }
            _ => self.next.jobs.push(job),
        }
        self.jobs.insert(self.last_job, waiter);
        self.last_job
    }

    /// Returns what was waiting for a finished job, and starts a queued read job if this one has freed a place.
    pub(crate) fn finish_job(&mut self, token: u64) -> Waiter {
        let waiter = self.jobs.remove(&token).unwrap_or_else(|| panic!("job {token} was never requested"));
        if waiter.needs_read_budget()
            && let Some(job) = self.read_budget.on_job_done()
        {
            self.next.jobs.push(job);
        }
        waiter
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.sends.is_empty()
            && !self.read_budget.has_deferred()
            && self.next.answers.is_empty()
            && self.events.is_empty()
            && self.next.dump_saves.is_empty()
            && self.next.dump_reads.is_empty()
            && self.next.dump_removes.is_empty()
            && self.next.jobs.is_empty()
            && self.next.stagings.is_empty()
            && self.next.creates.is_empty()
            && self.next.refused.is_empty()
    }

    pub(crate) fn move_to(&mut self, out: &mut Output, sink: &mut dyn Sink) {
        for (to, message) in self.sends.drain(..) {
            sink.send(to, message);
        }
        out.answers.append(&mut self.next.answers);
        if !self.next.has_rare_work() {
            return;
        }
        out.dump_saves.append(&mut self.next.dump_saves);
        out.dump_reads.append(&mut self.next.dump_reads);
        out.dump_removes.append(&mut self.next.dump_removes);
        out.jobs.append(&mut self.next.jobs);
        out.stagings.append(&mut self.next.stagings);
        out.creates.append(&mut self.next.creates);
        out.refused.append(&mut self.next.refused);
    }
}
