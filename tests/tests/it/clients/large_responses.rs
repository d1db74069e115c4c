//! Checks that many concurrent large responses use bounded memory, and that none is dropped in transit.

use crate::cli::cluster_commands::node;
use crate::clients::many_clients::next_responses;
use crate::fixture::{GUARD, client_at, start_cluster, temp_dir};
use floe::machine::{Files, Machine, Machines, Result, Snapshot, Task};
use floe::testing::Cluster;
use floe::{BusyReason, Bytes, Client, ReadError, ScanOptions, TransactError};
use floe_core::op::{Envelope, Op, Response};
use floe_core::views::held_views::VIEWS_MAX;
use std::assert_matches;
use std::io::Write;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

const TRANSPORT_BUSY: ReadError = ReadError::Busy(BusyReason::Transport);

/// Polls all calls concurrently until each has completed, which is at its deadline at the latest.
fn all_at_once<F: Future>(calls: impl Iterator<Item = F>) -> Vec<F::Output> {
    let mut calls = Vec::from_iter(calls.map(Box::pin));
    let mut outcomes = Vec::new();
    while !calls.is_empty() {
        calls.retain_mut(|call| {
            let polled = call.as_mut().poll(&mut Context::from_waker(Waker::noop()));
            polled.map(|outcome| outcomes.push(outcome)) == Poll::Pending
        });
        std::thread::sleep(Duration::from_millis(1));
    }
    outcomes
}

/// Asserts that at least one read succeeded, and that all failures are the error `busy`.
#[track_caller]
fn assert_served_or_busy<E: PartialEq + std::fmt::Debug>(outcomes: &[std::result::Result<(), E>], busy: &E) {
    assert_eq!(
        outcomes.iter().find_map(|outcome| outcome.as_ref().err().filter(|error| *error != busy)),
        None
    );
    assert!(outcomes.contains(&Ok(())));
}

fn scan_in_transactions(client: &Client, count: usize) {
    let scan = |_| async { client.begin().scan(ScanOptions::prefix("row/").limit(60)).await.map(drop) };
    assert_served_or_busy(&all_at_once((0..count).map(scan)), &TransactError::from(TRANSPORT_BUSY));
}

fn put_rows(client: &Client) {
    let puts = Vec::from_iter((0..100).map(|at| client.put(format!("row/{at:02}"), [7; 16_000])));
    for put in puts {
        put.wait().unwrap();
    }
}

#[test]
fn concurrent_transaction_scans_use_bounded_memory() {
    let dir = temp_dir();
    let (node, address) = node(dir.path());
    let client = client_at(&address);
    put_rows(&client);
    // The split flushes the rows to an SSTable, so that each page needs its own copy of them.
    client.split_blocking("m").unwrap();
    scan_in_transactions(&client, 1);
    scan_in_transactions(&client, 1500);
    let status = std::fs::read_to_string(format!("/proc/{}/status", node.id())).unwrap();
    let peak = status.split("VmHWM:").nth(1).unwrap().split_whitespace().next().unwrap();
    assert!(peak.parse::<u64>().unwrap() < 400 << 10, "the node took {peak} KiB");
}

/// A state machine that responds to each query with 1 MiB, and records the peak number of responses in memory. Applying
/// a command stalls its core.
#[derive(Clone, Default)]
struct LargeResponder {
    alive: Arc<AtomicUsize>,
    peak: Arc<AtomicUsize>,
}

struct CountedResponse(Arc<AtomicUsize>);

impl AsRef<[u8]> for CountedResponse {
    fn as_ref(&self) -> &[u8] {
        static ZEROS: [u8; 1 << 20] = [0; _];
        &ZEROS
    }
}

impl Drop for CountedResponse {
    fn drop(&mut self) {
        self.0.fetch_sub(1, SeqCst);
    }
}

impl Machine for LargeResponder {
    const NAME: &'static str = "wordy";

    fn apply(&mut self, _: u64, _: &[u8]) -> Result<Bytes> {
        std::thread::sleep(Duration::from_millis(300));
        Ok(Bytes::new())
    }

    fn read(&self, _: &[u8], _: &[u8]) -> Result<Bytes> {
        self.peak.fetch_max(self.alive.fetch_add(1, SeqCst) + 1, SeqCst);
        Ok(Bytes::from_owner(CountedResponse(self.alive.clone())))
    }

    fn snapshot(&self) -> Box<dyn Snapshot> {
        Box::new(Bytes::new())
    }

    fn restore(&mut self, _: &[u8]) -> Result<()> {
        Ok(())
    }
}

impl Files for LargeResponder {
    fn flush(&mut self, _: &Path) -> Task<()> {
        Box::new(|| Ok(()))
    }

    fn open(&mut self, _: &Path) -> Result<()> {
        Ok(())
    }

    fn read_from_disk(&self, _: &[u8], query: &[u8]) -> Option<Task<Bytes>> {
        let machine = self.clone();
        let task = move || {
            std::thread::sleep(Duration::from_millis(5));
            machine.read(b"", b"")
        };
        (query == b"disk").then(|| Box::new(task) as Task<Bytes>)
    }
}

#[test]
fn concurrent_custom_queries_use_bounded_memory() {
    let peaks = [("memory", true), ("memory", false), ("disk", true)].map(|(query, has_leases)| {
        let machine = LargeResponder::default();
        let dir = temp_dir();
        let peak = machine.peak.clone();
        let machines = Machines::new(move |_| machine.clone()).with_files(dir.path()).build();
        let cluster = start_cluster(1, |node| node.set("leases", has_leases).state_machine(machines.clone()));
        let client = &cluster.connect().unwrap().with_timeout(GUARD);
        client.query_blocking("key", query).unwrap();
        let stall = client.execute("key", "stall");
        let queries = (0..1000).map(|_| async move { client.query("key", query).await.map(drop) });
        assert_served_or_busy(&all_at_once(queries), &TRANSPORT_BUSY);
        stall.wait().unwrap();
        peak.load(SeqCst)
    });
    assert!(peaks.iter().all(|peak| *peak < 128), "{peaks:?} MiB of responses at once");
}

/// Starts two nodes with one shard, so that one of them has to forward its requests.
fn pair() -> Cluster {
    start_cluster(2, |node| {
        let node = node.set("election_timeout_min", "2s").set("election_timeout_max", "3s");
        node.set("shards", 1).set("send_queue_bytes_max", "32 MiB")
    })
}

fn frames_dropped(cluster: &Cluster) -> u64 {
    cluster.engines().map(|engine| engine.metrics().frames_dropped).sum()
}

#[test]
fn large_responses_to_forwarding_node_are_not_dropped() {
    let cluster = pair();
    cluster.client(1).put_blocking("large", vec![7; 500_000]).unwrap();
    put_rows(&cluster.client(1));
    for client in [1, 2].map(|node| cluster.client(node)) {
        let values = client.get_many_blocking(["large"; 600]).unwrap();
        assert_eq!(values.into_iter().flatten().filter(|value| value.len() == 500_000).count(), 600);
        scan_in_transactions(&client, 300);
    }
    assert_eq!(frames_dropped(&cluster), 0);
}

#[test]
fn large_requests_forwarded_to_leader_are_not_dropped() {
    let cluster = pair();
    cluster.client(1).put_blocking("key", "").unwrap();
    // The built-in store rejects these queries, but only on the leader, so the follower has to forward them.
    let query = vec![7; 4 << 20];
    for client in [1, 2].map(|node| cluster.client(node)) {
        for outcome in all_at_once((0..100).map(|_| client.query("key", &query))) {
            assert_matches!(outcome, Err(ReadError::Refused(_) | ReadError::Busy(_)));
        }
    }
    assert_eq!(frames_dropped(&cluster), 0);
}

#[test]
fn scan_rejected_as_busy_holds_no_view() {
    let cluster = start_cluster(1, |node| node.set("shards", 1));
    let client = cluster.client(1);
    put_rows(&client);
    let mut slow_reader = crate::clients::remote::connect_raw(cluster.address(1));
    let start = Bytes::new();
    let end = Bytes::new();
    let query = floe::Query::Scan { start, end, limit: 0, bytes_max: 1 << 20, reverse: false, view: None };
    let consistency = floe::Consistency::Linearizable;
    let request = Op::Read { shard: floe::ShardId(1), range_epoch: 1, query, consistency };
    let remaining_ns = GUARD.as_nanos() as u64;
    let scan = |id| Envelope::Request { id, remaining_ns, op: request.clone() };
    slow_reader.write_all(&Envelope::encode((1..=400).map(scan).collect()).concat()).unwrap();
    // The client reads no responses for a while, so most of the scans are rejected.
    std::thread::sleep(Duration::from_secs(1));
    let mut responses = 0;
    let mut pages = 0;
    while responses < 400 {
        for message in next_responses(&mut slow_reader) {
            responses += 1;
            pages +=
                usize::from(matches!(message, Envelope::Response { response: Response::Rows { .. }, .. }));
        }
    }
    // Only the scans that got their page hold a view.
    let others = Vec::from_iter((pages..VIEWS_MAX).map(|_| client.pages(ScanOptions::default())));
    let first_page = |mut scan: floe::Pages| scan.next_blocking().unwrap().map(|_| scan);
    others.into_iter().map(first_page).collect::<std::result::Result<Vec<_>, _>>().unwrap();
}
