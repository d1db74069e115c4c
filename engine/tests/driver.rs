//! Tests of the I/O drivers, with scripted workers in place of the real one.

#![allow(clippy::disallowed_methods, reason = "tests inspect and corrupt files")]
#![allow(clippy::unwrap_used)]

use floe::{driver, transport};
use floe_core::op::{Envelope, OpClass};
use floe_core::protocol::codec;
use floe_core::seam;
use floe_os::clock;

#[path = "driver/bursts.rs"]
mod bursts;
#[path = "driver/calls.rs"]
mod calls;
#[path = "driver/panics.rs"]
mod panics;
#[path = "driver/turns.rs"]
mod turns;
#[path = "driver/worker.rs"]
mod worker;

use bursts::write_burst_reaches_the_worker_in_bounded_batches_and_in_order;
use bytes::Bytes;
use calls::{Calls, disk_steps, done, write_call};
use driver::{CoreSetup, DriverKind, spawn};
use floe::mailbox::{Control, Mailbox, Post, Slot};
use floe_core::metrics::{CoreMetrics, TURN_BOUNDS_NS};
use floe_core::op::{Op, Response};
use floe_raft::Nanos;
use floe_shard::peer::{PeerBatch, PeerMessage};
use floe_shard::request::{BusyReason, Rejection, UnknownReason};
use floe_shard::{CoreAddr, NodeId, ShardId};
use floe_wal::disk::{BLOCK, DiskCall, OpId, OpOwner};
use panics::core_panic_aborts_the_process_with_a_report;
use seam::{Effects, Event, Input};
use std::assert_matches;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::sync::mpsc::{Receiver, channel};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use transport::{Acceptor, HelloIdentity, PeerStores};
use turns::turn_length_histogram_excludes_sleep;
use worker::{Script, Worker};

/// A generous timeout, which only a hang reaches.
const HANG_TIMEOUT: Duration = Duration::from_secs(30);

/// Whether a test that needs io_uring has to be skipped. If so, prints the reason.
fn is_skipped() -> bool {
    let Err(rejection) = driver::probe::check(driver::probe::FOR_RING) else { return false };
    let test = std::thread::current();
    // The test harness would hide the output of `eprintln!` in a passing test.
    let _ = writeln!(
        std::io::stderr(),
        "{}: skipped what needs io_uring: {rejection}",
        test.name().unwrap_or("a test")
    );
    true
}

fn with_io_uring(driver: DriverKind, test: fn(DriverKind)) {
    if !is_skipped() {
        test(driver);
    }
}

/// Generates one test for each combination of a driver and a listed function.
macro_rules! on_all_drivers {
    ($($test:ident)*) => {
        mod ring {
            $(#[test] fn $test() { super::with_io_uring(super::DriverKind::Ring, super::$test); })*
        }
        mod epoll {
            $(#[test] fn $test() { super::$test(super::DriverKind::Epoll); })*
        }
        #[cfg(feature = "glommio")]
        mod glommio {
            $(#[test] fn $test() { super::with_io_uring(super::DriverKind::Glommio, super::$test); })*
        }
    };
}

on_all_drivers! {
    disk_calls_read_back_what_was_created_written_and_renamed
    disk_calls_work_on_tmpfs
    write_burst_reaches_the_worker_in_bounded_batches_and_in_order
    busy_worker_does_not_starve_disk_or_network
    no_wake_up_from_another_thread_is_lost
    requests_are_answered_at_the_request_limit_and_at_shutdown
    corrupt_frame_closes_only_its_connection
    frames_of_all_sizes_arrive_whole_and_in_order
    worker_is_notified_of_dropped_frame
    core_panic_aborts_the_process_with_a_report
    stopped_core_closes_its_files
    turn_length_histogram_excludes_sleep
}

struct Node {
    mailbox: Arc<Mailbox>,
    events: Receiver<(u16, Event)>,
    metrics: Arc<CoreMetrics>,
    thread: Option<JoinHandle<()>>,
    /// Keeps accepting connections until the node is dropped.
    _acceptor: Option<Acceptor>,
    _stores_dir: tempfile::TempDir,
}

struct Options {
    driver: DriverKind,
    node: u64,
    requests_max: usize,
    peers: Vec<(NodeId, String)>,
    listener: Option<TcpListener>,
}

impl Options {
    fn of(driver: DriverKind) -> Self {
        Self { driver, node: 1, requests_max: 1000, peers: Vec::new(), listener: None }
    }
}

fn identity(node: u64) -> HelloIdentity {
    HelloIdentity { cluster: 5, node: NodeId(node), store_uuid: u128::from(node), boot_epoch: 1, cores: 1 }
}

fn start(dir: &Path, options: Options, script: impl Script + Send + 'static) -> Node {
    let mailbox = Arc::new(Mailbox::new(10_000));
    let (sender, events) = channel();
    let known = options.peers.iter().map(|(peer, _)| *peer).collect();
    let stores_dir = tempfile::tempdir().unwrap();
    let stores = Arc::new(PeerStores::open(stores_dir.path()).unwrap());
    let metrics = Arc::<CoreMetrics>::default();
    let setup = CoreSetup {
        worker: Box::new(move |effects, _now| {
            let mut script = script;
            script.start(effects);
            Box::new(Worker(Box::new(script)))
        }),
        me: CoreAddr { node: NodeId(options.node), core: 0 },
        cores: 1,
        data_dir: floe_os::vfs::DataPath::create_root(dir).unwrap(),
        mailbox: mailbox.clone(),
        siblings: vec![mailbox.clone()],
        peers: options.peers,
        identity: Arc::new(OnceLock::from(identity(options.node))),
        stores: stores.clone(),
        dial_pool: Arc::default(),
        keyring: None,
        events: sender,
        metrics: metrics.clone(),
        pin: None,
        spin_before_park: None,
        io_memory: None,
        send_queue_bytes_max: 16 << 20,
        requests_max: options.requests_max,
    };
    let thread = Some(spawn(options.driver, setup).unwrap());
    mailbox.control(Control::Connect);
    let acceptor = options.listener.map(|listener| {
        Acceptor::start(listener, identity(options.node), known, vec![mailbox.clone()], None, stores, None)
            .unwrap()
    });
    Node { mailbox, events, metrics, thread, _acceptor: acceptor, _stores_dir: stores_dir }
}

impl Node {
    /// Waits until [`Server`] reports that a connection was opened (`UP`) or closed (`DOWN`).
    fn await_connection(&self, what: ShardId) {
        let event = self.events.recv_timeout(HANG_TIMEOUT).expect("every connection change is reported").1;
        assert_matches!(event, Event::Leader { shard, .. } if shard == what, "{event:?}, not {what}");
    }

    /// Waits until the script reports that it has finished.
    fn await_stopped(&mut self) {
        let until = Instant::now() + HANG_TIMEOUT;
        loop {
            match self.events.recv_timeout(until.saturating_duration_since(Instant::now())) {
                Ok((_, Event::Stopped)) => break,
                Ok((_, Event::Failed(failure))) => panic!("{failure}"),
                Ok(_) => {}
                Err(error) => panic!("the core hangs: {error}"),
            }
        }
        self.thread.take().unwrap().join().unwrap();
    }

    fn post(&self, request: Op) -> Arc<Slot> {
        let slot = Slot::new();
        let post = Post {
            request,
            deadline: clock::now() + 1_000_000_000,
            park_until: u64::MAX,
            slot: slot.clone(),
        };
        assert!(self.mailbox.post(post).is_ok(), "mailbox is full or closed");
        slot
    }
}

fn write_request(command: &'static [u8]) -> Op {
    Op::Write { shard: ShardId(1), command: Bytes::from_static(command) }
}

fn op(number: u64) -> OpId {
    OpId { owner: OpOwner::Wal, number }
}

fn fill(byte: u8, blocks: usize) -> Box<Bytes> {
    Box::new(Bytes::from(vec![byte; blocks * BLOCK]))
}

fn spin(time: Duration) {
    let until = Instant::now() + time;
    while Instant::now() < until {
        std::hint::spin_loop();
    }
}

fn disk_calls_read_back_what_was_created_written_and_renamed(driver: DriverKind) {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let script = Calls { steps: disk_steps(), at: 0, missing: 0 };
    start(&dir.path().join("made/by/the/driver"), Options::of(driver), script).await_stopped();
}

fn disk_calls_work_on_tmpfs(driver: DriverKind) {
    let Ok(dir) = tempfile::tempdir_in("/dev/shm") else { return };
    let script = Calls { steps: disk_steps(), at: 0, missing: 0 };
    start(dir.path(), Options::of(driver), script).await_stopped();
}

fn frame(id: u64) -> seam::OutFrame {
    let response = Envelope::Response { id, class: OpClass::Shard, response: Response::Done };
    seam::OutFrame { parts: Envelope::encode(vec![response]) }
}

/// A script that has work in every turn until it is shut down. Meanwhile it keeps writing to disk, and plays
/// ping-pong with its peer.
struct NeverIdle {
    peer: CoreAddr,
    serves: bool,
    turns_run: u64,
    written: u64,
    received: u64,
    goal: u64,
    finished: bool,
}

impl Script for NeverIdle {
    fn start(&mut self, effects: &mut Effects) {
        let path = "log".into();
        effects.disk.push((op(0), DiskCall::Create { path, len: 16 * BLOCK as u64 }));
    }
    fn step(&mut self, _now: Nanos, inputs: &mut Vec<Input>, effects: &mut Effects) {
        for input in inputs.drain(..) {
            match input {
                Input::Disk { op: OpId { number, .. }, result } => {
                    assert!(result.is_ok(), "{result:?}");
                    self.written = number;
                    let write = write_call("log", (number % 16) as usize, number as u8);
                    effects.disk.push((op(number + 1), write));
                }
                Input::PeerUp { peer, cores, .. } => {
                    assert_eq!((peer, cores), (self.peer, 1));
                    if self.serves {
                        effects.sends.push((peer, frame(1)));
                    }
                }
                Input::Frame { from, body } => {
                    let batch = codec::decode(body).unwrap();
                    let Envelope::Response { id, .. } = batch.envelopes[0] else { panic!("{batch:?}") };
                    assert!(id > self.received);
                    self.received = id;
                    effects.sends.push((from, frame(id + 1)));
                }
                Input::Shutdown => effects.events.push(Event::Stopped),
                _ => {}
            }
        }
        spin(Duration::from_micros(20));
        self.turns_run += 1;
        if self.written > self.goal && self.received > self.goal && !self.finished {
            self.finished = true;
            effects.events.push(Event::Leader { shard: ShardId(self.turns_run), leader: None });
        }
    }
    fn has_work(&self) -> bool {
        true
    }
}

fn busy_worker_does_not_starve_disk_or_network(driver: DriverKind) {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let script = |node: u64| NeverIdle {
        peer: CoreAddr { node: NodeId(3 - node), core: 0 },
        serves: node == 1,
        turns_run: 0,
        written: 0,
        received: 0,
        goal: 300,
        finished: false,
    };
    let options = Options { peers: vec![(NodeId(2), address)], ..Options::of(driver) };
    let one = start(&dir.path().join("1"), options, script(1));
    let peers = vec![(NodeId(1), String::new())];
    let options = Options { node: 2, peers, listener: Some(listener), ..Options::of(driver) };
    let two = start(&dir.path().join("2"), options, script(2));
    for node in [&one, &two] {
        let event = node.events.recv_timeout(HANG_TIMEOUT).expect("the disk and the network make progress");
        assert_matches!(event.1, Event::Leader { .. }, "{event:?}");
    }
    // A shutdown must also reach a core that is never idle.
    for mut node in [one, two] {
        node.mailbox.control(Control::Shutdown);
        node.await_stopped();
    }
}

/// A script that responds to every write, except that it holds on to those whose command is `keep`.
struct Server;

/// [`Server`] reports opened and closed connections as leader events with these shard ids.
const UP: ShardId = ShardId(1);
const DOWN: ShardId = ShardId(0);

impl Script for Server {
    fn step(&mut self, _now: Nanos, inputs: &mut Vec<Input>, effects: &mut Effects) {
        for input in inputs.drain(..) {
            match input {
                Input::Request { id, request: Op::Write { command, .. }, .. } if &command[..] != b"keep" => {
                    effects.answers.push((id, Response::Written { version: id.0 }));
                }
                Input::PeerUp { .. } => effects.events.push(Event::Leader { shard: UP, leader: None }),
                Input::PeerDown { .. } => effects.events.push(Event::Leader { shard: DOWN, leader: None }),
                Input::Frame { from, body } => {
                    if let Err(error) = codec::decode(body) {
                        effects.disconnects.push((from, error.into()));
                    }
                }
                Input::Shutdown => effects.events.push(Event::Stopped),
                _ => {}
            }
        }
    }
}

fn no_wake_up_from_another_thread_is_lost(driver: DriverKind) {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let mut node = start(dir.path(), Options::of(driver), Server);
    let (finished, finish) = channel();
    for thread in 0..6u64 {
        let mailbox = node.mailbox.clone();
        let finished = finished.clone();
        std::thread::spawn(move || {
            for iteration in 0..3000 {
                let slot = Slot::new();
                let request = write_request(b"answer");
                assert!(
                    mailbox.post(Post { request, deadline: 0, park_until: 0, slot: slot.clone() }).is_ok()
                );
                assert_matches!(slot.wait(Nanos::MAX), Response::Written { .. });
                if (iteration * 7 + thread) % 97 == 0 {
                    // Pause long enough for the core to go to sleep.
                    std::thread::sleep(Duration::from_micros(300));
                }
            }
            finished.send(()).unwrap();
        });
    }
    for _ in 0..6 {
        finish.recv_timeout(HANG_TIMEOUT).expect("every request is answered");
    }
    node.mailbox.control(Control::Shutdown);
    node.await_stopped();
}

fn requests_are_answered_at_the_request_limit_and_at_shutdown(driver: DriverKind) {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let options = Options { requests_max: 3, ..Options::of(driver) };
    let mut node = start(dir.path(), options, Server);
    let kept: Vec<_> = (0..3).map(|_| node.post(write_request(b"keep"))).collect();
    let busy = node.post(write_request(b"keep")).wait(Nanos::MAX);
    assert_eq!(busy, Response::Rejected(Rejection::Busy(BusyReason::Requests)));
    node.mailbox.control(Control::Shutdown);
    node.await_stopped();
    for slot in kept {
        assert_eq!(slot.wait(Nanos::MAX), Response::Unknown(UnknownReason::ShuttingDown));
    }
    let post = Post { request: write_request(b"late"), deadline: 0, park_until: 0, slot: Slot::new() };
    assert!(node.mailbox.post(post).is_err());
}

/// Connects a raw socket, and performs the handshake as node 1.
fn handshake(to: std::net::SocketAddr) -> TcpStream {
    let mut socket = TcpStream::connect(to).unwrap();
    socket.set_read_timeout(Some(HANG_TIMEOUT)).unwrap();
    let hello = transport::Hello { has_postscript: true, target: NodeId(2), ..identity(1).hello(0, 0) };
    let mut response = [0; transport::RESPONSE_LEN];
    for part in [&hello.encode()[..], &hello.postscript()] {
        socket.write_all(part).unwrap();
        socket.read_exact(&mut response).unwrap();
    }
    let response = transport::HelloResponse::parse(&response).unwrap();
    assert_matches!(response, transport::HelloResponse::Accepted(_));
    socket
}

fn await_closed(mut socket: TcpStream) {
    let mut rest = Vec::new();
    match socket.read_to_end(&mut rest) {
        Ok(_) => {}
        Err(error) => assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset, "still open"),
    }
}

fn corrupt_frame_closes_only_its_connection(driver: DriverKind) {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let peers = vec![(NodeId(1), String::new())];
    let options = Options { node: 2, peers, listener: Some(listener), ..Options::of(driver) };
    let mut node = start(dir.path(), options, Server);
    let good = frame(1).parts.concat();
    for at in [0, 5, 7, 8, 12, 20, 30, good.len() - 1] {
        let mut bad = good.clone();
        bad[at] ^= 1;
        let mut socket = handshake(address);
        node.await_connection(UP);
        socket.write_all(&[&good[..], &bad[..]].concat()).unwrap();
        await_closed(socket);
        node.await_connection(DOWN);
    }
    // A second connection from the same core replaces the first. Wait for the first before opening the second,
    // because connections that are accepted together may reach the core in either order. Each is handed over by its
    // own thread, after the handshake's response.
    let first = handshake(address);
    node.await_connection(UP);
    let second = handshake(address);
    await_closed(first);
    node.await_connection(DOWN);
    node.await_connection(UP);
    assert_matches!(node.post(write_request(b"answer")).wait(Nanos::MAX), Response::Written { .. });
    node.mailbox.control(Control::Shutdown);
    node.await_stopped();
    await_closed(second);
}

/// A script that exchanges many frames of all sizes with its peer, more than fit into the socket buffers.
struct Flood {
    peer: CoreAddr,
    sent: u64,
    received: u64,
    goal: u64,
    has_reported: bool,
}

fn flood_frame(id: u64) -> seam::OutFrame {
    let len = [3, 100, 5000, 200_000, 0, 70_000][(id % 6) as usize];
    let data = Bytes::from(vec![id as u8; len]);
    let from = floe_raft::ReplicaId::new(1).unwrap();
    let chunk =
        PeerMessage::SnapshotChunk { shard: ShardId(1), from, to: from, generation: 1, offset: id, data };
    codec::encode(&PeerBatch { messages: vec![chunk], ..PeerBatch::default() })
}

impl Script for Flood {
    fn step(&mut self, _now: Nanos, inputs: &mut Vec<Input>, effects: &mut Effects) {
        for input in inputs.drain(..) {
            match input {
                Input::PeerUp { .. } => {
                    for _ in 0..40 {
                        self.sent += 1;
                        effects.sends.push((self.peer, flood_frame(self.sent)));
                    }
                }
                Input::Frame { body, .. } => {
                    let batch = codec::decode(body).unwrap();
                    let PeerMessage::SnapshotChunk { offset, data, .. } = &batch.replicas.messages[0] else {
                        panic!()
                    };
                    self.received += 1;
                    assert_eq!(*offset, self.received, "frames of one peer stay in order");
                    assert!(data.iter().all(|byte| *byte == *offset as u8));
                    if self.sent < self.goal {
                        self.sent += 1;
                        effects.sends.push((self.peer, flood_frame(self.sent)));
                    }
                }
                Input::Shutdown => effects.events.push(Event::Stopped),
                _ => {}
            }
        }
        if self.received == self.goal && !self.has_reported {
            self.has_reported = true;
            effects.events.push(Event::Leader { shard: ShardId(0), leader: None });
        }
    }
}

fn frames_of_all_sizes_arrive_whole_and_in_order(driver: DriverKind) {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let script = |node: u64| Flood {
        peer: CoreAddr { node: NodeId(3 - node), core: 0 },
        sent: 0,
        received: 0,
        goal: 2000,
        has_reported: false,
    };
    let options = Options { peers: vec![(NodeId(2), address)], ..Options::of(driver) };
    let one = start(&dir.path().join("1"), options, script(1));
    let peers = vec![(NodeId(1), String::new())];
    let options = Options { node: 2, peers, listener: Some(listener), ..Options::of(driver) };
    let two = start(&dir.path().join("2"), options, script(2));
    for node in [&one, &two] {
        let event = node.events.recv_timeout(HANG_TIMEOUT).expect("all frames arrive");
        assert_matches!(event.1, Event::Leader { .. }, "{event:?}");
    }
    for mut node in [one, two] {
        node.mailbox.control(Control::Shutdown);
        node.await_stopped();
    }
}

/// A script that keeps sending to its peer until a frame is dropped.
struct SendUntilDropped(Option<CoreAddr>);

impl Script for SendUntilDropped {
    fn step(&mut self, _now: Nanos, inputs: &mut Vec<Input>, effects: &mut Effects) {
        for input in inputs.drain(..) {
            match input {
                Input::PeerUp { peer, .. } => self.0 = Some(peer),
                Input::FrameDropped { peer } if self.0 == Some(peer) => {
                    self.0 = None;
                    effects.events.push(Event::Leader { shard: DOWN, leader: None });
                }
                Input::Shutdown => effects.events.push(Event::Stopped),
                _ => {}
            }
        }
        effects.sends.extend(self.0.map(|peer| (peer, flood_frame(3))));
    }
    fn has_work(&self) -> bool {
        self.0.is_some()
    }
}

/// A stopping core needs to know which peers may have missed a response.
fn worker_is_notified_of_dropped_frame(driver: DriverKind) {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let peers = vec![(NodeId(1), String::new())];
    let options = Options { node: 2, peers, listener: Some(listener), ..Options::of(driver) };
    let mut node = start(dir.path(), options, SendUntilDropped(None));
    let _reads_nothing = handshake(address);
    node.await_connection(DOWN);
    node.mailbox.control(Control::Shutdown);
    node.await_stopped();
}

fn stopped_core_closes_its_files(driver: DriverKind) {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let mine = || {
        let open = std::fs::read_dir("/proc/self/fd").unwrap();
        let is_mine = |path: std::path::PathBuf| path.starts_with(dir.path());
        open.filter_map(|fd| std::fs::read_link(fd.ok()?.path()).ok())
            .filter(|to| is_mine(to.clone()))
            .count()
    };
    for _ in 0..5 {
        let create = DiskCall::Create { path: "log".into(), len: 8 * BLOCK as u64 };
        let steps = vec![done(vec![create]), done(vec![write_call("log", 0, 1)])];
        start(dir.path(), Options::of(driver), Calls { steps, at: 0, missing: 0 }).await_stopped();
        assert_eq!(mine(), 0);
    }
}
