//! [`Turn`] queues a commit that was rejected because of a lock, a claim or a pause. The coordinator claims the
//! commit's keys in all its shards, waits until it is first in each queue, and only then tries again.
//!
//! This cannot deadlock, because the commit keeps no locks while it waits, and all shards order claims by the same
//! ticket.

use super::plan::Plan;
use crate::op::{Op, Outcome, Reply};
use crate::placement::{ClusterFeature, ClusterVersion};
use crate::routing::port::{Port, UNAWAITED_NS};
use floe_os::environment::len_limit;
use floe_raft::Nanos;
use floe_shard::transaction::{Access, Change, Claim, Part, Ticket};
use floe_shard::{LeaderReply, LeaderRequest, Route};
use std::collections::BTreeSet;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;

/// The maximum size of the keys that a commit claims in one shard. Further keys stay unclaimed, because one range
/// around them would also block keys that the client is not authorized to access.
const CLAIMED_BYTES_MAX: usize = 2 << 20;
/// If a part has more conditions than this, the leader does not check them while the commit waits.
const TESTED_READS_MAX: usize = 2048;

/// The claims of one commit.
pub(super) struct Turn<'a> {
    port: &'a dyn Port,
    /// The commit belongs to an interactive transaction. Its conditions are reads, and the client keeps the claims
    /// for its next attempt.
    is_of_transaction: bool,
    /// An append does not conflict with the rows before it, so it must not claim them.
    has_precise_appends: bool,
    /// The claims to release if the commit fails.
    to_leave: BTreeSet<(Route, Ticket)>,
}

impl<'a> Turn<'a> {
    pub(super) fn new(port: &'a dyn Port, is_of_transaction: bool, version: ClusterVersion) -> Self {
        let has_precise_appends = version.has(ClusterFeature::PreciseMutations);
        Self { port, is_of_transaction, has_precise_appends, to_leave: BTreeSet::new() }
    }

    /// Waits until nothing blocks the commit in any of its shards. If it is going to be staged, it needs the keys
    /// of the primary exclusively too.
    ///
    /// # Errors
    /// The result of this attempt. It is [`LeaderReply::Broken`] if a transaction's reads are outdated, so that
    /// waiting is pointless.
    pub(super) async fn wait(
        &mut self,
        Plan { primary, others }: Plan,
        ticket: Ticket,
        locks_primary: bool,
        deadline: Nanos,
    ) -> Outcome<()> {
        let mut asked = Vec::new();
        for (at, (route, share)) in std::iter::once(primary).chain(others).enumerate() {
            let request = Op::Leader(
                route,
                LeaderRequest::Claim(self.claim(ticket, share.part, at > 0 || locks_primary)).into(),
            );
            asked.push((self.port.send(request.clone(), deadline), request, share.numbers));
            self.to_leave.extend((!self.is_of_transaction).then_some((route, ticket)));
        }
        // Handle the responses in the order of their arrival, because any of them may end the wait or need a
        // resend.
        let all = poll_fn(|context| {
            let mut at = 0;
            while let Some((reply, request, numbers)) = asked.get_mut(at) {
                match Pin::new(&mut *reply).poll(context).map(Reply::of_leader)? {
                    Poll::Pending => at += 1,
                    Poll::Ready(LeaderReply::AskAgain) => *reply = self.port.send(request.clone(), deadline),
                    Poll::Ready(LeaderReply::Turn { highest_ticket }) => {
                        self.port.hear_of_ticket(highest_ticket);
                        asked.swap_remove(at);
                    }
                    Poll::Ready(LeaderReply::Broken { read }) => {
                        return Poll::Ready(Err(numbers.broken(read)));
                    }
                    Poll::Ready(other) => return Poll::Ready(Err(Reply::Leader(other.into()))),
                }
            }
            if asked.is_empty() { Poll::Ready(Ok(())) } else { Poll::Pending }
        });
        all.await
    }

    fn claim(&self, ticket: Ticket, mut part: Part, is_locked: bool) -> Claim {
        // A read that reaches the end of the appended rows also covers the routing key, so that key stands for all
        // that the append could write.
        for change in part.changes.iter_mut().filter(|_| self.has_precise_appends) {
            if let Change::Append(append) = change {
                *change = Change::Put(append.routing_key(), append.value.clone());
            }
        }
        // The leader would compare each of thousands of overlapping ranges with all the others.
        part.merge_range_deletes();
        // Write claims do not conflict with each other, but write locks do. Keys that will be locked are therefore
        // claimed for reading too, which makes the claim exclusive.
        let locked = part.changes.iter().filter(|_| is_locked).map(|it| (it.span(), Access::Read));
        let mut bytes = 0;
        let affordable = part.spans().chain(locked).take_while(|(span, _)| {
            bytes += span.size();
            bytes <= CLAIMED_BYTES_MAX
        });
        let spans = affordable.map(|(span, access)| (span.cloned(), access)).collect();
        let tests_reads = self.is_of_transaction && part.checks.len() <= len_limit(TESTED_READS_MAX);
        Claim { ticket, spans, reads: if tests_reads { part.checks } else { Vec::new() } }
    }

    /// Ends the commit. A successful commit has already released its claims, and otherwise `drop` releases them.
    pub(super) fn end(mut self, result: Outcome) -> Outcome {
        if result.as_ref().is_ok_and(Reply::is_written) {
            self.to_leave.clear();
        }
        result
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        for &(route, ticket) in &self.to_leave {
            self.port.ask_leader(route, LeaderRequest::Leave(ticket), self.port.now() + UNAWAITED_NS);
        }
    }
}
