//! Ids of nodes, shards and cores, and the epoch of a shard's descriptor.

/// A shard, and the range epoch by which a caller has chosen it.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Route {
    pub shard: ShardId,
    pub range_epoch: u64,
}

/// One process with one data directory. Chosen by the operator, unique in the cluster, never 0.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId(pub u64);

/// One key range = one Raft group. Shard 0 is the meta shard.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ShardId(pub u64);

/// One core of one node: the end of a connection.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CoreAddr {
    /// The node.
    pub node: NodeId,
    /// The core on it, counted from 0.
    pub core: u16,
}

/// Version of a shard's descriptor. Data commands are checked against `range` only, so that a
/// membership change fails no write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Epoch {
    /// Raised by every split and merge.
    pub range: u64,
    /// Raised by every membership change.
    pub membership: u64,
}

impl Epoch {
    /// Neither part of an epoch ever falls.
    pub(crate) fn is_newer_than(self, other: Self) -> bool {
        self != other && self.range >= other.range && self.membership >= other.membership
    }
}

floe_raft::show!(NodeId, |it| "n{}", it.0);
floe_raft::show!(ShardId, |it| "s{}", it.0);
floe_raft::show!(CoreAddr, |it| "n{}/c{}", it.node.0, it.core);

impl ShardId {
    /// The shard that holds the cluster's nodes, moves and settings. It owns none of the users' keys.
    pub const META: Self = Self(0);

    /// The core that owns this shard on a node with `cores` cores. Frozen: both ends of a connection
    /// and the recovery after a restart compute it.
    ///
    /// # Panics
    /// If `cores` is 0.
    pub fn core(self, cores: u16) -> u16 {
        assert!(cores > 0, "a node has at least one core");
        (floe_raft::mix(self.0.wrapping_add(0x9E37_79B9_7F4A_7C15)) % u64::from(cores)) as u16
    }
}

/// Whether two cores, each with its node's number of cores, can own the same shard.
#[doc(hidden)]
pub fn may_share_shards((one, mut divisor): (u16, u16), (other, mut rest): (u16, u16)) -> bool {
    while rest > 0 {
        (divisor, rest) = (rest, divisor % rest);
    }
    one.abs_diff(other).is_multiple_of(divisor)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cores_may_share_shards_exactly_if_some_shard_lies_on_both() {
        for (cores, other_cores) in [(1, 5), (4, 4), (4, 6), (8, 4), (7, 8)] {
            for (one, other) in (0..cores).flat_map(|one| (0..other_cores).map(move |other| (one, other))) {
                let is_shared =
                    (0..2000).map(ShardId).any(|it| (it.core(cores), it.core(other_cores)) == (one, other));
                assert_eq!(may_share_shards((one, cores), (other, other_cores)), is_shared);
            }
        }
    }

    #[test]
    fn placement_on_cores_is_frozen() {
        let placed: Vec<u16> = (0..12).map(|id| ShardId(id).core(4)).collect();
        assert_eq!(placed, PLACED, "changing this loses every shard of every existing node");
    }

    const PLACED: [u16; 12] = [3, 1, 2, 1, 2, 2, 0, 3, 2, 0, 2, 1];
}
