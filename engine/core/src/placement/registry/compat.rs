//! The registry's first format, with the magic `floemet1`. Builds before splits wrote it, and it is only ever read
//! now.

use super::{Balance, MoveRecord, NodeRecord, Policy, Registry};
use rkyv::{Archive, Deserialize};
use std::time::Duration;

#[derive(Archive, Deserialize)]
pub(super) struct FirstRegistry {
    version: u64,
    origin: u128,
    cluster: u128,
    founding: (Vec<u64>, u32, u32),
    machine: String,
    next_shard: u64,
    policy: (Balance, u32, Duration, u32, u64),
    nodes: Vec<NodeRecord>,
    moves: Vec<MoveRecord>,
}

impl From<FirstRegistry> for Registry {
    fn from(first: FirstRegistry) -> Self {
        let FirstRegistry { version, origin, cluster, founding, machine, next_shard, policy, nodes, moves } =
            first;
        let (balance, replication, dead_after, moves_per_node, move_bytes_per_second) = policy;
        let policy =
            Policy { dead_after, moves_per_node, move_bytes_per_second, ..Policy::new(balance, replication) };
        let empty = Self::empty(policy.without_splits_and_merges());
        Self { version, origin, cluster, founding, machine, next_shard, nodes, moves, ..empty }
    }
}
