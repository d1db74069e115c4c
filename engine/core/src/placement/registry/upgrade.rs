//! Reads what older releases have stored, and returns it in today's form.
//!
//! | magic | registry of |
//! |---|---|
//! | `floemet1` | builds before splits, with fewer fields |
//! | `floemet2` | cluster version 0.2, with today's layout |
//! | `floemet3` | cluster version 0.3, with today's layout |
//!
//! None of them has a cluster version, so the placement driver raises it at once (`version.rs`).

use super::{Balance, MoveRecord, NodeRecord, Policy, Registry};
use floe_shard::archive::decode_with_magic;
use rkyv::{Archive, Deserialize};
use std::time::Duration;

/// Before release 0.7, a cluster from a list of members started in the mode `Off`. The flag shows that no operator has
/// chosen that mode.
pub(super) fn repair_by_default(mut registry: Registry) -> Registry {
    if registry.policy.balance_after_split {
        registry.policy.balance = registry.policy.balance.max(super::Balance::RepairOnly);
    }
    registry
}

/// Decodes a registry from before cluster version 0.4.
pub(crate) fn decode_registry(bytes: &[u8]) -> Option<Registry> {
    decode_with_magic(b"floemet3", bytes)
        .or_else(|| decode_with_magic(b"floemet2", bytes))
        .or_else(|| decode_with_magic::<FirstRegistry>(b"floemet1", bytes).map(Registry::from))
}

/// Turns off automatic splits and merges, for a cluster that was created before shards could split. Its applications
/// may rely on certain keys staying in one shard.
pub(crate) fn without_splits_and_merges(policy: Policy) -> Policy {
    Policy {
        split_bytes: 0,
        automatic_split_mib: 0,
        merge_after_seconds: 0,
        split_load: 0,
        balance_after_split: false,
        ..policy
    }
}

#[derive(Archive, Deserialize)]
struct FirstRegistry {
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
        let empty = Self::empty(without_splits_and_merges(policy));
        Self { version, origin, cluster, founding, machine, next_shard, nodes, moves, ..empty }
    }
}
