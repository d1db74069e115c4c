//! One connection of a remote client. It is made again whenever it breaks. One thread sends what is queued for it,
//! another one takes in the answers.

use super::routes::{Place, Table};
use super::{Inner, TICK};
use crate::clock;
use crate::codec::frames::{Frame, FrameReader, Pulse, write_frame, write_with_pulse};
use crate::codec::notice::{self, Notice};
use crate::codec::{self, Info, MapInfo, NodeStatus};
use crate::seam::OutFrame;
use crate::sys;
use crate::transport::{self, Hello, HelloKind, RefusalCode};
use floe_raft::Nanos;
use floe_shard::NodeId;
use floe_shard::peer::{PeerBatch, PeerMessage};
use floe_shard::request::{Answer, Request};
use parking_lot::{Condvar, MutexGuard};
use std::io;
use std::net::TcpStream;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

const BACKOFF_MIN: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// Requests in one frame: a bigger batch would only make the first one wait.
const BATCH_MAX: usize = 1024;

/// Why a client has no connection to a cluster.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectError {
    /// The list of endpoints is empty.
    #[error("no endpoints: name at least one node's address, as 127.0.0.1:7401")]
    NoEndpoints,
    /// None of the endpoints answered as a node of Floe.
    #[error("no node answers at {}; {}", listed(.0), advice(.0))]
    NoNode(
        /// Each endpoint, and what came of it.
        Vec<(String, String)>,
    ),
    /// The system gives no thread.
    #[error("can't start a thread: {0}")]
    Thread(io::Error),
}

impl ConnectError {
    /// The reason alone if there was only one endpoint; otherwise the whole message.
    pub fn reason(&self) -> String {
        match self {
            Self::NoNode(failures) if failures.len() == 1 => failures[0].1.clone(),
            other => other.to_string(),
        }
    }
}

fn advice(failures: &[(String, String)]) -> &'static str {
    match failures.iter().any(|(_, reason)| is_turned_away(reason)) {
        true => "end other clients, or raise `clients_max` in the nodes' configurations",
        false => "check that `floe node` runs there and serves on this address",
    }
}

/// Whether a node refused a connection because it serves enough clients.
pub(super) fn is_turned_away(reason: &str) -> bool {
    reason.contains(&format!("{:?}", RefusalCode::ManyClients))
}

fn listed(failures: &[(String, String)]) -> String {
    let one = |(endpoint, reason): &(String, String)| format!("{endpoint} ({reason})");
    failures.iter().map(one).collect::<Vec<_>>().join(", ")
}

/// An open connection, which any thread can end.
pub(super) struct Wire {
    socket: Arc<TcpStream>,
    hello: Hello,
    /// Beats while bytes come and go.
    pulse: Pulse,
}

impl Wire {
    pub(super) fn node(&self) -> NodeId {
        self.hello.node
    }

    pub(super) fn cut(&self) {
        sys::shutdown(self.socket.as_fd());
    }

    pub(super) fn moved_at(&self) -> Nanos {
        self.pulse.last()
    }
}

/// Connects and exchanges hellos.
fn dial(address: &str, cluster: u128, for_rows: bool) -> Result<Wire, String> {
    let own = Hello { for_rows, ..Hello::of_client(cluster) };
    let (socket, hello) = transport::connect(address, &own).map_err(|e| e.to_string())?;
    if hello.kind != HelloKind::Core || (cluster != 0 && hello.cluster != cluster) {
        return Err(format!("{} belongs to another cluster, {:032x}", hello.node, hello.cluster));
    }
    let socket = TcpStream::from(socket);
    sys::watch_connection(socket.as_fd()).map_err(|error| error.to_string())?;
    Ok(Wire { socket: Arc::new(socket), hello, pulse: Pulse::default() })
}

/// Keeps the connection up until the client is dropped.
pub(super) fn run(inner: &Arc<Inner>, at: usize, address: &str, wake: &Arc<Condvar>) {
    let mut backoff = BACKOFF_MIN;
    while !inner.table.lock().closed {
        let cluster = inner.table.lock().cluster;
        let begun = Instant::now();
        let reason = match dial(address, cluster, inner.for_rows) {
            Ok(wire) => serve(inner, at, wire, wake),
            Err(reason) => reason,
        };
        tracing::debug!(address, reason, "no connection; it is tried again");
        inner.on_down(at, reason);
        if begun.elapsed() > BACKOFF_MAX {
            backoff = BACKOFF_MIN;
        }
        pause(&mut inner.table.lock(), wake, backoff);
        backoff = (backoff * 2).min(BACKOFF_MAX);
    }
}

/// Waits, but not longer than the client lives.
fn pause(table: &mut MutexGuard<'_, Table>, wake: &Condvar, length: Duration) {
    let until = Instant::now() + length;
    while !table.closed && !wake.wait_until(table, until).timed_out() {}
}

/// Sends and receives until the connection ends; says why it did.
fn serve(inner: &Arc<Inner>, at: usize, mut wire: Wire, wake: &Condvar) -> String {
    let socket = Arc::clone(&wire.socket);
    let reader = match socket.try_clone() {
        Ok(socket) => FrameReader::new(socket),
        Err(error) => return error.to_string(),
    };
    let pulse = reader.pulse();
    wire.pulse = pulse.clone();
    {
        let mut table = inner.table.lock();
        if table.cluster == 0 {
            table.cluster = wire.hello.cluster;
        } else if table.cluster != wire.hello.cluster {
            return format!("{} belongs to another cluster", wire.hello.node);
        }
    }
    inner.on_up(at, wire);
    let receiver = thread::Builder::new().name("floe-client-in".into()).spawn({
        let (inner, socket) = (Arc::clone(inner), Arc::clone(&socket));
        move || {
            let reason = receive_all(&inner, at, reader);
            sys::shutdown(socket.as_fd());
            inner.table.lock().links[at].broken = true;
            inner.table.lock().links[at].wake();
            reason
        }
    });
    let sent = send_all(inner, at, &socket, &pulse, wake);
    sys::shutdown(socket.as_fd());
    match receiver.map(thread::JoinHandle::join) {
        Ok(Ok(reason)) => sent.err().map_or(reason, |error| error.to_string()),
        Ok(Err(_)) => "the receiving thread panicked".into(),
        Err(error) => format!("no thread to receive with: {error}"),
    }
}

/// Sends what is queued, until the connection breaks or the client is dropped.
fn send_all(inner: &Inner, at: usize, socket: &TcpStream, pulse: &Pulse, wake: &Condvar) -> io::Result<()> {
    loop {
        let mut table = inner.table.lock();
        loop {
            let link = &table.links[at];
            if table.closed || link.broken {
                return Ok(());
            }
            if link.asks || !link.queue.is_empty() {
                break;
            }
            wake.wait(&mut table);
        }
        let asks = std::mem::take(&mut table.links[at].asks).then_some(Info::AskMap { known: table.version });
        let messages = take_batch(&mut table, at);
        drop(table);
        let mut frame = OutFrame::default();
        if !messages.is_empty() {
            frame = codec::encode(&PeerBatch { messages, ..PeerBatch::default() });
        }
        if let Some(question) = asks {
            frame.parts.extend(codec::encode_info(&question).map(Into::into));
        }
        write_with_pulse(socket, &frame, pulse)?;
    }
}

/// Takes the requests for the next frame out of the queue. From now on they count as sent.
fn take_batch(table: &mut Table, at: usize) -> Vec<PeerMessage> {
    let now = clock::now();
    let count = table.links[at].queue.len().min(BATCH_MAX);
    let ids: Vec<_> = table.links[at].queue.drain(..count).collect();
    let mut messages = Vec::with_capacity(ids.len());
    for id in ids {
        let Some(pending) = table.requests.get_mut(&id) else { continue };
        if pending.place != Place::Queued(at) {
            continue;
        }
        pending.place = Place::Sent(at);
        messages.push(PeerMessage::Request {
            id,
            origin: NodeId(0),
            remaining_ns: pending.deadline.saturating_sub(now),
            request: pending.request.clone(),
        });
    }
    messages
}

/// Takes answers in until the connection ends; says why it did.
fn receive_all(inner: &Inner, at: usize, mut reader: FrameReader) -> String {
    loop {
        let nonsense = match reader.next() {
            Ok(Frame::Batch(batch)) => {
                let answers = batch.messages.into_iter().filter_map(|message| match message {
                    PeerMessage::Answer { id, answer } => Some((id, answer)),
                    _ => None,
                });
                inner.on_answers(at, answers);
                continue;
            }
            Ok(Frame::Info(Info::Map(info))) => inner.on_map(at, info).err(),
            Ok(Frame::Info(_)) => Some("the node's answer doesn't fit the question".into()),
            Err(error) => return error.to_string(),
        };
        if let Some(reason) = nonsense {
            return reason;
        }
    }
}

/// Asks one node for its status, over a connection of its own.
///
/// # Errors
/// The node can't be reached, or doesn't answer within `limit`.
pub fn ask_status(endpoint: &str, limit: Duration) -> Result<NodeStatus, ConnectError> {
    let told = ask(endpoint, &Info::AskStatus, limit)?;
    let Info::Status(status) = told else { return Err(no_answer(endpoint)) };
    Ok(status)
}

/// Asks one node who is in its cluster and which shards there are, over a connection of its own.
///
/// # Errors
/// As [`ask_status`].
pub fn ask_map(endpoint: &str, limit: Duration) -> Result<MapInfo, ConnectError> {
    let told = ask(endpoint, &Info::AskMap { known: 0 }, limit)?;
    let Info::Map(map) = told else { return Err(no_answer(endpoint)) };
    Ok(map)
}

/// Asks one node to accept `node` with another store, because `node` has lost its own. Every other node has to be
/// asked. Each agrees as soon as none of its replicas counts `node` as a member.
///
/// # Errors
/// The node can't be reached, doesn't answer within `limit`, or refuses; the text says why.
pub fn ask_to_forget_store(endpoint: &str, node: NodeId, limit: Duration) -> Result<(), String> {
    match ask(endpoint, &Info::ForgetStore { node: node.0 }, limit).map_err(|error| error.reason())? {
        Info::Forgotten { refusal } if refusal.is_empty() => Ok(()),
        Info::Forgotten { refusal } => Err(refusal),
        _ => Err("the node's answer doesn't fit the question".into()),
    }
}

/// Asks one node what its operator should know while it has no replicas ([`Engine::notice`](crate::Engine::notice)),
/// over a connection of its own. A node of an older build has nothing to say.
///
/// # Errors
/// As [`ask_status`].
pub fn ask_notice(endpoint: &str, limit: Duration) -> Result<Option<Notice>, ConnectError> {
    ask_node(endpoint, notice::question(), limit).map(notice::decode_notice)
}

/// Sends one request about the node itself, over a connection of its own.
pub(super) fn ask_node(endpoint: &str, request: Request, limit: Duration) -> Result<Answer, ConnectError> {
    let remaining_ns = u64::try_from(limit.as_nanos()).unwrap_or(u64::MAX);
    let question = PeerMessage::Request { id: 1, origin: NodeId(0), remaining_ns, request };
    let question = codec::encode(&PeerBatch { messages: vec![question], ..PeerBatch::default() });
    let Frame::Batch(mut batch) = exchange(endpoint, &question, limit)? else {
        return Err(no_answer(endpoint));
    };
    match batch.messages.pop() {
        Some(PeerMessage::Answer { answer, .. }) => Ok(answer),
        _ => Err(no_answer(endpoint)),
    }
}

fn no_answer(endpoint: &str) -> ConnectError {
    ConnectError::NoNode(vec![(endpoint.to_owned(), "the node's answer doesn't fit the question".into())])
}

fn ask(endpoint: &str, question: &Info, limit: Duration) -> Result<Info, ConnectError> {
    let question = codec::encode_info(question).into_iter().map(Into::into).collect();
    match exchange(endpoint, &OutFrame { parts: question }, limit)? {
        Frame::Info(info) => Ok(info),
        Frame::Batch(_) => Err(no_answer(endpoint)),
    }
}

/// Sends one frame over a connection of its own, and waits for the one that answers it.
fn exchange(endpoint: &str, question: &OutFrame, limit: Duration) -> Result<Frame, ConnectError> {
    let fail = |reason: String| ConnectError::NoNode(vec![(endpoint.to_owned(), reason)]);
    let wire = dial(endpoint, 0, false).map_err(fail)?;
    let io = |error: io::Error| fail(error.to_string());
    wire.socket.set_read_timeout(Some(limit.max(TICK))).map_err(io)?;
    let mut reader = FrameReader::new(wire.socket.try_clone().map_err(io)?);
    write_frame(&wire.socket, question).map_err(io)?;
    reader.next().map_err(|error| fail(error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::super::routes::{Pending, Place};
    use super::*;
    use crate::access::mailbox::Slot;
    use arc_swap::ArcSwap;
    use floe_shard::ShardId;
    use floe_shard::ShardMap;
    use floe_shard::peer::ALL_OTHERS;
    use floe_shard::request::{Answer, Consistency, Query, Refusal, Request};
    use parking_lot::Mutex;
    use std::io::Read;
    use std::net::TcpListener;

    const SEC: Nanos = 1_000_000_000;

    /// A request that has left on one of two connections, at second 100; and the other end of that.
    fn sent(request: Request) -> (Table, Pulse, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut table = Table::default();
        let [slow, other] = [1, 2].map(|node| {
            let socket = Arc::new(TcpStream::connect(listener.local_addr().unwrap()).unwrap());
            let hello = Hello { node: NodeId(node), ..Hello::of_client(1) };
            let at = table.add_link(format!("{node}"), Arc::default());
            let pulse = Pulse::default();
            table.up(at, Wire { socket, hello, pulse: pulse.clone() });
            (pulse, listener.accept().unwrap().0)
        });
        other.0.beat(u64::MAX);
        let (deadline, slot) = (Nanos::MAX, Slot::new());
        let place = Place::Sent(0);
        table.tick(100 * SEC);
        table.insert(Pending { request, deadline, slot, place, avoid: None, refusal: None });
        table.tick(100 * SEC);
        (table, slow.0, slow.1)
    }

    #[test]
    fn a_node_whose_answer_is_still_arriving_is_not_given_up() {
        let query = Query::Get { key: "k".into() };
        let consistency = Consistency::Linearizable;
        let (mut table, pulse, far_end) =
            sent(Request::Read { shard: ShardId(1), range_epoch: 1, query, consistency });
        for second in 101..160 {
            pulse.beat(second * SEC - SEC / 2);
            table.tick(second * SEC);
            assert!(
                table.requests.values().all(|pending| pending.place == Place::Sent(0)),
                "second {second}"
            );
        }
        far_end.set_nonblocking(true).unwrap();
        assert!((&far_end).read(&mut [0]).is_err(), "it is open");
        table.tick(162 * SEC);
        assert!(
            table.requests.values().all(|pending| pending.place == Place::Queued(1)),
            "it has fallen silent"
        );
        table.tick(171 * SEC);
        far_end.set_nonblocking(false).unwrap();
        assert_eq!((&far_end).read(&mut [0]).unwrap(), 0, "it is given up");
    }
    #[test]
    fn a_write_that_a_stopping_node_leaves_unanswered_goes_to_another_one() {
        let (table, ..) = sent(Request::Write { shard: ShardId(1), command: "c".into() });
        let inner = Inner {
            table: Mutex::new(table),
            changed: Condvar::new(),
            map: ArcSwap::from_pointee(ShardMap::default()),
            for_rows: true,
        };
        let refusal = Answer::Refused(Refusal::NotLeader { leader: None });
        inner.on_answers(0, std::iter::once((ALL_OTHERS, refusal)));
        inner.on_down(0, "closed".into());
        let mut table = inner.table.lock();
        table.tick(100 * SEC);
        let places: Vec<_> = table.requests.values().map(|pending| pending.place).collect();
        assert_eq!(places, [Place::Queued(1)], "its outcome isn't unknown");
    }

    #[test]
    fn a_request_that_no_node_has_room_for_is_told_so() {
        let mut table = Table::default();
        table.add_link("1".into(), Arc::default());
        let full = format!("{:?}: too many clients", RefusalCode::ManyClients);
        assert!(table.down(0, full.clone()).is_empty());
        let request = Request::Write { shard: ShardId(1), command: "c".into() };
        let (deadline, slot, place) = (100 * SEC, Slot::new(), Place::Parked);
        table.insert(Pending { request, deadline, slot, place, avoid: None, refusal: None });
        let (_, answer) = table.tick(deadline).remove(0);
        assert_eq!(answer, Answer::Refused(Refusal::Unavailable { reason: full }));
    }
}
