//! Checks that a rejected write is never applied, on the part of the write path that the simulator does not cover: a
//! remote client's routing, its session on the node, the load shedder, the mailbox and the backlog. Their limits are
//! small in this crate's tests.
//!
//! Two remote clients and an embedded one send bursts of increments, each to a separate counter, mixed with reads
//! that have large responses. In the middle of a burst, connections are cut, a client is dropped, or the node
//! restarts. At the end, each counter must agree with the outcome that its caller received.
//!
//! A seed determines the calls and the faults, but not how the threads interleave.

use crate::{Call, Client, Config, Engine, Member, NodeId, WriteError};
use floe_checker::random::Random;
use floe_shard::{BusyReason, WriteBatch};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::Path;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

/// A timeout that only a hung node reaches.
const HANG_TIMEOUT: Duration = Duration::from_secs(60);
const BURSTS: usize = 16;

/// A TCP proxy in front of the node, which lets the test cut connections.
struct Relay {
    address: String,
    /// The open sockets, or `None` once the relay is shutting down.
    sockets: Arc<Mutex<Option<Vec<Arc<TcpStream>>>>>,
    thread: Option<JoinHandle<()>>,
}

impl Relay {
    fn to(node: String) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let sockets = Arc::new(Mutex::new(Some(Vec::new())));
        let shared = sockets.clone();
        let thread = thread::spawn(move || {
            for near in listener.incoming().flatten().map(Arc::new) {
                let mut sockets = shared.lock();
                let Some(sockets) = &mut *sockets else { return };
                let Ok(far) = TcpStream::connect(&node).map(Arc::new) else { continue };
                for (from, to) in [(near.clone(), far.clone()), (far, near)] {
                    to.set_nodelay(true).unwrap();
                    sockets.push(from.clone());
                    thread::spawn(move || {
                        let _ = io::copy(&mut &*from, &mut &*to);
                        let _ = to.shutdown(Shutdown::Both);
                    });
                }
            }
        });
        Self { address, sockets, thread: Some(thread) }
    }

    fn cut(&self) {
        let sockets = self.sockets.lock().replace(Vec::new());
        for socket in sockets.into_iter().flatten() {
            drop(socket.shutdown(Shutdown::Both));
        }
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.cut();
        *self.sockets.lock() = None;
        drop(TcpStream::connect(&self.address));
        self.thread.take().unwrap().join().unwrap();
    }
}

/// Returns an address that stays free while its node restarts, because the kernel assigns no ephemeral ports below
/// 32,768.
fn free_address(seed: u64) -> String {
    let first = 20_000 + (u64::from(std::process::id()) * 97 + seed * 13) % 7_000;
    let mut addresses = (first..first + 1_000).map(|port| format!("127.0.0.1:{port}"));
    addresses.find(|address| TcpListener::bind(address).is_ok()).unwrap()
}

type Outcome = Result<(), WriteError>;
type IsKind = fn(&Outcome) -> bool;

struct Scenario {
    random: Random,
    config: Config,
    engine: Engine,
    /// Two proxies to the same node, so that a client has more than one route.
    relays: [Relay; 2],
    remote: [Client; 2],
    /// The calls in flight, each with the number of its counter.
    in_flight_calls: Vec<(usize, Call<crate::Receipt, WriteError>)>,
    calls_started: usize,
    outcomes: BTreeMap<usize, Outcome>,
}

fn connect(relays: &[Relay; 2]) -> Client {
    Client::connect(&[&relays[0].address, &relays[1].address]).unwrap()
}

fn counter(number: usize) -> String {
    format!("counter {number:06}")
}

impl Scenario {
    fn new(seed: u64, dir: &Path) -> Self {
        let mut random = Random::new(seed);
        let listen = free_address(seed);
        let relays = [(); 2].map(|()| Relay::to(listen.clone()));
        let members = vec![Member { node: NodeId(1), address: relays[0].address.clone() }];
        let mut config = Config { listen: Some(listen), ..Config::member(dir, NodeId(1), members) };
        config.cores = 1;
        config.shards = 1;
        config.replication = 1;
        config.timeout = HANG_TIMEOUT;
        config.wal.segment_bytes_min = 256 << 10;
        config.wal.segment_bytes_max = 256 << 10;
        config.requests_max = *random.pick(&[24, 200, 1_000]);
        let engine = Engine::open(config.clone()).unwrap();
        engine.client().put_blocking("large", vec![7; 40 << 10]).unwrap();
        let remote = [(); 2].map(|()| connect(&relays));
        Self {
            random,
            config,
            engine,
            relays,
            remote,
            in_flight_calls: Vec::new(),
            calls_started: 0,
            outcomes: BTreeMap::new(),
        }
    }

    fn begin_calls(&mut self) {
        let client = self
            .random
            .pick(&[&self.engine.client(), &self.remote[0], &self.remote[1]])
            .with_timeout(HANG_TIMEOUT);
        let client = if self.random.one_in(2) { client.exactly_once() } else { client };
        let padding = vec![0; *self.random.pick(&[0, 0, 2_000])];
        for _ in 0..self.random.between(1, 150) {
            if self.random.one_in(4) {
                drop(client.get("large"));
            }
            let short_timeout =
                self.random.one_in(8).then(|| Duration::from_micros(self.random.below(5_000)));
            let mut batch = WriteBatch::new();
            batch.add(counter(self.calls_started), 1).put("padding", &padding);
            self.in_flight_calls.push((
                self.calls_started,
                client.with_timeout(short_timeout.unwrap_or(HANG_TIMEOUT)).write_with_sums(&batch),
            ));
            self.calls_started += 1;
        }
    }

    fn end_calls(&mut self, count: usize) {
        self.outcomes.extend(
            self.in_flight_calls.drain(..count).map(|(number, call)| (number, call.wait().map(drop))),
        );
    }

    fn burst(&mut self) {
        for _ in 0..3 {
            self.begin_calls();
        }
        let some = self.random.index(self.in_flight_calls.len());
        self.end_calls(some);
        self.begin_calls();
        match self.random.below(10) {
            0 => self.random.pick(&self.relays).cut(),
            1 => self.remote[0] = connect(&self.relays),
            2 => {
                self.engine.stop();
                self.begin_calls();
                self.engine = Engine::open(self.config.clone()).unwrap();
            }
            _ => {}
        }
        self.begin_calls();
        self.end_calls(self.in_flight_calls.len());
    }

    /// Checks every counter against its caller's outcome, and returns the outcomes. It first restarts the node.
    /// Stopping finishes the writes in flight, so none can be applied after the counters are read.
    fn check_counters(self, seed: u64) -> Vec<Outcome> {
        drop(self.remote);
        self.engine.stop();
        let engine = Engine::open(self.config).unwrap();
        for (number, outcomes) in &self.outcomes {
            let held = engine.client().get_blocking(counter(*number)).unwrap();
            let agrees = match (outcomes, held.as_deref()) {
                (Ok(()), held) => held == Some(b"1"),
                (Err(_), None) => true,
                (Err(error), Some(held)) => !error.is_surely_not_done() && held == b"1",
            };
            assert!(
                agrees,
                "seed {seed}: counter {number} holds {held:?}, and its caller was told {outcomes:?}"
            );
        }
        self.outcomes.into_values().collect()
    }
}

/// Runs at least six seeds, and continues until every kind of outcome has occurred.
#[test]
fn rejected_write_is_never_applied() {
    let kinds: [(&str, IsKind); 6] = [
        ("done", Result::is_ok),
        ("too many requests", |outcomes| matches!(outcomes, Err(WriteError::Busy(BusyReason::Requests)))),
        ("too many bytes", |outcomes| matches!(outcomes, Err(WriteError::Busy(BusyReason::Transport)))),
        ("timed out", |outcomes| matches!(outcomes, Err(WriteError::TimedOut))),
        ("stopped", |outcomes| matches!(outcomes, Err(WriteError::Stopped))),
        ("unknown", |outcomes| matches!(outcomes, Err(WriteError::OutcomeUnknown(_)))),
    ];
    let mut unseen = kinds.to_vec();
    for seed in 0..40 {
        let dir = tempfile::tempdir().unwrap();
        let mut run = Scenario::new(seed, dir.path());
        for _ in 0..BURSTS {
            run.burst();
        }
        let outcomes = run.check_counters(seed);
        unseen.retain(|(_, is_kind)| !outcomes.iter().any(is_kind));
        if seed >= 5 && unseen.is_empty() {
            return;
        }
    }
    panic!("no caller was told {:?}", Vec::from_iter(unseen.iter().map(|(name, _)| name)));
}
