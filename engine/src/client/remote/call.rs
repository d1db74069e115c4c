//! What a remote client's caller has asked, and what it gets in the end.

use crate::access::mailbox::Slot;
use crate::control::{ControlError, MetaResult};
use crate::meta::MetaRequest;
use floe_shard::{Answer, Request};
use std::sync::Arc;

/// A request, with the slot for what comes of it.
pub(super) enum Call {
    Shard(Request, Arc<Slot>),
    Meta(Box<MetaRequest>, Arc<Slot<MetaResult>>),
}

/// What a caller is to get, once no lock is held.
pub(super) enum Done {
    Answer(Arc<Slot>, Answer),
    Reply(Arc<Slot<MetaResult>>, Box<MetaResult>),
}

impl Call {
    /// The request, if it is one to a shard.
    pub(super) fn request(&self) -> Option<&Request> {
        if let Self::Shard(request, _) = self { Some(request) } else { None }
    }

    /// What the call counts for in byte budgets.
    pub(super) fn size(&self) -> usize {
        self.request().map_or(size_of::<MetaRequest>(), Request::size)
    }

    /// Whether a second copy could have an effect of its own. That of a meta request has none.
    pub(super) fn changes_something(&self) -> bool {
        self.request().is_some_and(|request| !matches!(request, Request::Read { .. }))
    }

    pub(super) fn end(self, answer: Answer) -> Done {
        match self {
            Self::Shard(_, slot) => Done::Answer(slot, answer),
            Self::Meta(_, slot) => Done::Reply(slot, Box::new(Err(ControlError::of_routing(answer)))),
        }
    }
}

/// Gives callers what they wait for. No lock may be held here.
pub(super) fn deliver(all: impl IntoIterator<Item = Done>) {
    for done in all {
        match done {
            Done::Answer(slot, answer) => slot.answer(answer),
            Done::Reply(slot, reply) => slot.answer(*reply),
        }
    }
}
