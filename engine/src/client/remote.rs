//! A client's side of a cluster in other processes: [`Client::connect`](crate::Client::connect).
//!
//! There is one connection per node that the client needs (`remote/pool.rs`), and one thread for all of them
//! (`remote/io_thread.rs`).
//!
//! The client's map begins with one page of ranges. A call whose key lies in a gap of the map waits for another page
//! (`remote/lookups.rs`). Nodes up to protocol 5 tell their whole map instead.
//!
//! A caller's thread puts its request into one table and into the queue of one connection. That is the connection to
//! the node that leads the shard, if this node is known; otherwise it is one to any node that answers. Every node
//! forwards what it can't do itself. All requests that were queued while a frame was being sent leave together in the
//! next one.
//!
//! A *plain* call is a get, a put or a delete of less than 4 KiB. It takes the table's lock once and allocates nothing:
//! its key or command goes into the buffer of an earlier call, and its answer into a block of completions that it
//! shares with others. It gets a `RoutedRequest` only after a node has refused its route.
//!
//! A client stays with one cluster, whoever answers at an address later (`remote/identity.rs`).
//!
//! What may be tried again, and what not:
//! - A request that has not left, or that a node refused because it can't serve, is tried elsewhere until its deadline.
//! - A read that has left and whose connection broke, or whose node stays silent, is tried elsewhere.
//! - A write that has left is never sent twice from here: if its connection breaks, its outcome is unknown.
//!
//! Invariants: every request in the table is answered exactly once, soon after its deadline at the latest; an answer
//! counts only if it comes from where the request was sent last; callers are woken without any lock held.

mod call;
mod connector;
mod identity;
mod io_thread;
mod lane;
mod leaders;
mod link;
mod lookups;
mod losses;
mod map_pages;
mod plain;
mod pool;
mod recover;
mod routes;
mod slab;
mod usage;

#[cfg(test)]
mod tests;

pub use connector::Connector;
pub use link::ConnectError;
pub use plain::{
    ask_cluster, ask_map, ask_notice, ask_settings, ask_status, ask_to_forget_store, ask_to_tune,
    connect_to_administer,
};

use self::call::{Call, PlainCall, deliver};
use self::link::MISFIT;
use self::lookups::Waiter;
use self::routes::Table;
use crate::dispatch::RequestSink;
use crate::mailbox::completions::Completion;
use bytes::Bytes;
use floe_core::op::{OP_BYTES, Op};
use floe_core::protocol::codec::{MapInfo, PlainRequest};
use floe_core::protocol::control::listing::{Listing, Page, span_of};
use floe_core::protocol::ops::check_protocol;
use floe_core::routing::routing_table::{Position, RoutingTable};
use floe_core::routing::slot::{Slot, Wait};
use floe_os::clock;
use floe_os::sys::poll::Bell;
use floe_raft::Nanos;
use floe_shard::request::Refusal;
use floe_shard::{Descriptor, KeyRange, ShardId};
use lane::Lane;
use parking_lot::{Condvar, Mutex};
use std::sync::{Arc, OnceLock};

/// The connections of a client. Dropping it ends them; what was not answered yet has an unknown outcome.
pub(crate) struct Remote {
    /// The first one also looks ranges up.
    lanes: Vec<Lane>,
}

/// What callers' threads and a lane's I/O thread share.
struct Inner {
    table: Mutex<Table>,
    /// Wakes the I/O thread.
    bell: Bell,
    /// Wakes the thread that waits for the first ranges.
    changed: Condvar,
    routing_table: Arc<RoutingTable>,
    /// Whether the client comes to read and write rows. A node that serves as many clients as it may refuses such a
    /// client.
    for_rows: bool,
    connector: Connector,
    /// The endpoints' clusters, if none of them could be chosen.
    discord: OnceLock<Vec<(String, String)>>,
}

impl Remote {
    /// Connects. Returns when a node has told each lane the first ranges.
    fn connect(
        connector: Connector,
        endpoints: &[impl AsRef<str>],
        for_rows: bool,
    ) -> Result<Self, ConnectError> {
        let (count, routing_table) =
            (if for_rows { connector.lanes.max(1) } else { 1 }, Arc::new(RoutingTable::blank()));
        let connector = connector.for_one_cluster();
        let lanes =
            (0..count).map(|_| Lane::connect(connector.clone(), routing_table.clone(), endpoints, for_rows));
        Ok(Self { lanes: lanes.collect::<Result<_, _>>()? })
    }

    /// A shard stays in one lane, so its writes keep their order.
    fn lane_of(&self, shard: ShardId) -> &Lane {
        if let [only] = &self.lanes[..] { only } else { &self.lanes[shard.0 as usize % self.lanes.len()] }
    }

    /// Begins a plain call. `append` writes its key or command into an empty buffer, under the table's lock. It writes
    /// at most `bytes`, which are fewer than [`COPY_BYTES_MAX`](floe_core::protocol::codec::COPY_BYTES_MAX).
    pub(crate) fn start_plain(
        self: &Arc<Self>,
        request: PlainRequest,
        deadline: Nanos,
        bytes: usize,
        append: impl FnOnce(&mut Vec<u8>),
    ) -> Result<Completion, Refusal> {
        self.lane_of(request.shard()).admit(OP_BYTES + bytes, false, |table| {
            let mut payload = table.spare_buffers.take();
            append(&mut payload);
            let completion = table.places.next(deadline, || Arc::<Self>::downgrade(self));
            let (block, place) = (Arc::clone(completion.block()), completion.place());
            table.start(Call::Plain(PlainCall { request, payload, block, place }), deadline);
            completion
        })
    }

    /// Waits on this thread until a node has told the range of a key.
    pub(crate) fn await_range_of(&self, key: &[u8], deadline: Nanos) {
        self.await_ranges(Position::At(Bytes::copy_from_slice(key)), false, deadline);
    }

    /// Waits on this thread until nodes have told all ranges anew. Returns at once if no node is connected.
    pub(crate) fn await_all_ranges(&self, deadline: Nanos) {
        let is_connected = self.lanes[0].0.table.lock().links.iter().any(|link| link.is_up());
        if is_connected {
            self.await_ranges(Position::At(Bytes::new()), true, deadline);
        }
    }

    /// Whatever comes of it, the caller goes on with what the routing table has.
    fn await_ranges(&self, position: Position, is_sweep: bool, deadline: Nanos) {
        let wait = Wait { slot: Slot::new(), deadline };
        let waiter = Waiter { position, is_sweep, bytes: 0, deadline, slot: wait.slot.clone() };
        if self.lanes[0].admit(0, false, |table| table.look_up(waiter)).is_ok() {
            wait.wait();
        }
    }

    /// The connector that reaches this client's cluster, with its certificate.
    pub(super) fn connector(&self) -> Connector {
        self.lanes[0].0.connector.clone()
    }

    /// Whether an older node is connected, which keeps the client's map whole.
    pub(crate) fn is_told_all_shards(&self) -> bool {
        let table = self.lanes[0].0.table.lock();
        table.version > 0 && table.links.iter().any(|link| link.is_up() && !link.has_pages)
    }
}

impl RequestSink for Remote {
    const LOOKS_UP: bool = true;

    fn routing_table(&self) -> &RoutingTable {
        &self.lanes[0].0.routing_table
    }

    /// Queues a request for the node that suits it. The answer goes into the slot.
    fn send(&self, request: Op, deadline: Nanos, slot: Arc<Slot>) -> Result<(), Refusal> {
        let lane = self.lane_of(request.shard());
        if request.needs_finished_upgrade() {
            // One older node shows that no other would serve it either.
            let table = lane.0.table.lock();
            let mut connected = table
                .links
                .iter()
                .filter(|link| link.is_up())
                .filter_map(|link| Some((link.node?, link.protocol)));
            connected
                .try_for_each(|(node, protocol)| check_protocol(&request, node, protocol))
                .map_err(|reason| Refusal::Disabled { reason })?;
        }
        lane.admit(request.size(), request.parks(), |table| {
            table.start(Call::Op(Box::new(request), slot), deadline)
        })
    }

    fn look_up(
        &self,
        position: Position,
        bytes: usize,
        deadline: Nanos,
        slot: Arc<Slot>,
    ) -> Result<(), Refusal> {
        self.lanes[0].admit(bytes, false, |table| {
            table.look_up(Waiter { position, is_sweep: false, bytes, deadline, slot })
        })
    }
}

impl Inner {
    /// Takes in what a node has looked up.
    ///
    /// # Errors
    /// It wasn't asked for, or contradicts itself.
    fn on_listing(&self, at: usize, listing: Listing) -> Result<(), String> {
        match listing {
            Listing::Members(members) => self.table.lock().on_members(members),
            Listing::Ranges(page) => {
                let span = span_of(&self.learn(&page)?).ok_or("a page's shards aren't neighbours")?;
                self.on_ranges(at, &span)?;
            }
            Listing::Leaders { leaders, split } => {
                self.learn(&split)?;
                self.table.lock().on_leaders(at, &leaders, clock::now());
            }
            Listing::Status { .. } => return Err(MISFIT.into()),
        }
        Ok(())
    }

    /// Takes in the ranges and the leaders of a page. Returns its shards.
    fn learn(&self, page: &Page) -> Result<Vec<Descriptor>, String> {
        let shards = page.descriptors()?;
        self.routing_table.learn(&shards);
        self.table.lock().note_leaders(shards.iter().zip(page.shards.iter().map(|(_, leader)| *leader)));
        Ok(shards)
    }

    /// Lets the calls go on that have waited for ranges within `span`.
    fn on_ranges(&self, at: usize, span: &KeyRange) -> Result<(), String> {
        let done = self.table.lock().on_ranges(at, span, &self.routing_table.map())?;
        self.changed.notify_all();
        deliver(done);
        Ok(())
    }

    /// Takes in the whole map, as a node up to protocol 5 sends it.
    ///
    /// # Errors
    /// The map contradicts itself.
    fn on_map(&self, at: usize, info: MapInfo) -> Result<(), String> {
        let mut table = self.table.lock();
        if let Some(map) = map_pages::map_of(&info, table.version)? {
            (table.told, table.version) = (Arc::new(map), info.version);
            self.routing_table.learn(table.told.iter());
        }
        // Leaders are listed in the order of the teller's map, and another node may have told a different one
        // meanwhile.
        let map = if info.version == table.version { table.told.clone() } else { Arc::default() };
        table.learn(at, info, &map);
        drop(table);
        self.on_ranges(at, &KeyRange::all())
    }
}
