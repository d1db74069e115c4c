//! The client for a cluster in other processes: [`Client::connect`](crate::Client::connect).
//!
//! The client keeps one connection to each node that it needs (`remote/pool.rs`), and one I/O thread for all of
//! them (`remote/io_thread.rs`). Together these form a *lane*, and a client can be configured to have several. It
//! stays with one cluster, even if a node of another one later appears at the same address (`remote/identity.rs`).
//!
//! The routing table starts with one page of ranges. A call whose key is in an unknown range waits until another
//! page has been fetched (`remote/lookups.rs`).
//!
//! The calling thread adds its request to the lane's request table, and queues it on one connection: that of the
//! shard's leader if it is known, and otherwise that of any responsive node. Nodes forward the requests that they
//! cannot serve. All requests that are queued while one frame is being sent leave together in the next.
//!
//! A *plain* call is a get, a put or a delete of less than 4 KiB. It locks the table once and allocates nothing,
//! because it reuses the buffer of an earlier call and shares a block of completions with other calls. It becomes a
//! `RoutedRequest` only if a node rejects its route.
//!
//! The retry rules are:
//!
//! - A request that has not been sent, or that a node rejected because it cannot serve it, is retried elsewhere
//!   until its deadline.
//! - A read that has been sent is retried elsewhere if its connection breaks or its node stops responding.
//! - A write that has been sent is not resent by this layer. If its connection breaks, its outcome is unknown.
//!
//! Invariants:
//!
//! - Every request in the table is completed exactly once, at the latest shortly after its deadline.
//! - A response is accepted only from the connection on which the request was last sent.
//! - Callers are woken without any lock held.

mod call;
mod connector;
mod error;
mod identity;
mod io_thread;
mod lane;
mod leaders;
mod link;
mod lookups;
mod losses;
mod map_pages;
mod pool;
mod recover;
mod routes;
mod slab;
mod usage;

#[cfg(test)]
mod tests;

pub use connector::Connector;
pub use error::ConnectError;

use self::call::{Call, PlainCall, deliver};
use self::error::LinkError;
use self::lookups::Waiter;
use self::routes::RequestTable;
use crate::dispatch::RequestSink;
use crate::mailbox::completions::Completion;
use crate::tls::{Right, Role};
use bytes::Bytes;
use floe_core::op::{OP_BYTES, Op};
use floe_core::protocol::codec::PlainRequest;
use floe_core::protocol::control::listing::{Listing, Page, span_of};
use floe_core::routing::routing_table::{Position, RoutingTable};
use floe_core::routing::slot::{Slot, Wait};
use floe_os::clock;
use floe_os::sys::poll::EventFd;
use floe_raft::Nanos;
use floe_shard::request::Rejection;
use floe_shard::{Descriptor, KeyRange, ShardId};
use lane::ClientLane;
use parking_lot::{Condvar, Mutex};
use std::sync::{Arc, OnceLock};

/// The connections of a remote client. Dropping it closes them, and writes that were sent but not answered then
/// have an unknown outcome. Only the releases of snapshots are still sent (`remote/lane.rs`).
pub(crate) struct Remote {
    /// The first lane also performs the range lookups.
    lanes: Vec<ClientLane>,
}

/// The state that calling threads share with a lane's I/O thread.
struct LaneShared {
    table: Mutex<RequestTable>,
    /// Wakes the I/O thread.
    event_fd: EventFd,
    /// Wakes the thread that waits for the first ranges, or for the lane to finish.
    changed: Condvar,
    routing_table: Arc<RoutingTable>,
    /// Whether the client intends to read and write rows, rather than only administer. A node that has reached its
    /// client limit rejects such a client.
    for_rows: bool,
    connector: Connector,
    /// The cluster of each endpoint, if they disagree and none could be chosen.
    conflicting_clusters: OnceLock<Vec<(String, String)>>,
}

impl Remote {
    /// Connects, and returns when every lane has received its first ranges.
    fn connect(
        connector: Connector,
        endpoints: &[impl AsRef<str>],
        for_rows: bool,
    ) -> Result<Self, ConnectError> {
        let count = if for_rows { connector.lanes.max(1) } else { 1 };
        let routing_table = Arc::new(RoutingTable::blank());
        let connector = connector.for_one_cluster();
        let lanes = (0..count)
            .map(|_| ClientLane::connect(connector.clone(), routing_table.clone(), endpoints, for_rows));
        Ok(Self { lanes: lanes.collect::<Result<_, _>>()? })
    }

    /// A shard always uses the same lane, so that its writes stay in order.
    fn lane_of(&self, shard: ShardId) -> &ClientLane {
        if let [only] = &self.lanes[..] { only } else { &self.lanes[shard.0 as usize % self.lanes.len()] }
    }

    /// Starts a plain call. `append` writes its key or command into an empty buffer while the table is locked. It
    /// writes at most `bytes`, which must be less than
    /// [`COPY_BYTES_MAX`](floe_core::protocol::codec::COPY_BYTES_MAX).
    pub(crate) fn start_plain(
        self: &Arc<Self>,
        request: PlainRequest,
        deadline: Nanos,
        bytes: usize,
        append: impl FnOnce(&mut Vec<u8>),
    ) -> Result<Completion, Rejection> {
        self.lane_of(request.shard()).admit(OP_BYTES + bytes, false, |table| {
            let mut payload = table.spare_buffers.take();
            append(&mut payload);
            let completion = table.places.next(deadline, || Arc::<Self>::downgrade(self));
            let block = Arc::clone(completion.block());
            let place = completion.place();
            table.start(Call::Plain(PlainCall { request, payload, block, place }), deadline);
            completion
        })
    }

    /// Blocks until a node has reported the range that contains a key.
    pub(crate) fn await_range_of(&self, key: &[u8], deadline: Nanos) {
        self.await_ranges(Position::At(Bytes::copy_from_slice(key)), false, deadline);
    }

    /// Blocks until all ranges have been fetched again. Returns immediately if no node is connected.
    pub(crate) fn await_all_ranges(&self, deadline: Nanos) {
        let is_connected = self.lanes[0].0.table.lock().links.iter().any(|link| link.is_up());
        if is_connected {
            self.await_ranges(Position::At(Bytes::new()), true, deadline);
        }
    }

    /// Errors are ignored, because the caller continues with whatever the routing table has.
    fn await_ranges(&self, position: Position, is_sweep: bool, deadline: Nanos) {
        let wait = Wait { slot: Slot::new(), deadline };
        let waiter = Waiter { position, is_sweep, bytes: 0, deadline, slot: wait.slot.clone() };
        if self.lanes[0].admit(0, false, |table| table.look_up(waiter)).is_ok() {
            wait.wait();
        }
    }

    /// The connector for this client's cluster, with its certificate.
    pub(super) fn connector(&self) -> Connector {
        self.lanes[0].0.connector.clone()
    }
}

impl RequestSink for Remote {
    fn routing_table(&self) -> &RoutingTable {
        &self.lanes[0].0.routing_table
    }

    /// The role is normally in the client's own certificate. Only a node knows better: it gives a certificate without a
    /// role its default one, and a connection keeps its role when the certificate is replaced.
    fn readable_ranges(&self, denial: Option<&str>) -> Vec<KeyRange> {
        let own_role = || self.lanes[0].0.connector.keyring.as_ref()?.own_role();
        match denial.and_then(Role::of_denial).or_else(own_role) {
            Some(role) => role.ranges(Right::Read).cloned().collect(),
            None => vec![KeyRange::all()],
        }
    }

    /// Queues a request for the most suitable node. The response is delivered to the slot.
    fn send(&self, request: Op, deadline: Nanos, slot: Arc<Slot>) -> Result<(), Rejection> {
        let lane = self.lane_of(request.shard());
        lane.admit(request.size(), request.is_long_poll(), |table| {
            table.start(Call::Op(Box::new(request), slot), deadline)
        })
    }

    fn look_up(
        &self,
        position: Position,
        bytes: usize,
        deadline: Nanos,
        slot: Arc<Slot>,
    ) -> Result<(), Rejection> {
        self.lanes[0].admit(bytes, false, |table| {
            table.look_up(Waiter { position, is_sweep: false, bytes, deadline, slot })
        })
    }
}

impl LaneShared {
    /// Processes the response to a lookup.
    ///
    /// # Errors
    /// The response was not requested, or is inconsistent.
    fn on_listing(&self, link_id: usize, listing: Listing) -> Result<(), LinkError> {
        match listing {
            Listing::Members(members) => self.table.lock().on_members(members),
            Listing::Ranges(page) => {
                let span = span_of(&self.learn(&page)?).ok_or(LinkError::PageNotContiguous)?;
                self.on_ranges(link_id, &span)?;
            }
            Listing::Leaders { leaders, split } => {
                self.learn(&split)?;
                self.table.lock().on_leaders(link_id, &leaders, clock::now());
            }
            Listing::Status { .. } => return Err(LinkError::UnexpectedResponse),
        }
        Ok(())
    }

    /// Records the ranges and the leaders of a page, and returns its shards.
    fn learn(&self, page: &Page) -> Result<Vec<Descriptor>, LinkError> {
        let shards = page.descriptors()?;
        self.routing_table.learn(&shards);
        self.table.lock().record_leaders(shards.iter().zip(page.shards.iter().map(|(_, leader)| *leader)));
        Ok(shards)
    }

    /// Resumes the calls that were waiting for ranges within `span`.
    fn on_ranges(&self, link_id: usize, span: &KeyRange) -> Result<(), LinkError> {
        let done = self.table.lock().on_ranges(link_id, span, &self.routing_table.map())?;
        self.changed.notify_all();
        deliver(done);
        Ok(())
    }
}
