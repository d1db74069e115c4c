//! Tracks which shard was split from which, and how merges shift versions. A child's history begins with its
//! parent's `Split` entry.

use super::RaftSafetyChecker;
use crate::checker::Violation;
use floe_raft::{Entry, EntryKind, Index, Term};
use floe_shard::ownership::OwnershipEntry;
use floe_shard::{Descriptor, ShardId, Split};
use std::collections::BTreeMap;

#[derive(Debug, Default)]
pub(super) struct Lineage {
    /// The index of the split that created the shard, or 0 for an initial shard.
    created_at: Index,
    /// The splits in any replica's log that may still take effect.
    pending_splits: BTreeMap<(Index, Term), Split>,
    children: BTreeMap<Index, ShardId>,
    /// The range epochs of the descriptors in any replica's log. One that is higher than the shard's cancels a
    /// split.
    range_epochs: BTreeMap<(Index, Term), u64>,
    /// The range epoch that each `Absorb` entry in any replica's log is meant for.
    absorbs: BTreeMap<(Index, Term), u64>,
    /// The offset of versions from log indexes after each merge, by the range epoch before it. Key 0 holds the
    /// offset at the shard's creation.
    offsets: BTreeMap<u64, u64>,
}

impl Lineage {
    pub(super) fn record(&mut self, entry: &Entry) {
        if let Some(split) = Split::of(entry)
            && self.children.values().all(|child| *child != split.child)
        {
            self.pending_splits.insert((entry.mark.index, entry.mark.term), split);
        }
        if let Some(OwnershipEntry::Absorb(epoch, _)) = OwnershipEntry::of(entry) {
            self.absorbs.insert((entry.mark.index, entry.mark.term), epoch);
        }
        if (entry.kind, entry.version) == (EntryKind::Admin, 1)
            && let Ok(descriptor) = Descriptor::decode(&entry.data)
        {
            self.range_epochs.insert((entry.mark.index, entry.mark.term), descriptor.epoch.range);
        }
    }
}

impl RaftSafetyChecker {
    /// Returns the splits that have not created their child yet, each with its index and whether it is committed.
    pub fn open_splits(&self) -> Vec<(Index, Split, bool)> {
        let pending_splits = self.shards.values().flat_map(|shard| &shard.lineage.pending_splits);
        let is_committed =
            |shard, index, term| self.committed(shard, index).is_some_and(|entry| entry.term == term);
        pending_splits
            .map(|(&(index, term), split)| (index, split.clone(), is_committed(split.shard, index, term)))
            .collect()
    }

    /// The range epochs of the descriptors that are committed in a shard's log, by their index.
    pub fn range_epochs(&self, shard: ShardId) -> impl Iterator<Item = (Index, u64)> {
        let recorded = self.shards.get(&shard).into_iter().flat_map(|shard| &shard.lineage.range_epochs);
        recorded.filter_map(move |(&(index, term), &epoch)| {
            (self.committed(shard, index)?.term == term).then_some((index, epoch))
        })
    }

    /// Whether a descriptor with this range epoch is committed in a shard's log.
    pub fn has_range_epoch(&self, shard: ShardId, epoch: u64) -> bool {
        // This runs after every step, and usually no such descriptor has even been proposed.
        self.shards
            .get(&shard)
            .is_some_and(|history| history.lineage.range_epochs.values().any(|recorded| *recorded == epoch))
            && self.range_epochs(shard).any(|(_, committed)| committed == epoch)
    }

    /// Records that the split committed at this index takes effect, and creates the child's history.
    pub fn on_split_committed(&mut self, index: Index, split: &Split) {
        let offset = self.version(split.shard, index) - index;
        let parent = self.shards.entry(split.shard).or_default();
        parent.lineage.pending_splits.retain(|_, other| other != split);
        parent.lineage.children.insert(index, split.child);
        let entry = parent.committed[&index];
        let child = self.shards.entry(split.child).or_default();
        assert_eq!(
            std::mem::replace(&mut child.lineage.created_at, index),
            0,
            "two shards have the id {}",
            split.child
        );
        child.committed.insert(index, entry);
        child.lineage.offsets.insert(0, offset);
    }

    /// Records that the shard with the descriptor `before` has absorbed its neighbor.
    pub fn on_merge(&mut self, before: &Descriptor, version_offset: u64) {
        self.shards
            .entry(before.shard)
            .or_default()
            .lineage
            .offsets
            .insert(before.epoch.range, version_offset);
    }

    /// The version of the command that is committed at this index.
    pub fn version(&self, shard: ShardId, index: Index) -> u64 {
        let Some(Lineage { absorbs, offsets, .. }) = self.shards.get(&shard).map(|history| &history.lineage)
        else {
            return index;
        };
        let committed_absorbs = absorbs
            .range(..(index, 0))
            .filter(|((at, term), _)| self.committed(shard, *at).is_some_and(|entry| entry.term == *term));
        // Key 0 holds the offset at the shard's creation. Each merge can only raise it.
        let epochs = committed_absorbs.map(|(_, epoch)| epoch).chain([&0]);
        let offset = epochs.filter_map(|epoch| offsets.get(epoch)).max().unwrap_or(&0);
        index + offset
    }

    /// The shards that were split from this one, by the index of their splits.
    pub fn children(&self, shard: ShardId) -> BTreeMap<Index, ShardId> {
        self.shards.get(&shard).map_or_default(|shard| shard.lineage.children.clone())
    }

    /// Returns the shard and all of its descendants.
    pub fn family(&self, shard: ShardId) -> Vec<ShardId> {
        self.children(shard).into_values().flat_map(|child| self.family(child)).chain([shard]).collect()
    }

    /// Whether a replica with this applied index is exactly at the split that created its shard.
    ///
    /// # Errors
    /// Returns a violation if it is before that split, because it would then reuse versions that its keys have
    /// already had.
    pub fn is_at_creating_split(&self, shard: ShardId, applied: Index) -> Result<bool, Violation> {
        let created_at = self.shards.get(&shard).map_or(0, |shard| shard.lineage.created_at);
        if (1..created_at).contains(&applied) {
            return Err(Violation::new(
                "no version twice",
                format!("{shard} was created at {created_at}, but has applied only {applied}"),
            ));
        }
        Ok(created_at > 0 && applied == created_at)
    }
}
