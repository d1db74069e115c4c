//! A node's part in `floe compact`. The operator's process asks again and again how far its order is. Meanwhile each
//! core goes through its replicas by their ids, one at a time. So it also comes to a shard that splits off meanwhile.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use floe_raft::{Index, Nanos};
use floe_shard::{Compacting, KeyRange, MultiRaft, ShardId};
use parking_lot::Mutex;

use crate::protocol::control::{CompactOrder, Compacted};

const ORDERS_MAX: usize = 16;
/// An order ends when nobody has asked about it for this long. Merges under way go on.
const UNUSED_NS: Nanos = 60_000_000_000;
/// Replicas that a core looks at in one turn.
const LOOKS_MAX: usize = 256;
/// Failures that are named.
const FAILURES_MAX: usize = 16;

/// The orders under way on a node.
#[derive(Default)]
pub struct Compactions {
    orders: Mutex<BTreeMap<u64, Order>>,
    /// Spares the cores the lock.
    has_any: AtomicBool,
}

struct Order {
    range: KeyRange,
    used_at: Nanos,
    /// Of each core that isn't done.
    walks: BTreeMap<u16, Walk>,
    so_far: Compacted,
}

#[derive(Default)]
struct Walk {
    last_done: Option<ShardId>,
    /// The shard at which the core is, and the index up to which that is compacted.
    current: Option<(ShardId, Index)>,
}

impl Compactions {
    /// Takes an order unless it is known, and says how far it is.
    pub fn serve(
        &self,
        now: Nanos,
        cores: u16,
        CompactOrder { id, start, end }: CompactOrder,
    ) -> Result<Compacted, String> {
        let mut orders = self.orders.lock();
        if orders.len() >= ORDERS_MAX && !orders.contains_key(&id) {
            return Err(format!("a node takes {ORDERS_MAX} orders to compact at once"));
        }
        let order = orders.entry(id).or_insert_with(|| Order {
            range: KeyRange { start: start.into(), end: end.into() },
            used_at: now,
            walks: (0..cores).map(|core| (core, Walk::default())).collect(),
            so_far: Compacted::default(),
        });
        order.used_at = now;
        let reply = Compacted { is_done: order.walks.is_empty(), ..order.so_far.clone() };
        orders.retain(|other, _| *other != id || !reply.is_done);
        self.has_any.store(true, Relaxed);
        Ok(reply)
    }

    /// A core's part. Called regularly.
    pub fn carry_out(&self, now: Nanos, core: u16, multi: &mut MultiRaft) {
        if self.has_any.load(Relaxed) {
            let mut orders = self.orders.lock();
            orders.retain(|_, order| now < order.used_at + UNUSED_NS);
            orders.values_mut().for_each(|order| order.go_on(core, multi));
            self.has_any.store(!orders.is_empty(), Relaxed);
        }
    }
}

impl Order {
    fn go_on(&mut self, core: u16, multi: &mut MultiRaft) {
        let Some(walk) = self.walks.get_mut(&core) else { return };
        for _ in 0..LOOKS_MAX {
            let Some(shard) = multi.statuses_after(walk.last_done, 1).next().map(|status| status.shard)
            else {
                self.walks.remove(&core);
                return;
            };
            let range = multi.descriptor(shard).filter(|_| shard != ShardId::META).map(|it| &it.range);
            if range.is_some_and(|it| it.clip(&self.range.start, &self.range.end).is_some()) {
                let mut up_to = walk.current.filter(|it| it.0 == shard).map(|it| it.1);
                match multi.compact(shard, &mut up_to) {
                    Compacting::NeedsFlush | Compacting::UnderWay => {
                        return walk.current = Some(shard).zip(up_to);
                    }
                    Compacting::Done => self.so_far.replicas += 1,
                    Compacting::Failed(why) => self.so_far.failures.push(format!("shard {}: {why}", shard.0)),
                }
                self.so_far.failures.truncate(FAILURES_MAX);
            }
            walk.last_done = Some(shard);
        }
    }
}
