//! Selects the shards that the planner examines in each pass.
//!
//! A pass covers one *slice* of the shards, and the next pass continues with the next slice. Each
//! pass also revisits the shards whose moves had to wait. The cost of a pass therefore does not grow with the
//! cluster. A cluster that fits into one slice is examined completely every time.

use super::directory::Directory;
use super::range_pin::RangePin;
use super::registry::{MemberState, Policy};
use super::status::NodeState;
use std::collections::BTreeSet;

/// The number of shards in a slice, which is also the maximum number that are revisited.
pub(super) const SLICE: usize = 2048;

/// Everything except load that determines whether a shard needs a move. When it changes, all shards must be
/// examined again.
#[derive(PartialEq)]
pub(super) struct PlanningInputs {
    pub policy: Policy,
    pub pins: Vec<RangePin>,
    pub nodes: Vec<(MemberState, NodeState)>,
    pub directory_version: u64,
}

#[derive(Default)]
pub(super) struct Sweep {
    /// The id at which the next slice begins.
    next: u64,
    to_revisit: Vec<u64>,
    planning_inputs: Option<PlanningInputs>,
    /// How many shards have not been examined since the inputs changed, or since a shard last needed a move.
    unexamined: u64,
    /// The shards that were under-replicated when they were last examined.
    under_replicated: BTreeSet<u64>,
}

impl Sweep {
    /// Starts a pass, and returns the shards to examine.
    pub fn begin(&mut self, directory: &Directory, planning_inputs: PlanningInputs) -> BTreeSet<u64> {
        let before = directory.ids_from(0).take_while(|&shard| shard < self.next);
        let slice = Vec::from_iter(directory.ids_from(self.next).chain(before).take(SLICE));
        if slice.contains(&0) {
            // Once per full sweep, drop the shards that no longer exist because another has superseded them.
            self.under_replicated.retain(|&shard| directory.ids_from(shard).next() == Some(shard));
        }
        self.next = slice.last().map_or(0, |last| last.saturating_add(1));
        if self.planning_inputs.as_ref() != Some(&planning_inputs) {
            self.planning_inputs = Some(planning_inputs);
            self.unexamined = directory.count();
        }
        self.unexamined = self.unexamined.saturating_sub(slice.len() as u64);
        slice.into_iter().chain(self.to_revisit.drain(..)).collect()
    }

    pub fn set_under_replicated(&mut self, shard: u64, is_under_replicated: bool) {
        if is_under_replicated {
            self.under_replicated.insert(shard);
        } else {
            self.under_replicated.remove(&shard);
        }
    }

    /// Ends a pass. `to_revisit` lists the shards that the next pass should revisit, most urgent first.
    pub fn end(
        &mut self,
        directory: &Directory,
        to_revisit: impl Iterator<Item = u64>,
        has_found_moves: bool,
    ) {
        self.to_revisit = to_revisit.take(SLICE).collect();
        if has_found_moves {
            self.unexamined = directory.count().saturating_sub(SLICE as u64);
        }
    }

    /// Whether every shard has been examined since the last change, and since a shard last needed a move.
    pub fn is_complete(&self) -> bool {
        self.unexamined == 0
    }

    pub fn under_replicated(&self) -> u64 {
        self.under_replicated.len() as u64
    }
}
