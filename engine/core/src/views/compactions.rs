//! A node's side of `floe compact`.
//!
//! The operator's process sends its order repeatedly, both to keep it alive and to learn its progress. Meanwhile
//! each core compacts its replicas one at a time, in the order of their ids. New shards have higher ids, so the
//! core also reaches a shard that splits off in the meantime.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use floe_raft::{Index, Nanos};
use floe_shard::{Compacting, Descriptor, KeyRange, MultiRaft, ShardId};
use parking_lot::Mutex;

use super::MaintenanceError;
use crate::protocol::control::{CompactOrder, CompactionProgress};

pub(super) const ORDERS_MAX: usize = 16;
/// An order is abandoned after this long without a request. Compactions that have already started continue.
const UNUSED_NS: Nanos = 60_000_000_000;
/// The maximum number of replicas that a core examines in one turn.
const REPLICAS_PER_TURN_MAX: usize = 256;
/// The maximum number of failures that are reported.
const FAILURES_MAX: usize = 16;

/// The compaction orders in progress on a node.
#[derive(Default)]
pub struct Compactions {
    orders: Mutex<BTreeMap<u64, RunningOrder>>,
    /// Lets the cores skip the lock when there are no orders.
    has_any: AtomicBool,
}

struct RunningOrder {
    range: KeyRange,
    used_at: Nanos,
    /// The position of each core that has not finished.
    unfinished_cores: BTreeMap<u16, CoreProgress>,
    progress: CompactionProgress,
}

#[derive(Default)]
struct CoreProgress {
    last_done: Option<ShardId>,
    /// The shard that the core is working on, and the log index up to which it must be compacted.
    current: Option<(ShardId, Index)>,
}

impl Compactions {
    /// Registers an order unless it is already known, and returns its progress.
    pub fn serve(
        &self,
        now: Nanos,
        cores: u16,
        CompactOrder { id, start, end }: CompactOrder,
    ) -> Result<CompactionProgress, MaintenanceError> {
        let mut orders = self.orders.lock();
        if orders.len() >= ORDERS_MAX && !orders.contains_key(&id) {
            return Err(MaintenanceError::TooManyCompactions);
        }
        let order = orders.entry(id).or_insert_with(|| RunningOrder {
            range: KeyRange { start: start.into(), end: end.into() },
            used_at: now,
            unfinished_cores: (0..cores).map(|core| (core, CoreProgress::default())).collect(),
            progress: CompactionProgress::default(),
        });
        order.used_at = now;
        let response =
            CompactionProgress { is_done: order.unfinished_cores.is_empty(), ..order.progress.clone() };
        if response.is_done {
            orders.remove(&id);
        }
        self.has_any.store(true, Relaxed);
        Ok(response)
    }

    /// Advances all orders on one core. Each core calls this regularly.
    pub fn advance(&self, now: Nanos, core: u16, multi: &mut MultiRaft) {
        if self.has_any.load(Relaxed) {
            let mut orders = self.orders.lock();
            orders.retain(|_, order| now < order.used_at + UNUSED_NS);
            for order in orders.values_mut() {
                order.advance(core, multi);
            }
            self.has_any.store(!orders.is_empty(), Relaxed);
        }
    }
}

impl RunningOrder {
    fn advance(&mut self, core: u16, multi: &mut MultiRaft) {
        let Some(position) = self.unfinished_cores.get_mut(&core) else { return };
        for _ in 0..REPLICAS_PER_TURN_MAX {
            let Some(shard) = multi.statuses_after(position.last_done, 1).next().map(|status| status.shard)
            else {
                self.unfinished_cores.remove(&core);
                return;
            };
            let overlaps =
                |descriptor: &Descriptor| descriptor.range.clip(&self.range.start, &self.range.end).is_some();
            if shard != ShardId::META && multi.replicas().descriptor(shard).is_some_and(overlaps) {
                let mut up_to = match position.current {
                    Some((current, index)) if current == shard => Some(index),
                    _ => None,
                };
                match multi.compact(shard, &mut up_to) {
                    Compacting::NeedsFlush | Compacting::InProgress => {
                        position.current = up_to.map(|index| (shard, index));
                        return;
                    }
                    Compacting::Done => self.progress.replicas += 1,
                    Compacting::Failed(reason) => {
                        self.progress.failures.push(format!("shard {}: {reason}", shard.0))
                    }
                }
                self.progress.failures.truncate(FAILURES_MAX);
            }
            position.last_done = Some(shard);
        }
    }
}
