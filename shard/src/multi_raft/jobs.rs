//! Jobs: work of state machines that may have to wait for the disk. The core never waits for one.
//!
//! Three things do: a replica's next command, and only that replica's applying stands still; a caller's read; a
//! snapshot that a replica receives.

use super::MultiRaft;
use super::next_output::NextOutput;
use crate::group::{Fetching, Replica};
use crate::ids::ShardId;
use crate::machine::{Job, JobDone, StateView};
use crate::request::{Answer, Query, Refusal, RequestId};
use crate::snapshot::RETRY_AFTER_NS;
use floe_raft::ReplicaId;
use std::collections::BTreeMap;

/// Whoever waits for a job.
enum Waits {
    /// A replica can't apply its next command before.
    Command { shard: ShardId, replica: ReplicaId },
    /// A caller has asked this. `state` is what the job reads, if a scan can go on in it.
    Read { id: RequestId, query: Query, state: Option<StateView> },
    /// A replica receives a snapshot, and the job stages a chunk of it.
    Chunk { shard: ShardId, replica: ReplicaId },
    /// The job looks for the key at which this shard should split.
    Middle(ShardId),
    /// Nobody.
    Nobody,
}

/// The jobs of one core that are under way.
#[derive(Default)]
pub(crate) struct Jobs {
    waiting: BTreeMap<u64, Waits>,
    next: u64,
}

impl Jobs {
    fn start(&mut self, waits: Waits, job: Job, next_output: &mut NextOutput) -> u64 {
        let token = self.await_by(waits);
        next_output.jobs.push((token, job));
        token
    }

    /// Notes who waits, and returns the job's number.
    fn await_by(&mut self, waits: Waits) -> u64 {
        self.next += 1;
        self.waiting.insert(self.next, waits);
        self.next
    }

    /// Stages a chunk of a snapshot that a replica receives; returns the job's number.
    pub(crate) fn stage(
        &mut self,
        shard: ShardId,
        replica: ReplicaId,
        job: Job,
        next_output: &mut NextOutput,
    ) -> u64 {
        let token = self.await_by(Waits::Chunk { shard, replica });
        next_output.stagings.push((token, job));
        token
    }

    /// Looks for the middle of a shard's rows.
    pub(crate) fn find_middle(&mut self, shard: ShardId, job: Job, next_output: &mut NextOutput) -> u64 {
        self.start(Waits::Middle(shard), job, next_output)
    }

    /// Brings into memory what the replica's next command needs.
    pub(crate) fn fetch(&mut self, replica: &mut Replica, next_output: &mut NextOutput) {
        assert!(replica.work.fetching.is_none(), "{}: one command at a time waits", replica.shard);
        let waits = Waits::Command { shard: replica.shard, replica: replica.id };
        replica.work.fetching = Some(Fetching::Runs(self.start(waits, replica.machine.fetch(), next_output)));
    }

    /// Reads in the background. `state` is what the job reads, if a scan can go on in it.
    pub(crate) fn read(
        &mut self,
        (id, query): (RequestId, Query),
        (job, state): (Job, Option<StateView>),
        next_output: &mut NextOutput,
    ) {
        self.start(Waits::Read { id, query, state }, job, next_output);
    }
}

impl MultiRaft {
    /// Reads a state that was taken earlier. That may have to wait for the disk, so a job does it. The answer follows
    /// in [`crate::Output::answers`].
    pub fn read_in(&mut self, id: RequestId, query: Query, state: StateView) {
        let (asked, view) = (query.clone(), state.clone());
        let job = Box::new(move || view.view.read(&asked, &view.range).map(JobDone::Read));
        self.callers.opened();
        self.jobs.read((id, query), (job, Some(state)), &mut self.next_output);
    }

    /// Frees states that nobody reads any more. A job does it: there may be much that only they hold.
    pub fn free(&mut self, states: Vec<StateView>) {
        let job = Box::new(move || {
            drop(states);
            Ok(JobDone::Done)
        });
        self.jobs.start(Waits::Nobody, job, &mut self.next_output);
    }

    /// A job of [`crate::Output::jobs`] or [`crate::Output::stagings`] is done, or has failed. A read that failed is
    /// refused, a transfer is given up, and what a command needs is asked for again a second later.
    pub fn job_done(&mut self, token: u64, done: Result<JobDone, String>) {
        match self.jobs.waiting.remove(&token) {
            Some(Waits::Command { shard, replica }) => self.fetched(token, (shard, replica), done),
            Some(Waits::Nobody) => {}
            Some(Waits::Middle(shard)) => self.on_middle(shard, token, done),
            Some(Waits::Chunk { shard, replica }) => {
                // If there is no such replica, it was destroyed meanwhile.
                if let Some(slot) = self.slot_of(shard, replica) {
                    self.on_staged(token, slot, done);
                    self.touch(slot);
                }
            }
            Some(Waits::Read { id, query, state }) => {
                let answer = match done {
                    Ok(JobDone::Read(found)) => found.into_answer(&query, || state),
                    Ok(other) => panic!("a read was answered by {other:?}"),
                    Err(reason) => Answer::Refused(Refusal::Unavailable { reason }),
                };
                self.stats.reads += 1;
                self.callers.answer(id, answer, &mut self.next_output.answers);
            }
            None => panic!("job {token} was never asked for"),
        }
    }

    fn fetched(&mut self, token: u64, (shard, replica): (ShardId, ReplicaId), done: Result<JobDone, String>) {
        // If there is no such replica, it was destroyed meanwhile.
        let Some(slot) = self.slot_of(shard, replica) else { return };
        let replica = &mut self.replicas[slot];
        // Otherwise a leader's snapshot has replaced the state that the job was for.
        if !matches!(replica.work.fetching, Some(Fetching::Runs(runs)) if runs == token) {
            return;
        }
        let again_at = self.now.saturating_add(RETRY_AFTER_NS);
        replica.work.fetching = done.err().map(|why| Fetching::Failed { why, again_at });
        self.touch(slot);
    }
}
