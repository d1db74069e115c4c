//! The directory: the newest descriptor of each shard that the steward has heard of.
//!
//! Descriptors are rows of the meta shard, by start key, so the next steward also knows shards without a leader.
//! Leaders and sizes change too often for a log: the next steward is told them anew.

use super::question::ShardReport;
use floe_shard::{Descriptor, KEY_BYTES_MAX, NodeId, ReplicaRole, ShardId, WriteBatch};
use std::collections::{BTreeMap, BTreeSet};

pub(crate) const DIRECTORY_START: &[u8] = b"shard/";
pub(crate) const DIRECTORY_END: &[u8] = b"shard0";
/// Descriptors in one write.
const ROWS_MAX: usize = 256;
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
        let (shards, mut batch) =
            (Vec::from_iter(self.unstored.iter().copied().take(ROWS_MAX)), WriteBatch::new());
        for Listing { descriptor, .. } in shards.iter().map(|shard| &self.shards[shard]) {
            batch.put([DIRECTORY_START, &descriptor.range.start].concat(), descriptor.encode());
        }
        if !batch.is_empty() && write(&batch) {
            self.unstored.retain(|shard| Some(shard) > shards.last());
        }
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

    /// Whether every shard with an id below `next_shard` is known, the meta shard from its leader.
    pub fn is_complete(&self, next_shard: u64) -> bool {
        self.shards.len() as u64 >= next_shard && self.get(0).is_some_and(|meta| meta.leader.is_some())
    }
}
