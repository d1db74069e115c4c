//! What a client looks up at a node, from protocol 6 on: members, ranges, leaders and the node's status. No message
//! here grows with the number of shards.
//!
//! | lookup | listing | when a client asks |
//! |---|---|---|
//! | `Members` | `Members`, and again unasked at each change | on a new connection, and with each heartbeat |
//! | `Ranges` | one page | when a call's key lies in a gap of its map |
//! | `Leaders` | `Leaders` | as its heartbeat, for the shards that it has used |
//! | `Status` | pages of one status, all at once | for `ask_status` |

use super::ControlMessage;
use crate::protocol::codec::NodeStatus;
use floe_shard::{Descriptor, KeyRange};
use rkyv::{Archive, Deserialize, Serialize};

/// A page ends with the entry that brings it to this many bytes.
pub const PAGE_BYTES: usize = 256 << 10;
/// Most shards in a [`Lookup::Leaders`].
pub const LEADERS_MAX: usize = 4096;

/// What a client asks for.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum Lookup {
    /// Which nodes are there?
    Members,
    /// Which shards lie between `start` and `end`? The page begins with the shard of the key `from` and goes up. With
    /// the room that is left it goes down. Without `from` it goes down from `end`.
    Ranges { start: Vec<u8>, end: Vec<u8>, from: Option<Vec<u8>> },
    /// Who leads these shards, and have they split? Each id comes with the range epoch that the client knows.
    Leaders(Vec<(u64, u64)>),
    /// How does the node stand?
    Status,
}

/// What a node replies.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum Listing {
    Members(Members),
    /// Neighbouring shards or gaps, in order of their keys.
    Ranges(Page),
    /// Each shard's id with its leading node; 0 = unknown. And a page of those that have split.
    Leaders {
        leaders: Vec<(u64, u64)>,
        split: Page,
    },
    /// The node's status with the next of its replicas.
    Status {
        page: NodeStatus,
        is_last: bool,
    },
}

/// The nodes of a cluster, as one of them knows them.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct Members {
    /// The version of that node's copy of the registry; 0 = it has none, or doesn't tell.
    pub version: u64,
    /// Ids and addresses.
    pub nodes: Vec<(u64, String)>,
    /// How many replicas each shard should have.
    pub replication: u32,
}

/// Some shards.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct Page {
    /// Each one's encoded descriptor, and its leading node; 0 = unknown.
    pub shards: Vec<(Vec<u8>, u64)>,
}

impl Lookup {
    /// Asks for the shards from the one of `key` upwards.
    pub fn ranges_from(key: &[u8]) -> Self {
        Self::Ranges { start: key.to_vec(), end: Vec::new(), from: Some(key.to_vec()) }
    }

    /// Encodes one frame; `None` if it would be too long.
    pub fn encode(self) -> Option<Vec<u8>> {
        ControlMessage::Lookup(self).encode()
    }
}

impl Listing {
    /// Encodes one frame; `None` if it would be too long.
    pub fn encode(self) -> Option<Vec<u8>> {
        ControlMessage::Listing(self).encode()
    }
}

impl Page {
    pub fn descriptors(&self) -> Result<Vec<Descriptor>, String> {
        self.shards
            .iter()
            .map(|(bytes, _)| Descriptor::decode(bytes).map_err(|error| error.to_string()))
            .collect()
    }
}

/// The keys that neighbouring shards have together. `None` if there are no shards, or if they aren't neighbours.
pub fn span_of(shards: &[Descriptor]) -> Option<KeyRange> {
    let joins =
        |pair: &[Descriptor]| !pair[0].range.end.is_empty() && pair[0].range.end == pair[1].range.start;
    let (start, end) = (shards.first()?.range.start.clone(), shards.last()?.range.end.clone());
    shards.windows(2).all(joins).then_some(KeyRange { start, end })
}
