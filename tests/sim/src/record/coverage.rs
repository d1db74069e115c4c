//! Fault coverage: how often each kind of fault struck a node, and which Raft roles that node's replicas had.
//!
//! A node has replicas of several shards, so one strike can hit a leader, followers and a candidate at once. Each
//! role counts once per strike. A batch of [`BATCH_MIN`] or more seeds fails if some kind of fault never hit some
//! role, because it then says nothing about that combination.

use crate::plan::FaultKind;
use floe_raft::{Raft, RoleKind};
use std::collections::BTreeMap;
use std::fmt;

/// The batch size from which a missing combination is a failure. About four seeds in ten draw a given kind of
/// fault, and a dozen or more of those hit the rarest role at least once.
pub const BATCH_MIN: u64 = 200;

/// The Raft role of a replica on a node that a fault struck.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// The leader of its shard.
    Leader,
    /// A follower, with or without a known leader.
    Follower,
    /// A candidate or pre-candidate.
    Candidate,
    /// A non-voting member.
    Learner,
}

impl Role {
    /// Every role.
    pub const ALL: [Self; 4] = [Self::Leader, Self::Follower, Self::Candidate, Self::Learner];

    /// Returns a replica's role.
    pub fn of(raft: &Raft) -> Self {
        match raft.role() {
            RoleKind::Leader => Self::Leader,
            RoleKind::Follower if raft.membership().learners.contains(&raft.id()) => Self::Learner,
            RoleKind::Follower => Self::Follower,
            RoleKind::PreCandidate | RoleKind::Candidate => Self::Candidate,
        }
    }
}

/// How often one kind of fault struck.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize)]
pub struct Hits {
    /// All strikes, including those on nodes that were down.
    pub strikes: u64,
    /// Strikes that hit a leader on any affected node.
    pub leader: u64,
    /// Strikes that hit a follower.
    pub follower: u64,
    /// Strikes that hit a candidate.
    pub candidate: u64,
    /// Strikes that hit a learner.
    pub learner: u64,
}

impl Hits {
    fn of(&self, role: Role) -> u64 {
        match role {
            Role::Leader => self.leader,
            Role::Follower => self.follower,
            Role::Candidate => self.candidate,
            Role::Learner => self.learner,
        }
    }
}

/// Faults by kind and by role.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize)]
#[serde(transparent)]
pub struct Coverage {
    kinds: BTreeMap<FaultKind, Hits>,
}

impl Coverage {
    /// Counts one strike on nodes whose replicas have these roles. Duplicate roles count once.
    pub fn count(&mut self, kind: FaultKind, roles: &[Role]) {
        let hits = self.kinds.entry(kind).or_default();
        hits.strikes += 1;
        hits.leader += u64::from(roles.contains(&Role::Leader));
        hits.follower += u64::from(roles.contains(&Role::Follower));
        hits.candidate += u64::from(roles.contains(&Role::Candidate));
        hits.learner += u64::from(roles.contains(&Role::Learner));
    }

    /// Adds the coverage of another run.
    pub fn add(&mut self, other: &Self) {
        for (&kind, more) in &other.kinds {
            let hits = self.kinds.entry(kind).or_default();
            hits.strikes += more.strikes;
            hits.leader += more.leader;
            hits.follower += more.follower;
            hits.candidate += more.candidate;
            hits.learner += more.learner;
        }
    }

    /// Strikes of all kinds.
    pub fn strikes(&self) -> u64 {
        self.kinds.values().map(|hits| hits.strikes).sum()
    }

    /// Strikes by kind, for reports.
    pub fn by_kind(&self) -> BTreeMap<String, u64> {
        self.kinds.iter().map(|(kind, hits)| (format!("{kind:?}"), hits.strikes)).collect()
    }

    /// Returns the reachable combinations that were hit fewer than `hits_min` times.
    pub fn rarer_than(&self, hits_min: u64) -> Vec<(FaultKind, Role)> {
        let hits = |kind| self.kinds.get(&kind).copied().unwrap_or_default();
        let pairs = FaultKind::ALL.into_iter().flat_map(|kind| Role::ALL.map(|role| (kind, role)));
        pairs
            .filter(|&(kind, role)| hits(kind).of(role) < hits_min && unreachable(kind, role).is_none())
            .collect()
    }
}

/// Returns the reason why a kind of fault is not expected to hit a role, if there is one.
pub const fn unreachable(kind: FaultKind, role: Role) -> Option<&'static str> {
    match (kind, role) {
        // These faults target a leader. Its node has a candidate in another shard only by chance.
        (
            FaultKind::IsolateLeader
            | FaultKind::FailNewLeader
            | FaultKind::RestartLeaseFollowers
            | FaultKind::ConcurrentMembershipChanges
            | FaultKind::OverwriteUnsyncedLog
            | FaultKind::FailLeaderReplica,
            Role::Candidate,
        ) => Some("it targets leaders; `Partition` isolates candidates"),
        (FaultKind::ReplaceReplica, Role::Candidate) => Some("it starts only in a healthy group"),
        (FaultKind::RestartLeaseFollowers, Role::Learner) => {
            Some("seeds with the lease theme change no members")
        }
        _ => None,
    }
}

impl fmt::Display for Coverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let head = ["strikes", "leader", "follower", "candidate", "learner"];
        writeln!(f, "{:<28}{}", "fault", head.map(|word| format!(" {word:>9}")).concat())?;
        for (kind, hits) in &self.kinds {
            let Hits { strikes, leader, follower, candidate, learner } = *hits;
            let row = [strikes, leader, follower, candidate, learner];
            writeln!(f, "{:<28}{}", format!("{kind:?}"), row.map(|hits| format!(" {hits:>9}")).concat())?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rarer_than_lists_only_reachable_combinations() {
        let mut coverage = Coverage::default();
        for kind in FaultKind::ALL {
            coverage.count(kind, &[Role::Follower, Role::Leader, Role::Follower, Role::Learner]);
            if kind != FaultKind::Kill {
                coverage.count(kind, &[Role::Candidate]);
            }
        }
        assert_eq!(coverage.rarer_than(1), [(FaultKind::Kill, Role::Candidate)]);
        for once in [Role::Leader, Role::Follower] {
            assert!(coverage.rarer_than(2).contains(&(FaultKind::Pause, once)), "each role once per strike");
        }
        assert!(!coverage.rarer_than(2).contains(&(FaultKind::FailNewLeader, Role::Candidate)));
        let mut sum = coverage.clone();
        sum.add(&coverage);
        assert!(!sum.rarer_than(2).contains(&(FaultKind::Pause, Role::Leader)), "{sum}");
        assert_eq!(sum.strikes(), 2 * coverage.strikes());
    }
}
