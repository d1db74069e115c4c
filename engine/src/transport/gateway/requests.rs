//! Dispatches the frames of a remote client. This code runs on a client poller, usually on a core's thread, so it
//! must never block.
//!
//! A frame's gets are served together (`gets.rs`), and so are its short writes (`writes.rs`). Every other request
//! is posted individually. Requests that change state reach their core in the order in which they arrived.

use super::{ClientContext, Gateway, Permit};
use crate::dispatch;
use crate::dispatch::RequestSink;
use crate::node_handle::PARK_NS;
use crate::session::frames::Frame;
use crate::session::{Session, SessionError, Ticket};
use floe_core::op::{Envelope, NODES_ONLY_REASON, reject_internal_step};
use floe_core::op::{HolderRequest, Op, OpClass, Response};
use floe_core::protocol::codec::{ClientBatch, ClientMessage, Info, PlainRequest, UnlockedGet, encode_info};
use floe_core::routing::port::BACKGROUND_TIMEOUT_NS;
use floe_core::routing::routed_request::{RoutedRequest, RoutingKey};
use floe_core::routing::routing_table::RoutingTable;
use floe_core::routing::slot::Slot;
use floe_core::seam::SHARED_COMMAND_BYTES_MAX;
use floe_core::views::{PAGE_BYTES_MAX, held_views};
use floe_os::clock;
use floe_raft::Nanos;
use floe_shard::request::{Query, Rejection, Rest};
use floe_shard::transaction::{STEP_VERSION, decode_mutating_batch};
use floe_shard::{CommandHead, LeaderRequest, NodeId, ShardId, ViewId};
use std::ops::Range;
use std::sync::{Arc, Weak};

/// The cap on a request's timeout. No client waits longer, and a later deadline would let abandoned requests
/// linger.
pub(super) const REMAINING_MAX_NS: Nanos = 3_600_000_000_000;

/// A request that its session has admitted.
pub(super) struct AdmittedRequest {
    pub(super) ticket: Ticket,
    pub(super) request: Op,
    pub(super) deadline: Nanos,
}

/// A get or a short write that has passed authorization.
pub(super) struct PlainOp {
    pub(super) ticket: Ticket,
    pub(super) deadline: Nanos,
    pub(super) request: PlainRequest,
    /// The position of its key or command in the frame's body.
    pub(super) payload: Range<usize>,
    /// Set if it is a transaction's get.
    pub(super) unlocked: Option<UnlockedGet>,
}

/// Whether a get or a write may take the fast path. A step must not, because it needs the checks of
/// [`ClientContext::admit`].
fn is_plain(request: PlainRequest, payload: &[u8]) -> bool {
    let is_step = || CommandHead::version_of(payload) >= STEP_VERSION;
    payload.len() <= SHARED_COMMAND_BYTES_MAX && (matches!(request, PlainRequest::Get { .. }) || !is_step())
}

/// Whether a client may send this request to a shard's leader. Only nodes may send the others.
fn is_allowed_for_clients(request: &LeaderRequest) -> bool {
    use LeaderRequest::{Changes, Leave, RaiseVersions, Read, ReadMany, Release, Renew, Size, Validate};
    match request {
        Changes(changes) => changes.wait_policy().is_some(),
        Read { .. }
        | ReadMany(_)
        | Leave(_)
        | Renew(_)
        | Validate { .. }
        | Release { .. }
        | RaiseVersions(_)
        | Size(..) => true,
        _ => false,
    }
}

impl ClientContext {
    /// Handles a frame. `began` is the start of the client poller's current turn.
    pub(super) fn on_frame(&mut self, frame: Frame, began: Nanos) -> Result<(), SessionError> {
        match frame {
            Frame::Batch(batch) => self.on_batch(batch, began),
            Frame::Info(info_request) => self.on_info_request(info_request),
            Frame::Control(message, bytes) => self.on_control(*message, bytes, began),
        }
    }

    fn on_info_request(&self, request: Info) -> Result<(), SessionError> {
        let Info::ForgetStore { node } = request else { return Err(SessionError::NodeMessage) };
        self.session.begin_info_request()?;
        if let Some(Err(error)) = self.permit.as_ref().map(Permit::check_admin) {
            self.session.respond(encode_info(&Info::Forgotten { refusal: error.to_string() }));
            return Ok(());
        }
        let gateway = Arc::clone(&self.gateway);
        let session = Arc::clone(&self.session);
        let forget = move || {
            let refusal = gateway.forget_store(NodeId(node)).err().map_or_default(|error| error.to_string());
            session.respond(encode_info(&Info::Forgotten { refusal }));
        };
        self.gateway.status_threads.run(forget).map_err(SessionError::NoThread)
    }

    fn on_batch(&mut self, batch: ClientBatch, began: Nanos) -> Result<(), SessionError> {
        let ClientBatch { body, messages } = batch;
        let now = clock::now();
        let count = messages.len();
        let mut gets = Vec::new();
        let mut writes = Vec::new();
        let mut snapshot_gets = Vec::new();
        let deadline_of = |remaining_ns: Nanos| now + remaining_ns.min(REMAINING_MAX_NS);
        for message in messages {
            let (id, remaining_ns, request) = match message {
                ClientMessage::Request { id, remaining_ns, request, payload }
                    if is_plain(request, &body[payload.clone()]) =>
                {
                    let bytes = &body[payload.clone()];
                    let is_get = matches!(request, PlainRequest::Get { .. });
                    if let Err(rejection) = self.check_plain(request, bytes) {
                        self.session.reject(id, OpClass::Shard, rejection);
                        continue;
                    }
                    let ticket = Ticket::of_plain(id, bytes, is_get);
                    let deadline = deadline_of(remaining_ns);
                    let all = if is_get { &mut gets } else { &mut writes };
                    all.reserve(count - all.len());
                    all.push(PlainOp { ticket, deadline, request, payload, unlocked: None });
                    continue;
                }
                ClientMessage::UnlockedGet { id, remaining_ns, get, key } => {
                    let request = get.as_plain();
                    if let Err(rejection) = self.check_plain(request, &body[key.clone()]) {
                        self.session.reject(id, OpClass::Coordination, rejection);
                        continue;
                    }
                    let ticket = Ticket::of_unlocked_get(id, &body[key.clone()]);
                    let deadline = deadline_of(remaining_ns);
                    gets.reserve(count - gets.len());
                    gets.push(PlainOp { ticket, deadline, request, payload: key, unlocked: Some(get) });
                    continue;
                }
                ClientMessage::UnlockedResponse { .. } => return Err(SessionError::UnexpectedResponse),
                ClientMessage::Request { id, remaining_ns, request, payload } => {
                    (id, remaining_ns, request.with(body.slice(payload)))
                }
                other => match other.into_envelope() {
                    Some(Envelope::Request { id, remaining_ns, op }) => (id, remaining_ns, op),
                    _ => return Err(SessionError::UnexpectedResponse),
                },
            };
            // Post the short writes collected so far, so that this request cannot overtake them.
            if !request.is_read() {
                self.post_writes(&mut writes, &body, now);
            }
            match self.admit_or_reject(id, request, deadline_of(remaining_ns)) {
                Some(admitted) if admitted.request.as_snapshot_get().is_some() => {
                    snapshot_gets.push(admitted)
                }
                Some(admitted) => self.gateway.post(&self.session, admitted),
                None => {}
            }
        }

        self.post_writes(&mut writes, &body, now);
        self.serve_gets(gets, body, began)?;
        self.gateway.read_unlocked(&self.session, snapshot_gets.into_iter(), began)
    }

    /// Admits a single op, or sends its rejection.
    pub(super) fn admit_or_reject(&mut self, id: u64, op: Op, deadline: Nanos) -> Option<AdmittedRequest> {
        let class = op.class();
        self.admit(id, op, deadline).map_err(|rejection| self.session.reject(id, class, rejection)).ok()
    }

    /// Rejects a plain request that the client is not allowed to make.
    fn check_plain(&mut self, request: PlainRequest, payload: &[u8]) -> Result<(), Rejection> {
        if let Some(permit) = &self.permit {
            permit.check_plain(request, payload, &self.gateway)?;
        }
        self.check_rows()
    }

    fn check_rows(&mut self) -> Result<(), Rejection> {
        if self.may_access_rows() {
            Ok(())
        } else {
            Err(Rejection::Unavailable { reason: self.gateway.too_many().to_string() })
        }
    }

    /// Validates and admits a request, or returns why it is rejected.
    fn admit(&mut self, id: u64, mut request: Op, deadline: Nanos) -> Result<AdmittedRequest, Rejection> {
        // Reject the requests that only nodes may send.
        match &request {
            Op::Write { command, .. } if decode_mutating_batch(command).is_none() => {
                reject_internal_step(command)?
            }
            Op::Holder(_, HolderRequest::Share(..)) => {
                return Err(Rejection::BadCommand { reason: NODES_ONLY_REASON.into() });
            }
            Op::Leader(_, request) if !is_allowed_for_clients(request) => {
                return Err(Rejection::BadCommand { reason: NODES_ONLY_REASON.into() });
            }
            _ => {}
        }

        if let Some(permit) = &self.permit {
            permit.check(&request, &self.gateway)?;
        }
        if matches!(request, Op::TransferLeadership { .. } | Op::ChangeMembers { .. }) {
            self.gateway.routing_table().check_shard(request.shard())?;
        } else {
            self.check_rows()?;
        }

        if let Op::Read { query: Query::Scan { bytes_max, .. }, .. } = &mut request {
            *bytes_max = (*bytes_max).min(PAGE_BYTES_MAX);
        }
        let ticket = self.session.begin(id, &request)?;
        Ok(AdmittedRequest { ticket, request, deadline })
    }
}

impl RequestSink for Gateway {
    fn routing_table(&self) -> &RoutingTable {
        self.shared.routing_table()
    }

    fn send(&self, request: Op, deadline: Nanos, slot: Arc<Slot>) -> Result<(), Rejection> {
        self.shared.post(request, deadline, clock::now() + PARK_NS, slot)
    }
}

/// Translates a routing error that this node could not resolve into a response that the client can follow.
/// Other responses pass through unchanged.
pub(super) fn translate_routing_error(answer: Response, gateway: &Weak<Gateway>) -> Response {
    Response::Rejected(match answer {
        // The client finds the boundary itself once it has a descriptor that ends there.
        Response::Rejected(Rejection::SpansShards { boundary }) => {
            let lower = gateway
                .upgrade()
                .and_then(|gateway| gateway.routing_table().map().last_below(&boundary).cloned());
            lower.map_or(Rejection::NotLeader { leader: None }, |lower| Rejection::WrongEpoch {
                descriptor: Box::new(lower),
            })
        }
        other => return other,
    })
}

impl Gateway {
    /// Releases a scan's view. If the node that holds it is unreachable, the view expires eventually.
    fn release(&self, shard: ShardId, range_epoch: u64, view: ViewId) {
        if view.node == self.node {
            return self.shared.cells.views.let_go(view);
        }
        _ = self.send(
            held_views::release(shard, range_epoch, view),
            clock::now() + BACKGROUND_TIMEOUT_NS,
            Slot::new(),
        );
    }

    /// Passes one request to a core or to the node's reader threads.
    pub(super) fn post(
        self: &Arc<Self>,
        session: &Arc<Session>,
        AdmittedRequest { ticket, request, deadline }: AdmittedRequest,
    ) {
        let requester = Arc::clone(session);
        let gateway = Arc::downgrade(self);
        let shard = request.shard();
        let is_later_page = request.view().is_some();
        let read_at = match request {
            Op::Read { range_epoch, .. } => Some(range_epoch),
            Op::Query { route, .. } => Some(route.range_epoch),
            _ => None,
        };

        let done = move |answer| {
            let answer = translate_routing_error(answer, &gateway);
            let Some(range_epoch) = read_at else { return requester.finish(ticket, answer) };
            let new_view = match answer {
                Response::Rows { rest: Rest::Held(view), .. } if !is_later_page => Some(view),
                _ => None,
            };
            // If the response is not delivered, release its new view here, because the client will never learn of
            // it.
            if !requester.finish_read(ticket, answer)
                && let (Some(view), Some(gateway)) = (new_view, gateway.upgrade())
            {
                gateway.release(shard, range_epoch, view);
            }
        };

        // If the gateway can see the request's keys, it reroutes the request itself when the shard's range has
        // changed.
        let shows_keys = match &request {
            Op::Read { query: Query::Get { .. }, .. } => true,
            Op::Write { .. } => self.commands_are_batches,
            _ => false,
        };
        let posted = if shows_keys {
            dispatch::start(self, RoutedRequest::new(request, RoutingKey::Inside, deadline), done)
        } else {
            self.send(request, deadline, Slot::calling(Box::new(done)))
        };
        posted.unwrap_or_else(|rejection| session.finish(ticket, Response::Rejected(rejection)));
    }
}
