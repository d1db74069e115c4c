//! [`CommandGate`] rejects commands whose version some node could not apply.

use crate::op::{Op, Reply};
use crate::worker::context::Context;
use floe_shard::{CommandHead, NodeId, Refusal};

#[derive(Default)]
pub(crate) struct CommandGate {
    /// All members are known to support commands of version 2, so nothing needs to be checked any more.
    all_are_current: bool,
}

impl CommandGate {
    /// Rejects a command of version 2 while some node may run a release that would misinterpret it.
    pub(crate) fn check(&mut self, request: &Op, cx: &Context) -> Result<(), Reply> {
        let Op::Write { shard, command } = request else { return Ok(()) };
        if self.all_are_current || CommandHead::version_of(command) != 2 {
            return Ok(());
        }
        let cluster_state = cx.config.cluster_state.as_ref();
        let stragglers = cluster_state.map(|state| state.stragglers()).unwrap_or_default();
        self.all_are_current = stragglers.is_empty();

        // A node that is known to be too old blocks all such commands. One whose release is unknown blocks only
        // those for shards that it has a replica of, and the leader checks that.
        let is_leader = cx.multi.raft(*shard).is_some_and(|raft| raft.is_leader());
        let descriptor = cx.multi.descriptor(*shard);
        let has_replica = |node| descriptor.is_some_and(|descriptor| descriptor.replica_on(node).is_some());
        let blocks = |&(node, is_too_old): &(NodeId, bool)| is_too_old || (is_leader && has_replica(node));
        let Some((NodeId(node), _)) = stragglers.into_iter().find(blocks) else { return Ok(()) };
        let reason = format!(
            "replies, additions and exactly-once writes need node {node} to run this release, or to be drained"
        );
        Err(Reply::Refused(Refusal::Unavailable { reason }))
    }
}
