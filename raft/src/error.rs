//! The errors of [`crate::Raft`] and [`crate::Membership`]. A call that returns one has had no effect.

use crate::types::{Index, ReplicaId};
use std::fmt;

/// Why a proposal, a read, a transfer or a membership change was rejected. The call had no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Rejected {
    /// This replica isn't the leader.
    NotLeader {
        /// The leader of the current term, if known.
        leader: Option<ReplicaId>,
    },
    /// A leadership transfer is in progress. Retry at the new leader.
    TransferInProgress {
        /// The target of the transfer.
        target: ReplicaId,
    },
    /// Too many bytes of proposals are uncommitted. Retry later.
    TooManyUncommittedBytes,
    /// Too many reads are waiting for the leader's response. Retry later.
    TooManyReads,
    /// The target of a transfer is not a voter of this group, or is this replica itself.
    NotAVoter,
    /// An earlier membership change is not committed yet; try again when it is.
    ChangePending {
        /// Index of its entry.
        index: Index,
    },
    /// The leader has not committed an entry in its term yet, so it cannot tell which membership is committed
    /// (Ongaro's note to raft-dev, 2015). Retry shortly.
    NothingCommittedYet,
    /// The change is invalid for the current membership.
    Change(ChangeError),
    /// Too few voters of the new membership are known to be alive and caught up.
    LosesQuorum,
    /// Too few voters of the new membership have replied since this leader was elected. Try again in a moment.
    VotersUnheard,
    /// The change would replace a voter that is alive and caught up with one that isn't.
    PromotesTooEarly,
}

impl fmt::Display for Rejected {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotLeader { leader: Some(leader) } => write!(f, "not the leader; the leader is {leader}"),
            Self::NotLeader { leader: None } => write!(f, "not the leader; no leader is known"),
            Self::TransferInProgress { target } => write!(f, "leadership is being transferred to {target}"),
            Self::TooManyUncommittedBytes => write!(f, "too many uncommitted bytes"),
            Self::TooManyReads => write!(f, "too many pending reads"),
            Self::NotAVoter => write!(f, "the target is not another voter of this group"),
            Self::ChangePending { index } => {
                write!(f, "the membership change at index {index} is not committed yet")
            }
            Self::NothingCommittedYet => write!(f, "the leader has not committed an entry in its term yet"),
            Self::Change(error) => write!(f, "{error}"),
            Self::LosesQuorum => {
                write!(f, "too few of the voters in the new configuration are alive and caught up")
            }
            Self::PromotesTooEarly => {
                write!(f, "the new voter has not caught up, unlike the one that it replaces")
            }
            Self::VotersUnheard => {
                write!(f, "too few of the voters in the new configuration have responded yet")
            }
        }
    }
}

impl std::error::Error for Rejected {}

/// Why [`crate::Raft::slice`] can't return a range of entries. Nothing has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum NotHeld {
    /// The range starts before the log does. The log was compacted, or a snapshot has replaced these entries.
    Compacted {
        /// The log's first index; the next one if the log is empty.
        first: Index,
    },
    /// The range ends after the log does.
    Beyond {
        /// The log's last index, or the index before its first if the log is empty.
        last: Index,
    },
}

impl fmt::Display for NotHeld {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Compacted { first } => write!(f, "the log begins at {first}"),
            Self::Beyond { last } => write!(f, "the log ends at {last}"),
        }
    }
}

impl std::error::Error for NotHeld {}

/// Why a change of a [`crate::Membership`] was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ChangeError {
    /// The group is in a joint configuration, which it must leave before any other change (paper §6).
    AlreadyJoint {
        /// The replica of the change, or of the first of several.
        replica: ReplicaId,
    },
    /// There is no joint configuration to leave.
    NotJoint,
    /// A joint change has an empty list of changes.
    NoChange,
    /// A joint change names the same replica more than once.
    Repeated {
        /// The replica that is named again.
        replica: ReplicaId,
    },
    /// The replica is a voter already.
    AlreadyVoter {
        /// The voter.
        replica: ReplicaId,
    },
    /// The replica is a learner already.
    AlreadyLearner {
        /// The learner.
        replica: ReplicaId,
    },
    /// The replica to remove isn't a member.
    NotAMember {
        /// The replica that was named.
        replica: ReplicaId,
    },
    /// No voter would be left, so the group could never commit again.
    NoVoters {
        /// The last voter that the change would remove.
        replica: ReplicaId,
    },
}

impl fmt::Display for ChangeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::AlreadyJoint { replica } => {
                write!(f, "cannot change {replica} until the group has left its joint configuration")
            }
            Self::NotJoint => write!(f, "there is no joint configuration to leave"),
            Self::NoChange => write!(f, "there is nothing to change"),
            Self::Repeated { replica } => write!(f, "{replica} can't be changed twice at once"),
            Self::AlreadyVoter { replica } => write!(f, "{replica} is a voter already"),
            Self::AlreadyLearner { replica } => write!(f, "{replica} is a learner already"),
            Self::NotAMember { replica } => write!(f, "{replica} is not a member"),
            Self::NoVoters { replica } => write!(f, "without {replica} nobody would be left to vote"),
        }
    }
}

impl std::error::Error for ChangeError {}
