//! Ids of nodes, shards and cores, and the epoch of a shard's descriptor.

/// The destination of a request: a shard, and the range epoch of the descriptor that the caller used to choose it.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Route {
    pub shard: ShardId,
    pub range_epoch: u64,
}

/// Identifies a node, which is one process with one data directory. The operator chooses the number. It must be
/// unique in the cluster, and is never 0.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId(pub u64);

/// Identifies a shard, which is one key range replicated by one Raft group. Shard 0 is the meta shard.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ShardId(pub u64);

/// The address of one core of one node. Connections between nodes run from core to core.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CoreAddr {
    /// The node.
    pub node: NodeId,
    /// The core on it, counted from 0.
    pub core: u16,
}

/// The version of a shard's descriptor, like a region epoch in TiKV. Reads and writes are checked against `range`
/// only, so that a membership change does not make them fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Epoch {
    /// Incremented whenever the range may have changed, for example by a split or a merge.
    pub range: u64,
    /// Incremented by every membership change.
    pub membership: u64,
}

impl Epoch {
    /// Whether this epoch is later than `other`. Neither part of an epoch ever decreases.
    pub(crate) fn is_newer_than(self, other: Self) -> bool {
        self != other && self.range >= other.range && self.membership >= other.membership
    }
}

floe_raft::show!(NodeId, |node| "n{}", node.0);
floe_raft::show!(ShardId, |shard| "s{}", shard.0);
floe_raft::show!(CoreAddr, |addr| "n{}/c{}", addr.node.0, addr.core);

impl ShardId {
    /// The meta shard, which stores the cluster's nodes, moves and settings. It owns no user keys.
    pub const META: Self = Self(0);

    /// Returns the core that owns this shard on a node with `cores` cores.
    ///
    /// This function must never change, because both ends of a connection compute it, and so does a node that
    /// restarts.
    ///
    /// # Panics
    /// If `cores` is 0.
    pub fn core(self, cores: u16) -> u16 {
        assert!(cores > 0, "a node has at least one core");
        (floe_raft::mix(self.0.wrapping_add(0x9E37_79B9_7F4A_7C15)) % u64::from(cores)) as u16
    }
}

/// Whether two cores can own replicas of the same shard. Each argument is a core's number and the core count of its
/// node.
#[doc(hidden)]
pub fn may_share_shards((one, mut divisor): (u16, u16), (other, mut rest): (u16, u16)) -> bool {
    // Both nodes take the same hash modulo their core count. A hash with both remainders exists exactly if the
    // remainders are congruent modulo the greatest common divisor of the counts, which this loop computes.
    while rest > 0 {
        (divisor, rest) = (rest, divisor % rest);
    }
    one.abs_diff(other).is_multiple_of(divisor)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn may_share_shards_is_true_exactly_if_some_shard_maps_to_both_cores() {
        for (cores, other_cores) in [(1, 5), (4, 4), (4, 6), (8, 4), (7, 8)] {
            for (one, other) in (0..cores).flat_map(|one| (0..other_cores).map(move |other| (one, other))) {
                let is_shared = (0..2000)
                    .map(ShardId)
                    .any(|shard| (shard.core(cores), shard.core(other_cores)) == (one, other));
                assert_eq!(may_share_shards((one, cores), (other, other_cores)), is_shared);
            }
        }
    }

    #[test]
    fn shard_to_core_mapping_is_stable() {
        let placed: Vec<u16> = (0..12).map(|id| ShardId(id).core(4)).collect();
        assert_eq!(placed, PLACED, "changing this loses every shard of every existing node");
    }

    const PLACED: [u16; 12] = [3, 1, 2, 1, 2, 2, 0, 3, 2, 0, 2, 1];
}
