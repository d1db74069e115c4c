//! The control plane: everything that a node is asked besides reads and writes of shards, and what it replies.
//!
//! A [`ControlMessage`] travels in a frame of kind 3, as one rkyv archive. The archived layouts are part of protocol 6.
//! Older peers and clients know no such frames, and `v5.rs` translates for them.
//!
//! A new request needs a variant here, an arm in `transport/gateway/control.rs` (who may ask, and the reply to a
//! client), an arm in `worker/inbox.rs` (the reply to a peer's core), and a call in `client/remote/connector.rs`.

pub mod check;
mod driver_kind;
pub mod figures;
pub mod listing;
mod tls;

pub use crate::op::{ControlError, MetaResult};
pub use driver_kind::DriverKind;
pub use tls::{CertificateInfo, TrustInfo};

use self::check::{CheckReply, CheckStep};
use self::listing::{Listing, Lookup};
use crate::boot_record::Stage;
use crate::error::ClusterError;
use crate::placement::recovery::{Losses, RecoveryReply, RecoveryRequest};
use crate::placement::{MetaReply, MetaRequest};
use crate::protocol::codec;
use crate::protocol::codec::{CodecError, FrameKind};
use crate::protocol::transaction::{ContendedKey, HeldCheckpoints, LockedKey, TransactionMessage};
use floe_raft::Nanos;
use rkyv::{Archive, Deserialize, Serialize};

/// The first protocol version with control frames.
pub const CONTROL_VERSION: u16 = 6;

/// What a node is asked.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
#[allow(clippy::large_enum_variant, reason = "control requests are rare")]
pub enum ControlRequest {
    /// What should the node's operator know?
    Notice,
    /// What is the state of the node's TLS?
    Tls,
    /// Which driver does the node run on?
    Driver,
    /// The node is to change settings.
    Tune(Tune),
    /// A request about the cluster. The node passes most of them on to the placement driver.
    Meta(MetaRequest),
    /// Between cores: how far is the node with founding the cluster?
    Founding,
    /// Between cores: which descriptors has the node's routing table learned, after the first so many?
    Ranges(u64),
    /// Which keys stay locked in the shards that the node leads?
    LockedKeys,
    /// An operator recovers the cluster, and this node is a survivor.
    Recover(RecoveryRequest),
    /// Which members isn't the node connected to?
    Absent,
    /// Which checkpoints of a backup does the node hold? From protocol 7.
    Checkpoints,
    /// The asker knows of these lost nodes. Which does the node know of? Since protocol 7.
    Losses(Box<Losses>),
    /// A step of the check with this id, which compares replicas.
    Check(u128, CheckStep),
    /// The node is to merge the tables of some replicas. It is asked until it is done.
    Compact(CompactOrder),
    /// At which keys do transactions wait in line? Since protocol 7.
    ContendedKeys,
    /// How busy is the node? Since protocol 7.
    Figures,
}

impl ControlRequest {
    /// Whether a node of this protocol may be sent the request: see [`MetaRequest::fits`].
    pub fn fits(&self, protocol: u16) -> bool {
        match self {
            Self::Meta(request) => request.fits(protocol),
            Self::Checkpoints
            | Self::Losses(_)
            | Self::Check(..)
            | Self::Compact(_)
            | Self::ContendedKeys
            | Self::Figures => protocol >= crate::placement::PROTOCOL_0_4,
            _ => true,
        }
    }
}

/// The reply to the [`ControlRequest`] of the same name.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
#[allow(clippy::large_enum_variant, reason = "control replies are rare")]
pub enum ControlReply {
    /// `None` = the node has nothing to say.
    Notice(Option<Notice>),
    /// `None` = the node has no TLS.
    Tls(Option<(CertificateInfo, TrustInfo)>),
    /// The driver in use.
    Driver(DriverKind),
    /// The settings in force afterwards, or why the changes are refused.
    Tune(Result<Vec<SettingStatus>, String>),
    /// What the placement driver, or the node in its place, has replied.
    Meta(MetaReply),
    /// The node's stage, and a checksum of the settings that it founds with. The first release tells no checksum.
    Founding(Stage, Option<u64>),
    /// How many descriptors the asker has been told by now, and the new ones, encoded.
    Ranges(u64, Vec<Vec<u8>>),
    /// Some of them, if there are many.
    LockedKeys(Vec<LockedKey>),
    /// What the survivor has, or has done.
    Recover(RecoveryReply),
    /// Each with the time for which it has been away.
    Absent(Vec<(u64, std::time::Duration)>),
    /// `None` = it holds none.
    Checkpoints(Option<HeldCheckpoints>),
    /// The later one of both lists. A node that doesn't trust the asker with that tells its own.
    Losses(Box<Losses>),
    /// How far the node is.
    Check(CheckReply),
    /// How far the node is.
    Compact(Compacted),
    /// The most contended one comes first.
    ContendedKeys(Vec<ContendedKey>),
    /// Its counts, and the load of its cores.
    Figures(Box<figures::NodeFigures>),
}

#[doc(hidden)]
impl From<ControlError> for ClusterError {
    fn from(error: ControlError) -> Self {
        match error {
            ControlError::Refused(reason) => Self::Refused(reason),
            ControlError::Denied(reason) => Self::Denied(reason),
            ControlError::Unsupported => {
                Self::Refused("the meta shard's leader doesn't know this question: upgrade its node".into())
            }
            ControlError::NoMetaShard => {
                Self::NoMetaShard("a node runs an older release; upgrade all nodes".into())
            }
            ControlError::NotLeader(_) => Self::Unanswered(ControlError::NO_LEADER.into()),
            ControlError::Unavailable(reason) | ControlError::Unanswered(reason) => Self::Unanswered(reason),
        }
    }
}

/// What a control frame carries.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
#[allow(clippy::large_enum_variant, reason = "control messages are rare")]
pub enum ControlMessage {
    /// A request.
    Request {
        /// The sender's number for it.
        id: u64,
        /// How long the sender waits.
        remaining_ns: Nanos,
        /// What is asked.
        request: ControlRequest,
    },
    /// What came of the request with this id.
    Reply(u64, Result<ControlReply, ControlError>),
    /// A client asks for a part of what a node knows. Any certificate allows that.
    Lookup(Lookup),
    /// A node's reply to a lookup.
    Listing(Listing),
    /// The sender stops. It has answered every request that it took; all others, and all that come later, are refused.
    Farewell,
    /// Requests and replies of transactions and snapshots.
    Transactions(Vec<TransactionMessage>),
    /// Between cores, from protocol 7 on: about the repair of a damaged replica.
    Repair(floe_shard::RepairMessage),
}

impl ControlMessage {
    /// Encodes one frame; `None` if it would be too long.
    pub fn encode(&self) -> Option<Vec<u8>> {
        codec::encode_archive(FrameKind::Control, self)
    }

    /// Decodes the body of a control frame.
    ///
    /// # Errors
    /// Names what is wrong; the connection that it came from should be closed.
    pub fn decode(body: &[u8]) -> Result<Self, CodecError> {
        codec::decode_archive(body)
    }
}

/// A notice to a node's operator: what the node waits for, or why it has no shards.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Notice {
    /// Whether the node waits for something before it can work. If not, it merely has no shards.
    pub waits: bool,
    /// The reason, and what to do.
    pub text: String,
}

impl Notice {
    #[doc(hidden)]
    pub fn new(waits: bool, text: String) -> Self {
        Self { waits, text }
    }
}

/// An order to compact the replicas that have keys of a range.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct CompactOrder {
    /// A random number.
    pub id: u64,
    pub start: Vec<u8>,
    /// Empty = there is none.
    pub end: Vec<u8>,
}

/// What a node has done of a [`CompactOrder`].
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct Compacted {
    pub replicas: u64,
    /// The first few.
    pub failures: Vec<String>,
    pub is_done: bool,
}

/// Changes of a node's settings.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Tune {
    /// Names and values.
    pub changes: Vec<(String, String)>,
    /// The node only checks the changes.
    pub is_trial: bool,
}

/// One setting of a running node.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SettingStatus {
    /// The setting's name.
    pub name: String,
    /// The value in force.
    pub value: String,
    /// The default of the node's build.
    pub default: String,
    /// Where the value comes from.
    pub source: SettingSource,
    /// When the setting may change, in words.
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
    /// The node was started with this value, and it is the default.
    Default,
    /// The node was started with this value, and it isn't the default.
    Configuration,
    /// The node was started with another value.
    Tuned,
}

#[cfg(test)]
mod tests;
