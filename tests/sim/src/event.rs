//! [`Event`]: all that can happen in a simulated cluster.

use crate::client::{Call, ClientId};
use crate::fault::Fault;
use crate::network::NetEvent;
use crate::older_copy::Step;
use floe_core::op::Reply;
use floe_core::protocol::control::MetaResult;
use floe_core::seam::Input;
use floe_core::views::read_cell::Open;
use floe_raft::Nanos;
use std::sync::Arc;

/// Something that will happen.
#[derive(Debug)]
pub enum Event {
    /// In the network.
    Net(NetEvent),
    /// A disk call of a node completes.
    Disk(usize, u64),
    /// A core takes a step: node, its incarnation, core.
    Run(usize, u64, u16),
    /// A core's own deadline: node, its incarnation, core, the time it was set for.
    Timer(usize, u64, u16, Nanos),
    /// Something arrives at a core from its own node.
    Input(usize, u64, u16, Box<Input>),
    /// A client goes on.
    Client(ClientId),
    /// A client's answer arrives.
    Answer(ClientId, Option<Reply>),
    /// What came of a meta request reaches its sender.
    Reply(ClientId, Box<MetaResult>),
    /// What came of a transaction's request reaches it.
    Result(ClientId, Reply),
    /// What a transaction has asked for is due.
    Job(ClientId),
    /// A client on this node in this incarnation, which has loaded what may be read, looks at the clock.
    ReadHere(usize, u64, ClientId, Box<(Arc<Open>, Call)>),
    /// Shards get their first learners.
    FirstLearners,
    /// The next fault is drawn.
    NextFault,
    /// A node that has just become a leader is struck.
    NewLeader(usize),
    /// A node that has just taken a transferred state is struck.
    NewState(usize),
    /// The second half of [`FaultKind::Usurp`](super::plan::FaultKind::Usurp): this leader loses these followers, which
    /// restart, for so long.
    Usurp(usize, Vec<usize>, Nanos),
    /// The second half of some [`FaultKind::SlowLine`](super::plan::FaultKind::SlowLine)s: nobody hears this node for
    /// so long.
    Mute(usize, Nanos),
    /// A fault of several acts looks whether it can go on.
    Plot,
    /// A fault that was to meet a candidate meets one.
    Candidate(usize),
    /// A fault that was to meet a candidate has waited long enough for one.
    NoCandidate,
    /// Some nodes get other settings, drawn from this seed.
    Tune(u64),
    /// A newcomer asks for its number once more.
    AskToJoin,
    /// The operator removes the learners that it has added by hand.
    RemoveGuests,
    /// A node in this incarnation looks for its peers for the n-th time.
    Round(usize, u64, usize),
    /// The operator asks for boundaries.
    AskForSplits,
    /// A call for this key comes to this node, whose log has a split.
    Crowd(usize, u32),
    /// Nodes are struck while a split isn't finished.
    AmidSplit,
    /// The operator asks for a boundary that a merge has removed.
    SplitAgain(Vec<u8>),
    /// A client's routed request goes on.
    RoutedRequest(ClientId),
    /// A fault ends.
    Undo(Fault),
    /// A copy of a node's directory waits to be put back.
    OlderCopy(usize, Step),
    /// A node that ended in this incarnation starts again.
    Restart(usize, u64),
    /// A node waits to lose its directory, and to start again after so long.
    Wipe(usize, Nanos),
    /// The operator goes on bringing a node back that lost its directory.
    BringBack(usize),
    /// A node that didn't stop in time is killed.
    Kill(usize, u64),
}
