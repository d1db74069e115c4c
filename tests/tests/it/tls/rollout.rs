//! Follows the manual's page on migrating a running cluster to TLS, under load.
//!
//! The page's shell blocks are run unchanged, and each block of settings is applied with a rolling restart. Once a
//! block has exported a client's TLS files, the load switches to a client that uses them.

use super::commands::{Shell, blocks_of};
use crate::fixture::{GUARD, Processes, eventually, holds};
use floe::Client;
use std::mem::DropGuard;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;

const WRITERS: u8 = 4;
/// The election timeouts are long, so that load from other tests does not cause elections.
const SETTINGS: &str = "shards = 6\nelection_timeout_min = \"2s\"\nelection_timeout_max = \"3s\"\n";

/// Starts a node with this section added to its settings, and with the variables that the shell has exported.
fn start(cluster: &mut Processes, shell: &Shell, node: usize, section: &str) {
    cluster.configure(node, &format!("{SETTINGS}{}", section.replace("node-1", &format!("node-{node}"))));
    let mut command = shell.command(&format!("exec floe node --config {node}.toml"));
    cluster[node].spawn(&mut command).await_line("serves on");
}

/// A background load of writes and reads. It never retries a request, and records every failure.
struct Load {
    client: Mutex<Client>,
    rounds: AtomicU64,
    failures: Mutex<Vec<String>>,
    is_over: AtomicBool,
}

impl Load {
    fn run(&self, writer: u8) {
        for round in (0_u64..).take_while(|_| !self.is_over.load(Ordering::Relaxed)) {
            let client = self.client.lock().unwrap().with_timeout(GUARD);
            let value = round.to_be_bytes();
            let keys = || (0..=u8::MAX).step_by(16).map(|first| [first, writer]);
            let puts = Vec::from_iter(keys().map(|key| client.put(key, value)));
            let mut failed =
                Vec::from_iter(puts.into_iter().filter_map(|put| Some(put.wait().err()?.to_string())));
            let gets = Vec::from_iter(keys().map(|key| client.get(key))).into_iter().map(|get| get.wait());
            failed.extend(
                gets.filter(|got| *got != Ok(Some(value.to_vec().into()))).map(|got| format!("{got:?}")),
            );
            self.failures.lock().unwrap().extend(failed);
            self.rounds.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn await_progress(&self) {
        let wanted = self.rounds.load(Ordering::Relaxed) + 5 * u64::from(WRITERS);
        eventually(|| (self.rounds.load(Ordering::Relaxed) >= wanted).ok_or("the load makes no progress"));
    }
}

#[test]
fn running_cluster_migrates_to_tls_without_failed_requests() {
    let mut shell = Shell::new();
    let mut cluster = Processes::prepare(shell.dir(), 3, SETTINGS);
    let addresses = cluster.addresses();
    shell.run(&format!("export FLOE_ENDPOINTS={}", addresses.join(",")));
    for node in 1..=3 {
        start(&mut cluster, &shell, node, "");
    }
    eventually(|| shell.try_run("floe status"));
    let client = Mutex::new(Client::connect(&addresses).unwrap());
    let load = Load { client, rounds: 0.into(), failures: Mutex::default(), is_over: false.into() };
    thread::scope(|scope| {
        // Stop the load even after a panic.
        let _end = DropGuard::new(&load, |load| load.is_over.store(true, Ordering::Relaxed));
        let load = &load;
        for writer in 0..WRITERS {
            scope.spawn(move || load.run(writer));
        }
        for (language, block) in blocks_of("changing-to-tls.md") {
            match &*language {
                "toml" => {
                    for node in 1..=3 {
                        cluster[node].stop();
                        start(&mut cluster, &shell, node, &block);
                        eventually(|| shell.try_run("floe status"));
                        load.await_progress();
                    }
                }
                "sh" => {
                    shell.run(&block);
                    let Some(files) = shell.client_files() else { continue };
                    *load.client.lock().unwrap() = Client::connect_with(&addresses, &files).unwrap();
                }
                // Any other block shows output that `floe status` must eventually print, apart from the dates.
                _ => {
                    for line in block.lines().map(|line| line.split(" until ").next().unwrap()) {
                        eventually(|| holds(shell.try_run("floe status")?, |output| output.contains(line)));
                    }
                }
            }
        }
    });
    assert_eq!(load.failures.into_inner().unwrap(), [""; 0], "in {:?} rounds", load.rounds);
    for address in &addresses {
        assert!(
            Client::connect(&[address])
                .expect_err("a client without TLS was accepted")
                .to_string()
                .contains("accepts only TLS")
        );
    }
}
