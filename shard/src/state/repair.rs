//! [`Impairment`] records what is wrong with a replica's state. `repair.rs` describes how it is found and repaired.

use floe_raft::{Nanos, ReplicaId};
use std::collections::BTreeMap;

/// How badly a replica is impaired, from mildest to worst.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Severity {
    /// Its files fail with I/O errors, but are not known to be corrupt.
    #[default]
    IoErrors,
    /// Parts of its state cannot be read.
    Corrupt,
    /// Its state is missing, or known to be wrong.
    Lost,
}

/// What is wrong with a replica, and the progress of its repair.
#[derive(Default)]
pub(crate) struct Impairment {
    pub(crate) reason: String,
    pub(crate) severity: Severity,
    pub(crate) found_at: Nanos,
    pub(crate) is_last_resort: bool,
    /// The replica has stopped applying, so that the leader's snapshot will not be behind it.
    pub(crate) awaits_snapshot: bool,
    /// When it last knew of a leader.
    pub(crate) leader_known_at: Nanos,
    /// When it may ask for a snapshot again.
    pub(crate) next_request_at: Nanos,
    /// Until when other replicas count as unable to lead or to send a snapshot.
    pub(crate) unable: BTreeMap<ReplicaId, Nanos>,
    /// The voters that were offered the leadership, and when they may be offered it again.
    pub(crate) offered: BTreeMap<ReplicaId, Nanos>,
}
