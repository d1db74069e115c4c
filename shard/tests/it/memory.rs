//! The memory usage of idle replicas.

use crate::allocator::HELD;
use crate::support::idle_cluster;
use floe_shard::*;

/// The limit per replica for Raft and the shard layer together, measured as the memory that is freed when the replicas
/// of all three nodes are dropped. It is the mean of two followers and one leader, which also keeps its lease state.
const IDLE_REPLICA_BYTES_MAX: i64 = 1320;

#[test]
fn idle_replica_stays_within_memory_limit_at_ten_thousand_replicas() {
    assert_memory_per_idle_replica(3_334);
}

/// This many shards are just above a power of two, where vectors have the most spare capacity.
#[test]
fn idle_replica_stays_within_memory_limit_at_a_hundred_thousand_replicas() {
    assert_memory_per_idle_replica(33_334);
}

fn assert_memory_per_idle_replica(shards: u32) {
    let mut cluster = idle_cluster(3, shards);
    // Let the timers that were set before the shards became idle expire.
    cluster.run(1500);
    // Drop the fixture's references to shared data, so that only the replicas keep it alive.
    cluster.map = ShardMap::new(Vec::new());
    for node in cluster.nodes.iter_mut() {
        node.disk.clear();
    }
    let with_replicas = HELD.get();
    for node in &mut cluster.nodes {
        node.multi = MultiRaft::new(node.addr, cluster.config.clone(), 2, 7);
    }
    let each = (with_replicas - HELD.get()) / i64::from(3 * shards);
    println!("{each} bytes per idle replica");
    assert!(each <= IDLE_REPLICA_BYTES_MAX, "{each} bytes per idle replica");
    assert!(each > 300, "{each} bytes is implausibly low");
}
