//! [`Incoming`] is the snapshot that a follower is receiving. `multi_raft/snapshot/receiver.rs` moves it through its
//! states.

use super::download::{Download, Received};
use crate::message::ids::NodeId;
use bytes::Bytes;
use floe_raft::{Mark, Nanos, ReplicaId, Term, WriteId};
use std::num::NonZeroU64;

/// A leader's offer of a snapshot.
#[derive(Clone, Copy)]
pub(crate) struct Offer {
    pub(crate) from: ReplicaId,
    pub(crate) term: Term,
    /// The leader's number for the snapshot.
    pub(crate) generation: u64,
    pub(crate) mark: Mark,
    pub(crate) len: u64,
    /// The round-trip time to the leader, as this core has measured it.
    pub(crate) round_trip_ns: Nanos,
    /// The leader's node. This and the next two fields are only for the log output.
    pub(crate) node: NodeId,
    pub(crate) arrived_at: Nanos,
    pub(crate) received_bytes: u64,
}

/// The snapshot that one replica is receiving from its leader, if any.
#[derive(Default)]
pub(crate) struct Incoming(pub(crate) Option<Box<(Offer, IncomingState)>>);

/// The state of an incoming snapshot. `generation` is the number under which this replica saves it.
pub(crate) enum IncomingState {
    /// Chunks are arriving.
    Pulling(Box<Download>),
    /// The snapshot is complete. Once its file `is_saved`, Raft has been told about it.
    Received { generation: u64, snapshot: Box<Received>, is_saved: bool },
    /// The snapshot has replaced the state. The `write` that commits this is not durable yet.
    Installing { generation: u64, write: WriteId, len: Option<NonZeroU64>, descriptor: Bytes },
}

impl Incoming {
    pub(crate) fn is_idle(&self) -> bool {
        self.0.is_none()
    }

    pub(crate) fn is_receiving(&self) -> bool {
        !self.is_idle() && !self.is_installing()
    }

    pub(crate) fn is_installing(&self) -> bool {
        matches!(self.0.as_deref(), Some((_, IncomingState::Installing { .. })))
    }

    pub(crate) fn is_committed_by(&self, durable: WriteId) -> bool {
        matches!(self.0.as_deref(), Some((_, IncomingState::Installing { write, .. })) if *write <= durable)
    }

    /// Whether the snapshot has been assigned a local generation, because it is being saved or has been.
    pub(crate) fn has_generation(&self) -> bool {
        matches!(
            self.0.as_deref(),
            Some((_, IncomingState::Received { .. } | IncomingState::Installing { .. }))
        )
    }

    pub(crate) fn download(&mut self) -> Option<(Offer, &mut Download)> {
        let (offer, IncomingState::Pulling(download)) = self.0.as_deref_mut()? else { return None };
        Some((*offer, download))
    }

    /// Whether a new offer replaces the current transfer. A repeated offer that crossed the first pull on the wire
    /// does not.
    pub(crate) fn is_replaced_by(&self, new: Offer) -> bool {
        let Some((old, IncomingState::Pulling(download))) = self.0.as_deref() else { return self.is_idle() };
        let key = |offer: &Offer| (offer.from, offer.term, offer.generation);
        new.term >= old.term && (download.has_begun() || key(old) != key(&new))
    }
}
