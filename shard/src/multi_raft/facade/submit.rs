//! The entry points for requests from callers, and admission control.
//!
//! A request is validated here before it is proposed, so that only valid commands reach the log. A write is
//! rejected with `Busy` if the core is short of memory or disk space. A read is served immediately under a lease,
//! and otherwise waits for a ReadIndex round.

use super::MultiRaft;
use super::growth::{Growth, check_write_count};
use crate::machine::{JobDone, StateView};
use crate::message::command::transaction::STEP_VERSION;
use crate::message::command::{CommandHead, Stamp};
use crate::message::descriptor::Descriptor;
use crate::message::ids::{NodeId, Route, ShardId};
use crate::message::leader_request::LeaderRequest;
use crate::message::ownership::MergeRequest;
use crate::message::request::{
    BusyReason, Consistency, MemberChange, Query, Rejection, RequestId, ShardResponse,
};
use crate::multi_raft::split::SampledRequest;
use crate::replica::{ADMIN_VERSION, Lifecycle, RequestedChange};
use crate::state::outbox::{DeferredRead, Waiter};
use crate::state::peer_cores::CoreHealth;
use crate::state::pending_read::{PendingRead, ReadKind};
use bytes::Bytes;
use floe_raft::{EntryKind, Nanos, if_planted};
use std::sync::Arc;

/// The backpressure that the worker has requested.
#[derive(Default)]
pub(super) struct Admission {
    /// If set, all proposals are rejected for this reason.
    refused_for: Option<BusyReason>,
    /// The disk is nearly full, so only commands that delete are accepted.
    only_deletes: bool,
    /// Memory for unflushed data is short, so a replica may exceed its share.
    pub(super) is_memory_short: bool,
    /// Calls on files other than the WAL hang or keep failing.
    pub(super) are_files_impaired: bool,
    growth: Growth,
}

/// Each of these methods accepts a request whose answer follows in [`crate::Output::answers`]. `Err` carries an
/// answer that is available immediately, such as a rejection or the result of a read.
impl MultiRaft {
    /// Submits an encoded command.
    pub fn submit_write(
        &mut self,
        now: Nanos,
        id: RequestId,
        shard: ShardId,
        command: Bytes,
    ) -> Result<(), ShardResponse> {
        let slot = self.begin_request(now, shard, SampledRequest::Command(&command))?;
        // Any replica may answer a retry of an exactly-once write from its session table. A recorded result stays
        // valid, whoever leads the shard and wherever the keys have moved.
        let stamp = CommandHead::split(&command).and_then(|(head, _)| head.stamp);
        if let Some(stamp) = stamp
            && let Some(recorded) = self.table[slot].system.sessions.get(stamp)
        {
            return Err(recorded);
        }
        self.propose_write(slot, id, command, stamp).map_err(ShardResponse::Rejected)?;
        self.outbox.callers.opened();
        self.table.touch_raft(slot);
        Ok(())
    }

    /// Submits a get or a scan.
    pub fn submit_read(
        &mut self,
        now: Nanos,
        id: RequestId,
        Route { shard, range_epoch }: Route,
        query: Query,
        consistency: Consistency,
    ) -> Result<(), ShardResponse> {
        let (Query::Get { key } | Query::Scan { start: key, .. }) = &query;
        let slot = self.begin_request(now, shard, SampledRequest::Read(key))?;
        let kind = ReadKind::Query(query);
        self.begin_read(slot, PendingRead { id, kind, range_epoch, consistency })?;
        self.open_request(slot);
        Ok(())
    }

    /// Submits a custom query for [`StateMachine::query`](crate::StateMachine::query).
    pub fn submit_query(
        &mut self,
        now: Nanos,
        id: RequestId,
        Route { shard, range_epoch }: Route,
        key: Bytes,
        payload: Bytes,
        consistency: Consistency,
    ) -> Result<(), ShardResponse> {
        let slot = self.begin_request(now, shard, SampledRequest::Read(&key))?;
        let kind = ReadKind::Custom { key, payload };
        self.begin_read(slot, PendingRead { id, kind, range_epoch, consistency })?;
        self.open_request(slot);
        Ok(())
    }

    /// Requests a leadership transfer to the replica on node `to`.
    pub fn submit_transfer(
        &mut self,
        now: Nanos,
        id: RequestId,
        shard: ShardId,
        to: NodeId,
    ) -> Result<(), ShardResponse> {
        let slot = self.begin_request(now, shard, SampledRequest::NoKey)?;
        let now = self.table.now();
        self.table[slot].request_leadership_transfer(now, id, to)?;
        self.table.watch(slot);
        self.open_request(slot);
        Ok(())
    }

    /// Requests a membership change.
    pub fn submit_member_change(
        &mut self,
        now: Nanos,
        id: RequestId,
        shard: ShardId,
        changes: Vec<MemberChange>,
        force: bool,
    ) -> Result<(), ShardResponse> {
        let slot = self.begin_request(now, shard, SampledRequest::NoKey)?;
        let wait_until = self.table.now().saturating_add(self.table.config().raft.election_timeout_max_ns);
        let requested = RequestedChange { id: Some(id), changes, force, wait_until };
        self.placement.request_change(slot, requested, &mut self.table).map_err(ShardResponse::Rejected)?;
        self.open_request(slot);
        Ok(())
    }
}

impl MultiRaft {
    /// Finds the replica for a request, and samples the request for load-based splitting.
    #[inline]
    fn begin_request(
        &mut self,
        now: Nanos,
        shard: ShardId,
        touched: SampledRequest<'_>,
    ) -> Result<usize, ShardResponse> {
        self.advance_clock(now);
        let slot = self.slot_for_request(shard)?;
        let replica = &self.table[slot];
        if matches!(touched, SampledRequest::Read(_)) && (!replica.has_state() || replica.defers_to_others())
        {
            return Err(ShardResponse::Rejected(Rejection::AskAnother { shard }));
        }
        self.splits.finder.maybe_sample(replica, touched);
        Ok(slot)
    }

    /// Registers a request whose answer will follow later, and schedules a turn for its replica.
    #[inline]
    fn open_request(&mut self, slot: usize) {
        self.outbox.callers.opened();
        self.table.touch(slot);
    }

    /// Submits a request of a transaction, a snapshot, a watch or a merge. Its response follows in the
    /// [`crate::Output`] of a turn.
    ///
    /// # Errors
    /// The answer, if it is available immediately.
    pub fn submit_to_leader(
        &mut self,
        now: Nanos,
        id: RequestId,
        Route { shard, range_epoch }: Route,
        request: impl Into<Arc<LeaderRequest>>,
    ) -> Result<(), ShardResponse> {
        let request = request.into();
        let now = self.advance_clock(now);
        let slot = self.slot_for_request(shard)?;
        if_planted!(Bug::ShownBeforeApplied => self.publish_merge_early(slot, &request));

        let replica = &mut self.table[slot];
        match (&*request, self.admission.refused_for) {
            // An overloaded left shard rejects the question, so that its neighbour does not freeze in vain.
            (LeaderRequest::Merge(MergeRequest::MayAbsorb(..)), Some(reason)) => {
                return Err(ShardResponse::Rejected(Rejection::Busy(reason)));
            }
            (LeaderRequest::Merge(_), _) => {}
            _ => replica.check_supports_transactions().map_err(ShardResponse::Rejected)?,
        }
        replica.check_leads().map_err(ShardResponse::Rejected)?;

        let command = if let LeaderRequest::Propose(_, command) = &*request { Some(command) } else { None };
        if let Some(ticket) = request.ticket() {
            let proposer = command.is_some().then_some(id);
            replica.with_participant(now, &mut self.outbox, |participant, cx| {
                participant.on_ticket(ticket, proposer, cx)
            });
            self.table.enqueue(slot);
        }
        self.outbox.contention.retries +=
            u64::from(matches!(&*request, LeaderRequest::ReadMany(reads) if reads.begins_retry));
        if let Some(command) = command {
            return self.submit_write(now, id, shard, command.clone());
        }

        let needs_confirming = request.needs_leadership_check();
        let _is_resolve =
            matches!(&*request, LeaderRequest::Cleanup(cleanup) if !cleanup.outcomes().0.is_empty());
        let kind = ReadKind::Leader(request);
        let read = PendingRead { id, kind, range_epoch, consistency: Consistency::Linearizable };
        if needs_confirming {
            self.begin_read(slot, read)?;
        } else if let Some(answer) = self.table[slot].serve(now, read, &mut self.outbox) {
            return Err(answer);
        }
        self.open_request(slot);
        Ok(())
    }

    /// Returns the slot of the replica that should serve a request, or the reason why it cannot.
    #[inline]
    fn slot_for_request(&mut self, shard: ShardId) -> Result<usize, ShardResponse> {
        let no_such_shard = || ShardResponse::Rejected(Rejection::NoSuchShard { shard });
        let slot = self.table.slot(shard).ok_or_else(no_such_shard)?;
        match self.table[slot].lifecycle {
            Lifecycle::Running if self.table[slot].is_lost() => {
                return Err(ShardResponse::Rejected(self.table[slot].impairment_rejection()));
            }
            Lifecycle::Running => {}
            Lifecycle::Leaving => return Err(no_such_shard()),
            Lifecycle::Booting => return Err(ShardResponse::Rejected(Rejection::NotLeader { leader: None })),
            Lifecycle::Broken => {
                let reason = self.table[slot].work.broken_reason.clone();
                return Err(ShardResponse::Rejected(Rejection::Unavailable { reason }));
            }
        }

        // A caller is waiting, so a replica without a leader should look for one now.
        self.placement.on_needs_leader(slot, &self.table[slot]);
        self.leadership.elections.prioritize(slot, &mut self.table);
        Ok(slot)
    }

    /// Applies admission control and validation to a write, and then proposes it or holds it for a later turn.
    fn propose_write(
        &mut self,
        slot: usize,
        id: RequestId,
        command: Bytes,
        stamp: Option<Stamp>,
    ) -> Result<(), Rejection> {
        let replica = &self.table[slot];
        replica.check_leads()?;
        self.leadership.apply_stalls.check(slot, &self.table)?;

        let is_step = CommandHead::version_of(&command) >= STEP_VERSION;
        let is_full = self.snapshots.log_budget.is_full() || (is_step && self.transactions.room() == 0);
        let out_of_memory = is_full.then_some(BusyReason::LogMemory);
        if let Some(reason) = self.admission.refused_for.or(out_of_memory) {
            return Err(Rejection::Busy(reason));
        }

        replica.check_command(&command)?;
        check_write_count(&command, self.transactions.limits.command_writes_max)?;
        if self.table.is_throttled(slot) {
            return Err(Rejection::Busy(BusyReason::WriteBuffer));
        }

        // The meta shard is exempt, because a cluster that is short of disk space must still be able to add nodes.
        if self.admission.only_deletes && replica.shard != ShardId::META && !replica.only_deletes(&command) {
            return Err(Rejection::Busy(BusyReason::DiskFull));
        }
        let lock_room = self.transactions.room();
        self.admission.growth.admit(slot, &command, lock_room, &self.table).map_err(Rejection::Busy)?;

        if let Some(stamp) = stamp {
            self.sessions.admit(slot, stamp, &mut self.table)?;
        }
        let now = self.table.now();
        let (replica, config) = self.table.with_config(slot);
        replica.propose_or_hold(now, id, command, config, &mut self.outbox)
    }

    /// Serves a read immediately if a lease or its staleness bound allows that, and otherwise queues it for the
    /// next ReadIndex round.
    fn begin_read(&mut self, slot: usize, read: PendingRead) -> Result<(), ShardResponse> {
        let now = self.table.now();
        let replica = &self.table[slot];
        let is_leased = replica.raft.lease().is_some_and(|lease| now < lease.until);
        if is_leased || read.consistency.allows(replica.age_ns(now)) {
            // The turn publishes a view, so that the next reader does not need to go through the core.
            self.table.enqueue(slot);
            self.table[slot].check_read(&read).map_err(ShardResponse::Rejected)?;
            return self.table[slot].serve(now, read, &mut self.outbox).map_or(Ok(()), Err);
        }

        let may_request_index = match read.consistency {
            Consistency::Linearizable => replica.raft.is_leader(),
            Consistency::LinearizableLocal | Consistency::Stale { .. } => replica.raft.leader().is_some(),
        };
        if !may_request_index {
            return Err(ShardResponse::Rejected(replica.read_rejection(read.consistency, now)));
        }

        replica.check_read(&read).map_err(ShardResponse::Rejected)?;
        self.leadership.apply_stalls.check(slot, &self.table).map_err(ShardResponse::Rejected)?;
        self.table[slot].work.reads.push(read);
        Ok(())
    }

    /// Resets the read budget for a new turn, and serves the reads that were waiting for it.
    pub(super) fn serve_deferred_reads(&mut self) {
        self.outbox.read_budget.begin_turn();
        while let Some(DeferredRead { shard, applied, read }) = self.outbox.read_budget.next_deferred() {
            let id = read.id;
            let now = self.table.now();
            // The replica may have been replaced while the read waited. Its state must be at least as new as it was
            // then.
            let slot = self.table.running(shard).filter(|&slot| self.table[slot].applied.index >= applied);
            let answer = match slot {
                Some(slot) if self.outbox.callers.wants(id) => {
                    self.table.enqueue(slot);
                    self.table[slot].serve(now, read, &mut self.outbox)
                }
                _ => Some(ShardResponse::Rejected(Rejection::NotLeader { leader: None })),
            };
            if let Some(answer) = answer {
                self.outbox.answer(id, answer);
            }
        }
    }

    /// Declares that nobody waits for this request any longer. The operation continues, but its answer is dropped.
    /// An answer that is already in an [`crate::Output`] stays there.
    pub fn abandon(&mut self, id: RequestId) {
        self.outbox.callers.abandon(id);
    }

    /// Proposes a newer descriptor with the same members, and a new range epoch, range or feature level. The answer
    /// is `Done` once the descriptor is applied.
    ///
    /// # Errors
    /// As for [`MultiRaft::submit_write`]. The rejection is `WrongEpoch` if the descriptor is not newer, or changes the
    /// members.
    pub fn change_descriptor(
        &mut self,
        now: Nanos,
        id: RequestId,
        descriptor: Descriptor,
    ) -> Result<(), ShardResponse> {
        let now = self.advance_clock(now);
        let shard = descriptor.shard;
        let slot =
            self.table.running(shard).ok_or(ShardResponse::Rejected(Rejection::NoSuchShard { shard }))?;
        let replica = &mut self.table[slot];
        if !descriptor.may_replace(&replica.descriptor) {
            return Err(ShardResponse::Rejected(replica.descriptor.wrong_epoch()));
        }
        let data = descriptor.encode();
        replica.propose(now, id, EntryKind::Admin, ADMIN_VERSION, data).map_err(ShardResponse::Rejected)?;
        self.open_request(slot);
        Ok(())
    }

    /// Runs a query on a view that was taken earlier. The read may block on the disk, so it runs as a job. The
    /// answer follows in [`crate::Output::answers`].
    pub fn read_in(&mut self, id: RequestId, query: Query, state: StateView) {
        let job_query = query.clone();
        let view = state.clone();
        let job = Box::new(move || view.view.read(&job_query, &view.range).map(JobDone::Read));
        self.outbox.callers.opened();
        self.outbox.start_job(Waiter::Read { id, query, state: Some(state) }, job);
    }

    /// Drops views that are no longer needed. This runs as a job, because a view may be the last owner of a lot of
    /// data.
    pub fn free(&mut self, states: Vec<StateView>) {
        let job = Box::new(move || {
            drop(states);
            Ok(JobDone::Done)
        });
        self.outbox.start_job(Waiter::Nobody, job);
    }

    /// Rejects all proposals from callers with `reason`, or stops doing so if it is `None`.
    ///
    /// While a reason is set, followers do not accept commands either
    /// ([`Raft::set_full`](floe_raft::Raft::set_full)). Everything else continues. A change takes O(shards of this
    /// core).
    pub fn reject_proposals(&mut self, reason: Option<BusyReason>) {
        self.admission.refused_for = reason;
        self.update_backpressure();
    }

    /// Declares that the disk is nearly full, or has free space again.
    ///
    /// While it is nearly full, leaders accept only commands that delete. Followers accept all commands, because
    /// their leaders have already admitted them.
    pub fn reject_growth(&mut self, refuses: bool) {
        self.admission.only_deletes = refuses;
    }

    /// What currently prevents this core from accepting writes, if anything.
    ///
    /// Log memory counts only if committed entries fill it. Entries that are waiting for followers would fill the
    /// next leader's memory as well, so a leadership transfer would not help.
    pub(super) fn health(&self) -> CoreHealth {
        match self.admission.refused_for {
            Some(BusyReason::DiskFull) => CoreHealth::DiskFull,
            _ if self.admission.only_deletes => CoreHealth::DiskShort,
            _ if self.admission.are_files_impaired => CoreHealth::Congested,
            _ if self.repairs.has_persistent_io_errors(&self.table) => CoreHealth::Congested,
            None if !self.snapshots.log_budget.rejects_appends() => CoreHealth::Fit,
            _ => CoreHealth::Congested,
        }
    }

    /// Tells all followers on this core whether they may accept commands.
    pub(super) fn update_backpressure(&mut self) {
        self.table
            .set_full(self.admission.refused_for.is_some() || self.snapshots.log_budget.rejects_appends());
    }
}
