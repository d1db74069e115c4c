//! Calls that send many requests to many shards: [`Client::get_many`] and [`Client::delete_range`].
//!
//! Each is implemented once, as a future. The blocking version runs that future with [`WaitMode::Blocking`].

use super::call::{WaitMode, complete};
use super::{Call, Client, decide_unconditional};
use crate::error::{DeleteRangeError, ReadError, WriteError};
use bytes::Bytes;
use floe_core::bounds::{KeyBounds, half_open, with_prefix};
use floe_core::op::Response;
use floe_core::routing::routed_request::RoutingKey;
use floe_os::clock;
use floe_raft::Nanos;
use floe_shard::request::Rejection;
use floe_shard::{CommandError, KeyRange, WriteBatch, encode};
use std::collections::VecDeque;
use std::future::Future;
use std::time::Duration;

/// The maximum number of gets that one [`Client::get_many`] has in flight.
const GETS_MAX: usize = 256;

impl Client {
    /// Reads many keys from any shards. Returns a value or `None` for each key, in the order of the keys.
    ///
    /// The values come from one state of the cluster, as in [`Client::read`], unless the client reads
    /// [per shard](Client::per_shard). Rows on disk are read in parallel. Per shard, the timeout applies to the
    /// whole call, and otherwise as it does in `read`.
    ///
    /// # Errors
    /// The error of the first key that cannot be read.
    #[doc(alias = "multi_get")]
    pub fn get_many<I: IntoIterator<Item: AsRef<[u8]>>>(
        &self,
        keys: I,
    ) -> impl Future<Output = Result<Vec<Option<Bytes>>, ReadError>> + Send + use<I> {
        self.clone().get_all(owned(keys), self.deadline(), WaitMode::Async)
    }

    /// Blocking version of [`Client::get_many`].
    ///
    /// # Errors
    /// The error of the first key that cannot be read.
    pub fn get_many_blocking(
        &self,
        keys: impl IntoIterator<Item: AsRef<[u8]>>,
    ) -> Result<Vec<Option<Bytes>>, ReadError> {
        complete(self.clone().get_all(owned(keys), self.deadline(), WaitMode::Blocking))
    }

    async fn get_all(
        mut self,
        keys: Vec<Bytes>,
        deadline: Nanos,
        wait_mode: WaitMode,
    ) -> Result<Vec<Option<Bytes>>, ReadError> {
        if keys.len() > 1 && self.reads_one_state() {
            self.set_deadline(deadline).ok_or(ReadError::TimedOut)?;
            if let Some(values) = self.get_in_one_state(&keys, wait_mode).await? {
                return Ok(values);
            }
        }

        let mut values = Vec::with_capacity(keys.len());
        let mut gets = VecDeque::new();
        let mut gets_max = GETS_MAX;
        loop {
            for key in keys[values.len() + gets.len()..].iter().take(gets_max.saturating_sub(gets.len())) {
                self.set_deadline(deadline).ok_or(ReadError::TimedOut)?;
                gets.push_back(self.get(key));
            }
            let Some(get) = gets.pop_front() else { return Ok(values) };
            match get.outcome(wait_mode).await {
                Ok(value) => values.push(value),
                // A node rejects reads while large responses pile up, and those may be this call's own. Wait for
                // the other gets, and continue from this key with fewer at a time.
                Err(ReadError::Busy(_)) if gets_max > 1 => {
                    for get in gets.drain(..) {
                        _ = get.outcome(wait_mode).await;
                    }
                    gets_max /= 4;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Deletes all keys in a range, across shards. **This is not atomic.**
    ///
    /// The range is deleted shard by shard in ascending order, so readers may see it partly deleted, and an error
    /// may leave the rest in place. [`WriteBatch::delete_range`] is atomic, but limited to one shard.
    ///
    /// On success, every key that was in the range when the call started, and has not been written since, is gone.
    /// This holds even if shards split. A key that is written concurrently may remain.
    ///
    /// The timeout applies to each shard. Dropping the future stops the delete after the current shard.
    ///
    /// ```no_run
    /// # let client = floe::Client::connect(&["10.0.0.1:7401"])?;
    /// client.delete_range_blocking("log/2024".."log/2026")?;
    /// client.delete_prefix_blocking("cache/")?;
    /// # Ok::<(), floe::Error>(())
    /// ```
    ///
    /// # Errors
    /// The error says why the delete failed or has an unknown outcome in one shard, and which part of the range
    /// remains.
    pub fn delete_range<R: KeyBounds>(
        &self,
        range: R,
    ) -> impl Future<Output = Result<(), DeleteRangeError>> + Send + use<R> {
        self.clone().delete_all(half_open(&range), WaitMode::Async)
    }

    /// Blocking version of [`Client::delete_range`].
    ///
    /// # Errors
    /// See [`DeleteRangeError`].
    pub fn delete_range_blocking(&self, range: impl KeyBounds) -> Result<(), DeleteRangeError> {
        complete(self.clone().delete_all(half_open(&range), WaitMode::Blocking))
    }

    /// Like [`Client::delete_range`], for all keys that start with `prefix`. **This is not atomic.** An empty
    /// prefix is rejected, because it is usually a missing id. To delete every key, pass `..` to `delete_range`.
    ///
    /// # Errors
    /// See [`DeleteRangeError`].
    pub fn delete_prefix<P: AsRef<[u8]>>(
        &self,
        prefix: P,
    ) -> impl Future<Output = Result<(), DeleteRangeError>> + Send + use<P> {
        self.clone().delete_prefixed(Bytes::copy_from_slice(prefix.as_ref()), WaitMode::Async)
    }

    /// Blocking version of [`Client::delete_prefix`].
    ///
    /// # Errors
    /// See [`DeleteRangeError`].
    pub fn delete_prefix_blocking(&self, prefix: impl AsRef<[u8]>) -> Result<(), DeleteRangeError> {
        complete(self.clone().delete_prefixed(Bytes::copy_from_slice(prefix.as_ref()), WaitMode::Blocking))
    }

    async fn delete_prefixed(self, prefix: Bytes, wait_mode: WaitMode) -> Result<(), DeleteRangeError> {
        if prefix.is_empty() {
            // The range is empty, so that a caller who continues with what remains deletes nothing either.
            let remaining = KeyRange { start: "\0".into(), end: "\0".into() };
            return Err(DeleteRangeError {
                cause: CommandError::EmptyPrefix.into(),
                remaining,
                is_partial: false,
            });
        }
        self.delete_all(half_open(&with_prefix(&prefix)), wait_mode).await
    }

    async fn delete_all(self, range: Option<KeyRange>, wait_mode: WaitMode) -> Result<(), DeleteRangeError> {
        let Some(mut remaining) = range else { return Ok(()) };
        let mut is_partial = false;
        loop {
            match self.clone().delete_in_first_shard(&remaining, wait_mode).await {
                Ok(end) if end == remaining.end => return Ok(()),
                Ok(end) => {
                    remaining.start = end;
                    is_partial = true;
                }
                Err(cause) => return Err(DeleteRangeError { cause, remaining, is_partial }),
            }
        }
    }

    /// Deletes the part of `range` that is in the same shard as its start. Returns the end of that part.
    async fn delete_in_first_shard(
        mut self,
        range: &KeyRange,
        wait_mode: WaitMode,
    ) -> Result<Bytes, WriteError> {
        let deadline = self.deadline();
        loop {
            self.set_deadline(deadline).ok_or(WriteError::TimedOut)?;
            let shard = self.at_shard_of(&range.start, Clone::clone);
            let end = if shard.range.covers(range) { range.end.clone() } else { shard.range.end };
            let command = || encode(WriteBatch::new().delete_range(&range.start, &end), shard.epoch.range);
            let is_deleted =
                Call::new(self.start_write(shard.shard, RoutingKey::Inside, command), |answer| {
                    use Rejection::{NoSuchShard, SpansShards, WrongEpoch};
                    match answer {
                        // The route was outdated, and the routing table has been updated from this rejection.
                        Response::Rejected(WrongEpoch { .. } | NoSuchShard { .. } | SpansShards { .. }) => {
                            Ok(false)
                        }
                        answer => decide_unconditional(answer).map(|_| true),
                    }
                });
            if is_deleted.outcome(wait_mode).await? {
                return Ok(end);
            }
        }
    }

    /// Sets the timeout so that the next call ends at `deadline`. Returns `None` if that has passed.
    pub(super) fn set_deadline(&mut self, deadline: Nanos) -> Option<()> {
        self.timeout = Duration::from_nanos(deadline.checked_sub(clock::now())?);
        Some(())
    }
}

fn owned(keys: impl IntoIterator<Item: AsRef<[u8]>>) -> Vec<Bytes> {
    keys.into_iter().map(|key| Bytes::copy_from_slice(key.as_ref())).collect()
}
