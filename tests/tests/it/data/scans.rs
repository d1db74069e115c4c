//! Tests scans of the real engine that return more than one page.

use crate::fixture::{GUARD, core_requests, start_cluster, temp_dir};
use floe::testing::Cluster;
use floe::{Client, Consistency, Engine, NodeId, ReadError, ScanOptions, ShardId, WriteBatch};
use std::assert_matches;
use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::task::{Context, Poll, Wake};

/// The only shard.
const SHARD: ShardId = ShardId(1);
/// Three values of this size do not fit in one page.
const VALUE_BYTES: usize = 400 << 10;
const ROWS: u8 = 8;

/// Atomically overwrites every row with this version, and adds one new row.
fn write(client: &Client, version: u8) {
    let mut batch = WriteBatch::new();
    for row in 0..ROWS {
        batch.put(vec![row], vec![version; VALUE_BYTES]);
    }
    batch.put(vec![ROWS, version], "new");
    client.write_blocking(&batch).unwrap().written().unwrap();
}

/// Selects the `ROWS` rows that every call of `write` overwrites.
fn rows() -> ScanOptions {
    ScanOptions::range(vec![0], vec![ROWS])
}

/// Returns clients for every read path. Each node, leader or not, has an embedded client, one that reads from the local
/// replica, and a remote client.
fn clients(cluster: &Cluster) -> Vec<Client> {
    let own = cluster.engines().map(Engine::client);
    let local =
        cluster.engines().map(|engine| engine.client().with_consistency(Consistency::LinearizableLocal));
    let remote = cluster.addresses().into_iter().map(|address| Client::connect(&[address]).unwrap());
    own.chain(local).chain(remote).map(|client| client.with_timeout(GUARD)).collect()
}

/// Returns the version that `write` stored in each row of a page.
fn versions(page: Option<Result<Vec<floe::Row>, ReadError>>) -> Vec<u8> {
    page.unwrap().unwrap().iter().filter(|row| row.key.len() == 1).map(|row| row.value.value[0]).collect()
}

fn pages_are_one_snapshot(store: &str) {
    let cluster = start_cluster(3, |node| node.set("store.kind", store));
    let writer = cluster.client(1);
    write(&writer, 0);
    for (round, client) in (1..).zip(clients(&cluster)) {
        for reverse in [false, true] {
            let options = ScanOptions { reverse, ..rows() };
            let mut pages = client.pages(options);
            let first = versions(pages.next_blocking());
            assert!(!first.is_empty() && first.len() < 4, "a page is at most 1 MiB: {first:?}");
            let version = first[0];
            write(&writer, 2 * round + u8::from(reverse));
            let mut rest = Vec::new();
            while let Some(page) = pages.next_blocking() {
                rest.extend(versions(Some(page)));
            }
            assert_eq!(
                [first, rest].concat(),
                [version; ROWS as usize],
                "client {round}: all pages must be from one view"
            );
            let fresh = versions(client.pages(rows()).next_blocking());
            assert!(fresh[0] != version, "client {round}: another scan sees what was written meanwhile");
        }
    }
    let all = writer.scan_blocking(ScanOptions::default()).unwrap();
    let [.., last] = &all[..] else { panic!() };
    assert!(all.len() > usize::from(ROWS) && last.value.value == "new", "a scan has all pages");
}

#[test]
fn memory_store_pages_form_one_snapshot_on_every_read_path() {
    pages_are_one_snapshot("memory");
}

#[test]
fn lsm_store_pages_form_one_snapshot_on_every_read_path() {
    pages_are_one_snapshot("lsm");
}

#[test]
fn scan_view_survives_leader_change_but_not_stop_of_its_node() {
    let mut cluster = start_cluster(3, |node| node.set("store.kind", "memory"));
    let writer = cluster.client(1);
    write(&writer, 1);
    let NodeId(leader) = cluster.engine(1).leaders()[&SHARD].unwrap();
    let other = leader % 3 + 1;
    let client = cluster.client(other).per_shard();
    let mut pages = client.pages(rows());
    assert_eq!(versions(pages.next_blocking()), [1; 2]);
    cluster.client(leader).admin().transfer_leadership(SHARD, NodeId(other)).wait().unwrap();
    write(&client, 2);
    assert_eq!(versions(pages.next_blocking()), [1; 2], "a leader change must not affect the view");
    cluster.stop(leader);
    assert_eq!(pages.next_blocking(), Some(Err(ReadError::SnapshotGone)));
    let mut rest = Vec::new();
    while let Some(page) = pages.next_blocking() {
        rest.extend(versions(Some(page)));
    }
    assert_eq!(rest, [2; ROWS as usize - 4], "the scan must continue after the last row, in a newer view");
}

#[test]
fn scan_on_callers_thread_yields_to_executor_between_pages() {
    struct Woken(AtomicU32);
    impl Wake for Woken {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }
    let dir = temp_dir();
    let engine = Engine::builder(dir.path()).open().unwrap();
    let client = engine.client().with_timeout(GUARD);
    write(&client, 1);
    let core_request_count = || core_requests(&engine);
    // Repeat a get until it is served from a published view, without a request to the core.
    while let before = core_request_count()
        && client.get_blocking([0]).unwrap().is_some()
        && core_request_count() > before
    {}
    let woken = Arc::new(Woken(AtomicU32::new(0)));
    let before = core_request_count();
    let waker = woken.clone().into();
    let mut context = Context::from_waker(&waker);
    let mut pages = client.pages(rows());
    for page in 1..=4 {
        let mut next = pin!(pages.next());
        assert!(next.as_mut().poll(&mut context).is_pending(), "the scan must yield before each page");
        assert_eq!(woken.0.load(Ordering::Relaxed), page, "a scan that yields must wake itself");
        assert_matches!(next.poll(&mut context), Poll::Ready(Some(Ok(rows))) if rows.len() == 2);
    }
    assert_eq!(core_request_count(), before, "no request may reach a core");
}
