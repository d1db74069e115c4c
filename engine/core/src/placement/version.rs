//! The cluster version: which release's formats a cluster may write.
//!
//! It is one ordered number in the registry. The placement driver raises it only when every node that may get a replica
//! has connected with a release that knows it. From then on older nodes are refused.
//!
//! | version | is reached by | allows |
//! |---|---|---|
//! | 0.2 | the birth of the meta shard | splits, commands of version 2 |
//! | 0.3 | `floe enable transactions`, a merge, a recovery | transactions, merges, sessions that expire |
//! | 0.4 | `floe upgrade finish` | what `docs/src/formats.md` marks with it |
//! | 0.5 | `floe upgrade finish` | the same, for release 0.5 |
//!
//! A new format gets a constant here, and its writer asks [`ClusterState::cluster_version`](super::ClusterState).
//!
//! Invariant: a node's copy of the registry may be old, so it may take the version for lower than it is, never for
//! higher. Readers therefore know every format, whatever the version says.

use super::registry::{Registry, Transactions};
use floe_shard::NodeId;
use rkyv::{Archive, Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;

/// The protocol version of release 0.4.
pub const PROTOCOL_0_4: u16 = 7;
/// The protocol version of release 0.5.
pub const PROTOCOL_0_5: u16 = 8;

/// The release whose formats a cluster writes. Its nodes may run that release or a later one.
/// `Admin::finish_upgrade` raises it, and nothing lowers it.
// A number and no enum, so that a client can read the status of a cluster that is newer than itself.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub struct ClusterVersion(u8);

impl ClusterVersion {
    /// Some version before 0.4: the meta shard's leader runs a release that doesn't say which. It is below all others.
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
    /// The newest version that this build knows.
    pub const NEWEST: Self = Self::V0_5;

    /// The release of a node or a client that speaks this protocol. Each later release raises both by one.
    pub(crate) fn of_protocol(protocol: u16) -> Self {
        match protocol {
            ..4 => Self::V0_1,
            4..6 => Self::V0_2,
            6 => Self::V0_3,
            PROTOCOL_0_4.. => Self(Self::V0_4.0.saturating_add((protocol - PROTOCOL_0_4).min(255) as u8)),
        }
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

/// The release of each other node that may get a replica. It is unknown until the node connects to this process.
#[derive(Clone, Debug, Default)]
pub(crate) struct Releases(pub BTreeMap<NodeId, ClusterVersion>);

impl Releases {
    /// A node that may run a release before this one.
    pub fn maybe_before(&self, release: ClusterVersion) -> Option<u64> {
        self.0.iter().find(|(_, runs)| **runs < release).map(|(node, _)| node.0)
    }

    /// A node that is known to run a release before this one.
    pub fn surely_before(&self, release: ClusterVersion) -> Option<u64> {
        self.0.iter().find(|(_, runs)| (ClusterVersion::V0_1..release).contains(runs)).map(|(node, _)| node.0)
    }
}

const NOT_ENABLED: &str = "transactions are off: upgrade all nodes, then run `floe enable transactions`";

impl Registry {
    /// The cluster's version.
    pub fn cluster_version(&self) -> ClusterVersion {
        let has_transactions = self.transactions == Transactions::On;
        self.finished.max(if has_transactions { ClusterVersion::V0_3 } else { ClusterVersion::V0_2 })
    }

    /// Raises the version to 0.3 or a later one. The caller has made sure of the nodes' releases.
    pub(super) fn raise_to(&mut self, version: ClusterVersion) {
        self.transactions = Transactions::On;
        if version > ClusterVersion::V0_3 {
            (self.finished, self.is_new) = (self.finished.max(version), false);
        }
    }

    /// Says which node keeps the cluster from a version. `what` needs that version.
    pub(super) fn check_releases(
        &self,
        version: ClusterVersion,
        releases: &Releases,
        what: &str,
    ) -> Result<(), String> {
        let node = releases.maybe_before(version).filter(|_| self.cluster_version() < version);
        node.map_or(Ok(()), |node| {
            Err(format!("{what} node {node} to run this release and to be up, or to be drained"))
        })
    }

    /// Whether the cluster is one node without an address, which no operator's command can reach.
    fn is_embedded(&self) -> bool {
        matches!(&self.nodes[..], [only] if only.node_info.address.is_empty())
    }

    /// See [`Change::EnableTransactions`](super::Change).
    pub(super) fn enable_transactions(
        &mut self,
        is_by_operator: bool,
        releases: &Releases,
    ) -> Result<(), String> {
        if self.transactions == Transactions::Off && !is_by_operator && !self.is_embedded() {
            return Err(NOT_ENABLED.into());
        }
        check_machine(&self.machine)?;
        self.check_releases(ClusterVersion::V0_3, releases, "transactions need")?;
        self.raise_to(ClusterVersion::V0_3);
        Ok(())
    }

    /// See [`Change::FinishUpgrade`](super::Change). A node that isn't up may be on its way back to its former release.
    pub(super) fn finish_upgrade(
        &mut self,
        releases: &Releases,
        is_up: impl Fn(u64) -> bool,
    ) -> Result<(), String> {
        let mut releases = releases.clone();
        releases
            .0
            .iter_mut()
            .filter(|(node, _)| !is_up(node.0))
            .for_each(|(_, runs)| *runs = ClusterVersion::UNKNOWN);
        self.check_releases(ClusterVersion::NEWEST, &releases, "finishing the upgrade needs")?;
        self.raise_to(ClusterVersion::NEWEST);
        Ok(())
    }

    /// Raises the version where no operator has to ask: in a new cluster, and in an embedded node that may.
    pub(super) fn maybe_raise(&mut self, releases: &Releases, finishes_alone: bool) {
        // A founder of an earlier release makes this a cluster that is being upgraded. With founders of release 0.4
        // it still begins at version 0.4, as it would if one of those led the meta shard.
        self.is_new &= releases.surely_before(ClusterVersion::V0_4).is_none();
        if self.is_new
            && releases.maybe_before(ClusterVersion::V0_4).is_none()
            && releases.surely_before(ClusterVersion::NEWEST).is_some()
        {
            self.raise_to(ClusterVersion::V0_4);
        }
        // Both are tried again with the next report.
        if self.is_new || finishes_alone && self.is_embedded() {
            _ = self.finish_upgrade(releases, |_| true);
        }
        if self.transactions == Transactions::Wanted {
            _ = self.enable_transactions(false, releases);
        }
    }

    /// Says why a node of this release can't take part.
    pub(crate) fn check_takes(&self, release: ClusterVersion) -> Result<(), String> {
        match self.cluster_version() {
            version if version <= release.max(ClusterVersion::V0_2) => Ok(()),
            ClusterVersion::V0_3 => {
                Err("the cluster has enabled transactions or merges: upgrade the node to a release with protocol 6".into())
            }
            version => Err(format!("the cluster's version is {version}, and the node runs release {release}: upgrade it")),
        }
    }
}

/// Says why this kind of state machine takes no transactions.
pub(super) fn check_machine(kind: &str) -> Result<(), String> {
    const OWN: &str =
        "only the built-in stores take transactions, and this cluster has a state machine of its own";
    if floe_shard::kinds::is_built_in(kind) { Ok(()) } else { Err(OWN.into()) }
}
