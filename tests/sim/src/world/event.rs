//! [`Event`], the entries of the simulator's event queue. `Cluster::handle` dispatches them.

use crate::fault::Fault;
use crate::fault::older_copy::OlderCopyStep;
use crate::workload::client::{Call, ClientId};
use crate::world::network::NetEvent;
use floe_core::op::Response;
use floe_core::protocol::control::MetaResult;
use floe_core::seam::Input;
use floe_core::views::read_cell::Open;
use floe_raft::Nanos;
use std::sync::Arc;

/// An event that is scheduled for some point in virtual time. A `usize` field is the index of a node.
#[derive(Debug)]
pub enum Event {
    /// An internal event of the network.
    Net(NetEvent),
    /// The disk call with this ticket completes on a node.
    Disk(usize, u64),
    /// The background threads of a store take a step. The fields are the node and its incarnation.
    Background(usize, u64),
    /// A core takes a step. The fields are the node, its incarnation and the core.
    StepCore(usize, u64, u16),
    /// A core's timer fires. The fields are the node, its incarnation, the core, and the deadline that it was set
    /// for.
    Timer(usize, u64, u16, Nanos),
    /// A core receives an input from within its own node. The fields are the node, its incarnation and the core.
    Input(usize, u64, u16, Box<Input>),
    /// A client begins its next operation.
    Client(ClientId),
    /// A client receives a response, or `None` if the node that it asked has died.
    Response(ClientId, Option<Response>),
    /// The response to a meta request reaches its sender.
    MetaResponse(ClientId, Box<MetaResult>),
    /// The response to a transaction's request reaches the transaction.
    TransactionResponse(ClientId, Response),
    /// A job that a transaction's future has scheduled is due.
    Job(ClientId),
    /// A client that has loaded a published view checks the lease against its node's clock, and reads. The first
    /// fields are the node and its incarnation.
    ReadFromView(usize, u64, ClientId, Box<(Arc<Open>, Call)>),
    /// Some shards get their first learners.
    AddInitialLearners,
    /// The next fault is drawn.
    NextFault,
    /// A fault strikes a node that has just become a leader.
    FailNewLeader(usize),
    /// A fault strikes a node that has just installed a snapshot.
    CrashAfterSnapshotInstall(usize),
    /// The second stage of [`RestartLeaseFollowers`](super::plan::FaultKind::RestartLeaseFollowers): this leader is
    /// partitioned from these followers for this long, and they restart.
    RestartLeaseFollowers(usize, Vec<usize>, Nanos),
    /// The second stage of some [`SlowLink`](super::plan::FaultKind::SlowLink) faults: everything that
    /// this node sends is blocked for this long.
    Mute(usize, Nanos),
    /// A multi-stage fault checks whether its next stage can begin.
    AdvanceMultiStageFault,
    /// The fault that was waiting for a Raft candidate strikes this node, which has one.
    InjectAtCandidate(usize),
    /// The fault that was waiting for a Raft candidate gives up, and strikes a random node.
    CandidateTimeout,
    /// Some nodes get new settings, which are drawn from this seed.
    Tune(u64),
    /// A joining node asks for its node id again.
    RequestJoin,
    /// The operator removes the learners that it has added manually.
    RemoveGuests,
    /// A node runs a pass of peer discovery. The fields are the node, its incarnation and the pass's number.
    DiscoverPeers(usize, u64, usize),
    /// The operator asks for splits.
    RequestSplits,
    /// This node receives a call for this key, because the key's shard is being split or has just been frozen.
    BurstCall(usize, u32),
    /// Nodes crash or restart while a split or merge is in progress.
    CrashDuringSplit,
    /// The operator asks for a split at a boundary that a merge has removed.
    SplitAgain(Vec<u8>),
    /// A client's routed request is retried.
    RoutedRequest(ClientId),
    /// A fault ends.
    EndFault(Fault),
    /// The next step of the fault that replaces a node's directory with an older copy.
    OlderCopy(usize, OlderCopyStep),
    /// A node restarts, if it is down and this is still its latest incarnation.
    Restart(usize, u64),
    /// Tries again to wipe a node's directory. The node then stays down for this long.
    WipeDirectory(usize, Nanos),
    /// The operator takes the next step in readmitting a node that has lost its directory.
    Readmit(usize),
    /// A node's process is killed, if this incarnation is still running.
    Kill(usize, u64),
}
