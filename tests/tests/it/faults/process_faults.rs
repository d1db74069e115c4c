//! Injects faults into three node processes, and checks that the history of their remote clients is linearizable. One
//! test uses in-memory state under all kinds of fault, and the other uses SSTables under `kill -9`.

use crate::fixture::{GUARD, Processes, address, temp_dir};
use floe::remote::Connector;
use floe::{Client, ReadError, WriteBatch, WriteError, WriteOutcome};
use floe_checker::linearizability::{Action, BUDGET, Operation, Verdict, check_keys};
use floe_checker::random::Random;
use floe_tests::proxy::{Proxy, StreamFault};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

const NODES: usize = 3;
const CLIENTS: u32 = 6;
const KEYS: u64 = 4;
/// The clients' timeout. It is longer than an election, but shorter than most faults.
const DEADLINE: Duration = Duration::from_secs(2);
/// The number of kinds of fault that affect a single node. They are numbered from 0.
const KINDS: u64 = 7;
/// `kill -9` of one node.
const KILL: u64 = 0;
/// Pauses one node with `SIGSTOP`.
const PAUSE: u64 = 1;
/// Partitions two nodes, in one direction or in both.
const CUT_PEERS: u64 = 2;
/// Partitions the clients from one node.
const CUT_CLIENTS: u64 = 3;
/// Adds latency between two nodes.
const DELAY: u64 = 4;
/// Closes the connections of two proxies.
const RESET: u64 = 5;
/// Drops, duplicates or corrupts some bytes on every proxy.
const CORRUPT: u64 = 6;
/// `kill -9` of all nodes at once.
const KILL_ALL: u64 = KINDS;
/// Settings for the durable store, with which a shard flushes a new SSTable after about ten commands.
pub const TABLES: &str =
    "flush_log_bytes = \"4 KiB\"\nstore.kind = \"lsm\"\nstore.write_buffer_bytes = \"1 MiB\"\n";

/// A proxy between each pair of nodes (`links`), and one between the clients and each node (`entrances`).
struct Network {
    links: Vec<Proxy>,
    entrances: Vec<Proxy>,
}

impl Network {
    /// Starts the proxies, and rewrites the nodes' configuration files to use them.
    fn between(cluster: &Processes) -> Self {
        let proxy = |node: usize| Proxy::start(&address(), &cluster[node].address).unwrap();
        let mut links = Vec::new();
        for node in 1..=NODES {
            let mut text = std::fs::read_to_string(cluster[node].file()).unwrap();
            // The node with the lower id opens the connection.
            for other in node + 1..=NODES {
                let link = proxy(other);
                assert!(text.contains(&cluster[other].address), "{text}");
                text = text.replace(&cluster[other].address, &link.address());
                links.push(link);
            }
            std::fs::write(cluster[node].file(), text).unwrap();
        }
        Self { links, entrances: (1..=NODES).map(proxy).collect() }
    }

    /// Injects one fault, and heals it again. `at` is the zero-based index of the affected node or proxy.
    fn fault(&self, cluster: &mut Processes, kind: u64, at: usize, random: &mut Random) {
        let length = Duration::from_millis(200 + random.below(800));
        match kind {
            KILL => {
                cluster[at + 1].signal("KILL");
                thread::sleep(length / 2);
                cluster[at + 1].start();
            }
            PAUSE => {
                cluster[at + 1].signal("STOP");
                thread::sleep(length);
                cluster[at + 1].signal("CONT");
            }
            CUT_PEERS => {
                let (to_target, from_target) =
                    [(true, false), (false, true), (true, true)][random.below(3) as usize];
                self.links[at].cut(to_target, from_target);
                thread::sleep(length);
                self.links[at].heal();
            }
            CUT_CLIENTS => {
                self.entrances[at].cut(random.below(2) == 0, true);
                thread::sleep(length);
                self.entrances[at].heal();
            }
            DELAY => {
                self.links[at].delay(Duration::from_millis(30));
                thread::sleep(length);
                self.links[at].heal();
            }
            KILL_ALL => {
                cluster.kill(&[1, 2, 3]);
                for node in 1..=NODES {
                    cluster[node].start();
                }
            }
            RESET => {
                self.links[at].reset();
                self.entrances[(at + 1) % NODES].reset();
            }
            CORRUPT => {
                let how = [StreamFault::Lost, StreamFault::Duplicated, StreamFault::Corrupted]
                    [random.below(3) as usize];
                for proxy in self.links.iter().chain(&self.entrances) {
                    proxy.inject_fault(how);
                }
            }
            _ => unreachable!("unknown fault {kind}"),
        }
    }
}

/// The operations that the clients observed.
#[derive(Default)]
struct History {
    operations: Mutex<BTreeMap<u64, Vec<Operation>>>,
    answered: AtomicU64,
    unknown: AtomicU64,
    next_value: AtomicU64,
}

impl History {
    fn record(&self, key: u64, operation: Operation) {
        let counter = if operation.answered.is_some() { &self.answered } else { &self.unknown };
        counter.fetch_add(1, Ordering::Relaxed);
        self.operations.lock().unwrap().entry(key).or_default().push(operation);
    }
}

fn name(key: u64) -> Vec<u8> {
    // The first byte spreads the keys over the shards.
    vec![(key * 64) as u8, b'k']
}

fn value_of(bytes: &[u8]) -> u64 {
    u64::from_le_bytes(bytes.try_into().unwrap())
}

/// Performs one random operation. It is recorded unless it returned no result and is guaranteed to have had no effect.
fn operate(client: &Client, number: u32, origin: Instant, random: &mut Random, history: &History) {
    let key = random.below(KEYS);
    let now = || origin.elapsed().as_nanos() as u64;
    let new = history.next_value.fetch_add(1, Ordering::Relaxed) + 1;
    let called = now();
    let (action, unknown) = match random.below(4) {
        0 => match client.put_blocking(name(key), new.to_le_bytes()) {
            Ok(_) => (Action::Write(Some(new)), false),
            Err(WriteError::OutcomeUnknown(_)) => (Action::Write(Some(new)), true),
            Err(_) => return,
        },
        1 => {
            let Ok(found) = client.get_blocking(name(key)) else { return };
            let read = Operation {
                client: number,
                called,
                answered: Some(now()),
                action: Action::Read(found.as_deref().map(value_of)),
            };
            history.record(key, read);
            return compare_and_set(client, (number, key, new), found.as_deref(), &now, history);
        }
        _ => match client.get_blocking(name(key)) {
            Ok(found) => (Action::Read(found.as_deref().map(value_of)), false),
            Err(ReadError::Invalid(error)) => panic!("{error}"),
            Err(_) => return,
        },
    };
    history.record(key, Operation { client: number, called, answered: (!unknown).then(now), action });
}

fn compare_and_set(
    client: &Client,
    (number, key, new): (u32, u64, u64),
    found: Option<&[u8]>,
    now: &dyn Fn() -> u64,
    history: &History,
) {
    let mut batch = WriteBatch::new();
    match found {
        Some(found) => batch.if_equals(name(key), found.to_vec()),
        None => batch.if_absent(name(key)),
    };
    batch.put(name(key), new.to_le_bytes().to_vec());
    let expected = found.map(value_of);
    let called = now();
    let (action, unknown) = match client.write_blocking(&batch) {
        Ok(WriteOutcome::Written { .. }) => (Action::Cas { expected, new: Some(new) }, false),
        Ok(WriteOutcome::ConditionFailed { .. }) => (Action::CasFailed { expected }, false),
        Err(WriteError::OutcomeUnknown(_)) => (Action::Cas { expected, new: Some(new) }, true),
        Err(_) => return,
    };
    history.record(key, Operation { client: number, called, answered: (!unknown).then(now), action });
}

#[test]
fn history_is_linearizable_under_kills_pauses_and_network_faults() {
    let dir = temp_dir();
    // Inject each kind of fault twice.
    check_history_under_faults(dir.path(), "", (0..2 * KINDS).map(|at| at % KINDS).collect());
}

#[test]
fn history_is_linearizable_under_kills_with_frequent_flushes() {
    let dir = temp_dir();
    check_history_under_faults(dir.path(), TABLES, vec![KILL, KILL, KILL, KILL, KILL, KILL_ALL, KILL_ALL]);
    for node in 1..=NODES {
        let trees = std::fs::read_dir(dir.path().join(format!("{node}/store"))).unwrap().count();
        assert!(trees > 0, "node {node} has written no tables");
    }
}

/// Injects these faults in a random order while clients read and write, and then checks the history.
fn check_history_under_faults(dir: &Path, settings: &str, mut kinds: Vec<u64>) {
    let settings = format!("shards = 4\n{settings}[wal]\nsegment_bytes_min = \"256 KiB\"");
    let mut cluster = Processes::prepare(dir, NODES, &settings);
    let network = Network::between(&cluster);
    for node in 1..=NODES {
        cluster[node].start();
    }
    let entrances: Vec<_> = network.entrances.iter().map(Proxy::address).collect();
    let history = History::default();
    let done = AtomicBool::new(false);
    let origin = Instant::now();
    let seed = std::env::var("FLOE_SEED")
        .map_or_else(|_| u64::from(std::process::id()), |seed| seed.parse().unwrap());
    println!("FLOE_SEED={seed}");
    let mut random = Random::new(seed);
    thread::scope(|scope| {
        for number in 0..CLIENTS {
            // Connect before the first fault, which may kill all nodes.
            let client = Client::connect(&entrances).unwrap().with_timeout(DEADLINE);
            let history = &history;
            let done = &done;
            scope.spawn(move || {
                let mut random = Random::new(seed.wrapping_add(u64::from(number) + 1));
                while !done.load(Ordering::Acquire) {
                    operate(&client, number, origin, &mut random, history);
                    thread::sleep(Duration::from_millis(random.below(4)));
                }
            });
        }
        for at in (1..kinds.len()).rev() {
            kinds.swap(at, random.below(at as u64 + 1) as usize);
        }
        for kind in kinds {
            network.fault(&mut cluster, kind, random.below(NODES as u64) as usize, &mut random);
            thread::sleep(Duration::from_millis(300));
        }
        done.store(true, Ordering::Release);
    });
    let operations = history.operations.into_inner().unwrap();
    let answered = history.answered.into_inner();
    let unknown = history.unknown.into_inner();
    println!("{answered} operations answered, {unknown} unknown");
    assert!(answered > 200, "only {answered} operations were answered");
    assert_eq!(check_keys(&operations, BUDGET), Verdict::Linearizable);
    await_agreement(&cluster.addresses());
}

/// Waits until every replica has applied all committed entries. The faults must have been healed.
pub fn await_agreement(addresses: &[String]) {
    let until = Instant::now() + GUARD;
    loop {
        let statuses: Vec<_> =
            addresses.iter().map(|address| Connector::default().ask_status(address, GUARD)).collect();
        // Also compare the last log index, because right after a restart all replicas may agree on an applied index
        // that is too low.
        let mut applied = BTreeMap::<u64, Vec<(u64, u64)>>::new();
        for shard in statuses.iter().flatten().flat_map(|status| &status.shards) {
            applied.entry(shard.shard).or_default().push((shard.applied, shard.last));
        }
        let agree = |marks: &Vec<(u64, u64)>| {
            marks.len() == NODES && marks.iter().all(|mark| *mark == (marks[0].0, marks[0].0))
        };
        if applied.len() == 4 && applied.values().all(agree) {
            return;
        }
        assert!(Instant::now() < until, "the replicas do not converge: {applied:?}\n{statuses:?}");
        thread::sleep(Duration::from_millis(100));
    }
}
