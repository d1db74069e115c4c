//! Grows and shrinks a cluster of processes with the commands that the manual shows.

use crate::fixture::{
    Process, address, await_cluster, await_settled, client_at, consecutive_ports, floe, http, join, small,
    stdout_of_line, temp_dir, verify_and_overwrite,
};
use floe::{NodeId, ShardId};

#[test]
fn balance_explain_move_and_drain_report_replica_placement() {
    let dir = temp_dir();
    let first = address();
    let metrics = address();
    let start = |line: String| {
        let line = line + " --set cores=2";
        Process::start_node(floe().current_dir(dir.path()).args(line.split(' ')))
    };
    let mut first_node =
        start(format!("node --new --dir 1 --listen {first} --set shards=4 --set replication=1"));
    let client = client_at(&first);
    let says = |line: &str, part: &str| {
        let text = stdout_of_line(&first, line);
        assert!(text.contains(part), "{line}: {text}");
    };
    says("balance --mode off --dead-after 77", "balance off; 1 voter per shard; a node is dead after 77 s");
    let mut second = start(format!(
        "node --join {first} --dir 2 --listen {} --set labels=zone=b --metrics {metrics}",
        address()
    ));
    second.await_line("floe balance --mode full");
    await_settled(&client, 2);
    says("balance --dry-run", "would start: shard 1 moves from node 1 to node 2");
    says("explain 3", "node 2 (up, zone=b, load 0.0 MiB) could take a replica");
    verify_and_overwrite(&client, 0);
    says("move 3 --from 1 --to 2", "its voters are on nodes 2");
    says("status", "meta shard: on nodes 1, 2");
    says("drain 1", "can be shut down permanently");
    first_node.await_line("was drained");
    first_node.signal("TERM");
    assert!(first_node.wait_with_output().1.success());
    verify_and_overwrite(&client, 1);
    await_cluster(&client, |_| http(&metrics, "/metrics").contains("floe_cluster_nodes{state=\"gone\"} 1"));
}

#[test]
fn restarted_local_cluster_includes_added_nodes_and_omits_drained_ones() {
    let dir = temp_dir();
    let port = consecutive_ports(2);
    let local = |more: &[&str]| {
        let usual = ["local", "--nodes", "1", "--shards", "2", "--port", &port.to_string(), "--dir"];
        Process::start(floe().args(usual).arg(dir.path()).args(more))
    };
    let [first, second] = [port, port + 1].map(|port| format!("127.0.0.1:{port}"));
    let mut initial = local(&[]);
    initial.await_line("serves on");
    stdout_of_line(&first, "put ice floe");
    let mut added = local(&["--add"]);
    added.await_line(&format!("node 2: serves on {second}"));
    assert!(local(&["--drain", "1"]).wait_with_output().1.success());
    for process in [initial, added] {
        process.signal("TERM");
        assert!(process.wait_with_output().1.success());
    }
    let mut again = local(&[]);
    assert!(again.await_line("FLOE_ENDPOINTS").ends_with(&format!("={second}")));
    again.await_line("serves on");
    assert_eq!(stdout_of_line(&second, "get ice").trim(), "floe");
}

#[test]
fn status_fails_while_a_drain_is_stuck_and_suggests_cancelling_it() {
    let dir = temp_dir();
    let at = address();
    let config = floe::Config { listen: Some(at.clone()), ..floe::Config::embedded(dir.path().join("1")) };
    let first = floe::Engine::open(small(config)).unwrap();
    let second = join(dir.path(), "2", &first);
    await_settled(&first.client(), 2);
    first.client().admin().drain(second.node()).wait().unwrap();
    let stuck = || {
        Vec::from_iter(first.client().admin().stuck_orders().wait().unwrap().iter().map(|stuck| stuck.order))
    };
    await_cluster(&first.client(), |_| stuck() == [floe::Order::Leave(2)]);
    let status = floe().args(["status", "--endpoints", &at]).output().unwrap();
    let why = String::from_utf8(status.stderr).unwrap();
    assert!(status.status.code() == Some(1) && why.contains("`floe drain 2 --cancel` cancels it"), "{why}");
    stdout_of_line(&at, "drain 2 --cancel");
    await_cluster(&first.client(), |_| stuck().is_empty());
}

/// Node 2 has the only replicas of both shards and is stopped, so neither a split nor a move can finish. Both orders
/// are cancelled, and neither may take effect when the node returns.
#[test]
fn move_and_split_can_be_cancelled_while_the_only_replica_is_down() {
    let dir = temp_dir();
    let at = address();
    let config = floe::Config { listen: Some(at.clone()), ..floe::Config::embedded(dir.path().join("1")) };
    let first = floe::Engine::open(small(floe::Config { shards: 2, replication: 1, ..config }));
    let first = first.unwrap();
    let client = first.client();
    stdout_of_line(&at, "balance --mode off");
    let [second, _third] = ["2", "3"].map(|name| join(dir.path(), name, &first));
    await_settled(&client, 3);
    verify_and_overwrite(&client, 0);
    stdout_of_line(&at, "move 1 --from 1 --to 2");
    stdout_of_line(&at, "move 2 --from 1 --to 2");
    await_settled(&client, 3);
    drop(second);
    // Order the split while the node still counts as up. A later request would only be queued, and the cancellation
    // would simply drop it.
    let short = client.with_timeout(std::time::Duration::from_millis(200));
    let ordered =
        await_cluster(&client, |cluster| cluster.splits_pending > 0 || short.split_blocking("P").is_ok());
    client.admin().move_replica_blocking(ShardId(2), NodeId(2), NodeId(3)).unwrap();
    stdout_of_line(&at, "cancel 1");
    stdout_of_line(&at, "cancel 2");
    let _second = join(dir.path(), "2", &first);
    let cluster = await_settled(&client, 3);
    assert_eq!(Vec::from_iter(cluster.nodes.iter().map(|node| node.replicas)), [0, 2, 0]);
    verify_and_overwrite(&client, 1);
    assert!(stdout_of_line(&at, "split Q").starts_with(&format!("shard {}:", ordered.next_shard)));
    verify_and_overwrite(&client, 2);
    stdout_of_line(&at, "drain 2");
    verify_and_overwrite(&client_at(&at), 3);
}
