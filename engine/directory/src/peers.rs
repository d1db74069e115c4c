//! Reads and writes `peers.floe`, in which a node records the directory id and the latest boot of each peer.

use floe_core::protocol::codec::is_sealed;
use floe_core::protocol::incarnations::{IncarnationsError, MAGIC, PeerIncarnations};
use floe_core::seam::Failure;
use floe_os::vfs::{DataPath, if_found};
use std::io;

pub const FILE: &str = "peers.floe";
const REMEDY: &str = "Restore it; or, if no node has lost its disk, remove it and it will be recreated";

/// Why the record of peers cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum PeerStoresError {
    /// The file cannot be read.
    #[error("{FILE} can't be used: {0}. {REMEDY}")]
    Read(io::Error),
    /// The file's checksum is correct, but this build cannot decode it.
    #[error("{FILE} can't be used: {0}. {REMEDY}")]
    Decode(IncarnationsError),
    /// The file cannot be replaced.
    #[error("{FILE} can't be written: {0}")]
    Write(io::Error),
}

impl From<PeerStoresError> for Failure {
    fn from(error: PeerStoresError) -> Self {
        Self::Boot(error.to_string())
    }
}

/// Reads the record. A missing or corrupt file counts as empty, because the registry also has each node's directory id
/// and boot epoch, and the peers have their own records.
pub fn read(dir: &DataPath) -> Result<PeerIncarnations, PeerStoresError> {
    match if_found(dir.join(FILE).read()).map_err(PeerStoresError::Read)? {
        Some(bytes) if is_sealed(MAGIC, &bytes) => {
            PeerIncarnations::decode(&bytes).map_err(PeerStoresError::Decode)
        }
        Some(_) => {
            tracing::warn!("{FILE} is corrupt, so it is recreated");
            Ok(PeerIncarnations::default())
        }
        None => Ok(PeerIncarnations::default()),
    }
}

/// Replaces the record atomically and durably.
pub fn write(dir: &DataPath, incarnations: &PeerIncarnations) -> io::Result<()> {
    dir.join(FILE).replace(&incarnations.encode())
}
