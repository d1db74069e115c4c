//! [`RoutingTable`] is the cached map from keys to shards by which a node or a remote client routes requests.
//!
//! A node's table learns of splits from its own replicas, from rejections, and from other nodes
//! (`worker/cluster/splits.rs`). A remote client's table starts out empty, and learns the ranges that its calls need.
//!
//! A table always covers every key. A newer descriptor takes its keys from the entries that had them, and what
//! remains of those entries becomes a *gap*: an entry with range epoch 0, which no shard serves. For example, a
//! table has shard 1 with `a..z` and learns that it now covers only `a..m`. Then `m..z` is a gap until the table
//! learns of the child.
//!
//! Nodes fill their gaps from each other, so the table is never persisted and a restart does not need the meta
//! shard.

use arc_swap::{ArcSwap, Guard};
use bytes::Bytes;
use floe_os::environment::len_limit;
use floe_shard::transaction::Span;
use floe_shard::{Descriptor, Epoch, KeyRange, NodeId, Rejection, ShardId, ShardMap, pre_split};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

/// The approximate size of the descriptors that one call of [`RoutingTable::since`] returns.
const PAGE_BYTES: usize = 256 << 10;

/// A position in the key space whose shard is to be found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Position {
    /// This key.
    At(Bytes),
    /// The keys immediately below this one, as a reverse scan needs. An empty key means the end of the key space.
    Below(Bytes),
}

impl Position {
    /// The position at which a read of the span starts.
    pub(crate) fn of(span: &Span, reverse: bool) -> Self {
        match span {
            Span::Range(_, end) if reverse => Self::Below(end.to_bytes()),
            Span::Key(start) | Span::Range(start, _) => Self::At(start.to_bytes()),
        }
    }

    pub fn is_within(&self, range: &KeyRange) -> bool {
        match self {
            Self::At(key) => range.contains(key),
            Self::Below(end) if end.is_empty() => range.end.is_empty(),
            Self::Below(end) => range.start < *end && (range.end.is_empty() || *end <= range.end),
        }
    }

    /// The shard or the gap at this position.
    pub fn entry_in<'a>(&self, map: &'a ShardMap) -> Option<&'a Descriptor> {
        match self {
            Self::At(key) => map.locate(key),
            Self::Below(end) => map.last_below(end),
        }
    }
}

/// A copy-on-write shard map that any thread can read without a lock.
#[derive(Debug, Default)]
pub struct RoutingTable {
    map: ArcSwap<ShardMap>,
    /// The descriptors that the map has learned, in order. Its lock also serializes changes to the map.
    journal: Mutex<Vec<Descriptor>>,
    needs_refresh: AtomicBool,
    /// The highest ticket number of any transaction that was issued here or reported by a leader.
    pub(super) highest_ticket: AtomicU64,
}

impl RoutingTable {
    /// Creates a table with these shards, which must cover every key.
    pub fn new(shards: &[Descriptor]) -> Self {
        Self { map: ArcSwap::from_pointee(ShardMap::new(shards.to_vec())), ..Self::default() }
    }

    /// Creates a table that knows no shard, so that all keys are in one gap.
    pub fn blank() -> Self {
        let first = pre_split(&[NodeId(0)], 1, 1).remove(0);
        Self::new(&[Descriptor { epoch: Epoch::default(), ..first }])
    }

    /// The current map. It covers every key, possibly with [gaps](ShardMap::learn).
    pub fn map(&self) -> Guard<Arc<ShardMap>> {
        self.map.load()
    }

    /// Adds descriptors, which must have been applied by some replica. Takes O(log shards) time for each one that
    /// is new.
    pub fn learn<'a>(&self, descriptors: impl IntoIterator<Item = &'a Descriptor>) {
        // Filter first, so that the common case of nothing new takes no lock and copies nothing.
        let mut unknown =
            descriptors.into_iter().filter(|descriptor| self.map().lacks(descriptor)).peekable();
        if unknown.peek().is_none() {
            return;
        }
        let mut journal = self.journal.lock();
        let mut map = ShardMap::clone(&self.map());
        journal.extend(unknown.filter(|descriptor| map.learn(descriptor)).cloned());
        self.map.store(Arc::new(map));
    }

    /// Whether the owner of some keys is unknown.
    pub fn has_gaps(&self) -> bool {
        self.map().has_gaps()
    }

    /// Requests a refresh from the node's peers, because a shard is not serving and may have a successor.
    pub fn request_refresh(&self) {
        self.needs_refresh.store(true, Relaxed);
    }

    pub fn take_refresh_request(&self) -> bool {
        self.needs_refresh.swap(false, Relaxed)
    }

    /// Fails if the map does not contain the shard.
    pub fn check_shard(&self, shard: ShardId) -> Result<(), Rejection> {
        let unknown = || Rejection::BadCommand { reason: format!("there is no shard {shard}") };
        self.map().get(shard).map(drop).ok_or_else(unknown)
    }

    /// Encodes the next descriptors that were learned after the first `count` ones.
    pub(crate) fn since(&self, count: u64) -> Vec<Vec<u8>> {
        let journal = self.journal.lock();
        let mut bytes = 0;
        let encoded = journal.iter().skip(count as usize).map(|descriptor| descriptor.encode().to_vec());
        let fitting = encoded.take_while(|descriptor| {
            let has_room = bytes < len_limit(PAGE_BYTES);
            bytes += descriptor.len();
            has_room
        });
        fitting.collect()
    }

    /// Like [`RoutingTable::learn`], for encoded descriptors. Invalid ones are ignored.
    pub fn learn_encoded(&self, descriptors: &[Vec<u8>]) {
        self.learn(&Vec::from_iter(descriptors.iter().filter_map(|bytes| Descriptor::decode(bytes).ok())));
    }
}
