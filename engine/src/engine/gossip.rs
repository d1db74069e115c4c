//! [`Gossip`]: exchanges the list of lost nodes with other nodes, on a thread of the registry watcher.
//!
//! A recovery from a lost majority declares some nodes permanently lost. One that comes back must learn of that, and so
//! must every node that it could talk to (see `placement/recovery/losses.rs`). Each exchange also *calls* the member
//! that it is meant for (`transport/member_call.rs`).

use crate::client::remote::Connector;
use floe_core::placement::ClusterState;
use floe_core::placement::recovery::Losses;
use floe_shard::NodeId;
use std::collections::{BTreeMap, BTreeSet};
use std::thread;

/// The number of addresses contacted in parallel, so that a dead one does not delay the others.
const CONCURRENT_PEERS_MAX: usize = 16;
/// Lost nodes rarely return. They are contacted in every pass for this many passes, and then once per this many.
const CONTACT_LOST_EVERY: usize = 30;

/// Tracks this node's progress in spreading its list of lost nodes.
#[derive(Default)]
pub(super) struct Gossip {
    losses: Losses,
    /// The nodes that have already been sent `losses`.
    informed: BTreeSet<NodeId>,
    passes: usize,
}

impl Gossip {
    /// Runs one pass of exchanging lists. `seeds` resolves the join addresses, where a survivor may have moved.
    pub fn run_pass(
        &mut self,
        connector: &Connector,
        cluster_state: &ClusterState,
        seeds: impl FnOnce() -> Vec<String>,
    ) {
        let losses = cluster_state.losses();
        // A changed list has to be sent to every node again.
        if losses != self.losses {
            *self = Self { losses, ..Self::default() };
        }

        self.passes += 1;
        let contacts_lost =
            self.passes < CONTACT_LOST_EVERY || self.passes.is_multiple_of(CONTACT_LOST_EVERY);
        let mut nodes = cluster_state.peers_to_compare_losses_with(&self.informed);
        if !contacts_lost {
            nodes.retain(|node, _| !self.losses.nodes.contains(&node.0));
        }
        if nodes.is_empty() {
            return;
        }

        let members = nodes
            .into_iter()
            .map(|(node, address)| (address, (!cluster_state.is_gone(node)).then_some(node)));
        let mut addresses = BTreeMap::from_iter(seeds().into_iter().map(|seed| (seed, None)));
        addresses.extend(members);
        let addresses = Vec::from_iter(addresses);
        for batch in addresses.chunks(CONCURRENT_PEERS_MAX) {
            thread::scope(|scope| {
                // Failures are retried in a later pass.
                let threads = Vec::from_iter(batch.iter().flat_map(|(address, member)| {
                    let thread = thread::Builder::new().name("floe-gossip".into());
                    thread.spawn_scoped(scope, || compare(connector, cluster_state, address, *member))
                }));
                self.informed.extend(threads.into_iter().filter_map(|thread| thread.join().ok()?));
            });
        }
    }
}

/// Exchanges lists with the node at `address`. Returns its id if it responded.
fn compare(
    connector: &Connector,
    cluster_state: &ClusterState,
    address: &str,
    member: Option<NodeId>,
) -> Option<NodeId> {
    let (node, losses) =
        connector.compare_losses(address, cluster_state.origin(), member, cluster_state.losses())?;
    // With TLS, do not trust a node that has left the cluster, because anyone may hold its certificate by now.
    if connector.keyring.is_none() || !cluster_state.is_gone(node) {
        cluster_state.merge_losses(losses);
    }
    Some(node)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::Engine;
    use floe_core::placement::pack;
    use floe_directory::notes::{self, LOSSES};
    use floe_os::vfs::DataPath;

    #[test]
    fn lost_node_list_blocks_startup_only_if_it_is_from_the_same_cluster() {
        let dir = tempfile::tempdir().unwrap();
        let open = || Engine::builder(dir.path()).listen("127.0.0.1:0").open();
        open().unwrap().client().admin().status().wait().unwrap();
        let dir = DataPath::open_root(dir.path()).unwrap();
        let own = notes::read(&dir, notes::REGISTRY_COPY).unwrap().unwrap().origin;
        for origin in [own ^ 1, own] {
            notes::write(&dir, LOSSES, &pack(&(origin, Losses { recovered_at: 1, nodes: [1].into() })))
                .unwrap();
            assert_eq!(open().is_err(), origin == own);
        }
    }
}
