//! Calls that split shards, list them, and pin ranges.

use super::cluster::misfit;
use super::{Backend, Call, Client};
use crate::access::routing_table::Position;
use crate::error::ClusterError;
use crate::error::WriteError;
use crate::meta::{Change, MetaRequest, RangePin, Reply};
use floe_shard::{KeyRange, ShardId};
use std::collections::BTreeSet;

impl Client {
    /// Makes `key` the first key of a shard. Done once that shard has a leader, and at once if there is one already.
    /// A split that the cluster has recorded goes on after the deadline, and survives crashes.
    ///
    /// # Errors
    /// The key lies within a [pin](Client::pin) that forbids splits, or the state machine can't split.
    pub async fn split(&self, key: impl AsRef<[u8]>) -> Result<(), ClusterError> {
        self.split_all(&[key]).await
    }

    /// [`Client::split`] on this thread.
    ///
    /// # Errors
    /// As [`Client::split`].
    pub fn split_blocking(&self, key: impl AsRef<[u8]>) -> Result<(), ClusterError> {
        self.split_all_blocking(&[key])
    }

    /// [`Client::split`] for several keys, which is faster than one after another.
    ///
    /// # Errors
    /// As [`Client::split`]. If one key is refused, all are.
    pub async fn split_all(&self, keys: &[impl AsRef<[u8]>]) -> Result<(), ClusterError> {
        self.ask_to_split(keys).await
    }

    /// [`Client::split_all`] on this thread.
    ///
    /// # Errors
    /// As [`Client::split`].
    pub fn split_all_blocking(&self, keys: &[impl AsRef<[u8]>]) -> Result<(), ClusterError> {
        self.ask_to_split(keys).wait()
    }

    fn ask_to_split(&self, keys: &[impl AsRef<[u8]>]) -> Call<(), ClusterError> {
        // Pages of the reply count the keys in their order.
        let keys = BTreeSet::from_iter(keys.iter().map(|key| key.as_ref().to_vec()));
        self.ask(MetaRequest::SplitAt(None, Vec::from_iter(keys)), |reply| {
            match reply.map_err(ClusterError::from) {
                Ok(Reply::Ranges(..)) => Ok(()),
                Ok(_) => Err(misfit()),
                Err(ClusterError::Unanswered(why)) => {
                    Err(ClusterError::Unanswered(format!("a split is still under way, or {why}")))
                }
                Err(error) => Err(error),
            }
        })
    }

    pub(super) fn ask_to_merge(&self, key: &[u8]) -> Call<(), ClusterError> {
        self.ask(MetaRequest::Merge(None, key.to_vec()), |reply| match reply.map_err(ClusterError::from) {
            Ok(Reply::Ranges(..)) => Ok(()),
            Ok(_) => Err(misfit()),
            Err(ClusterError::Unanswered(why)) => Err(ClusterError::Unanswered(format!(
                "the merge waits for both shards to have a leader, no move and no locks; or {why}"
            ))),
            Err(error) => Err(error),
        })
    }

    /// Those of the keys at which shards may merge by themselves.
    pub(crate) fn automatic_among(&self, keys: &[Vec<u8>]) -> Call<Vec<Vec<u8>>, ClusterError> {
        self.ask(MetaRequest::AutomaticAmong(keys.to_vec()), |reply| match reply? {
            Reply::Automatic(keys) => Ok(keys),
            _ => Err(misfit()),
        })
    }

    /// Lets shards merge by themselves at these keys.
    pub(crate) fn make_automatic(&self, keys: &[Vec<u8>]) -> Call<(), ClusterError> {
        self.ask(MetaRequest::MakeAutomatic(keys.to_vec()), |reply| Ok(reply.map(drop)?))
    }

    /// The error for a batch across a boundary. A remote client looks whether that is still there, for the next call.
    pub(super) fn spans_shards(&self, boundary: bytes::Bytes) -> WriteError {
        self.caller().port.look_up(Position::At(boundary.clone()), self.deadline());
        WriteError::SpansShards { boundary }
    }

    /// The shards and their ranges in order of their keys. A split or a merge shows within a few seconds.
    ///
    /// A remote client asks the nodes for them, page by page, and this thread waits for that. If no node answers by the
    /// client's deadline, or none is connected, the result has only the shards that the client knows.
    pub fn shards(&self) -> Vec<(ShardId, KeyRange)> {
        if let Backend::Remote(remote) = &self.backend {
            remote.await_all_ranges(self.deadline());
        }
        let map = self.routing_table().map();
        map.iter()
            .filter(|shard| shard.epoch.range > 0)
            .map(|shard| (shard.shard, shard.range.clone()))
            .collect()
    }

    /// Sets rules for a range, in place of those that the same range had. Both of its ends become boundaries of shards.
    /// Done once the cluster has recorded the pin; splits and moves follow. [`Client::cluster`] lists the pins.
    ///
    /// ```no_run
    /// # let client = floe::Client::connect(&["10.0.0.1:7401"])?;
    /// client.pin(floe::RangePin::prefix("accounts/").no_split().replication(5)).wait()?;
    /// # Ok::<(), floe::Error>(())
    /// ```
    pub fn pin(&self, pin: RangePin) -> Call<(), ClusterError> {
        self.change(Change::Pin(pin))
    }

    /// Removes the pin that begins at `start`, if there is one. Its boundaries stay.
    pub fn unpin(&self, start: impl AsRef<[u8]>) -> Call<(), ClusterError> {
        self.change(Change::Unpin(start.as_ref().to_vec()))
    }
}
