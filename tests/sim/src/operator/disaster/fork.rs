//! Arranges for two of five voters to survive with divergent logs. A leader that was isolated has the longer log.
//! The other survivor has the more up-to-date one, which holds an acknowledged write. A recovery must choose the
//! second.

use super::keys;
use crate::checker::Violation;
use crate::cluster::Cluster;
use crate::workload::Traffic;
use crate::world::clock::{MS, SEC};
use crate::world::disk::Crash;
use crate::world::{World, index};
use floe_shard::ShardId;
use std::collections::BTreeMap;

impl Cluster {
    /// Makes the logs of a random shard diverge, if it has a leader, and chooses two of its nodes as the survivors.
    pub(super) fn maybe_fork_log(&mut self) -> Result<(), Violation> {
        self.workload.traffic = Traffic::None;
        self.heal();
        self.run_for(SEC)?;
        let key = *self.world.random.pick(&Vec::from_iter(keys()));
        let shard = self
            .world
            .shards
            .iter()
            .find(|descriptor| descriptor.range.contains(&key))
            .expect("they cover all keys")
            .shard;
        let (Some(leader), Some(shard)) =
            (self.world.leader(shard), self.world.newest_descriptor(shard).cloned())
        else {
            return Ok(());
        };
        let nodes = shard.replicas.iter().map(|place| index(place.node));
        let others =
            Vec::from_iter(nodes.filter(|&node| node != leader && !self.world.nodes[node].is_retired));
        if others.is_empty() || self.world.nodes[leader].is_retired {
            return Ok(());
        }

        // The isolated leader appends entries that can never commit.
        self.world.isolate(leader, 10 * SEC);
        for _ in 0..self.world.random.between(5, 40) {
            self.transactions.put_without_waiting(&mut self.world, leader, &shard, &[key[0], key[1], 0]);
        }

        // Meanwhile, the majority elects a new leader and commits a write.
        let before = self.disaster.acknowledged.len();
        for _ in 0..10 {
            if self.disaster.acknowledged[before..].iter().all(|put| put.key != key) {
                self.put_disaster_row(key);
                self.run_for(300 * MS)?;
            }
        }

        let other = *self.world.random.pick(&others);
        // Restart it, because as a leader it would repair the old leader's log.
        self.crash_node(other, Crash::Process, 10 * MS);
        self.disaster.survivors = vec![leader, other];
        Ok(())
    }
}

/// Counts the shards whose longest log is not the most up-to-date one.
pub(super) fn count_forked_logs(world: &World) -> u64 {
    let mut ends = BTreeMap::<ShardId, Vec<_>>::new();
    for status in world.multi_rafts().flat_map(|(_, multi)| multi.statuses()) {
        ends.entry(status.shard).or_default().push((status.last.term, status.last.index));
    }
    let is_forked = |ends: &&Vec<(u64, u64)>| {
        let most_up_to_date = ends.iter().max().map(|(_, index)| index);
        let longest = ends.iter().map(|(_, index)| index).max();
        most_up_to_date < longest
    };
    ends.values().filter(is_forked).count() as u64
}
