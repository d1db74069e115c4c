//! Tests commands whose standard output or error accepts no data, because its disk is full or nobody reads it.

use crate::cli::cluster_commands::node;
use crate::fixture::{
    address, await_that, client_at, consecutive_ports, floe, signal, start_cluster, stdout_of, temp_dir,
};
use floe::Client;
use std::cell::RefCell;
use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::Child;

fn full_device() -> File {
    File::options().write(true).open("/dev/full").unwrap()
}

struct KilledOnDrop(RefCell<Child>);

impl Drop for KilledOnDrop {
    fn drop(&mut self) {
        let child = self.0.get_mut();
        _ = child.kill();
        _ = child.wait();
    }
}

fn serves_and_stops(output: OwnedFd) {
    let dir = temp_dir();
    let address = address();
    let mut command = floe();
    command.current_dir(&dir).args(["node", "--new", "--set", "cores=1", "--listen", &address]);
    command.env("RUST_LOG", "debug").stdout(output.try_clone().unwrap()).stderr(output);
    let node = KilledOnDrop(command.spawn().unwrap().into());
    let exit_status = || node.0.borrow_mut().try_wait().unwrap();
    await_that("the node serves", || exit_status().is_some() || Client::connect(&[&address]).is_ok());
    client_at(&address).put_blocking("k", "v").unwrap();
    signal(node.0.borrow().id(), "TERM");
    await_that("the process exits", || exit_status().is_some());
    assert_eq!(exit_status().unwrap().code(), Some(0));
}

#[test]
fn a_node_serves_although_its_output_is_on_a_full_disk() {
    serves_and_stops(full_device().into());
}

/// Returns a socket on which every write blocks, and its other end, which the caller must keep open.
fn blocked_socket() -> (OwnedFd, UnixStream) {
    let (mut output, unread) = UnixStream::pair().unwrap();
    output.set_nonblocking(true).unwrap();
    while output.write(&[0; 512]).is_ok() {}
    output.set_nonblocking(false).unwrap();
    (output.into(), unread)
}

/// Sends one SIGTERM, and returns the exit status.
fn terminate(process: &KilledOnDrop) -> Option<i32> {
    signal(process.0.borrow().id(), "TERM");
    let exit_status = || process.0.borrow_mut().try_wait().unwrap();
    await_that("the process exits", || exit_status().is_some());
    exit_status().unwrap().code()
}

#[test]
fn a_node_serves_although_nobody_reads_its_output() {
    let (output, _unread) = blocked_socket();
    serves_and_stops(output);
}

#[test]
fn a_local_cluster_serves_and_stops_although_nobody_reads_its_output() {
    let dir = temp_dir();
    let port = consecutive_ports(1);
    let (output, _unread) = blocked_socket();
    let mut command = floe();
    command.args(["local", "--nodes", "1", "--shards", "1", "--port", &port.to_string(), "--dir"]);
    command.arg(dir.path()).stdout(output.try_clone().unwrap()).stderr(output);
    let local = KilledOnDrop(command.spawn().unwrap().into());
    await_that("the node serves", || Client::connect(&[&format!("127.0.0.1:{port}")]).is_ok());
    assert_eq!(terminate(&local), Some(0));
}

#[test]
fn a_watch_stops_although_its_reader_has_stalled() {
    let cluster = start_cluster(1, |builder| builder);
    cluster.client(1).put_blocking("larger than a pipe", vec![b'x'; 2 << 20]).unwrap();
    let (mut reader, writer) = std::io::pipe().unwrap();
    let mut command = floe();
    command
        .args(["watch", "--endpoints", cluster.address(1)])
        .stdout(writer.try_clone().unwrap())
        .stderr(writer);
    let watch = KilledOnDrop(command.spawn().unwrap().into());
    // The command is now in the middle of a line that it can never finish.
    reader.read_exact(&mut [0; 1000]).unwrap();
    assert_eq!(terminate(&watch), Some(2));
}

#[test]
fn full_output_fails_only_commands_that_print_a_result() {
    let dir = temp_dir();
    let (node, address) = node(dir.path());
    let status = |line: &str| {
        let mut command = floe();
        command.current_dir(&dir).args(line.split(' ')).env("FLOE_ENDPOINTS", &address);
        command.stdout(full_device()).stderr(full_device()).status().unwrap().code()
    };
    fs::write(dir.path().join("rows.csv"), "key,value\nice,floe\n").unwrap();
    assert_eq!(status("import rows.csv"), Some(0));
    assert!(stdout_of(&address, &["get", "ice"]).contains("floe"));
    stdout_of(&address, &["split", "g", "m"]);
    for line in ["merge g m", "cancel 1", "admit 1", "cert ca", "cert node 1", "cert revoke --serial 1"] {
        assert_eq!(status(line), Some(0), "{line}");
    }
    assert_eq!(status("get snow"), Some(1));
    for line in ["get ice", "scan", "status", "config"] {
        assert_eq!(status(line), Some(2), "{line}");
    }
    drop(node);
    assert_eq!(status("wal verify data"), Some(2));
}
