//! Tests that a stall causes an election only if another node can do better, and that leaders are rebalanced under
//! load.

use crate::scenarios::{heal_and_check, load, on_plans};
use floe_raft::Nanos;
use floe_shard::NodeId;
use floe_sim::checker::Violation;
use floe_sim::cluster::Cluster;
use floe_sim::plan::RunPlan;
use floe_sim::workload::FIRST_PROBE_CLIENT;
use floe_sim::world::clock::{MS, SEC};
use floe_sim::world::disk::Crash;

/// 48 shards on three nodes of one core, under a light load.
fn plan(seed: u64) -> RunPlan {
    let mut plan =
        RunPlan { shards: 48, cores: vec![1; 3], varies_election_timeout: false, ..RunPlan::quiet(seed, 3) };
    plan.load.keys = 96;
    plan.load.think_ns = 100 * MS;
    plan
}

/// The number of shards that each node leads, without the meta shard.
fn leader_counts(cluster: &Cluster) -> Vec<usize> {
    let shards = &cluster.world.shards;
    Vec::from_fn(3, |node| {
        shards.iter().filter(|place| cluster.world.leader(place.shard) == Some(node)).count()
    })
}

fn await_balanced_leaders(cluster: &mut Cluster) -> Result<(), Violation> {
    let is_even = |cluster: &mut Cluster| {
        leader_counts(cluster).iter().filter(|count| (15..=17).contains(*count)).count() == 3
    };
    assert!(cluster.run_until(30 * SEC, is_even)?, "{:?}", leader_counts(cluster));
    Ok(())
}

/// Sends a write with a ten-second timeout to each node.
fn put_with_long_timeout(cluster: &mut Cluster, first: u32) {
    for node in 0..3 {
        let client = FIRST_PROBE_CLIENT + first + node;
        let now = cluster.now();
        let mut call = cluster.workload.clients.put(now, client, 30 * node);
        call.timeout_ns = 10 * SEC;
        cluster.submit(client, node as usize, call);
    }
}

#[test]
fn stall_of_all_disks_causes_no_election_and_no_unknown_outcome() {
    on_plans(plan, |cluster| {
        load(cluster, 200)?;
        assert_eq!(leader_counts(cluster), [16; 3], "a new cluster starts balanced");
        // Let the meta shard elect its first leader.
        cluster.run_for(3 * SEC)?;
        let elections = cluster.checkers.safety.elections;
        for (first, duration_ns) in [(500, 350 * MS), (510, SEC), (520, 5 * SEC), (530, 7 * SEC)] {
            // Let the disks recover at slightly different times.
            for node in 0..3 {
                cluster.world.stall_disk(node, duration_ns + node as Nanos * 30 * MS);
            }
            put_with_long_timeout(cluster, first);
            cluster.run_for(duration_ns + SEC)?;
            assert_eq!(cluster.checkers.safety.elections, elections, "after a stall of {duration_ns} ns");
            assert_eq!(
                [0, 1, 2].map(|node| cluster.outcome(FIRST_PROBE_CLIENT + first + node)),
                [Some(true); 3]
            );
        }
        heal_and_check(cluster).map(|_| ())
    });
}

#[test]
fn node_with_stalled_disk_transfers_its_leaders_and_regains_them() {
    on_plans(plan, |cluster| {
        load(cluster, 200)?;
        cluster.world.stall_disk(0, 3 * SEC);
        put_with_long_timeout(cluster, 500);
        assert!(
            cluster.run_until(SEC, |cluster| leader_counts(cluster)[1..].iter().sum::<usize>() == 48)?,
            "{:?}",
            leader_counts(cluster)
        );
        cluster.run_for(3 * SEC)?;
        let outcomes = [0, 1, 2].map(|node| cluster.outcome(FIRST_PROBE_CLIENT + 500 + node));
        assert_eq!(
            outcomes,
            [Some(true); 3],
            "writes in flight learn their outcome across the change of leader"
        );
        await_balanced_leaders(cluster)?;
        heal_and_check(cluster).map(|_| ())
    });
}

#[test]
fn leaders_rebalance_despite_repeated_short_partitions() {
    on_plans(plan, |cluster| {
        load(cluster, 200)?;
        cluster.crash_node(1, Crash::Process, SEC);
        cluster.run_for(2 * SEC)?;
        assert_eq!(leader_counts(cluster)[1], 0);
        let ids = [1, 2, 3].map(NodeId);
        let all =
            Vec::from_iter(ids.iter().flat_map(|&from| ids.map(|to| (from, to))).filter(|(a, b)| a != b));
        for _ in 0..10 {
            cluster.world.block(all.clone(), 160 * MS);
            cluster.run_for(3 * SEC)?;
        }
        assert!(
            leader_counts(cluster).iter().all(|count| (15..=17).contains(count)),
            "{:?}",
            leader_counts(cluster)
        );
        heal_and_check(cluster).map(|_| ())
    });
}
