//! Saves what a node learns about its cluster, and loads it again at startup.
//!
//! A recovery from a lost majority declares some nodes permanently lost, and these must never serve again, even if they
//! come back. Each node therefore persists the recovery plan and the list of lost nodes, as well as its copy of the
//! registry.

use crate::notes::{self, LOSSES, NoteError, RECOVERY, REGISTRY_COPY};
use floe_core::placement::recovery::Losses;
use floe_core::placement::{ClusterState, ClusterVersion, NodeRecord, pack};
use floe_os::clock;
use floe_os::vfs::DataPath;
use floe_shard::NodeId;
use std::io;

/// An empty marker file that means this node has been declared lost.
const BARRED: &str = "barred.floe";

/// Loads the persisted recovery state at startup.
///
/// # Errors
/// Fails if this node has been declared lost, or if a file cannot be read.
pub fn load_recovery(cluster_state: &ClusterState, dir: &DataPath) -> Result<(), NoteError> {
    // Ignore files from another cluster, which would bar the nodes that happen to have the same ids here.
    let is_own = |origin| origin == 0 || cluster_state.registry().is_none_or(|own| own.origin == origin);
    if let Some((_, losses)) = notes::read(dir, LOSSES)?.filter(|(origin, _)| is_own(*origin)) {
        cluster_state.merge_losses(losses);
    }
    if let Some(plan) = notes::read(dir, RECOVERY)?
        && plan.origin().is_none_or(is_own)
    {
        cluster_state.on_plan_saved(plan.into(), 0);
    }

    let node = NodeId(cluster_state.setup.node_info.node);
    if dir.join(BARRED).try_exists().map_err(|error| NoteError::Read { name: BARRED, error })? {
        return Err(NoteError::NodeLost { name: BARRED, node });
    }
    if cluster_state.lost_reason().is_some() {
        return Err(NoteError::NodeLost { name: LOSSES.0, node });
    }
    Ok(())
}

/// Tracks what this process has already saved.
#[derive(Default)]
pub struct ClusterNotes {
    registry: SavedRegistry,
    recovery: SavedRecovery,
}

impl ClusterNotes {
    /// Saves anything new. A failure is logged, and the next call tries again.
    pub fn maybe_save(&mut self, cluster_state: &ClusterState, dir: &DataPath) {
        self.recovery.maybe_save(cluster_state, dir);
        if cluster_state.lost_reason().is_none() {
            self.registry.maybe_save(cluster_state, dir);
        }
    }
}

/// The recovery state that was last saved.
#[derive(Default)]
struct SavedRecovery {
    losses: Losses,
    is_barred: bool,
    has_failed: bool,
}

impl SavedRecovery {
    /// Persists anything new. Of several consecutive failures, only the first is logged.
    fn maybe_save(&mut self, cluster_state: &ClusterState, dir: &DataPath) {
        let result = self.save_changes(cluster_state, dir);
        if let Err(error) = &result
            && !self.has_failed
        {
            tracing::error!(%error, "can't record a recovery in {dir}; will retry");
        }
        self.has_failed = result.is_err();
    }

    fn save_changes(&mut self, cluster_state: &ClusterState, dir: &DataPath) -> io::Result<()> {
        if let Some(reason) = cluster_state.lost_reason()
            && !self.is_barred
        {
            // An empty file needs no data block, so this works on a full disk.
            dir.join(BARRED).write_synced(&[])?;
            dir.sync()?;
            self.is_barred = true;
            tracing::error!("{reason}");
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

/// The parts of the registry that were last saved. Only changes to the nodes or the cluster version cause a save,
/// because the copy on disk serves to decide which nodes may connect. Moves arrive with the response to the first
/// report after a restart.
#[derive(Default)]
struct SavedRegistry {
    nodes: Vec<NodeRecord>,
    version: Option<ClusterVersion>,
    has_failed: bool,
}

impl SavedRegistry {
    fn maybe_save(&mut self, cluster_state: &ClusterState, dir: &DataPath) {
        let Some(registry) = cluster_state.registry() else { return };
        let version = Some(registry.cluster_version());
        if registry.nodes == self.nodes && version == self.version {
            return;
        }
        match notes::write(dir, REGISTRY_COPY, &registry.encode()) {
            Ok(()) => *self = Self { nodes: registry.nodes.clone(), version, has_failed: false },
            Err(error) => {
                if !self.has_failed {
                    tracing::warn!(%error, "can't write {}; will retry", REGISTRY_COPY.0);
                }
                self.has_failed = true;
            }
        }
    }
}
