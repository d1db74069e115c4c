//! The control plane: what a node is asked besides reads and writes, and what it replies.
//!
//! From protocol 6 on, a [`ControlMessage`] travels in a frame of kind 3, as one rkyv archive. The archived layouts are
//! part of the protocol. `legacy.rs` has the older encoding, as a read of shard 0.

pub(crate) mod legacy;
pub(crate) mod listing;

use self::listing::{Listing, Lookup};
use crate::codec::{self, CodecError, FrameKind};
use crate::config::DriverKind;
use crate::meta::{MetaRequest, Reply};
use crate::tls::{TlsStatus, TrustStatus};
use floe_raft::Nanos;
use rkyv::{Archive, Deserialize, Serialize};

/// What a node is asked.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
#[allow(clippy::large_enum_variant, reason = "control requests are rare")]
pub(crate) enum ControlRequest {
    /// What should the node's operator know?
    Notice,
    /// How does the node's TLS stand?
    Tls,
    /// The node is to change settings.
    Tune(Tune),
    /// A request about the cluster. The node passes most of them on to the meta shard's leader.
    Meta(MetaRequest),
    /// Which driver does the node run on?
    Driver,
}

/// The reply to a [`ControlRequest`].
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
#[allow(clippy::large_enum_variant, reason = "control replies are rare")]
pub(crate) enum ControlReply {
    /// `None` = the node has nothing to say.
    Notice(Option<Notice>),
    /// `None` = the node has no TLS. The archive of a [`TlsStatus`] has a released layout, without its `trust`.
    Tls(Option<(TlsStatus, TrustStatus)>),
    /// The settings in force after a [`Tune`].
    Settings(Vec<SettingStatus>),
    /// The reply to a request about the cluster.
    Meta(Reply),
    /// Surely not done, for this reason.
    Refused(String),
    /// Surely not done: the client's certificate lacks what the text names.
    Denied(String),
    /// Surely not done: the cluster has no meta shard while a node runs an older release.
    NoMetaShard,
    /// The meta shard hasn't answered, for this reason. A change may have been made.
    Unanswered(String),
    /// `None` = the node runs an older release, which doesn't say.
    Driver(Option<DriverKind>),
}

/// What a control frame carries.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
#[allow(clippy::large_enum_variant, reason = "control messages are rare")]
pub(crate) enum ControlMessage {
    /// The sender chooses `id`, and waits for `remaining_ns`.
    Request { id: u64, remaining_ns: Nanos, request: ControlRequest },
    /// The reply to the request with this `id`.
    Reply { id: u64, reply: ControlReply },
    /// A client asks for a part of what a node knows. Any certificate allows that.
    Lookup(Lookup),
    /// A node's reply to a lookup.
    Listing(Listing),
}

impl ControlMessage {
    /// Encodes one frame; `None` if it would be too long.
    pub(crate) fn encode(&self) -> Option<Vec<u8>> {
        codec::encode_archive(FrameKind::Control, self)
    }

    /// Decodes the body of a control frame.
    pub(crate) fn decode(body: &[u8]) -> Result<Self, CodecError> {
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

/// Changes of a node's settings.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub(crate) struct Tune {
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
