//! Tests the resources that remote clients use on a node, and checks that no client can block another.

use crate::clients::remote::{cluster_with, connect_raw};
use crate::fixture::{GUARD, Process, address, await_that, client_at, drivers, floe, temp_dir};
use floe::{BusyReason, Consistency, Query, ShardId};
use floe_core::op::{Envelope, Op, Response};
use floe_core::protocol::codec;
use floe_core::protocol::codec::HEADER_LEN;
use floe_shard::Rejection;
use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;

#[test]
fn node_does_not_need_a_thread_per_client() {
    const CLIENTS: usize = 200;
    let dir = temp_dir();
    let file = dir.path().join("node.toml");
    let data = dir.path().join("data");
    let address = &address();
    let settings =
        format!("dir = {data:?}\nclients_max = {CLIENTS}\n[[members]]\nnode = 1\naddress = {address:?}\n");
    fs::write(&file, settings).unwrap();
    let node = Process::start_node(floe().arg("node").arg("--config").arg(&file));
    let threads = || fs::read_dir(format!("/proc/{}/task", node.id())).unwrap().count();
    let before = threads();
    let clients: Vec<_> = (0..CLIENTS).map(|_| client_at(address)).collect();
    let all = || clients.iter().zip((0..).map(|at| format!("{at}")));
    let puts: Vec<_> = all().map(|(client, key)| client.put(&key, &key)).collect();
    assert!(puts.into_iter().all(|put| put.wait().is_ok()));
    let gets: Vec<_> = all().map(|(client, key)| (client.get(&key), key)).collect();
    for (get, key) in gets {
        assert_eq!(get.wait().unwrap().unwrap(), key);
    }
    assert!(threads() < before + CLIENTS / 10, "{before} threads became {}", threads());
}

pub fn next_responses(socket: &mut TcpStream) -> Vec<Envelope> {
    let mut header = [0; HEADER_LEN];
    socket.read_exact(&mut header).unwrap();
    let mut body = vec![0; codec::parse_header(&header).unwrap().body_len()];
    socket.read_exact(&mut body).unwrap();
    codec::decode(body.into()).unwrap().envelopes
}

#[test]
fn client_that_reads_no_responses_blocks_nobody_and_has_bounded_queue() {
    const GETS: u64 = 100;
    let cluster = cluster_with(1, |node| node.set("cores", 1).set("shards", 1));
    // The node has one core, so the same client poller serves both clients.
    let other = floe::remote::Connector::default()
        .connect_to_administer(&[cluster.address(1).to_owned()])
        .unwrap()
        .with_timeout(GUARD);
    other.put_blocking("big", vec![7; 1 << 20]).unwrap();
    let get = |id| {
        let query = Query::Get { key: "big".into() };
        let consistency = Consistency::Linearizable;
        let request = Op::Read { shard: ShardId(1), range_epoch: 1, query, consistency };
        Envelope::Request { id, remaining_ns: GUARD.as_nanos() as u64, op: request }
    };
    let mut slow_reader = connect_raw(cluster.address(1));
    slow_reader.write_all(&Envelope::encode((1..=GETS).map(get).collect()).concat()).unwrap();
    slow_reader.peek(&mut [0]).unwrap();
    for round in 0..5 {
        other.put_blocking("small", [round]).unwrap();
        assert_eq!(other.get_blocking("small").unwrap().unwrap()[..], [round]);
    }
    let mut values = 0;
    let mut rejected = 0;
    while values + rejected < GETS {
        for message in next_responses(&mut slow_reader) {
            match message {
                Envelope::Response { response: Response::Value(Some(_)), .. } => values += 1,
                Envelope::Response {
                    response: Response::Rejected(Rejection::Busy(BusyReason::Transport)),
                    ..
                } => rejected += 1,
                other => panic!("{other:?}"),
            }
        }
    }
    assert!(values >= 32 && rejected > 0, "{values} values, {rejected} refusals");
}

#[test]
fn clients_are_served_with_every_driver_on_every_core() {
    for driver in drivers() {
        let cluster = cluster_with(1, |node| node.set("driver", driver));
        for turn in 0..4_u8 {
            let client = cluster.connect().unwrap();
            for key in (0..8).map(|shard| [shard * 32, 1]) {
                client.put_blocking(key, [turn]).unwrap();
                assert_eq!(client.get_blocking(key).unwrap().unwrap()[..], [turn], "{driver}");
            }
        }
    }
}

#[test]
fn clients_are_counted_and_clients_max_can_be_raised_live() {
    let cluster = cluster_with(1, |node| node.set("clients_max", 1));
    let _first = cluster.connect().unwrap();
    await_that("the first client is counted", || cluster.engine(1).metrics().clients == 1);
    assert!(cluster.connect().is_err());
    cluster.engine(1).tune(&[("clients_max", "2")]).unwrap();
    cluster.connect().unwrap().put_blocking("second", "client").unwrap();
}
