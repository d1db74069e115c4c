//! [`SilentShards`] lets `floe status` name the shard that keeps a staged transaction from being recovered.
//!
//! A leader reports each overdue part as waiting for its primary. That says nothing if the part is the primary's own,
//! which waits for the other shards of its transaction. Only the node's `Resolver` learns which of them is silent.

use crate::protocol::control::LockedKey;
use floe_raft::Nanos;
use floe_shard::ShardId;
use parking_lot::Mutex;
use std::collections::BTreeMap;

/// The list starts again if it gets longer. A recovery that is still stuck adds its entry again within seconds.
const SHARDS_MAX: usize = 1 << 16;

/// For each primary, the last shard that failed to respond to its recovery, and when that was.
#[derive(Default)]
pub(super) struct SilentShards(Mutex<BTreeMap<ShardId, (ShardId, Nanos)>>);

impl SilentShards {
    pub(super) fn record(&self, now: Nanos, primary: ShardId, silent: ShardId) {
        let mut shards = self.0.lock();
        if shards.len() >= SHARDS_MAX {
            shards.clear();
        }
        shards.insert(primary, (silent, now));
    }

    /// If the key is reported as waiting for its own shard, names the silent one instead. An entry that is older than
    /// the lock belongs to an earlier outage.
    pub(super) fn explain(&self, now: Nanos, key: &mut LockedKey) {
        if key.waits_for == key.shard
            && let Some(&(silent, at)) = self.0.lock().get(&ShardId(key.shard))
            && u128::from(now.saturating_sub(at)) <= key.age.as_nanos()
        {
            key.waits_for = silent.0;
        }
    }
}
