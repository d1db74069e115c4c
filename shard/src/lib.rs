//! The multi-Raft layer of Floe: all replicas of one core, as one deterministic state machine ([`MultiRaft`]).
//!
//! A *shard* is a key range that is replicated by one Raft group, like a region in TiKV or a range in CockroachDB.
//! A *replica* is the shard's copy on one node. A node is divided into *cores*, which are threads that each own
//! some of the node's replicas. This crate connects the Raft groups of one core to their state machines, and
//! batches their log writes and messages.
//!
//! The crate does no I/O, reads no clock and starts no thread. Inputs are method calls that take the current time
//! as `now`. Outputs are plain data in [`Output`], which the caller (the core's *worker*, in the engine) carries
//! out. That is why a simulator can run this code unchanged.
//!
//! # Vocabulary
//!
//! | term | meaning |
//! |---|---|
//! | turn | one iteration of the core's event loop; also the step that one replica takes in it |
//! | mark | a position in a Raft log: a term and an index |
//! | descriptor | a shard's key range, members and epochs |
//! | machine | a shard's state machine, which stores its rows |
//! | dump | a snapshot; released names keep this word |
//! | job | work that may block on the disk, and therefore runs on a background thread |
//! | support | a promise between two cores on which leases rest, similar to store liveness in CockroachDB |
//!
//! # Layers
//!
//! The modules form four layers. A module imports only from its own layer and from those listed before it, and never
//! in a cycle. `tests/tidy` rejects cycles, and imports through the re-exports at the crate's root.
//!
//! **1. Messages and commands**, which the crate shares with its callers, its peers and its log:
//!
//! | subject | modules |
//! |---|---|
//! | ids, key ranges, settings and encodings | `ids`, `descriptor`, `config`, `archive`, `cursor` |
//! | log entries | `command`, which includes the steps of transactions; `split_entry`, `ownership`, `check` |
//! | state machines | `machine`, `kinds`, `job` |
//! | requests | `query`, `request`, `leader_request`, `pending_read`, `shard_move` |
//! | output | `peer`, `output`, `sink`; `status` for reports on replicas, and `activity` for the log output |
//!
//! **2. Each feature's state**, which knows nothing of `Replica`. It borrows what it needs for the duration of a call,
//! usually as a `ReplicaContext` (`replica_context`), and writes its results to the `outbox`:
//!
//! | subject | modules |
//! |---|---|
//! | what is replicated besides the rows | `system_state`, which holds the `session_table` and the `locks` |
//! | transactions and watches | `transaction` (`Participant`), `changes` (`ChangeBuffer`, `ParkedPolls`) |
//! | snapshots | `snapshot_state` (`SaveState`, `Outgoing`, `Incoming`), `snapshot_file` |
//! | splits, merges and repairs | `split_state`, `merge`, `impairment` |
//! | the cores of other nodes | `peer_cores` |
//!
//! **3. `Replica`** (`replica`) combines that state with a Raft group and a state machine, and all of its methods are
//! in that module. Work in progress takes memory only while it lasts. `ReplicaTable` (`table`) holds a core's replicas.
//!
//! **4. The per-core components**, which are listed below, and `MultiRaft` (`multi_raft`). On top of it, `compat`
//! provides the calls and refusals in the form that earlier releases know.
//!
//! # Who owns what
//!
//! A `MultiRaft` has little state of its own. It passes each input to the components that it concerns:
//!
//! | owner | module | its state |
//! |---|---|---|
//! | `ReplicaTable` | `table` | the replicas, their ready queue and timers; the current time and the settings |
//! | `TurnOutbox` | `outbox` | the output of the next turn; open requests and background jobs |
//! | `Leadership` | `leadership` | heartbeats between cores, elections, and leader balancing |
//! | `Snapshots` | `snapshot` | snapshots being saved, sent and received; the `LogBudget` for Raft logs in memory |
//! | `Repairs` | `repair` | corrupt replicas, until snapshots have replaced them |
//! | `Splits` | `split` | unfinished splits, and the `SplitKeyFinder` of split keys |
//! | `Placement` | `placement` | tombstones, membership changes and moves |
//! | `Sessions` | `sessions` | memory accounting and expiry of the session tables for exactly-once writes |
//! | `LockMonitor` | `lock_monitor` | memory accounting of locks, and the age of prepared parts and commit records |
//! | `Recorders` | `recorders` | the budget for the change buffers that watches read, and the timers of their polls |
//!
//! All but the first two borrow the table and the outbox for the duration of a call, and hold no reference to each
//! other.
//!
//! # A turn
//!
//! The caller first passes in all pending input ([`MultiRaft::receive`], [`MultiRaft::submit`],
//! [`MultiRaft::persisted`], [`MultiRaft::tick`] and so on), and then calls [`MultiRaft::collect`] once. That call
//! steps each affected replica once. The log records of all replicas form one group commit, and all messages for
//! one peer core form one [`PeerBatch`]. This crate has no batching timer: a batch is whatever the caller has
//! passed in since the last turn. To get larger batches under load, the engine holds new writes back for a bounded
//! time before it submits them (`engine/src/mailbox/admission.rs`).
//!
//! Floe's own worker calls hidden variants of these methods: `submit_write` and its siblings, `receive`,
//! and `collect`, which lends the entries to an encoder instead of cloning them. The public methods are thin
//! wrappers around those.
//!
//! # The write path
//!
//! 1. The caller looks up the shard in a [`ShardMap`] and encodes the command ([`encode`], [`encode_put`]) together
//!    with the range epoch from that map.
//! 2. On the leader, [`MultiRaft::submit`] checks the epoch, the limits and the range, so that only valid commands
//!    reach the log, and proposes the command. `replica/proposals.rs` remembers which request waits for which entry.
//! 3. [`MultiRaft::collect`] returns the entries for the WAL and, at the same time, the appends for the followers.
//!    A follower acknowledges once [`MultiRaft::persisted`] has told it that its copy is durable.
//! 4. When the entry is committed and locally durable, the replica applies it. It checks the range epoch, the range
//!    and the conditions, in this order, and then performs the effects. Only then does the caller get
//!    [`Answer::Written`] with the new version of the keys.
//!
//! # The read path
//!
//! A leader that holds a lease responds immediately. Otherwise all reads that arrive between two turns share one
//! ReadIndex round (§6.4 of the Raft thesis; see `replica/reads.rs`). The round's heartbeats are sent with the turn's
//! [`PeerBatch`], and the reads are served once the index is confirmed and applied. For
//! [`Consistency::LinearizableLocal`], a follower or learner asks its leader for the index, again once for all
//! waiting reads. Any replica serves a stale read immediately if it knows that its state is fresh enough.
//!
//! # Invariants
//!
//! - A replica sends no message before its first log record is durable. It sends a vote or acknowledges an entry
//!   only after that vote or entry is durable.
//! - For each replica, `flushed <= applied <= min(commit, own durable index)`.
//! - Each request is answered once. `Refused` guarantees that the request has no effect, and `Unknown` means that
//!   this core cannot tell.
//! - The same inputs produce the same outputs.

#![forbid(unsafe_code)]

mod activity;
#[doc(hidden)]
pub mod archive;
#[doc(hidden)]
pub mod changes;
mod check;
pub mod command;
mod config;
mod cursor;
pub mod descriptor;
pub mod ids;
mod impairment;
mod job;
#[doc(hidden)]
pub mod kinds;
mod leader_request;
mod leadership;
mod lock_monitor;
mod locks;
mod machine;
mod merge;
mod multi_raft;
mod outbox;
pub mod output;
#[doc(hidden)]
pub mod ownership;
pub mod peer;
mod peer_cores;
mod pending_read;
mod placement;
mod query;
mod record;
mod recorders;
mod repair;
mod replica;
mod replica_context;
pub mod request;
mod session_table;
mod sessions;
mod shard_move;
mod sink;
mod snapshot;
mod snapshot_file;
mod snapshot_state;
mod split;
mod split_entry;
mod split_event;
mod split_state;
mod status;
mod system_state;
mod table;
pub mod testing;
#[doc(hidden)]
pub mod transaction;

#[doc(hidden)]
pub use activity::{Activity, ActivityKind};
#[doc(hidden)]
pub use check::CheckedState;
#[doc(hidden)]
pub use command::RowPart;
#[doc(inline)]
pub use command::transaction::Mutation;
pub use command::{
    ADDITIONS_MAX, BATCH_BYTES_MAX, Batch, COMMAND_HEAD_BYTES, COMMAND_VERSION, Command, CommandError,
    CommandHead, CommandView, Condition, ConditionView, Data, Effect, EffectView, KEY_BYTES_MAX, Stamp, Sums,
    VALUE_BYTES_MAX, WriteBatch, check_limits, encode, encode_delete, encode_put, split_head, with_batch,
    with_command,
};
#[doc(hidden)]
pub use config::MemoryLimits;
pub use config::{BatchLimits, DUMP_PULL_BYTES_MAX, SessionLimits, ShardConfig};
#[doc(hidden)]
pub use descriptor::is_pre_split_boundary;
pub use descriptor::{BadDescriptor, Descriptor, KeyRange, ReplicaPlace, ReplicaRole, ShardMap, pre_split};
#[doc(hidden)]
pub use ids::may_share_shards;
pub use ids::{CoreAddr, Epoch, NodeId, Route, ShardId};
#[doc(hidden)]
pub use leader_request::{LeaderReply, LeaderRequest};
#[doc(hidden)]
pub use leadership::{Liveness, support};
pub use machine::{
    BadPayload, CommandResult, Dump, DumpHead, Fetched, Job, JobDone, MEMORY_DUMP_MAGIC, MEMORY_KIND,
    MemoryStore, Pressure, QueryResult, RowTree, Rows, Stage, StateMachine, StateView, StoredKey, View,
    check_command, is_within, only_deletes, state_machine,
};
#[doc(hidden)]
pub use machine::{Compacting, Estimate, Export, FilePosition, RowMemory, StoreInternals};
pub use multi_raft::MultiRaft;
#[doc(hidden)]
pub use multi_raft::RaftMessages;
pub use output::{DumpRead, DumpRemove, DumpSave, Event, Fault, Output, PersistToken, RefusedMessage};
pub use peer::{Beat, BeatReply, GroupBeat, GroupBeatReply, PeerBatch, PeerMessage};
#[doc(hidden)]
pub use peer_cores::CoreHealth;
pub use record::{Record, ShardState};
#[doc(hidden)]
pub use repair::{RepairEvent, RepairMessage};
pub use replica::FOUNDED_AT;
pub use request::{
    Answer, BusyReason, Consistency, MEMBER_CHANGES_MAX, MemberChange, Query, Refusal, RequestId, Rest, Row,
    Seat, UnknownReason, Versioned, ViewId,
};
pub use session_table::Expiry;
pub use shard_move::Move;
#[doc(hidden)]
pub use sink::Sink;
pub use snapshot_file::{DumpError, encode_dump, encode_dump_with, open_dump, open_dump_with};
#[doc(hidden)]
pub use split::IN_MEMORY_SPLIT_DIVISOR;
pub use split::SplitLimits;
pub use split_entry::Split;
pub use split_event::{Half, SplitEvent};
#[doc(hidden)]
pub use status::LeaseSupports;
pub use status::{Glance, Readable, ShardStatus, Stats};
pub use system_state::Results;
