//! How keys get another owner, other than by a split: two shards merge, or one is recovered without its majority.
//!
//! - `entry`: their log entries; `replica`: how a replica proposes and applies them;
//! - `merge`: what the leaders of two neighbours do;
//! - `recovery`: what a survivor reports, and what it is ordered to do.
//!
//! Invariant: each change of a range raises its range epoch above all under which any of its keys was owned before. So
//! of two applied descriptors that hold one key, the one with the higher range epoch is right. A replica whose first
//! key belongs to another shard by that rule is *superseded*, and destroys itself.

mod entry;
mod merge;
mod recovery;
mod replica;

use floe_raft::{Index, Mark};
use rkyv::{Archive, Deserialize, Serialize};

use crate::descriptor::Descriptor;
use crate::ids::ShardId;

pub(crate) use entry::OWNERSHIP_VERSION;
pub use entry::{OwnershipEntry, Piece, Release};
pub(crate) use merge::{Awaited, Merge};
pub use merge::{Frozen, MERGE_BYTES_MAX, MergeRequest};
pub use recovery::{ForcedQuorum, PendingAbsorb, PendingSplit, RecoveryOrder, ReplicaReport, Salvage};

/// Whether a shard serves its keys.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Service {
    /// It does.
    #[default]
    Serving,
    /// It waits for its left neighbour to take it in.
    Frozen,
    /// It waits for a recovery to say which keys it has.
    Held,
}

/// What merges and recoveries add to a shard's replicated state.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Ownership {
    /// A write's version is its log index plus this.
    pub version_offset: u64,
    /// The shard takes in no neighbour that froze under this range epoch or a lower one. Such a one was taken in
    /// before, and a split has made the same boundary again. 0 = no merge or recovery has touched the shard's keys.
    pub end_epoch: u64,
    /// Whether the shard serves.
    pub service: Service,
}

impl Ownership {
    pub(crate) const FIRST: Self = Self { version_offset: 0, end_epoch: 0, service: Service::Serving };

    /// The entries after `index` get versions above `version`.
    pub fn raise_versions(&mut self, index: Index, version: u64) {
        self.version_offset = self.version_offset.max(version.saturating_sub(index));
    }

    #[inline]
    pub(crate) fn is_serving(&self) -> bool {
        self.service == Service::Serving
    }

    /// An entry's mark as the machine gets it: with the version of its writes in place of its index.
    #[inline]
    pub(crate) fn versioned(&self, at: Mark) -> Mark {
        Mark::new(at.term, at.index + self.version_offset)
    }
}

impl Descriptor {
    /// The descriptor once the shard has taken its frozen neighbour in.
    #[doc(hidden)]
    #[must_use]
    pub fn merged_with(&self, right: &Self) -> Self {
        let mut merged = self.clone();
        (merged.range.end, merged.epoch.range) =
            (right.range.end.clone(), self.epoch.range.max(right.epoch.range) + 1);
        merged
    }

    /// Whether this descriptor, which some replica has applied, shows that the other shard is over.
    #[doc(hidden)]
    pub fn supersedes(&self, other: &Self) -> bool {
        self.shard != other.shard
            && self.shard.min(other.shard) != ShardId::META
            && self.epoch.range > other.epoch.range
            && self.range.contains(&other.range.start)
    }
}
