//! Tests of when the cluster version is raised, and of the peers that each version admits.

use super::*;
use crate::protocol::codec::PROTOCOL_VERSION;
use ClusterVersion as V;

#[test]
fn finish_upgrade_needs_all_nodes_up_on_newest_release() {
    let mut cluster = TestCluster::new(1, &["", ""]);
    cluster.registry.cluster_version = V::PREVIOUS;
    for (release, silent) in [(V::UNKNOWN, None), (V::PREVIOUS, None), (V::NEWEST, Some(3))] {
        cluster.silent = silent.into_iter().collect();
        cluster.placement_driver.releases = [(NodeId(2), V::NEWEST), (NodeId(3), release)].into();
        cluster.run(5);
        assert!(cluster.change(Change::FinishUpgrade).unwrap_err().to_string().contains("needs node 3"));
    }
    cluster.silent.clear();
    assert_eq!(cluster.run(5).version, V::PREVIOUS);
    cluster.change(Change::FinishUpgrade).unwrap();
    assert_eq!(Registry::decode(&cluster.registry.encode()).unwrap().cluster_version(), V::NEWEST);
}

#[test]
fn previous_release_is_accepted_only_at_exactly_its_version() {
    let registry = TestCluster::new(1, &[]).registry;
    for version in [None, Some(V::UNKNOWN), Some(V::V0_5), Some(V::PREVIOUS), Some(V::NEWEST)] {
        let copy = version.map(|cluster_version| Registry { cluster_version, ..registry.clone() });
        let state = ClusterState::new(setup(1), copy);
        let accepted =
            [V::V0_5, V::PREVIOUS, V::NEWEST].map(|release| state.check_accepts_release(release).is_ok());
        assert_eq!(accepted, [false, version == Some(V::PREVIOUS), true], "{version:?}");
    }
}

#[test]
fn version_below_the_previous_release_jumps_to_the_newest() {
    let registry = TestCluster::new(1, &[]).registry;
    let upgraded =
        |cluster_version| Some(Registry { cluster_version, ..registry.clone() }.upgraded()?.cluster_version);
    let all = [V::UNKNOWN, V::V0_5, V::PREVIOUS, V::NEWEST].map(upgraded);
    assert_eq!(all, [Some(V::NEWEST), Some(V::NEWEST), None, None]);
}

#[test]
fn registry_of_later_cluster_version_fails_to_decode() {
    assert_eq!(V::of_protocol(PROTOCOL_VERSION), V::NEWEST);
    let mut registry = TestCluster::new(1, &[]).registry;
    registry.cluster_version = V::of_protocol(PROTOCOL_VERSION + 1);
    assert_eq!(Registry::decode(&registry.encode()), None);
}
