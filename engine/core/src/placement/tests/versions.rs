//! Tests of when the cluster version is raised.

use super::*;
use crate::features::ProtocolVersion;

fn with_third_node_on(cluster: &mut TestCluster, release: ClusterVersion) -> ClusterVersion {
    cluster.placement_driver.releases.0 = [(NodeId(2), ClusterVersion::NEWEST), (NodeId(3), release)].into();
    cluster.run(5).version
}

#[test]
fn finish_upgrade_needs_all_nodes_up_on_newest_release() {
    let mut cluster = TestCluster::new(1, &["", ""]);
    for (release, silent) in
        [(ClusterVersion::UNKNOWN, None), (ClusterVersion::V0_3, None), (ClusterVersion::NEWEST, Some(3))]
    {
        cluster.silent = silent.into_iter().collect();
        with_third_node_on(&mut cluster, release);
        assert!(cluster.change(Change::FinishUpgrade).unwrap_err().to_string().contains("needs node 3"));
    }
    cluster.silent.clear();
    assert!(cluster.run(5).version < ClusterVersion::NEWEST);
    assert_eq!(cluster.registry.check_accepts_release(ClusterVersion::V0_3), Ok(()));
    cluster.change(Change::FinishUpgrade).unwrap();
    let stored = Registry::decode(&cluster.registry.encode()).unwrap();
    assert_eq!((stored.cluster_version(), stored.transactions), (ClusterVersion::NEWEST, Transactions::On));
    assert!(
        stored
            .check_accepts_release(ClusterVersion::V0_3)
            .unwrap_err()
            .to_string()
            .contains("runs release 0.3")
    );
}

#[test]
fn new_cluster_gets_newest_version_unless_a_founder_ran_an_earlier_release() {
    for (first, rises) in [(ClusterVersion::UNKNOWN, true), (ClusterVersion::V0_3, false)] {
        let mut cluster = TestCluster::new(1, &["", ""]);
        cluster.registry.is_new = true;
        assert!(with_third_node_on(&mut cluster, first) < ClusterVersion::NEWEST);
        assert_eq!(with_third_node_on(&mut cluster, ClusterVersion::NEWEST) == ClusterVersion::NEWEST, rises);
    }
}

#[test]
fn new_cluster_with_0_4_founder_stays_at_version_0_4() {
    let mut cluster = TestCluster::new(1, &["", ""]);
    cluster.registry.is_new = true;
    assert_eq!(with_third_node_on(&mut cluster, ClusterVersion::V0_4), ClusterVersion::V0_4);
    assert_eq!(with_third_node_on(&mut cluster, ClusterVersion::NEWEST), ClusterVersion::V0_4);
}

#[test]
fn registry_of_later_cluster_version_fails_to_decode() {
    let mut registry = TestCluster::new(1, &[]).registry;
    registry.raise_to(ClusterVersion::of_protocol(ProtocolVersion(ProtocolVersion::NEWEST.0 + 1)));
    assert_eq!(Registry::decode(&registry.encode()), None);
}
