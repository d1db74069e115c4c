//! Tests of zones in a new cluster. Bootstrapping puts a shard's replicas on nodes with consecutive numbers,
//! regardless of their zones.

use super::*;

/// Creates a cluster of six founders, with `per_zone` consecutive nodes in each zone.
fn founders(per_zone: u64, policy: Policy) -> TestCluster {
    let mut cluster = TestCluster::new(12, &[""; 5]);
    cluster.shards.splice(1.., pre_split(&Vec::from_iter((1..=6).map(NodeId)), 12, 3));
    for NodeRecord { node_info, .. } in &mut cluster.registry.nodes {
        node_info.labels = vec![format!("zone={}", node_info.node.div_ceil(per_zone))];
    }
    cluster.registry.policy = policy;
    cluster
}

#[test]
fn voters_spread_over_zones_without_full_balance() {
    let of_0_6 = Policy { balance_after_split: true, ..Policy::new(Balance::Off, 3) };
    let upgraded = crate::placement::Registry::decode(&founders(2, of_0_6).registry.encode()).unwrap().policy;
    for policy in [upgraded, Policy::new(Balance::RepairOnly, 3)] {
        let mut cluster = founders(2, policy);
        let status = cluster.run(60);
        for shard in &cluster.shards {
            let zones = BTreeSet::from_iter(shard.replicas.iter().map(|place| place.node.0.div_ceil(2)));
            assert_eq!(zones.len(), 3, "{shard:?}");
        }
        assert!(status.is_settled && status.hindrance.is_empty(), "{status:?}");
    }
}

#[test]
fn balance_off_moves_nothing_but_reports_avoidable_zone_majority() {
    let mut cluster = founders(2, Policy::new(Balance::Off, 3));
    let before = cluster.shards[1..].to_vec();
    let hindrance = cluster.run(60).hindrance;
    assert!(
        hindrance.contains("zone=1 holds a majority of shard 1") && hindrance.contains("floe balance"),
        "{hindrance}"
    );
    assert_eq!(cluster.shards[1..], before);
    assert_eq!(
        founders(3, Policy::new(Balance::Off, 3)).run(60).hindrance,
        "",
        "with two zones, a majority in one is unavoidable"
    );
}
