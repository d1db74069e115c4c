//! Three processes of `floe node` with one core each, and callers that keep them busy.

use crate::fixture::{GUARD, Process, address, floe};
use floe::{Client, NodeStatus};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

const CALLERS: u64 = 32;
/// The pause of a caller after a put and a get. All callers together make up to 2,000 calls per second.
const THINK: Duration = Duration::from_millis(32);

pub struct Nodes {
    dirs: [PathBuf; 3],
    pub addresses: [String; 3],
    processes: [Option<Process>; 3],
}

impl Nodes {
    /// Writes the settings of nodes in these directories, and starts none.
    pub fn new(dirs: [PathBuf; 3], settings: &str) -> Self {
        let addresses = [address(), address(), address()];
        let member = |(node, address)| format!("[[members]]\nnode = {node}\naddress = \"{address}\"\n");
        let members: String = (1..).zip(&addresses).map(member).collect();
        for (node, dir) in (1..).zip(&dirs) {
            std::fs::create_dir_all(dir).unwrap();
            let text = format!("node = {node}\ndir = {:?}\n{settings}\n{members}", dir.join("data"));
            std::fs::write(dir.join("node.toml"), text).unwrap();
        }
        Self { dirs, addresses, processes: [None, None, None] }
    }

    pub fn below(dir: &Path, shards: usize) -> Self {
        Self::new(["1", "2", "3"].map(|name| dir.join(name)), &format!("shards = {shards}"))
    }

    /// Starts these nodes side by side, and waits until they serve.
    pub fn start_with(&mut self, command: impl Fn() -> Command, nodes: &[usize]) {
        for &at in nodes {
            let file = self.dirs[at].join("node.toml");
            self.processes[at] = Some(Process::start(command().args(["node", "--config"]).arg(file)));
        }
        for &at in nodes {
            self.processes[at].as_mut().unwrap().await_line("serves on");
        }
    }

    /// Starts all nodes, and returns the time until so many shards are led.
    pub fn start(&mut self, shards: usize) -> Duration {
        let begun = Instant::now();
        self.start_with(floe, &[0, 1, 2]);
        self.await_leaders(shards);
        begun.elapsed()
    }

    /// Stops a node as planned, and starts this build in its place. Returns the time that the stop took.
    pub fn restart(&mut self, at: usize) -> Duration {
        let process = self.processes[at].take().unwrap();
        let begun = Instant::now();
        process.signal("TERM");
        assert!(process.rest().1.success());
        let took = begun.elapsed();
        self.start_with(floe, &[at]);
        took
    }

    pub fn kill(&mut self, at: usize) {
        self.processes[at] = None;
    }

    pub fn client(&self) -> Client {
        Client::connect(&self.addresses).unwrap()
    }

    /// Of the nodes that run.
    fn statuses(&self) -> impl Iterator<Item = NodeStatus> {
        let running = (0..3).filter(|&at| self.processes[at].is_some());
        running.map(|at| floe::remote::ask_status(&self.addresses[at], GUARD).unwrap())
    }

    /// How many shards each node leads.
    pub fn leads(&self) -> Vec<usize> {
        self.statuses().map(|it| it.shards.iter().filter(|replica| replica.is_leader).count()).collect()
    }

    /// The sum of all replicas' terms. Any election raises it.
    pub fn terms(&self) -> u64 {
        self.statuses().flat_map(|it| it.shards).map(|replica| replica.term).sum()
    }

    pub fn await_leaders(&self, shards: usize) {
        let until = Instant::now() + GUARD;
        while self.leads().iter().sum::<usize>() < shards {
            assert!(Instant::now() < until, "{:?} of {shards} shards are led", self.leads());
            thread::sleep(Duration::from_millis(200));
        }
    }

    /// A key in each shard that the node leads.
    pub fn keys_led_by(&self, at: usize, client: &Client) -> Vec<Vec<u8>> {
        let replicas = floe::remote::ask_status(&self.addresses[at], GUARD).unwrap().shards;
        let led = Vec::from_iter(replicas.iter().filter(|it| it.is_leader).map(|it| it.shard));
        let ranges = client.shards().into_iter().filter(|(shard, _)| led.binary_search(&shard.0).is_ok());
        ranges.map(|(_, range)| [&range.start[..], b"\0probe"].concat()).collect()
    }

    /// The processor time that each node has used.
    pub fn cpu_times(&self) -> Vec<Duration> {
        let used = |process: &Process| {
            let stat = std::fs::read_to_string(format!("/proc/{}/stat", process.id())).unwrap();
            // In user and in kernel mode, in ticks of 10 ms.
            let ticks = stat.rsplit_once(") ").unwrap().1.split(' ').skip(11).take(2);
            Duration::from_millis(10) * ticks.map(|field| field.parse::<u32>().unwrap()).sum::<u32>()
        };
        self.processes.iter().flatten().map(used).collect()
    }

    /// The resident memory of all nodes.
    pub fn memory_bytes(&self) -> usize {
        let kib = |process: &Process| {
            let status = std::fs::read_to_string(format!("/proc/{}/status", process.id())).unwrap();
            status
                .split_once("VmRSS:")
                .unwrap()
                .1
                .split_whitespace()
                .next()
                .unwrap()
                .parse::<usize>()
                .unwrap()
        };
        1024 * self.processes.iter().flatten().map(kib).sum::<usize>()
    }
}

/// Puts and gets keys all over the key space for as long as `step` takes. Prints how that went, and returns the calls
/// that failed.
pub fn under_load(client: &Client, step: impl FnOnce()) -> Vec<String> {
    /// Ends the load also if the step panics.
    struct End<'a>(&'a AtomicBool);
    impl Drop for End<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }
    let is_over = &AtomicBool::new(false);
    let mut rounds = thread::scope(|scope| {
        let callers =
            Vec::from_iter((0..CALLERS).map(|first| scope.spawn(move || call(client, first, is_over))));
        let end = End(is_over);
        step();
        drop(end);
        Vec::from_iter(callers.into_iter().flat_map(|caller| caller.join().unwrap()))
    });
    rounds.sort();
    let count = rounds.len();
    let longest = rounds.last().unwrap().0;
    let failures = Vec::from_iter(rounds.into_iter().filter_map(|(_, outcome)| outcome.err()));
    println!("{count} puts with their gets: {} failed, the longest took {longest:.2?}", failures.len());
    failures
}

/// One caller. Returns the time and the outcome of each round.
fn call(client: &Client, first: u64, is_over: &AtomicBool) -> Vec<(Duration, Result<(), String>)> {
    let round = |number: u64| {
        thread::sleep(THINK);
        let key = (number * CALLERS + first).wrapping_mul(0x9E37_79B9_7F4A_7C15).to_be_bytes();
        let value = key.repeat(16);
        let begun = Instant::now();
        let put = client.put_blocking(key, &value).map_err(|error| format!("put: {error}"));
        let read = put.and_then(|_| client.get_blocking(key).map_err(|error| format!("get: {error}")));
        (begun.elapsed(), read.map(|read| assert_eq!(read.as_deref(), Some(&value[..]))))
    };
    (0..).take_while(|_| !is_over.load(Ordering::Relaxed)).map(round).collect()
}
