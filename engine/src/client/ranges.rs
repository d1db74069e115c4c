//! A client's requests about the boundaries of shards.

use super::cluster::misfit;
use super::{Call, Client};
use crate::error::{ClusterError, WriteError};
use floe_core::op::Reply;
use floe_core::placement::{MetaReply, MetaRequest};
use floe_core::routing::routing_table::Position;
use std::collections::BTreeSet;

impl Client {
    pub(super) fn ask_to_split(&self, keys: &[impl AsRef<[u8]>]) -> Call<(), ClusterError> {
        // Pages of the reply count the keys in their order.
        let keys = BTreeSet::from_iter(keys.iter().map(|key| key.as_ref().to_vec()));
        self.ask(MetaRequest::SplitAt(None, Vec::from_iter(keys)), |reply| {
            decide_ranges(reply, "a split is still under way,")
        })
    }

    pub(super) fn ask_to_merge(&self, key: &[u8]) -> Call<(), ClusterError> {
        self.ask(MetaRequest::Merge(None, key.to_vec()), |reply| {
            decide_ranges(reply, "the merge waits for both shards to have a leader, no move and no locks;")
        })
    }

    /// Those of the keys at which shards may merge by themselves.
    pub(crate) fn automatic_among(&self, keys: &[Vec<u8>]) -> Call<Vec<Vec<u8>>, ClusterError> {
        self.ask(MetaRequest::AutomaticAmong(keys.to_vec()), |reply| match reply.into_meta()? {
            MetaReply::Automatic(keys) => Ok(keys),
            _ => Err(misfit()),
        })
    }

    /// Lets shards merge by themselves at these keys.
    #[doc(hidden)]
    pub fn make_automatic(&self, keys: &[Vec<u8>]) -> Call<(), ClusterError> {
        self.ask(MetaRequest::MakeAutomatic(keys.to_vec()), |reply| Ok(reply.into_meta().map(drop)?))
    }

    /// The error for a batch across a boundary. A remote client looks whether that is still there, for the next call.
    pub(super) fn spans_shards(&self, boundary: bytes::Bytes) -> WriteError {
        self.caller().port.look_up(Position::At(boundary.clone()), self.deadline());
        WriteError::SpansShards { boundary }
    }
}

/// The outcome of a split or a merge. `guess` is the likely reason if no answer has come.
fn decide_ranges(reply: Reply, guess: &str) -> Result<(), ClusterError> {
    match reply.into_meta().map_err(ClusterError::from) {
        Ok(MetaReply::Ranges(..)) => Ok(()),
        Ok(_) => Err(misfit()),
        Err(ClusterError::Unanswered(why)) => Err(ClusterError::Unanswered(format!("{guess} or {why}"))),
        Err(error) => Err(error),
    }
}
