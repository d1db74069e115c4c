//! The calls that a program needs first: connect, put, get, delete, write a batch, and scan.

use super::call::{Waiting, complete};
use super::remote::{ConnectError, Connector};
use super::scan::{Pages, ScanOptions};
use super::{Backend, Call, Client, decide_get, decide_write};
use crate::error::{ReadError, WriteError, WriteOutcome};
use crate::node_handle::NodeHandle;
use crate::tls::Tls;
use bytes::Bytes;
use floe_os::clock;
use floe_shard::request::{Consistency, Row, Versioned};
use floe_shard::{ShardId, WriteBatch};
use std::time::Duration;

impl Client {
    /// Connects to a cluster in other processes. `endpoints` are addresses (`host:port`) of one or more of its nodes;
    /// the other nodes are found through them. Returns once a node has answered, within 5 s. The client looks ranges
    /// up, and connects to further nodes, when its calls need them.
    ///
    /// The calls mean the same as on a node in this process. They have a deadline of 10 s, which
    /// [`Client::with_timeout`] changes. Their errors say whether a write may have been done. They fail as `Busy` while
    /// 65,536 requests or 256 MiB are under way. The client connects again and finds the leaders by itself, and never
    /// sends a write a second time that may have been done.
    ///
    /// ```no_run
    /// let client = floe::Client::connect(&["10.0.0.1:7401", "10.0.0.2:7401"])?;
    /// client.put_blocking("ice/floe", "drifts")?;
    /// # Ok::<(), floe::Error>(())
    /// ```
    ///
    /// # Errors
    /// No endpoint answers. The error gives the reason for each.
    pub fn connect(endpoints: &[impl AsRef<str>]) -> Result<Self, ConnectError> {
        Connector::default().connect(endpoints)
    }

    /// [`Client::connect`] by mutual TLS. The client talks only to nodes with a certificate of the CA. Calls that the
    /// role in its own certificate doesn't allow fail as `Denied`.
    ///
    /// # Errors
    /// The files can't be used, or no endpoint answers and takes the certificate.
    pub fn connect_with(endpoints: &[impl AsRef<str>], tls: &Tls) -> Result<Self, ConnectError> {
        Connector::with_tls(tls)?.connect(endpoints)
    }

    /// The same client with another deadline, counted from each call.
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { timeout, ..self.clone() }
    }

    /// The same client with another consistency of its reads.
    pub fn with_consistency(&self, consistency: Consistency) -> Self {
        Self { consistency, ..self.clone() }
    }

    /// Writes a value and returns its new version. Done when the value is durable on a majority and applied.
    pub fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Call<u64, WriteError> {
        self.put_or_delete(key.as_ref(), Some(value.as_ref()))
    }

    /// [`Client::put`] on this thread.
    ///
    /// # Errors
    /// See [`WriteError`].
    pub fn put_blocking(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<u64, WriteError> {
        self.put(key, value).wait()
    }

    /// Removes a key. It is no error if the key doesn't exist.
    pub fn delete(&self, key: impl AsRef<[u8]>) -> Call<u64, WriteError> {
        self.put_or_delete(key.as_ref(), None)
    }

    /// [`Client::delete`] on this thread.
    ///
    /// # Errors
    /// See [`WriteError`].
    pub fn delete_blocking(&self, key: impl AsRef<[u8]>) -> Result<u64, WriteError> {
        self.delete(key).wait()
    }

    /// Applies a batch: all of it if all of its conditions hold, or nothing. All keys must belong to
    /// one shard.
    ///
    /// A failed condition is an outcome and no error. Call [`WriteOutcome::written`], so that `?` doesn't drop it.
    ///
    /// ```no_run
    /// # let client = floe::Client::connect(&["10.0.0.1:7401"])?;
    /// let version = client.write_blocking(floe::WriteBatch::new().if_absent("lock").put("lock", "me"))?.written()?;
    /// # Ok::<(), floe::Error>(())
    /// ```
    ///
    /// A split may part keys that were together. [`Client::write_across`] takes any keys; see also
    /// [`Admin::pin`](super::Admin::pin).
    pub fn write(&self, batch: &WriteBatch) -> Call<WriteOutcome, WriteError> {
        Call::new(self.start_batch(batch), decide_write)
    }

    /// [`Client::write`] on this thread.
    ///
    /// # Errors
    /// See [`WriteError`].
    pub fn write_blocking(&self, batch: &WriteBatch) -> Result<WriteOutcome, WriteError> {
        self.write(batch).wait()
    }

    /// Replicates a command of your own state machine ([`crate::Engine::open_with`]): `payload` is what its `apply`
    /// gets, on the shard that owns `key`. At most 16 MiB.
    pub fn command(&self, key: impl AsRef<[u8]>, payload: &[u8]) -> Call<WriteOutcome, WriteError> {
        Call::new(self.start_command(key.as_ref(), payload, false), decide_write)
    }

    /// [`Client::command`] on this thread.
    ///
    /// # Errors
    /// See [`WriteError`].
    pub fn command_blocking(
        &self,
        key: impl AsRef<[u8]>,
        payload: &[u8],
    ) -> Result<WriteOutcome, WriteError> {
        self.command(key, payload).wait()
    }

    /// Reads a value. Neither the call nor its future waits for the disk: a row that isn't in memory is read by another
    /// thread, and many of them at a time.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Call<Option<Bytes>, ReadError> {
        let value = |found: Option<Versioned>| found.map(|found| found.value);
        let decide = |answer| Ok(decide_get(answer)?.map(|found| found.value));
        match self.get_now(key.as_ref()) {
            Some(found) => Call::known(value(found)),
            None => self.start_get(key.as_ref(), decide),
        }
    }

    /// [`Client::get`] on this thread.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub fn get_blocking(&self, key: impl AsRef<[u8]>) -> Result<Option<Bytes>, ReadError> {
        Ok(self.get_versioned_blocking(key)?.map(|found| found.value))
    }

    /// Reads a value together with its version, which a condition can name.
    pub fn get_versioned(&self, key: impl AsRef<[u8]>) -> Call<Option<Versioned>, ReadError> {
        match self.get_now(key.as_ref()) {
            Some(found) => Call::known(found),
            None => self.start_get(key.as_ref(), decide_get),
        }
    }

    /// [`Client::get_versioned`] on this thread.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub fn get_versioned_blocking(&self, key: impl AsRef<[u8]>) -> Result<Option<Versioned>, ReadError> {
        let key = key.as_ref();
        let here = |node: &NodeHandle| node.cells.get(self.locate(key), key, self.consistency, clock::now);
        self.node_for(key).and_then(here).map_or_else(|| self.start_get(key, decide_get).wait(), Ok)
    }

    /// Reads a range into memory. The rows of one shard are from one consistent view; each shard has a view of
    /// its own. One deadline holds for the whole scan. [`Client::scan_range`] suits a range of unknown size better.
    pub fn scan(
        &self,
        options: ScanOptions,
    ) -> impl Future<Output = Result<Vec<Row>, ReadError>> + Send + 'static + use<> {
        Pages::new(self, options, Some(self.deadline())).all(Waiting::Async)
    }

    /// [`Client::scan`] on this thread.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub fn scan_blocking(&self, options: ScanOptions) -> Result<Vec<Row>, ReadError> {
        complete(Pages::new(self, options, Some(self.deadline())).all(Waiting::Blocking))
    }

    /// Reads a range in pages of up to 1 MiB; only one page is in memory at a time. The rows of one shard are from one
    /// consistent view, which is held for up to 30 s; each shard has a view of its own. Each page has this
    /// client's deadline. [`Client::scan_range`] yields the same rows one by one.
    ///
    /// ```no_run
    /// # let client = floe::Client::connect(&["10.0.0.1:7401"])?;
    /// let mut pages = client.pages(floe::ScanOptions::prefix("ice/"));
    /// while let Some(rows) = pages.next_blocking() {
    ///     for row in rows? {
    ///         println!("{:?}", row.key);
    ///     }
    /// }
    /// # Ok::<(), floe::Error>(())
    /// ```
    pub fn pages(&self, options: ScanOptions) -> Pages {
        Pages::new(self, options, None)
    }

    /// The shard that owns a key, as far as this client knows. A split may change that at any time.
    ///
    /// A remote client that doesn't know the key's range asks a node, and this thread waits for that. If no node
    /// answers, the result is a shard that once owned the key.
    pub fn shard_of(&self, key: impl AsRef<[u8]>) -> ShardId {
        if let (Backend::Remote(remote), (_, 0)) = (&self.backend, self.locate(key.as_ref())) {
            remote.await_range_of(key.as_ref(), self.deadline());
        }
        self.at_shard_of(key.as_ref(), |descriptor| descriptor.shard)
    }
}
