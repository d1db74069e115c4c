//! The client: any thread and any async runtime can use it to talk to a node in the same process, or to a cluster in
//! other processes.
//!
//! A call encodes its command once and finds the shard by key. It posts the command to the core that owns the shard,
//! or, in a remote client (`remote.rs`), sends it to a node that can serve it. The call returns a plain future.
//!
//! Some reads need no core (`read_cell.rs`): linearizable ones of a shard that this node leads under a lease, and stale
//! ones if the replica here is fresh enough. If their rows are in memory, the caller's thread reads them before the
//! call returns. Otherwise a future leaves them to the node's readers (`readers.rs`), and a blocking call waits for the
//! disk itself.
//!
//! Every call has a deadline, which the core or the readers enforce. Dropping a future abandons the wait, not the
//! command.

pub mod across;
mod admin;
mod bounds;
mod call;
pub(crate) mod check;
mod cluster;
mod counting;
mod execute;
mod many;
mod plain;
mod ranges;
pub mod remote;
mod rows;
pub mod scan;
mod snapshot;
mod transaction;

pub use self::admin::Admin;
pub(crate) use self::admin::LocalNode;
pub use self::bounds::KeyBounds;
pub use self::call::Call;
pub use self::counting::Receipt;
pub use self::execute::Executed;
use self::remote::{ConnectError, Connector, Remote};
pub use self::rows::{Scan, ScanIter, ScanStream};
use self::scan::{Collected, Pages, ScanOptions};
pub use self::snapshot::Snapshot;
pub use self::transaction::Transaction;
use crate::access::NodeAccess;
use crate::access::dispatch::{self, RequestSink};
use crate::access::mailbox::{Slot, Wait};
use crate::access::once::Handle;
use crate::access::routed_request::{RoutedRequest, RoutingKey};
use crate::access::routing_table::RoutingTable;
use crate::clock;
use crate::error::{ReadError, TransferError, WriteError, WriteOutcome};
use crate::tls::Tls;
use bytes::Bytes;
use floe_raft::Nanos;
use floe_shard::command::{BATCH_BYTES_MAX, COMMAND_HEAD_BYTES, CommandHead};
use floe_shard::descriptor::Descriptor;
use floe_shard::request::{
    Answer, BusyReason, Consistency, MemberChange, Query, Refusal, Request, Row, UnknownReason, Versioned,
};
use floe_shard::{CommandError, NodeId, ShardId, WriteBatch, encode};
use std::fmt;
use std::future::Future;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// Whom a client talks to.
#[derive(Clone)]
pub(crate) enum Backend {
    /// The node in this process.
    Node(Arc<NodeAccess>),
    /// Nodes in other processes.
    Remote(Arc<Remote>),
}

/// Reads and writes through a node in this process ([`Engine::client`](crate::Engine::client)), or through a cluster in
/// other processes ([`Client::connect`]). It is cheap to clone, and any thread can use it. [`Client::admin`] has an
/// operator's calls.
#[derive(Clone)]
pub struct Client {
    pub(crate) backend: Backend,
    timeout: Duration,
    consistency: Consistency,
    /// The client session, if writes are exactly-once.
    once: Option<Arc<Handle>>,
    /// Dangles for a remote client, and once the engine is dropped.
    local: Weak<LocalNode>,
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut client = f.debug_struct("Client");
        match &self.backend {
            Backend::Node(shared) => client.field("node", &shared.node),
            Backend::Remote(_) => client.field("node", &format_args!("remote")),
        };
        client
            .field("timeout", &self.timeout)
            .field("consistency", &self.consistency)
            .field("exactly_once", &self.once.is_some())
            .finish_non_exhaustive()
    }
}

pub(crate) type Started = Result<Wait, Refusal>;

impl Client {
    pub(crate) fn new(backend: Backend, timeout: Duration) -> Self {
        Self { backend, timeout, consistency: Consistency::Linearizable, once: None, local: Weak::new() }
    }

    pub(crate) fn embedded(shared: Arc<NodeAccess>, local: &Arc<LocalNode>, timeout: Duration) -> Self {
        Self { local: Arc::downgrade(local), ..Self::new(Backend::Node(shared), timeout) }
    }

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
    /// A split may part keys that were together. [`Client::write_across`] takes any keys; see also [`Admin::pin`].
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
        let here = |node: &NodeAccess| node.cells.get(self.locate(key), key, self.consistency, clock::now);
        self.node_for(key).and_then(here).map_or_else(|| self.start_get(key, decide_get).wait(), Ok)
    }

    /// Reads a range into memory. The rows of one shard are from one consistent view; each shard has a view of
    /// its own. One deadline holds for the whole scan. [`Client::scan_range`] suits a range of unknown size better.
    pub fn scan(
        &self,
        options: ScanOptions,
    ) -> impl Future<Output = Result<Vec<Row>, ReadError>> + Send + 'static + use<> {
        Collected::new(self, options).all()
    }

    /// [`Client::scan`] on this thread.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub fn scan_blocking(&self, options: ScanOptions) -> Result<Vec<Row>, ReadError> {
        Collected::new(self, options).all_blocking()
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

    /// Hands the leadership of a shard to a node. No data is lost, whatever the outcome.
    pub fn transfer_leadership(&self, shard: ShardId, to: NodeId) -> Call<(), TransferError> {
        let started =
            self.check_shard(shard).and_then(|()| self.post(Request::TransferLeadership { shard, to }));
        Call::new(started.map_err(TransferError::from_refusal), decide_transfer)
    }

    /// [`Client::transfer_leadership`] on this thread.
    ///
    /// # Errors
    /// See [`TransferError`].
    pub fn transfer_leadership_blocking(&self, shard: ShardId, to: NodeId) -> Result<(), TransferError> {
        self.transfer_leadership(shard, to).wait()
    }

    /// Changes the members of a shard: adds a learner, or promotes, demotes or removes a node's replica. Several
    /// changes at once go through a joint configuration, so a shard is never a voter short while a replica is replaced.
    /// At most [`MEMBER_CHANGES_MAX`](floe_shard::MEMBER_CHANGES_MAX) changes, about different nodes.
    ///
    /// Done once the change is committed. A new replica is created and catches up after that. The data of a removed
    /// replica is destroyed.
    ///
    /// Unless `force` is set, a change is refused if the voters that are alive and have caught up would be no majority
    /// after it, or if a learner that hasn't caught up would replace a voter that has. [`Client::move_replica`] takes
    /// all steps of such a replacement by itself.
    ///
    /// Fails as [`WriteError::Busy`] with [`BusyReason::MemberChange`] if an earlier
    /// change isn't finished.
    pub fn change_members(
        &self,
        shard: ShardId,
        changes: &[MemberChange],
        force: bool,
    ) -> Call<(), WriteError> {
        let request = Request::ChangeMembers { shard, changes: changes.to_vec(), force };
        let started = self.check_shard(shard).and_then(|()| self.post(request));
        Call::new(started.map_err(WriteError::from_refusal), decide_change)
    }

    /// [`Client::change_members`] on this thread.
    ///
    /// # Errors
    /// See [`WriteError`].
    pub fn change_members_blocking(
        &self,
        shard: ShardId,
        changes: &[MemberChange],
        force: bool,
    ) -> Result<(), WriteError> {
        self.change_members(shard, changes, force).wait()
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

    /// Refuses a shard that doesn't exist. Otherwise it would be looked for until the deadline. A remote client that
    /// knows only some ranges leaves this to the node.
    fn check_shard(&self, shard: ShardId) -> Result<(), Refusal> {
        match &self.backend {
            Backend::Remote(remote) if shard != ShardId::META && !remote.is_told_all_shards() => Ok(()),
            _ => self.routing_table().check_shard(shard),
        }
    }

    pub(crate) fn routing_table(&self) -> &RoutingTable {
        match &self.backend {
            Backend::Node(shared) => shared.routing_table(),
            Backend::Remote(remote) => remote.routing_table(),
        }
    }

    fn at_shard_of<T>(&self, key: &[u8], look: impl FnOnce(&Descriptor) -> T) -> T {
        let map = self.routing_table().map();
        look(map.locate(key).expect("the map covers every key, and empty keys lie in the first shard"))
    }

    /// The shard that owns a key, and the epoch of its range.
    fn locate(&self, key: &[u8]) -> (ShardId, u64) {
        self.at_shard_of(key, |descriptor| (descriptor.shard, descriptor.epoch.range))
    }

    pub(crate) fn deadline(&self) -> Nanos {
        clock::now().saturating_add(u64::try_from(self.timeout.as_nanos()).unwrap_or(u64::MAX))
    }

    fn start_batch(&self, batch: &WriteBatch) -> Result<Wait, WriteError> {
        let first = batch.first_key().ok_or(CommandError::EmptyBatch)?;
        let descriptor = self.at_shard_of(first, Descriptor::clone);
        if let Some(outside) = batch.keys().find(|key| !descriptor.range.contains(key)) {
            let below = outside < &descriptor.range.start;
            let boundary = if below { descriptor.range.start.clone() } else { descriptor.range.end.clone() };
            return Err(self.spans_shards(boundary));
        }
        let boundary = descriptor.range.end.clone();
        if !boundary.is_empty() && batch.range_ends().any(|end| *end > boundary) {
            return Err(self.spans_shards(boundary));
        }
        self.start_write(descriptor.shard, RoutingKey::UpTo(boundary), || {
            encode(batch, descriptor.epoch.range)
        })
    }

    fn start_command(&self, key: &[u8], payload: &[u8], wants_reply: bool) -> Result<Wait, WriteError> {
        let len = payload.len() + COMMAND_HEAD_BYTES;
        if len > BATCH_BYTES_MAX {
            return Err(CommandError::BatchTooLarge(len).into());
        }
        let (shard, range_epoch) = self.locate(key);
        self.start_write(shard, RoutingKey::Key(Bytes::copy_from_slice(key)), || {
            Ok(CommandHead { range_epoch, wants_reply, stamp: None }.join(payload))
        })
    }

    fn start_write(
        &self,
        shard: ShardId,
        routing_key: RoutingKey,
        command: impl FnOnce() -> Result<Bytes, CommandError>,
    ) -> Result<Wait, WriteError> {
        if let Backend::Node(shared) = &self.backend
            && shared.mailbox_of(shard).is_overloaded()
        {
            return Err(WriteError::from_refusal(Refusal::Busy(BusyReason::Requests)));
        }
        let deadline = self.deadline();
        let mut routed_request =
            RoutedRequest::new(Request::Write { shard, command: command()? }, routing_key, deadline);
        if let Some(session) = &self.once {
            routed_request
                .count_once(session.open(clock::wall()).ok_or(WriteError::Busy(BusyReason::Requests))?);
        }
        self.dispatch(routed_request, deadline).map_err(WriteError::from_refusal)
    }

    /// A get that needs no wait; `None` = post it.
    fn get_now(&self, key: &[u8]) -> Option<Option<Versioned>> {
        self.node_for(key)?.cells.get_now(self.locate(key), key, self.consistency, clock::now)
    }

    /// The node in this process, if there is one and the key may be looked up in its views.
    fn node_for(&self, key: &[u8]) -> Option<&NodeAccess> {
        match &self.backend {
            Backend::Node(shared) if !key.is_empty() => Some(shared),
            _ => None,
        }
    }

    /// A read request with this client's consistency.
    pub(crate) fn read(&self, shard: ShardId, range_epoch: u64, query: Query) -> Request {
        Request::Read { shard, range_epoch, query, consistency: self.consistency }
    }

    fn start_read(&self, request: Request, deadline: Nanos) -> Started {
        self.dispatch(RoutedRequest::new(request, RoutingKey::Inside, deadline), deadline)
    }

    fn dispatch(&self, routed_request: RoutedRequest, deadline: Nanos) -> Started {
        let wait = Wait { slot: Slot::new(), deadline };
        let slot = wait.slot.clone();
        let done = move |answer| slot.answer(answer);
        match &self.backend {
            Backend::Node(shared) => dispatch::start(shared, routed_request, done)?,
            Backend::Remote(remote) => dispatch::start(remote, routed_request, done)?,
        }
        Ok(wait)
    }

    /// Sends a request that no key routes.
    fn post(&self, request: Request) -> Started {
        let (slot, deadline) = (Slot::new(), self.deadline());
        match &self.backend {
            Backend::Node(shared) => shared.send(request, deadline, slot.clone())?,
            Backend::Remote(remote) => remote.send(request, deadline, slot.clone())?,
        }
        Ok(Wait { slot, deadline })
    }
}

fn decide_write(answer: Answer) -> Result<WriteOutcome, WriteError> {
    match answer {
        Answer::Written { version } | Answer::Value(Some(Versioned { version, .. })) => {
            Ok(WriteOutcome::Written { version })
        }
        Answer::ConditionFailed { condition } => Ok(WriteOutcome::ConditionFailed { condition }),
        other => Err(failure(other, WriteError::from_refusal, WriteError::OutcomeUnknown)),
    }
}

fn decide_unconditional(answer: Answer) -> Result<u64, WriteError> {
    match decide_write(answer)? {
        WriteOutcome::Written { version } => Ok(version),
        // The write had no condition, so a faulty peer made this answer up.
        WriteOutcome::ConditionFailed { .. } => Err(WriteError::OutcomeUnknown(UnknownReason::BadAnswer)),
    }
}

fn decide_transfer(answer: Answer) -> Result<(), TransferError> {
    match answer {
        Answer::Done => Ok(()),
        other => Err(failure(other, TransferError::from_refusal, TransferError::OutcomeUnknown)),
    }
}

fn decide_change(answer: Answer) -> Result<(), WriteError> {
    match answer {
        Answer::Done => Ok(()),
        other => Err(failure(other, WriteError::from_refusal, WriteError::OutcomeUnknown)),
    }
}

fn decide_get(answer: Answer) -> Result<Option<Versioned>, ReadError> {
    match answer {
        Answer::Value(value) => Ok(value),
        other => Err(read_failure(other)),
    }
}

/// Why a read has no result.
pub(crate) fn read_failure(answer: Answer) -> ReadError {
    failure(answer, ReadError::from_refusal, ReadError::from_unknown)
}

/// The error for an answer of another kind than the call expects.
fn failure<E>(answer: Answer, refused: fn(Refusal) -> E, unknown: fn(UnknownReason) -> E) -> E {
    match answer {
        Answer::Refused(refusal) => refused(refusal),
        Answer::Unknown(reason) => unknown(reason),
        // Peers' answers are checked where they come in. One that gets here all the same must not panic a caller's
        // thread.
        _ => unknown(UnknownReason::BadAnswer),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use floe_shard::request::Rest;

    fn row(key: &'static str) -> Row {
        let value = Versioned { version: 1, value: Bytes::new() };
        Row { key: Bytes::from_static(key.as_bytes()), value }
    }

    #[test]
    fn an_answer_of_another_kind_is_an_error_and_no_panic() {
        let rows = || Answer::Rows { rows: vec![row("a")], rest: Rest::Nothing };
        let unknown = WriteError::OutcomeUnknown(UnknownReason::BadAnswer);
        assert!(!unknown.is_surely_not_done());
        for answer in [rows(), Answer::Value(None), Answer::Done] {
            assert_eq!(decide_write(answer.clone()), Err(unknown.clone()), "{answer:?}");
        }
        assert_eq!(decide_unconditional(Answer::ConditionFailed { condition: 0 }), Err(unknown.clone()));
        for answer in [rows(), Answer::Written { version: 1 }, Answer::Done] {
            assert_eq!(
                decide_get(answer.clone()),
                Err(ReadError::from_unknown(UnknownReason::BadAnswer)),
                "{answer:?}"
            );
        }
        let (shard, to) = (decide_change(Answer::Value(None)), decide_transfer(Answer::Value(None)));
        let bad = UnknownReason::BadAnswer;
        assert_eq!((shard, to), (Err(unknown), Err(TransferError::OutcomeUnknown(bad))));
    }

    #[test]
    fn a_read_that_nobody_answered_says_why() {
        let read = |reason| decide_get(Answer::Unknown(reason)).expect_err("it is no answer");
        assert_eq!(read(UnknownReason::DeadlinePassed), ReadError::TimedOut);
        for reason in [UnknownReason::ShuttingDown, UnknownReason::Disconnected] {
            assert!(matches!(read(reason), ReadError::Unavailable(_)), "{reason:?} is no matter of time");
        }
    }
}
