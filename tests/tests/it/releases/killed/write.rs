//! Writes a cluster that was killed at the worst moment, with the `floe` of a release:
//!
//! ```sh
//! FLOE_RELEASE=$(.ci/release 4212052c) FLOE_ARCHIVE=$PWD/tests/released/killed-0.6.tar.gz \
//!     cargo test --workspace --test it killed::write -- --ignored
//! ```
//!
//! Node 3 dies early, and misses thousands of writes, a split and a merge. Node 4 then hangs, so the two shards that
//! need it lose their quorum. Everything that involves them stops halfway, and the remaining nodes are killed:
//!
//! | shard | voters | state |
//! |---|---|---|
//! | below `c` | 1, 2, 3 | takes puts and exactly-once additions until the end |
//! | `c` to `g` | 1, 2, 3 | has the locks of transfers to the next shard |
//! | `g` to `k` | 1, 3, 4 | has no quorum, and is ordered to split |
//! | `k` to `p` | 1, 3, 4 | has no quorum, and is about to absorb the next shard |
//! | `p` to `t` | 1, 2, 3 | is frozen |
//! | from `t` | 1, 2, 3 | is moving to node 4 |
//!
//! The archives of older releases were written by earlier versions of this file, and lack what those releases did not
//! have: 0.2 had no transactions and no merges, and 0.1 only puts.

use super::{ACCOUNTS, accounts, value_of};
use crate::fixture::{
    GUARD, Processes, await_cluster, await_settled, await_that, eventually, released_floe, temp_dir,
};
use floe::remote::Connector;
use floe::{Balance, Client, NodeId, WriteBatch};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};
use std::{fs, thread};

/// Small limits make the nodes flush and truncate their logs. With the long election timeout, a leader that has lost
/// its quorum still accepts the orders.
const OPTIONS: &str = "--set cores=1 --set flush_log_bytes=16KiB --set log_bytes_max=64KiB \
    --set election_timeout_min=2s --set election_timeout_max=3s --set wal.segment_bytes_min=64KiB \
    --set wal.segment_bytes_max=64KiB --set wal.bytes_max=512KiB";
const PREFIXES: [&str; 9] = ["0", "a", "b", "d", "h", "l", "q", "u", "w"];

fn release() -> Command {
    released_floe("FLOE_RELEASE")
}

#[test]
#[ignore = "writes a fixture: see the header"]
fn write_killed_cluster() {
    let dir = temp_dir();
    let mut cluster = start(dir.path());
    let client = cluster.client();

    let mut keys = put_rows(&client, 0..50);
    place_shards(&mut cluster, &client);
    cluster[3].kill();
    let client = Client::connect(&[&cluster[1].address]).unwrap().with_timeout(GUARD);
    keys.extend(put_rows(&client, 50..300));
    client.admin().split_blocking("b").unwrap();
    client.admin().merge_blocking("v").unwrap();

    let counters = kill_under_load(&mut cluster, &client, &mut keys);
    fs::write(dir.path().join("keys.txt"), keys.join("\n") + "\n").unwrap();
    fs::write(dir.path().join("counters.txt"), counters).unwrap();
    let archive = std::env::var("FLOE_ARCHIVE").unwrap();
    let mut tar = Command::new("tar");
    tar.args(["--exclude=*.log", "--exclude=*.toml", "--owner=0", "--group=0", "-czf", &archive, "-C"]);
    assert!(tar.arg(dir.path()).arg(".").status().unwrap().success());
}

fn start(dir: &Path) -> Processes {
    let mut cluster = Processes::new(dir);
    cluster.add(&format!("--new --set boundaries=c,g,k,p,t,v {OPTIONS}")).start_with(release());
    for _ in 2..=3 {
        cluster.add_joining(OPTIONS).start_with(release());
    }
    cluster[1].options = format!("--join {} {OPTIONS}", cluster[2].address);
    await_settled(&cluster.client(), 3);
    cluster
}

/// Adds node 4, and gives it node 2's replicas of the two shards that are going to lose their quorum.
fn place_shards(cluster: &mut Processes, client: &Client) {
    let admin = client.admin();
    let mut policy = await_settled(client, 3).policy;
    policy.balance = Balance::Off;
    admin.set_policy(policy).wait().unwrap();
    cluster.add_joining(OPTIONS).start_with(release());
    await_settled(client, 4);
    for key in ["h", "l"] {
        admin.move_replica_blocking(client.shard_of(key), NodeId(2), NodeId(4)).unwrap();
    }
    await_settled(client, 4);
}

fn put_rows(client: &Client, rows: std::ops::Range<u32>) -> Vec<String> {
    let keys = Vec::from_iter(rows.flat_map(|row| PREFIXES.map(|prefix| format!("{prefix}/{row:04}"))));
    for key in &keys {
        eventually(|| client.put_blocking(key, value_of(key)));
    }
    keys
}

/// Runs the load, stalls the cluster and kills it. Adds to `keys`, and returns the text of `counters.txt`.
fn kill_under_load(cluster: &mut Processes, client: &Client, keys: &mut Vec<String>) -> String {
    let client = &client.with_timeout(Duration::from_secs(8));
    // If the stall fails, nothing kills the cluster, and the callers must still end.
    let deadline = Instant::now() + Duration::from_secs(30);
    // Each caller stops at its first failure, so at most one of its calls has an unknown outcome.
    let count_successes = |call: &dyn Fn(u32) -> bool| {
        (0..).take_while(|&number| Instant::now() < deadline && call(number)).count()
    };
    let late_key = |number| format!("a/late {number:06}");
    thread::scope(|scope| {
        let puts = scope.spawn(|| {
            count_successes(&|number| {
                client.put_blocking(late_key(number), value_of(&late_key(number))).is_ok()
            })
        });
        let mut counters = Vec::new();
        let add = || count_successes(&|_| client.exactly_once().add_blocking("a/count", 1).is_ok());
        counters.push(("a/count".to_owned(), scope.spawn(add)));
        for [from, to] in (0..ACCOUNTS).map(accounts) {
            // The shard of the first key decides, so the other one keeps its lock while the first has no quorum.
            let batch = WriteBatch::new().add(to.clone(), 1).add(from, -1).clone();
            let transfer = move |_| client.exactly_once().write_across_blocking(&batch).is_ok();
            counters.push((to, scope.spawn(move || count_successes(&transfer))));
        }

        thread::sleep(Duration::from_secs(1));
        stall(cluster, client);
        cluster.kill(&[1, 2, 4]);

        keys.extend((0..puts.join().unwrap() as u32).map(late_key));
        String::from_iter(counters.into_iter().map(|(key, caller)| {
            let count = caller.join().unwrap();
            assert!(count > 0, "{key}");
            format!("{key}\t{count}\t{}\n", count + 1)
        }))
    })
}

/// Freezes node 4, starts the operations that need it, and checks that each has stopped halfway.
fn stall(cluster: &Processes, client: &Client) {
    let admin = client.admin();
    let moved = client.shard_of("u");
    // The two leaders must not be on node 4.
    for shard in [client.shard_of("h"), client.shard_of("l")] {
        eventually(|| admin.transfer_leadership(shard, NodeId(1)).wait());
    }
    thread::sleep(Duration::from_millis(300));
    cluster[4].signal("STOP");
    admin.move_replica_blocking(moved, NodeId(3), NodeId(4)).unwrap();

    let impatient = client.with_timeout(Duration::from_secs(2));
    thread::scope(|scope| {
        let admin = || impatient.admin();
        scope.spawn(move || admin().split_blocking("i").unwrap_err());
        scope.spawn(move || admin().merge_blocking("p").unwrap_err());
    });
    await_cluster(client, |status| !status.moves.is_empty() && status.splits_pending > 0);
    assert!(impatient.get_blocking("q/0000").is_err(), "the shard is not frozen");
    let locked = |node: usize| Connector::default().ask_locked_keys(&cluster[node].address, GUARD).unwrap();
    // A node reports a lock only when it is overdue.
    await_that("a key is locked", || [1, 2].into_iter().any(|node| !locked(node).is_empty()));
}
