//! Tests the results that client sessions keep for exactly-once writes: when nodes are killed, when the results expire,
//! and in a cluster with two releases.

use crate::fixture::{GUARD, Processes, await_settled, await_that, eventually, small, temp_dir};
use floe::{BusyReason, Config, Engine, WriteError};
use std::collections::VecDeque;

const HANDLES: usize = 4;
const OPEN: usize = 1000;

fn leader(addresses: &[String]) -> usize {
    let leads = |address: &String| {
        let status = floe::remote::Connector::default().ask_status(address, GUARD);
        status.is_ok_and(|status| status.shards.iter().any(|replica| replica.is_leader))
    };
    1 + eventually(|| addresses.iter().position(leads).ok_or("no leader"))
}

/// Keeps each handle's additions in flight, and kills the leader twice in the meantime.
#[test]
fn exactly_once_additions_have_known_outcomes_despite_leader_kills() {
    let dir = temp_dir();
    let mut cluster = Processes::start(dir.path(), 3, "shards = 1");
    let client = cluster.client();
    await_settled(&client, 3);
    let handles = [(); HANDLES].map(|()| client.exactly_once());
    let mut open = VecDeque::new();
    let mut sums = Vec::new();
    let mut failed = Vec::new();
    let mut finish = |call: floe::Call<i64, WriteError>| match call.wait() {
        Ok(sum) => sums.push(sum),
        Err(WriteError::Busy(BusyReason::Requests | BusyReason::UncommittedBytes)) => {}
        Err(error) => failed.push(error),
    };
    for round in 0..7 {
        let victim = [2, 5].contains(&round).then(|| leader(&cluster.addresses()));
        for handle in handles.iter().cycle().take(HANDLES * OPEN) {
            if open.len() == HANDLES * OPEN {
                finish(open.pop_front().unwrap());
            }
            open.push_back(handle.add("count", 1));
        }
        if let Some(node) = victim {
            cluster[node].start();
        }
    }
    for call in open {
        finish(call);
    }
    assert_eq!((failed.len(), failed.first()), (0, None));
    sums.sort_unstable();
    assert!(sums.len() >= HANDLES * OPEN && sums.iter().copied().eq(1..=sums.len() as i64));
    assert_eq!(client.get_blocking("count").unwrap().unwrap(), sums.len().to_string());
}

#[test]
fn session_results_survive_restart_and_then_expire() {
    let dir = temp_dir();
    let config = small(Config { shards: 1, flush_log_bytes: 16 << 10, ..Config::embedded(dir.path()) });
    let engine = Engine::open(config.clone()).unwrap();
    engine.client().admin().status().wait().unwrap();
    let calls = Vec::from_iter((0..1400).map(|_| engine.client().exactly_once().add("count", 1)));
    assert!(calls.into_iter().all(|call| call.wait().is_ok()));
    let bytes = 1400 * (160 + 80 + 8);
    await_that("all results count", || engine.metrics().session_bytes == bytes);
    engine.shutdown();
    let engine = Engine::open(config).unwrap();
    await_that("all results are back", || engine.metrics().session_bytes == bytes);
    engine.tune(&[("sessions.expire_after", "1s")]).unwrap();
    await_that("all results expire", || engine.metrics().session_bytes == 0);
    assert_eq!(engine.client().exactly_once().add_blocking("count", 1), Ok(1401));
}
