//! The log entries of merges and recoveries. They are of kind `Admin`, version 4: an rkyv archive of
//! [`OwnershipEntry`].

use crate::archive::unpack_behind;
use bytes::Bytes;
use floe_raft::{Entry, EntryKind, Index};
use rkyv::rancor::{Panic, ResultExt};
use rkyv::{Archive, Deserialize, Serialize};

use crate::descriptor::{Descriptor, KeyRange};
use crate::ids::{Epoch, ShardId};

pub(crate) const OWNERSHIP_VERSION: u8 = 4;

/// A step of a merge, of a recovery or of a restore.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum OwnershipEntry {
    /// The shard serves no more, under the next range epoch. Its state was measured at this index, so the entry has an
    /// effect only right behind that.
    Freeze(Index),
    /// Under this range epoch, the shard takes in this snapshot of its frozen neighbour.
    Absorb(u64, Bytes),
    /// The shard serves nothing until its `Release`. Its membership epochs and replica ids go on from this number.
    Hold(u64),
    /// The shard serves again.
    Release(Release),
    /// Versions go on above this one, for a restore. It needs cluster version 0.4: release 0.3.0 would skip it.
    RaiseVersions(u64),
}

const _: () = assert!(size_of::<ArchivedOwnershipEntry>() == 40, "the archived layout is the log's format");

/// What a recovery leaves to a shard.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Release {
    /// It has an effect only under this range epoch.
    pub held_epoch: u64,
    /// The range epoch of all pieces.
    pub range_epoch: u64,
    /// Versions go on above this.
    pub version: u64,
    /// The first piece stays with the shard. The others are split off, since keys between them have a newer owner.
    pub pieces: Vec<Piece>,
}

/// A range that a recovery gives to one shard.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Piece {
    /// The shard.
    pub shard: u64,
    /// Start and end of the range.
    pub range: (Bytes, Bytes),
    /// See [`Ownership::end_epoch`](super::Ownership::end_epoch).
    pub end_epoch: u64,
}

impl Release {
    /// The descriptors of the pieces; `None` if it has no effect on a shard with this one.
    pub fn descriptors(&self, held: &Descriptor) -> Option<Vec<Descriptor>> {
        let all =
            Vec::from_iter(self.pieces.iter().map(|Piece { shard, range: (start, end), .. }| Descriptor {
                shard: ShardId(*shard),
                range: KeyRange { start: start.clone(), end: end.clone() },
                epoch: Epoch { range: self.range_epoch, ..held.epoch },
                feature_level: if *shard == held.shard.0 { held.feature_level } else { 0 },
                ..held.clone()
            }));
        let fits = held.epoch.range == self.held_epoch
            && all
                .first()
                .is_some_and(|own| (own.shard, &own.range.start) == (held.shard, &held.range.start))
            && all.iter().all(|piece| held.range.covers(&piece.range));
        fits.then_some(all)
    }
}

impl OwnershipEntry {
    /// The step that an entry holds, if it holds one.
    pub fn of(entry: &Entry) -> Option<Self> {
        (entry.kind == EntryKind::Admin && entry.version == OWNERSHIP_VERSION)
            .then(|| unpack_behind(b"", &entry.data))?
    }

    pub(crate) fn encode(&self) -> Bytes {
        Bytes::from_owner(rkyv::to_bytes::<Panic>(self).always_ok())
    }
}
