//! The directory is the placement driver's catalog of shards. It holds the newest descriptor that has been reported
//! for each shard, along with the shard's leader and size.
//!
//! Descriptors are persisted as rows of the meta shard, keyed by start key, so that the next placement driver also
//! knows the shards that have no leader. Leaders and sizes change too often to be logged, so they are reported
//! again to each new placement driver. Totals and indexes are updated with every report, so that no operation has
//! to scan all shards.
//!
//! ```text
//! "shard/" start key            the descriptor
//! "shard:" id u64, big-endian   the descriptor of a shard whose start key is too long for the first form
//! ```
//!
//! When two descriptors overlap, the one with the higher range epoch can *supersede* the other, for example after a
//! merge. A superseded shard is dropped from the directory.

use super::kept::KeptBoundaries;
use super::meta_request::ShardReport;
use super::registry::MoveRecord;
use bytes::Bytes;
use floe_os::environment::len_limit;
use floe_shard::{
    BadDescriptor, Descriptor, KEY_BYTES_MAX, KeyRange, NodeId, ReplicaRole, ShardId, WriteBatch,
};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Included, Unbounded};

pub(crate) const DIRECTORY_START: &[u8] = b"shard/";
pub(crate) const DIRECTORY_END: &[u8] = b"shard;";
const BY_ID: &[u8] = b"shard:";
/// The maximum number of descriptors in one write, and the size at which no more are added.
const ROWS_MAX: usize = 1024;
const WRITE_BYTES_MAX: usize = 256 << 10;
/// The maximum number of rows that one write deletes.
const DELETES_MAX: usize = 64;
/// Reported sizes are capped at this value, so that no sum of sizes can overflow.
const BYTES_MAX: u64 = 1 << 42;

/// The directory's entry for one shard.
pub(super) struct Listing {
    pub descriptor: Descriptor,
    /// The node that most recently reported being the leader, followed by its term.
    pub leader: Option<u64>,
    term: u64,
    pub bytes: u64,
    pub percent: u8,
    pub is_busy: bool,
    /// The key at which the leader proposes to split the shard.
    pub split_at: Option<Vec<u8>>,
}

impl Listing {
    fn new(descriptor: Descriptor) -> Self {
        Self { descriptor, leader: None, term: 0, bytes: 0, percent: 0, is_busy: false, split_at: None }
    }

    pub fn shard(&self) -> u64 {
        self.descriptor.shard.0
    }

    /// Whether a leader has reported the shard's size.
    fn is_measured(&self) -> bool {
        self.term > 0
    }

    pub fn is_meta(&self) -> bool {
        self.descriptor.shard == ShardId::META
    }

    /// The nodes of all replicas.
    pub fn nodes(&self) -> impl Iterator<Item = u64> {
        self.descriptor.replicas.iter().map(|place| place.node.0)
    }

    /// The nodes of the voters. During a joint configuration, these are the voters of the new configuration.
    pub fn voters(&self) -> impl Iterator<Item = u64> {
        let places = self.descriptor.replicas.iter();
        places
            .filter(|place| matches!(place.role, ReplicaRole::Voter | ReplicaRole::Incoming))
            .map(|place| place.node.0)
    }

    pub fn is_on(&self, node: u64) -> bool {
        self.descriptor.replica_on(NodeId(node)).is_some()
    }

    /// If the move only removes a replica, and that would leave no majority of live voters, returns one of the
    /// silent voters. The shard's leader rejects such a move.
    pub fn blocker(&self, record: &MoveRecord, is_up: impl Fn(u64) -> bool) -> Option<u64> {
        let staying = self.voters().filter(|&node| Some(node) != record.from);
        let (up, silent): (Vec<_>, Vec<_>) = staying.partition(|&node| is_up(node));
        let is_removal = record.to.is_none();
        if is_removal && up.len() <= silent.len() { silent.first().copied() } else { None }
    }
}

/// The shards on one node. The counts and sizes exclude the meta shard.
#[derive(Default)]
pub(super) struct NodeHoldings {
    /// The shards with a replica on the node, the meta shard included.
    pub shards: BTreeSet<u64>,
    pub bytes: u64,
    pub leads: u64,
    /// The shards that it leads, by core. Cores without any may be missing. See [`Directory::count_leads_by_core`].
    pub leads_by_core: BTreeMap<u16, u64>,
}

impl NodeHoldings {
    pub fn replicas(&self) -> u64 {
        (self.shards.len() - usize::from(self.shards.contains(&0))) as u64
    }
}

/// Totals over all listings.
#[derive(Default)]
struct Totals {
    holdings: BTreeMap<u64, NodeHoldings>,
    /// The number of shards that each node leads, according to the latest reports.
    led: BTreeMap<u64, u64>,
    /// The core count for which `leads_by_core` is maintained, if any.
    cores: Option<u16>,
    /// The size of all shards but the meta shard.
    bytes: u64,
    measured: u64,
    /// Shards whose leaders want them to split.
    wanting_split: BTreeSet<u64>,
}

impl Totals {
    /// Adds a listing to the totals, or subtracts it.
    fn update(&mut self, listing: &Listing, is_added: bool) {
        let add = |sum: &mut u64, part| {
            *sum = if is_added { sum.wrapping_add(part) } else { sum.wrapping_sub(part) }
        };
        let update = |set: &mut BTreeSet<u64>| {
            if is_added {
                set.insert(listing.shard());
            } else {
                set.remove(&listing.shard());
            }
        };
        let bytes = if listing.is_meta() { 0 } else { listing.bytes };
        for node in listing.nodes() {
            let holding = self.holdings.entry(node).or_default();
            update(&mut holding.shards);
            add(&mut holding.bytes, bytes);
            if listing.leader == Some(node) && !listing.is_meta() {
                add(&mut holding.leads, 1);
                if let Some(cores) = self.cores {
                    add(holding.leads_by_core.entry(listing.descriptor.shard.core(cores)).or_default(), 1);
                }
            }
        }
        if let Some(leader) = listing.leader {
            add(self.led.entry(leader).or_default(), 1);
        }
        add(&mut self.bytes, bytes);
        add(&mut self.measured, listing.is_measured().into());
        if listing.split_at.is_some() && !listing.is_meta() {
            update(&mut self.wanting_split);
        }
    }
}

#[derive(Default)]
pub(super) struct Directory {
    shards: BTreeMap<u64, Listing>,
    /// Shards whose persisted rows are out of date.
    unstored: BTreeSet<u64>,
    totals: Totals,
    /// All shards except the meta shard, by start key.
    starts: BTreeMap<Bytes, u64>,
    /// The number of shards that end at each key. It can exceed one while a shard that has split has not reported
    /// that yet.
    ends: BTreeMap<Bytes, u32>,
    /// The keys of superseded shards' rows, which are waiting to be deleted.
    dropped: BTreeSet<Vec<u8>>,
    pub kept: KeptBoundaries,
    /// The keys at which a shard should begin, but no known shard does.
    gaps: BTreeSet<Bytes>,
    /// Incremented with each new descriptor.
    version: u64,
    /// The number of lookups, for tests.
    #[cfg(test)]
    pub visits: std::cell::Cell<u64>,
}

impl Directory {
    pub fn new(stored: impl Iterator<Item = Descriptor>) -> Self {
        let mut directory = Self { gaps: [Bytes::new()].into(), ..Self::default() };
        for descriptor in stored {
            if directory.superseder(&descriptor).is_some() {
                directory.dropped.insert(row_key(&descriptor));
            } else if directory.get(descriptor.shard.0).is_none() {
                directory.index(&descriptor);
                directory.put_listing(Listing::new(descriptor));
            }
        }
        directory
    }

    fn take_listing(&mut self, shard: u64) -> Option<Listing> {
        let listing = self.shards.remove(&shard)?;
        self.totals.update(&listing, false);
        Some(listing)
    }

    fn put_listing(&mut self, listing: Listing) {
        self.totals.update(&listing, true);
        let shard = listing.shard();
        let replaced = self.shards.insert(shard, listing);
        debug_assert!(replaced.is_none(), "shard {shard} is counted twice in the totals");
    }

    fn superseder(&self, descriptor: &Descriptor) -> Option<&Descriptor> {
        self.owner_of(&descriptor.range.start)
            .map(|owner| &owner.descriptor)
            .filter(|owner| owner.supersedes(descriptor))
    }

    /// Indexes the range of a shard that is new or has been taken out of `shards`, and drops the shards that it
    /// supersedes.
    fn index(&mut self, descriptor: &Descriptor) {
        let Descriptor { shard, range, .. } = descriptor;
        self.version += 1;
        if *shard == ShardId::META {
            return;
        }

        let within = self.starts.range(range.start.clone()..).take_while(|(start, _)| range.contains(start));
        let superseded = within
            .filter_map(|(_, id)| self.shards.get(id))
            .filter(|listing| descriptor.supersedes(&listing.descriptor));
        for superseded in Vec::from_iter(superseded.map(|listing| listing.descriptor.clone())) {
            self.take_listing(superseded.shard.0);
            self.unindex(&superseded);
            self.unstored.remove(&superseded.shard.0);
            self.dropped.insert(row_key(&superseded));
            if self.kept.has(&superseded.range.start) {
                self.kept.lost.insert(superseded.range.start);
            }
        }

        self.dropped.remove(&row_key(descriptor));
        self.starts.insert(range.start.clone(), shard.0);
        *self.ends.entry(range.end.clone()).or_default() += 1;
        self.update_gaps(range);
    }

    fn unindex(&mut self, Descriptor { shard, range, .. }: &Descriptor) {
        if *shard != ShardId::META {
            self.starts.remove(&range.start);
            let others = self.ends.remove(&range.end).map_or(0, |count| count - 1);
            if others > 0 {
                self.ends.insert(range.end.clone(), others);
            }
            self.update_gaps(range);
        }
    }

    fn update_gaps(&mut self, range: &KeyRange) {
        for key in [&range.start, &range.end] {
            let is_gap = (key.is_empty() || self.ends.contains_key(key)) && !self.is_boundary(key);
            if is_gap {
                self.gaps.insert(key.clone());
            } else {
                self.gaps.remove(key);
            }
        }
    }

    /// Whether a shard that was once known has been superseded. Its absence alone does not prove that, because a
    /// new placement driver may not have heard of every shard yet.
    pub fn is_superseded(&self, shard: u64) -> bool {
        self.get(shard).is_none() && self.is_measured() && self.is_stored()
    }

    /// Processes a node's report about a shard. If the directory has a newer descriptor of the shard or of its
    /// successor, returns that in encoded form.
    ///
    /// # Errors
    /// The reported descriptor cannot be decoded.
    pub fn on_report(&mut self, node: u64, report: &ShardReport) -> Result<Option<Vec<u8>>, BadDescriptor> {
        let reported = Descriptor::decode(&report.descriptor)?;
        let shard = reported.shard.0;
        let epoch = reported.epoch;
        if let Some(owner) = self.superseder(&reported) {
            return Ok(Some(owner.encode().to_vec()));
        }

        // Take the listing out of the totals while it is being changed. `put_listing` adds it again.
        let known = self.take_listing(shard);
        let is_newer = known.as_ref().is_none_or(|known| known.descriptor.epoch < epoch);
        if is_newer && let Some(known) = &known {
            self.unindex(&known.descriptor);
        }
        let mut listing = known.unwrap_or_else(|| Listing::new(reported.clone()));
        if is_newer {
            self.index(&reported);
            listing.descriptor = reported;
            listing.split_at = None;
            if !listing.is_meta() {
                self.unstored.insert(shard);
            }
        }

        match report.term {
            Some(term) if term >= listing.term => {
                listing.leader = Some(node);
                listing.term = term;
                listing.is_busy = report.is_busy;
                listing.bytes = report.bytes.min(BYTES_MAX);
                listing.percent = report.percent.min(100);
                listing.split_at = report
                    .split_at
                    .clone()
                    .filter(|key| key.len() <= KEY_BYTES_MAX && epoch == listing.descriptor.epoch);
            }
            // A leader of an earlier term has been deposed, so its report is ignored.
            Some(_) => {}
            None if listing.leader == Some(node) => listing.leader = None,
            None => {}
        }

        let newer = (listing.descriptor.epoch > epoch).then(|| listing.descriptor.encode().to_vec());
        self.put_listing(listing);
        Ok(newer)
    }

    /// Passes the outdated rows to `write`, which returns whether it has appended them to the Raft log.
    pub fn store(&mut self, mut write: impl FnMut(&WriteBatch) -> bool) {
        let mut batch = WriteBatch::new();
        let mut bytes = 0;
        let mut last = 0;
        for &shard in self.unstored.iter().take(len_limit(ROWS_MAX)) {
            let descriptor = &self.shards[&shard].descriptor;
            let key = row_key(descriptor);
            let value = descriptor.encode();
            bytes = bytes + key.len() + value.len();
            last = shard;
            batch.put(key, value);
            if bytes >= len_limit(WRITE_BYTES_MAX) {
                break;
            }
        }

        let dropped = Vec::from_iter(self.dropped.iter().take(len_limit(DELETES_MAX)).cloned());
        for key in &dropped {
            batch.delete(key.clone());
        }
        if !batch.is_empty() && write(&batch) {
            self.unstored = self.unstored.split_off(&last);
            self.unstored.remove(&last);
            for key in &dropped {
                self.dropped.remove(key);
            }
        }
        self.kept.store(write);
    }

    /// Whether all descriptors have been appended to the Raft log.
    pub fn is_stored(&self) -> bool {
        self.unstored.is_empty()
    }

    pub fn get(&self, shard: u64) -> Option<&Listing> {
        #[cfg(test)]
        self.visits.set(self.visits.get() + 1);
        self.shards.get(&shard)
    }

    /// Returns a shard only if its row has been appended to the Raft log. Any decision based on it is appended
    /// later, so the next placement driver cannot find the decision without the fact that it rests on.
    pub fn stored(&self, shard: u64) -> Option<&Listing> {
        let listing = self.get(shard)?;
        if self.unstored.contains(&shard) { None } else { Some(listing) }
    }

    /// The ids of all shards from `first` on, in ascending order. The meta shard has the lowest id.
    pub fn ids_from(&self, first: u64) -> impl Iterator<Item = u64> {
        self.shards.range(first..).map(|(&shard, _)| shard)
    }

    /// The number of shards, including the meta shard.
    pub fn count(&self) -> u64 {
        self.shards.len() as u64
    }

    /// The number of shards, excluding the meta shard.
    pub fn user_shard_count(&self) -> u64 {
        self.count() - u64::from(self.shards.contains_key(&0))
    }

    pub fn version(&self) -> u64 {
        self.version
    }

    /// The size of all shards but the meta shard.
    pub fn bytes(&self) -> u64 {
        self.totals.bytes
    }

    pub fn holding(&self, node: u64) -> &NodeHoldings {
        static EMPTY: NodeHoldings =
            NodeHoldings { shards: BTreeSet::new(), bytes: 0, leads: 0, leads_by_core: BTreeMap::new() };
        self.totals.holdings.get(&node).unwrap_or(&EMPTY)
    }

    /// Sets the core count for which each node's leaders are counted by core. A change takes O(shards) time.
    pub fn count_leads_by_core(&mut self, cores: Option<u16>) {
        if self.totals.cores == cores {
            return;
        }
        self.totals = Totals { cores, ..Totals::default() };
        for listing in self.shards.values() {
            self.totals.update(listing, true);
        }
    }

    /// The nodes that have replicas.
    pub fn hosts(&self) -> impl Iterator<Item = u64> {
        self.totals.holdings.iter().filter(|(_, holding)| !holding.shards.is_empty()).map(|(&node, _)| node)
    }

    /// Whether every shard is led by a node for which `counts` is true.
    pub fn are_all_led(&self, counts: impl Fn(u64) -> bool) -> bool {
        let led = self.totals.led.iter().filter(|(node, _)| counts(**node));
        self.is_complete() && led.map(|(_, shards)| shards).sum::<u64>() == self.count()
    }

    /// Whether the leaders have reported the sizes of all shards.
    pub fn is_measured(&self) -> bool {
        self.is_complete() && self.totals.measured == self.count()
    }

    /// The shards whose leaders want them to split.
    pub fn wanting_split(&self) -> impl Iterator<Item = &Listing> {
        self.totals.wanting_split.iter().filter_map(|&shard| self.get(shard))
    }

    /// Whether a known shard begins at this key.
    pub fn is_boundary(&self, key: &[u8]) -> bool {
        self.starts.contains_key(key)
    }

    /// Whether a range with this end is followed by a known shard, or by the end of the key space.
    pub fn is_known_end(&self, end: &[u8]) -> bool {
        end.is_empty() || self.is_boundary(end)
    }

    /// The shard that owns this key.
    pub fn owner_of(&self, key: &[u8]) -> Option<&Listing> {
        let (_, &shard) = self.starts.range::<[u8], _>((Unbounded, Included(key))).next_back()?;
        self.get(shard).filter(|known| known.descriptor.range.contains(key))
    }

    /// The shard that ends at this key.
    pub fn ending_at(&self, key: &[u8]) -> Option<&Listing> {
        let (_, &shard) = self.starts.range::<[u8], _>((Unbounded, Excluded(key))).next_back()?;
        self.get(shard).filter(|known| known.descriptor.range.end == key)
    }

    /// The start of the first range that no known shard covers. A child that has not been split off yet leaves no
    /// gap, because its parent still owns its keys. Missing ids would not reveal a missing shard, because the id of
    /// a cancelled split is never used.
    pub fn first_gap(&self) -> Option<&Bytes> {
        self.gaps.first()
    }

    /// Whether the placement of every shard is known: there are no gaps, and the meta shard's leader has reported.
    pub fn is_complete(&self) -> bool {
        self.gaps.is_empty() && self.get(0).is_some_and(|meta| meta.leader.is_some())
    }
}

/// The key of a shard's row. A shard's start key never changes, so neither does this.
fn row_key(descriptor: &Descriptor) -> Vec<u8> {
    let by_start = [DIRECTORY_START, &descriptor.range.start].concat();
    if by_start.len() <= KEY_BYTES_MAX {
        by_start
    } else {
        [BY_ID, &descriptor.shard.0.to_be_bytes()].concat()
    }
}
