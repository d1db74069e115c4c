//! A client's side of a cluster in other processes: [`Client::connect`](crate::Client::connect).
//!
//! There is one connection per node, and one thread for all of them (`remote/carrier.rs`).
//!
//! A caller's thread puts its request into one table and into the queue of one connection. That is the connection to
//! the node that leads the shard, if this node is known; otherwise it is one to any node that answers. Every node
//! forwards what it can't do itself. All requests that were queued while a frame was being sent leave together in the
//! next one.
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

mod carrier;
mod connector;
mod identity;
mod link;
mod plain;
mod routes;

pub use connector::Connector;
pub use link::ConnectError;
pub use plain::{
    ask_cluster, ask_map, ask_notice, ask_settings, ask_status, ask_to_forget_store, ask_to_tune,
    connect_to_administer,
};

use self::carrier::Carrier;
use self::routes::{Pending, Place, Table};
use crate::access::atlas::Atlas;
use crate::access::dispatch::Way;
use crate::access::mailbox::Slot;
use crate::clock;
use crate::codec::MapInfo;
use crate::sys::poll::Doorbell;
use floe_raft::Nanos;
use floe_shard::request::{Answer, BusyReason, Refusal, Request};
use parking_lot::{Condvar, Mutex};
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::Duration;

/// Most requests under way; further ones are refused as busy.
const REQUESTS_MAX: usize = 65_536;
/// Most bytes of requests under way.
const REQUEST_BYTES_MAX: usize = 256 << 20;
/// How long [`Remote::connect`] waits for the first node.
const CONNECT_LIMIT: Duration = Duration::from_secs(5);

/// The connections of a client. Dropping it ends them; what was not answered yet has an unknown outcome.
pub(crate) struct Remote(Arc<Inner>);

/// What callers' threads and the carrier share.
struct Inner {
    table: Mutex<Table>,
    /// Wakes the carrier.
    bell: Doorbell,
    /// Wakes the thread that waits for the first map.
    changed: Condvar,
    atlas: Atlas,
    /// Whether the client comes to read and write rows. A node that serves as many clients as it may refuses such a
    /// client.
    for_rows: bool,
    connector: Connector,
    /// The endpoints' clusters, if none of them could be chosen.
    discord: OnceLock<Vec<(String, String)>>,
}

impl Remote {
    /// Connects. Returns when a node has told where the shards are.
    fn connect(
        connector: Connector,
        endpoints: &[impl AsRef<str>],
        for_rows: bool,
    ) -> Result<Self, ConnectError> {
        if endpoints.is_empty() {
            return Err(ConnectError::NoEndpoints);
        }
        let mut table = Table::default();
        endpoints.iter().for_each(|endpoint| table.add_link(endpoint.as_ref().into()));
        let inner = Arc::new(Inner {
            table: Mutex::new(table),
            bell: Doorbell::new().map_err(ConnectError::Thread)?,
            changed: Condvar::new(),
            atlas: Atlas::default(),
            for_rows,
            connector: connector.for_one_cluster(),
            discord: OnceLock::new(),
        });
        // From here on, an error drops `remote`, which ends the thread.
        let remote = Self(inner);
        let inner = Arc::clone(&remote.0);
        let thread = thread::Builder::new().name("floe-client".into()).spawn(move || Carrier::run(inner));
        thread.map_err(ConnectError::Thread)?;
        remote.await_map()?;
        Ok(remote)
    }

    fn await_map(&self) -> Result<(), ConnectError> {
        let until = clock::now() + CONNECT_LIMIT.as_nanos() as Nanos;
        let mut table = self.0.table.lock();
        while self.atlas().map().is_empty() {
            if let Some(clusters) = self.0.discord.get() {
                return Err(ConnectError::SeveralClusters(clusters.clone()));
            }
            let left = until.saturating_sub(clock::now());
            if left == 0 || table.links.iter().all(|link| link.failure.is_some()) {
                return Err(ConnectError::NoNode(table.failures()));
            }
            self.0.changed.wait_for(&mut table, Duration::from_nanos(left));
        }
        Ok(())
    }
}

impl Way for Remote {
    fn atlas(&self) -> &Atlas {
        &self.0.atlas
    }

    /// Queues a request for the node that suits it. The answer goes into the slot.
    fn send(&self, request: Request, deadline: Nanos, slot: Arc<Slot>) -> Result<(), Refusal> {
        let mut table = self.0.table.lock();
        if table.requests.len() >= REQUESTS_MAX {
            return Err(Refusal::Busy(BusyReason::Requests));
        }
        let size = request.size();
        if table.bytes > 0 && table.bytes + size > REQUEST_BYTES_MAX {
            return Err(Refusal::Busy(BusyReason::Transport));
        }
        let id = table.insert(Pending {
            request,
            deadline,
            slot,
            place: Place::Parked,
            avoid: None,
            refusal: None,
        });
        table.route(id);
        let was_asleep = std::mem::take(&mut table.is_asleep);
        drop(table);
        if was_asleep {
            self.0.bell.ring();
        }
        Ok(())
    }
}

impl Drop for Remote {
    fn drop(&mut self) {
        let mut table = self.0.table.lock();
        table.closed = true;
        let left = table.take_all();
        drop(table);
        self.0.bell.ring();
        deliver(left);
    }
}

/// Gives callers their answers. No lock may be held here.
fn deliver(answers: Vec<(Arc<Slot>, Answer)>) {
    for (slot, answer) in answers {
        slot.answer(answer);
    }
}

impl Inner {
    /// Takes in the map of the cluster that a node has sent.
    ///
    /// # Errors
    /// The map contradicts itself.
    fn on_map(&self, at: usize, info: MapInfo) -> Result<(), String> {
        let mut table = self.table.lock();
        if let Some(map) = routes::map_of(&info, table.version)? {
            (table.told, table.version) = (Arc::new(map), info.version);
            self.atlas.merge(&table.told);
        }
        // Leaders are listed in the order of the teller's map, and another node may have told a different one
        // meanwhile.
        let map = if info.version == table.version { table.told.clone() } else { Arc::default() };
        table.learn(at, info, &map);
        drop(table);
        self.changed.notify_all();
        Ok(())
    }
}
