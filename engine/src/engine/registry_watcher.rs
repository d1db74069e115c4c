//! Keeps a node's connections and its directory in step with the registry.
//!
//! Of two nodes the one with the lower number connects. It may have been away while the other one joined, or got a new
//! address. So a node swaps node infos and copies of the registry with each member that it isn't connected to. That
//! needs no meta shard, which may be waiting for these very connections.
//!
//! A node that has a cluster needs no address to join at. But it says so if another cluster answers at one of them.

use super::entry::addresses_of;
use super::notes::{self, COPY};
use super::recoveries::{Gossip, RecoveryNotes};
use crate::client::remote::Connector;
use crate::config::Config;
use crate::dispatch::RequestSink;
use crate::transport::gateway::Gateway;
use floe_core::placement::{ClusterState, ClusterVersion, MetaReply, MetaRequest, NodeRecord};
use floe_os::clock;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::{self, JoinHandle};
use std::time::Duration;

const LOOK_EVERY: Duration = Duration::from_millis(100);
/// While shards split, remote clients up to protocol 5 are sent the map no more often.
const ANNOUNCE_EVERY_NS: u64 = 1_000_000_000;
const SWAP_EVERY: Duration = Duration::from_secs(1);

/// Its threads end when this is dropped.
pub(super) struct RegistryWatcher {
    until_dropped: Vec<Sender<()>>,
    /// The thread that writes to the directory. Nobody waits for the other one, which may wait for a dead node.
    follower: Option<JoinHandle<()>>,
}

impl RegistryWatcher {
    pub fn start(
        config: &Config,
        cluster_state: &Arc<ClusterState>,
        gateway: Arc<Gateway>,
        connector: Connector,
        bound: SocketAddr,
    ) -> io::Result<Self> {
        let thread = |job| thread::Builder::new().name(format!("floe-{}-{job}", config.node));
        let ((swaps, swapping), (follows, following)) = (channel(), channel());
        let (shared, seeds) = (cluster_state.clone(), Vec::from_iter(config.seeds().map(str::to_owned)));
        thread("swap").spawn(move || {
            let (mut unchecked, mut gossip) = (seeds.clone(), Gossip::default());
            for round in (0..).take_while(|&round| round == 0 || goes_on(&swapping, SWAP_EVERY)) {
                gossip.round(&connector, &shared, || resolve(&seeds, bound));
                if shared.why_lost().is_none() {
                    swap(&connector, &shared, &seeds, bound, round);
                }
                if (round + 1).is_power_of_two() {
                    unchecked.retain(|seed| !check_seed(&connector, &shared, seed, bound));
                }
            }
        })?;
        let (cluster_state, dir) = (cluster_state.clone(), config.dir.clone());
        let follower = thread("follow").spawn(move || follow(&cluster_state, &dir, &gateway, &following))?;
        Ok(Self { until_dropped: vec![swaps, follows], follower: Some(follower) })
    }
}

impl Drop for RegistryWatcher {
    fn drop(&mut self) {
        self.until_dropped.clear();
        if self.follower.take().is_some_and(|thread| thread.join().is_err()) {
            tracing::error!("the thread that follows the registry panicked");
        }
    }
}

fn goes_on(until_dropped: &Receiver<()>, pause: Duration) -> bool {
    until_dropped.recv_timeout(pause) == Err(RecvTimeoutError::Timeout)
}

fn follow(cluster_state: &ClusterState, dir: &Path, gateway: &Gateway, until_dropped: &Receiver<()>) {
    let (mut told, mut learned, mut told_at) = (None, 0, 0);
    let mut saved = Saved { nodes: Vec::new(), version: ClusterVersion::UNKNOWN, has_failed: false };
    let mut recovery_notes = RecoveryNotes::default();
    loop {
        let members = cluster_state.members();
        let has_split =
            gateway.routing_table().learned() > learned && clock::now() >= told_at + ANNOUNCE_EVERY_NS;
        if told.as_ref() != Some(&members) {
            gateway.announce(&members);
            told = Some(members);
        } else if has_split {
            (learned, told_at) = (gateway.routing_table().learned(), clock::now());
            gateway.announce_map();
        }
        let goes_on = goes_on(until_dropped, LOOK_EVERY);
        recovery_notes.maybe_save(cluster_state, dir);
        match cluster_state.why_lost() {
            Some(_) => gateway.dismiss_clients(),
            None => saved.maybe_save(cluster_state, dir),
        }
        if !goes_on {
            return;
        }
    }
}

/// What the copy on the disk says. It tells which nodes may connect; moves come with the first report after a start.
struct Saved {
    nodes: Vec<NodeRecord>,
    version: ClusterVersion,
    has_failed: bool,
}

impl Saved {
    fn maybe_save(&mut self, cluster_state: &ClusterState, dir: &Path) {
        let Some(registry) = cluster_state.registry() else { return };
        let version = registry.cluster_version();
        if registry.nodes == self.nodes && version == self.version {
            return;
        }
        match notes::write(dir, COPY, &registry.encode()) {
            Ok(()) => *self = Self { nodes: registry.nodes.clone(), version, has_failed: false },
            Err(_) if std::mem::replace(&mut self.has_failed, true) => {}
            Err(error) => tracing::warn!(%error, "can't write {}; it is tried again", COPY.0),
        }
    }
}

/// Warns if another cluster answers at an address to join at. Returns whether it is known which one answers.
fn check_seed(connector: &Connector, cluster_state: &ClusterState, seed: &str, bound: SocketAddr) -> bool {
    let (own, addresses) = (cluster_state.origin(), addresses_of(seed, bound));
    let Some(hello) = addresses.iter().find_map(|address| connector.identify(address).ok()) else {
        return addresses.is_empty();
    };
    let are_known = own != 0 && hello.origin != 0;
    let is_another = hello.cluster != cluster_state.setup.cluster || are_known && hello.origin != own;
    if is_another {
        tracing::warn!(
            "this node is told to join {seed}, but its directory belongs to another cluster, {own:032x}, and it stays \
             in that. To join the cluster at {seed}, start it with an empty directory"
        );
    }
    is_another || are_known
}

fn resolve(seeds: &[String], bound: SocketAddr) -> Vec<String> {
    seeds.iter().flat_map(|seed| addresses_of(seed, bound)).collect()
}

fn swap(
    connector: &Connector,
    cluster_state: &ClusterState,
    seeds: &[String],
    bound: SocketAddr,
    round: usize,
) {
    for address in cluster_state.whom_to_ask(round, (!seeds.is_empty()).then_some(|| resolve(seeds, bound))) {
        let (node_infos, copy) = cluster_state.show();
        if let Ok(MetaReply::Swap(node_infos, copy)) =
            connector.ask_meta(&address, &MetaRequest::Swap(node_infos, copy), SWAP_EVERY)
        {
            cluster_state.see(node_infos, copy);
        }
    }
}
