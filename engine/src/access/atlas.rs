//! [`Atlas`]: the map of the shards that a node or a remote client routes by.
//!
//! It learns of splits from replicas here, from refusals, and from other nodes (`worker/splits.rs`). It is never saved.

use arc_swap::{ArcSwap, Guard};
use floe_shard::{Descriptor, ShardMap};
use parking_lot::Mutex;
use std::sync::Arc;

/// Bytes of descriptors that [`Atlas::since`] hands out at a time, roughly.
const PAGE_BYTES: usize = 256 << 10;

/// A map that any thread reads without a lock.
#[derive(Debug, Default)]
pub struct Atlas {
    map: ArcSwap<ShardMap>,
    journal: Mutex<Journal>,
}

#[derive(Debug, Default)]
struct Journal {
    /// What the map has learned, in that order.
    learned: Vec<Descriptor>,
    has_gaps: bool,
}

impl Atlas {
    /// An atlas that begins with these shards, which cover every key.
    pub fn new(shards: &[Descriptor]) -> Self {
        Self { map: ArcSwap::from_pointee(ShardMap::new(shards.to_vec())), journal: Mutex::default() }
    }

    /// The map as it is now. It covers every key, maybe with [gaps](ShardMap::learn).
    pub fn map(&self) -> Guard<Arc<ShardMap>> {
        self.map.load()
    }

    /// Takes in another map. An empty atlas begins with it.
    pub(crate) fn merge(&self, map: &Arc<ShardMap>) {
        if self.map().is_empty() { self.map.store(map.clone()) } else { self.learn(map.iter()) }
    }

    /// Takes in descriptors that replicas have applied. O(shards) for each one that is news.
    pub fn learn<'a>(&self, descriptors: impl IntoIterator<Item = &'a Descriptor>) {
        let mut news = descriptors.into_iter().filter(|descriptor| self.map().lacks(descriptor)).peekable();
        if news.peek().is_none() {
            return;
        }
        let mut journal = self.journal.lock();
        let mut map = ShardMap::clone(&self.map());
        journal.learned.extend(news.filter(|descriptor| map.learn(descriptor)).cloned());
        journal.has_gaps = map.iter().any(|descriptor| descriptor.epoch.range == 0);
        self.map.store(Arc::new(map));
    }

    /// Whether some keys have an owner that isn't known.
    pub fn has_gaps(&self) -> bool {
        self.journal.lock().has_gaps
    }

    /// How many descriptors the atlas has learned.
    pub(crate) fn learned(&self) -> usize {
        self.journal.lock().learned.len()
    }

    /// Encodes the next descriptors that were learned after the first `count` ones.
    pub(crate) fn since(&self, count: u64) -> Vec<Vec<u8>> {
        let (journal, mut bytes) = (self.journal.lock(), 0);
        let encoded =
            journal.learned.iter().skip(count as usize).map(|descriptor| descriptor.encode().to_vec());
        let fitting = encoded.take_while(|descriptor| {
            bytes += descriptor.len();
            bytes < PAGE_BYTES
        });
        fitting.collect()
    }

    /// [`Atlas::learn`] for descriptors as they travel.
    pub(crate) fn learn_encoded(&self, descriptors: &[Vec<u8>]) {
        self.learn(&Vec::from_iter(descriptors.iter().filter_map(|bytes| Descriptor::decode(bytes).ok())));
    }
}
