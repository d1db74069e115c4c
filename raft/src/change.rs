//! Membership changes on a leader: which ones it accepts, and what it does when one commits.
//!
//! `membership.rs` computes the next configuration, and `membership_log.rs` tracks which one is in force. This file has
//! the rules that depend on the log and on which replicas are alive:
//!
//! - a change is in force as soon as it is in the log (paper §6), on the leader as on its followers;
//! - at most one change is uncommitted at a time (thesis §4.1);
//! - a leader proposes none before it has committed an entry of its own term: without that rule two
//!   leaders can each have a change in force that the other doesn't know, and two majorities that share
//!   nobody (Ongaro's note to raft-dev, 2015);
//! - a change after which too few voters are known to be alive and caught up is refused, unless forced;
//! - so is a promotion after which fewer voters are alive and caught up than before, so a voter that is ready is never
//!   replaced by one that isn't, whatever the layer above orders;
//! - a committed joint configuration that asks for it is left by the leader itself (thesis §4.3);
//! - a leader that doesn't vote any more goes on until the change is committed, without counting itself,
//!   then hands over to the best of the voters, or steps down (paper §6, thesis §4.2.2).

use crate::error::Refused;
use crate::leader::{Leader, View};
use crate::membership::{Change, Membership};
use crate::membership_entry::MEMBERSHIP_VERSION;
use crate::planted::{self, Planted};
use crate::progress::{FeedState, Progress};
use crate::quorum::{self, VoteResult};
use crate::raft::{Raft, Role};
use crate::types::{Entry, EntryKind, Index, Mark, Nanos, ReplicaId};
use std::sync::Arc;

/// A voter that is at most so many entries behind the commit index has caught up: what it lacks is
/// less than what is in flight to a busy follower anyway.
const CAUGHT_UP_WITHIN: Index = 1024;

/// One step from a membership to the next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MembershipChange {
    /// A change that touches one voter at most: [`Membership::simple`].
    Simple(Change),
    /// Any number of changes at once, through a joint configuration: [`Membership::enter_joint`].
    EnterJoint {
        /// The changes, each for a different replica.
        changes: Vec<Change>,
        /// The leader leaves the joint configuration by itself once it is committed.
        auto_leave: bool,
    },
    /// The end of a joint configuration: [`Membership::leave_joint`].
    LeaveJoint,
}

impl Raft {
    /// Proposes a membership change. It is in force as soon as this returns, and becomes irrevocable when
    /// its entry is committed. `context` travels in the entry, after the membership
    /// ([`Membership::decode`]); it is empty in the entry with which a leader leaves a joint configuration by
    /// itself. Linear in the members.
    ///
    /// With `force` a change is taken even if too few of the resulting voters are known to be alive and
    /// caught up: the group may then be unable to commit it, or anything else, until they are.
    ///
    /// # Errors
    /// Nothing was done. The replica doesn't lead, a transfer is in progress, an earlier change or the leader's first
    /// entry is uncommitted, or the change is invalid for the current membership. Without `force`, a change is also
    /// refused if it would lose the quorum, or if the leader can't tell yet.
    pub fn propose_membership(
        &mut self,
        now: Nanos,
        change: &MembershipChange,
        force: bool,
        context: &[u8],
    ) -> Result<Mark, Refused> {
        self.wake(now, now);
        let hint = self.leader();
        let Role::Leader(leader) = &self.role else {
            return Err(Refused::NotLeader { leader: hint });
        };
        if self.commit < leader.term_start() && !planted::is(Planted::ChangeBeforeOwnCommit) {
            return Err(Refused::NothingCommittedYet);
        }
        if self.members.since > self.commit && !planted::is(Planted::SecondChangeUncommitted) {
            return Err(Refused::ChangePending { index: self.members.since });
        }
        let current = &self.members.current;
        let next = match change {
            MembershipChange::Simple(change) => current.simple(*change),
            MembershipChange::EnterJoint { changes, auto_leave } => current.enter_joint(changes, *auto_leave),
            MembershipChange::LeaveJoint => current.leave_joint(),
        };
        let next = next.map_err(Refused::Change)?;
        if !force {
            leader.check_live_quorum(&self.view(), &next)?;
        }
        self.append_membership(&next, context)
    }

    fn append_membership(&mut self, next: &Membership, context: &[u8]) -> Result<Mark, Refused> {
        next.assert_sound();
        let mark = Mark::new(self.term, self.log.last_index() + 1);
        let data = next.encode(context);
        let entry = Entry { mark, kind: EntryKind::Membership, version: MEMBERSHIP_VERSION, data };
        let Role::Leader(leader) = &mut self.role else { panic!("{}: only a leader appends", self.id) };
        leader.admit(&entry, &self.config)?;
        self.append(entry);
        self.with_leader(|leader, view, _| leader.follow_membership(view));
        // The new quorum may be smaller than the old one.
        self.maybe_commit();
        self.with_leader(|leader, view, outbox| leader.confirm_reads(view, outbox));
        Ok(mark)
    }

    /// Makes this replica the only voter, without asking anybody. Its log goes on with `entry`, whose term must be
    /// above all that any replica has had. Does nothing if that would cut a committed entry, or while a snapshot is
    /// installed.
    ///
    /// That breaks every promise of Raft, unless no majority of the old voters ever meets again. What only others had
    /// is lost even then.
    #[doc(hidden)]
    pub fn force_quorum(&mut self, now: Nanos, entry: Entry, context: &[u8]) {
        let Mark { term, index } = entry.mark;
        if term <= self.term
            || !(self.commit + 1..=self.log.last_index() + 1).contains(&index)
            || self.installing.is_some()
        {
            return;
        }
        self.wake(now, now);
        self.become_follower(term, None);
        self.term_at(index).into_iter().for_each(|held| self.cut_conflict(index, held, term));
        self.append(entry);
        let (mark, data) = (Mark::new(term, index + 1), Membership::of_voters([self.id]).encode(context));
        self.append(Entry { mark, kind: EntryKind::Membership, version: MEMBERSHIP_VERSION, data });
        self.campaign(now);
    }

    /// Counts the log as committed up to `index`, without asking anybody. It is as unsafe as [`Raft::force_quorum`].
    #[doc(hidden)]
    pub fn assume_committed(&mut self, now: Nanos, index: Index) {
        self.wake(now, now);
        self.commit_to(index);
    }

    /// Whether the replica's memberships let it ask for votes.
    #[doc(hidden)]
    pub fn may_stand(&self) -> bool {
        self.members.is_voter_from(self.commit, self.id)
    }

    /// Appends to the log; a membership is in force from here on.
    pub(crate) fn append(&mut self, entry: Entry) {
        self.members.note(&entry);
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
            let next = current.leave_joint().expect("it is joint");
            // Refused only while leadership moves: then it is the next leader's to do, or done at a later tick.
            let _retried = self.append_membership(&next, b"");
        } else if !current.is_voter(self.id) {
            self.leave_office();
        }
    }

    /// Hands over to the best of the voters, if one is alive; else steps down.
    fn leave_office(&mut self) {
        let now = self.now;
        let term = self.term;
        let successor = self.with_leader(|leader, view, _| leader.best_successor(view));
        let abort_at = now.saturating_add(self.config.election_timeout_max_ns);
        let Role::Leader(leader) = &mut self.role else { return };
        if leader.is_handing_over() {
            return;
        }
        match successor {
            Some(to) => leader.hand_over(to, abort_at),
            None => self.become_follower(term, None),
        }
    }

    /// The membership that was in force at `index`. A snapshot at that index stores it.
    ///
    /// # Panics
    /// If `index` is below the log's base.
    pub fn membership_at(&self, index: Index) -> &Membership {
        self.members.at(index)
    }

    /// The membership in force, to be shared with replicas that have an equal one.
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

    /// Whether this replica leads, and `peer` has answered nothing in this term: it may not exist yet.
    pub fn is_unheard(&self, peer: ReplicaId) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        leader.peers.iter().any(|known| known.id == peer && known.matched == 0 && known.answered_at == 0)
            || leader.asleep.iter().any(|known| known.id == peer && known.matched == 0)
    }

    /// Whether this replica leads, and knows that `peer` is alive and has caught up.
    pub fn is_ready(&self, peer: ReplicaId) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        leader.peers.iter().any(|known| known.id == peer && is_ready(known, &self.view()))
    }

    /// The entries of the log after `after` that hold memberships, oldest first. Linear in the memberships.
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
    fn follow_membership(&mut self, view: &View<'_>) {
        let next = view.log.last_index() + 1;
        self.peers.retain(|peer| view.membership.contains(peer.id));
        for id in view.membership.members().into_iter().filter(|id| *id != view.id) {
            if let Err(at) = self.peers.binary_search_by_key(&id, |peer| peer.id) {
                self.peers.insert(at, Progress::new(id, next, view.now));
            }
        }
        self.drop_transfer_to_nonvoter(view);
        self.needs_flush = true;
    }

    /// The voters of `next` that are alive and have caught up must be a quorum, in both halves. This replica counts as
    /// such a voter, if it is one. A voter that hasn't answered since the group woke may have died while it was quiet.
    fn check_live_quorum(&self, view: &View<'_>, next: &Membership) -> Result<(), Refused> {
        let is_quorum = |is_ready: &dyn Fn(&Progress) -> bool| {
            let vote = |id| match self.peers.iter().find(|peer| peer.id == id) {
                Some(peer) => Some(is_ready(peer)),
                None => Some(id == view.id),
            };
            quorum::vote_result_joint(next, vote) == VoteResult::Won
        };
        let may_be_ready = |peer: &Progress| is_alive(peer, view) && has_caught_up(peer, view);
        if !is_quorum(&may_be_ready) {
            return Err(Refused::LosesQuorum);
        }
        if !is_quorum(&|peer| is_ready(peer, view)) {
            return Err(Refused::VotersUnheard);
        }
        self.check_promotion(view, next)
    }

    /// A voter that is ready may only be replaced by one that is ready, too.
    fn check_promotion(&self, view: &View<'_>, next: &Membership) -> Result<(), Refused> {
        let before = &view.membership.voters;
        let may_be_ready = |peer: &Progress| is_alive(peer, view) && has_caught_up(peer, view);
        let was_ready = |id: &&ReplicaId| {
            **id == view.id || self.peers.iter().any(|peer| peer.id == **id && may_be_ready(peer))
        };
        let coming =
            || self.peers.iter().filter(|peer| next.voters.contains(&peer.id) && !before.contains(&peer.id));
        let leaving = before.iter().filter(|id| !next.voters.contains(id)).filter(was_ready).count();
        let needed = leaving.min(coming().count());
        match () {
            () if coming().filter(|peer| may_be_ready(peer)).count() < needed => {
                Err(Refused::PromotesTooEarly)
            }
            () if coming().filter(|peer| is_ready(peer, view)).count() < needed => {
                Err(Refused::VotersUnheard)
            }
            () => Ok(()),
        }
    }

    /// The voter that is alive and holds most of the log; of equals, the one with the lowest id.
    fn best_successor(&mut self, view: &View<'_>) -> Option<ReplicaId> {
        let voters = self.peers.iter().filter(|peer| view.membership.is_voter(peer.id));
        let alive = voters.filter(|peer| is_alive(peer, view) && has_caught_up(peer, view));
        alive.rev().max_by_key(|peer| peer.matched).map(|peer| peer.id)
    }
}

fn is_ready(peer: &Progress, view: &View<'_>) -> bool {
    peer.has_answered && is_alive(peer, view) && has_caught_up(peer, view)
}

/// It was heard within an election timeout.
fn is_alive(peer: &Progress, view: &View<'_>) -> bool {
    view.now < peer.alive_at().saturating_add(view.config.election_timeout_max_ns)
}

/// It is fed from the log, and lacks little of what is committed.
fn has_caught_up(peer: &Progress, view: &View<'_>) -> bool {
    peer.feed_state() == FeedState::Replicate && peer.matched + CAUGHT_UP_WITHIN >= view.commit
}
