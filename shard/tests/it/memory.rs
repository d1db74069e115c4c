//! What idle replicas cost.

use crate::allocator::HELD;
use crate::support::idle_cluster;
use floe_shard::*;

/// Bytes per replica, in Raft and the shard layer: all that goes when the three nodes' replicas go. It is the mean of
/// one leader, which keeps what its lease rests on, and two followers.
const IDLE_REPLICA_BYTES_MAX: i64 = 1280;

#[test]
fn an_idle_replica_of_a_group_of_three_keeps_to_its_bytes() {
    check(3_334);
}

#[test]
#[ignore = "takes a minute in the dev profile"]
fn so_does_each_of_a_hundred_thousand() {
    check(33_334);
}

fn check(shards: u32) {
    let mut cluster = idle_cluster(3, shards);
    // Timers from before come up once more.
    cluster.run(1500);
    // What the fixture shares with the replicas is theirs alone now.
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
    assert!(each > 300, "{each} bytes can't be all of it");
}
