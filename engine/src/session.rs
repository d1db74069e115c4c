//! One remote client's connection on a node: what is under way for the client, and what waits to be sent to it.
//!
//! Requests under way are bounded by number and bytes; more are refused as `Busy`. Answers that a client doesn't take
//! are bounded, too: beyond that, reads get `Busy(Transport)` as their answer, and nothing more is read from the
//! client.
//!
//! Invariant: only the answer to a read of rows is ever replaced. Any other request may have had an effect, which a
//! refusal would deny.
//!
//! The answer to a get or a write goes straight into the frame that leaves next, unless its value is long.
//!
//! Any thread may send, one at a time. None of them ever waits for the socket or for another sender.

pub(crate) mod client_poller;
pub(crate) mod frames;

use crate::session::client_poller::PollerHandle;
use crate::session::frames::{FrameWriter, Outgoing};
use crate::tls::Cipher;
use floe_core::op::{Lane, Op, Reply};
use floe_core::protocol::codec::{COPY_BYTES_MAX, PlainRequest};
use floe_core::protocol::control::{ControlError, ControlMessage, ControlReply};
use floe_core::protocol::ops::Message;
use floe_core::protocol::v5;
use floe_os::sys::poll::Interest;
use floe_os::{clock, sys};
use floe_raft::Nanos;
use floe_shard::{BusyReason, Refusal, Versioned};
use parking_lot::{Mutex, MutexGuard};
use std::net::TcpStream;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Requests of one session under way.
const REQUESTS_MAX: usize = if cfg!(test) { 96 } else { 16_384 };
/// Bytes of the requests of one session under way.
const REQUEST_BYTES_MAX: usize = if cfg!(test) { 64 << 10 } else { 64 << 20 };
/// Bytes of answers that wait for the client to take them.
const ANSWER_BYTES_MAX: usize = if cfg!(test) { 32 << 10 } else { 32 << 20 };
/// The most answers to writes that a new frame has room for.
const ANSWERS_RESERVED_MAX: usize = 128;
/// Questions about the node whose replies have not left. A client has one or two.
const QUESTIONS_MAX: usize = 16;

/// A remote client's connection, with its requests under way and its unsent answers.
pub(crate) struct Session {
    /// Unique on the node.
    pub(crate) number: u64,
    /// It doesn't block.
    pub(super) socket: TcpStream,
    pub(crate) cipher: Option<Cipher>,
    /// Whether the client speaks protocol 6 or a later one.
    has_control_frames: bool,
    poller_handle: Arc<PollerHandle>,
    heard_at: AtomicU64,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Answers and replies that `writer` is yet to get.
    waiting: Outgoing,
    /// Bytes of rows and of control messages in `waiting`.
    waiting_bytes: usize,
    /// Bytes of rows in `writer`.
    leaving_bytes: usize,
    /// `None` while a thread sends. That thread looks for more before it gives the writer back.
    writer: Option<FrameWriter>,
    /// What the client poller waits for on the socket.
    interest: Interest,
    /// The client poller was told that there is something to send.
    is_called: bool,
    requests: usize,
    request_bytes: usize,
    questions: usize,
    /// How many replies in `waiting` are to `questions`.
    questions_replied: usize,
    /// The session ends: nothing more is read, and what waits is still sent.
    is_closed: bool,
}

/// A request that a session has counted in.
#[derive(Clone, Copy)]
pub(crate) struct Ticket {
    id: u64,
    bytes: usize,
    /// The request changes nothing, so it may be refused after it was served.
    only_reads: bool,
    is_keys_only: bool,
    /// It is a poll that parks, which only its core bounds.
    parks: bool,
    lane: Lane,
}

impl Ticket {
    /// The ticket for a plain request with this key or command. [`Session::begin_all`] counts it in.
    pub(crate) fn of_plain(id: u64, payload: &[u8], is_get: bool) -> Self {
        Self {
            id,
            bytes: PlainRequest::size(payload),
            only_reads: is_get,
            is_keys_only: false,
            parks: false,
            lane: Lane::Shard,
        }
    }
}

impl State {
    fn held_bytes(&self) -> usize {
        self.waiting_bytes + self.leaving_bytes
    }

    /// Whether an answer with so many bytes of rows may wait for the client.
    fn has_room_for(&self, bytes: usize) -> bool {
        let held = self.held_bytes();
        bytes == 0 || held == 0 || held + bytes <= ANSWER_BYTES_MAX
    }

    fn push(&mut self, id: u64, lane: Lane, answer: Reply) {
        let bytes = answer.row_bytes();
        self.waiting_bytes += bytes;
        match answer {
            Reply::Written { version } if lane == Lane::Shard => {
                if self.waiting.plain.is_empty() {
                    self.waiting.plain.reserve(ANSWERS_RESERVED_MAX.min(self.requests + 1), 0);
                }
                self.waiting.plain.written(id, version);
            }
            Reply::Value(found) if bytes < COPY_BYTES_MAX => self.waiting.plain.value(id, found.as_ref()),
            answer => self.waiting.push(Message::of_reply(id, lane, answer)),
        }
    }

    /// Returns whether there was room for the answer.
    fn finish(&mut self, ticket: Ticket, mut answer: Reply) -> bool {
        if ticket.is_keys_only {
            answer.drop_values();
        }
        let has_room = !ticket.only_reads || self.has_room_for(answer.row_bytes());
        if !has_room {
            answer = Reply::Refused(Refusal::Busy(BusyReason::Transport));
        }
        self.count_out(ticket);
        self.push(ticket.id, ticket.lane, answer);
        has_room
    }

    fn count_in(&mut self, Ticket { bytes, parks, .. }: Ticket) -> Result<(), BusyReason> {
        if parks {
            return Ok(());
        }
        if self.requests >= REQUESTS_MAX {
            return Err(BusyReason::Requests);
        }
        if self.request_bytes > 0 && self.request_bytes + bytes > REQUEST_BYTES_MAX {
            return Err(BusyReason::Transport);
        }
        self.requests += 1;
        self.request_bytes += bytes;
        Ok(())
    }

    fn count_out(&mut self, ticket: Ticket) {
        if !ticket.parks {
            self.requests -= 1;
            self.request_bytes -= ticket.bytes;
        }
    }

    fn takes_more(&self) -> bool {
        !self.is_closed
            && self.waiting.message_count() <= REQUESTS_MAX
            && self.held_bytes() <= ANSWER_BYTES_MAX
    }
}

impl Session {
    pub(crate) fn new(
        number: u64,
        socket: TcpStream,
        cipher: Option<Cipher>,
        has_control_frames: bool,
        poller_handle: Arc<PollerHandle>,
    ) -> Arc<Self> {
        let writer = Some(FrameWriter::new(cipher.clone()));
        let state = Mutex::new(State { writer, interest: Interest::READ, ..State::default() });
        let heard_at = AtomicU64::new(clock::now());
        Arc::new(Self { number, socket, cipher, has_control_frames, poller_handle, heard_at, state })
    }

    /// Counts a request in, or says why not.
    pub(crate) fn begin(&self, id: u64, request: &Op) -> Result<Ticket, Refusal> {
        self.count_in(Ticket {
            id,
            bytes: request.size(),
            only_reads: request.is_read() || matches!(request, Op::Leader(..)),
            is_keys_only: matches!(request, Op::Read { is_keys_only: true, .. }),
            parks: request.parks(),
            lane: request.lane(),
        })
    }

    /// Counts a control request in, or says why not.
    pub(crate) fn begin_control(&self, id: u64, bytes: usize) -> Result<Ticket, Refusal> {
        self.count_in(Ticket {
            id,
            bytes,
            only_reads: false,
            is_keys_only: false,
            parks: false,
            lane: Lane::Shard,
        })
    }

    fn count_in(&self, ticket: Ticket) -> Result<Ticket, Refusal> {
        self.state.lock().count_in(ticket).map(|()| ticket).map_err(Refusal::Busy)
    }

    /// Counts requests in. Those that are too many are refused and taken out. The caller sends the refusals later.
    pub(crate) fn begin_all<T>(&self, requests: &mut Vec<T>, ticket_of: impl Fn(&T) -> Ticket) {
        if requests.is_empty() {
            return;
        }
        let mut state = self.state.lock();
        requests.retain(|request| {
            let ticket = ticket_of(request);
            let counted = state.count_in(ticket);
            counted
                .map_err(|reason| state.push(ticket.id, ticket.lane, Reply::Refused(Refusal::Busy(reason))))
                .is_ok()
        });
    }

    /// Replies to a control request that came in a control frame. The client poller sends the reply.
    pub(crate) fn finish_control(&self, ticket: Ticket, reply: Result<ControlReply, ControlError>) {
        self.state.lock().count_out(ticket);
        self.send_control(&ControlMessage::Reply(ticket.id, reply));
    }

    /// Has the client poller send a control frame, behind all answers so far.
    pub(crate) fn send_control(&self, message: &ControlMessage) {
        let frame = message.encode();
        self.queue(|state| {
            state.waiting_bytes += frame.as_ref().map_or(0, Vec::len);
            state.waiting.encoded.push(frame);
        });
    }

    /// Tells the client that all its requests without an answer are refused.
    pub(crate) fn say_farewell(&self) {
        if self.has_control_frames {
            return self.send_control(&ControlMessage::Farewell);
        }
        let (id, answer) = v5::farewell();
        self.queue(|state| state.push(id, Lane::Shard, answer.into()));
    }

    /// Answers a request that was counted in. The client poller sends the answer.
    pub(crate) fn finish(&self, ticket: Ticket, answer: Reply) {
        self.queue(|state| _ = state.finish(ticket, answer));
    }

    /// [`Session::finish`] for a read. If nothing else is under way, this thread sends the answer. A lone read then
    /// doesn't wait for the client poller to wake. Returns whether there was room for the answer.
    pub(crate) fn finish_read(&self, ticket: Ticket, answer: Reply) -> bool {
        let mut state = self.state.lock();
        let has_room = state.finish(ticket, answer);
        if state.requests > 0 {
            self.call_poller(state);
        } else {
            drop(state);
            self.send();
        }
        has_room
    }

    /// Answers gets that were counted in. The caller sends the answers later.
    pub(crate) fn finish_gets(&self, gets: Vec<(Ticket, Option<Versioned>)>) {
        let bytes_of = |found: &Option<Versioned>| found.as_ref().map_or(0, |found| found.value.len());
        let Some((_, first)) = gets.first() else { return };
        let mut state = self.state.lock();
        state.waiting.plain.reserve(gets.len(), bytes_of(first));
        for (ticket, found) in &gets {
            let bytes = bytes_of(found);
            if bytes < COPY_BYTES_MAX && state.has_room_for(bytes) {
                state.count_out(*ticket);
                state.waiting_bytes += bytes;
                state.waiting.plain.value(ticket.id, found.as_ref());
            } else {
                state.finish(*ticket, Reply::Value(found.clone()));
            }
        }
    }

    /// Refuses an op that wasn't counted in. The client poller sends the refusal.
    pub(crate) fn refuse(&self, id: u64, lane: Lane, refusal: Refusal) {
        match Message::of_reply(id, lane, Reply::Refused(refusal)) {
            Message::Control(message) => self.send_control(&message),
            message => self.queue(|state| state.waiting.push(message)),
        }
    }

    /// Adds something to what waits, and has the client poller send it.
    fn queue(&self, add: impl FnOnce(&mut State)) {
        let mut state = self.state.lock();
        add(&mut state);
        self.call_poller(state);
    }

    fn call_poller(&self, mut state: MutexGuard<'_, State>) {
        let was_called = std::mem::replace(&mut state.is_called, true);
        drop(state);
        if !was_called {
            self.poller_handle.call(self.number);
        }
    }

    /// Counts in a question about the node. [`Session::reply`] follows.
    pub(crate) fn begin_question(&self) -> Result<(), String> {
        let mut state = self.state.lock();
        state.questions += 1;
        match state.questions > QUESTIONS_MAX {
            true => Err(format!("a client asked more than {QUESTIONS_MAX} questions at once")),
            false => Ok(()),
        }
    }

    /// Sends the encoded reply to a question; `None` = it was too long for a frame.
    pub(crate) fn reply(&self, frame: Option<Vec<u8>>) {
        let mut state = self.state.lock();
        state.waiting.encoded.push(frame);
        state.questions_replied += 1;
        drop(state);
        self.send();
    }

    /// Sends what waits, as far as the socket takes it. The client poller goes on when the socket is writable again.
    pub(crate) fn send(&self) {
        let mut state = self.state.lock();
        state.is_called = false;
        let Some(mut writer) = state.writer.take() else { return };
        loop {
            let mut outgoing = Outgoing::default();
            if writer.is_empty() {
                outgoing = std::mem::take(&mut state.waiting);
                state.leaving_bytes = std::mem::take(&mut state.waiting_bytes);
                state.questions -= std::mem::take(&mut state.questions_replied);
                if outgoing.is_empty() {
                    break;
                }
            }
            MutexGuard::unlocked(&mut state, || {
                writer.push(outgoing);
                writer.write(&self.socket);
            });
            if !writer.is_empty() {
                break;
            }
        }
        let interest = Interest { read: state.takes_more(), write: !writer.is_empty() };
        state.writer = Some(writer);
        let is_watched = std::mem::replace(&mut state.interest, interest) == interest
            || self.poller_handle.sockets.change(self.socket.as_fd(), self.number, interest).is_ok();
        if !is_watched || state.is_closed && !interest.write {
            // The client poller notices that the connection is over.
            sys::shutdown(self.socket.as_fd());
        }
    }

    /// Whether more is read from the client.
    pub(super) fn takes_more(&self) -> bool {
        self.state.lock().takes_more()
    }

    pub(super) fn note_heard(&self, now: Nanos) {
        self.heard_at.store(now, Ordering::Relaxed);
    }

    /// When bytes last came from the client.
    pub(crate) fn heard_at(&self) -> Nanos {
        self.heard_at.load(Ordering::Relaxed)
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.state.lock().is_closed
    }

    /// Reads nothing more, and ends the connection when all that waits is sent.
    pub(crate) fn close(&self) {
        self.state.lock().is_closed = true;
        self.send();
    }

    /// The client poller lets go of the session. Requests under way may keep the socket open for a while.
    pub(super) fn end(&self) {
        self.state.lock().is_closed = true;
        sys::shutdown(self.socket.as_fd());
        if let Err(error) = self.poller_handle.sockets.remove(self.socket.as_fd()) {
            tracing::error!(%error, "a client's socket can't be taken from its client poller");
        }
    }
}
