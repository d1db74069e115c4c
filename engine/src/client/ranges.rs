//! A client's requests that split and merge shards.

use super::cluster::mismatched_response;
use super::{Call, Client};
use crate::error::{ClusterError, WriteError};
use floe_core::op::Response;
use floe_core::placement::{MetaRequest, MetaResponse};
use floe_core::routing::routing_table::Position;
use std::collections::BTreeSet;

impl Client {
    pub(super) fn request_split(&self, keys: &[impl AsRef<[u8]>]) -> Call<(), ClusterError> {
        // The response is paged by position in the key list, so the keys must be sorted and unique.
        let keys = BTreeSet::from_iter(keys.iter().map(|key| key.as_ref().to_vec()));
        self.ask(MetaRequest::SplitAt(None, Vec::from_iter(keys)), |response| {
            decide_ranges(response, "a split is still in progress,")
        })
    }

    pub(super) fn request_merge(&self, key: &[u8]) -> Call<(), ClusterError> {
        self.ask(MetaRequest::Merge(None, key.to_vec()), |response| {
            decide_ranges(response, "the merge waits for both shards to have a leader, no move and no locks;")
        })
    }

    /// Returns those of the keys that are boundaries at which shards may be merged automatically.
    pub(crate) fn automatic_among(&self, keys: &[Vec<u8>]) -> Call<Vec<Vec<u8>>, ClusterError> {
        self.ask(MetaRequest::AutomaticAmong(keys.to_vec()), |response| {
            match response.into_admin_result()? {
                MetaResponse::Automatic(keys) => Ok(keys),
                _ => Err(mismatched_response()),
            }
        })
    }

    /// Allows shards to be merged automatically at these boundaries.
    #[doc(hidden)]
    pub fn make_automatic(&self, keys: &[Vec<u8>]) -> Call<(), ClusterError> {
        self.ask(MetaRequest::MakeAutomatic(keys.to_vec()), |response| response.into_admin_result().map(drop))
    }

    /// Builds the error for a batch that crosses a shard boundary. A remote client also looks the boundary up
    /// again, in case a merge has removed it, so that the next call can succeed.
    pub(super) fn spans_shards(&self, boundary: bytes::Bytes) -> WriteError {
        self.caller().port.look_up(Position::At(boundary.clone()), 0, self.deadline());
        WriteError::SpansShards { boundary }
    }
}

/// Converts the response to a split or a merge. `guess` is the likely reason to report if there was no response.
fn decide_ranges(response: Response, guess: &str) -> Result<(), ClusterError> {
    match response.into_admin_result() {
        Ok(MetaResponse::Ranges(..)) => Ok(()),
        Ok(_) => Err(mismatched_response()),
        Err(ClusterError::Unanswered(why)) => Err(ClusterError::Unanswered(format!("{guess} or {why}"))),
        Err(error) => Err(error),
    }
}
