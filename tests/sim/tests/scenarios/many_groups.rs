//! Runs ten thousand Raft groups on three nodes. Idle groups must cause no traffic, and the failure of a node must
//! not cause a burst of elections.

use floe_sim::cluster::Cluster;
use floe_sim::plan::{MetaShardMode, RunPlan};
use floe_sim::world::clock::{MS, SEC};
use floe_sim::world::disk::Crash;
use floe_sim::world::network::SentStats;

const GROUPS: u32 = 10_000;

fn plan() -> RunPlan {
    // A meta shard is never idle, and its reports would be counted as traffic.
    let mut plan = RunPlan { meta: MetaShardMode::Absent, ..RunPlan::quiet(1, 3) };
    plan.shards = GROUPS;
    plan.load.clients = 0;
    plan.shard.quiet_after_ns = 200 * MS;
    plan.wal.segment_bytes_min = 4 << 20;
    plan.wal.segment_bytes_max = 16 << 20;
    plan.wal.bytes_max = 128 << 20;
    plan.wal.queued_bytes_max = 64 << 20;
    plan
}

fn idle_replicas(cluster: &Cluster) -> usize {
    cluster.world.multi_rafts().map(|(_, multi)| multi.idle_replicas()).sum()
}

/// The number of elections that each core has started.
fn campaigns(cluster: &Cluster) -> Vec<u64> {
    cluster.world.multi_rafts().map(|(_, multi)| multi.outbox().stats().campaigns).collect()
}

/// In a cluster this large, the checkers only examine replicas that have had a turn. This asserts that examining all
/// replicas finds nothing new.
fn assert_checkers_missed_nothing(cluster: &mut Cluster) {
    let seen = (cluster.checkers.safety.checked, cluster.checkers.safety.elections);
    cluster.check_all_replicas().unwrap();
    assert_eq!(
        (cluster.checkers.safety.checked, cluster.checkers.safety.elections),
        seen,
        "entries and elections seen"
    );
}

#[test]
fn ten_thousand_idle_groups_are_silent_and_fail_over_without_an_election_burst() {
    let mut cluster = Cluster::new(plan());
    let half = u64::from(GROUPS / 2);
    assert!(cluster.run_until(20 * SEC, |cluster| cluster.checkers.safety.elections >= half).unwrap());
    assert_checkers_missed_nothing(&mut cluster);

    let all = 3 * GROUPS as usize;
    let quiet = (0..200).any(|_| cluster.run_for(100 * MS).map(|()| idle_replicas(&cluster) == all).unwrap());
    assert!(quiet, "{} of {all} replicas are quiet", idle_replicas(&cluster));
    // The last ticks follow the last writes by about a second.
    cluster.run_for(1500 * MS).unwrap();
    cluster.world.network.sent = SentStats::default();
    cluster.run_for(3 * SEC).unwrap();
    assert_eq!(idle_replicas(&cluster), all);
    // Each node has two cores, and each core talks to its counterpart on the two other nodes. There are 100 heartbeat
    // intervals, each with a heartbeat and a response.
    let SentStats { frames, bytes_max } = cluster.world.network.sent;
    assert!((1150..=2450).contains(&frames), "{frames} frames in 3 s");
    assert!(bytes_max < 200, "a frame of {bytes_max} bytes must contain a message of some group");
    cluster.require_idle_leases().unwrap();

    let orphans: Vec<_> = cluster
        .world
        .shards
        .iter()
        .map(|place| place.shard)
        .filter(|shard| cluster.world.leader(*shard) == Some(0))
        .collect();
    assert!(orphans.len() > GROUPS as usize / 4, "{} groups are led from node 1", orphans.len());
    cluster.crash_node(0, Crash::Process, 60 * SEC);
    let mut before = campaigns(&cluster);
    let mut campaigns_max = 0;
    let within = 3 * cluster.world.plan.election_timeout_ns();
    let end = cluster.run_until(within, |cluster| {
        let now = campaigns(cluster);
        campaigns_max =
            now.iter().zip(&before).map(|(now, before)| now - before).max().unwrap_or(0).max(campaigns_max);
        before = now;
        false
    });
    end.unwrap();
    let leaderless = orphans.iter().filter(|shard| cluster.world.leader(**shard).is_none()).count();
    assert_eq!(leaderless, 0, "of {} groups, within {within} ns", orphans.len());
    let max = cluster.world.plan.shard.campaigns_per_turn_max as u64;
    assert!((1..=max).contains(&campaigns_max), "{campaigns_max} campaigns begun in one turn, at most {max}");
    assert_checkers_missed_nothing(&mut cluster);
}
