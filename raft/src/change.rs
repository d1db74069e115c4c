//! Membership changes on a leader: which ones it accepts, and what it does when one commits.
//!
//! `membership.rs` computes the next configuration, and `membership_log.rs` tracks which one is in effect. This
//! file has the rules that depend on the log and on which replicas are alive:
//!
//! - A change takes effect as soon as it is in the log, on the leader as well as on its followers (paper §6).
//! - At most one change is uncommitted at a time (thesis §4.1).
//! - A leader proposes no change before it has committed an entry of its own term. Otherwise two leaders could each
//!   use a change that the other does not know, with majorities that do not overlap (Ongaro's note to raft-dev,
//!   2015).
//! - A change is rejected if too few of the resulting voters are known to be alive and caught up, unless it is
//!   forced.
//! - The same goes for a change that replaces a voter that is alive and caught up with one that is not, whatever
//!   the layer above has ordered.
//! - With `auto_leave`, the leader leaves a joint configuration automatically once it is committed (thesis §4.3).
//! - A leader that is no longer a voter keeps leading until the change is committed, without counting itself. It
//!   then transfers its leadership to the best voter, or steps down (paper §6, thesis §4.2.2).

use crate::error::Rejected;
use crate::if_planted;
use crate::leader::{Leader, RaftView};
use crate::membership::{Change, Membership};
use crate::membership_entry::MEMBERSHIP_VERSION;
use crate::progress::{FeedState, Progress};
use crate::quorum::{self, VoteResult};
use crate::raft::{Raft, Role};
use crate::types::{Entry, EntryKind, Index, Mark, Nanos, ReplicaId};
use std::sync::Arc;

/// A voter counts as caught up if it is at most this many entries behind the commit index. A busy follower has more
/// than that in flight anyway.
const CAUGHT_UP_WITHIN: Index = 1024;

/// One step from a membership to the next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MembershipChange {
    /// A change that affects at most one voter: see [`Membership::simple`].
    Simple(Change),
    /// Any number of changes at once, through a joint configuration: [`Membership::enter_joint`].
    EnterJoint {
        /// The changes, each for a different replica.
        changes: Vec<Change>,
        /// Whether the leader leaves the joint configuration automatically once it is committed.
        auto_leave: bool,
    },
    /// The end of a joint configuration: [`Membership::leave_joint`].
    LeaveJoint,
}

impl Raft {
    /// Proposes a membership change, and returns the mark of its entry. The change takes effect immediately, and
    /// becomes irrevocable when the entry is committed. Takes time linear in the number of members.
    ///
    /// `context` is stored in the entry after the membership, and [`Membership::decode`] returns it. It is empty in
    /// the entry with which a leader automatically leaves a joint configuration.
    ///
    /// With `force`, the change is accepted even if too few of the resulting voters are known to be alive and
    /// caught up. The group may then be unable to commit anything until they are.
    ///
    /// # Errors
    /// Fails without any effect if this replica is not the leader, a transfer is in progress, an earlier change or
    /// the leader's first entry is uncommitted, or the change is invalid for the current membership. Without
    /// `force`, it also fails if the change would lose the quorum, or if the leader cannot tell yet.
    pub fn propose_membership(
        &mut self,
        now: Nanos,
        change: &MembershipChange,
        force: bool,
        context: &[u8],
    ) -> Result<Mark, Rejected> {
        self.advance_clock(now);
        let known_leader = self.leader();
        let Role::Leader(leader) = &self.role else {
            return Err(Rejected::NotLeader { leader: known_leader });
        };

        let mut has_own_commit = self.commit >= leader.term_start();
        if_planted!(Bug::ChangeBeforeOwnCommit if !has_own_commit => has_own_commit = true);
        if !has_own_commit {
            return Err(Rejected::NothingCommittedYet);
        }
        let mut is_change_pending = self.members.since > self.commit;
        if_planted!(Bug::SecondChangeUncommitted if is_change_pending => is_change_pending = false);
        if is_change_pending {
            return Err(Rejected::ChangePending { index: self.members.since });
        }

        let current = &self.members.current;
        let next = match change {
            MembershipChange::Simple(change) => current.simple(*change),
            MembershipChange::EnterJoint { changes, auto_leave } => current.enter_joint(changes, *auto_leave),
            MembershipChange::LeaveJoint => current.leave_joint(),
        };
        let next = next.map_err(Rejected::Change)?;

        if !force {
            leader.check_live_quorum(&self.view(), &next)?;
        }
        self.append_membership(&next, context)
    }

    fn append_membership(&mut self, next: &Membership, context: &[u8]) -> Result<Mark, Rejected> {
        next.assert_sound();
        let mark = Mark::new(self.term, self.log.last_index() + 1);
        let data = next.encode(context);
        let entry = Entry { mark, kind: EntryKind::Membership, version: MEMBERSHIP_VERSION, data };

        let Role::Leader(leader) = &mut self.role else { panic!("{}: only a leader appends", self.id) };
        leader.admit(&entry, &self.config)?;
        self.append(entry);
        self.with_leader(|leader, view, _| leader.follow_membership(view));

        // The new quorum may be smaller than the old one, so pending entries and reads may already have reached it.
        self.maybe_commit();
        self.with_leader(|leader, view, outbox| leader.confirm_reads(view, outbox));
        Ok(mark)
    }

    /// Makes this replica the only voter, without consulting the others. This is for recovery from a lost majority.
    ///
    /// `entries` replace the log from their first index on. They must have one term, which is higher than any that a
    /// replica of the group has had. Does nothing if that would truncate a committed entry, or while a snapshot is
    /// being installed.
    ///
    /// This breaks all of Raft's guarantees unless no majority of the old voters ever meets again. Even then,
    /// entries that only other replicas had are lost.
    #[doc(hidden)]
    pub fn force_quorum(&mut self, now: Nanos, entries: Vec<Entry>, context: &[u8]) {
        let Some(Mark { term, index }) = entries.first().map(|entry| entry.mark) else { return };
        let follows_committed_log = (self.commit + 1..=self.log.last_index() + 1).contains(&index);
        if term <= self.term || !follows_committed_log || self.installing.is_some() {
            return;
        }

        self.advance_clock(now);
        self.become_follower(term, None);
        if let Some(existing_term) = self.term_at(index) {
            self.truncate_conflict(index, existing_term, term);
        }
        for entry in entries {
            self.append(entry);
        }

        let mark = Mark::new(term, self.log.last_index() + 1);
        let data = Membership::of_voters([self.id]).encode(context);
        self.append(Entry { mark, kind: EntryKind::Membership, version: MEMBERSHIP_VERSION, data });
        self.campaign(now);
    }

    /// Treats the log as committed up to `index`, without consulting the others. This is as dangerous as
    /// [`Raft::force_quorum`].
    #[doc(hidden)]
    pub fn assume_committed(&mut self, now: Nanos, index: Index) {
        self.advance_clock(now);
        self.commit_to(index);
    }

    /// Whether the replica may ask for votes, because it is a voter in the committed membership or in a later one.
    #[doc(hidden)]
    pub fn is_eligible_candidate(&self) -> bool {
        self.members.is_voter_from(self.commit, self.id)
    }

    /// Appends an entry to the log. If it is a membership, that takes effect immediately.
    #[inline]
    pub(crate) fn append(&mut self, entry: Entry) {
        self.members.on_append(&entry);
        self.log.push(entry);
    }

    /// Once a membership is committed, leaves a joint configuration, or gives up leadership if this replica is no voter
    /// any more.
    pub(crate) fn after_membership_commit(&mut self) {
        let is_committed = self.members.since <= self.commit;
        let Role::Leader(leader) = &mut self.role else { return };
        if !is_committed || self.commit < leader.term_start() {
            return;
        }

        let current = &self.members.current;
        if current.is_joint() && current.auto_leave {
            let next = current.leave_joint().expect("the configuration is joint");
            // This fails only during a leadership transfer. The next leader then leaves the joint configuration, or
            // this one retries at a later tick.
            let _retried = self.append_membership(&next, b"");
        } else if !current.is_voter(self.id) {
            self.give_up_leadership();
        }
    }

    /// Transfers leadership to the best voter that is alive and caught up, or steps down if there is none.
    fn give_up_leadership(&mut self) {
        let now = self.now;
        let term = self.term;
        let successor = self.with_leader(|leader, view, _| leader.best_successor(view));
        let abort_at = now.saturating_add(self.config.election_timeout_max_ns);

        let Role::Leader(leader) = &mut self.role else { return };
        if leader.is_transferring() {
            return;
        }
        match successor {
            Some(to) => leader.start_transfer(to, abort_at),
            None => self.become_follower(term, None),
        }
    }

    /// Returns the membership that was in effect at `index`. A snapshot at that index must store it.
    ///
    /// # Panics
    /// If `index` is below the log's base.
    pub fn membership_at(&self, index: Index) -> &Membership {
        self.members.at(index)
    }

    /// Returns the current membership in a form that replicas with an equal membership can share.
    pub fn shared_membership(&self) -> &Arc<Membership> {
        &self.members.current
    }

    /// Replaces the replica's copy of the current membership with `same`. This saves memory, since most groups have
    /// equal memberships.
    ///
    /// # Panics
    /// If `same` differs from the current membership.
    pub fn share_membership(&mut self, same: Arc<Membership>) {
        self.members.share(same);
    }

    /// Whether this replica leads and `peer` has not responded in this term, in which case it may not exist yet.
    pub fn is_unheard(&self, peer: ReplicaId) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        leader
            .peers
            .iter()
            .any(|progress| progress.id == peer && progress.matched == 0 && progress.echoed_sent_at == 0)
    }

    /// Whether this replica leads, and knows that `peer` is alive and has caught up.
    pub fn is_ready(&self, peer: ReplicaId) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        leader.peers.iter().any(|progress| progress.id == peer && is_ready(progress, &self.view()))
    }

    /// Returns the membership entries after index `after`, oldest first. Takes time linear in their number.
    pub fn membership_entries(&self, after: Index) -> impl Iterator<Item = &Entry> {
        self.members.indices_after(after).flat_map(|index| self.log.slice(index, index, usize::MAX))
    }

    /// Index of the entry that holds the current membership, or of the snapshot if no entry does. The change is
    /// committed once [`Raft::commit`] reaches this index.
    pub fn membership_index(&self) -> Index {
        self.members.since
    }
}

impl Leader {
    /// Starts to track the followers that the new membership adds, and drops those that it removes.
    fn follow_membership(&mut self, view: &RaftView<'_>) {
        let next = view.log.last_index() + 1;
        self.peers.retain(|peer| view.membership.contains(peer.id));
        for id in view.membership.members().into_iter().filter(|id| *id != view.id) {
            if let Err(at) = self.peers.binary_search_by_key(&id, |peer| peer.id) {
                self.peers.insert(at, Progress::new(id, next, view.now));
            }
        }
        debug_assert!(
            self.peers.is_sorted_by(|a, b| a.id < b.id),
            "peers are out of order: {:?}",
            self.peers
        );
        self.drop_transfer_to_nonvoter(view);
        self.needs_flush = true;
    }

    /// Checks that the voters of `next` that are alive and caught up form a quorum in both halves. This replica
    /// counts as one of them if it is a voter.
    ///
    /// A voter that has not responded to this leader yet may be dead. If the quorum depends on such a voter, the
    /// result is `VotersUnheard`, and the caller can try again shortly.
    fn check_live_quorum(&self, view: &RaftView<'_>, next: &Membership) -> Result<(), Rejected> {
        let is_quorum = |is_ready: &dyn Fn(&Progress) -> bool| {
            let vote = |id| match self.peers.iter().find(|peer| peer.id == id) {
                Some(peer) => Some(is_ready(peer)),
                None => Some(id == view.id),
            };
            quorum::vote_result_joint(next, vote) == VoteResult::Won
        };

        let may_be_ready = |peer: &Progress| is_alive(peer, view) && has_caught_up(peer, view);
        if !is_quorum(&may_be_ready) {
            return Err(Rejected::LosesQuorum);
        }
        if !is_quorum(&|peer| is_ready(peer, view)) {
            return Err(Rejected::VotersUnheard);
        }
        self.check_promotion(view, next)
    }

    /// Checks that no voter that is alive and caught up is replaced by one that is not.
    fn check_promotion(&self, view: &RaftView<'_>, next: &Membership) -> Result<(), Rejected> {
        let old_voters = &view.membership.voters;
        let may_be_ready = |peer: &Progress| is_alive(peer, view) && has_caught_up(peer, view);
        let was_ready = |id: &&ReplicaId| {
            **id == view.id || self.peers.iter().any(|peer| peer.id == **id && may_be_ready(peer))
        };

        let new_voters = || {
            self.peers.iter().filter(|peer| next.voters.contains(&peer.id) && !old_voters.contains(&peer.id))
        };
        let ready_voters_removed =
            old_voters.iter().filter(|id| !next.voters.contains(id)).filter(was_ready).count();
        // Only replacements count, so a pure addition or a pure removal passes.
        let needed = ready_voters_removed.min(new_voters().count());

        if new_voters().filter(|peer| may_be_ready(peer)).count() < needed {
            return Err(Rejected::PromotesTooEarly);
        }
        if new_voters().filter(|peer| is_ready(peer, view)).count() < needed {
            return Err(Rejected::VotersUnheard);
        }
        Ok(())
    }

    /// Returns the live, caught-up voter with the longest matching log. Ties go to the lowest id.
    fn best_successor(&mut self, view: &RaftView<'_>) -> Option<ReplicaId> {
        let voters = self.peers.iter().filter(|peer| view.membership.is_voter(peer.id));
        let alive = voters.filter(|peer| is_alive(peer, view) && has_caught_up(peer, view));
        alive.rev().max_by_key(|peer| peer.matched).map(|peer| peer.id)
    }
}

fn is_ready(peer: &Progress, view: &RaftView<'_>) -> bool {
    peer.has_responded && is_alive(peer, view) && has_caught_up(peer, view)
}

/// Whether the follower was heard within the last election timeout.
fn is_alive(peer: &Progress, view: &RaftView<'_>) -> bool {
    view.now < peer.alive_at().saturating_add(view.config.election_timeout_max_ns)
}

/// Whether the follower is in the Replicate state and close to the commit index.
fn has_caught_up(peer: &Progress, view: &RaftView<'_>) -> bool {
    peer.feed_state() == FeedState::Replicate && peer.matched + CAUGHT_UP_WITHIN >= view.commit
}
