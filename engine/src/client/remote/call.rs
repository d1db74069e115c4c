//! What a remote client's caller has asked, and what it gets in the end.

use crate::mailbox::Recipient;
use crate::mailbox::completions::Completions;
use bytes::Bytes;
use floe_core::op::{Lane, Op, Reply};
use floe_core::protocol::codec::{PlainAnswer, PlainRequest};
use floe_core::routing::slot::Slot;
use floe_core::seam::Misrouted;
use floe_raft::Nanos;
use floe_shard::{Consistency, Refusal, ShardId};
use std::sync::Arc;

/// The most buffers that are kept for later calls, and the most bytes in each.
const SPARES_MAX: usize = 4096;
const SPARE_BYTES_MAX: usize = 512;

/// A request, and where its outcome goes.
pub(super) enum Call {
    Plain(PlainCall),
    Op(Box<Op>, Arc<Slot>),
}

/// A get, a put or a delete, with its place in a block of completions.
pub(super) struct PlainCall {
    pub(super) request: PlainRequest,
    /// The key or the command.
    pub(super) payload: Vec<u8>,
    pub(super) block: Arc<Completions>,
    pub(super) place: u32,
}

/// What a caller is to get, once no lock is held.
pub(super) enum Done {
    Succeeded(Arc<Completions>, u32, PlainAnswer),
    /// Any other end of a plain call.
    Ended(Arc<Completions>, u32, Box<Reply>),
    /// A plain call goes on by another route.
    Misrouted(Arc<Completions>, u32, Box<Misrouted>),
    Answer(Arc<Slot>, Box<Reply>),
}

impl Call {
    /// The shard that is asked; `None` if any node will do.
    pub(super) fn shard(&self) -> Option<ShardId> {
        match self {
            Self::Plain(call) => Some(call.request.shard()),
            Self::Op(request, _) => Some(request.shard()).filter(|shard| *shard != ShardId::META),
        }
    }

    pub(super) fn lane(&self) -> Lane {
        if let Self::Op(op, _) = self { op.lane() } else { Lane::Shard }
    }

    /// What the call counts for in byte budgets.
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

    /// Whether a second copy could have an effect of its own.
    pub(super) fn changes_something(&self) -> bool {
        match self {
            Self::Plain(call) => matches!(call.request, PlainRequest::Write { .. }),
            Self::Op(request, _) => request.changes_something(),
        }
    }

    /// Whether a working node could give this answer.
    pub(super) fn accepts(&self, answer: &Reply) -> bool {
        match self {
            // The payload matters only if a command wants a reply, and no plain one does.
            Self::Plain(call) => Op::from(call.request.with(Bytes::new())).accepts(answer),
            Self::Op(request, _) => request.accepts(answer),
        }
    }

    /// Whether this is a plain call, and the answer is that of its success.
    pub(super) fn succeeds_by(&self, answer: &PlainAnswer) -> bool {
        let Self::Plain(call) = self else { return false };
        matches!(call.request, PlainRequest::Get { .. }) == matches!(answer, PlainAnswer::Value(_))
    }

    /// Ends this copy of a call that lasts until `deadline`.
    pub(super) fn end(self, answer: Reply, deadline: Nanos) -> Done {
        match (self, answer) {
            (
                Self::Plain(PlainCall { request, payload, block, place }),
                Reply::Refused(refusal @ (Refusal::WrongEpoch { .. } | Refusal::NoSuchShard { .. })),
            ) => {
                let request = request.with(payload.into()).into();
                Done::Misrouted(block, place, Box::new(Misrouted { request, deadline, refusal }))
            }
            (Self::Plain(call), answer) => Done::Ended(call.block, call.place, Box::new(answer)),
            (Self::Op(_, slot), answer) => Done::Answer(slot, Box::new(answer)),
        }
    }
}

/// The payload buffers of plain calls that are over. With them, a steady load allocates nothing per call.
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

/// Gives callers what they wait for. No lock may be held here.
pub(super) fn deliver(all: impl IntoIterator<Item = Done>) {
    let (mut all, mut wakers) = (all.into_iter().peekable(), Vec::new());
    while let Some(done) = all.next() {
        match done {
            Done::Succeeded(block, place, answer) => {
                let is_same =
                    |next: &Done| matches!(next, Done::Succeeded(of, ..) if Arc::ptr_eq(of, &block));
                let others = std::iter::from_fn(|| match all.next_if(is_same)? {
                    Done::Succeeded(_, place, answer) => Some((place, answer)),
                    _ => None,
                });
                block.receive_all([(place, answer)].into_iter().chain(others), &mut wakers);
            }
            Done::Ended(block, place, answer) => block.receive(place, *answer),
            Done::Misrouted(block, place, misrouted) => block.reroute(place, *misrouted),
            Done::Answer(slot, answer) => slot.answer(*answer),
        }
    }
}
