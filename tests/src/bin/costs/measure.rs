//! Starts a cluster in this process, and measures what an operation costs its nodes and its callers together.

use crate::Result;
use floe::testing::Cluster;
use floe::{Client, WriteBatch};
use floe_os::clock::cpu_ns;
use std::time::{Duration, Instant};

/// An operation is measured in this many rounds. The cheapest one counts, because noise only adds to a cost.
const ROUNDS: usize = 3;
const ROUND: Duration = Duration::from_millis(300);

/// The average cost of one operation.
#[derive(Clone, Copy)]
pub struct Cost {
    pub cpu_ns: f64,
    /// The number of Raft entries. Unlike CPU time, it does not depend on the machine's load.
    pub log_entries: f64,
}

/// A cluster, and an embedded client of its first node.
pub struct Setup {
    pub client: Client,
    cluster: Cluster,
}

/// The key of a row. Keys sort by their number.
pub fn key(row: usize) -> String {
    format!("rows/{row:08}")
}

impl Setup {
    /// Starts a cluster whose shards begin at these keys, and waits until all of them serve.
    pub fn start(nodes: u64, boundaries: &[String]) -> Result<Self> {
        let cluster = Cluster::start_with(nodes, |_, node| {
            // The nodes share the CPUs with many callers, which must not cause elections.
            let node =
                node.set("cores", 1).set("election_timeout_min", "1s").set("election_timeout_max", "2s");
            if boundaries.is_empty() { node.set("shards", 1) } else { node.boundaries(boundaries) }
        })?;
        let client = cluster.client(1).with_timeout(Duration::from_secs(60));
        client.get_many_blocking(boundaries.iter().map(String::as_str).chain(["\0"]))?;
        Ok(Self { client, cluster })
    }

    /// Starts one node with one shard that has this many rows in SSTables.
    pub fn with_rows(rows: usize) -> Result<Self> {
        let setup = Self::start(1, &[])?;
        setup.write_each(rows, |batch, row| _ = batch.put(key(row), vec![7; 50]))?;
        setup.client.admin().compact_blocking(.., |_| {})?;
        Ok(setup)
    }

    /// Starts one node with this many shards, each of which has one row.
    pub fn with_shards(shards: usize) -> Result<Self> {
        let setup = Self::start(1, &Vec::from_iter((1..shards).map(key)))?;
        for put in Vec::from_iter((0..shards).map(|row| setup.client.put(key(row), ""))) {
            put.wait()?;
        }
        Ok(setup)
    }

    /// Writes batches within one shard, to which `add` adds the changes for each of `count` numbers.
    pub fn write_each(&self, count: usize, add: impl Fn(&mut WriteBatch, usize)) -> Result {
        for first in (0..count).step_by(200) {
            let mut batch = WriteBatch::new();
            for number in first..count.min(first + 200) {
                add(&mut batch, number);
            }
            self.client.write_blocking(&batch)?.written()?;
        }
        Ok(())
    }

    /// Measures an operation of a single caller. Each call gets another number.
    pub fn cost_of(&self, operation: impl Fn(&Client, usize) -> Result + Sync) -> Result<Cost> {
        self.cost_with_callers(1, operation)
    }

    /// Measures an operation that this many callers repeat concurrently. Each call gets another number.
    pub fn cost_with_callers(
        &self,
        callers: usize,
        operation: impl Fn(&Client, usize) -> Result + Sync,
    ) -> Result<Cost> {
        let log_entries = || self.cluster.engines().map(|engine| engine.metrics().proposals).sum::<u64>();
        let mut cheapest = Cost { cpu_ns: f64::MAX, log_entries: f64::MAX };
        for round in 0..ROUNDS {
            let entries_before = log_entries();
            let cpu_before = cpu_ns();
            let call = |caller, count| operation(&self.client, (count * callers + caller) * ROUNDS + round);
            let calls = repeat_for(ROUND, callers, call)? as f64;
            cheapest.cpu_ns = cheapest.cpu_ns.min((cpu_ns() - cpu_before) as f64 / calls);
            cheapest.log_entries = cheapest.log_entries.min((log_entries() - entries_before) as f64 / calls);
        }
        Ok(cheapest)
    }
}

/// Repeats a call on one thread per caller, at least once on each. It gets the caller's number and how many calls that
/// caller has made. Returns the number of all calls.
pub fn repeat_for(
    duration: Duration,
    callers: usize,
    call: impl Fn(usize, usize) -> Result + Sync,
) -> Result<usize> {
    let until = Instant::now() + duration;
    let repeat = |caller| {
        let mut count = 0;
        while count == 0 || Instant::now() < until {
            call(caller, count)?;
            count += 1;
        }
        Ok(count)
    };
    std::thread::scope(|scope| {
        let threads = Vec::from_iter((0..callers).map(|caller| scope.spawn(move || repeat(caller))));
        threads.into_iter().map(|thread| thread.join().expect("a caller has panicked")).sum()
    })
}
