//! The lookups with which a client learns about members, ranges, leaders and a node's status.
//! Responses are paged, so no message grows with the number of shards.
//!
//! | lookup | response | when a client sends it |
//! |---|---|---|
//! | `Members` | `Members`, which the node also pushes at each change | on a new connection, and with each heartbeat |
//! | `Ranges` | one page | when a key falls into a gap in the client's map |
//! | `Leaders` | `Leaders` | as its heartbeat, for the shards that it has used |
//! | `Status` | all pages of one status | for `ask_status` |

use super::ControlMessage;
use crate::protocol::codec::NodeStatus;
use floe_shard::{BadDescriptor, Descriptor, KeyRange};
use rkyv::{Archive, Deserialize, Serialize};

/// A page ends with the entry that brings it to this many bytes.
pub const PAGE_BYTES: usize = 256 << 10;
/// The maximum number of shards in a [`Lookup::Leaders`].
pub const LEADERS_MAX: usize = 4096;

/// What a client asks for.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum Lookup {
    /// Asks for the cluster's nodes.
    Members,
    /// Asks for the shards between `start` and `end`. The page begins with the shard that owns the key `from` and
    /// extends upwards. If there is room left, it also extends downwards. Without `from`, it extends downwards from
    /// `end`.
    Ranges { start: Vec<u8>, end: Vec<u8>, from: Option<Vec<u8>> },
    /// Asks who leads these shards, and whether they have split. Each id comes with the range epoch that the client
    /// knows.
    Leaders(Vec<(u64, u64)>),
    /// Asks for the node's status.
    Status,
}

/// A node's response to a lookup.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum Listing {
    Members(Members),
    /// Adjacent shards or gaps, in key order.
    Ranges(Page),
    /// Each shard's id with its leader, or 0 if that is unknown, and a page of the shards that have split.
    Leaders {
        leaders: Vec<(u64, u64)>,
        split: Page,
    },
    /// The node's status, with the next page of its replicas.
    Status {
        page: NodeStatus,
        is_last: bool,
    },
}

/// The nodes of a cluster, as one of them knows them.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct Members {
    /// The version of that node's copy of the registry, or 0 if it has none or does not report it.
    pub version: u64,
    /// The number and address of each node.
    pub nodes: Vec<(u64, String)>,
    /// How many replicas each shard should have.
    pub replication: u32,
}

/// A page of shards.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct Page {
    /// Each shard's encoded descriptor with its leader, or 0 if that is unknown.
    pub shards: Vec<(Vec<u8>, u64)>,
}

impl Lookup {
    /// Asks for the shard that owns `key` and the shards after it.
    pub fn ranges_from(key: &[u8]) -> Self {
        Self::Ranges { start: key.to_vec(), end: Vec::new(), from: Some(key.to_vec()) }
    }

    /// Encodes one frame. Returns `None` if it would be too long.
    pub fn encode(self) -> Option<Vec<u8>> {
        ControlMessage::Lookup(self).encode()
    }
}

impl Listing {
    /// Encodes one frame. Returns `None` if it would be too long.
    pub fn encode(self) -> Option<Vec<u8>> {
        ControlMessage::Listing(self).encode()
    }
}

impl Page {
    pub fn descriptors(&self) -> Result<Vec<Descriptor>, BadDescriptor> {
        self.shards.iter().map(|(bytes, _)| Descriptor::decode(bytes)).collect()
    }
}

/// The key range that a list of adjacent shards covers. Returns `None` if the list is empty or the shards are not
/// adjacent.
pub fn span_of(shards: &[Descriptor]) -> Option<KeyRange> {
    let are_adjacent = |[a, b]: &[Descriptor; 2]| !a.range.end.is_empty() && a.range.end == b.range.start;
    let start = shards.first()?.range.start.clone();
    let end = shards.last()?.range.end.clone();
    shards.array_windows().all(are_adjacent).then_some(KeyRange { start, end })
}
