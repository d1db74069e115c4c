//! The part of recovery from a lost majority that runs outside the cores.
//!
//! A recovery declares some nodes permanently lost, and these must never serve again, even if they come back. Each
//! node therefore persists the recovery plan and the list of lost nodes (`RecoveryNotes`), and exchanges that list
//! with other nodes (`Gossip`; see `placement/recovery/losses.rs`). Both run on the registry watcher's threads.

use std::collections::BTreeSet;
use std::{io, thread};

use floe_os::vfs::DataPath;
use floe_shard::NodeId;

use super::notes::{self, LOSSES, NoteError, RECOVERY};
use crate::client::remote::Connector;
use floe_core::placement::recovery::Losses;
use floe_core::placement::{ClusterState, pack};
use floe_os::clock;

/// An empty marker file that means this node has been declared lost.
const BARRED: &str = "barred.floe";
/// The number of addresses contacted in parallel, so that a dead one does not delay the others.
const ASKED_AT_ONCE: usize = 16;
/// Lost nodes rarely return. They are contacted in every round for this many rounds, and then once per this many.
const CALL_LOST_EVERY: usize = 30;

/// Loads the persisted recovery state at startup.
///
/// # Errors
/// Fails if this node has been declared lost, or if a file cannot be read.
pub(super) fn load(cluster_state: &ClusterState, dir: &DataPath) -> Result<(), NoteError> {
    // Ignore files from another cluster, which would bar the nodes that happen to have the same ids here.
    let is_own = |origin| origin == 0 || cluster_state.registry().is_none_or(|own| own.origin == origin);
    if let Some((_, losses)) = notes::read(dir, LOSSES)?.filter(|(origin, _)| is_own(*origin)) {
        cluster_state.hear_losses(losses);
    }
    if let Some(plan) = notes::read(dir, RECOVERY)?
        && plan.origin().is_none_or(is_own)
    {
        cluster_state.on_plan_saved(plan.into(), 0);
    }

    let node = NodeId(cluster_state.setup.node_info.node);
    if dir.join(BARRED).exists() {
        return Err(NoteError::NodeLost { name: BARRED, node });
    }
    if cluster_state.why_lost().is_some() {
        return Err(NoteError::NodeLost { name: LOSSES.0, node });
    }
    Ok(())
}

/// Tracks the recovery state that this process has already persisted.
#[derive(Default)]
pub(super) struct RecoveryNotes {
    losses: Losses,
    is_barred: bool,
    has_failed: bool,
}

impl RecoveryNotes {
    /// Persists anything new. Of several consecutive failures, only the first is logged.
    pub fn maybe_save(&mut self, cluster_state: &ClusterState, dir: &DataPath) {
        match self.save_news(cluster_state, dir) {
            Ok(()) => self.has_failed = false,
            Err(_) if std::mem::replace(&mut self.has_failed, true) => {}
            Err(error) => {
                tracing::error!(%error, "can't record a recovery in {dir}; will retry")
            }
        }
    }

    fn save_news(&mut self, cluster_state: &ClusterState, dir: &DataPath) -> io::Result<()> {
        if let Some(why) = cluster_state.why_lost().filter(|_| !self.is_barred) {
            // An empty file needs no data block, so this works on a full disk.
            dir.join(BARRED).write_synced(&[])?;
            dir.sync()?;
            self.is_barred = true;
            tracing::error!("{why}");
        }

        if let Some(plan) = cluster_state.unsaved_plan() {
            notes::write(dir, RECOVERY, &pack(&*plan))?;
            cluster_state.on_plan_saved(plan, clock::wall());
        }

        let losses = cluster_state.losses();
        if losses != self.losses {
            notes::write(dir, LOSSES, &pack(&(cluster_state.origin(), losses.clone())))?;
            self.losses = losses;
        }
        Ok(())
    }
}

/// Tracks this node's progress in spreading its list of lost nodes.
#[derive(Default)]
pub(super) struct Gossip {
    losses: Losses,
    /// The nodes that have already been sent `losses`.
    agree: BTreeSet<NodeId>,
    rounds: usize,
}

impl Gossip {
    /// Runs one round of exchanging lists. `seeds` resolves the join addresses, where a survivor may have moved.
    pub fn round(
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

        self.rounds += 1;
        let calls_lost = self.rounds < CALL_LOST_EVERY || self.rounds.is_multiple_of(CALL_LOST_EVERY);
        let mut nodes = cluster_state.whom_to_compare_with(&self.agree);
        nodes.retain(|node, _| calls_lost || !self.losses.nodes.contains(&node.0));
        if nodes.is_empty() {
            return;
        }

        let addresses = Vec::from_iter(BTreeSet::from_iter(nodes.into_values().chain(seeds())));
        for some in addresses.chunks(ASKED_AT_ONCE) {
            thread::scope(|scope| {
                // Failures are retried in a later round.
                let asked = Vec::from_iter(some.iter().flat_map(|address| {
                    let thread = thread::Builder::new().name("floe-gossip".into());
                    thread.spawn_scoped(scope, || compare(connector, cluster_state, address))
                }));
                self.agree.extend(asked.into_iter().filter_map(|thread| thread.join().ok()?));
            });
        }
    }
}

/// Exchanges lists with the node at `address`. Returns its id if it responded.
fn compare(connector: &Connector, cluster_state: &ClusterState, address: &str) -> Option<NodeId> {
    let (node, losses) = connector.compare_losses(address, cluster_state.origin(), cluster_state.losses())?;
    // With TLS, do not trust a node that has left the cluster, because anyone may hold its certificate by now.
    if connector.keyring.is_none() || !cluster_state.is_gone(node) {
        cluster_state.hear_losses(losses);
    }
    Some(node)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::Engine;

    #[test]
    fn only_a_list_of_its_own_cluster_bars_a_node() {
        let dir = tempfile::tempdir().unwrap();
        let open = || Engine::builder(dir.path()).listen("127.0.0.1:0").open();
        open().unwrap().client().cluster().wait().unwrap();
        let dir = DataPath::open_root(dir.path()).unwrap();
        let own = notes::read(&dir, notes::COPY).unwrap().unwrap().origin;
        for origin in [own ^ 1, own] {
            notes::write(&dir, LOSSES, &pack(&(origin, Losses { recovered_at: 1, nodes: [1].into() })))
                .unwrap();
            assert_eq!(open().is_err(), origin == own);
        }
    }
}
