//! [`Merges`] decides which adjacent shards merge next. `shard/src/state/merge.rs` describes the protocol.
//!
//! Two shards merge automatically when both have been small and idle for `merge_after_seconds`, unless the boundary
//! between them is an initial one, belongs to a pin, or was requested by an operator. An operator can also request
//! a merge.
//!
//! Unlike moves and splits, merge orders are not persisted. Nothing has changed before the right shard freezes, and
//! afterwards its leader finishes the merge by itself. An order names the range epochs of both shards, so a delayed
//! one is harmless.

use super::error::MergeError;
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use floe_raft::Nanos;
use floe_shard::Descriptor;
use floe_shard::ownership::MERGE_BYTES_MAX;

use super::directory::{Directory, Listing};
use super::meta_request::MetaResponse;
use super::registry::{Registry, SplitRecord};
use super::sweep::SLICE;

/// The maximum number of concurrent automatic merges.
const RUNNING_MAX: usize = 16;
/// An order expires after this long, and can then be issued again.
const TIMEOUT_NS: Nanos = 10_000_000_000;
/// Two shards merge automatically only if together they have at most `1 / SMALL_DIVISOR` of the split size. If
/// splitting by size is disabled, the default split size is used.
const SMALL_DIVISOR: u64 = 4;
const DEFAULT_SPLIT_BYTES: u64 = 512 << 20;

/// An order to merge two adjacent shards, starting with freezing the right one.
#[derive(Debug)]
pub struct MergeOrder {
    pub(crate) left: Descriptor,
    pub(crate) right: Descriptor,
    pub(crate) deadline: Nanos,
    /// Set once the attempt to freeze the right shard has ended.
    pub(crate) outcome: OnceLock<FreezeOutcome>,
}

impl MergeOrder {
    /// Creates an order that is valid for a short time from `now`.
    pub fn new(left: Descriptor, right: Descriptor, now: Nanos) -> Arc<Self> {
        Arc::new(Self { left, right, deadline: now + TIMEOUT_NS, outcome: OnceLock::new() })
    }

    /// The reason why a shard has permanently rejected the merge, if one has.
    fn rejection(&self) -> Option<&str> {
        if let FreezeOutcome::Rejected(reason) = self.outcome.get()? { Some(reason) } else { None }
    }
}

/// How the attempt to freeze the right shard has ended.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum FreezeOutcome {
    Frozen,
    /// The attempt failed, and the merge may be ordered again.
    Failed,
    /// One of the shards has permanently rejected the merge, for this reason.
    Rejected(String),
}

/// What the planning of merges needs to know in addition to the registry.
pub(super) struct MergeContext<'a> {
    pub now: Nanos,
    /// Why the cluster cannot merge shards, if it cannot.
    pub obstacle: Option<&'a MergeError>,
    /// Whether the state machine keeps its data in files. In-memory shards split at one eighth of the size.
    pub has_files: bool,
    /// Whether a shard has a leader whose node is reporting.
    pub is_led: &'a dyn Fn(&Listing) -> bool,
}

struct RunningMerge {
    order: Arc<MergeOrder>,
    /// Whether the boundary was a kept one, which an operator had requested.
    was_kept: bool,
}

#[derive(Default)]
pub(super) struct Merges {
    /// The orders in progress, by right shard.
    running: BTreeMap<u64, RunningMerge>,
    /// Orders that the core has not dispatched yet.
    pub undispatched: Vec<Arc<MergeOrder>>,
    /// For each candidate, since when it and its left neighbor have been small and idle at every check.
    idle_since: BTreeMap<u64, Nanos>,
    /// The shard id at which the next scan starts.
    next_shard: u64,
}

impl Merges {
    pub fn is_idle(&self) -> bool {
        self.running.values().all(|RunningMerge { order, .. }| order.rejection().is_some())
    }

    /// Serves an operator's request to remove the boundary at `key`. It is called repeatedly until the boundary is
    /// gone.
    ///
    /// The merge starts only if the shard `seen` still begins at `key`. Otherwise the response names the shard that
    /// does, so that a delayed request cannot remove a boundary that was created later.
    pub fn merge_on_request(
        &mut self,
        seen: Option<u64>,
        key: &[u8],
        draft: &mut Registry,
        directory: &mut Directory,
        context: &MergeContext,
    ) -> Result<MetaResponse, MergeError> {
        if key.is_empty() {
            return Err(MergeError::EmptyKey);
        }
        if let Some(pin) = draft.pins.iter().find(|pin| pin.start == key || pin.end == key) {
            return Err(MergeError::Pinned { key: key.to_vec(), pin: pin.clone().into() });
        }

        self.end_orders(context.now, directory);
        let Some(right) = directory.owner_of(key) else { return Ok(MetaResponse::NotYet) };
        if right.descriptor.range.start != key {
            // Callers learn of a split before the directory does, so the boundary may already exist. A cancelled
            // order no longer has its key, but its split may have happened too.
            let may_have_split = |order: &SplitRecord| {
                order.shard == right.shard()
                    && (order.key == key || order.is_cancelled())
                    && seen.is_none_or(|seen| seen == order.child)
            };
            if draft.splits.iter().any(may_have_split) {
                return Ok(MetaResponse::NotYet);
            }
            return Ok(MetaResponse::Ranges(0, vec![right.descriptor.encode().to_vec()]));
        }
        if seen != Some(right.shard()) {
            return Ok(MetaResponse::Shard(right.shard()));
        }
        if let Some(why) =
            self.running.get(&right.shard()).and_then(|RunningMerge { order, .. }| order.rejection())
        {
            let error = MergeError::Rejected(why.into());
            self.running.remove(&right.shard());
            return Err(error);
        }

        let Some(left) = directory.ending_at(key) else { return Ok(MetaResponse::NotYet) };
        // Reject a merge that the next split by size would undo.
        let split_size = context.split_size(draft.policy.split_bytes);
        if split_size > 0 && left.bytes + right.bytes >= split_size {
            let (side, larger) = if left.bytes >= right.bytes { ("left", left) } else { ("right", right) };
            return Err(MergeError::TooLarge { side, shard: larger.shard(), bytes: larger.bytes });
        }

        if draft.allow_merges(context.obstacle)? && self.may_begin([left, right], draft, context) {
            self.begin([left, right], directory.kept.has(key), context.now);
            directory.kept.set(key, false);
        }
        Ok(MetaResponse::NotYet)
    }

    /// Removes finished orders, and searches the next slice of the shards for automatic merges.
    pub fn plan(&mut self, draft: &mut Registry, directory: &mut Directory, context: &MergeContext) {
        self.end_orders(context.now, directory);
        let wait_ns = Nanos::from(draft.policy.merge_after_seconds) * 1_000_000_000;
        if wait_ns == 0 {
            self.idle_since.clear();
            return;
        }

        // The lowest ids belong to initial shards, whose boundaries stay.
        let (_, initial_shards, _) = draft.founding;
        let first = self.next_shard.max(u64::from(initial_shards) + 1);
        let slice = Vec::from_iter(directory.ids_from(first).take(SLICE));
        let end = slice.get(SLICE - 1).map_or(u64::MAX, |last| last + 1);
        // Take the slice's timers out, and put back below only those of pairs that still qualify.
        let before = BTreeMap::from_iter(self.idle_since.extract_if(self.next_shard..end, |_, _| true));
        self.next_shard = if end == u64::MAX { 0 } else { end };

        let split_bytes =
            if draft.policy.split_bytes > 0 { draft.policy.split_bytes } else { DEFAULT_SPLIT_BYTES };
        for right in slice.into_iter().filter_map(|shard| directory.get(shard)) {
            let key = &right.descriptor.range.start;
            if right.is_busy
                || right.bytes > MERGE_BYTES_MAX as u64 / 2
                || directory.kept.has(key)
                || is_pinned(key, draft)
                || draft.is_initial_boundary(key)
            {
                continue;
            }
            let is_small = |left: &&Listing| {
                !left.is_busy && left.bytes + right.bytes <= context.split_size(split_bytes) / SMALL_DIVISOR
            };
            let Some(left) = directory.ending_at(key).filter(is_small) else { continue };
            let since = before.get(&right.shard()).copied().unwrap_or(context.now);
            self.idle_since.insert(right.shard(), since);
            if context.now >= since + wait_ns
                && self.running.len() < RUNNING_MAX
                && self.may_begin([left, right], draft, context)
            {
                // The first merge has to wait until the registry that allows merges is committed.
                if draft.allow_merges(context.obstacle) != Ok(true) {
                    return self.idle_since.extend(before);
                }
                self.begin([left, right], false, context.now);
            }
        }
    }

    fn may_begin(&self, pair: [&Listing; 2], registry: &Registry, context: &MergeContext) -> bool {
        let is_merging = |shard| {
            self.running
                .values()
                .any(|RunningMerge { order, .. }| [order.left.shard.0, order.right.shard.0].contains(&shard))
        };
        pair.iter().all(|listing| {
            (context.is_led)(listing) && !registry.has_order(listing.shard()) && !is_merging(listing.shard())
        })
    }

    fn begin(&mut self, pair: [&Listing; 2], was_kept: bool, now: Nanos) {
        let [left, right] = pair.map(|listing| listing.descriptor.clone());
        debug_assert!(
            left.range.end == right.range.start,
            "shards {} and {} are not adjacent",
            left.shard,
            right.shard
        );
        let order = MergeOrder::new(left, right, now);
        self.running.insert(order.right.shard.0, RunningMerge { order: order.clone(), was_kept });
        self.undispatched.push(order);
    }

    /// Removes the orders that are finished or expired. A rejected order stays until its deadline, so that a
    /// waiting operator can be given the reason.
    fn end_orders(&mut self, now: Nanos, directory: &mut Directory) {
        self.running.retain(|&shard, RunningMerge { order, was_kept }| {
            if order.rejection().is_some() {
                self.idle_since.remove(&shard);
                if *was_kept {
                    directory.kept.set(&order.right.range.start, true);
                }
            }
            now < order.deadline
                && order.outcome.get() != Some(&FreezeOutcome::Failed)
                && directory.get(shard).is_some()
        });
    }
}

impl MergeContext<'_> {
    /// The size at which a shard of this state machine splits.
    fn split_size(&self, split_bytes: u64) -> u64 {
        split_bytes / if self.has_files { 1 } else { floe_shard::IN_MEMORY_SPLIT_DIVISOR }
    }
}

/// Whether a pin starts or ends at this key.
fn is_pinned(key: &Bytes, registry: &Registry) -> bool {
    let pins = &registry.pins[..registry.pins.partition_point(|pin| pin.start <= *key)];
    pins.last().is_some_and(|pin| pin.start == *key || pin.end == *key)
}
