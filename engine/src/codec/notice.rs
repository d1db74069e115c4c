//! A node's notice to its operator, and the question for it. The question travels as a read of shard 0 under range
//! epoch 0, which the meta shard never has.

use bytes::Bytes;
use floe_shard::ShardId;
use floe_shard::request::{Answer, Consistency, Query, Request, Versioned};

/// A read of this shard under range epoch 0 asks the node about itself.
pub(crate) const NODE: ShardId = ShardId(0);

/// A notice to a node's operator: what the node waits for, or why it has no shards.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Notice {
    /// Whether the node waits for something before it can work. If not, it merely has no shards.
    pub waits: bool,
    /// The reason, and what to do.
    pub text: String,
}

/// Asks a node how far its founding is. A client gets the notice to the operator as the answer.
pub(crate) fn question() -> Request {
    let query = Query::Get { key: Bytes::new() };
    Request::Read { shard: NODE, range_epoch: 0, query, consistency: Consistency::ANY_AGE }
}

/// Encodes the notice as the answer to a client's question.
pub(crate) fn encode_notice(notice: Option<Notice>) -> Answer {
    let said = |Notice { waits, text }| Versioned { version: 1 + u64::from(waits), value: text.into() };
    Answer::Value(notice.map(said))
}

/// Decodes an answer of [`encode_notice`]. `None` if there is no notice, or if the answer is another one: older builds
/// know no notices.
pub(crate) fn decode_notice(answer: Answer) -> Option<Notice> {
    let Answer::Value(Some(Versioned { version, value })) = answer else { return None };
    Some(Notice { waits: version > 1, text: String::from_utf8_lossy(&value).into_owned() })
}
