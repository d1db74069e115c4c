//! [`QueuePosition`] is a call's position in the queues for contended keys. It is the only state that passes from one
//! attempt of `Client::transact` to the next.
//!
//! A call draws a ticket after its first conflict, or earlier if it reads for update, and keeps it for all further
//! attempts. Newer calls draw higher tickets, so it moves to the front. Reads with a ticket leave claims at the
//! leaders (`shard/src/transaction/claims.rs`), and this module tracks which shards have them, in order to renew
//! and release them.

use crate::op::Line;
use crate::routing::port::{MS, Port, UNAWAITED_NS};
use floe_raft::{Bug, Nanos};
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
    pub(super) has_line: bool,
    /// The shards in which the call may have claims.
    claimed: BTreeSet<Route>,
    renew_at: Option<Nanos>,
    written_keys: BTreeSet<SmallBytes>,
    written_ranges: BTreeSet<Span>,
    /// This attempt is a retry that has not yet been reported to a leader for the metrics.
    pub(super) is_uncounted_retry: bool,
}

impl QueuePosition {
    pub(super) fn is_in_line(&self) -> bool {
        self.ticket.is_some()
    }

    /// Returns the call's ticket, drawing one if it has none.
    pub(super) fn join(&mut self, port: &dyn Port) -> Ticket {
        *self.ticket.get_or_insert_with(|| port.draw_ticket())
    }

    /// Returns the ticket to send with a read, if there is one, and records that the shard will then have claims.
    pub(super) fn ticket_for(&mut self, route: Route) -> Option<Ticket> {
        self.ticket.inspect(|_| _ = self.claimed.insert(route))
    }

    /// Returns the requests that renew the call's claims, if they are due.
    pub(super) fn renewals(&mut self, port: &dyn Port) -> Vec<(Route, LeaderRequest)> {
        let Some(ticket) = self.ticket.filter(|_| self.has_line) else { return Vec::new() };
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
    pub(super) fn line(&mut self, batch: &Part, port: &dyn Port) -> Line {
        Line {
            is_joined: self.is_in_line() || batch.validated_ranges().next().is_some(),
            ticket: self.join(port),
        }
    }

    /// Updates the set of claimed shards. A successful commit releases the claims in its shards, and a failed one
    /// may have left new claims there.
    pub(super) fn on_commit(&mut self, batch: &Part, has_succeeded: bool, map: &ShardMap) {
        if has_succeeded && self.claimed.is_empty() {
            return;
        }
        let mut update = |shard: &Descriptor| {
            match has_succeeded {
                true => self.claimed.remove(&shard.route()),
                false => shard.epoch.range > 0 && self.claimed.insert(shard.route()),
            };
        };
        for change in &batch.changes {
            match change {
                Change::DeleteRange(..) => {
                    map.covering(&change.span().cloned().to_range()).for_each(&mut update)
                }
                // If the prefix has been split, only one of its shards takes part in the commit.
                Change::Append(append) => map.locate(&append.routing_key()).into_iter().for_each(&mut update),
                _ => map.locate(change.span().start()).into_iter().for_each(&mut update),
            }
        }
        batch.checks.iter().filter_map(|check| map.locate(check.span().start())).for_each(update);
    }

    /// Prepares for the next attempt after a conflict. Returns whether the leaders support claims.
    pub(super) fn on_lost(&mut self, changes: &[Change], port: &dyn Port) -> bool {
        self.ticket.take_if(|_| Bug::NewTicketEachAttempt.is_planted());
        self.join(port);
        for change in changes {
            match change.span().cloned() {
                Span::Key(key) => self.written_keys.insert(key),
                range => self.written_ranges.insert(range),
            };
        }
        self.is_uncounted_retry = true;
        std::mem::take(&mut self.has_line)
    }

    /// Releases the claims without waiting for the responses.
    pub(super) fn leave(self, port: &dyn Port) {
        let Some(ticket) = self.ticket else { return };
        for route in self.claimed {
            port.ask_leader(route, LeaderRequest::Leave(ticket), port.now() + UNAWAITED_NS);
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
    fn a_failed_append_to_a_split_prefix_may_have_claims_in_its_last_shard() {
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
    fn a_failed_range_delete_may_have_claims_in_all_its_shards() {
        let shards = pre_split(&[NodeId(1)], 3, 1);
        let batch = Part { checks: Vec::new(), changes: vec![Change::DeleteRange("".into(), "".into())] };
        let mut position = QueuePosition::default();
        position.on_commit(&batch, false, &RoutingTable::new(&shards).map());
        assert_eq!(position.claimed, shards.iter().map(Descriptor::route).collect());
    }
}
