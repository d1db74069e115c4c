//! A core's part in merges and recoveries: it destroys superseded replicas, tells callers who has their keys now, and
//! does what a recovery asks.

use crate::op::Reply;
use floe_raft::Nanos;
use floe_shard::{CoreAddr, Refusal, ShardId};

use super::core::Core;
use crate::placement::ClusterState;
use crate::placement::recovery::Survey;
use crate::seam::{DisconnectReason, Effects};

impl Core {
    /// Destroys the shard's replica here, if the routing table has a newer owner of its first key.
    pub(crate) fn maybe_give_way(&mut self, shard: ShardId) {
        let map = self.config.cells.routing_table.map();
        if let Some(owner) = self.multi.descriptor(shard).and_then(|own| map.locate(&own.range.start)) {
            self.multi.maybe_give_way(shard, owner);
        }
    }

    /// Learns from a refusal. If it says that nobody serves the shard, returns one that names the shard's successor. If
    /// none is known, the peers are asked.
    pub(crate) fn successor_of(&self, shard: ShardId, refusal: &Refusal) -> Option<Reply> {
        let table = &self.config.cells.routing_table;
        match refusal {
            Refusal::WrongEpoch { descriptor } => table.learn([&**descriptor]),
            Refusal::NotLeader { leader: None } | Refusal::NoSuchShard { .. } if shard != ShardId::META => {}
            _ => return None,
        }
        let successor = table.map().successor(shard).cloned().map(Box::new);
        if successor.is_none() && self.agent.has_merges {
            table.doubt();
        }
        successor.map(|descriptor| Reply::Refused(Refusal::WrongEpoch { descriptor }))
    }

    /// Closes a connection with a lost node, whose hello may have passed just before it was barred.
    pub(crate) fn maybe_bar(&self, peer: CoreAddr, effects: &mut Effects) -> bool {
        let is_barred =
            self.config.cluster_state.as_ref().is_some_and(|it| it.pins().recovery.bars(peer.node));
        effects.disconnects.extend(is_barred.then_some((peer, DisconnectReason::Barred)));
        is_barred
    }

    /// Ends all service if the node has learned that it is lost, and says why. A core that stops anyway goes on with
    /// that, since somebody waits for it.
    pub(crate) fn maybe_leave_as_lost(&mut self, effects: &mut Effects) -> Option<String> {
        let why = self.config.cluster_state.as_ref()?.why_lost().filter(|_| self.stopping.is_none())?;
        self.config.cells.close(self.multi.shards());
        self.config.metrics.change_leaders().clear();
        self.answer_all(effects);
        effects.disconnects.extend(self.connections.peers().map(|peer| (peer, DisconnectReason::Barred)));
        Some(why)
    }

    /// Carries out this core's orders and reports its replicas, if a survey waits for that.
    pub(crate) fn maybe_survey(&mut self, now: Nanos, cluster_state: &ClusterState, effects: &mut Effects) {
        let CoreAddr { node: me, core } = self.config.me;
        let Some((round, plan)) = cluster_state.pins().recovery.work_for(core) else { return };
        self.connections.peers().for_each(|peer| _ = self.maybe_bar(peer, effects));
        for (_, shard, order) in plan.iter().flat_map(|plan| &plan.orders).filter(|(node, ..)| *node == me.0)
        {
            if self.owns(ShardId(*shard)) {
                tracing::warn!(core = %self.config.me, shard, ?order, "an operator recovers the shard");
                self.multi.recover(now, ShardId(*shard), order, || self.config.machine(ShardId(*shard)));
            }
        }
        let ((replicas, tombstones), connected) =
            (self.multi.survey(), self.connections.nodes().map(|it| it.0).collect());
        cluster_state.pins().recovery.add(
            round,
            core,
            Survey { connected, replicas, tombstones, ..Survey::default() },
        );
    }
}
