//! [`TlsStatus`], and the question for it. The question travels as a read of shard 0, like that for a node's notice. A
//! node without TLS answers it in another way.
//!
//! ```text
//! key of the read:      | "floetls1" |
//! value of the answer:  | "floetls1" | rkyv archive of `TlsStatus` |
//! ```

use floe_shard::ShardId;
use floe_shard::request::{Answer, Consistency, Query, Request, Versioned};
use rkyv::rancor::{Failure, Panic, ResultExt};
use rkyv::util::AlignedVec;
use rkyv::{Archive, Deserialize, Serialize};

const MAGIC: &[u8] = b"floetls1";
/// Seconds before its end from which a certificate is worth a warning.
const SOON_S: i64 = 14 * 24 * 3600;

/// How a node's TLS stands.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TlsStatus {
    /// The serial number of the certificate in use, in hexadecimal.
    pub serial: String,
    /// When that certificate expires, in seconds since 1970.
    pub expires_at: i64,
    /// Whether the node refuses plain text: `tls.required`.
    pub is_required: bool,
    /// Clients that are connected in plain text.
    pub plain_clients: u64,
    /// Why nobody takes the certificate for a new connection: it has expired, or was revoked.
    pub refused: Option<String>,
    /// Why files that have changed aren't in use. The node goes on with the ones before.
    pub unusable: Option<String>,
}

const _: () = assert!(size_of::<ArchivedTlsStatus>() == 56, "the archived layout is the wire format");

impl TlsStatus {
    /// Whether the certificate expires within 14 days, or has expired.
    pub fn expires_soon(&self) -> bool {
        self.expires_at < super::now_s() + SOON_S
    }

    /// The answer to [`question`].
    pub(crate) fn answer(&self) -> Answer {
        let value = [MAGIC, &rkyv::to_bytes::<Panic>(self).always_ok()].concat().into();
        Answer::Value(Some(Versioned { version: 1, value }))
    }

    /// What an answer carries; `None` if the node has no TLS.
    pub(crate) fn of(answer: Answer) -> Option<Self> {
        let Answer::Value(Some(Versioned { value, .. })) = answer else { return None };
        let mut archive = AlignedVec::<16>::new();
        archive.extend_from_slice(value.strip_prefix(MAGIC)?);
        rkyv::from_bytes::<Self, Failure>(&archive).ok()
    }
}

/// Asks a node how its TLS stands.
pub(crate) fn question() -> Request {
    let query = Query::Get { key: MAGIC.into() };
    Request::Read { shard: ShardId::META, range_epoch: 0, query, consistency: Consistency::ANY_AGE }
}
