//! Tests of clusters whose nodes have many cores: their initial shards, and the leader balancer.

use super::*;
use crate::initial_ids::InitialIds;
use crate::placement::directory::Directory;
use crate::placement::leaders::Leaders;

/// A leader balancer, and a new cluster whose nodes carry out its advice at once.
struct Balancing {
    cores: u16,
    registry: Registry,
    shards: BTreeMap<u64, Descriptor>,
    directory: Directory,
    balancer: Leaders,
    now: u64,
    term: u64,
}

impl Balancing {
    fn new(nodes: u64, shards: u32, cores: u16) -> Self {
        let mut setup = setup(shards);
        setup.founding.members = (1..=nodes).map(NodeId).collect();
        setup.founding.replication = 3;
        let ids = InitialIds::new(&setup.founding, cores);
        let initial =
            setup.founding.descriptors().into_iter().map(|shard| ids.replacement_of(&shard).unwrap_or(shard));
        let shards = BTreeMap::from_iter(initial.map(|shard| (shard.shard.0, shard)));
        let cluster_state = ClusterState::new(setup, None);
        cluster_state.on_initial_ids(&ids);

        let registry = cluster_state.first_registry();
        let directory = Directory::new(shards.values().cloned());
        let mut this =
            Self { cores, registry, shards, directory, balancer: Leaders::default(), now: 0, term: 0 };
        for (id, shard) in this.shards.clone() {
            this.elect(id, shard.replicas[0].node.0);
        }
        this
    }

    fn elect(&mut self, shard: u64, node: u64) {
        self.term += 1;
        let descriptor = self.shards[&shard].encode().to_vec();
        let report = ShardReport { descriptor, term: Some(self.term), ..ShardReport::default() };
        self.directory.on_report(node, &report).unwrap();
    }

    /// Runs for some report intervals, and returns the number of transfers.
    fn run(&mut self, intervals: u64) -> usize {
        let mut count = 0;
        for _ in 0..intervals {
            self.now += 1;
            for node in 1..=self.registry.nodes.len() as u64 {
                let load = Load { node, boot_epoch: 1, cores: self.cores, is_fit: true, ..Load::default() };
                for (shard, to) in self.balancer.advise(self.now, &load, &self.registry, &mut self.directory)
                {
                    self.elect(shard, to);
                    count += 1;
                }
            }
        }
        count
    }

    /// The most shards that one core of one node leads.
    fn leaders_of_fullest_core(&self) -> usize {
        let mut counts = BTreeMap::new();
        for &shard in self.shards.keys() {
            let leader = self.directory.get(shard).unwrap().leader;
            *counts.entry((leader, ShardId(shard).core(self.cores))).or_default() += 1;
        }
        counts.into_values().max().unwrap()
    }
}

#[test]
fn balancer_keeps_the_leaders_of_cores_even_and_restores_that_after_a_restart() {
    for (nodes, shards, cores) in
        [(3, 32, 8), (3, 288, 32), (3, 400, 64), (5, 130, 16), (5, 480, 32), (7, 700, 64)]
    {
        let case = format!("{nodes} nodes, {shards} shards, {cores} cores");
        let mut cluster = Balancing::new(nodes, shards, cores);
        assert_eq!(cluster.run(30), 0, "{case}");

        // Node 1 restarts, and loses each of its leaderships to an arbitrary voter.
        for (id, shard) in cluster.shards.clone() {
            if shard.replicas[0].node == NodeId(1) {
                cluster.elect(id, shard.replicas[1 + floe_raft::mix(id) as usize % 2].node.0);
            }
        }
        cluster.run(100);
        assert_eq!(cluster.run(30), 0, "{case}: the balancer does not stop");
        let mean = shards as usize / (nodes as usize * usize::from(cores));
        assert!(
            cluster.leaders_of_fullest_core() <= mean + 1,
            "{case}: {}",
            cluster.leaders_of_fullest_core()
        );
        let leads = Vec::from_iter((1..=nodes).map(|node| cluster.directory.holding(node).leads));
        assert!(
            leads.iter().all(|count| count.abs_diff(u64::from(shards) / nodes) <= 2),
            "{case}: {leads:?}"
        );
    }
}

#[test]
fn splits_get_ids_above_the_chosen_ones_and_initial_boundaries_are_not_automatic() {
    let Balancing { registry, shards, directory, .. } = Balancing::new(3, 288, 32);
    let highest = *shards.keys().max().unwrap();
    assert!(highest > 288 && registry.next_shard == highest + 1);
    let keys = Vec::from_iter(shards.values().map(|shard| shard.range.start.to_vec()));
    assert_eq!(registry.automatic_among(&keys, &directory), MetaResponse::Automatic(Vec::new()));
}
