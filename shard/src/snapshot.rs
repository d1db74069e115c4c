//! [`Snapshots`]: a shard's state as of one mark, in one file. The log is the only journal, and a snapshot lets it be
//! cut. A follower whose next entry is gone gets a snapshot instead.
//!
//! - `schedule`: when a shard is saved, and how many at a time; `saved`: what becomes of the file;
//! - `log_cut`: how the log becomes shorter then;
//! - `log_budget`: what the logs in memory of all shards of a core may take, and which is saved or cut first;
//! - `sender`, `receiver`: the two sides of a transfer; `download`: the chunks that a follower pulls;
//! - `file_reads`, `file_pulls`: both sides' parts in a transfer of files;
//! - `file`: the format of a snapshot's file.
//!
//! # A transfer
//!
//! ```text
//! leader                                    follower
//!   DumpOffer {generation, mark, len}  ->     accepts it if it has a place free
//!                                      <-     else DumpPull {offset: 0, len: 0}: later. Each heartbeat offers it again
//!                                      <-     DumpPull {offset, len}, a few in flight
//!   reads the file, DumpChunk          ->     joins the chunks in memory, or stages each in the machine's files
//!                                      <-     DumpPull {offset: 0, len: 0}: still at it (each heartbeat)
//!                                             checks the whole, and saves it under a generation of its own
//!                                             InstallSnapshot into its own Raft, restore,
//!                                             SnapshotInstall record durable: the commit point
//!                                      <-     DumpPull {offset: len, len: 0}: I have it
//!   report_snapshot(delivered)
//! ```
//!
//! Either side gives up after [`PATIENCE`] election timeouts of silence; the leader's Raft then asks again. An empty
//! chunk says that the snapshot is gone.
//!
//! If the machine [exports](crate::StateMachine::export) its files, the snapshot is only their manifest. Before it
//! saves anything, the follower then pulls what it lacks of the files: the high bits of `offset` say of which one. The
//! leader offers the same manifest again after a break.
//!
//! # Invariants
//!
//! - A snapshot is the shard's base as soon as a durable record names it.
//! - A snapshot's file is removed only when no record names it and no follower is sent it.
//! - A shard saves one snapshot at a time. Own and received ones share one counter, and none is begun while a received
//!   one has its generation. So what is installed is always the newest.

mod download;
mod file;
mod file_pulls;
mod file_reads;
mod log_budget;
mod log_cut;
mod receiver;
mod saved;
mod schedule;
mod sender;

pub(crate) use file::SnapshotFile;
pub use file::{DumpError, encode_dump, encode_dump_with, open_dump, open_dump_with};
pub(crate) use receiver::{Incoming, finish_install};
pub(crate) use schedule::{RETRY_AFTER_NS, SaveState};
pub(crate) use sender::{Outgoing, end_transfers, with_outgoing};

use crate::config::ShardConfig;
use crate::ids::CoreAddr;
use crate::machine::FilePlace;
use crate::outbox::Outbox;
use crate::peer::PeerMessage;
use crate::table::Table;
use floe_raft::{Nanos, ReplicaId};
use log_budget::LogBudget;
use receiver::{Offer, Receiver};
use schedule::Schedule;
use sender::{Chunk, Sender};

/// Where a chunk of a transfer begins.
#[derive(Clone, Copy)]
pub(crate) enum Place {
    Snapshot(u64),
    File(FilePlace),
}

/// Silence, in election timeouts, after which a transfer is given up.
const PATIENCE: u64 = 4;

/// The four owners of a core's snapshots and logs. Its methods are the events that concern more than one of them.
pub(crate) struct Snapshots {
    pub(crate) schedule: Schedule,
    pub(crate) sender: Sender,
    pub(crate) receiver: Receiver,
    pub(crate) log_budget: LogBudget,
}

impl Snapshots {
    pub(crate) fn new(config: &ShardConfig) -> Self {
        let (receiver, log_budget) = (Receiver::new(config.dump_chunk_bytes), LogBudget::default());
        Self { schedule: Schedule::default(), sender: Sender::default(), receiver, log_budget }
    }

    /// Takes a message of a transfer.
    pub(crate) fn on_message(
        &mut self,
        slot: usize,
        (peer, round_trip_ns): (CoreAddr, Nanos),
        message: PeerMessage,
        table: &mut Table,
        outbox: &mut Outbox,
    ) {
        let now = table.now();
        match message {
            PeerMessage::DumpOffer { from, term, generation, mark, len, .. }
                if table[slot].routes.to(from) == Some(peer) =>
            {
                let offer = Offer { from, term, generation, mark, len, round_trip_ns };
                self.receiver.on_offer(slot, offer, table, outbox);
            }
            PeerMessage::DumpPull { from, generation, offset, len, .. } => {
                self.sender.on_pull(
                    slot,
                    Chunk { peer: from, generation, place: Place::decode(offset) },
                    len,
                    table,
                    outbox,
                );
            }
            PeerMessage::DumpChunk { from, generation, offset, data, .. } => {
                let chunk = Chunk { peer: from, generation, place: Place::decode(offset) };
                self.receiver.on_chunk(now, &mut table[slot], chunk, data, outbox);
            }
            _ => {}
        }
    }

    /// Raft asks for a snapshot for a follower. One is made, unless the newest will do.
    pub(crate) fn begin_transfer(
        &mut self,
        slot: usize,
        to: ReplicaId,
        takes_files: bool,
        table: &mut Table,
        outbox: &mut Outbox,
    ) {
        if table[slot].routes.to(to).is_some() {
            table.watch(slot);
        }
        if with_outgoing(slot, table, outbox, |it, leader| it.begin(to, takes_files, leader)) {
            self.schedule.want_for_follower(slot, table);
        }
    }

    /// A damaged follower asks for a snapshot. It gets a new one, since it has applied what the newest holds.
    pub(crate) fn begin_repair(&mut self, slot: usize, to: ReplicaId, table: &mut Table) {
        if table[slot].work.outgoing.add_waiting(to, true) {
            table.watch(slot);
            self.schedule.want_for_follower(slot, table);
        }
    }

    /// Once per heartbeat: gives up transfers that are silent, and keeps alive those that take long.
    pub(crate) fn check_transfers(&mut self, slot: usize, table: &mut Table, outbox: &mut Outbox) {
        let silent_since = table.now().saturating_sub(PATIENCE * table.config().raft.election_timeout_max_ns);
        with_outgoing(slot, table, outbox, |it, leader| it.check(silent_since, leader));
        self.receiver.check(&mut table[slot], silent_since, outbox);
    }

    /// The connection to `peer` is gone, and with it what was under way.
    pub(crate) fn on_unreachable(
        &mut self,
        slot: usize,
        peer: ReplicaId,
        table: &mut Table,
        outbox: &mut Outbox,
    ) {
        sender::fail(slot, |transfer| transfer.to == peer, table, outbox);
        self.receiver.on_unreachable(&mut table[slot], peer, outbox);
    }

    /// The replica is about to be destroyed.
    pub(crate) fn on_leaving(&mut self, slot: usize, table: &mut Table, outbox: &mut Outbox) {
        end_transfers(slot, table, outbox);
        self.receiver.abort(&mut table[slot], outbox);
        self.schedule.forget(&mut table[slot]);
    }
}
