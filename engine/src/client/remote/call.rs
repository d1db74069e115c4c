//! What a remote client's caller has asked, and what it gets in the end.

use crate::mailbox::Recipient;
use crate::mailbox::completions::Completions;
use bytes::Bytes;
use floe_core::placement::MetaRequest;
use floe_core::protocol::codec::{PlainAnswer, PlainRequest, check_protocol};
use floe_core::protocol::control::{CONTROL_VERSION, ControlError, MetaResult};
use floe_core::protocol::transaction::{TransactionRequest, TransactionResult, result_of};
use floe_core::routing::slot::Slot;
use floe_core::seam::Misrouted;
use floe_raft::Nanos;
use floe_shard::{Answer, NodeId, Refusal, Request, ShardId};
use std::sync::Arc;

/// The most buffers that are kept for later calls, and the most bytes in each.
const SPARES_MAX: usize = 4096;
const SPARE_BYTES_MAX: usize = 512;

/// A request, and where its outcome goes.
pub(super) enum Call {
    Plain(PlainCall),
    Shard(Box<Request>, Arc<Slot>),
    Meta(Box<MetaRequest>, Arc<Slot<MetaResult>>),
    Transaction(Box<TransactionRequest>, Arc<Slot<TransactionResult>>),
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
    Ended(Arc<Completions>, u32, Box<Answer>),
    /// A plain call goes on by another route.
    Misrouted(Arc<Completions>, u32, Box<Misrouted>),
    Answer(Arc<Slot>, Box<Answer>),
    Reply(Arc<Slot<MetaResult>>, Box<MetaResult>),
    Result(Arc<Slot<TransactionResult>>, Box<TransactionResult>),
}

impl Call {
    /// The shard that is asked; `None` if any node will do.
    pub(super) fn shard(&self) -> Option<ShardId> {
        match self {
            Self::Plain(call) => Some(call.request.shard()),
            Self::Shard(request, _) => Some(request.shard()),
            Self::Meta(..) => None,
            Self::Transaction(request, _) => Some(request.shard()).filter(|shard| *shard != ShardId::META),
        }
    }

    /// Refuses a call that a node with this protocol doesn't know.
    pub(super) fn check_protocol(&self, node: NodeId, protocol: u16) -> Result<(), Refusal> {
        match self {
            Self::Shard(request, _) => check_protocol(request, node, protocol),
            Self::Transaction(..) if protocol < CONTROL_VERSION => Err(Refusal::Unavailable {
                reason: format!("node {} runs a release without transactions: upgrade it", node.0),
            }),
            Self::Meta(request, _) if !request.fits(protocol) => Err(Refusal::Unavailable {
                reason: format!("node {} runs an older release: upgrade it", node.0),
            }),
            _ => Ok(()),
        }
    }

    /// What the call counts for in byte budgets.
    pub(super) fn size(&self) -> usize {
        match self {
            Self::Plain(call) => PlainRequest::size(&call.payload),
            Self::Shard(request, _) => request.size(),
            Self::Meta(..) => size_of::<MetaRequest>(),
            Self::Transaction(request, _) => request.size(),
        }
    }

    /// Whether a second copy could have an effect of its own. That of a meta request has none.
    pub(super) fn changes_something(&self) -> bool {
        match self {
            Self::Plain(call) => matches!(call.request, PlainRequest::Write { .. }),
            Self::Shard(request, _) => !matches!(**request, Request::Read { .. }),
            Self::Meta(..) => false,
            Self::Transaction(request, _) => matches!(**request, TransactionRequest::Transact(_)),
        }
    }

    /// Whether a working node could give this answer.
    pub(super) fn accepts(&self, answer: &Answer) -> bool {
        match self {
            // The payload matters only if a command wants a reply, and no plain one does.
            Self::Plain(call) => call.request.with(Bytes::new()).accepts(answer),
            Self::Shard(request, _) => request.accepts(answer),
            Self::Meta(..) | Self::Transaction(..) => true,
        }
    }

    /// Whether this is a plain call, and the answer is that of its success.
    pub(super) fn succeeds_by(&self, answer: &PlainAnswer) -> bool {
        let Self::Plain(call) = self else { return false };
        matches!(call.request, PlainRequest::Get { .. }) == matches!(answer, PlainAnswer::Value(_))
    }

    /// Ends this copy of a call that lasts until `deadline`.
    pub(super) fn end(self, answer: Answer, deadline: Nanos) -> Done {
        match (self, answer) {
            (
                Self::Plain(PlainCall { request, payload, block, place }),
                Answer::Refused(refusal @ (Refusal::WrongEpoch { .. } | Refusal::NoSuchShard { .. })),
            ) => {
                let request = request.with(payload.into());
                Done::Misrouted(block, place, Box::new(Misrouted { request, deadline, refusal }))
            }
            (Self::Plain(call), answer) => Done::Ended(call.block, call.place, Box::new(answer)),
            (Self::Shard(_, slot), answer) => Done::Answer(slot, Box::new(answer)),
            (Self::Transaction(_, slot), answer) => Done::Result(slot, Box::new(result_of(answer))),
            (Self::Meta(_, slot), answer) => {
                Done::Reply(slot, Box::new(Err(ControlError::of_routing(answer))))
            }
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
            Done::Reply(slot, reply) => slot.answer(*reply),
            Done::Result(slot, result) => slot.answer(*result),
        }
    }
}
