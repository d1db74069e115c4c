//! [`Outbox`]: what a core wants done between two turns, and who waits for the outcome.
//!
//! A *job* is work of a state machine that may have to wait for the disk. The core never waits for one. A command that
//! needs a job holds up its own shard alone.

mod callers;
mod read_budget;

pub(crate) use read_budget::DeferredRead;

use crate::LeaderReply;
use crate::changes::{ChangesReply, Found};
use crate::check::CheckedState;
use crate::descriptor::Descriptor;
use crate::ids::{CoreAddr, ShardId};
use crate::machine::{Job, JobDone, QueryResult, StateView};
use crate::output::{DumpRead, DumpRemove, DumpSave, Output, RefusedMessage};
use crate::ownership::{Awaited, Frozen};
use crate::peer::PeerMessage;
use crate::released::job::JobResult;
use crate::request::{Answer, Query, Refusal, RequestId};
use crate::sink::Sink;
use crate::status::Stats;
use crate::transaction::{Contention, Page, PageUnderWay, Recovery, Resumed};
use bytes::Bytes;
use callers::Callers;
use floe_raft::ReplicaId;
use read_budget::ReadBudget;
use std::collections::BTreeMap;

/// Refused messages of one turn that are reported one by one.
const REFUSED_TOLD_MAX: usize = 4;

/// What a turn has for the core's worker besides its [`Output`], which is released and can't grow.
pub enum Event {
    /// A request to the leader has its reply. Refusals, and the results of cleanups, come as answers instead.
    Reply(RequestId, LeaderReply),
    /// The state is to be held, and the reply to this `Resume` is to name it.
    Resumed(RequestId, Box<Resumed>),
    /// For the node's coordinator.
    Recover(Recovery),
    /// A frozen shard is to be sent to its left neighbour.
    Frozen(Box<Frozen>),
    /// A replica has applied the entry of a check.
    Checked(Box<CheckedState>),
    /// This shard's follower on that core lacks entries which it had acknowledged.
    EntriesLost(ShardId, CoreAddr),
}

/// Who waits for a job.
pub(crate) enum Waiter {
    /// A replica can't apply its next command before.
    Command(ShardId, ReplicaId),
    /// A replica holds this request's command until the job has read its rows.
    Preread(ShardId, ReplicaId, RequestId),
    /// A caller has asked this. `state` is what the job reads, if a scan can go on in it.
    Read { id: RequestId, query: Query, state: Option<StateView> },
    /// A caller has asked a query of the machine's own.
    Query(RequestId),
    /// A transaction has asked this shard for a page.
    Page(ShardId, Box<PageUnderWay>),
    /// A replica receives a snapshot, and the job stages a chunk of it.
    Chunk(ShardId, ReplicaId),
    /// The job reads a chunk of this shard's files for a follower.
    FileRead(ShardId),
    /// The job looks for the key at which this shard should split.
    SplitKey(ShardId, JobResult<Option<Bytes>>),
    /// The job writes this shard's state for a merge.
    Merge(ShardId, Awaited),
    /// A caller has asked for the bytes and the rows of a range.
    Size(RequestId, JobResult<(u64, u64)>),
    /// A watch or a sweep has asked for a page, which is of this version.
    Rows(RequestId, u64, JobResult<Page>),
    /// The job only frees memory.
    Nobody,
}

/// The beginning of the next turn's [`Output`], the open requests, and the jobs under way.
#[derive(Default)]
pub(crate) struct Outbox {
    sends: Vec<(CoreAddr, PeerMessage)>,
    next: Output,
    jobs: BTreeMap<u64, Waiter>,
    last_job: u64,
    last_number: u64,
    /// A request with a reply in here is open until the worker takes that.
    pub(crate) events: Vec<Event>,
    /// Requests of transactions that have found an earlier read changed.
    pub(crate) conflicts: u64,
    pub(crate) contention: Contention,
    /// The cluster's identity; 0 = it isn't known yet.
    pub(crate) origin: u128,
    /// Polls that have found a gap.
    pub(crate) gaps: u64,
    /// What snapshots for followers and from leaders may take of the disk; `None` = any amount.
    pub(crate) disk_room: Option<u64>,
    /// The last shard whose snapshot was too large for that, and its size.
    pub(crate) out_of_room: Option<(ShardId, u64)>,
    pub(crate) callers: Callers,
    pub(crate) read_budget: ReadBudget,
    pub(crate) stats: Stats,
}

impl Outbox {
    /// Drops the message if there is no route.
    pub(crate) fn send(&mut self, route: Option<CoreAddr>, message: PeerMessage) {
        self.sends.extend(route.map(|to| (to, message)));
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
            Ok(other) => panic!("a read was answered by {other:?}"),
            Err(reason) => self.answer(id, Answer::Refused(Refusal::Unavailable { reason })),
        }
    }

    pub(crate) fn reply(&mut self, id: RequestId, reply: LeaderReply) {
        self.events.push(Event::Reply(id, reply));
    }

    pub(crate) fn reply_changes(&mut self, id: RequestId, version: u64, found: Found) {
        self.gaps += u64::from(matches!(found, Found::Gap(_)));
        self.read_budget.spend(found.size());
        self.reply(id, LeaderReply::Changes(ChangesReply { origin: self.origin, version, found }.into()));
    }

    pub(crate) fn reply_conflict(&mut self, id: RequestId) {
        self.conflicts += 1;
        self.reply(id, LeaderReply::Broken);
    }

    /// A number that this core has never given before.
    pub(crate) fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    /// Whether the disk has room for a snapshot. If not, the operator is told.
    pub(crate) fn has_room_for(&mut self, shard: ShardId, bytes: u64) -> bool {
        let has_room = self.disk_room.is_none_or(|room| bytes <= room);
        self.out_of_room = if has_room { self.out_of_room } else { Some((shard, bytes)) };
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

    /// Counts a message that no working peer sends. The first few of each turn are reported.
    pub(crate) fn refuse(&mut self, refused: RefusedMessage) {
        self.stats.messages_refused += 1;
        if self.next.refused.len() < REFUSED_TOLD_MAX {
            self.next.refused.push(refused);
        }
    }

    /// Returns the job's token.
    pub(crate) fn start_job(&mut self, waiter: Waiter, job: Job) -> u64 {
        self.last_job += 1;
        let job = (self.last_job, job);
        match waiter {
            Waiter::Chunk(..) => self.next.stagings.push(job),
            Waiter::Read { .. } | Waiter::Query(_) | Waiter::Page(..) | Waiter::Rows(..) => {
                self.next.jobs.extend(self.read_budget.admit_job(job))
            }
            _ => self.next.jobs.push(job),
        }
        self.jobs.insert(self.last_job, waiter);
        self.last_job
    }

    pub(crate) fn finish_job(&mut self, token: u64) -> Waiter {
        let waiter = self.jobs.remove(&token).unwrap_or_else(|| panic!("job {token} was never asked for"));
        if let Waiter::Read { .. } | Waiter::Query(_) | Waiter::Page(..) | Waiter::Rows(..) = waiter {
            self.next.jobs.extend(self.read_budget.on_job_done());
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
        out.dump_saves.append(&mut self.next.dump_saves);
        out.dump_reads.append(&mut self.next.dump_reads);
        out.dump_removes.append(&mut self.next.dump_removes);
        out.jobs.append(&mut self.next.jobs);
        out.stagings.append(&mut self.next.stagings);
        out.creates.append(&mut self.next.creates);
        out.refused.append(&mut self.next.refused);
    }
}
