//! Tests bootstrapping, membership, placement, splits, merges and recovery.

mod bootstrap;
mod copies;
mod elastic;
mod identity;
mod large_shard;
mod late_changes;
mod load;
mod lost_nodes;
mod lost_store;
mod merges;
mod planned_stops;
mod recovery;
mod scale;
mod splits;
