//! Floe is a multi-Raft sharded storage engine for building distributed databases.
//!
//! A cluster divides its key space into ranges, called *shards*. Each shard is an independent Raft group with
//! replicas on several nodes, and by default each replica stores its rows in an LSM tree. A *node* is one
//! [`Engine`] with one data directory, and it can run inside your own process. Nodes use a thread-per-core design:
//! each *core* is a thread that owns some of the node's replicas and group-commits their writes to one shared
//! write-ahead log (WAL).
//!
//! Besides reads, scans and conditional writes, Floe provides transactions and snapshots across shards, watches
//! that stream the changes to a key range, TTLs that expire old rows, and online backups. You can also replace the
//! built-in key-value store with a custom state machine.
//!
//! This example opens a single node, writes two rows and scans them:
//!
//! ```no_run
//! use floe::{Engine, WriteBatch};
//!
//! let engine = Engine::builder("data").open()?;
//! let client = engine.client();
//! client.put_blocking("ice/floe", "drifts")?;
//! client.write_blocking(WriteBatch::new().if_absent("ice/berg").put("ice/berg", "towers"))?.written()?;
//! for row in client.scan_prefix("ice/") {
//!     println!("{}", row?.key.escape_ascii());
//! }
//! engine.shutdown();
//! # Ok::<(), floe::Error>(())
//! ```
//!
//! | Task | Start at |
//! |---|---|
//! | Open a node, standalone or in a cluster, optionally with TLS | [`EngineBuilder`] |
//! | Connect to a cluster that runs in other processes | [`Client::connect`], [`Client::connect_with`] |
//! | Read | [`Client::get`], [`Client::get_many`], [`Client::scan_range`] |
//! | Write | [`Client::put`], [`WriteBatch`], [`Client::delete_range`], [`Client::exactly_once`] |
//! | Work across shards | [`Client::transact`], [`Client::write_across`], [`Client::snapshot`], [`backup`] |
//! | Watch a key range for changes | `Client::watch` and the `watch` module |
//! | Expire rows after a TTL | `Admin::set_ttl` |
//! | Handle errors and retry | [`Error`], [`Error::is_retryable`] |
//! | Drain nodes; move, split and pin shards; change settings | [`Admin`] |
//! | Replicate a custom state machine | the `machine` module |
//! | Test against a cluster | `floe::testing`, with the cargo feature `testing` |
//!
//! A [`Client`] can be used from any thread and with any async runtime. Calls return ordinary futures, and you can
//! also block on them. Keys and values can be passed as a reference to anything that holds bytes, or as an owned
//! `Vec<u8>`, `String` or [`Bytes`] (see [`Data`]).
//!
//! # Guarantees
//!
//! - An acknowledged write is durable on a majority of its shard's replicas. It survives the loss of any minority
//!   of them, and a simultaneous power failure on all of them, provided that the disks keep what they have synced.
//! - Reads are linearizable: they see every write that was acknowledged before they began, unless you explicitly
//!   choose [`Consistency::Stale`]. [`Consistency::LinearizableLocal`] gives the same guarantee but reads this
//!   node's own replica. A scan reads one consistent view of each shard.
//! - An error tells you whether the write is guaranteed not to have been applied ([`Error::is_surely_not_done`]) or
//!   whether its outcome is unknown. With [`Client::exactly_once`], the client retries a write until its outcome is
//!   known or its deadline passes, and the write is applied at most once.
//! - Every queue is bounded. When a limit is reached, calls fail immediately with `Busy`.
//! - Corruption is reported with its file, offset and shard. Corrupt data is never served or silently truncated.
//!   The exception is the very end of the WAL after a crash, where corruption cannot be told from a torn write.
//!
//! # Reading the code
//!
//! ARCHITECTURE.md in the repository is the guide to the code. In short, a `client` posts a request to the
//! `mailbox` of the core that owns the shard. The core's `driver` performs all I/O: it feeds inputs to the `worker`
//! and executes the worker's effects on the disk and the network, through the interface in `seam`. In each
//! iteration of this event loop (a *turn*), the worker steps its replicas (crate `floe-shard`), writes one frame to
//! the `wal`, and sends one frame (`codec`) to each peer.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests inspect and corrupt files"))]
#![deny(unsafe_code)]

// The supported API consists of the re-exports below and the modules that appear in the documentation. The hidden
// modules are public only because the `floe` command, the tests and the benchmarks use them.
mod any_error;
pub mod backup;
#[cfg(feature = "cli")]
#[doc(hidden)]
pub mod cli;
#[doc(hidden)]
pub mod client;
#[doc(hidden)]
pub mod config;
mod dispatch;
#[doc(hidden)]
pub mod driver;
#[doc(hidden)]
pub mod engine;
#[doc(hidden)]
pub mod error;
mod fit;
pub mod machine;
#[doc(hidden)]
pub mod mailbox;
pub mod metrics;
mod node_handle;
pub mod offline;
pub mod open_files;
#[doc(hidden)]
pub mod paths;
mod session;
#[cfg(feature = "testing")]
pub mod testing;
#[doc(hidden)]
pub mod tls;
#[doc(hidden)]
pub mod transport;
mod tuning;
mod upgrade;

pub use any_error::Error;
#[cfg(feature = "cli")]
pub use cli::config_file;
pub use client::check::{CheckOptions, CheckReport, Finding, FindingKind};
pub use client::compact::CompactReport;
// Rustdoc 1.100 lists a module that is re-exported with `{self, ..}` as "self", so each has a line of its own.
pub use client::remote;
pub use client::remote::ConnectError;
pub use client::scan::{Pages, ScanOptions};
pub use client::size::RangeSize;
#[doc(inline)]
pub use client::watch;
pub use client::{
    Admin, Call, Client, Executed, KeyBounds, Receipt, Scan, ScanIter, ScanStream, Snapshot, Transaction,
};
pub use config::{
    Config, Driver, DriverKind, LsmSettings, Member, Setting, Settings, Store, Unit, WalSettings,
};
pub use engine::{Engine, EngineBuilder};
pub use error::{
    ClusterError, CommitOutcome, ConditionFailed, DeleteRangeError, OpenError, ReadError, TransactError,
    TransferError, WriteError, WriteOutcome,
};
pub use floe_core::placement::recovery::{LostShard, RecoveryOptions, RecoveryPlan};
pub use floe_core::placement::ttl::TtlRule;
pub use floe_core::placement::{
    Balance, ClusterNode, ClusterStatus, ClusterVersion, Explanation, MoveStatus, NodeState, Order, Policy,
    RangePin, StuckOrder,
};
pub use floe_core::protocol::codec::{CoreStatus, MapInfo, NodeStatus, ReplicaStatus};
#[doc(hidden)]
pub use floe_core::protocol::control::node_metrics::{CoreLoad, NodeMetrics};
pub use floe_core::protocol::control::{ContendedKey, HeldCheckpoints, LockedKey};
pub use floe_core::protocol::control::{Notice, SettingSource, SettingStatus};
pub use floe_core::seam::StartReport;
pub use floe_core::transaction::{
    AppendedKey, Conflict, ConflictReason, LimitUsage, Savepoint, TransactionPages, TransactionRows,
    TransactionScan, TransactionStream, TransactionUsage,
};
pub use floe_core::worker::MachineFactory;
pub use metrics::Metrics;
pub use tls::{RevocationList, Tls, TlsError, TlsStatus, TrustStatus};

pub use bytes::Bytes;
pub use floe_raft::{ConfigError, Mark, Membership, ReplicaId};
pub use floe_shard::descriptor::{Descriptor, KeyRange};
pub use floe_shard::request::{
    BusyReason, Consistency, MEMBER_CHANGES_MAX, MemberChange, Query, Row, Seat, UnknownReason, Versioned,
};
pub use floe_shard::transaction::TRANSACTION_BYTES_MAX;
pub use floe_shard::{
    ADDITIONS_MAX, BATCH_BYTES_MAX, CommandError, Data, Epoch, KEY_BYTES_MAX, Mutation, NodeId, ReplicaPlace,
    ReplicaRole, ShardId, VALUE_BYTES_MAX, WriteBatch, state_machine,
};
pub use hdrhistogram::Histogram;

// These appear in the signatures of `state_machine`, but applications have no need to name them here.
#[doc(hidden)]
pub use floe_shard::{Rejection, Rest, ShardResponse, StateView, ViewId};
