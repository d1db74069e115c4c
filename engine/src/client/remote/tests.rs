//! Tests of remote clients against a node with a large shard map. The node has four real shards. Its routing table is
//! made to believe that the second one has split many times, so the last two are beyond the first page of the map.

use super::*;
use crate::transport::{self, Hello};
use crate::{Client, Config, Engine, ScanOptions, WriteBatch, WriteError};
use floe_core::protocol::codec::FRAME_BYTES_MAX;
use floe_core::protocol::control::listing::PAGE_BYTES;
use floe_shard::{Epoch, KEY_BYTES_MAX, NodeId, ShardId};
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

const HANG_TIMEOUT: Duration = Duration::from_secs(60);
const IN_THIRD: &[u8] = b"\x90";
const IN_FOURTH: &[u8] = b"\xD0";

struct TestNode {
    engine: Engine,
    /// The number of bytes that the node has sent to the clients from [`TestNode::client`].
    received: Arc<AtomicUsize>,
    _dir: tempfile::TempDir,
}

impl TestNode {
    /// Opens a node whose second shard appears to be split into `parts` shards, with boundary keys of `key_bytes`
    /// bytes.
    fn new(parts: u32, key_bytes: usize) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let listen = Some(TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string());
        let mut config =
            Config { listen, shards: 4, cores: 1, timeout: HANG_TIMEOUT, ..Config::embedded(dir.path()) };
        config.wal.segment_bytes_min = 256 << 10;
        config.wal.segment_bytes_max = 256 << 10;
        let engine = Engine::open(config).unwrap();
        let client = engine.client();
        let whole = client.routing_table().map().get(ShardId(2)).unwrap().clone();
        let bound = |part: u32| match part {
            0 => whole.range.start.clone(),
            _ if part == parts => whole.range.end.clone(),
            _ => [&[0x41][..], &part.to_be_bytes(), &vec![0; key_bytes - 5]].concat().into(),
        };
        let part = |part: u32| Descriptor {
            shard: if part == 0 { whole.shard } else { ShardId(1000 + u64::from(part)) },
            range: KeyRange { start: bound(part), end: bound(part + 1) },
            epoch: Epoch { range: 2, ..whole.epoch },
            ..whole.clone()
        };
        client.routing_table().learn(&Vec::from_iter((0..parts).map(part)));
        Self { engine, received: Arc::default(), _dir: dir }
    }

    fn address(&self) -> &str {
        self.engine.address().unwrap()
    }

    /// Connects a new client through a proxy that counts the bytes from the node.
    fn client(&self) -> Client {
        let relay = TcpListener::bind("127.0.0.1:0").unwrap();
        let received = Arc::clone(&self.received);
        let endpoint = relay.local_addr().unwrap().to_string();
        let address = self.address().to_owned();
        thread::spawn(move || {
            let client = relay.accept().unwrap().0;
            let node = TcpStream::connect(address).unwrap();
            thread::scope(|scope| {
                scope.spawn(|| forward(&client, &node, &AtomicUsize::new(0)));
                forward(&node, &client, &received);
            });
        });
        Client::connect(&[endpoint]).unwrap().with_timeout(HANG_TIMEOUT)
    }

    fn take_received(&self) -> usize {
        self.received.swap(0, Ordering::SeqCst)
    }
}

fn forward(mut from: &TcpStream, mut to: &TcpStream, count: &AtomicUsize) {
    let mut buffer = vec![0; 64 << 10];
    while let Ok(got @ 1..) = from.read(&mut buffer) {
        count.fetch_add(got, Ordering::SeqCst);
        if to.write_all(&buffer[..got]).is_err() {
            break;
        }
    }
    let _ = to.shutdown(Shutdown::Both);
}

#[test]
fn client_of_100k_shards_fetches_two_pages_at_first_and_no_map_after_a_split() {
    let test_node = TestNode::new(100_000, 8);
    let client = test_node.client();
    client.put_blocking(IN_FOURTH, "first").unwrap();
    let bytes = test_node.take_received();
    assert!((PAGE_BYTES..3 * PAGE_BYTES).contains(&bytes), "{bytes} bytes for the first call");

    let here = test_node.engine.client();
    here.split_blocking(IN_FOURTH).unwrap();
    let until = clock::now() + HANG_TIMEOUT.as_nanos() as Nanos;
    let mut gets = 0;
    while client.shard_of(IN_FOURTH) != here.shard_of(IN_FOURTH) {
        assert!(clock::now() < until, "the client keeps its old route");
        assert_eq!(client.get_blocking(IN_FOURTH).unwrap().unwrap(), "first");
        gets += 1;
    }
    let bytes = test_node.take_received();
    assert!(bytes < 4096 + 512 * gets, "{bytes} bytes for a split and {gets} gets");
}

#[test]
fn scattered_calls_fetch_each_range_once() {
    let test_node = TestNode::new(20_000, 8);
    let client = test_node.client();
    let here = test_node.engine.client();
    for step in 0..20_000_u32 {
        let key = [&[0x41][..], &(step * 7919 % 20_000).to_be_bytes(), b"\xFF"].concat();
        assert_eq!(client.shard_of(&key), here.shard_of(&key));
    }
    let bytes = test_node.take_received();
    let map = here.routing_table().map();
    let needed: usize = map.iter().map(|shard| shard.encode().len() + 16).sum();
    assert!(bytes < needed + needed / 10, "{bytes} bytes for a map of {needed}");
}

#[test]
fn every_kind_of_call_is_routed_when_the_map_exceeds_a_frame() {
    let test_node = TestNode::new(800, KEY_BYTES_MAX);
    let here = test_node.engine.client();
    test_node.client().exactly_once().put_blocking(IN_THIRD, "3").unwrap();
    assert_eq!(test_node.client().add_blocking(IN_FOURTH, 4), Ok(4));
    assert_eq!(test_node.client().get_blocking(IN_THIRD).unwrap().unwrap(), "3");
    let upper = || ScanOptions { start: Bytes::from_static(b"\x80\0"), ..ScanOptions::default() };
    let keys = |options| {
        Vec::from_iter(test_node.client().scan_blocking(options).unwrap().into_iter().map(|row| row.key))
    };
    assert_eq!(keys(upper()), [IN_THIRD, IN_FOURTH]);
    assert_eq!(keys(upper().reverse()), [IN_FOURTH, IN_THIRD]);
    let parted = test_node.client().write_blocking(WriteBatch::new().delete(IN_THIRD).delete(IN_FOURTH));
    assert_eq!(parted, Err(WriteError::SpansShards { boundary: Bytes::from_static(b"\xC0\0") }));
    let delete_from = |key| test_node.client().write_blocking(WriteBatch::new().delete_range(key, ""));
    assert_eq!(delete_from(IN_THIRD), parted, "an empty end is beyond the end of the shard");
    delete_from(IN_FOURTH).unwrap().written().unwrap();
    assert_eq!(keys(upper()), [IN_THIRD]);
    test_node.client().admin().transfer_leadership(ShardId(4), NodeId(1)).wait().unwrap();
    let unknown =
        |client: &Client| client.admin().transfer_leadership(ShardId(99), NodeId(1)).wait().unwrap_err();
    assert_eq!(unknown(&test_node.client()), unknown(&here));

    assert!(test_node.client().admin().shards() == here.admin().shards());
    let map = Connector::default().ask_map(test_node.address(), HANG_TIMEOUT).unwrap();
    assert!(map.shards.iter().map(Vec::len).sum::<usize>() > FRAME_BYTES_MAX);
    assert!(
        map.shards.iter().cloned().eq(here.routing_table().map().iter().map(|shard| shard.encode().to_vec()))
    );
    assert_eq!((map.leaders.len(), map.leaders[802], map.nodes), (803, 1, vec![1]));
}

#[test]
fn end_without_a_common_protocol_learns_which_to_upgrade() {
    let test_node = TestNode::new(1, 1);
    let connect = |protocol_min, protocol_max| {
        let hello = Hello { protocol_min, protocol_max, ..Hello::of_client(0) };
        transport::connect(test_node.address(), &hello, None).map(drop).map_err(|error| error.to_string())
    };
    assert_eq!(connect(1, 9), Ok(()));
    assert!(connect(1, 8).unwrap_err().ends_with("serves clients from release 0.6 on: upgrade the client"));
    assert!(connect(11, 12).unwrap_err().ends_with("which is too old: upgrade it"));
}

#[test]
fn write_whose_range_lookup_times_out_is_known_not_to_be_applied() {
    let test_node = TestNode::new(20_000, 8);
    let client = test_node.client().with_timeout(Duration::from_millis(50));
    drop(test_node);
    assert_eq!(client.put_blocking(IN_FOURTH, "late"), Err(WriteError::TimedOut));
}
