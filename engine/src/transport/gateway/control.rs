//! Authorizes and dispatches a client's control requests. This code runs on a client poller, so it must never
//! block.

use super::requests::REMAINING_MAX_NS;
use super::{ClientContext, Gateway, Permit, PermitError};
use crate::dispatch::RequestSink;
use crate::session::SessionError;
use crate::tls::TlsStatus;
use floe_core::op::Envelope;
use floe_core::op::{Op, OpClass};
use floe_core::placement::{Change, MetaRequest};
use floe_core::protocol::control::{ContendedKey, LockedKey};
use floe_core::protocol::control::{ControlError, ControlMessage, ControlRequest, ControlResponse};
use floe_core::routing::slot::Slot;
use floe_os::clock;
use floe_raft::Nanos;
use floe_shard::NodeId;
use std::sync::Arc;

impl ClientContext {
    /// Handles a control frame whose size is `bytes`, during a turn that started at `began`.
    pub(super) fn on_control(
        &mut self,
        message: ControlMessage,
        bytes: usize,
        began: Nanos,
    ) -> Result<(), SessionError> {
        let (id, remaining_ns, request) = match message {
            ControlMessage::Request { id, remaining_ns, request } => (id, remaining_ns, request),
            ControlMessage::Lookup(lookup) => return self.on_lookup(lookup),
            ControlMessage::Transactions(messages) => {
                return self.on_transactions(messages.into_iter().map(Envelope::from), began);
            }
            ControlMessage::Response(..)
            | ControlMessage::Listing(_)
            | ControlMessage::Farewell
            | ControlMessage::Tick { .. }
            | ControlMessage::Repair(_) => {
                return Err(SessionError::NodeMessage);
            }
        };
        let session = Arc::clone(&self.session);
        match session.begin_control(id, bytes) {
            Ok(ticket) => {
                let deadline = clock::now() + remaining_ns.min(REMAINING_MAX_NS);
                self.serve(request, deadline, move |response| session.finish_control(ticket, response));
            }
            Err(rejection) => session.reject(id, OpClass::Meta, rejection),
        }
        Ok(())
    }

    /// Posts the requests of transactions, and then serves those reads that may need no lock.
    fn on_transactions(
        &mut self,
        envelopes: impl Iterator<Item = Envelope>,
        began: Nanos,
    ) -> Result<(), SessionError> {
        let now = clock::now();
        let mut reads = Vec::new();
        for envelope in envelopes {
            let Envelope::Request { id, remaining_ns, op } = envelope else {
                return Err(SessionError::UnexpectedResponse);
            };
            let deadline = now + remaining_ns.min(REMAINING_MAX_NS);
            let Some(admitted) = self.admit_or_reject(id, op, deadline) else { continue };
            if admitted.request.as_unlocked_read().is_some() {
                reads.push(admitted);
            } else {
                self.gateway.post(&self.session, admitted);
            }
        }
        self.gateway.read_unlocked(&self.session, reads.into_iter(), began)
    }

    /// Checks the client's permissions, and then responds immediately or passes the request to a checker thread or
    /// the placement driver. `done` receives the response.
    pub(super) fn serve(
        &self,
        request: ControlRequest,
        deadline: Nanos,
        done: impl FnOnce(Result<ControlResponse, ControlError>) + Send + 'static,
    ) {
        let gateway = &self.gateway;
        let permit = self.permit.as_ref();
        if let Some(Err(reason)) = permit.map(|permit| check(permit, &request)) {
            return done(Err(ControlError::Denied(reason.to_string())));
        }
        if let ControlRequest::Meta(MetaRequest::Change(Change::Join(..))) = request
            && let Err(why) = gateway.shared.cluster_state.check_accepts_release(self.release)
        {
            return done(Err(ControlError::refused(why)));
        }

        let response = match request {
            ControlRequest::Notice => {
                Ok(ControlResponse::Notice(gateway.notice().or_else(|| gateway.problem_notice())))
            }
            ControlRequest::Tls => Ok(ControlResponse::Tls(gateway.tls_status().map(TlsStatus::into_info))),
            ControlRequest::Driver => Ok(ControlResponse::Driver(gateway.shared.driver)),
            ControlRequest::Checkpoints => {
                Ok(ControlResponse::Checkpoints(gateway.shared.cells.views.checkpoints.held(clock::now())))
            }
            ControlRequest::LockedKeys => Ok(ControlResponse::LockedKeys(locked_keys(gateway, permit))),
            ControlRequest::ContendedKeys => {
                Ok(ControlResponse::ContendedKeys(contended_keys(gateway, permit)))
            }
            ControlRequest::Recover(request) => {
                let response = gateway.shared.cluster_state.serve_recovery(request, gateway.shared.cores);
                response.map(ControlResponse::Recover).map_err(ControlError::refused)
            }
            ControlRequest::Losses(losses) => {
                Ok(ControlResponse::Losses(gateway.compare_losses(*losses, permit).into()))
            }
            ControlRequest::Metrics => Ok(ControlResponse::Metrics(gateway.node_metrics().into())),
            ControlRequest::Absent => Ok(ControlResponse::Absent(gateway.absent())),
            ControlRequest::Check(id, step) => {
                let cells = gateway.shared.cells.clone();
                let serve = move || cells.checks.serve(id, step, clock::now).map(ControlResponse::Check);
                let taken = gateway.checkers.run(move || done(serve().map_err(ControlError::refused)));
                return taken.unwrap_or_else(|_| self.session.close());
            }
            ControlRequest::RecordStore { node, store, boot_epoch } => {
                let stores = Arc::clone(&gateway.stores);
                let taken = gateway.status_threads.run(move || {
                    let recorded = stores.record_again(NodeId(node), store, boot_epoch);
                    done(recorded.map(|()| ControlResponse::RecordStore).map_err(ControlError::refused));
                });
                return taken.unwrap_or_else(|_| self.session.close());
            }
            ControlRequest::Compact(order) => {
                let response =
                    gateway.shared.cells.compactions.serve(clock::now(), gateway.shared.cores, order);
                response.map(ControlResponse::Compact).map_err(ControlError::refused)
            }
            ControlRequest::Tune(tune) => {
                Ok(ControlResponse::Tune(gateway.tuner.serve(&tune).map_err(|error| error.to_string())))
            }
            ControlRequest::Meta(request) => match gateway.intercept(&request, permit.and_then(Permit::node))
            {
                Some(response) => response.map(ControlResponse::Meta),
                None => {
                    let slot = Slot::calling(Box::new(|response| {
                        done(response.into_meta().map(ControlResponse::Meta))
                    }));
                    return gateway.ask(Op::Meta(request.into()), deadline, slot);
                }
            },
            ControlRequest::Bootstrap | ControlRequest::Ranges(_) => {
                Err(ControlError::refused(PermitError::NotACore))
            }
        };
        done(response);
    }
}

/// Checks that a client may make a request. The error says which permission is missing.
fn check(permit: &Permit, request: &ControlRequest) -> Result<(), PermitError> {
    match request {
        ControlRequest::Notice
        | ControlRequest::Tls
        | ControlRequest::Driver
        | ControlRequest::Checkpoints
        | ControlRequest::Absent
        | ControlRequest::Losses(_)
        | ControlRequest::LockedKeys
        | ControlRequest::ContendedKeys
        | ControlRequest::Metrics => Ok(()),
        // A node may run checks, because it scrubs the shards that it leads.
        ControlRequest::Check(..) if permit.node().is_some() => Ok(()),
        ControlRequest::Check(..)
        | ControlRequest::Compact(_)
        | ControlRequest::RecordStore { .. }
        | ControlRequest::Recover(_)
        | ControlRequest::Tune(_) => permit.check_admin(),
        ControlRequest::Meta(request) => permit.check_meta(request),
        ControlRequest::Bootstrap | ControlRequest::Ranges(_) => Err(PermitError::NotACore),
    }
}

/// The node's locked keys that the client may see.
fn locked_keys(gateway: &Gateway, permit: Option<&Permit>) -> Vec<LockedKey> {
    let mut keys = Vec::from_iter(gateway.metrics.iter().flat_map(|core| core.locked_keys.lock().clone()));
    keys.retain(|locked| permit.is_none_or(|permit| permit.may_see(&locked.key)));
    if let Some(service) = gateway.shared.transactions.get() {
        service.explain_locks(&mut keys);
    }
    keys
}

/// Returns the most contended keys among those that the client may read.
fn contended_keys(gateway: &Gateway, permit: Option<&Permit>) -> Vec<ContendedKey> {
    const NAMED_MAX: usize = 10;
    let mut keys = Vec::from_iter(gateway.metrics.iter().flat_map(|core| core.contended_keys.lock().clone()));
    keys.retain(|contended| permit.is_none_or(|permit| permit.may_see(&contended.key)));
    keys.sort_by_key(|contended| std::cmp::Reverse(contended.waits));
    keys.truncate(NAMED_MAX);
    keys
}
