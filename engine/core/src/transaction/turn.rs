//! [`Turn`]: a commit that was refused claims its keys in all its shards, and waits until it is first in each.

use super::plan::Plan;
use crate::op::{Op, Outcome, Reply, Transact};
use crate::routing::port::{Port, UNAWAITED_NS};
use floe_raft::Nanos;
use floe_shard::transaction::{Access, Claim, Part, Ticket};
use floe_shard::{LeaderReply, LeaderRequest, Route};
use std::collections::BTreeSet;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;

/// The size of the keys that a commit claims in one shard. Its further keys stay unclaimed, because one range around
/// them would also block keys that the client has no right to.
const CLAIMED_BYTES_MAX: usize = 2 << 20;
/// With more conditions than this, the leader doesn't test them while the commit waits.
const TESTED_READS_MAX: usize = 2048;

/// The claims of one commit.
pub(super) struct Turn<'a> {
    port: &'a dyn Port,
    /// The conditions are a transaction's reads, and its caller keeps the claims for another attempt.
    is_of_transaction: bool,
    /// Claims that nobody needs once the commit has failed.
    to_leave: BTreeSet<(Route, Ticket)>,
}

impl<'a> Turn<'a> {
    pub(super) fn new(port: &'a dyn Port, is_of_transaction: bool) -> Self {
        Self { port, is_of_transaction, to_leave: BTreeSet::new() }
    }

    /// Waits until nothing is in the commit's way.
    ///
    /// # Errors
    /// The result of this attempt. It is [`LeaderReply::Broken`] if a transaction has lost.
    pub(super) async fn wait(&mut self, transact: &Transact, ticket: Ticket, deadline: Nanos) -> Outcome<()> {
        let Plan { primary, others } = Plan::new(transact, &self.port.routing_table().map())?;
        let mut asked = Vec::new();
        for (at, (route, share)) in std::iter::once(primary).chain(others).enumerate() {
            let request =
                Op::Leader(route, LeaderRequest::Claim(self.claim(ticket, share.part, at > 0)).into());
            asked.push((self.port.send(request.clone(), deadline), request));
            self.to_leave.extend((!self.is_of_transaction).then_some((route, ticket)));
        }
        // Replies are taken as they come, since any of them may end the wait.
        let all = poll_fn(|context| {
            let mut at = 0;
            while let Some((reply, request)) = asked.get_mut(at) {
                match Pin::new(&mut *reply).poll(context).map(Reply::of_leader)? {
                    Poll::Pending => at += 1,
                    Poll::Ready(LeaderReply::AskAgain) => *reply = self.port.send(request.clone(), deadline),
                    Poll::Ready(LeaderReply::Turn { highest_ticket }) => {
                        self.port.hear_of_ticket(highest_ticket);
                        asked.swap_remove(at);
                    }
                    Poll::Ready(other) => return Poll::Ready(Err(Reply::Leader(other.into()))),
                }
            }
            if asked.is_empty() { Poll::Ready(Ok(())) } else { Poll::Pending }
        });
        all.await
    }

    fn claim(&self, ticket: Ticket, part: Part, is_locked: bool) -> Claim {
        let locked = part.changes.iter().filter(|_| is_locked).map(|it| (it.span(), Access::Read));
        let mut bytes = 0;
        let affordable = part.spans().chain(locked).take_while(|(span, _)| {
            bytes += span.size();
            bytes <= CLAIMED_BYTES_MAX
        });
        let spans = affordable.map(|(span, access)| (span.cloned(), access)).collect();
        let tests_reads = self.is_of_transaction && part.checks.len() <= TESTED_READS_MAX;
        Claim { ticket, spans, reads: if tests_reads { part.checks } else { Vec::new() } }
    }

    /// The commit is over. If it has succeeded, that has ended its claims.
    pub(super) fn end(mut self, result: Outcome) -> Outcome {
        if result == Ok(Reply::Done) {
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
