//! The boot record says which node a data directory belongs to and which WAL streams it contains.
//!
//! It is one small file, `node.floe`, which is replaced atomically at each start: written under a temporary name,
//! renamed, and made durable by a directory sync. Core 0 reads and rewrites it before any core recovers its WAL,
//! and rewrites it again when every core has *settled*, that is, has all its shards durable in its own stream. The
//! layout is little-endian:
//!
//! ```text
//! +-----------+---------+---------+-----------+------------+------------+-------------+-------------+
//! | magic  8  | ver. 4  | flags 4 | cluster 16| node 8     | dir id 16  | boot epoch 8| sets 4      |
//! +-----------+---------+---------+-----------+------------+------------+-------------+-------------+
//! | members 4 | shards 4 | replication 4 | per set: first stream 4, cores 2, 0 2  ...               |
//! +-----------+----------+---------------+----------------------------------------------------------+
//! | per member: node 8  ...                                             | CRC-32C of all before  4  |
//! +---------------------------------------------------------------------+---------------------------+
//! ```
//!
//! The members are followed by any boundary keys, each preceded by its length as a u32, and then by
//! [`BootRecord::id_cores`] as a u16. That is format version 5, which no release before 0.7 opens.
//!
//! While the node may still go back to release 0.6, it writes the lowest version that can hold the record. Version 4
//! has the same layout, version 3 lacks `id_cores`, and version 2 lacks the boundaries too.
//!
//! | flag bit | meaning |
//! |---|---|
//! | 0 | The node has settled at least once, so all its initial shards are in the WAL. From then on, a missing stream means a lost disk and never a new node. |
//! | 1, 2 | The [`BootstrapStage`]. |
//! | 3 | The directory was created by a release that supports splits. |
//! | 4 | Unused. |
//! | 5 | Each stream in which the node has settled has a frame. Before release 0.6, an idle core might write none. |
//! | 6 | The last start has created a progress file. Release 0.6 clears this bit. |

use crate::key_text::escape;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use crc_fast::crc32_iscsi as crc;
use floe_shard::{Descriptor, NodeId, pre_split};
use std::fmt;

const MAGIC: &[u8; 8] = b"FLOENODE";
const VERSION: u32 = 2;
const VERSION_WITH_BOUNDARIES: u32 = 3;
const VERSION_WITH_ID_CORES: u32 = 4;
const VERSION_WITHOUT_ROLLBACK: u32 = 5;
const FLAG_SETTLED: u32 = 1;
const STAGE_SHIFT: u32 = 1;
const FLAG_KNEW_SPLITS: u32 = 1 << 3;
const FLAG_HAS_FRAMES: u32 = 1 << 5;
const FLAG_HAS_PROGRESS: u32 = 1 << 6;

/// Why a file is not a valid boot record. The message is meant to follow the file's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BootRecordError {
    #[error("it is not a Floe boot record")]
    Magic,
    #[error("its checksum does not match")]
    Checksum,
    #[error("its format version is {0}; this build supports {VERSION} to {VERSION_WITHOUT_ROLLBACK}")]
    Version(u32),
    #[error("it claims {sets} stream sets and {members} members in {bytes} bytes")]
    Length { sets: usize, members: usize, bytes: usize },
    #[error("it is truncated in the middle of a shard boundary")]
    TruncatedBoundary,
}

/// The WAL streams that a node writes while it has a given number of cores. Core `i` writes stream `first + i`.
/// Changing the number of cores starts a new set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StreamSet {
    /// The id of core 0's stream. Stream ids are never reused.
    pub first: u32,
    /// The number of cores, and so of streams.
    pub cores: u16,
}

impl StreamSet {
    /// Ids of the set's streams.
    pub fn ids(&self) -> impl Iterator<Item = u32> + use<> {
        let first = self.first;
        (0..u32::from(self.cores)).map(move |core| first + core)
    }
}

/// Formats a cluster number the way it is written in the configuration: in decimal if it fits into an `i64`, and
/// otherwise in hexadecimal.
pub fn cluster_text(number: u128) -> String {
    if i64::try_from(number).is_ok() { number.to_string() } else { format!("{number:#x}") }
}

/// The maximum number of initial shards. It is limited because every node builds all their descriptors at each
/// start.
pub const INITIAL_SHARDS_MAX: u32 = 200_000;

/// The bootstrap settings, from which the initial shards of a cluster are computed. They can never change, because
/// different settings would produce different shards.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Founding {
    /// The founders (the nodes that bootstrap the cluster), in ascending order.
    pub members: Vec<NodeId>,
    /// The number of initial shards.
    pub shards: u32,
    /// The number of replicas of each shard.
    pub replication: u32,
    /// The start keys of all shards except the first, in ascending order. If this is empty, the key space is
    /// divided evenly.
    pub boundaries: Vec<Vec<u8>>,
}

impl Founding {
    /// Computes the descriptors of the initial shards, with sequential ids. A cluster with many cores replaces some
    /// of them (`initial_ids.rs`).
    pub fn descriptors(&self) -> Vec<Descriptor> {
        let mut shards = pre_split(&self.members, self.shards, self.replication as usize);
        for (at, key) in (1..shards.len()).zip(&self.boundaries) {
            shards[at].range.start = key.clone().into();
            shards[at - 1].range.end = key.clone().into();
        }
        shards
    }

    /// Encodes the boundaries as they are stored in the boot record.
    pub(crate) fn boundary_bytes(&self) -> impl Iterator<Item = u8> {
        self.boundaries
            .iter()
            .flat_map(|key| (key.len() as u32).to_le_bytes().into_iter().chain(key.iter().copied()))
    }
}

impl fmt::Display for Founding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { members, shards, replication, boundaries } = self;
        let members: Vec<String> = members.iter().map(NodeId::to_string).collect();
        write!(f, "members {}, {shards} shards, {replication} replicas of each", members.join(" "))?;
        let keys = Vec::from_iter(boundaries.iter().map(|key| escape(key)));
        if keys.is_empty() { Ok(()) } else { write!(f, ", boundaries \"{}\"", keys.join(",")) }
    }
}

/// How far a node has come in bootstrapping its cluster. `worker/startup/bootstrap.rs` describes the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
#[repr(u32)]
pub enum BootstrapStage {
    /// The node is creating its replicas of the initial shards, or has done so.
    Bootstrapped = 0,
    /// The node started with an empty directory, and nothing is decided yet.
    New = 1,
    /// The node has seen that no other founder had bootstrapped yet either. It may therefore create its initial
    /// replicas, however late it does so.
    Ready = 2,
    /// The node started with an empty directory when the cluster already existed, so it never creates the initial
    /// shards.
    Joined = 3,
}

impl BootstrapStage {
    fn of_flags(flags: u32) -> Self {
        match flags >> STAGE_SHIFT & 3 {
            0 => Self::Bootstrapped,
            1 => Self::New,
            2 => Self::Ready,
            _ => Self::Joined,
        }
    }

    /// Whether the stage can still change.
    pub fn is_undecided(self) -> bool {
        matches!(self, Self::New | Self::Ready)
    }
}

/// The contents of `node.floe`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BootRecord {
    /// The cluster that the directory belongs to.
    pub cluster: u128,
    /// The node that the directory belongs to.
    pub node: NodeId,
    /// The settings from which the initial shards were computed.
    pub founding: Founding,
    /// How far the node has come in bootstrapping the cluster.
    pub stage: BootstrapStage,
    /// The core count for which the initial shards' ids are chosen, or 0 if they are sequential. It is a proposal
    /// until the stage is final. A node that is not a founder has 0, and learns the ids from its peers.
    pub id_cores: u16,
    /// The directory id, chosen at random at the first start. Every WAL segment carries it.
    pub store_uuid: u128,
    /// Incremented at every start. It is higher than the boot epoch of any stream, and is durable before the node
    /// sends anything.
    pub boot_epoch: u64,
    /// Whether all the node's initial shards are durable in the WAL.
    pub settled: bool,
    /// Whether the directory is known to have been created by a release that supports splits.
    pub knew_splits: bool,
    /// Whether release 0.6 may open the directory. Once this is false, it stays false.
    pub may_roll_back: bool,
    /// Whether each of the [settled streams](BootRecord::settled_streams) is known to have a frame.
    pub has_frames: bool,
    /// Whether the last start has created a progress file.
    pub has_progress: bool,
    /// The stream sets, oldest first. The last one is in use, and the others are waiting to be removed.
    pub sets: Vec<StreamSet>,
}

impl BootRecord {
    /// The stream set in use.
    pub fn current(&self) -> StreamSet {
        *self.sets.last().expect("both constructors add a stream set")
    }

    /// The stream sets of earlier core counts, which may still hold data.
    pub fn old_sets(&self) -> &[StreamSet] {
        &self.sets[..self.sets.len() - 1]
    }

    /// All streams that the directory may have, each with its subdirectory.
    #[doc(hidden)]
    pub fn stream_dirs(&self) -> impl Iterator<Item = (floe_wal::disk::DiskPath, u32)> {
        let streams = self.sets.iter().flat_map(StreamSet::ids);
        streams.map(|stream| (format!("wal/{}", stream_name(stream)).into(), stream))
    }

    /// The streams in which the node has last settled, and without which it must not start. Those of any later set may
    /// not have been created yet.
    pub fn settled_streams(&self) -> impl Iterator<Item = u32> + use<> {
        self.settled.then_some(self.sets[0]).into_iter().flat_map(|set| set.ids())
    }

    /// Whether a stream has lost its log, given the number of its frames and whether a segment begins a log at all.
    pub fn has_lost(&self, stream: u32, frames: u64, has_segment: bool) -> bool {
        let is_empty = frames == 0 && (self.has_frames || !has_segment);
        is_empty && self.settled_streams().any(|settled| settled == stream)
    }

    /// The oldest version that can hold the record.
    fn format_version(&self) -> u32 {
        if !self.may_roll_back {
            VERSION_WITHOUT_ROLLBACK
        } else if self.id_cores > 0 {
            VERSION_WITH_ID_CORES
        } else if self.founding.boundaries.is_empty() {
            VERSION
        } else {
            VERSION_WITH_BOUNDARIES
        }
    }

    /// Encodes the record as the contents of the file.
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(128);
        out.put_slice(MAGIC);
        out.put_u32_le(self.format_version());
        let flags = if self.settled { FLAG_SETTLED } else { 0 }
            | if self.knew_splits { FLAG_KNEW_SPLITS } else { 0 }
            | if self.has_frames { FLAG_HAS_FRAMES } else { 0 }
            | if self.has_progress { FLAG_HAS_PROGRESS } else { 0 };
        out.put_u32_le(flags | (self.stage as u32) << STAGE_SHIFT);
        out.put_u128_le(self.cluster);
        out.put_u64_le(self.node.0);
        out.put_u128_le(self.store_uuid);
        out.put_u64_le(self.boot_epoch);
        out.put_u32_le(u32::try_from(self.sets.len()).expect("old sets are dropped on every start"));
        let Founding { members, shards, replication, .. } = &self.founding;
        out.put_u32_le(u32::try_from(members.len()).expect("each member is in the configuration"));
        out.put_u32_le(*shards);
        out.put_u32_le(*replication);

        for set in &self.sets {
            out.put_u32_le(set.first);
            out.put_u16_le(set.cores);
            out.put_u16_le(0);
        }
        for member in members {
            out.put_u64_le(member.0);
        }
        out.extend(self.founding.boundary_bytes());
        if self.format_version() >= VERSION_WITH_ID_CORES {
            out.put_u16_le(self.id_cores);
        }

        out.put_u32_le(crc(&out));
        out.freeze()
    }

    /// Decodes the contents of the file. Never panics, whatever the input.
    ///
    /// # Errors
    /// The file is corrupt or has an unknown version.
    pub fn decode(bytes: &[u8]) -> Result<Self, BootRecordError> {
        const FIXED_LEN: usize = 8 + 4 + 4 + 16 + 8 + 16 + 8 + 4 + 4 + 4 + 4;
        if bytes.len() < FIXED_LEN + 4 || !bytes.starts_with(MAGIC) {
            return Err(BootRecordError::Magic);
        }
        let (body, mut tail) = bytes.split_at(bytes.len() - 4);
        if tail.get_u32_le() != crc(body) {
            return Err(BootRecordError::Checksum);
        }

        let mut rest = &body[8..];
        let version = rest.get_u32_le();
        if !(VERSION..=VERSION_WITHOUT_ROLLBACK).contains(&version) {
            return Err(BootRecordError::Version(version));
        }

        let flags = rest.get_u32_le();
        let settled = flags & FLAG_SETTLED != 0;
        let stage = BootstrapStage::of_flags(flags);
        let cluster = rest.get_u128_le();
        let node = NodeId(rest.get_u64_le());
        let store_uuid = rest.get_u128_le();
        let boot_epoch = rest.get_u64_le();
        let set_count = rest.get_u32_le() as usize;
        let members = rest.get_u32_le() as usize;
        let shards = rest.get_u32_le();
        let replication = rest.get_u32_le();
        let mut id_cores = 0;
        if version >= VERSION_WITH_ID_CORES
            && let Some((before, last)) = rest.split_last_chunk()
        {
            id_cores = u16::from_le_bytes(*last);
            rest = before;
        }
        // Check the counts against the remaining length before allocating. Version 2 ends after the members, and
        // version 3 must continue with boundaries.
        let boundary_bytes = rest.len().checked_sub((set_count + members) * 8);
        let has_valid_length = boundary_bytes.is_some_and(|boundary_bytes| match version {
            VERSION => boundary_bytes == 0,
            VERSION_WITH_BOUNDARIES => boundary_bytes > 0,
            VERSION_WITH_ID_CORES => id_cores > 0,
            _ => true,
        });
        if set_count == 0 || !has_valid_length {
            return Err(BootRecordError::Length { sets: set_count, members, bytes: rest.len() });
        }

        let mut sets = Vec::with_capacity(set_count);
        for _ in 0..set_count {
            sets.push(StreamSet { first: rest.get_u32_le(), cores: rest.get_u16_le() });
            rest.advance(2);
        }
        let members = (0..members).map(|_| NodeId(rest.get_u64_le())).collect();
        let mut boundaries = Vec::new();
        while !rest.is_empty() {
            let key = rest.try_get_u32_le().ok().and_then(|len| rest.split_off(..len as usize));
            boundaries.push(key.ok_or(BootRecordError::TruncatedBoundary)?.to_vec());
        }

        let founding = Founding { members, shards, replication, boundaries };
        let knew_splits = flags & FLAG_KNEW_SPLITS != 0;
        Ok(Self {
            cluster,
            node,
            founding,
            stage,
            id_cores,
            store_uuid,
            boot_epoch,
            settled,
            knew_splits,
            may_roll_back: version < VERSION_WITHOUT_ROLLBACK,
            has_frames: flags & FLAG_HAS_FRAMES != 0,
            has_progress: flags & FLAG_HAS_PROGRESS != 0,
            sets,
        })
    }
}

/// The name of a stream's directory under `wal/`.
pub fn stream_name(stream: u32) -> String {
    format!("{stream:08x}")
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn record() -> BootRecord {
        BootRecord {
            cluster: 7,
            node: NodeId(3),
            founding: Founding {
                members: [3, 4, 7].map(NodeId).to_vec(),
                shards: 8,
                replication: 2,
                boundaries: Vec::new(),
            },
            stage: BootstrapStage::Joined,
            id_cores: 0,
            store_uuid: 9,
            boot_epoch: 4,
            settled: true,
            knew_splits: true,
            may_roll_back: true,
            has_frames: true,
            has_progress: true,
            sets: vec![StreamSet { first: 1, cores: 2 }, StreamSet { first: 3, cores: 4 }],
        }
    }

    #[test]
    fn record_round_trips_in_every_stage() {
        for stage in
            [BootstrapStage::Bootstrapped, BootstrapStage::New, BootstrapStage::Ready, BootstrapStage::Joined]
        {
            for settled in [false, true] {
                let record = BootRecord { stage, settled, ..record() };
                assert_eq!(BootRecord::decode(&record.encode()), Ok(record));
            }
        }
    }

    #[test]
    fn record_has_version_5_unless_the_node_may_roll_back() {
        for boundaries in [Vec::new(), vec![b"m".to_vec()]] {
            for (may_roll_back, id_cores, version) in [(true, 32, 4u32), (false, 32, 5), (false, 0, 5)] {
                let founding = Founding { boundaries: boundaries.clone(), ..record().founding };
                let record = BootRecord { founding, id_cores, may_roll_back, ..record() };
                let bytes = record.encode();
                assert_eq!(bytes[8..12], version.to_le_bytes());
                assert_eq!(BootRecord::decode(&bytes), Ok(record));
            }
        }
    }

    /// Release 0.1 bootstrapped the cluster at its first start and recorded no stage. This is such a record, for node
    /// 3 of nodes 1 to 3 in cluster 7.
    #[test]
    fn record_without_a_stage_decodes_as_bootstrapped() {
        for settled in [0, 1] {
            let mut bytes = b"FLOENODE".to_vec();
            bytes.extend([2, settled].map(u32::to_le_bytes).concat());
            bytes.extend([7_u128.to_le_bytes().to_vec(), 3_u64.to_le_bytes().to_vec()].concat());
            bytes.extend([9_u128.to_le_bytes().to_vec(), 1_u64.to_le_bytes().to_vec()].concat());
            // Stream sets, members, shards, replicas of each; the set: stream 1, one core.
            bytes.extend([1, 3, 8, 3, 1, 1].map(u32::to_le_bytes).concat());
            bytes.extend([1, 2, 3].map(u64::to_le_bytes).concat());
            bytes.extend(crc(&bytes).to_le_bytes());
            let record = BootRecord::decode(&bytes).unwrap();
            assert_eq!((record.stage, record.settled), (BootstrapStage::Bootstrapped, settled == 1));
            assert_eq!(record.encode(), bytes);
        }
    }

    #[test]
    fn decoding_rejects_every_bit_flip_and_truncation() {
        let bytes = record().encode();
        for bit in 0..bytes.len() * 8 {
            let mut corrupted = bytes.to_vec();
            corrupted[bit / 8] ^= 1 << (bit % 8);
            assert!(BootRecord::decode(&corrupted).is_err(), "bit {bit}");
        }
        for len in 0..bytes.len() {
            assert!(BootRecord::decode(&bytes[..len]).is_err(), "truncated to {len} bytes");
        }
    }
}
