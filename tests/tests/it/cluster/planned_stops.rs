//! Tests a rolling restart of three node processes, as in an upgrade, while clients write.

use crate::fixture::{GUARD, Processes, temp_dir};
use floe::Client;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

const SHARDS: usize = 12;
const CLIENTS: u64 = 8;
/// The number of writes that each client has in flight.
const WRITES_IN_FLIGHT: usize = 64;

/// Returns the number of shards that each running node leads.
fn leader_counts(cluster: &Processes) -> Vec<usize> {
    cluster
        .running()
        .map(|node| node.status().shards.iter().filter(|shard| shard.is_leader).count())
        .collect()
}

/// The outcomes and the worst latency that the clients observed.
#[derive(Debug, Default)]
struct Observations {
    written: AtomicU64,
    rejected: AtomicU64,
    unknown: AtomicU64,
    slowest_ms: AtomicU64,
}

impl Observations {
    /// Writes keys in concurrent bursts until `done` is set. Failed writes are counted and retried.
    fn write(&self, client: &Client, number: u64, done: &AtomicBool) {
        let mut keys = (0_u64..).map(|at| at.wrapping_mul(0x9E37_79B9_7F4A_7C15) ^ number);
        while !done.load(Ordering::Relaxed) {
            let begun = Instant::now();
            // The first bytes spread the keys over the shards.
            let keys: Vec<_> = keys.by_ref().take(WRITES_IN_FLIGHT).map(u64::to_be_bytes).collect();
            let calls: Vec<_> = keys.iter().map(|key| client.put(key, b"value")).collect();
            for (key, call) in keys.iter().zip(calls) {
                let mut outcome = call.wait();
                while let Err(error) = outcome {
                    let counter = if error.is_surely_not_done() { &self.rejected } else { &self.unknown };
                    if counter.fetch_add(1, Ordering::Relaxed) < 20 {
                        println!("after {:?}: {error}", begun.elapsed());
                    }
                    assert!(begun.elapsed() < GUARD, "the write keeps failing: {error}");
                    thread::sleep(Duration::from_millis(10));
                    outcome = client.put_blocking(key, b"value");
                }
                self.written.fetch_add(1, Ordering::Relaxed);
            }
            self.slowest_ms.fetch_max(begun.elapsed().as_millis() as u64, Ordering::Relaxed);
        }
    }
}

/// Restarts the nodes in turn under load. No write may have an unknown outcome, and each node must lead its share of
/// the shards within a minute afterwards.
fn check_rolling_restarts(rounds: usize) {
    let dir = temp_dir();
    let mut cluster = Processes::start(dir.path(), 3, &format!("shards = {SHARDS}"));
    let client = Client::connect(&cluster.addresses()).unwrap();
    client.put_blocking("first", "there are leaders").unwrap();
    let observed = Observations::default();
    let done = AtomicBool::new(false);
    thread::scope(|scope| {
        for number in 0..CLIENTS {
            let client = client.clone();
            let observed = &observed;
            let done = &done;
            scope.spawn(move || observed.write(&client, number, done));
        }
        for round in 0..rounds {
            thread::sleep(Duration::from_millis(500));
            let node = &mut cluster[round % 3 + 1];
            node.stop();
            node.start();
        }
        thread::sleep(Duration::from_millis(500));
        done.store(true, Ordering::Relaxed);
    });
    println!("{rounds} planned stops: {observed:?}");
    assert_eq!(observed.unknown.load(Ordering::Relaxed), 0, "{observed:?}");
    let begun = Instant::now();
    while leader_counts(&cluster).iter().any(|led| led.abs_diff(SHARDS / 3) > 1) {
        assert!(begun.elapsed() < GUARD, "leaders don't spread: {:?}", leader_counts(&cluster));
        thread::sleep(Duration::from_millis(200));
    }
    println!("leaders are spread after {:?}: {:?}", begun.elapsed(), leader_counts(&cluster));
}

#[test]
fn planned_stops_cause_no_unknown_outcomes_and_leaders_rebalance() {
    check_rolling_restarts(4);
}

#[test]
#[ignore = "takes minutes"]
fn hundred_planned_stops_cause_no_unknown_outcomes() {
    check_rolling_restarts(100);
}
