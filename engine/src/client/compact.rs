//! Drives a manual compaction: sends the order to all nodes, and polls them until they are done. The nodes' side is
//! in `engine/core/src/views/compactions.rs`.

use std::collections::BTreeMap;
use std::fmt;
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use floe_core::placement::NodeState;
use floe_core::protocol::control::{CompactOrder, CompactionProgress};
use floe_os::clock;
use floe_shard::{KeyRange, NodeId};

use super::{Backend, Client};
use crate::error::ClusterError;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The shortest and the longest interval between polls.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(25);
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(1);

/// The progress or the result of [`Admin::compact_blocking`](crate::Admin::compact_blocking).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CompactReport {
    /// The number of replicas that have been compacted.
    pub replicas: u64,
    /// The number of nodes that are still compacting.
    pub nodes_left: u64,
    /// Why nodes or replicas were not compacted, with up to 16 reasons per node.
    pub failures: Vec<String>,
}

impl fmt::Display for CompactReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "replicas compacted: {}", self.replicas)?;
        if self.nodes_left > 0 { write!(f, "; nodes still compacting: {}", self.nodes_left) } else { Ok(()) }
    }
}

pub(super) fn run(
    client: &Client,
    range: KeyRange,
    progress: &mut dyn FnMut(&CompactReport),
) -> Result<CompactReport, ClusterError> {
    let order =
        CompactOrder { id: RandomState::new().hash_one(0), start: range.start.into(), end: range.end.into() };
    let connector = client.connector()?;
    let begun = clock::now();
    let ask = |node: u64, address: &str| match &client.backend {
        Backend::Node(own) if own.mailboxes.iter().any(|mailbox| mailbox.is_closed()) => {
            Err(ClusterError::Stopped)
        }
        Backend::Node(own) if own.node.0 == node => own
            .cells
            .compactions
            .serve(clock::now(), own.cores, order.clone())
            .map_err(|error| ClusterError::Refused(error.to_string())),
        _ => connector.for_node(NodeId(node)).ask_to_compact(address, order.clone(), REQUEST_TIMEOUT),
    };

    let nodes =
        client.admin().status().wait()?.nodes.into_iter().filter(|node| node.state != NodeState::Gone);
    let mut nodes =
        BTreeMap::from_iter(nodes.map(|node| ((node.node, node.address), CompactionProgress::default())));
    loop {
        let mut report = CompactReport::default();
        for ((node, address), so_far) in &mut nodes {
            if !so_far.is_done {
                match ask(*node, address) {
                    Ok(response) => *so_far = response,
                    Err(denied @ ClusterError::Denied(_)) => return Err(denied),
                    Err(error) => {
                        so_far.failures = vec![error.to_string()];
                        so_far.is_done = true;
                    }
                }
            }
            report.replicas += so_far.replicas;
            report.nodes_left += u64::from(!so_far.is_done);
            report.failures.extend(so_far.failures.iter().map(|why| format!("node {node}: {why}")));
        }
        if report.nodes_left == 0 {
            return Ok(report);
        }
        progress(&report);
        std::thread::sleep(
            Duration::from_nanos((clock::now() - begun) / 8).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX),
        );
    }
}
