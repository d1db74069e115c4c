//! [`CommitClaims`] queues a commit that was rejected because of a lock, a claim or a pause. The coordinator claims the
//! commit's keys in all its shards, waits until it is first in each queue, and only then tries again.
//!
//! This cannot deadlock, because the commit keeps no locks while it waits, and all shards order claims by the same
//! ticket.

use super::plan::{CommitPlan, ConditionMap};
use crate::op::{Op, Outcome, Response};
use crate::routing::port::{BACKGROUND_TIMEOUT_NS, Port};
use crate::routing::slot::Wait;
use floe_os::environment::len_limit;
use floe_raft::Nanos;
use floe_shard::transaction::{Access, Change, Claim, Part, Ticket};
use floe_shard::{LeaderRequest, LeaderResponse, Route};
use std::collections::BTreeSet;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;

/// The maximum size of the keys that a commit claims in one shard. Further keys stay unclaimed, because one range
/// around them would also block keys that the client is not authorized to access.
const CLAIMED_BYTES_MAX: usize = 2 << 20;
/// If a part has more conditions than this, the leader does not check them while the commit waits.
const CHECKED_READS_MAX: usize = 2048;

/// A `Claim` request in flight.
struct SentClaim {
    response: Wait,
    /// The request, in case the leader wants it repeated.
    request: Op,
    conditions: ConditionMap,
}

/// The claims of one commit.
pub(super) struct CommitClaims<'a> {
    port: &'a dyn Port,
    /// The commit belongs to an interactive transaction. Its conditions are reads, and the client keeps the claims
    /// for its next attempt.
    is_interactive: bool,
    /// The claims to release if the commit fails.
    to_release: BTreeSet<(Route, Ticket)>,
}

impl<'a> CommitClaims<'a> {
    pub(super) fn new(port: &'a dyn Port, is_interactive: bool) -> Self {
        Self { port, is_interactive, to_release: BTreeSet::new() }
    }

    /// Waits until nothing blocks the commit in any of its shards. If it is going to be staged, it needs the keys
    /// of the primary exclusively too.
    ///
    /// # Errors
    /// The result of this attempt. It is [`LeaderResponse::Broken`] if a transaction's reads are outdated, so that
    /// waiting is pointless.
    pub(super) async fn wait(
        &mut self,
        plan: CommitPlan,
        ticket: Ticket,
        locks_primary: bool,
        deadline: Nanos,
    ) -> Outcome<()> {
        debug_assert!(
            self.to_release.first().is_none_or(|(_, earlier)| *earlier == ticket),
            "a commit must keep its ticket, but has changed it to {ticket:?}"
        );
        let mut in_flight = Vec::new();
        for (at, (route, planned)) in plan.into_parts().enumerate() {
            let is_locked = at > 0 || locks_primary;
            let claim = self.claim(ticket, planned.part, is_locked);
            let request = Op::Leader(route, LeaderRequest::Claim(claim).into());
            let response = self.port.send(request.clone(), deadline);
            in_flight.push(SentClaim { response, request, conditions: planned.conditions });
            if !self.is_interactive {
                self.to_release.insert((route, ticket));
            }
        }

        // Handle the responses in the order of their arrival, because any of them may end the wait or need a
        // resend.
        let all = poll_fn(|context| {
            let mut at = 0;
            while let Some(SentClaim { response, request, conditions }) = in_flight.get_mut(at) {
                match Pin::new(&mut *response).poll(context).map(Response::into_leader_response)? {
                    Poll::Pending => at += 1,
                    Poll::Ready(LeaderResponse::Resend) => {
                        *response = self.port.send(request.clone(), deadline)
                    }
                    Poll::Ready(LeaderResponse::ClaimGranted { highest_ticket }) => {
                        self.port.observe_ticket(highest_ticket);
                        in_flight.swap_remove(at);
                    }
                    Poll::Ready(LeaderResponse::Broken { read }) => {
                        return Poll::Ready(Err(conditions.outdated_read_response(read)));
                    }
                    Poll::Ready(other) => return Poll::Ready(Err(Response::Leader(other.into()))),
                }
            }
            if in_flight.is_empty() { Poll::Ready(Ok(())) } else { Poll::Pending }
        });
        all.await
    }

    fn claim(&self, ticket: Ticket, mut part: Part, is_locked: bool) -> Claim {
        // A read that reaches the end of the appended rows also covers the routing key, so that key stands for all
        // that the append could write.
        for change in &mut part.changes {
            if let Change::Append(append) = change {
                *change = Change::Put(append.routing_key(), append.value.clone());
            }
        }
        // The leader would compare each of thousands of overlapping ranges with all the others.
        part.merge_range_deletes();
        // Write claims do not conflict with each other, but write locks do. Keys that will be locked are therefore
        // claimed for reading too, which makes the claim exclusive.
        let locked_changes = if is_locked { &part.changes[..] } else { &[] };
        let locked = locked_changes.iter().map(|change| (change.span(), Access::Read));
        let mut bytes = 0;
        let within_limit = part.spans().chain(locked).take_while(|(span, _)| {
            bytes += span.size();
            bytes <= CLAIMED_BYTES_MAX
        });
        let spans = within_limit.map(|(span, access)| (span.cloned(), access)).collect();
        let checks_reads = self.is_interactive && part.checks.len() <= len_limit(CHECKED_READS_MAX);
        Claim { ticket, spans, reads: if checks_reads { part.checks } else { Vec::new() } }
    }

    /// Ends the commit. A successful commit has already released its claims, and otherwise `drop` releases them.
    pub(super) fn end(mut self, result: Outcome) -> Outcome {
        if result.as_ref().is_ok_and(Response::is_written) {
            self.to_release.clear();
        }
        result
    }
}

impl Drop for CommitClaims<'_> {
    fn drop(&mut self) {
        for &(route, ticket) in &self.to_release {
            self.port.send_to_leader(
                route,
                LeaderRequest::Leave(ticket),
                self.port.now() + BACKGROUND_TIMEOUT_NS,
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::op::Transact;
    use crate::transaction::tests::{EmptyShards, finish};
    use floe_shard::WriteBatch;
    use floe_shard::transaction::Span;

    /// Queues a commit of the batch, and returns its claim in the primary's shard.
    fn claim_of(batch: &WriteBatch, primary: &'static str) -> Claim {
        let port = EmptyShards::new();
        let transact = Transact { batch: batch.into(), primary: primary.into(), stamp: None };
        let mut claims = CommitClaims::new(&*port, false);
        let plan = CommitPlan::new(&transact, &port.routing_table().map()).unwrap();
        finish(claims.wait(plan, Ticket { number: 1, call: 1 }, false, Nanos::MAX)).unwrap();
        let request = port.received.lock().remove(0).request;
        let LeaderRequest::Claim(claim) = request else { panic!("expected a claim, got {request:?}") };
        claim
    }

    /// Claiming one range around all the keys would be wrong, because the client's role may not cover the keys in
    /// between.
    #[test]
    fn large_queued_commit_claims_only_its_own_keys() {
        let mut batch = WriteBatch::new();
        for at in 0..5_000 {
            batch.put(format!("a/{at}"), "").put(format!("c/{at}"), "");
        }
        let claim = claim_of(&batch, "a/0");
        let is_claimed = |key: &str| claim.spans.iter().any(|(span, _)| span.overlaps(&Span::Key(key)));
        assert_eq!(["a/0", "b/0", "c/4999"].map(is_claimed), [true, false, true]);
    }

    #[test]
    fn queued_commit_claims_overlapping_range_deletes_as_one_range() {
        let mut batch = WriteBatch::new();
        for at in 0..4_000 {
            batch.delete_range(format!("a/{at:04}"), format!("c/{at:04}"));
        }
        let claim = claim_of(&batch, "a/0000");
        assert_eq!(claim.spans.len(), 1);
        assert_eq!(claim.spans[0].0, Span::Range("a/0000".into(), "c/3999".into()));
    }
}
