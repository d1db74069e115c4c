//! [`Outgoing`] holds a leader's snapshot transfers. `multi_raft/snapshot.rs` shows the messages.
//!
//! The follower pulls chunks by generation and offset, so the leader needs little state. It only has to keep the
//! snapshot's file, and its log from the snapshot's mark on, until the transfer ends.
//!
//! There are two invariants. Each follower has at most one transfer, and a released snapshot is removed as soon as
//! it is no longer being sent to anybody.

use super::base::Base;
use super::file_reads::FileReads;
use crate::machine::Export;
use crate::message::activity::ActivityKind;
use crate::message::config::SNAPSHOT_PULL_BYTES_MAX;
use crate::message::ids::{NodeId, ShardId};
use crate::message::peer::{ChunkPosition, PeerMessage};
use crate::state::outbox::TurnOutbox;
use crate::state::peer_cores::Routes;
use bytes::Bytes;
use floe_raft::{Index, Mark, Nanos, Raft, ReplicaId};
use std::sync::Arc;

/// The most chunks that are being read for one follower. Further pulls are dropped, and the follower asks again.
pub(crate) const READS_MAX: usize = 4;

/// How long an export is kept so that an interrupted transfer can resume.
const MANIFEST_KEPT_NS: Nanos = 600_000_000_000;

/// A saved snapshot that can be sent to followers.
#[derive(Clone)]
pub(crate) struct Sendable {
    pub(crate) generation: u64,
    pub(crate) mark: Mark,
    pub(crate) len: u64,
    /// The files, if the snapshot is their manifest.
    pub(crate) export: Option<Arc<dyn Export>>,
}

/// The outgoing snapshot transfers of one replica.
#[derive(Default)]
pub(crate) struct Outgoing {
    transfers: Vec<Transfer>,
    /// The newest manifest. It outlives its transfers, so that a compaction does not replace the files that
    /// a follower has already copied.
    kept_manifest: Option<Box<KeptManifest>>,
}

struct KeptManifest {
    snapshot: Sendable,
    used_at: Nanos,
}

/// A snapshot transfer to one follower.
pub(crate) struct Transfer {
    pub(crate) to: ReplicaId,
    /// `None` while a new snapshot is being made, because the log does not continue from any existing one.
    offered: Option<Offered>,
}

/// A snapshot that was offered to a follower. The offer is repeated at each heartbeat until the follower pulls a
/// chunk.
struct Offered {
    generation: u64,
    mark: Mark,
    len: u64,
    heard_at: Nanos,
    /// This and the next two fields are only for the log output.
    node: NodeId,
    offered_at: Nanos,
    sent_bytes: u64,
    /// The follower has requested the bytes up to this offset.
    pulled: u64,
    /// No record refers to the snapshot any longer, so it is removed when the transfer ends.
    remove_after: bool,
    files: Option<FileReads>,
}

/// How a transfer ends. The texts give the reason, for the log output.
#[derive(Clone, Copy)]
pub(crate) enum TransferOutcome {
    /// The follower has the snapshot.
    Delivered,
    /// Raft is told that the follower does not have it.
    Failed(&'static str),
    /// Raft is no longer waiting for this transfer, so it is not told.
    Cancelled(&'static str),
}

impl Transfer {
    /// Whether the follower is waiting for a snapshot to be made.
    pub(crate) fn is_waiting(&self) -> bool {
        self.offered.is_none()
    }

    /// Whether the follower is part of the way through the files of a manifest. It keeps what it has received if the
    /// transfer fails, but that is useful only with the same leader.
    pub(crate) fn is_pulling_files(&self) -> bool {
        let files = self.offered.as_ref().and_then(|offered| offered.files.as_ref());
        files.is_some_and(|files| !files.is_untouched() && !files.has_pulled_all)
    }

    fn sending(&mut self, generation: u64) -> Option<&mut Offered> {
        self.offered.as_mut().filter(|offered| offered.generation == generation)
    }

    /// Sends the offer, unless the follower has accepted it.
    fn send_offer(&self, leader: &mut LeaderContext<'_>) {
        if let Some(Offered { generation, mark, len, pulled: 0, .. }) = self.offered {
            let shard = leader.shard;
            let from = leader.id;
            let to = self.to;
            let term = leader.raft.term();
            let offer = PeerMessage::SnapshotOffer { shard, from, to, term, generation, mark, len };
            leader.outbox.send(leader.routes.to(to), offer);
        }
    }
}

/// Identifies a chunk of a transfer.
#[derive(Clone, Copy)]
pub(crate) struct ChunkId {
    /// The replica at the other end.
    pub(crate) peer: ReplicaId,
    pub(crate) generation: u64,
    pub(crate) position: ChunkPosition,
}

/// The parts of the sending replica that its transfers borrow.
pub(crate) struct LeaderContext<'a> {
    pub(crate) now: Nanos,
    pub(crate) shard: ShardId,
    pub(crate) id: ReplicaId,
    pub(crate) raft: &'a mut Raft,
    pub(crate) base: &'a mut Base,
    pub(crate) routes: &'a Routes,
    pub(crate) outbox: &'a mut TurnOutbox,
    pub(crate) needs_turn: bool,
}

impl LeaderContext<'_> {
    fn has_log_after(&self, mark: Mark) -> bool {
        mark.index + 1 >= self.raft.first_index()
    }

    fn report(&mut self, kind: ActivityKind) {
        self.outbox.report(self.shard, self.raft.term(), kind);
    }

    fn report_end(&mut self, transfer: &Transfer, outcome: TransferOutcome) {
        match (outcome, &transfer.offered) {
            (TransferOutcome::Delivered, None) => {}
            (TransferOutcome::Delivered, Some(offered)) => self.report(ActivityKind::Sent {
                peer: offered.node,
                index: offered.mark.index,
                bytes: offered.sent_bytes,
                duration_ns: self.now.saturating_sub(offered.offered_at),
            }),
            (TransferOutcome::Failed(reason) | TransferOutcome::Cancelled(reason), offered) => {
                let routed = self.routes.to(transfer.to).map(|core| core.node);
                let peer = offered.as_ref().map(|offered| offered.node).or(routed);
                self.report(ActivityKind::SendFailed { peer, reason });
            }
        }
    }

    fn send_chunk(&mut self, ChunkId { peer: to, generation, position }: ChunkId, data: Bytes) {
        let offset = position.encode();
        let chunk =
            PeerMessage::SnapshotChunk { shard: self.shard, from: self.id, to, generation, offset, data };
        self.outbox.send(self.routes.to(to), chunk);
    }
}

impl Outgoing {
    pub(crate) const IDLE: Self = Self { transfers: Vec::new(), kept_manifest: None };

    pub(crate) fn is_idle(&self) -> bool {
        self.transfers.is_empty() && self.kept_manifest.is_none()
    }

    pub(crate) fn has_transfers(&self) -> bool {
        !self.transfers.is_empty()
    }

    /// Whether a follower is waiting for a snapshot to be made.
    pub(crate) fn awaits_snapshot(&self) -> bool {
        self.transfers.iter().any(Transfer::is_waiting)
    }

    /// Whether a follower has been offered a snapshot, and has not received all of it yet.
    pub(crate) fn is_sending(&self) -> bool {
        !self.transfers.iter().all(Transfer::is_waiting)
    }

    /// Whether a follower [is pulling files](Transfer::is_pulling_files).
    pub(crate) fn is_sending_files(&self) -> bool {
        self.transfers.iter().any(Transfer::is_pulling_files)
    }

    /// Whether a transfer of files has ended without the log that it needs, and is about to start again.
    pub(crate) fn is_restarting(&self, raft: &Raft) -> bool {
        self.kept_manifest.as_ref().is_some_and(|kept| kept.snapshot.mark.index + 1 < raft.first_index())
    }

    /// The index after which the followers will need the log once their transfers end.
    pub(crate) fn log_needed_from(&self) -> Index {
        let offers = self.transfers.iter().filter_map(|transfer| transfer.offered.as_ref());
        offers.map(|offered| offered.mark.index).min().unwrap_or(Index::MAX)
    }

    /// The percentage of its snapshot that a follower has been sent.
    pub(crate) fn percent_sent_to(&self, to: ReplicaId) -> Option<u8> {
        let Offered { len, pulled, files, .. } =
            self.transfers.iter().find(|transfer| transfer.to == to)?.offered.as_ref()?;
        Some(files.as_ref().map_or((pulled.min(len) * 100 / len.max(&1)) as u8, |files| files.percent))
    }

    /// Makes a follower wait for the next snapshot. Returns false if it already has a transfer.
    pub(crate) fn add_waiting(&mut self, to: ReplicaId) -> bool {
        let is_new = self.transfers.iter().all(|transfer| transfer.to != to);
        if is_new {
            self.transfers.push(Transfer { to, offered: None });
        }
        is_new
    }

    /// Starts a transfer. It offers an existing snapshot if another node can use it and the log continues from it.
    /// Returns whether a new snapshot must be made instead.
    pub(crate) fn begin(&mut self, to: ReplicaId, leader: &mut LeaderContext<'_>) -> bool {
        self.end(
            |transfer| transfer.to == to,
            TransferOutcome::Cancelled("a new transfer has started"),
            leader,
        );
        if leader.routes.to(to).is_none() {
            leader.raft.report_snapshot(to, false);
            return false;
        }

        let is_new = self.add_waiting(to);
        debug_assert!(is_new, "{}: a second transfer to {to}", leader.shard);
        if let Some(kept_manifest) = &self.kept_manifest
            && leader.has_log_after(kept_manifest.snapshot.mark)
        {
            let manifest = kept_manifest.snapshot.clone();
            self.offer(&manifest, leader);
            return false;
        }
        let has_offered_base = leader.has_log_after(leader.base.flushed) && self.offer_base(leader);
        !has_offered_base
    }

    /// Offers the base snapshot to the waiting followers. Returns false if it cannot be sent to another node.
    pub(crate) fn offer_base(&mut self, leader: &mut LeaderContext<'_>) -> bool {
        let Base { generation, flushed, snapshot_len: Some(len), .. } = *leader.base else { return false };
        self.offer(&Sendable { generation, mark: flushed, len: len.get(), export: None }, leader);
        true
    }

    /// Offers a snapshot that was made only for followers, and that no record refers to.
    pub(crate) fn offer_separate(&mut self, snapshot: Sendable, leader: &mut LeaderContext<'_>) {
        self.offer(&snapshot, leader);
        self.drop_manifest(leader);
        if snapshot.export.is_some() && self.is_sending() {
            self.kept_manifest = Some(Box::new(KeptManifest { snapshot, used_at: leader.now }));
        } else {
            self.release(snapshot.generation, leader);
        }
    }

    /// Offers a snapshot to the waiting followers.
    fn offer(
        &mut self,
        &Sendable { generation, mark, len, ref export }: &Sendable,
        leader: &mut LeaderContext<'_>,
    ) {
        let unreachable = TransferOutcome::Failed("the follower is unreachable");
        self.end(
            |transfer| transfer.is_waiting() && leader.routes.to(transfer.to).is_none(),
            unreachable,
            leader,
        );
        for transfer in self.transfers.iter_mut().filter(|transfer| transfer.is_waiting()) {
            let node = leader.routes.to(transfer.to).expect("transfers without a route have just ended").node;
            transfer.offered = Some(Offered {
                generation,
                mark,
                len,
                heard_at: leader.now,
                node,
                offered_at: leader.now,
                sent_bytes: 0,
                pulled: 0,
                remove_after: false,
                files: export.clone().map(FileReads::new),
            });
            leader.report(ActivityKind::SendStarted { peer: node, index: mark.index });
            transfer.send_offer(leader);
        }
    }

    /// Records a pull, and returns the number of bytes to read from the snapshot file for it.
    pub(crate) fn on_pull(&mut self, chunk: ChunkId, len: u32, leader: &mut LeaderContext<'_>) -> u32 {
        // If the transfer is unknown, an empty chunk tells the follower that the snapshot is gone.
        let Some(offered) = self.record_progress(chunk, leader.now) else {
            if len > 0 {
                leader.send_chunk(chunk, Bytes::new());
            }
            return 0;
        };

        let offset = match (chunk.position, &mut offered.files) {
            (ChunkPosition::Snapshot(offset), _) => offset,
            (ChunkPosition::File(_), None) => offered.len,
            (ChunkPosition::File(position), Some(files)) => {
                files.on_pull(leader.shard, position, len.min(SNAPSHOT_PULL_BYTES_MAX), leader.outbox);
                return 0;
            }
        };

        offered.pulled = offset.saturating_add(len.into()).max(offered.pulled);
        let left = offered.len.saturating_sub(offset);
        // A pull at the end of the snapshot means that the follower has it.
        if left == 0 {
            self.drop_manifest(leader);
            self.end(|transfer| transfer.to == chunk.peer, TransferOutcome::Delivered, leader);
        }

        if len <= SNAPSHOT_PULL_BYTES_MAX && offset.is_multiple_of(4096) {
            left.min(len.into()) as u32
        } else {
            0
        }
    }

    /// Handles the result of a job that read a chunk of an exported file.
    pub(crate) fn on_file_read(&mut self, job: u64, leader: &mut LeaderContext<'_>) {
        let read = self.transfers.iter_mut().find_map(|Transfer { to, offered, .. }| {
            let Offered { generation, files, .. } = offered.as_mut()?;
            let (position, data) = files.as_mut()?.on_job(leader.shard, job, leader.outbox)?;
            Some((
                ChunkId { peer: *to, generation: *generation, position: ChunkPosition::File(position) },
                data,
            ))
        });
        if let Some((chunk, data)) = read {
            self.on_read(chunk, data, leader);
        }
    }

    pub(crate) fn on_read(&mut self, chunk: ChunkId, data: Bytes, leader: &mut LeaderContext<'_>) {
        if let Some(offered) = self.record_progress(chunk, leader.now) {
            offered.sent_bytes += data.len() as u64;
            if data.is_empty() {
                self.mark_suspect(chunk.generation, leader);
                self.end(
                    |transfer| transfer.to == chunk.peer,
                    TransferOutcome::Failed("the snapshot could not be read"),
                    leader,
                );
            }
            leader.send_chunk(chunk, data);
        }
    }

    /// Records activity on the chunk's transfer, so that it does not time out, and returns the transfer.
    fn record_progress(&mut self, chunk: ChunkId, now: Nanos) -> Option<&mut Offered> {
        let offered = self
            .transfers
            .iter_mut()
            .find(|transfer| transfer.to == chunk.peer)?
            .sending(chunk.generation)?;
        offered.heard_at = now;
        Some(offered)
    }

    /// Fails the transfers of silent followers. It also repeats offers, because a follower's core accepts only a
    /// few snapshots at a time.
    pub(crate) fn check(&mut self, silent_since: Nanos, leader: &mut LeaderContext<'_>) {
        let is_silent = |transfer: &Transfer| {
            transfer.offered.as_ref().is_some_and(|offered| offered.heard_at < silent_since)
        };
        // A follower also falls silent when it finds the snapshot corrupt, so do not offer that file again.
        for position in 0..self.transfers.len() {
            if let Some(offered) = &self.transfers[position].offered
                && offered.heard_at < silent_since
                && offered.pulled > 0
                && offered.files.as_ref().is_none_or(FileReads::is_untouched)
            {
                self.mark_suspect(offered.generation, leader);
            }
        }
        self.end(is_silent, TransferOutcome::Failed("the follower stopped responding"), leader);

        for transfer in &self.transfers {
            transfer.send_offer(leader);
        }

        // Keep the manifest only while some member could still resume a transfer from it.
        let is_sending = self.is_sending();
        let awaits_snapshot = self.awaits_snapshot();
        let Some(KeptManifest { snapshot: Sendable { mark, .. }, used_at }) =
            self.kept_manifest.as_deref_mut()
        else {
            return;
        };
        if is_sending {
            *used_at = leader.now;
        }
        let lacks_snapshot = |id| id != leader.id && leader.raft.matched(id) < mark.index;
        let is_needed = leader.raft.membership().members().into_iter().any(lacks_snapshot);
        // A restarted transfer needs the files but not the log, so they stay until its new manifest replaces this one.
        let may_restart = *used_at >= silent_since || awaits_snapshot;
        let is_useful = leader.has_log_after(*mark) || may_restart;
        if leader.now >= *used_at + MANIFEST_KEPT_NS || !is_useful || !is_needed {
            self.drop_manifest(leader);
        }
    }

    /// Ends the selected transfers.
    pub(crate) fn end(
        &mut self,
        is_selected: impl Fn(&Transfer) -> bool,
        outcome: TransferOutcome,
        leader: &mut LeaderContext<'_>,
    ) {
        while let Some(at) = self.transfers.iter().position(&is_selected) {
            let ended = self.transfers.remove(at);
            match outcome {
                TransferOutcome::Delivered => leader.raft.report_snapshot(ended.to, true),
                TransferOutcome::Failed(_) => leader.raft.report_snapshot(ended.to, false),
                TransferOutcome::Cancelled(_) => {}
            }
            leader.report_end(&ended, outcome);
            if let Some(Offered { generation, remove_after: true, .. }) = ended.offered {
                self.release(generation, leader);
            }
            leader.needs_turn = true;
        }
    }

    /// Marks the snapshot's file as possibly corrupt, so that the next transfer gets a new one.
    fn mark_suspect(&mut self, generation: u64, leader: &mut LeaderContext<'_>) {
        if leader.base.generation == generation {
            leader.base.snapshot_len = None;
        }
        self.drop_manifest(leader);
    }

    pub(crate) fn drop_manifest(&mut self, leader: &mut LeaderContext<'_>) {
        if let Some(kept_manifest) = self.kept_manifest.take() {
            self.release(kept_manifest.snapshot.generation, leader);
        }
    }

    /// Removes a snapshot that no record refers to any longer, either now or when its last transfer ends.
    pub(crate) fn release(&mut self, generation: u64, leader: &mut LeaderContext<'_>) {
        debug_assert!(
            generation != leader.base.generation,
            "{}: snapshot {generation} is still the base",
            leader.shard
        );
        match self.transfers.iter_mut().find_map(|transfer| transfer.sending(generation)) {
            Some(offered) => offered.remove_after = true,
            None => leader.outbox.remove_snapshot(leader.shard, leader.id, generation),
        }
    }
}
