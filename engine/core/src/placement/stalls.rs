//! Detects orders that make no progress: moves, splits, drains and evictions.
//!
//! The planner reports how far each order has come and what it is waiting for. An order is *stuck* if its progress
//! has not changed for [`STUCK_AFTER`] report intervals. The timers are kept in memory, so they restart with each
//! new leader of the meta shard.

use super::status::{Order, StuckOrder};
use floe_raft::Nanos;
use std::collections::BTreeMap;
use std::time::Duration;

/// The number of report intervals without progress after which an order is stuck.
const STUCK_AFTER: Nanos = 30;

/// An order that waits for something.
pub(super) struct WaitingOrder {
    pub order: Order,
    /// An opaque value that changes whenever the order makes progress.
    pub progress: [u64; 2],
    /// A description of the order and of what it is waiting for.
    pub text: String,
}

/// The orders that wait, and since when each has made no progress.
#[derive(Default)]
pub(super) struct Stalls(BTreeMap<Order, (Nanos, WaitingOrder)>);

impl Stalls {
    /// Replaces the set of waiting orders. An order keeps its timer if its progress is unchanged.
    pub fn record(&mut self, now: Nanos, all: impl Iterator<Item = WaitingOrder>) {
        let before = std::mem::take(&mut self.0);
        for waiting in all {
            let same = before.get(&waiting.order).filter(|(_, known)| known.progress == waiting.progress);
            self.0.insert(waiting.order, (same.map_or(now, |(since, _)| *since), waiting));
        }
    }

    /// Whether the order is stuck.
    pub fn is_stuck(&self, now: Nanos, interval_ns: Nanos, order: Order) -> bool {
        self.0.get(&order).is_some_and(|(since, _)| now >= since + STUCK_AFTER * interval_ns)
    }

    /// The orders that are stuck.
    pub fn stuck(&self, now: Nanos, interval_ns: Nanos) -> Vec<StuckOrder> {
        let stuck = self.0.values().filter(|(_, waiting)| self.is_stuck(now, interval_ns, waiting.order));
        let show = |(since, waiting): &(Nanos, WaitingOrder)| StuckOrder {
            order: waiting.order,
            stuck_for: Duration::from_nanos(now - since),
            reason: waiting.text.clone(),
        };
        stuck.map(show).collect()
    }
}
