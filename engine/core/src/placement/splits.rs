//! Decides which shards split next.
//!
//! Splits have two sources. A boundary that an operator requests is called a *cut*, and waits in the registry. In
//! addition, leaders report the keys at which their shards should split because of size or load.
//!
//! Either kind becomes an order, which binds the next shard id to one parent, one range epoch and one key.
//! Proposing an order twice therefore has no effect, and no two shards get the same id. Even a single node without
//! an address has a meta shard, because it needs these ids. A shard has at most one order at a time, either to
//! split or to move.
//!
//! A cancelled order stays in the registry, because a leader with an older copy may still execute it. It now tells
//! the parent to increment its range epoch without splitting, and the parent's Raft log decides which of the two
//! happens. Either way, the child's id is never reused.

use super::directory::{Directory, Listing};
use super::error::PlacementError;
use super::error::SplitError;
use super::meta_request::MetaResponse;
use super::range_pin::{PinError, RangePin};
use super::registry::{Balance, MemberState, Registry, SplitRecord};
use floe_shard::{Descriptor, KEY_BYTES_MAX, KeyRange, ShardId};
use std::collections::BTreeSet;
use std::ops::Bound::{Included, Unbounded};

/// The maximum number of orders that are making progress at the same time.
const ORDERS_MAX: usize = 16;
/// The maximum number of orders in the registry, including blocked ones, and the total size of their keys at which
/// no more are added.
const ORDER_RECORDS_MAX: usize = 1024;
const ORDER_BYTES_MAX: usize = 1 << 20;
/// Up to this many shards, a split skips ids so that the next child lands on the core with the fewest shards.
const CORE_BALANCED_SHARDS_MAX: u64 = 1024;
/// Ids are skipped only below this value, so that a recovery always jumps further ahead than splits have skipped.
const SKIPPED_BELOW: u64 = 1 << 15;
/// The space that cuts, and then pins, may take in the registry.
const CUT_BYTES_MAX: usize = 256 << 10;
const PIN_BYTES_MAX: usize = 64 << 10;
/// The response to a split request ends with the key whose descriptors bring it to this size.
const PAGE_BYTES: usize = 256 << 10;

impl Registry {
    /// Fails unless every node's state machine is known to support splits.
    pub(super) fn check_all_can_split(&self) -> Result<(), SplitError> {
        for record in self.members().filter(|record| record.state != MemberState::Evicted) {
            let node = record.node_info.node;
            let Some(&can_split) = self.can_split.get(&node) else {
                return Err(SplitError::NodeNotReported(node));
            };
            if !can_split {
                return Err(SplitError::MachineCannotSplit(node));
            }
        }
        Ok(())
    }

    /// Returns the pin that covers the whole range, if there is one.
    pub(crate) fn pin_of(&self, range: &KeyRange) -> Option<&RangePin> {
        self.pins[..self.pins.partition_point(|pin| pin.start <= range.start)]
            .last()
            .filter(|pin| pin.covers(range))
    }

    /// Marks the cuts of a committed registry as kept boundaries. If a concurrent merge has removed a kept
    /// boundary, requests it again.
    pub(super) fn keep_cuts(&mut self, directory: &mut Directory) {
        for key in self.cuts.iter() {
            directory.kept.set(key, true);
        }
        let mut lost = std::mem::take(&mut directory.kept.lost);
        lost.retain(|key| {
            !directory.is_boundary(key)
                && self.pin_forbidding_split_at(key).is_none()
                && self.cuts.insert(key.to_vec())
        });
        directory.kept.lost = lost;
    }

    /// Returns the keys at which shards may merge automatically: those that are neither kept nor initial
    /// boundaries.
    pub(super) fn automatic_among(&self, keys: &[Vec<u8>], directory: &Directory) -> MetaResponse {
        let is_initial_boundary =
            |key: &[u8]| directory.is_boundary(key) && (key.is_empty() || self.is_initial_boundary(key));
        MetaResponse::Automatic(
            keys.iter()
                .filter(|key| !directory.kept.has(key) && !is_initial_boundary(key))
                .cloned()
                .collect(),
        )
    }

    /// Stops keeping these boundaries, except for those that are still pending as cuts.
    pub(super) fn make_automatic(&self, keys: &[Vec<u8>], directory: &mut Directory) -> MetaResponse {
        for key in keys.iter().filter(|key| !self.cuts.contains(*key)) {
            directory.kept.set(key, false);
        }
        if directory.kept.is_stored() { self.automatic_among(keys, directory) } else { MetaResponse::NotYet }
    }

    /// Returns the pin that forbids a split at this key, if there is one.
    fn pin_forbidding_split_at(&self, key: &[u8]) -> Option<&RangePin> {
        self.pins.iter().find(|pin| !pin.may_split && pin.contains(key) && pin.start != key)
    }

    /// Adds the keys as cuts. The response is `NotYet` until all of them are boundaries, and then one page of the
    /// shards on both sides of them.
    pub(super) fn cut(
        &mut self,
        keys: &[Vec<u8>],
        directory: &Directory,
    ) -> Result<MetaResponse, SplitError> {
        if let Some(key) = keys.iter().find(|key| !(1..=KEY_BYTES_MAX).contains(&key.len())) {
            return Err(SplitError::KeyLength(key.len()));
        }

        let keys = BTreeSet::from_iter(keys.iter().map(|key| &key[..]));
        let missing = Vec::from_iter(keys.iter().filter(|key| !directory.is_boundary(key)));
        for &key in &missing {
            self.check_all_can_split()?;
            if let Some(pin) = self.pin_forbidding_split_at(key) {
                return Err(SplitError::Pinned { key: key.to_vec(), pin: pin.clone().into() });
            }
            self.cuts.insert(key.to_vec());
        }
        if self.cuts.iter().map(|key| 16 + key.len()).sum::<usize>() > CUT_BYTES_MAX {
            return Err(SplitError::TooManyCuts(self.cuts.len()));
        }

        if !missing.is_empty() || self.splits.iter().any(|order| keys.contains(&order.key[..])) {
            return Ok(MetaResponse::NotYet);
        }
        Ok(page_of_adjacent_shards(&keys, directory))
    }

    /// Adds a pin or replaces the one with the same range, and requests boundaries at both its ends.
    pub(super) fn pin(&mut self, pin: &RangePin, directory: &Directory) -> Result<(), PlacementError> {
        pin.validate()?;

        // A pin that forbids splits must not be accepted while an order could still split its range. That includes
        // a cancelled order, which a leader with an older registry may yet execute.
        for order @ SplitRecord { shard, key, .. } in &self.splits {
            let Some(parent) = directory.get(*shard) else { continue };
            let Descriptor { range, epoch, .. } = &parent.descriptor;
            let can_still_split = epoch.range <= order.range_epoch;
            if pin.may_split || !can_still_split {
                continue;
            }
            if order.is_cancelled() && (pin.contains(&range.start) || range.contains(&pin.start)) {
                return Err(PinError::SplitBeingCancelled(*shard).into());
            }
            if pin.contains(key) && pin.start != *key && !order.is_cancelled() {
                return Err(PinError::SplitInProgress { shard: *shard, key: key.clone() }.into());
            }
        }

        self.pins.retain(|other| (&other.start, &other.end) != (&pin.start, &pin.end));
        if let Some(other) =
            self.pins.iter().find(|other| other.contains(&pin.start) || pin.contains(&other.start))
        {
            return Err(PinError::Overlaps(other.clone().into()).into());
        }
        self.pins.insert(self.pins.partition_point(|other| other.start < pin.start), pin.clone());
        if self.pins.iter().map(RangePin::bytes).sum::<usize>() > PIN_BYTES_MAX {
            return Err(PinError::TooMany { bytes_max: PIN_BYTES_MAX }.into());
        }

        self.cuts.retain(|key| pin.may_split || !pin.contains(key));
        let ends = Vec::from_iter([&pin.start, &pin.end].into_iter().filter(|key| !key.is_empty()).cloned());
        self.cut(&ends, directory)?;
        Ok(())
    }

    /// Cancels a shard's split and drops the cuts in its range. `outdated` names a node whose release is too old to
    /// support cancellation, if there is one.
    pub(super) fn cancel_splits(&mut self, parent: &Listing) {
        let shard = parent.shard();
        let Descriptor { range, epoch, .. } = &parent.descriptor;
        let is_open = |order: &&mut SplitRecord| order.shard == shard && epoch.range <= order.range_epoch;
        if let Some(order) = self.splits.iter_mut().find(is_open).filter(|order| !order.is_cancelled()) {
            order.key.clear();
        }
        self.cuts.retain(|key| parent.is_meta() || !range.contains(key));
    }

    /// The shards that contain cuts, in key order. Takes O(log shards) time for each.
    pub(super) fn shards_to_cut<'a>(&'a self, directory: &'a Directory) -> impl Iterator<Item = &'a Listing> {
        let mut last: Option<&Listing> = None;
        self.cuts.iter().filter_map(move |key| {
            if last.is_some_and(|shard| shard.descriptor.range.contains(key)) {
                return None;
            }
            last = directory.owner_of(key);
            last
        })
    }

    /// Removes the finished splits and orders the next ones. `is_led` says whether a shard has a leader that is
    /// reporting, and `is_stuck` whether its split has made no progress for a long time. Takes O(orders + cuts)
    /// time.
    pub(super) fn plan_splits(
        &mut self,
        directory: &Directory,
        is_led: impl Fn(&Listing) -> bool,
        is_stuck: impl Fn(u64) -> bool,
        cores_of: impl Fn(u64) -> Option<u16>,
    ) {
        self.splits.retain(|order| !order.is_over(directory));
        self.cuts.retain(|key| !directory.is_boundary(key));
        if self.check_all_can_split().is_err() {
            return;
        }

        // A blocked order does not count against the concurrency limit, so it cannot hold up the others.
        let is_progressing = |order: &&SplitRecord| {
            !order.is_cancelled() && directory.get(order.shard).is_some_and(&is_led) && !is_stuck(order.shard)
        };
        let free = ORDERS_MAX.saturating_sub(self.splits.iter().filter(is_progressing).count());
        let free = free.min(ORDER_RECORDS_MAX.saturating_sub(self.splits.len()));
        if self.splits.iter().map(|order| order.key.len()).sum::<usize>() >= ORDER_BYTES_MAX {
            return;
        }

        let mut ordered = self.ordered();
        // Requested boundaries take priority over splits by size or load.
        let candidates = self.shards_to_cut(directory).chain(directory.wanting_split());
        let next = candidates
            .filter(|listing| is_led(listing) && ordered.insert(listing.shard()))
            .filter_map(|listing| {
                Some((listing.shard(), listing.descriptor.epoch.range, self.key_to_split_at(listing)?))
            });
        for (shard, range_epoch, key) in Vec::from_iter(next.take(free)) {
            // The first automatic split turns on rebalancing, if the policy asks for that.
            if !self.cuts.contains(&key) && std::mem::take(&mut self.policy.balance_after_split) {
                self.policy.balance = Balance::Full;
            }
            self.splits.push(SplitRecord { shard, range_epoch, child: self.next_shard, key });
            let cores = directory.get(shard).and_then(|parent| parent.nodes().filter_map(&cores_of).max());
            let next_shard = self.id_on_emptiest_core(directory, cores.unwrap_or(1));
            debug_assert!(next_shard > self.next_shard, "shard id {next_shard} may be assigned twice");
            self.next_shard = next_shard;
        }
    }

    /// Returns the first id after `next_shard` that maps to the core with the fewest shards. With many shards,
    /// chance already spreads them evenly enough.
    fn id_on_emptiest_core(&self, directory: &Directory, cores: u16) -> u64 {
        let first = self.next_shard + 1;
        let core_of = |id| usize::from(ShardId(id).core(cores));
        if directory.count() > CORE_BALANCED_SHARDS_MAX {
            return first;
        }
        let mut counts = vec![0; cores.into()];
        let pending_children =
            self.splits.iter().map(|order| order.child).filter(|&child| directory.get(child).is_none());
        for id in directory.ids_from(1).chain(pending_children) {
            counts[core_of(id)] += 1;
        }
        let fewest = counts.iter().min();
        (first..SKIPPED_BELOW).find(|&id| counts.get(core_of(id)) == fewest).unwrap_or(first)
    }

    fn key_to_split_at(&self, shard: &Listing) -> Option<Vec<u8>> {
        let range = &shard.descriptor.range;
        let from_start = self.cuts.range::<[u8], _>((Included(&range.start[..]), Unbounded));
        let cuts = Vec::from_iter(from_start.take_while(|key| range.contains(key)));
        let proposed = shard
            .split_at
            .as_ref()
            .filter(|key| range.is_parted_by(key) && self.pin_forbidding_split_at(key).is_none());
        // Split at the middle cut first, so that the parent and the child can continue splitting in parallel.
        cuts.get(cuts.len() / 2).copied().or(proposed).cloned()
    }

    /// The number of boundaries that have been requested or are being created.
    pub(super) fn splits_pending(&self) -> u64 {
        (self.cuts.len() + self.splits.iter().filter(|order| !self.cuts.contains(&order.key)).count()) as u64
    }
}

/// Returns the descriptors on both sides of as many of the keys as fit into one page.
fn page_of_adjacent_shards(keys: &BTreeSet<&[u8]>, directory: &Directory) -> MetaResponse {
    let mut page = Vec::new();
    let mut bytes = 0;
    let mut last = None;
    for (done, key) in (0..).zip(keys) {
        if bytes >= PAGE_BYTES {
            return MetaResponse::Ranges(done, page);
        }
        for shard in [directory.ending_at(key), directory.owner_of(key)].into_iter().flatten() {
            if last.replace(shard.shard()) != Some(shard.shard()) {
                let encoded = shard.descriptor.encode().to_vec();
                bytes += encoded.len();
                page.push(encoded);
            }
        }
    }
    MetaResponse::Ranges(0, page)
}

impl SplitRecord {
    /// Whether the order can be removed: the parent has left the order's range epoch, and the result is stored
    /// where the next placement driver will find it.
    fn is_over(&self, directory: &Directory) -> bool {
        let parent = directory.stored(self.shard).map(|parent| &parent.descriptor);
        let Some(parent) = parent.filter(|descriptor| descriptor.epoch.range > self.range_epoch) else {
            return directory.is_superseded(self.shard);
        };
        match directory.get(self.child) {
            Some(child) => child.leader.is_some() && directory.stored(self.child).is_some(),
            // If the split had happened, the parent would end where the unreported child begins. So if its end is a
            // known boundary, there is no child to wait for.
            None => directory.is_known_end(&parent.range.end),
        }
    }
}
