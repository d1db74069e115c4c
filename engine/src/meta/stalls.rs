//! Notices orders that make no progress: moves, splits, drains and evictions.
//!
//! The planner says how far each order is and what it waits for. An order is *stuck* once it has stayed at one point
//! for [`STUCK_AFTER`] intervals. That time begins anew with each leader of the meta shard.

use super::status::STUCK;
use floe_raft::Nanos;
use std::collections::BTreeMap;

/// Intervals between reports after which an order without progress is stuck.
const STUCK_AFTER: Nanos = 30;
/// Stuck orders that are named. The status goes to every node with each reply.
const NAMED_MAX: usize = 8;

/// Something that the cluster is to do.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Order {
    /// A write to the meta shard.
    Write,
    /// The split that makes this shard.
    Split(u64),
    /// The boundaries that no split is ordered for yet.
    Cuts,
    /// The move of this shard.
    Move(u64),
    /// The drain or the eviction of this node.
    Leave(u64),
}

/// An order that waits for something.
pub(super) struct Waiting {
    pub order: Order,
    /// Changes whenever the order gets on.
    pub progress: [u64; 2],
    /// The order and what it waits for, in words.
    pub text: String,
}

/// The orders that wait, and since when each has made no progress.
#[derive(Default)]
pub(super) struct Stalls(BTreeMap<Order, (Nanos, Waiting)>);

impl Stalls {
    /// Takes all orders that wait now.
    pub fn note(&mut self, now: Nanos, all: impl Iterator<Item = Waiting>) {
        let before = std::mem::take(&mut self.0);
        for waiting in all {
            let same = before.get(&waiting.order).filter(|(_, known)| known.progress == waiting.progress);
            self.0.insert(waiting.order, (same.map_or(now, |(since, _)| *since), waiting));
        }
    }

    /// Adds a line for each stuck order to a hindrance.
    pub fn tell(&self, now: Nanos, interval_ns: Nanos, hindrance: &mut String) {
        let mut stuck = self.0.values().filter(|(since, _)| now >= since + STUCK_AFTER * interval_ns);
        let mut texts = Vec::from_iter(stuck.by_ref().take(NAMED_MAX).map(|(_, it)| it.text.clone()));
        texts.extend(Some(stuck.count()).filter(|&more| more > 0).map(|more| format!("{more} more orders")));
        for text in texts {
            let separator = if hindrance.is_empty() { "" } else { "\n" };
            *hindrance += &format!("{separator}{STUCK}{text}");
        }
    }
}
