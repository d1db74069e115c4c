//! [`Replica`] is one shard's copy on this core, with its Raft group and its state machine.
//!
//! The durable form of a replica is its *base*, which is the latest snapshot that the WAL refers to, plus the log
//! after it. This file maintains the base, writes the replica's own WAL records, and applies committed entries.
//! `multi_raft/facade/turn.rs` drives it.
//!
//! Invariants:
//!
//! - `base.flushed <= applied`, by index.
//! - The in-memory Raft log begins at or before `base.flushed`, so that a [`crate::Record::ShardReset`] can be built
//!   from it. For a busy shard this holds only right after a snapshot (see `multi_raft/snapshot/log_truncation.rs`).
//! - The machine holds the state at `applied`, unless the replica is [`Lifecycle::Broken`] or its state is lost
//!   (see `multi_raft/repair.rs`).

use super::detach::AttachedEntries;
use super::proposals::Proposals;
use super::work::{OwnRecord, PendingWork};
use crate::machine::{CommandResult, StateMachine};
use crate::message::archive::Aligned;
use crate::message::check::CHECK_VERSION;
use crate::message::command::transaction::STEP_VERSION;
use crate::message::command::{COMMAND_VERSION, CommandHead};
use crate::message::descriptor::{Descriptor, KeyRange};
use crate::message::ids::{NodeId, ShardId};
use crate::message::ownership::OWNERSHIP_VERSION;
use crate::message::record::{Record, ShardState};
use crate::message::request::{BusyReason, Rejection, ShardResponse, Versioned};
use crate::message::split::SPLIT_VERSION;
use crate::state::context::ApplyOutcome;
use crate::state::outbox::TurnOutbox;
use crate::state::output::{Output, PersistToken};
use crate::state::peer_cores::{Peers, Routes};
use crate::state::session::Expiry;
use crate::state::sink::Sink;
use crate::state::snapshot::{Base, Incoming, SaveState};
use crate::state::system_state::{SystemState, record_write};
use crate::state::transaction::StepEntry;
use bytes::Bytes;
use floe_raft::{Entry, EntryKind, Index, Lazy, Mark, Nanos, Raft, ReplicaId, Term, WriteId, if_planted};
use std::num::NonZeroU64;

/// Marks the ids of writes that come from this crate and not from Raft, whose ids never get this high.
pub(crate) const OWN_WRITE: u64 = 1 << 63;

/// How many early campaigns a replica may start, one per heartbeat. That gives the other replicas time to come up,
/// and ends within an election timeout.
const HEAD_STARTS: u8 = 5;

/// The version of `Admin` entries that hold an encoded descriptor.
pub(crate) const ADMIN_VERSION: u8 = 1;

pub(crate) const LACKS_SESSIONS: &str =
    "the state machine has files and lacks `flush_with` and `newer_results`";

/// The stages that a replica goes through. Only a running replica sends or receives messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lifecycle {
    /// Its first record is not durable yet.
    Booting,
    /// It participates in its Raft group.
    Running,
    /// It was removed from the shard, and is destroyed once its tombstone is durable.
    Leaving,
    /// It has stopped because its state is unusable; [`PendingWork::broken_reason`] says why. A restart recovers what
    /// was durable.
    Broken,
}

/// What to do when one of this crate's own WAL records becomes durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OnDurable {
    /// Start running the replica.
    Boot,
    /// Remove the snapshot with this number, which no record refers to any longer.
    Remove(u64),
    /// Destroy the replica.
    Leave,
}

/// One shard's copy on this core. A core may have many thousands, so rarely used parts are allocated lazily.
///
/// The fields that replication uses come first, so that only [`Replica::HOT_BYTES`] have to be prefetched.
#[repr(C)]
pub struct Replica {
    pub(crate) shard: ShardId,
    pub(crate) id: ReplicaId,
    pub(crate) lifecycle: Lifecycle,
    /// Its last step left nothing to do but replication, and it has had no other input since
    /// (`multi_raft/facade/steady.rs`).
    pub(crate) is_steady: bool,
    /// Whether it was the leader at its last turn.
    pub(crate) leads: bool,
    /// The sweep of idle replicas will visit it (`table/idle_sweep.rs`).
    pub(crate) awaits_sweep: bool,
    pub(crate) attached: AttachedEntries,
    /// The WAL frame of its last write, if Raft will not be told when that completes (`multi_raft/facade/steady.rs`).
    pub(crate) unreported_frame: Option<NonZeroU64>,
    pub(crate) routes: Routes,
    pub(crate) work: Lazy<PendingWork>,
    pub(crate) system: Lazy<SystemState>,
    pub(crate) incoming: Incoming,
    pub(crate) raft: Raft,
    pub(crate) machine: Box<dyn StateMachine>,
    /// The descriptor at `applied`.
    pub(crate) descriptor: Descriptor,
    /// The last applied entry.
    pub(crate) applied: Mark,
    /// A time by which the leader had applied and published that entry, or `MAX` if none is known.
    pub(crate) published_by: Nanos,
    /// The last committed entry that Raft has handed out for applying. It is ahead of `applied` while applying is
    /// blocked, for example by a command that waits for the disk.
    pub(crate) apply_to: Index,
    /// No row was written or deleted at a version above this one.
    pub(crate) last_write: u64,
    /// Proposals whose outcome is not known yet.
    pub(crate) proposals: Lazy<Proposals>,
    pub(crate) save: SaveState,
    /// Bytes proposed since the last turn.
    pub(crate) turn_bytes: u32,
    /// The id of the next own write. It wraps around.
    own_write_next: u32,
    pub(crate) base: Base,
    /// The last term in which it led since the node started, or 0.
    pub(crate) led_term: Term,
    /// Its next turn must release the followers of `led_term` from their promise not to vote.
    pub(crate) owes_releases: bool,
    /// The number of early campaigns that it may still start (see `multi_raft/leadership/elections.rs`).
    pub(crate) head_starts: u8,
}

impl Replica {
    /// The length of the fields that replication uses.
    pub(crate) const HOT_BYTES: usize = std::mem::offset_of!(Self, base) + size_of::<Mark>();

    /// Builds a replica. `state.entries` must already have been moved into `raft`.
    pub(crate) fn new(
        state: &ShardState,
        descriptor: Descriptor,
        raft: Raft,
        machine: Box<dyn StateMachine>,
    ) -> Self {
        let lowest_voter = raft.membership().voters.first().copied();
        Self {
            shard: state.shard,
            id: state.replica,
            head_starts: if lowest_voter == Some(state.replica) { HEAD_STARTS } else { 0 },
            applied: state.flushed,
            published_by: Nanos::MAX,
            last_write: state.flushed.index,
            base: Base {
                home_epoch: state.home_epoch,
                flushed: state.flushed,
                generation: state.generation,
                snapshot_len: None,
                descriptor: None,
                lowest_replica: state.lowest_replica,
                generation_next: state.generation + 1,
            },
            raft,
            machine,
            system: Lazy::default(),
            descriptor,
            lifecycle: Lifecycle::Running,
            own_write_next: 0,
            unreported_frame: None,
            proposals: Lazy::default(),
            turn_bytes: 0,
            work: Lazy::default(),
            routes: Routes::default(),
            is_steady: false,
            awaits_sweep: false,
            leads: false,
            led_term: 0,
            owes_releases: false,
            apply_to: state.flushed.index,
            attached: AttachedEntries::default(),
            save: SaveState::default(),
            incoming: Incoming::default(),
        }
    }

    /// Whether something is in progress that Raft does not know about.
    pub(crate) fn has_work_in_progress(&self) -> bool {
        !self.work.held.is_empty()
            || self.work.reads.len() > 0
            || self.work.apply_wait.is_some()
            || self.incoming.is_installing()
            || self.has_transfer_or_change()
    }

    /// Whether something is in progress that must be checked at every heartbeat.
    pub(crate) fn needs_heartbeat_check(&self) -> bool {
        self.has_transfer_or_change()
            || self.work.split_order.is_some()
            || self.work.awaits_first_snapshot
            || self.work.merge.is_in_progress()
            || !self.work.outgoing.is_idle()
    }

    fn has_transfer_or_change(&self) -> bool {
        self.work.outgoing.has_transfers()
            || self.incoming.is_receiving()
            || self.work.leadership_transfer.is_some()
            || self.work.requested_change.is_some()
            || self.work.current_move.is_some()
    }

    /// Whether it has anything besides its Raft group and its machine, such as sessions, locks or a transfer.
    #[inline]
    pub(crate) fn has_lazy_parts(&self) -> bool {
        self.work.is_there() || self.system.is_there()
    }

    /// Frees the memory that an idle replica does not need.
    pub(crate) fn shrink(&mut self) {
        self.attached.detach(self.applied, &mut self.raft);
        self.proposals.give_back();
        self.work.give_back();
        if self.system.locks.is_there() {
            self.system.locks.give_back();
        }
        self.system.give_back();
        self.raft.shrink();
    }

    /// Stops the replica until the node restarts.
    pub(crate) fn mark_broken(&mut self, why: String) {
        self.lifecycle = Lifecycle::Broken;
        self.work.broken_reason = why;
    }

    /// Stops the replica and writes its tombstone. Its files are deleted once the tombstone is durable.
    pub(crate) fn begin_leave(&mut self) {
        assert!(!self.incoming.is_installing(), "{}: removed during a snapshot install", self.shard);
        self.lifecycle = Lifecycle::Leaving;
        self.work.splitting = None;
        if_planted!(Bug::FilesGoneBeforeTombstone => self.machine.destroy());
        self.work.own_records.clear();
        let record = Record::ShardTombstone { shard: self.shard, lowest_replica: self.id.get() + 1 };
        self.write_own(record, Some(OnDurable::Leave));
    }

    pub(crate) fn is_participating(&self) -> bool {
        self.lifecycle == Lifecycle::Running
    }

    /// Whether the shard serves a request that was routed with this range epoch.
    #[inline]
    pub(crate) fn serves(&self, range_epoch: u64) -> bool {
        range_epoch == self.descriptor.epoch.range && self.system.ownership.is_serving()
    }

    /// Whether it is the leader right now. [`Replica::leads`] is updated only in its next turn.
    pub(crate) fn is_leading(&self) -> bool {
        self.is_participating() && self.raft.is_leader()
    }

    /// Whether `leads`, `led_term` and the releases are up to date with Raft's role.
    #[inline]
    pub(crate) fn is_role_recorded(&self) -> bool {
        self.leads == self.is_leading()
            && !self.owes_releases
            && (!self.leads || self.led_term == self.raft.term())
    }

    /// When its timer expires. A leader has no timer, because the lists in `multi_raft/leadership/lists.rs` schedule
    /// its work.
    pub(crate) fn timer_at(&self) -> Nanos {
        if self.is_participating() && !self.raft.is_leader() { self.raft.deadline() } else { Nanos::MAX }
    }

    /// Whether the replica has a state. A new member has none before its first snapshot, so other replicas serve
    /// the readers on its node.
    pub(crate) fn has_state(&self) -> bool {
        self.applied.index > 0
    }

    /// Returns the reason why the replica must stop at this entry, if there is one. For example, a later release
    /// may have written the entry, and other replicas may apply it in a way that this build does not know.
    #[inline]
    pub(crate) fn reason_to_stop(&self, entry: &Entry) -> Option<String> {
        let Entry { mark, kind, version, data } = entry;
        let known = match kind {
            EntryKind::Command => CommandHead::VERSION_MAX,
            EntryKind::Admin => CHECK_VERSION,
            EntryKind::Membership => floe_raft::MEMBERSHIP_VERSION,
            EntryKind::Noop => 0,
        };
        if *version > known {
            return Some(format!(
                "entry {mark} ({kind:?}) has version {version}, and this build knows {known}: upgrade this node"
            ));
        }

        if *kind == EntryKind::Command
            && *version >= STEP_VERSION
            && !self.machine.internals().supports_transactions()
        {
            return Some(format!(
                "entry {mark} belongs to a transaction, which this state machine does not support"
            ));
        }

        let is_stamped = || CommandHead::split(data).is_some_and(|(head, _)| head.stamp.is_some());
        if *kind == EntryKind::Command && *version > COMMAND_VERSION && is_stamped() && !self.keeps_sessions()
        {
            return Some(format!("entry {mark} is an exactly-once write, but {LACKS_SESSIONS}"));
        }
        None
    }

    /// Whether the session table survives a crash between a flush and the WAL record that refers to it.
    pub(crate) fn keeps_sessions(&self) -> bool {
        !self.machine.has_files() || self.machine.newer_results().is_some()
    }

    /// Whether the log holds an unapplied `Admin` entry of this version.
    pub(crate) fn has_unapplied(&self, version: u8) -> bool {
        let unapplied = self.raft.slice(self.applied.index + 1..self.raft.last_mark().index + 1);
        unapplied.is_ok_and(|mut entries| {
            entries.any(|entry| entry.kind == EntryKind::Admin && entry.version == version)
        })
    }

    /// Whether a split is in the log but not applied, or applied but not finished.
    pub(crate) fn is_splitting(&self) -> bool {
        self.work.splitting.is_some() || self.has_unapplied(SPLIT_VERSION)
    }

    /// Whether the descriptor is settled, so that no entry in the log will change it.
    pub(crate) fn has_final_descriptor(&self) -> bool {
        self.has_final_members()
            && ![ADMIN_VERSION, SPLIT_VERSION, OWNERSHIP_VERSION]
                .iter()
                .any(|&version| self.has_unapplied(version))
    }

    /// Whether the replica may be a voter that was created without a state (see `multi_raft/split/child.rs`).
    pub(crate) fn has_missed_split(&self) -> bool {
        self.descriptor.has_split() && !self.has_state()
    }

    /// The replica's complete durable state, for writing as one record.
    fn state(&self) -> ShardState {
        assert!(!self.incoming.is_installing(), "{}: state read during a snapshot install", self.shard);
        let from = self.base.flushed.index + 1;
        let last = self.raft.last_mark().index;
        let entries = self.raft.entries(from, last, usize::MAX);
        assert!(
            entries.len() as u64 == (last + 1).saturating_sub(from),
            "{}: the log in memory lacks some of {from}..={last}",
            self.shard
        );
        ShardState {
            shard: self.shard,
            replica: self.id,
            home_epoch: self.base.home_epoch,
            descriptor: self.base.descriptor.as_deref().cloned().unwrap_or_else(|| self.descriptor.encode()),
            hard_state: self.raft.hard_state(),
            flushed: self.base.flushed,
            generation: self.base.generation,
            entries,
            lowest_replica: self.base.lowest_replica,
        }
    }

    /// Queues one of this crate's own WAL records for the next turn. `on_durable` runs once it is durable.
    pub(crate) fn write_own(&mut self, record: Record, on_durable: Option<OnDurable>) {
        self.queue_record(OwnRecord::Plain(record), on_durable);
    }

    fn queue_record(&mut self, record: OwnRecord, on_durable: Option<OnDurable>) {
        self.work.own_records.push(record);
        if let Some(action) = on_durable {
            self.work.own_writes.push_back((WriteId(OWN_WRITE | u64::from(self.own_write_next)), action));
            self.own_write_next = self.own_write_next.wrapping_add(1);
        }
    }

    /// Rewrites the replica's complete durable state, which makes its earlier WAL records obsolete.
    pub(crate) fn write_reset(&mut self, on_durable: Option<OnDurable>) {
        assert!(self.can_write_reset(), "{}: a reset would drop the snapshot in the WAL", self.shard);
        let state = Box::new(self.state());
        let record = match self.work.wal_snapshot.clone() {
            Some(snapshot) => OwnRecord::WithSnapshot(state, snapshot),
            None => OwnRecord::Plain(Record::ShardReset(state)),
        };
        self.queue_record(record, on_durable);
    }

    /// Emits the queued own records in order. One token is enough, because it covers all earlier writes.
    #[inline]
    pub(crate) fn take_own_records(&mut self, out: &mut Output, sink: &mut dyn Sink) {
        if !self.work.own_records.is_empty() {
            for record in self.work.own_records.drain(..) {
                match record {
                    OwnRecord::Plain(record) => sink.write(record),
                    OwnRecord::WithSnapshot(state, snapshot) => {
                        sink.write(Record::SnapshotReset(state, snapshot))
                    }
                }
            }
            if let Some(&(write, _)) = self.work.own_writes.back() {
                out.persists.push(PersistToken { shard: self.shard, write });
            }
        }
    }

    /// The members and their nodes: those in the applied descriptor, and those that unapplied changes add.
    pub(crate) fn members(&self) -> impl Iterator<Item = (ReplicaId, NodeId)> {
        let applied = self.descriptor.replicas.iter().map(|place| (place.replica, place.node));
        applied.chain(self.newcomers())
    }

    pub(crate) fn has_member_on(&self, node: NodeId) -> bool {
        self.members().any(|(_, home)| home == node)
    }

    pub(crate) fn refresh_routes(&mut self, peers: &Peers) {
        let me = self.id;
        let shard = self.shard;
        let others = self.members().filter(|(replica, _)| *replica != me);
        let routes = others.filter_map(|(replica, node)| Some((replica, peers.route(node, shard)?)));
        // If the state is lost, the descriptor may be too old to list the leader, so keep the route that was
        // learned.
        let leader = if self.is_lost() { self.raft.leader() } else { None };
        let leader_route = leader.and_then(|id| Some((id, self.routes.to(id)?)));
        self.routes = Routes { all: routes.collect(), membership_index: self.raft.membership_index() };
        if let Some((id, addr)) = leader_route {
            self.routes.learn(id, addr, &self.descriptor);
        }
    }

    /// Whether a majority of the voters can be reached, counting this replica.
    pub(crate) fn reaches_quorum(&self) -> bool {
        let voters = &self.raft.membership().voters;
        let reached = voters.iter().filter(|&&id| id == self.id || self.routes.to(id).is_some()).count();
        reached > voters.len() / 2
    }

    /// The next committed entry to apply.
    #[inline]
    pub(crate) fn next_entry(&self) -> &Entry {
        entry_after(&self.raft, self.applied, self.shard)
    }

    /// Records that the next entry, which has `size` bytes, was applied.
    #[inline]
    pub(crate) fn record_applied(&mut self, mark: Mark, size: usize) {
        debug_assert!(
            mark.index == self.applied.index + 1,
            "{}: {mark} applied after {}",
            self.shard,
            self.applied
        );
        debug_assert!(
            mark.index <= self.apply_to,
            "{}: {mark} applied, but only {} is committed",
            self.shard,
            self.apply_to
        );
        self.applied = mark;
        self.save.unsaved_bytes += size;
        self.attached.add(mark, &mut self.raft);
    }

    /// The state machine now holds a leader's snapshot at `mark`. This resets everything that was derived from the
    /// previous state. A former leader's locks and polls end with its term, and [`Replica::skip_proposals`] answers its
    /// callers.
    pub(crate) fn on_restored(&mut self, mark: Mark, system: SystemState, descriptor: Descriptor) {
        debug_assert!(
            mark.index >= self.applied.index,
            "{}: snapshot {mark} is behind applied {}",
            self.shard,
            self.applied
        );
        self.applied = mark;
        self.forget_publication_time();
        // The snapshot covers the entries that waited to be applied, so a job that reads rows for them is obsolete.
        self.apply_to = mark.index;
        self.work.apply_wait = None;
        // A leader sends a snapshot from after a split only once that split is finished.
        self.work.splitting = None;
        self.save.on_restored();
        self.set_system(system, false);
        self.change_descriptor(descriptor);
    }

    /// A former leader knows since when its old rows were unchanged. That says nothing about the rows of a snapshot,
    /// and a transaction that relied on it could combine them with an older read from another shard.
    fn forget_publication_time(&mut self) {
        if_planted!(Bug::AgeOutlastsSnapshot => return);
        self.published_by = Nanos::MAX;
    }

    /// Applies an entry that is not a command. Call it after [`Replica::record_applied`].
    pub(crate) fn apply_other(&mut self, entry: &Entry, outbox: &mut TurnOutbox) {
        match entry.kind {
            EntryKind::Admin if entry.version <= ADMIN_VERSION => {
                if let Ok(next) = Descriptor::decode(&entry.data)
                    && next.may_replace(&self.descriptor)
                {
                    self.change_descriptor(next);
                }
            }
            EntryKind::Admin if entry.version == CHECK_VERSION => self.maybe_switch_recording(entry),
            EntryKind::Admin => {
                let Some(expiry) = Expiry::of(entry) else { return };
                self.system.sessions.expire(entry.mark.index, expiry);
            }
            EntryKind::Membership => self.apply_membership(entry, outbox),
            EntryKind::Noop | EntryKind::Command => {}
        }
    }

    /// Applies the next entry, which is a command, without copying it out of the log.
    ///
    /// The command takes effect only if it passes these checks in order: the session table, the range epoch, the
    /// locks, the machine's own range check, and its conditions. The leader's checks before the proposal are not
    /// enough, because a split or a lock may have entered the log ahead of the command.
    pub(crate) fn apply_command(&mut self, now: Nanos, outbox: &mut TurnOutbox) -> ApplyOutcome {
        let entry = entry_after(&self.raft, self.applied, self.shard);
        let Some((head, payload)) = CommandHead::split(&entry.data) else {
            return ApplyOutcome::Command(CommandResult::Malformed);
        };

        // A retry of an exactly-once write gets its first result. This comes before the epoch check, because the
        // first copy may have been applied before a split.
        if let Some(answer) = head.stamp.and_then(|stamp| self.system.sessions.recall(stamp)) {
            return ApplyOutcome::Answered(Box::new(answer));
        }
        let is_routed_right = self.serves(head.range_epoch);
        if is_routed_right && head.stamp.is_some_and(|stamp| !self.system.sessions.admit(stamp)) {
            return ApplyOutcome::Answered(Box::new(ShardResponse::Rejected(Rejection::Busy(
                BusyReason::LogMemory,
            ))));
        }

        let index = entry.mark.index;
        let at = self.system.ownership.versioned(entry.mark);
        let version = at.index;
        let is_step = entry.version >= STEP_VERSION;
        let mut sums = Vec::new();
        let applied = if !is_routed_right {
            ApplyOutcome::WrongEpoch
        } else if is_step {
            let sums = head.wants_reply.then_some(&mut sums);
            let archive = Aligned::copy_of(payload);
            let step = StepEntry { at, command_version: entry.version, stamp: head.stamp };
            let Some(applied) = self.apply_step(now, step, archive, sums, outbox) else {
                return ApplyOutcome::Command(CommandResult::Malformed);
            };
            applied
        } else if is_blocked_by_lock(&self.system, payload) {
            ApplyOutcome::Locked
        } else {
            let applied = execute(&mut *self.machine, at, payload, &self.descriptor.range);
            let is_written = matches!(applied, ApplyOutcome::Command(CommandResult::Written));
            let mut should_record = is_written;
            if_planted!(Bug::OnlyLeaderRecords if is_written && !self.leads => should_record = false);
            if should_record {
                self.last_write = version;
                record_write(&mut self.system, &*self.machine, version, payload);
            }
            if is_written && self.work.participant.has_leader_locks() {
                self.work.participant.on_written(version, payload);
            }
            applied
        };

        // Most commands return here without building an answer, because only the proposer needs one. A reply or a
        // rejection must be read from the machine now, and every replica must record an exactly-once result.
        let answer = match applied {
            ApplyOutcome::Command(CommandResult::Written) if head.wants_reply => {
                // The machine sees a step's additions only as puts, so it does not know their sums.
                let value = if is_step { sums.into() } else { self.machine.reply() };
                ShardResponse::Value(Some(Versioned { version, value }))
            }
            ApplyOutcome::Command(CommandResult::Malformed) => match self.machine.refusal() {
                Some(reason) => ShardResponse::Rejected(Rejection::BadCommand { reason }),
                None => self.answer_for(&applied, version),
            },
            ApplyOutcome::Command(_) | ApplyOutcome::WrongEpoch if head.stamp.is_some() => {
                self.answer_for(&applied, version)
            }
            _ => return applied,
        };
        if let Some(stamp) = head.stamp {
            self.system.sessions.record(index, stamp, &answer);
        }
        ApplyOutcome::Answered(Box::new(answer.without_long_reply()))
    }

    /// Replaces the current descriptor. The base keeps the one that was current at its snapshot.
    pub(crate) fn change_descriptor(&mut self, next: Descriptor) {
        let before = std::mem::replace(&mut self.descriptor, next);
        self.base.descriptor.get_or_insert_with(|| Box::new(before.encode()));
    }

    /// Makes a snapshot file the base. Returns the generation of the previous snapshot.
    pub(crate) fn set_base(
        &mut self,
        generation: u64,
        mark: Mark,
        descriptor: Bytes,
        len: Option<NonZeroU64>,
    ) -> u64 {
        debug_assert!(
            generation > self.base.generation,
            "{}: snapshot {generation} replaces the newer {}",
            self.shard,
            self.base.generation
        );
        debug_assert!(
            mark.index <= self.applied.index,
            "{}: snapshot {mark} is beyond applied {}",
            self.shard,
            self.applied
        );
        let is_current = descriptor == self.descriptor.encode();
        self.base.descriptor = if is_current { None } else { Some(Box::new(descriptor)) };
        self.base.flushed = mark;
        self.base.snapshot_len = len;
        self.set_wal_snapshot(None);
        std::mem::replace(&mut self.base.generation, generation)
    }

    /// Builds the answer for the proposer of the entry with this version.
    pub(crate) fn answer_for(&self, applied: &ApplyOutcome, version: Index) -> ShardResponse {
        match applied {
            ApplyOutcome::Command(CommandResult::Written) => ShardResponse::Written { version },
            ApplyOutcome::Command(CommandResult::ConditionFailed(condition)) => {
                ShardResponse::ConditionFailed { condition: *condition }
            }
            ApplyOutcome::Command(CommandResult::OutOfRange) => {
                ShardResponse::Rejected(self.descriptor.out_of_range())
            }
            ApplyOutcome::Command(CommandResult::Malformed) => {
                ShardResponse::Rejected(Rejection::BadCommand {
                    reason: "not a command of this shard's state machine".into(),
                })
            }
            ApplyOutcome::Command(CommandResult::Pending)
            | ApplyOutcome::NeedsRows(_)
            | ApplyOutcome::Locked => {
                panic!("{}: responding before the command is applied", self.shard)
            }
            ApplyOutcome::WrongEpoch => ShardResponse::Rejected(self.descriptor.wrong_epoch()),
            ApplyOutcome::Answered(answer) => (**answer).clone(),
            ApplyOutcome::Nothing => ShardResponse::Done,
        }
    }

    /// Whether the replica needs a turn after an input that concerned only Raft. An established leader needs none
    /// unless Raft has output.
    #[inline]
    pub(crate) fn needs_turn(&self) -> bool {
        !self.leads || !self.raft.is_leader() || self.raft.has_ready()
    }
}

#[inline]
fn entry_after(raft: &Raft, applied: Mark, shard: ShardId) -> &Entry {
    raft.entry(applied.index + 1)
        .unwrap_or_else(|| panic!("{shard}: the entry after {applied} is gone from the log"))
}

/// Whether a transaction has locked a key of the command.
#[inline]
fn is_blocked_by_lock(system: &Lazy<SystemState>, payload: &[u8]) -> bool {
    system.locks.is_there() && system.locks.blocks(payload)
}

/// Passes a command to the machine. If the machine lacks rows for it, the result is the job that fetches them.
fn execute(machine: &mut dyn StateMachine, at: Mark, payload: &[u8], range: &KeyRange) -> ApplyOutcome {
    match machine.apply(at, payload, range) {
        CommandResult::Pending => ApplyOutcome::NeedsRows(machine.fetch()),
        result => ApplyOutcome::Command(result),
    }
}
