//! [`Place`]: a call's place in line. It goes from each attempt to the next.

use crate::op::Line;
use crate::routing::port::{MS, Port, UNAWAITED_NS};
use floe_raft::{Bug, Nanos};
use floe_shard::transaction::{Access, Change, Part, SmallBytes, Span, Ticket};
use floe_shard::{LeaderRequest, Route, ShardMap};
use std::collections::BTreeSet;

/// How often a call that goes on reading or writing renews its claims in all shards.
const RENEW_NS: Nanos = 250 * MS;

/// A call's ticket, its claims, and what its earlier attempts wanted to write.
#[derive(Default)]
pub(super) struct Place {
    ticket: Option<Ticket>,
    /// A leader that keeps a line has answered this attempt.
    pub(super) has_line: bool,
    /// The shards in which it may have claims.
    claimed: BTreeSet<Route>,
    renew_at: Option<Nanos>,
    written_keys: BTreeSet<SmallBytes>,
    written_ranges: BTreeSet<Span>,
    /// This attempt repeats one, and no leader has heard of that.
    pub(super) is_uncounted_retry: bool,
}

impl Place {
    pub(super) fn is_in_line(&self) -> bool {
        self.ticket.is_some()
    }

    /// The call's ticket, which is drawn now if it has none.
    pub(super) fn join(&mut self, port: &dyn Port) -> Ticket {
        *self.ticket.get_or_insert_with(|| port.draw_ticket())
    }

    /// The ticket for a read in this shard.
    pub(super) fn ticket_for(&mut self, route: Route) -> Option<Ticket> {
        self.ticket.inspect(|_| _ = self.claimed.insert(route))
    }

    /// The requests that keep its claims, if they are due.
    pub(super) fn renewals(&mut self, port: &dyn Port) -> Vec<(Route, LeaderRequest)> {
        let Some(ticket) = self.ticket.filter(|_| self.has_line) else { return Vec::new() };
        let now = port.now();
        if now < *self.renew_at.get_or_insert(now + RENEW_NS) {
            return Vec::new();
        }
        self.renew_at = Some(now + RENEW_NS);
        self.claimed.iter().map(|route| (*route, LeaderRequest::Renew(ticket))).collect()
    }

    /// What the call is going to do with what it reads, as far as its earlier attempts tell.
    pub(super) fn access_to(&self, span: &Span) -> Access {
        let (Span::Key(start) | Span::Range(start, _)) = span;
        let next = self.written_keys.range::<SmallBytes, _>(start..).next();
        let is_written = next.is_some_and(|key| span.overlaps(&Span::Key(key)))
            || self.written_ranges.iter().any(|range| range.overlaps(span));
        if is_written { Access::Write } else { Access::Read }
    }

    /// What goes with the commit.
    pub(super) fn line(&mut self, batch: &Part, port: &dyn Port) -> Line {
        Line { is_joined: self.is_in_line() || batch.vouchers().next().is_some(), ticket: self.join(port) }
    }

    /// A commit ends the claims in its shards, and one that has failed may have left some.
    pub(super) fn on_commit(&mut self, batch: &Part, has_succeeded: bool, map: &ShardMap) {
        if has_succeeded && self.claimed.is_empty() {
            return;
        }
        for shard in batch.spans().filter_map(|(span, _)| map.locate(span.start())) {
            match has_succeeded {
                true => self.claimed.remove(&shard.route()),
                false => shard.epoch.range > 0 && self.claimed.insert(shard.route()),
            };
        }
    }

    /// Readies the place for the next attempt. Returns whether the leaders keep a line.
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

    /// Drops the claims, without waiting.
    pub(super) fn leave(self, port: &dyn Port) {
        let Some(ticket) = self.ticket else { return };
        for route in self.claimed {
            port.ask_leader(route, LeaderRequest::Leave(ticket), port.now() + UNAWAITED_NS);
        }
    }
}
