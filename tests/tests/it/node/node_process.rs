//! Tests `floe node` as a service manager and a monitoring system see it: when it exits, what it prints, and how it
//! responds to HTTP requests.

use crate::fixture::{GUARD, Node, Processes, await_that, client_at, floe, temp_dir};
use std::fs;
use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// Small segments, so that the WAL soon needs a new one.
const SHORT_LOG: &str =
    "[wal]\nsegment_bytes_min = \"64 KiB\"\nsegment_bytes_max = \"64 KiB\"\nbytes_max = \"1 MiB\"";

/// Sends an HTTP request with this method and path to the node's metrics address, and returns the response.
fn http_request(node: &Node, line: &str) -> String {
    let mut socket = TcpStream::connect(node.metrics.as_ref().unwrap()).unwrap();
    socket.set_read_timeout(Some(GUARD)).unwrap();
    socket.write_all(format!("{line} HTTP/1.1\r\nHost: floe\r\n\r\n").as_bytes()).unwrap();
    let mut output = String::new();
    socket.read_to_string(&mut output).unwrap();
    output
}

/// Creates directories at the paths of the next WAL segments, so that creating a segment fails as on a broken disk.
fn block_segments(data: &Path) {
    let stream = data.join("wal").join("00000001");
    for id in 1..1000 {
        // The running node prepares segments in the background, so it may take a name at any moment.
        if let Err(error) = fs::create_dir(stream.join(format!("{id:016x}.seg"))) {
            assert_eq!(error.kind(), ErrorKind::AlreadyExists, "{error}");
        }
    }
}

#[test]
fn node_exits_with_cause_when_a_core_fails() {
    let dir = temp_dir();
    let mut cluster = Processes::prepare(dir.path(), 1, SHORT_LOG);
    let node = cluster[1].with_metrics();
    node.log_filter = "info";
    node.start();
    let client = client_at(&node.address);
    client.put_blocking("key", "value").unwrap();
    block_segments(&node.data);
    // Use a short timeout, because after the node has exited, a put looks for another node until its deadline.
    let client = client.with_timeout(Duration::from_secs(1));
    let mut puts = 0;
    // On a busy machine, a put may also time out before the node exits, so keep trying.
    await_that("the node gives up", || {
        while client.put_blocking("key", vec![1; 10_000]).is_ok() {
            puts += 1;
            assert!(puts < 1000, "the node accepted 10 MB without a new segment");
        }
        node.log().contains("the node can't continue")
    });
    let (_, status) = node.await_exit();
    let errors = node.log();
    let last = errors.lines().last().unwrap_or_default();
    assert!(last.starts_with("floe: the node can't continue: core 0 has ended: "), "{errors}");
    assert!(last.contains(".seg"), "the error must name the file: {last}");
    assert_eq!(status.code(), Some(2));
}

#[test]
fn unusable_metrics_address_fails_start_before_creating_data() {
    let dir = temp_dir();
    let mut cluster = Processes::prepare(dir.path(), 1, SHORT_LOG);
    let node = cluster[1].with_metrics();
    let taken = std::net::TcpListener::bind(node.metrics.as_ref().unwrap()).unwrap();
    for bad in [node.metrics.clone(), Some("nonsense".into())] {
        node.metrics = bad;
        let output = node.command(floe()).stdin(Stdio::null()).output().unwrap();
        let printed = String::from_utf8(output.stdout).unwrap();
        assert_eq!((output.status.code(), &printed[..]), (Some(2), ""), "{:?}", node.metrics);
        assert!(String::from_utf8_lossy(&output.stderr).contains("check --metrics"));
    }
    drop(taken);
    assert!(!node.data.exists(), "the data directory must not be created");
}

#[test]
fn silent_http_connections_do_not_delay_health_checks() {
    let dir = temp_dir();
    let mut cluster = Processes::prepare(dir.path(), 1, SHORT_LOG);
    let node = cluster[1].with_metrics();
    node.start();
    let metrics = node.metrics.clone().unwrap();
    let begun = Instant::now();
    // Each silent connection may take seconds to time out. If the node served them sequentially, or a few at a time,
    // they would delay the health check for minutes.
    let silent: Vec<_> = (0..300).map(|_| TcpStream::connect(&metrics).unwrap()).collect();
    // This request's headers never end, but each byte arrives soon after the previous one.
    let mut endless = TcpStream::connect(&metrics).unwrap();
    let endless = std::thread::spawn(move || {
        while endless.write_all(b"x").is_ok() {
            std::thread::sleep(Duration::from_millis(20));
        }
    });
    assert!(http_request(node, "GET /health?from=probe").starts_with("HTTP/1.1 200"));
    let head = http_request(node, "HEAD /metrics");
    let body = http_request(node, "GET /metrics?name=floe");
    assert!(head.starts_with("HTTP/1.1 200") && head.ends_with("\r\n\r\n"), "{head}");
    assert!(body.contains("floe_requests_total "), "{body}");
    assert!(begun.elapsed() < GUARD, "{:?}", begun.elapsed());
    endless.join().expect("the node must close a request that never ends");
    node.signal("TERM");
    assert!(node.await_exit().1.success(), "silent connections must not delay the shutdown");
    drop(silent);
}

#[test]
fn node_waiting_for_other_founders_is_unhealthy_and_names_them() {
    let dir = temp_dir();
    let mut cluster = Processes::prepare(dir.path(), 2, SHORT_LOG);
    let node = cluster[1].with_metrics();
    node.begin().await_line("not bootstrapped yet");
    let health = http_request(node, "GET /health");
    assert!(health.starts_with("HTTP/1.1 503") && health.contains("it is waiting for node 2"), "{health}");
}

/// The open file limit is so low that silent connections use up all remaining descriptors until they are closed.
#[test]
fn node_survives_running_out_of_file_descriptors() {
    let dir = temp_dir();
    let mut cluster = Processes::prepare(dir.path(), 1, SHORT_LOG);
    let node = cluster[1].with_metrics();
    let limited = "ulimit -n 48 && exec \"$0\" \"$@\"";
    let mut shell = Command::new("bash");
    shell.args(["-c", limited]).arg(floe().get_program());
    node.start_with(shell);
    let client = client_at(&node.address);
    client.put_blocking("key", "value").unwrap();
    let silent: Vec<_> = (0..100).map(|_| TcpStream::connect(&node.address).unwrap()).collect();
    for row in 0..200_u32 {
        client.put_blocking(row.to_be_bytes(), vec![1; 10_000]).unwrap();
    }
    drop(silent);
    let lacked = http_request(node, "GET /metrics");
    let lacked = lacked.lines().find_map(|line| line.strip_prefix("floe_descriptors_lacked_total ")).unwrap();
    assert!(lacked.parse::<u64>().unwrap() > 0, "the node never ran out of descriptors");
    node.signal("TERM");
    assert!(node.await_exit().1.success());
}
