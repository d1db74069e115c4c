//! Merges and recoveries, the two ways other than a split in which keys change their owner.
//!
//! A merge makes a shard absorb its right neighbour. A recovery forces a new quorum on a shard that has permanently
//! lost its majority.
//!
//! - `entry` defines their log entries, which `multi_raft/facade/ownership_entries.rs` applies.
//! - `merge_request` defines what the leaders of two neighbours exchange. `crate::state::merge` has the protocol.
//! - `recovery` defines what a surviving replica reports, and the orders that it carries out in
//!   `multi_raft/facade/recovery.rs`.
//!
//! Invariant: every change of a range raises its range epoch above all epochs under which any of its keys was owned
//! before. So if two applied descriptors contain the same key, the one with the higher range epoch is correct. A
//! replica whose first key belongs to another shard by this rule is *superseded*, and destroys itself.
//!
//! For example, shard 3 owns `[a, m)` at epoch 4, and shard 5 has frozen `[m, z)` at epoch 7. After the merge,
//! shard 3 owns `[a, z)` at epoch 8. Any replica of shard 5 that sees this descriptor knows that its shard no
//! longer exists.

mod entry;
mod merge_request;
mod recovery;

use floe_raft::{Index, Mark};
use rkyv::{Archive, Deserialize, Serialize};

pub(crate) use entry::OWNERSHIP_VERSION;
pub use entry::{OwnershipEntry, Release, ReleasedPiece};
pub(crate) use merge_request::SerializedState;
pub use merge_request::{Frozen, MERGE_BYTES_MAX, MergeRequest};
pub use recovery::{ForcedQuorum, PendingAbsorb, PendingSplit, RecoveryOrder, ReplicaReport, RescueRows};

/// Whether a shard serves its keys.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Service {
    /// The shard serves requests.
    #[default]
    Serving,
    /// The shard serves nothing, and waits for its left neighbour to absorb it.
    Frozen,
    /// The shard serves nothing, and waits for a recovery to decide which keys it owns.
    Held,
}

/// The part of a shard's replicated state that merges and recoveries use.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Ownership {
    /// A write's version is its log index plus this offset.
    pub version_offset: u64,
    /// Guards the shard's end key against a late `Absorb`. The shard absorbs only a neighbour that froze at a higher
    /// range epoch than this. A neighbour with a lower or equal epoch was absorbed before, and a later split has
    /// recreated the same boundary. It is 0 if no merge or recovery has touched the shard's keys.
    pub absorb_fence_epoch: u64,
    /// Whether the shard serves.
    pub service: Service,
}

impl Ownership {
    pub(crate) const FIRST: Self =
        Self { version_offset: 0, absorb_fence_epoch: 0, service: Service::Serving };

    /// Ensures that the entries after `index` get versions above `version`.
    pub fn raise_versions(&mut self, index: Index, version: u64) {
        self.version_offset = self.version_offset.max(version.saturating_sub(index));
    }

    #[inline]
    pub(crate) fn is_serving(&self) -> bool {
        self.service == Service::Serving
    }

    /// An entry's mark as the state machine sees it, with the version of its writes in place of its index.
    #[inline]
    pub(crate) fn versioned(&self, at: Mark) -> Mark {
        Mark::new(at.term, at.index + self.version_offset)
    }
}
