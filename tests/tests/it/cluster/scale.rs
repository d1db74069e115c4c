//! Tests three processes with many shards through kills, upgrades and stalled disks. The tests have time limits, so
//! they need a release build and an idle machine. Each prints its measurements. `.ci/large` runs them:
//!
//! ```text
//! cargo build --release -p floe
//! FLOE_0_6=PATH cargo test --release -p floe-tests --test it scale:: -- --ignored --nocapture --test-threads 1
//! ```

mod load;
mod nodes;

use self::load::under_load;
use self::nodes::{
    NODES, await_leaders, connect, cpu_times, keys_led_by, leader_counts, memory_bytes, prepare, restart,
    start, term_sum,
};
use crate::faults::loop_disk::{LoopDisk, with_mounts};
use crate::fixture::{GUARD, Processes, await_cluster, released_floe, stdout_of_line, temp_dir};
use floe::Client;
use std::io::Write;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

const SECOND: Duration = Duration::from_secs(1);
const NO_FAILURE: [&str; 0] = [];

fn timed(step: impl FnOnce()) -> Duration {
    let begun = Instant::now();
    step();
    begun.elapsed()
}

/// Puts all keys concurrently, and retries the puts that fail until all have succeeded.
fn put_all(client: &Client, mut keys: Vec<Vec<u8>>) {
    let until = Instant::now() + GUARD;
    while !keys.is_empty() {
        assert!(Instant::now() < until, "{} shards accept no writes", keys.len());
        let puts = Vec::from_iter(keys.iter().map(|key| client.put(key, "1")));
        let mut failed = Vec::new();
        for (key, put) in keys.into_iter().zip(puts) {
            if put.wait().is_err() {
                failed.push(key);
            }
        }
        keys = failed;
    }
}

/// Samples the leaders for 30 s. By then, each node's share must be within 10 % of an even one.
fn assert_leaders_even_out(nodes: &Processes, after: &str) {
    let begun = Instant::now();
    let first = leader_counts(nodes);
    let mut even_since = None;
    while begun.elapsed() < 30 * SECOND {
        let leads = leader_counts(nodes);
        let all: usize = leads.iter().sum();
        let is_even = leads.iter().all(|led| 10 * (3 * led).abs_diff(all) <= all);
        if !is_even {
            even_since = None;
        } else if even_since.is_none() {
            even_since = Some(begun.elapsed());
        }
        sleep(SECOND);
    }
    let last = leader_counts(nodes);
    println!("after {after}: leaders {first:?} at first, even after {even_since:.0?}, finally {last:?}");
    assert!(even_since.is_some());
}

#[test]
#[ignore = "timed"]
fn hundred_thousand_shards_idle_cheaply_after_start_and_restart() {
    const SHARDS: usize = 100_000;
    let small = temp_dir();
    let dir = temp_dir();
    let mut nodes = prepare(small.path(), 1);
    start(&mut nodes, 1);
    let fixed_bytes = memory_bytes(&nodes);
    nodes = prepare(dir.path(), SHARDS);
    let were_quick = ["first start", "restart"].map(|phase| {
        println!("{phase}: all shards have a leader after {:.1?}", start(&mut nodes, SHARDS));
        await_cluster(&connect(&nodes), |cluster| cluster.is_settled && cluster.shards == SHARDS as u64);
        // The nodes are not idle until they have finished transferring leaderships.
        await_cluster(&connect(&nodes), |cluster| cluster.nodes.iter().all(|node| node.leads >= 33_333));
        sleep(10 * SECOND);
        let before = cpu_times(&nodes);
        let window = timed(|| sleep(10 * SECOND));
        let used = cpu_times(&nodes).into_iter().zip(before).map(|(after, before)| after - before);
        let percents = Vec::from_iter(used.map(|used| 100.0 * used.div_duration_f64(window)));
        let bytes = (memory_bytes(&nodes) - fixed_bytes) / (3 * SHARDS);
        let leaders = leader_counts(&nodes);
        println!("idle: {percents:.1?} % of a CPU, {bytes} B per replica, leaders {leaders:?}");
        let status = timed(|| drop(stdout_of_line(&nodes[1].address, "status")));
        let client = timed(|| _ = connect(&nodes).put_blocking(phase, "1").unwrap());
        println!("floe status takes {status:.2?}, a new client's first put {client:.2?}");
        assert_eq!(connect(&nodes).get_blocking("first start").unwrap().unwrap(), "1");
        nodes.kill(&NODES);
        percents.iter().all(|percent| *percent < 5.0) && status.max(client) < 2 * SECOND
    });
    assert_eq!(were_quick, [true; 2]);
}

#[test]
#[ignore = "timed"]
fn ten_thousand_leaderships_fail_over_within_three_seconds() {
    const SHARDS: usize = 30_000;
    let dir = temp_dir();
    let mut nodes = prepare(dir.path(), SHARDS);
    start(&mut nodes, SHARDS);
    let client = connect(&nodes);
    await_cluster(&client, |cluster| cluster.is_settled && cluster.shards == SHARDS as u64);
    await_cluster(&client, |cluster| cluster.nodes.iter().all(|node| node.leads > 9_950));
    let orphans = keys_led_by(&nodes[1], &client);
    let wanted = Vec::from_iter(orphans.iter().step_by(100).cloned());
    put_all(&client, wanted.clone());
    sleep(2 * SECOND);
    let killed = Instant::now();
    nodes[1].kill();
    put_all(&client, wanted);
    let served = killed.elapsed();
    await_leaders(&nodes, SHARDS);
    let led = killed.elapsed();
    println!(
        "of {} shards, those with callers serve after {served:.2?}, all have a leader after {led:.2?}",
        orphans.len()
    );
    assert!(orphans.len() > 9_900 && served < SECOND / 2 && led < 3 * SECOND);
}

#[test]
#[ignore = "timed, and needs release 0.6.0"]
fn upgrade_of_ten_thousand_shards_from_0_6_fails_no_request() {
    const SHARDS: usize = 10_000;
    let dir = temp_dir();
    let mut nodes = prepare(dir.path(), SHARDS);
    nodes.start_together(|| released_floe("FLOE_0_6"));
    await_leaders(&nodes, SHARDS);
    let failures = under_load(&connect(&nodes), || {
        for node in NODES {
            sleep(10 * SECOND);
            restart(&mut nodes, node);
        }
        assert_leaders_even_out(&nodes, "the upgrade");
    });
    assert_eq!(failures, NO_FAILURE);
}

#[test]
#[ignore = "timed"]
fn leaders_rebalance_after_rolling_restart() {
    const SHARDS: usize = 10_000;
    let dir = temp_dir();
    let mut nodes = prepare(dir.path(), SHARDS);
    start(&mut nodes, SHARDS);
    let failures = under_load(&connect(&nodes), || {
        for node in NODES {
            sleep(3 * SECOND);
            restart(&mut nodes, node);
        }
        assert_leaders_even_out(&nodes, "a rolling restart");
    });
    assert_eq!(failures, NO_FAILURE);
}

#[test]
#[ignore = "timed"]
fn leaders_rebalance_after_import_splits_shards() {
    let dir = temp_dir();
    let file = dir.path().join("rows.tsv");
    let mut rows = std::io::BufWriter::new(std::fs::File::create(&file).unwrap());
    for row in 0..200_000_u64 {
        writeln!(rows, "{:06}\t{row:01000}", row * 7919 % 200_000).unwrap();
    }
    drop(rows);
    let mut nodes = prepare(dir.path(), 1);
    start(&mut nodes, 1);
    let client = connect(&nodes);
    let mut policy = await_cluster(&client, |cluster| cluster.is_settled).policy;
    policy.split_bytes = 4 << 20;
    client.admin().set_policy(policy).wait().unwrap();
    let failures = under_load(&client, || {
        stdout_of_line(&nodes[1].address, &format!("import --key 1 {}", file.display()));
        assert_leaders_even_out(&nodes, "an import");
    });
    assert!(client.admin().shards().len() >= 48, "{} shards", client.admin().shards().len());
    assert_eq!(failures, NO_FAILURE);
}

/// Starts three nodes with 1,000 shards, each on its own disk.
fn on_disks(dir: &Path) -> ([LoopDisk; 3], Processes) {
    const SHARDS: usize = 1000;
    let disks = NODES.map(|node| LoopDisk::create(&dir.join(format!("disk-{node}")), 2048).unwrap());
    let mut nodes = prepare(dir, SHARDS);
    for (node, disk) in NODES.into_iter().zip(&disks) {
        nodes[node].data = disk.path().join("data");
        nodes.configure(node, &format!("shards = {SHARDS}"));
    }
    start(&mut nodes, SHARDS);
    await_cluster(&connect(&nodes), |cluster| cluster.is_settled);
    (disks, nodes)
}

#[test]
#[ignore = "timed"]
fn stall_of_all_disks_causes_no_election_or_failed_call() {
    with_mounts(|dir| {
        let (disks, nodes) = on_disks(dir);
        for seconds in [1, 5] {
            let terms = term_sum(&nodes);
            let failures = under_load(&connect(&nodes), || {
                sleep(2 * SECOND);
                let stalls = std::thread::scope(|scope| {
                    disks
                        .each_ref()
                        .map(|disk| scope.spawn(|| disk.stall()))
                        .map(|thread| thread.join().unwrap())
                });
                sleep(seconds * SECOND);
                std::thread::scope(|scope| {
                    for stall in stalls {
                        scope.spawn(|| drop(stall));
                    }
                });
                sleep(2 * SECOND);
            });
            let risen = term_sum(&nodes) - terms;
            println!("all disks stall for {seconds} s, and terms rise by {risen}");
            assert_eq!((risen, failures), (0, Vec::new()));
        }
    });
}

#[test]
#[ignore = "timed"]
fn leaderships_leave_stalled_disk_and_return_afterwards() {
    with_mounts(|dir| {
        let (disks, nodes) = on_disks(dir);
        let client = connect(&nodes);
        let keys = keys_led_by(&nodes[1], &client);
        let failures = under_load(&client, || {
            sleep(2 * SECOND);
            let stall = disks[0].stall();
            // A write that the stalled node has already accepted waits for that node's disk.
            let took = timed(|| put_all(&client.with_timeout(SECOND / 4), keys));
            println!("the shards of a stalled node accept writes after {took:.2?}");
            assert!(took < 2 * SECOND);
            sleep(5 * SECOND);
            let keys = Vec::from_iter((0..=255).map(|byte| vec![byte]));
            assert!(timed(|| put_all(&client, keys)) < SECOND, "writes must continue during the stall");
            drop(stall);
            assert_leaders_even_out(&nodes, "the stall");
        });
        assert_eq!(failures, NO_FAILURE);
    });
}
