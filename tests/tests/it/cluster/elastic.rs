//! Grows and shrinks a cluster of real nodes through the library's API.

use crate::fixture::{
    address, await_cluster, await_settled, client_at, drain, join, joining, small, temp_dir,
    verify_and_overwrite,
};
use floe::{Balance, ClusterError, Config, Engine, NodeId, NodeState, ShardId, Store};
use std::assert_matches;
use std::path::Path;
use std::time::Duration;

fn founder_config(dir: &Path) -> Config {
    small(Config { listen: Some(address()), shards: 4, cluster: 7, ..Config::embedded(dir.join("1")) })
}

fn open_error(config: Config) -> String {
    Engine::open(config).expect_err("the node must not open").to_string()
}

#[test]
fn cluster_grows_survives_losing_its_founder_and_restarts_at_new_addresses() {
    let temp = temp_dir();
    let dir = temp.path();
    let first = Engine::open(founder_config(dir)).unwrap();
    let remote = client_at(first.address().unwrap());
    verify_and_overwrite(&remote, 0);
    let others = ["2", "3", "4"].map(|name| join(dir, name, &first));
    verify_and_overwrite(&others[2].client(), 1);
    let cluster = await_settled(&first.client(), 4);
    assert!(
        cluster.under_replicated == 0 && cluster.nodes.iter().all(|node| node.replicas >= 2),
        "{cluster:?}"
    );
    drain(&others[0].client(), first);
    // This client has been idle since the first node was the only one.
    verify_and_overwrite(&remote, 2);
    drop(others);
    let second = Engine::open(joining(dir, "2", &address())).unwrap();
    let others = ["3", "4"].map(|name| join(dir, name, &second));
    assert_eq!((second.node(), others[1].node()), (NodeId(2), NodeId(4)));
    verify_and_overwrite(&others[1].client(), 3);
    assert_eq!(await_settled(&second.client(), 3).nodes[3].address, others[1].address().unwrap());
}

/// Node 2 is stopped and declared dead, and its replicas are replaced. Meanwhile three nodes join, and both nodes that
/// it knew are drained. When it restarts, it must still find the cluster and accept a replica.
#[test]
fn dead_node_is_replaced_and_rejoins_after_all_its_known_peers_left() {
    let temp = temp_dir();
    let dir = temp.path();
    let first = Engine::open(founder_config(dir)).unwrap();
    let second_config = joining(dir, "2", first.address().unwrap());
    let second = Engine::open(second_config.clone()).unwrap();
    let third = join(dir, "3", &first);
    verify_and_overwrite(&first.client(), 0);
    let mut policy = await_settled(&first.client(), 3).policy;
    policy.dead_after = Duration::from_secs(1);
    policy.balance = Balance::RepairOnly;
    first.client().admin().set_policy(policy).wait().unwrap();
    drop(second);
    let others = ["4", "5", "6"].map(|name| join(dir, name, &third));
    let client = others[0].client();
    await_cluster(&client, |status| {
        status.nodes[1].state == NodeState::Dead && status.nodes[1].replicas == 0
    });
    drain(&client, first);
    drain(&client, third);
    verify_and_overwrite(&client, 1);
    let second = Engine::open(second_config).unwrap();
    await_cluster(&client, |status| status.nodes[1].state == NodeState::Up && second.leaders().is_empty());
    verify_and_overwrite(&second.client(), 2);
    client.admin().move_replica_blocking(ShardId(3), NodeId(5), NodeId(2)).unwrap();
    await_settled(&client, 4);
    assert_eq!(Vec::from_iter(second.leaders().into_keys()), [ShardId(3)]);
}

#[test]
fn invalid_drains_moves_and_joins_are_rejected_with_reason() {
    let temp = temp_dir();
    let dir = temp.path();

    let first = Engine::open(founder_config(dir)).unwrap();
    let client = first.client();
    let at = first.address().unwrap();
    let moved =
        |shard, from, to| client.admin().move_replica_blocking(ShardId(shard), NodeId(from), NodeId(to));
    for (result, reason) in [
        (client.admin().drain(NodeId(1)).wait(), "is the last node"),
        (client.admin().drain(NodeId(9)).wait(), "there is no node 9"),
        (moved(9, 1, 2), "no shard 9"),
        (moved(2, 2, 1), "node 2 has no voting replica"),
        (moved(2, 1, 1), "node 1 has a replica"),
        (moved(2, 1, 2), "node 2 doesn't exist"),
    ] {
        assert_matches!(&result, Err(ClusterError::Refused(why)) if why.contains(reason));
    }
    assert!(
        open_error(Config { store: Store::Memory, ..joining(dir, "memory", at) }).contains("state machine")
    );
    assert!(open_error(Config::joining(dir.join("2"), address(), &[""; 0])).contains("join: must be"));
    let impatient = Config { timeout: Duration::from_millis(1), ..joining(dir, "2", &address()) };
    assert!(open_error(impatient).contains("Specify a running node"));
    assert_eq!(join(dir, "2", &first).node(), NodeId(2), "a rejected node must not use up a node id");
    let later = [&b"floemet9"[..], &floe_core::protocol::codec::checksum(b"floemet9").to_le_bytes()].concat();
    std::fs::write(dir.join("2/cluster.floe"), later).unwrap();
    assert!(open_error(joining(dir, "2", at)).contains("a newer release wrote cluster.floe"));
    std::fs::remove_file(dir.join("2/cluster.floe")).unwrap();
    verify_and_overwrite(&join(dir, "2", &first).client(), 0);
}
