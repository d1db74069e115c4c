//! A node's side of its remote clients: one `Session` per connection, with a thread that reads and one that writes.
//!
//! A client's requests go the way of a local caller's: a read is first tried under the lease, on the session's own
//! thread. All else goes into the mailbox of the core that owns the shard, which forwards it to the node that leads if
//! need be. So a client may ask any node for anything, no core knows of clients' sockets, and a client that is slow or
//! sends nonsense costs the threads of its own session.
//!
//! Three things are bounded. A node has [`crate::Config::clients_max`] sessions, and a few spare ones for those who
//! look after the cluster: these see how things stand and may change members, but get no rows. A session's requests
//! under way are bounded by number and bytes; more are refused as `Busy`. Answers that a client doesn't take are
//! bounded, too: beyond that, reads get `Busy(Transport)` as their answer, and nothing more is read from the client.
//!
//! A client may send requests and questions. Anything else ends its session, and is named in the log.

mod status;

use crate::access::NodeAccess;
use crate::access::mailbox::Slot;
use crate::clock;
use crate::codec::frames::{Frame, FrameError, FrameReader, Pulse, write_frame};
use crate::codec::notice::{self};
use crate::codec::{self, Info, MapInfo, ReplicaStatus};
use crate::config::{Config, Member};
use crate::metrics::CoreMetrics;
use crate::seam::OutFrame;
use crate::sys;
use crate::transport::{Hello, HelloIdentity, PeerStores};
use crate::tuning::Tuner;
use floe_raft::Nanos;
use floe_shard::NodeId;
use floe_shard::peer::{ALL_OTHERS, PeerBatch, PeerMessage};
use floe_shard::request::{Answer, BusyReason, Query, Refusal, Request};
use parking_lot::{Condvar, Mutex};
use std::collections::BTreeMap;
use std::io;
use std::net::TcpStream;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

/// Sessions beyond the bound. When all are taken, a newcomer gets the place of the one that has been silent for
/// longest.
const SPARE_SESSIONS: usize = 8;
/// Requests of one session under way.
const REQUESTS_MAX: usize = 16_384;
/// Bytes of the requests of one session under way.
const REQUEST_BYTES_MAX: usize = 64 << 20;
/// Bytes of answers that wait for the client to take them.
const ANSWER_BYTES_MAX: usize = 32 << 20;
/// No client waits longer; a later deadline would let forgotten requests stay.
const REMAINING_MAX_NS: Nanos = 3_600_000_000_000;
/// How long a request may wait for a leader to be known here: longer than an election takes. The client can ask a node
/// that isn't cut off from the others.
const PARK_NS: Nanos = 1_000_000_000;
/// Bytes of rows in one answer: what a scan asks for beyond that comes in pages.
const PAGE_BYTES_MAX: u32 = 1 << 20;
/// How long the last answers may take at shutdown.
const CLOSE_LIMIT: Duration = Duration::from_secs(2);
/// How long clients have to go by themselves. Those of an older build don't.
const LEAVE_LIMIT: Duration = Duration::from_secs(1);
const CLOSE_POLL: Duration = Duration::from_millis(5);

/// All sessions of a node.
pub struct Gateway {
    node: NodeId,
    boot_epoch: u64,
    started: Nanos,
    members: Vec<Member>,
    /// The shards, encoded, and a number for them.
    shards: Vec<Vec<u8>>,
    version: u64,
    replication: u32,
    stores: Arc<PeerStores>,
    shared: Arc<NodeAccess>,
    metrics: Vec<Arc<CoreMetrics>>,
    tuner: Arc<Tuner>,
    sessions_max: usize,
    sessions: Mutex<BTreeMap<u64, Arc<Session>>>,
    opened: AtomicU64,
}

/// One client's connection.
struct Session {
    socket: TcpStream,
    /// The session began when as many clients were there as may be.
    is_spare: AtomicBool,
    /// Beats when something comes in.
    pulse: Pulse,
    unsent: Mutex<Unsent>,
    changed: Condvar,
}

/// What waits to be sent to the client, and what is still under way for it.
#[derive(Default)]
struct Unsent {
    answers: Vec<PeerMessage>,
    infos: Vec<Info>,
    /// Bytes of answers that wait or are being sent.
    answer_bytes: usize,
    requests: usize,
    request_bytes: usize,
    /// The session ends: nothing more is read, and what waits is still sent.
    closed: bool,
}

impl Gateway {
    pub(crate) fn new(
        own: &HelloIdentity,
        config: &Config,
        stores: Arc<PeerStores>,
        shared: Arc<NodeAccess>,
        metrics: Vec<Arc<CoreMetrics>>,
        tuner: Arc<Tuner>,
    ) -> Arc<Self> {
        let shards: Vec<_> = shared.map.iter().map(|descriptor| descriptor.encode().to_vec()).collect();
        let version =
            shards.iter().fold(0, |sum: u64, shard| sum.rotate_left(1) ^ u64::from(codec::checksum(shard)));
        Arc::new(Self {
            version: version.max(1),
            shards,
            node: own.node,
            boot_epoch: own.boot_epoch,
            started: clock::now(),
            members: config.members.clone(),
            replication: config.founding().replication,
            stores,
            shared,
            metrics,
            tuner,
            sessions_max: config.clients_max,
            sessions: Mutex::default(),
            opened: AtomicU64::new(0),
        })
    }

    /// How many clients are connected.
    pub(crate) fn len(&self) -> usize {
        self.sessions.lock().len()
    }

    /// Whether a client may connect. A client that hasn't said that it comes for rows always may.
    ///
    /// # Errors
    /// There are too many clients.
    pub(crate) fn admit(&self, hello: &Hello) -> Result<(), String> {
        let has_room = !hello.for_rows || has_room(&self.sessions.lock(), self.sessions_max);
        if has_room { Ok(()) } else { Err(self.too_many()) }
    }

    fn too_many(&self) -> String {
        format!("too many clients: node {} serves {}, its `clients_max`", self.node.0, self.sessions_max)
    }

    /// Whether a session may ask for rows. A spare one may as soon as there is room for it.
    fn may_have_rows(&self, session: &Session) -> bool {
        if !session.is_spare.load(Ordering::Relaxed) {
            return true;
        }
        let sessions = self.sessions.lock();
        let may = has_room(&sessions, self.sessions_max);
        session.is_spare.store(!may, Ordering::Relaxed);
        may
    }

    /// Counts a session in.
    fn enter(&self, number: u64, session: &Arc<Session>, hello: &Hello) -> Result<(), String> {
        let mut sessions = self.sessions.lock();
        let is_spare = !has_room(&sessions, self.sessions_max);
        // Several may have been let in at the same moment.
        if is_spare && hello.for_rows {
            return Err(self.too_many());
        }
        session.is_spare.store(is_spare, Ordering::Relaxed);
        session.pulse.beat(clock::now());
        let spare = || sessions.values().filter(|other| other.is_spare.load(Ordering::Relaxed));
        if is_spare && spare().count() >= SPARE_SESSIONS {
            let silent = spare().filter(|other| !other.is_closed()).min_by_key(|other| other.pulse.last());
            silent.into_iter().for_each(|other| other.close());
        }
        sessions.insert(number, Arc::clone(session));
        Ok(())
    }

    /// Serves a client after the hellos, until it goes. This thread reads, another one writes.
    ///
    /// # Errors
    /// Why it ended, if the client is to blame or the system failed.
    pub(crate) fn serve(self: &Arc<Self>, socket: TcpStream, hello: &Hello) -> Result<(), String> {
        let io = |error: io::Error| error.to_string();
        sys::watch_connection(socket.as_fd()).map_err(io)?;
        let reader = FrameReader::new(socket.try_clone().map_err(io)?);
        let (is_spare, pulse) = (AtomicBool::new(false), reader.pulse());
        let (unsent, changed) = (Mutex::default(), Condvar::new());
        let session = Arc::new(Session { socket, is_spare, pulse, unsent, changed });
        let number = self.opened.fetch_add(1, Ordering::Relaxed);
        self.enter(number, &session, hello)?;
        let writer = std::thread::Builder::new().name("floe-client-out".into()).spawn({
            let session = Arc::clone(&session);
            move || session.write_all()
        });
        let ended = match &writer {
            Ok(_) => self.read_all(&session, reader),
            Err(error) => Err(format!("the thread for a client can't be started: {error}")),
        };
        session.close();
        if let Ok(writer) = writer
            && writer.join().is_err()
        {
            tracing::error!("the thread that writes to a client panicked");
        }
        self.sessions.lock().remove(&number);
        ended
    }

    /// Sends what clients are still owed and ends all sessions. The cores must have ended: nothing is under way, and
    /// what still comes is refused. Clients are told so and go by themselves; the connections of all others are closed.
    pub(crate) fn close(&self) {
        let refusal = || Answer::Refused(Refusal::Unavailable { reason: "the node has shut down".into() });
        self.sessions.lock().values().for_each(|session| session.answer(ALL_OTHERS, refusal()));
        self.await_end(LEAVE_LIMIT);
        self.sessions.lock().values().for_each(|session| session.close());
        self.await_end(CLOSE_LIMIT);
        self.sessions.lock().values().for_each(|session| session.cut());
        self.stores.close();
    }

    fn await_end(&self, limit: Duration) {
        let until = clock::now() + limit.as_nanos() as Nanos;
        while self.len() > 0 && clock::now() < until {
            std::thread::sleep(CLOSE_POLL);
        }
    }

    fn read_all(&self, session: &Arc<Session>, mut reader: FrameReader) -> Result<(), String> {
        loop {
            match reader.next() {
                Ok(Frame::Batch(batch)) => self.on_batch(session, batch)?,
                Ok(Frame::Info(Info::AskMap { known })) => session.tell(Info::Map(self.map(known))),
                Ok(Frame::Info(Info::AskStatus)) => session.tell(Info::Status(self.status())),
                Ok(Frame::Info(Info::ForgetStore { node })) => {
                    let refusal = self.forget_store(NodeId(node)).err().unwrap_or_default();
                    session.tell(Info::Forgotten { refusal });
                }
                Ok(Frame::Info(_)) => return Err("a client sent a message that only nodes send".into()),
                Err(FrameError::Closed | FrameError::Io(_)) => return Ok(()),
                Err(FrameError::Codec(error)) => return Err(error.to_string()),
            }
            if !session.await_room() {
                return Ok(());
            }
        }
    }

    fn on_batch(&self, session: &Arc<Session>, batch: PeerBatch) -> Result<(), String> {
        if batch.beat.is_some() || batch.beat_reply.is_some() {
            return Err("a client sent a beat, as only nodes do".into());
        }
        for message in batch.messages {
            match message {
                PeerMessage::Request { id, remaining_ns, request, .. } => {
                    self.on_request(session, id, remaining_ns, request);
                }
                PeerMessage::Answer { .. } => return Err("a client sent an answer".into()),
                _ => return Err("a client sent a message of a replica".into()),
            }
        }
        Ok(())
    }

    fn on_request(&self, session: &Arc<Session>, id: u64, remaining_ns: Nanos, mut request: Request) {
        if request.shard() == notice::NODE {
            let answer = self.tuner.answer(&request).unwrap_or_else(|| notice::encode_notice(self.notice()));
            return session.answer(id, answer);
        }
        if let Request::Read { query: Query::Scan { bytes_max, .. }, .. } = &mut request {
            *bytes_max = (*bytes_max).min(PAGE_BYTES_MAX);
        }
        let is_for_rows = matches!(request, Request::Read { .. } | Request::Write { .. });
        if is_for_rows && !self.may_have_rows(session) {
            let refusal = Refusal::Unavailable { reason: self.too_many() };
            return session.answer(id, Answer::Refused(refusal));
        }
        let bytes = request.size();
        if let Some(refusal) = session.begin(bytes) {
            return session.answer(id, Answer::Refused(refusal));
        }
        if let Some(answer) = self.shared.read_here(&request) {
            return session.end(id, bytes, answer);
        }
        let now = clock::now();
        let deadline = now.saturating_add(remaining_ns.min(REMAINING_MAX_NS));
        let slot = Slot::calling({
            let session = Arc::clone(session);
            Box::new(move |answer| session.end(id, bytes, answer))
        });
        if let Err(refusal) = self.shared.post(request, deadline, now + PARK_NS, slot) {
            session.end(id, bytes, Answer::Refused(refusal));
        }
    }

    /// The cluster as it is known here.
    fn map(&self, known: u64) -> MapInfo {
        let leaders: BTreeMap<_, _> =
            self.metrics.iter().flat_map(|core| core.leaders.lock().clone()).collect();
        let leader = |shard| leaders.get(shard).copied().flatten().map_or(0, |node: NodeId| node.0);
        MapInfo {
            nodes: self.members.iter().map(|member| member.node.0).collect(),
            addresses: self.members.iter().map(|member| member.address.clone()).collect(),
            version: self.version,
            shards: if known == self.version { Vec::new() } else { self.shards.clone() },
            leaders: self.shared.map.iter().map(|descriptor| leader(&descriptor.shard)).collect(),
            replication: self.replication,
        }
    }

    /// Lets a node that has lost its store come with another one, as soon as nothing here depends on what it has
    /// promised. That is so when all replicas here have applied the change that takes it out of their shard. From then
    /// on no candidate here takes its vote. Its own replicas, founded anew, win no votes either: all other logs hold
    /// that change, and end after theirs.
    fn forget_store(&self, node: NodeId) -> Result<(), String> {
        let status = self.status();
        if let Some(core) = status.cores.iter().position(|core| !core.runs) {
            return Err(format!("core {core} of node {} doesn't run", self.node.0));
        }
        let counts_it =
            |replica: &&ReplicaStatus| replica.voters.iter().chain(&replica.others).any(|&n| n == node.0);
        if let Some(replica) = status.shards.iter().find(counts_it) {
            return Err(format!(
                "node {} still has node {} as a member of shard {}: `floe evict` it first",
                self.node.0, node.0, replica.shard
            ));
        }
        self.stores.forget(node).map_err(|error| format!("node {} can't write: {error}", self.node.0))
    }
}

/// Whether another session may get rows.
fn has_room(sessions: &BTreeMap<u64, Arc<Session>>, sessions_max: usize) -> bool {
    sessions.values().filter(|session| !session.is_spare.load(Ordering::Relaxed)).count() < sessions_max
}

impl Session {
    /// Counts a request in, or says why not.
    fn begin(&self, bytes: usize) -> Option<Refusal> {
        let mut unsent = self.unsent.lock();
        if unsent.requests >= REQUESTS_MAX {
            return Some(Refusal::Busy(BusyReason::Requests));
        }
        if unsent.request_bytes > 0 && unsent.request_bytes + bytes > REQUEST_BYTES_MAX {
            return Some(Refusal::Busy(BusyReason::Transport));
        }
        unsent.requests += 1;
        unsent.request_bytes += bytes;
        None
    }

    /// A request that was counted in is answered. Runs on cores' threads.
    fn end(&self, id: u64, bytes: usize, answer: Answer) {
        {
            let mut unsent = self.unsent.lock();
            unsent.requests -= 1;
            unsent.request_bytes -= bytes;
        }
        self.answer(id, answer);
    }

    fn answer(&self, id: u64, answer: Answer) {
        let size = answer_bytes(&answer);
        let mut unsent = self.unsent.lock();
        let too_much = size > 0 && unsent.answer_bytes > 0 && unsent.answer_bytes + size > ANSWER_BYTES_MAX;
        let (answer, size) = match too_much {
            // It was a read, and can be asked again.
            true => (Answer::Refused(Refusal::Busy(BusyReason::Transport)), 0),
            false => (answer, size),
        };
        unsent.answer_bytes += size;
        unsent.answers.push(PeerMessage::Answer { id, answer });
        let is_first = unsent.answers.len() == 1;
        drop(unsent);
        if is_first {
            self.changed.notify_all();
        }
    }

    fn tell(&self, info: Info) {
        self.unsent.lock().infos.push(info);
        self.changed.notify_all();
    }

    /// Waits while the client doesn't take what it is sent; false if the session has ended.
    fn await_room(&self) -> bool {
        let mut unsent = self.unsent.lock();
        while !unsent.closed && (unsent.answers.len() > REQUESTS_MAX || unsent.infos.len() > 1) {
            self.changed.wait(&mut unsent);
        }
        !unsent.closed
    }

    /// Writes until the session is closed and everything is sent, or the connection breaks.
    fn write_all(&self) {
        while let Some((frame, bytes)) = self.take() {
            if let Err(error) = write_frame(&self.socket, &frame) {
                tracing::debug!(%error, "a client is gone");
                break;
            }
            self.unsent.lock().answer_bytes -= bytes;
            self.changed.notify_all();
        }
        self.close();
        self.cut();
    }

    /// The next frames to send, with the bytes of their answers; `None` = the session is over.
    fn take(&self) -> Option<(OutFrame, usize)> {
        let mut unsent = self.unsent.lock();
        while unsent.answers.is_empty() && unsent.infos.is_empty() {
            if unsent.closed {
                return None;
            }
            self.changed.wait(&mut unsent);
        }
        let messages = std::mem::take(&mut unsent.answers);
        let infos = std::mem::take(&mut unsent.infos);
        // Answers that are being sent still count, because they take memory.
        let bytes = messages.iter().map(message_bytes).sum();
        drop(unsent);
        let mut frame = OutFrame::default();
        if !messages.is_empty() {
            frame = codec::encode(&PeerBatch { messages, ..PeerBatch::default() });
        }
        for info in &infos {
            match codec::encode_info(info) {
                Some(bytes) => frame.parts.push(bytes.into()),
                None => tracing::error!("what a client asked for doesn't fit into a frame"),
            }
        }
        Some((frame, bytes))
    }

    fn is_closed(&self) -> bool {
        self.unsent.lock().closed
    }

    fn close(&self) {
        self.unsent.lock().closed = true;
        self.changed.notify_all();
        // The reader wakes up; what is left can still be written.
        if let Err(error) = self.socket.shutdown(std::net::Shutdown::Read) {
            tracing::debug!(%error, "a client was gone already");
        }
    }

    fn cut(&self) {
        sys::shutdown(self.socket.as_fd());
    }
}

fn message_bytes(message: &PeerMessage) -> usize {
    match message {
        PeerMessage::Answer { answer, .. } => answer_bytes(answer),
        _ => 0,
    }
}

/// Bytes that a read brought. Other answers count as 0: they are small, and no more than there are requests.
fn answer_bytes(answer: &Answer) -> usize {
    match answer {
        Answer::Value(Some(value)) => value.value.len(),
        Answer::Rows { rows, .. } => {
            rows.iter().map(|row| row.key.len() + row.value.value.len() + size_of_val(row)).sum()
        }
        _ => 0,
    }
}
