//! The control plane: all requests to a node other than reads and writes of shards, and their responses.
//!
//! A [`ControlMessage`] is sent in a frame of kind 3, as one rkyv archive. The archived layouts are part of
//! the protocol.
//!
//! A new request needs changes in four files:
//!
//! 1. A variant at the end of [`ControlRequest`] and of [`ControlResponse`].
//! 2. An arm in `transport/gateway/control.rs`, which checks who may ask and responds to clients.
//! 3. An arm in `worker/peers/inbox.rs`, which responds to other nodes' cores.
//! 4. A method in `client/remote/connector.rs`.

pub mod check;
mod driver_kind;
mod holdings;
pub mod listing;
pub mod node_metrics;
mod tls;

pub use crate::op::{ControlError, MetaResult};
pub use driver_kind::DriverKind;
pub use holdings::{ContendedKey, HeldCheckpoints, LockedKey};
pub use tls::{CertificateInfo, TrustInfo};

use self::check::{CheckResponse, CheckStep};
use self::listing::{Listing, Lookup};
use crate::boot_record::BootstrapStage;
use crate::error::ClusterError;
use crate::op::Response;
use crate::placement::recovery::{Losses, RecoveryRequest, RecoveryResponse};
use crate::placement::{MetaRequest, MetaResponse};
use crate::progress::Tick;
use crate::protocol::codec;
use crate::protocol::codec::{CodecError, FrameKind};
use crate::protocol::transaction::TransactionMessage;
use floe_raft::Nanos;
use floe_shard::Rejection;
use rkyv::{Archive, Deserialize, Serialize};

/// A control request to a node.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
#[allow(clippy::large_enum_variant, reason = "control requests are rare")]
pub enum ControlRequest {
    /// Asks for the node's notice to its operator.
    Notice,
    /// Asks for the node's TLS status.
    Tls,
    /// Asks which I/O driver the node uses.
    Driver,
    /// Changes the node's settings.
    Tune(Tune),
    /// A request about the cluster. The node forwards most of these to the placement driver.
    Meta(MetaRequest),
    /// Between cores: asks how far the node has come in bootstrapping the cluster.
    Bootstrap,
    /// Between cores: asks for the descriptors that the node's routing table has learned, skipping this many.
    Ranges(u64),
    /// Asks which keys have remained locked in the shards that the node leads.
    LockedKeys,
    /// A step of a recovery in which this node is a survivor.
    Recover(RecoveryRequest),
    /// Asks which members the node is not connected to.
    Absent,
    /// Asks which backup checkpoints the node holds.
    Checkpoints,
    /// Sends the lost nodes that the sender knows of, and asks for the node's list.
    Losses(Box<Losses>),
    /// A step of the consistency check with this id.
    Check(u128, CheckStep),
    /// Compacts the SSTables of some replicas. The sender repeats the request until the node is done.
    Compact(CompactOrder),
    /// Asks on which keys transactions are queuing.
    ContendedKeys,
    /// Asks for the node's counters and load.
    Metrics,
    /// Has the node record the directory id of a peer that is being readmitted, if it has forgotten that id.
    RecordStore {
        /// The peer's number.
        node: u64,
        /// The id of the directory that the peer is running on.
        store: u128,
        /// The peer's current boot epoch.
        boot_epoch: u64,
    },
}

/// The response to the [`ControlRequest`] of the same name.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
#[allow(clippy::large_enum_variant, reason = "control replies are rare")]
pub enum ControlResponse {
    /// `None` if the node has no notice.
    Notice(Option<Notice>),
    /// `None` if the node does not use TLS.
    Tls(Option<(CertificateInfo, TrustInfo)>),
    /// The driver in use.
    Driver(DriverKind),
    /// The settings after the change, or the reason why it was rejected.
    Tune(Result<Vec<SettingStatus>, String>),
    /// The response of the placement driver, or of the node itself.
    Meta(MetaResponse),
    /// The node's stage, and a checksum of its bootstrap settings.
    Bootstrap(BootstrapStage, Option<u64>),
    /// The total number of descriptors that the sender has now been given, and the new ones in encoded form.
    Ranges(u64, Vec<Vec<u8>>),
    /// The locked keys, or only some of them if there are many.
    LockedKeys(Vec<LockedKey>),
    /// The survivor's response.
    Recover(RecoveryResponse),
    /// Each absent member, and how long it has been disconnected.
    Absent(Vec<(u64, std::time::Duration)>),
    /// `None` if the node holds no checkpoints.
    Checkpoints(Option<HeldCheckpoints>),
    /// The later of the two lists. If the sender is not trusted to change the list, the node returns its own.
    Losses(Box<Losses>),
    /// The node's progress in the check.
    Check(CheckResponse),
    /// The node's progress in the compaction.
    Compact(CompactionProgress),
    /// The keys, most contended first.
    ContendedKeys(Vec<ContendedKey>),
    /// The node's counters and the load of its cores.
    Metrics(Box<node_metrics::NodeMetrics>),
    /// The id is durable, or will be recorded when the peer connects.
    RecordStore,
}

#[doc(hidden)]
impl From<ControlError> for ClusterError {
    fn from(error: ControlError) -> Self {
        match error {
            ControlError::Refused(reason) => Self::Refused(reason),
            ControlError::Denied(reason) => Self::Denied(reason),
            ControlError::Unsupported => Self::Refused(
                "the meta shard's leader does not support this request: upgrade its node".into(),
            ),
            ControlError::NoMetaShard => Self::NoMetaShard("its first shard has not created it yet".into()),
            ControlError::NotLeader(_) => Self::Unanswered(ControlError::NO_LEADER.into()),
            ControlError::Unavailable(reason) | ControlError::Unanswered(reason) => Self::Unanswered(reason),
        }
    }
}

impl Response {
    /// Like [`Response::into_meta`], for the caller of an administrative call.
    pub fn into_admin_result(self) -> Result<MetaResponse, ClusterError> {
        match self {
            Self::Rejected(Rejection::Stopped) => Err(ClusterError::Stopped),
            response => Ok(response.into_meta()?),
        }
    }
}

/// What a control frame carries.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
#[allow(clippy::large_enum_variant, reason = "control messages are rare")]
pub enum ControlMessage {
    /// A request.
    Request {
        /// The sender's id for the request.
        id: u64,
        /// How long the sender will wait for the response.
        remaining_ns: Nanos,
        /// The request itself.
        request: ControlRequest,
    },
    /// The result of the request with this id.
    Response(u64, Result<ControlResponse, ControlError>),
    /// A client's lookup of members, ranges, leaders or status. Every certificate is allowed to send it.
    Lookup(Lookup),
    /// A node's response to a lookup.
    Listing(Listing),
    /// The sender is shutting down. It has answered every request that it accepted, so all other requests,
    /// including any still in transit, count as rejected.
    Farewell,
    /// Requests and responses of transactions and snapshots.
    Transactions(Vec<TransactionMessage>),
    /// Between cores: a message about the repair of a corrupt replica.
    Repair(floe_shard::RepairMessage),
    /// Between cores: the sender's latest durable tick.
    Tick {
        /// The sender's directory id.
        directory: [u8; 16],
        tick: Tick,
    },
}

impl ControlMessage {
    /// Encodes one frame. Returns `None` if it would be too long.
    pub fn encode(&self) -> Option<Vec<u8>> {
        codec::encode_archive(FrameKind::Control, self)
    }

    /// Decodes the body of a control frame.
    ///
    /// # Errors
    /// The body is invalid, and its connection should be closed.
    pub fn decode(body: &[u8]) -> Result<Self, CodecError> {
        codec::decode_archive(body)
    }
}

/// A message for a node's operator that explains what the node is waiting for, or why it has no shards.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Notice {
    /// Whether the node cannot work until something else happens. If this is `false`, the node is working but has
    /// no shards.
    pub waits: bool,
    /// The reason, and what to do about it.
    pub text: String,
}

impl Notice {
    #[doc(hidden)]
    pub fn new(waits: bool, text: String) -> Self {
        Self { waits, text }
    }
}

/// An order to compact the replicas that overlap a key range.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct CompactOrder {
    /// A random id.
    pub id: u64,
    pub start: Vec<u8>,
    /// The end of the range. If it is empty, there is no upper bound.
    pub end: Vec<u8>,
}

/// A node's progress with a [`CompactOrder`].
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct CompactionProgress {
    pub replicas: u64,
    /// The first few failures.
    pub failures: Vec<String>,
    pub is_done: bool,
}

/// Changes to a node's settings.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Tune {
    /// The name and the new value of each setting.
    pub changes: Vec<(String, String)>,
    /// Whether this is a dry run, in which the node only validates the changes.
    pub is_dry_run: bool,
}

/// One setting of a running node.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SettingStatus {
    /// The setting's name.
    pub name: String,
    /// The current value.
    pub value: String,
    /// The default value in the node's build.
    pub default: String,
    /// Where the value comes from.
    pub source: SettingSource,
    /// A description of when the setting can be changed.
    pub changes: String,
}

impl SettingStatus {
    #[doc(hidden)]
    pub fn new([name, value, default, changes]: [String; 4], source: SettingSource) -> Self {
        Self { name, value, default, source, changes }
    }
}

/// Where the value of a setting comes from.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub enum SettingSource {
    /// The node was started with this value, which is the default.
    Default,
    /// The node was started with this value, which differs from the default.
    Configuration,
    /// The value has been changed since the node started.
    Tuned,
}

#[cfg(test)]
mod tests;
