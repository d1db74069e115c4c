//! The leader's side of a transfer; `snapshot.rs` draws the messages.
//!
//! The follower pulls by generation and offset. So the leader only keeps the snapshot's file, and its log from the
//! snapshot's mark on, until the transfer ends.

use super::file_reads::FileReads;
use crate::config::DUMP_PULL_BYTES_MAX;
use crate::group::{Base, Replica};
use crate::ids::ShardId;
use crate::machine::{Export, FilePlace};
use crate::outbox::Outbox;
use crate::output::DumpRead;
use crate::peer::PeerMessage;
use crate::table::Table;
use bytes::Bytes;
use floe_raft::{Index, Mark, Nanos, ReplicaId};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Chunks being read for one follower. Further pulls are dropped, and the follower asks again.
const READS_MAX: usize = 4;
/// For how long an export waits for a transfer that was cut.
const KEPT_NS: Nanos = 600_000_000_000;

/// A saved snapshot that followers can take.
#[derive(Clone)]
pub(super) struct Sendable {
    pub(super) generation: u64,
    pub(super) mark: Mark,
    pub(super) len: u64,
    /// The files, if the snapshot is their manifest.
    pub(super) export: Option<Arc<dyn Export>>,
}

/// A manifest that outlasts its transfers, so that a compaction doesn't replace the files that a follower has.
pub(crate) struct KeptExport {
    manifest: Sendable,
    used_at: Nanos,
}

/// A snapshot on its way to a follower.
pub(crate) struct Outgoing {
    to: ReplicaId,
    /// The follower's release knows manifests.
    takes_files: bool,
    /// `None` = there is no snapshot from which the log goes on, and one is being made.
    offered: Option<Offered>,
}

/// The offer is repeated with each heartbeat until the follower has pulled a chunk.
struct Offered {
    generation: u64,
    mark: Mark,
    len: u64,
    heard_at: Nanos,
    /// The follower has asked for the bytes up to here.
    pulled: u64,
    /// No record names the snapshot any more: it is removed when the transfer ends.
    remove_after: bool,
    files: Option<FileReads>,
}

impl Outgoing {
    pub(super) fn to(&self) -> ReplicaId {
        self.to
    }

    /// From here on the follower is going to need the log; `None` = that isn't known yet.
    pub(super) fn holds_from(&self) -> Option<Index> {
        self.offered.as_ref().map(|offered| offered.mark.index)
    }

    /// How much of the snapshot was sent, if it goes to `follower`.
    pub(crate) fn percent_sent_to(&self, follower: ReplicaId) -> Option<u8> {
        let Offered { len, pulled, ref files, .. } =
            *self.offered.as_ref().filter(|_| self.to == follower)?;
        Some(files.as_ref().map_or((pulled.min(len) * 100 / len.max(1)) as u8, |files| files.percent))
    }

    fn sending(&mut self, generation: u64) -> Option<&mut Offered> {
        self.offered.as_mut().filter(|offered| offered.generation == generation)
    }
}

/// Names a chunk of a transfer.
#[derive(Clone, Copy)]
pub(super) struct Chunk {
    /// The replica at the other end.
    pub(super) peer: ReplicaId,
    pub(super) generation: u64,
    pub(super) offset: u64,
}

/// The chunks that are being read for followers.
#[derive(Default)]
pub(crate) struct Sender {
    /// Slot and chunk, by the token that the worker reports.
    reads: BTreeMap<u64, (usize, Chunk)>,
    token_next: u64,
}

impl Sender {
    /// A follower asks for a chunk. With `len` 0 it says how far it is.
    pub(super) fn on_pull(
        &mut self,
        slot: usize,
        chunk: Chunk,
        len: u32,
        table: &mut Table,
        outbox: &mut Outbox,
    ) {
        let (Chunk { peer, generation, offset }, now, shard) = (chunk, table.now(), table[slot].shard);
        let Some((at, offered)) = table[slot].transfer_of(chunk) else {
            if len > 0 {
                table[slot].send_chunk(chunk, Bytes::new(), outbox);
            }
            return;
        };
        offered.heard_at = now;
        if let Some((files, place)) = offered.files.as_mut().zip(FilePlace::decode(offset)) {
            return files.on_pull(shard, place, len.min(DUMP_PULL_BYTES_MAX), outbox);
        }
        offered.pulled = offset.saturating_add(len.into()).max(offered.pulled);
        let total = offered.len;
        if offset >= total {
            table[slot].drop_export(outbox);
            return end(slot, at, Some(true), table, outbox);
        }
        // All reads for this follower count: those of an earlier offer may still be under way.
        let reads = self.reads.values().filter(|(other, read)| *other == slot && read.peer == peer).count();
        if len > 0 && len <= DUMP_PULL_BYTES_MAX && offset.is_multiple_of(4096) && reads < READS_MAX {
            let len = u64::from(len).min(total - offset) as u32;
            let (token, replica) = (self.token_next, table[slot].id);
            outbox.read_snapshot(DumpRead { token, shard, replica, generation, offset, len });
            self.reads.insert(token, (slot, chunk));
            self.token_next += 1;
        }
    }

    /// A chunk was read. It is empty if that has failed.
    pub(crate) fn on_read(&mut self, token: u64, data: Bytes, table: &mut Table, outbox: &mut Outbox) {
        if let Some((slot, chunk)) = self.reads.remove(&token) {
            send_read(slot, chunk, data, table, outbox);
        }
    }
}

/// A job has read a chunk of a file, or has failed to.
pub(crate) fn on_file_read(shard: ShardId, job: u64, table: &mut Table, outbox: &mut Outbox) {
    let Some(slot) = table.running(shard) else { return };
    let read = table[slot].work.outgoing.iter_mut().find_map(|Outgoing { to, offered, .. }| {
        let Offered { generation, files, .. } = offered.as_mut()?;
        let (place, data) = files.as_mut()?.on_job(shard, job, outbox)?;
        Some((Chunk { peer: *to, generation: *generation, offset: place.encode() }, data))
    });
    read.into_iter().for_each(|(chunk, data)| send_read(slot, chunk, data, table, outbox));
}

fn send_read(slot: usize, chunk: Chunk, data: Bytes, table: &mut Table, outbox: &mut Outbox) {
    let now = table.now();
    let Some((at, offered)) = table[slot].transfer_of(chunk) else { return };
    offered.heard_at = now;
    if data.is_empty() {
        table[slot].distrust(chunk.generation, outbox);
        end(slot, at, Some(false), table, outbox);
    }
    table[slot].send_chunk(chunk, data, outbox);
}

/// Offers a follower the newest snapshot, if that is of use to another node and the log goes on from there. Returns
/// whether a new one must be made.
pub(super) fn begin(
    slot: usize,
    to: ReplicaId,
    takes_files: bool,
    table: &mut Table,
    outbox: &mut Outbox,
) -> bool {
    if let Some(at) = table[slot].work.outgoing.iter().position(|outgoing| outgoing.to == to) {
        end(slot, at, None, table, outbox);
    }
    let replica = &mut table[slot];
    if replica.route(to).is_none() {
        replica.raft.report_snapshot(to, false);
        return false;
    }
    replica.work.outgoing.push(Outgoing { to, takes_files, offered: None });
    let reaches_log = replica.has_log_after(replica.base.flushed);
    let kept = replica.work.kept_export.as_ref().map(|kept| kept.manifest.clone());
    table.watch(slot);
    if let Some(manifest) = kept.filter(|it| takes_files && table[slot].has_log_after(it.mark)) {
        offer(slot, &manifest, table, outbox);
        return false;
    }
    !(reaches_log && offer_base(slot, table, outbox))
}

/// Offers waiting followers the snapshot that the log names. Returns false if that is of no use to another node.
pub(super) fn offer_base(slot: usize, table: &mut Table, outbox: &mut Outbox) -> bool {
    let Base { generation, flushed, snapshot_len: Some(len), .. } = table[slot].base else { return false };
    offer(slot, &Sendable { generation, mark: flushed, len: len.get(), export: None }, table, outbox);
    true
}

/// Offers a snapshot that was made for followers. No record names it.
pub(super) fn offer_own(slot: usize, snapshot: Sendable, table: &mut Table, outbox: &mut Outbox) {
    offer(slot, &snapshot, table, outbox);
    let (used_at, replica) = (table.now(), &mut table[slot]);
    replica.drop_export(outbox);
    match snapshot.export.is_some() && replica.is_sending() {
        true => replica.work.kept_export = Some(Box::new(KeptExport { manifest: snapshot, used_at })),
        false => replica.release_snapshot(snapshot.generation, outbox),
    }
}

/// Offers a snapshot to the waiting followers that can take it.
fn offer(slot: usize, snapshot: &Sendable, table: &mut Table, outbox: &mut Outbox) {
    let (&Sendable { generation, mark, len, ref export }, heard_at) = (snapshot, table.now());
    let takes_it = |it: &Outgoing| it.offered.is_none() && (it.takes_files || export.is_none());
    while let Some(at) = table[slot].work.outgoing.iter().position(takes_it) {
        let (replica, files) = (&mut table[slot], export.clone().map(FileReads::new));
        let offered = Offered { generation, mark, len, heard_at, pulled: 0, remove_after: false, files };
        replica.work.outgoing[at].offered = Some(offered);
        match replica.route(replica.work.outgoing[at].to) {
            Some(_) => replica.send_offer(&replica.work.outgoing[at], outbox),
            None => end(slot, at, Some(false), table, outbox),
        }
    }
}

/// Fails the transfers of silent followers, and repeats offers: a follower accepts a few snapshots at a time.
pub(super) fn check(slot: usize, silent_since: Nanos, table: &mut Table, outbox: &mut Outbox) {
    let is_silent = |it: &Outgoing| it.offered.as_ref().is_some_and(|it| it.heard_at < silent_since);
    // A follower also falls silent when it has found the snapshot's file damaged.
    let begun =
        table[slot].work.outgoing.iter().filter(|it| is_silent(it)).filter_map(|it| it.offered.as_ref());
    let suspect = begun.filter(|it| it.pulled > 0 && it.files.as_ref().is_none_or(FileReads::is_untouched));
    for generation in Vec::from_iter(suspect.map(|it| it.generation)) {
        table[slot].distrust(generation, outbox);
    }
    fail(slot, is_silent, table, outbox);
    table[slot].work.outgoing.iter().for_each(|outgoing| table[slot].send_offer(outgoing, outbox));
    let (now, is_sending, replica) = (table.now(), table[slot].is_sending(), &mut table[slot]);
    replica.work.kept_export.iter_mut().filter(|_| is_sending).for_each(|kept| kept.used_at = now);
    let is_useless = |KeptExport { manifest, used_at }: &KeptExport| {
        now >= used_at + KEPT_NS
            || !replica.has_log_after(manifest.mark)
            || !replica.has_follower_before(manifest.mark)
    };
    if replica.work.kept_export.as_deref().is_some_and(is_useless) {
        replica.drop_export(outbox);
    }
}

/// Fails the transfers that wait for a snapshot to be made.
pub(super) fn fail_waiting(slot: usize, table: &mut Table, outbox: &mut Outbox) {
    fail(slot, |outgoing| outgoing.offered.is_none(), table, outbox);
}

/// Ends some of a replica's transfers. Raft asks for them again later.
pub(super) fn fail(slot: usize, which: impl Fn(&Outgoing) -> bool, table: &mut Table, outbox: &mut Outbox) {
    while let Some(at) = table[slot].work.outgoing.iter().position(&which) {
        end(slot, at, Some(false), table, outbox);
    }
}

/// The replica leads no more. The new leader's Raft asks for what is needed.
pub(crate) fn end_transfers(slot: usize, table: &mut Table, outbox: &mut Outbox) {
    table[slot].drop_export(outbox);
    while !table[slot].work.outgoing.is_empty() {
        end(slot, 0, None, table, outbox);
    }
}

/// Ends one transfer. Raft is told whether the follower has the snapshot, unless `delivered` is `None`.
fn end(slot: usize, at: usize, delivered: Option<bool>, table: &mut Table, outbox: &mut Outbox) {
    let replica = &mut table[slot];
    let ended = replica.work.outgoing.remove(at);
    if let Some(delivered) = delivered {
        replica.raft.report_snapshot(ended.to, delivered);
    }
    if let Some(Offered { generation, remove_after: true, .. }) = ended.offered {
        replica.release_snapshot(generation, outbox);
    }
    table.touch(slot);
}

impl Replica {
    /// Has a follower that knows manifests wait for the next snapshot. Returns false if it has a transfer already.
    pub(super) fn add_waiting(&mut self, to: ReplicaId) -> bool {
        let is_new = self.work.outgoing.iter().all(|outgoing| outgoing.to != to);
        self.work.outgoing.extend(is_new.then_some(Outgoing { to, takes_files: true, offered: None }));
        is_new
    }

    /// Whether a follower waits for a snapshot to be made.
    pub(super) fn awaits_snapshot(&self) -> bool {
        self.work.outgoing.iter().any(|outgoing| outgoing.offered.is_none())
    }

    /// Whether a follower was offered a snapshot, and hasn't got all of it.
    pub(super) fn is_sending(&self) -> bool {
        self.work.outgoing.iter().any(|outgoing| outgoing.offered.is_some())
    }

    /// The machine's files, if they may go to the followers that wait.
    pub(super) fn export(&self) -> Option<Arc<dyn Export>> {
        let all_take_files = self.work.outgoing.iter().all(|it| it.offered.is_some() || it.takes_files);
        (all_take_files && self.work.splitting.is_none()).then(|| self.machine.export())?
    }

    fn has_log_after(&self, mark: Mark) -> bool {
        mark.index + 1 >= self.raft.first_index()
    }

    fn has_follower_before(&self, mark: Mark) -> bool {
        self.raft
            .membership()
            .members()
            .into_iter()
            .any(|id| id != self.id && self.raft.matched(id) < mark.index)
    }

    /// The snapshot's file may be damaged, so the next transfer gets a new one.
    fn distrust(&mut self, generation: u64, outbox: &mut Outbox) {
        self.base.snapshot_len.take_if(|_| self.base.generation == generation);
        self.drop_export(outbox);
    }

    fn drop_export(&mut self, outbox: &mut Outbox) {
        if let Some(kept) = self.work.is_there().then(|| self.work.kept_export.take()).flatten() {
            self.release_snapshot(kept.manifest.generation, outbox);
        }
    }

    /// No record names the snapshot any more. It is removed at once, or when the last follower has it.
    pub(crate) fn release_snapshot(&mut self, generation: u64, outbox: &mut Outbox) {
        match self.work.outgoing.iter_mut().find_map(|outgoing| outgoing.sending(generation)) {
            Some(offered) => offered.remove_after = true,
            None => outbox.remove_snapshot(self.shard, self.id, generation),
        }
    }

    fn transfer_of(&mut self, chunk: Chunk) -> Option<(usize, &mut Offered)> {
        let (at, outgoing) = self.work.outgoing.iter_mut().enumerate().find(|(_, it)| it.to == chunk.peer)?;
        Some((at, outgoing.sending(chunk.generation)?))
    }

    /// Sends the offer, unless the follower has accepted it.
    fn send_offer(&self, outgoing: &Outgoing, outbox: &mut Outbox) {
        if let Some(Offered { generation, mark, len, pulled: 0, .. }) = outgoing.offered {
            let (shard, from, to, term) = (self.shard, self.id, outgoing.to, self.raft.term());
            outbox.send(
                self.route(to),
                PeerMessage::DumpOffer { shard, from, to, term, generation, mark, len },
            );
        }
    }

    fn send_chunk(&self, Chunk { peer: to, generation, offset }: Chunk, data: Bytes, outbox: &mut Outbox) {
        let (shard, from) = (self.shard, self.id);
        outbox.send(self.route(to), PeerMessage::DumpChunk { shard, from, to, generation, offset, data });
    }
}
