//! What a client and a node tell each other beside requests and answers: frames of kind 1.
//!
//! The map and the status must fit into one frame here. From protocol 6 on, clients ask for them in pages
//! (`control/listing.rs`).

use super::{CodecError, FrameKind, decode_archive, encode_archive};
use floe_shard::Descriptor;
use rkyv::{Archive, Deserialize, Serialize};

/// One message about the node itself. A client asks, a node tells.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum Info {
    /// Client: who is in the cluster, and which shard is where?
    AskMap {
        /// The version of the map that the client has; 0 = none.
        known: u64,
    },
    /// Client: what is your status?
    AskStatus,
    /// Client: a node has lost its data directory; accept it with a new one.
    ForgetStore {
        /// The node.
        node: u64,
    },
    /// Node: the answer to `AskMap`.
    Map(MapInfo),
    /// Node: the answer to `AskStatus`.
    Status(NodeStatus),
    /// Node: the answer to `ForgetStore`.
    Forgotten {
        /// Why the old directory id is kept; empty if it was forgotten.
        refusal: String,
    },
}

/// The cluster as one node knows it.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct MapInfo {
    /// Ids of all nodes.
    pub nodes: Vec<u64>,
    /// Their addresses; parallel to `nodes`.
    pub addresses: Vec<String>,
    /// Changes when the shards change; never 0.
    pub version: u64,
    /// Descriptors of all shards, encoded, in order of their keys; none if the client knows this version.
    pub shards: Vec<Vec<u8>>,
    /// The leading node of each shard, in order of the shards' keys; 0 = unknown.
    pub leaders: Vec<u64>,
    /// How many replicas each shard should have.
    pub replication: u32,
}

impl MapInfo {
    /// The version of a map with these shards: equal on nodes whose maps have the same ranges, and never 0.
    #[doc(hidden)]
    pub fn version_of<'a>(shards: impl Iterator<Item = &'a Descriptor>) -> u64 {
        let numbers = shards.flat_map(|descriptor| [descriptor.shard.0, descriptor.epoch.range]);
        numbers
            .fold(0, |sum: u64, number| (sum.rotate_left(29) ^ number).wrapping_mul(0x9E37_79B9_7F4A_7C15))
            .max(1)
    }
}

/// The status of a node, with its cores and replicas.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeStatus {
    /// Its id.
    pub node: u64,
    /// How often it was started.
    pub boot_epoch: u64,
    /// Milliseconds since it was started.
    pub uptime_ms: u64,
    /// Its cores, in order.
    pub cores: Vec<CoreStatus>,
    /// Its replicas, in order of shard.
    pub shards: Vec<ReplicaStatus>,
}

/// The status of one core. Counts are since the node's start.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct CoreStatus {
    /// Whether the core runs. It doesn't while it starts, nor after its disk or its log has failed.
    pub runs: bool,
    /// Bytes of its log's segment files.
    pub log_disk_bytes: u64,
    /// Bytes that wait for their write to the log.
    pub log_queued_bytes: u64,
    /// Requests under way.
    pub requests_pending: u64,
    /// Requests taken in from this node's clients.
    pub requests: u64,
    /// Requests refused because a bound was reached.
    pub busy: u64,
    /// Elections that its replicas began.
    pub elections: u64,
}

/// The status of one replica.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplicaStatus {
    /// The shard.
    pub shard: u64,
    /// The core that owns it on this node.
    pub core: u16,
    /// The replica's id.
    pub replica: u64,
    /// Its term.
    pub term: u64,
    /// The leading node, as seen from here; 0 = unknown.
    pub leader: u64,
    /// Whether this replica leads.
    pub is_leader: bool,
    /// Highest index known to be committed.
    pub commit: u64,
    /// Index of the last entry applied.
    pub applied: u64,
    /// Index of the last entry of the log.
    pub last: u64,
    /// Index up to which the state is flushed to disk.
    pub flushed: u64,
    /// Bytes of log in memory.
    pub log_bytes: u64,
    /// Size of the state, roughly, in bytes.
    pub size_bytes: u64,
    /// Why the replica takes no part in its group, or doesn't apply committed entries; empty if it does both.
    pub fault: String,
    /// Nodes of the shard's voters, by the last membership change that was applied here.
    pub voters: Vec<u64>,
    /// Nodes of its other members: learners, and replicas that are being added or removed.
    pub others: Vec<u64>,
}

pin! {
    ArchivedInfo = 56, 8;
    ArchivedMapInfo = 48, 8;
    ArchivedNodeStatus = 40, 8;
    ArchivedCoreStatus = 56, 8;
    ArchivedReplicaStatus = 120, 8;
}

/// Encodes one frame; `None` if it would be over [`FRAME_BYTES_MAX`](super::FRAME_BYTES_MAX).
pub fn encode_info(info: &Info) -> Option<Vec<u8>> {
    encode_archive(FrameKind::Info, info)
}

/// Decodes a body whose checksum was checked, aligned to 8.
///
/// # Errors
/// Names what is wrong; the connection it came from should be closed.
pub fn decode_info(body: &[u8]) -> Result<Info, CodecError> {
    decode_archive(body)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::codec::{HEADER_LEN, check_body, parse_client_header, parse_header};
    use rkyv::util::AlignedVec;

    fn infos() -> [Info; 6] {
        let core = CoreStatus { runs: true, log_disk_bytes: 1, busy: 2, ..CoreStatus::default() };
        let replica = ReplicaStatus {
            shard: 3,
            core: 4,
            fault: "broken".into(),
            voters: vec![5, 6],
            ..Default::default()
        };
        let (cores, shards) = (vec![core; 2], vec![replica; 3]);
        let map = MapInfo {
            nodes: vec![1, 2],
            addresses: vec!["one:1".into(), "two:2".into()],
            version: 9,
            shards: vec![vec![1, 2, 3], Vec::new()],
            leaders: vec![0, 2],
            replication: 3,
        };
        let status = NodeStatus { node: 5, boot_epoch: 6, uptime_ms: 7, cores, shards };
        let (forget, forgotten) =
            (Info::ForgetStore { node: 8 }, Info::Forgotten { refusal: "it is a member".into() });
        [Info::AskMap { known: 3 }, Info::AskStatus, Info::Map(map), Info::Status(status), forget, forgotten]
    }

    fn aligned(bytes: &[u8]) -> AlignedVec {
        let mut body = AlignedVec::with_capacity(bytes.len());
        body.extend_from_slice(bytes);
        body
    }

    #[test]
    fn what_is_told_comes_back_and_is_no_frame_between_cores() {
        for info in infos() {
            let frame = encode_info(&info).expect("it is small");
            let header = frame[..HEADER_LEN].try_into().expect("a header's length");
            let (head, kind) = parse_client_header(&header).expect("it was just made");
            assert_eq!(kind, FrameKind::Info);
            assert_eq!(parse_header(&header), Err(CodecError::Kind(FrameKind::Info as u8)));
            let body = aligned(&frame[HEADER_LEN..]);
            check_body(&head, &body).expect("it was just made");
            assert_eq!(decode_info(&body), Ok(info));
        }
    }

    #[test]
    fn spoiled_bytes_are_an_error_or_another_info_and_no_panic() {
        let mut refused = 0;
        for info in infos() {
            let frame = encode_info(&info).expect("it is small");
            let body = &frame[HEADER_LEN..];
            (0..body.len()).for_each(|len| drop(decode_info(&aligned(&body[..len]))));
            for at in 0..body.len() {
                for change in [1, 0x80, 0xFF] {
                    let mut spoiled = aligned(body);
                    spoiled[at] ^= change;
                    refused += u32::from(decode_info(&spoiled).is_err());
                }
            }
        }
        assert!(refused > 100, "{refused}");
    }
}
