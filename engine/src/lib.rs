//! Floe: a multi-Raft sharded storage engine, to build a distributed database on.
//!
//! A node is one [`Engine`] on one directory. Its key space is divided into shards. Each shard is a Raft group of its
//! own, with replicas on several nodes. A node has one or more cores, each a thread that owns some of the shards and
//! one write-ahead log for all of them.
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
//! | to | see |
//! |---|---|
//! | open a node, alone or in a cluster, with TLS or with your own state machine | [`EngineBuilder`] |
//! | reach a cluster in other processes | [`Client::connect`], [`Client::connect_with`] |
//! | read | [`Client::get`], [`Client::get_many`], [`Client::scan_range`] |
//! | write | [`Client::put`], [`WriteBatch`], [`Client::delete_range`], [`Client::exactly_once`] |
//! | work across shards | [`Client::transact`], [`Client::write_across`], [`Client::snapshot`], [`backup`] |
//! | handle errors and retry | [`Error`], [`Error::is_retryable`] |
//! | drain, move, split, pin and tune | [`Admin`] |
//! | test against a cluster | `floe::testing`, with the cargo feature `testing` |
//!
//! A [`Client`] works on any thread and any async runtime; every call is a plain future, and can block instead. Keys
//! and values are `&x` of anything that holds bytes, or an owned `Vec<u8>`, `String` or [`Bytes`]: [`Data`].
//!
//! # What is promised
//! - An acknowledged write is durable on a majority of its shard's replicas, and survives any minority
//!   of them failing in any way, and the power failing on all of them at once.
//! - Reads see every write that was acknowledged before they began, unless [`Consistency::Stale`] is asked for by name;
//!   [`Consistency::LinearizableLocal`] reads this node's own replica. A scan is one view per shard.
//! - An error says whether the write surely didn't happen ([`Error::is_surely_not_done`]) or may have. With
//!   [`Client::exactly_once`] a write is sent again until that is known.
//! - Every queue has a bound; at the bound a call is refused at once as `Busy`.
//! - Corruption is reported by file, offset and shard, never served and never cut away in silence.
//!
//! # Reading the code
//! ARCHITECTURE.md has the map. In short: `client` posts into a core's `mailbox`; a `driver` carries inputs to
//! the core's `worker` and its effects to the disk and the network, across the `seam`; a turn of the worker steps the
//! replicas (crate `floe-shard`), writes one frame to the `wal`, and sends one frame (`codec`) per peer.

#![deny(unsafe_code)]

// Users of the crate need what is re-exported below and the modules that have a page of their own. The hidden modules
// are public for the command, the tests and the benchmarks.
mod any_error;
pub mod backup;
#[cfg(feature = "cli")]
#[doc(hidden)]
pub mod cli;
#[doc(hidden)]
pub mod client;
#[doc(hidden)]
pub mod config;
mod dir_lock;
mod dispatch;
#[doc(hidden)]
pub mod driver;
#[doc(hidden)]
pub mod engine;
#[doc(hidden)]
pub mod error;
mod files;
mod fit;
pub mod machine;
mod machine_kind;
#[doc(hidden)]
pub mod mailbox;
mod node_handle;
pub mod offline;
mod old_paths;
pub mod open_files;
mod session;
#[cfg(feature = "testing")]
pub mod testing;
#[doc(hidden)]
pub mod tls;
#[doc(hidden)]
pub mod transport;
mod tuning;

pub use any_error::Error;
#[cfg(feature = "cli")]
pub use cli::config_file;
pub use client::check::{CheckOptions, CheckReport, Finding, FindingKind};
pub use client::compact::CompactReport;
pub use client::remote::{self, ConnectError};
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
pub use floe_core::metrics::{self, Metrics};
pub use floe_core::placement::recovery::{LostShard, RecoveryOptions, RecoveryPlan};
pub use floe_core::placement::ttl::TtlRule;
pub use floe_core::placement::{
    Balance, ClusterNode, ClusterStatus, ClusterVersion, Explanation, MoveStatus, NodeState, Order, Policy,
    RangePin, StuckOrder,
};
pub use floe_core::protocol::codec::{CoreStatus, MapInfo, NodeStatus, ReplicaStatus};
#[doc(hidden)]
pub use floe_core::protocol::control::figures::{CoreLoad, NodeFigures};
pub use floe_core::protocol::control::{Notice, SettingSource, SettingStatus};
pub use floe_core::protocol::transaction::{ContendedKey, HeldCheckpoints, LockedKey};
pub use floe_core::seam::StartReport;
pub use floe_core::transaction::{
    Savepoint, TransactionPages, TransactionRows, TransactionScan, TransactionStream,
};
pub use floe_core::worker::MachineFactory;
pub use tls::{RevocationList, Tls, TlsError, TlsStatus, TrustStatus};

#[doc(hidden)]
pub use old_paths::*;

pub use bytes::Bytes;
pub use floe_raft::{ConfigError, Mark, Membership, ReplicaId};
pub use floe_shard::descriptor::{Descriptor, KeyRange};
pub use floe_shard::request::{
    BusyReason, Consistency, MEMBER_CHANGES_MAX, MemberChange, Query, Row, Seat, UnknownReason, Versioned,
    ViewId,
};
pub use floe_shard::transaction::TRANSACTION_BYTES_MAX;
pub use floe_shard::{
    ADDITIONS_MAX, BATCH_BYTES_MAX, BadDescriptor, CommandError, Data, DumpHead, Epoch, KEY_BYTES_MAX,
    NodeId, ReplicaPlace, ReplicaRole, ShardId, VALUE_BYTES_MAX, WriteBatch, state_machine,
};
pub use hdrhistogram::Histogram;

/// The types in which cores answer with a [`state_machine::QueryResult`].
#[doc(hidden)]
pub use floe_shard::{Answer, Refusal, Rest, StateView};
