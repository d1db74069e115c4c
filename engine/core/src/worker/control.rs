//! Control messages between cores.

use crate::op::{Lane, MetaResult, Op};
use crate::protocol::control::{ControlError, ControlMessage, ControlReply, ControlRequest};
use crate::seam::Effects;
use crate::worker::core::Core;
use crate::worker::requests::Origin;
use floe_raft::Nanos;
use floe_shard::{CoreAddr, RequestId};
use std::sync::Arc;

impl Core {
    /// Takes a control message of a peer's core.
    pub(crate) fn on_control(
        &mut self,
        now: Nanos,
        from: CoreAddr,
        message: ControlMessage,
        effects: &mut Effects,
    ) {
        match message {
            ControlMessage::Request { id, remaining_ns, request } => {
                let reply = match request {
                    ControlRequest::Meta(request) => {
                        let (op, deadline) = (Op::Meta(Arc::new(request)), now.saturating_add(remaining_ns));
                        return self.admit(now, Origin::Peer(from, id), deadline, deadline, op, effects);
                    }
                    ControlRequest::Founding => Ok(self.founders.reply()),
                    ControlRequest::Ranges(after) => match self.config.cells.routing_table.since(after) {
                        news if news.is_empty() => return,
                        news => Ok(ControlReply::Ranges(after + news.len() as u64, news)),
                    },
                    // Clients ask these, at the gateway.
                    ControlRequest::Notice
                    | ControlRequest::Tls
                    | ControlRequest::Driver
                    | ControlRequest::Checkpoints
                    | ControlRequest::LockedKeys
                    | ControlRequest::Absent
                    | ControlRequest::Check(..)
                    | ControlRequest::Recover(_)
                    | ControlRequest::Losses(_)
                    | ControlRequest::Tune(_) => Err(ControlError::Unsupported),
                };
                self.outbox.send_control(from, ControlMessage::Reply(id, reply));
            }
            ControlMessage::Reply(id, reply) => match reply {
                Ok(ControlReply::Meta(reply)) => {
                    self.on_reply(now, RequestId(id), from, Lane::Meta, MetaResult::Ok(reply).into(), effects)
                }
                Err(error) => self.on_reply(
                    now,
                    RequestId(id),
                    from,
                    Lane::Meta,
                    MetaResult::Err(error).into(),
                    effects,
                ),
                Ok(ControlReply::Founding(stage, digest)) => self.founders.hear(from.node, stage, digest),
                Ok(ControlReply::Ranges(told, descriptors)) => {
                    self.agent.ranges_heard.insert(from.node, told);
                    self.config.cells.routing_table.learn_encoded(&descriptors);
                }
                Ok(
                    ControlReply::Notice(_)
                    | ControlReply::Tls(_)
                    | ControlReply::Driver(_)
                    | ControlReply::Checkpoints(_)
                    | ControlReply::LockedKeys(_)
                    | ControlReply::Absent(_)
                    | ControlReply::Check(_)
                    | ControlReply::Recover(_)
                    | ControlReply::Losses(_)
                    | ControlReply::Tune(_),
                ) => {}
            },
            ControlMessage::Transactions(messages) => {
                messages.into_iter().for_each(|it| self.on_transaction_message(now, from, it, effects))
            }
            ControlMessage::Repair(message) => self.multi.receive_repair(now, from, message),
            ControlMessage::Farewell => self.peer_stops(from),
            ControlMessage::Lookup(_) | ControlMessage::Listing(_) => {}
        }
    }

    /// Sends a request that its sender repeats by itself, and whose reply is known by its kind.
    pub(crate) fn poll_peer(&mut self, peer: CoreAddr, request: ControlRequest) {
        self.outbox.send_control(peer, ControlMessage::Request { id: 0, remaining_ns: 0, request });
    }
}
