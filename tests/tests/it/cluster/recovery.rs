//! Tests recovery from a lost majority. Node processes are killed under load, and the cluster is recovered with the
//! commands in recovery.md.

use crate::data::watches::Mirror;
use crate::fixture::{
    Processes, await_cluster, await_settled, await_that, client_at, copy_dir, eventually, holds, run_line,
    side_by_side, stdout_of_line, temp_dir,
};
use std::collections::BTreeMap;
use std::path::Path;
use std::process::Output;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use floe::{Client, Descriptor, NodeState, ShardId};

const PAGE: &str = include_str!("../../../../docs/src/recovery.md");

const CORES: &str = "--set cores=2";

/// Grows a cluster with eight shards from node 1, and returns it with a client of that node.
fn grow_cluster(dir: &Path, count: usize, replication: usize) -> (Processes, Client) {
    let mut nodes = Processes::new(dir);
    nodes.add(&format!("--new --set shards=8 --set replication={replication} {CORES}")).start();
    nodes[1].options = format!("--join {} {CORES}", nodes[1].address);
    for _ in 1..count {
        nodes.add_joining(CORES).start();
    }
    let client = client_at(&nodes[1].address);
    await_settled(&client, count);
    (nodes, client)
}

/// Runs a command against node 1, and returns its exit status and its combined output.
fn run_on_first(nodes: &Processes, line: &str) -> (Option<i32>, String) {
    let Output { status, stdout, stderr } = run_line(&nodes[1].address, line);
    (status.code(), String::from_utf8([stdout, stderr].concat()).unwrap())
}

/// Waits until every running replica has reached the highest commit index that any replica of its shard has now.
fn await_applied(nodes: &Processes) {
    let replicas = || nodes.running().flat_map(|node| node.status().shards);
    let mut committed = BTreeMap::new();
    for replica in replicas() {
        let highest = committed.entry(replica.shard).or_insert(0);
        *highest = replica.commit.max(*highest);
    }
    await_cluster(&client_at(&nodes[1].address), |_| {
        replicas().all(|replica| replica.commit >= committed[&replica.shard])
    });
}

/// Returns keys that cover all eight shards.
fn rows() -> impl Iterator<Item = [u8; 2]> {
    (0..=255).step_by(8).map(|first| [first, 1])
}

/// Returns one `--found-empty` option for each run of adjacent shards in `missing`.
fn found_empty_options(missing: &[Descriptor]) -> String {
    let mut options = String::new();
    for descriptor in missing {
        let continues_run = missing.iter().any(|left| left.shard.0 + 1 == descriptor.shard.0);
        if !continues_run {
            let start = String::from_iter(descriptor.range.start.iter().map(|byte| format!("\\x{byte:02x}")));
            options += &format!(" --found-empty={start}");
        }
    }
    options
}

/// Kills the `lost` nodes of a cluster of `count` under load, recovers it, and adds replacement nodes. Versions must
/// keep increasing, and a row must survive exactly if its shard had a voter that survived.
fn lose_and_recover(count: usize, lost: &[usize], before_recovery: impl FnOnce(&Processes)) {
    let dir = temp_dir();
    let is_running = AtomicBool::new(true);
    let (mut nodes, client) = grow_cluster(dir.path(), count, 3);
    let is_kept = |descriptor: &Descriptor| {
        client
            .admin()
            .explain(descriptor.shard)
            .wait()
            .unwrap()
            .voters
            .iter()
            .any(|&voter| !lost.contains(&(voter as usize)))
    };
    let (kept, missing): (Vec<_>, Vec<_>) =
        floe_shard::pre_split(&[floe::NodeId(1)], 8, 1).into_iter().partition(is_kept);
    stdout_of_line(&nodes[1].address, "ttl logs/ 1d");
    for key in rows() {
        client.put_blocking(key, "before").unwrap();
    }
    await_applied(&nodes);
    let versions = std::thread::scope(|scope| {
        let impatient = client.with_timeout(Duration::from_secs(1));
        let is_running = &is_running;
        let keys =
            (0..=255).step_by(32).map(|first| [first, 2]).cycle().take_while(|_| is_running.load(Relaxed));
        let load = scope.spawn(move || {
            BTreeMap::from_iter(keys.filter_map(|key| Some((key, impatient.put_blocking(key, "load").ok()?))))
        });
        await_cluster(&client, |_| client.get_blocking([224, 2]).unwrap().is_some());
        nodes.kill(lost);
        is_running.store(false, Relaxed);
        load.join().unwrap()
    });
    before_recovery(&nodes);

    let names = Vec::from_iter(lost.iter().map(usize::to_string)).join(",");
    let empty = found_empty_options(&missing);
    let lines =
        Vec::from_iter(PAGE.lines().filter_map(|line| line.strip_prefix("$ floe recover --lost 2,3")));
    let [plan, done] = <[_; 2]>::try_from(lines).unwrap().map(|rest| {
        assert!(!nodes[1].data.join("recovery.floe").exists());
        stdout_of_line(&nodes[1].address, &format!("recover --lost {names}{rest}{empty}"))
    });
    assert!(
        plan.contains("the meta shard continues from node") && plan.contains("Nothing was changed"),
        "{plan}"
    );
    assert!(done.contains("The shards are recovered"), "{done}");
    assert!(
        versions
            .into_iter()
            .all(|(key, version)| client.exactly_once().put_blocking(key, "after").unwrap() > version)
    );

    holds(run_on_first(&nodes, "ttl").1, |text| text.starts_with("no rows expire") && text.contains("logs/"))
        .unwrap();
    // The ban on the lost nodes survives a crash, and a lost node that returns does no harm.
    nodes.kill(&[1]);
    for node in [1, lost[0]] {
        nodes[node].start();
    }
    for _ in count - lost.len()..3 {
        nodes.add_joining(CORES).start();
    }
    let client = client_at(&nodes[1].address);
    await_cluster(&client, |status| {
        status.is_settled
            && status.under_replicated == 0
            && status.nodes.iter().all(|node| node.state == NodeState::Up || node.replicas == 0)
    });
    let cluster = client.admin().status().wait().unwrap();
    assert!(cluster.nodes.last().unwrap().node > 1000 && cluster.next_shard >= 50_000, "{cluster:?}");
    assert_eq!(cluster.node(lost[0] as u64).unwrap().state, NodeState::Gone);
    for key in rows() {
        let has_survived = kept.iter().any(|descriptor| descriptor.range.contains(&key));
        assert_eq!(client.get_blocking(key).unwrap().is_some(), has_survived, "{key:?}");
    }
}

/// Checks the errors for wrong lists of lost nodes, and waits until `floe status` suggests the right one.
fn check_advice_for_nodes_2_and_3(nodes: &Processes) {
    assert!(
        run_on_first(nodes, "recover --lost 2")
            .1
            .contains("node 3 does not respond: start it, or name it as lost")
    );
    assert!(run_on_first(nodes, "recover --lost 1,2,3").1.contains("node 1 responds"));
    assert!(run_on_first(nodes, "recover --lost 2,3,9").1.contains("there is no node 9"));
    let suggests_recovery = |_| {
        std::thread::sleep(Duration::from_secs(1));
        run_on_first(nodes, "status").1.contains("`floe recover --lost 2,3`")
    };
    assert!((0..90).any(suggests_recovery));
}

#[test]
fn cluster_recovers_from_lost_majority_and_status_suggests_the_command() {
    // The status suggests a recovery only after 30 s, which leaves time for the other cases.
    side_by_side([2, 3, 5], |nodes| match nodes {
        2 => lose_and_recover(2, &[2], |_| {}),
        3 => lose_and_recover(3, &[2, 3], check_advice_for_nodes_2_and_3),
        _ => lose_and_recover(5, &[2, 4, 5], |_| {}),
    });
}

#[test]
fn watch_reports_gap_for_writes_lost_in_recovery() {
    let dir = temp_dir();
    let mut mirror = Mirror::default();
    let (mut nodes, client) = grow_cluster(dir.path(), 3, 3);
    client.put_blocking("kept", "1").unwrap();
    mirror.catch_up(&client);
    await_applied(&nodes);
    nodes.kill(&[1]);
    let client = client_at(&nodes[2].address);
    client.exactly_once().put_blocking("lost", "2").unwrap();
    mirror.catch_up(&client);
    assert_eq!(mirror.gaps, []);

    nodes.kill(&[2, 3]);
    nodes[1].start();
    stdout_of_line(&nodes[1].address, "recover --lost 2,3 --accept-loss");
    let client = client_at(&nodes[1].address);
    assert_eq!(client.get_blocking("lost").unwrap(), None);
    mirror.catch_up(&client);
    assert!(mirror.gaps.iter().any(|gap| gap.contains(b"lost")), "{:?}", mirror.gaps);
}

#[test]
fn range_without_surviving_replica_is_recreated_only_on_request() {
    let dir = temp_dir();
    let (mut nodes, client) = grow_cluster(dir.path(), 1, 1);
    stdout_of_line(&nodes[1].address, "balance --mode off");
    for _ in 0..2 {
        nodes.add_joining(CORES).start();
    }
    await_settled(&client, 3);
    stdout_of_line(&nodes[1].address, "move 1 --from 1 --to 2");
    let version = client.put_blocking("\x01", "lost").unwrap();
    nodes.kill(&[3]);
    assert!(run_on_first(&nodes, "recover --lost 3 --accept-loss").1.contains("no majority is lost"));
    nodes[3].start();
    nodes.kill(&[2]);
    let (status, text) = run_on_first(&nodes, "recover --lost 2 --accept-loss");
    assert!(status == Some(1) && text.contains("unless you add --found-empty \"\""), "{text}");
    stdout_of_line(&nodes[1].address, "recover --lost 2 --accept-loss --found-empty=");
    assert_eq!(client.get_blocking("\x01").unwrap(), None);
    assert!(client.put_blocking("\x01", "again").unwrap() > version);
    await_cluster(&client, |status| {
        status.is_settled && status.shards == 8 && client.admin().explain(ShardId(1)).wait().is_err()
    });
}

#[test]
fn versions_keep_increasing_when_restored_range_is_lost_twice() {
    let dir = temp_dir();
    let (mut nodes, client) = grow_cluster(dir.path(), 1, 1);
    let endpoint = nodes[1].address.clone();
    stdout_of_line(&endpoint, "balance --mode off");
    for _ in 0..3 {
        nodes.add_joining(CORES).start();
    }
    await_settled(&client, 4);
    stdout_of_line(&endpoint, "move 1 --from 1 --to 2");
    let client = client.exactly_once();
    client.put_blocking("\x01", "saved").unwrap();
    // The second restore raises this range's versions far beyond the wall clock. The other ranges keep their low
    // versions.
    for round in 0..2 {
        let backup = dir.path().join(format!("backup{round}"));
        stdout_of_line(&endpoint, &format!("backup --prefix \\x01 {}", backup.display()));
        client.delete_blocking("\x01").unwrap();
        stdout_of_line(&endpoint, &format!("restore {}", backup.display()));
    }
    let mut version = client.put_blocking("\x01", "restored").unwrap();
    for _ in 0..2 {
        // The node's routing table may still name the shard that the previous recovery replaced.
        let explanation = eventually(|| client.admin().explain(client_at(&endpoint).shard_of("\x01")).wait());
        let [holder] = explanation.voters[..] else { panic!("one voter") };
        nodes.kill(&[holder as usize]);
        stdout_of_line(&endpoint, &format!("recover --lost {holder} --accept-loss --found-empty="));
        let next = client.put_blocking("\x01", "recreated").unwrap();
        assert!(next > version, "{next} follows {version}");
        version = next;
        await_cluster(&client, |status| status.is_settled && status.under_replicated == 0);
    }
}

#[test]
fn lost_meta_shard_is_rebuilt_from_registry_copy() {
    let dir = temp_dir();
    let (mut nodes, client) = grow_cluster(dir.path(), 4, 4);
    for key in rows() {
        client.put_blocking(key, "before").unwrap();
    }
    await_applied(&nodes);
    let voters = client.admin().explain(ShardId(0)).wait().unwrap().voters;
    nodes.kill(&Vec::from_iter(voters.iter().map(|&node| node as usize)));
    let survivor = nodes.running().next().expect("the meta shard has three voters").address.clone();
    let names = Vec::from_iter(voters.iter().map(u64::to_string)).join(",");
    stdout_of_line(&survivor, &format!("recover --lost {names} --accept-loss"));
    nodes.add(&format!("--join {survivor} {CORES}")).start();
    let client = client_at(&survivor);
    client.split_blocking("m").unwrap();
    await_cluster(&client, |status| {
        status.shards == 9 && status.nodes.last().is_some_and(|node| node.node > 1000 && node.replicas == 9)
    });
    assert!(rows().all(|key| client.get_blocking(key).unwrap().is_some()));
}

/// Node 2 is down while shard 1 splits, and all replicas of the child are then lost. Node 2's replica of the parent
/// still has the child's rows, so the recovery must take them from there.
#[test]
fn lost_child_shard_is_recovered_from_replica_that_missed_the_split() {
    let dir = temp_dir();
    let (mut nodes, client) = grow_cluster(dir.path(), 6, 5);
    let shard = ShardId(1);
    let endpoint = nodes[1].address.clone();
    let voters = || client.admin().explain(shard).wait().unwrap().voters;
    let move_replica =
        |from: u64, to: u64| stdout_of_line(&endpoint, &format!("move 1 --from {from} --to {to}"));
    stdout_of_line(&endpoint, "balance --mode off");
    if voters().contains(&1) {
        move_replica(1, (2..).find(|node| !voters().contains(node)).unwrap());
    }

    let version = client.put_blocking([16], "before").unwrap();
    await_applied(&nodes);
    nodes.kill(&[2]);
    client.split_blocking([8]).unwrap();
    client.exactly_once().put_blocking([4], "after").unwrap();
    move_replica(3, 1);
    // Restart node 1 too, because as a leader it would send a snapshot to node 2, which has to stay behind.
    nodes.kill(&[1, 3, 4, 5, 6]);
    nodes[1].start();
    nodes[2].start();
    let (_, text) = run_on_first(&nodes, "recover --lost 3,4,5,6 --accept-loss");
    assert!(text.contains(r#"shard 1 ("\x08".." \x00") continues from node 2"#), "{text}");
    nodes.kill(&[2]);
    nodes[2].start();
    assert_eq!([4, 16].map(|key| client.get_blocking([key]).unwrap().unwrap()), ["after", "before"]);
    assert!(client.exactly_once().put_blocking([16], "later").unwrap() > version);
}

/// Bootstraps three founders, and splits a shard. Unlike an initial shard, a child's voters are created on demand.
fn founders_with_a_split(dir: &Path) -> Processes {
    let nodes = Processes::start(dir, 3, "shards = 2\ncores = 1");
    let client = nodes.client();
    await_settled(&client, 3);
    client.split_blocking("m").unwrap();
    for key in rows() {
        client.put_blocking(key, "before").unwrap();
    }
    await_applied(&nodes);
    nodes
}

#[test]
fn emptied_node_is_no_voter_and_can_be_admitted_after_the_recovery() {
    let dir = temp_dir();
    let mut nodes = founders_with_a_split(dir.path());
    nodes.kill(&[2, 3]);
    nodes[3].wipe();
    nodes[3].start();
    let plan = run_on_first(&nodes, "recover --lost 2").1;
    assert_eq!(plan.lines().filter(|line| line.starts_with("shard ")).count(), 3, "{plan}");
    assert!(plan.contains("`floe evict 3`, then `floe admit 3`"), "{plan}");

    // The emptied node is a valid endpoint too, and starts again with the plan that it has stored.
    stdout_of_line(&nodes[3].address, "recover --lost 2 --accept-loss");
    nodes[3].start();
    let client = client_at(&nodes[1].address);
    assert!(rows().all(|key| client.get_blocking(key).unwrap().is_some()));
    for line in ["evict 3", "admit 3"] {
        stdout_of_line(&nodes[1].address, line);
    }
    await_cluster(&client, |status| status.node(3).is_some_and(|node| node.replicas == 3));
}

#[test]
fn recovery_changes_nothing_if_a_majority_depends_on_a_rejected_node() {
    let dir = temp_dir();
    let mut nodes = founders_with_a_split(dir.path());
    let old = dir.path().join("old");
    nodes.kill(&[3]);
    copy_dir(&nodes[3].data, &old);
    nodes[3].start();
    nodes.kill(&[2]);
    // This write needs node 3, so node 1 has seen its second start.
    eventually(|| client_at(&nodes[1].address).put_blocking("a", "later"));
    nodes[3].wipe();
    copy_dir(&old, &nodes[3].data);
    nodes[3].start();
    await_that("node 3 is rejected", || nodes[1].log().contains("older copy"));

    let (status, text) = run_on_first(&nodes, "recover --lost 2 --accept-loss");
    assert!(status == Some(2) && text.contains("are not connected"), "{text}");
    assert!(!nodes[1].data.join("recovery.floe").exists());
    nodes.kill(&[3]);
    stdout_of_line(&nodes[1].address, "recover --lost 2,3 --accept-loss");
    assert_eq!(client_at(&nodes[1].address).get_blocking("a").unwrap().unwrap(), "later");
}
