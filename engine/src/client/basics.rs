//! The basic calls: connect, put, get, delete, write a batch, and scan.

use super::call::{WaitMode, complete};
use super::remote::{ConnectError, Connector};
use super::scan::{Pages, ScanOptions};
use super::{Backend, Call, Client, decide_get, decide_plain_batch, decide_write};
use crate::error::{ReadError, WriteError, WriteOutcome};
use crate::node_handle::NodeHandle;
use crate::tls::Tls;
use bytes::Bytes;
use floe_os::clock;
use floe_shard::request::{Consistency, Row, Versioned};
use floe_shard::{ShardId, WriteBatch};
use std::time::Duration;

impl Client {
    /// Connects to a cluster that runs in other processes.
    ///
    /// `endpoints` are the addresses (`host:port`) of one or more of its nodes, through which the client discovers
    /// the others. The call blocks until a node has responded, for at most 5 s. After that, the client looks up key
    /// ranges and connects to further nodes as its calls need them.
    ///
    /// Calls have the same semantics as on an embedded client. Their timeout is 10 s, which
    /// [`Client::with_timeout`] changes. They fail as `Busy` while 65,536 requests or 256 MiB are in flight.
    ///
    /// The client reconnects and finds new leaders automatically. It never resends a write that may already have
    /// been applied, unless it was created by `exactly_once`. The error of a write says whether it may have been
    /// applied.
    ///
    /// ```no_run
    /// let client = floe::Client::connect(&["10.0.0.1:7401", "10.0.0.2:7401"])?;
    /// client.put_blocking("ice/floe", "drifts")?;
    /// # Ok::<(), floe::Error>(())
    /// ```
    ///
    /// # Errors
    /// No endpoint responds, in which case the error gives the reason for each. See `ConnectError` for other
    /// causes.
    pub fn connect(endpoints: &[impl AsRef<str>]) -> Result<Self, ConnectError> {
        Connector::default().connect(endpoints)
    }

    /// Like [`Client::connect`], but over mutual TLS.
    ///
    /// The client talks only to nodes whose certificate was issued by the CA. Calls that the role in its own
    /// certificate does not allow fail as `Denied`.
    ///
    /// # Errors
    /// The TLS files cannot be used, or no endpoint responds and accepts the certificate.
    pub fn connect_with(endpoints: &[impl AsRef<str>], tls: &Tls) -> Result<Self, ConnectError> {
        Connector::with_tls(tls)?.connect(endpoints)
    }

    /// Returns a clone of this client with a different timeout, which applies to each call.
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { timeout, ..self.clone() }
    }

    /// Returns a clone of this client whose reads have a different consistency level. The default is linearizable.
    pub fn with_consistency(&self, consistency: Consistency) -> Self {
        Self { consistency, ..self.clone() }
    }

    /// Sets the value of a key, and returns the row's new version.
    ///
    /// The call completes when the write is durable on a majority of the shard's voters and has been applied.
    ///
    /// # Errors
    /// See `WriteError`, which says whether the write may have been applied.
    pub fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Call<u64, WriteError> {
        self.put_or_delete(key.as_ref(), Some(value.as_ref()))
    }

    /// Blocking version of [`Client::put`].
    ///
    /// # Errors
    /// See [`WriteError`].
    pub fn put_blocking(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<u64, WriteError> {
        self.put(key, value).wait()
    }

    /// Deletes a key, and returns the version of the write. It is not an error if the key does not exist.
    ///
    /// # Errors
    /// See `WriteError`, which says whether the write may have been applied.
    pub fn delete(&self, key: impl AsRef<[u8]>) -> Call<u64, WriteError> {
        self.put_or_delete(key.as_ref(), None)
    }

    /// Blocking version of [`Client::delete`].
    ///
    /// # Errors
    /// See [`WriteError`].
    pub fn delete_blocking(&self, key: impl AsRef<[u8]>) -> Result<u64, WriteError> {
        self.delete(key).wait()
    }

    /// Applies a batch atomically if all its conditions hold, and otherwise writes nothing. All its keys must
    /// belong to one shard.
    ///
    /// A failed condition is reported as an outcome, not as an error, so `?` alone would ignore it. Call
    /// [`WriteOutcome::written`] to turn it into an error. A batch without conditions is always either applied or an
    /// error.
    ///
    /// ```no_run
    /// # let client = floe::Client::connect(&["10.0.0.1:7401"])?;
    /// let version = client.write_blocking(floe::WriteBatch::new().if_absent("lock").put("lock", "me"))?.written()?;
    /// # Ok::<(), floe::Error>(())
    /// ```
    ///
    /// A split can separate keys that used to be in one shard. Use [`Client::write_across`], which accepts any
    /// keys, or keep the keys together with [`Admin::pin`](super::Admin::pin).
    ///
    /// # Errors
    /// `WriteError::SpansShards` if the keys are in different shards. See `WriteError` for the others.
    pub fn write(&self, batch: &WriteBatch) -> Call<WriteOutcome, WriteError> {
        Call::new(
            self.start_batch(batch),
            if batch.has_conditions() { decide_write } else { decide_plain_batch },
        )
    }

    /// Blocking version of [`Client::write`].
    ///
    /// # Errors
    /// See [`WriteError`].
    pub fn write_blocking(&self, batch: &WriteBatch) -> Result<WriteOutcome, WriteError> {
        self.write(batch).wait()
    }

    /// Replicates a command for a custom state machine ([`crate::Engine::open_with`]).
    ///
    /// The state machine of the shard that owns `key` receives `payload` in its `apply` method. The command may be
    /// up to 16 MiB. Use `execute` if you need the state machine's reply.
    pub fn command(&self, key: impl AsRef<[u8]>, payload: &[u8]) -> Call<WriteOutcome, WriteError> {
        Call::new(self.start_command(key.as_ref(), payload, false), decide_write)
    }

    /// Blocking version of [`Client::command`].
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

    /// Reads the value of a key, or `None` if the key does not exist.
    ///
    /// Neither the call nor its future blocks on the disk. Rows that are not in memory are read by other threads,
    /// many at a time.
    ///
    /// # Errors
    /// See `ReadError`.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Call<Option<Bytes>, ReadError> {
        let value = |found: Option<Versioned>| found.map(|found| found.value);
        let decide = |answer| Ok(decide_get(answer)?.map(|found| found.value));
        match self.get_now(key.as_ref()) {
            Some(found) => Call::known(value(found)),
            None => self.start_get(key.as_ref(), decide),
        }
    }

    /// Blocking version of [`Client::get`].
    ///
    /// # Errors
    /// See [`ReadError`].
    pub fn get_blocking(&self, key: impl AsRef<[u8]>) -> Result<Option<Bytes>, ReadError> {
        Ok(self.get_versioned_blocking(key)?.map(|found| found.value))
    }

    /// Reads a value together with its version, which can be used in the condition of a later write.
    pub fn get_versioned(&self, key: impl AsRef<[u8]>) -> Call<Option<Versioned>, ReadError> {
        match self.get_now(key.as_ref()) {
            Some(found) => Call::known(found),
            None => self.start_get(key.as_ref(), decide_get),
        }
    }

    /// Blocking version of [`Client::get_versioned`].
    ///
    /// # Errors
    /// See [`ReadError`].
    pub fn get_versioned_blocking(&self, key: impl AsRef<[u8]>) -> Result<Option<Versioned>, ReadError> {
        let key = key.as_ref();
        let here = |node: &NodeHandle| {
            let row = node.cells.get(self.locate(key), key, self.consistency, clock::now)?;
            node.cells.served.count(self.consistency);
            Some(row)
        };
        self.node_for(key).and_then(here).map_or_else(|| self.start_get(key, decide_get).wait(), Ok)
    }

    /// Reads a range into memory.
    ///
    /// The rows come from one state of the cluster, unless the client reads [per shard](Client::per_shard). For a range
    /// of unknown size, prefer [`Client::scan_range`].
    ///
    /// # Errors
    /// See `ReadError`.
    pub fn scan(
        &self,
        options: ScanOptions,
    ) -> impl Future<Output = Result<Vec<Row>, ReadError>> + Send + 'static + use<> {
        Pages::new(self, options, Some(self.deadline())).all(WaitMode::Async)
    }

    /// Blocking version of [`Client::scan`].
    ///
    /// # Errors
    /// See [`ReadError`].
    pub fn scan_blocking(&self, options: ScanOptions) -> Result<Vec<Row>, ReadError> {
        complete(Pages::new(self, options, Some(self.deadline())).all(WaitMode::Blocking))
    }

    /// Reads a range in pages of up to 1 MiB, with only one page in memory at a time.
    ///
    /// The rows come from one state of the cluster, and the timeout applies to each page. [`Client::scan_range`] yields
    /// the same rows one by one, and [`Scan`](super::Scan) says how long that state lasts.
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

    /// Returns the shard that owns a key, as far as this client knows. A split or a merge can change that at any
    /// time.
    ///
    /// A remote client that does not know the key's range asks a node, and blocks until it has the response. If no
    /// node responds, the result is a shard that owned the key at some earlier time.
    pub fn shard_of(&self, key: impl AsRef<[u8]>) -> ShardId {
        if let (Backend::Remote(remote), (_, 0)) = (&self.backend, self.locate(key.as_ref())) {
            remote.await_range_of(key.as_ref(), self.deadline());
        }
        self.at_shard_of(key.as_ref(), |descriptor| descriptor.shard)
    }
}
