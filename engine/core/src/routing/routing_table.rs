//! [`RoutingTable`]: the map of the shards that a node or a remote client routes by.
//!
//! A node's routing table learns of splits from replicas here, from refusals, and from other nodes
//! (`worker/splits.rs`). A remote client's routing table begins as one gap, and learns the ranges that its calls need.
//!
//! A routing table always covers every key. A newer descriptor takes its keys from the entries that had them. The
//! rest of these becomes a *gap* with range epoch 0, which no shard serves. Nodes fill gaps from each other, so
//! the table is never saved, and a restart doesn't need the meta shard.

use arc_swap::{ArcSwap, Guard};
use bytes::Bytes;
use floe_shard::{Descriptor, Epoch, KeyRange, NodeId, Refusal, ShardId, ShardMap, pre_split};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

/// Bytes of descriptors that [`RoutingTable::since`] hands out at a time, roughly.
const PAGE_BYTES: usize = 256 << 10;

/// A place among the keys whose shard is wanted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Position {
    /// This key.
    At(Bytes),
    /// The keys right below this one; empty = the highest keys.
    Below(Bytes),
}

impl Position {
    pub fn lies_in(&self, range: &KeyRange) -> bool {
        match self {
            Self::At(key) => range.contains(key),
            Self::Below(end) if end.is_empty() => range.end.is_empty(),
            Self::Below(end) => range.start < *end && (range.end.is_empty() || *end <= range.end),
        }
    }

    /// The shard or the gap that lies there.
    pub fn entry_in<'a>(&self, map: &'a ShardMap) -> Option<&'a Descriptor> {
        match self {
            Self::At(key) => map.locate(key),
            Self::Below(end) => map.last_below(end),
        }
    }
}

/// A map that any thread reads without a lock.
#[derive(Debug, Default)]
pub struct RoutingTable {
    map: ArcSwap<ShardMap>,
    /// What the map has learned, in that order. Whoever changes the map holds this lock.
    journal: Mutex<Vec<Descriptor>>,
    is_doubted: AtomicBool,
    /// The highest number of a transaction's ticket that was drawn here, or that a leader has told.
    pub(super) highest_ticket: AtomicU64,
}

impl RoutingTable {
    /// A routing table that begins with these shards, which cover every key.
    pub fn new(shards: &[Descriptor]) -> Self {
        Self { map: ArcSwap::from_pointee(ShardMap::new(shards.to_vec())), ..Self::default() }
    }

    /// A routing table that knows no shard: all keys lie in one gap.
    pub fn blank() -> Self {
        let first = pre_split(&[NodeId(0)], 1, 1).remove(0);
        Self::new(&[Descriptor { epoch: Epoch::default(), ..first }])
    }

    /// The map as it is now. It covers every key, maybe with [gaps](ShardMap::learn).
    pub fn map(&self) -> Guard<Arc<ShardMap>> {
        self.map.load()
    }

    /// Takes in descriptors that replicas have applied. O(log shards) for each one that is news.
    pub fn learn<'a>(&self, descriptors: impl IntoIterator<Item = &'a Descriptor>) {
        let mut news = descriptors.into_iter().filter(|descriptor| self.map().lacks(descriptor)).peekable();
        if news.peek().is_none() {
            return;
        }
        let mut journal = self.journal.lock();
        let mut map = ShardMap::clone(&self.map());
        journal.extend(news.filter(|descriptor| map.learn(descriptor)).cloned());
        self.map.store(Arc::new(map));
    }

    /// Whether some keys have an owner that isn't known.
    pub fn has_gaps(&self) -> bool {
        self.map().has_gaps()
    }

    /// A shard doesn't serve, so it may have a successor. The node's peers are to be asked.
    pub fn doubt(&self) {
        self.is_doubted.store(true, Relaxed);
    }

    pub fn take_doubt(&self) -> bool {
        self.is_doubted.swap(false, Relaxed)
    }

    /// Refuses a shard that the map doesn't have.
    pub fn check_shard(&self, shard: ShardId) -> Result<(), Refusal> {
        let unknown = || Refusal::BadCommand { reason: format!("there is no shard {shard}") };
        self.map().get(shard).map(drop).ok_or_else(unknown)
    }

    /// How many descriptors the routing table has learned.
    pub fn learned(&self) -> usize {
        self.journal.lock().len()
    }

    /// Encodes the next descriptors that were learned after the first `count` ones.
    pub(crate) fn since(&self, count: u64) -> Vec<Vec<u8>> {
        let (journal, mut bytes) = (self.journal.lock(), 0);
        let encoded = journal.iter().skip(count as usize).map(|descriptor| descriptor.encode().to_vec());
        let fitting = encoded.take_while(|descriptor| {
            bytes += descriptor.len();
            bytes < PAGE_BYTES
        });
        fitting.collect()
    }

    /// [`RoutingTable::learn`] for descriptors as they travel.
    pub fn learn_encoded(&self, descriptors: &[Vec<u8>]) {
        self.learn(&Vec::from_iter(descriptors.iter().filter_map(|bytes| Descriptor::decode(bytes).ok())));
    }
}
