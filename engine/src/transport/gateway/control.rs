//! A client's control requests, in either encoding. This code runs at a client poller, so it never waits.

use super::requests::REMAINING_MAX_NS;
use super::{Permit, Visit};
use crate::access::dispatch::RequestSink;
use crate::access::mailbox::Slot;
use crate::clock;
use crate::control::{ControlMessage, ControlReply, ControlRequest, legacy};
use crate::meta::MetaRequest;
use floe_shard::request::{Answer, Request};
use std::sync::Arc;

/// Who replies to a control request.
#[allow(clippy::large_enum_variant, reason = "control requests are rare")]
enum Served<'a> {
    Here(ControlReply),
    ByMetaShard(&'a MetaRequest),
}

impl Visit {
    /// Serves a control frame.
    pub(super) fn on_control(&self, body: &[u8]) -> Result<(), String> {
        let (id, remaining_ns, request) =
            match ControlMessage::decode(body).map_err(|error| error.to_string())? {
                ControlMessage::Request { id, remaining_ns, request } => (id, remaining_ns, request),
                ControlMessage::Lookup(lookup) => return self.on_lookup(lookup),
                ControlMessage::Reply { .. } | ControlMessage::Listing(_) => {
                    return Err("a client sent a reply".into());
                }
            };
        self.session.begin_question()?;
        let session = Arc::clone(&self.session);
        let send = move |reply| session.reply(ControlMessage::Reply { id, reply }.encode());
        match self.serve(&request) {
            Served::Here(reply) => send(reply),
            Served::ByMetaShard(meta_request) => {
                let deadline = clock::now() + remaining_ns.min(REMAINING_MAX_NS);
                let slot = Slot::calling(Box::new(move |answer| send(legacy::decode_meta_reply(answer))));
                if let Err(refusal) = self.gateway.send(meta_request.request(), deadline, slot.clone()) {
                    slot.answer(Answer::Refused(refusal));
                }
            }
        }
        Ok(())
    }

    /// Answers a request to shard 0, unless it is to go on to the meta shard.
    pub(super) fn answer_legacy_control(&self, request: &Request) -> Option<Answer> {
        match legacy::decode_request(request) {
            Ok(request) => match self.serve(&request) {
                Served::Here(reply) => Some(legacy::encode_reply(&request, reply)),
                Served::ByMetaShard(_) => None,
            },
            Err(answer) => Some(answer),
        }
    }

    fn serve<'a>(&self, request: &'a ControlRequest) -> Served<'a> {
        let (gateway, permit) = (&self.gateway, self.permit.as_ref());
        if let Some(Err(reason)) = permit.map(|permit| permit.check_control(request)) {
            return Served::Here(ControlReply::Denied(reason));
        }
        Served::Here(match request {
            ControlRequest::Notice => ControlReply::Notice(gateway.notice()),
            ControlRequest::Driver => ControlReply::Driver(Some(gateway.shared.driver)),
            ControlRequest::Tls => {
                ControlReply::Tls(gateway.tls_status().map(|status| (status.clone(), status.trust)))
            }
            ControlRequest::Tune(tune) => {
                gateway.tuner.serve(tune).map_or_else(ControlReply::Refused, ControlReply::Settings)
            }
            ControlRequest::Meta(meta_request) => {
                match gateway.intercept(meta_request, permit.and_then(Permit::node)) {
                    Some(reply) => reply,
                    None => return Served::ByMetaShard(meta_request),
                }
            }
        })
    }
}
