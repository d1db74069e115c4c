//! A remote client's pending calls, and the delivery of their results.
//!
//! Results are collected as `CallResult` values while the request table is locked, and `deliver` wakes the callers
//! after the lock is released.

use crate::mailbox::Recipient;
use crate::mailbox::completions::Completions;
use bytes::Bytes;
use floe_core::op::{HolderRequest, Op, OpClass, Response};
use floe_core::protocol::codec::{PlainRequest, PlainResponse, UnlockedGet};
use floe_core::routing::slot::Slot;
use floe_core::seam::Misrouted;
use floe_raft::Nanos;
use floe_shard::transaction::SmallBytes;
use floe_shard::{Consistency, Rejection, ShardId};
use std::sync::Arc;

/// The maximum number of buffers that are kept for reuse, and the maximum capacity of each.
const SPARES_MAX: usize = 4096;
const SPARE_BYTES_MAX: usize = 512;

/// A request, and where to deliver its result.
pub(super) enum Call {
    Plain(PlainCall),
    Op(Box<Op>, Arc<Slot>),
}

/// A short get, put or delete, with its position in a shared block of completions.
pub(super) struct PlainCall {
    pub(super) request: PlainRequest,
    /// The key or the command.
    pub(super) payload: Vec<u8>,
    pub(super) block: Arc<Completions>,
    pub(super) place: u32,
}

/// A result that is ready to be delivered once no lock is held.
pub(super) enum CallResult {
    Succeeded(Arc<Completions>, u32, PlainResponse),
    /// Any other result of a plain call.
    Ended(Arc<Completions>, u32, Box<Response>),
    /// A plain call was sent to the wrong shard, and has to be routed again.
    Misrouted(Arc<Completions>, u32, Box<Misrouted>),
    Response(Arc<Slot>, Box<Response>),
}

impl Call {
    /// The target shard, or `None` if any node can serve the call.
    pub(super) fn shard(&self) -> Option<ShardId> {
        match self {
            Self::Plain(call) => Some(call.request.shard()),
            Self::Op(request, _) => Some(request.shard()).filter(|shard| *shard != ShardId::META),
        }
    }

    pub(super) fn class(&self) -> OpClass {
        if let Self::Op(op, _) = self { op.class() } else { OpClass::Shard }
    }

    /// The size that counts against byte budgets.
    pub(super) fn size(&self) -> usize {
        match self {
            Self::Plain(call) => PlainRequest::size(&call.payload),
            Self::Op(request, _) => request.size(),
        }
    }

    pub(super) fn is_stale_read(&self) -> bool {
        match self {
            Self::Plain(call) => {
                matches!(call.request, PlainRequest::Get { consistency: Consistency::Stale { .. }, .. })
            }
            Self::Op(request, _) => matches!(request.consistency(), Some(Consistency::Stale { .. })),
        }
    }

    /// Whether the call has side effects, so that it must not be resent once it may have been executed.
    pub(super) fn changes_something(&self) -> bool {
        match self {
            Self::Plain(call) => matches!(call.request, PlainRequest::Write { .. }),
            Self::Op(request, _) => request.has_side_effects(),
        }
    }

    /// Whether the call releases a snapshot that the application has dropped.
    pub(super) fn is_snapshot_release(&self) -> bool {
        matches!(self, Self::Op(op, _) if matches!(**op, Op::Holder(_, HolderRequest::Release(_))))
    }

    /// Whether a correct node could give this response.
    pub(super) fn accepts(&self, answer: &Response) -> bool {
        match self {
            // The payload matters only if a command wants a response, and no plain one does.
            Self::Plain(call) => call.request.with(Bytes::new()).accepts(answer),
            Self::Op(request, _) => request.accepts(answer),
        }
    }

    /// Whether this is a plain call, and the response is a success of the matching kind.
    pub(super) fn is_matching_success(&self, answer: &PlainResponse) -> bool {
        let Self::Plain(call) = self else { return false };
        matches!(call.request, PlainRequest::Get { .. }) == matches!(answer, PlainResponse::Value(_))
    }

    /// The key, if this is a transaction's get whose response may be a short row, which does not repeat the key.
    pub(super) fn unlocked_key(&self) -> Option<SmallBytes> {
        let Self::Op(op, _) = self else { return None };
        UnlockedGet::of(op).map(|(_, key)| key.clone())
    }

    /// Completes the call with a response. A plain call with an outdated route is handed back for rerouting, and
    /// keeps its `deadline`.
    pub(super) fn end(self, answer: Response, deadline: Nanos) -> CallResult {
        match (self, answer) {
            (
                Self::Plain(PlainCall { request, payload, block, place }),
                Response::Rejected(
                    rejection @ (Rejection::WrongEpoch { .. } | Rejection::NoSuchShard { .. }),
                ),
            ) => {
                let request = request.with(payload.into());
                CallResult::Misrouted(block, place, Box::new(Misrouted { request, deadline, rejection }))
            }
            (Self::Plain(call), answer) => CallResult::Ended(call.block, call.place, Box::new(answer)),
            (Self::Op(_, slot), answer) => CallResult::Response(slot, Box::new(answer)),
        }
    }
}

/// The payload buffers of finished plain calls. Reusing them means that a steady load allocates nothing per call.
#[derive(Default)]
pub(super) struct SpareBuffers(Vec<Vec<u8>>);

impl SpareBuffers {
    /// An empty buffer.
    pub(super) fn take(&mut self) -> Vec<u8> {
        self.0.pop().unwrap_or_default()
    }

    pub(super) fn give_back(&mut self, mut buffer: Vec<u8>) {
        if self.0.len() < SPARES_MAX && buffer.capacity() <= SPARE_BYTES_MAX {
            buffer.clear();
            self.0.push(buffer);
        }
    }
}

/// Delivers results and wakes the callers. No lock may be held.
pub(super) fn deliver(all: impl IntoIterator<Item = CallResult>) {
    let mut all = all.into_iter().peekable();
    let mut wakers = Vec::new();
    while let Some(done) = all.next() {
        match done {
            CallResult::Succeeded(block, place, answer) => {
                // Consecutive successes for the same block are delivered in one call.
                let is_same = |next: &CallResult| match next {
                    CallResult::Succeeded(next_block, ..) => Arc::ptr_eq(next_block, &block),
                    _ => false,
                };
                let others = std::iter::from_fn(|| match all.next_if(is_same)? {
                    CallResult::Succeeded(_, place, answer) => Some((place, answer)),
                    _ => None,
                });
                block.receive_all([(place, answer)].into_iter().chain(others), &mut wakers);
            }
            CallResult::Ended(block, place, answer) => block.receive(place, *answer),
            CallResult::Misrouted(block, place, misrouted) => block.reroute(place, *misrouted),
            CallResult::Response(slot, answer) => slot.answer(*answer),
        }
    }
}
