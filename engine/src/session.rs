//! The node's side of one remote client's connection: the client's in-flight requests, and the responses waiting to
//! be sent. This is unrelated to the client sessions that deduplicate exactly-once writes.
//!
//! The gateway admits each request with `Session::begin`, which returns a `Ticket`, and later passes that ticket to
//! `Session::finish` with the response. Responses to gets and writes are encoded directly into the next outgoing
//! frame, unless the value is large.
//!
//! Memory is bounded in both directions. In-flight requests are limited by count and by size, and further ones are
//! rejected as `Busy`. If a client is slow to read its responses and they reach their limit, the results of reads
//! are replaced by `Busy(Transport)`, and the node stops reading from that client. The same happens when all clients
//! together reach the node's limit (`session/memory.rs`).
//!
//! Invariant: only the response to a read is ever replaced. Any other request may have had an effect, which a
//! rejection would wrongly deny.
//!
//! Any thread may send, but only one at a time. A sender never blocks on the socket or on another sender.

pub(crate) mod client_poller;
pub(crate) mod frames;
pub(crate) mod hits;
mod long_frames;
pub(crate) mod memory;

use crate::session::client_poller::PollerHandle;
use crate::session::frames::{FrameWriter, Outgoing};
use crate::session::hits::Hits;
use crate::session::long_frames::LongFrame;
use crate::session::memory::{ALLOWANCE_BYTES, ClientMemory, MessageCharge, STALLED_AFTER_NS};
use crate::tls::Cipher;
use floe_core::op::Envelope;
use floe_core::op::{Op, OpClass, Response};
use floe_core::protocol::codec::{COPY_BYTES_MAX, PlainRequest};
use floe_core::protocol::control::listing::LEADERS_MAX;
use floe_core::protocol::control::{ControlError, ControlMessage, ControlResponse};
use floe_os::sys::poll::Interest;
use floe_os::throttled;
use floe_os::{clock, sys};
use floe_raft::Nanos;
use floe_shard::{BusyReason, Rejection};
use parking_lot::{Mutex, MutexGuard};
use std::net::TcpStream;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The maximum number of in-flight requests per session.
const REQUESTS_MAX: usize = if cfg!(test) { 96 } else { 16_384 };
/// The maximum total size of a session's in-flight requests.
const REQUEST_BYTES_MAX: usize = if cfg!(test) { 64 << 10 } else { 64 << 20 };
/// The maximum total size of the responses waiting for the client to read them.
const ANSWER_BYTES_MAX: usize = if cfg!(test) { 32 << 10 } else { 32 << 20 };
/// The memory that a response takes besides its rows.
const RESPONSE_BYTES: usize = 64;
/// The maximum number of write responses for which a new frame preallocates space.
const ANSWERS_RESERVED_MAX: usize = 128;
/// The maximum number of info requests whose responses have not been sent. A normal client has one or
/// two.
const INFO_REQUESTS_MAX: usize = 16;

/// Why the node closes a client's session.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SessionError {
    #[error("a client sent a message that only nodes send")]
    NodeMessage,
    #[error("a client sent a response")]
    UnexpectedResponse,
    #[error("a client sent more than {INFO_REQUESTS_MAX} control requests at once")]
    TooManyInfoRequests,
    #[error("a client asked for more than {LEADERS_MAX} leaders at once")]
    TooManyLeaders,
    /// A thread pool cannot run the request, for this reason.
    #[error("{0}")]
    NoThread(String),
}

/// A remote client's connection, with its in-flight requests and unsent responses.
pub(crate) struct Session {
    /// The session's id, which is unique within the node.
    pub(crate) number: u64,
    /// A non-blocking socket.
    pub(super) socket: TcpStream,
    pub(crate) cipher: Option<Cipher>,
    poller_handle: Arc<PollerHandle>,
    heard_at: AtomicU64,
    state: Mutex<SessionState>,
}

struct SessionState {
    /// Responses that have not been passed to `writer` yet.
    waiting: Outgoing,
    /// Bytes of rows and of control messages in `waiting`.
    waiting_bytes: usize,
    /// Bytes of rows in `writer`.
    sending_bytes: usize,
    /// The number of responses in `writer`.
    sending_count: usize,
    /// When the socket last accepted data, if `writer` has had more for it ever since.
    blocked_since: Option<Nanos>,
    charge: MessageCharge,
    long_frame: Option<LongFrame>,
    /// `None` while a thread is sending. That thread checks for more responses before it puts the writer back.
    writer: Option<FrameWriter>,
    /// The socket events that the client poller is waiting for.
    interest: Interest,
    /// Whether the client poller has been notified that there is something to send.
    is_poller_notified: bool,
    requests: usize,
    request_bytes: usize,
    info_requests: usize,
    /// The number of responses in `waiting` that respond to `info_requests`.
    info_responses_waiting: usize,
    /// Whether the session is closing. Nothing more is read, but queued responses are still sent.
    is_closed: bool,
    /// Whether the connection is gone, so that nothing can be sent either.
    is_ended: bool,
}

/// The receipt for an admitted request, which is needed to respond to it.
#[derive(Clone, Copy)]
pub(crate) struct Ticket {
    id: u64,
    bytes: usize,
    /// Whether the request has no side effects, so that it may be rejected even after it was served.
    only_reads: bool,
    is_keys_only: bool,
    /// Whether the request is a long poll. These do not count toward the session's limits, because the core limits
    /// them.
    parks: bool,
    class: OpClass,
}

impl Ticket {
    /// Creates the ticket for a plain get or write with this key or command. [`Session::begin_all`] admits it.
    pub(crate) fn of_plain(id: u64, payload: &[u8], is_get: bool) -> Self {
        Self {
            id,
            bytes: PlainRequest::size(payload),
            only_reads: is_get,
            is_keys_only: false,
            parks: false,
            class: OpClass::Shard,
        }
    }

    /// Like [`Ticket::of_plain`], for a transaction's get.
    pub(crate) fn of_unlocked_get(id: u64, key: &[u8]) -> Self {
        Self { class: OpClass::Coordination, ..Self::of_plain(id, key, true) }
    }
}

impl SessionState {
    fn new(cipher: Option<Cipher>, memory: &Arc<ClientMemory>) -> Self {
        Self {
            waiting: Outgoing::default(),
            waiting_bytes: 0,
            sending_bytes: 0,
            sending_count: 0,
            blocked_since: None,
            charge: MessageCharge::new(Arc::clone(memory)),
            long_frame: None,
            writer: Some(FrameWriter::new(cipher)),
            interest: Interest::READ,
            is_poller_notified: false,
            requests: 0,
            request_bytes: 0,
            info_requests: 0,
            info_responses_waiting: 0,
            is_closed: false,
            is_ended: false,
        }
    }

    fn held_bytes(&self) -> usize {
        self.waiting_bytes + self.sending_bytes
    }

    fn response_bytes(&self) -> usize {
        self.held_bytes() + (self.waiting.message_count() + self.sending_count) * RESPONSE_BYTES
    }

    /// Takes `bytes` from the node's budget for clients. Returns false if there is no room.
    #[inline]
    fn charge(&mut self, bytes: usize) -> bool {
        let fits = self.charge.add(self.request_bytes + self.response_bytes(), bytes);
        // A client that does not read its own responses has no claim to the memory of others.
        if !fits && self.blocked_since.is_none() {
            self.charge.memory.report_shortage();
        }
        fits
    }

    /// Brings the charge up to date, after requests have ended or responses were queued or sent.
    fn update_charge(&mut self) {
        self.charge.set(self.request_bytes + self.response_bytes());
    }

    /// Reserves room for a response with `bytes` of rows. One response fits the client's own limit however large it is.
    fn reserve_response(&mut self, bytes: usize) -> bool {
        let held = self.held_bytes();
        let fits_client = held == 0 || held + bytes <= ANSWER_BYTES_MAX;
        bytes == 0 || (fits_client && !self.is_ended && self.charge(bytes))
    }

    fn push(&mut self, id: u64, class: OpClass, answer: Response) {
        let bytes = answer.row_bytes();
        self.waiting_bytes += bytes;
        match answer {
            Response::Written { version } if class == OpClass::Shard => {
                if self.waiting.plain.is_empty() {
                    self.waiting.plain.reserve(ANSWERS_RESERVED_MAX.min(self.requests + 1), 0);
                }
                self.waiting.plain.written(id, version);
            }
            Response::Value(found) if bytes < COPY_BYTES_MAX => {
                self.waiting.plain.value(id, found.as_ref().map(|row| (row.version, &row.value[..])));
            }
            response => self.waiting.push(Envelope::Response { id, class, response }),
        }
    }

    /// Queues a response and releases its ticket. Returns false if it was replaced by `Busy` for lack of room.
    fn finish(&mut self, ticket: Ticket, mut answer: Response) -> bool {
        if ticket.is_keys_only {
            answer.drop_values();
        }
        let has_room = !ticket.only_reads || self.reserve_response(answer.row_bytes());
        if !has_room {
            answer = Response::Rejected(Rejection::Busy(BusyReason::Transport));
        }
        self.release_capacity(ticket);
        self.push(ticket.id, ticket.class, answer);
        has_room
    }

    fn reserve_capacity(&mut self, Ticket { bytes, parks, .. }: Ticket) -> Result<(), BusyReason> {
        if parks {
            return Ok(());
        }
        if self.requests >= REQUESTS_MAX {
            return Err(BusyReason::Requests);
        }
        if (self.request_bytes > 0 && self.request_bytes + bytes > REQUEST_BYTES_MAX) || !self.charge(bytes) {
            return Err(BusyReason::Transport);
        }
        self.requests += 1;
        self.request_bytes += bytes;
        Ok(())
    }

    fn release_capacity(&mut self, ticket: Ticket) {
        if !ticket.parks {
            self.requests -= 1;
            self.request_bytes -= ticket.bytes;
        }
    }

    fn accepts_more_input(&self) -> bool {
        !self.is_closed
            && self.waiting.message_count() <= REQUESTS_MAX
            && self.held_bytes() <= ANSWER_BYTES_MAX
            && (self.response_bytes() <= ALLOWANCE_BYTES || self.charge.memory.free_bytes() > 0)
            && !matches!(self.long_frame, Some(LongFrame::Waiting))
    }
}

impl Session {
    pub(crate) fn new(
        number: u64,
        socket: TcpStream,
        cipher: Option<Cipher>,
        poller_handle: Arc<PollerHandle>,
        memory: &Arc<ClientMemory>,
    ) -> Arc<Self> {
        let state = Mutex::new(SessionState::new(cipher.clone(), memory));
        let heard_at = AtomicU64::new(clock::now());
        let session = Arc::new(Self { number, socket, cipher, poller_handle, heard_at, state });
        memory.register(&session);
        session
    }

    /// Admits a request, or returns the reason for rejecting it.
    pub(crate) fn begin(&self, id: u64, request: &Op) -> Result<Ticket, Rejection> {
        self.reserve_capacity(Ticket {
            id,
            bytes: request.size(),
            only_reads: request.is_read() || matches!(request, Op::Leader(..)),
            is_keys_only: request.is_keys_only(),
            parks: request.is_long_poll(),
            class: request.class(),
        })
    }

    /// Admits a control request, or returns the reason for rejecting it.
    pub(crate) fn begin_control(&self, id: u64, bytes: usize) -> Result<Ticket, Rejection> {
        self.reserve_capacity(Ticket {
            id,
            bytes,
            only_reads: false,
            is_keys_only: false,
            parks: false,
            class: OpClass::Shard,
        })
    }

    fn reserve_capacity(&self, ticket: Ticket) -> Result<Ticket, Rejection> {
        self.state.lock().reserve_capacity(ticket).map(|()| ticket).map_err(Rejection::Busy)
    }

    /// Admits several requests under one lock. Those over the limit are removed from `requests` and their
    /// rejections are queued. The caller must call `send` later.
    pub(crate) fn begin_all<T>(&self, requests: &mut Vec<T>, ticket_of: impl Fn(&T) -> Ticket) {
        if requests.is_empty() {
            return;
        }
        let mut state = self.state.lock();
        requests.retain(|request| {
            let ticket = ticket_of(request);
            let Err(reason) = state.reserve_capacity(ticket) else { return true };
            state.push(ticket.id, ticket.class, Response::Rejected(Rejection::Busy(reason)));
            false
        });
    }

    /// Responds to a request that arrived in a control frame. The client poller sends the response.
    pub(crate) fn finish_control(&self, ticket: Ticket, response: Result<ControlResponse, ControlError>) {
        self.state.lock().release_capacity(ticket);
        self.send_control(&ControlMessage::Response(ticket.id, response));
    }

    /// Queues a control frame behind all responses so far. The client poller sends it.
    pub(crate) fn send_control(&self, message: &ControlMessage) {
        let frame = message.encode();
        self.queue(|state| {
            state.waiting_bytes += frame.as_ref().map_or(0, Vec::len);
            state.waiting.encoded.push(frame);
        });
    }

    /// Tells the client that all of its unanswered requests are rejected.
    pub(crate) fn send_farewell(&self) {
        self.send_control(&ControlMessage::Farewell);
    }

    /// Responds to an admitted request. The client poller sends the response.
    pub(crate) fn finish(&self, ticket: Ticket, answer: Response) {
        self.queue(|state| _ = state.finish(ticket, answer));
    }

    /// Like [`Session::finish`], for a read. If no other request is in flight, this thread sends the response
    /// itself, so that a lone read does not wait for the client poller to wake up. Returns whether there was room
    /// for the response.
    pub(crate) fn finish_read(&self, ticket: Ticket, answer: Response) -> bool {
        let mut state = self.state.lock();
        let has_room = state.finish(ticket, answer);
        if state.requests > 0 {
            self.notify_poller(state);
        } else {
            drop(state);
            self.send();
        }
        has_room
    }

    /// Queues the responses to admitted gets. The caller must call `send` later.
    pub(crate) fn finish_gets(&self, hits: Hits) {
        let bytes_of = |found: Option<(u64, &[u8])>| found.map_or(0, |(_, value)| value.len());
        let mut state = self.state.lock();
        let first = hits.all.first().map(|(_, hit)| hit).or(hits.unlocked.first().map(|(_, hit, _)| hit));
        if let Some(first) = first {
            state.waiting.plain.reserve(hits.all.len() + hits.unlocked.len(), bytes_of(hits.row(first)));
        }
        for (ticket, hit) in &hits.all {
            debug_assert!(ticket.only_reads, "request {} is among the gets, but is not a read", ticket.id);
            let found = hits.row(hit);
            let bytes = bytes_of(found);
            if bytes < COPY_BYTES_MAX && state.reserve_response(bytes) {
                state.release_capacity(*ticket);
                state.waiting_bytes += bytes;
                state.waiting.plain.value(ticket.id, found);
            } else {
                state.finish(*ticket, Response::Value(hits.to_owned(hit)));
            }
        }
        for (ticket, hit, age_ns) in &hits.unlocked {
            let found = hits.row(hit);
            let bytes = bytes_of(found);
            if state.reserve_response(bytes) {
                state.release_capacity(*ticket);
                state.waiting_bytes += bytes;
                state.waiting.plain.unlocked_value(ticket.id, found, *age_ns);
            } else {
                state.finish(*ticket, Response::busy(BusyReason::Transport));
            }
        }
        for (ticket, response) in hits.long_responses {
            state.finish(ticket, response);
        }
    }

    /// Rejects an operation that was not admitted. The client poller sends the rejection.
    pub(crate) fn reject(&self, id: u64, class: OpClass, rejection: Rejection) {
        self.queue(|state| {
            state.waiting.push(Envelope::Response { id, class, response: Response::Rejected(rejection) })
        });
    }

    /// Runs `add` to queue something, and notifies the client poller.
    fn queue(&self, add: impl FnOnce(&mut SessionState)) {
        let mut state = self.state.lock();
        add(&mut state);
        self.notify_poller(state);
    }

    fn notify_poller(&self, mut state: MutexGuard<'_, SessionState>) {
        // No poller sends for a session that has ended, so its charge would otherwise never shrink.
        if state.is_ended {
            state.update_charge();
        }
        let was_notified = std::mem::replace(&mut state.is_poller_notified, true);
        drop(state);
        if !was_notified {
            self.poller_handle.notify(self.number);
        }
    }

    /// Admits a request for information about the node. The caller must follow up with [`Session::response`].
    pub(crate) fn begin_info_request(&self) -> Result<(), SessionError> {
        let mut state = self.state.lock();
        state.info_requests += 1;
        if state.info_requests > INFO_REQUESTS_MAX {
            return Err(SessionError::TooManyInfoRequests);
        }
        Ok(())
    }

    /// Sends the encoded response to such a request. `None` means that the response was too long for a frame.
    pub(crate) fn respond(&self, frame: Option<Vec<u8>>) {
        let mut state = self.state.lock();
        state.waiting.encoded.push(frame);
        state.info_responses_waiting += 1;
        debug_assert!(
            state.info_responses_waiting <= state.info_requests,
            "session {} replies without an info request",
            self.number
        );
        drop(state);
        self.send();
    }

    /// Sends as much of the queued data as the socket accepts. The client poller sends the rest when the socket
    /// becomes writable again.
    pub(crate) fn send(&self) {
        let mut state = self.state.lock();
        state.is_poller_notified = false;
        // If another thread has the writer, it will also send what was just queued.
        let Some(mut writer) = state.writer.take() else { return };

        loop {
            let mut outgoing = Outgoing::default();
            if writer.is_empty() {
                outgoing = std::mem::take(&mut state.waiting);
                state.sending_bytes = std::mem::take(&mut state.waiting_bytes);
                state.sending_count = outgoing.message_count();
                state.info_requests -= std::mem::take(&mut state.info_responses_waiting);
                if outgoing.is_empty() {
                    break;
                }
            }
            // Encode and write without the lock, so that other threads can keep queuing responses.
            let has_sent = MutexGuard::unlocked(&mut state, || {
                writer.push(outgoing);
                writer.write(&self.socket)
            });
            if !writer.is_empty() {
                let since = state.blocked_since.filter(|_| !has_sent);
                state.blocked_since = Some(since.unwrap_or_else(clock::now));
                break;
            }
            state.blocked_since = None;
        }
        state.update_charge();

        // Stop reading while the client is over its limits, and wait for writability only if data is left.
        let interest = Interest { read: state.accepts_more_input(), write: !writer.is_empty() };
        debug_assert!(state.writer.is_none(), "two threads are sending on session {}", self.number);
        state.writer = Some(writer);
        let previous_interest = std::mem::replace(&mut state.interest, interest);
        let is_watched = previous_interest == interest
            || self.poller_handle.sockets.change(self.socket.as_fd(), self.number, interest).is_ok();
        let is_finished = state.is_closed && !interest.write;
        if !is_watched || is_finished {
            // The shutdown makes the client poller see the connection as closed and remove the session.
            sys::shutdown(self.socket.as_fd());
        }
    }

    /// Whether the node should continue reading from the client.
    pub(super) fn accepts_more_input(&self) -> bool {
        self.state.lock().accepts_more_input()
    }

    /// Whether the client holds memory with responses that it has stopped reading.
    fn has_stalled_responses(&self) -> bool {
        let is_stalled = || {
            let state = self.state.lock();
            let is_overdue = |since: Nanos| clock::now().saturating_sub(since) >= STALLED_AFTER_NS;
            state.blocked_since.is_some_and(is_overdue) && state.response_bytes() > ALLOWANCE_BYTES
        };
        if !is_stalled() {
            return false;
        }
        // It may be the node that is late, so try once more.
        self.send();
        is_stalled()
    }

    /// Breaks the connection. Sending then fails, which drops the queued responses.
    fn disconnect(&self) {
        sys::shutdown(self.socket.as_fd());
        self.close();
    }

    pub(super) fn record_heard(&self, now: Nanos) {
        self.heard_at.store(now, Ordering::Relaxed);
    }

    /// The time at which data was last received from the client.
    pub(crate) fn heard_at(&self) -> Nanos {
        self.heard_at.load(Ordering::Relaxed)
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.state.lock().is_closed
    }

    /// Stops reading, and closes the connection once all queued data has been sent.
    pub(crate) fn close(&self) {
        self.state.lock().is_closed = true;
        self.send();
    }

    /// Removes the session from the client poller. In-flight requests may keep the socket's descriptor open for a
    /// while.
    pub(super) fn end(&self) {
        let mut state = self.state.lock();
        state.is_ended = true;
        state.long_frame = None;
        state.charge.memory.unregister(self.number);
        drop(state);
        self.disconnect();
        if let Err(error) = self.poller_handle.sockets.remove(self.socket.as_fd()) {
            throttled!(ERROR, "can't remove a client's socket from its poller", %error);
        }
    }
}
