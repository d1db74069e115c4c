//! Tests the life cycle of `floe` processes, which are started, queried over sockets, and killed.

use crate::fixture::{GUARD, Process, await_that, consecutive_ports, floe, signal, temp_dir};
use floe_tests::ports::free_ports;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

/// Runs a command that must exit on its own, and returns its output. The output must fit in the pipes, because it is
/// only read at the end.
fn output_of(command: &mut Command) -> Output {
    let mut child =
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let until = Instant::now() + GUARD;
    while child.try_wait().unwrap().is_none() {
        if Instant::now() > until {
            child.kill().unwrap();
            panic!("the command did not exit: {:?}", child.wait_with_output());
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    child.wait_with_output().unwrap()
}

fn is_running(process: u32) -> bool {
    // A process that has exited but has not been reaped is a zombie, and does not count as running.
    let stat = std::fs::read_to_string(format!("/proc/{process}/stat")).unwrap_or_default();
    stat.rsplit_once(')').is_some_and(|(_, rest)| !rest.trim_start().starts_with('Z'))
}

fn await_exit(process: u32) {
    await_that(&format!("process {process} is gone"), || !is_running(process));
}

/// Parses the process id at the end of a line.
fn parse_process_id(line: &str) -> u32 {
    line.trim_end().rsplit(' ').next().unwrap().parse().unwrap()
}

fn config_file(dir: &Path, changes: &str) -> PathBuf {
    let file = dir.join("node.toml");
    std::fs::write(&file, changes).unwrap();
    file
}

fn single_node_config(dir: &Path) -> PathBuf {
    let port = free_ports(1)[0];
    let data = dir.join("data");
    let member = format!("[[members]]\nnode = 1\naddress = \"127.0.0.1:{port}\"\n");
    config_file(dir, &format!("dir = {data:?}\n{member}"))
}

#[test]
fn node_reports_its_recovery_and_stops_cleanly_on_a_signal() {
    let dir = temp_dir();
    let file = single_node_config(dir.path());
    for (signal, expected) in [("TERM", "new directory"), ("INT", "recovered 1 shard ")] {
        let mut node = Process::start(floe().arg("node").arg("--config").arg(&file));
        node.await_line(expected);
        node.await_line("serves on 127.0.0.1:");
        node.signal(signal);
        let (rest, status) = node.wait_with_output();
        assert!(status.success() && rest.contains("stopped"), "{status}: {rest}");
    }
    let verify = floe().args(["wal", "verify"]).arg(dir.path().join("data")).output().unwrap();
    assert!(verify.status.success(), "{verify:?}");
}

#[test]
fn configuration_errors_say_how_to_fix_them() {
    let dir = temp_dir();
    let error = |file: &Path| {
        let output = floe().arg("node").arg("--config").arg(file).output().unwrap();
        assert_eq!(output.status.code(), Some(2), "{output:?}");
        String::from_utf8(output.stderr).unwrap()
    };
    assert!(error(&dir.path().join("none.toml")).contains("floe config >"));
    let directory = error(dir.path());
    assert!(directory.contains("Is a directory") && !directory.contains("floe config"), "{directory}");
    assert!(error(&config_file(dir.path(), &"# ".repeat(1 << 20))).contains("too large for a configuration"));
    assert!(error(&config_file(dir.path(), "colour = 1")).contains("colour"));
    assert!(error(&config_file(dir.path(), "cores = 1")).contains("members"));
    let own = std::fs::read_to_string(single_node_config(dir.path())).unwrap();
    assert!(
        error(&config_file(dir.path(), &format!("cores = 0\n{own}"))).contains("cores: must be 1 to 1024")
    );
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let listen = format!("listen = \"{}\"\n{own}", taken.local_addr().unwrap());
    assert!(error(&config_file(dir.path(), &listen)).contains("stop the process that serves there"));
}

#[test]
fn local_cluster_fails_without_printing_endpoints_if_a_port_is_taken() {
    let dir = temp_dir();
    let port = consecutive_ports(3);
    let taken = std::net::TcpListener::bind(("127.0.0.1", port + 1)).unwrap();
    let mut local = floe();
    local.arg("local").arg("--dir").arg(dir.path()).args(["--port", &port.to_string()]);
    let output = output_of(&mut local);
    let stderr = String::from_utf8(output.stderr).unwrap();
    let named = format!("can't listen on {}", taken.local_addr().unwrap());
    assert!(stderr.contains(&named) && stderr.contains("another --port"), "{stderr}");
    assert!(output.stdout.is_empty() && output.status.code() == Some(2), "{:?}", output.stdout);
}

#[test]
fn local_cluster_does_not_restart_killed_nodes_and_its_nodes_exit_with_it() {
    let dir = temp_dir();
    let port = consecutive_ports(3);
    let start = || {
        Process::start(floe().arg("local").arg("--dir").arg(dir.path()).args(["--port", &port.to_string()]))
    };
    let mut local = start();
    local.await_line(&format!("export FLOE_ENDPOINTS=127.0.0.1:{port},"));
    let nodes: Vec<_> = (0..3).map(|_| parse_process_id(&local.await_line("serves on"))).collect();
    signal(nodes[1], "KILL");
    local.await_line("has exited");
    local.await_line("it isn't restarted");
    await_exit(nodes[1]);
    local.signal("TERM");
    let (rest, status) = local.wait_with_output();
    assert!(status.success() && rest.matches(": stopped").count() == 2, "{rest}");

    let mut local = start();
    let nodes: Vec<_> = (0..3).map(|_| parse_process_id(&local.await_line("serves on"))).collect();
    local.signal("KILL");
    for node in nodes {
        await_exit(node);
    }
}
