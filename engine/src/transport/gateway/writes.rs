//! The fast path for the short writes in a client's frame. They are posted to each core in groups, and share one
//! recipient for their responses.

use super::requests::{PlainOp, translate_routing_error};
use super::{ClientContext, Gateway};
use crate::mailbox::writes::{WRITES_MAX, Writes};
use crate::mailbox::{Recipient, Rerouter};
use crate::node_handle::PARK_NS;
use crate::session::{Session, Ticket};
use floe_core::op::Response;
use floe_core::seam::Misrouted;
use floe_raft::Nanos;
use std::sync::{Arc, Weak};

/// Delivers the responses to a frame's writes to its session. A write's `place` is the index of its ticket.
struct Tickets {
    tickets: Vec<Ticket>,
    session: Arc<Session>,
    gateway: Weak<Gateway>,
}

impl Recipient for Tickets {
    fn receive(&self, place: u32, answer: Response) {
        self.session.finish(self.tickets[place as usize], translate_routing_error(answer, &self.gateway));
    }

    /// Reroutes a batch here. A custom state machine's command is returned to the client, which alone knows its
    /// key.
    fn reroute(self: Arc<Self>, place: u32, misrouted: Misrouted) {
        match self.gateway.upgrade().filter(|gateway| gateway.commands_are_batches) {
            Some(gateway) => gateway.resume(misrouted, Box::new(move |answer| self.receive(place, answer))),
            None => self.receive(place, Response::Rejected(misrouted.rejection)),
        }
    }
}

impl ClientContext {
    /// Admits writes and posts them to their cores, preserving their order per core. Their commands are in `body`.
    /// Leaves `all` empty.
    pub(super) fn post_writes(&self, all: &mut Vec<PlainOp>, body: &[u8], now: Nanos) {
        self.session.begin_all(all, |write| write.ticket);
        if all.is_empty() {
            return;
        }
        let node = &self.gateway.shared;
        let core_of = |write: &PlainOp| usize::from(write.request.shard().core(node.cores));
        // The sort is stable, so the writes for each core keep their order.
        if node.cores > 1 {
            all.sort_by_cached_key(core_of);
        }
        let recipient = Arc::new(Tickets {
            tickets: all.iter().map(|write| write.ticket).collect(),
            session: Arc::clone(&self.session),
            gateway: Arc::downgrade(&self.gateway),
        });

        let mut place = 0;
        while let Some(first) = all.get(place) {
            let core = core_of(first);
            let mut group = Writes::new(recipient.clone(), place as u32, now + PARK_NS);
            group.reserve((all.len() - place).min(WRITES_MAX), first.payload.len());
            while let Some(write) = all.get(place)
                && !group.is_full()
                && core_of(write) == core
            {
                group.push(write.request.shard(), write.deadline, &body[write.payload.clone()]);
                place += 1;
            }
            node.mailboxes[core].post_writes(group);
        }
        all.clear();
    }
}
