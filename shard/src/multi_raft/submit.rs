//! Requests from callers. Everything is checked here, where it enters, so that what is in a log can be applied.

use super::MultiRaft;
use crate::command::{CommandHead, Stamp, split_head};
use crate::descriptor::Descriptor;
use crate::group::{
    ADMIN_VERSION, AskedChange, HeldCommand, KEEPS_NO_RESULTS, Lifecycle, PendingRead, Replica,
};
use crate::ids::{NodeId, ShardId};
use crate::machine::{BadPayload, Job, QueryResult, StateView};
use crate::request::{Answer, BusyReason, Consistency, Query, Refusal, Request, RequestId, Versioned};
use bytes::Bytes;
use floe_raft::{ChangeError, EntryKind, Nanos, Planted, Refused, is_planted};
use std::time::Duration;

impl MultiRaft {
    /// Takes a request. The answer follows in [`crate::Output::answers`].
    ///
    /// # Errors
    /// The answer, if there is one at once: a refusal, or what a stale read found.
    pub fn submit(&mut self, now: Nanos, id: RequestId, request: Request) -> Result<(), Answer> {
        self.advance_clock(now);
        let shard = request.shard();
        let slot = *self.slots.get(&shard).ok_or(Answer::Refused(Refusal::NoSuchShard { shard }))?;
        match self.replicas[slot].lifecycle {
            Lifecycle::Running => {}
            Lifecycle::Leaving => return Err(Answer::Refused(Refusal::NoSuchShard { shard })),
            Lifecycle::Booting => return Err(Answer::Refused(Refusal::NotLeader { leader: None })),
            Lifecycle::Broken => {
                let reason = self.replicas[slot].work.broken.clone();
                return Err(Answer::Refused(Refusal::Unavailable { reason }));
            }
        }
        if self.replicas[slot].is_unled() {
            self.unled.entry(slot).or_insert(1);
        }
        if self.leadership.on_request(self.now, slot, &mut self.replicas[slot]) {
            self.touch(slot);
        }
        if !self.replicas[slot].is_fed() && matches!(request, Request::Read { .. }) {
            return Err(Answer::Refused(Refusal::NoSuchShard { shard }));
        }
        self.splits.finder.maybe_sample(&self.replicas[slot], &request);
        match request {
            Request::Write { command, .. } => {
                // What was applied stays true, whoever leads and wherever the keys are by now.
                let stamp = CommandHead::split(&command).and_then(|(head, _)| head.stamp);
                stamp.and_then(|stamp| self.replicas[slot].results.get(stamp)).map_or(Ok(()), Err)?;
                self.submit_write(slot, id, command, stamp).map_err(Answer::Refused)?;
                if is_planted(Planted::AnswerBeforeCommit) {
                    self.callers.opened();
                    self.callers.abandon(id);
                    self.touch(slot);
                    let version = self.replicas[slot].raft.last_mark().index;
                    return Err(Answer::Written { version });
                }
            }
            Request::Read { range_epoch, query, consistency, .. } => {
                self.submit_read(slot, PendingRead { id, query, range_epoch, consistency })?;
            }
            Request::TransferLeadership { to, .. } => self.hand_over(slot, id, to)?,
            Request::ChangeMembers { changes, force, .. } => {
                let patient_until = self.now.saturating_add(self.config.raft.election_timeout_max_ns);
                self.ask_change(slot, AskedChange { id: Some(id), changes, force, patient_until })
                    .map_err(Answer::Refused)?;
            }
        }
        self.callers.opened();
        self.touch(slot);
        Ok(())
    }

    /// Nobody waits for the answer any more. What was begun goes on, and its answer is dropped. An answer that is in
    /// an [`crate::Output`] already is not taken back.
    pub fn abandon(&mut self, id: RequestId) {
        self.callers.abandon(id);
    }

    /// Replaces the shard's descriptor, through the log, by a newer one with the same members: with a new range
    /// epoch, range or feature level. The answer is `Done`, once the descriptor is applied.
    ///
    /// # Errors
    /// As [`MultiRaft::submit`]; `WrongEpoch` if the descriptor isn't newer, or changes members.
    pub fn change_descriptor(
        &mut self,
        now: Nanos,
        id: RequestId,
        descriptor: Descriptor,
    ) -> Result<(), Answer> {
        self.advance_clock(now);
        let shard = descriptor.shard;
        let slot = self.running(shard).ok_or(Answer::Refused(Refusal::NoSuchShard { shard }))?;
        let replica = &mut self.replicas[slot];
        let current = &replica.descriptor;
        if !descriptor.epoch.is_newer_than(current.epoch) || descriptor.replicas != current.replicas {
            return Err(Answer::Refused(replica.wrong_epoch()));
        }
        let data = descriptor.encode();
        replica.propose(self.now, id, EntryKind::Admin, ADMIN_VERSION, data).map_err(Answer::Refused)?;
        self.callers.opened();
        self.touch(slot);
        Ok(())
    }

    fn submit_write(
        &mut self,
        slot: usize,
        id: RequestId,
        command: Bytes,
        stamp: Option<Stamp>,
    ) -> Result<(), Refusal> {
        let replica = &self.replicas[slot];
        if !replica.raft.is_leader() {
            return Err(replica.not_leader(replica.raft.leader()));
        }
        self.refuse_if_standing(slot)?;
        let replica = &self.replicas[slot];
        let out_of_memory = self.snapshots.log_budget.is_full().then_some(BusyReason::LogMemory);
        if let Some(reason) = self.admission.refused_for.or(out_of_memory) {
            return Err(Refusal::Busy(reason));
        }
        replica.check_command(&command)?;
        // A cluster whose disks run short must still be able to grow.
        if self.admission.only_deletes
            && replica.shard != ShardId::META
            && !split_head(&command).is_some_and(|(_, payload)| replica.machine.only_deletes(payload))
        {
            return Err(Refusal::Busy(BusyReason::DiskFull));
        }
        stamp.map_or(Ok(()), |stamp| self.admit_stamp(slot, stamp))?;
        let (replica, len) = (&mut self.replicas[slot], command.len());
        let is_full = replica.turn_bytes > 0 && replica.turn_bytes + len > self.config.turn_bytes_max;
        if is_full || !replica.work.held.is_empty() {
            return replica.hold(HeldCommand { id, command }, self.config.raft.uncommitted_bytes_max);
        }
        replica.turn_bytes += len;
        replica.propose(self.now, id, EntryKind::Command, CommandHead::version_of(&command), command)?;
        self.stats.proposals += 1;
        Ok(())
    }

    fn submit_read(&mut self, slot: usize, read: PendingRead) -> Result<(), Answer> {
        let replica = &mut self.replicas[slot];
        let is_leased = replica.raft.lease().is_some_and(|lease| self.now < lease.until);
        if is_leased || read.consistency.allows(replica.age_ns(self.now)) {
            // The turn publishes a view, so that the next reader needn't come here.
            self.queue.push(slot);
            replica.check_read(&read.query, read.range_epoch).map_err(Answer::Refused)?;
            match replica.serve(&read.query, read.range_epoch) {
                Served::Now(answer) => {
                    self.stats.reads += 1;
                    return Err(answer);
                }
                Served::Later(job, state) => {
                    self.jobs.read((read.id, read.query), (job, state), &mut self.next_output);
                }
            }
            return Ok(());
        }
        let may_ask = match read.consistency {
            Consistency::Linearizable => replica.raft.is_leader(),
            Consistency::LinearizableLocal | Consistency::Stale { .. } => replica.raft.leader().is_some(),
        };
        if !may_ask {
            return Err(Answer::Refused(replica.read_refusal(read.consistency, self.now)));
        }
        replica.check_read(&read.query, read.range_epoch).map_err(Answer::Refused)?;
        self.refuse_if_standing(slot).map_err(Answer::Refused)?;
        let replica = &mut self.replicas[slot];
        replica.work.reads.push(read);
        self.wake_by(slot, self.replicas[slot].id);
        Ok(())
    }

    fn hand_over(&mut self, slot: usize, id: RequestId, to: NodeId) -> Result<(), Answer> {
        let replica = &mut self.replicas[slot];
        if !replica.raft.is_leader() {
            return Err(Answer::Refused(replica.not_leader(replica.raft.leader())));
        }
        let Some(target) = replica.descriptor.replica_on(to).map(|place| place.replica) else {
            return Err(Answer::Refused(Refusal::NotAMember { node: to }));
        };
        if target == replica.id {
            return Err(Answer::Done);
        }
        if replica.work.handing_over.is_some() {
            return Err(Answer::Refused(Refusal::Busy(BusyReason::Transfer)));
        }
        let began = replica.raft.transfer_leadership(self.now, target);
        began.map_err(|why| match why {
            Refused::NotAVoter => Answer::Refused(Refusal::NotAMember { node: to }),
            why => Answer::Refused(replica.refusal(why)),
        })?;
        replica.work.handing_over = Some((id, target));
        self.watched.insert(slot);
        Ok(())
    }

    /// The descriptor that is in force at the shard's replica here.
    pub fn descriptor(&self, shard: ShardId) -> Option<&Descriptor> {
        self.slots.get(&shard).map(|&slot| &self.replicas[slot].descriptor)
    }
}

impl Replica {
    /// Checks a command's epoch, form, limits and range.
    fn check_command(&self, command: &[u8]) -> Result<(), Refusal> {
        let malformed = |reason| Refusal::BadCommand { reason };
        let Some((head, payload)) = CommandHead::split(command) else {
            return Err(malformed("shorter than a command's head".to_owned()));
        };
        if head.stamp.is_some() && !self.keeps_results() {
            return Err(malformed(format!("exactly-once writes aren't possible here: {KEEPS_NO_RESULTS}")));
        }
        if head.range_epoch != self.descriptor.epoch.range {
            return Err(self.wrong_epoch());
        }
        self.machine.check(payload, &self.descriptor.range).or_else(|bad| match bad {
            BadPayload::OutOfRange if is_planted(Planted::RangeNotChecked) => Ok(()),
            BadPayload::OutOfRange => Err(self.out_of_range()),
            BadPayload::Malformed(reason) => Err(malformed(reason)),
        })
    }

    pub(crate) fn propose(
        &mut self,
        now: Nanos,
        id: RequestId,
        kind: EntryKind,
        version: u8,
        data: Bytes,
    ) -> Result<(), Refusal> {
        match self.raft.propose(now, kind, version, data) {
            Ok(mark) => {
                self.proposals.push(mark, id);
                Ok(())
            }
            Err(why) => Err(self.refusal(why)),
        }
    }

    /// Keeps a command for a later turn, unless too much is kept already.
    fn hold(&mut self, held: HeldCommand, bytes_max: usize) -> Result<(), Refusal> {
        if self.work.held_bytes + held.command.len() > bytes_max {
            return Err(Refusal::Busy(BusyReason::UncommittedBytes));
        }
        self.work.held_bytes += held.command.len();
        self.work.held.push_back(held);
        Ok(())
    }

    pub(crate) fn refusal(&self, why: Refused) -> Refusal {
        match why {
            Refused::NotLeader { leader } => self.not_leader(leader),
            Refused::TransferInProgress { .. } => Refusal::Busy(BusyReason::Transfer),
            Refused::TooManyUncommittedBytes => Refusal::Busy(BusyReason::UncommittedBytes),
            Refused::TooManyReads => Refusal::Busy(BusyReason::Requests),
            Refused::ChangePending { .. } | Refused::NothingCommittedYet | Refused::VotersUnheard => {
                Refusal::Busy(BusyReason::MemberChange)
            }
            Refused::Change(ChangeError::AlreadyJoint { .. })
            | Refused::LosesQuorum
            | Refused::PromotesTooEarly => Refusal::BadChange { reason: why.to_string() },
            Refused::Change(_) => Refusal::BadCommand { reason: why.to_string() },
            why => Refusal::Unavailable { reason: why.to_string() },
        }
    }

    /// How old the applied state is at most; `None` = nothing is known.
    fn age_ns(&self, now: Nanos) -> Option<Nanos> {
        // Nobody else acknowledges anything while the lease runs. A quiet replica's clock may be behind `now`.
        let leased_to = self.raft.lease().map_or(0, |lease| lease.until.min(now));
        let fresh_at = leased_to.max(self.raft.fresh_at());
        (fresh_at > 0).then(|| now.saturating_sub(fresh_at))
    }

    /// The refusal of a read for which nobody gave an index.
    pub(crate) fn read_refusal(&self, consistency: Consistency, now: Nanos) -> Refusal {
        match consistency {
            Consistency::Stale { .. } => {
                Refusal::TooStale { age: self.age_ns(now).map(Duration::from_nanos) }
            }
            Consistency::Linearizable | Consistency::LinearizableLocal => self.not_leader(self.raft.leader()),
        }
    }

    fn check_read(&self, query: &Query, range_epoch: u64) -> Result<(), Refusal> {
        if range_epoch != self.descriptor.epoch.range {
            return Err(self.wrong_epoch());
        }
        if let Some((key, _)) = query.as_custom() {
            return if self.descriptor.range.contains(key) { Ok(()) } else { Err(self.out_of_range()) };
        }
        match query {
            _ if !self.machine.has_rows() => Err(Refusal::BadCommand {
                reason: "the state machine has no rows to get or scan: use `Client::query`".into(),
            }),
            Query::Get { key } if !self.descriptor.range.contains(key) => Err(self.out_of_range()),
            _ => Ok(()),
        }
    }

    /// Reads the state as it is now.
    pub(crate) fn serve(&self, query: &Query, range_epoch: u64) -> Served {
        if let Err(refusal) = self.check_read(query, range_epoch)
            && !is_planted(Planted::EpochCheckedOnEntry)
        {
            return Served::Now(Answer::Refused(refusal));
        }
        let range = &self.descriptor.range;
        if let Some((key, payload)) = query.as_custom() {
            if let Some(job) = self.machine.query_job(key, payload, range) {
                return Served::Later(job, None);
            }
            return Served::Now(match self.machine.query(key, payload, range) {
                Ok(value) => {
                    QueryResult::Value(Some(Versioned { version: 0, value })).into_answer(query, || None)
                }
                Err(BadPayload::OutOfRange) => Answer::Refused(self.out_of_range()),
                Err(BadPayload::Malformed(reason)) => Answer::Refused(Refusal::BadCommand { reason }),
            });
        }
        match self.machine.read_job(query, range) {
            Some(job) => {
                let goes_on = query.goes_on_after(&[]);
                Served::Later(job, if goes_on { self.view() } else { None })
            }
            None => Served::Now(self.machine.read(query, range).into_answer(query, || self.view())),
        }
    }
}

/// How a read is answered.
pub(crate) enum Served {
    /// From memory.
    Now(Answer),
    /// By a job. The state is what it reads, if a scan can go on in it.
    Later(Job, Option<StateView>),
}
