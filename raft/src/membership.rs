//! A group's membership, and the pure functions that compute the next one.
//!
//! Different replicas may use different configurations at the same time, because each adopts a change as soon as it
//! is in its log (paper §6). This file allows only those steps between configurations that cannot lead to two
//! disjoint majorities:
//!
//! - A **simple** change affects at most one voter, so any majority of the old voters overlaps any majority of the
//!   new ones (thesis §4.1).
//! - Any larger change goes through a **joint** configuration, in which decisions need a majority of the old voters
//!   *and* a majority of the new ones (paper §6, thesis §4.3). Call [`Membership::enter_joint`] and then
//!   [`Membership::leave_joint`]. No simple change is allowed in between.
//!
//! *Learners* receive the log but count toward no quorum (thesis §4.2.1). A voter that a joint change demotes still
//! votes in the outgoing half. It is listed in `learners_next`, and becomes a learner when the joint configuration
//! is left.
//!
//! Safety also requires that at most one change is uncommitted, and that a leader starts none before it has
//! committed an entry of its own term (Ongaro's note to raft-dev, 2015). Those rules depend on the log, so
//! `change.rs` checks them.
//!
//! No function here modifies the configuration that it is called on. Each asserts that its result passes
//! [`Membership::broken_rule`].

use crate::error::ChangeError;
use crate::types::ReplicaId;

/// The voters and learners of a group. `voters_outgoing` is empty except during a joint configuration (paper §6). All
/// lists are sorted and free of duplicates. [`Membership::broken_rule`] lists the other rules.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Membership {
    /// Voters; in a joint configuration the incoming half.
    pub voters: Vec<ReplicaId>,
    /// The outgoing half of a joint configuration.
    pub voters_outgoing: Vec<ReplicaId>,
    /// Replicas that receive the log but don't vote.
    pub learners: Vec<ReplicaId>,
    /// Voters of the outgoing half that become learners when the joint configuration is left.
    pub learners_next: Vec<ReplicaId>,
    /// Whether the leader leaves the joint configuration automatically.
    pub auto_leave: bool,
}

/// A change to one replica's role in the group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Change {
    /// Adds a voter, or promotes a learner (thesis §4.2.1).
    AddVoter(ReplicaId),
    /// Adds a learner, or demotes a voter.
    AddLearner(ReplicaId),
    /// Removes a voter or a learner.
    Remove(ReplicaId),
}

impl Change {
    /// The replica that the change applies to.
    pub const fn replica(self) -> ReplicaId {
        match self {
            Self::AddVoter(id) | Self::AddLearner(id) | Self::Remove(id) => id,
        }
    }
}

impl Membership {
    /// Creates a configuration with these voters and no learners.
    pub fn of_voters(voters: impl IntoIterator<Item = ReplicaId>) -> Self {
        let mut voters: Vec<_> = voters.into_iter().collect();
        voters.sort_unstable();
        voters.dedup();
        Self { voters, ..Self::default() }
    }

    /// Whether `id` may vote in either half.
    pub fn is_voter(&self, id: ReplicaId) -> bool {
        self.voters.contains(&id) || self.voters_outgoing.contains(&id)
    }

    /// Whether `id` is a voter or a learner.
    pub fn contains(&self, id: ReplicaId) -> bool {
        self.is_voter(id) || self.learners.contains(&id)
    }

    /// All voters and learners, each once, in order of id.
    pub fn members(&self) -> Vec<ReplicaId> {
        let mut all: Vec<_> =
            self.voters.iter().chain(&self.voters_outgoing).chain(&self.learners).copied().collect();
        all.sort_unstable();
        all.dedup();
        all
    }

    /// Whether decisions need a majority of two halves (paper §6).
    pub fn is_joint(&self) -> bool {
        !self.voters_outgoing.is_empty()
    }

    /// Returns the configuration after a change that affects at most one voter (thesis §4.1). Any majority of the
    /// old voters overlaps any majority of the new ones. Takes time linear in the number of members.
    ///
    /// # Errors
    /// The configuration is joint, the change would have no effect, or no voter would be left.
    ///
    /// # Panics
    /// If `self` breaks a rule of [`Membership::broken_rule`].
    pub fn simple(&self, change: Change) -> Result<Self, ChangeError> {
        self.assert_sound();
        if self.is_joint() {
            return Err(ChangeError::AlreadyJoint { replica: change.replica() });
        }

        let mut next = self.clone();
        next.apply(change)?;
        next.check_has_voters(self, &[change])?;
        next.assert_sound();

        let changed_voters =
            count_missing(&self.voters, &next.voters) + count_missing(&next.voters, &self.voters);
        assert!(changed_voters <= 1, "{change:?} touches {changed_voters} voters: {self:?} to {next:?}");
        Ok(next)
    }

    /// Returns the joint configuration that applies all of `changes` (paper §6, thesis §4.3). The current voters
    /// become its outgoing half. Takes time quadratic in the number of changes.
    ///
    /// Each change must be for a different replica, so their order does not matter. Learners are added and removed
    /// immediately, because they count toward no quorum. A removed voter takes part until the joint configuration
    /// is left. With `auto_leave`, the leader leaves it automatically once it is committed.
    ///
    /// # Errors
    /// The configuration is joint, `changes` is empty or names a replica twice, one change would have no effect, or no
    /// voter would be left.
    ///
    /// # Panics
    /// If `self` breaks a rule of [`Membership::broken_rule`].
    pub fn enter_joint(&self, changes: &[Change], auto_leave: bool) -> Result<Self, ChangeError> {
        self.assert_sound();
        let Some(first) = changes.first() else {
            return Err(ChangeError::NoChange);
        };
        if self.is_joint() {
            return Err(ChangeError::AlreadyJoint { replica: first.replica() });
        }

        let mut next = Self { voters_outgoing: self.voters.clone(), auto_leave, ..self.clone() };
        for (at, change) in changes.iter().enumerate() {
            let replica = change.replica();
            if changes[..at].iter().any(|earlier| earlier.replica() == replica) {
                return Err(ChangeError::Repeated { replica });
            }
            next.apply(*change)?;
        }

        next.check_has_voters(self, changes)?;
        next.assert_sound();
        assert_eq!(next.voters_outgoing, self.voters, "the outgoing half is not the old configuration");
        Ok(next)
    }

    /// The configuration after a joint one: the incoming half alone decides, and demoted voters become learners (paper
    /// §6, thesis §4.3). Propose it only once the joint configuration is committed. Linear in the members.
    ///
    /// # Errors
    /// If there is no joint configuration to leave.
    ///
    /// # Panics
    /// If `self` breaks a rule of [`Membership::broken_rule`].
    pub fn leave_joint(&self) -> Result<Self, ChangeError> {
        self.assert_sound();
        if !self.is_joint() {
            return Err(ChangeError::NotJoint);
        }
        let mut next =
            Self { voters: self.voters.clone(), learners: self.learners.clone(), ..Self::default() };
        for &demoted in &self.learners_next {
            let is_new = insert(&mut next.learners, demoted);
            assert!(is_new, "{demoted} is demoted and was a learner before: {self:?}");
        }
        next.assert_sound();
        Ok(next)
    }

    /// Returns the first rule that this configuration breaks, or `None` if it is valid. O(n log n) in the number of
    /// members. The rules are:
    ///
    /// - every list is sorted and free of duplicates;
    /// - there is at least one voter;
    /// - no replica is both a learner and a voter, in either half;
    /// - each of `learners_next` votes in the outgoing half and not in the incoming one;
    /// - outside of a joint configuration, `learners_next` is empty and `auto_leave` is false.
    pub fn broken_rule(&self) -> Option<&'static str> {
        let lists = [&self.voters, &self.voters_outgoing, &self.learners, &self.learners_next];
        let is_sorted = |list: &Vec<ReplicaId>| list.is_sorted_by(|a, b| a < b);
        if !lists.into_iter().all(is_sorted) {
            Some("a list is not sorted or has duplicates")
        } else if self.voters.is_empty() {
            Some("the configuration has no voters")
        } else if intersects(&self.learners, &self.voters) {
            Some("a learner is also a voter")
        } else if intersects(&self.learners, &self.voters_outgoing) {
            Some("a learner is also an outgoing voter")
        } else if intersects(&self.learners_next, &self.voters) {
            Some("a demoted replica is also an incoming voter")
        } else if count_missing(&self.learners_next, &self.voters_outgoing) != 0 {
            Some("a demoted replica is not an outgoing voter")
        } else if !self.is_joint() && self.auto_leave {
            Some("auto_leave is set outside a joint configuration")
        } else {
            None
        }
    }

    /// Panics with the configuration if it breaks a rule of [`Membership::broken_rule`].
    pub fn assert_sound(&self) {
        if let Some(rule) = self.broken_rule() {
            panic!("{rule}: {self:?}");
        }
    }

    /// Applies one change to the incoming half. A demoted voter that is in the outgoing half goes to
    /// `learners_next`. After an error, `self` must be discarded.
    fn apply(&mut self, change: Change) -> Result<(), ChangeError> {
        match change {
            Change::AddVoter(replica) => {
                if !insert(&mut self.voters, replica) {
                    return Err(ChangeError::AlreadyVoter { replica });
                }
                remove(&mut self.learners, replica);
            }
            Change::AddLearner(replica) => {
                remove(&mut self.voters, replica);
                let is_outgoing_voter = self.voters_outgoing.binary_search(&replica).is_ok();
                let list = if is_outgoing_voter { &mut self.learners_next } else { &mut self.learners };
                if !insert(list, replica) {
                    return Err(ChangeError::AlreadyLearner { replica });
                }
            }
            Change::Remove(replica) => {
                if !remove(&mut self.voters, replica) && !remove(&mut self.learners, replica) {
                    return Err(ChangeError::NotAMember { replica });
                }
            }
        }
        Ok(())
    }

    /// Rejects `changes`, which turned `old` into `self`, if no voter is left. The error names the last voter that
    /// they remove.
    fn check_has_voters(&self, old: &Self, changes: &[Change]) -> Result<(), ChangeError> {
        if !self.voters.is_empty() {
            return Ok(());
        }
        let mut replicas = changes.iter().rev().map(|change| change.replica());
        let last = replicas.find(|replica| old.voters.binary_search(replica).is_ok());
        Err(ChangeError::NoVoters { replica: last.expect("only a change can have removed the old voters") })
    }
}

/// Inserts into a sorted list; `false` if it was there.
fn insert(list: &mut Vec<ReplicaId>, id: ReplicaId) -> bool {
    match list.binary_search(&id) {
        Ok(_) => false,
        Err(at) => {
            list.insert(at, id);
            true
        }
    }
}

/// Removes from a sorted list; `false` if it wasn't there.
fn remove(list: &mut Vec<ReplicaId>, id: ReplicaId) -> bool {
    match list.binary_search(&id) {
        Ok(at) => {
            list.remove(at);
            true
        }
        Err(_) => false,
    }
}

/// How many of `a` are not in `b`, which is sorted.
fn count_missing(a: &[ReplicaId], b: &[ReplicaId]) -> usize {
    a.iter().filter(|id| b.binary_search(id).is_err()).count()
}

/// Whether the sorted lists `a` and `b` have a member in common.
fn intersects(a: &[ReplicaId], b: &[ReplicaId]) -> bool {
    count_missing(a, b) != a.len()
}
