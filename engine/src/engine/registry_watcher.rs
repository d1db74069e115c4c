//! Keeps a node's connections and its on-disk copy of the registry up to date, using three threads.
//!
//! The *follow* thread watches the in-memory registry. It tells the gateway about membership changes, and saves the
//! registry and the recovery state in the data directory.
//!
//! The *swap* thread repairs missing connections. Of any two nodes, the one with the lower id dials, but it may
//! have been down when the other one joined or changed its address. Each node therefore exchanges addresses and
//! registry copies directly with every member that it is not connected to. This does not involve the meta shard,
//! which may be unable to elect a leader without those very connections.
//!
//! The *gossip* thread calls absent members once a second (`gossip.rs`). It has nothing else to wait for, because a
//! founder listens for those calls for only two seconds.
//!
//! A node that already belongs to a cluster does not need its join addresses (the *seeds*) to respond, but it logs
//! a warning if a different cluster responds at one of them.

use super::entry::addresses_of;
use super::gossip::Gossip;
use crate::client::remote::Connector;
use crate::config::Config;
use crate::transport::gateway::Gateway;
use floe_core::placement::{ClusterState, MetaRequest, MetaResponse};
use floe_directory::cluster_notes::ClusterNotes;
use floe_os::clock;
use floe_os::vfs::DataPath;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::{self, JoinHandle};
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const SWAP_EVERY: Duration = Duration::from_secs(1);

/// A handle to the threads. Dropping it stops them.
pub(super) struct RegistryWatcher {
    until_dropped: Vec<Sender<()>>,
    /// The follow thread, which is joined because it writes to the directory. The others are not joined,
    /// because they may be waiting for a dead node.
    follower: Option<JoinHandle<()>>,
}

impl RegistryWatcher {
    pub fn start(
        config: &Config,
        dir: DataPath,
        cluster_state: &Arc<ClusterState>,
        gateway: Arc<Gateway>,
        connector: Connector,
        bound: SocketAddr,
    ) -> io::Result<Self> {
        let thread = |job| thread::Builder::new().name(format!("floe-{}-{job}", config.node));
        let (swaps, swapping) = channel();
        let (follows, following) = channel();
        let shared = cluster_state.clone();
        let seeds = Vec::from_iter(config.seeds().map(str::to_owned));
        let (gossips, gossiping) = channel();
        thread("gossip").spawn({
            let (connector, shared, seeds) = (connector.clone(), shared.clone(), seeds.clone());
            move || gossip(&connector, &shared, || resolve(&seeds, bound), &gossiping)
        })?;
        thread("swap").spawn(move || {
            let mut unchecked = seeds.clone();
            for pass in (0..).take_while(|&pass| pass == 0 || keeps_running(&swapping, SWAP_EVERY)) {
                if shared.lost_reason().is_none() {
                    swap(&connector, &shared, &seeds, bound, pass);
                }
                // Check the remaining seeds with exponential backoff.
                if (pass + 1).is_power_of_two() {
                    unchecked.retain(|seed| !check_seed(&connector, &shared, seed, bound));
                }
            }
        })?;

        let cluster_state = cluster_state.clone();
        let follower = thread("follow").spawn(move || follow(&cluster_state, &dir, &gateway, &following))?;
        Ok(Self { until_dropped: vec![gossips, swaps, follows], follower: Some(follower) })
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

/// Sleeps for `pause`. Returns false, without waiting further, once the watcher has been dropped.
fn keeps_running(until_dropped: &Receiver<()>, pause: Duration) -> bool {
    until_dropped.recv_timeout(pause) == Err(RecvTimeoutError::Timeout)
}

fn gossip(
    connector: &Connector,
    cluster_state: &ClusterState,
    seeds: impl Fn() -> Vec<String>,
    until_dropped: &Receiver<()>,
) {
    let mut gossip = Gossip::default();
    loop {
        let began = clock::now();
        gossip.run_pass(connector, cluster_state, &seeds);
        if !keeps_running(
            until_dropped,
            SWAP_EVERY.saturating_sub(Duration::from_nanos(clock::now() - began)),
        ) {
            return;
        }
    }
}

fn follow(cluster_state: &ClusterState, dir: &DataPath, gateway: &Gateway, until_dropped: &Receiver<()>) {
    let mut announced_members = None;
    let mut notes = ClusterNotes::default();
    loop {
        let members = cluster_state.members();
        if announced_members.as_ref() != Some(&members) {
            gateway.announce(&members);
            announced_members = Some(members);
        }

        // Save after the wait even when stopping, so that the latest state reaches the disk.
        let keeps_running = keeps_running(until_dropped, POLL_INTERVAL);
        notes.maybe_save(cluster_state, dir);
        if cluster_state.lost_reason().is_some() {
            gateway.dismiss_clients();
        }
        if !keeps_running {
            return;
        }
    }
}

/// Warns if a different cluster responds at a join address. Returns true if the address needs no further checks.
fn check_seed(connector: &Connector, cluster_state: &ClusterState, seed: &str, bound: SocketAddr) -> bool {
    let own = cluster_state.origin();
    let addresses = addresses_of(seed, bound);
    let Some(hello) = addresses.iter().find_map(|address| connector.identify(address).ok()) else {
        return addresses.is_empty();
    };
    let are_known = own != 0 && hello.origin != 0;
    let is_another = hello.cluster != cluster_state.setup.cluster || are_known && hello.origin != own;
    if is_another {
        tracing::warn!(
            "this node is configured to join {seed}, but its directory belongs to another cluster, {own:032x}, and it \
             stays in that cluster. To join the cluster at {seed}, start it with an empty directory"
        );
    }
    is_another || are_known
}

fn resolve(seeds: &[String], bound: SocketAddr) -> Vec<String> {
    seeds.iter().flat_map(|seed| addresses_of(seed, bound)).collect()
}

/// Exchanges addresses and registry copies with the nodes that are due to be contacted in this pass.
fn swap(
    connector: &Connector,
    cluster_state: &ClusterState,
    seeds: &[String],
    bound: SocketAddr,
    pass: usize,
) {
    for address in cluster_state.gossip_targets(pass, (!seeds.is_empty()).then_some(|| resolve(seeds, bound)))
    {
        let (node_infos, copy) = cluster_state.outgoing_gossip();
        if let Ok(MetaResponse::Gossip(node_infos, copy)) =
            connector.ask_meta(&address, &MetaRequest::Gossip(node_infos, copy), SWAP_EVERY)
        {
            cluster_state.merge_gossip(node_infos, copy);
        }
    }
}
