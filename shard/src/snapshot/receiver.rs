//! The follower's side of a transfer; `snapshot.rs` draws the messages.
//!
//! A shard receives one snapshot at a time, and a core [`INCOMING_MAX`]. A machine with files keeps a few chunks in
//! memory, and *stages* each in files of its own. A machine without files keeps the whole snapshot beside its state.
//! That buffer reserves the address space that the offer claims, and its memory grows with what arrives.

use super::file::{SnapshotFile, SnapshotReader};
use super::file_pulls::FilePulls;
use super::sender::Chunk;
use crate::group::Replica;
use crate::group::SystemState;
use crate::ids::ShardId;
use crate::machine::FilePlace;
use crate::machine::{Dump, DumpHead, JobDone, Stage};
use crate::outbox::{Outbox, Waiter};
use crate::output::{DumpSave, LogWrite};
use crate::peer::PeerMessage;
use crate::table::Table;
use bytes::Bytes;
use floe_raft::{
    Body, LeaderStamp, Mark, Message, Nanos, ReplicaId, SnapshotInstall, Term, WriteId, if_planted,
};
use std::collections::{BTreeMap, VecDeque};
use std::num::NonZeroU64;

/// Chunks pulled at a time.
const PULLS_IN_FLIGHT: u64 = 2;
/// Snapshots that one core receives at a time.
const INCOMING_MAX: usize = 2;

/// What a leader says of a snapshot that it offers.
#[derive(Clone, Copy)]
pub(super) struct Offer {
    pub(super) from: ReplicaId,
    pub(super) term: Term,
    /// The leader's number for the snapshot.
    pub(super) generation: u64,
    pub(super) mark: Mark,
    pub(super) len: u64,
}

/// A snapshot on its way from a leader.
pub(crate) struct Incoming {
    offer: Offer,
    state: State,
}

enum State {
    Pulling(Box<Pulling>),
    Received(Box<Received>),
}

struct Pulling {
    reader: SnapshotReader,
    target: Target,
    /// Chunks that came too early, by offset.
    ahead: BTreeMap<u64, Bytes>,
    /// The bytes up to here were asked for.
    pulled: u64,
    heard_at: Nanos,
}

/// Where the chunks go.
enum Target {
    Memory(Vec<u8>),
    Files(Staging),
}

/// Chunks on their way into a machine's files.
struct Staging {
    stage: Box<dyn Stage>,
    /// Chunks whose turn has come, and where each ends in the snapshot's file.
    waiting: VecDeque<(u64, Bytes)>,
    /// The job that is under way, and where its chunk ends.
    job: Option<(u64, u64)>,
    /// The snapshot's file is staged up to here.
    staged_to: u64,
    /// What is missing of the files, if the snapshot is a manifest.
    files: FilePulls,
}

/// A snapshot that is complete, and is what was offered.
struct Received {
    /// The number that this replica saves it under.
    generation: u64,
    head: DumpHead,
    system: SystemState,
    /// What the machine is to restore.
    body: Bytes,
    /// Length of what is saved, if a follower could be sent that, too.
    snapshot_len: Option<NonZeroU64>,
    /// The file is durable, and Raft was told of it.
    is_saved: bool,
}

/// A leader's snapshot that has replaced the state. The record that commits it is on its way to the disk.
pub(crate) struct Install {
    pub(crate) write: WriteId,
    offer: Offer,
    generation: u64,
    snapshot_len: Option<NonZeroU64>,
    descriptor: Bytes,
}

/// Receives snapshots for the replicas of one core.
pub(crate) struct Receiver {
    chunk_bytes: u64,
    /// How many replicas have an [`Incoming`].
    incoming: usize,
}

impl Receiver {
    pub(super) fn new(chunk_bytes: u32) -> Self {
        Self { chunk_bytes: chunk_bytes.into(), incoming: 0 }
    }

    pub(super) fn on_offer(&mut self, slot: usize, offer: Offer, table: &mut Table, outbox: &mut Outbox) {
        let (heard_at, replica) = (table.now(), &mut table[slot]);
        if offer.term < replica.raft.term() || replica.install.is_some() {
            return;
        }
        if !replica.raft.takes_snapshot_at(offer.mark.index) {
            return replica.send_pull(offer, offer.len, 0, outbox);
        }
        if replica.incoming.as_ref().is_some_and(|incoming| !incoming.yields_to(offer)) {
            return;
        }
        self.abort(replica, outbox);
        if self.incoming >= INCOMING_MAX {
            return replica.send_pull(offer, 0, 0, outbox);
        }
        let has_room = outbox.has_room_for(replica.shard, offer.len);
        let Some(target) = has_room.then(|| replica.reserve(offer.len)).flatten() else { return };
        let reader = SnapshotReader::new(offer.len);
        let pulling = Box::new(Pulling { reader, target, ahead: BTreeMap::new(), pulled: 0, heard_at });
        replica.incoming = Some(Box::new(Incoming { offer, state: State::Pulling(pulling) }));
        self.incoming += 1;
        self.pull(replica, outbox);
        table.watch(slot);
    }

    pub(super) fn on_chunk(
        &mut self,
        now: Nanos,
        replica: &mut Replica,
        Chunk { peer, generation, offset }: Chunk,
        data: Bytes,
        outbox: &mut Outbox,
    ) {
        let Some((offer, pulling)) = pulling(&mut replica.incoming) else { return };
        if (offer.from, offer.generation) != (peer, generation) {
            return;
        }
        if let (Target::Files(staging), Some(place)) = (&mut pulling.target, FilePlace::decode(offset)) {
            pulling.heard_at = now;
            return if staging.files.on_chunk(place, data) {
                self.advance(replica, outbox)
            } else {
                self.abort(replica, outbox)
            };
        }
        // Exactly a chunk that was asked for: other cuts of the same bytes could wait here without bound.
        let len = self.chunk_bytes.min(offer.len.saturating_sub(offset));
        if offset >= pulling.pulled || !offset.is_multiple_of(self.chunk_bytes) || data.len() as u64 != len {
            return self.abort(replica, outbox);
        }
        pulling.heard_at = now;
        match pulling.add(offset, data, (replica.shard, offer.mark)) {
            Some(()) => self.advance(replica, outbox),
            None => self.reject(replica, outbox),
        }
    }

    /// A chunk is staged, or couldn't be; or all are, and the machine has named its files.
    pub(crate) fn on_staged(
        &mut self,
        now: Nanos,
        replica: &mut Replica,
        token: u64,
        done: Result<JobDone, String>,
        outbox: &mut Outbox,
    ) {
        let Some((_, pulling)) = pulling(&mut replica.incoming) else { return };
        let Pulling { reader, target: Target::Files(staging), heard_at, .. } = pulling else { return };
        let Some((_, ends_at)) = staging.job.take_if(|(job, _)| *job == token) else { return };
        (staging.staged_to, *heard_at) = (ends_at, now);
        match done {
            Ok(JobDone::Staged(body)) => {
                let head = reader.head().expect("it was read before all was staged").clone();
                let file = SnapshotFile::new(&head, &reader.system.encode(), Box::new(body.clone()));
                replica.save_received(Box::new(file), head, body, None, outbox);
            }
            Ok(_) => {
                staging.files.add_lacking(staging.stage.take_lacking());
                self.advance(replica, outbox);
            }
            Err(_) => self.abort(replica, outbox),
        }
    }

    /// Stages the next chunk or saves the whole, and pulls further chunks.
    fn advance(&mut self, replica: &mut Replica, outbox: &mut Outbox) {
        let Some((offer, Pulling { reader, target, .. })) = pulling(&mut replica.incoming) else { return };
        let is_whole = reader.read() == offer.len;
        match target {
            Target::Memory(buffer) if is_whole => {
                let Ok(head) = reader.finish().cloned() else { return self.reject(replica, outbox) };
                let file = Bytes::from(std::mem::take(buffer));
                let body = reader.body_of(&file);
                replica.save_received(Box::new(file), head, body, NonZeroU64::new(offer.len), outbox);
            }
            Target::Files(staging) if staging.job.is_none() && (is_whole || !staging.waiting.is_empty()) => {
                let (ends_at, job) = match (staging.waiting.pop_front(), reader.finish()) {
                    (Some((ends_at, chunk)), _) => (ends_at, staging.stage.take(chunk)),
                    (None, _) if !staging.files.is_empty() => match staging.files.take_ready() {
                        chunks if chunks.is_empty() => return self.pull(replica, outbox),
                        chunks => (offer.len, staging.stage.take_file_chunks(chunks)),
                    },
                    (None, Ok(head)) => (offer.len, staging.stage.finish(head)),
                    (None, Err(_)) => return self.reject(replica, outbox),
                };
                staging.job =
                    Some((outbox.start_job(Waiter::Chunk(replica.shard, replica.id), job), ends_at));
            }
            _ => {}
        }
        self.pull(replica, outbox);
    }

    /// Pulls further chunks, as far as the window goes.
    fn pull(&self, replica: &mut Replica, outbox: &mut Outbox) {
        while let Some((offer, pulling)) = pulling(&mut replica.incoming)
            && pulling.pulled < offer.len
            && pulling.pulled - pulling.done_to() < PULLS_IN_FLIGHT * self.chunk_bytes
        {
            let (offset, len) = (pulling.pulled, self.chunk_bytes.min(offer.len - pulling.pulled));
            pulling.pulled += len;
            replica.send_pull(offer, offset, len as u32, outbox);
        }
        while let Some((offer, Pulling { target: Target::Files(staging), .. })) =
            pulling(&mut replica.incoming)
            && let Some((place, len)) = staging.files.next_pull(self.chunk_bytes)
        {
            replica.send_pull(offer, place.encode(), len as u32, outbox);
        }
    }

    /// A received snapshot was saved, and Raft is told; or it couldn't be, and the transfer is given up.
    pub(crate) fn on_saved(
        &mut self,
        now: Nanos,
        replica: &mut Replica,
        generation: u64,
        is_ok: bool,
        outbox: &mut Outbox,
    ) {
        if let Some(Incoming { offer, state: State::Received(received) }) = replica.incoming.as_deref_mut()
            && (received.generation, received.is_saved) == (generation, false)
        {
            received.is_saved = true;
            // The leader didn't send this message now, so it bears no stamp.
            let (membership, stamp) = (received.head.membership.clone(), LeaderStamp::default());
            let body = Body::InstallSnapshot { mark: offer.mark, membership, stamp };
            let message = Message { from: offer.from, to: replica.id, term: offer.term, body };
            if !is_ok {
                self.abort(replica, outbox);
            } else if replica.raft.step(now, message).is_err() {
                self.reject(replica, outbox);
            }
        } else if replica.base.generation != generation
            && replica.install.as_ref().is_none_or(|install| install.generation != generation)
        {
            outbox.remove_snapshot(replica.shard, replica.id, generation);
        }
    }

    /// Raft has had a turn and installs nothing. If it was told of a snapshot, the log has got there by itself, or
    /// there is another leader. The sender is told that nothing more is needed.
    pub(crate) fn drop_unwanted(&mut self, replica: &mut Replica, outbox: &mut Outbox) {
        if let Some(&Incoming { offer, state: State::Received(ref received) }) = replica.incoming.as_deref()
            && received.is_saved
        {
            self.abort(replica, outbox);
            replica.send_pull(offer, offer.len, 0, outbox);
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
        let Some(Incoming { offer, state: State::Received(received) }) =
            replica.incoming.take().map(|it| *it)
        else {
            panic!("{shard}: {mark} is installed before it is received")
        };
        self.incoming -= 1;
        let Received { generation, head, system, body, snapshot_len, is_saved } = *received;
        assert!(is_saved, "{shard}: {mark} is installed before it is saved");
        assert!(offer.mark == mark, "{shard}: {} was saved, but {mark} is installed", offer.mark);
        if let Err(why) = replica.machine.restore(&body) {
            let hint = "has its node another kind of store?";
            replica.break_down(format!("the snapshot at {mark} can't be restored: {why}; {hint}"));
            return None;
        }
        if_planted!(Planted::FormerFilesGone => replica.machine.installed());
        let descriptor = head.descriptor.encode();
        // What waited to be applied, and the job it waited for, belong to the state that is gone.
        (replica.applied, replica.apply_to, replica.work.fetching) = (mark, mark.index, None);
        *replica.system = system;
        // A leader sends a snapshot from after a split only once that is finished.
        replica.work.splitting = None;
        replica.change_descriptor(head.descriptor);
        (replica.save.unsaved_bytes, replica.save.is_copied) = (0, false);
        let install = Install { write, offer, generation, snapshot_len, descriptor: descriptor.clone() };
        replica.install = Some(Box::new(install));
        Some(LogWrite::SnapshotInstall { shard, replica: id, mark, generation, descriptor, keep_suffix })
    }

    /// Gives the transfer up if the leader is silent. While this side is busy, the leader is told that it lives.
    pub(super) fn check(&mut self, replica: &mut Replica, silent_since: Nanos, outbox: &mut Outbox) {
        let Some(Incoming { offer, state }) = replica.incoming.as_deref() else { return };
        match state {
            State::Pulling(it) if !matches!(it.target, Target::Files(Staging { job: Some(_), .. })) => {
                if it.heard_at < silent_since {
                    self.abort(replica, outbox);
                }
            }
            _ => replica.send_pull(*offer, 0, 0, outbox),
        }
    }

    pub(super) fn on_unreachable(&mut self, replica: &mut Replica, peer: ReplicaId, outbox: &mut Outbox) {
        if pulling(&mut replica.incoming).is_some_and(|(offer, _)| offer.from == peer) {
            self.abort(replica, outbox);
        }
    }

    /// What came is not what was offered. The leader will offer again.
    fn reject(&mut self, replica: &mut Replica, outbox: &mut Outbox) {
        outbox.stats.bad_dumps += 1;
        self.abort(replica, outbox);
    }

    /// Gives the replica's transfer up, if it has one.
    pub(super) fn abort(&mut self, replica: &mut Replica, outbox: &mut Outbox) {
        let Some(incoming) = replica.incoming.take() else { return };
        self.incoming -= 1;
        replica.machine.unstage();
        // A snapshot that is being saved is removed when that is reported.
        if let State::Received(received) = &incoming.state
            && received.is_saved
        {
            outbox.remove_snapshot(replica.shard, replica.id, received.generation);
        }
    }
}

fn pulling(incoming: &mut Option<Box<Incoming>>) -> Option<(Offer, &mut Pulling)> {
    let Incoming { offer, state: State::Pulling(pulling) } = incoming.as_deref_mut()? else { return None };
    Some((*offer, pulling))
}

impl Incoming {
    /// Whether the snapshot has a number among this replica's: it is being saved, or was.
    pub(super) fn has_generation(&self) -> bool {
        matches!(self.state, State::Received(_))
    }

    /// Whether a new offer replaces this transfer. An offer that has crossed the first pull doesn't.
    fn yields_to(&self, new: Offer) -> bool {
        let State::Pulling(pulling) = &self.state else { return false };
        let key = |offer: &Offer| (offer.from, offer.term, offer.generation);
        new.term >= self.offer.term && (pulling.reader.read() > 0 || key(&self.offer) != key(&new))
    }
}

impl Pulling {
    /// Adds a chunk. One that came too early waits, and a duplicate is dropped. `None` = it isn't what was offered.
    fn add(&mut self, offset: u64, data: Bytes, offered: (ShardId, Mark)) -> Option<()> {
        if offset < self.reader.read() {
            return Some(());
        }
        self.ahead.insert(offset, data);
        while let Some(data) = self.ahead.remove(&self.reader.read()) {
            let of_body = self.reader.take(&data).ok()?;
            match &mut self.target {
                Target::Memory(buffer) => buffer.extend_from_slice(&data),
                Target::Files(_) if of_body.is_empty() => {}
                Target::Files(staging) => staging.waiting.push_back((self.reader.read(), of_body)),
            }
        }
        self.reader.head().is_none_or(|head| (head.shard, head.mark) == offered).then_some(())
    }

    /// No chunk before this offset waits in memory.
    fn done_to(&self) -> u64 {
        match &self.target {
            Target::Files(staging) if staging.job.is_some() || !staging.waiting.is_empty() => {
                staging.staged_to
            }
            _ => self.reader.read(),
        }
    }
}

impl Replica {
    /// The `SnapshotInstall` record is durable: the transfer has happened. Returns false if none was under way.
    pub(crate) fn finish_install(&mut self, outbox: &mut Outbox) -> bool {
        let Some(install) = self.install.take() else { return false };
        let Install { offer, generation, snapshot_len, descriptor, .. } = *install;
        self.raft.snapshot_installed(offer.mark);
        let before = self.set_base(generation, offer.mark, descriptor, snapshot_len);
        self.machine.installed();
        self.maybe_reset_after_snapshot();
        if before > 0 {
            self.release_snapshot(before, outbox);
        }
        outbox.stats.installs += 1;
        self.send_pull(offer, offer.len, 0, outbox);
        true
    }

    /// Where the chunks of a snapshot of `len` bytes are going to go; `None` = there is no memory for them.
    fn reserve(&mut self, len: u64) -> Option<Target> {
        if self.machine.has_files() {
            let (stage, waiting) = (self.machine.stage(), VecDeque::new());
            return Some(Target::Files(Staging {
                stage,
                waiting,
                job: None,
                staged_to: 0,
                files: FilePulls::default(),
            }));
        }
        let mut buffer = Vec::new();
        buffer.try_reserve_exact(usize::try_from(len).ok()?).ok()?;
        Some(Target::Memory(buffer))
    }

    /// Saves a complete snapshot under a generation of this replica's own.
    fn save_received(
        &mut self,
        data: Box<dyn Dump>,
        head: DumpHead,
        body: Bytes,
        snapshot_len: Option<NonZeroU64>,
        outbox: &mut Outbox,
    ) {
        let generation = self.take_generation();
        let (offer, pulling) = pulling(&mut self.incoming).expect("its last chunk has just come");
        let system = std::mem::take(&mut pulling.reader.system);
        let received = Box::new(Received { generation, head, system, body, snapshot_len, is_saved: false });
        self.incoming = Some(Box::new(Incoming { offer, state: State::Received(received) }));
        outbox.save_snapshot(DumpSave {
            shard: self.shard,
            replica: self.id,
            generation,
            data,
            is_long: false,
        });
    }

    /// Asks the leader for a chunk. With `len` 0 it is told how far this follower is.
    fn send_pull(&self, offer: Offer, offset: u64, len: u32, outbox: &mut Outbox) {
        let (shard, from, to, generation) = (self.shard, self.id, offer.from, offer.generation);
        outbox.send(self.route(to), PeerMessage::DumpPull { shard, from, to, generation, offset, len });
    }
}
