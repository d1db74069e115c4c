//! A shard's descriptor, which holds its key range, its epochs and its members.
//!
//! The descriptor is part of the shard's replicated state, and changes only through its log. The shard's own copy
//! is authoritative. Every other copy, for example in a client's `ShardMap`, is only a hint.
//!
//! - `codec` encodes a descriptor for WAL records, snapshots and frames.
//! - `shard_map` is a caller's cache of which shard owns which key.

mod codec;
mod shard_map;

pub use codec::BadDescriptor;
pub use shard_map::{ShardMap, is_pre_split_boundary, pre_split};

use crate::message::ids::{Epoch, NodeId, Route, ShardId};
use bytes::Bytes;
use floe_raft::{Membership, ReplicaId};
use std::sync::Arc;

/// A range of keys from `start` (inclusive) to `end` (exclusive).
///
/// An empty `end` means that there is no upper bound. Keys are never empty, so an empty `start` means that there is
/// no lower bound.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyRange {
    /// The first key of the range.
    pub start: Bytes,
    /// The first key after the range, or empty if there is no upper bound.
    pub end: Bytes,
}

impl KeyRange {
    /// The range of all keys.
    pub const fn all() -> Self {
        Self { start: Bytes::new(), end: Bytes::new() }
    }

    /// The range of all keys that begin with `start`.
    pub fn prefix(start: Bytes) -> Self {
        let mut end = start.to_vec();
        while end.pop_if(|last| *last == 0xFF).is_some() {}
        if let Some(last) = end.last_mut() {
            *last += 1;
        }
        Self { start, end: end.into() }
    }

    /// Whether `key` is in the range.
    pub fn contains(&self, key: &[u8]) -> bool {
        key >= &self.start[..] && (self.end.is_empty() || key < &self.end[..])
    }

    /// Whether all of `other` is in the range.
    pub fn covers(&self, other: &Self) -> bool {
        if other.start < self.start {
            return false;
        }
        self.end.is_empty() || (!other.end.is_empty() && other.end <= self.end)
    }

    /// The intersection of `start..end` with this range, or `None` if it is empty. An empty `end`, or `None` in the
    /// result, means no upper bound.
    #[doc(hidden)]
    pub fn clip<'a>(&'a self, start: &'a [u8], end: &'a [u8]) -> Option<(&'a [u8], Option<&'a [u8]>)> {
        let low = start.max(&self.start[..]);
        let high = [end, &self.end[..]].into_iter().filter(|end| !end.is_empty()).min();
        high.is_none_or(|high| low < high).then_some((low, high))
    }

    /// Whether a split at `key` would leave part of the range on each side.
    pub fn is_parted_by(&self, key: &[u8]) -> bool {
        self.contains(key) && self.start != key
    }
}

/// A replica's role in its Raft group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum ReplicaRole {
    /// A voter.
    Voter = 0,
    /// A learner, which receives the log but does not vote.
    Learner = 1,
    /// Votes only in the incoming half of a joint configuration, and then becomes a voter.
    Incoming = 2,
    /// Votes only in the outgoing half of a joint configuration, and is then removed.
    Outgoing = 3,
    /// Votes only in the outgoing half of a joint configuration, and then becomes a learner.
    Demoted = 4,
}

impl ReplicaRole {
    /// Decodes a role. Returns `None` if this release does not know the number.
    pub const fn from_u8(role: u8) -> Option<Self> {
        match role {
            0 => Some(Self::Voter),
            1 => Some(Self::Learner),
            2 => Some(Self::Incoming),
            3 => Some(Self::Outgoing),
            4 => Some(Self::Demoted),
            _ => None,
        }
    }

    /// The role of `id`, which must be a member of `membership`.
    fn in_membership(membership: &Membership, id: ReplicaId) -> Self {
        let is_incoming = membership.voters.contains(&id);
        let is_outgoing = membership.voters_outgoing.contains(&id);
        if is_incoming {
            let is_joining = membership.is_joint() && !is_outgoing;
            if is_joining { Self::Incoming } else { Self::Voter }
        } else if !is_outgoing {
            Self::Learner
        } else if membership.learners_next.contains(&id) {
            Self::Demoted
        } else {
            Self::Outgoing
        }
    }
}

/// One member of a shard: a replica, its node and its role.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReplicaPlace {
    /// The replica.
    pub replica: ReplicaId,
    /// Its node.
    pub node: NodeId,
    /// Its role.
    pub role: ReplicaRole,
}

/// A shard's key range, epochs and members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Descriptor {
    /// The shard's id.
    pub shard: ShardId,
    /// The keys that it owns.
    pub range: KeyRange,
    /// The versions of its range and of its membership.
    pub epoch: Epoch,
    /// Its replicas, in order of id. Shards with the same replicas can share this list.
    pub replicas: Arc<[ReplicaPlace]>,
    /// The id that the next replica gets.
    pub next_replica_id: u64,
    /// In shard 1, the membership epoch at which the meta shard was bootstrapped. It is 0 before that, and in other
    /// shards.
    pub feature_level: u32,
}

impl Descriptor {
    #[doc(hidden)]
    pub fn route(&self) -> Route {
        Route { shard: self.shard, range_epoch: self.epoch.range }
    }

    /// Whether this is a newer descriptor of the same shard with the same members.
    pub(crate) fn may_replace(&self, old: &Self) -> bool {
        self.shard == old.shard && self.epoch.is_newer_than(old.epoch) && self.replicas == old.replicas
    }

    /// Whether the shard has left its initial range epoch, for example because it has split or was split off.
    pub(crate) fn has_split(&self) -> bool {
        self.epoch.range > 1
    }

    /// The replica on `node`, if there is one.
    pub fn replica_on(&self, node: NodeId) -> Option<&ReplicaPlace> {
        self.replicas.iter().find(|place| place.node == node)
    }

    /// The node of `replica`, if it is a member.
    pub fn node_of(&self, replica: ReplicaId) -> Option<NodeId> {
        self.replicas.iter().find(|place| place.replica == replica).map(|place| place.node)
    }

    /// Whether `replica` was a member and has been removed. Ids are assigned in order, so that is any absent id
    /// below the next one.
    #[doc(hidden)]
    pub fn has_removed(&self, replica: ReplicaId) -> bool {
        replica.get() < self.next_replica_id && self.node_of(replica).is_none()
    }

    /// Whether the members are in a joint configuration.
    pub fn is_joint(&self) -> bool {
        self.replicas.iter().any(|place| !matches!(place.role, ReplicaRole::Voter | ReplicaRole::Learner))
    }

    /// The membership as Raft sees it. A joint configuration always has `auto_leave` set.
    pub fn membership(&self) -> Membership {
        use ReplicaRole::{Demoted, Incoming, Learner, Outgoing, Voter};
        let ids = |roles: &[ReplicaRole]| {
            let of_role = self.replicas.iter().filter(|place| roles.contains(&place.role));
            of_role.map(|place| place.replica).collect::<Vec<_>>()
        };
        let is_joint = self.is_joint();
        Membership {
            voters: ids(&[Voter, Incoming]),
            voters_outgoing: if is_joint { ids(&[Voter, Outgoing, Demoted]) } else { Vec::new() },
            learners: ids(&[Learner]),
            learners_next: ids(&[Demoted]),
            auto_leave: is_joint,
        }
    }

    /// The descriptor with this membership, at the next membership epoch. `newcomers` gives the nodes of the
    /// members that this descriptor does not list.
    ///
    /// Returns `None` if the node of some member is unknown, or if a descriptor cannot represent the membership.
    #[doc(hidden)]
    pub fn with_membership(
        &self,
        membership: &Membership,
        newcomers: &[(ReplicaId, NodeId)],
    ) -> Option<Self> {
        let place = |replica: ReplicaId| {
            let new = || newcomers.iter().find(|(id, _)| *id == replica).map(|&(_, node)| node);
            let role = ReplicaRole::in_membership(membership, replica);
            Some(ReplicaPlace { replica, node: self.node_of(replica).or_else(new)?, role })
        };
        let replicas = membership.members().into_iter().map(place).collect::<Option<Arc<[_]>>>()?;
        let highest = replicas.last().map_or(0, |place| place.replica.get());
        let next = Self {
            epoch: Epoch { membership: self.epoch.membership + 1, ..self.epoch },
            next_replica_id: self.next_replica_id.max(highest + 1),
            replicas,
            ..self.clone()
        };
        (next.membership() == *membership).then_some(next)
    }
}

impl Descriptor {
    /// The descriptor of this shard after it has absorbed its frozen right neighbour.
    #[doc(hidden)]
    #[must_use]
    pub fn merged_with(&self, right: &Self) -> Self {
        let mut merged = self.clone();
        merged.range.end = right.range.end.clone();
        merged.epoch.range = self.epoch.range.max(right.epoch.range) + 1;
        merged
    }

    /// Whether this descriptor proves that the other shard no longer exists. It must be one that some replica has
    /// applied.
    #[doc(hidden)]
    pub fn supersedes(&self, other: &Self) -> bool {
        // A shard keeps its first key for life, so a newer owner of that key has replaced it. The meta shard has a
        // key space of its own.
        self.shard != other.shard
            && self.shard.min(other.shard) != ShardId::META
            && self.epoch.range > other.epoch.range
            && self.range.contains(&other.range.start)
    }
}
