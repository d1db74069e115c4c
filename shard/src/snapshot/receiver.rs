//! The follower's side of a transfer; `snapshot.rs` draws the messages.
//!
//! A shard receives one snapshot at a time, and a core [`INCOMING_MAX`].

use super::download::{Download, End, Received};
use super::sender::Chunk;
use super::{Place, with_outgoing};
use crate::group::Replica;
use crate::machine::JobDone;
use crate::outbox::{Outbox, Waiter};
use crate::output::{DumpSave, LogWrite};
use crate::peer::PeerMessage;
use crate::table::Table;
use bytes::Bytes;
use floe_raft::{
    Body, LeaderStamp, Mark, Message, Nanos, ReplicaId, SnapshotInstall, Term, WriteId, if_planted,
};
use std::num::NonZeroU64;

/// Snapshots that one core receives at a time.
const INCOMING_MAX: usize = 2;
/// The window has one more pull for each such part of the round trip: 40 MiB/s with the default chunks.
const ROUND_TRIP_NS_PER_PULL: Nanos = 25_000_000;

/// What a leader says of a snapshot that it offers.
#[derive(Clone, Copy)]
pub(super) struct Offer {
    pub(super) from: ReplicaId,
    pub(super) term: Term,
    /// The leader's number for the snapshot.
    pub(super) generation: u64,
    pub(super) mark: Mark,
    pub(super) len: u64,
    /// Measured here.
    pub(super) round_trip_ns: Nanos,
}

impl Offer {
    /// Asks the leader for a chunk. With `len` 0 it is told how far the follower is.
    fn pull(self, follower: &Replica, place: Place, len: u32, outbox: &mut Outbox) {
        let offset = place.encode();
        let (shard, from, to, generation) = (follower.shard, follower.id, self.from, self.generation);
        outbox
            .send(follower.routes.to(to), PeerMessage::DumpPull { shard, from, to, generation, offset, len });
    }
}

/// The snapshot that one replica gets from its leader, if any.
#[derive(Default)]
pub(crate) struct Incoming(Option<Box<(Offer, State)>>);

/// `generation` is the number that this replica saves the snapshot under.
enum State {
    /// Its chunks are coming in.
    Pulling(Box<Download>),
    /// It is complete. Once its file `is_saved`, Raft was told of it.
    Received { generation: u64, snapshot: Box<Received>, is_saved: bool },
    /// It has replaced the state. The `write` that commits that is on its way to the disk.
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
        matches!(self.0.as_deref(), Some((_, State::Installing { .. })))
    }

    pub(crate) fn is_committed_by(&self, durable: WriteId) -> bool {
        matches!(self.0.as_deref(), Some((_, State::Installing { write, .. })) if *write <= durable)
    }

    /// Whether the snapshot has a number among this replica's: it is being saved, or was.
    pub(super) fn has_generation(&self) -> bool {
        matches!(self.0.as_deref(), Some((_, State::Received { .. } | State::Installing { .. })))
    }

    fn download(&mut self) -> Option<(Offer, &mut Download)> {
        let (offer, State::Pulling(download)) = self.0.as_deref_mut()? else { return None };
        Some((*offer, download))
    }

    /// Whether a new offer is taken. One that has crossed the first pull doesn't replace its transfer.
    fn yields_to(&self, new: Offer) -> bool {
        let Some((old, State::Pulling(download))) = self.0.as_deref() else { return self.is_idle() };
        let key = |offer: &Offer| (offer.from, offer.term, offer.generation);
        new.term >= old.term && (download.has_begun() || key(old) != key(&new))
    }
}

/// Receives snapshots for the replicas of one core.
pub(crate) struct Receiver {
    chunk_bytes: u64,
    /// How many replicas [are receiving](Incoming::is_receiving).
    incoming: usize,
}

impl Receiver {
    pub(super) fn new(chunk_bytes: u32) -> Self {
        Self { chunk_bytes: chunk_bytes.into(), incoming: 0 }
    }

    pub(super) fn on_offer(&mut self, slot: usize, offer: Offer, table: &mut Table, outbox: &mut Outbox) {
        let (now, replica) = (table.now(), &mut table[slot]);
        if offer.term < replica.raft.term() || replica.incoming.is_installing() {
            return;
        }
        if !replica.raft.takes_snapshot_at(offer.mark.index) {
            return offer.pull(replica, Place::Snapshot(offer.len), 0, outbox);
        }
        if !replica.incoming.yields_to(offer) {
            return;
        }
        self.abort(replica, outbox);
        if self.incoming >= INCOMING_MAX {
            return offer.pull(replica, Place::Snapshot(0), 0, outbox);
        }
        let has_room = outbox.has_room_for(replica.shard, offer.len);
        let begin = || Download::new(now, (replica.shard, offer.mark), offer.len, &mut *replica.machine);
        let Some(download) = has_room.then(begin).flatten() else { return };
        replica.incoming.0 = Some(Box::new((offer, State::Pulling(Box::new(download)))));
        self.incoming += 1;
        self.pull(replica, outbox);
        table.watch(slot);
    }

    pub(super) fn on_chunk(
        &mut self,
        now: Nanos,
        replica: &mut Replica,
        Chunk { peer, generation, place }: Chunk,
        data: Bytes,
        outbox: &mut Outbox,
    ) {
        if let Some((offer, download)) = replica.incoming.download()
            && (offer.from, offer.generation) == (peer, generation)
        {
            self.advance(download.on_chunk(now, place, data, self.chunk_bytes), replica, outbox);
        }
    }

    pub(crate) fn on_staged(
        &mut self,
        now: Nanos,
        replica: &mut Replica,
        token: u64,
        done: Result<JobDone, String>,
        outbox: &mut Outbox,
    ) {
        let Some((_, download)) = replica.incoming.download() else { return };
        self.advance(download.on_staged(now, token, done.ok()), replica, outbox);
    }

    /// Goes on with the download, unless it has ended.
    fn advance(&mut self, end: Option<End>, replica: &mut Replica, outbox: &mut Outbox) {
        let Some((offer, download)) = replica.incoming.download() else { return };
        let (shard, id) = (replica.shard, replica.id);
        match end.or_else(|| download.advance(|job| outbox.start_job(Waiter::Chunk(shard, id), job))) {
            None => self.pull(replica, outbox),
            Some(End::Failed) => self.abort(replica, outbox),
            Some(End::Corrupt) => self.reject(replica, outbox),
            Some(End::Whole(data, snapshot)) => {
                let (generation, is_saved) = (replica.base.take_generation(), false);
                replica.incoming.0 =
                    Some(Box::new((offer, State::Received { generation, snapshot, is_saved })));
                outbox.save_snapshot(DumpSave { shard, replica: id, generation, data, is_long: false });
            }
        }
    }

    fn pull(&self, replica: &mut Replica, outbox: &mut Outbox) {
        while let Some((offer, download)) = replica.incoming.download()
            && let Some((place, len)) =
                download.next_pull(self.chunk_bytes, (offer.round_trip_ns / ROUND_TRIP_NS_PER_PULL) as usize)
        {
            offer.pull(replica, place, len as u32, outbox);
        }
    }

    /// A received snapshot was saved, and Raft is told; or it couldn't be, and the transfer is given up.
    pub(crate) fn on_saved(
        &mut self,
        now: Nanos,
        replica: &mut Replica,
        saved: u64,
        is_ok: bool,
        outbox: &mut Outbox,
    ) {
        match replica.incoming.0.as_deref_mut() {
            Some((offer, State::Received { generation, snapshot, is_saved }))
                if *generation == saved && !*is_saved =>
            {
                *is_saved = true;
                // The leader didn't send this message now, so it bears no stamp.
                let (membership, stamp) = (snapshot.head.membership.clone(), LeaderStamp::default());
                let body = Body::InstallSnapshot { mark: offer.mark, membership, stamp };
                let message = Message { from: offer.from, to: replica.id, term: offer.term, body };
                if !is_ok {
                    self.abort(replica, outbox);
                } else if replica.raft.step(now, message).is_err() {
                    self.reject(replica, outbox);
                }
            }
            Some((_, State::Installing { generation, .. })) if *generation == saved => {}
            _ if replica.base.generation == saved => {}
            _ => outbox.remove_snapshot(replica.shard, replica.id, saved),
        }
    }

    /// Raft has had a turn and installs nothing. If it was told of a snapshot, the log has got there by itself, or
    /// there is another leader. The sender is told that nothing more is needed.
    pub(crate) fn drop_unwanted(&mut self, replica: &mut Replica, outbox: &mut Outbox) {
        if let Some(&(offer, State::Received { is_saved: true, .. })) = replica.incoming.0.as_deref() {
            self.abort(replica, outbox);
            offer.pull(replica, Place::Snapshot(offer.len), 0, outbox);
        }
    }

    /// Replaces the replica's state, and returns the record that commits that. `None` = the replica has broken down.
    pub(crate) fn install(
        &mut self,
        replica: &mut Replica,
        write: WriteId,
        SnapshotInstall { mark, keep_suffix, .. }: SnapshotInstall,
    ) -> Option<LogWrite> {
        let (shard, id) = (replica.shard, replica.id);
        let incoming = replica.incoming.0.take().map(|it| *it);
        let Some((offer, State::Received { generation, snapshot, is_saved: true })) = incoming else {
            panic!("{shard}: {mark} is installed before it is received and saved")
        };
        self.incoming -= 1;
        let Received { head, system, body, len } = *snapshot;
        assert!(offer.mark == mark, "{shard}: {} was saved, but {mark} is installed", offer.mark);
        if let Err(why) = replica.machine.restore(&body) {
            let hint = "has its node another kind of store?";
            replica.break_down(format!("the snapshot at {mark} can't be restored: {why}; {hint}"));
            return None;
        }
        if_planted!(Planted::FormerFilesGone => replica.machine.installed());
        let descriptor = head.descriptor.encode();
        replica.on_restored(mark, system, head.descriptor);
        let state = State::Installing { generation, write, len, descriptor: descriptor.clone() };
        replica.incoming.0 = Some(Box::new((offer, state)));
        Some(LogWrite::SnapshotInstall { shard, replica: id, mark, generation, descriptor, keep_suffix })
    }

    /// Gives the transfer up if the leader is silent. While this side is busy, the leader is told that it lives.
    pub(super) fn check(&mut self, replica: &mut Replica, silent_since: Nanos, outbox: &mut Outbox) {
        let (offer, waits_since) = match replica.incoming.0.as_deref() {
            Some((offer, State::Pulling(download))) => (offer, download.waits_since()),
            Some((offer, State::Received { .. })) => (offer, None),
            _ => return,
        };
        match waits_since {
            Some(since) if since < silent_since => self.abort(replica, outbox),
            Some(_) => {}
            None => offer.pull(replica, Place::Snapshot(0), 0, outbox),
        }
    }

    pub(super) fn on_unreachable(&mut self, replica: &mut Replica, peer: ReplicaId, outbox: &mut Outbox) {
        if replica.incoming.download().is_some_and(|(offer, _)| offer.from == peer) {
            self.abort(replica, outbox);
        }
    }

    /// What came is not what was offered. The leader will offer again.
    fn reject(&mut self, replica: &mut Replica, outbox: &mut Outbox) {
        outbox.stats.bad_dumps += 1;
        self.abort(replica, outbox);
    }

    /// Gives the replica's transfer up, unless it is being installed.
    pub(super) fn abort(&mut self, replica: &mut Replica, outbox: &mut Outbox) {
        let is_receiving = replica.incoming.is_receiving();
        let Some(incoming) = replica.incoming.0.take_if(|_| is_receiving) else { return };
        self.incoming -= 1;
        replica.machine.unstage();
        // A snapshot that is being saved is removed when that is reported.
        if let (_, State::Received { generation, is_saved: true, .. }) = *incoming {
            outbox.remove_snapshot(replica.shard, replica.id, generation);
        }
    }
}

/// The `SnapshotInstall` record is durable: the transfer has happened.
pub(crate) fn finish_install(slot: usize, table: &mut Table, outbox: &mut Outbox) {
    let (incoming, replica) = (table[slot].incoming.0.take().map(|it| *it), &mut table[slot]);
    let Some((offer, State::Installing { generation, len, descriptor, .. })) = incoming else {
        panic!("{}: no snapshot is being installed", replica.shard)
    };
    replica.raft.snapshot_installed(offer.mark);
    let before = replica.set_base(generation, offer.mark, descriptor, len);
    replica.machine.installed();
    replica.maybe_reset_after_snapshot();
    if before > 0 {
        with_outgoing(slot, table, outbox, |it, leader| it.release(before, leader));
    }
    outbox.stats.installs += 1;
    offer.pull(&table[slot], Place::Snapshot(offer.len), 0, outbox);
}
