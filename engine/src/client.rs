//! `Client`, the handle through which applications read and write. It works from any thread and with any async
//! runtime, against either a node in the same process or a cluster in other processes.
//!
//! A call encodes its command once, and finds the shard by key. An embedded client posts the command to the core
//! that owns the shard, and a remote client (`remote.rs`) sends it to a node that can serve it. The call returns an
//! ordinary future.
//!
//! An embedded client can serve some reads without involving a core (`read_cell.rs`): linearizable reads of a shard
//! that this node leads under a lease, and stale reads if the local replica is fresh enough. If the rows are in
//! memory, the calling thread reads them before the call returns. Otherwise an async call hands the read to the
//! node's reader threads (`readers.rs`), and a blocking call reads from the disk itself.
//!
//! Every call has a deadline, which the core or the readers enforce. Dropping a future stops the wait, but does not
//! cancel the command.

// Rustdoc lists the methods of `Client` in the order of these modules, so keep `basics` first.
mod basics;

mod admin;
mod call;
pub(crate) mod check;
mod cluster;
pub(crate) mod compact;
mod counting;
mod execute;
mod many;
mod one_state;
mod plain;
mod ranges;
pub mod remote;
mod rows;
pub mod scan;
pub(crate) mod size;
mod transaction;
mod ttl;
pub mod watch;

pub use self::admin::Admin;
pub(crate) use self::admin::LocalNode;
pub use self::call::Call;
pub use self::counting::Receipt;
pub use self::execute::Executed;
use self::remote::Remote;
pub use self::rows::{Scan, ScanIter, ScanStream};
pub use crate::client::transaction::snapshot::Snapshot;
use crate::dispatch;
use crate::dispatch::RequestSink;
use crate::error::{ReadError, TransferError, WriteError, WriteOutcome, failure, read_failure};
use crate::node_handle::NodeHandle;
use bytes::Bytes;
pub use floe_core::bounds::KeyBounds;
use floe_core::op::{Op, Response};
use floe_core::routing::once::ClientSession;
use floe_core::routing::routed_request::{RoutedRequest, RoutingKey};
use floe_core::routing::routing_table::Position;
use floe_core::routing::routing_table::RoutingTable;
use floe_core::routing::slot::{Slot, Wait};
use floe_core::transaction::SnapshotCache;
pub use floe_core::transaction::Transaction;
use floe_os::clock;
use floe_raft::Nanos;
use floe_shard::command::{BATCH_BYTES_MAX, COMMAND_HEAD_BYTES, CommandHead};
use floe_shard::descriptor::Descriptor;
use floe_shard::request::{BusyReason, Consistency, Query, Rejection, UnknownReason, Versioned};
use floe_shard::{CommandError, ShardId, WriteBatch, encode};
use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// Where a client sends its requests.
#[derive(Clone)]
pub(crate) enum Backend {
    /// The node in this process.
    Node(Arc<NodeHandle>),
    /// Nodes in other processes.
    Remote(Arc<Remote>),
}

/// A handle for reading and writing keys.
///
/// An embedded client ([`Engine::client`](crate::Engine::client)) goes through a node in this process, and a remote
/// client ([`Client::connect`]) connects to a cluster in other processes. Both have the same methods. A client is
/// cheap to clone, and can be used from any thread. Administrative calls are in [`Client::admin`].
///
/// Most methods return a future that works with any executor, and have a `_blocking` version that waits on the
/// calling thread instead. The client's timeout applies to each call separately.
#[derive(Clone)]
pub struct Client {
    pub(crate) backend: Backend,
    timeout: Duration,
    consistency: Consistency,
    /// Whether a scan or `get_many` may see each shard at another time.
    is_per_shard: bool,
    /// The client session, if writes are exactly-once.
    once: Option<Arc<ClientSession>>,
    /// Cannot be upgraded for a remote client, or after the engine has been dropped.
    local: Weak<LocalNode>,
    /// Shared only among clients with the same backend, which also have the same role.
    snapshot_cache: Arc<SnapshotCache>,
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
            .field("per_shard", &self.is_per_shard)
            .field("exactly_once", &self.once.is_some())
            .finish_non_exhaustive()
    }
}

pub(crate) type Started = Result<Wait, Rejection>;

impl Client {
    pub(crate) fn new(backend: Backend, timeout: Duration) -> Self {
        let consistency = Consistency::Linearizable;
        Self {
            backend,
            timeout,
            consistency,
            is_per_shard: false,
            once: None,
            local: Weak::new(),
            snapshot_cache: Arc::default(),
        }
    }

    pub(crate) fn embedded(
        shared: Arc<NodeHandle>,
        local: &Arc<LocalNode>,
        snapshot_cache: Arc<SnapshotCache>,
        timeout: Duration,
    ) -> Self {
        Self {
            backend: Backend::Node(shared),
            timeout,
            consistency: Consistency::Linearizable,
            is_per_shard: false,
            once: None,
            local: Arc::downgrade(local),
            snapshot_cache,
        }
    }

    /// Like [`Client::post`], but rejects a shard that does not exist, which would otherwise be searched for until
    /// the deadline. A remote client that knows only some ranges leaves this check to the node.
    fn post_checked(&self, request: Op) -> Started {
        let shard = request.shard();
        match &self.backend {
            Backend::Remote(_) if shard != ShardId::META => {}
            _ => self.routing_table().check_shard(shard)?,
        }
        self.post(request)
    }

    pub(crate) fn routing_table(&self) -> &RoutingTable {
        match &self.backend {
            Backend::Node(shared) => shared.routing_table(),
            Backend::Remote(remote) => remote.routing_table(),
        }
    }

    fn at_shard_of<T>(&self, key: &[u8], inspect: impl FnOnce(&Descriptor) -> T) -> T {
        let map = self.routing_table().map();
        inspect(map.last_from(key).expect("the map covers every key, and an empty key is in the first shard"))
    }

    /// The shard that owns a key, and its range epoch.
    fn locate(&self, key: &[u8]) -> (ShardId, u64) {
        self.at_shard_of(key, |descriptor| (descriptor.shard, descriptor.epoch.range))
    }

    pub(crate) fn deadline(&self) -> Nanos {
        clock::now().saturating_add(u64::try_from(self.timeout.as_nanos()).unwrap_or(u64::MAX))
    }

    /// Starts a single-shard batch, or rejects it if the routing table shows that it spans shards.
    fn start_batch(&self, batch: &WriteBatch) -> Result<Wait, WriteError> {
        let first = batch.first_key().ok_or(CommandError::EmptyBatch)?;
        let descriptor = self.at_shard_of(first, Descriptor::clone);
        if let Some(outside) = batch.keys().find(|key| !descriptor.range.contains(key)) {
            let below = outside < &descriptor.range.start;
            let boundary = if below { descriptor.range.start.clone() } else { descriptor.range.end.clone() };
            return Err(self.spans_shards(boundary));
        }
        let boundary = descriptor.range.end.clone();
        if !boundary.is_empty() && batch.range_ends().any(|end| end.is_empty() || *end > boundary) {
            return Err(self.spans_shards(boundary));
        }
        self.start_write(descriptor.shard, RoutingKey::Inside, || encode(batch, descriptor.epoch.range))
    }

    fn start_command(&self, key: &[u8], payload: &[u8], wants_reply: bool) -> Result<Wait, WriteError> {
        let len = payload.len() + COMMAND_HEAD_BYTES;
        if len > BATCH_BYTES_MAX {
            return Err(CommandError::BatchTooLarge(len).into());
        }
        let (shard, range_epoch) = self.locate(key);
        self.start_write(shard, RoutingKey::Given(Position::At(Bytes::copy_from_slice(key))), || {
            Ok(CommandHead { range_epoch, wants_reply, stamp: None }.join(payload))
        })
    }

    fn start_write(
        &self,
        shard: ShardId,
        routing_key: RoutingKey,
        command: impl FnOnce() -> Result<Bytes, CommandError>,
    ) -> Result<Wait, WriteError> {
        // Shed load on the caller's thread, before the command is even encoded.
        if let Backend::Node(shared) = &self.backend
            && shared.mailbox_of(shard).is_overloaded()
        {
            return Err(WriteError::from_rejection(Rejection::Busy(BusyReason::Requests)));
        }
        let deadline = self.deadline();
        let mut routed_request =
            RoutedRequest::new(Op::Write { shard, command: command()? }, routing_key, deadline);
        if let Some(session) = &self.once {
            routed_request.make_exactly_once(
                session.open(clock::wall()).ok_or(WriteError::Busy(BusyReason::Requests))?,
            );
        }
        self.dispatch(routed_request).map_err(WriteError::from_rejection)
    }

    /// Serves a get on the calling thread if that needs no waiting. `None` means that it has to be sent as a
    /// request.
    fn get_now(&self, key: &[u8]) -> Option<Option<Versioned>> {
        let cells = &self.node_for(key)?.cells;
        // Unwrapping the row and wrapping it again would copy it, which shows in the profile of gets from memory.
        let row = cells.get_now(self.locate(key), key, self.consistency, clock::now);
        if row.is_some() {
            cells.served.count(self.consistency);
        }
        row
    }

    /// The node in this process, if there is one and the key may be looked up in its published views.
    fn node_for(&self, key: &[u8]) -> Option<&NodeHandle> {
        match &self.backend {
            Backend::Node(shared) if !key.is_empty() => Some(shared),
            _ => None,
        }
    }

    /// Builds a read request with this client's consistency.
    pub(crate) fn read_request(
        &self,
        shard: ShardId,
        range_epoch: u64,
        mut query: Query,
        is_keys_only: bool,
    ) -> Op {
        if is_keys_only {
            query.set_keys_only();
        }
        Op::Read { shard, range_epoch, query, consistency: self.consistency }
    }

    fn start_read(&self, request: Op, deadline: Nanos) -> Started {
        self.dispatch(RoutedRequest::new(request, RoutingKey::Inside, deadline))
    }

    /// Sends a request that is routed by key.
    fn dispatch(&self, routed_request: RoutedRequest) -> Started {
        let wait = Wait { slot: Slot::new(), deadline: routed_request.deadline() };
        let slot = wait.slot.clone();
        let done = move |answer| slot.answer(answer);
        match &self.backend {
            Backend::Node(shared) => dispatch::start(shared, routed_request, done)?,
            Backend::Remote(remote) => dispatch::start(remote, routed_request, done)?,
        }
        Ok(wait)
    }

    /// Sends a request that is not routed by key.
    fn post(&self, request: Op) -> Started {
        let slot = Slot::new();
        let deadline = self.deadline();
        match &self.backend {
            Backend::Node(shared) => shared.send(request, deadline, slot.clone())?,
            Backend::Remote(remote) => remote.send(request, deadline, slot.clone())?,
        }
        Ok(Wait { slot, deadline })
    }
}

fn decide_write(answer: Response) -> Result<WriteOutcome, WriteError> {
    match answer {
        Response::Written { version } | Response::Value(Some(Versioned { version, .. })) => {
            Ok(WriteOutcome::Written { version })
        }
        Response::ConditionFailed { condition } => Ok(WriteOutcome::ConditionFailed { condition }),
        other => Err(failure(other, WriteError::from_rejection, WriteError::OutcomeUnknown)),
    }
}

/// Like [`decide_write`], for a batch without conditions. Its caller has no reason to look at the outcome.
fn decide_plain_batch(response: Response) -> Result<WriteOutcome, WriteError> {
    decide_write(require_applied(response)?)
}

/// Turns the failed addition or mutation of a batch without conditions into an error.
fn require_applied(response: Response) -> Result<Response, WriteError> {
    let Response::ConditionFailed { condition } = response else { return Ok(response) };
    Err(WriteError::Refused(format!(
        "nothing was written, because addition or mutation {condition} of the batch has failed: a counter is not a \
         decimal integer, its sum overflows 64 bits, or the results of the mutations exceed 1 MiB"
    )))
}

fn decide_unconditional(answer: Response) -> Result<u64, WriteError> {
    match decide_write(answer)? {
        WriteOutcome::Written { version } => Ok(version),
        // The write had no condition, so this response can only come from a faulty node.
        WriteOutcome::ConditionFailed { .. } => Err(WriteError::OutcomeUnknown(UnknownReason::BadAnswer)),
    }
}

fn decide_transfer(answer: Response) -> Result<(), TransferError> {
    match answer {
        Response::Done => Ok(()),
        other => Err(failure(other, TransferError::from_rejection, TransferError::OutcomeUnknown)),
    }
}

fn decide_change(answer: Response) -> Result<(), WriteError> {
    match answer {
        Response::Done => Ok(()),
        other => Err(failure(other, WriteError::from_rejection, WriteError::OutcomeUnknown)),
    }
}

fn decide_get(answer: Response) -> Result<Option<Versioned>, ReadError> {
    match answer {
        Response::Value(value) => Ok(value),
        other => Err(read_failure(other)),
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use floe_shard::request::{Rest, Row};

    fn row(key: &'static str) -> Row {
        let value = Versioned { version: 1, value: Bytes::new() };
        Row { key: Bytes::from_static(key.as_bytes()), value }
    }

    #[test]
    fn response_of_the_wrong_kind_is_an_error_instead_of_a_panic() {
        let rows = || Response::Rows { rows: vec![row("a")], rest: Rest::Nothing };
        let unknown = WriteError::OutcomeUnknown(UnknownReason::BadAnswer);
        assert!(!unknown.is_surely_not_done());
        for answer in [rows(), Response::Value(None), Response::Done] {
            assert_eq!(decide_write(answer.clone()), Err(unknown.clone()), "{answer:?}");
        }
        assert_eq!(decide_unconditional(Response::ConditionFailed { condition: 0 }), Err(unknown.clone()));
        for answer in [rows(), Response::Written { version: 1 }, Response::Done] {
            assert_eq!(
                decide_get(answer.clone()),
                Err(ReadError::from_unknown(UnknownReason::BadAnswer)),
                "{answer:?}"
            );
        }
        let shard = decide_change(Response::Value(None));
        let to = decide_transfer(Response::Value(None));
        let bad = UnknownReason::BadAnswer;
        assert_eq!((shard, to), (Err(unknown), Err(TransferError::OutcomeUnknown(bad))));
    }

    #[test]
    fn unanswered_read_fails_as_timed_out_or_unavailable_by_cause() {
        let read =
            |reason| decide_get(Response::Unknown(reason)).expect_err("a read without a response fails");
        assert_eq!(read(UnknownReason::DeadlinePassed), ReadError::TimedOut);
        for reason in [UnknownReason::ShuttingDown, UnknownReason::Disconnected] {
            assert_matches!(read(reason), ReadError::Unavailable(_), "{reason:?} is not a timeout");
        }
    }
}
