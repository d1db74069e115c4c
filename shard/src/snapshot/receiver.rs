//! The follower's side of a transfer. `transfer.rs` shows how it goes.

use super::file::{SnapshotFile, SnapshotReader};
use super::transfer::{
    ChunkTarget, INCOMING_MAX, Incoming, IncomingState, Install, Offer, ReceivedSnapshot, Staging,
};
use crate::group::Replica;
use crate::ids::{CoreAddr, ShardId};
use crate::machine::{Dump, DumpHead, JobDone};
use crate::multi_raft::MultiRaft;
use crate::output::{DumpSave, LogWrite, Output};
use crate::peer::PeerMessage;
use crate::request::{Answer, Refusal, UnknownReason};
use crate::results::Results;
use bytes::Bytes;
use floe_raft::{Body, LeaderStamp, Mark, Message, Planted, ReplicaId, SnapshotInstall, WriteId, is_planted};
use std::collections::{BTreeMap, VecDeque};
use std::num::NonZeroU64;

/// Chunks pulled at a time.
const PULLS_IN_FLIGHT: u64 = 2;

impl MultiRaft {
    /// A leader offers a snapshot.
    pub(crate) fn on_snapshot_offer(&mut self, slot: usize, sender: CoreAddr, offer: Offer) {
        let replica = &self.replicas[slot];
        let is_members = replica.route(offer.from) == Some(sender);
        if !is_members || offer.term < replica.raft.term() || replica.install.is_some() {
            return;
        }
        if offer.mark.index <= replica.raft.commit() {
            return self.send_pull(slot, offer, offer.len, 0);
        }
        match replica.incoming.as_deref() {
            None => {}
            Some(same) if same.waits_for(offer) => return,
            Some(Incoming { state: IncomingState::Pulling { .. }, offer: other })
                if offer.term >= other.term =>
            {
                self.drop_incoming(slot);
            }
            Some(_) => return,
        }
        if self.snapshots.incoming >= INCOMING_MAX {
            return self.send_pull(slot, offer, 0, 0);
        }
        let Some(target) = self.replicas[slot].make_room(offer.len) else { return };
        let (reader, ahead) = (Box::new(SnapshotReader::new(offer.len)), BTreeMap::new());
        let state = IncomingState::Pulling { reader, target, ahead, pulled: 0, heard_at: self.now };
        self.replicas[slot].incoming = Some(Box::new(Incoming { offer, state }));
        self.snapshots.incoming += 1;
        self.watched.insert(slot);
        self.pull(slot);
    }

    /// A chunk has come.
    pub(crate) fn on_snapshot_chunk(
        &mut self,
        slot: usize,
        from: ReplicaId,
        generation: u64,
        offset: u64,
        data: Bytes,
    ) {
        let (now, shard) = (self.now, self.replicas[slot].shard);
        let Some(incoming) = self.replicas[slot].incoming.as_mut() else { return };
        if (incoming.offer.from, incoming.offer.generation) != (from, generation) {
            return;
        }
        let chunk = u64::from(self.config.dump_chunk_bytes);
        let len = chunk.min(incoming.offer.len.saturating_sub(offset));
        let IncomingState::Pulling { pulled, heard_at, .. } = &mut incoming.state else { return };
        // Exactly a chunk that was asked for: other cuts of the same bytes could wait here without bound.
        let was_asked_for = offset < *pulled && offset.is_multiple_of(chunk) && data.len() as u64 == len;
        if !was_asked_for {
            return self.drop_incoming(slot);
        }
        *heard_at = now;
        if incoming.add_chunk(offset, data, shard).is_none() {
            return self.drop_bad_snapshot(slot);
        }
        self.go_on_receiving(slot);
    }

    /// Chunks have come, or were staged: further ones are pulled, until all are here and in place.
    fn go_on_receiving(&mut self, slot: usize) {
        let Some(incoming) = self.replicas[slot].incoming.as_mut() else { return };
        let len = incoming.offer.len;
        let IncomingState::Pulling { reader, target, .. } = &mut incoming.state else { return };
        let is_whole = reader.read() == len;
        match target {
            ChunkTarget::Memory(_) if is_whole => self.save_from_memory(slot),
            ChunkTarget::Files(staging)
                if staging.job.is_none() && (is_whole || !staging.waiting.is_empty()) =>
            {
                self.stage_next(slot);
            }
            _ => {}
        }
        self.pull(slot);
    }

    /// Stages the next chunk. If all are staged and they are what the leader sent, the machine's files are made
    /// durable.
    fn stage_next(&mut self, slot: usize) {
        let replica = &mut self.replicas[slot];
        let (shard, id) = (replica.shard, replica.id);
        let Some(incoming) = replica.incoming.as_mut() else { return };
        let IncomingState::Pulling { reader, target: ChunkTarget::Files(staging), .. } = &mut incoming.state
        else {
            return;
        };
        let (ends_at, job) = match (staging.waiting.pop_front(), reader.finish()) {
            (Some((ends_at, chunk)), _) => (ends_at, staging.stage.take(chunk)),
            (None, Ok(head)) => (incoming.offer.len, staging.stage.finish(head)),
            (None, Err(_)) => return self.drop_bad_snapshot(slot),
        };
        staging.job = Some((self.jobs.stage(shard, id, job, &mut self.next_output), ends_at));
    }

    /// A chunk is staged, or couldn't be; or all are, and the machine has named its files.
    pub(crate) fn on_staged(&mut self, token: u64, slot: usize, done: Result<JobDone, String>) {
        let Some(incoming) = self.replicas[slot].incoming.as_mut() else { return };
        let IncomingState::Pulling { reader, target: ChunkTarget::Files(staging), heard_at, .. } =
            &mut incoming.state
        else {
            return;
        };
        let Some((_, ends_at)) = staging.job.take_if(|(job, _)| *job == token) else { return };
        staging.staged_to = ends_at;
        *heard_at = self.now;
        match done {
            Ok(JobDone::Staged(body)) => {
                let head = reader.head().expect("it was read before all was staged").clone();
                let data =
                    Box::new(SnapshotFile::new(&head, &reader.results.encode(), Box::new(body.clone())));
                let results = std::mem::take(&mut reader.results);
                self.save_received(slot, data, (head, results, body), None);
            }
            Ok(_) => self.go_on_receiving(slot),
            Err(_) => self.drop_incoming(slot),
        }
    }

    /// Pulls further chunks, as far as the window goes.
    fn pull(&mut self, slot: usize) {
        let chunk = u64::from(self.config.dump_chunk_bytes);
        let Some(incoming) = self.replicas[slot].incoming.as_mut() else { return };
        let offer = incoming.offer;
        let mut wanted = Vec::new();
        if let IncomingState::Pulling { reader, target, pulled, .. } = &mut incoming.state {
            let done_to = target.done_to(reader.read());
            while *pulled < offer.len && *pulled - done_to < PULLS_IN_FLIGHT * chunk {
                let len = chunk.min(offer.len - *pulled);
                wanted.push((*pulled, len as u32));
                *pulled += len;
            }
        }
        for (offset, len) in wanted {
            self.send_pull(slot, offer, offset, len);
        }
    }

    /// Asks the leader for a chunk. With `len` 0 it is told how far this follower is.
    pub(super) fn send_pull(&mut self, slot: usize, offer: Offer, offset: u64, len: u32) {
        let replica = &self.replicas[slot];
        let (shard, from, to, generation) = (replica.shard, replica.id, offer.from, offer.generation);
        if let Some(addr) = replica.route(to) {
            let pull = PeerMessage::DumpPull { shard, from, to, generation, offset, len };
            self.next_output.send(addr, pull);
        }
    }

    /// All chunks are in memory. What isn't exactly what the leader offered is dropped; it will offer again.
    fn save_from_memory(&mut self, slot: usize) {
        let Some(incoming) = self.replicas[slot].incoming.as_mut() else { return };
        let IncomingState::Pulling { reader, target: ChunkTarget::Memory(buffer), .. } = &mut incoming.state
        else {
            return;
        };
        let Ok(head) = reader.finish().cloned() else { return self.drop_bad_snapshot(slot) };
        let bytes = Bytes::from(std::mem::take(buffer));
        let (body, len) = (reader.body_of(&bytes), NonZeroU64::new(incoming.offer.len));
        let results = std::mem::take(&mut reader.results);
        self.save_received(slot, Box::new(bytes), (head, results, body), len);
    }

    /// The snapshot is whole and right: it is saved under a number of this replica's own.
    fn save_received(
        &mut self,
        slot: usize,
        data: Box<dyn Dump>,
        (head, results, body): (DumpHead, Results, Bytes),
        snapshot_len: Option<NonZeroU64>,
    ) {
        let replica = &mut self.replicas[slot];
        let generation = replica.take_generation();
        let (shard, id) = (replica.shard, replica.id);
        let incoming = replica.incoming.as_mut().expect("it has just arrived");
        incoming.state = IncomingState::Saving(ReceivedSnapshot {
            generation,
            head: Box::new(head),
            results,
            body,
            snapshot_len,
        });
        self.next_output.dump_saves.push(DumpSave { shard, replica: id, generation, data, is_long: false });
    }

    /// What came is not what was offered; the leader will offer again.
    fn drop_bad_snapshot(&mut self, slot: usize) {
        self.stats.bad_dumps += 1;
        self.drop_incoming(slot);
    }

    /// A leader's snapshot was saved, or couldn't be: Raft is told, or the transfer given up.
    pub(super) fn on_transfer_saved(&mut self, slot: usize, generation: u64, ok: Result<u64, String>) {
        let replica = &mut self.replicas[slot];
        match replica.incoming.take() {
            Some(mut incoming) if incoming.is_saving(generation) => {
                if ok.is_err() {
                    self.snapshots.incoming -= 1;
                    replica.machine.unstage();
                    return self.push_remove(slot, generation);
                }
                let message = incoming.install_message(replica.id);
                incoming.become_saved();
                replica.incoming = Some(incoming);
                if replica.raft.step(self.now, message).is_err() {
                    self.stats.bad_dumps += 1;
                    self.drop_incoming(slot);
                }
            }
            other => {
                replica.incoming = other;
                let is_named = replica.base.generation == generation
                    || replica.install.as_ref().is_some_and(|install| install.generation == generation);
                if !is_named {
                    self.push_remove(slot, generation);
                }
            }
        }
    }

    /// Raft was told of a saved snapshot and doesn't want it any more: the log has got there by itself, or
    /// another leader rules. The old leader is told that nothing more is needed.
    pub(crate) fn drop_unwanted_snapshot(&mut self, slot: usize, is_wanted: bool) {
        let Some(incoming) = &self.replicas[slot].incoming else { return };
        if is_wanted || !matches!(incoming.state, IncomingState::Saved(_)) {
            return;
        }
        let offer = incoming.offer;
        self.drop_incoming(slot);
        self.send_pull(slot, offer, offer.len, 0);
    }

    /// Gives the transfer up on this side.
    pub(crate) fn drop_incoming(&mut self, slot: usize) {
        if let Some(incoming) = self.replicas[slot].incoming.take() {
            self.snapshots.incoming -= 1;
            self.replicas[slot].machine.unstage();
            // A snapshot that is being saved is removed when that is reported.
            if let IncomingState::Saved(received) = incoming.state {
                self.push_remove(slot, received.generation);
            }
        }
    }

    /// Swaps the state and writes the record that makes it count.
    pub(crate) fn install_snapshot(
        &mut self,
        slot: usize,
        write: WriteId,
        install: SnapshotInstall,
        out: &mut Output,
    ) {
        let SnapshotInstall { mark, keep_suffix, .. } = install;
        let replica = &mut self.replicas[slot];
        let incoming = replica.incoming.take().expect("Raft installs only what was saved");
        self.snapshots.incoming -= 1;
        let Incoming { offer, state } = *incoming;
        assert!(
            offer.mark == mark,
            "{}: the snapshot at {} was saved, but {mark} is installed",
            replica.shard,
            offer.mark
        );
        let IncomingState::Saved(ReceivedSnapshot { generation, head, results, body, snapshot_len }) = state
        else {
            panic!("{}: {mark} is installed before it is saved", replica.shard)
        };
        if let Err(why) = replica.machine.restore(&body) {
            let why = format!(
                "the snapshot at {mark} can't be restored: {why}; has its node another kind of store?"
            );
            replica.break_down(why);
            return;
        }
        if is_planted(Planted::FormerFilesGone) {
            replica.machine.installed();
        }
        let descriptor = head.descriptor.encode();
        // What waited to be applied, and the job it waited for, belong to the state that is gone.
        replica.apply_to = mark.index;
        replica.work.fetching = None;
        replica.applied = mark;
        *replica.results = results;
        // A leader sends a snapshot from after a split only once that is finished.
        replica.work.splitting = None;
        self.splits.on_descriptor(&head.descriptor);
        replica.change_descriptor(head.descriptor);
        replica.dumping.on_replaced();
        replica.refresh_routes(self.leadership.peers(), &mut self.interner);
        let install = Install { write, offer, generation, snapshot_len, descriptor: descriptor.clone() };
        replica.install = Some(Box::new(install));
        let (shard, id) = (replica.shard, replica.id);
        out.writes.push(LogWrite::SnapshotInstall {
            shard,
            replica: id,
            mark,
            generation,
            descriptor,
            keep_suffix,
        });
        self.skip_proposals(slot, mark, out);
    }

    /// The proposals that the new state has passed over: nobody can tell what became of them. Those of earlier terms
    /// beyond it are replaced, as after an applied entry.
    fn skip_proposals(&mut self, slot: usize, to: Mark, out: &mut Output) {
        while let Some((id, _)) = self.replicas[slot].proposals.skip(to.index) {
            let answer = Answer::Unknown(UnknownReason::LeadershipLost);
            self.callers.answer(id, answer, &mut out.answers);
        }
        while let Some((id, _)) = self.replicas[slot].proposals.settle(to) {
            self.callers.answer(id, Answer::Refused(Refusal::Overwritten), &mut out.answers);
        }
    }

    /// The record is durable: the transfer has happened.
    pub(crate) fn finish_install(&mut self, slot: usize) {
        let replica = &mut self.replicas[slot];
        let Some(install) = replica.install.take() else { return };
        let Install { offer, generation, snapshot_len, descriptor, .. } = *install;
        replica.raft.snapshot_installed(offer.mark);
        let before = std::mem::replace(&mut replica.base.generation, generation);
        replica.base.flushed = offer.mark;
        replica.set_base_descriptor(descriptor);
        replica.base.snapshot_len = snapshot_len;
        replica.machine.installed();
        if std::mem::take(&mut replica.dumping.reset_after) {
            replica.write_reset();
        }
        if before > 0 {
            self.remove_snapshot(slot, before);
        }
        if self.leadership.may_lead(slot) {
            // A replica that was created empty may campaign from now on, even if the snapshot is from before a split.
            self.lend(|_, table| table.set_wedged(slot, false));
        }
        self.stats.installs += 1;
        self.send_pull(slot, offer, offer.len, 0);
    }
}

impl Replica {
    /// Where the chunks of a snapshot of `len` bytes are going to go; `None` = there is no room.
    fn make_room(&mut self, len: u64) -> Option<ChunkTarget> {
        if self.machine.has_files() {
            let (stage, waiting) = (self.machine.stage(), VecDeque::new());
            return Some(ChunkTarget::Files(Staging { stage, waiting, job: None, staged_to: 0 }));
        }
        let mut buffer = Vec::new();
        buffer.try_reserve_exact(usize::try_from(len).ok()?).ok()?;
        Some(ChunkTarget::Memory(buffer))
    }
}

impl Incoming {
    /// Whether this snapshot was asked for and nothing of it has come: the leader had not heard that when it offered it
    /// again.
    fn waits_for(&self, again: Offer) -> bool {
        let has_nothing = matches!(&self.state, IncomingState::Pulling { reader, .. } if reader.read() == 0);
        let key = |offer: &Offer| (offer.from, offer.term, offer.generation);
        has_nothing && key(&self.offer) == key(&again)
    }

    /// Adds a chunk. One that came too early waits, one that is here already is dropped. `None` = it isn't what was
    /// offered.
    fn add_chunk(&mut self, offset: u64, data: Bytes, shard: ShardId) -> Option<()> {
        let IncomingState::Pulling { reader, target, ahead, .. } = &mut self.state else { return Some(()) };
        if offset < reader.read() {
            return Some(());
        }
        ahead.insert(offset, data);
        while let Some(data) = ahead.remove(&reader.read()) {
            let of_body = reader.take(&data).ok()?;
            match target {
                ChunkTarget::Memory(buffer) => buffer.extend_from_slice(&data),
                ChunkTarget::Files(_) if of_body.is_empty() => {}
                ChunkTarget::Files(staging) => staging.waiting.push_back((reader.read(), of_body)),
            }
        }
        let is_offered = |head: &DumpHead| head.shard == shard && head.mark == self.offer.mark;
        reader.head().is_none_or(is_offered).then_some(())
    }

    /// Whether the snapshot has a number among this replica's: it is being saved, or was.
    pub(super) fn has_generation(&self) -> bool {
        matches!(self.state, IncomingState::Saving(_) | IncomingState::Saved(_))
    }

    fn is_saving(&self, generation: u64) -> bool {
        matches!(&self.state, IncomingState::Saving(received) if received.generation == generation)
    }

    fn become_saved(&mut self) {
        let IncomingState::Saving(received) = &self.state else {
            panic!("{}: only what is being saved becomes saved", self.offer.mark)
        };
        self.state = IncomingState::Saved(received.clone());
    }

    /// What the replica's own Raft is told. The leader didn't send it now: it says nothing about when the
    /// leader was last alive.
    fn install_message(&self, to: ReplicaId) -> Message {
        let IncomingState::Saving(ReceivedSnapshot { head, .. }) = &self.state else {
            panic!("{}: told to Raft before it is saved", self.offer.mark)
        };
        let Offer { from, term, mark, .. } = self.offer;
        let body = Body::InstallSnapshot {
            mark,
            membership: head.membership.clone(),
            stamp: LeaderStamp::default(),
        };
        Message { from, to, term, body }
    }
}
