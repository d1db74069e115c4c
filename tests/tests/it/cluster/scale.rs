//! Three processes with many shards, through kills, upgrades and stalled disks. These tests hold them to times, so they
//! need a release build and a quiet machine. Each prints its figures. `.ci/nightly` runs them:
//!
//! ```text
//! cargo build --release -p floe
//! FLOE_0_2=PATH cargo test --release -p floe-tests --test it scale:: -- --ignored --nocapture --test-threads 1
//! ```

mod nodes;

use self::nodes::{Nodes, under_load};
use crate::faults::loop_disk::{LoopDisk, with_mounts};
use crate::fixture::{GUARD, await_cluster, said, temp_dir};
use floe::Client;
use std::io::Write;
use std::path::Path;
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

const SECOND: Duration = Duration::from_secs(1);
const NO_FAILURE: [&str; 0] = [];

fn timed(step: impl FnOnce()) -> Duration {
    let begun = Instant::now();
    step();
    begun.elapsed()
}

/// Puts all keys at once, and again those that fail, until each is written.
fn put_all(client: &Client, mut keys: Vec<Vec<u8>>) {
    let until = Instant::now() + GUARD;
    while !keys.is_empty() {
        assert!(Instant::now() < until, "{} shards take no write", keys.len());
        let mut puts = Vec::from_iter(keys.iter().map(|key| client.put(key, "1"))).into_iter();
        keys.retain(|_| puts.next().unwrap().wait().is_err());
    }
}

/// Watches the leaders for 30 s. They must be within 10 % of even by then.
fn demand_even(nodes: &Nodes, after: &str) {
    let begun = Instant::now();
    let first = nodes.leads();
    let mut even_since = None;
    while begun.elapsed() < 30 * SECOND {
        let leads = nodes.leads();
        let all: usize = leads.iter().sum();
        let is_even = leads.iter().all(|led| 10 * (3 * led).abs_diff(all) <= all);
        even_since = even_since.or(Some(begun.elapsed())).filter(|_| is_even);
        sleep(SECOND);
    }
    println!("after {after}: leaders {first:?}, even from {even_since:.0?} on, at last {:?}", nodes.leads());
    assert!(even_since.is_some());
}

#[test]
#[ignore = "timed"]
fn a_hundred_thousand_shards_start_rest_and_restart() {
    const SHARDS: usize = 100_000;
    let small = temp_dir();
    let dir = temp_dir();
    let mut nodes = Nodes::below(small.path(), 1);
    nodes.start(1);
    let fixed_bytes = nodes.memory_bytes();
    nodes = Nodes::below(dir.path(), SHARDS);
    let were_quick = ["first start", "restart"].map(|start| {
        println!("{start}: all are led after {:.1?}", nodes.start(SHARDS));
        await_cluster(&nodes.client(), |cluster| cluster.is_settled && cluster.shards == SHARDS as u64);
        // Nodes that still hand leaderships over aren't idle.
        await_cluster(&nodes.client(), |cluster| cluster.nodes.iter().all(|node| node.leads >= 33_333));
        sleep(10 * SECOND);
        let before = nodes.cpu_times();
        let window = timed(|| sleep(10 * SECOND));
        let used = nodes.cpu_times().into_iter().zip(before).map(|(after, before)| after - before);
        let percents = Vec::from_iter(used.map(|used| 100.0 * used.div_duration_f64(window)));
        let bytes = (nodes.memory_bytes() - fixed_bytes) / (3 * SHARDS);
        println!("idle: {percents:.1?} % of a processor, {bytes} B per replica, leaders {:?}", nodes.leads());
        let status = timed(|| drop(said(&nodes.addresses[0], "status")));
        let client = timed(|| _ = nodes.client().put_blocking(start, "1").unwrap());
        println!("floe status takes {status:.2?}, a new client's first put {client:.2?}");
        assert_eq!(nodes.client().get_blocking("first start").unwrap().unwrap(), "1");
        for at in 0..3 {
            nodes.kill(at);
        }
        percents.iter().all(|percent| *percent < 5.0) && status.max(client) < 2 * SECOND
    });
    assert_eq!(were_quick, [true; 2]);
}

#[test]
#[ignore = "timed"]
fn ten_thousand_leaderships_of_a_killed_node_are_taken_over() {
    const SHARDS: usize = 30_000;
    let dir = temp_dir();
    let mut nodes = Nodes::below(dir.path(), SHARDS);
    nodes.start(SHARDS);
    let client = nodes.client();
    await_cluster(&client, |cluster| cluster.is_settled && cluster.shards == SHARDS as u64);
    await_cluster(&client, |cluster| cluster.nodes.iter().all(|node| node.leads > 9_950));
    let orphans = nodes.keys_led_by(0, &client);
    let wanted = Vec::from_iter(orphans.iter().step_by(100).cloned());
    put_all(&client, wanted.clone());
    sleep(2 * SECOND);
    let killed = Instant::now();
    nodes.kill(0);
    put_all(&client, wanted);
    let served = killed.elapsed();
    nodes.await_leaders(SHARDS);
    let led = killed.elapsed();
    println!(
        "of {} shards, those with callers serve after {served:.2?}, all are led after {led:.2?}",
        orphans.len()
    );
    assert!(orphans.len() > 9_900 && served < SECOND / 2 && led < 3 * SECOND);
}

#[test]
#[ignore = "timed, and needs the last release"]
fn ten_thousand_shards_of_the_second_release_are_taken_over_without_a_failed_request() {
    const SHARDS: usize = 10_000;
    let last =
        || Command::new(std::env::var_os("FLOE_0_2").expect("FLOE_0_2 names the `floe` of release 0.2.0"));
    let dir = temp_dir();
    let mut nodes = Nodes::below(dir.path(), SHARDS);
    nodes.start_with(last, &[0, 1, 2]);
    nodes.await_leaders(SHARDS);
    let failures = under_load(&nodes.client(), || {
        for at in 0..3 {
            sleep(10 * SECOND);
            println!("leaders {:?}; node {} stops in {:.1?}", nodes.leads(), at + 1, nodes.restart(at));
        }
        demand_even(&nodes, "the upgrade");
    });
    assert_eq!(failures, NO_FAILURE);
}

#[test]
#[ignore = "timed"]
fn leaders_spread_after_a_rolling_restart() {
    const SHARDS: usize = 10_000;
    let dir = temp_dir();
    let mut nodes = Nodes::below(dir.path(), SHARDS);
    nodes.start(SHARDS);
    let failures = under_load(&nodes.client(), || {
        for at in 0..3 {
            sleep(3 * SECOND);
            println!("leaders {:?}; node {} stops in {:.1?}", nodes.leads(), at + 1, nodes.restart(at));
        }
        demand_even(&nodes, "a rolling restart");
    });
    assert_eq!(failures, NO_FAILURE);
}

#[test]
#[ignore = "timed"]
fn leaders_spread_after_an_import_that_splits() {
    let dir = temp_dir();
    let file = dir.path().join("rows.tsv");
    let mut rows = std::io::BufWriter::new(std::fs::File::create(&file).unwrap());
    for row in 0..200_000_u64 {
        writeln!(rows, "{:06}\t{row:01000}", row * 7919 % 200_000).unwrap();
    }
    drop(rows);
    let mut nodes = Nodes::below(dir.path(), 1);
    nodes.start(1);
    let client = nodes.client();
    let mut policy = await_cluster(&client, |cluster| cluster.is_settled).policy;
    policy.split_bytes = 4 << 20;
    client.set_policy(policy).wait().unwrap();
    let failures = under_load(&client, || {
        said(&nodes.addresses[0], &format!("import --key 1 {}", file.display()));
        demand_even(&nodes, "an import");
    });
    assert!(client.shards().len() >= 48, "{} shards", client.shards().len());
    assert_eq!(failures, NO_FAILURE);
}

/// Three nodes with 1,000 shards, each on a disk of its own.
fn on_disks(dir: &Path) -> ([LoopDisk; 3], Nodes) {
    let disks = ["1", "2", "3"].map(|name| LoopDisk::create(&dir.join(name), 2048).unwrap());
    let mut nodes = Nodes::new(disks.each_ref().map(LoopDisk::path), "shards = 1000");
    nodes.start(1000);
    await_cluster(&nodes.client(), |cluster| cluster.is_settled);
    (disks, nodes)
}

#[test]
#[ignore = "timed"]
fn a_stall_of_all_disks_costs_no_election_and_no_outcome() {
    with_mounts(|dir| {
        let (disks, nodes) = on_disks(dir);
        for seconds in [1, 5] {
            let terms = nodes.terms();
            let failures = under_load(&nodes.client(), || {
                sleep(2 * SECOND);
                let stalls = std::thread::scope(|scope| {
                    disks.each_ref().map(|disk| scope.spawn(|| disk.stall())).map(|it| it.join().unwrap())
                });
                sleep(seconds * SECOND);
                std::thread::scope(|scope| stalls.into_iter().for_each(|it| _ = scope.spawn(|| drop(it))));
                sleep(2 * SECOND);
            });
            let risen = nodes.terms() - terms;
            println!("all disks stall for {seconds} s, and terms rise by {risen}");
            assert_eq!((risen, failures), (0, Vec::new()));
        }
    });
}

#[test]
#[ignore = "timed"]
fn shards_leave_a_stalled_disk_and_return_afterwards() {
    with_mounts(|dir| {
        let (disks, nodes) = on_disks(dir);
        let client = nodes.client();
        let keys = nodes.keys_led_by(0, &client);
        let failures = under_load(&client, || {
            sleep(2 * SECOND);
            let stall = disks[0].stall();
            // A write that the stalled node has taken waits for that node's disk.
            let took = timed(|| put_all(&client.with_timeout(SECOND / 4), keys));
            println!("the shards of a stalled node take writes after {took:.2?}");
            assert!(took < 2 * SECOND);
            sleep(5 * SECOND);
            let keys = Vec::from_iter((0..=255).map(|byte| vec![byte]));
            assert!(timed(|| put_all(&client, keys)) < SECOND, "they go on");
            drop(stall);
            demand_even(&nodes, "the stall");
        });
        assert_eq!(failures, NO_FAILURE);
    });
}
