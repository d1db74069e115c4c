//! The multi-Raft layer of Floe: all replicas of one core, as one deterministic state machine ([`MultiRaft`]).
//!
//! A *shard* is a key range that is replicated by one Raft group, like a region in TiKV or a range in CockroachDB.
//! A *replica* is the shard's copy on one node. A node is divided into *cores*, which are threads that each own
//! some of the node's replicas. This crate connects the Raft groups of one core to their state machines, and
//! batches their log writes and messages.
//!
//! The crate does no I/O, reads no clock and starts no thread. Inputs are method calls that take the current time
//! as `now`. Outputs go to a [`Sink`] and an [`Output`], which the caller (the core's *worker*) carries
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
//! | snapshot | a shard's state as Raft saves and sends it; the public traits of a machine call it a *dump* |
//! | view | an unchanging state of the rows, which reads hold |
//! | job | work that may block on the disk, and therefore runs on a background thread |
//! | support | a promise between two cores on which leases rest, similar to store liveness in CockroachDB |
//!
//! # Layers
//!
//! Each folder uses only those above it in this table, and a feature has the same name in each. For example,
//! `message/split.rs` has a split's log entry, `state/split.rs` what a replica keeps during one, and
//! `multi_raft/split.rs` the component that carries it out. `tests/tidy` enforces the order, and rejects cycles.
//!
//! | folder | contents |
//! |---|---|
//! | `message` | ids, descriptors, log entries, requests, responses and rejections |
//! | `machine` | the traits of a state machine, `RowTree` and `MemoryStore` |
//! | `state` | one replica's state for each feature, and the results of a turn |
//! | `replica` | `Replica`, which combines that state with a Raft group and a machine; the table of a core's replicas |
//! | `multi_raft` | the per-core components, and [`MultiRaft`], which runs a turn |
//!
//! # A turn
//!
//! The caller first passes in all pending input ([`MultiRaft::receive`], [`MultiRaft::submit_write`],
//! [`MultiRaft::persisted`], [`MultiRaft::tick`] and so on), and then calls [`MultiRaft::collect`] once. That call
//! steps each affected replica once. The log records of all replicas form one group commit, and all messages for
//! one peer core form one [`PeerBatch`]. This crate has no batching timer: a batch is whatever the caller has
//! passed in since the last turn. To get larger batches under load, the engine holds new writes back for a bounded
//! time before it submits them (`engine/src/mailbox/admission.rs`).
//!
//! # The write path
//!
//! 1. The caller looks up the shard in a [`ShardMap`] and encodes the command ([`encode`], [`encode_put`]) together
//!    with the range epoch from that map.
//! 2. On the leader, [`MultiRaft::submit_write`] checks the epoch, the limits and the range, so that only valid
//!    commands reach the log, and proposes the command. `replica/proposals.rs` remembers which request waits for which
//!    entry.
//! 3. [`MultiRaft::collect`] lends the entries to the [`Sink`], once for the WAL and once for each follower.
//!    A follower acknowledges once [`MultiRaft::persisted`] has told it that its copy is durable.
//! 4. When the entry is committed and locally durable, the replica applies it. It checks the range epoch, the range
//!    and the conditions, in this order, and then performs the effects. Only then does the caller get
//!    [`ShardResponse::Written`] with the new version of the keys.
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
//! - Each request is answered once. `Rejected` guarantees that the request has no effect, and `Unknown` means that
//!   this core cannot tell.
//! - The same inputs produce the same outputs.

#![forbid(unsafe_code)]

mod machine;
mod message;
mod multi_raft;
mod replica;
mod state;
pub mod testing;

pub use machine::kinds;
pub use message::{archive, command, descriptor, ids, ownership, peer, request};
pub use state::parked_polls::PARKED_NS_MAX;
pub use state::{output, transaction, watch};

pub use machine::{
    BadPayload, CommandResult, Dump, DumpHead, Fetched, Job, JobDone, MEMORY_KIND, MEMORY_SNAPSHOT_MAGIC,
    MemoryStore, Pressure, QueryResult, RowTree, Rows, Stage, StateMachine, StateView, StoredKey, View,
    check_command, is_within, only_deletes, state_machine,
};
pub use machine::{Compacting, Estimate, Export, FilePosition, RowMemory, StoreInternals};
pub use message::activity::{Activity, ActivityKind};
pub use message::check::CheckedState;
pub use message::command::RowPart;
#[doc(inline)]
pub use message::command::transaction::Mutation;
pub use message::command::{
    ADDITIONS_MAX, BATCH_BYTES_MAX, Batch, COMMAND_HEAD_BYTES, COMMAND_VERSION, Command, CommandError,
    CommandHead, CommandView, Condition, ConditionView, Data, Effect, EffectView, KEY_BYTES_MAX, Stamp, Sums,
    VALUE_BYTES_MAX, WriteBatch, check_limits, encode, encode_delete, encode_put, split_head, with_batch,
    with_command,
};
pub use message::config::MemoryLimits;
pub use message::config::{BatchLimits, SNAPSHOT_PULL_BYTES_MAX, SessionLimits, ShardConfig};
pub use message::descriptor::is_pre_split_boundary;
pub use message::descriptor::{
    BadDescriptor, Descriptor, KeyRange, ReplicaPlace, ReplicaRole, ShardMap, pre_split,
};
pub use message::ids::may_share_shards;
pub use message::ids::{CoreAddr, Epoch, NodeId, Route, ShardId};
pub use message::leader_request::{LeaderRequest, LeaderResponse};
pub use message::moves::Move;
pub use message::peer::{Beat, BeatResponse, GroupBeat, GroupBeatResponse, PeerBatch, PeerMessage};
pub use message::record::{Record, ShardState};
pub use message::request::{
    BusyReason, Consistency, MEMBER_CHANGES_MAX, MemberChange, Query, Rejection, RequestId, Rest, Row, Seat,
    ShardResponse, UnknownReason, Versioned, ViewId,
};
pub use message::split::Split;
pub use message::status::LeaseSupports;
pub use message::status::{Glance, Readable, ShardStatus, Stats};
pub use multi_raft::facade::MultiRaft;
pub use multi_raft::facade::RaftMessages;
pub use multi_raft::leadership::{Liveness, support};
pub use multi_raft::repair::{RepairEvent, RepairMessage};
pub use multi_raft::split::IN_MEMORY_SPLIT_DIVISOR;
pub use multi_raft::split::SplitLimits;
pub use replica::FOUNDED_AT;
pub use state::output::{
    Event, Fault, Output, PersistToken, RejectedMessage, SnapshotRead, SnapshotRemove, SnapshotSave,
};
pub use state::peer_cores::CoreHealth;
pub use state::session::Expiry;
pub use state::sink::Sink;
pub use state::snapshot_file::{
    SnapshotError, encode_snapshot, encode_snapshot_with, open_snapshot, open_snapshot_with,
};
pub use state::split_event::{Half, SplitEvent};
pub use state::system_state::Results;
