//! Transfers: a snapshot on its way from a leader to a follower whose next entry is no longer in the log.
//!
//! ```text
//! leader (sender.rs)                        follower (receiver.rs)
//!   DumpOffer {generation, mark, len}  ->     accepts it if it has a place free
//!                                      <-     else DumpPull {offset: 0, len: 0}: later. Each heartbeat offers it again
//!                                      <-     DumpPull {offset, len}, a few in flight
//!   reads the file, DumpChunk          ->     puts the chunks together, or stages each: a machine with files of its
//!                                             own puts it into them, in the background
//!                                      <-     DumpPull {offset: 0, len: 0}: still at it (each heartbeat)
//!                                             checks the whole, saves it, or the names of the files, under a
//!                                             number of its own
//!                                             InstallSnapshot into its own Raft, restore,
//!                                             SnapshotInstall record durable: the commit point
//!                                      <-     DumpPull {offset: len, len: 0}: I have it
//!   report_snapshot(delivered)
//! ```
//! The leader keeps the snapshot's file, and its log from the snapshot's mark on, until the transfer ends. Either side
//! gives up after [`PATIENCE`] election timeouts of silence; the leader's Raft then asks again. An empty chunk says
//! that the snapshot is gone.
//!
//! Bounds: a shard receives one snapshot at a time, and a core [`INCOMING_MAX`]. Of each, a machine with files has a
//! few chunks in memory. One without has its whole state there, and the snapshot beside it until it is swapped in: the
//! snapshot's buffer has the address space that the offer claims, or the offer is turned down; its memory grows with
//! what arrives.

use super::file::SnapshotReader;
use crate::group::Replica;
use crate::machine::{DumpHead, Stage};
use crate::multi_raft::MultiRaft;
use crate::results::Results;
use bytes::Bytes;
use floe_raft::{Index, Mark, Nanos, ReplicaId, Term, WriteId};
use std::collections::{BTreeMap, VecDeque};
use std::num::NonZeroU64;

/// Silence, in election timeouts, after which a transfer is given up.
const PATIENCE: u64 = 4;
/// Snapshots that one core receives at a time.
pub(super) const INCOMING_MAX: usize = 2;

/// A snapshot on its way to a follower.
pub(crate) struct Outgoing {
    pub(super) to: ReplicaId,
    pub(super) state: OutgoingState,
    /// No record names the snapshot any more: it is removed when the follower has it.
    pub(super) remove_after: bool,
}

pub(super) enum OutgoingState {
    /// There is no snapshot from which the log goes on: one is being made.
    AwaitsSnapshot,
    /// The follower is told of the snapshot, with each heartbeat until it has pulled a chunk. It has asked for the
    /// bytes up to `pulled`.
    Offered { generation: u64, mark: Mark, len: u64, heard_at: Nanos, pulled: u64 },
}

impl Replica {
    /// Whether a follower waits for a snapshot to be made.
    pub(super) fn awaits_snapshot(&self) -> bool {
        self.work.outgoing.iter().any(Outgoing::awaits_snapshot)
    }
}

impl Outgoing {
    pub(super) fn awaits_snapshot(&self) -> bool {
        matches!(self.state, OutgoingState::AwaitsSnapshot)
    }

    /// Whether this is the snapshot that the follower is sent.
    pub(super) fn sends(&self, snapshot: u64) -> bool {
        matches!(self.state, OutgoingState::Offered { generation, .. } if generation == snapshot)
    }

    /// From here on the follower is going to need the log; `None` = that isn't known yet.
    pub(super) fn holds_from(&self) -> Option<Index> {
        match self.state {
            OutgoingState::Offered { mark, .. } => Some(mark.index),
            OutgoingState::AwaitsSnapshot => None,
        }
    }

    /// How much of the snapshot was sent, if it goes to `follower`.
    pub(crate) fn percent_sent_to(&self, follower: ReplicaId) -> Option<u8> {
        let OutgoingState::Offered { len, pulled, .. } = self.state else { return None };
        (self.to == follower).then(|| (pulled.min(len) * 100 / len.max(1)) as u8)
    }

    fn is_silent_since(&self, before: Nanos) -> bool {
        matches!(self.state, OutgoingState::Offered { heard_at, .. } if heard_at < before)
    }
}

/// A chunk that is being read for a follower.
pub(super) struct ChunkRead {
    pub(super) slot: usize,
    pub(super) to: ReplicaId,
    pub(super) generation: u64,
    pub(super) offset: u64,
}

/// What a leader says of a snapshot that it offers.
#[derive(Clone, Copy)]
pub(crate) struct Offer {
    /// The leader, and its term.
    pub(crate) from: ReplicaId,
    pub(crate) term: Term,
    /// The leader's number for the snapshot.
    pub(crate) generation: u64,
    pub(crate) mark: Mark,
    pub(crate) len: u64,
}

/// A snapshot on its way from a leader.
pub(crate) struct Incoming {
    pub(super) offer: Offer,
    pub(super) state: IncomingState,
}

pub(super) enum IncomingState {
    /// Chunks are pulled; those up to `pulled` were asked for. Chunks that came too early wait in `ahead`.
    Pulling {
        reader: Box<SnapshotReader>,
        target: ChunkTarget,
        ahead: BTreeMap<u64, Bytes>,
        pulled: u64,
        heard_at: Nanos,
    },
    /// All chunks are here and are what was offered. The snapshot is being saved.
    Saving(ReceivedSnapshot),
    /// The snapshot is saved, and Raft was told of it.
    Saved(ReceivedSnapshot),
}

/// Where the chunks of a snapshot go.
pub(super) enum ChunkTarget {
    /// They are put together to the file that the leader has: for a machine without files.
    Memory(Vec<u8>),
    /// The machine puts them into files of its own.
    Files(Staging),
}

/// Chunks on their way into a machine's files.
pub(super) struct Staging {
    pub(super) stage: Box<dyn Stage>,
    /// Chunks whose turn has come, and where each ends in the snapshot's file.
    pub(super) waiting: VecDeque<(u64, Bytes)>,
    /// The job that is under way, and where its chunk ends.
    pub(super) job: Option<(u64, u64)>,
    /// The snapshot's file is staged up to here.
    pub(super) staged_to: u64,
}

/// A snapshot of which all is here, and is what was offered.
#[derive(Clone)]
pub(super) struct ReceivedSnapshot {
    /// The number that this replica saves it under.
    pub(super) generation: u64,
    pub(super) head: Box<DumpHead>,
    pub(super) results: Results,
    /// What the machine is to restore.
    pub(super) body: Bytes,
    /// Length of what is saved, if a follower could be sent that, too.
    pub(super) snapshot_len: Option<NonZeroU64>,
}

/// A leader's snapshot that has taken the state's place. The record that makes it count is on its way to the disk.
pub(crate) struct Install {
    pub(crate) write: WriteId,
    pub(super) offer: Offer,
    /// The number that this replica has saved the snapshot under.
    pub(super) generation: u64,
    pub(super) snapshot_len: Option<NonZeroU64>,
    pub(super) descriptor: Bytes,
}

impl ChunkTarget {
    /// Whether a chunk is being staged. The disk may take its time, and the leader isn't silent meanwhile.
    fn is_busy(&self) -> bool {
        matches!(self, Self::Files(Staging { job: Some(_), .. }))
    }

    /// If the snapshot's file was read up to `read`, no chunk before the returned place takes memory.
    pub(super) fn done_to(&self, read: u64) -> u64 {
        match self {
            Self::Files(staging) if staging.job.is_some() || !staging.waiting.is_empty() => staging.staged_to,
            _ => read,
        }
    }
}

impl MultiRaft {
    /// Once per heartbeat: gives up transfers that are silent, and keeps alive those that take long. Leaderships that
    /// are handed over, and changes of members that wait, are looked after as well.
    pub(crate) fn look_after_watched(&mut self) {
        let silence = PATIENCE * self.config.raft.election_timeout_max_ns;
        let before = self.now.saturating_sub(silence);
        for slot in std::mem::take(&mut self.watched) {
            let is_silent = |outgoing: &Outgoing| outgoing.is_silent_since(before);
            while let Some(at) = self.replicas[slot].work.outgoing.iter().position(is_silent) {
                self.end_outgoing_at(slot, at, Some(false));
            }
            self.repeat_offers(slot);
            self.look_after_incoming(slot, before);
            self.check_hand_over(slot);
            self.check_change(slot);
            self.check_move(slot);
            self.check_split(slot);
            self.maybe_snapshot_half(slot);
            let replica = &self.replicas[slot];
            if !replica.work.outgoing.is_empty()
                || replica.incoming.is_some()
                || replica.work.handing_over.is_some()
                || replica.work.asked_change.is_some()
                || replica.work.moving.is_some()
                || replica.work.split_order.is_some()
                || replica.work.is_unborn
            {
                self.watched.insert(slot);
            }
        }
    }

    fn look_after_incoming(&mut self, slot: usize, before: Nanos) {
        let Some(Incoming { offer, state }) = self.replicas[slot].incoming.as_deref() else { return };
        match state {
            IncomingState::Pulling { heard_at, target, .. } if !target.is_busy() => {
                if *heard_at < before {
                    self.drop_incoming(slot);
                }
            }
            _ => self.send_pull(slot, *offer, 0, 0),
        }
    }

    /// The connection to `peer` is gone, and with it what was under way.
    pub(crate) fn end_transfers_with(&mut self, slot: usize, peer: ReplicaId) {
        let replica = &self.replicas[slot];
        if let Some(at) = replica.work.outgoing.iter().position(|outgoing| outgoing.to == peer) {
            self.end_outgoing_at(slot, at, Some(false));
        }
        let replica = &self.replicas[slot];
        let is_lost = replica.incoming.as_ref().is_some_and(|incoming| {
            incoming.offer.from == peer && matches!(incoming.state, IncomingState::Pulling { .. })
        });
        if is_lost {
            self.drop_incoming(slot);
        }
    }
}
