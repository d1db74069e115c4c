//! An operator can reconstruct what a cluster did from the log output of its nodes, and bursts do not flood it.

use crate::fixture::{Processes, await_settled, eventually, floe, holds, temp_dir};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::io::Write;
use std::net::TcpStream;
use std::path::Path;
use std::time::Duration;

/// Long election timeouts, so that a busy machine causes no elections of its own.
const TIMEOUTS: &str = "election_timeout_min = \"2s\"\nelection_timeout_max = \"3s\"";

/// Starts a cluster whose nodes have two cores and log in JSON, and waits until every shard has a leader.
fn start(dir: &Path, nodes: usize, shards: usize, log_filter: &'static str) -> Processes {
    let mut cluster = Processes::prepare(dir, nodes, &format!("shards = {shards}\ncores = 2\n{TIMEOUTS}"));
    for node in 1..=nodes {
        cluster[node].options = "--log-format json".into();
        cluster[node].log_filter = log_filter;
    }
    cluster.start_together(floe);
    await_settled(&cluster.client(), nodes);
    cluster
}

/// The lines of all running nodes that have the fields of `pattern`.
fn find(cluster: &Processes, pattern: &Value) -> Vec<Value> {
    let lines = cluster.running().flat_map(|node| node.json_log());
    let matches =
        |line: &Value| pattern.as_object().unwrap().iter().all(|(name, value)| line[name] == *value);
    lines.filter(matches).collect()
}

/// Waits for a line that has the fields of `pattern`, and returns the last one.
#[track_caller]
fn await_line(cluster: &Processes, pattern: Value) -> Value {
    eventually(|| find(cluster, &pattern).pop().ok_or_else(|| pattern.to_string()))
}

fn number(line: &Value, field: &str) -> u64 {
    line[field].as_u64().unwrap_or_else(|| panic!("{field} is missing in {line}"))
}

/// The latest term and leader of each shard according to the log output, without the meta shard.
fn logged_leaders(cluster: &Processes) -> BTreeMap<u64, (u64, u64)> {
    let mut history = BTreeMap::new();
    for line in find(cluster, &json!({ "message": "leader elected" })) {
        let leader = number(&line, "leader");
        let earlier = history.insert((number(&line, "shard"), number(&line, "term")), leader);
        assert!(earlier.is_none_or(|earlier| earlier == leader), "two leaders in one term: {line}");
    }
    history.retain(|(shard, _), _| *shard > 0);
    history.into_iter().map(|((shard, term), leader)| (shard, (term, leader))).collect()
}

/// Waits until running nodes lead all shards, and the log output names the same terms and leaders as their status.
#[track_caller]
fn await_leaders(cluster: &Processes, shards: usize) -> BTreeMap<u64, (u64, u64)> {
    eventually(|| {
        let mut actual = BTreeMap::new();
        for status in cluster.running().map(|node| node.status()) {
            let led = status.shards.iter().filter(|shard| shard.leader == status.node);
            actual.extend(led.map(|shard| (shard.shard, (shard.term, shard.leader))));
        }
        holds((logged_leaders(cluster), actual), |(logged, actual)| {
            actual.len() == shards && logged == actual
        })
    })
    .0
}

#[test]
fn move_and_failover_can_be_reconstructed_from_logs() {
    let dir = temp_dir();
    let mut cluster = start(dir.path(), 3, 2, "info");
    await_line(&cluster, json!({ "message": "cluster registry loaded", "node": 2 }));
    let options =
        "--log-format json --set cores=1 --set election_timeout_max=3s --set election_timeout_min=2s";
    let joining = cluster.add_joining(options);
    joining.log_filter = "info";
    joining.start();
    await_settled(&cluster.client(), 4);
    await_line(&cluster, json!({ "message": "node joined", "node": 2, "peer": 4 }));

    cluster.stdout_of(&["move", "1", "--from", "3", "--to", "4"]);
    await_line(&cluster, json!({ "message": "move started", "shard": 1, "from_node": 3, "to_node": 4 }));
    await_line(&cluster, json!({ "message": "replica created", "shard": 1, "node": 4 }));
    let installed = await_line(&cluster, json!({ "message": "snapshot installed", "shard": 1, "node": 4 }));
    assert!(number(&installed, "bytes") > 0, "{installed}");
    let sender = number(&installed, "peer");
    await_line(&cluster, json!({ "message": "receiving snapshot", "shard": 1, "node": 4, "peer": sender }));
    await_line(&cluster, json!({ "message": "sending snapshot", "shard": 1, "node": sender, "peer": 4 }));
    await_line(
        &cluster,
        json!({ "message": "snapshot sent", "shard": 1, "node": sender, "bytes": installed["bytes"] }),
    );
    eventually(|| {
        let lines = find(&cluster, &json!({ "message": "membership changed", "shard": 1, "node": 1 }));
        let changes = Vec::from_iter(lines.iter().map(|line| line["change"].clone()));
        holds(changes, |changes| {
            *changes == ["n4 learner", "n3 outgoing, n4 incoming", "n4 voter, n3 removed"]
        })
    });
    await_line(&cluster, json!({ "message": "replica removed", "shard": 1, "node": 3 }));
    await_line(&cluster, json!({ "message": "move ended", "shard": 1, "cancelled": false }));

    let (old_term, victim) = await_leaders(&cluster, 2)[&1];
    cluster[victim as usize].kill();
    let (new_term, successor) = await_leaders(&cluster, 2)[&1];
    assert!(new_term > old_term && successor != victim, "n{successor} leads in term {new_term}");

    cluster.stdout_of(&["balance", "--dead-after", "1"]);
    await_line(
        &cluster,
        json!({ "message": "node state changed", "node": successor, "peer": victim, "state": "dead" }),
    );
    cluster[victim as usize].start();
    await_line(&cluster, json!({ "message": "node started", "node": victim, "boot_epoch": 2 }));
    eventually(|| {
        let pattern = json!({ "message": "node state changed", "node": successor, "peer": victim });
        holds(find(&cluster, &pattern).pop(), |last| last.as_ref().is_some_and(|line| line["state"] == "up"))
    });
}

#[test]
fn failover_of_many_shards_logs_few_lines_and_summarizes_the_rest() {
    const SHARDS: usize = 300;
    let dir = temp_dir();
    let mut cluster = start(dir.path(), 3, SHARDS, "info,floe_core::worker::shard_log=debug");
    let shown = |cluster: &Processes, node: usize| {
        cluster[node].json_log().iter().filter(|line| line["level"] != "DEBUG").count()
    };
    // The lines at `DEBUG` complete the picture.
    let leaders = await_leaders(&cluster, SHARDS);
    let led_by = |node: &usize| leaders.values().filter(|(_, leader)| *leader == *node as u64).count();
    let victim = (1..=3).max_by_key(led_by).unwrap();
    let survivors = (1..=3).filter(|&node| node != victim);
    let at_start = BTreeMap::from_iter(survivors.map(|node| (node, shown(&cluster, node))));

    cluster[victim].kill();
    await_leaders(&cluster, SHARDS);
    for (node, at_start) in at_start {
        // Nothing else happens, but the summaries still arrive.
        eventually(|| {
            let lines = cluster[node].json_log();
            let counts = ["leader elected", "no leader"].map(|kind| {
                let demoted = lines.iter().filter(|line| line["message"] == kind && line["level"] == "DEBUG");
                let summaries = lines.iter().filter(|line| line["kind"] == kind);
                (demoted.count() as u64, summaries.map(|line| number(line, "suppressed")).sum::<u64>())
            });
            holds(counts, |counts| {
                counts[0].0 > 0 && counts.iter().all(|(demoted, summarized)| demoted == summarized)
            })
        });
        let in_failover = shown(&cluster, node) - at_start;
        assert!(at_start <= 100 && in_failover <= 100, "node {node}: {at_start} and {in_failover} lines");
    }
}

#[test]
fn node_logs_start_split_merge_and_shutdown_without_row_data() {
    let dir = temp_dir();
    let mut cluster = start(dir.path(), 1, 1, "info,floe_store=debug");
    assert!(await_line(&cluster, json!({ "message": "node started", "node": 1 }))["recovery_ms"].is_u64());
    assert!(await_line(&cluster, json!({ "message": "cluster registry loaded" }))["version"].is_string());

    let client = cluster.client();
    client.put_blocking("secret key", "secret value").unwrap();
    client.admin().split_blocking("m\n").unwrap();
    let split = await_line(&cluster, json!({ "message": "shard split", "shard": 1, "boundary": r"m\n" }));
    assert!(await_line(&cluster, json!({ "message": "flush finished" }))["bytes"].is_u64());
    client.admin().merge_blocking("m\n").unwrap();
    await_line(&cluster, json!({ "message": "shards merged", "shard": 1, "absorbed": split["child"] }));

    cluster[1].stop();
    assert!(cluster[1].json_log().iter().any(|line| line["message"] == "node stopped"));
    assert!(!cluster[1].log().contains("secret"));
}

#[test]
fn json_log_format_applies_to_fatal_errors() {
    let output = floe().arg("node").env("FLOE_LOG_FORMAT", "json").output().unwrap();
    let line: Value = serde_json::from_slice(&output.stderr).unwrap();
    assert_eq!((output.status.code(), line["level"].as_str()), (Some(2), Some("ERROR")));
    assert!(line["message"].as_str().unwrap().contains("--new"), "{line}");
}

#[test]
fn json_log_format_applies_to_standard_output() {
    let dir = temp_dir();
    let mut cluster = Processes::new(dir.path());
    cluster.add("--new --set cores=1 --log-format json").start();
    let rest = cluster[1].stop();
    assert!(rest.contains("stopped"), "{rest}");
    for line in rest.lines() {
        assert!(serde_json::from_str::<Value>(line).unwrap()["message"].is_string());
    }
}

#[test]
fn logs_distinguish_leadership_transfer_from_election() {
    let dir = temp_dir();
    let mut cluster = start(dir.path(), 3, 1, "info");
    let (_, old) = await_leaders(&cluster, 1)[&1];
    cluster[old as usize].stop();
    let (term, new) = await_leaders(&cluster, 1)[&1];
    let message = "leadership transfer received";
    await_line(&cluster, json!({ "message": message, "shard": 1, "term": term, "node": new, "peer": old }));

    cluster[old as usize].start();
    await_settled(&cluster.client(), 3);
    let (term, leader) = await_leaders(&cluster, 1)[&1];
    cluster[leader as usize].kill();
    await_leaders(&cluster, 1);
    assert_eq!(
        find(&cluster, &json!({ "message": message, "shard": 1, "term": term + 1 })),
        Vec::<Value>::new()
    );
}

#[test]
fn port_probes_are_not_logged_and_empty_filter_means_default() {
    let dir = temp_dir();
    let cluster = start(dir.path(), 1, 1, "");
    for _ in 0..10 {
        let check = TcpStream::connect(&cluster[1].address).unwrap();
        // This closes the connection with a reset.
        rustix::net::sockopt::set_socket_linger(&check, Some(Duration::ZERO)).unwrap();
    }
    let mut stranger = TcpStream::connect(&cluster[1].address).unwrap();
    stranger.write_all(&[b'x'; 1000]).unwrap();
    let line = await_line(&cluster, json!({ "message": "connection closed without a valid hello" }));
    let warnings = find(&cluster, &json!({ "level": "WARN" }));
    assert_eq!(Vec::from_iter(warnings.iter().filter(|line| line["from"].is_string())), [&line]);
}
