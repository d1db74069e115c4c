//! A node whose data directory is lost, in real processes: nobody takes what comes back under its number with an empty
//! one or an older copy, and what is said then leads back to three full replicas.

use crate::processes::{GUARD, Process, floe, temp_dir};
use floe::remote::{ask_status, ask_to_forget_store};
use floe::{Client, NodeId, ScanOptions};
use floe_core::boot_record::BootRecord;
use floe_tests::ports::free_ports;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Output;
use std::thread;
use std::time::{Duration, Instant};

const SHARDS: usize = 16;

/// Nodes in processes of their own, numbered from 1.
pub(crate) struct Cluster {
    dir: PathBuf,
    pub(crate) addresses: Vec<String>,
    pub(crate) nodes: Vec<Option<Process>>,
}

impl Cluster {
    /// Starts all of them.
    pub(crate) fn start(dir: &Path, count: usize, shards: usize) -> Self {
        let mut cluster = Self::prepare(dir, count, shards);
        (1..=count).for_each(|node| cluster.restart(node));
        cluster
    }

    /// Writes their settings and starts none.
    pub(crate) fn prepare(dir: &Path, count: usize, shards: usize) -> Self {
        let addresses: Vec<_> = free_ports(count).iter().map(|port| format!("127.0.0.1:{port}")).collect();
        let members = |(node, address)| format!("[[members]]\nnode = {node}\naddress = \"{address}\"\n");
        let members: String = (1..).zip(&addresses).map(members).collect();
        for node in 1..=count {
            let data = dir.join(format!("data-{node}"));
            let text = format!("node = {node}\nshards = {shards}\ndir = {data:?}\n{members}");
            fs::write(dir.join(format!("{node}.toml")), text).unwrap();
        }
        Self { dir: dir.to_owned(), addresses, nodes: (0..count).map(|_| None).collect() }
    }

    /// Ends a node and empties its directory.
    pub(crate) fn wipe(&mut self, node: usize) {
        self.kill(node);
        fs::remove_dir_all(self.dir.join(format!("data-{node}"))).unwrap();
    }

    pub(crate) fn kill(&mut self, node: usize) {
        self.nodes[node - 1] = None;
    }

    pub(crate) fn restart(&mut self, node: usize) {
        self.kill(node);
        let log =
            File::options().create(true).append(true).open(self.dir.join(format!("{node}.log"))).unwrap();
        let mut command = floe();
        command.env("RUST_LOG", "warn").stderr(log).arg("node").arg("--config");
        let mut process = Process::start(command.arg(self.dir.join(format!("{node}.toml"))));
        process.await_line("serves on");
        self.nodes[node - 1] = Some(process);
    }

    /// Whether a node has noted the directory that another one has now.
    pub(crate) fn knows_directory(&self, node: usize, other: usize) -> bool {
        let read = |node, file| fs::read(self.dir.join(format!("data-{node}/{file}"))).unwrap();
        let store = BootRecord::decode(&read(other, "node.floe")).unwrap().store_uuid.to_le_bytes();
        read(node, "peers.floe").windows(store.len()).any(|part| part == store)
    }

    pub(crate) fn log(&self, node: usize) -> String {
        fs::read_to_string(self.dir.join(format!("{node}.log"))).unwrap()
    }

    pub(crate) fn run(&self, command: &[&str]) -> Output {
        floe().args(command).args(["--endpoints", &self.addresses.join(",")]).output().unwrap()
    }

    /// What it prints; it must succeed.
    pub(crate) fn says(&self, command: &[&str]) -> String {
        let output = self.run(command);
        assert!(output.status.success(), "{command:?}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// What it complains of; it must fail.
    pub(crate) fn fails(&self, command: &[&str]) -> String {
        let output = self.run(command);
        assert!(matches!(output.status.code(), Some(1 | 2)), "{command:?}: {output:?}");
        String::from_utf8(output.stderr).unwrap()
    }

    pub(crate) fn client(&self) -> Client {
        Client::connect(&self.addresses).unwrap().with_timeout(GUARD)
    }

    /// Writes a row into each part of the key space, and reads all rows that such calls have written.
    fn write_and_read(&self, round: u8) {
        let client = self.client();
        for first in 0..=255 {
            // Nobody knows what became of a write that was on its way to a node that is killed; again does no harm.
            while let Err(error) = client.put_blocking([first, round], [round; 300]) {
                assert!(!error.is_surely_not_done(), "{first} of round {round}: {error}");
            }
        }
        let rows = client.scan_blocking(ScanOptions::default()).unwrap();
        assert_eq!(rows.len(), 256 * (usize::from(round) + 1), "after round {round}");
        assert!(rows.iter().all(|row| row.value.value[..] == [row.key[1]; 300]));
    }
}

pub(crate) fn await_that(what: &str, holds: impl Fn() -> bool) {
    let until = Instant::now() + GUARD;
    while !holds() {
        assert!(Instant::now() < until, "it never comes about that {what}");
        thread::sleep(Duration::from_millis(50));
    }
}

#[test]
fn a_node_whose_directory_is_lost_is_refused_and_what_is_said_then_brings_it_back() {
    let dir = temp_dir();
    let mut cluster = Cluster::start(dir.path(), 3, SHARDS);
    cluster.write_and_read(0);
    cluster.wipe(3);
    cluster.restart(3);
    for node in [1, 2] {
        // Three words of the sentence are all that the log may break.
        let said = || {
            ["another store than before", "floe evict 3", "floe admit 3"]
                .map(|part| cluster.log(node).contains(part))
        };
        await_that("its peers say what to do", || said() == [true; 3]);
        let early = ask_to_forget_store(&cluster.addresses[node - 1], NodeId(3), GUARD).unwrap_err();
        assert!(early.contains("has node 3 as a member of shard"), "{early}");
    }
    // Whoever can't ask another node at first isn't kept waiting by one that is cut off.
    let client = Client::connect(&cluster.addresses[2..]).unwrap().with_timeout(GUARD);
    let begun = Instant::now();
    for first in [0, 64, 128, 192] {
        client.delete_blocking([first, 9]).unwrap();
    }
    assert!(begun.elapsed() < GUARD / 2, "four writes took {:?}", begun.elapsed());
    cluster.write_and_read(1);
    let lost = cluster.nodes[2].as_mut().unwrap().await_line("node 3 takes no part: n3 has another store");
    assert!(lost.contains("`floe evict 3`, then `floe admit 3`"), "{lost}");
    let status = cluster.fails(&["status"]);
    assert!(status.contains(lost.trim_end()), "{status}");
    let lost = ask_status(&cluster.addresses[2], GUARD).unwrap();
    assert!(lost.shards.is_empty(), "it founds nothing by itself: {lost:?}");
    let early = cluster.fails(&["admit", "--patience", "1", "3"]);
    assert!(
        early.contains("node 3 is a member of shard") && early.contains("run `floe evict 3` first"),
        "{early}"
    );

    assert!(
        cluster
            .says(&["evict", "3"])
            .contains("member of no shard; each shard has at least 2 of its 3 replicas")
    );
    cluster.write_and_read(2);
    let back = cluster.nodes[2].as_mut().unwrap().await_line("founds nothing");
    assert!(back.contains("`floe evict 3`, then `floe admit 3`"), "{back}");
    assert!(cluster.says(&["status"]).contains("16 shards have fewer than 3 voters: `floe admit NODE`"));
    cluster.says(&["admit", "3"]);
    let admitted = ask_status(&cluster.addresses[2], GUARD).unwrap();
    assert!(
        admitted.shards.iter().all(|shard| shard.applied > 1),
        "each votes once it has caught up: {admitted:?}"
    );
    assert!(cluster.says(&["admit", "3"]).contains("no shard lacks a replica"));
    assert!(!cluster.says(&["status"]).contains("fewer than"));

    // A majority that needs it: it votes, has all rows, and is known under its new store.
    cluster.restart(3);
    cluster.kill(1);
    cluster.write_and_read(3);
    let refused = cluster.fails(&["evict", "--patience", "1", "3"]);
    for part in ["16 shards are left, and nothing moves", "node 1 doesn't answer at", "start it"] {
        assert!(refused.contains(part), "two of three can't lose one: {refused}");
    }
    assert!(cluster.fails(&["admit", "1"]).contains("start it first"));
    assert!(cluster.fails(&["evict", "9"]).contains("there is no node 9; the cluster's nodes are 1, 2, 3"));
    cluster.write_and_read(4);
}

pub(crate) fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        let (from, to) = (entry.path(), to.join(entry.file_name()));
        match from.is_dir() {
            true => copy_dir(&from, &to),
            false => assert!(fs::copy(&from, &to).is_ok()),
        }
    }
}

#[test]
fn a_node_with_an_older_copy_of_its_directory_is_refused_and_what_is_said_then_brings_it_back() {
    let dir = temp_dir();
    let mut cluster = Cluster::start(dir.path(), 3, SHARDS);
    let [data, old] = ["data-3", "old"].map(|name| dir.path().join(name));
    cluster.write_and_read(0);
    cluster.kill(3);
    copy_dir(&data, &old);
    cluster.restart(3);
    cluster.write_and_read(1);
    cluster.kill(3);
    fs::remove_dir_all(&data).unwrap();
    copy_dir(&old, &data);
    // However often it is started.
    for round in [2, 3] {
        cluster.restart(3);
        for node in [1, 2, 3] {
            let said = || {
                ["n3 runs on an older copy", "floe evict 3", "empty its `dir`", "floe admit 3"]
                    .map(|part| cluster.log(node).contains(part))
            };
            await_that("each node's log says what to do", || said() == [true; 4]);
        }
        // It says so at each start.
        fs::write(dir.path().join("3.log"), "").unwrap();
        let status = cluster.fails(&["status"]);
        assert!(status.contains("n3 runs on an older copy"), "{status}");
        cluster.write_and_read(round);
        let apart = ask_status(&cluster.addresses[2], GUARD).unwrap();
        assert!(apart.shards.iter().all(|shard| shard.leader == 0), "nobody talks to it: {apart:?}");
    }

    cluster.says(&["evict", "3"]);
    cluster.kill(3);
    fs::remove_dir_all(&data).unwrap();
    cluster.restart(3);
    cluster.says(&["admit", "3"]);
    assert!(!cluster.says(&["status"]).contains("FAULTY"));
    cluster.kill(1);
    cluster.write_and_read(4);
}

#[test]
fn an_eviction_does_not_wait_for_a_node_that_was_evicted_before() {
    let dir = temp_dir();
    let mut cluster = Cluster::start(dir.path(), 3, 1);
    crate::elastic::await_rest(&cluster.client(), 3);
    cluster.says(&["evict", "3"]);
    cluster.kill(3);
    cluster.says(&["evict", "2"]);
}

/// Both nodes are voters of the meta shard, and only node 1 has the other shard.
#[test]
fn a_node_is_evicted_and_admitted_without_the_meta_shard() {
    let dir = temp_dir();
    let mut cluster = Cluster::start(dir.path(), 2, 1);
    let client = cluster.client();
    crate::elastic::await_rest(&client, 2);
    client.put_blocking("ice", "floe").unwrap();
    let leave = [floe::MemberChange { node: NodeId(2), to: floe::Seat::Vacant }];
    await_that("node 2 leaves the shard", || {
        client.change_members(floe::ShardId(1), &leave, false).wait().is_ok()
            || ask_status(&cluster.addresses[1], GUARD).unwrap().shards.is_empty()
    });
    cluster.wipe(2);
    cluster.restart(2);
    let evicted = cluster.run(&["evict", "2"]);
    let said = String::from_utf8_lossy(&evicted.stderr);
    assert!(evicted.status.success() && said.contains("hasn't noted the eviction"), "{evicted:?}");
    assert!(cluster.says(&["admit", "2"]).contains("has caught up, and votes"));
    // The shard needs both nodes now.
    cluster.restart(1);
    assert_eq!(cluster.client().get_blocking("ice").unwrap().unwrap(), "floe");
}
