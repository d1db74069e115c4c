//! [`Snapshots`] saves, sends and receives snapshots, and truncates the Raft logs.
//!
//! A snapshot holds a shard's state at one log entry. The Raft log is the only journal, so it can be
//! truncated only after a snapshot is durable. A follower whose next entry has been truncated gets a snapshot
//! instead.
//!
//! - `schedule` decides when a shard is saved and how many are saved at a time. `saved` handles the finished file.
//! - `log_truncation` truncates the log afterwards.
//! - `log_budget` limits the memory of all logs of a core, and decides which shard to save or truncate first.
//! - `sender` and `receiver` are the two sides of a transfer.
//!
//! Each replica's own share of this state is in `crate::state::snapshot`, and `crate::state::snapshot_file` defines the
//! format of a snapshot file. `replica/wal_snapshot.rs` stores a small snapshot in the WAL instead of a file.
//!
//! # A transfer
//!
//! The follower pulls the chunks, so it controls the pace and its own memory use. A snapshot's *generation* is its
//! number on one replica.
//!
//! ```text
//! leader                                   follower
//!   DumpOffer {generation, mark, len}  ->  accepts if it has a free download slot
//!                                      <-  otherwise DumpPull {offset: 0, len: 0}, meaning "later";
//!                                          the leader repeats the offer at each heartbeat
//!                                      <-  DumpPull {offset, len}, a few in flight
//!   reads the file, DumpChunk          ->  collects the chunks in memory, or stages them in its files
//!                                      <-  DumpPull {offset: 0, len: 0} at each heartbeat: "still busy"
//!                                          verifies the checksum, saves under its own generation
//!                                          steps InstallSnapshot into its own Raft, restores the machine
//!                                          SnapshotInstall record is durable: the commit point
//!                                      <-  DumpPull {offset: len, len: 0}: "done"
//!   report_snapshot(delivered)
//! ```
//!
//! Either side gives up after [`SILENT_ELECTION_TIMEOUTS_MAX`] election timeouts of silence, and the leader's Raft then
//! asks for a new transfer. An empty chunk means that the snapshot no longer exists.
//!
//! If the machine [exports](crate::StoreInternals::export) its files, the snapshot is only a manifest of them. The
//! follower then pulls the parts of the files that it lacks before it saves the snapshot. The high bits of `offset`
//! select the file. After an interruption the leader offers the same manifest again, so that the transfer can
//! resume.
//!
//! # Invariants
//!
//! - A snapshot becomes the shard's base as soon as a durable WAL record refers to it.
//! - A snapshot's file is removed only when no record refers to it and it is not being sent to a follower.
//! - A shard saves one snapshot at a time. Its own and received snapshots share one counter, and it starts none
//!   while a received one has been assigned a generation. An installed snapshot is therefore always the newest.

mod log_budget;
mod log_truncation;
mod receiver;
mod saved;
mod schedule;
mod sender;

pub(crate) use log_truncation::rebase_bytes;
pub(crate) use receiver::finish_install;
pub(crate) use saved::SavedSnapshot;
pub(crate) use schedule::RETRY_AFTER_NS;
pub(crate) use sender::{end_transfers, with_outgoing};

use crate::message::config::ShardConfig;
use crate::message::ids::CoreAddr;
use crate::message::peer::{ChunkPosition, PeerMessage};
use crate::replica::table::ReplicaTable;
use crate::state::outbox::TurnOutbox;
use crate::state::snapshot::{ChunkId, Offer};
use floe_raft::{Nanos, ReplicaId};
use log_budget::LogBudget;
use receiver::SnapshotReceiver;
use schedule::SnapshotSchedule;
use sender::SnapshotSender;

/// A transfer is aborted after this many election timeouts of silence.
const SILENT_ELECTION_TIMEOUTS_MAX: u64 = 4;

/// The four components that manage a core's snapshots and logs. The methods here handle the events that concern
/// more than one of them.
pub(crate) struct Snapshots {
    pub(crate) schedule: SnapshotSchedule,
    pub(crate) sender: SnapshotSender,
    pub(crate) receiver: SnapshotReceiver,
    pub(crate) log_budget: LogBudget,
}

impl Snapshots {
    pub(crate) fn new(config: &ShardConfig) -> Self {
        let receiver = SnapshotReceiver::new(config.snapshot_chunk_bytes);
        let log_budget = LogBudget::default();
        Self {
            schedule: SnapshotSchedule::default(),
            sender: SnapshotSender::default(),
            receiver,
            log_budget,
        }
    }

    /// Dispatches a message of a snapshot transfer.
    pub(crate) fn on_message(
        &mut self,
        slot: usize,
        (peer, round_trip_ns): (CoreAddr, Nanos),
        message: PeerMessage,
        table: &mut ReplicaTable,
        outbox: &mut TurnOutbox,
    ) {
        let now = table.now();
        match message {
            PeerMessage::SnapshotOffer { from, term, generation, mark, len, .. }
                if table[slot].routes.to(from) == Some(peer) =>
            {
                let offer = Offer {
                    from,
                    node: peer.node,
                    term,
                    generation,
                    mark,
                    len,
                    round_trip_ns,
                    arrived_at: now,
                    received_bytes: 0,
                };
                self.receiver.on_offer(slot, offer, table, outbox);
            }
            PeerMessage::SnapshotPull { from, generation, offset, len, .. } => {
                self.sender.on_pull(
                    slot,
                    ChunkId { peer: from, generation, position: ChunkPosition::decode(offset) },
                    len,
                    table,
                    outbox,
                );
            }
            PeerMessage::SnapshotChunk { from, generation, offset, data, .. } => {
                let chunk = ChunkId { peer: from, generation, position: ChunkPosition::decode(offset) };
                self.receiver.on_chunk(now, &mut table[slot], chunk, data, outbox);
            }
            _ => {}
        }
    }

    /// Starts a transfer that Raft has requested for a follower. It makes a new snapshot unless an existing one is
    /// usable.
    pub(crate) fn begin_transfer(
        &mut self,
        slot: usize,
        to: ReplicaId,
        table: &mut ReplicaTable,
        outbox: &mut TurnOutbox,
    ) {
        if table[slot].routes.to(to).is_some() {
            table.watch(slot);
        }
        if with_outgoing(slot, table, outbox, |outgoing, leader| outgoing.begin(to, leader)) {
            self.schedule.request_for_follower(slot, table);
        }
    }

    /// Starts a transfer to a corrupt follower. It always gets a new snapshot, because it has already applied what
    /// the existing one holds.
    pub(crate) fn begin_repair(&mut self, slot: usize, to: ReplicaId, table: &mut ReplicaTable) {
        if table[slot].work.outgoing.add_waiting(to) {
            table.watch(slot);
            self.schedule.request_for_follower(slot, table);
        }
    }

    /// Aborts silent transfers, and keeps slow ones alive. It is called once per heartbeat interval.
    pub(crate) fn check_transfers(&mut self, slot: usize, table: &mut ReplicaTable, outbox: &mut TurnOutbox) {
        let silent_since = table
            .now()
            .saturating_sub(SILENT_ELECTION_TIMEOUTS_MAX * table.config().raft.election_timeout_max_ns);
        with_outgoing(slot, table, outbox, |outgoing, leader| outgoing.check(silent_since, leader));
        self.receiver.check(&mut table[slot], silent_since, outbox);
    }

    /// Aborts the transfers to and from `peer`, whose connection was lost.
    pub(crate) fn on_unreachable(
        &mut self,
        slot: usize,
        peer: ReplicaId,
        table: &mut ReplicaTable,
        outbox: &mut TurnOutbox,
    ) {
        sender::fail(slot, |transfer| transfer.to == peer, "the follower is unreachable", table, outbox);
        self.receiver.on_unreachable(&mut table[slot], peer, outbox);
    }

    /// Aborts all snapshot work of a replica that is about to be destroyed.
    pub(crate) fn on_leaving(&mut self, slot: usize, table: &mut ReplicaTable, outbox: &mut TurnOutbox) {
        let reason = "the replica is being removed";
        end_transfers(slot, reason, table, outbox);
        self.receiver.abort(&mut table[slot], reason, outbox);
        self.schedule.forget(&mut table[slot]);
    }
}
