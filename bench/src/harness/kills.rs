//! Provides the cluster for the transaction benchmarks.
//!
//! By default it has three nodes in this process, which `--remote` reaches over TCP. With `--kills`, the nodes are
//! child processes that are killed in turn. With `--endpoints`, an existing cluster is used.

use crate::common::error::BenchError;
use crate::common::options::Endpoints;
use crate::common::setup::{Route, Setup, Store};
use crate::harness::processes::{FloeOption, NodeProcesses};
use crate::load::external::ExternalCluster;
use crate::load::local_cluster::{LocalCluster, NodeLayout};
use crate::load::nodes::Nodes as _;
use crate::load::worker::Target;
use crate::measure::usage;
use clap::Args;
use serde::Serialize;
use std::path::Path;
use std::thread;
use std::time::Duration;

const NODES: usize = 3;
/// How long a killed node stays down. This is longer than the time to live of a prepared transaction, so the other
/// nodes have to recover the transactions that it left behind.
const DOWNTIME: Duration = Duration::from_secs(2);

/// A function that performs all kills, spread over roughly the given number of seconds.
pub type Kill<'a> = &'a mut dyn FnMut(f64) -> Result<(), BenchError>;

/// A function that returns the CPU time of this process, plus that of the nodes when `--endpoints` is used.
pub type CpuTime<'a> = &'a (dyn Fn() -> Duration + Sync);

/// The options that select the cluster.
#[derive(Args, Clone, Debug, Default, Serialize)]
pub struct Kills {
    /// Run the nodes as processes, and kill one this many times, in round-robin order. The reported CPU time then
    /// excludes the nodes
    #[arg(long, default_value_t = 0, conflicts_with = "endpoints")]
    kills: u16,
    /// Use `Client::connect` over loopback TCP; CPU time includes both the client and the nodes
    #[arg(long, conflicts_with_all = ["kills", "endpoints"])]
    remote: bool,
    #[command(flatten)]
    #[serde(skip)]
    floe: FloeOption,
    #[command(flatten)]
    #[serde(skip)]
    running: Endpoints,
}

impl Kills {
    /// Sets up the cluster that the options select, and runs `measure` on it. A new cluster keeps its data in
    /// `dir`.
    pub fn with_cluster<T>(
        &self,
        dir: &Path,
        shards: u16,
        callers: u16,
        measure: impl FnOnce(&Target, CpuTime<'_>, Kill<'_>) -> Result<T, BenchError>,
    ) -> Result<T, BenchError> {
        let setup = Setup {
            shards: vec![shards.into()],
            remote: self.remote,
            running: self.running.clone(),
            ..Setup::default()
        };
        if setup.running.has_endpoints() {
            let (external, target) = ExternalCluster::begin(&setup)?;
            return measure(&target, &|| usage::cpu_time() + external.counters().cpu, &mut |_| Ok(()));
        }

        if self.kills == 0 {
            let layout = NodeLayout::choose(dir, &setup)?;
            let cluster = LocalCluster::open(&layout, &setup, |_, _| {})?;
            let measured = measure(&cluster.target(&layout, &setup)?, &usage::cpu_time, &mut |_| Ok(()));
            cluster.close();
            return measured;
        }

        let floe = self.floe.find()?;
        let mut nodes = NodeProcesses::start(&floe, dir, NODES, &format!("shards = {shards}"), Store::Lsm)?;
        let client = nodes.client_of_fixed_shards()?;
        let clients = Vec::from_iter((0..callers.div_ceil(256)).map(|_| client.exactly_once()));
        let target = Target { clients, leaders: Vec::new(), route: Route::Any, payload: 0 };
        measure(&target, &usage::cpu_time, &mut |seconds| self.kill_in_turn(seconds, &mut nodes))
    }

    fn kill_in_turn(&self, seconds: f64, nodes: &mut NodeProcesses) -> Result<(), BenchError> {
        let period = Duration::from_secs_f64(seconds) / (u32::from(self.kills) + 1);
        (0..usize::from(self.kills)).map(|kill| kill % NODES + 1).try_for_each(|node| {
            thread::sleep(period.saturating_sub(DOWNTIME).max(period / 4));
            nodes.kill(node)?;
            thread::sleep(DOWNTIME);
            nodes.restart(node..=node)
        })
    }
}
