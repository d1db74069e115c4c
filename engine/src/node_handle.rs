//! [`NodeHandle`] is the entry point to a node for other threads, such as those of embedded clients.
//!
//! It routes each request to one of three places. A read that a published view can answer goes to the reader
//! threads, without involving the core. A request that needs coordination across shards goes to the transaction
//! service. Everything else goes to the mailbox of the core that owns the shard.
//!
//! A coordinator normally runs on the cores that deliver its responses. A large request would keep them from their
//! replicas for too long, so its coordinator runs on the node's task threads.

pub(crate) mod readers;
#[cfg(test)]
mod tests;

use self::readers::Readers;
use crate::config::DriverKind;
use crate::dispatch;
use crate::mailbox::{Mailbox, Post, completions};
use floe_core::op::{Op, OpClass, Response};
use floe_core::placement::{ClusterState, MemberState};
use floe_core::routing::routing_table;
use floe_core::routing::slot::Slot;
use floe_core::routing::task::{spawn, spawn_on, spawn_resuming_on};
use floe_core::transaction::Service;
use floe_core::views::read_cell::ReadCells;
use floe_os::clock;
use floe_os::pool::Pool;
use floe_raft::Nanos;
use floe_shard::transaction::{Change, STEP_VERSION_MUTATIONS, Span, with_precise_mutations};
use floe_shard::{CommandHead, MemberChange, NodeId, Rejection, Seat, ShardId};
use std::sync::{Arc, OnceLock};

/// How long a request may wait on this node for a leader to become known. This is longer than an election takes.
/// After it, the client can try another node, in case this one is partitioned from the others.
pub(crate) const PARK_NS: Nanos = 1_000_000_000;

/// A commit or a snapshot is large if it exceeds this size, or if its ranges cover more shards than this.
const SMALL_BYTES_MAX: usize = 256 << 10;
const SMALL_SHARDS_MAX: usize = 1024;

/// The thread that submits a request.
#[derive(Clone, Copy)]
enum Submitter {
    Application,
    /// It reads the frames of remote clients, and is usually a core.
    Gateway,
}

/// The parts of a node that other threads can access.
pub(crate) struct NodeHandle {
    pub mailboxes: Vec<Arc<Mailbox>>,
    pub cores: u16,
    pub driver: DriverKind,
    pub cells: Arc<ReadCells>,
    /// One for each core.
    pub readers: Vec<Arc<Readers>>,
    pub node: NodeId,
    pub cluster_state: Arc<ClusterState>,
    /// Set once the node has booted.
    pub transactions: OnceLock<Arc<Service>>,
    /// Runs the tasks that do too much work for a core.
    pub task_threads: Arc<Pool>,
}

impl dispatch::RequestSink for NodeHandle {
    fn cells(&self) -> Option<&ReadCells> {
        Some(&self.cells)
    }

    fn routing_table(&self) -> &routing_table::RoutingTable {
        &self.cells.routing_table
    }

    fn send(&self, request: Op, deadline: Nanos, slot: Arc<Slot>) -> Result<(), Rejection> {
        if request.class() == OpClass::Meta && self.mailbox_of(ShardId::META).is_closed() {
            return Err(Rejection::Stopped);
        }
        self.post_from(Submitter::Application, Post { request, deadline, park_until: deadline, slot })
            .map_err(for_embedded)
    }
}

/// The sink through which a node's transaction coordinator reaches its cores.
pub(crate) struct Cores {
    pub mailboxes: Vec<Arc<Mailbox>>,
    pub cells: Arc<ReadCells>,
}

impl dispatch::RequestSink for Cores {
    fn cells(&self) -> Option<&ReadCells> {
        Some(&self.cells)
    }

    fn routing_table(&self) -> &routing_table::RoutingTable {
        &self.cells.routing_table
    }

    fn send(&self, request: Op, deadline: Nanos, slot: Arc<Slot>) -> Result<(), Rejection> {
        let mailbox = &self.mailboxes[usize::from(request.shard().core(self.mailboxes.len() as u16))];
        mailbox.post(Post { request, deadline, park_until: clock::now() + PARK_NS, slot })
    }
}

/// Maps `Unavailable` to `Stopped`. Here it means that the mailbox is closed, and an embedded client has no other
/// node to fail over to.
fn for_embedded(rejection: Rejection) -> Rejection {
    match rejection {
        Rejection::Unavailable { .. } => Rejection::Stopped,
        other => other,
    }
}

impl NodeHandle {
    /// Passes a short write to the core that owns its shard. `append` encodes its command in at most `bytes` bytes.
    pub(crate) fn write(
        self: &Arc<Self>,
        shard: ShardId,
        deadline: Nanos,
        bytes: usize,
        append: impl FnOnce(&mut Vec<u8>),
    ) -> Result<completions::Completion, Rejection> {
        let rerouter = || Arc::downgrade(self) as _;
        self.mailbox_of(shard).write((shard, deadline), bytes, append, rerouter).map_err(for_embedded)
    }

    /// Passes a request to the core that owns its shard, where it may wait until `park_until` for a leader to
    /// become known. A read that a published view can answer goes to the node's readers instead.
    pub(crate) fn post(
        &self,
        request: Op,
        deadline: Nanos,
        park_until: Nanos,
        slot: Arc<Slot>,
    ) -> Result<(), Rejection> {
        self.post_from(Submitter::Gateway, Post { request, deadline, park_until, slot })
    }

    fn post_from(&self, submitter: Submitter, post: Post) -> Result<(), Rejection> {
        let Post { request, deadline, park_until, slot } = post;
        self.check_nodes(&request)?;
        let core = usize::from(request.shard().core(self.cores));
        let mailbox = &self.mailboxes[core];

        let service = || match self.transactions.get() {
            Some(service) if !mailbox.is_closed() => Ok(service),
            _ => Err(Rejection::Stopped),
        };
        if request.class() == OpClass::Coordination {
            let service = service()?;
            if service.may_bypass(&request) {
                return mailbox.post(Post { request, deadline, park_until: clock::now() + PARK_NS, slot });
            }
            let service = Arc::clone(service);
            let is_large = self.is_large(&request);
            let task = async move { slot.answer(service.serve(request, deadline).await.into()) };
            match submitter {
                _ if !is_large => spawn(task),
                // Starting here keeps the request behind the caller's earlier writes and ahead of its later ones.
                Submitter::Application => spawn_resuming_on(&self.task_threads, task),
                Submitter::Gateway => spawn_on(&self.task_threads, task),
            }
            return Ok(());
        }

        let mut post = Post { request, deadline, park_until, slot };
        // A client may have encoded a batch with mutations under the older rules of command version 5.
        if let Op::Write { command, .. } = &mut post.request
            && CommandHead::version_of(command) >= STEP_VERSION_MUTATIONS
        {
            if let Err(Response::Rejected(rejection)) = service()?.check_machine() {
                return Err(rejection);
            }
            *command = with_precise_mutations(command);
        }
        match self.cells.state_for(&post.request, clock::now) {
            Some(state) => self.readers[core].take(post, state, mailbox),
            None => mailbox.post(post),
        }
    }

    fn is_large(&self, request: &Op) -> bool {
        let mut shard_count = 0;
        let mut has_too_many_shards = |span: &Span| {
            let range = span.to_range();
            shard_count += self.cells.routing_table.map().covering(&range).take(SMALL_SHARDS_MAX + 1).count();
            shard_count > SMALL_SHARDS_MAX
        };
        match request {
            _ if request.size() > SMALL_BYTES_MAX => true,
            Op::Snapshot { spans, .. } => spans.iter().any(has_too_many_shards),
            Op::Transact(transact, _) => transact.batch.changes.iter().any(|change| {
                matches!(change, Change::DeleteRange(..)) && has_too_many_shards(&change.span().cloned())
            }),
            _ => false,
        }
    }

    pub(crate) fn mailbox_of(&self, shard: ShardId) -> &Mailbox {
        &self.mailboxes[usize::from(shard.core(self.cores))]
    }

    /// Rejects a membership change that would place a replica on an unknown or draining node. Removing a replica
    /// from such a node is allowed.
    fn check_nodes(&self, request: &Op) -> Result<(), Rejection> {
        let Op::ChangeMembers { changes, .. } = request else { return Ok(()) };
        let nodes = Vec::from_iter(self.cluster_state.members().into_keys());
        for &MemberChange { node, .. } in changes.iter().filter(|change| change.to != Seat::Vacant) {
            if !nodes.contains(&node) {
                let all: Vec<String> = nodes.iter().map(NodeId::to_string).collect();
                let reason = format!("there is no {node}; the cluster's nodes are {}", all.join(", "));
                return Err(Rejection::BadCommand { reason });
            }
            if self.cluster_state.record_of(node).is_some_and(|record| record.state == MemberState::Draining)
            {
                return Err(Rejection::BadChange { reason: format!("{node} is draining") });
            }
        }
        Ok(())
    }
}
