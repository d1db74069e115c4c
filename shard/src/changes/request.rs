//! What watches and expiry ask of a shard's leader, and what it replies. The archived layouts are part of protocol 7,
//! and `Sweep` and `Swept` of protocol 8.

// The derive makes types for the variants' fields without carrying the docs over.
#![allow(missing_docs)]

use crate::transaction::{Page, Span};
use bytes::Bytes;
use rkyv::{Archive, Deserialize, Serialize};

/// Most pieces in one poll.
pub const PIECES_MAX: usize = 256;
/// The most that a poll brings which may park. A stream has one of those in each of its shards.
pub const SHORT_REPLY_BYTES: usize = 4 << 10;

/// Keys, and the version up to which a consumer has their changes.
pub type Piece = (Span, u64);

/// What a request waits for.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub enum Patience {
    None,
    /// For the locks on its keys, as a scan does. Their transactions may be acknowledged already.
    Locks,
    /// For a write to its keys: it parks.
    Write,
}

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum ChangesRequest {
    /// The first page of a span. Without rows, that is all of the span.
    Load { span: Span, with_rows: bool, patience: Patience },
    /// What was written since. The pieces are in the order of their keys.
    Poll { pieces: Vec<Piece>, patience: Patience },
    /// A version that no row exceeds, and that rises only with writes.
    LastWrite,
    /// The rows of a span's first page that have at most this version, without their values.
    Expired { span: Span, through: u64 },
    /// Has the leader's node delete those rows for two seconds, with up to `window` batches in flight. The replica
    /// only confirms that it leads, and the node then replies [`Found::Swept`]. It needs cluster version 0.5.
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

    /// `None` = it is one of expiry, which only nodes may send.
    pub fn patience(&self) -> Option<Patience> {
        let (Self::Load { patience, .. } | Self::Poll { patience, .. }) = self else { return None };
        Some(*patience)
    }
}

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct ChangesReply {
    /// The cluster's identity.
    pub origin: u128,
    /// The version of the page, or up to which the poll has looked.
    pub version: u64,
    pub found: Found,
}

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum Found {
    Nothing,
    Page(Page),
    Records {
        records: Bytes,
        has_more: bool,
    },
    /// The changes of these keys are lost. The next poll may find a further gap.
    Gap(Span),
    /// A sweep has not reached the keys in `rest`.
    Swept {
        rest: Option<Span>,
    },
}

// Release 0.4 reads it within a larger archive, so no variant may be larger than `Page`.
const _: () = assert!(size_of::<ArchivedFound>() == 8 + size_of::<<Page as Archive>::Archived>());

impl Found {
    /// What it counts for in byte budgets.
    pub(crate) fn size(&self) -> usize {
        match self {
            Self::Nothing | Self::Swept { .. } => 0,
            Self::Page(page) => page.size(),
            Self::Records { records, .. } => records.len(),
            Self::Gap(span) => span.size(),
        }
    }
}
