//! Checks that a node sizes itself to the CPUs and the memory that its process was given.

use crate::docs::containers::{OWN_PID, in_namespaces};
use crate::fixture::{GUARD, Process, address, client_at, floe, temp_dir};
use floe::remote::Connector;
use std::fs::{self, File};
use std::path::Path;
use std::process::Command;

/// Starts a node in `dir/data`, and stops it once it serves. Returns its number of cores and its log output.
fn run(dir: &Path, mut command: Command) -> (usize, String) {
    let log = File::create(dir.join("log")).unwrap();
    let mut node = Process::start(command.current_dir(dir).env("RUST_LOG", "info").stderr(log));
    let line = node.await_line("serves on");
    let at = line.split_once("serves on ").unwrap().1.split_once(',').unwrap().0;
    (
        Connector::default().ask_status(at, GUARD).unwrap().cores.len(),
        fs::read_to_string(dir.join("log")).unwrap(),
    )
}

fn node(options: &str) -> Command {
    let mut command = floe();
    command.args(format!("node --dir data --listen {} {options}", address()).split(' '));
    command
}

/// Returns the CPUs on which a thread may run, given its directory in `/proc`.
fn allowed(thread: &Path) -> Vec<usize> {
    let status = fs::read_to_string(thread.join("status")).unwrap();
    let list = status.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:")).unwrap().trim();
    let ranges = list.split(',').map(|range| range.split_once('-').unwrap_or((range, range)));
    ranges.flat_map(|(first, last)| first.parse().unwrap()..=last.parse().unwrap()).collect()
}

#[test]
fn core_count_defaults_to_cpus_and_persists_until_changed() {
    // This memory budget allows at most three cores, which keeps the test small on a large machine.
    let new = |options: &str| node(&format!("--new --set log_memory_bytes=24MiB{options}"));
    let auto = std::thread::available_parallelism().unwrap().get().min(3);
    let dir = temp_dir();
    let other = if auto == 1 { 2 } else { 1 };
    let cores = |command| run(dir.path(), command).0;
    assert_eq!(cores(new("")), auto);
    assert_eq!(cores(new(&format!(" --set cores={other}"))), other);
    assert_eq!(cores(new("")), other);
    assert_eq!(cores(new(" --set cores=auto")), auto);

    let printed = String::from_utf8(floe().arg("config").output().unwrap().stdout).unwrap();
    for (line, expected) in [("", 1), ("cores = \"auto\"", auto)] {
        assert!(printed.contains(line));
        fs::write(dir.path().join("node.toml"), printed.replace("cores = \"auto\"", line)).unwrap();
        assert_eq!(cores(new(" --config node.toml")), expected, "{line}");
    }
}

#[test]
fn cores_are_pinned_within_cpu_affinity_mask() {
    let all = allowed(Path::new("/proc/self"));
    for given in [&all[all.len() - 1..], &all[all.len().saturating_sub(2)..]] {
        let dir = temp_dir();
        let inner = node("--new --set cores=3 --set pin_cores=true");
        let mut command = Command::new("taskset");
        command.arg("-c").arg(Vec::from_iter(given.iter().map(usize::to_string)).join(","));
        command.arg(inner.get_program()).args(inner.get_args()).current_dir(dir.path());
        let process = Process::start_node(command.env("RUST_LOG", "error"));
        for core in 0..3 {
            let name = format!("floe-n1-c{core}\n");
            let threads = fs::read_dir(format!("/proc/{}/task", process.id())).unwrap().flatten();
            let mut threads = threads.map(|thread| thread.path());
            let own =
                threads.find(|thread| fs::read_to_string(thread.join("comm")).is_ok_and(|is| is == name));
            assert_eq!(allowed(&own.unwrap()), [given[core % given.len()]], "core {core} within {given:?}");
        }
    }
}

/// The test mounts its own files over those of the node's cgroup, to simulate CPU and memory limits.
#[test]
fn node_respects_cpu_quota_and_warns_about_low_memory_and_tmpfs() {
    let start = |memory_mib: u64, more: &str| {
        let dir = temp_dir();
        let script = format!(
            "{OWN_PID}; echo 0::/pod > cgroup; mount --bind cgroup /proc/$pid/cgroup
             mkdir -p data groups/pod; touch groups/cgroup.controllers groups/pod/cgroup.controllers
             echo 150000 100000 > groups/pod/cpu.max; echo {} > groups/pod/memory.max
             mount --bind groups /sys/fs/cgroup; {more}
             exec floe node --new --dir data $options --listen {}",
            memory_mib << 20,
            address()
        );
        in_namespaces(dir.path(), &script).map(|command| run(dir.path(), command))
    };
    let Some((cores, log)) = start(1024, "") else { return };
    assert_eq!(cores, 1, "a quota of one and a half processors");
    assert!(log.contains("add up to 509 MiB") && !log.contains("cgroup allows"), "{log}");
    let kind = Command::new("stat").args(["-fc%T", env!("CARGO_TARGET_TMPDIR")]).output().unwrap().stdout;
    assert_eq!(log.contains("on tmpfs"), kind == b"tmpfs\n", "{log}");
    let (_, log) = start(256, "options=--set=memory_bytes=512MiB; mount -t tmpfs floe-test data").unwrap();
    assert!(log.contains("the cgroup allows 256 MiB") && log.contains("data is on tmpfs"), "{log}");
}

#[test]
fn node_accepts_writes_on_file_system_that_reports_no_size() {
    let dir = temp_dir();
    let at = address();
    let script = format!(
        "mkdir data; mount -t ramfs floe-test data; exec floe node --new --dir data --set cores=1 --listen {at}"
    );
    let Some(mut command) = in_namespaces(dir.path(), &script) else { return };
    let _node = Process::start_node(&mut command);
    let client = client_at(&at);
    client.put_blocking("key", "value").unwrap();
    let report = client.admin().compact_blocking(.., |_| {}).unwrap();
    assert!(report.failures.is_empty(), "{report:?}");
}
