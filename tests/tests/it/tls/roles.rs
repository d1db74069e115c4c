//! Tests what the role in a client's certificate permits.

use super::rejections::dial;
use super::{Ca, connect};
use crate::fixture::{
    GUARD, MinimalMachine, NamedCounters, address, await_settled, drain, eventually, holds, small,
};
use floe::machine::Machines;
use floe::remote::Connector;
use floe::transport::{Hello, RESPONSE_LEN};
use floe::{
    Bytes, Client, ClusterError, Config, Engine, MemberChange, NodeId, RangePin, ReadError, ScanOptions,
    Seat, ShardId, Tls, TransferError, WriteBatch, WriteError,
};
use floe_core::op::{Envelope, Op};
use floe_core::placement::{Change, MetaRequest, MetaResponse, NodeInfo};
use floe_core::protocol::codec;
use floe_core::protocol::codec::HEADER_LEN;
use floe_core::protocol::control::{ControlError, ControlMessage, ControlRequest, ControlResponse};
use floe_shard::transaction::{Cleanup, TransactionStep};
use floe_shard::{LeaderRequest, MemoryStore, Rejection};
use std::assert_matches;
use std::io::{Read, Write};
use std::sync::Arc;

fn assert_denied<T: std::fmt::Debug>(outcome: Result<T, impl std::fmt::Display>, lacks: &str) {
    let message = outcome.map_err(|error| error.to_string()).expect_err(lacks);
    assert!(message.contains(lacks), "{message}");
}

#[test]
fn role_limits_reads_and_writes_to_its_prefixes() {
    let ca = Ca::new();
    let engine = ca.cluster(1).remove(0);
    for key in ["a/1", "b/1", "c/1"] {
        engine.client().put_blocking(key, "7").unwrap();
    }
    let client = connect(&engine, &ca.client("shop", Some("read:a/,write:b/")));
    assert_eq!(client.scan_blocking(ScanOptions::prefix("a/").reverse()).unwrap().len(), 1);
    assert_eq!(client.get_blocking("b/1").unwrap().unwrap(), "7");
    assert_eq!(client.exactly_once().add_blocking("b/1", 1), Ok(8));
    client
        .write_blocking(WriteBatch::new().if_absent("b/2").put("b/2", "").delete_range("b/3", "b0"))
        .unwrap()
        .written()
        .unwrap();

    let lacks = "client \"shop\" lacks `write` on key \"a/1\"; its role is `read:a/,write:b/`";
    assert_eq!(client.put_blocking("a/1", ""), Err(WriteError::Denied(lacks.into())));
    assert_matches!(
        client.get_blocking("c/1"),
        Err(ReadError::Denied(why)) if why.contains("`read` on key \"c/1\"")
    );
    assert_denied(client.exactly_once().add_blocking("c/1", 1), "`write` on key \"c/1\"");
    assert_denied(client.delete_blocking("a/1"), "`write` on key \"a/1\"");
    assert_denied(client.scan_blocking(ScanOptions::default()), "lacks `read` on");
    assert_denied(client.per_shard().scan_blocking(ScanOptions::default()), "`read` on all keys");
    assert_denied(client.scan_blocking(ScanOptions::range("a/", "")), "`read` on keys \"a/\"..");
    assert_denied(client.scan_blocking(ScanOptions::range("a/", "b0")), "`read` on keys \"a/\"..\"b0\"");
    let batch = |fill: fn(&mut WriteBatch) -> &mut WriteBatch| {
        client.write_blocking(fill(WriteBatch::new().put("b/9", "")))
    };
    assert_denied(batch(|batch| batch.if_equals("c/1", "7")), "`write` on key \"c/1\"");
    assert_denied(batch(|batch| batch.put("c/1", "")), "`write` on key \"c/1\"");
    assert_denied(batch(|batch| batch.delete_range("b/", "d")), "`write` on keys \"b/\"..\"d\"");
    assert_matches!(batch(|batch| batch.delete_range("b/", "")), Err(WriteError::SpansShards { .. }));
    let left = engine.client().scan_blocking(ScanOptions::default()).unwrap();
    let left = Vec::from_iter(left.iter().map(|row| [&row.key[..], &row.value.value].concat()));
    assert_eq!(left, ["a/17", "b/18", "b/2", "c/17"].map(str::as_bytes));
}

#[test]
fn write_to_custom_machine_needs_access_to_whole_shard() {
    let ca = Ca::new();
    let settings = ca.settings(1).remove(0).with_boundaries(&["b/", "b0"]);
    let machines = Arc::new(|_| Box::new(MinimalMachine(MemoryStore::new())) as Box<_>);
    let engine = Engine::open_tuned_with(settings, machines).unwrap();
    let client = connect(&engine, &ca.client("shop", Some("write:a/,write:b/")));
    client.put_blocking("b/1", "").unwrap();
    assert_denied(client.put_blocking("a/1", ""), "`write` on keys \"\"..\"b/\"");
}

#[test]
fn custom_query_needs_read_and_command_needs_write_on_whole_shard() {
    let ca = Ca::new();
    let settings = ca.settings(1).remove(0).with_boundaries(&["b/", "b0", "c/", "c0"]);
    let machines = Machines::new(|_| NamedCounters::default()).build();
    let engine = Engine::open_tuned_with(settings, Arc::new(machines)).unwrap();
    let client = connect(&engine, &ca.client("shop", Some("write:a/,write:b/,read:c/")));
    assert_eq!(client.execute_blocking("b/1", "b/1").unwrap().reply, "1");
    assert_eq!(client.query_blocking("b/1", "").unwrap(), "1");
    assert_eq!(client.query_blocking("c/1", "").unwrap(), "0");
    assert_denied(client.execute_blocking("c/1", "c/1"), "`write` on keys \"c/\"..\"c0\"");
    assert_denied(client.query_blocking("a/1", "a/2"), "`read` on keys \"\"..\"b/\"");
}

#[test]
fn cluster_and_node_changes_need_admin_role_on_all_keys() {
    const LACKS: &str = "lacks `admin` on all keys";
    let ca = Ca::new();
    let engine = ca.cluster(1).remove(0);
    let at = engine.address().unwrap();
    let files = ca.client("shop", Some("write,admin:b/"));
    let client = connect(&engine, &files);
    let connector = Connector::with_tls(&files).unwrap();
    client.split_blocking("b/5").unwrap();
    let policy = client.admin().status().wait().unwrap().policy;
    let shard = ShardId(1);
    assert!(client.admin().explain(shard).wait().is_ok() && connector.ask_status(at, GUARD).is_ok());
    assert!(connector.ask_notice(at, GUARD).is_ok() && connector.ask_tls(at, GUARD).unwrap().is_some());

    assert_denied(client.admin().split_all_blocking(&["b/6", "c"]), "`admin` on key \"c\"");
    assert_matches!(client.admin().set_policy(policy.clone()).wait(), Err(ClusterError::Denied(_)));
    assert_matches!(
        client.admin().transfer_leadership(shard, NodeId(1)).wait(),
        Err(TransferError::Denied(_))
    );
    let changes = [
        client.admin().drain(NodeId(1)),
        client.admin().bar(NodeId(1)),
        client.admin().pin(RangePin::prefix("b/")),
        client.admin().unpin("b/"),
    ];
    for change in changes {
        assert_denied(change.wait(), LACKS);
    }
    assert_denied(
        client
            .admin()
            .change_members(shard, &[MemberChange { node: NodeId(1), to: Seat::Vacant }], true)
            .wait(),
        LACKS,
    );
    assert_denied(connector.ask_to_tune(at, &[("leases", "false")], GUARD), LACKS);
    assert_denied(connector.ask_to_forget_store(at, NodeId(2), GUARD), LACKS);
    assert_denied(connector.ask_to_record_store(at, at, GUARD), LACKS);
    assert!(engine.settings().config.leases);

    let admin = ca.client("first-try", None);
    connect(&engine, &admin).admin().set_policy(policy).wait().unwrap();
    Connector::with_tls(&admin).unwrap().ask_to_tune(at, &[("leases", "false")], GUARD).unwrap();
    let node = connect(&engine, &engine.settings().tls().unwrap());
    assert_denied(node.get_blocking("a"), "node 1 lacks `read` on key \"a\": use a client's certificate");
    assert_denied(node.admin().drain(NodeId(1)).wait(), LACKS);
}

#[test]
fn default_role_can_be_restricted() {
    let ca = Ca::new();
    let mut settings = ca.settings(1).remove(0);
    let plain = ca.client("first-try", None);
    settings.set("tls.default_role", "read").unwrap();
    let engine = Engine::open_tuned(settings.clone()).unwrap();
    assert_eq!(connect(&engine, &plain).get_blocking("a"), Ok(None));
    assert_denied(connect(&engine, &plain).put_blocking("a", ""), "its role is `read`");
    drop(engine);
    settings.set("tls.default_role", "none").unwrap();
    let engine = Engine::open_tuned(settings).unwrap();
    assert_denied(
        Client::connect_with(&[engine.address().unwrap()], &plain).map(drop),
        "client \"first-try\" has no role",
    );
    connect(&engine, &ca.client("named", Some("write"))).put_blocking("a", "").unwrap();
}

/// Sends a frame as a client, and returns the body of the response frame.
fn exchange(engine: &Engine, files: &Tls, frame: &[u8]) -> Bytes {
    let mut stream = dial(engine.address().unwrap(), "floe-node", &files.ca, Some(files));
    stream.write_all(&Hello::of_client(0).encode()).unwrap();
    stream.read_exact(&mut [0; RESPONSE_LEN]).unwrap();
    stream.write_all(frame).unwrap();
    let mut header = [0; HEADER_LEN];
    let mut body = rkyv::util::AlignedVec::<16>::new();
    stream.read_exact(&mut header).unwrap();
    body.resize(codec::parse_header(&header).unwrap().body_len(), 0);
    stream.read_exact(&mut body).unwrap();
    Bytes::from_owner(body)
}

fn frame_of(envelope: Envelope) -> Vec<u8> {
    Envelope::encode(vec![envelope]).concat()
}

#[test]
fn transactions_enforce_role_and_clients_cannot_send_commit_steps() {
    let ca = Ca::new();
    let engine = ca.cluster(1).remove(0);
    let client = connect(&engine, &ca.client("shop", Some("read:a/,write:b/")));
    let copy = |from, to: &'static str| {
        client
            .transact_blocking(|tx| tx.get_blocking(from).map(|value| tx.put(to, value.unwrap_or_default())))
    };
    copy("a/1", "b/1").unwrap();
    assert_denied(copy("c/1", "b/1"), "`read` on key \"c/1\"");
    // A view has the denied rows as well, once it serves the permitted ones.
    crate::fixture::await_that("a view serves the transaction", || {
        let before = engine.metrics().view_reads;
        client.begin().get_many_blocking(["a/1", "a/2"]).unwrap();
        engine.metrics().view_reads > before
    });
    assert_denied(client.begin().get_blocking("c/1"), "`read` on key \"c/1\"");
    assert_denied(client.begin().get_many_blocking(["b/2", "c/1"]), "`read` on key \"c/1\"");
    assert_denied(copy("b/1", "a/1"), "`write` on key \"a/1\"");
    assert_denied(
        client.write_across_blocking(WriteBatch::new().if_absent("c/1").put("b/1", "")),
        "`read` on key \"c/1\"",
    );
    client.snapshot_blocking(&[floe::KeyRange::prefix("a/".into())]).unwrap();
    assert_denied(client.snapshot_blocking(&[floe::KeyRange::all()]), "`read` on all keys");
    assert_denied(
        floe::backup::create(&client, ca.dir().join("backup"), &Default::default(), |_| {}),
        "`admin` on all keys",
    );
    let dir = ca.dir().join("shop");
    let mut options = floe::backup::Options::default();
    options.range = floe::KeyRange::prefix("b/".into());
    options.resume = true;
    floe::backup::create(&engine.client(), &dir, &options, |_| {}).unwrap();
    let warnings = floe::backup::restore(&client, &dir, &options, |_| {}).unwrap().warnings.concat();
    assert!(warnings.contains("versions") && warnings.contains("`admin` on all keys"), "{warnings}");

    let admin = ca.client("admin", Some("admin"));
    let remaining_ns = GUARD.as_nanos() as u64;
    // Short and long commands take different code paths.
    for cleanup in [1, 1000].map(|ids| Cleanup::Forget(vec![Default::default(); ids])) {
        let request = Op::Write {
            shard: ShardId(1),
            command: TransactionStep::Cleanup(cleanup.clone()).encode(1, None),
        };
        let frame = frame_of(Envelope::Request { id: 1, remaining_ns, op: request });
        let answer = codec::decode(exchange(&engine, &admin, &frame)).unwrap().envelopes;
        assert!(format!("{answer:?}").contains("only a node may"), "{answer:?}");
        let route = floe_shard::Route { shard: ShardId(1), range_epoch: 1 };
        let op = Op::Leader(route, LeaderRequest::Cleanup(cleanup).into());
        let frame = frame_of(Envelope::Request { id: 1, remaining_ns, op });
        let Ok(ControlMessage::Transactions(replies)) =
            ControlMessage::decode(&exchange(&engine, &admin, &frame))
        else {
            panic!("no reply")
        };
        let replies = Vec::from_iter(replies.into_iter().map(Envelope::from));
        assert_matches!(
            replies[..],
            [Envelope::Response {
                id: 1,
                response: floe_core::op::Response::Rejected(Rejection::BadCommand { .. }),
                ..
            }]
        );
    }
}

/// Sends a request to the placement driver that the client API never sends.
fn send_meta_request(
    engine: &Engine,
    files: &Tls,
    question: &MetaRequest,
) -> Result<ControlResponse, ControlError> {
    let request = ControlRequest::Meta(question.clone());
    let message = ControlMessage::Request { id: 1, remaining_ns: GUARD.as_nanos() as u64, request };
    match ControlMessage::decode(&exchange(engine, files, &message.encode().unwrap())) {
        Ok(ControlMessage::Response(_, reply)) => reply,
        other => panic!("{other:?}"),
    }
}

#[test]
fn only_trusted_senders_can_announce_peer_addresses_and_lost_nodes() {
    let ca = Ca::new();
    let founder = Config { listen: Some(address()), ..Config::embedded(ca.dir().join("1")) };
    let files = [1, 2, 3].map(|node| ca.node(node));
    let admin = ca.client("admin", Some("admin"));
    let first = Engine::open_tuned(small(founder).tls(files[0].clone())).unwrap();
    let [second, third] = [2, 3].map(|node| {
        let config = Config::joining(ca.dir().join(node.to_string()), address(), &[first.address().unwrap()]);
        Engine::open_tuned(small(config).tls(files[node - 1].clone())).unwrap()
    });
    let mut policy = await_settled(&first.client(), 3).policy;
    policy.replication = 1;
    first.client().admin().set_policy(policy).wait().unwrap();
    drain(&first.client(), third);
    let node_infos = |files: &Tls, shown: Vec<NodeInfo>| match send_meta_request(
        &first,
        files,
        &MetaRequest::Gossip(shown, None),
    ) {
        Ok(ControlResponse::Meta(MetaResponse::Gossip(node_infos, Some(registry)))) => (node_infos, registry),
        other => panic!("{other:?}"),
    };
    let is_gone = |(_, registry): &(_, floe_core::placement::Registry)| {
        registry.nodes[2].state == floe_core::placement::MemberState::Gone
    };
    let registry = eventually(|| holds(node_infos(&files[2], Vec::new()), is_gone)).1;
    let moved = NodeInfo { labels: vec!["told=so".into()], ..registry.nodes[1].node_info.clone() };
    let is_denied = |answer| matches!(answer, Err(ControlError::Denied(_)));
    assert!(is_denied(send_meta_request(&first, &admin, &MetaRequest::Gossip(vec![moved.clone()], None))));
    for (files, node) in [(&admin, 0), (&admin, 4), (&files[1], 0), (&files[1], 4)] {
        let join = Change::Join(NodeInfo { node, store: 77, ..NodeInfo::default() }, String::new());
        assert!(is_denied(send_meta_request(&first, files, &MetaRequest::Change(join))));
    }
    assert!(!node_infos(&files[2], vec![moved.clone()]).0.contains(&moved), "a drained node was trusted");
    assert!(node_infos(&files[1], vec![moved.clone()]).0.contains(&moved));
    let reader = ca.client("reader", Some("read:a/"));
    let senders = [(&reader, false), (&files[2], false), (&files[1], true), (&admin, true)];
    for (recovered_at, (files, is_trusted)) in (1..).zip(senders) {
        let losses = Box::new(floe_core::placement::recovery::Losses { recovered_at, nodes: [9].into() });
        let request = ControlRequest::Losses(losses.clone());
        let frame = ControlMessage::Request { id: 1, remaining_ns: 0, request }.encode().unwrap();
        let known = ControlResponse::Losses(if is_trusted { losses } else { Box::default() });
        let reply = ControlMessage::decode(&exchange(&first, files, &frame)).unwrap();
        assert_eq!(reply, ControlMessage::Response(1, Ok(known)));
    }
    drop(second);
}
