//! The writer's state for each shard that has a base. It is looked up for every record, so it must be fast.
//!
//! A cluster numbers its shards from 0, so the table is a vector indexed by shard id. It uses 8 bytes for each id
//! up to the highest one in this stream. Very high ids are kept in a B-tree instead.

use super::ShardState;
use super::bounds::ShardBounds;
use super::record::bare_reset_len;
use crate::disk::BLOCK;
use floe_shard::ShardId;
use std::collections::BTreeMap;

/// Shards with ids below this are stored in the vector.
const TABLE_IDS_MAX: u64 = 1 << 20;

#[derive(Clone, Debug)]
struct Base {
    bounds: ShardBounds,
    /// The size of the shard's last reset, without its snapshot and its entries.
    bytes: u32,
    /// The [`snapshot_space`] of the snapshot in that reset.
    snapshot_bytes: u32,
}

/// The shards that have a base.
#[derive(Clone, Debug, Default)]
pub(super) struct Bases {
    table: Vec<Option<Box<Base>>>,
    high_ids: BTreeMap<ShardId, Box<Base>>,
    /// The sum of all [`Base::bytes`].
    bytes: u64,
    /// The sum of all [`Base::snapshot_bytes`].
    snapshot_bytes: u64,
}

impl Bases {
    /// Records a shard's new base. `snapshot_len` is 0 unless the base contains a snapshot.
    ///
    /// # Panics
    /// If the state is inconsistent.
    pub fn set(&mut self, state: &ShardState, snapshot_len: usize) {
        let bounds = ShardBounds::of(state).unwrap_or_else(|reason| panic!("{}: {reason}", state.shard));
        self.set_checked(state, snapshot_len, bounds);
    }

    /// Like [`Bases::set`], for a state whose bounds are already known.
    pub fn set_checked(&mut self, state: &ShardState, snapshot_len: usize, bounds: ShardBounds) {
        let shard = state.shard;
        let bytes = bare_reset_len(state) as u32;
        let base = Box::new(Base { bounds, bytes, snapshot_bytes: snapshot_space(snapshot_len) as u32 });
        self.remove(shard);
        self.bytes += u64::from(base.bytes);
        self.snapshot_bytes += u64::from(base.snapshot_bytes);
        let Some(at) = table_index(shard) else {
            self.high_ids.insert(shard, base);
            return;
        };
        if self.table.len() <= at {
            self.table.resize_with(at + 1, || None);
        }
        self.table[at] = Some(base);
    }

    /// Returns the bounds that the shard's next record must satisfy.
    #[inline]
    pub fn bounds_mut(&mut self, shard: ShardId) -> Option<&mut ShardBounds> {
        let base = match table_index(shard) {
            Some(at) => self.table.get_mut(at)?.as_mut(),
            None => self.high_ids.get_mut(&shard),
        };
        Some(&mut base?.bounds)
    }

    /// Prefetches the shard's slot in the vector at depth 1, and its bounds at depth 2.
    #[inline]
    pub fn prefetch(&self, shard: ShardId, depth: u8) {
        match table_index(shard).and_then(|at| self.table.get(at)) {
            Some(slot) if depth == 1 => floe_raft::prefetch(slot),
            Some(Some(base)) => floe_raft::prefetch(&base.bounds),
            _ => {}
        }
    }

    /// Forgets a shard, and returns its last bounds.
    pub fn remove(&mut self, shard: ShardId) -> Option<ShardBounds> {
        let base = match table_index(shard) {
            Some(at) => self.table.get_mut(at)?.take(),
            None => self.high_ids.remove(&shard),
        }?;
        self.bytes -= u64::from(base.bytes);
        self.snapshot_bytes -= u64::from(base.snapshot_bytes);
        Some(base.bounds)
    }

    /// Returns the minimum number of bytes that rewriting all bases would take.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the space that rewriting the snapshots in all bases would take. A snapshot that a file has replaced
    /// is counted until its shard's next reset.
    pub fn snapshot_bytes(&self) -> u64 {
        self.snapshot_bytes
    }

    /// Returns one shard's share of [`Bases::snapshot_bytes`].
    pub fn snapshot_bytes_of(&self, shard: ShardId) -> u64 {
        let base = match table_index(shard) {
            Some(at) => self.table.get(at).and_then(Option::as_ref),
            None => self.high_ids.get(&shard),
        };
        base.map_or(0, |base| u64::from(base.snapshot_bytes))
    }
}

/// The space that a snapshot of `len` bytes is assumed to take. Snapshots are finished one at a time, so in a quiet
/// WAL each may get a frame of its own, which is padded to whole blocks and has a parity block.
pub(super) fn snapshot_space(len: usize) -> u64 {
    if len == 0 { 0 } else { (len.next_multiple_of(BLOCK) + BLOCK) as u64 }
}

fn table_index(shard: ShardId) -> Option<usize> {
    (shard.0 < TABLE_IDS_MAX).then_some(shard.0 as usize)
}
