//! [`ClientLane`] is one independent pipeline of a remote client: a request table, an I/O thread and a connection to
//! each node. Several lanes spread a client's load over several CPUs.

use super::call::deliver;
use super::io_thread::IoThread;
use super::pool::SILENT_AFTER_NS;
use super::routes::RequestTable;
use super::usage::Tally;
use super::{ConnectError, Connector, LaneShared};
use floe_core::routing::routing_table::RoutingTable;
use floe_os::clock;
use floe_os::sys::poll::EventFd;
use floe_raft::Nanos;
use floe_shard::request::Rejection;
use parking_lot::{Condvar, Mutex};
use std::net::ToSocketAddrs;
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::Duration;

/// How long [`ClientLane::connect`] waits for the first node to respond.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the thread of a dropped lane keeps trying to release snapshots.
const LINGER_NS: Nanos = 1_000_000_000;
/// How long `drop` waits for those releases, in case the process is about to exit.
const DROP_TIMEOUT: Duration = Duration::from_millis(100);
const THREAD_NAME: &str = "floe-client";

/// Dropping a lane fails its pending calls, except for the releases of snapshots. Once those have ended, its thread
/// stops and closes the connections.
pub(super) struct ClientLane(pub(super) Arc<LaneShared>);

impl ClientLane {
    /// Connects, and returns when a node has reported the first ranges.
    pub(super) fn connect(
        connector: Connector,
        routing_table: Arc<RoutingTable>,
        endpoints: &[impl AsRef<str>],
        for_rows: bool,
    ) -> Result<Self, ConnectError> {
        if endpoints.is_empty() {
            return Err(ConnectError::NoEndpoints);
        }
        let mut table = RequestTable::default();
        for endpoint in endpoints.iter() {
            table.links.add_endpoint(endpoint.as_ref().into());
        }
        let inner = Arc::new(LaneShared {
            table: Mutex::new(table),
            event_fd: EventFd::new().map_err(ConnectError::Thread)?,
            changed: Condvar::new(),
            routing_table,
            for_rows,
            connector,
            conflicting_clusters: OnceLock::new(),
        });
        // From here on, an error drops `lane`, which ends the thread.
        let lane = Self(inner);
        let inner = Arc::clone(&lane.0);
        let thread = thread::Builder::new().name(THREAD_NAME.into()).spawn(move || IoThread::run(inner));
        thread.map_err(ConnectError::Thread)?;
        let began = clock::now();
        if lane.await_map(began + SILENT_AFTER_NS).is_err() {
            lane.dial_all_addresses();
            lane.await_map(began + CONNECT_TIMEOUT.as_nanos() as Nanos)?;
        }
        Ok(lane)
    }

    /// A node may respond to a hello and then hang. If its endpoint's name resolves to several addresses, try all
    /// of them.
    fn dial_all_addresses(&self) {
        let table = self.0.table.lock();
        let silent =
            Vec::from_iter(table.links.iter().filter(|link| link.is_up()).map(|link| link.address.clone()));
        drop(table);
        let resolved = silent.iter().filter_map(|name| name.to_socket_addrs().ok());
        for address in resolved.filter(|all| all.len() > 1).flatten() {
            self.0.table.lock().links.add_endpoint(address.to_string());
            self.0.event_fd.ring();
        }
    }

    fn await_map(&self, until: Nanos) -> Result<(), ConnectError> {
        let mut table = self.0.table.lock();
        while !table.has_ranges {
            if let Some(clusters) = self.0.conflicting_clusters.get() {
                return Err(ConnectError::SeveralClusters(clusters.clone()));
            }
            let left = until.saturating_sub(clock::now());
            if left == 0 || table.links.iter().all(|link| link.has_failed_to_connect()) {
                return Err(ConnectError::NoNode(table.links.failures()));
            }
            self.0.changed.wait_for(&mut table, Duration::from_nanos(left));
        }
        Ok(())
    }

    /// Adds a call of `size` bytes to the table if there is room, and wakes the I/O thread if it is asleep. `parks`
    /// says whether the call is a long poll, which has a separate budget.
    pub(super) fn admit<T>(
        &self,
        size: usize,
        parks: bool,
        add: impl FnOnce(&mut RequestTable) -> T,
    ) -> Result<T, Rejection> {
        let mut table = self.0.table.lock();
        let lookups = Tally { calls: table.lookups.len(), bytes: table.lookups.bytes() };
        table.usage.check_room(size, parks, lookups).map_err(Rejection::Busy)?;
        let added = add(&mut table);
        let was_asleep = std::mem::take(&mut table.is_asleep);
        drop(table);
        if was_asleep {
            self.0.event_fd.ring();
        }
        Ok(added)
    }
}

impl Drop for ClientLane {
    fn drop(&mut self) {
        let failed = self.0.table.lock().close(clock::now() + LINGER_NS);
        self.0.event_fd.ring();
        deliver(failed);
        // A task that runs on an I/O thread may hold the client's last handle. That thread cannot wait for itself.
        if thread::current().name() != Some(THREAD_NAME) {
            let mut table = self.0.table.lock();
            self.0.changed.wait_while_for(&mut table, |table| !table.is_finished(), DROP_TIMEOUT);
        }
    }
}
