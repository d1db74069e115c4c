//! Many concurrent callers of `snapshot`, `snapshot_all` and `read`, through all nodes and alongside writers.
//!
//! The random operations accept a timeout, because faults explain it. These calls run in a healthy cluster, where
//! none may time out: neither a reader, whose snapshot competes with those of other nodes, nor a writer that the
//! snapshots pause.

use super::ClientPort;
use super::races::any_keys;
use super::workload::Attempt;
use crate::checker::Violation;
use crate::cluster::Cluster;
use crate::world::clock::{MS, SEC};
use floe_core::error::{ReadError, TransactError};
use floe_core::transaction::{Caller, SnapshotCache, Transaction};
use floe_raft::Nanos;
use floe_shard::KeyRange;
use floe_shard::transaction::Change;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard};

const WRITERS: usize = 4;

/// The size of the load.
#[derive(Clone, Copy)]
pub(crate) struct SnapshotLoad {
    pub readers: usize,
    pub calls_per_reader: usize,
    /// The timeout of each call, of readers and writers alike.
    pub timeout_ns: Nanos,
}

impl SnapshotLoad {
    /// The load with which every run ends.
    pub(super) const AFTER_HEALING: Self = Self { readers: 16, calls_per_reader: 3, timeout_ns: 5 * SEC };
}

/// How long the successful calls took.
#[derive(Debug, Default)]
pub(crate) struct Latencies {
    pub snapshots: Vec<Nanos>,
    pub commits: Vec<Nanos>,
}

/// What the readers and writers share.
struct Run {
    load: SnapshotLoad,
    readers_left: AtomicUsize,
    latencies: Mutex<Latencies>,
}

impl Cluster {
    /// Runs the load, and fails if a call times out.
    pub(crate) fn require_timely_snapshots(&mut self, load: SnapshotLoad) -> Result<Latencies, Violation> {
        let run = Arc::new(Run { load, readers_left: load.readers.into(), latencies: Mutex::default() });
        for _ in 0..WRITERS {
            self.spawn_operation(|port| run.clone().write(port), |_| {});
        }
        for _ in 0..load.readers {
            let ended = run.clone();
            self.spawn_operation(
                |port| run.clone().read(port),
                move |_| _ = ended.readers_left.fetch_sub(1, Relaxed),
            );
        }
        self.require_no_locks()?;
        Ok(std::mem::take(&mut run.latencies()))
    }
}

impl Run {
    fn latencies(&self) -> MutexGuard<'_, Latencies> {
        self.latencies.lock().expect("the lock is not poisoned")
    }

    fn caller(&self, port: &Arc<dyn ClientPort>) -> Caller {
        Caller { timeout_ns: self.load.timeout_ns, ..port.caller() }
    }

    fn on_timeout(&self, port: &Arc<dyn ClientPort>, call: &str) {
        let detail = format!("{call} times out after {} ms in a healthy cluster", self.load.timeout_ns / MS);
        port.checkers().fail("timely snapshots", detail);
    }

    /// Commits pairs of keys until the readers have finished.
    async fn write(self: Arc<Self>, port: Arc<dyn ClientPort>) {
        while self.readers_left.load(Relaxed) > 0 {
            let began = port.now();
            if self.commit(&port).await {
                self.latencies().commits.push(port.now() - began);
            } else if port.now() - began > self.load.timeout_ns / 2 {
                return self.on_timeout(&port, "a commit");
            }
            port.sleep(port.below(4 * MS)).await;
        }
    }

    async fn commit(&self, port: &Arc<dyn ClientPort>) -> bool {
        let [first, second] = any_keys(port);
        let mut changes = vec![Change::Put(first, "".into()), Change::Put(second, "".into())];
        changes.dedup();
        let attempt = Attempt::of(port, self.caller(port).begin());
        attempt.commit_buffered(attempt.write(changes)).await.is_ok()
    }

    /// Each reader is a client of its own, so only the nodes can combine the calls.
    async fn read(self: Arc<Self>, port: Arc<dyn ClientPort>) {
        let cache = Arc::<SnapshotCache>::default();
        for _ in 0..self.load.calls_per_reader {
            port.sleep(port.below(20 * MS)).await;
            let caller = self.caller(&port);
            let began = port.now();
            let ranges = match port.below(8) {
                0 => {
                    self.read_with_conflict(&port, &cache).await;
                    continue;
                }
                // This call may rest on the client, so its latency says little about the nodes.
                1 => {
                    if matches!(caller.snapshot_all(&cache, 0).await, Err(ReadError::TimedOut)) {
                        return self.on_timeout(&port, "`snapshot_all`");
                    }
                    continue;
                }
                2 | 3 => vec![port.any_range(16)],
                _ => vec![KeyRange::all()],
            };
            match caller.snapshot(ranges).await {
                Ok(_) => self.latencies().snapshots.push(port.now() - began),
                Err(ReadError::TimedOut) => return self.on_timeout(&port, "a snapshot"),
                Err(_) => {}
            }
        }
    }

    /// Calls `read` with a closure that reads many keys and later a range, so that the writers make it need a snapshot.
    async fn read_with_conflict(&self, port: &Arc<dyn ClientPort>, cache: &SnapshotCache) {
        let since = port.moment();
        let body = |transaction: Transaction| async move {
            let attempt = Attempt::since(port, transaction, since);
            let count = port.checkers().keys;
            let keys = Vec::from_iter((0..count).step_by(4).map(|at| port.key(at)));
            attempt.get_many(&keys).await?;
            port.sleep(10 * MS).await;
            attempt.read(port.any_range(16).into(), 0, false).await
        };
        if self.caller(port).read(cache, body).await == Err(TransactError::Read(ReadError::TimedOut)) {
            self.on_timeout(port, "`read`");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::RunPlan;
    use crate::world::machine::Machine;

    /// Starts three nodes of one core, whose disks usually take about this long for a sync.
    fn cluster(seed: u64, shards: u32, sync_ns: Nanos) -> Result<Cluster, Violation> {
        let mut plan = RunPlan { shards, cores: vec![1; 3], requests_max: 32_768, ..RunPlan::quiet(seed, 3) };
        plan.load.has_transactions = true;
        plan.machine = Machine::ModelStore;
        let mut cluster = Cluster::new(plan);
        cluster.wait_until_started()?;
        cluster.require_new_writes()?;
        for node in &mut cluster.world.nodes {
            node.disk.profile.latency_ns = sync_ns;
        }
        Ok(cluster)
    }

    fn p99_ms(mut latencies: Vec<Nanos>) -> Nanos {
        latencies.sort_unstable();
        latencies[(latencies.len() - 1) * 99 / 100] / MS
    }

    #[test]
    fn snapshots_through_all_nodes_have_no_long_tail_and_do_not_starve_commits() -> Result<(), Violation> {
        for (shards, readers, calls_per_reader) in [(16, 128, 4), (8, 1_280, 2)] {
            let load = SnapshotLoad { readers, calls_per_reader, timeout_ns: 20 * SEC };
            let Latencies { snapshots, commits } = cluster(1, shards, MS)?.require_timely_snapshots(load)?;
            let snapshot_ms = p99_ms(snapshots);
            let commit_ms = p99_ms(commits);
            assert!(
                snapshot_ms < 150 && commit_ms < 60,
                "{readers} readers: {snapshot_ms} ms, {commit_ms} ms"
            );
        }
        Ok(())
    }

    /// Some syncs take many times as long as the usual ones, so commits too may take seconds, and leaders give up. In
    /// the runs with 150 ms, the elections that follow outlast the usual timeout.
    #[test]
    fn snapshots_do_not_time_out_when_syncs_are_slow() -> Result<(), Violation> {
        for (seed, sync_ms, readers) in [(1, 75, 24), (4, 150, 3), (0, 150, 24)] {
            let load = SnapshotLoad { readers, calls_per_reader: 6, timeout_ns: 20 * SEC };
            cluster(seed, 8, sync_ms * MS)?.require_timely_snapshots(load)?;
        }
        Ok(())
    }
}
