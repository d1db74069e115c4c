//! Carries requests to leaders and nodes, and their responses back.
//!
//! This follows the rules of a core's router (`engine/core/src/worker/routing.rs`). A request is sent again while its
//! shard has no leader. After a broken connection it is sent again only if it cannot change anything. A request carries
//! the time that it had left when it was sent, so it still takes effect if it arrives after its sender has given up.

use super::leader::Input;
use super::scheduler::{Lane, Target};
use super::{Event, Explorer};
use crate::world::clock::MS;
use floe_core::op::{Op, Response};
use floe_core::routing::slot::Slot;
use floe_raft::Nanos;
use floe_shard::transaction::{Cleanup, STEP_VERSION, Token, TransactionStep};
use floe_shard::{CommandHead, LeaderRequest, LeaderResponse, Rejection, RequestId, ShardId, UnknownReason};
use std::collections::BTreeMap;
use std::sync::Arc;

pub(super) const DISCONNECTED: Response = Response::Unknown(UnknownReason::Disconnected);
/// A request stops waiting for a lock this long before its deadline.
const WITHDRAW_MARGIN_NS: Nanos = 100 * MS;
/// Printed requests and responses are cut off at this length.
const PRINTED_CHARS_MAX: usize = 240;

/// A request whose sender is waiting.
pub(super) struct Request {
    node: usize,
    op: Op,
    kind: &'static str,
    /// The deadline in true time.
    deadline: Nanos,
    pub slot: Arc<Slot>,
    /// Whether a copy is on its way or being served, as opposed to waiting for a retry.
    is_in_flight: bool,
    retries: u32,
}

pub(super) enum Message {
    Request { id: RequestId, target: Target, op: Op, timeout_ns: Nanos },
    Response(RequestId, Response),
    Retry(RequestId),
    Withdraw(ShardId, RequestId),
    Deadline(RequestId),
}

#[derive(Default)]
pub(super) struct Requests {
    pending: BTreeMap<RequestId, Request>,
    last_id: u64,
}

impl Requests {
    /// Whether any request is open, apart from the polls that a watch may have left behind.
    pub fn has_pending(&self) -> bool {
        self.pending.values().any(|request| !request.op.is_long_poll())
    }

    pub fn take_slots(&mut self) -> Vec<Arc<Slot>> {
        std::mem::take(&mut self.pending).into_values().map(|request| request.slot).collect()
    }
}

impl Request {
    pub fn new(node: usize, op: Op, deadline: Nanos, slot: Arc<Slot>) -> Self {
        Self { node, kind: kind_of(&op), op, deadline, slot, is_in_flight: false, retries: 0 }
    }

    fn target(&self) -> Target {
        match (&self.op, self.op.view()) {
            (Op::Transact(..) | Op::Snapshot { .. }, _) => Target::Node(self.node),
            (Op::Holder(node, _), _) => Target::Node(node.0 as usize - 1),
            (_, Some(view)) => Target::Node(view.node.0 as usize - 1),
            (op, None) => Target::Shard(op.shard()),
        }
    }
}

impl Explorer {
    pub(super) fn send(&mut self, request: Request) {
        self.write_observer.on_sent(&request.op, &mut self.shared.checkers().committed);
        self.requests.last_id += 1;
        let id = RequestId(self.requests.last_id);
        self.scheduler.schedule_at(request.deadline, Event::Message(Message::Deadline(id)));
        self.requests.pending.insert(id, request);
        self.send_copy(id);
    }

    fn send_copy(&mut self, id: RequestId) {
        let Some(request) = self.requests.pending.get_mut(&id) else { return };
        request.is_in_flight = true;
        let target = request.target();
        let timeout_ns = request.deadline.saturating_sub(self.scheduler.now());
        let message = Message::Request { id, target, op: request.op.clone(), timeout_ns };
        let lane = Lane { target, kind: request.kind, is_response: false };
        self.scheduler.schedule_message(
            lane,
            Event::Message(message),
            Event::Message(Message::Response(id, DISCONNECTED)),
        );
    }

    pub(super) fn respond(&mut self, id: RequestId, target: Target, reply: Response) {
        let Some(request) = self.requests.pending.get(&id) else { return };
        let lane = Lane { target, kind: request.kind, is_response: true };
        let response = Event::Message(Message::Response(id, reply));
        let if_lost = Event::Message(Message::Response(id, DISCONNECTED));
        self.scheduler.schedule_message(lane, response, if_lost);
    }

    pub(super) fn on_message(&mut self, message: Message) {
        match message {
            Message::Request { id, target, op, timeout_ns } => {
                self.scheduler.print(|| shorten(format!("{target} gets {}", describe(&op))));
                match target {
                    Target::Node(node) => self.nodes[node].serve(id, op, timeout_ns),
                    Target::Shard(shard) => {
                        let at = self.scheduler.now() + timeout_ns - WITHDRAW_MARGIN_NS.min(timeout_ns / 2);
                        self.scheduler.schedule_at(at, Event::Message(Message::Withdraw(shard, id)));
                        self.deliver(shard, Input::Request(id, op));
                    }
                }
            }
            Message::Response(id, response) => self.on_response(id, response),
            Message::Retry(id) => self.send_copy(id),
            Message::Withdraw(shard, id) => {
                if self.leaders[&shard].multi.outbox().blocked_requests() > 0 {
                    self.deliver(shard, Input::Withdraw(id));
                }
            }
            Message::Deadline(id) => {
                let Some(request) = self.requests.pending.get(&id) else { return };
                let response = if request.is_in_flight && request.op.has_side_effects() {
                    Response::Unknown(UnknownReason::DeadlinePassed)
                } else {
                    Response::Rejected(Rejection::DeadlinePassed)
                };
                self.finish(id, response);
            }
        }
    }

    fn on_response(&mut self, id: RequestId, response: Response) {
        let Some(request) = self.requests.pending.get_mut(&id) else { return };
        let table = &self.nodes[request.node].cells.routing_table;
        let is_from_leader = matches!(request.target(), Target::Shard(_));
        if is_from_leader && response.is_routing_failure() {
            if let Response::Rejected(Rejection::WrongEpoch { descriptor }) = &response {
                table.learn([&**descriptor]);
            }
            let successor = table.map().successor(request.op.shard()).cloned();
            if let Some(descriptor) = successor.map(Box::new) {
                return self.finish(id, Response::Rejected(Rejection::WrongEpoch { descriptor }));
            }
        }
        let should_retry = match response {
            Response::Rejected(Rejection::NoSuchShard { shard }) => {
                is_from_leader && table.map().get(shard).is_some()
            }
            Response::Rejected(Rejection::NotLeader { .. } | Rejection::AskAnother { .. }) => is_from_leader,
            Response::Unknown(_) => !request.op.has_side_effects(),
            _ => false,
        };
        if !should_retry {
            return self.finish(id, response);
        }
        request.is_in_flight = false;
        request.retries += 1;
        let at = self.scheduler.now() + (MS << request.retries.min(8));
        self.scheduler.schedule_at(at, Event::Message(Message::Retry(id)));
    }

    fn finish(&mut self, id: RequestId, response: Response) {
        let request = self.requests.pending.remove(&id).expect("the request is pending");
        self.scheduler.print(|| {
            shorten(format!("    {} at {} ends with {response:?}", request.kind, request.target()))
        });
        if let Response::Leader(response) = &response
            && let LeaderResponse::Pages(found) = &**response
            && request.op.as_unlocked_read().is_some()
        {
            let name = if found.pages[0].lock == Token::NONE { "unlocked gets" } else { "locked gets" };
            *self.scheduler.counts.entry(name).or_default() += 1;
        }
        request.slot.answer(response);
    }
}

/// Decodes the step of a transaction that an op proposes, if it does.
pub(super) fn step_of(op: &Op) -> Option<TransactionStep> {
    let command = op.command().filter(|command| CommandHead::version_of(command) >= STEP_VERSION)?;
    TransactionStep::decode(CommandHead::split(command)?.1)
}

/// The kind of a request's lane.
fn kind_of(op: &Op) -> &'static str {
    match (op, step_of(op)) {
        (_, Some(TransactionStep::Prepare { .. })) => "Prepare",
        (_, Some(TransactionStep::Stage { .. })) => "Stage",
        (_, Some(_)) => "Commit",
        (Op::Leader(_, request), _) => match &**request {
            LeaderRequest::Cleanup(Cleanup::CheckStatus { .. }) => "CheckStatus",
            LeaderRequest::Cleanup(Cleanup::Decide { .. }) => "Decide",
            LeaderRequest::Cleanup(Cleanup::Forget(_)) => "Forget",
            LeaderRequest::Cleanup(_) => "Resolve",
            LeaderRequest::Read { .. } | LeaderRequest::ReadMany(_) => "Read",
            LeaderRequest::Validate { .. } => "Validate",
            LeaderRequest::Pause { .. } => "Pause",
            LeaderRequest::Resume { .. } => "Resume",
            LeaderRequest::Merge(_) => "Merge",
            LeaderRequest::Changes(_) => "Changes",
            LeaderRequest::Propose(..) => "Write",
            LeaderRequest::Claim(_) => "Claim",
            _ => "Release",
        },
        (Op::Write { .. }, _) => "Write",
        (Op::Transact(..), _) => "Transact",
        (Op::Snapshot { .. }, _) => "Snapshot",
        (Op::Holder(..), _) => "Release",
        _ => "Get",
    }
}

fn describe(op: &Op) -> String {
    match (op, step_of(op)) {
        (_, Some(step)) => format!("{step:?}"),
        (Op::Leader(_, request), _) => format!("{request:?}"),
        _ => format!("{op:?}"),
    }
}

fn shorten(mut line: String) -> String {
    line = line.replace("TransactionId { coordinator: ", "{ node: ");
    if let Some((end, _)) = line.char_indices().nth(PRINTED_CHARS_MAX) {
        line.replace_range(end.., " ...");
    }
    line
}
