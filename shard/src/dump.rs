//! Dumps: a shard's state as of one mark, in one file. They let the log be cut, and they are what a follower gets whose
//! next entry is gone.
//!
//! - `schedule`: when a shard is dumped, and how many at a time;
//! - `saved`: what becomes of a dump that was saved;
//! - `log_cut`: how the log becomes shorter then;
//! - `log_budget`: what the logs in memory of all shards of a core may take, and which is dumped or cut first;
//! - `transfer`, with `sender` and `receiver`: how a leader's dump gets to a follower;
//! - `file`: the format of a dump's file.
//!
//! Each turn of the core starts the dumps that are due ([`MultiRaft::collect`](crate::MultiRaft::collect)), each
//! heartbeat looks after transfers, and the worker reports what was saved and read.
//!
//! Invariants: a dump counts once a durable record names it. A shard makes one dump at a time. A dump's file is removed
//! only when no record names it and no follower is sent it.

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
use schedule::{DumpKind, DumpQueue};
use std::collections::BTreeMap;
use transfer::ChunkRead;

/// What a core has under way with dumps.
#[derive(Default)]
pub(crate) struct Dumps {
    /// Shards whose log is to be cut.
    for_log: DumpQueue,
    /// Shards whose machines have files, and of which a follower needs the whole state.
    for_followers: DumpQueue,
    /// When machines are asked next whether most of their files is deleted.
    look_for_deleted_at: Nanos,
    /// The shard at which the round of such looks goes on.
    look_for_deleted_from: Option<crate::ids::ShardId>,
    /// Chunks that are being read for followers, by the number that the worker reports.
    reads: BTreeMap<u64, ChunkRead>,
    read_next: u64,
    /// Dumps that replicas of this core receive.
    incoming: usize,
    pub(crate) log_budget: LogBudget,
}

impl Dumps {
    fn queue_of(&mut self, kind: DumpKind) -> &mut DumpQueue {
        match kind {
            DumpKind::ForFollower => &mut self.for_followers,
            DumpKind::WholeState | DumpKind::FileNames => &mut self.for_log,
        }
    }
}
