//! Snapshots: a shard's state as of one mark, in one file. They let the log be cut, and they are what a follower gets
//! whose next entry is gone.
//!
//! - `schedule`: when a shard is saved, and how many at a time;
//! - `saved`: what becomes of a snapshot that was saved;
//! - `log_cut`: how the log becomes shorter then;
//! - `log_budget`: what the logs in memory of all shards of a core may take, and which is saved or cut first;
//! - `transfer`, with `sender` and `receiver`: how a leader's snapshot gets to a follower;
//! - `file`: the format of a snapshot's file.
//!
//! Each turn of the core starts the snapshots that are due ([`MultiRaft::collect`](crate::MultiRaft::collect)), each
//! heartbeat looks after transfers, and the worker reports what was saved and read.
//!
//! Invariants: a snapshot counts once a durable record names it. A shard makes one snapshot at a time. A snapshot's
//! file is removed only when no record names it and no follower is sent it.

mod file;
mod log_budget;
mod log_cut;
mod receiver;
mod saved;
mod schedule;
mod sender;
mod transfer;

pub use file::{DumpError, encode_dump, encode_dump_with, open_dump, open_dump_with};
pub(crate) use schedule::{Dumping, RETRY_AFTER_NS};
pub(crate) use transfer::{Incoming, Install, Offer, Outgoing};

use floe_raft::Nanos;
use log_budget::LogBudget;
use schedule::{SnapshotKind, SnapshotQueue};
use std::collections::BTreeMap;
use transfer::ChunkRead;

/// What a core has under way with snapshots.
#[derive(Default)]
pub(crate) struct Snapshots {
    /// Shards whose log is to be cut.
    for_log: SnapshotQueue,
    /// Shards whose machines have files, and of which a follower needs the whole state.
    for_followers: SnapshotQueue,
    /// When machines are asked next whether most of their files is deleted.
    look_for_deleted_at: Nanos,
    /// The shard at which the round of such looks goes on.
    look_for_deleted_from: Option<crate::ids::ShardId>,
    /// Chunks that are being read for followers, by the number that the worker reports.
    reads: BTreeMap<u64, ChunkRead>,
    read_next: u64,
    /// Snapshots that replicas of this core receive.
    incoming: usize,
    pub(crate) log_budget: LogBudget,
}

impl Snapshots {
    fn queue_of(&mut self, kind: SnapshotKind) -> &mut SnapshotQueue {
        match kind {
            SnapshotKind::ForFollower => &mut self.for_followers,
            SnapshotKind::WholeState | SnapshotKind::FileNames => &mut self.for_log,
        }
    }
}
