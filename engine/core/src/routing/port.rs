//! [`Port`]: what async code reaches of the world, in a node and in the simulator.

use super::routing_table::{Position, RoutingTable};
use super::slot::Wait;
use crate::op::{Op, Outcome, Reply};
use floe_raft::Nanos;
use floe_shard::transaction::Ticket;
use floe_shard::{Descriptor, LeaderRequest, Refusal, Route};
use std::sync::atomic::Ordering::Relaxed;

pub const MS: Nanos = 1_000_000;
/// How long a request may take for which nobody waits.
pub const UNAWAITED_NS: Nanos = 5_000 * MS;

/// The world, as transactions see it. Requests are sent at once, and are answered by their deadlines.
pub trait Port: Send + Sync {
    /// The time that deadlines go by.
    fn now(&self) -> Nanos;
    /// The time that numbers exactly-once writes.
    fn wall(&self) -> u64;
    /// A random number.
    fn random(&self) -> u64;
    /// Is answered after this long.
    fn sleep(&self, ns: Nanos) -> Wait;
    /// The map to route by.
    fn routing_table(&self) -> &RoutingTable;
    /// Has the map learn the range at a position, if it doesn't fill its gaps by itself.
    fn look_up(&self, position: Position, deadline: Nanos) -> Wait;
    /// Sends one copy of an op.
    fn send(&self, request: Op, deadline: Nanos) -> Wait;
}

impl dyn Port + '_ {
    pub fn random_id(&self) -> u128 {
        u128::from(self.random()) << 64 | u128::from(self.random())
    }

    /// A ticket above all that this node or client has drawn or heard of.
    pub(crate) fn draw_ticket(&self) -> Ticket {
        let highest = self.routing_table().highest_ticket.fetch_add(1, Relaxed);
        Ticket { number: highest.saturating_add(1), call: self.random() }
    }

    pub(crate) fn hear_of_ticket(&self, number: u64) {
        let highest = &self.routing_table().highest_ticket;
        if highest.load(Relaxed) < number {
            highest.fetch_max(number, Relaxed);
        }
    }

    pub fn ask_leader(&self, route: Route, request: LeaderRequest, deadline: Nanos) -> Wait {
        self.send(Op::Leader(route, request.into()), deadline)
    }

    /// Learns from a request that has missed the leader of the shard at a position. Any other failure is returned.
    pub(crate) fn mend_route(&self, position: &Position, failure: Reply, deadline: Nanos) -> Outcome<()> {
        match failure {
            Reply::Refused(Refusal::WrongEpoch { descriptor }) => self.routing_table().learn([&*descriptor]),
            Reply::Refused(Refusal::NoSuchShard { .. }) => drop(self.look_up(position.clone(), deadline)),
            failure if failure.is_of_routing() => {}
            failure => return Err(failure),
        }
        Ok(())
    }

    /// Has `send` ask the shard at a position, again and again until that finds the shard's leader.
    pub async fn route(
        &self,
        position: &Position,
        deadline: Nanos,
        mut send: impl FnMut(&Descriptor) -> Wait,
    ) -> Outcome<(Route, Reply)> {
        let mut backoff = Backoff::default();
        loop {
            let sent = {
                let map = self.routing_table().map();
                position.entry_in(&map).filter(|it| it.epoch.range > 0).map(|it| (it.route(), send(it)))
            };
            match sent {
                None => drop(self.look_up(position.clone(), deadline).await.outcome()?),
                Some((route, sent)) => match sent.await.outcome() {
                    Err(failure) => self.mend_route(position, failure, deadline)?,
                    Ok(reply) => return Ok((route, reply)),
                },
            }
            backoff.wait(self, deadline).await?;
        }
    }
}

/// Random pauses, so that those who have met don't meet again.
pub struct Backoff {
    /// The longest pause after each try, in milliseconds. After the last it begins anew.
    longest_ms: &'static [u64],
    tries: usize,
}

impl Default for Backoff {
    fn default() -> Self {
        Self { longest_ms: &[1, 2, 4, 8, 16, 32, 32, 32, 32, 32, 32, 32, 32], tries: 0 }
    }
}

impl Backoff {
    /// A call whose deadline is near takes no longer pause than this.
    const SHORT_NS: Nanos = 32 * MS;

    /// For leaders that keep no line.
    /// Long pauses thin a crowd out. Short ones follow, so that those who have lost often get their turn.
    pub(crate) fn for_conflicts() -> Self {
        Self {
            longest_ms: &[8, 256, 512, 16, 16, 16, 16, 16, 16, 16, 16, 8, 8, 8, 8, 8, 8, 8, 8, 8, 8],
            tries: 0,
        }
    }

    /// # Errors
    /// No time would be left after the pause.
    pub async fn wait(&mut self, port: &dyn Port, deadline: Nanos) -> Outcome<()> {
        let longest = self.longest_ms[self.tries % self.longest_ms.len()] * MS;
        let pause = port.random() % longest.min(Self::SHORT_NS.max(deadline.saturating_sub(port.now()) / 2));
        self.tries += 1;
        if port.now() + pause >= deadline {
            return Err(Reply::Refused(Refusal::DeadlinePassed));
        }
        port.sleep(pause).await.outcome().map(drop)
    }
}
