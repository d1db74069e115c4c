//! Measures puts and linearizable gets on a three-member etcd cluster.
//!
//! Linux distributions don't package etcd's own benchmark tool, and `etcdctl check perf` is rate limited. The JSON
//! gateway would cost etcd CPU time that its users normally don't pay. So the requests go through a minimal gRPC
//! client ([`super::grpc`]).

use super::grpc::Connection;
use crate::common::error::BenchError;
use crate::harness::program::{Server, await_log};
use crate::load::local_cluster::free_ports;
use crate::load::workload::{KEY_LEN, Random, fill_value, key};
use crate::measure::latency::{histogram, latency, record};
use crate::measure::usage;
use crate::report::rate::Rate;
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

const MEMBERS: usize = 3;
const IN_FLIGHT_MAX: usize = 1024;
const VALUE: usize = 128;

pub fn measure(dir: &Path, seconds: f64, keys: u32) -> Result<Vec<Rate>, BenchError> {
    let ports = free_ports(2 * MEMBERS)?;
    let url = |index: usize| format!("http://127.0.0.1:{}", ports[index]);
    let cluster = Vec::from_iter((0..MEMBERS).map(|index| format!("etcd-{index}={}", url(MEMBERS + index))));
    let start = |index| {
        let name = format!("etcd-{index}");
        let clients = url(index);
        let peers = url(MEMBERS + index);
        let line = format!(
            "etcd --name {name} --data-dir {name} --listen-client-urls {clients} --advertise-client-urls {clients} \
             --listen-peer-urls {peers} --initial-advertise-peer-urls {peers} --initial-cluster {}",
            cluster.join(",")
        );
        Server::start(dir, &name, &line)
    };
    let mut members = (0..MEMBERS).map(start).collect::<Result<Vec<_>, _>>()?;
    let leader = await_log(&mut members, "became leader")?;
    await_log(&mut members[leader..=leader], "ready to serve client requests")?;

    let failed = |error| BenchError::Command { message: format!("a request to etcd failed: {error}") };
    let mut connection = Connection::open(ports[leader]).map_err(failed)?;
    let cpu_time = || usage::cpu_time() + members.iter().map(Server::cpu_time).sum::<Duration>();
    let mut phase = |workload, method, response_bytes_min, request: &mut dyn FnMut() -> Vec<u8>| {
        let begun = Instant::now();
        let cpu = cpu_time();
        let mut latencies = histogram();
        while begun.elapsed().as_secs_f64() < seconds || connection.in_flight() > 0 {
            while begun.elapsed().as_secs_f64() < seconds && connection.in_flight() < IN_FLIGHT_MAX {
                connection.call(method, &request());
            }
            let (called, bytes) = connection.next_response().map_err(failed)?;
            if bytes < response_bytes_min {
                return Err(failed(io::Error::other(format!(
                    "a {workload} got an unexpected response of {bytes} bytes"
                ))));
            }
            record(&mut latencies, called);
        }
        let rate =
            Rate::new(workload, latencies.len() as f64, begun.elapsed().as_secs_f64(), cpu_time() - cpu)?;
        let latency = latency(&latencies);
        Ok(rate.with_latency(latency.p50, latency.p99))
    };

    // Puts write the keys in sequence, so that the gets know which keys exist.
    let mut puts = 0;
    let mut random = Random::new(0);
    let put = phase("put", "/etcdserverpb.KV/Put", 1, &mut || {
        puts += 1;
        put_request((puts - 1) % keys)
    })?;
    let get =
        phase("get", "/etcdserverpb.KV/Range", VALUE, &mut || range_request(random.below(puts.min(keys))))?;
    Ok(vec![put, get])
}

/// Encodes a protobuf message with the key in field 1.
fn range_request(id: u32) -> Vec<u8> {
    [&[0x0a, KEY_LEN as u8][..], &key(id)].concat()
}

/// Encodes a protobuf message with the key in field 1 and the value in field 2. The value's length is a two-byte
/// varint.
fn put_request(id: u32) -> Vec<u8> {
    let mut value = [0; VALUE];
    fill_value(id, 1, &mut value);
    [&range_request(id)[..], &[0x12, VALUE as u8 | 0x80, (VALUE >> 7) as u8], &value].concat()
}
