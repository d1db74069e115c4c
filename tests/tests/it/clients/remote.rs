//! Tests remote clients over real sockets, including connection failures. The clients run in the test's process, but to
//! the nodes they look like any other.

use crate::fixture::{GUARD, floe, start_cluster};
use floe::remote::Connector;
use floe::testing::Cluster;
use floe::transport::Hello;
use floe::{
    Client, EngineBuilder, NodeId, ScanOptions, ShardId, UnknownReason, WriteBatch, WriteError, WriteOutcome,
};
use floe_core::op::{Envelope, OpClass, Response};
use floe_core::protocol::codec::{Info, encode_info};
use floe_core::protocol::control::listing::Lookup;
use std::assert_matches;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::thread;
use std::time::{Duration, Instant};

/// Starts a cluster with eight shards, two cores per node, and the default timeout.
pub(crate) fn cluster(nodes: u64) -> Cluster {
    cluster_with(nodes, |node| node)
}

pub(crate) fn cluster_with(nodes: u64, configure: impl Fn(EngineBuilder) -> EngineBuilder) -> Cluster {
    start_cluster(nodes, |node| configure(node.set("shards", 8).set("cores", 2).set("timeout", "10s")))
}

fn keys(count: u8) -> impl Iterator<Item = Vec<u8>> {
    // The first byte spreads the keys over the shards.
    (0..count).map(|at| vec![at.wrapping_mul(37), b'k', at])
}

/// Opens a raw connection, sends a client's hello, and checks that the node accepts it.
pub(crate) fn connect_raw(address: &str) -> TcpStream {
    let mut socket = TcpStream::connect(address).unwrap();
    socket.set_read_timeout(Some(GUARD)).unwrap();
    socket.write_all(&Hello::of_client(0).encode()).unwrap();
    let mut reply = [0; floe::transport::RESPONSE_LEN];
    socket.read_exact(&mut reply).unwrap();
    assert_eq!(reply[8..10], [0, 0], "the hello must be accepted");
    socket
}

/// Discards all remaining input, and returns whether the other end closed the connection before the read timeout.
fn is_closed(mut socket: TcpStream) -> bool {
    let mut rest = Vec::new();
    !matches!(socket.read_to_end(&mut rest), Err(error) if error.kind() == std::io::ErrorKind::WouldBlock)
}

#[test]
fn remote_client_behaves_like_embedded_client() {
    let cluster = cluster(3);
    // The client is given one endpoint, and discovers the others.
    let client = Client::connect(&cluster.addresses()[..1]).unwrap();
    let calls: Vec<_> = keys(64).map(|key| client.put(key, b"one")).collect();
    assert!(calls.into_iter().all(|call| call.wait().unwrap() > 0), "versions begin above 0");
    for key in keys(64) {
        assert_eq!(client.get_blocking(&key).unwrap().as_deref(), Some(&b"one"[..]));
        assert_eq!(client.shard_of(&key), cluster.client(1).shard_of(&key));
    }
    let rows = client.scan_blocking(ScanOptions::default()).unwrap();
    assert_eq!(rows, cluster.client(2).scan_blocking(ScanOptions::default()).unwrap());
    assert!(rows.len() == 64 && rows.is_sorted_by_key(|row| row.key.clone()));
    let key = keys(1).next().unwrap();
    let mut batch = WriteBatch::new();
    batch.if_equals(key.clone(), "other").put(key.clone(), "two");
    assert_eq!(client.write_blocking(&batch), Ok(WriteOutcome::ConditionFailed { condition: 0 }));
    client.delete_blocking(&key).unwrap();
    assert_eq!(client.get_blocking(&key).unwrap(), None);
    let big = vec![7; 3 << 20];
    client.put_blocking("big", &big).unwrap();
    assert_eq!(client.get_blocking("big").unwrap().as_deref(), Some(&big[..]));
    assert_matches!(client.put_blocking("", "no key"), Err(WriteError::Invalid(_)));
}

#[test]
fn pipelined_writes_stay_ordered_and_each_get_returns_its_own_row() {
    let cluster = cluster(1);
    let client = cluster.connect().unwrap().with_timeout(GUARD);
    let keys = Vec::from_iter(keys(200));
    let mut writes = Vec::new();
    for round in 0..6 {
        for (at, key) in keys.iter().enumerate() {
            // Short puts, long puts and deletes take different code paths in the client and the node.
            writes.push(match (round, (at + round) % 3) {
                (5, _) => client.put(key, key.repeat(if at % 50 == 0 { 2_000 } else { 1 })),
                (_, 0) => client.put(key, [0; 4096]),
                (_, 1) => client.delete(key),
                _ => client.put(key, "short"),
            });
        }
    }
    let versions = Vec::from_iter(writes.into_iter().map(|call| call.wait().unwrap()));
    assert!((keys.len()..versions.len()).all(|at| versions[at - keys.len()] < versions[at]));
    // These are more gets than a core reads in one turn.
    let gets = Vec::from_iter(keys.iter().cycle().take(10_000).map(|key| client.get_versioned(key)));
    for (get, at) in gets.into_iter().zip((0..keys.len()).cycle()) {
        let found = get.wait().unwrap().unwrap();
        assert_eq!((found.version, &found.value[..3]), (versions[5 * keys.len() + at], &keys[at][..]));
    }
}

#[test]
fn remote_client_survives_rolling_restarts() {
    let mut cluster = cluster(3);
    let client = cluster.connect().unwrap();
    for round in 0..6_u8 {
        let node = u64::from(round) % 3 + 1;
        cluster.stop(node);
        for key in keys(16) {
            // A write that was in flight to a stopped node has an unknown outcome. These writes are safe to repeat.
            while let Err(error) = client.put_blocking(&key, [round]) {
                assert_matches!(error, WriteError::OutcomeUnknown(_), "{error}");
            }
            assert_eq!(client.get_blocking(&key).unwrap().as_deref(), Some(&[round][..]));
        }
        cluster.restart(node).unwrap();
    }
}

#[test]
fn write_on_broken_connection_is_unknown_but_unsent_write_times_out() {
    let cluster = cluster(1);
    let proxy = floe_tests::proxy::Proxy::start(&crate::fixture::address(), cluster.address(1)).unwrap();
    let client = Client::connect(&[proxy.address()]).unwrap().with_timeout(GUARD);
    client.put_blocking("key", "first").unwrap();
    proxy.cut(false, true);
    let lost = client.put("key", "value");
    crate::fixture::await_that("the write arrives", || {
        cluster.client(1).get_blocking("key").unwrap().unwrap() == "value"
    });
    drop(proxy);
    assert_eq!(lost.wait(), Err(WriteError::OutcomeUnknown(UnknownReason::Disconnected)));
    drop(cluster);
    let client = client.with_timeout(Duration::from_secs(2));
    let begun = Instant::now();
    let unsent = client.put_blocking("key", "value");
    assert_eq!(unsent, Err(WriteError::TimedOut));
    assert!(begun.elapsed() < GUARD / 4, "a deadline of 2 s took {:?}", begun.elapsed());
}

/// `floe admit` sends this request, and only warns if it fails.
#[test]
fn node_confirms_that_it_has_recorded_a_directory() {
    let cluster = cluster(3);
    Connector::default().ask_to_record_store(cluster.address(1), cluster.address(2), GUARD).unwrap();
}

#[test]
fn forbidden_or_corrupt_client_frame_closes_only_that_connection() {
    let cluster = cluster(3);
    let address = cluster.address(1);
    let client = Client::connect(&[address]).unwrap();
    client.put_blocking("key", "value").unwrap();
    let frame = |messages| {
        let batch = floe_shard::peer::PeerBatch { messages, ..Default::default() };
        floe_core::protocol::codec::encode(&batch).parts.concat()
    };
    let beat =
        floe_shard::peer::PeerBatch { beat: Some(floe_shard::peer::Beat::of(1)), ..Default::default() };
    let replica = floe_raft::ReplicaId::new(1).unwrap();
    let vote = floe_raft::Message {
        from: replica,
        to: replica,
        term: 1000,
        body: floe_raft::Body::Vote { last: floe_raft::Mark { term: 999, index: 999 }, transfer: true },
    };
    let shard = floe::ShardId(1);
    let epoch = floe_shard::Epoch { range: 1, membership: 1 };
    let good = Lookup::Members.encode().unwrap();
    let mut corrupted = good.clone();
    *corrupted.last_mut().unwrap() ^= 1;
    let bad = [
        floe_core::protocol::codec::encode(&beat).parts.concat(),
        frame(vec![floe_shard::peer::PeerMessage::Raft { shard, epoch, message: vote }]),
        Envelope::encode(vec![Envelope::Response { id: 1, class: OpClass::Shard, response: Response::Done }])
            .concat(),
        encode_info(&Info::RetiredAskMap).unwrap(),
        vec![0xFF; 4096],
        corrupted,
    ];
    for (at, bytes) in bad.iter().enumerate() {
        let mut socket = connect_raw(address);
        socket.write_all(bytes).unwrap();
        assert!(is_closed(socket), "kind {at} of bad bytes ends the connection");
        assert_eq!(client.get_blocking("key").unwrap().as_deref(), Some(&b"value"[..]));
    }
    let refused: u64 = cluster.engines().map(|engine| engine.metrics().messages_refused).sum();
    assert_eq!(refused, 0, "no bad frame may reach a replica");
    let mut socket = connect_raw(address);
    socket.write_all(&good).unwrap();
    socket.read_exact(&mut [0; 32]).unwrap();
}

#[test]
fn client_beyond_clients_max_is_rejected_until_a_slot_frees() {
    let cluster = cluster_with(1, |node| node.set("clients_max", 2));
    let address = cluster.address(1);
    let held = [connect_raw(address), connect_raw(address)];
    // The node counts a client shortly after it accepts the hello, and before it responds to any request. So wait for a
    // response on each connection.
    for mut socket in &held {
        socket.write_all(&Lookup::Members.encode().unwrap()).unwrap();
        socket.read_exact(&mut [0]).unwrap();
    }
    let error = Client::connect(&[address]).err().unwrap().to_string();
    assert!(
        error.contains("too many clients: node 1 serves 2") && error.contains("`clients_max`"),
        "{error}"
    );
    assert!(
        !error.contains("check that `floe node` runs"),
        "the node is running, so this advice is wrong: {error}"
    );
    drop(held);
    let until = Instant::now() + GUARD;
    while let Err(error) = Client::connect(&[address]) {
        assert!(Instant::now() < until, "{error}");
    }
}

#[test]
fn idle_clients_do_not_lock_out_administrators() {
    let cluster = cluster_with(1, |node| node.set("clients_max", 2));
    let address = cluster.address(1);
    // These send the same hello as the commands do, which the node accepts beyond its limit.
    let held: Vec<_> = (0..50).map(|_| connect_raw(address)).collect();
    for socket in &held {
        socket.set_nonblocking(true).unwrap();
    }
    let is_closed = |mut socket: &TcpStream| matches!(socket.read(&mut [0]), Ok(0));
    let until = Instant::now() + GUARD;
    // Two connections may read and write rows, and eight spare ones are kept for administration.
    while held.iter().filter(|socket| is_closed(socket)).count() < 40 {
        assert!(Instant::now() < until, "each new connection must evict an idle one");
    }
    let admitted = floe().args(["admit", "1", "--endpoints", address]).output().unwrap();
    assert!(admitted.status.success(), "{admitted:?}");
    assert_eq!(Connector::default().ask_status(address, GUARD).unwrap().shards.len(), 8);
    let administrator = Connector::default().connect_to_administer(&[address.to_owned()]).unwrap();
    administrator.admin().transfer_leadership(ShardId(1), NodeId(1)).wait().unwrap();
    let client = administrator.with_timeout(Duration::from_millis(300));
    let error = client.put_blocking("k", "v").unwrap_err();
    assert_matches!(&error, WriteError::Unavailable(why) if why.contains("too many clients"), "{error}");
    drop(held);
    while let Err(error) = client.put_blocking("k", "v") {
        assert!(Instant::now() < until, "a slot is free now: {error}");
    }
}

#[test]
fn stopping_node_sends_farewell_to_clients() {
    let mut cluster = cluster(1);
    let mut socket = connect_raw(cluster.address(1));
    let stopper = thread::spawn(move || cluster.stop(1));
    let farewell = floe_core::protocol::control::ControlMessage::Farewell.encode().unwrap();
    let mut received = vec![0; farewell.len()];
    socket.read_exact(&mut received).expect("the node must send a farewell before it closes the connection");
    assert_eq!(received, farewell);
    drop(socket);
    stopper.join().unwrap();
}

#[test]
fn status_lists_replicas_and_connect_error_gives_advice() {
    let mut cluster = cluster(3);
    let client = Client::connect(&cluster.addresses()).unwrap();
    assert!(keys(64).all(|key| client.put_blocking(key, "value").is_ok()));
    let statuses: Vec<_> = cluster
        .addresses()
        .into_iter()
        .map(|address| Connector::default().ask_status(address, GUARD).unwrap())
        .collect();
    let leads: usize =
        statuses.iter().flat_map(|status| &status.shards).filter(|shard| shard.is_leader).count();
    assert_eq!(leads, 8, "each shard has a leader");
    for (status, number) in statuses.iter().zip(1..) {
        assert_eq!((status.node, status.cores.len(), status.shards.len()), (number, 2, 8));
        assert!(status.cores.iter().any(|core| core.log_disk_bytes > 0));
        assert!(status.shards.iter().all(|shard| shard.commit >= 1 && shard.fault.is_empty()), "{status:?}");
    }
    for node in 1..=3 {
        cluster.stop(node);
    }
    let error = cluster.connect().unwrap_err().to_string();
    assert!(error.contains("floe node") && error.contains(cluster.address(3)), "{error}");
}
