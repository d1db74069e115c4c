//! Deliberately misrouted requests, as from a client with an outdated routing table. They go to a shard that does
//! not own the key, or carry a wrong range epoch. The shard's leader must reject them with that reason and its
//! descriptor, and they must never take effect.
//!
//! This module also checks and counts the rejections of all other requests.

use super::keys::successor;
use super::writes::{Effect, Write};
use super::{
    Call, ClientId, Clients, OperationKind, PendingOperation, RANGE_EPOCH, SLACK_NS, unexpected_response,
};
use crate::checker::Violation;
use crate::checker::intent::Outcome;
use crate::checker::raft_safety::RaftSafetyChecker;
use crate::world::clock::SEC;
use bytes::Bytes;
use floe_core::op::{Op, Response};
use floe_raft::Nanos;
use floe_shard::{Consistency, KeyRange, Query, Rejection};

impl Clients {
    /// Begins a read or a write that goes to the wrong shard or has a wrong range epoch.
    pub(super) fn misrouted(&mut self, now: Nanos, client: ClientId, key: u32) -> Call {
        let at = self.random.below(u64::from(self.keys.len())) as u32;
        let shard = self.shard_of(at);
        let is_elsewhere = shard != self.shard_of(key);
        let initial = if self.shards_may_split { RANGE_EPOCH } else { self.keys.route(at).epoch.range };
        let range_epoch = if is_elsewhere { initial } else { *self.random.pick(&[0, initial + 1]) };
        if self.random.percent(50) {
            let query = Query::Get { key: self.keys.name(key) };
            let consistency = Consistency::Linearizable;
            let request = Op::Read { shard, range_epoch, query, consistency };
            return self.call(now, client, shard, OperationKind::Misrouted { command: None }, request);
        }
        let effects = match self.random.below(4) {
            _ if self.load.uses_counters => vec![Effect::Put(key)],
            0 => vec![Effect::Put(at), Effect::Put(key)],
            1 if is_elsewhere => vec![Effect::DeleteRange(self.range_across_boundary(at))],
            _ => vec![Effect::Put(key)],
        };
        let write = Write { shard: self.keys.route(at).clone(), conditions: Vec::new(), effects };
        let (command, number, _) = self.command(&write, range_epoch, false);
        let kind = OperationKind::Misrouted { command: Some(number) };
        self.call(now, client, shard, kind, Op::Write { shard, command })
    }

    /// Returns a range that lies partly in this key's shard and partly in a neighboring one.
    fn range_across_boundary(&self, key: u32) -> KeyRange {
        let KeyRange { start, end } = &self.keys.route(key).range;
        if end.is_empty() {
            KeyRange { start: Bytes::new(), end: successor(start) }
        } else {
            KeyRange { start: start.clone(), end: successor(end) }
        }
    }

    /// Completes a misrouted request. It is rejected as misrouted if it reached the leader, and otherwise for
    /// another reason.
    pub(super) fn end_misrouted(
        &mut self,
        pending: &PendingOperation,
        command: Option<u64>,
        answer: &Option<Response>,
        history: &RaftSafetyChecker,
    ) -> Result<(), Violation> {
        let outcome = match answer {
            Some(Response::Rejected(rejection)) => {
                self.counts.rerouted += u64::from(is_routing_rejection(rejection));
                Outcome::Rejected
            }
            _ => {
                self.open_until = self.open_until.max(pending.called + pending.timeout_ns + SLACK_NS);
                Outcome::Unknown
            }
        };
        match command {
            Some(command) => self.durability.on_outcome(pending.shard, command, outcome, history),
            None => Ok(()),
        }
    }

    /// Counts rejections and unknown outcomes, and checks that a rejection is plausible for its request.
    pub(super) fn check_rejection(
        &mut self,
        pending: &PendingOperation,
        answer: &Option<Response>,
    ) -> Result<(), Violation> {
        match answer {
            Some(Response::Rejected(rejection)) if is_routing_rejection(rejection) => {
                let is_expected = match (&pending.kind, rejection) {
                    (
                        OperationKind::Misrouted { .. },
                        Rejection::OutOfRange { descriptor } | Rejection::WrongEpoch { descriptor },
                    ) => {
                        descriptor.shard == pending.shard
                            && (descriptor.epoch.range == RANGE_EPOCH
                                || self.keys.is_routed_to(descriptor) && !self.shards_may_split)
                    }
                    (_, Rejection::WrongEpoch { .. }) => self.shards_may_split,
                    _ => false,
                };
                if !is_expected {
                    return Err(unexpected_response(pending, answer));
                }
                self.counts.refused += 1;
            }
            None | Some(Response::Unknown(_)) => {
                let is_read = matches!(
                    pending.kind,
                    OperationKind::Get { .. }
                        | OperationKind::Scan(_)
                        | OperationKind::Misrouted { command: None }
                );
                self.counts.unknown += u64::from(!is_read);
                // An election, or a flush that frees memory or WAL space, may outlast a timeout of 100 ms.
                let has_short_timeout = pending.timeout_ns < SEC;
                let is_transfer = matches!(pending.kind, OperationKind::Transfer);
                self.counts.unknown_in_time += u64::from(!is_read && !is_transfer && !has_short_timeout);
            }
            Some(Response::Rejected(rejection)) => {
                self.counts.refused += 1;
                self.counts.busy += u64::from(matches!(rejection, Rejection::Busy(_)));
                self.counts.disk_full +=
                    u64::from(rejection == &Rejection::Busy(floe_shard::BusyReason::DiskFull));
                // A membership change can be invalid because a concurrent one has already had the same effect.
                let is_unexpected = match rejection {
                    Rejection::BadCommand { .. } => !matches!(pending.kind, OperationKind::Members),
                    rejection => matches!(rejection, Rejection::NoSuchShard { .. }) && !self.shards_may_split,
                };
                if is_unexpected {
                    return Err(Violation::new(
                        "valid response",
                        format!("a valid request was rejected: {rejection:?}"),
                    ));
                }
            }
            Some(_) => {}
        }
        Ok(())
    }
}

/// Whether a rejection tells the client to use another shard or another range epoch.
fn is_routing_rejection(rejection: &Rejection) -> bool {
    matches!(rejection, Rejection::OutOfRange { .. } | Rejection::WrongEpoch { .. })
}
