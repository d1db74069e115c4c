//! [`Port`] is the interface through which async code, such as a transaction's coordinator, reaches shards, clocks
//! and randomness. Nodes, remote clients and the simulator implement it, so they all run the same code.

use super::routing_table::{Position, RoutingTable};
use super::slot::Wait;
use crate::op::{Op, Outcome, Response};
use floe_raft::Nanos;
use floe_shard::transaction::Ticket;
use floe_shard::{
    BusyReason, KeyRange, LeaderRequest, Rejection, Route, StateView, UnknownReason, Versioned, ViewId,
};
use std::sync::atomic::Ordering::Relaxed;

pub const MS: Nanos = 1_000_000;
/// The timeout of a request whose response nobody waits for.
pub const BACKGROUND_TIMEOUT_NS: Nanos = 5_000 * MS;
/// The rejection of a read whose response does not fit into a node's send queues. They drain quickly, and may be full
/// of the same call's other responses, so transactions and snapshots repeat the read until their deadline.
pub const NO_ROOM: Response = Response::Rejected(Rejection::Busy(BusyReason::Transport));

/// The environment of async code. A request is sent immediately, without waiting to be polled, and is answered by
/// its deadline.
pub trait Port: Send + Sync {
    /// The monotonic time to which deadlines refer.
    fn now(&self) -> Nanos;
    /// The wall-clock time, which is used to number exactly-once writes.
    fn wall_clock(&self) -> u64;
    /// A random number.
    fn random(&self) -> u64;
    /// Returns a future that completes after this long.
    fn sleep(&self, ns: Nanos) -> Wait;
    /// The routing table.
    fn routing_table(&self) -> &RoutingTable;
    /// Fetches the range at a position into the routing table, if the table does not fill its gaps automatically.
    /// `bytes` is the size of the request that waits for it, which counts against the client's limit meanwhile.
    fn look_up(&self, position: Position, bytes: usize, deadline: Nanos) -> Wait;
    /// Sends an op once, without retries.
    fn send(&self, request: Op, deadline: Nanos) -> Wait;

    /// Reads a key from a view that a leader in this process has published. Returns `None` if there is no such view,
    /// or if it cannot tell how old the row is.
    fn get_from_view(&self, _key: &[u8]) -> Option<DatedRow> {
        None
    }

    /// Reads a key from a snapshot's view, if this process holds it and that needs no waiting.
    fn get_from_snapshot(&self, _view: ViewId, _key: &[u8]) -> Option<Option<Versioned>> {
        None
    }

    /// Holds a view on this node as a snapshot of its own, until that is released or expires. Returns `None` if the
    /// node has too many snapshots, or if the port does not belong to a node.
    fn hold_view(&self, _snapshot: u128, _state: StateView) -> Option<ViewId> {
        None
    }

    /// The ranges that the client's role may read. `denial` is the reason for which a node has just rejected keys that
    /// an earlier result included.
    fn readable_ranges(&self, _denial: Option<&str>) -> Vec<KeyRange> {
        vec![KeyRange::all()]
    }
}

/// The result of a linearizable get.
pub struct DatedRow {
    pub row: Option<Versioned>,
    /// A time since which the row, or the key's absence, has been unchanged.
    pub unchanged_since: Nanos,
}

impl dyn Port + '_ {
    pub fn random_id(&self) -> u128 {
        u128::from(self.random()) << 64 | u128::from(self.random())
    }

    /// Returns a ticket whose number is higher than any that this node or client has issued or seen.
    pub(crate) fn draw_ticket(&self) -> Ticket {
        let highest = self.routing_table().highest_ticket.fetch_add(1, Relaxed);
        Ticket { number: highest.saturating_add(1), call: self.random() }
    }

    pub(crate) fn observe_ticket(&self, number: u64) {
        let highest = &self.routing_table().highest_ticket;
        if highest.load(Relaxed) < number {
            highest.fetch_max(number, Relaxed);
        }
    }

    pub fn send_to_leader(&self, route: Route, request: LeaderRequest, deadline: Nanos) -> Wait {
        self.send(Op::Leader(route, request.into()), deadline)
    }

    /// Updates the routing table after a request has missed the leader of the shard at `position`. Any other
    /// failure is returned as an error.
    pub(crate) fn refresh_route(
        &self,
        position: &Position,
        failure: Response,
        deadline: Nanos,
    ) -> Outcome<()> {
        match failure {
            Response::Rejected(Rejection::WrongEpoch { descriptor }) => {
                self.routing_table().learn([&*descriptor])
            }
            Response::Rejected(Rejection::NoSuchShard { .. }) => {
                drop(self.look_up(position.clone(), 0, deadline))
            }
            failure if failure.is_routing_failure() => {}
            failure => return Err(failure),
        }
        Ok(())
    }

    /// Waits for the response to a read. While its node has no room for that, calls `resend` with backoff until the
    /// deadline.
    pub(crate) async fn resend_while_full(
        &self,
        sent: Wait,
        deadline: Nanos,
        resend: impl Fn() -> Wait,
    ) -> Response {
        let mut backoff = NoRoomBackoff::default();
        let mut response = sent.await;
        while response == NO_ROOM && backoff.wait(self, deadline).await.is_ok() {
            response = resend().await;
        }
        backoff.explain(response)
    }
}

/// Backoff with random jitter, so that requests that have collided do not collide again.
pub struct Backoff {
    /// The maximum pause after each attempt, in milliseconds. The schedule repeats after its last entry.
    longest_ms: &'static [u64],
    tries: usize,
}

impl Default for Backoff {
    fn default() -> Self {
        Self { longest_ms: &[1, 2, 4, 8, 16, 32, 32, 32, 32, 32, 32, 32, 32], tries: 0 }
    }
}

impl Backoff {
    /// The schedule for conflicts on leaders that do not queue transactions. The long pauses at the start thin out
    /// the contenders. The short ones after that give a transaction that has lost repeatedly a better chance.
    pub(crate) fn for_conflicts() -> Self {
        Self {
            longest_ms: &[8, 256, 512, 16, 16, 16, 16, 16, 16, 16, 16, 8, 8, 8, 8, 8, 8, 8, 8, 8, 8],
            tries: 0,
        }
    }

    /// Sleeps for the next pause.
    ///
    /// # Errors
    /// The pause would reach the deadline.
    pub async fn wait(&mut self, port: &dyn Port, deadline: Nanos) -> Outcome<()> {
        let longest = self.longest_ms[self.tries % self.longest_ms.len()] * MS;
        self.tries += 1;
        sleep_up_to(port, longest, deadline).await
    }
}

/// Backoff for a read that was rejected with [`NO_ROOM`].
///
/// A node learns the size of a response only by reading its rows. If many callers retried every few milliseconds, it
/// would spend its time on responses that it then drops. A pause may therefore last as long as the call has been
/// rejected so far, so the retries thin out until the node can send what it reads.
#[derive(Default)]
pub struct NoRoomBackoff {
    first_rejected_at: Option<Nanos>,
}

impl NoRoomBackoff {
    /// Sleeps for the next pause.
    ///
    /// # Errors
    /// Returns [`NO_ROOM`] if the pause would reach the deadline.
    pub async fn wait(&mut self, port: &dyn Port, deadline: Nanos) -> Outcome<()> {
        let now = port.now();
        let rejected_ns = now - *self.first_rejected_at.get_or_insert(now);
        sleep_up_to(port, MS + rejected_ns, deadline).await.map_err(|failure| self.explain(failure))
    }

    /// Replaces a timeout by the rejection that has used up the call's time, if there was one.
    pub fn explain(&self, response: Response) -> Response {
        match response {
            Response::Rejected(Rejection::DeadlinePassed)
            | Response::Unknown(UnknownReason::DeadlinePassed)
                if self.first_rejected_at.is_some() =>
            {
                NO_ROOM
            }
            response => response,
        }
    }
}

/// Sleeps for a random time below `longest_ns`. Fails if that would reach the deadline.
async fn sleep_up_to(port: &dyn Port, longest_ns: Nanos, deadline: Nanos) -> Outcome<()> {
    /// A pause is limited to half of the time until the deadline, but that limit is never lower than this.
    const SHORT_NS: Nanos = 32 * MS;

    let random = port.random();
    let half_of_remaining = deadline.saturating_sub(port.now()) / 2;
    let pause = random % longest_ns.min(half_of_remaining.max(SHORT_NS));
    if port.now() + pause >= deadline {
        return Err(Response::Rejected(Rejection::DeadlinePassed));
    }
    port.sleep(pause).await.outcome().map(drop)
}
