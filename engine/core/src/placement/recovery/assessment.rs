//! [`RecoveryPlan`] is the summary of a recovery that the operator sees. It is computed from the surveys, and is
//! not the `Plan` that the survivors store.

use std::collections::BTreeSet;

use bytes::Bytes;
use floe_shard::KeyRange;

use super::Survey;
use super::report::{RecoveryReport, SurvivingShard};

/// What a recovery will do, and which data may be lost.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RecoveryPlan {
    /// The surviving nodes.
    pub survivors: Vec<u64>,
    /// The survivors that shards list as voters, but that have lost their directories. They count towards no majority,
    /// and have to be evicted and admitted again after the recovery.
    pub emptied: Vec<u64>,
    /// The shards that have lost their majority, and those that [may have been merged](LostShard::may_be_merged) into
    /// one. Shard 0 is the meta shard. Writes that only the lost nodes had are gone. No key outside these shards and
    /// the `missing` ranges loses a write.
    ///
    /// A shard is listed an additional time if one of its replicas still has the rows of a lost shard that was
    /// split off from it.
    pub shards: Vec<LostShard>,
    /// Whether no survivor has a replica of the meta shard. It is then recreated from a copy of the registry, and
    /// automatic merges are turned off.
    pub founds_meta: bool,
    /// The key ranges of which no survivor has a copy. They stay unavailable unless they are recreated empty with
    /// `RecoveryOptions::found_empty`.
    pub missing: Vec<KeyRange>,
    /// The prepared parts of transactions whose outcome may have been lost, up to 64 per shard. Each is given as
    /// one of its keys and the transaction's primary key. Such a part is aborted unless a survivor has the commit,
    /// so the transaction may end up partially applied. A commit in one round is also aborted if one of its parts
    /// is lost.
    pub parts_in_doubt: Vec<(Bytes, Bytes)>,
    /// Whether an earlier run has already barred the lost nodes.
    pub is_begun: bool,
}

/// A shard that may lose writes.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LostShard {
    /// The shard's id.
    pub shard: u64,
    /// The parts of its key range that no newer shard owns.
    pub ranges: Vec<KeyRange>,
    /// The survivor with the newest Raft log, which becomes the only voter if the shard has lost its majority.
    pub node: u64,
    /// The number of entries in that log that are not known to be committed. The recovery applies them too.
    pub uncommitted: u64,
    /// Whether the shard has kept its majority, but the lost nodes may have merged it into its left neighbor. Its keys
    /// then lose the writes since that merge.
    pub may_be_merged: bool,
}

impl RecoveryPlan {
    pub(super) fn of(report: &RecoveryReport, surveys: &[Survey], is_begun: bool) -> Self {
        let absorbed = report.possibly_absorbed();
        let is_lost =
            |shard: &SurvivingShard| report.is_lost(shard) || absorbed.contains(&shard.descriptor.shard.0);
        let lost = report.shards.iter().filter(|(_, shard)| is_lost(shard));
        // A part is in doubt if its own shard is lost, or if the primary that decides its outcome is. Its key is
        // looked up too, because a staged primary also reports the parts of other shards.
        let in_doubt = report.shards.values().flat_map(|shard| {
            shard.best.parts.iter().filter(move |(key, primary)| {
                is_lost(shard)
                    || [key, primary].into_iter().any(|key| report.owner_of(key).is_none_or(is_lost))
            })
        });
        let rescued = report
            .stale_copies
            .iter()
            .flat_map(|copy| copy.report.parts.iter().filter(|(key, _)| copy.range.contains(key)));
        let voter_nodes = voter_nodes(surveys);
        let emptied = surveys.iter().filter(|survey| survey.is_blank() && voter_nodes.contains(&survey.node));
        Self {
            survivors: Vec::from_iter(BTreeSet::from_iter(surveys.iter().map(|survey| survey.node))),
            emptied: Vec::from_iter(BTreeSet::from_iter(emptied.map(|survey| survey.node))),
            shards: lost
                .map(|(&shard, surviving)| LostShard {
                    shard,
                    ranges: surviving.pieces.clone(),
                    node: surviving.node,
                    uncommitted: surviving.best.uncommitted,
                    may_be_merged: absorbed.contains(&shard),
                })
                .chain(report.stale_copies.iter().map(|copy| LostShard {
                    shard: copy.shard,
                    ranges: vec![copy.range.clone()],
                    node: copy.node,
                    uncommitted: copy.report.uncommitted,
                    may_be_merged: false,
                }))
                .collect(),
            founds_meta: !report.shards.contains_key(&0),
            missing: report.missing(),
            parts_in_doubt: Vec::from_iter(BTreeSet::from_iter(in_doubt.chain(rescued).cloned())),
            is_begun,
        }
    }

    /// Returns whether there is nothing to recover, because every key range and the meta shard still have a
    /// majority without the lost nodes.
    pub fn is_empty(&self) -> bool {
        self.shards.is_empty() && self.missing.is_empty() && !self.founds_meta
    }
}

/// The nodes on which some surviving replica expects a voter.
pub(super) fn voter_nodes(surveys: &[Survey]) -> BTreeSet<u64> {
    let replicas = surveys.iter().flat_map(|survey| &survey.replicas);
    replicas.flat_map(|replica| replica.voters.iter().flatten()).map(|(_, node)| *node).collect()
}
