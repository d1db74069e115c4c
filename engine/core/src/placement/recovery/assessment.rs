//! [`RecoveryPlan`]: what an operator is shown of a recovery.

use std::collections::BTreeSet;

use bytes::Bytes;
use floe_shard::KeyRange;

use super::Survey;
use super::report::{RecoveryReport, Shard};

/// What a recovery does, and what may be lost by it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RecoveryPlan {
    /// The nodes that are left.
    pub survivors: Vec<u64>,
    /// The shards without a majority; 0 is the meta shard. Writes that only the lost nodes had are gone. A shard is
    /// listed once more for the keys of a lost child that one of its replicas still has.
    pub shards: Vec<LostShard>,
    /// No survivor has the meta shard. It begins anew from a copy of the registry, and automatic merges are turned off.
    pub founds_meta: bool,
    /// Ranges that no survivor has. Nobody serves them, unless they are founded empty.
    pub missing: Vec<KeyRange>,
    /// A key and the primary key of prepared parts whose outcome may be lost, up to 64 per shard. Each is aborted
    /// unless a survivor has its commit, so its transaction may be half done.
    pub parts_in_doubt: Vec<(Bytes, Bytes)>,
    /// An earlier run has barred the lost nodes.
    pub is_begun: bool,
}

/// A shard that has lost its majority.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LostShard {
    /// Its id.
    pub shard: u64,
    /// Its keys that no newer shard has.
    pub ranges: Vec<KeyRange>,
    /// The survivor with the newest log. It becomes the only voter.
    pub node: u64,
    /// Entries of that log which aren't known to be committed. They are applied, too.
    pub uncommitted: u64,
}

impl RecoveryPlan {
    pub(super) fn of(report: &RecoveryReport, surveys: &[Survey], is_begun: bool) -> Self {
        let is_lost = |shard: &Shard| !shard.has_majority || report.needs_release(shard);
        let lost = report.shards.iter().filter(|(_, it)| is_lost(it));
        let in_doubt =
            report.shards.values().flat_map(|shard| {
                shard.best.parts.iter().filter(move |(_, primary)| {
                    is_lost(shard) || report.owner_of(primary).is_none_or(is_lost)
                })
            });
        let salvaged = report
            .stale_copies
            .iter()
            .flat_map(|it| it.report.parts.iter().filter(|(key, _)| it.range.contains(key)));
        Self {
            survivors: Vec::from_iter(BTreeSet::from_iter(surveys.iter().map(|it| it.node))),
            shards: lost
                .map(|(&shard, it)| LostShard {
                    shard,
                    ranges: it.pieces.clone(),
                    node: it.node,
                    uncommitted: it.best.uncommitted,
                })
                .chain(report.stale_copies.iter().map(|it| LostShard {
                    shard: it.shard,
                    ranges: vec![it.range.clone()],
                    node: it.node,
                    uncommitted: it.report.uncommitted,
                }))
                .collect(),
            founds_meta: !report.shards.contains_key(&0),
            missing: report.missing(),
            parts_in_doubt: Vec::from_iter(BTreeSet::from_iter(in_doubt.chain(salvaged).cloned())),
            is_begun,
        }
    }

    /// Whether every key, and the meta shard, has a majority without the lost nodes.
    pub fn is_empty(&self) -> bool {
        self.shards.is_empty() && self.missing.is_empty() && !self.founds_meta
    }
}
