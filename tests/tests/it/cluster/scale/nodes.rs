//! Starts and measures the three single-core nodes of the scale tests.

use crate::fixture::{GUARD, Node, Processes, floe, holds, retry_until};
use floe::Client;
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

pub const NODES: [usize; 3] = [1, 2, 3];

/// Configures the nodes without starting them. They log at the default level, so that the cost of logging counts.
pub fn prepare(dir: &Path, shards: usize) -> Processes {
    let mut nodes = Processes::prepare(dir, NODES.len(), &format!("shards = {shards}"));
    for node in NODES {
        nodes[node].log_filter = "info";
    }
    nodes
}

/// Starts all nodes of this build, and returns the time until all `shards` have a leader.
pub fn start(nodes: &mut Processes, shards: usize) -> Duration {
    let begun = Instant::now();
    nodes.start_together(floe);
    await_leaders(nodes, shards);
    begun.elapsed()
}

/// Stops a node gracefully, and starts this build in its place.
pub fn restart(nodes: &mut Processes, node: usize) {
    let leaders = leader_counts(nodes);
    let begun = Instant::now();
    nodes[node].stop();
    println!("leaders {leaders:?}; node {node} stopped in {:.1?}", begun.elapsed());
    nodes[node].start();
}

/// Connects with the default timeout. The long one of [`Processes::client`] would hide calls that stall.
pub fn connect(nodes: &Processes) -> Client {
    Client::connect(&nodes.addresses()).unwrap()
}

/// Returns how many shards each running node leads.
pub fn leader_counts(nodes: &Processes) -> Vec<usize> {
    nodes
        .running()
        .map(|node| node.status().shards.iter().filter(|replica| replica.is_leader).count())
        .collect()
}

/// Returns the sum of all replicas' terms, which any election raises.
pub fn term_sum(nodes: &Processes) -> u64 {
    nodes.running().flat_map(|node| node.status().shards).map(|replica| replica.term).sum()
}

#[track_caller]
pub fn await_leaders(nodes: &Processes, shards: usize) {
    retry_until(GUARD, Duration::from_millis(200), || {
        holds(leader_counts(nodes), |counts| counts.iter().sum::<usize>() >= shards)
    });
}

/// Returns one key of each shard that the node leads.
pub fn keys_led_by(node: &Node, client: &Client) -> Vec<Vec<u8>> {
    let led = Vec::from_iter(
        node.status().shards.iter().filter(|replica| replica.is_leader).map(|replica| replica.shard),
    );
    let ranges = client.admin().shards().into_iter().filter(|(shard, _)| led.binary_search(&shard.0).is_ok());
    ranges.map(|(_, range)| [&range.start[..], b"\0probe"].concat()).collect()
}

/// Returns the CPU time that each running node has used.
pub fn cpu_times(nodes: &Processes) -> Vec<Duration> {
    let cpu_time = |node: &Node| {
        let stat = fs::read_to_string(format!("/proc/{}/stat", node.process_id())).unwrap();
        // These two fields are the user time and the system time, in ticks of 10 ms.
        let ticks = stat.rsplit_once(") ").unwrap().1.split(' ').skip(11).take(2);
        Duration::from_millis(10) * ticks.map(|field| field.parse::<u32>().unwrap()).sum::<u32>()
    };
    nodes.running().map(cpu_time).collect()
}

/// Returns the total resident memory of the running nodes.
pub fn memory_bytes(nodes: &Processes) -> usize {
    let resident_kib = |node: &Node| {
        let status = fs::read_to_string(format!("/proc/{}/status", node.process_id())).unwrap();
        let (_, rest) = status.split_once("VmRSS:").unwrap();
        rest.split_whitespace().next().unwrap().parse::<usize>().unwrap()
    };
    1024 * nodes.running().map(resident_kib).sum::<usize>()
}
