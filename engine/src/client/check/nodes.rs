//! Sends the steps of a consistency check to many nodes in parallel, with one thread per node.

use crate::client::{Backend, Client};
use crate::error::ClusterError;
use floe_core::protocol::control::check::{CheckResponse, CheckStep};
use floe_os::clock;
use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

/// The timeout for one step. A step normally takes a quarter of a second, and the other nodes wait up to a minute
/// for their next one.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The nodes of a cluster, during one pass over its shards.
pub(super) struct CheckedNodes<'a> {
    client: &'a Client,
    addresses: BTreeMap<u64, String>,
    /// The id of the current batch.
    check: u128,
    /// The nodes that have failed, with the reasons. They are not contacted again, so a hung node costs only one
    /// timeout.
    pub failed: BTreeMap<u64, String>,
}

impl<'a> CheckedNodes<'a> {
    pub fn new(client: &'a Client) -> Result<Self, ClusterError> {
        let addresses =
            client.admin().status().wait()?.nodes.into_iter().map(|node| (node.node, node.address)).collect();
        Ok(Self { client, addresses, check: 0, failed: BTreeMap::new() })
    }

    /// Starts a batch under a new id.
    pub fn begin(&mut self, shards_of: &BTreeMap<u64, Vec<u64>>) -> Result<(), ClusterError> {
        let random = || u128::from(RandomState::new().hash_one(0));
        self.check = random() << 64 | random();
        self.ask(shards_of.iter().map(|(&node, shards)| (node, CheckStep::Begin(shards.clone())))).map(drop)
    }

    /// Sends each node its step, and returns the responses of those that have not failed.
    pub fn ask(
        &mut self,
        steps: impl Iterator<Item = (u64, CheckStep)>,
    ) -> Result<BTreeMap<u64, CheckResponse>, ClusterError> {
        let connector = self.client.connector()?;
        let ask = &|node: u64, step| match &self.client.backend {
            Backend::Node(shared) if shared.node.0 == node => shared
                .cells
                .checks
                .serve(self.check, step, clock::now)
                .map_err(|error| ClusterError::Refused(error.to_string())),
            _ => connector.for_node(floe_shard::NodeId(node)).ask_to_check(
                &self.addresses[&node],
                self.check,
                step,
                REQUEST_TIMEOUT,
            ),
        };
        // A node that has just joined has no address yet, and is left for the next pass.
        let steps =
            steps.filter(|(node, _)| !self.failed.contains_key(node) && self.addresses.contains_key(node));
        let outcomes = std::thread::scope(|scope| {
            let spawn = |(node, step)| {
                std::thread::Builder::new().spawn_scoped(scope, move || (node, ask(node, step)))
            };
            let threads = steps.map(spawn).collect::<std::io::Result<Vec<_>>>();
            let threads = threads
                .map_err(|error| ClusterError::Unanswered(format!("can't start a thread: {error}")))?;
            Ok::<_, ClusterError>(Vec::from_iter(
                threads
                    .into_iter()
                    .map(|thread| thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))),
            ))
        })?;
        let mut responses = BTreeMap::new();
        for (node, outcome) in outcomes {
            match outcome {
                Ok(response) => _ = responses.insert(node, response),
                Err(denied @ ClusterError::Denied(_)) => return Err(denied),
                Err(error) => _ = self.failed.insert(node, error.to_string()),
            }
        }
        Ok(responses)
    }
}
