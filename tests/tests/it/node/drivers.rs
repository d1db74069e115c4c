//! Tests which I/O driver a node selects, with and without io_uring.

use crate::fixture::{Process, address, floe, stdout_of_line, temp_dir};
use std::fs;
use std::path::Path;
use std::process::Command;

/// Returns a command that runs `floe node` under a seccomp filter that forbids io_uring, and the node's address.
fn node_without_io_uring(dir: &Path, setting: &str) -> (Command, String) {
    let file = dir.join("node.toml");
    let address = address();
    let data = dir.join("data");
    fs::write(
        &file,
        format!("dir = {data:?}\ncores = 2\n{setting}\n[[members]]\nnode = 1\naddress = {address:?}\n"),
    )
    .unwrap();
    let mut node = Command::new(env!("CARGO_BIN_EXE_without-io-uring"));
    node.arg(floe().get_program()).arg("node").arg("--config").arg(file).env_remove("RUST_LOG");
    (node, address)
}

#[test]
fn without_io_uring_node_falls_back_to_epoll_and_warns_once() {
    for (setting, warnings) in [("", 1), ("driver = \"epoll\"", 0)] {
        let dir = temp_dir();
        let (mut command, address) = node_without_io_uring(dir.path(), setting);
        let log = dir.path().join("log");
        let _node = Process::start_node(command.stderr(fs::File::create(&log).unwrap()));
        stdout_of_line(&address, "put key value");
        assert_eq!(stdout_of_line(&address, "get key").trim(), "value");
        assert!(stdout_of_line(&address, "status").lines().nth(1).unwrap().ends_with(" epoll"));
        assert!(stdout_of_line(&address, "status --json").contains("\"driver\": \"epoll\""));
        let log = fs::read_to_string(log).unwrap();
        let warned = log.lines().filter(|line| line.contains("runs on epoll") && line.contains("io_uring"));
        assert_eq!(warned.count(), warnings, "{log}");
    }
}

#[test]
fn without_io_uring_explicit_io_uring_driver_is_rejected() {
    for driver in ["ring", "glommio"] {
        let dir = temp_dir();
        let output = node_without_io_uring(dir.path(), &format!("driver = {driver:?}")).0.output().unwrap();
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(2) && error.contains("io_uring is"), "{output:?}");
    }
}

#[test]
fn config_parser_accepts_ring_driver_but_rejects_epoll() {
    let file = |driver| format!("driver = {driver:?}\n[[members]]\nnode = 1\naddress = \"127.0.0.1:1\"\n");
    assert_eq!(floe::config_file::parse(&file("ring")).unwrap().driver, floe::Driver::Ring);
    assert!(floe::config_file::parse(&file("epoll")).unwrap_err().contains("would ignore it"));
}
