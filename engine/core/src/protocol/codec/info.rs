//! Info frames (kind 1), with which a client asks a node to forget another node's directory id. This module also has
//! the status of a node and its shard map, which clients fetch in pages (`control/listing.rs`).

use super::{CodecError, FrameKind, decode_archive, encode_archive};
use floe_shard::Descriptor;
use rkyv::{Archive, Deserialize, Serialize};

/// A client's request about the node itself, or the node's response.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum Info {
    /// The retired variants keep the numbers of the others, and the size of the type.
    RetiredAskMap,
    RetiredAskStatus,
    /// Reports that another node has lost its data directory, and should be accepted with a new one.
    ForgetStore {
        /// The node.
        node: u64,
    },
    RetiredMap([u64; 6]),
    RetiredStatus,
    /// The response to `ForgetStore`.
    Forgotten {
        /// Why the old directory id was kept. It is empty if the id was forgotten.
        refusal: String,
    },
}

/// The cluster's nodes and shards, as known to one node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MapInfo {
    /// The numbers of all nodes.
    pub nodes: Vec<u64>,
    /// Their addresses, in the same order as `nodes`.
    pub addresses: Vec<String>,
    /// A hash of the shards' ids and range epochs, which changes when shards split or merge. It is never 0.
    pub version: u64,
    /// The encoded descriptors of all shards, in key order.
    pub shards: Vec<Vec<u8>>,
    /// The node that leads each shard, in key order, or 0 if the leader is unknown.
    pub leaders: Vec<u64>,
    /// The number of replicas that each shard should have.
    pub replication: u32,
}

impl MapInfo {
    /// Computes the version of a map with these shards. It is equal on nodes that know the same ranges, and is
    /// never 0.
    #[doc(hidden)]
    pub fn version_of<'a>(shards: impl Iterator<Item = &'a Descriptor>) -> u64 {
        let numbers = shards.flat_map(|descriptor| [descriptor.shard.0, descriptor.epoch.range]);
        numbers
            .fold(0, |sum: u64, number| (sum.rotate_left(29) ^ number).wrapping_mul(0x9E37_79B9_7F4A_7C15))
            .max(1)
    }
}

/// The status of a node, including its cores and replicas.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeStatus {
    /// The node's number.
    pub node: u64,
    /// The node's boot epoch, which increases with every start.
    pub boot_epoch: u64,
    /// The time since the node started, in milliseconds.
    pub uptime_ms: u64,
    /// The status of each core, indexed by core.
    pub cores: Vec<CoreStatus>,
    /// The status of each replica, ordered by shard id.
    pub shards: Vec<ReplicaStatus>,
}

/// The status of one core. Counters start at 0 when the node starts.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct CoreStatus {
    /// Whether the core is running. It is `false` during startup, and after its disk or its write-ahead log (WAL)
    /// has failed.
    pub runs: bool,
    /// The total size of its WAL segment files, in bytes.
    pub log_disk_bytes: u64,
    /// The number of bytes that are waiting to be written to the WAL.
    pub log_queued_bytes: u64,
    /// The number of requests in flight.
    pub requests_pending: u64,
    /// The number of requests received from this node's clients.
    pub requests: u64,
    /// The number of requests that were rejected because a limit was reached.
    pub busy: u64,
    /// The number of elections that its replicas have started.
    pub elections: u64,
}

/// The status of one replica.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplicaStatus {
    /// The shard's id.
    pub shard: u64,
    /// The core that owns the replica on this node.
    pub core: u16,
    /// The replica's id.
    pub replica: u64,
    /// The replica's current Raft term.
    pub term: u64,
    /// The node that this replica believes to be the leader, or 0 if it knows none.
    pub leader: u64,
    /// Whether this replica is the leader.
    pub is_leader: bool,
    /// The highest log index that the replica knows to be committed.
    pub commit: u64,
    /// The index of the last applied entry.
    pub applied: u64,
    /// The index of the last entry in its Raft log.
    pub last: u64,
    /// The log index up to which its state has been flushed to disk.
    pub flushed: u64,
    /// The size of its Raft log in memory, in bytes.
    pub log_bytes: u64,
    /// The approximate size of its state, in bytes.
    pub size_bytes: u64,
    /// Why the replica is not taking part in its Raft group, or is not applying committed entries. It is empty for
    /// a healthy replica.
    pub fault: String,
    /// The nodes of the shard's voters, according to the last membership change that this replica has applied.
    pub voters: Vec<u64>,
    /// The nodes of the shard's other members: learners, and replicas that are being added or removed.
    pub others: Vec<u64>,
}

pin! {
    ArchivedInfo = 56, 8;
    ArchivedNodeStatus = 40, 8;
    ArchivedCoreStatus = 56, 8;
    ArchivedReplicaStatus = 120, 8;
}

/// Encodes one frame. Returns `None` if it would exceed [`FRAME_BYTES_MAX`](super::FRAME_BYTES_MAX).
pub fn encode_info(info: &Info) -> Option<Vec<u8>> {
    encode_archive(FrameKind::Info, info)
}

/// Decodes a body whose checksum has been verified. It must be aligned to 8 bytes.
///
/// # Errors
/// The body is invalid, and its connection should be closed.
pub fn decode_info(body: &[u8]) -> Result<Info, CodecError> {
    decode_archive(body)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::codec::{HEADER_LEN, check_body, parse_client_header, parse_header};
    use rkyv::util::AlignedVec;

    fn infos() -> [Info; 2] {
        [Info::ForgetStore { node: 8 }, Info::Forgotten { refusal: "it is a member".into() }]
    }

    fn aligned(bytes: &[u8]) -> AlignedVec {
        let mut body = AlignedVec::with_capacity(bytes.len());
        body.extend_from_slice(bytes);
        body
    }

    #[test]
    fn info_round_trips_and_is_rejected_between_cores() {
        for info in infos() {
            let frame = encode_info(&info).expect("the info fits into a frame");
            let header = frame[..HEADER_LEN].try_into().expect("a header's length");
            let (head, kind) = parse_client_header(&header).expect("a freshly encoded frame is valid");
            assert_eq!(kind, FrameKind::Info);
            assert_eq!(parse_header(&header), Err(CodecError::Kind(FrameKind::Info as u8)));
            let body = aligned(&frame[HEADER_LEN..]);
            check_body(&head, &body).expect("a freshly encoded frame is valid");
            assert_eq!(decode_info(&body), Ok(info));
        }
    }

    #[test]
    fn decoding_a_corrupted_info_never_panics() {
        let mut rejected = 0;
        for info in infos() {
            let frame = encode_info(&info).expect("the info fits into a frame");
            let body = &frame[HEADER_LEN..];
            for len in 0..body.len() {
                drop(decode_info(&aligned(&body[..len])));
            }
            for at in 0..body.len() {
                for change in [1, 0x80, 0xFF] {
                    let mut corrupted = aligned(body);
                    corrupted[at] ^= change;
                    rejected += u32::from(decode_info(&corrupted).is_err());
                }
            }
        }
        assert!(rejected > 10, "only {rejected} corrupted bodies were rejected");
    }
}
