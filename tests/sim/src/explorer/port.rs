//! Connects the futures of clients, coordinators and background tasks to the explorer.
//!
//! A future cannot borrow the explorer, so its port queues each request or sleep in the [`SharedState`]. The
//! explorer drains that queue after every event.

use super::requests::Request;
use super::scenario::Features;
use crate::checker::gaps::GapCauses;
use crate::workload::transactions::{Checkers, ClientPort, ClientState, expiry};
use crate::world::clock::{MS, NodeClock};
use bytes::Bytes;
use floe_checker::random::Random;
use floe_core::op::{Op, Response};
use floe_core::routing::port::{DatedRow, Port};
use floe_core::routing::routing_table::{Position, RoutingTable};
use floe_core::routing::slot::{Slot, Wait};
use floe_core::views::read_cell::ReadCells;
use floe_raft::Nanos;
use floe_shard::{Rejection, RequestId, StateView, ViewId};
use std::collections::VecDeque;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard};

/// Something that a future wants from the explorer.
pub(super) enum PortEvent {
    Request(Request),
    /// A node's coordinator has this response to a request.
    Served(RequestId, usize, Response),
    Sleep {
        node: usize,
        until: Nanos,
        slot: Arc<Slot>,
        response: Response,
    },
    SplitAt(Bytes),
    ClientEnded,
}

impl PortEvent {
    /// The slot on which the sender waits, if it does.
    pub fn into_slot(self) -> Option<Arc<Slot>> {
        match self {
            Self::Request(Request { slot, .. }) | Self::Sleep { slot, .. } => Some(slot),
            Self::Served(..) | Self::SplitAt(_) | Self::ClientEnded => None,
        }
    }
}

/// The state that the futures share with the explorer.
pub(super) struct SharedState {
    /// The true time.
    now: AtomicU64,
    events: Mutex<VecDeque<PortEvent>>,
    checkers: Mutex<Checkers>,
    /// The highest version that any sweep may delete.
    swept_through: AtomicU64,
}

impl SharedState {
    pub fn new(features: &Features) -> Arc<Self> {
        let checkers = Checkers {
            keys: features.keys,
            foreign_keys: expiry::keys().collect(),
            long_percent: features.long_percent,
            staging_percent: features.staging_percent,
            gap_causes: GapCauses::new(features.watch_limits),
            ..Checkers::default()
        };
        let events = Mutex::default();
        Arc::new(Self { now: 0.into(), events, checkers: checkers.into(), swept_through: 0.into() })
    }

    pub fn set_time(&self, now: Nanos) {
        self.now.store(now, Relaxed);
        self.checkers().committed.now = now;
    }

    pub fn push(&self, event: PortEvent) {
        self.events.lock().expect("the lock is not poisoned").push_back(event);
    }

    pub fn pop(&self) -> Option<PortEvent> {
        self.events.lock().expect("the lock is not poisoned").pop_front()
    }

    pub fn checkers(&self) -> MutexGuard<'_, Checkers> {
        self.checkers.lock().expect("the lock is not poisoned")
    }

    pub fn allow_sweep(&self, through: u64) {
        self.swept_through.fetch_max(through, Relaxed);
    }

    pub fn swept_through(&self) -> u64 {
        self.swept_through.load(Relaxed)
    }
}

/// The port of a coordinator or of a client. It reads its node's clock.
pub(super) struct ExplorerPort {
    pub shared: Arc<SharedState>,
    node: usize,
    clock: NodeClock,
    cells: Arc<ReadCells>,
    random: Mutex<Random>,
    state: ClientState,
}

impl ExplorerPort {
    pub fn new(
        shared: Arc<SharedState>,
        node: usize,
        clock: NodeClock,
        cells: Arc<ReadCells>,
        random: Random,
    ) -> Arc<Self> {
        Arc::new(Self { shared, node, clock, cells, random: random.into(), state: ClientState::default() })
    }

    /// Creates another port on the same node.
    pub fn fork(&self, random: Random) -> Arc<Self> {
        Self::new(self.shared.clone(), self.node, self.clock, self.cells.clone(), random)
    }

    pub fn is_dead(&self) -> bool {
        self.state.is_dead.load(Relaxed)
    }

    fn reply_after(&self, ns: Nanos, response: Response) -> Wait {
        let slot = Slot::new();
        let deadline = self.now().saturating_add(ns);
        let until = self.clock.true_time(deadline);
        self.shared.push(PortEvent::Sleep { node: self.node, until, slot: slot.clone(), response });
        Wait { slot, deadline }
    }
}

impl Port for ExplorerPort {
    fn now(&self) -> Nanos {
        self.clock.local(self.shared.now.load(Relaxed))
    }

    fn wall_clock(&self) -> u64 {
        self.now()
    }

    fn random(&self) -> u64 {
        self.random.lock().expect("the lock is not poisoned").next_u64()
    }

    fn sleep(&self, ns: Nanos) -> Wait {
        self.reply_after(ns, Response::Done)
    }

    fn routing_table(&self) -> &RoutingTable {
        &self.cells.routing_table
    }

    /// A node's table fills its gaps automatically, so this only waits.
    fn look_up(&self, _: Position, _: usize, _: Nanos) -> Wait {
        self.sleep(MS)
    }

    fn get_from_view(&self, key: &[u8]) -> Option<DatedRow> {
        self.cells.get_dated(key, || self.now())
    }

    fn hold_view(&self, snapshot: u128, state: StateView) -> Option<ViewId> {
        self.cells.views.hold_alone(self.now(), snapshot, state)
    }

    fn send(&self, op: Op, deadline: Nanos) -> Wait {
        // The futures of a dead process run to their end, but have no effect.
        if self.is_dead() {
            let reason = "the process is dead".into();
            return self.reply_after(0, Response::Rejected(Rejection::Unavailable { reason }));
        }
        if let Some(response) = self.cells.page_now(&op, || self.now()) {
            return self.reply_after(0, response);
        }
        self.state.on_sent(&op);
        let slot = Slot::new();
        let true_deadline = self.clock.true_time(deadline);
        self.shared.push(PortEvent::Request(Request::new(self.node, op, true_deadline, slot.clone())));
        Wait { slot, deadline }
    }
}

impl ClientPort for ExplorerPort {
    fn checkers(&self) -> MutexGuard<'_, Checkers> {
        self.shared.checkers()
    }

    fn state(&self) -> &ClientState {
        &self.state
    }

    fn node(&self) -> usize {
        self.node
    }

    /// The lag is ignored, because only the scheduler delays requests.
    fn sibling(&self, _: Nanos) -> Arc<dyn ClientPort> {
        self.fork(Random::new(self.random()))
    }

    fn suggest_split(&self, key: Bytes) {
        self.shared.push(PortEvent::SplitAt(key));
    }
}
