//! Spreads a shard's voters over nodes that share as few labels as possible. A node's first label is its *zone*.
//!
//! The initial replicas are placed by node number, because every founder must compute the same shards at each start
//! without knowing the others' labels. They are therefore spread afterwards, in every balancing mode but `off`.

use super::{Hindrance, Host, Need, Planner, new_move};
use crate::placement::directory::Listing;
use crate::placement::registry::{Balance, MoveRecord};
use crate::placement::status::NodeState;
use std::collections::BTreeMap;

impl Planner<'_> {
    /// Returns a move that separates two voters that share a label. If there is none, reports a problem when one
    /// zone holds a majority of the voters although it would not have to.
    pub(super) fn fix_labels(&self, shard: &Listing) -> Need {
        let is_off = self.balance(shard) == Balance::Off;
        let silent = shard.voters().find(|&node| !self.is_up(node));
        if !is_off
            && silent.is_none()
            && let Some(record) = self.separate_voters(shard)
        {
            return Some(Ok(record));
        }
        let zone = self.needless_majority(shard)?;
        let id = shard.shard();
        let outlook = match silent {
            _ if is_off => "`floe balance --mode repair-only` spreads the voters of all such shards".into(),
            Some(node) => format!("Its voters will be spread once node {node} is back"),
            None => format!("`floe explain {id}` shows why no other node can take a replica"),
        };
        Some(Err(Hindrance::MajorityInOneZone { shard: id, zone: zone.to_string(), outlook }))
    }

    /// Finds the move that most reduces the sharing of labels.
    fn separate_voters(&self, shard: &Listing) -> Option<MoveRecord> {
        let pairs = self.voters(shard).filter_map(|from| {
            let before = self.crowding(shard, Some(from), from);
            if before == 0 {
                return None;
            }
            let to = self.target(shard, Some(from))?;
            Some((before.saturating_sub(self.crowding(shard, Some(from), to)), from, to))
        });
        let (_, from, to) =
            pairs.filter(|(gain, ..)| *gain > 0).max_by_key(|(gain, from, _)| (*gain, from.load))?;
        let reason = format!("node {} shares a label with another of the shard's voters", from.node());
        Some(new_move(shard, Some(from), Some(to), reason))
    }

    /// Returns the zone that holds a majority of the shard's voters, provided that the live nodes would allow a
    /// placement that survives the loss of any one zone.
    fn needless_majority(&self, shard: &Listing) -> Option<&str> {
        let voters = shard.voters().count();
        let minority = voters.saturating_sub(1) / 2;
        let (zone, _) =
            count_by_zone(self.voters(shard)).into_iter().find(|(_, count)| 2 * count > voters)?;
        let is_eligible =
            |host: &&Host| host.state() == NodeState::Up && self.lacking_label(shard, host).is_none();
        let nodes_per_zone = count_by_zone(self.hosts.values().filter(is_eligible)).into_values();
        (nodes_per_zone.map(|nodes| nodes.min(minority)).sum::<usize>() >= voters).then_some(zone)
    }
}

fn count_by_zone<'a, 'b: 'a>(hosts: impl Iterator<Item = &'a Host<'b>>) -> BTreeMap<&'b str, usize> {
    let mut counts = BTreeMap::new();
    for zone in hosts.filter_map(|host| host.record.node_info.labels.first()) {
        *counts.entry(zone.as_str()).or_default() += 1;
    }
    counts
}
