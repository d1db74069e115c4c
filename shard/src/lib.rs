//! All replicas of one core as one pure state machine: [`MultiRaft`].
//!
//! A *shard* is one key range and one Raft group; a *replica* is its copy on one node; a *core* owns some
//! of its node's replicas. This crate ties the groups of one core together and to their state machines.
//! It does no I/O, reads no clock and starts no thread: inputs are method calls with `now`, outputs
//! are plain data in [`Output`], which the core's worker carries out.
//!
//! # Where to look
//!
//! | room | its job |
//! |---|---|
//! | `multi_raft/` | what comes in, a turn of the core, what goes out |
//! | `group/` | one replica: its Raft group, what waits in it, its members |
//! | `leadership/` | who leads which shard, and whether that node lives |
//! | `snapshot/` | a shard's state in one file: when it is made, how it gets to a follower |
//! | `split/` | a shard becomes two |
//! | `machine/` | the state machine behind a replica, and the one in memory |
//! | `descriptor/` | which shard owns which keys, and who its members are |
//!
//! The files beside these folders are the words that the crate and its callers share: `request` and `query`,
//! `command`, `results`, `output`, `peer`, `ids`, `config`. They, `descriptor/` and `machine/` know nothing of the
//! other rooms. Those five know each other, because a `MultiRaft` is made of their parts.
//!
//! # A turn
//!
//! The worker hands in everything that is there ([`MultiRaft::receive`], [`MultiRaft::submit`],
//! [`MultiRaft::persisted`], [`MultiRaft::tick`], ...) and then calls [`MultiRaft::collect`] once: each replica
//! that was touched is stepped once, all their log records form one group commit, and all their messages
//! to one core one [`PeerBatch`]. Nothing else batches, and no timer is needed for it.
//!
//! # The way of a write
//!
//! 1. The caller finds the shard in a [`ShardMap`] and encodes the command ([`encode`], [`encode_put`]), with
//!    the range epoch it went by.
//! 2. [`MultiRaft::submit`] on the leader checks epoch, limits and range, so that what is in a log can be
//!    applied, and proposes. `group/proposals.rs` keeps which request waits for which mark.
//! 3. [`MultiRaft::collect`] hands out the entries for the WAL and, at the same time, the appends for
//!    the followers; those acknowledge when [`MultiRaft::persisted`] has told them that it is durable.
//! 4. Committed, and durable here, it is applied: range epoch, range, conditions, effects, in this order.
//!    Only then is the caller answered: [`Answer::Written`] with the index as the keys' new version.
//!
//! # The way of a read
//!
//! A leader with a lease answers at once. Otherwise all reads that come in between two turns share one ReadIndex round
//! (thesis §6.4): `group/reads.rs`. Its heartbeats leave with the turn's [`Beat`]; the reads are served once the
//! index is confirmed and applied. A follower or learner asks its leader for the index, once for all of them
//! ([`Consistency::LinearizableLocal`]). Stale reads are served at once, on any replica.
//!
//! # Invariants
//!
//! - A replica says nothing before its first record is durable, and nothing of a vote or an entry
//!   before that is.
//! - Flushed <= applied <= min(commit, own durable index).
//! - A request is answered once; `Refused` means that it surely has no effect, `Unknown` that
//!   nobody here can tell.
//! - The same inputs give the same outputs.
//!
//! # What is not implemented
//!
//! Merges.
#![forbid(unsafe_code)]

pub mod command;
mod config;
mod cursor;
pub mod descriptor;
mod group;
pub mod ids;
mod leadership;
mod machine;
mod multi_raft;
pub mod output;
pub mod peer;
mod query;
pub mod request;
mod results;
mod snapshot;
mod split;

pub use command::{
    ADDITIONS_MAX, BATCH_BYTES_MAX, Batch, COMMAND_HEAD_BYTES, COMMAND_VERSION, Command, CommandError,
    CommandHead, CommandView, Condition, ConditionView, Data, Effect, EffectView, KEY_BYTES_MAX, Stamp, Sums,
    VALUE_BYTES_MAX, WriteBatch, check_limits, encode, encode_delete, encode_put, split_head, with_batch,
    with_command,
};
pub use config::{BatchLimits, DUMP_PULL_BYTES_MAX, SessionLimits, ShardConfig};
pub use descriptor::{BadDescriptor, Descriptor, KeyRange, ReplicaPlace, ReplicaRole, ShardMap, pre_split};
pub use group::FOUNDED_AT;
pub use ids::{CoreAddr, Epoch, NodeId, ShardId};
#[doc(hidden)]
pub use leadership::{Liveness, support};
pub use machine::state_machine;
pub use machine::{
    BadPayload, CommandResult, Dump, DumpHead, Fetched, Job, JobDone, MEMORY_DUMP_MAGIC, MEMORY_KIND,
    MemoryStore, Pressure, QueryResult, RowTree, Rows, Stage, StateMachine, StateView, StoredKey, View,
    check_command, is_within, only_deletes,
};
#[doc(hidden)]
pub use multi_raft::LeaseSupports;
pub use multi_raft::{Glance, Move, MultiRaft, Readable, ShardStatus, Stats};
pub use output::{
    DumpRead, DumpRemove, DumpSave, Fault, LogWrite, Output, PersistToken, RefusedMessage, ShardState,
};
pub use peer::{Beat, BeatReply, GroupBeat, GroupBeatReply, GroupQuiet, PeerBatch, PeerMessage};
pub use request::{
    Answer, BusyReason, Consistency, MEMBER_CHANGES_MAX, MemberChange, Query, Refusal, Request, RequestId,
    Rest, Row, Seat, UnknownReason, Versioned, ViewId,
};
pub use results::{Expiry, Results};
pub use snapshot::{DumpError, encode_dump, encode_dump_with, open_dump, open_dump_with};
pub use split::{Half, Split, SplitEvent, SplitLimits};
