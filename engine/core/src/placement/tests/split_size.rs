//! Tests of the automatic split size.

use super::*;

/// One node with 500 shards, so that the automatic split size equals the size of a shard.
fn cluster_with(bytes: fn(u64) -> u64) -> TestCluster {
    let mut cluster = TestCluster::new(500, &[]);
    cluster.registry.policy.set_split_bytes(None);
    cluster.bytes = bytes;
    cluster.run(3);
    cluster
}

fn split_mib_with(cluster: &mut TestCluster, bytes: fn(u64) -> u64) -> u64 {
    cluster.bytes = bytes;
    cluster.run(3).policy.split_bytes / MIB
}

#[test]
fn split_size_follows_the_data_per_node_within_its_bounds() {
    let cluster = &mut cluster_with(|_| MIB);
    assert_eq!(split_mib_with(cluster, |_| 300 * MIB), 512);
    assert_eq!(split_mib_with(cluster, |_| 2000 * MIB), 2000);
    assert_eq!(split_mib_with(cluster, |_| 2100 * MIB), 2000, "a small change is not worth a write");
    assert_eq!(split_mib_with(cluster, |_| 9000 * MIB), 4096);
    assert_eq!(split_mib_with(cluster, |_| 100 * MIB), 512);

    // Each of three nodes gets a replica of every shard.
    cluster.join("");
    cluster.join("");
    cluster.bytes = |_| 1024;
    assert_eq!(cluster.run(200).node(3).unwrap().replicas, 500);
    assert_eq!(split_mib_with(cluster, |_| 1000 * MIB), 1000);
}

#[test]
fn new_placement_driver_keeps_the_split_size_until_it_knows_all_sizes() {
    let cluster = &mut cluster_with(|_| 2000 * MIB);
    cluster.placement_driver =
        PlacementDriver::new(cluster.now, 1, 2, SECOND, cluster.shards.iter().cloned());
    cluster.leaderless = (1..400).collect();
    assert_eq!(cluster.run(30).policy.split_bytes, 2000 * MIB);
}

#[test]
fn explicit_split_size_stays_until_it_is_made_automatic_again() {
    let ways: [fn(&mut Policy); 4] = [
        |policy| policy.split_bytes = 0,
        |policy| policy.split_bytes = 512 * MIB,
        |policy| policy.set_split_bytes(Some(2000 * MIB)),
        // An earlier release writes back the policy that it has read.
        |policy| policy.automatic_split_mib = 0,
    ];
    for make_explicit in ways {
        let cluster = &mut cluster_with(|_| 2000 * MIB);
        let mut policy = cluster.registry.policy.clone();
        make_explicit(&mut policy);
        cluster.change(Change::Policy(policy.clone())).unwrap();
        split_mib_with(cluster, |_| 3000 * MIB);
        assert_eq!(cluster.registry.policy, policy);

        // The request is evaluated again after the commit, and must then change nothing.
        policy.set_split_bytes(None);
        for _ in 0..2 {
            cluster.change(Change::Policy(policy.clone())).unwrap();
            assert_eq!(cluster.registry.policy.split_bytes, 3000 * MIB);
            assert!(cluster.registry.policy.has_automatic_split_size());
        }
    }
}

#[test]
fn explicit_split_size_that_equals_an_earlier_choice_stays_fixed() {
    let cluster = &mut cluster_with(|_| 300 * MIB);
    for bytes in [0, 512 * MIB] {
        let mut policy = cluster.registry.policy.clone();
        policy.split_bytes = bytes;
        cluster.change(Change::Policy(policy)).unwrap();
    }
    assert_eq!(split_mib_with(cluster, |_| 3000 * MIB), 512);
}
