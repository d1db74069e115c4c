//! The *progress file*, `progress.floe`, is a node's evidence that its data directory is complete and current.
//!
//! - Each WAL stream records how far it has come, which exposes a log that has lost its end
//!   (`floe_wal::StreamProgress`).
//! - The node's *tick* counts the seconds of one boot in which a WAL has advanced. Nodes tell each other their durable
//!   ticks, record what they hear, and repeat it in the handshake. A node that is shown a later tick than it ever
//!   reached runs on an older copy of its directory, such as a restored VM snapshot.
//! - The file records its own inode and birth time. If they differ, the directory was copied file by file, and the copy
//!   may be old even though no peer that is up can tell. Its replicas are then *unconfirmed*
//!   (`floe_raft::Raft::mark_unconfirmed`). Losing the file has the same effect.
//!
//! Every boot creates a new file from the previous one (`worker/startup/progress.rs`). It consists of slots
//! (`floe_wal::slots`). The header is written once, and the others are overwritten in pairs while the node runs:
//!
//! ```text
//! | header: whole blocks | NodeState: 2 × 16 KiB | core 0's StreamProgress: 2 × 4 KiB | core 1's ... |
//! ```
//!
//! The header and the node's state are rkyv archives. The header has what was known when the boot began.

mod shared;

pub use shared::NodeProgress;

use crate::boot_record::BootRecord;
use crate::placement::{pack, unpack};
use bytes::Bytes;
use floe_shard::NodeId;
use floe_wal::StreamProgress;
use floe_wal::disk::{BLOCK, DiskPath};
use floe_wal::slots::{SLOT_HEAD, SlotPair, encode_slot, parse_slot};
use rkyv::{Archive, Deserialize, Serialize};
use std::collections::BTreeMap;

pub const FILE: &str = "progress.floe";
const NODE_SLOT_BYTES: usize = 4 * BLOCK;
/// The number of peers whose ticks fit into a slot.
const PEERS_MAX: usize = 300;
/// The number of earlier boots whose final ticks are kept. Peers only remember the latest boot that they have seen.
const BOOTS_MAX: usize = 128;

/// A point in a node's life. The default precedes all real ones.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Tick {
    pub boot_epoch: u64,
    pub count: u64,
}

/// What distinguishes a file from its copies.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct FileIdentity {
    pub inode: u64,
    pub born_at_ns: Option<u64>,
}

/// The part of the file that core 0 keeps up to date.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
struct NodeState {
    tick: Tick,
    /// Whether the directory is a copy whose replicas are not all confirmed yet.
    is_copy: bool,
    /// The latest tick of each peer, by node id and directory id.
    heard: Vec<(u64, u128, Tick)>,
}

#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
struct Header {
    identity: FileIdentity,
    /// The stream of each core.
    own_streams: Vec<u32>,
    /// The last tick of each earlier boot, oldest first.
    final_ticks: Vec<Tick>,
    /// The encoded progress of each stream.
    streams: BTreeMap<u32, Vec<u8>>,
    node: NodeState,
}

/// The contents of a progress file, with the newest value of each pair of slots.
#[derive(Clone, Debug, Default)]
pub struct ProgressFile {
    store_uuid: u128,
    header: Header,
    header_bytes: usize,
}

impl ProgressFile {
    /// Interprets the file of a directory with this boot record. `bytes` is empty if the file is missing. Never panics.
    pub fn load(record: &BootRecord, bytes: &[u8]) -> Self {
        // Release 0.6 does not update the file, so any that it has left behind is out of date.
        let decoded = Self::decode(record.store_uuid, bytes)
            .filter(|file| record.has_progress && file.header.node.tick.boot_epoch >= record.boot_epoch);
        decoded.unwrap_or_else(|| {
            let node = NodeState { is_copy: record.has_progress, ..NodeState::default() };
            Self { header: Header { node, ..Header::default() }, ..Self::default() }
        })
    }

    fn decode(store_uuid: u128, bytes: &[u8]) -> Option<Self> {
        let (_, header) = parse_slot(store_uuid, 0, bytes)?;
        let header_bytes = (SLOT_HEAD + header.len()).next_multiple_of(BLOCK);
        let mut file = Self { store_uuid, header: unpack(header)?, header_bytes };
        if bytes.len() as u64 != file.file_bytes() {
            return None;
        }

        for (core, stream) in (0..).zip(file.header.own_streams.clone()) {
            if let Some(progress) = file.stream_slots(core).read(bytes) {
                file.header.streams.insert(stream, progress.to_vec());
            }
        }
        if let Some(node) = file.node_slots().read(bytes) {
            file.header.node = unpack(node)?;
        }
        // Peers may have heard the tick in a damaged slot.
        file.header.node.tick.count += u64::from(file.node_slots().is_damaged(bytes));
        Some(file)
    }

    /// Compares the file that was read with the one that was written.
    pub(crate) fn check_identity(&mut self, found: FileIdentity) {
        let FileIdentity { inode, born_at_ns } = self.header.identity;
        let is_born_later = born_at_ns.zip(found.born_at_ns).is_some_and(|(written, read)| written != read);
        self.header.node.is_copy |= inode != found.inode || is_born_later;
    }

    /// Returns the file for the boot that `record` describes.
    pub(crate) fn into_next(self, record: &BootRecord) -> Self {
        let mut header = self.header;
        let first_tick = Tick { boot_epoch: record.boot_epoch, count: 0 };
        header.final_ticks.push(std::mem::replace(&mut header.node.tick, first_tick));
        // A boot that ended before it had saved its boot record has the same epoch as this one.
        header.final_ticks.retain(|tick| (1..record.boot_epoch).contains(&tick.boot_epoch));
        header.final_ticks.drain(..header.final_ticks.len().saturating_sub(BOOTS_MAX));
        header.own_streams = record.current().ids().collect();
        header.streams.retain(|stream, _| record.sets.iter().any(|set| set.ids().any(|id| id == *stream)));
        let mut next = Self { store_uuid: record.store_uuid, header, header_bytes: 0 };
        next.header_bytes = next.encode_header(FileIdentity::default()).len();
        next
    }

    /// Encodes the beginning of the file. Its length does not depend on `identity`, and the rest of the file is zeros.
    pub(crate) fn encode_header(&self, identity: FileIdentity) -> Bytes {
        encode_slot(self.store_uuid, 0, 0, &pack(&Header { identity, ..self.header.clone() }))
    }

    pub(crate) fn file_bytes(&self) -> u64 {
        self.stream_offset(self.header.own_streams.len())
    }

    fn stream_offset(&self, core: usize) -> u64 {
        (self.header_bytes + 2 * NODE_SLOT_BYTES + core * 2 * BLOCK) as u64
    }

    fn node_slots(&self) -> SlotPair {
        SlotPair::new(FILE.into(), self.store_uuid, self.header_bytes as u64, NODE_SLOT_BYTES)
    }

    fn stream_slots(&self, core: usize) -> SlotPair {
        SlotPair::new(FILE.into(), self.store_uuid, self.stream_offset(core), BLOCK)
    }

    /// The node's latest tick.
    pub fn tick(&self) -> Tick {
        self.header.node.tick
    }

    /// Whether the directory is a copy whose replicas are not all confirmed yet.
    pub fn is_copy(&self) -> bool {
        self.header.node.is_copy
    }

    /// The latest tick that was heard from a peer with this directory id.
    pub fn heard(&self, peer: NodeId, directory: u128) -> Tick {
        let found = self.header.node.heard.iter().find(|heard| (heard.0, heard.1) == (peer.0, directory));
        found.map_or_default(|&(.., tick)| tick)
    }

    /// What a stream is known to have reached.
    pub fn stream(&self, stream: u32) -> StreamProgress {
        self.header.streams.get(&stream).and_then(|bytes| StreamProgress::decode(bytes)).unwrap_or_default()
    }

    /// All streams that the directory may have, each with its subdirectory and its progress.
    pub fn streams(&self, record: &BootRecord) -> impl Iterator<Item = (DiskPath, u32, StreamProgress)> {
        record.stream_dirs().map(|(dir, stream)| (dir, stream, self.stream(stream)))
    }
}

#[cfg(test)]
mod tests;
