//! The planner's picture, for operators.

use super::{CONCERNS, EVEN_PART, Host, Planner};
use crate::meta::directory::Listing;
use crate::meta::registry::{Balance, MoveRecord};
use crate::meta::status::{ClusterNode, ClusterStatus, Explanation, MoveStatus, NodeState, mebibytes};
use std::collections::BTreeMap;

impl Planner<'_> {
    /// How the cluster stands, and the moves that may begin now.
    pub fn survey(self, steward: u64) -> (ClusterStatus, Vec<MoveRecord>) {
        let (registry, directory) = (self.registry, self.directory);
        let all_are_led =
            directory.is_complete(registry) && directory.all().all(|shard| self.leader(shard).is_some());
        let is_short = |shard: &&Listing| {
            shard.voters().filter(|&node| self.is_up(node)).count() < self.voters_wanted(shard)
        };
        let (nodes, under_replicated) = (self.nodes(), directory.of_users().filter(is_short).count() as u64);
        let moves: Vec<_> = registry.moves.iter().map(|record| self.show(record)).collect();
        let plan = self.plan();
        let status = ClusterStatus {
            meta_leader: steward,
            meta_voters: directory.get(0).into_iter().flat_map(Listing::voters).collect(),
            policy: registry.policy.clone(),
            nodes,
            splits_pending: registry.splits_pending(),
            pins: registry.pins.clone(),
            is_settled: all_are_led
                && registry.splits_pending() == 0
                && moves.is_empty()
                && plan.moves.is_empty()
                && !plan.has_more,
            moves,
            shards: directory.of_users().count() as u64,
            next_shard: registry.next_shard,
            under_replicated,
            hindrance: plan.hindrance.unwrap_or_default(),
        };
        (status, plan.moves)
    }

    fn nodes(&self) -> Vec<ClusterNode> {
        let row = |(&node, host): (&u64, &Host)| {
            let (address, labels) = (host.record.card.address.clone(), host.record.card.labels.clone());
            (
                node,
                ClusterNode { node, address, labels, state: host.state(), replicas: 0, leads: 0, bytes: 0 },
            )
        };
        let mut rows: BTreeMap<_, _> = self.hosts.iter().map(row).collect();
        for shard in self.directory.of_users() {
            for node in shard.nodes() {
                let Some(row) = rows.get_mut(&node) else { continue };
                row.replicas += 1;
                row.leads += u64::from(shard.leader == Some(node));
                row.bytes += shard.bytes;
            }
        }
        rows.into_values().collect()
    }

    pub fn show(&self, record: &MoveRecord) -> MoveStatus {
        let MoveRecord { shard, from, to, reason, .. } = record.clone();
        let (bytes, percent) = self.directory.get(shard).map_or((0, 0), |shard| (shard.bytes, shard.percent));
        MoveStatus { shard, from, to, bytes, percent, reason }
    }

    pub fn explain(&self, shard: &Listing) -> Explanation {
        let moving = self.registry.move_of(shard.shard()).map(|record| self.show(record));
        let line = |host: &Host| {
            let labels: String = host.record.card.labels.iter().map(|label| format!(", {label}")).collect();
            let fit = self.objection(shard, host.node()).unwrap_or_else(|| "could take a replica".into());
            format!("node {} ({}{labels}, load {}) {fit}", host.node(), host.state(), mebibytes(host.load))
        };
        Explanation {
            start: shard.descriptor.range.start.to_vec(),
            end: shard.descriptor.range.end.to_vec(),
            pin: self.pin(shard).cloned(),
            epoch: shard.descriptor.epoch.membership,
            voters: shard.voters().collect(),
            leader: self.leader(shard).map(Host::node),
            bytes: shard.bytes,
            verdict: moving.as_ref().map_or_else(|| self.verdict(shard), MoveStatus::to_string),
            moving,
            nodes: self.hosts.values().filter(|host| host.state() != NodeState::Gone).map(line).collect(),
        }
    }

    fn verdict(&self, shard: &Listing) -> String {
        let silent = shard.voters().find(|&node| !self.is_up(node));
        match (CONCERNS.into_iter().find_map(|concern| self.need(shard, concern)), silent) {
            _ if self.registry.has_order(shard.shard()) => "the shard is being split".into(),
            (Some(Ok(record)), _) => format!("when it has its turn, {}", self.show(&record)),
            (Some(Err(hindrance)), _) => hindrance,
            (None, Some(node)) if self.balance(shard) > Balance::Off => {
                format!("the shard stays until node {node} is back, or counts as dead")
            }
            _ if self.balance(shard) < Balance::Full => {
                format!("the shard stays, because the cluster's balance is {}", self.balance(shard))
            }
            _ if shard.is_meta() => {
                "the meta shard stays: it has as many voters as the cluster allows".into()
            }
            _ if !self.knows_loads => {
                "the shard stays until the leaders have told the sizes of all shards".into()
            }
            _ => format!(
                "the shard stays. It would move to a node that shares fewer labels with its other voters. It would \
                 also move to one that shares no more, that it hasn't left within ten minutes, and whose load is \
                 lower by {} and by {} %",
                mebibytes(2 * self.weight(shard)),
                100 / EVEN_PART
            ),
        }
    }
}
