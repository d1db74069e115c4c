//! The `Raft` struct: a replica's state, its main inputs, and the transitions between roles.
//!
//! These invariants are asserted wherever they could break:
//!
//! - `applied <= commit`, and `durable` is at most the last index.
//! - Entries are handed out to be applied only up to `min(commit, durable)`.
//! - The term and the commit index never decrease.
//!
//! Only the `become_*` functions, and `leave_role` on their behalf, assign `role`.

use crate::candidate::Votes;
use crate::config::Config;
use crate::error::Rejected;
use crate::faults::Faults;
use crate::follower::{Follower, Installing};
use crate::freshness::Freshness;
use crate::if_planted;
use crate::lazy::Lazy;
use crate::leader::{Leader, RaftView};
use crate::lease::Promise;
use crate::log::Log;
use crate::membership_log::MembershipLog;
use crate::message::{Body, Message};
use crate::output::RaftOutbox;
use crate::planted::wrong;
use crate::read_index::{ForwardedRead, ReadRequest};
use crate::restored::Restored;
use crate::status::RoleKind;
use crate::support::Tie;
use crate::timer::{ElectionTimer, Overruns};
use crate::types::{Entry, EntryKind, Index, Mark, Nanos, ReplicaId, Term, WriteId};
use crate::unconfirmed::Unconfirmed;
use crate::writes::{Ballot, Writes};
use bytes::Bytes;
use std::sync::Arc;

/// A replica's role, with the state that only this role has.
#[derive(Debug)]
pub(crate) enum Role {
    /// Follows, or waits for, a leader.
    Follower(Follower),
    /// Checks whether it could win an election, without raising any term.
    PreCandidate(Votes),
    /// Stands for election in its term.
    Candidate(Votes),
    /// Leads its term.
    Leader(Box<Leader>),
}

impl Role {
    /// The role without its data.
    pub(crate) fn kind(&self) -> RoleKind {
        match self {
            Self::Follower(_) => RoleKind::Follower,
            Self::PreCandidate(_) => RoleKind::PreCandidate,
            Self::Candidate(_) => RoleKind::Candidate,
            Self::Leader(_) => RoleKind::Leader,
        }
    }
}

/// One replica of one Raft group. The crate's documentation shows how to drive it.
#[derive(Debug)]
pub struct Raft {
    pub(crate) id: ReplicaId,
    pub(crate) config: Arc<Config>,
    /// See [`Raft::set_append_entries_max`].
    pub(crate) append_entries_max: u32,
    pub(crate) members: MembershipLog,
    pub(crate) term: Term,
    pub(crate) vote: Option<ReplicaId>,
    pub(crate) role: Role,
    pub(crate) log: Log,
    pub(crate) writes: Writes,
    /// Highest index known to be committed.
    pub(crate) commit: Index,
    /// Highest index the caller has applied.
    pub(crate) applied: Index,
    /// Highest index handed out to apply.
    pub(crate) applying: Index,
    /// The last value from a leader, which may have been this replica: see [`Raft::held_by_all`].
    pub(crate) held_by_all: Index,
    /// The latest time seen.
    pub(crate) now: Nanos,
    pub(crate) timer: ElectionTimer,
    /// Lengthens the timer while elections are too slow for it.
    pub(crate) overruns: Overruns,
    /// When the leader of this term was last heard, or `MAX` if never. Leader stickiness is based on this. An `Option`
    /// would make every replica 8 bytes larger.
    pub(crate) leader_heard_at: Nanos,
    pub(crate) faults: Faults,
    /// Set if the replica's storage is a copy: see `unconfirmed.rs`.
    pub(crate) unconfirmed: Option<Box<Unconfirmed>>,
    /// What this replica has promised to leaders.
    pub(crate) promise: Promise,
    /// The link to the support for its leader's core: see `support.rs`.
    pub(crate) tie: Option<Tie>,
    /// The term and the leader of the newest release that it has received.
    pub(crate) released: Option<(Term, ReplicaId)>,
    /// How old its applied state is.
    pub(crate) freshness: Freshness,
    /// The disk is full: see [`Raft::set_full`].
    pub(crate) is_disk_full: bool,
    /// The node is short of memory for logs: see [`Raft::set_pressed`].
    pub(crate) is_memory_short: bool,
    /// A snapshot that is being installed. The log does not change until that is done.
    pub(crate) installing: Option<Box<Installing>>,
    pub(crate) outbox: Lazy<RaftOutbox>,
    /// The term and the leader that were last reported in [`crate::Ready::leadership`].
    pub(crate) announced: (Term, Option<ReplicaId>),
}

/// Like [`Raft::view`], but borrows neither the role nor the outbox, so that both can be borrowed mutably.
macro_rules! view_of {
    ($raft:ident) => {{
        RaftView {
            id: $raft.id,
            term: $raft.term,
            now: $raft.now,
            commit: $raft.commit,
            announceable_commit: $raft.applying,
            log: &$raft.log,
            config: &$raft.config,
            append_entries_max: $raft.append_entries_max,
            is_memory_short: $raft.is_memory_short,
            membership: &$raft.members.current,
        }
    }};
}
pub(crate) use view_of;

impl Raft {
    /// Starts a replica as a follower without a leader. The only voter of a group campaigns at its first tick.
    ///
    /// `seed` initializes the randomized election timeout. It is mixed with `id`, so all replicas may be given the
    /// same seed. They may also share one `config`.
    ///
    /// # Panics
    /// If `config` is invalid, or `restored` is inconsistent.
    pub fn new(
        id: ReplicaId,
        config: impl Into<Arc<Config>>,
        restored: Restored,
        now: Nanos,
        seed: u64,
    ) -> Self {
        let config = config.into();
        if let Err(error) = config.validate() {
            panic!("{id}: {error}");
        }
        if let Some(flaw) = restored.membership_flaw() {
            panic!("{id}: {flaw}");
        }

        let Restored { hard_state, snapshot, membership, entries, applied } = restored;
        let members = MembershipLog::new(membership, snapshot.index, &entries);
        let log = Log::new(snapshot, entries);
        let last = log.last_mark();
        assert!(last.term <= hard_state.term, "{id}: log ends at {last}, above term {}", hard_state.term);
        assert!(
            (snapshot.index..=last.index).contains(&applied),
            "{id}: applied {applied} outside of the log {snapshot}..={last}"
        );

        let seed = seed ^ id.get().rotate_left(32);
        let ballot = Ballot { term: hard_state.term, vote: hard_state.vote };
        // The stored commit index is only a hint. It is kept within the log, and whatever was applied was
        // committed.
        let commit = hard_state.commit.min(last.index).max(applied);
        let mut raft = Self {
            id,
            members,
            term: hard_state.term,
            vote: hard_state.vote,
            role: Role::Follower(Follower::new(None)),
            log,
            writes: Writes::new(last.index, ballot),
            commit,
            applied,
            applying: applied,
            held_by_all: 0,
            now,
            timer: ElectionTimer::new(now, seed, &config),
            leader_heard_at: Nanos::MAX,
            faults: Faults::default(),
            unconfirmed: None,
            promise: Promise::default(),
            tie: None,
            released: None,
            freshness: Freshness::new(now, seed),
            overruns: Overruns::default(),
            is_disk_full: false,
            is_memory_short: false,
            installing: None,
            outbox: Lazy::default(),
            announced: (hard_state.term, None),
            config,
            append_entries_max: u32::MAX,
        };

        if raft.is_only_voter() {
            raft.timer.set_length(0);
        }
        raft
    }

    // --- inputs

    /// Handles the timers that have expired: the election timeout, the leader's CheckQuorum, and the timeouts of a
    /// leadership transfer and of forwarded reads.
    pub fn tick(&mut self, now: Nanos) {
        self.advance_clock(now);
        match &mut self.role {
            Role::Leader(_) => self.tick_leader(),
            Role::Follower(follower) => {
                let timeout = self.config.election_timeout_max_ns;
                follower.drop_overdue_reads(self.now, timeout, &mut self.outbox.reads_dropped);
                self.maybe_campaign();
            }
            Role::PreCandidate(_) | Role::Candidate(_) => self.maybe_campaign(),
        }

        // If anything were still due, a caller that ticks until nothing is due would loop forever.
        let now = self.now;
        let due_at = self.deadline();
        let role = self.role.kind();
        assert!(
            due_at > now,
            "{}: a deadline is still due after the tick at {now}: {due_at}, {role:?}",
            self.id
        );
    }

    /// Returns the earliest time at which [`Raft::tick`] would do something, or [`Nanos::MAX`] if there is none.
    /// The deadline can move later at any time, but it moves earlier only in a call that takes `now`.
    pub fn deadline(&self) -> Nanos {
        let is_election_possible = self.bound_until() < Nanos::MAX && self.may_campaign();
        let election = if is_election_possible { self.campaign_due_at() } else { Nanos::MAX };
        match &self.role {
            Role::Leader(leader) => leader.deadline(),
            Role::Follower(follower) => {
                election.min(follower.reads_deadline(self.config.election_timeout_max_ns))
            }
            Role::PreCandidate(_) | Role::Candidate(_) => election,
        }
    }

    /// Appends a proposal to the leader's log, and returns its mark. It is sent with the next [`Raft::ready`],
    /// which batches all proposals since the previous call into one append per follower.
    ///
    /// # Errors
    /// Fails without any effect if this replica is not the leader, a leadership transfer is in progress, or too
    /// many bytes are uncommitted.
    ///
    /// # Panics
    /// If `kind` is [`EntryKind::Membership`]. Use [`Raft::propose_membership`] for that.
    pub fn propose(
        &mut self,
        now: Nanos,
        kind: EntryKind,
        version: u8,
        data: Bytes,
    ) -> Result<Mark, Rejected> {
        assert!(kind != EntryKind::Membership, "{}: use propose_membership for membership entries", self.id);
        self.advance_clock(now);
        let known_leader = self.leader();
        let Role::Leader(leader) = &mut self.role else {
            return Err(Rejected::NotLeader { leader: known_leader });
        };

        let mark = Mark::new(self.term, self.log.last_index() + 1);
        let entry = Entry { mark, kind, version, data };
        leader.admit(&entry, &self.config)?;
        self.append(entry);
        Ok(mark)
    }

    /// Requests a read index for a linearizable read. A follower forwards the request to its leader. The result
    /// arrives in a later `Ready`, either as a [`crate::ReadState`] or in `reads_dropped`.
    ///
    /// `context` identifies the request. Do not reuse it while a response to an earlier request may still be in
    /// flight, even to a request from before a restart.
    ///
    /// # Errors
    /// Fails without any effect if no leader is known, or too many reads are already waiting for it.
    pub fn read_index(&mut self, now: Nanos, context: u64) -> Result<(), Rejected> {
        self.advance_clock(now);
        match &mut self.role {
            Role::Leader(_) => self.handle_read(ReadRequest { context, from: None }),
            Role::Follower(Follower { leader: Some(leader), forwarded, .. }) => {
                let leader = *leader;
                if forwarded.len() >= self.config.peer_reads_max {
                    return Err(Rejected::TooManyReads);
                }
                forwarded.push_back(ForwardedRead { context, requested_at: self.now });
                self.send(leader, Body::ReadIndex { context });
            }
            _ => return Err(Rejected::NotLeader { leader: None }),
        }
        Ok(())
    }

    /// Campaigns now, without waiting for the election timeout. Voters that hear a live leader still refuse their
    /// votes. Does nothing on a leader or a learner, while a snapshot is being installed, or while a lease promise is
    /// in force ([`Raft::is_bound`]).
    pub fn campaign(&mut self, now: Nanos) {
        self.advance_clock(now);
        if self.may_campaign() && !self.is_leader() && !self.is_bound() {
            self.become_pre_candidate();
        }
    }

    /// Overrides the randomized election timeout until the next one is drawn, at a new term or campaign. This is
    /// mainly for test harnesses.
    pub fn set_election_timeout(&mut self, ns: Nanos) {
        self.timer.set_length(ns);
    }

    /// Reports that all writes up to and including `write` are durable.
    #[inline]
    pub fn persisted(&mut self, write: WriteId) {
        self.writes.complete(write);
        let durable = self.writes.durable();
        assert!(
            durable <= self.log.last_index(),
            "{}: durable {durable} > {}",
            self.id,
            self.log.last_mark()
        );
        match &mut self.role {
            Role::Follower(follower) => follower.log_persisted(durable, self.commit),
            Role::PreCandidate(_) => {}
            Role::Candidate(_) => self.maybe_win(),
            Role::Leader(_) => self.maybe_commit(),
        }
    }

    /// Reports that all entries up to and including `index` are applied.
    #[inline]
    pub fn applied(&mut self, index: Index) {
        assert!(index <= self.applying.max(self.applied), "{}: applied {index} > {}", self.id, self.applying);
        self.applied = self.applied.max(index);
        assert!(
            self.applied <= self.commit,
            "{}: applied {} > commit {}",
            self.id,
            self.applied,
            self.commit
        );
    }

    /// Drops the entries up to and including `to`, which must be applied. O(entries dropped).
    #[inline]
    pub fn compact(&mut self, to: Index) {
        assert!(to <= self.applied, "{}: compacting to {to} above applied {}", self.id, self.applied);
        if to > self.log.base().index && self.installing.is_none() {
            self.log.compact(to);
            self.members.compacted(to);
        }
    }

    // --- what all roles share

    /// Advances the replica's clock. A time in the past is ignored.
    #[inline]
    pub(crate) fn advance_clock(&mut self, now: Nanos) {
        if_planted!(Bug::TimeInSteps => return self.now = self.now.max(wrong::clamp_clock_step(self.now, now)));
        self.now = self.now.max(now);
    }

    /// Returns the view of the replica that the methods of `Leader` take.
    pub(crate) fn view(&self) -> RaftView<'_> {
        view_of!(self)
    }

    /// Queues a message that reveals the term and possibly the vote. It is held back until both are durable.
    pub(crate) fn send(&mut self, to: ReplicaId, body: Body) {
        self.outbox.after_persist.push(Message { from: self.id, to, term: self.term, body });
    }

    /// Raises the commit index to `to`, if it is lower.
    pub(crate) fn commit_to(&mut self, to: Index) {
        if to > self.commit {
            assert!(to <= self.log.last_index(), "{}: commit {to} beyond {}", self.id, self.log.last_mark());
            self.commit = to;
        }
    }

    pub(crate) fn is_only_voter(&self) -> bool {
        let membership = &self.members.current;
        let is_self = |id: &ReplicaId| *id == self.id;
        membership.is_voter(self.id)
            && membership.voters.iter().chain(&membership.voters_outgoing).all(is_self)
    }

    /// Whether this replica may campaign. Voters may, including one whose removal is not known to be committed,
    /// because its log may be the only one that can win. Such a replica does not count its own vote (thesis
    /// §4.2.2).
    pub(crate) fn may_campaign(&self) -> bool {
        let is_able =
            self.installing.is_none() && !self.faults.has_any(Faults::WEDGED | Faults::MUST_NOT_LEAD);
        is_able && self.members.is_voter_from(self.commit, self.id)
    }

    /// Returns when the next campaign is due: after its timer has expired, and after every lease promise has ended.
    fn campaign_due_at(&self) -> Nanos {
        self.campaign_scheduled_at().unwrap_or(self.timer.due_at(self.overruns)).max(self.bound_until())
    }

    fn maybe_campaign(&mut self) {
        if !self.may_campaign() || self.now < self.campaign_due_at() {
            return;
        }
        if self.is_only_voter() && matches!(self.role, Role::Candidate(_)) {
            // A sole voter is only waiting for its own disk. Starting another term would make it wait longer.
            return self.timer.restart(self.now);
        }
        if self.leader().is_none()
            && self.writes.durable_ballot() != (Ballot { term: self.term, vote: self.vote })
        {
            self.overruns.add();
        }
        self.become_pre_candidate();
    }

    // --- transitions: nothing else assigns `role`

    /// Becomes a follower of `leader` in `term`, or a follower that is waiting for a leader.
    pub(crate) fn become_follower(&mut self, term: Term, leader: Option<ReplicaId>) {
        assert!(term >= self.term, "{}: term {} can't decrease to {term}", self.id, self.term);
        assert!(leader != Some(self.id), "{}: can't follow itself in term {term}", self.id);

        let was_leader = self.is_leader();
        self.leave_role();
        if term > self.term {
            self.term = term;
            self.vote = None;
            self.timer.redraw(&self.config);
        }

        // A higher term alone does not restart the timer, so a candidate that cannot win does not delay this
        // replica's own campaign.
        if was_leader || leader.is_some() {
            self.timer.restart(self.now);
        }
        if leader.is_some() {
            self.overruns = Overruns::default();
        }
        self.leader_heard_at = if leader.is_some() { self.now } else { Nanos::MAX };
        self.role = Role::Follower(Follower::new(leader));
    }

    /// Starts a PreVote round (thesis §9.6). A sole voter skips it and becomes a candidate immediately.
    fn become_pre_candidate(&mut self) {
        assert!(!self.is_leader(), "{}: already the leader of term {}", self.id, self.term);
        assert!(self.may_campaign(), "{}: not a voter in {:?}", self.id, self.members.current);
        if self.is_only_voter() {
            return self.become_candidate(false);
        }

        self.leave_role();
        self.timer.redraw(&self.config);
        self.timer.restart(self.now);
        self.schedule_campaign(0);
        if_planted!(Bug::PreVoteUnties if self.tie.is_some() => self.tie = None);
        self.role = Role::PreCandidate(Votes::default());
        self.request_pre_votes();
    }

    /// Becomes a candidate in the next term (paper §5.2).
    pub(crate) fn become_candidate(&mut self, transfer: bool) {
        assert!(!self.is_leader(), "{}: already the leader of term {}", self.id, self.term);
        assert!(self.may_campaign(), "{}: not a voter in {:?}", self.id, self.members.current);
        let now = self.now;
        let bound_until = self.bound_until();
        assert!(
            transfer || now >= bound_until,
            "{}: campaigns at {now}, but promised not to until {bound_until}",
            self.id
        );

        if transfer {
            // The old leader has given up its lease, so no new epoch is needed (rule 1 of `support.rs`).
            self.tie = None;
        } else {
            if_planted!(Bug::StandKeepsEpoch => self.tie = None);
            // Voting for itself ends the tie like any other vote.
            self.break_tie();
        }

        self.leave_role();
        self.term += 1;
        self.vote = Some(self.id);
        self.leader_heard_at = Nanos::MAX;
        self.timer.redraw(&self.config);
        self.timer.restart(self.now);
        self.role = Role::Candidate(Votes::default());
        self.request_votes(transfer);
    }

    /// Becomes the leader, and appends the no-op entry that begins its term (paper §8, thesis §6.4).
    pub(crate) fn become_leader(&mut self) {
        assert!(matches!(self.role, Role::Candidate(_)), "{}: only a candidate can win", self.id);
        let ballot = self.writes.durable_ballot();
        assert!(
            ballot == (Ballot { term: self.term, vote: Some(self.id) }),
            "{}: leads term {} but only {ballot:?} is durable",
            self.id,
            self.term
        );

        let mark = Mark::new(self.term, self.log.last_index() + 1);
        let leader = Leader::new(&self.view());
        self.append(Entry { mark, kind: EntryKind::Noop, version: 0, data: Bytes::new() });
        self.role = Role::Leader(Box::new(leader));
        self.overruns = Overruns::default();
    }

    /// Ends the current role, and reports its pending reads as dropped.
    fn leave_role(&mut self) {
        let role = std::mem::replace(&mut self.role, Role::Follower(Follower::new(None)));
        match role {
            Role::Leader(leader) => {
                self.held_by_all = leader.held_by_all().unwrap_or(self.writes.durable());
                self.outbox.reads_dropped.extend(leader.reads.own_contexts());
            }
            Role::Follower(follower) => {
                self.outbox.reads_dropped.extend(follower.forwarded.iter().map(|read| read.context));
            }
            Role::PreCandidate(_) | Role::Candidate(_) => {}
        }
    }
}
