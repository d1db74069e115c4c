//! Injects file corruption and disk faults into one node at a time, in a cluster of real nodes with the durable store.
//! A seed determines the client's calls (`caller.rs`), the operator's concurrent actions, and which file is corrupted
//! and how (`files.rs`). It does not determine how threads interleave, so reproducing a failure may take several runs.
//!
//! Each seed begins with transient and persistent I/O errors, which must not cause any replica to be replaced. The
//! caller also follows a watch and writes rows that expire. `.ci/large` tries many seeds:
//!
//! ```sh
//! HARM_SEEDS=0..200 HARM_JOBS=4 cargo test --workspace --test it harm::
//! ```

mod caller;
mod files;

use self::files::Corruption;
use crate::fixture::{GUARD, floe, retry_until, temp_dir};
use crate::storage::corruption::{IoErrors, metric};
use crate::storage::full_disk::Mount;
use crate::transactions::backups::backdate_checkpoints;
use floe::remote::Connector;
use floe::testing::Cluster;
use floe::{Admin, CheckOptions, FindingKind, NodeId};
use floe_checker::random::Random;
use std::collections::BTreeSet;
use std::fmt::Debug;
use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::{Mutex, mpsc};
use std::thread::{self, sleep};
use std::time::Duration;

const NODES: u64 = 4;

/// Retries until `attempt` returns `Ok`, and fails the test after `GUARD`.
#[track_caller]
fn within_guard<T, E: Debug>(what: &str, mut attempt: impl FnMut() -> Result<T, E>) -> T {
    retry_until(GUARD, Duration::from_millis(100), || attempt().map_err(|error| (what, error)))
}

struct Operator {
    cluster: Cluster,
    admin: Admin,
    dirs: Vec<PathBuf>,
    /// One small file system per node. This is empty if the test cannot mount file systems.
    disks: Vec<Mount>,
    random: Random,
    /// The nodes whose files were corrupted. No other node may ever need a repair.
    corrupted: BTreeSet<u64>,
    /// The actions so far, which are printed if the seed fails.
    history: Vec<String>,
    /// Receives one message for each call that the caller has finished.
    calls: mpsc::Receiver<()>,
}

impl Operator {
    fn new(parent: &std::path::Path, mut random: Random, calls: mpsc::Receiver<()>) -> Self {
        let disks = Vec::from_iter((0..NODES).map_while(|_| Mount::new(60 << 20)));
        let home = |at: usize| {
            disks.get(at).map_or(parent, |disk| disk.path().as_ref()).join(format!("node-{}", at + 1))
        };
        let dirs = Vec::from_iter((0..NODES as usize).map(home));
        let cluster = Cluster::start_in(parent, NODES, |node, builder| {
            builder
                .configure(|config| config.dir.clone_from(&dirs[node as usize - 1]))
                .boundaries([caller::key(100), caller::key(200)])
                .set("cores", random.between(1, 2))
                .set("flush_log_bytes", random.between(16, 64) << 10)
                .set("store.compact_after_tables", random.between(2, 6))
                // Only even nodes have prefix filters, so SSTables move between nodes with different settings.
                .set("store.key_version_bytes", 1 - node % 2)
                .set("store.cache_bytes", "1MiB")
                .set("store.open_files_max", 16)
                .set("scrub_period", random.pick(&["5s", "never"]))
                .set("wal.segment_bytes_min", "256KiB")
                .set("wal.segment_bytes_max", "256KiB")
                .set("wal.bytes_max", "1MiB")
        })
        .unwrap();
        let admin = cluster.connect().unwrap().with_timeout(Duration::from_secs(3)).admin();
        Self { cluster, admin, dirs, disks, random, corrupted: BTreeSet::new(), history: Vec::new(), calls }
    }

    fn run(&mut self) {
        self.inject_io_errors();
        for _ in 0..2 {
            let victim = self.random.between(1, NODES);
            self.operate(3);
            if self.random.one_in(6) && !self.disks.is_empty() {
                self.history.push(format!("the disk of node {victim} is filled"));
                let filler = self.disks[victim as usize - 1].fill();
                self.operate(4);
                fs::remove_file(filler).unwrap();
            } else {
                for _ in 0..self.random.between(1, 3) {
                    self.corrupt_file(victim);
                }
                self.operate(4);
            }
            // Restart the node, because some files are only read at startup, and the cache hides corruption in others.
            self.reopen(victim);
            within_guard("the cluster is not healthy", || self.check_healthy(Some(victim)));
        }
    }

    fn inject_io_errors(&mut self) {
        // Wait until the nodes have SSTables.
        self.await_calls(30);
        let victim = self.random.between(1, NODES);
        let dir = self.dirs[victim as usize - 1].clone();
        // Restart the node, because SSTables that are already open would keep working.
        self.reopen(victim);
        self.history.push(format!("node {victim} has transient I/O errors"));
        for _ in 0..5 {
            let errors = IoErrors::begin(&dir);
            sleep(Duration::from_millis(self.random.between(1, 100)));
            drop(errors);
            self.await_calls(2);
        }
        self.history.push(format!("node {victim} has persistent I/O errors"));
        let errors = IoErrors::begin(&dir);
        self.await_calls(40);
        self.assert_no_healthy_replica_is_replaced();
        within_guard("no check succeeds", || self.admin.check_blocking(&CheckOptions::default(), |_| {}));
        drop(errors);
        within_guard("the cluster doesn't recover from I/O errors", || self.check_healthy(None));
        // A restart removes the files that could not be deleted during the errors.
        self.reopen(victim);
    }

    /// A restart resets a node's metrics, so this is also called before each stop.
    fn assert_no_healthy_replica_is_replaced(&self) {
        for engine in self.cluster.engines().filter(|engine| !self.corrupted.contains(&engine.node().0)) {
            let counts = ["replicas_damaged", "replicas_repaired"].map(|name| metric(engine, name));
            assert_eq!(counts, [0, 0], "node {} was not corrupted: {:?}", engine.node(), engine.status());
        }
    }

    /// Waits until the caller has finished `count` more calls.
    fn await_calls(&self, count: usize) {
        self.calls.try_iter().count();
        for _ in 0..count {
            self.calls.recv().expect("the caller has failed");
        }
    }

    /// Performs random splits, merges, moves, leadership transfers and restarts. The cluster may reject them, but the
    /// caller must make progress after each.
    fn operate(&mut self, actions: usize) {
        for _ in 0..actions {
            let (shard, range) = self.random.pick(&self.admin.shards()).clone();
            let key = caller::key(self.random.below(caller::KEYS));
            let node = self.random.between(1, NODES);
            let description = match self.random.below(6) {
                0 | 1 => format!("split at {key}: {:?}", self.admin.split_blocking(&key)),
                2 => format!("merge of {shard}: {:?}", self.admin.merge_blocking(&range.start)),
                3 => {
                    let voters = self
                        .admin
                        .explain(shard)
                        .wait()
                        .map(|explanation| explanation.voters)
                        .unwrap_or_default();
                    let to = NodeId((1..=NODES).find(|node| !voters.contains(node)).unwrap_or(node));
                    format!(
                        "move of {shard} from {node} to {to}: {:?}",
                        self.admin.move_replica_blocking(shard, NodeId(node), to)
                    )
                }
                4 => format!(
                    "{node} is to lead {shard}: {:?}",
                    self.admin.transfer_leadership(shard, NodeId(node)).wait()
                ),
                _ => {
                    self.reopen(node);
                    "the node is running again".into()
                }
            };
            self.history.push(description);
            self.await_calls(15);
        }
    }

    fn reopen(&mut self, node: u64) {
        self.assert_no_healthy_replica_is_replaced();
        self.history.push(format!("node {node} is opened again"));
        self.cluster.restart(node).unwrap();
    }

    fn corrupt_file(&mut self, node: u64) {
        self.assert_no_healthy_replica_is_replaced();
        self.corrupted.insert(node);
        let corruption = Corruption::draw(&mut self.random);
        let dir = &self.dirs[node as usize - 1];
        let is_stopped = corruption.may_stop_node() || self.random.one_in(2);
        if is_stopped {
            self.cluster.stop(node);
        }
        let file = corruption.apply(dir, &self.dirs[(node % NODES) as usize], &mut self.random.fork());
        self.history.push(format!(
            "node {node}, {}: {corruption:?} of {file:?}",
            if is_stopped { "stopped" } else { "running" }
        ));
        let Some(Err(error)) = is_stopped.then(|| self.cluster.restart(node)) else { return };
        let name = file.as_ref().and_then(|file| file.file_name()?.to_str());
        assert!(
            corruption.may_stop_node() && name.is_some_and(|name| error.to_string().contains(name)),
            "{error}"
        );
        self.history.push(format!("the node is replaced, as the manual says: {error}"));
        self.command("evict", node);
        fs::remove_dir_all(dir).unwrap();
        self.cluster.restart(node).unwrap();
        self.command("admit", node);
    }

    fn command(&self, name: &str, node: u64) {
        let output = floe()
            .args([name, &node.to_string(), "--endpoints", &self.cluster.addresses().join(",")])
            .output()
            .unwrap();
        assert!(output.status.success(), "floe {name}: {output:?}");
    }

    /// Returns `Ok` if the cluster is settled and fully replicated, and all replicas agree. Panics if a replica on a
    /// node other than `victim` needs a repair.
    fn check_healthy(&self, victim: Option<u64>) -> Result<(), Box<dyn std::error::Error>> {
        self.assert_no_healthy_replica_is_replaced();
        let status = self.admin.status().wait()?;
        let replicas = self.cluster.engines().flat_map(|engine| engine.status().shards);
        let faulty = Vec::from_iter(replicas.filter(|replica| !replica.fault.is_empty()));
        assert_eq!(self.cluster.engines().find_map(floe::Engine::failure), None);
        if !status.is_settled || status.under_replicated > 0 || !faulty.is_empty() {
            return Err(format!("{faulty:?} in {status:?}").into());
        }
        let findings = self.admin.check_blocking(&CheckOptions::default(), |_| {})?.findings;
        assert!(
            findings
                .iter()
                .all(|finding| finding.kind == FindingKind::Unchecked || Some(finding.node) == victim),
            "{findings:?}"
        );
        findings.is_empty().ok_or_else(|| format!("{findings:?}").into())
    }

    /// A node that restarted at the end of a backup keeps its checkpoints for an hour. This lets that hour pass.
    /// Checkpoints that were used after the restart should have been released, so they are left for the check to find.
    fn expire_unreleased_checkpoints(&mut self) {
        for node in 1..=NODES {
            let uptime = Duration::from_millis(self.cluster.engine(node).status().uptime_ms);
            let held = Connector::default().ask_checkpoints(self.cluster.address(node), GUARD).unwrap();
            if held.is_some_and(|held| held.unused_for >= uptime) {
                self.history.push(format!("the checkpoints of node {node} expire"));
                self.assert_no_healthy_replica_is_replaced();
                self.cluster.stop(node);
                backdate_checkpoints(&self.dirs[node as usize - 1], Duration::from_secs(3600));
                self.cluster.restart(node).unwrap();
            }
        }
    }

    fn assert_no_orphaned_files(&mut self) {
        self.expire_unreleased_checkpoints();
        within_guard("the cluster is not healthy at the end", || self.check_healthy(None));
        for (engine, dir) in self.cluster.engines().zip(&self.dirs) {
            within_guard("files are left over", || files::check_no_orphans(dir, &engine.status()));
        }
    }
}

/// Runs one seed, and returns whether it passed.
fn run(seed: u64) -> bool {
    let dir = temp_dir();
    let mut random = Random::new(seed);
    let (called, calls) = mpsc::channel();
    let mut operator = Operator::new(dir.path(), random.fork(), calls);
    let mut caller = caller::Caller::new(operator.cluster.connect().unwrap(), random);
    let calling = thread::Builder::new().name(format!("seed {seed}'s caller")).spawn(move || {
        while called.send(()).is_ok() {
            caller.call();
            sleep(Duration::from_millis(10));
        }
        caller.finish();
    });
    let has_run = catch_unwind(AssertUnwindSafe(|| operator.run())).is_ok();
    operator.calls = mpsc::channel().1;
    let passes = calling.unwrap().join().is_ok()
        && has_run
        && catch_unwind(AssertUnwindSafe(|| operator.assert_no_orphaned_files())).is_ok();
    if !passes {
        let statuses =
            Vec::from_iter(operator.cluster.engines().map(|engine| format!("{:?}", engine.status())));
        eprintln!("seed {seed} FAILED:\n  {}", [operator.history, statuses].concat().join("\n  "));
    }
    passes
}

#[test]
fn corrupted_minority_loses_no_rows_and_is_repaired() {
    let setting = |name, default: &str| std::env::var(name).unwrap_or(default.into());
    let ends =
        Vec::from_iter(setting("HARM_SEEDS", "0..1").split("..").map(|end| end.parse::<u64>().unwrap()));
    let seeds = Mutex::new(ends[0]..ends[1]);
    let failed = Mutex::new(Vec::new());
    let passes = |seed| {
        thread::Builder::new()
            .name(format!("seed {seed}"))
            .spawn(move || run(seed))
            .unwrap()
            .join()
            .unwrap_or(false)
    };
    let (_keep_busy, until_dropped) = mpsc::channel::<()>();
    // Without chosen seeds, this runs beside the other tests, which keep the CPUs busy enough.
    if std::env::var_os("HARM_SEEDS").is_some() {
        thread::spawn(move || while until_dropped.try_recv() == Err(mpsc::TryRecvError::Empty) {});
    }
    thread::scope(|scope| {
        for _ in 0..setting("HARM_JOBS", "2").parse().unwrap() {
            let seeds = std::iter::from_fn(|| seeds.lock().unwrap().next());
            scope.spawn(|| {
                for seed in seeds.filter(|&seed| !passes(seed)) {
                    failed.lock().unwrap().push(seed);
                }
            });
        }
    });
    assert_eq!(failed.into_inner().unwrap(), [0; 0], "these seeds have failed");
}
