//! Some causes of failure have no code on the wire, because the released messages cannot gain variants. They travel
//! as a fixed text, which must therefore never be reworded.
//!
//! | text | cause | decoded by |
//! |---|---|---|
//! | `NODE_STOPPED` | the node has stopped | [`decode_refusal`] |
//! | `NEEDS_VERSION_0_5` | a write needs a newer cluster version | [`decode_refusal`] |
//! | `LOST_NODE_TEXT` | a recovery has declared the node lost | [`is_about_lost_node`] |
//! | `UNSUPPORTED` | an older placement driver does not know the request | `v5::decode_reply` |

use crate::op::{NODE_STOPPED, Reply};
use crate::placement::recovery::LOST_NODE_TEXT;
use floe_shard::Refusal;

/// The reason for rejecting a write that releases before 0.5 cannot apply.
pub const NEEDS_VERSION_0_5: &str = "mutations, appends, and more than 256 range deletes need cluster version 0.5: \
                                     run `floe upgrade finish`";

/// Restores [`Refusal::Stopped`] and [`Refusal::Disabled`] in a reply that a client has received from a node.
#[inline]
pub fn decode_refusal(reply: Reply) -> Reply {
    match reply {
        Reply::Refused(Refusal::Unavailable { reason }) if reason == NODE_STOPPED => {
            Reply::Refused(Refusal::Stopped)
        }
        Reply::Refused(Refusal::Unavailable { reason }) if reason == NEEDS_VERSION_0_5 => {
            Reply::Refused(Refusal::Disabled { reason })
        }
        other => other,
    }
}

/// Whether the message of a failed handshake says that a recovery has declared the node lost.
pub fn is_about_lost_node(message: &str) -> bool {
    message.contains(LOST_NODE_TEXT)
}
