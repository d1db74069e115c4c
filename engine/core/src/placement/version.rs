//! The cluster version says which release's formats a cluster may write. It makes rolling upgrades safe: a new
//! format is not used until every node can read it.
//!
//! The version is stored in the registry and only ever increases. The placement driver raises it only when every
//! node that may get a replica has connected with a release that supports it. From then on, nodes of older releases
//! are rejected.
//!
//! | version | reached by | allows |
//! |---|---|---|
//! | 0.2 | creating the meta shard | splits, commands of version 2 |
//! | 0.3 | `floe enable transactions`, a merge or a recovery | transactions, merges, expiring client sessions |
//! | 0.4 | `floe upgrade finish` | the formats that `docs/src/formats.md` lists for 0.4 |
//! | 0.5 | `floe upgrade finish` | the formats that it lists for 0.5 |
//! | 0.6 | `floe upgrade finish` | the formats that it lists for 0.6 |
//!
//! To add a format, add a [`ClusterFeature`] and have the writer ask for it by name, as in
//! `cluster_state.cluster_version().has(ClusterFeature::Expiry)`. If clients can request it, also add it to
//! `Op::required_feature`.
//!
//! Invariant: a node's copy of the registry may be stale, so the node may underestimate the version, but never
//! overestimates it. Readers must therefore accept every format, whatever they think the version is.

use super::registry::{Registry, Transactions};
use crate::features::ProtocolVersion;
use floe_shard::NodeId;
use rkyv::{Archive, Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::AtomicU8;
use std::sync::atomic::Ordering::Relaxed;

/// Something that a cluster may use only once every node understands it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClusterFeature {
    /// The meta shard, splits, and commands of version 2.
    Splits,
    /// The log entries of transactions and of snapshots across shards.
    Transactions,
    /// The log entries of merges and recoveries.
    Merges,
    /// The log entry that expires client sessions.
    SessionExpiry,
    /// Split orders that are marked as cancelled.
    SplitCancellation,
    /// Tickets, leader-validated reads and large transactions.
    ExtendedTransactions,
    /// Load reports, the placement driver's choice of leaders, and pins that prefer a leader.
    LeaderBalancing,
    /// The log entry at which replicas checksum their rows.
    ConsistencyChecks,
    /// Boundaries that are marked as automatic again, so that their shards may merge.
    AutomaticBoundaries,
    /// TTL rules.
    Expiry,
    /// The log entry that raises a shard's row versions, after a restore or a recovery.
    VersionFloors,
    /// The durable store's newer formats of SSTables and of their list.
    NewStoreFormats,
    /// Backups with compressed rows, which also record the TTL rules and the settings for splits.
    CompressedBackups,
    /// A shard's leader deletes its expired rows, instead of the placement driver.
    LeaderSweeps,
    /// A restore records its floor of row versions in the meta shard.
    RecordedVersionFloors,
    /// WAL records that contain a small snapshot.
    WalSnapshots,
    /// SSTables with separators and long rows in their index, and with key prefixes in their filter.
    CompactIndexes,
    /// Commits with mutations, appends, or more than 256 range deletes.
    Mutations,
    /// Commits in one round.
    StagedCommits,
    /// Steps of command version 6, which has more precise rules for mutations and appends.
    PreciseMutations,
    /// Prefix filters with a marker, for names of many lengths.
    PrefixMarkers,
}

impl ClusterFeature {
    /// The first cluster version that allows the feature.
    pub const fn since(self) -> ClusterVersion {
        match self {
            Self::Splits => ClusterVersion::V0_2,
            Self::Transactions | Self::Merges | Self::SessionExpiry | Self::SplitCancellation => {
                ClusterVersion::V0_3
            }
            Self::ExtendedTransactions
            | Self::LeaderBalancing
            | Self::ConsistencyChecks
            | Self::AutomaticBoundaries
            | Self::Expiry
            | Self::VersionFloors
            | Self::NewStoreFormats
            | Self::CompressedBackups => ClusterVersion::V0_4,
            Self::LeaderSweeps
            | Self::RecordedVersionFloors
            | Self::WalSnapshots
            | Self::CompactIndexes
            | Self::Mutations
            | Self::StagedCommits => ClusterVersion::V0_5,
            Self::PreciseMutations | Self::PrefixMarkers => ClusterVersion::V0_6,
        }
    }
}

/// The release whose formats a cluster writes. Its nodes may run that release or a later one.
/// `Admin::finish_upgrade` raises the version, and it can never be lowered.
// This is a number instead of an enum, so that a client can read the status of a cluster that is newer than itself.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub struct ClusterVersion(u8);

impl ClusterVersion {
    /// An unknown version before 0.4, because the meta shard's leader runs a release that does not report it. It
    /// compares lower than all other versions.
    pub const UNKNOWN: Self = Self(0);
    /// Release 0.1.
    pub const V0_1: Self = Self(1);
    /// Release 0.2.
    pub const V0_2: Self = Self(2);
    /// Release 0.3.
    pub const V0_3: Self = Self(3);
    /// Release 0.4.
    pub const V0_4: Self = Self(4);
    /// Release 0.5.
    pub const V0_5: Self = Self(5);
    /// Release 0.6.
    pub const V0_6: Self = Self(6);
    /// The newest version that this build knows.
    pub const NEWEST: Self = Self::V0_6;

    /// The release of a node or client that speaks this protocol version.
    pub(crate) fn of_protocol(protocol: ProtocolVersion) -> Self {
        Self(protocol.release_minor())
    }

    /// Whether a cluster at this version may use the feature, or a node of this release understands it.
    #[doc(hidden)]
    pub fn has(self, feature: ClusterFeature) -> bool {
        self >= feature.since()
    }
}

impl fmt::Display for ClusterVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::UNKNOWN => f.pad("0.3 or earlier"),
            Self(minor) => f.pad(&format!("0.{minor}")),
        }
    }
}

/// The highest cluster version that a component has learned of. Reading it takes no lock.
#[derive(Default)]
pub(crate) struct KnownVersion(AtomicU8);

impl KnownVersion {
    pub(crate) fn raise_to(&self, version: ClusterVersion) {
        if self.0.load(Relaxed) < version.0 {
            self.0.fetch_max(version.0, Relaxed);
        }
    }

    pub(crate) fn get(&self) -> ClusterVersion {
        ClusterVersion(self.0.load(Relaxed))
    }

    pub(crate) fn has(&self, feature: ClusterFeature) -> bool {
        self.get().has(feature)
    }
}

/// The release of every other node that may get a replica. A node's release is `UNKNOWN` until it connects to this
/// process.
#[derive(Clone, Debug, Default)]
pub(crate) struct Releases(pub BTreeMap<NodeId, ClusterVersion>);

impl Releases {
    /// Returns a node that is not known to run at least this release.
    pub fn possibly_older_than(&self, release: ClusterVersion) -> Option<u64> {
        self.0.iter().find(|(_, node_release)| **node_release < release).map(|(node, _)| node.0)
    }

    /// Returns a node that is known to run an earlier release than this one.
    pub fn known_older_than(&self, release: ClusterVersion) -> Option<u64> {
        self.0
            .iter()
            .find(|(_, node_release)| (ClusterVersion::V0_1..release).contains(node_release))
            .map(|(node, _)| node.0)
    }
}

/// Why the cluster cannot enable a feature or raise its version, or why a node is too old for it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum VersionError {
    /// A node is not known to run the required release. `what` begins the message, for example "merges need".
    #[error("{what} node {node} to be up and running this release, or to be drained")]
    NodeNotReady { what: &'static str, node: u64 },
    #[error("transactions are off: upgrade all nodes, then run `floe enable transactions`")]
    TransactionsOff,
    #[error("only the built-in stores support transactions, and this cluster has a custom state machine")]
    CustomMachine,
    /// A connected node prevents transactions from being enabled.
    #[error("node {0} runs an older release: upgrade it, then run `floe enable transactions`")]
    PeerWithoutTransactions(u64),
    /// A node that wants to connect is too old for cluster version 0.3.
    #[error("the cluster has enabled transactions or merges: upgrade the node to a release with protocol 6")]
    TooOldForTransactions,
    /// A node that wants to connect is too old for a later cluster version.
    #[error("the cluster's version is {version}, and the node runs release {release}: upgrade it")]
    TooOld { version: ClusterVersion, release: ClusterVersion },
}

impl Registry {
    /// The cluster's version.
    pub fn cluster_version(&self) -> ClusterVersion {
        let has_transactions = self.transactions == Transactions::On;
        self.finished.max(if has_transactions { ClusterVersion::V0_3 } else { ClusterVersion::V0_2 })
    }

    /// Raises the version to 0.3 or later. The caller must have checked the nodes' releases.
    pub(crate) fn raise_to(&mut self, version: ClusterVersion) {
        debug_assert!(version >= ClusterVersion::V0_3, "version {version} has no transactions");
        self.transactions = Transactions::On;
        if version > ClusterVersion::V0_3 {
            self.finished = self.finished.max(version);
            self.is_new = false;
        }
    }

    /// Fails if some node prevents the cluster from reaching `version`. `what` begins the error message, for
    /// example "merges need".
    pub(super) fn check_releases(
        &self,
        version: ClusterVersion,
        releases: &Releases,
        what: &'static str,
    ) -> Result<(), VersionError> {
        if self.cluster_version() < version
            && let Some(node) = releases.possibly_older_than(version)
        {
            return Err(VersionError::NodeNotReady { what, node });
        }
        Ok(())
    }

    /// Whether the cluster is a single node without an address, which no operator's command can reach.
    fn is_embedded(&self) -> bool {
        matches!(&self.nodes[..], [only] if only.node_info.address.is_empty())
    }

    /// See [`Change::EnableTransactions`](super::Change).
    pub(super) fn enable_transactions(
        &mut self,
        is_by_operator: bool,
        releases: &Releases,
    ) -> Result<(), VersionError> {
        if self.transactions == Transactions::Off && !is_by_operator && !self.is_embedded() {
            return Err(VersionError::TransactionsOff);
        }
        check_machine(&self.machine)?;
        let version = ClusterFeature::Transactions.since();
        self.check_releases(version, releases, "transactions need")?;
        self.raise_to(version);
        Ok(())
    }

    /// See [`Change::FinishUpgrade`](super::Change). The release of a node that is down counts as unknown, because
    /// it may be in the middle of a rollback.
    pub(super) fn finish_upgrade(
        &mut self,
        releases: &Releases,
        is_up: impl Fn(u64) -> bool,
    ) -> Result<(), VersionError> {
        let mut releases = releases.clone();
        for (node, release) in &mut releases.0 {
            if !is_up(node.0) {
                *release = ClusterVersion::UNKNOWN;
            }
        }
        self.check_releases(ClusterVersion::NEWEST, &releases, "finishing the upgrade needs")?;
        self.raise_to(ClusterVersion::NEWEST);
        Ok(())
    }

    /// Raises the version in the cases that need no operator: in a new cluster, and on an embedded node with
    /// `finish_upgrade_alone`.
    pub(super) fn maybe_raise(&mut self, releases: &Releases, finishes_alone: bool) {
        // If a founder runs a release before 0.4, this is not a new cluster but one that is being upgraded. With
        // founders of a later release it starts at the oldest one's version, as it would if that founder led the
        // meta shard.
        self.is_new &= releases.known_older_than(ClusterVersion::V0_4).is_none();
        if self.is_new
            && let Some(&oldest) = releases.0.values().min()
            && (ClusterVersion::V0_4..ClusterVersion::NEWEST).contains(&oldest)
        {
            self.raise_to(oldest);
        }

        // Errors are ignored, because both steps are tried again with the next report.
        if self.is_new || finishes_alone && self.is_embedded() {
            _ = self.finish_upgrade(releases, |_| true);
        }
        if self.transactions == Transactions::Wanted {
            _ = self.enable_transactions(false, releases);
        }
    }

    /// Fails if a node of this release is too old for the cluster version.
    pub(crate) fn check_accepts_release(&self, release: ClusterVersion) -> Result<(), VersionError> {
        match self.cluster_version() {
            version if version <= release.max(ClusterVersion::V0_2) => Ok(()),
            ClusterVersion::V0_3 => Err(VersionError::TooOldForTransactions),
            version => Err(VersionError::TooOld { version, release }),
        }
    }
}

/// Fails if this kind of state machine does not support transactions.
pub(super) fn check_machine(kind: &str) -> Result<(), VersionError> {
    if floe_shard::kinds::is_built_in(kind) { Ok(()) } else { Err(VersionError::CustomMachine) }
}
