//! The log entries of merges, recoveries and restores. They have kind `Admin` and version 4, and contain an rkyv
//! archive of [`OwnershipEntry`].

use crate::message::archive::decode_with_magic;
use bytes::Bytes;
use floe_raft::{Entry, EntryKind, Index};
use rkyv::rancor::{Panic, ResultExt};
use rkyv::{Archive, Deserialize, Serialize};

use crate::message::descriptor::{Descriptor, KeyRange};
use crate::message::ids::{Epoch, ShardId};

pub(crate) const OWNERSHIP_VERSION: u8 = 4;

/// A step of a merge, of a recovery or of a restore.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum OwnershipEntry {
    /// Stops serving, and moves to the next range epoch. The state's size was measured at this index, so the entry
    /// takes effect only if it comes directly after that index.
    Freeze(Index),
    /// Absorbs this snapshot of the frozen right neighbour, if the shard is still at this range epoch.
    Absorb(u64, Bytes),
    /// Stops serving until a `Release`. Membership epochs and replica ids continue from at least this number.
    Hold(u64),
    /// Resumes serving, with the range that the recovery has assigned.
    Release(Release),
    /// Makes later versions exceed this one, for a restore or for a frozen shard that is recovered.
    RaiseVersions(u64),
}

const _: () = assert!(size_of::<ArchivedOwnershipEntry>() == 40, "the archived layout is the log's format");

/// The last step of a recovery, which assigns a held shard its final range.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Release {
    /// The entry takes effect only if the shard is at this range epoch.
    pub held_epoch: u64,
    /// The range epoch of all pieces.
    pub range_epoch: u64,
    /// Later versions are above this one.
    pub version: u64,
    /// The shard keeps the first piece. The others are split off, because the keys between the pieces have a newer
    /// owner.
    pub pieces: Vec<ReleasedPiece>,
}

/// A range that a recovery gives to one shard.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct ReleasedPiece {
    /// The shard.
    pub shard: u64,
    /// Start and end of the range.
    pub range: (Bytes, Bytes),
    /// See [`Ownership::absorb_fence_epoch`](super::Ownership::absorb_fence_epoch).
    pub absorb_fence_epoch: u64,
}

impl Release {
    /// Returns the descriptors of the pieces, or `None` if the release does not apply to a shard with the
    /// descriptor `held`.
    pub fn descriptors(&self, held: &Descriptor) -> Option<Vec<Descriptor>> {
        let descriptors =
            Vec::from_iter(self.pieces.iter().map(|ReleasedPiece { shard, range: (start, end), .. }| {
                Descriptor {
                    shard: ShardId(*shard),
                    range: KeyRange { start: start.clone(), end: end.clone() },
                    epoch: Epoch { range: self.range_epoch, ..held.epoch },
                    feature_level: if *shard == held.shard.0 { held.feature_level } else { 0 },
                    ..held.clone()
                }
            }));
        let own = descriptors.first()?;
        // A shard keeps its first key for as long as it exists.
        let keeps_identity = own.shard == held.shard && own.range.start == held.range.start;
        let is_within_range = descriptors.iter().all(|piece| held.range.covers(&piece.range));
        (held.epoch.range == self.held_epoch && keeps_identity && is_within_range).then_some(descriptors)
    }
}

impl OwnershipEntry {
    /// Decodes a log entry. Returns `None` if it is not an ownership entry.
    pub fn of(entry: &Entry) -> Option<Self> {
        if entry.kind != EntryKind::Admin || entry.version != OWNERSHIP_VERSION {
            return None;
        }
        decode_with_magic(b"", &entry.data)
    }

    pub(crate) fn encode(&self) -> Bytes {
        Bytes::from_owner(rkyv::to_bytes::<Panic>(self).always_ok())
    }
}
