//! The directory: the newest descriptor of each shard that the steward has heard of.
//!
//! Descriptors are rows of the meta shard, by start key, so the next steward also knows shards without a leader.
//! Leaders and sizes change too often for a log: the next steward is told them anew.
//!
//! ```text
//! "shard/" start key            the descriptor
//! "shard:" id u64, big-endian   the descriptor of a shard whose start key is too long for the first form
//! ```

use super::question::ShardReport;
use super::registry::{MoveRecord, Registry};
use floe_shard::{Descriptor, KEY_BYTES_MAX, NodeId, ReplicaRole, ShardId, WriteBatch};
use std::collections::{BTreeMap, BTreeSet};

pub(crate) const DIRECTORY_START: &[u8] = b"shard/";
pub(crate) const DIRECTORY_END: &[u8] = b"shard;";
const BY_ID: &[u8] = b"shard:";
/// Descriptors in one write, and the bytes after which it takes no further one.
const ROWS_MAX: usize = 256;
const WRITE_BYTES_MAX: usize = 256 << 10;
/// No shard counts as larger, so that no sum of sizes overflows.
const BYTES_MAX: u64 = 1 << 42;

/// What is known of one shard.
pub(super) struct Listing {
    pub descriptor: Descriptor,
    /// The node that said last that it leads, and its term.
    pub leader: Option<u64>,
    term: u64,
    pub bytes: u64,
    pub percent: u8,
    /// Where its leader wants it to split.
    pub split_at: Option<Vec<u8>>,
}

impl Listing {
    fn new(descriptor: Descriptor) -> Self {
        Self { descriptor, leader: None, term: 0, bytes: 0, percent: 0, split_at: None }
    }

    pub fn shard(&self) -> u64 {
        self.descriptor.shard.0
    }

    /// Whether a leader has told the shard's size.
    pub fn is_measured(&self) -> bool {
        self.term > 0
    }

    pub fn is_meta(&self) -> bool {
        self.descriptor.shard == ShardId::META
    }

    /// The nodes of all replicas.
    pub fn nodes(&self) -> impl Iterator<Item = u64> {
        self.descriptor.replicas.iter().map(|place| place.node.0)
    }

    /// The nodes of the voters, as they will be after a joint configuration.
    pub fn voters(&self) -> impl Iterator<Item = u64> {
        let places = self.descriptor.replicas.iter();
        places
            .filter(|place| matches!(place.role, ReplicaRole::Voter | ReplicaRole::Incoming))
            .map(|place| place.node.0)
    }

    pub fn is_on(&self, node: u64) -> bool {
        self.descriptor.replica_on(NodeId(node)).is_some()
    }

    /// A silent voter, if the move only removes a replica and would leave no majority that is up. The shard's leader
    /// refuses such a move.
    pub fn blocker(&self, record: &MoveRecord, is_up: impl Fn(u64) -> bool) -> Option<u64> {
        let staying = self.voters().filter(|&node| Some(node) != record.from);
        let (up, silent): (Vec<_>, Vec<_>) = staying.partition(|&node| is_up(node));
        silent.first().copied().filter(|_| record.to.is_none() && up.len() <= silent.len())
    }
}

pub(super) struct Directory {
    shards: BTreeMap<u64, Listing>,
    /// Shards whose rows are out of date.
    unstored: BTreeSet<u64>,
}

impl Directory {
    pub fn new(stored: impl Iterator<Item = Descriptor>) -> Self {
        let shards = stored.map(|descriptor| (descriptor.shard.0, Listing::new(descriptor))).collect();
        Self { shards, unstored: BTreeSet::new() }
    }

    /// Takes in what a node says of a shard. Returns the encoded descriptor if it is newer than the node's.
    pub fn hear(&mut self, node: u64, report: &ShardReport) -> Option<Vec<u8>> {
        let told = Descriptor::decode(&report.descriptor).ok()?;
        let (shard, epoch) = (told.shard.0, told.epoch);
        let is_news = self.get(shard).is_none_or(|known| known.descriptor.epoch < epoch);
        let listing = self.shards.entry(shard).or_insert_with(|| Listing::new(told.clone()));
        if is_news {
            (listing.descriptor, listing.split_at) = (told, None);
            self.unstored.extend((!listing.is_meta()).then_some(shard));
        }
        match report.term {
            Some(term) if term >= listing.term => {
                (listing.leader, listing.term) = (Some(node), term);
                (listing.bytes, listing.percent) = (report.bytes.min(BYTES_MAX), report.percent.min(100));
                listing.split_at = report
                    .split_at
                    .clone()
                    .filter(|key| key.len() <= KEY_BYTES_MAX && epoch == listing.descriptor.epoch);
            }
            Some(_) => {}
            None => listing.leader = listing.leader.filter(|&leader| leader != node),
        }
        (listing.descriptor.epoch > epoch).then(|| listing.descriptor.encode().to_vec())
    }

    /// Hands rows that are out of date to `write`, which says whether they have entered the log.
    pub fn store(&mut self, write: impl FnOnce(&WriteBatch) -> bool) {
        let (mut batch, mut bytes, mut last) = (WriteBatch::new(), 0, 0);
        for &shard in self.unstored.iter().take(ROWS_MAX) {
            let descriptor = &self.shards[&shard].descriptor;
            let (key, value) = (row_key(descriptor), descriptor.encode());
            (bytes, last) = (bytes + key.len() + value.len(), shard);
            batch.put(key, value);
            if bytes >= WRITE_BYTES_MAX {
                break;
            }
        }
        if !batch.is_empty() && write(&batch) {
            self.unstored.retain(|&shard| shard > last);
        }
    }

    /// Whether all rows have entered the log.
    pub fn is_stored(&self) -> bool {
        self.unstored.is_empty()
    }

    pub fn get(&self, shard: u64) -> Option<&Listing> {
        self.shards.get(&shard)
    }

    /// A shard whose row has entered the log. What is concluded from it enters the log later, so the next steward
    /// doesn't find the conclusion without its reason.
    pub fn stored(&self, shard: u64) -> Option<&Listing> {
        self.get(shard).filter(|_| !self.unstored.contains(&shard))
    }

    /// All shards, the meta shard first.
    pub fn all(&self) -> impl Iterator<Item = &Listing> {
        self.shards.values()
    }

    /// All shards but the meta shard.
    pub fn of_users(&self) -> impl Iterator<Item = &Listing> {
        self.shards.range(1..).map(|(_, listing)| listing)
    }

    /// The keys at which shards begin.
    pub fn boundaries(&self) -> BTreeSet<&[u8]> {
        self.of_users().map(|shard| &shard.descriptor.range.start[..]).collect()
    }

    /// A shard whose nodes aren't known. Those of the meta shard count if its leader has told them. A shard that is yet
    /// to be split off has its parent's. O(shards).
    pub fn lacking(&self, registry: &Registry) -> Option<u64> {
        let is_unborn = |shard| {
            let mut orders = registry.splits.iter().filter(|order| order.child == shard);
            orders.any(|it| self.get(it.shard).is_some_and(|of| of.descriptor.epoch.range == it.range_epoch))
        };
        (0..registry.next_shard).find(|&shard| match self.get(shard) {
            Some(known) => known.is_meta() && known.leader.is_none(),
            None => !is_unborn(shard),
        })
    }

    /// Whether the nodes of every shard are known.
    pub fn is_complete(&self, registry: &Registry) -> bool {
        self.lacking(registry).is_none()
    }
}

/// A shard keeps its start key, and so its row.
fn row_key(descriptor: &Descriptor) -> Vec<u8> {
    let by_start = [DIRECTORY_START, &descriptor.range.start].concat();
    if by_start.len() <= KEY_BYTES_MAX {
        by_start
    } else {
        [BY_ID, &descriptor.shard.0.to_be_bytes()].concat()
    }
}
