//! The cluster version says which release's formats a cluster may write. It makes rolling upgrades safe: a new
//! format is not used until every node can read it.
//!
//! The version is stored in the registry and only ever increases. Floe supports one previous release, so this build
//! writes at least the formats of 0.6, whatever the registry says. That is safe only if no older node ever receives
//! them, either directly or through a node of 0.6. A node therefore chooses its peers by its copy of the registry:
//!
//! | version in the copy | accepted peers | can go back |
//! |---|---|---|
//! | 0.6 | 0.6 and later | to 0.6 |
//! | older, newer or missing | 0.7 and later | no |
//!
//! `floe upgrade finish` raises the version from 0.6, once every node that may get a replica runs this release. A
//! placement driver that finds a lower version raises it at once. It does not wait for absent nodes, because they can
//! return only with this release. Nor does it stop at 0.6, which would admit nodes of 0.6 that are still connected to
//! older ones.
//!
//! To add a format, add a [`ClusterFeature`] and have the writer ask for it by name, with
//! `cluster_state.cluster_version().has(feature)`.
//!
//! Invariant: a node's copy of the registry may be stale, so the node may underestimate the version, but never
//! overestimates it. Readers must therefore accept every format, whatever they think the version is.

use floe_shard::NodeId;
use rkyv::{Archive, Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;

/// A format that the previous release cannot read, and that therefore waits for the newest cluster version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClusterFeature {
    /// WAL frames end with a parity block.
    WalParity,
    /// Nodes tell each other their ticks.
    Ticks,
    /// Command version 7, whose appends come after imported rows.
    CheckedAppends,
}

/// The release whose formats a cluster writes. Its nodes may run that release or a later one.
/// `Admin::finish_upgrade` raises the version, and it can never be lowered.
// This is a number instead of an enum, so that a client can read the status of a cluster that is newer than itself.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub struct ClusterVersion(u8);

impl ClusterVersion {
    /// A version that is not known. It compares lower than all other versions.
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
    /// Release 0.7.
    pub const V0_7: Self = Self(7);
    /// The newest version that this build knows.
    pub const NEWEST: Self = Self::V0_7;
    /// The only other version at which this build serves a cluster.
    #[doc(hidden)]
    pub const PREVIOUS: Self = Self::V0_6;

    /// The release of a node or client that speaks this protocol version. Each release increments both numbers.
    pub(crate) fn of_protocol(protocol: u16) -> Self {
        Self(u8::try_from(protocol.saturating_sub(3)).unwrap_or(u8::MAX))
    }

    /// Whether a cluster at this version may use the feature.
    #[doc(hidden)]
    pub fn has(self, _feature: ClusterFeature) -> bool {
        self >= Self::NEWEST
    }
}

impl fmt::Display for ClusterVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::UNKNOWN => f.pad("unknown"),
            Self(minor) => f.pad(&format!("0.{minor}")),
        }
    }
}

/// The release of every other node that may get a replica. A node's release is `UNKNOWN` until it connects to this
/// process.
pub(crate) type Releases = BTreeMap<NodeId, ClusterVersion>;

/// Why the cluster cannot raise its version, or why a node is too old for it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum VersionError {
    #[error("finishing the upgrade needs node {0} to be up and running this release, or to be drained")]
    NodeNotReady(u64),
    #[error("the cluster's version is {version}, and the node runs release {release}: upgrade it")]
    TooOld { version: ClusterVersion, release: ClusterVersion },
    /// The local copy of the registry is missing, or has a version below the previous release.
    #[error(
        "the node runs release {0}, but the cluster is not known to have that version: stop all nodes, then start \
         them with release {newest}",
        newest = ClusterVersion::NEWEST
    )]
    UpgradeNotRolling(ClusterVersion),
}

/// Fails unless a node may connect to a peer of this release, given the version in its copy of the registry.
pub(super) fn check_accepts_release(
    version: ClusterVersion,
    release: ClusterVersion,
) -> Result<(), VersionError> {
    if release >= ClusterVersion::NEWEST || (version == ClusterVersion::PREVIOUS && release == version) {
        Ok(())
    } else if version >= ClusterVersion::PREVIOUS {
        Err(VersionError::TooOld { version, release })
    } else {
        Err(VersionError::UpgradeNotRolling(release))
    }
}
