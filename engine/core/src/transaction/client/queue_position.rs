//! [`QueuePosition`] is a call's position in the queues for contended keys. It is the only state that passes from one
//! attempt of `Client::transact` to the next.
//!
//! A call draws a ticket after its first conflict, or earlier if it reads for update, and keeps it for all further
//! attempts. Newer calls draw higher tickets, so it moves to the front. Reads with a ticket leave claims at the
//! leaders (`shard/src/state/transaction/claims.rs`), and this module tracks which shards have them, in order to renew
//! and release them.

use crate::op::QueueEntry;
use crate::routing::port::{BACKGROUND_TIMEOUT_NS, MS, Port};
use floe_raft::{Nanos, if_planted};
use floe_shard::transaction::{Access, Change, Part, SmallBytes, Span, Ticket};
use floe_shard::{Descriptor, LeaderRequest, Route, ShardMap};
use std::collections::BTreeSet;

/// How often an active call renews its claims in all shards.
const RENEW_NS: Nanos = 250 * MS;

/// A call's ticket, the shards with its claims, and the keys that its earlier attempts tried to write.
#[derive(Default)]
pub(super) struct QueuePosition {
    ticket: Option<Ticket>,
    /// This attempt has had a response from a leader that supports claims.
    pub(super) leader_supports_claims: bool,
    /// The shards in which the call may have claims.
    claimed: BTreeSet<Route>,
    renew_at: Option<Nanos>,
    written_keys: BTreeSet<SmallBytes>,
    written_ranges: BTreeSet<Span>,
    /// This attempt is a retry that has not yet been reported to a leader for the metrics.
    pub(super) is_uncounted_retry: bool,
}

impl QueuePosition {
    pub(super) fn has_ticket(&self) -> bool {
        self.ticket.is_some()
    }

    /// Returns the call's ticket, drawing one if it has none.
    pub(super) fn join(&mut self, port: &dyn Port) -> Ticket {
        *self.ticket.get_or_insert_with(|| port.draw_ticket())
    }

    /// Returns the ticket to send with a read, if there is one, and records that the shard will then have claims.
    pub(super) fn ticket_for(&mut self, route: Route) -> Option<Ticket> {
        let ticket = self.ticket?;
        self.claimed.insert(route);
        Some(ticket)
    }

    /// Returns the requests that renew the call's claims, if they are due.
    pub(super) fn renewals(&mut self, port: &dyn Port) -> Vec<(Route, LeaderRequest)> {
        let Some(ticket) = self.ticket else { return Vec::new() };
        if !self.leader_supports_claims {
            return Vec::new();
        }
        let now = port.now();
        if now < *self.renew_at.get_or_insert(now + RENEW_NS) {
            return Vec::new();
        }
        self.renew_at = Some(now + RENEW_NS);
        self.claimed.iter().map(|route| (*route, LeaderRequest::Renew(ticket))).collect()
    }

    /// Predicts from the earlier attempts whether the call will write in a span that it reads.
    pub(super) fn access_to(&self, span: &Span) -> Access {
        let (Span::Key(start) | Span::Range(start, _)) = span;
        let next = self.written_keys.range::<SmallBytes, _>(start..).next();
        let is_written = next.is_some_and(|key| span.overlaps(&Span::Key(key)))
            || self.written_ranges.iter().any(|range| range.overlaps(span));
        if is_written { Access::Write } else { Access::Read }
    }

    /// Returns the ticket information that accompanies the commit. A batch with leader-validated ranges always uses
    /// its ticket, because the coordinator requires that.
    pub(super) fn queue_entry(&mut self, batch: &Part, port: &dyn Port) -> QueueEntry {
        let is_joined = self.has_ticket() || batch.validated_ranges().next().is_some();
        QueueEntry { has_joined: is_joined, ticket: self.join(port) }
    }

    /// Updates the set of claimed shards. A successful commit releases the claims in its shards, and a failed one
    /// may have left new claims there.
    pub(super) fn on_commit(&mut self, batch: &Part, has_succeeded: bool, map: &ShardMap) {
        if has_succeeded && self.claimed.is_empty() {
            return;
        }
        let mut update = |shard: &Descriptor| {
            if has_succeeded {
                self.claimed.remove(&shard.route());
            } else if shard.epoch.range > 0 {
                self.claimed.insert(shard.route());
            }
        };
        for change in &batch.changes {
            if let Change::DeleteRange(..) = change {
                for shard in map.covering(&change.span().cloned().to_range()) {
                    update(shard);
                }
                continue;
            }
            let shard = match change {
                // If the prefix has been split, only one of its shards takes part in the commit.
                Change::Append(append) => map.locate(&append.routing_key()),
                _ => map.locate(change.span().start()),
            };
            if let Some(shard) = shard {
                update(shard);
            }
        }
        for check in &batch.checks {
            if let Some(shard) = map.locate(check.span().start()) {
                update(shard);
            }
        }
    }

    /// Prepares for the next attempt after a conflict. Returns whether the leaders support claims.
    pub(super) fn prepare_retry(&mut self, changes: &[Change], port: &dyn Port) -> bool {
        if_planted!(Bug::NewTicketEachAttempt if self.ticket.is_some() => self.ticket = None);
        self.join(port);
        for change in changes {
            match change.span().cloned() {
                Span::Key(key) => self.written_keys.insert(key),
                range => self.written_ranges.insert(range),
            };
        }
        self.is_uncounted_retry = true;
        std::mem::take(&mut self.leader_supports_claims)
    }

    /// Releases the claims without waiting for the responses.
    pub(super) fn leave(self, port: &dyn Port) {
        let Some(ticket) = self.ticket else { return };
        for route in self.claimed {
            port.send_to_leader(route, LeaderRequest::Leave(ticket), port.now() + BACKGROUND_TIMEOUT_NS);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::routing::routing_table::RoutingTable;
    use floe_shard::transaction::Append;
    use floe_shard::{NodeId, pre_split};

    #[test]
    fn failed_append_to_a_split_prefix_records_claims_in_its_last_shard() {
        let mut shards = pre_split(&[NodeId(1)], 2, 1);
        shards[0].range.end = "queue/\0".into();
        shards[1].range.start = "queue/\0".into();
        let append = Change::Append(Append::new("queue/".into(), "".into()).into());
        let batch = Part { checks: Vec::new(), changes: vec![append] };
        let mut position = QueuePosition::default();
        position.on_commit(&batch, false, &RoutingTable::new(&shards).map());
        assert_eq!(position.claimed, [shards[1].route()].into());
    }

    #[test]
    fn failed_range_delete_records_claims_in_all_its_shards() {
        let shards = pre_split(&[NodeId(1)], 3, 1);
        let batch = Part { checks: Vec::new(), changes: vec![Change::DeleteRange("".into(), "".into())] };
        let mut position = QueuePosition::default();
        position.on_commit(&batch, false, &RoutingTable::new(&shards).map());
        assert_eq!(position.claimed, shards.iter().map(Descriptor::route).collect());
    }
}
