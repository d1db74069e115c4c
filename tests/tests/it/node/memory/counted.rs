//! [`CountedCluster`] runs nodes as processes that report the peak of their heaps (`tests/src/bin/counted-node`).

use crate::fixture::{GUARD, address, await_that, eventually, temp_dir};
use floe::Client;
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdout, Command, Stdio};
use tempfile::TempDir;

/// The lowest `memory_bytes` that a node accepts.
pub const MEMORY_MIB: usize = 128;
/// The most writes in one batch that a node with this memory accepts.
pub const BATCH_WRITES_MAX: usize = (MEMORY_MIB << 20) / 640;

/// A cluster whose two shards meet at the key `m`.
pub struct CountedCluster {
    nodes: Vec<Option<CountedNode>>,
    pub addresses: Vec<String>,
    settings: Vec<String>,
    dir: TempDir,
}

struct CountedNode {
    process: Child,
    peaks: BufReader<ChildStdout>,
}

impl Drop for CountedNode {
    fn drop(&mut self) {
        _ = self.process.kill();
        _ = self.process.wait();
    }
}

impl CountedCluster {
    pub fn start(count: usize, settings: &[&str]) -> Self {
        // The largest batches occupy a core of a debug build for a second.
        let common =
            ["boundaries=m", "clients_max=1000", "election_timeout_min=1500ms", "election_timeout_max=2s"];
        let settings = common.iter().chain(settings).map(|setting| setting.to_string());
        let mut cluster = Self {
            nodes: Vec::from_iter((0..count).map(|_| None)),
            addresses: Vec::from_iter((0..count).map(|_| address())),
            settings: settings.chain([format!("memory_bytes={MEMORY_MIB}MiB")]).collect(),
            dir: temp_dir(),
        };
        for at in 0..count {
            cluster.restart(at);
        }
        cluster
    }

    /// Starts a node, and kills it first if it is running.
    pub fn restart(&mut self, at: usize) {
        self.kill(at);
        let node = (at + 1).to_string();
        let mut process = Command::new(env!("CARGO_BIN_EXE_counted-node"))
            .arg(self.dir.path().join(&node))
            .args([node, self.addresses.join(",")])
            .args(&self.settings)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let peaks = BufReader::new(process.stdout.take().unwrap());
        self.nodes[at] = Some(CountedNode { process, peaks });
    }

    pub fn kill(&mut self, at: usize) {
        self.nodes[at] = None;
    }

    /// Connects a client that knows only this node at first.
    pub fn client(&self, at: usize) -> Client {
        eventually(|| Client::connect(&[&self.addresses[at]])).with_timeout(GUARD)
    }

    /// Checks that no running node has exceeded its memory since the last check.
    #[track_caller]
    pub fn check_peaks(&mut self, during: &str) {
        let mut peaks_mib = Vec::new();
        for node in self.nodes.iter_mut().flatten() {
            _ = writeln!(node.process.stdin.as_mut().unwrap());
            let mut line = String::new();
            node.peaks.read_line(&mut line).unwrap();
            let Ok(bytes) = line.trim().parse::<usize>() else { panic!("a node has died during {during}") };
            peaks_mib.push(bytes >> 20);
        }
        println!("{during}: {peaks_mib:?} MiB");
        assert!(
            peaks_mib.iter().all(|&mib| mib < MEMORY_MIB),
            "the peaks during {during} are {peaks_mib:?} MiB"
        );
    }

    /// Waits until the running nodes have applied everything that was committed before.
    pub fn await_applied(&self, client: &Client) {
        let running = self.addresses.iter().zip(&self.nodes).filter(|(_, node)| node.is_some());
        let versions =
            ["a", "z"].map(|key| (client.shard_of(key).0, eventually(|| client.delete_blocking(key))));
        for (address, _) in running {
            await_that("the node has applied its log", || {
                floe::remote::Connector::default().ask_status(address, GUARD).is_ok_and(|status| {
                    versions.iter().all(|&(shard, version)| {
                        status
                            .shards
                            .iter()
                            .any(|replica| replica.shard == shard && replica.applied >= version)
                    })
                })
            });
        }
    }
}
