//! Checks that a delayed duplicate of a registry change has no effect. Such a duplicate can come from the socket of a
//! node that was frozen. Each test records a client's requests, undoes their effects, and then replays them.

use crate::fixture::{GUARD, address, await_cluster, await_settled, client_at, join, small, temp_dir};
use floe::transport::{HELLO_LEN, RESPONSE_LEN};
use floe::{Balance, Client, Config, Engine, NodeState, RangePin, ShardId};
use floe_core::protocol::codec;
use floe_core::protocol::codec::{FrameKind, HEADER_LEN};
use floe_core::protocol::control::ControlMessage;
use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::thread;
use std::time::Duration;

/// Makes `calls` with a new client through a recording proxy (the tap), and returns the bytes that the client sent.
fn record(node: &Engine, calls: impl FnOnce(&Client)) -> Vec<u8> {
    let tap = TcpListener::bind("127.0.0.1:0").unwrap();
    let at = tap.local_addr().unwrap();
    let mut to = TcpStream::connect(node.address().unwrap()).unwrap();
    let recorder = thread::spawn(move || {
        let (mut from, _) = tap.accept().unwrap();
        let mut answers = to.try_clone().unwrap();
        let mut back = from.try_clone().unwrap();
        thread::spawn(move || io::copy(&mut answers, &mut back));
        let mut sent = Vec::new();
        let mut buffer = [0; 4096];
        while let Ok(len @ 1..) = from.read(&mut buffer) {
            to.write_all(&buffer[..len]).unwrap();
            sent.extend_from_slice(&buffer[..len]);
        }
        to.shutdown(Shutdown::Both).unwrap();
        sent
    });
    calls(&client_at(&at.to_string()));
    recorder.join().unwrap()
}

/// Reads the next frame, and returns the number of control requests or replies in it. Returns `None` at the end of the
/// input.
fn messages_in(from: &mut impl Read) -> Option<usize> {
    let mut header = [0; HEADER_LEN];
    let mut body = rkyv::util::AlignedVec::<16>::new();
    from.read_exact(&mut header).ok()?;
    let (head, kind) = codec::parse_client_header(&header).unwrap();
    body.resize(head.body_len(), 0);
    from.read_exact(&mut body).unwrap();
    let is_call = |message| matches!(message, ControlMessage::Request { .. } | ControlMessage::Response(..));
    Some(usize::from(kind == FrameKind::Control && is_call(ControlMessage::decode(&body).unwrap())))
}

/// Sends the recorded bytes again on a new connection, and waits until the node has responded to each request.
fn replay(node: &Engine, sent: &[u8]) {
    let (hello, mut frames) = sent.split_at(HELLO_LEN);
    let mut stream = TcpStream::connect(node.address().unwrap()).unwrap();
    stream.set_read_timeout(Some(GUARD)).unwrap();
    stream.write_all(hello).unwrap();
    stream.read_exact(&mut [0; RESPONSE_LEN]).unwrap();
    stream.write_all(frames).unwrap();
    let mut open: usize = std::iter::from_fn(|| messages_in(&mut frames)).sum();
    assert!(open > 0, "no request went through the tap");
    while open > 0 {
        open -= messages_in(&mut stream).unwrap();
    }
}

#[test]
fn replayed_policy_and_pin_requests_have_no_effect() {
    let temp = temp_dir();
    let node =
        Engine::open(small(Config { listen: Some(address()), ..Config::embedded(temp.path()) })).unwrap();
    let client = node.client();
    let wanted = await_settled(&client, 1).policy;
    client.admin().pin(RangePin::prefix("kept/")).wait().unwrap();
    let sent = record(&node, |client| {
        let mut policy = wanted.clone();
        policy.moves_per_node += 1;
        client.admin().set_policy(policy).wait().unwrap();
        client.admin().pin(RangePin::prefix("gone/")).wait().unwrap();
        client.admin().unpin("kept/").wait().unwrap();
    });
    client.admin().set_policy(wanted.clone()).wait().unwrap();
    client.admin().unpin("gone/").wait().unwrap();
    client.admin().pin(RangePin::prefix("kept/")).wait().unwrap();
    replay(&node, &sent);
    let cluster = client.admin().status().wait().unwrap();
    assert_eq!((cluster.policy, cluster.pins), (wanted, vec![RangePin::prefix("kept/")]));
}

#[test]
fn replayed_request_does_not_revive_cancelled_drain() {
    let temp = temp_dir();
    let founder = Config { listen: Some(address()), ..Config::embedded(temp.path().join("1")) };
    let first = Engine::open(small(founder)).unwrap();
    let client = first.client();
    let mut policy = await_settled(&client, 1).policy;
    policy.balance = Balance::Off;
    policy.replication = 1;
    client.admin().set_policy(policy).wait().unwrap();
    // With the second node stopped, the drain of the first cannot finish, and all requests go through the tap.
    drop(join(temp.path(), "2", &first));
    await_cluster(&client, |cluster| cluster.node(2).is_some_and(|node| node.state == NodeState::Silent));
    let sent = record(&first, |client| client.admin().drain(first.node()).wait().unwrap());
    let state = || client.admin().status().wait().unwrap().node(1).unwrap().state;
    assert_eq!(state(), NodeState::Draining);
    client.admin().readmit(first.node()).wait().unwrap();
    replay(&first, &sent);
    assert_eq!(state(), NodeState::Up);
}

#[test]
fn replayed_request_does_not_revive_cancelled_split() {
    let temp = temp_dir();
    let founder = Config { listen: Some(address()), ..Config::embedded(temp.path().join("1")) };
    let first = Engine::open(small(founder)).unwrap();
    let client = first.client();
    let mut policy = await_settled(&client, 1).policy;
    policy.balance = Balance::Off;
    policy.replication = 1;
    client.admin().set_policy(policy).wait().unwrap();
    // Move the shard's only replica to a node and stop that node, so that the split stays pending. The third node lets
    // the meta shard keep its majority.
    let [second, _third] = ["2", "3"].map(|name| join(temp.path(), name, &first));
    await_settled(&client, 3);
    client.admin().move_replica_blocking(ShardId(1), first.node(), second.node()).unwrap();
    await_settled(&client, 3);
    drop(second);
    await_cluster(&client, |cluster| cluster.node(2).is_some_and(|node| node.state == NodeState::Silent));
    let pending = || client.admin().status().wait().unwrap().splits_pending;
    let sent = record(&first, |tapped| {
        let tapped = tapped.with_timeout(Duration::from_secs(2));
        await_cluster(&client, |status| status.splits_pending == 1 || tapped.split_blocking("m").is_ok());
    });
    assert_eq!(pending(), 1);
    client.admin().cancel_order(ShardId(1)).wait().unwrap();
    assert_eq!(pending(), 0);
    replay(&first, &sent);
    assert_eq!(pending(), 0, "a late copy has ordered the split again");
}
