//! [`ClientPort`] is what the workloads need from a harness, so that the cluster simulator and the explorer run the
//! same operations against the same [`Checkers`].

use super::snapshot_calls::SharedClient;
use crate::checker::Violation;
use crate::checker::gaps::GapCauses;
use crate::checker::mirrors::{Mirror, RowHistory};
use crate::checker::transactions::CommittedState;
use crate::record::rare_events::SnapshotCallCounts;
use bytes::Bytes;
use floe_core::op::Op;
use floe_core::routing::port::Port;
use floe_raft::Nanos;
use floe_shard::NodeId;
use floe_shard::transaction::Ticket;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard};

/// The port of one operation of a client.
pub(crate) trait ClientPort: Port {
    /// Locks the run's checkers.
    fn checkers(&self) -> MutexGuard<'_, Checkers>;
    fn state(&self) -> &ClientState;
    /// The index of the node whose clock and routing table the client uses.
    fn node(&self) -> usize;
    /// Creates another client of the same node. Its requests and responses may take up to `lag_ns` longer.
    fn sibling(&self, lag_ns: Nanos) -> Arc<dyn ClientPort>;
    /// Suggests a split at this key to the operator.
    fn suggest_split(&self, key: Bytes);
}

/// The checkers of one run, and the keys and values that its clients use.
#[derive(Default)]
pub(crate) struct Checkers {
    /// The number of keys that transactions use. With few keys, all transactions conflict.
    pub keys: u64,
    /// The other clients' keys, in order. Transactions read and lock them, but never write them.
    pub foreign_keys: Vec<Bytes>,
    /// The percentage of values that are long.
    pub long_percent: u64,
    /// The percentage of writes that read their primary key, which lets them commit in one round.
    pub staging_percent: u64,
    /// The percentage of the clients' operations that come from `buffering.rs` and `rare.rs`.
    pub rare_percent: u64,
    /// The percentage of the clients' operations that come from `snapshot_calls.rs`.
    pub snapshot_calls_percent: u64,
    pub committed: CommittedState,
    pub history: RowHistory,
    /// The mirrors of the consumers that currently have no stream.
    pub mirrors: BTreeMap<usize, Mirror>,
    pub gap_causes: GapCauses,
    /// The number of snapshots of several shards that were checked.
    pub snapshots: u64,
    /// The clients that share snapshots, by node. Dropping one may send requests, so it needs the checkers unlocked.
    pub shared_clients: BTreeMap<usize, SharedClient>,
    pub snapshot_calls: SnapshotCallCounts,
    /// The number of backups that were begun, which is also the id of the last one.
    pub backups: u128,
    /// The node that has reported a durable checkpoint, and should now lose power.
    pub holder_to_crash: Option<NodeId>,
    /// The number of watch events that were checked.
    pub events: u64,
}

impl Checkers {
    /// Records a violation, unless there is an earlier one.
    pub fn fail(&mut self, property: &'static str, detail: String) {
        self.committed.violation.get_or_insert(Violation::new(property, detail));
    }
}

/// What a port remembers about its client.
#[derive(Default)]
pub(crate) struct ClientState {
    /// Whether the client has crashed, so that it sends nothing more.
    pub is_dead: AtomicBool,
    tickets: Mutex<BTreeSet<Ticket>>,
    /// The requests don't show whether that snapshot has failed. For example, the client releases a paged list of views
    /// after it has read it, and also after that read has timed out.
    has_requested_snapshot: AtomicBool,
    /// The client has drawn a ticket without having tried a snapshot.
    pub has_queued_freely: AtomicBool,
}

impl ClientState {
    /// Records the ticket of a request that the client sends.
    pub fn on_sent(&self, request: &Op) {
        let ticket = match request {
            Op::Leader(_, request) => request.ticket(),
            Op::Transact(_, queue_entry) => queue_entry.map(|entry| entry.ticket),
            _ => None,
        };
        self.has_requested_snapshot.fetch_or(matches!(request, Op::Snapshot { .. }), Relaxed);
        if ticket.is_some_and(|ticket| self.tickets().insert(ticket))
            && !self.has_requested_snapshot.load(Relaxed)
        {
            self.has_queued_freely.store(true, Relaxed);
        }
    }

    /// The tickets that the client has sent.
    pub fn tickets(&self) -> MutexGuard<'_, BTreeSet<Ticket>> {
        self.tickets.lock().expect("the lock is not poisoned")
    }
}
