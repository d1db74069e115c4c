//! [`CheckpointHolders`] tracks the nodes that hold a backup's checkpoints, keeps those checkpoints alive, and
//! decides how long to wait for a node that is unavailable.
//!
//! Checkpoints survive a restart, so waiting for a node may save everything copied so far. Waiting is worthwhile
//! for about as long as the copying has taken. For example, ten minutes into a backup, it waits ten minutes for a
//! node. It then starts over without that node, but only if the cluster can serve the keys without it, because
//! otherwise a new snapshot would not help.

use super::BackupError;
use crate::client::Client;
use crate::client::scan::ScanOptions;
use crate::error::ReadError;
use floe_core::error::read_failure;
use floe_core::op::{HeldView, HolderRequest, Op, Response};
use floe_core::placement::{ClusterStatus, NodeState};
use floe_core::routing::slot::Wait;
use floe_core::transaction::Caller;
use floe_core::views::checkpoints::LISTED_MAX;
use floe_os::clock;
use floe_raft::Nanos;
use floe_shard::{NodeId, Rejection};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The interval between keep-alive requests to each node.
const KEEP_ALIVE_NS: Nanos = 5_000_000_000;
/// The minimum time allowed for a node to restart, however little has been copied.
const RESTART_NS: Nanos = 30_000_000_000;
/// The number of pages read to confirm that the cluster serves keys that a checkpoint does not. One is not enough,
/// because a scan's first pages may be short.
const PROBE_PAGES: usize = 8;

/// A node's checkpoints, each with whether it is durable.
pub(super) struct CheckpointListing {
    listed: BTreeMap<u64, bool>,
    /// If the node has more than it lists, whether the others are known to be durable. A lost one then goes unnoticed
    /// until it cannot be read.
    unlisted: Option<bool>,
}

impl CheckpointListing {
    fn new(all: Vec<(u64, bool)>) -> Self {
        let unlisted = all.last().filter(|_| all.len() == LISTED_MAX).map(|(_, is_durable)| *is_durable);
        Self { listed: BTreeMap::from_iter(all), unlisted }
    }

    /// Returns `None` if the node does not have the checkpoint.
    pub(super) fn is_durable(&self, number: u64) -> Option<bool> {
        self.listed.get(&number).copied().or(self.unlisted)
    }
}

pub(super) struct CheckpointHolders {
    client: Client,
    caller: Caller,
    backup: u128,
    retry_timeout: Duration,
    nodes: BTreeSet<u64>,
    notified_at: Nanos,
    /// When this call started working on the current snapshot. `progressed_at` is when it last made progress.
    began_at: Nanos,
    progressed_at: Nanos,
}

impl CheckpointHolders {
    pub(super) fn new(client: &Client, backup: u128, retry_timeout: Duration) -> Self {
        let caller = client.caller();
        let nodes = BTreeSet::new();
        let client = client.clone();
        Self { client, caller, backup, retry_timeout, nodes, notified_at: 0, began_at: 0, progressed_at: 0 }
    }

    /// Called before taking a snapshot, which may leave checkpoints on any running node even if it fails.
    pub(super) fn add_running_nodes(&mut self, cluster: &ClusterStatus) {
        let running =
            cluster.nodes.iter().filter(|node| matches!(node.state, NodeState::Up | NodeState::Draining));
        self.nodes.extend(running.map(|node| node.node));
    }

    /// Called when work on these checkpoints starts.
    pub(super) fn begin(&mut self, checkpoints: &[HeldView]) {
        self.nodes.extend(checkpoints.iter().map(|checkpoint| checkpoint.node));
        self.began_at = clock::now();
        self.progressed_at = clock::now();
    }

    pub(super) fn on_progress(&mut self) {
        self.progressed_at = clock::now();
        self.keep_alive();
    }

    fn send_to_node(&self, node: u64, request: HolderRequest) -> Wait {
        let deadline = self.caller.deadline().min(clock::now() + KEEP_ALIVE_NS);
        self.caller.port.send(Op::Holder(NodeId(node), request), deadline)
    }

    fn keep_alive(&mut self) {
        if clock::now() >= self.notified_at + KEEP_ALIVE_NS {
            self.notified_at = clock::now();
            for &node in &self.nodes {
                drop(self.send_to_node(node, HolderRequest::ListCheckpoints(self.backup)));
            }
        }
    }

    /// Lists the checkpoints on the node that should hold `checkpoint`, and whether each is durable. Fails with
    /// `CheckpointLost` if the node no longer has it.
    pub(super) fn list_checkpoints(
        &mut self,
        checkpoint: &HeldView,
    ) -> Result<CheckpointListing, BackupError> {
        self.keep_alive();
        let HeldView { node, number, .. } = *checkpoint;
        let why = match self.send_to_node(node, HolderRequest::ListCheckpoints(self.backup)).wait().outcome()
        {
            Ok(Response::Checkpoints(all)) => {
                let listing =
                    Some(CheckpointListing::new(all)).filter(|all| all.is_durable(number).is_some());
                return listing.ok_or(BackupError::CheckpointLost(NodeId(node)));
            }
            Ok(_) => return Err(BackupError::CheckpointLost(NodeId(node))),
            Err(Response::Rejected(Rejection::NotLeader { .. } | Rejection::DeadlinePassed)) => {
                "the node does not respond".into()
            }
            Err(failure) => match read_failure(failure) {
                error if error.is_retryable() => error.to_string(),
                error => return Err(error.into()),
            },
        };

        let error = if self.has_left(node) {
            BackupError::CheckpointLost(NodeId(node))
        } else {
            self.wait_or_give_up(checkpoint, checkpoint.span.start(), &why)
        };
        // Once the backup gives up on a node, stop sending it requests.
        if !error.is_retryable() {
            self.nodes.remove(&node);
        }
        Err(error)
    }

    /// Decides what to do about a checkpoint that cannot be read from the key `next` onward. Returns a retryable
    /// error to keep waiting, or `CheckpointLost` to start over.
    pub(super) fn wait_or_give_up(&self, checkpoint: &HeldView, next: &[u8], why: &str) -> BackupError {
        // Starting over would cost about as much time as the copying has taken so far.
        let copying_ns = self.progressed_at - self.began_at;
        let wait_max = Duration::from_nanos(RESTART_NS.max(copying_ns)).min(self.retry_timeout / 2);
        let is_served = || {
            let mut pages = self
                .client
                .per_shard()
                .pages(ScanOptions::range(next.to_vec(), checkpoint.span.to_range().end));
            std::iter::from_fn(|| pages.next_blocking()).take(PROBE_PAGES).all(|page| page.is_ok())
        };
        let waited = Duration::from_nanos(clock::now() - self.progressed_at);
        if waited >= wait_max && is_served() {
            return BackupError::CheckpointLost(NodeId(checkpoint.node));
        }
        unavailable_error(checkpoint, why)
    }

    fn has_left(&self, node: u64) -> bool {
        self.client.admin().status().wait().is_ok_and(|cluster| {
            cluster
                .node(node)
                .is_none_or(|status| matches!(status.state, NodeState::Gone | NodeState::Evicted))
        })
    }

    pub(super) fn release(&self, checkpoint: &HeldView) {
        self.send_to_node(
            checkpoint.node,
            HolderRequest::DropCheckpoints(self.backup, Some(vec![checkpoint.number])),
        );
    }

    /// Releases all of the backup's checkpoints. A node that misses the request drops them after an hour.
    pub(super) fn release_all(&self) {
        let send_to_node =
            |node: &u64| self.send_to_node(*node, HolderRequest::DropCheckpoints(self.backup, None));
        for pending in Vec::from_iter(self.nodes.iter().map(send_to_node)) {
            drop(pending.wait());
        }
    }
}

pub(super) fn unavailable_error(HeldView { shard, node, .. }: &HeldView, why: &str) -> BackupError {
    ReadError::Unavailable(format!("the checkpoint of shard {shard} on node {node}: {why}")).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkpoint_beyond_a_full_listing_is_not_lost() {
        let listing = |count: usize, durable_from: usize| {
            CheckpointListing::new((0..count).map(|at| (at as u64, at >= durable_from)).collect())
        };
        let beyond = LISTED_MAX as u64;
        assert_eq!(listing(LISTED_MAX - 1, 0).is_durable(beyond), None);
        assert_eq!(listing(LISTED_MAX, LISTED_MAX).is_durable(beyond), Some(false));
        assert_eq!(
            [0, 1, beyond].map(|number| listing(LISTED_MAX, 1).is_durable(number)),
            [false, true, true].map(Some)
        );
    }
}
