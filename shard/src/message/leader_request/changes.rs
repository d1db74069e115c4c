//! The requests that watches and expiry send to a shard's leader, and their responses. The archived layouts are
//! part of the protocol.

// The rkyv derive generates types for the fields of variants, but does not copy their documentation.
#![allow(missing_docs)]

use super::transaction::Page;
use crate::message::command::transaction::Span;
use bytes::Bytes;
use rkyv::{Archive, Deserialize, Serialize};

/// The maximum number of pieces in one poll.
pub const PIECES_MAX: usize = 256;
/// The size limit for the response to a poll that may park. It is small because a stream has one such poll in each
/// of its shards.
pub const SHORT_RESPONSE_BYTES: usize = 4 << 10;

/// A span, and the version up to which a consumer has its changes.
pub type PollPiece = (Span, u64);

/// What a request may wait for.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub enum WaitPolicy {
    None,
    /// It waits for the locks on its keys, as a scan does, because their transactions may already be acknowledged.
    Locks,
    /// It is a long poll: if there are no changes, it *parks* until one of its keys is written.
    Write,
}

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum ChangesRequest {
    /// Reads the first page of a span, with its version. Without `with_rows`, the page is empty and covers the
    /// whole span.
    Load { span: Span, with_rows: bool, wait_policy: WaitPolicy },
    /// Reads the changes above the version of each piece. The pieces must be sorted by key.
    Poll { pieces: Vec<PollPiece>, wait_policy: WaitPolicy },
    /// Returns a version that no row exceeds, and that does not rise while the shard is idle.
    LastWrite,
    /// Returns the keys and versions of the rows in a span's first page whose version is at most `through`.
    Expired { span: Span, through: u64 },
    /// Makes the leader's node delete such rows for two seconds, with up to `window` batches in flight. The replica
    /// only confirms that it leads, and the node then responds with [`ChangesFound::Swept`]. Requires cluster version
    /// 0.5.
    Sweep { span: Span, through: u64, window: u32 },
}

impl ChangesRequest {
    pub fn spans(&self) -> impl Iterator<Item = &Span> {
        let (span, pieces) = match self {
            Self::Load { span, .. } | Self::Expired { span, .. } | Self::Sweep { span, .. } => {
                (Some(span), &[][..])
            }
            Self::Poll { pieces, .. } => (None, &pieces[..]),
            Self::LastWrite => (None, &[][..]),
        };
        span.into_iter().chain(pieces.iter().map(|(span, _)| span))
    }

    /// Returns `None` for the requests of expiry, which only nodes may send.
    pub fn wait_policy(&self) -> Option<WaitPolicy> {
        let (Self::Load { wait_policy, .. } | Self::Poll { wait_policy, .. }) = self else { return None };
        Some(*wait_policy)
    }
}

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct ChangesResponse {
    /// The cluster's identity.
    pub origin: u128,
    /// The version of the page, or the version up to which the poll has searched.
    pub version: u64,
    pub found: ChangesFound,
}

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum ChangesFound {
    Nothing,
    Page(Page),
    Records {
        records: Bytes,
        has_more: bool,
    },
    /// Changes to these keys are no longer available. The next poll may report another gap.
    Gap(Span),
    /// The result of a sweep. `rest` holds the keys that it has not reached.
    Swept {
        rest: Option<Span>,
    },
}

// This type is inside a larger archive, so its size is part of the protocol: no variant may be larger than `Page`.
const _: () = assert!(size_of::<ArchivedChangesFound>() == 8 + size_of::<<Page as Archive>::Archived>());

impl ChangesFound {
    /// The size that counts against byte budgets.
    pub(crate) fn size(&self) -> usize {
        match self {
            Self::Nothing | Self::Swept { .. } => 0,
            Self::Page(page) => page.size(),
            Self::Records { records, .. } => records.len(),
            Self::Gap(span) => span.size(),
        }
    }
}
