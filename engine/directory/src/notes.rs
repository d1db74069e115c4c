//! Small metadata files ("notes") in which a node persists what it knows about its cluster. Each file is replaced
//! atomically and has this format:
//!
//! ```text
//! | "floemet2" to "floemet4" | rkyv archive | CRC-32C of all before, 4 bytes, little-endian |
//! ```

use floe_core::placement::recovery::{Losses, StoredPlan, lost_node_message};
use floe_core::placement::{Registry, unpack};
use floe_core::protocol::codec::checksum;
use floe_core::seam::Failure;
use floe_os::vfs::DataPath;
use floe_shard::NodeId;
use std::io;

/// A file name, and the function that decodes the file's contents.
pub struct Note<T>(pub &'static str, fn(&[u8]) -> Option<T>);

/// The node's copy of the registry.
pub const REGISTRY_COPY: Note<Registry> = Note("cluster.floe", Registry::decode);
/// The plan of the last recovery from a lost majority, including the nodes that it barred.
pub const RECOVERY: Note<StoredPlan> = Note("recovery.floe", unpack);
/// The cluster's origin (its unique identity), and the nodes that this node knows to have been declared lost.
pub const LOSSES: Note<(u128, Losses)> = Note("lost.floe", unpack);
/// The store id that the node uses in its join request.
pub const JOIN: Note<u128> = Note("join.floe", unpack);

/// A file with this magic or a later one may contain data that only a later release can decode.
const MAGIC_NEWEST: &[u8] = b"floemet4";

/// Why the file `name` prevents the node from starting.
#[derive(Debug, thiserror::Error)]
pub enum NoteError {
    #[error("{name} can't be read: {error}")]
    Read { name: &'static str, error: io::Error },
    #[error("a newer release wrote {name}: start the node with that release")]
    NewerRelease { name: &'static str },
    /// The file says that a recovery has declared this node lost.
    #[error("{name}: {}", lost_node_message(*node))]
    NodeLost { name: &'static str, node: NodeId },
}

impl From<NoteError> for Failure {
    fn from(error: NoteError) -> Self {
        Self::Boot(error.to_string())
    }
}

/// Reads a note. Returns `None` if the file is missing or corrupt, which is safe because the node can learn its
/// contents from the cluster again.
pub fn read<T>(dir: &DataPath, Note(name, decode): Note<T>) -> Result<Option<T>, NoteError> {
    let bytes = match dir.join(name).read() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        read => read.map_err(|error| NoteError::Read { name, error })?,
    };
    let verified = bytes.split_last_chunk().filter(|(body, crc)| checksum(body).to_le_bytes() == **crc);
    let decoded = verified.and_then(|(body, _)| decode(body));
    if decoded.is_none() {
        // A valid checksum with contents that cannot be decoded indicates a newer format, not corruption.
        if name == REGISTRY_COPY.0
            && verified.is_some_and(|(body, _)| body.starts_with(b"floemet") && body >= MAGIC_NEWEST)
        {
            return Err(NoteError::NewerRelease { name });
        }
        tracing::warn!("{name} is corrupt, so the node continues without it");
    }
    Ok(decoded)
}

pub fn write<T>(dir: &DataPath, Note(name, _): Note<T>, packed: &[u8]) -> io::Result<()> {
    dir.join(name).replace(&[packed, &checksum(packed).to_le_bytes()].concat())
}
