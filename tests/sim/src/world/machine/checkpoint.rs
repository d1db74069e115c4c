//! A model store's checkpoint: a snapshot that contains the state itself, and leaves the tree unchanged. The durable
//! store's checkpoint contains only the rows that its tree lacks, but that makes no difference to the shard layer.

use super::model_store::decode_full_snapshot;
use bytes::Bytes;
use floe_raft::Index;
use floe_shard::{Dump, MemoryStore, StateMachine};
use std::io::{self, Write};

const MAGIC: &[u8; 8] = b"SHELFCHK";

/// A state, and the tree that lags behind it until the next flush.
pub(super) struct Checkpoint {
    /// `None` if nothing has been flushed yet.
    pub(super) tree: Option<u64>,
    pub(super) index: Index,
    /// The bytes of the commands since the tree's last flush.
    pub(super) written_bytes: u64,
    pub(super) hash: u64,
    pub(super) rows: MemoryStore,
}

impl Checkpoint {
    pub(super) fn decode(body: &Bytes) -> Option<Self> {
        let [tree, index, written_bytes] =
            body.strip_prefix(MAGIC)?.as_chunks().0.first_chunk()?.map(u64::from_le_bytes);
        let (hash, rows) = decode_full_snapshot(&body.slice(32..))?;
        Some(Self { tree: (tree > 0).then_some(tree), index, written_bytes, hash, rows })
    }
}

impl Dump for Checkpoint {
    fn write(self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
        let numbers = [self.tree.unwrap_or(0), self.index, self.written_bytes, self.hash];
        out.write_all(MAGIC)?;
        out.write_all(numbers.map(u64::to_le_bytes).as_flattened())?;
        self.rows.dump().write(out)
    }
}
