//! Checks that no request and no number of clients makes a node exceed `memory_bytes`.
//!
//! `cargo test` runs one seed of the property test, and `.ci/large` more:
//!
//! ```sh
//! MEMORY_SEEDS=0..10 cargo test --workspace --test it memory::
//! ```

mod counted;
mod requests;

use self::counted::{BATCH_WRITES_MAX, CountedCluster, MEMORY_MIB};
use self::requests::{Kind, LARGE_WRITES, READS, Requests, SMALL_WRITES};
use crate::fixture::{GUARD, address, await_that, eventually};
use floe::{BusyReason, Client, Mutation, WriteBatch, WriteError};
use floe_tests::proxy::Proxy;
use std::time::Duration;

#[test]
fn no_request_exceeds_the_memory_of_a_leader_a_follower_or_a_replay() {
    let seeds = std::env::var("MEMORY_SEEDS").unwrap_or("0..1".into());
    let (first, end) = seeds.split_once("..").unwrap();
    for seed in first.parse().unwrap()..end.parse().unwrap() {
        println!("seed {seed}");
        run(seed);
    }
}

fn run(seed: u64) {
    let mut cluster = CountedCluster::start(3, &[]);
    let mut requests = Requests::new(cluster.client(0), seed);
    cluster.await_applied(&requests.client);
    cluster.check_peaks("loading");
    send(&mut cluster, &mut requests, &READS);

    // The third node catches up on the first of these from the log, and needs a snapshot after the second.
    for (name, kinds) in [("small", &SMALL_WRITES[..]), ("large", &LARGE_WRITES[..])] {
        cluster.kill(2);
        send(&mut cluster, &mut requests, kinds);
        cluster.restart(2);
        cluster.await_applied(&requests.client);
        cluster.check_peaks(&format!("catching up on {name} writes"));
    }

    // Once the first write of a burst has its response, most of the others are in the log but not yet flushed.
    let batches = requests.mutating_batches(&["replayed"]);
    let calls = Vec::from_iter(batches.iter().map(|batch| requests.client.write(batch)));
    _ = calls.into_iter().nth(4).unwrap().wait();
    for at in 0..3 {
        cluster.kill(at);
    }
    for at in 0..3 {
        cluster.restart(at);
    }
    cluster.await_applied(&cluster.client(0));
    cluster.check_peaks("a replay");
}

/// Sends these kinds of requests in an order that the seed draws.
fn send(cluster: &mut CountedCluster, requests: &mut Requests, kinds: &[Kind]) {
    let mut kinds = kinds.to_vec();
    requests.random.shuffle(&mut kinds);
    for (name, send) in kinds {
        send(requests);
        cluster.await_applied(&requests.client);
        cluster.check_peaks(name);
    }
}

/// Starts a node with rows of 1 MiB, and connects clients to it through a proxy.
fn node_with_proxied_clients(count: usize) -> (CountedCluster, Proxy, Vec<Client>) {
    let cluster = CountedCluster::start(1, &[]);
    let writer = cluster.client(0);
    for row in 0..20 {
        eventually(|| writer.put_blocking([row], vec![row; 1 << 20]));
    }
    eventually(|| writer.put_blocking("largest", vec![0; floe::VALUE_BYTES_MAX]));
    let proxy = Proxy::start(&address(), &cluster.addresses[0]).unwrap();
    let connect = |_| eventually(|| Client::connect(&[proxy.address()])).with_timeout(GUARD);
    let clients = Vec::from_iter((0..count).map(connect));
    for client in &clients {
        assert_eq!(client.get_blocking("missing"), Ok(None));
    }
    (cluster, proxy, clients)
}

#[test]
fn clients_that_stop_reading_neither_exhaust_the_node_nor_starve_others() {
    let (mut cluster, proxy, clients) = node_with_proxied_clients(40);
    let healthy = cluster.client(0);
    proxy.cut(false, true);
    let forwarded_before = proxy.bytes_forwarded();
    let _calls = Vec::from_iter(clients.iter().flat_map(|client| (0..20).map(|row| client.get([row]))));
    await_that("the gets have reached the node", || {
        proxy.bytes_forwarded() >= forwarded_before + 40 * 20 * 20
    });

    eventually(|| healthy.put_blocking("small", "value"));
    for _ in 0..100 {
        assert_eq!(healthy.get_blocking("small").unwrap().unwrap(), "value");
    }
    for _ in 0..10 {
        assert_eq!(eventually(|| healthy.get_blocking("largest")).unwrap().len(), floe::VALUE_BYTES_MAX);
    }
    cluster.check_peaks("stalled gets");
}

#[test]
fn clients_that_stop_sending_neither_exhaust_the_node_nor_starve_others() {
    let (mut cluster, proxy, clients) = node_with_proxied_clients(40);
    let healthy = cluster.client(0);
    proxy.throttle(4 << 20);
    let forwarded_before = proxy.bytes_forwarded();
    let value = vec![0; floe::VALUE_BYTES_MAX];
    let _calls = Vec::from_iter(clients.iter().map(|client| client.put("uploaded", &value)));
    // A node that accepted all uploads at once would have half of each after this time.
    std::thread::sleep(Duration::from_secs(1));
    await_that("an upload has begun", || proxy.bytes_forwarded() >= forwarded_before + (1 << 20));
    proxy.cut(true, false);

    assert_eq!(healthy.get_blocking("missing"), Ok(None));
    eventually(|| healthy.put_blocking("largest", &value));
    cluster.check_peaks("stalled puts");
}

#[test]
fn memory_store_rejects_writes_at_its_bound_and_accepts_them_again_after_deletes() {
    let mut cluster = CountedCluster::start(1, &["store.kind=memory"]);
    let client = cluster.client(0);
    let value = vec![1; 1 << 20];
    let is_full = |error: &WriteError| *error == WriteError::Busy(BusyReason::WriteBuffer);
    let put = |row: usize| {
        eventually(|| match client.put_blocking(format!("row/{row}"), &value) {
            Err(error) if !is_full(&error) => Err(error),
            outcome => Ok(outcome.is_ok()),
        })
    };
    let stored = (0..2 * MEMORY_MIB).take_while(|&row| put(row)).count();
    assert!((MEMORY_MIB / 8..MEMORY_MIB).contains(&stored), "{stored} rows of 1 MiB were accepted");
    assert_eq!(client.get_blocking("row/0").unwrap().unwrap(), value);
    eventually(|| client.delete_prefix_blocking("row/"));
    assert!(put(0));
    cluster.check_peaks("puts");

    // All of these are in flight before the first has added its row.
    let mutate = |row| {
        let mutation = Mutation::AddI64 { offset: 900_000, amount: 1 };
        client.write(WriteBatch::new().mutate(format!("counter/{row}"), mutation))
    };
    // The puts may still fill the memory for logs, in which case a whole burst is rejected for that reason.
    let mut accepted = 0;
    eventually(|| {
        let calls = Vec::from_iter((0..2 * MEMORY_MIB).map(mutate));
        let errors = Vec::from_iter(calls.into_iter().filter_map(|call| call.wait().err()));
        accepted += 2 * MEMORY_MIB - errors.len();
        errors.iter().any(is_full).ok_or(errors)
    });
    assert!(accepted > 0);
    cluster.check_peaks("mutations");
}

#[test]
fn batch_with_more_writes_than_the_memory_allows_is_refused() {
    let mut cluster = CountedCluster::start(1, &[]);
    let client = cluster.client(0);
    let mut batch = WriteBatch::new();
    for row in 0..BATCH_WRITES_MAX as u32 {
        batch.put(row.to_be_bytes().to_vec(), "");
    }
    eventually(|| client.write_blocking(&batch)).written().unwrap();
    cluster.check_peaks("the largest batch");

    batch.put("another", "");
    let refusal = eventually(|| match client.write_blocking(&batch) {
        Err(WriteError::Refused(why)) => Ok(why),
        Err(error) => Err(error),
        Ok(_) => panic!("the batch was accepted"),
    });
    assert!(refusal.contains("raise memory_bytes"), "{refusal}");
}
