//! Results of exactly-once writes on real nodes: under kills, when they expire, and in a cluster of two releases.

use crate::elastic::{address, await_rest, small};
use crate::processes::{GUARD, Process, floe, temp_dir};
use floe::{BusyReason, Client, Config, Engine, WriteError};
use std::collections::VecDeque;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

const HANDLES: usize = 4;
const OPEN: usize = 1000;

fn await_true(what: &str, mut is_so: impl FnMut() -> bool) {
    let until = Instant::now() + GUARD;
    while !is_so() {
        assert!(Instant::now() < until, "{what}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Starts one of the three founders of a cluster with one shard.
fn start(mut command: Command, dir: &Path, addresses: &[String], at: usize, flags: &[&str]) -> Process {
    let member = |(node, address)| format!("[[members]]\nnode = {node}\naddress = \"{address}\"\n");
    let members: String = (1..).zip(addresses).map(member).collect();
    let (node, file, data) = (at + 1, dir.join(format!("{at}.toml")), dir.join(at.to_string()));
    std::fs::write(&file, format!("node = {node}\nshards = 1\ndir = {data:?}\n{members}")).unwrap();
    let mut process = Process::start(command.args(["node", "--config"]).arg(file).args(flags));
    process.await_line("serves on");
    process
}

fn leader(addresses: &[String]) -> usize {
    let leads = |address: &String| {
        let status = floe::remote::ask_status(address, GUARD);
        status.is_ok_and(|status| status.shards.iter().any(|replica| replica.is_leader))
    };
    let mut found = None;
    await_true("a leader", || {
        found = addresses.iter().position(leads);
        found.is_some()
    });
    found.unwrap()
}

/// Keeps all handles' additions under way, and kills the leader twice in the middle of them.
#[test]
fn four_handles_with_a_thousand_open_additions_each_know_all_outcomes_after_two_kills() {
    let (dir, addresses) = (temp_dir(), [address(), address(), address()]);
    let start = |at| Some(start(floe(), dir.path(), &addresses, at, &[]));
    let mut nodes = [0, 1, 2].map(start);
    let client = Client::connect(&addresses).unwrap().with_timeout(GUARD);
    await_rest(&client, 3);
    let handles = [(); HANDLES].map(|()| client.exactly_once());
    let (mut open, mut sums, mut failed) = (VecDeque::new(), Vec::new(), Vec::new());
    let mut finish = |call: floe::Call<i64, WriteError>| match call.wait() {
        Ok(sum) => sums.push(sum),
        Err(WriteError::Busy(BusyReason::Requests | BusyReason::UncommittedBytes)) => {}
        Err(error) => failed.push(error),
    };
    for round in 0..7 {
        let doomed = [2, 5].contains(&round).then(|| leader(&addresses));
        for handle in handles.iter().cycle().take(HANDLES * OPEN) {
            if open.len() == HANDLES * OPEN {
                finish(open.pop_front().unwrap());
            }
            open.push_back(handle.add("count", 1));
        }
        if let Some(at) = doomed {
            nodes[at] = None;
            nodes[at] = start(at);
        }
    }
    open.into_iter().for_each(finish);
    assert_eq!((failed.len(), failed.first()), (0, None));
    sums.sort_unstable();
    assert!(sums.len() >= HANDLES * OPEN && sums.iter().copied().eq(1..=sums.len() as i64));
    assert_eq!(client.get_blocking("count").unwrap().unwrap(), sums.len().to_string());
}

#[test]
fn results_of_short_lived_handles_outlast_a_restart_and_then_expire() {
    let dir = temp_dir();
    let config = small(Config { shards: 1, flush_log_bytes: 16 << 10, ..Config::embedded(dir.path()) });
    let engine = Engine::open(config.clone()).unwrap();
    engine.client().cluster().wait().unwrap();
    let calls = Vec::from_iter((0..1400).map(|_| engine.client().exactly_once().add("count", 1)));
    assert!(calls.into_iter().all(|call| call.wait().is_ok()));
    let bytes = 1400 * (160 + 80 + 8);
    await_true("all results count", || engine.metrics().session_bytes == bytes);
    engine.shutdown();
    let engine = Engine::open(config).unwrap();
    await_true("all results are back", || engine.metrics().session_bytes == bytes);
    engine.tune(&[("sessions.expire_after", "1s")]).unwrap();
    await_true("all results expire", || engine.metrics().session_bytes == 0);
    assert_eq!(engine.client().exactly_once().add_blocking("count", 1), Ok(1401));
}

#[test]
#[ignore = "needs release 0.2.0: FLOE_0_2=PATH cargo test --workspace upgrade -- --ignored"]
fn sessions_expire_only_when_the_upgrade_is_complete() {
    let last =
        || Command::new(std::env::var_os("FLOE_0_2").expect("FLOE_0_2 names the `floe` of release 0.2.0"));
    let (dir, addresses, metrics) = (temp_dir(), [address(), address(), address()], address());
    let new = |at, flags: &[&str]| {
        start(floe(), dir.path(), &addresses, at, &[flags, &["--set", "sessions.expire_after=1s"]].concat())
    };
    let old = start(last(), dir.path(), &addresses, 2, &[]);
    let _first = new(0, &["--metrics", &metrics]);
    let second = new(1, &[]);
    let client = Client::connect(&addresses).unwrap().with_timeout(GUARD);
    await_rest(&client, 3);
    let add = |sum| assert_eq!(client.exactly_once().add_blocking("count", 1), Ok(sum));
    client.transfer_leadership_blocking(floe::ShardId(1), floe::NodeId(2)).unwrap();
    (1..=20).for_each(add);
    // Nothing commits without the older node now, and that would have stopped at an expiry.
    drop(second);
    (21..=40).for_each(add);
    let _second = new(1, &[]);
    drop(old);
    let _third = new(2, &[]);
    let expired = || crate::processes::http(&metrics, "/metrics").contains("\nfloe_session_bytes 0\n");
    await_true("all results expire", expired);
    add(41);
}
