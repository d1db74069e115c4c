//! Builds the cluster status and the explanations that operators see, from the planner's model of the cluster.

use super::{BALANCED_GAP_DIVISOR, CONCERNS, Host, Planner};
use crate::placement::directory::Listing;
use crate::placement::limits::mebibytes;
use crate::placement::registry::{Balance, MoveRecord};
use crate::placement::status::{ClusterNode, ClusterStatus, Explanation, MoveStatus, NodeState};
use crate::placement::sweep::{PlanningInputs, Sweep};

impl Planner<'_> {
    /// Runs one planning pass over the sweep's next shards. Returns the cluster's status and the moves that may
    /// start now.
    pub fn survey(self, placement_driver: u64, sweep: &mut Sweep) -> (ClusterStatus, Vec<MoveRecord>) {
        let registry = self.registry;
        let directory = self.directory;
        let all_are_led = directory.are_all_led(|node| self.is_up(node));
        let shards = sweep.begin(directory, self.planning_inputs());
        for shard in shards.range(1..).filter_map(|&shard| directory.get(shard)) {
            let up = shard.voters().filter(|&node| self.is_up(node)).count();
            sweep.set_under_replicated(shard.shard(), up < self.voters_wanted(shard));
        }

        let nodes = self.hosts.values().map(|host| self.node_status(host)).collect();
        let moves: Vec<_> = registry.moves.iter().map(|record| self.show(record)).collect();
        let plan = self.plan(shards.into_iter());
        let (hindered, hindrance) = plan.hindrance.unzip();
        let has_found_moves = !plan.moves.is_empty() || !plan.waiting.is_empty();
        // Revisit the planned moves too, because they may never be committed to the registry.
        let planned = plan.moves.iter().map(|record| record.shard);
        sweep.end(directory, hindered.into_iter().chain(planned).chain(plan.waiting), has_found_moves);

        let status = ClusterStatus {
            meta_leader: placement_driver,
            meta_voters: directory.get(0).into_iter().flat_map(Listing::voters).collect(),
            policy: registry.policy.clone(),
            nodes,
            splits_pending: registry.splits_pending(),
            pins: registry.pins.clone(),
            is_settled: all_are_led
                && registry.splits_pending() == 0
                && moves.is_empty()
                && !has_found_moves
                && sweep.is_complete(),
            moves,
            shards: directory.user_shard_count(),
            next_shard: registry.next_shard,
            under_replicated: sweep.under_replicated(),
            hindrance: hindrance.map_or_default(|hindrance| hindrance.to_string()),
            version: registry.cluster_version(),
        };
        (status, plan.moves)
    }

    fn planning_inputs(&self) -> PlanningInputs {
        PlanningInputs {
            policy: self.registry.policy.clone(),
            pins: self.registry.pins.clone(),
            nodes: self.hosts.values().map(|host| (host.record.state, host.health.state)).collect(),
            directory_version: self.directory.version(),
        }
    }

    fn node_status(&self, host: &Host) -> ClusterNode {
        let holding = self.directory.holding(host.node());
        ClusterNode {
            node: host.node(),
            address: host.record.node_info.address.clone(),
            labels: host.record.node_info.labels.clone(),
            state: host.state(),
            replicas: holding.replicas(),
            leads: holding.leads,
            bytes: holding.bytes,
        }
    }

    pub fn show(&self, record: &MoveRecord) -> MoveStatus {
        let MoveRecord { shard, from, to, reason, .. } = record.clone();
        let (bytes, percent) = self.directory.get(shard).map_or((0, 0), |shard| (shard.bytes, shard.percent));
        MoveStatus { shard, from, to, bytes, percent, reason }
    }

    pub fn explain(&self, shard: &Listing) -> Explanation {
        let moving = self.registry.move_of(shard.shard()).map(|record| self.show(record));
        let line = |host: &Host| {
            let labels: String =
                host.record.node_info.labels.iter().map(|label| format!(", {label}")).collect();
            let fit = self.objection(shard, host.node()).unwrap_or_else(|| "could take a replica".into());
            format!("node {} ({}{labels}, load {}) {fit}", host.node(), host.state(), mebibytes(host.load))
        };
        let mut verdict = moving.as_ref().map_or_else(|| self.verdict(shard), MoveStatus::to_string);
        if let Some(label) = self.pin(shard).and_then(|pin| pin.leader.as_ref())
            && !self.voters(shard).any(|host| host.record.node_info.labels.contains(label))
        {
            verdict += &format!(". No voter has the label {label}, so the pin can't choose the leader");
        }
        Explanation {
            start: shard.descriptor.range.start.to_vec(),
            end: shard.descriptor.range.end.to_vec(),
            pin: self.pin(shard).cloned(),
            epoch: shard.descriptor.epoch.membership,
            voters: shard.voters().collect(),
            leader: self.leader(shard).map(Host::node),
            bytes: shard.bytes,
            verdict,
            moving,
            nodes: self.hosts.values().filter(|host| host.state() != NodeState::Gone).map(line).collect(),
        }
    }

    /// Describes what will happen next to a shard that is not moving.
    fn verdict(&self, shard: &Listing) -> String {
        if self.registry.cancelled_splits().any(|(parent, _)| parent.0 == shard.shard()) {
            return "the shard's split is being cancelled".into();
        }
        if self.ordered.contains(&shard.shard()) {
            return "the shard is being split".into();
        }
        let silent = shard.voters().find(|&node| !self.is_up(node));
        match (CONCERNS.into_iter().find_map(|concern| self.need(shard, concern)), silent) {
            (Some(Ok(record)), _) => format!("waiting for its turn: {}", self.show(&record)),
            (Some(Err(hindrance)), _) => hindrance.to_string(),
            (None, Some(node)) if self.balance(shard) > Balance::Off => {
                format!("the shard stays until node {node} is back or is declared dead")
            }
            _ if self.balance(shard) < Balance::Full => {
                format!("the shard stays, because the cluster's balance mode is {}", self.balance(shard))
            }
            _ if shard.is_meta() => {
                "the meta shard stays: it has as many voters as the cluster allows".into()
            }
            _ if !self.knows_loads => {
                "the shard stays until the leaders have reported the sizes of all shards".into()
            }
            _ => format!(
                "the shard stays. It would move to a node that shares fewer labels with its other voters. It \
                 would also move to a node that shares equally many, if it has not left that node in the last ten \
                 minutes and the node's load is lower by both {} and {} %",
                mebibytes(2 * self.weight(shard)),
                100 / BALANCED_GAP_DIVISOR
            ),
        }
    }
}
