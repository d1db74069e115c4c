//! Translates a client's requests for a node of release 0.5.

use crate::op::{Op, Transact};
use floe_shard::transaction::Change;
use std::sync::Arc;

impl Op {
    /// Returns the op as release 0.5 expects it, or `None` if it needs no change. That release accepts an append only
    /// with its highest key as the primary key.
    ///
    /// The client still sends its probes to the routing key. That is safe, because an append can only be written if
    /// both keys are in one shard.
    pub fn for_0_5(&self) -> Option<Self> {
        let Self::Transact(transact, queue_entry) = self else { return None };
        // A transaction's appends are its last changes.
        let Change::Append(append) = transact.batch.changes.last()? else { return None };
        let transact = Transact { primary: append.highest_key(), ..Transact::clone(transact) };
        Some(Self::Transact(Arc::new(transact), *queue_entry))
    }
}
