//! The size of a scan's pages, and what its lowest byte says.
//!
//! `Query::Scan` is released and can't get a field. So an odd `bytes_max` says that the client takes resume markers,
//! and one odd lowest byte says that it wants keys only. An older node ignores the second, and sends the values.

use bytes::Bytes;
use floe_shard::{Answer, Query, Request};

/// Most bytes of rows in one page.
pub const PAGE_BYTES_MAX: u32 = 1 << 20;
/// No released client sends this lowest byte.
const KEYS_ONLY: u32 = 0xA5;

/// The `bytes_max` for pages of at most `bytes`, or of 256 bytes if `bytes` is less.
pub fn encode(bytes: u32, is_keys_only: bool) -> u32 {
    (bytes.max(256) - 256) & !0xFF | if is_keys_only { KEYS_ONLY } else { 0xFF }
}

/// Whether the request is a scan that wants no values.
pub fn is_keys_only(request: &Request) -> bool {
    matches!(request, Request::Read { query: Query::Scan { bytes_max, .. }, .. } if bytes_max & 0xFF == KEYS_ONLY)
}

/// Empties the values of a page that is about to leave the node.
pub fn drop_values(answer: &mut Answer) {
    if let Answer::Rows { rows, .. } = answer {
        rows.iter_mut().for_each(|row| row.value.value = Bytes::new());
    }
}
