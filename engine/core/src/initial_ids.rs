//! Chooses the ids of a new cluster's shards, so that every core gets its share of replicas and leaders.
//!
//! A shard's core is a hash of its id. The ids 1 to 288, for example, give the fullest of 32 cores 1.8 times the mean.
//! Each core therefore gets a quota of shards. A shard keeps its sequential id while that id's core is within its
//! quota. Otherwise it gets a higher id, which maps to a core that has room.
//!
//! A shard with a new id starts at range epoch 2, so it supersedes the shard with the sequential id as if that had been
//! merged away. A routing table can thus start from the sequential ids, before its node knows the cluster's choice, and
//! learn the others like any later descriptor.
//!
//! The ids depend only on the bootstrap settings and on one core count, on which the founders agree
//! (`worker/startup/bootstrap.rs`). They are computed again at every start, so this algorithm must never change.

use crate::boot_record::Founding;
use floe_raft::mix;
use floe_shard::{Descriptor, ShardId};
use std::collections::{BTreeMap, VecDeque};

/// Smaller clusters keep the sequential ids, on which applications and tests may rely.
pub(crate) const CORES_MIN: u16 = 8;
const SHARDS_PER_CORE_MIN: u32 = 4;
/// The search for better quotas gives up after this many steps, so that it never delays a start noticeably.
const SEARCH_STEPS_MAX: u64 = 1 << 21;

/// The core count for which a founder with `cores` cores wants the ids chosen, or 0 for sequential ids.
pub fn proposed_cores(shards: u32, cores: u16) -> u16 {
    let is_large = cores >= CORES_MIN && shards >= SHARDS_PER_CORE_MIN * u32::from(cores);
    if is_large { cores } else { 0 }
}

/// The core count that two founders settle on: the higher one, unless either wants sequential ids.
pub fn combine_proposals(one: u16, other: u16) -> u16 {
    if one.min(other) == 0 { 0 } else { one.max(other) }
}

/// The initial shards that do not keep their sequential ids.
#[derive(Debug, Default)]
pub struct InitialIds {
    /// The new id for each sequential one.
    replacements: BTreeMap<ShardId, ShardId>,
}

impl InitialIds {
    /// Chooses the ids for nodes with `cores` cores. If that is 0, all ids stay sequential.
    pub fn new(founding: &Founding, cores: u16) -> Self {
        if cores == 0 {
            return Self::default();
        }
        let mut quotas = Quotas::new(founding, cores);
        let classes = founding.members.len();
        let core_of = |id: u64| usize::from(ShardId(id).core(cores));

        let mut waiting = vec![VecDeque::new(); classes];
        for (id, class) in (1..=u64::from(founding.shards)).zip((0..classes).cycle()) {
            if !quotas.take(class, core_of(id)) {
                waiting[class].push_back(ShardId(id));
            }
        }

        // A class has as much quota left as it has waiting shards, and the hash reaches every core sooner or later.
        let count = waiting.iter().map(VecDeque::len).sum();
        let mut replacements = BTreeMap::new();
        let mut id = u64::from(founding.shards);
        while replacements.len() < count {
            id += 1;
            if let Some(class) = (0..classes).find(|&class| quotas.take(class, core_of(id))) {
                let sequential = waiting[class].pop_front().expect("the class had quota left");
                replacements.insert(sequential, ShardId(id));
            }
        }
        Self { replacements }
    }

    /// The descriptor that replaces an initial shard with a sequential id, if there is one.
    pub fn replacement_of(&self, sequential: &Descriptor) -> Option<Descriptor> {
        let mut descriptor =
            Descriptor { shard: *self.replacements.get(&sequential.shard)?, ..sequential.clone() };
        descriptor.epoch.range += 1;
        Some(descriptor)
    }

    /// The highest id that is not sequential, if there is one.
    pub(crate) fn highest(&self) -> Option<ShardId> {
        self.replacements.values().max().copied()
    }
}

/// How many shards of each class each core gets. The shards of a *class* have the same nodes: those of class `k` are on
/// the founders `k`, `k + 1` and so on, and founder `k` is their first leader (see [`floe_shard::pre_split`]).
///
/// A class's quotas differ by at most one, and so do the leaders of a node's cores.
struct Quotas {
    by_class: Vec<Vec<u32>>,
    /// The number of replicas that the quotas give to each core of each founder.
    by_node: Vec<Vec<u32>>,
    replication: usize,
}

impl Quotas {
    fn new(founding: &Founding, cores: u16) -> Self {
        let classes = founding.members.len();
        let empty = vec![vec![0; cores.into()]; classes];
        let mut quotas =
            Self { by_class: empty.clone(), by_node: empty, replication: founding.replication as usize };

        // Deal out one class after another. Begin at the core of shard 1, which must keep its id because it
        // bootstraps the meta shard.
        let first_core = usize::from(ShardId(1).core(cores));
        let shards = (0..classes)
            .flat_map(|class| (class..founding.shards as usize).step_by(classes).map(move |_| class));
        for (class, core) in shards.zip((0..usize::from(cores)).cycle().skip(first_core)) {
            quotas.add(class, core, 1);
        }

        quotas.relieve_full_cores(founding.shards, first_core);
        quotas
    }

    fn nodes_of(&self, class: usize) -> impl Iterator<Item = usize> + use<> {
        let nodes = self.by_node.len();
        (class..class + self.replication).map(move |node| node % nodes)
    }

    fn add(&mut self, class: usize, core: usize, shards: i32) {
        self.by_class[class][core] = self.by_class[class][core].wrapping_add_signed(shards);
        for node in self.nodes_of(class) {
            self.by_node[node][core] = self.by_node[node][core].wrapping_add_signed(shards);
        }
    }

    /// Dealing is even for a node whose classes are consecutive, but can give one replica too many to a core of a node
    /// that has the last class and the first. This local search tries pseudo-random moves of one shard to another core,
    /// until no core has over 1.2 times its node's mean. It also makes the moves that gain nothing, because otherwise
    /// it would get stuck.
    fn relieve_full_cores(&mut self, shards: u32, first_core: usize) {
        let classes = self.by_class.len();
        let cores = self.by_class[0].len();
        // Whole shards cannot always stay within 1.2 times the mean: 33 shards put 5 on one of 8 cores. A shard has the
        // same core on all nodes, so no choice of ids gets below this number.
        let unavoidable = (shards.div_ceil(cores as u32) * self.replication as u32).div_ceil(classes as u32);
        let limits = Vec::from_iter(self.by_node.iter().map(|counts| {
            let total: u32 = counts.iter().sum();
            (total * 12 / (10 * cores as u32)).max(total.div_ceil(cores as u32)).max(unavoidable)
        }));
        let excess_of = |(counts, &limit): (&Vec<u32>, &u32)| -> u32 {
            counts.iter().map(|count| count.saturating_sub(limit)).sum()
        };
        let mut excess = self.by_node.iter().zip(&limits).map(excess_of).sum::<u32>() as usize;

        for step in 0..SEARCH_STEPS_MAX {
            if excess == 0 {
                return;
            }
            let draw = |number: u64, bound: usize| (mix(3 * step + number) % bound as u64) as usize;
            let class = draw(0, classes);
            let from = draw(1, cores);
            let to = draw(2, cores);
            if self.by_class[class][from] <= self.by_class[class][to] || (class == 0 && from == first_core) {
                continue;
            }
            let relieved =
                self.nodes_of(class).filter(|&node| self.by_node[node][from] > limits[node]).count();
            let overfilled =
                self.nodes_of(class).filter(|&node| self.by_node[node][to] >= limits[node]).count();
            if overfilled <= relieved {
                self.add(class, from, -1);
                self.add(class, to, 1);
                excess -= relieved - overfilled;
            }
        }
    }

    /// Uses up one shard of a quota, and returns whether there was one left.
    fn take(&mut self, class: usize, core: usize) -> bool {
        let quota = &mut self.by_class[class][core];
        let has_room = *quota > 0;
        *quota -= u32::from(has_room);
        has_room
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use floe_shard::{NodeId, ShardMap};
    use std::collections::BTreeSet;

    fn founding(nodes: u32, replication: u32, shards: u32) -> Founding {
        let members = (1..=u64::from(nodes)).map(NodeId).collect();
        Founding { members, shards, replication, boundaries: Vec::new() }
    }

    fn initial_shards(founding: &Founding, cores: u16) -> Vec<Descriptor> {
        let ids = InitialIds::new(founding, proposed_cores(founding.shards, cores));
        founding.descriptors().into_iter().map(|shard| ids.replacement_of(&shard).unwrap_or(shard)).collect()
    }

    fn assert_even(nodes: u32, replication: u32, shards: u32, cores: u16) {
        let case = format!("{nodes} nodes, {replication} replicas, {shards} shards, {cores} cores");
        let mut replicas = vec![vec![0; cores.into()]; nodes as usize];
        let mut leaders = replicas.clone();
        let initial = initial_shards(&founding(nodes, replication, shards), cores);
        for shard in &initial {
            let core = usize::from(shard.shard.core(cores));
            leaders[shard.replicas[0].node.0 as usize - 1][core] += 1;
            for place in shard.replicas.iter() {
                replicas[place.node.0 as usize - 1][core] += 1;
            }
        }
        assert_eq!(initial[0].shard, ShardId(1), "{case}");
        assert_eq!(
            BTreeSet::from_iter(initial.iter().map(|shard| shard.shard)).len(),
            initial.len(),
            "{case}"
        );

        // Rounding to whole shards can make 1.2 times the mean impossible.
        let cores = u32::from(cores);
        let unavoidable = (shards.div_ceil(cores) * replication).div_ceil(nodes);
        for (replicas, leaders) in replicas.iter().zip(&leaders) {
            let total: u32 = replicas.iter().sum();
            let allowed = (total * 12 / (10 * cores)).max(total.div_ceil(cores)).max(unavoidable);
            assert!(replicas.iter().all(|&count| count <= allowed), "{case}: replicas {replicas:?}");
            assert!(
                leaders.iter().all(|&count| count * cores * nodes <= shards + cores * nodes),
                "{case}: {leaders:?}"
            );
        }
    }

    #[test]
    fn no_core_has_much_more_than_its_share_of_replicas_or_leaders() {
        for cores in 8..=64 {
            for (nodes, replication) in [(1, 1), (3, 3), (4, 3), (5, 3), (6, 3), (7, 5), (9, 3), (12, 3)] {
                let fewest = (4 * u32::from(cores) * nodes).div_ceil(replication);
                for shards in
                    [fewest, fewest + 1, fewest * 8 / 7, fewest * 6 / 5, fewest * 13 / 8, fewest * 9 / 4]
                {
                    assert_even(nodes, replication, shards, cores);
                }
            }
        }
        assert_even(3, 3, 10_000, 64);
    }

    #[test]
    fn clusters_with_few_cores_or_few_shards_keep_sequential_ids() {
        for (shards, cores) in [(1000, 7), (31, 8), (255, 64), (1, 1)] {
            let founding = founding(3, 3, shards);
            assert_eq!(initial_shards(&founding, cores), founding.descriptors());
        }
    }

    #[test]
    fn map_of_sequential_ids_learns_the_chosen_ones() {
        let founding = founding(5, 3, 288);
        let mut map = ShardMap::new(founding.descriptors());
        let initial = initial_shards(&founding, 32);
        for shard in &initial {
            map.learn(shard);
        }
        assert!(map.iter().eq(&initial));
        for (id, shard) in (1..).map(ShardId).zip(&initial) {
            assert_eq!(map.get(id).or(map.successor(id)), Some(shard));
        }
    }

    #[test]
    fn chosen_ids_never_change() {
        let checksums = [(3, 288, 32), (7, 121, 8), (12, 153, 8)].map(|(nodes, shards, cores)| {
            let initial = initial_shards(&founding(nodes, 3, shards), cores);
            crc_fast::crc32_iscsi(&Vec::from_iter(
                initial.iter().flat_map(|shard| shard.shard.0.to_le_bytes()),
            ))
        });
        assert_eq!(
            checksums,
            [3_644_696_226, 2_376_147_448, 2_945_013_704],
            "the nodes of existing clusters would disagree about their shards"
        );
    }
}
