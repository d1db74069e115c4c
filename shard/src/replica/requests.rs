//! How one replica handles requests: it validates them, proposes or holds commands, serves reads, and answers.
//!
//! A command is *held* if it cannot be proposed yet, for example because the replica has used up its bytes for this
//! turn, or a merge is about to freeze the shard. Held commands form a FIFO queue, and new commands go behind them,
//! so that writes keep their order.
//!
//! `multi_raft/facade/submit.rs` calls this code when a request arrives, and `multi_raft/facade/turn.rs` when entries
//! are applied.

use super::proposals::ProposalOutcome;
use super::reads::RoundStatus;
use super::state::{LACKS_SESSIONS, Replica};
use crate::machine::{BadPayload, QueryResult, StateView};
use crate::message::command::CommandHead;
use crate::message::command::transaction::{STEP_VERSION, TransactionStep};
use crate::message::config::ShardConfig;
use crate::message::ids::{NodeId, ShardId};
use crate::message::ownership::Service;
use crate::message::request::{
    BusyReason, Consistency, Query, Rejection, RequestId, ShardResponse, UnknownReason, Versioned,
};
use crate::state::context::ApplyOutcome;
use crate::state::outbox::{DeferredRead, TurnOutbox, Waiter};
use crate::state::output::Output;
use crate::state::pending_read::{PendingRead, ReadKind};
use crate::state::transaction::Participant;
use bytes::Bytes;
use floe_raft::{EntryKind, Index, Leadership, Nanos, Ready, Rejected, if_planted};
use std::sync::Arc;
use std::time::Duration;

/// A command that may have to wait for a later turn, with its request.
pub(super) type HeldCommand = (RequestId, Bytes);

impl Replica {
    pub(crate) fn check_leads(&self) -> Result<(), Rejection> {
        self.raft.is_leader().ok_or_else(|| self.descriptor.not_leader(self.raft.leader()))
    }

    /// Validates a command's range epoch, encoding, limits and keys before it is proposed.
    pub(crate) fn check_command(&self, command: &[u8]) -> Result<(), Rejection> {
        let malformed = |reason| Rejection::BadCommand { reason };
        let Some((head, payload)) = CommandHead::split(command) else {
            return Err(malformed("the command is shorter than its header".to_owned()));
        };
        if head.stamp.is_some() && !self.keeps_sessions() {
            return Err(malformed(format!("exactly-once writes are not supported here: {LACKS_SESSIONS}")));
        }
        if !self.serves(head.range_epoch) {
            return Err(self.descriptor.wrong_epoch());
        }
        let is_step = CommandHead::version_of(command) >= STEP_VERSION;
        if self.is_corrupt() && (is_step || !self.machine.internals().can_apply_despite_corruption(payload)) {
            return Err(self.impairment_rejection());
        }
        if is_step {
            // A step was built or checked by a node, and every replica validates it when it applies it.
            return self.check_supports_transactions();
        }
        match self.machine.check(payload, &self.descriptor.range) {
            Ok(()) => Ok(()),
            Err(BadPayload::OutOfRange) => Err(self.descriptor.out_of_range()),
            Err(BadPayload::Malformed(reason)) => Err(malformed(reason)),
        }
    }

    /// Whether a command only deletes, so that it is accepted even if there is no room for more rows.
    pub(crate) fn only_deletes(&self, command: &[u8]) -> bool {
        let Some((_, payload)) = CommandHead::split(command) else { return false };
        if CommandHead::version_of(command) >= STEP_VERSION {
            TransactionStep::decode(payload).is_some_and(|step| step.only_deletes())
        } else {
            self.machine.only_deletes(payload)
        }
    }

    /// Appends an entry to the Raft log, and records that request `id` waits for its outcome.
    pub(crate) fn propose(
        &mut self,
        now: Nanos,
        id: RequestId,
        kind: EntryKind,
        version: u8,
        data: Bytes,
    ) -> Result<(), Rejection> {
        let mark =
            self.raft.propose(now, kind, version, data).map_err(|why| self.descriptor.rejection(why))?;
        self.proposals.push(mark, id);
        Ok(())
    }

    /// Proposes a command, or holds it for a later turn if it cannot be proposed in this one.
    pub(crate) fn propose_or_hold(
        &mut self,
        now: Nanos,
        id: RequestId,
        command: Bytes,
        config: &ShardConfig,
        outbox: &mut TurnOutbox,
    ) -> Result<(), Rejection> {
        let fits = self.fits_turn(&command, config.turn_bytes_max) && self.work.held.is_empty();
        // Writes to the meta shard are never held. The placement driver waits for no answer, so it would not notice
        // if a held write were rejected later.
        if self.shard == ShardId::META || (fits && !self.start_preread(id, &command, outbox)) {
            return self.propose_command(now, id, command, outbox);
        }
        if self.work.held_bytes + command.len() > config.raft.uncommitted_bytes_max {
            return Err(Rejection::Busy(BusyReason::UncommittedBytes));
        }
        self.hold(id, command);
        Ok(())
    }

    pub(crate) fn hold(&mut self, id: RequestId, command: Bytes) {
        self.work.held_bytes += command.len();
        self.work.held.push_back((id, command));
    }

    /// Proposes as many held commands as fit into this turn. A replica that no longer leads rejects all of them.
    pub(crate) fn propose_held(&mut self, now: Nanos, bytes_max: usize, outbox: &mut TurnOutbox) {
        while let Some((id, command)) = self.work.held.front()
            && (self.fits_turn(command, bytes_max) || !self.raft.is_leader())
        {
            let id = *id;
            let command = command.clone();
            if self.raft.is_leader() && self.start_preread(id, &command, outbox) {
                return;
            }
            self.work.held.pop_front();
            self.work.held_bytes -= command.len();
            if let Err(rejection) = self.propose_command(now, id, command, outbox) {
                outbox.answer(id, ShardResponse::Rejected(rejection));
            }
        }
    }

    fn fits_turn(&self, command: &[u8], bytes_max: usize) -> bool {
        (self.turn_bytes == 0 || self.turn_bytes as usize + command.len() <= bytes_max)
            && !self.is_holding_commands()
    }

    pub(super) fn propose_command(
        &mut self,
        now: Nanos,
        id: RequestId,
        command: Bytes,
        outbox: &mut TurnOutbox,
    ) -> Result<(), Rejection> {
        let version = CommandHead::version_of(&command);
        if self.has_transactions() || version > STEP_VERSION {
            self.check_leads()?;
            // If the command does not pass, the participant has taken it over and will answer or resubmit it.
            let has_passed = self.with_participant(now, outbox, |participant, cx| {
                participant.admit_command(id, &command, cx)
            })?;
            if !has_passed {
                return Ok(());
            }
            self.propose_deferred_cleanups(now, outbox);
        }
        self.turn_bytes = self.turn_bytes.saturating_add(command.len() as u32);
        self.propose(now, id, EntryKind::Command, version, command)?;
        outbox.stats.proposals += 1;
        Ok(())
    }

    /// Answers the proposals whose outcome is decided by the entry that was just applied.
    #[inline]
    pub(crate) fn settle_proposals(
        &mut self,
        applied: &ApplyOutcome,
        outbox: &mut TurnOutbox,
        out: &mut Output,
    ) {
        while self.proposals.is_there()
            && let Some((id, outcome)) = self.proposals.settle(self.applied)
        {
            outbox.stats.commits += u64::from(outcome == ProposalOutcome::Applied);
            let answer = match outcome {
                // A lock entered the log ahead of the command, which therefore had no effect. Queue it again.
                ProposalOutcome::Applied if matches!(applied, ApplyOutcome::Locked) => {
                    let entry = self.raft.entry(self.applied.index).expect("it was just applied");
                    self.hold(id, entry.data.clone());
                    continue;
                }
                ProposalOutcome::Applied => {
                    self.answer_for(applied, self.system.ownership.versioned(self.applied).index)
                }
                ProposalOutcome::Overwritten => ShardResponse::Rejected(Rejection::Overwritten),
            };
            if self.work.participant.has_leader_locks() {
                self.work.participant.on_answered(id, &answer);
            }
            outbox.callers.answer(id, answer, &mut out.answers);
        }
    }

    /// Answers proposals after a leader's snapshot has replaced the state.
    ///
    /// The outcome of those that the snapshot covers is unknown. Proposals of earlier terms beyond the snapshot
    /// have been overwritten, just as after an applied entry.
    pub(crate) fn skip_proposals(&mut self, outbox: &mut TurnOutbox, out: &mut Output) {
        while let Some(id) = self.proposals.skip(self.applied.index) {
            outbox.callers.answer(
                id,
                ShardResponse::Unknown(UnknownReason::LeadershipLost),
                &mut out.answers,
            );
        }
        self.settle_proposals(&ApplyOutcome::Nothing, outbox, out);
        self.work.participant.on_restored();
    }

    /// Answers all waiting requests, because the replica is about to be destroyed.
    pub(crate) fn fail_requests(&mut self, now: Nanos, outbox: &mut TurnOutbox) {
        self.with_participant(now, outbox, Participant::check_term);
        let work = &mut *self.work;
        let held = work.held.drain(..).map(|(id, _)| id);
        let reads = work.reads.drain().map(|read| read.id);
        let transfer = work.leadership_transfer.take().map(|(id, _)| id);
        let member_change = work.requested_change.take().and_then(|change| change.id);
        for id in held.chain(reads).chain(transfer).chain(member_change) {
            outbox.answer(id, ShardResponse::Rejected(Rejection::NotLeader { leader: None }));
        }
        work.held_bytes = 0;

        // A command after a `Freeze` entry has no effect, so a frozen shard can reject it definitely.
        let answer = match self.system.ownership.service {
            Service::Frozen => ShardResponse::Rejected(self.descriptor.wrong_epoch()),
            _ => ShardResponse::Unknown(UnknownReason::LeadershipLost),
        };
        while let Some(id) = self.proposals.skip(Index::MAX) {
            outbox.answer(id, answer.clone());
        }
    }

    /// An upper bound on the staleness of the applied state, or `None` if it is unknown.
    pub(crate) fn age_ns(&self, now: Nanos) -> Option<Nanos> {
        // While the lease is valid, no other leader can acknowledge a write. This is computed from `now`, because
        // the clock of an idle replica may be behind.
        let leased_to = self.raft.lease().map_or(0, |lease| lease.until.min(now));
        let fresh_at = leased_to.max(self.raft.fresh_at());
        (fresh_at > 0).then(|| now.saturating_sub(fresh_at))
    }

    /// The rejection for a read that could not obtain a read index.
    pub(crate) fn read_rejection(&self, consistency: Consistency, now: Nanos) -> Rejection {
        match consistency {
            Consistency::Stale { .. } => {
                Rejection::TooStale { age: self.age_ns(now).map(Duration::from_nanos) }
            }
            Consistency::Linearizable | Consistency::LinearizableLocal => {
                self.descriptor.not_leader(self.raft.leader())
            }
        }
    }

    /// Checks that this replica may serve the read now. It runs again after any wait, because the range may have
    /// changed.
    pub(crate) fn check_read(&self, read: &PendingRead) -> Result<(), Rejection> {
        if self.defers_to_others() || self.is_lost() {
            return Err(self.impairment_rejection());
        }
        let mut serves = self.serves(read.range_epoch);
        if_planted!(Bug::FrozenShardRead if !serves => serves = read.range_epoch == self.descriptor.epoch.range);
        if !serves {
            return Err(self.descriptor.wrong_epoch());
        }
        let key = match &read.kind {
            ReadKind::Leader(_) => return Ok(()),
            ReadKind::Custom { key, .. } => key,
            _ if !self.machine.has_rows() => {
                let reason = "the state machine has no rows to get or scan: use `Client::query`".into();
                return Err(Rejection::BadCommand { reason });
            }
            ReadKind::Query(Query::Get { key }) => key,
            _ => return Ok(()),
        };
        self.descriptor.range.contains(key).ok_or_else(|| self.descriptor.out_of_range())
    }

    /// Serves a read from the current state. Returns `None` if the answer follows later, because the read waits for
    /// budget, a lock or a job, or because its reply is an `Event`.
    pub(crate) fn serve(
        &mut self,
        now: Nanos,
        read: PendingRead,
        outbox: &mut TurnOutbox,
    ) -> Option<ShardResponse> {
        if !outbox.read_budget.has_room() && read.kind.returns_rows() {
            outbox.read_budget.defer(DeferredRead { shard: self.shard, applied: self.applied.index, read });
            return None;
        }

        if let Err(rejection) = self.check_read(&read) {
            return Some(count_read(ShardResponse::Rejected(rejection), outbox));
        }

        // A request that may have to queue behind other transactions is served by the participant.
        if matches!(&read.kind, ReadKind::Leader(request) if request.may_wait()) {
            if let Err(rejection) = self.check_leads() {
                return Some(ShardResponse::Rejected(rejection));
            }
            let served =
                self.with_participant(now, outbox, |participant, cx| participant.serve_or_queue(read, cx));
            return served.err().map(ShardResponse::Rejected);
        }

        let PendingRead { id, kind, .. } = if self.has_transactions() {
            match self.with_participant(now, outbox, |participant, cx| participant.admit_read(read, cx)) {
                Ok(Some(read)) => read,
                // The read waits for a lock, and the participant has taken it over.
                Ok(None) => return None,
                Err(rejection) => return Some(count_read(ShardResponse::Rejected(rejection), outbox)),
            }
        } else {
            read
        };

        let answer = match kind {
            ReadKind::Leader(request) => {
                let served = self.serve_as_leader(now, id, Arc::unwrap_or_clone(request), outbox);
                return served.err().map(ShardResponse::Rejected);
            }
            ReadKind::Query(query) => self.read(id, query, outbox)?,
            ReadKind::Custom { key, payload } => self.query(id, &key, &payload, outbox)?,
        };
        Some(count_read(answer, outbox))
    }

    /// Runs a get or a scan. Returns `None` if it may block on the disk, in which case a job runs it.
    fn read(&self, id: RequestId, query: Query, outbox: &mut TurnOutbox) -> Option<ShardResponse> {
        let range = &self.descriptor.range;
        if let Query::Get { key } = &query
            && range.contains(key)
        {
            let store = self.machine.internals();
            let blocks_before = store.blocks_read();
            let row = store.row_now(key);
            outbox.read_budget.spend_blocks(store.blocks_read().wrapping_sub(blocks_before));
            if let Some(row) = row {
                return Some(ShardResponse::Value(row));
            }
        }
        let Some(job) = self.machine.read_job(&query, range) else {
            return Some(self.machine.read(&query, range).into_answer(&query, || self.view()));
        };
        let state = if query.allows_more_after(&[]) { self.view() } else { None };
        outbox.start_job(Waiter::Read { id, query, state }, job);
        None
    }

    /// Like `read`, for a custom query of the state machine.
    fn query(
        &self,
        id: RequestId,
        key: &Bytes,
        payload: &Bytes,
        outbox: &mut TurnOutbox,
    ) -> Option<ShardResponse> {
        if let Some(job) = self.machine.query_job(key, payload, &self.descriptor.range) {
            outbox.start_job(Waiter::Query(id), job);
            return None;
        }
        Some(match self.machine.query(key, payload, &self.descriptor.range) {
            Ok(value) => QueryResult::Value(Some(Versioned { version: 0, value })).into_custom_answer(),
            Err(BadPayload::OutOfRange) => ShardResponse::Rejected(self.descriptor.out_of_range()),
            Err(BadPayload::Malformed(reason)) => ShardResponse::Rejected(Rejection::BadCommand { reason }),
        })
    }

    /// Serves the reads whose index is confirmed and applied, and rejects those whose round was dropped.
    pub(crate) fn answer_reads(
        &mut self,
        now: Nanos,
        ready: &Ready,
        outbox: &mut TurnOutbox,
        out: &mut Output,
    ) {
        for read in ready.reads.iter() {
            self.work.reads.set_status(read.context, RoundStatus::ConfirmedAt(read.index));
        }
        for &context in ready.reads_dropped.iter() {
            self.work.reads.set_status(context, RoundStatus::Dropped);
        }
        while self.work.reads.len() > 0
            && let Some((read @ PendingRead { id, .. }, may_serve)) = self.work.reads.pop(self.applied.index)
        {
            if !outbox.callers.wants(id) {
                outbox.callers.close(id);
            } else if !may_serve {
                outbox.callers.answer(
                    id,
                    ShardResponse::Rejected(self.read_rejection(read.consistency, now)),
                    &mut out.answers,
                );
            } else if let Some(answer) = self.serve(now, read, outbox) {
                outbox.callers.answer(id, answer, &mut out.answers);
            }
        }
    }

    /// Whether reads are waiting here although this replica is not the leader.
    pub(crate) fn has_follower_reads(&self) -> bool {
        self.work.reads.len() > 0 && !self.leads
    }

    /// Redirects the reads that wait for entries to other replicas, because this one is not catching up.
    pub(crate) fn redirect_reads(&mut self, outbox: &mut TurnOutbox) {
        while let Some((read, _)) = self.work.reads.pop(Index::MAX) {
            outbox.answer(read.id, ShardResponse::Rejected(Rejection::AskAnother { shard: self.shard }));
        }
    }

    /// A view of the current state, or `None` if the machine has no views.
    pub(crate) fn view(&self) -> Option<StateView> {
        Some(StateView { view: self.machine.view()?, range: self.descriptor.range.clone() })
    }

    /// Starts a leadership transfer that a caller has requested. `Err` carries an answer that is available
    /// immediately.
    pub(crate) fn request_leadership_transfer(
        &mut self,
        now: Nanos,
        id: RequestId,
        to: NodeId,
    ) -> Result<(), ShardResponse> {
        self.check_leads().map_err(ShardResponse::Rejected)?;
        let not_a_member = || ShardResponse::Rejected(Rejection::NotAMember { node: to });
        let target = self.descriptor.replica_on(to).ok_or_else(not_a_member)?.replica;
        if target == self.id {
            return Err(ShardResponse::Done);
        }
        if self.work.leadership_transfer.is_some() {
            return Err(ShardResponse::Rejected(Rejection::Busy(BusyReason::Transfer)));
        }
        self.raft.transfer_leadership(now, target).map_err(|why| match why {
            Rejected::NotAVoter => not_a_member(),
            why => ShardResponse::Rejected(self.descriptor.rejection(why)),
        })?;
        self.work.leadership_transfer = Some((id, target));
        Ok(())
    }

    /// Rejects the request for a leadership transfer if Raft has given up on the transfer.
    pub(crate) fn check_leadership_transfer(&mut self, outbox: &mut TurnOutbox) {
        let is_given_up = self.raft.is_leader() && self.raft.status().transfer_to.is_none();
        let request = &mut self.work.leadership_transfer;
        if is_given_up && let Some((id, _)) = request.take() {
            outbox.answer(id, ShardResponse::Rejected(Rejection::Busy(BusyReason::Transfer)));
        }
    }

    /// Reports the new leader to the worker, and answers any request for a leadership transfer.
    pub(crate) fn on_leader_changed(&mut self, new: Leadership, outbox: &mut TurnOutbox, out: &mut Output) {
        out.leaders.push((self.shard, new.leader.and_then(|leader| self.descriptor.node_of(leader))));
        let Some(leader) = new.leader else {
            // Without a leader, the unapplied entries may stay for a long time, so they must not pin shared
            // buffers.
            return self.raft.detach(self.applied.index + 1..self.raft.last_mark().index + 1);
        };
        self.head_starts = 0;
        let request = &mut self.work.leadership_transfer;
        if !new.is_self
            && let Some((id, target)) = request.take()
        {
            let answer = if leader == target {
                ShardResponse::Done
            } else {
                ShardResponse::Rejected(self.descriptor.not_leader(new.leader))
            };
            outbox.callers.answer(id, answer, &mut out.answers);
        }
    }
}

/// Counts a finished read in the metrics and against the turn's budget, and passes its answer on.
#[inline]
fn count_read(answer: ShardResponse, outbox: &mut TurnOutbox) -> ShardResponse {
    outbox.stats.reads += 1;
    outbox.read_budget.spend(answer.row_bytes());
    answer
}
