//! Which shards the planner looks at next.
//!
//! A look takes one *slice* of the shards, and the next look takes the next one. It also takes again the shards whose
//! moves had to wait. So its work doesn't grow with the cluster. A cluster of one slice is looked at whole each time.

use super::directory::Directory;
use super::range_pin::RangePin;
use super::registry::{MemberState, Policy};
use super::status::NodeState;
use std::collections::BTreeSet;

/// Shards in a slice, and the most that are taken again.
pub(super) const SLICE: usize = 2048;

/// What any shard's need for a move depends on, apart from loads.
#[derive(PartialEq)]
pub(super) struct Circumstances {
    pub policy: Policy,
    pub pins: Vec<RangePin>,
    pub nodes: Vec<(MemberState, NodeState)>,
    pub directory_version: u64,
}

#[derive(Default)]
pub(super) struct Sweep {
    /// The id at which the next slice begins.
    next: u64,
    again: Vec<u64>,
    circumstances: Option<Circumstances>,
    /// Shards that weren't looked at since the circumstances changed, or since some shard needed a move.
    unseen: u64,
    /// The shards that were under-replicated when they were looked at last.
    short: BTreeSet<u64>,
}

impl Sweep {
    /// Begins a look, and returns its shards.
    pub fn begin(&mut self, directory: &Directory, circumstances: Circumstances) -> BTreeSet<u64> {
        let before = directory.ids_from(0).take_while(|&shard| shard < self.next);
        let slice = Vec::from_iter(directory.ids_from(self.next).chain(before).take(SLICE));
        if slice.contains(&0) {
            // Once per round: some may be superseded.
            self.short.retain(|&shard| directory.ids_from(shard).next() == Some(shard));
        }
        self.next = slice.last().map_or(0, |last| last.saturating_add(1));
        if self.circumstances.as_ref() != Some(&circumstances) {
            (self.circumstances, self.unseen) = (Some(circumstances), directory.count());
        }
        self.unseen = self.unseen.saturating_sub(slice.len() as u64);
        slice.into_iter().chain(self.again.drain(..)).collect()
    }

    pub fn note_short(&mut self, shard: u64, is_short: bool) {
        _ = if is_short { self.short.insert(shard) } else { self.short.remove(&shard) };
    }

    /// Ends a look. `again` are the shards that the next one is to take as well, the most urgent first.
    pub fn end(&mut self, directory: &Directory, again: impl Iterator<Item = u64>, has_found_moves: bool) {
        self.again = again.take(SLICE).collect();
        if has_found_moves {
            self.unseen = directory.count().saturating_sub(SLICE as u64);
        }
    }

    /// Whether all shards were looked at since the last change, and since the last one that needed a move.
    pub fn is_through(&self) -> bool {
        self.unseen == 0
    }

    pub fn under_replicated(&self) -> u64 {
        self.short.len() as u64
    }
}
