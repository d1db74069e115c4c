//! `ClusterState` is what the threads of one node know about their cluster, behind one mutex. The cores, the
//! transport and the thread that watches the registry all use it. Cores poll it during housekeeping, so an update
//! never has to wake anybody.

mod recovery;

use super::meta_request::ShardReport;
use super::registry::NodeInfo;
use super::registry::upgrade::without_splits_and_merges;
use super::registry::{MemberState, NodeRecord, Policy, Registry};
use super::status::ClusterStatus;
use super::version::{self, ClusterVersion, Releases, VersionError};
use crate::boot_record::{BootRecord, BootstrapStage, Founding};
use crate::initial_ids::InitialIds;
use bytes::Bytes;
use floe_raft::{Nanos, ReplicaId, if_planted};
use floe_shard::{Descriptor, NodeId, ShardId};
use parking_lot::{Mutex, MutexGuard};
use recovery::NodeRecovery;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The fixed part of the cluster state, which comes from the node's configuration.
#[derive(Clone, Debug)]
pub struct ClusterStateSetup {
    /// The cluster's number.
    pub cluster: u128,
    /// The settings from which the initial shards were computed.
    pub founding: Founding,
    /// This node. Its directory id and boot epoch are not known here; see `LockedState::node_info`.
    pub node_info: NodeInfo,
    /// The nodes in the `members` setting, with their addresses.
    pub listed: BTreeMap<NodeId, String>,
    /// The kind of the shards' state machine.
    pub machine: String,
    /// Whether that state machine supports splits.
    pub can_split: bool,
    /// Whether it supports merges.
    pub can_merge: bool,
    /// Whether it keeps its data in files.
    pub has_files: bool,
    /// The node's release. It is always the newest one, except in the simulator.
    pub release: ClusterVersion,
    /// The setting `finish_upgrade_alone`.
    pub finishes_upgrade_alone: bool,
    /// The cluster's initial settings, used if this node becomes the first placement driver.
    pub policy: Policy,
    /// The time between two reports. While something is moving, reports are ten times as frequent.
    pub interval_ns: Nanos,
}

/// A node's shared view of its cluster: its copy of the registry, its peers, and the information in transit between
/// its cores and the placement driver.
#[derive(Debug)]
pub struct ClusterState {
    pub setup: ClusterStateSetup,
    locked: Mutex<LockedState>,
}

/// The mutable part of the cluster state, which is protected by its lock.
#[derive(Debug, Default)]
pub struct LockedState {
    pub node_info: NodeInfo,
    pub registry: Option<Arc<Registry>>,
    /// The latest status from the placement driver, and when it arrived.
    pub status: Option<(Nanos, ClusterStatus)>,
    pub placement_term: u64,
    /// A caller is waiting for the placement driver's next response, so the next report should be sent now.
    pub is_report_requested: bool,
    /// The descriptor with which to bootstrap the meta shard. The first shard's core posts it for the meta shard's
    /// core.
    pub founders: Option<Descriptor>,
    /// The shard reports that the cores have posted and that have not been sent yet.
    pub unreported: BTreeMap<ShardId, ShardReport>,
    /// For each core, when it last scanned its replicas and how many it had.
    pub cores: BTreeMap<u16, (Nanos, u64)>,
    /// For the cores: the recommended leaders of shards that this node leads.
    pub preferred: BTreeMap<ShardId, NodeId>,
    /// For the cores: newer descriptors, which may have removed replicas of this node.
    pub newer: BTreeMap<ShardId, Descriptor>,
    /// The nodes that the meta shard's core is connected to.
    pub connected: BTreeSet<NodeId>,
    /// For each other member without such a connection, since when it has had none.
    pub absent: BTreeMap<NodeId, Nanos>,
    /// The peers that were rejected since the last round of gossip, because of what the copy of the registry says.
    mismatched: BTreeSet<NodeId>,
    /// The release that each node ran when it last connected.
    releases: BTreeMap<NodeId, ClusterVersion>,
    /// The node's shards may have been created by a release without splits.
    may_predate_splits: bool,
    /// The highest id of an initial shard, if those ids are not sequential.
    highest_chosen_id: Option<ShardId>,
    /// Shards that should have a voter on this node, but whose replica does not exist.
    pub missed: BTreeMap<ShardId, Missed>,
    /// Node infos that were received directly from the nodes they describe. Each applies until the registry knows
    /// of the same boot epoch.
    pub(super) gossiped: BTreeMap<u64, NodeInfo>,
    /// Addresses of nodes as reported by third parties. Each is only a hint, and the node is asked there for its
    /// own info.
    pub address_hints: BTreeSet<(NodeId, String)>,
    /// The boot epoch that each peer had when it last connected.
    boot_epochs: BTreeMap<u64, u64>,
    /// This node is running on an outdated copy of its directory, so it does not advertise its node info.
    pub is_older_copy: bool,
    /// The plan of the last recovery, and the survey that the cores are asked to contribute to.
    pub recovery: NodeRecovery,
}

/// A shard that should have a voter on this node, but whose replica does not exist.
#[derive(Debug)]
pub struct Missed {
    /// The shard's first key.
    pub start: Bytes,
    /// Since when no replica on this node is known to contain that key.
    pub since: Nanos,
    /// The replica that the placement driver's directory listed for this node when it last heard from this data
    /// directory.
    pub listed: Option<ReplicaId>,
    /// Whether the node does not create the voter, because that may have existed in a directory that it has lost.
    pub is_refused: bool,
}

impl ClusterState {
    /// Creates the state, with the copy of the registry that the node has saved, if any.
    pub fn new(setup: ClusterStateSetup, copy: Option<Registry>) -> Arc<Self> {
        let locked = LockedState {
            node_info: setup.node_info.clone(),
            registry: copy.map(Arc::new),
            ..LockedState::default()
        };
        Arc::new(Self { setup, locked: Mutex::new(locked) })
    }

    pub fn locked(&self) -> MutexGuard<'_, LockedState> {
        self.locked.lock()
    }

    /// Fills in what is known only once the boot record has been read.
    pub(crate) fn on_boot(&self, record: &BootRecord) {
        self.locked().may_predate_splits =
            record.settled && !record.knew_splits || record.stage == BootstrapStage::Joined;
        let node_info = &mut self.locked().node_info;
        node_info.store = record.store_uuid;
        node_info.boot_epoch = record.boot_epoch;
    }

    /// Records the ids that the founders have chosen, which the first registry must know of.
    pub(crate) fn on_initial_ids(&self, ids: &InitialIds) {
        self.locked().highest_chosen_id = ids.highest();
    }

    /// Records the release of a peer that has connected.
    pub fn on_hello(&self, node: NodeId, release: ClusterVersion) {
        self.locked().releases.insert(node, release);
    }

    /// The cluster version. The result can be too low while the node's copy of the registry is stale or missing,
    /// but never too high.
    pub fn cluster_version(&self) -> ClusterVersion {
        self.registry().map_or(ClusterVersion::UNKNOWN, |registry| registry.cluster_version())
    }

    /// Fails if this node must not connect to a peer of this release.
    pub fn check_accepts_release(&self, release: ClusterVersion) -> Result<(), VersionError> {
        version::check_accepts_release(self.cluster_version(), release)
    }

    /// Whether the previous release must still be able to open the node's directory.
    pub fn may_roll_back(&self) -> bool {
        // A node without an address saves no copy of the registry, so its setting has to decide.
        let is_held_back = self.setup.node_info.address.is_empty() && !self.setup.finishes_upgrade_alone;
        is_held_back || self.cluster_version() == ClusterVersion::PREVIOUS
    }

    /// Whether the shards use a built-in store, which transactions and TTLs need.
    pub fn has_built_in_store(&self) -> bool {
        floe_shard::kinds::is_built_in(&self.setup.machine)
    }

    /// The releases of all other nodes that may get a replica, as far as this process has learned them from
    /// handshakes.
    pub(crate) fn releases(&self) -> Releases {
        let locked = self.locked();
        let mut nodes = BTreeSet::from_iter(self.setup.listed.keys().chain(&locked.connected).copied());
        for NodeRecord { node_info, state: standing } in
            locked.registry.iter().flat_map(|registry| &registry.nodes)
        {
            let node = NodeId(node_info.node);
            // An evicted node still counts while it is connected, because it can be admitted again without another
            // handshake.
            let is_out = *standing == MemberState::Gone
                || *standing == MemberState::Evicted && !locked.connected.contains(&node);
            if is_out {
                nodes.remove(&node);
            } else {
                nodes.insert(node);
            }
        }
        nodes.remove(&NodeId(locked.node_info.node));
        let release_of = |node| locked.releases.get(&node).copied().unwrap_or(ClusterVersion::UNKNOWN);
        nodes.into_iter().map(|node| (node, release_of(node))).collect()
    }

    /// Records that a peer with this boot epoch has passed all handshake checks. Its node info from any other boot
    /// epoch is dropped, because that may have come from a copy of its directory.
    pub fn record_boot_epoch(&self, node: NodeId, boot_epoch: u64) {
        let mut locked = self.locked();
        locked.boot_epochs.insert(node.0, boot_epoch);
        locked.gossiped.retain(|_, node_info| node_info.node != node.0 || node_info.boot_epoch == boot_epoch);
    }

    /// Records that a peer was rejected only because of the local copy of the registry, which lists another directory
    /// id for it, or a cluster version that excludes its release.
    ///
    /// The copy may be stale. A newer one normally comes from the meta shard's leader, but the peer may be that leader,
    /// or be needed to elect one. This node therefore gossips with it.
    pub fn on_registry_mismatch(&self, node: NodeId) {
        self.locked().mismatched.insert(node);
    }

    /// The cluster's random identity, which is the directory id of its first placement driver. A single founder
    /// knows it immediately. Multiple founders learn it from the first registry, and return 0 until then.
    pub fn origin(&self) -> u128 {
        let locked = self.locked();
        match &locked.registry {
            Some(registry) => registry.origin,
            None if self.setup.founding.members == [NodeId(locked.node_info.node)] => locked.node_info.store,
            None => 0,
        }
    }

    /// The node's copy of the registry.
    pub fn registry(&self) -> Option<Arc<Registry>> {
        self.locked().registry.clone()
    }

    /// The latest status from the placement driver, or `None` if it is more than five intervals old.
    pub fn status(&self, now: Nanos) -> Option<ClusterStatus> {
        let (at, status) = self.locked().status.clone()?;
        (now < at + 5 * self.setup.interval_ns).then_some(status)
    }

    /// Explains why this node is cut off from its cluster, if it is: it has been drained or declared lost, or it
    /// can reach neither a peer nor the meta shard.
    pub fn isolation_reason(&self, now: Nanos) -> Option<String> {
        let NodeInfo { node, address, .. } = self.locked().node_info.clone();
        if let Some(why) = self.lost_reason() {
            return Some(why);
        }
        if self.is_gone(NodeId(node)) {
            return Some(format!("node {node} was drained and is no longer a member: stop it permanently"));
        }
        let has_peer = self.locked().connected.iter().any(|other| other.0 != node);
        (!has_peer && self.members().len() > 1 && self.status(now).is_none()).then(|| {
            format!(
                "node {node} is not connected to any other node: check that they are running and can reach it at \
                 {address}. The setting `advertise` changes that address"
            )
        })
    }

    /// Returns a warning if this node may be the replacement of an earlier one.
    ///
    /// A machine that has lost its directory joins as a new node, and has no way to learn its old number. So while
    /// a node is new or empty, it points out any earlier node that still has replicas and that it has never been
    /// connected to.
    pub fn replaced_node_warning(&self) -> Option<String> {
        let locked = self.locked();
        let me = locked.node_info.node;
        let is_new = locked.node_info.boot_epoch == 1;
        if self.setup.founding.members.contains(&NodeId(me)) {
            return None;
        }
        let Some((_, status)) = &locked.status else {
            return is_new
                .then(|| format!("node {me} has joined, but has not heard from the meta shard yet"));
        };
        let mut earlier = status.nodes.iter().filter(|other| other.node < me && other.replicas > 0);
        let node = earlier.find(|other| !locked.boot_epochs.contains_key(&other.node))?.node;
        (is_new || status.node(me).is_none_or(|own| own.replicas == 0)).then(|| {
            format!(
                "node {me} is new and has never connected to node {node}, which shards still list as a member. If \
                 that node has lost its directory, run `floe drain {node}`"
            )
        })
    }

    /// Records the nodes that the meta shard's core is connected to.
    pub(crate) fn record_connected(&self, now: Nanos, connected: BTreeSet<NodeId>) {
        let members = self.members();
        let mut locked = self.locked();
        let absent =
            members.into_keys().filter(|node| node.0 != locked.node_info.node && !connected.contains(node));
        locked.absent = absent.map(|node| (node, locked.absent.get(&node).copied().unwrap_or(now))).collect();
        locked.connected = connected;
    }

    /// Time until the next report.
    pub(crate) fn report_interval_ns(&self) -> Nanos {
        let locked = self.locked();
        let is_settled = locked.status.as_ref().is_none_or(|(_, status)| status.is_settled);
        let is_idle = is_settled && locked.registry.as_ref().is_some_and(|registry| !registry.is_busy());
        self.setup.interval_ns / if is_idle { 1 } else { 10 }
    }

    /// Adopts a committed registry if it belongs to this node's cluster and is newer than the current copy.
    pub fn offer_registry(&self, offered: Registry) {
        let mut locked = self.locked();
        let is_wanted = match &locked.registry {
            Some(known) => {
                let mut is_same_cluster = offered.origin == known.origin;
                if_planted!(Bug::ForeignRegistryTaken if !is_same_cluster => is_same_cluster = true);
                is_same_cluster && offered.version > known.version && locked.recovery.admits(known, &offered)
            }
            // Without a copy there is no origin to compare. Accept a registry that lists this directory, or that
            // lists this node's number as one of several founders without binding it to another directory.
            None => {
                let is_unbound = |record: &NodeRecord| !record.has_other_store(locked.node_info.store);
                let is_member = offered.owner_of(locked.node_info.store).is_some()
                    || self.setup.listed.len() > 1
                        && offered.node(locked.node_info.node).is_some_and(is_unbound);
                is_member
                    && offered.cluster == self.setup.cluster
                    && offered.founding().as_ref() == Some(&self.setup.founding)
            }
        };
        if is_wanted {
            if let Some(known) = locked.registry.take() {
                locked.recovery.on_registry(self.setup.node_info.node, &known, &offered);
            }
            locked.registry = Some(Arc::new(offered));
        }
    }

    /// The addresses and the registry that this node gossips, so that nodes can find each other without the meta
    /// shard. Its own node info comes last.
    pub fn outgoing_gossip(&self) -> (Vec<NodeInfo>, Option<Registry>) {
        let locked = self.locked();
        let node_infos = if locked.is_older_copy {
            Vec::new()
        } else {
            locked.gossiped.values().chain([&locked.node_info]).cloned().collect()
        };
        (node_infos, locked.registry.as_deref().cloned())
    }

    /// Merges another node's gossip.
    ///
    /// A node info may come from a copy of a directory, which can have any boot epoch. Therefore only a node's
    /// statement about itself is trusted, and the most recently received one wins. It is ignored if the node is
    /// currently connected with a different boot epoch.
    pub fn merge_gossip(&self, mut node_infos: Vec<NodeInfo>, copy: Option<Registry>) {
        if let Some(copy) = copy {
            self.offer_registry(copy);
        }
        let Some(registry) = self.registry() else { return };
        let is_member = |node_info: &NodeInfo| {
            registry.node(node_info.node).is_some_and(|record| record.node_info.store == node_info.store)
        };
        let Some(node_info) = node_infos.pop().filter(is_member) else { return };
        let mut locked = self.locked();
        locked
            .address_hints
            .extend(node_infos.into_iter().filter(is_member).map(|info| (NodeId(info.node), info.address)));
        let is_other_process_connected = locked.connected.contains(&NodeId(node_info.node))
            && locked
                .boot_epochs
                .get(&node_info.node)
                .is_some_and(|connected| *connected != node_info.boot_epoch);
        if !is_other_process_connected {
            locked.gossiped.insert(node_info.node, node_info);
        }
    }

    /// The addresses to gossip with in this round. `seeds` resolves the addresses at which the node joins, if it
    /// has any.
    pub fn gossip_targets(
        &self,
        round: usize,
        seeds: Option<impl FnOnce() -> Vec<String>>,
    ) -> BTreeSet<String> {
        let setup = &self.setup;
        let connected = self.locked().connected.clone();
        let address_hints = std::mem::take(&mut self.locked().address_hints);
        let mismatched = std::mem::take(&mut self.locked().mismatched);
        // After this node's address has changed, a peer may be using the new one for only some of its connections.
        // So gossip with connected peers too, until the registry has the new address.
        let NodeInfo { node: me, address, .. } = self.locked().node_info.clone();
        let has_moved = self.record_of(NodeId(me)).is_some_and(|record| record.node_info.address != address);
        // Nodes in the `members` setting already know each other's addresses, so they only gossip for the registry.
        let needs_gossip = |node| {
            (has_moved || !connected.contains(&node))
                && (!setup.listed.contains_key(&node) || mismatched.contains(&node))
                && node.0 != setup.node_info.node
        };

        let members = self.members();
        let targets =
            members.clone().into_iter().chain(address_hints).filter(|(node, _)| needs_gossip(*node));
        let mut addresses: BTreeSet<_> = targets.map(|(_, address)| address).collect();
        if !addresses.is_empty() || seeds.is_some() && self.registry().is_none() {
            // The missing nodes may have moved, so also ask the seeds and one other member.
            if let Some(resolve_seeds) = seeds {
                addresses.extend(resolve_seeds());
            }
            addresses.extend(members.values().nth(round % members.len().max(1)).cloned());
        }
        addresses
    }

    /// All nodes that are not gone, with their addresses. An address in the `members` setting takes precedence over
    /// any other.
    pub fn members(&self) -> BTreeMap<NodeId, String> {
        let locked = self.locked();
        let mut members = self.setup.listed.clone();
        members.entry(NodeId(locked.node_info.node)).or_insert_with(|| locked.node_info.address.clone());
        for NodeRecord { node_info, state: standing } in
            locked.registry.iter().flat_map(|registry| &registry.nodes)
        {
            let newest = locked.gossiped.get(&node_info.node).filter(|gossiped| {
                gossiped.store == node_info.store && gossiped.boot_epoch > node_info.boot_epoch
            });
            members
                .entry(NodeId(node_info.node))
                .or_insert_with(|| newest.unwrap_or(node_info).address.clone());
            if *standing == MemberState::Gone {
                members.remove(&NodeId(node_info.node));
            }
        }
        members.retain(|node, _| !locked.recovery.bars(*node));
        members
    }

    /// Looks a node up in the local copy of the registry. A node that a recovery has barred is reported as gone.
    pub fn record_of(&self, node: NodeId) -> Option<NodeRecord> {
        let record = self.registry()?.node(node.0)?.clone();
        Some(if self.locked().recovery.bars(node) {
            NodeRecord { state: MemberState::Gone, ..record }
        } else {
            record
        })
    }

    /// Makes the local copy of the registry accept a different directory id for a node, without involving the meta
    /// shard. The change lasts until a newer registry arrives.
    pub fn forget_store(&self, node: NodeId) {
        if let Some(registry) = &mut self.locked().registry
            && let Ok(record) = Arc::make_mut(registry).node_mut(node.0)
        {
            record.node_info.store = 0;
            record.node_info.boot_epoch = 0;
        }
    }

    /// Builds the cluster's initial registry, for when this node is its first placement driver.
    pub fn first_registry(&self) -> Registry {
        let ClusterStateSetup { cluster, founding, listed, machine, policy, .. } = self.setup.clone();
        let own = self.locked().node_info.clone();
        let record = |node: &NodeId| {
            let address = listed.get(node).cloned().unwrap_or_default();
            let node_info = if node.0 == own.node {
                own.clone()
            } else {
                NodeInfo { node: node.0, address, ..NodeInfo::default() }
            };
            NodeRecord { node_info, state: MemberState::Active }
        };

        let policy =
            if self.locked().may_predate_splits { without_splits_and_merges(policy) } else { policy };
        // Use what the handshakes have shown, because a founder may be lost before its first report.
        let can_split = self.locked().releases.keys().map(|node| (node.0, self.setup.can_split)).collect();

        let highest_chosen_id = self.locked().highest_chosen_id;
        Registry {
            cluster_version: self.setup.release,
            // A node that joins starts from the sequential ids, and must ask its peers which have been replaced.
            has_merges: highest_chosen_id.is_some(),
            origin: own.store,
            cluster,
            founding: (
                founding.members.iter().map(|node| node.0).collect(),
                founding.shards,
                founding.replication,
            ),
            machine,
            next_shard: highest_chosen_id.map_or(founding.shards.into(), |id| id.0) + 1,
            nodes: founding.members.iter().map(record).collect(),
            boundaries: founding.boundaries,
            can_split,
            ..Registry::empty(policy)
        }
    }
}
