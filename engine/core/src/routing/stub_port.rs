//! [`StubPort`] is a [`Port`] for unit tests, in which only the responses have to be written. Sleeps and lookups end
//! immediately, and the wall clock and all random numbers are 0.

use super::port::Port;
use super::routing_table::{Position, RoutingTable};
use super::slot::{Slot, Wait};
use crate::op::{Op, Response};
use floe_raft::Nanos;

/// The parts of a [`Port`] that differ between tests.
pub(crate) trait StubPort: Send + Sync {
    /// The monotonic time.
    fn clock(&self) -> Nanos {
        0
    }

    /// The routing table.
    fn table(&self) -> &RoutingTable;

    /// Handles a request.
    fn respond(&self, op: Op, deadline: Nanos) -> Wait;
}

impl<T: StubPort> Port for T {
    fn now(&self) -> Nanos {
        self.clock()
    }

    fn wall_clock(&self) -> u64 {
        0
    }

    fn random(&self) -> u64 {
        0
    }

    fn sleep(&self, _: Nanos) -> Wait {
        ready(Response::Done)
    }

    fn routing_table(&self) -> &RoutingTable {
        self.table()
    }

    fn look_up(&self, _: Position, _: usize, _: Nanos) -> Wait {
        ready(Response::Done)
    }

    fn send(&self, op: Op, deadline: Nanos) -> Wait {
        self.respond(op, deadline)
    }
}

/// Returns a future that already has its response.
pub(crate) fn ready(response: Response) -> Wait {
    let slot = Slot::new();
    slot.answer(response);
    Wait { slot, deadline: 0 }
}
