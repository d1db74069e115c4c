//! [`Floors`]: the numbers from which recovered shards continue.
//!
//! The lost nodes may have used shard ids, epochs and versions that no survivor has seen, so a recovery skips far ahead
//! of everything it knows. The surviving replicas alone don't know enough for that. An earlier recovery or a restore
//! may have made a single range skip ahead, and that range may be the one that is now lost. Every such jump is
//! therefore recorded outside the range before it takes effect:
//!
//! | number | is recorded in | which reaches nodes that join later through |
//! |---|---|---|
//! | shard ids, and with them terms, epochs and replica ids | the plan's `next_shard` | the registry's `next_shard` |
//! | versions, by a recovery | the plan's `number` | the versions of the meta shard, which its leader raises |
//! | versions, by a restore | the versions of the meta shard | |
//!
//! The survivors may have been cut off from the meta shard during a restore, and so have no record of it.
//! Restores and recoveries therefore take their versions from the wall clock, and skip beyond it only if the known
//! versions already have.

use floe_raft::{Nanos, if_planted};
use floe_shard::Descriptor;
use floe_shard::ownership::ReplicaReport;

use super::StoredPlan;
use crate::placement::registry::Registry;

/// A recovery skips at least this many shard ids.
const SHARDS_AHEAD: u64 = 50_000;
/// A recovery skips at least this many versions if it cannot continue from the clock.
pub(crate) const VERSIONS_AHEAD: u64 = 1_000_000_000_000;
/// Epochs continue from this multiple of the next shard id, so that recording one number covers both.
const EPOCHS_PER_SHARD_ID: u64 = 100;

/// A shard id, a version and an epoch: either the highest ones in use, or the ones that a recovery continues from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Floors {
    pub shard: u64,
    pub version: u64,
    /// Covers terms, range epochs, membership epochs and replica ids.
    pub epoch: u64,
}

impl Floors {
    /// Raises the numbers to those that a surviving replica uses.
    pub fn include(&mut self, report: &ReplicaReport, descriptor: &Descriptor) {
        let epochs =
            [report.term, descriptor.epoch.range, descriptor.epoch.membership, descriptor.next_replica_id];
        self.shard = self.shard.max(descriptor.shard.0);
        self.version = self.version.max(report.last.1 + report.ownership.version_offset);
        self.epoch = epochs.into_iter().fold(self.epoch, u64::max);
    }

    /// The floors for the next plan, given the highest numbers of the surviving replicas and the stored plan.
    pub fn after(survivors: Self, registry: &Registry, stored: &StoredPlan, wall: Nanos) -> Self {
        let highest_shard = survivors.shard.max(registry.next_shard).max(stored.next_shard);
        let shard = skip_ahead(highest_shard.max(survivors.epoch / EPOCHS_PER_SHARD_ID), SHARDS_AHEAD);
        let highest_version = survivors.version.max(stored.number);
        let wall_us = wall / 1000;
        // A clock below `VERSIONS_AHEAD` has not been set.
        let is_clock_ahead = wall_us > highest_version.max(VERSIONS_AHEAD);
        let mut version = if is_clock_ahead { wall_us } else { skip_ahead(highest_version, VERSIONS_AHEAD) };
        if_planted!(Bug::VersionsReused => version = 0);
        if_planted!(Bug::JumpFromSurvivorsOnly => version = skip_ahead(survivors.version, VERSIONS_AHEAD));
        Self { shard, version, epoch: shard * EPOCHS_PER_SHARD_ID }
    }
}

/// Rounds up, so that two surveys in a row give the same plan even though healthy shards keep writing.
fn skip_ahead(highest: u64, ahead: u64) -> u64 {
    (highest + ahead).next_multiple_of(ahead)
}

impl StoredPlan {
    /// The floor to which a recovery has raised row versions, if this plan records one.
    pub(crate) fn version_floor(&self) -> Option<u64> {
        (self.number >= VERSIONS_AHEAD).then_some(self.number)
    }
}
