//! Scenarios with many cores, many nodes and distant nodes. Simulated nodes report to the placement driver 3.3 times
//! as often as real ones, so 9 s of balancing here correspond to 30 s in a real cluster.

use crate::scenarios::heal_and_check;
use floe_core::placement::{Change, RangePin};
use floe_raft::Nanos;
use floe_shard::NodeId;
use floe_sim::checker::Violation;
use floe_sim::cluster::Cluster;
use floe_sim::plan::{MetaShardMode, RunPlan};
use floe_sim::workload::FIRST_PROBE_CLIENT;
use floe_sim::world::clock::{MS, SEC, US};
use floe_sim::world::disk::Crash;

type Outcome = Result<(), Violation>;

/// Node n is in zone n % 3.
fn plan(nodes: usize, cores: u16, shards: u32) -> RunPlan {
    RunPlan {
        cores: vec![cores; nodes],
        shards,
        meta: MetaShardMode::Idle,
        varies_election_timeout: false,
        ..RunPlan::quiet(3, nodes)
    }
}

fn with_long_timeouts(mut plan: RunPlan) -> RunPlan {
    let raft = &mut plan.shard.raft;
    raft.heartbeat_interval_ns = 150 * MS;
    raft.election_timeout_min_ns = 750 * MS;
    raft.election_timeout_max_ns = 1500 * MS;
    plan
}

fn started(plan: RunPlan) -> Result<Cluster, Violation> {
    let mut cluster = Cluster::new(plan);
    cluster.run_for(4 * SEC).map(|()| cluster)
}

fn leader_counts(cluster: &Cluster) -> Vec<usize> {
    let mut leader_counts = vec![0; cluster.world.plan.cores.len()];
    for node in cluster.world.shards.iter().filter_map(|descriptor| cluster.world.leader(descriptor.shard)) {
        leader_counts[node] += 1;
    }
    leader_counts
}

fn set_distance(cluster: &mut Cluster, last: u64, round_trip_ns: Nanos) {
    cluster
        .world
        .network
        .distances
        .extend((1..last).map(|other| ([other, last].map(NodeId), round_trip_ns / 2)));
}

#[test]
fn every_core_leads_its_share_in_a_new_cluster_and_after_a_restart() -> Outcome {
    let cluster = &mut started(with_long_timeouts(plan(3, 8, 48)))?;
    let leaders_by_core = |cluster: &Cluster| {
        let mut counts = [[0; 8]; 3];
        for shard in cluster.world.shards.iter().map(|descriptor| descriptor.shard) {
            counts[cluster.world.leader(shard).unwrap()][usize::from(shard.core(8))] += 1;
        }
        counts
    };
    cluster.start_clients();
    cluster.run_for(2 * SEC)?;
    assert_eq!(leaders_by_core(cluster), [[2; 8]; 3]);
    cluster.crash_node(2, Crash::Power, 3 * SEC);
    cluster.run_for(15 * SEC)?;
    assert_eq!(leaders_by_core(cluster), [[2; 8]; 3]);
    heal_and_check(cluster).map(drop)
}

#[test]
fn restarted_64_core_node_regains_its_leaders_and_balancing_stops() -> Outcome {
    let cluster = &mut started(with_long_timeouts(plan(3, 64, 48)))?;
    cluster.world.restart_cleanly(2, 100 * MS);
    cluster.run_for(9 * SEC)?;
    let elections = cluster.checkers.safety.elections;
    cluster.run_for(4 * SEC)?;
    assert_eq!((leader_counts(cluster), cluster.checkers.safety.elections), (vec![16; 3], elections));
    Ok(())
}

#[test]
fn preferred_leaders_fail_over_quickly_and_return() -> Outcome {
    let cluster = &mut started(plan(3, 2, 12))?;
    cluster.world.request_change(Change::Pin(RangePin::range("", "").leader("zone=2")));
    cluster.run_for(3 * SEC)?;
    assert_eq!(leader_counts(cluster), [0, 12, 0]);
    cluster.crash_node(1, Crash::Process, SEC);
    cluster.run_for(900 * MS)?;
    assert_eq!(leader_counts(cluster).iter().sum::<usize>(), 12);
    cluster.run_for(9 * SEC)?;
    assert_eq!(leader_counts(cluster), [0, 12, 0]);
    heal_and_check(cluster).map(drop)
}

#[test]
fn distant_node_leads_nothing_until_its_latency_drops() -> Outcome {
    let cluster = &mut started(with_long_timeouts(plan(3, 1, 12)))?;
    for (round_trip_ns, expected) in [(250 * MS, [6, 6, 0]), (0, [4; 3])] {
        set_distance(cluster, 3, round_trip_ns);
        cluster.run_for(9 * SEC)?;
        assert_eq!(leader_counts(cluster), expected);
    }
    Ok(())
}

#[test]
fn hot_shards_on_one_node_spread_over_four_leaders() -> Outcome {
    let mut plan = RunPlan { replication: 6, ..plan(6, 1, 24) };
    plan.load.keys = 24;
    let cluster = &mut started(plan)?;
    let leaders = |cluster: &Cluster| {
        [0, 6, 12, 18].map(|at| cluster.world.leader(cluster.world.shards[at].shard).unwrap())
    };
    assert_eq!(leaders(cluster), [0; 4]);
    for call in 0..20_000 {
        let client = FIRST_PROBE_CLIENT + call;
        let now = cluster.now();
        let put = cluster.workload.clients.put(now, client, call % 4 * 6);
        cluster.submit(client, 1, put);
        cluster.run_for(600 * US)?;
    }
    assert_eq!(std::collections::BTreeSet::from(leaders(cluster)).len(), 4, "{:?}", leaders(cluster));
    Ok(())
}

#[test]
fn cores_without_a_common_group_heartbeat_rarely_and_stay_connected() -> Outcome {
    let cluster = &mut started(plan(25, 4, 25))?;
    let frames = cluster.world.network.sent.frames;
    let connections = cluster.world.network.connections_made();
    cluster.run_for(3 * SEC)?;
    // At the full rate, each core would send a heartbeat and a response to 24 others in each of 100 intervals.
    let frames = cluster.world.network.sent.frames - frames;
    println!("{frames} frames");
    assert!(frames < 100 * 24 * 2 * 100 / 5 && cluster.world.network.connections_made() == connections);
    cluster.require_idle_leases()
}

/// Under 10,000 puts per second, a node's 64 WALs together must stay well below the disk's limit of 3,000 writes per
/// second. Once the load ends, sequential puts must take less than 2 ms each on average.
#[test]
fn wals_of_64_cores_stay_below_the_disk_limit_without_delaying_lone_writes() -> Outcome {
    let mut plan = RunPlan {
        write_every_ns: SEC / 3000,
        meta: MetaShardMode::Absent,
        ..with_long_timeouts(plan(3, 64, 384))
    };
    plan.load.clients = 0;
    plan.load.keys = 384;
    plan.wal.segment_bytes_min = 1 << 20;
    plan.wal.segment_bytes_max = 1 << 20;
    let cluster = &mut started(plan)?;
    for node in 0..3 {
        cluster.world.tune(node, |tuning| tuning.frame_gap_ns = MS);
    }
    let mut calls = FIRST_PROBE_CLIENT..;
    let mut put = |cluster: &mut Cluster| {
        let client = calls.next().unwrap();
        let now = cluster.now();
        let put = cluster.workload.clients.put(now, client, (floe_raft::mix(client.into()) % 384) as u32);
        cluster.submit(client, 0, put);
        client
    };
    let mut writes = 0;
    for _ in 0..2 {
        let before = cluster.world.node(0).writes.count;
        let began = cluster.now();
        for _ in 0..10_000 {
            put(cluster);
            cluster.run_for(100 * US)?;
        }
        writes = (cluster.world.node(0).writes.count - before) * SEC / (cluster.now() - began);
    }
    println!("{writes} writes per second");
    assert!(writes < 2400);
    cluster.run_for(SEC)?;
    let began = cluster.now();
    for _ in 0..100 {
        let client = put(cluster);
        cluster.run_until(SEC, |cluster| cluster.outcome(client).is_some())?;
    }
    assert!(cluster.now() - began < 200 * MS, "{} ns", cluster.now() - began);
    Ok(())
}

#[test]
#[ignore = "takes minutes: .ci/large runs it"]
fn a_hundred_nodes_with_ten_thousand_shards_lose_a_zone_and_get_it_back() -> Outcome {
    let mut plan = RunPlan { distance_ns_max: 2 * MS, ..with_long_timeouts(plan(100, 1, 10_000)) };
    plan.load.keys = 200;
    plan.load.think_ns = 100 * MS;
    let cluster = &mut started(plan)?;
    cluster.start_clients();
    cluster.run_for(2 * SEC)?;
    for node in (2..100).step_by(3) {
        cluster.crash_node(node, Crash::Power, 8 * SEC);
    }
    cluster.run_for(6 * SEC)?;
    let written = cluster.workload.clients.counts.written;
    cluster.run_for(SEC)?;
    assert!(
        leader_counts(cluster).iter().sum::<usize>() == 10_000
            && cluster.workload.clients.counts.written > written + 10
    );
    cluster.run_for(16 * SEC)?;
    assert!(
        leader_counts(cluster).iter().all(|count| (90..=110).contains(count)),
        "{:?}",
        leader_counts(cluster)
    );
    cluster.check_all_replicas().and_then(|()| cluster.finish())
}
