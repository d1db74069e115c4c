//! The follower's side of a snapshot transfer. `multi_raft/snapshot.rs` shows the messages.
//!
//! A transfer goes through three states. It is `Pulling` while chunks arrive, and `Received` while the file is
//! saved and Raft decides whether it still needs the snapshot. It is `Installing` from the moment the machine's
//! state is replaced until the WAL record for that is durable. Only the last state cannot be aborted.
//!
//! A shard receives one snapshot at a time, and a core at most [`INCOMING_MAX`].

use super::saved::maybe_reset_after_snapshot;
use super::with_outgoing;
use crate::machine::JobDone;
use crate::message::activity::ActivityKind;
use crate::message::peer::{ChunkPosition, PeerMessage};
use crate::message::record::Record;
use crate::replica::Replica;
use crate::replica::table::ReplicaTable;
use crate::state::outbox::{TurnOutbox, Waiter};
use crate::state::output::SnapshotSave;
use crate::state::snapshot::{ChunkId, Download, DownloadEnd, IncomingState, Offer, Received};
use bytes::Bytes;
use floe_raft::{Body, LeaderStamp, Message, Nanos, ReplicaId, SnapshotInstall, WriteId};

/// The most snapshots that one core receives at a time.
const INCOMING_MAX: usize = 2;
/// The window grows by one pull for each such interval of round-trip time. That sustains 40 MiB/s with the default
/// chunk size.
const ROUND_TRIP_NS_PER_PULL: Nanos = 25_000_000;

impl Offer {
    fn report_failure(self, follower: &Replica, reason: &'static str, outbox: &mut TurnOutbox) {
        outbox.report(follower.shard, self.term, ActivityKind::ReceiveFailed { peer: self.node, reason });
    }

    /// Requests a chunk from the leader. With a `len` of 0, it reports the follower's progress instead.
    fn pull(self, follower: &Replica, position: ChunkPosition, len: u32, outbox: &mut TurnOutbox) {
        let offset = position.encode();
        let shard = follower.shard;
        let from = follower.id;
        let to = self.from;
        let generation = self.generation;
        outbox.send(
            follower.routes.to(to),
            PeerMessage::SnapshotPull { shard, from, to, generation, offset, len },
        );
    }
}

/// Receives snapshots for the replicas of one core.
pub(crate) struct SnapshotReceiver {
    chunk_bytes: u64,
    /// The number of replicas that [are receiving](crate::state::snapshot::Incoming::is_receiving).
    incoming: usize,
}

impl SnapshotReceiver {
    pub(super) fn new(chunk_bytes: u32) -> Self {
        Self { chunk_bytes: chunk_bytes.into(), incoming: 0 }
    }

    /// Starts a download if the replica needs the snapshot, and the core has a free download slot and disk space.
    pub(super) fn on_offer(
        &mut self,
        slot: usize,
        offer: Offer,
        table: &mut ReplicaTable,
        outbox: &mut TurnOutbox,
    ) {
        let now = table.now();
        let replica = &mut table[slot];
        if offer.term < replica.raft.term() || replica.incoming.is_installing() {
            return;
        }
        // The replica is already past this snapshot, so report the transfer as complete.
        if !replica.raft.accepts_snapshot_at(offer.mark.index) {
            return offer.pull(replica, ChunkPosition::Snapshot(offer.len), 0, outbox);
        }
        if !replica.incoming.is_replaced_by(offer) {
            return;
        }

        self.abort(replica, "a new offer has arrived", outbox);
        // Ask the leader to keep the offer open until a slot is free.
        if self.incoming >= INCOMING_MAX {
            return offer.pull(replica, ChunkPosition::Snapshot(0), 0, outbox);
        }

        if !outbox.has_room_for(replica.shard, offer.len) {
            return offer.report_failure(replica, "not enough disk space", outbox);
        }
        let fits = replica.machine.internals().room_for_snapshot().is_none_or(|room| offer.len <= room);
        let start = || Download::new(now, (replica.shard, offer.mark), offer.len, &mut *replica.machine);
        let Some(download) = fits.then(start).flatten() else {
            return offer.report_failure(replica, "not enough memory", outbox);
        };
        debug_assert!(replica.incoming.is_idle(), "{}: a second snapshot is being received", replica.shard);
        let started = ActivityKind::ReceiveStarted { peer: offer.node, index: offer.mark.index };
        outbox.report(replica.shard, offer.term, started);
        replica.incoming.0 = Some(Box::new((offer, IncomingState::Pulling(Box::new(download)))));
        self.incoming += 1;
        self.pull(replica, outbox);
        table.watch(slot);
    }

    pub(super) fn on_chunk(
        &mut self,
        now: Nanos,
        replica: &mut Replica,
        ChunkId { peer, generation, position }: ChunkId,
        data: Bytes,
        outbox: &mut TurnOutbox,
    ) {
        if let Some((offer, IncomingState::Pulling(download))) = replica.incoming.0.as_deref_mut()
            && (offer.from, offer.generation) == (peer, generation)
        {
            offer.received_bytes += data.len() as u64;
            self.advance(download.on_chunk(now, position, data, self.chunk_bytes), replica, outbox);
        }
    }

    pub(crate) fn on_staged(
        &mut self,
        now: Nanos,
        replica: &mut Replica,
        token: u64,
        done: Result<JobDone, String>,
        outbox: &mut TurnOutbox,
    ) {
        let Some((_, download)) = replica.incoming.download() else { return };
        self.advance(download.on_staged(now, token, done.ok()), replica, outbox);
    }

    /// Continues the download, or handles its end.
    fn advance(&mut self, end: Option<DownloadEnd>, replica: &mut Replica, outbox: &mut TurnOutbox) {
        let Some((offer, download)) = replica.incoming.download() else { return };
        let shard = replica.shard;
        let id = replica.id;
        match end.or_else(|| download.advance(|job| outbox.start_job(Waiter::Chunk(shard, id), job))) {
            None => self.pull(replica, outbox),
            Some(DownloadEnd::Failed(reason)) => self.abort(replica, reason, outbox),
            Some(DownloadEnd::Corrupt) => self.reject(replica, outbox),
            Some(DownloadEnd::Complete(data, snapshot)) => {
                let generation = replica.base.take_generation();
                let is_saved = false;
                replica.incoming.0 =
                    Some(Box::new((offer, IncomingState::Received { generation, snapshot, is_saved })));
                outbox.save_snapshot(SnapshotSave { shard, replica: id, generation, data, is_long: false });
            }
        }
    }

    fn pull(&self, replica: &mut Replica, outbox: &mut TurnOutbox) {
        while let Some((offer, download)) = replica.incoming.download()
            && let Some((position, len)) =
                download.next_pull(self.chunk_bytes, (offer.round_trip_ns / ROUND_TRIP_NS_PER_PULL) as usize)
        {
            offer.pull(replica, position, len as u32, outbox);
        }
    }

    /// Handles the result of saving a received snapshot. On success the snapshot is passed to Raft, and on failure
    /// the transfer is aborted.
    pub(crate) fn on_saved(
        &mut self,
        now: Nanos,
        replica: &mut Replica,
        saved: u64,
        is_ok: bool,
        outbox: &mut TurnOutbox,
    ) {
        match replica.incoming.0.as_deref_mut() {
            Some((offer, IncomingState::Received { generation, snapshot, is_saved }))
                if *generation == saved && !*is_saved =>
            {
                *is_saved = true;
                // The leader did not send this message just now, so it must not carry a stamp for leases or
                // freshness.
                let membership = snapshot.head.membership.clone();
                let stamp = LeaderStamp::default();
                let body = Body::InstallSnapshot { mark: offer.mark, membership, stamp };
                let message = Message { from: offer.from, to: replica.id, term: offer.term, body };
                if !is_ok {
                    self.abort(replica, "the snapshot could not be saved", outbox);
                } else if replica.raft.step(now, message).is_err() {
                    self.reject(replica, outbox);
                }
            }
            Some((_, IncomingState::Installing { generation, .. })) if *generation == saved => {}
            _ if replica.base.generation == saved => {}
            // The transfer was aborted while the file was being saved.
            _ => outbox.remove_snapshot(replica.shard, replica.id, saved),
        }
    }

    /// Drops a saved snapshot that Raft did not install in its turn, because the log has caught up or the leader
    /// has changed. The sender is told that nothing more is needed.
    pub(crate) fn drop_unwanted(&mut self, replica: &mut Replica, outbox: &mut TurnOutbox) {
        if let Some(&(offer, IncomingState::Received { is_saved: true, .. })) = replica.incoming.0.as_deref()
        {
            self.abort(replica, "the snapshot is no longer needed", outbox);
            offer.pull(replica, ChunkPosition::Snapshot(offer.len), 0, outbox);
        }
    }

    /// Replaces the replica's state with the snapshot, and returns the WAL record that commits this. Returns `None`
    /// if the restore failed and the replica has stopped.
    pub(crate) fn install(
        &mut self,
        replica: &mut Replica,
        write: WriteId,
        SnapshotInstall { mark, keep_suffix, .. }: SnapshotInstall,
        outbox: &mut TurnOutbox,
    ) -> Option<Record> {
        let shard = replica.shard;
        let id = replica.id;
        let incoming = replica.incoming.0.take().map(|boxed| *boxed);
        let Some((offer, IncomingState::Received { generation, snapshot, is_saved: true })) = incoming else {
            panic!("{shard}: {mark} is installed before it is received and saved")
        };
        self.incoming -= 1;
        let Received { head, system, body, len } = *snapshot;
        assert!(offer.mark == mark, "{shard}: {} was saved, but {mark} is installed", offer.mark);

        if let Err(why) = replica.machine.restore(&body) {
            let hint = "does the sender use a different kind of store?";
            replica.mark_broken(format!("the snapshot at {mark} cannot be restored: {why}; {hint}"));
            offer.report_failure(replica, "the state machine could not restore the snapshot", outbox);
            return None;
        }

        // The previous state's files stay until `finish_install`, because a crash before the record is durable
        // returns to them.
        let descriptor = head.descriptor.encode();
        replica.on_restored(mark, system, head.descriptor);
        let state = IncomingState::Installing { generation, write, len, descriptor: descriptor.clone() };
        replica.incoming.0 = Some(Box::new((offer, state)));
        Some(Record::SnapshotInstall { shard, replica: id, mark, generation, descriptor, keep_suffix })
    }

    /// Aborts the transfer if the leader has been silent. If this side is the busy one, it sends the leader a
    /// keepalive.
    pub(super) fn check(&mut self, replica: &mut Replica, silent_since: Nanos, outbox: &mut TurnOutbox) {
        let (offer, waits_since) = match replica.incoming.0.as_deref() {
            Some((offer, IncomingState::Pulling(download))) => (offer, download.waits_since()),
            Some((offer, IncomingState::Received { .. })) => (offer, None),
            _ => return,
        };
        match waits_since {
            Some(since) if since < silent_since => {
                self.abort(replica, "the leader stopped responding", outbox)
            }
            Some(_) => {}
            None => offer.pull(replica, ChunkPosition::Snapshot(0), 0, outbox),
        }
    }

    pub(super) fn on_unreachable(&mut self, replica: &mut Replica, peer: ReplicaId, outbox: &mut TurnOutbox) {
        if replica.incoming.download().is_some_and(|(offer, _)| offer.from == peer) {
            self.abort(replica, "the leader is unreachable", outbox);
        }
    }

    /// Aborts a transfer whose data does not match the offer. The leader will offer it again.
    fn reject(&mut self, replica: &mut Replica, outbox: &mut TurnOutbox) {
        outbox.stats.bad_snapshots += 1;
        self.abort(replica, "the snapshot is corrupt", outbox);
    }

    /// Aborts the replica's transfer, unless it is already being installed.
    pub(super) fn abort(&mut self, replica: &mut Replica, reason: &'static str, outbox: &mut TurnOutbox) {
        if replica.incoming.is_installing() {
            return;
        }
        let Some(incoming) = replica.incoming.0.take() else { return };
        self.incoming -= 1;
        replica.machine.unstage();
        incoming.0.report_failure(replica, reason, outbox);
        // A snapshot that is still being saved is removed in `on_saved`.
        if let (_, IncomingState::Received { generation, is_saved: true, .. }) = *incoming {
            outbox.remove_snapshot(replica.shard, replica.id, generation);
        }
    }
}

/// Completes a transfer whose `SnapshotInstall` record is durable. The previous snapshot can now be removed.
pub(crate) fn finish_install(slot: usize, table: &mut ReplicaTable, outbox: &mut TurnOutbox) {
    let incoming = table[slot].incoming.0.take().map(|boxed| *boxed);
    let replica = &mut table[slot];
    let Some((offer, IncomingState::Installing { generation, len, descriptor, .. })) = incoming else {
        panic!("{}: no snapshot is being installed", replica.shard)
    };

    replica.raft.snapshot_installed(offer.mark);
    let previous_generation = replica.set_base(generation, offer.mark, descriptor, len);
    replica.machine.installed();
    maybe_reset_after_snapshot(replica);
    if previous_generation > 0 {
        with_outgoing(slot, table, outbox, |outgoing, leader| outgoing.release(previous_generation, leader));
    }

    outbox.stats.installs += 1;
    let received = ActivityKind::Received {
        peer: offer.node,
        index: offer.mark.index,
        bytes: offer.received_bytes,
        duration_ns: table.now().saturating_sub(offer.arrived_at),
    };
    outbox.report(table[slot].shard, offer.term, received);
    offer.pull(&table[slot], ChunkPosition::Snapshot(offer.len), 0, outbox);
}
