//! [`ReplicaContext`] is what a replica lends to one of the components in its `PendingWork` for the duration of a call.
//!
//! Through it, a component cannot reach the other components, and cannot change the log or the descriptor. It
//! returns what the replica has to do instead.

use crate::machine::{CommandResult, Job, StateMachine, StateView};
use crate::message::descriptor::Descriptor;
use crate::message::request::ShardResponse;
use crate::state::outbox::TurnOutbox;
use crate::state::system_state::SystemState;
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

impl ReplicaContext<'_> {
    /// A view of the current state. The machine must support transactions.
    pub(crate) fn view(&self) -> StateView {
        let view = self.machine.view().expect("a machine with transactions has views");
        StateView { view, range: self.descriptor.range.clone() }
    }
}

/// The outcome of applying one entry, whether or not a caller is waiting for it.
pub(crate) enum ApplyOutcome {
    Command(CommandResult),
    WrongEpoch,
    /// The final answer to a command that is exactly-once or has a reply.
    Answered(Box<ShardResponse>),
    /// The entry has no result.
    Nothing,
    /// The command ran into a lock and had no effect. Its request has to wait and be proposed again.
    Locked,
    /// The entry was not applied, because this job has to read from the disk first.
    NeedsRows(Job),
}
