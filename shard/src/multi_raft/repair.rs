//! [`Repairs`] replaces the state of a corrupt replica with a snapshot from the leader, in place.
//!
//! The replica keeps its term, its vote and its log. It therefore continues to vote and acknowledge, and the
//! shard's membership does not change.
//!
//! ```text
//! corrupt replica                              leader
//!   transfers its leadership, serves no reads
//!   stops applying, Request {applied}      ->  makes a snapshot at `applied` or later
//!                                          <-  a transfer, as in `snapshot.rs`
//!   installs it, even if its log is ahead
//!                                          <-  or Decline, if the leader is corrupt, too
//!   after a Decline, resumes applying
//! ```
//!
//! For example, a follower finds a bad block when it has applied index 900. It stops applying, so that the leader's
//! snapshot cannot be behind it, but keeps appending. The leader sends a snapshot at index 950. The follower
//! installs it, keeps its entries after 950, and applies them.
//!
//! A replica is the *last resort* if it finds no healthy leader and nobody to transfer the leadership to. It then
//! leads and serves what it can, unless its state is *lost*, which means missing or known to be wrong.
//!
//! A replica whose files fail with I/O errors also gives up leading and serving reads, under the same rules. But
//! its state is intact, so it keeps applying, asks for no snapshot, and returns to normal when the errors clear.
//!
//! Corruption is not recorded on disk. After a restart it is simply detected again.
//!
//! Invariants:
//!
//! - A repair never moves `applied` backwards.
//! - A lost state is never read, applied to, or sent. Its replica never campaigns, because without its snapshot it
//!   may not know the shard's members.
//! - A replica that is waiting for a repair does not become the only voter, because the others would then destroy
//!   their states. A leader that knows of the corruption rejects such a change. Otherwise the replica ignores the
//!   change until it is repaired.
//! - The old files are deleted only when the WAL record of the new snapshot is durable.

use crate::message::ids::{CoreAddr, ShardId};
use crate::message::request::{Rejection, ShardResponse};
use crate::multi_raft::leadership::{Successor, successors};
use crate::replica::table::ReplicaTable;
use crate::replica::{OnDurable, Replica};
use crate::state::outbox::TurnOutbox;
use crate::state::peer_cores::Peers;
use crate::state::repair::{Impairment, Severity};
use floe_raft::{Index, Nanos, ReplicaId, RoleKind};
use rkyv::{Archive, Deserialize, Serialize};
use std::collections::BTreeSet;

/// A corrupt replica becomes the last resort after this many election timeouts without a leader.
const LEADERLESS_TIMEOUTS: u64 = 3;
/// A replica that could not help is not asked again for this many election timeouts.
const UNABLE_TIMEOUTS: u64 = 20;
/// The sender of a repair request counts as corrupt for this many election timeouts. It repeats the request once
/// per timeout.
const REQUEST_VALID_TIMEOUTS: u64 = 3;
/// I/O errors that last this long make the whole core give up its leaderships.
const PERSISTENT_AFTER_NS: Nanos = 3_000_000_000;
/// The replicas that wait for a repair may together use the core's log memory divided by this.
const LOG_MEMORY_DIVISOR: usize = 8;

/// A message between two replicas about a repair. Its rkyv layout is part of the protocol.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct RepairMessage {
    pub(crate) shard: u64,
    pub(crate) from: u64,
    pub(crate) to: u64,
    pub(crate) body: RepairBody,
}

#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RepairBody {
    /// The sender is corrupt, and needs a snapshot at this index or later.
    Request(Index),
    /// The sender cannot provide such a snapshot.
    Decline,
}

impl RepairMessage {
    /// The response of a receiver that cannot help.
    #[must_use]
    pub fn declined(self) -> Self {
        Self { shard: self.shard, from: self.to, to: self.from, body: RepairBody::Decline }
    }
}

/// Events and messages of repairs, for the core's worker.
pub enum RepairEvent {
    /// The shard's replica was found to be corrupt, for this reason.
    Found(ShardId, String),
    /// The replica's state has been replaced.
    Repaired(ShardId),
    /// The files of the shard's replica have begun to fail with this I/O error.
    IoErrorsBegan(ShardId, String),
    /// The files work again.
    IoErrorsCleared(ShardId),
    /// Deliver this message to [`crate::MultiRaft::receive_repair`] on that core.
    Send(CoreAddr, RepairMessage),
}

/// The replicas of one core that are corrupt or have I/O errors.
#[derive(Default)]
pub(crate) struct Repairs {
    slots: BTreeSet<usize>,
    /// The replicas that know of corrupt members.
    with_corrupt_members: BTreeSet<usize>,
    /// The value of [`crate::StoreInternals::corruption_count`] when all machines were last examined.
    count_seen: u64,
    pub(crate) events: Vec<RepairEvent>,
}

impl Repairs {
    pub(crate) fn slots(&self) -> impl ExactSizeIterator<Item = usize> {
        self.slots.iter().copied()
    }

    /// Whether a replica has had I/O errors for so long that they are unlikely to be transient.
    pub(crate) fn has_persistent_io_errors(&self, table: &ReplicaTable) -> bool {
        let mut all = self.slots().filter_map(|slot| table[slot].work.impairment.as_ref());
        all.any(|impairment| {
            impairment.severity == Severity::IoErrors
                && table.now() >= impairment.found_at + PERSISTENT_AFTER_NS
        })
    }

    /// Records that a replica is impaired. The first reason is kept, except that corruption replaces an I/O error.
    pub(crate) fn record_impaired(
        &mut self,
        slot: usize,
        reason: String,
        severity: Severity,
        peers: &Peers,
        table: &mut ReplicaTable,
        outbox: &mut TurnOutbox,
    ) {
        let now = table.now();
        let replica = &mut table[slot];
        let is_new = self.slots.insert(slot);
        debug_assert_eq!(
            is_new,
            replica.work.impairment.is_none(),
            "{}: slot {slot} is tracked wrongly",
            replica.shard
        );
        let is_newly_corrupt = severity > Severity::IoErrors && !replica.is_corrupt();
        if is_newly_corrupt {
            self.events.push(RepairEvent::Found(replica.shard, reason.clone()));
        } else if is_new {
            self.events.push(RepairEvent::IoErrorsBegan(replica.shard, reason.clone()));
        }

        let new = || Box::new(Impairment { found_at: now, leader_known_at: now, ..Impairment::default() });
        let impairment = replica.work.impairment.get_or_insert_with(new);
        impairment.severity = impairment.severity.max(severity);
        if is_new || is_newly_corrupt {
            impairment.reason = reason;
        }

        self.advance(slot, peers, table, outbox);
        table.touch(slot);
    }

    /// Checks one replica's machine for corruption and I/O errors.
    pub(crate) fn examine(
        &mut self,
        slot: usize,
        peers: &Peers,
        table: &mut ReplicaTable,
        outbox: &mut TurnOutbox,
    ) {
        if let Some(reason) = table[slot].machine.internals().corruption() {
            self.record_impaired(slot, reason, Severity::Corrupt, peers, table, outbox);
        } else if let Some(reason) = table[slot].machine.internals().io_error() {
            self.record_impaired(slot, reason, Severity::IoErrors, peers, table, outbox);
        } else if !table[slot].is_corrupt() {
            self.clear(slot, table);
        }
    }

    /// Returns the replica to normal service, if it was impaired.
    fn clear(&mut self, slot: usize, table: &mut ReplicaTable) {
        if !self.slots.remove(&slot) {
            return;
        }
        let now = table.now();
        let replica = &mut table[slot];
        let event = if replica.is_corrupt() {
            RepairEvent::Repaired(replica.shard)
        } else {
            RepairEvent::IoErrorsCleared(replica.shard)
        };
        self.events.push(event);
        replica.work.impairment = None;
        replica.raft.set_corrupt(now, false, true);
        table.touch(slot);
    }

    /// Checks all machines, if any machine of the node has reported a change since the last call.
    pub(crate) fn examine_all(&mut self, peers: &Peers, table: &mut ReplicaTable, outbox: &mut TurnOutbox) {
        let first = table.range(..).find(|(_, replica)| replica.shard != ShardId::META);
        let count = first.map_or(0, |(_, replica)| replica.machine.internals().corruption_count());
        if std::mem::replace(&mut self.count_seen, count) != count {
            for slot in Vec::from_iter(table.range(..).map(|(slot, _)| slot)) {
                self.examine(slot, peers, table, outbox);
            }
        }
    }

    /// Handles a snapshot that failed because of corruption.
    ///
    /// A split child that cannot take over its parent's corrupt files starts with a lost state. Its first record
    /// refers to the failed snapshot, so that a restart also finds the state lost. A sole voter keeps retrying
    /// instead, because nobody could repair it.
    pub(crate) fn on_save_failed(
        &mut self,
        slot: usize,
        generation: u64,
        peers: &Peers,
        table: &mut ReplicaTable,
        outbox: &mut TurnOutbox,
    ) {
        let replica = &mut table[slot];
        let Some(reason) = replica.machine.internals().corruption() else { return };
        let is_lost = replica.work.awaits_first_snapshot && replica.other_voters().next().is_some();
        if is_lost {
            replica.work.awaits_first_snapshot = false;
            replica.base.generation = generation;
            replica.write_reset(Some(OnDurable::Boot));
        }
        let severity = if is_lost { Severity::Lost } else { Severity::Corrupt };
        self.record_impaired(slot, reason, severity, peers, table, outbox);
    }

    /// Advances every repair. It takes O(impaired replicas).
    pub(crate) fn advance_all(&mut self, peers: &Peers, table: &mut ReplicaTable, outbox: &mut TurnOutbox) {
        for slot in self.slots.clone() {
            self.advance(slot, peers, table, outbox);
        }
        let now = table.now();
        self.with_corrupt_members.retain(|&slot| {
            let members = &mut table[slot].work.corrupt_members;
            members.retain(|_, until| now < *until);
            !members.is_empty()
        });
    }

    /// Advances one repair: decides whether the replica may lead, transfers its leadership, and asks for a
    /// snapshot.
    fn advance(&mut self, slot: usize, peers: &Peers, table: &mut ReplicaTable, outbox: &mut TurnOutbox) {
        let successors = successors(slot, peers, table);
        let now = table.now();
        let (replica, config) = table.with_config(slot);
        let Some(mut impairment) = replica.work.impairment.take() else { return };
        let timeout = config.raft.election_timeout_max_ns;
        impairment.unable.retain(|_, until| now < *until);
        impairment.offered.retain(|_, until| now < *until);
        if replica.summary(now, &config.raft, None).knows_leader {
            impairment.leader_known_at = now;
        }

        // An impaired replica campaigns only if the shard needs it. One that already leads continues until it has
        // found a successor.
        let is_leaderless = now - impairment.leader_known_at >= timeout.saturating_mul(LEADERLESS_TIMEOUTS);
        let is_needed = is_leaderless || replica.other_voters().next().is_none();
        let needs_repair = impairment.severity > Severity::IoErrors;
        let may_lead =
            impairment.severity != Severity::Lost && (is_needed || replica.raft.role() != RoleKind::Follower);
        let before = (replica.raft.deadline(), impairment.awaits_snapshot);
        replica.raft.set_corrupt(now, needs_repair, may_lead);
        impairment.is_last_resort = if replica.is_leading() {
            !impairment.maybe_transfer_leadership(now, timeout, &successors, replica)
        } else {
            is_leaderless
        };

        // Only corruption needs a snapshot, and only a healthy leader can send one. Reads would wait for entries
        // that are no longer applied, so they are sent elsewhere.
        let source = if needs_repair && !is_leaderless { impairment.repair_source(replica) } else { None };
        impairment.awaits_snapshot = source.is_some();
        if let Some((leader, core)) = source {
            for read in replica.work.reads.drain() {
                outbox
                    .answer(read.id, ShardResponse::Rejected(Rejection::AskAnother { shard: replica.shard }));
            }
            if now >= impairment.next_request_at && replica.incoming.is_idle() {
                impairment.next_request_at = now.saturating_add(timeout);
                let shard = replica.shard.0;
                let body = RepairBody::Request(replica.applied.index);
                let message = RepairMessage { shard, from: replica.id.get(), to: leader.get(), body };
                self.events.push(RepairEvent::Send(core, message));
            }
        }

        let has_changed =
            replica.raft.has_ready() || before != (replica.raft.deadline(), impairment.awaits_snapshot);
        replica.work.impairment = Some(impairment);
        if has_changed {
            table.touch(slot);
        }
    }

    /// Handles a repair message. Returns whether the sender should be sent a snapshot.
    pub(crate) fn on_message(
        &mut self,
        slot: usize,
        (from, core): (ReplicaId, CoreAddr),
        message: RepairMessage,
        table: &mut ReplicaTable,
    ) -> bool {
        let now = table.now();
        let timeout = table.config().raft.election_timeout_max_ns;
        let replica = &mut table[slot];
        if !replica.raft.membership().contains(from) && replica.raft.leader() != Some(from) {
            return false;
        }

        // The sender is either corrupt or has declined, so it cannot help this replica.
        if let Some(impairment) = &mut replica.work.impairment {
            impairment.unable.insert(from, unable_until(now, timeout));
        }

        let RepairBody::Request(applied) = message.body else { return false };
        // No message announces the end of a repair, so the sender counts as corrupt until well after its next
        // request is due. That request comes much later if this one is declined.
        let timeouts = if replica.is_corrupt() { 2 * UNABLE_TIMEOUTS } else { REQUEST_VALID_TIMEOUTS };
        replica.work.corrupt_members.insert(from, now.saturating_add(timeout.saturating_mul(timeouts)));
        self.with_corrupt_members.insert(slot);
        if replica.is_corrupt() {
            self.events.push(RepairEvent::Send(core, message.declined()));
            return false;
        }

        // Until a split is finished, followers get the state before it.
        let sendable =
            replica.work.splitting.as_ref().map_or(replica.applied, |splitting| splitting.before.mark);
        replica.is_leading() && sendable.index >= applied
    }

    /// Ends the repair once a leader's snapshot has durably replaced the replica's state.
    pub(crate) fn on_installed(
        &mut self,
        slot: usize,
        peers: &Peers,
        table: &mut ReplicaTable,
        outbox: &mut TurnOutbox,
    ) {
        self.clear(slot, table);
        self.examine(slot, peers, table, outbox);
    }

    /// Forgets a replica that was destroyed.
    pub(crate) fn forget(&mut self, slot: usize) {
        self.slots.remove(&slot);
        self.with_corrupt_members.remove(&slot);
    }

    /// Whether the replica is waiting for a repair, and its unapplied log has reached its share of memory.
    pub(crate) fn is_log_full(&self, slot: usize, table: &ReplicaTable) -> bool {
        let share = || table.config().core_log_bytes_max / LOG_MEMORY_DIVISOR / self.slots.len().max(1);
        table[slot].awaits_repair() && table[slot].raft.log_bytes() >= share()
    }
}

fn unable_until(now: Nanos, election_timeout: Nanos) -> Nanos {
    now.saturating_add(election_timeout.saturating_mul(UNABLE_TIMEOUTS))
}

impl Impairment {
    /// Offers the leadership to the next voter that may be healthy. Returns false if none is left.
    fn maybe_transfer_leadership(
        &mut self,
        now: Nanos,
        timeout: Nanos,
        successors: &[Successor],
        replica: &mut Replica,
    ) -> bool {
        if replica.raft.transfer_target().is_some() {
            return true;
        }
        let is_untried = |id: &ReplicaId| !self.unable.contains_key(id) && !self.offered.contains_key(id);
        let Some(to) = successors.iter().map(|successor| successor.id).find(is_untried) else { return false };
        self.offered.insert(to, unable_until(now, timeout));
        replica.raft.transfer_leadership(now, to).is_ok()
    }

    /// The leader to ask for a snapshot. A former leader first applies the entries that its callers are waiting
    /// for, if it can.
    fn repair_source(&self, replica: &Replica) -> Option<(ReplicaId, CoreAddr)> {
        let is_stuck = self.severity == Severity::Lost || replica.has_failed_fetch();
        let owes_answers = replica.proposals.len() > 0 && !is_stuck;
        let leader = replica.raft.leader().filter(|id| !self.unable.contains_key(id))?;
        if !replica.is_participating() || owes_answers {
            return None;
        }
        Some((leader, replica.routes.to(leader)?))
    }
}
