//! Every feature of the wire protocol, with the protocol version that introduced it. Other code never compares
//! protocol numbers. It asks for a feature by name:
//!
//! ```text
//! if hello.has(Feature::ControlFrames) { ... }
//! ```
//!
//! Each end of a connection states its newest protocol version in its hello, and has every feature up to that
//! version. To add a feature, add a variant under the version of the next release.
//!
//! A [`Feature`] says what one peer or client understands. Anything that is stored, or that every node must
//! understand, depends on the cluster version instead, and is a `ClusterFeature` (`placement/version.rs`).

/// Something that only newer nodes and clients understand.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Feature {
    // Release 0.1.0 speaks protocol 1, which has none of these features.

    // Release 0.2.0, protocols 2 to 5.
    /// Long frames between cores are cut into pieces.
    FramePieces,
    /// The meta shard, and requests to the placement driver.
    MetaShard,
    /// Shards split, and clients follow them.
    Splits,
    /// Commands of version 2: replies, additions and exactly-once writes.
    ExtendedCommands,
    /// The refusal code `Tls` in the reply to a hello.
    TlsRefusals,

    // Release 0.3.0, protocol 6.
    /// Control messages have their own kind of frame. `compat/v5.rs` translates them for older peers.
    ControlFrames,
    /// Members, ranges and replicas are listed in pages, instead of in one frame.
    PagedListings,
    /// Cores exchange heartbeats and promise each other support, instead of each Raft group sending its own.
    StoreLiveness,
    /// Queries of custom state machines.
    CustomQueries,
    /// Hellos state the cluster's random identity.
    ClusterOrigin,
    /// Transactions and snapshots across shards.
    Transactions,
    /// Shards merge, and clients follow them.
    Merges,

    // Release 0.4.0, protocol 7.
    /// The request to raise the cluster version.
    FinishUpgrade,
    /// Shorter encodings of appends and acknowledgements.
    CompactAppends,
    /// Only cores that can own the same shard are connected, even if the nodes have different numbers of cores.
    SparseConnections,
    /// The requests to leaders and coordinators that `compat/v0_3.rs` cannot translate, such as tickets, renewals
    /// and watches.
    ExtendedCoordination,
    /// A corrupt replica asks its leader for a snapshot.
    Repairs,
    /// Requests about which boundaries may merge automatically.
    AutomaticBoundaries,
    /// Nodes report their load to the leader balancer.
    LoadReports,
    /// Requests that list and change the TTL rules.
    TtlRules,
    /// The request for the backup checkpoints that a node holds.
    CheckpointStatus,
    /// Nodes and clients exchange their lists of lost nodes.
    LostNodes,
    /// The steps of a consistency check.
    ConsistencyChecks,
    /// The request to compact a key range.
    ManualCompaction,
    /// The request for the keys on which transactions are queuing.
    ContendedKeys,
    /// The request for a node's counters and load.
    NodeMetrics,

    // Release 0.5.0, protocol 8.
    /// A restore records its floor of row versions in the meta shard.
    RecordedVersionFloors,
    /// Shorter encodings of a client's gets and writes, and of their responses.
    CompactClientRows,
    /// Commits with mutations or appends.
    Mutations,
    /// The request to record the directory id of a readmitted node.
    Readmissions,

    // Release 0.6.0, protocol 9.
    /// A commit with appends names their routing key as its primary key.
    AppendRouting,
    /// Shorter encodings of a transaction's get, and of a response that has an age instead of a lock.
    UnlockedGets,
}

impl Feature {
    /// The first protocol version that has the feature.
    #[inline]
    pub const fn since(self) -> ProtocolVersion {
        ProtocolVersion(match self {
            Self::FramePieces => 2,
            Self::MetaShard => 3,
            Self::Splits | Self::ExtendedCommands => 4,
            Self::TlsRefusals => 5,
            Self::ControlFrames
            | Self::PagedListings
            | Self::StoreLiveness
            | Self::CustomQueries
            | Self::ClusterOrigin
            | Self::Transactions
            | Self::Merges => 6,
            Self::FinishUpgrade
            | Self::CompactAppends
            | Self::SparseConnections
            | Self::ExtendedCoordination
            | Self::Repairs
            | Self::AutomaticBoundaries
            | Self::LoadReports
            | Self::TtlRules
            | Self::CheckpointStatus
            | Self::LostNodes
            | Self::ConsistencyChecks
            | Self::ManualCompaction
            | Self::ContendedKeys
            | Self::NodeMetrics => 7,
            Self::RecordedVersionFloors | Self::CompactClientRows | Self::Mutations | Self::Readmissions => 8,
            Self::AppendRouting | Self::UnlockedGets => 9,
        })
    }
}

/// The newest protocol version that a node or a client speaks. The default, 0, stands for one that is not connected,
/// and has no features.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ProtocolVersion(pub u16);

impl ProtocolVersion {
    /// The oldest version that this build speaks.
    pub const OLDEST: Self = Self(1);
    /// The newest version that this build speaks.
    pub const NEWEST: Self = Self(9);

    /// Whether a node or a client with this version understands the feature.
    #[inline]
    pub const fn has(self, feature: Feature) -> bool {
        self.0 >= feature.since().0
    }

    /// The minor number of the release that a node with this version counts as. Versions 2 to 4 were never released
    /// by themselves, and count as 0.2 once they have splits. From release 0.4 on, each release increments both
    /// numbers by one.
    pub(crate) fn release_minor(self) -> u8 {
        match self.0 {
            ..4 => 1,
            4..6 => 2,
            version => u8::try_from(version - 3).unwrap_or(u8::MAX),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_released_protocol_maps_to_its_release() {
        let minors = [1, 5, 6, 7, 8, 9, u16::MAX].map(|version| ProtocolVersion(version).release_minor());
        assert_eq!(minors, [1, 2, 3, 4, 5, 6, u8::MAX]);
    }
}
