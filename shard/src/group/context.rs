//! [`ReplicaContext`] is what a replica lends to one of the components in its [`PendingWork`] for the duration of a call.
//!
//! Through it, a component cannot reach the other components, and cannot change the log or the descriptor. It
//! returns what the replica has to do instead.

use super::work::PendingWork;
use super::{Replica, SystemState};
use crate::descriptor::Descriptor;
use crate::machine::{StateMachine, StateView};
use crate::outbox::TurnOutbox;
use floe_raft::{Lazy, Mark, Nanos, Raft};

pub(crate) struct ReplicaContext<'a> {
    pub(crate) now: Nanos,
    pub(crate) raft: &'a Raft,
    pub(crate) is_leading: bool,
    pub(crate) applied: Mark,
    pub(crate) published_by: Nanos,
    pub(crate) last_write: &'a mut u64,
    pub(crate) descriptor: &'a Descriptor,
    pub(crate) machine: &'a mut dyn StateMachine,
    pub(crate) system: &'a mut Lazy<SystemState>,
    pub(crate) outbox: &'a mut TurnOutbox,
}

impl<'a> ReplicaContext<'a> {
    pub(crate) fn of(
        replica: &'a mut Replica,
        now: Nanos,
        outbox: &'a mut TurnOutbox,
    ) -> (Self, &'a mut Lazy<PendingWork>) {
        let is_leading = replica.is_leading();
        let applied = replica.applied;
        let applied_by = replica.published_by;
        let Replica { raft, descriptor, machine, system, work, last_write, .. } = replica;
        let machine = &mut **machine;
        let context = Self {
            now,
            raft,
            is_leading,
            applied,
            published_by: applied_by,
            last_write,
            descriptor,
            machine,
            system,
            outbox,
        };
        (context, work)
    }

    /// A view of the current state. The machine must support transactions.
    pub(crate) fn view(&self) -> StateView {
        let view = self.machine.view().expect("a machine with transactions has views");
        StateView { view, range: self.descriptor.range.clone() }
    }
}
