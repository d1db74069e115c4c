//! Dispatches the messages from other nodes' cores to the components that handle them.

use crate::metrics::add;
use crate::op::{Envelope, MetaResult, Op, OpClass};
use crate::protocol::codec::{self, Batch, BatchPart};
use crate::protocol::control::{ControlError, ControlMessage, ControlRequest, ControlResponse};
use crate::worker::cluster::agent::Agent;
use crate::worker::context::Context;
use crate::worker::replicas::sink::EncodingSink;
use crate::worker::routing::Router;
use crate::worker::routing::requests::Origin;
use crate::worker::startup::bootstrap::Bootstrap;
use crate::worker::stopping::{Stopping, on_farewell};
use bytes::Bytes;
use floe_raft::Nanos;
use floe_shard::{CoreAddr, Output, RequestId};
use std::sync::Arc;

/// The components that receive messages from peers.
pub(crate) struct Inbox<'a> {
    pub router: &'a mut Router,
    pub bootstrap: &'a mut Bootstrap,
    pub agent: &'a mut Agent,
    pub stopping: Option<&'a Stopping>,
}

impl Inbox<'_> {
    /// Handles a batch frame. Steady replicas are stepped right away, and add to the turn's `output`.
    pub(crate) fn on_frame(&mut self, from: CoreAddr, body: Bytes, output: &mut Output, cx: &mut Context) {
        if !cx.config.shortcuts.fast_path {
            if let Some(batch) = receive(from, codec::decode(body), cx) {
                self.on_batch(from, batch, cx);
            }
            return;
        }

        cx.connections.record_received(from);
        let read = codec::read_parts(&body, |part| match part {
            BatchPart::Messages(batch) => self.on_batch(from, batch, cx),
            BatchPart::ShortRows(rows) => {
                let sink = &mut EncodingSink { wal: cx.wal, outbox: cx.outbox };
                cx.multi.receive_messages(cx.now, from, rows, output, sink);
            }
        });
        receive(from, read, cx);
    }

    /// Passes a batch's requests and responses to the router, and everything else to the replicas.
    fn on_batch(&mut self, from: CoreAddr, mut batch: Batch, cx: &mut Context) {
        for envelope in batch.envelopes {
            self.on_envelope(from, envelope, cx);
        }
        if !batch.replicas.is_empty() {
            cx.multi.receive(cx.now, from, &mut batch.replicas);
        }
    }

    fn on_envelope(&mut self, from: CoreAddr, envelope: Envelope, cx: &mut Context) {
        match envelope {
            Envelope::Request { id, remaining_ns, op } => self.admit(from, id, remaining_ns, op, cx),
            Envelope::Response { id, class: OpClass::Shard, response } => {
                self.router.on_answer(RequestId(id), response, Some(from), cx)
            }
            Envelope::Response { id, class, response } => {
                self.router.on_control_response(RequestId(id), from, class, response, cx)
            }
        }
    }

    fn admit(&mut self, from: CoreAddr, id: u64, remaining_ns: Nanos, op: Op, cx: &mut Context) {
        let deadline = cx.now.saturating_add(remaining_ns);
        self.router.admit(Origin::Peer(from, id), deadline, deadline, op, cx);
    }

    /// Handles a control message from another node's core.
    pub(crate) fn on_control(&mut self, from: CoreAddr, message: ControlMessage, cx: &mut Context) {
        match message {
            ControlMessage::Request { id, remaining_ns, request } => {
                let response = match request {
                    ControlRequest::Meta(request) => {
                        return self.admit(from, id, remaining_ns, Op::Meta(Arc::new(request)), cx);
                    }
                    ControlRequest::Bootstrap => Ok(self.bootstrap.respond()),
                    ControlRequest::Ranges(after) => match cx.config.cells.routing_table.since(after) {
                        news if news.is_empty() => return,
                        news => Ok(ControlResponse::Ranges(after + news.len() as u64, news)),
                    },
                    // Only clients send these, and the gateway serves them.
                    ControlRequest::Notice
                    | ControlRequest::Tls
                    | ControlRequest::Driver
                    | ControlRequest::Checkpoints
                    | ControlRequest::LockedKeys
                    | ControlRequest::ContendedKeys
                    | ControlRequest::Metrics
                    | ControlRequest::RecordStore { .. }
                    | ControlRequest::Absent
                    | ControlRequest::Check(..)
                    | ControlRequest::Compact(_)
                    | ControlRequest::Recover(_)
                    | ControlRequest::Losses(_)
                    | ControlRequest::Tune(_) => Err(ControlError::Unsupported),
                };
                cx.outbox.send_control(from, ControlMessage::Response(id, response));
            }
            ControlMessage::Response(id, response) => match response {
                Ok(ControlResponse::Meta(response)) => self.router.on_control_response(
                    RequestId(id),
                    from,
                    OpClass::Meta,
                    MetaResult::Ok(response).into(),
                    cx,
                ),
                Err(error) => self.router.on_control_response(
                    RequestId(id),
                    from,
                    OpClass::Meta,
                    MetaResult::Err(error).into(),
                    cx,
                ),
                Ok(ControlResponse::Bootstrap(stage, digest)) => {
                    self.bootstrap.record_stage(from.node, stage, digest)
                }
                Ok(ControlResponse::Ranges(position, descriptors)) => {
                    self.agent.ranges.record_received(from.node, position);
                    cx.config.cells.routing_table.learn_encoded(&descriptors);
                }
                // No core sends the requests for the remaining responses.
                Ok(_) => {}
            },
            ControlMessage::Transactions(messages) => {
                for message in messages {
                    self.on_envelope(from, message.into(), cx);
                }
            }
            ControlMessage::Repair(message) => cx.multi.receive_repair(cx.now, from, message),
            ControlMessage::Tick { directory, tick } => {
                cx.config.progress.hear(from.node, u128::from_le_bytes(directory), tick)
            }
            ControlMessage::Farewell => on_farewell(from, self.stopping, self.router, cx),
            ControlMessage::Lookup(_) | ControlMessage::Listing(_) => {}
        }
    }
}

/// Counts a received frame. If it could not be decoded, closes its connection.
pub(crate) fn receive<T>(
    from: CoreAddr,
    decoded: Result<T, codec::CodecError>,
    cx: &mut Context,
) -> Option<T> {
    add(&cx.config.metrics.frames_received, 1);
    cx.connections.record_received(from);
    match decoded {
        Ok(message) => Some(message),
        Err(error) => {
            cx.effects.disconnects.push((from, error.into()));
            None
        }
    }
}
