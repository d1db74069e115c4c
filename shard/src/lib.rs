//! All replicas of one core as one pure state machine: [`MultiRaft`].
//!
//! A *shard* is one key range and one Raft group; a *replica* is its copy on one node; a *core* owns some
//! of its node's replicas. This crate ties the groups of one core together and to their state machines.
//! It does no I/O, reads no clock and starts no thread: inputs are method calls with `now`, outputs
//! are plain data in [`Output`], which the core's worker carries out.
//!
//! # Who owns what
//!
//! A `MultiRaft` has little state of its own. It passes each input to the owners that it concerns:
//!
//! | owner | module | its state |
//! |---|---|---|
//! | `Table` | `table` | the replicas, their ready queue and timers; the time and the settings |
//! | `Outbox` | `outbox` | what leaves with the next turn; open requests and background jobs |
//! | `Leadership` | `leadership` | heartbeats between cores, elections, and the balance of leaders |
//! | `Snapshots` | `snapshot` | `Schedule`, `Sender`, `Receiver`, and the `LogBudget` for logs in memory |
//! | `Repairs` | `repair` | damaged replicas, until snapshots have replaced them |
//! | `Splits` | `split` | unfinished splits, and the `Finder` of split keys |
//! | `Placement` | `placement` | tombstones; changes of members, and moves |
//! | `Sessions` | `sessions` | the memory and the expiry of session tables, for exactly-once writes |
//! | `Watch` | `transaction` | the memory of locks, and the age of prepared parts and commit records |
//!
//! The last seven borrow the table and the outbox for a call, and hold no reference to each other. What one of them has
//! under way for a single replica lies in that `Replica` (`group`), and takes memory only while it lasts.
//! There it has an owner with private fields: `Participant` for locks, `Outgoing` and `Incoming` for snapshots, and
//! `Merge`. `ownership` has merges and recoveries.
//!
//! `released` converts requests, refusals, jobs and saved states to the forms that earlier programs and the wire know.
//! `status` has what a core reports of its replicas. The other modules are the types that the crate shares with its
//! callers: requests, commands, state machines, descriptors, messages, output and settings. They know nothing of the
//! owners.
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
//!    Only then is the caller answered: [`Answer::Written`] with the keys' new version.
//!
//! # The way of a read
//!
//! A leader with a lease answers at once. Otherwise all reads that come in between two turns share one ReadIndex round
//! (thesis §6.4): `group/reads.rs`. Its heartbeats leave with the turn's [`PeerBatch`]; the reads are served once the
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

#![forbid(unsafe_code)]

#[doc(hidden)]
pub mod archive;
#[doc(hidden)]
pub mod changes;
mod check;
pub mod command;
mod config;
mod cursor;
pub mod descriptor;
mod group;
pub mod ids;
#[doc(hidden)]
pub mod kinds;
mod leader_request;
mod leadership;
mod log_throttle;
mod machine;
mod multi_raft;
mod outbox;
pub mod output;
#[doc(hidden)]
pub mod ownership;
pub mod peer;
mod placement;
mod planted;
mod query;
mod released;
mod repair;
pub mod request;
mod session_table;
mod sessions;
mod sink;
mod snapshot;
mod split;
mod status;
mod table;
#[doc(hidden)]
pub mod transaction;

#[doc(hidden)]
pub use check::CheckedState;
pub use command::{
    ADDITIONS_MAX, BATCH_BYTES_MAX, Batch, COMMAND_HEAD_BYTES, COMMAND_VERSION, Command, CommandError,
    CommandHead, CommandView, Condition, ConditionView, Data, Effect, EffectView, KEY_BYTES_MAX, Stamp, Sums,
    VALUE_BYTES_MAX, WriteBatch, check_limits, encode, encode_delete, encode_put, split_head, with_batch,
    with_command,
};
pub use config::{BatchLimits, DUMP_PULL_BYTES_MAX, SessionLimits, ShardConfig};
pub use descriptor::{BadDescriptor, Descriptor, KeyRange, ReplicaPlace, ReplicaRole, ShardMap, pre_split};
pub use group::FOUNDED_AT;
#[doc(hidden)]
pub use ids::may_share_shards;
pub use ids::{CoreAddr, Epoch, NodeId, Route, ShardId};
#[doc(hidden)]
pub use leader_request::{LeaderReply, LeaderRequest};
#[doc(hidden)]
pub use leadership::{Fitness, Liveness, support};
#[doc(hidden)]
pub use log_throttle::LogThrottle;
pub use machine::{
    BadPayload, CommandResult, Dump, DumpHead, Fetched, Job, JobDone, MEMORY_DUMP_MAGIC, MEMORY_KIND,
    MemoryStore, Pressure, QueryResult, RowTree, Rows, Stage, StateMachine, StateView, StoredKey, View,
    check_command, is_within, only_deletes, state_machine,
};
#[doc(hidden)]
pub use machine::{Compacting, Estimate, Export, FilePlace};
pub use multi_raft::MultiRaft;
#[doc(hidden)]
pub use outbox::Event;
pub use output::{
    DumpRead, DumpRemove, DumpSave, Fault, LogWrite, Output, PersistToken, RefusedMessage, ShardState,
};
pub use peer::{Beat, BeatReply, GroupBeat, GroupBeatReply, GroupQuiet, PeerBatch, PeerMessage};
pub use placement::Move;
#[doc(hidden)]
pub use released::NODE_STOPPED;
pub use released::results::Results;
#[doc(hidden)]
pub use repair::{RepairEvent, RepairMessage};
pub use request::{
    Answer, BusyReason, Consistency, MEMBER_CHANGES_MAX, MemberChange, Query, Refusal, Request, RequestId,
    Rest, Row, Seat, UnknownReason, Versioned, ViewId,
};
pub use session_table::Expiry;
#[doc(hidden)]
pub use sink::Sink;
pub use snapshot::{DumpError, encode_dump, encode_dump_with, open_dump, open_dump_with};
#[doc(hidden)]
pub use split::IN_MEMORY_PART;
pub use split::{Half, Split, SplitEvent, SplitLimits};
#[doc(hidden)]
pub use status::LeaseSupports;
pub use status::{Glance, Readable, ShardStatus, Stats};
