//! Idle groups send no messages, and still notice when they need a new leader.

use floe_shard::testing::Request;

use crate::cluster::{Cluster, MS};
use crate::{S1, one_shard, others};
use floe_raft::Term;
use floe_shard::*;

const ELECTION_TIMEOUT_MS: u64 = 300;

/// Returns a cluster in which all replicas are idle.
pub fn idle_cluster(shards: u32) -> Cluster {
    let mut cluster = Cluster::new(ShardConfig::default(), shards);
    let all = 3 * shards as usize;
    cluster.run_until("idle", |cluster| idle_replicas(cluster) == all);
    cluster
}

fn idle_replicas(cluster: &Cluster) -> usize {
    cluster.nodes.iter().map(|node| node.multi.idle_replicas()).sum()
}

fn group_messages_sent(cluster: &Cluster) -> u64 {
    cluster.nodes.iter().map(|node| node.group_messages_sent).sum()
}

fn shards(cluster: &Cluster) -> Vec<ShardId> {
    cluster.map.iter().map(|descriptor| descriptor.shard).collect()
}

fn term(cluster: &Cluster, node: usize, shard: ShardId) -> Term {
    cluster.nodes[node].multi.status(shard).expect("every node has every shard").term
}

#[test]
fn idle_groups_send_only_one_heartbeat_per_core_pair() {
    let mut cluster = idle_cluster(50);
    let shards = shards(&cluster);
    let leaders: Vec<_> = shards.iter().map(|shard| cluster.leader_of(*shard).unwrap()).collect();
    // Let the timers that were set earlier expire. Those of a new shard are long.
    cluster.run(5 * ELECTION_TIMEOUT_MS);
    let messages = group_messages_sent(&cluster);
    let heartbeats = cluster.nodes[0].heartbeats_sent;
    let turns = cluster.nodes[0].turns;
    cluster.run(3000);
    assert_eq!(group_messages_sent(&cluster), messages, "idle groups sent messages");
    let sent = cluster.nodes[0].heartbeats_sent - heartbeats;
    assert!((198..=202).contains(&sent), "{sent} heartbeats to 2 peers in 100 intervals");
    let turns = cluster.nodes[0].turns - turns;
    assert!(turns <= 102, "{turns} turns: a core of idle groups wakes up to heartbeat, and for nothing else");
    for (shard, leader) in shards.into_iter().zip(leaders) {
        assert_eq!(cluster.leader_of(shard), Some(leader));
        assert_eq!((0..3).map(|node| term(&cluster, node, shard)).collect::<Vec<_>>(), [1; 3]);
    }
}

#[test]
fn idle_groups_of_dead_node_elect_within_three_timeouts_without_burst() {
    const SHARDS: u32 = 300;
    let mut cluster = idle_cluster(SHARDS);
    let shards = shards(&cluster);
    let orphans: Vec<_> =
        shards.iter().copied().filter(|shard| cluster.leader_of(*shard) == Some(0)).collect();
    assert_eq!(orphans.len(), SHARDS as usize / 3);
    cluster.isolated.insert(0);
    for node in cluster.nodes.iter_mut() {
        node.messages_per_turn = 0;
    }
    cluster.run(3 * ELECTION_TIMEOUT_MS);
    let led = orphans.iter().filter(|shard| cluster.leader_of(**shard).is_some()).count();
    assert_eq!(led, orphans.len(), "groups with a new leader");
    // Each campaign in flight sends a message to both other voters.
    let burst = cluster.nodes.iter().map(|node| node.messages_per_turn).max();
    assert!(burst <= Some(2 * cluster.config.campaigns_per_turn_max), "{burst:?} messages in one turn");
    for shard in shards.iter().filter(|shard| !orphans.contains(shard)) {
        let terms = [1, 2].map(|node| term(&cluster, node, *shard));
        assert_eq!(terms, [1; 2], "{shard}: only the groups of the dead node elect");
    }
}

/// One node dies while the other two are so slow that the election timers of hundreds of groups expire between two
/// turns.
#[test]
fn elections_that_are_due_at_once_are_spread_over_turns() {
    const SHARDS: u32 = 1_800;
    const TURN_MS: u64 = 30;
    let mut cluster = idle_cluster(SHARDS);
    let shards = shards(&cluster);
    let orphans: Vec<_> = shards.into_iter().filter(|shard| cluster.leader_of(*shard) == Some(0)).collect();
    cluster.isolated.insert(0);
    let campaigns =
        |cluster: &Cluster| [1, 2].map(|node| cluster.nodes[node].multi.outbox().stats().campaigns);
    let mut most = 0;
    let mut before = campaigns(&cluster);
    for _ in 0..3 * ELECTION_TIMEOUT_MS / TURN_MS {
        cluster.now += (TURN_MS - 1) * MS;
        cluster.turn();
        let now = campaigns(&cluster);
        most = now.iter().zip(before).map(|(now, before)| now - before).max().unwrap_or(0).max(most);
        before = now;
    }
    assert_eq!(
        most, cluster.config.campaigns_per_turn_max as u64,
        "campaigns per turn should reach the limit exactly"
    );
    cluster.run(ELECTION_TIMEOUT_MS);
    let led = orphans.iter().filter(|shard| cluster.leader_of(**shard).is_some()).count();
    assert_eq!(led, SHARDS as usize / 3, "groups with a new leader");
}

/// A node stalls for slightly longer than its peers support it, so all its followers lose their support at once.
/// No turn may exceed the limit on campaigns, and groups that are led by other nodes must not hold elections.
#[test]
fn groups_of_a_stalled_node_are_idle_again_within_three_election_timeouts() {
    const SHARDS: u32 = 3_000;
    const STALL_MS: u64 = 170;
    let mut cluster = idle_cluster(SHARDS);
    cluster.run(ELECTION_TIMEOUT_MS);
    let campaigns = |cluster: &Cluster| {
        cluster.nodes.iter().map(|node| node.multi.outbox().stats().campaigns).sum::<u64>()
    };
    let elections_before = elections(&cluster);
    for node in cluster.nodes.iter_mut() {
        node.messages_per_turn = 0;
    }
    cluster.nodes[0].busy_until = cluster.now + STALL_MS * MS;
    let mut woken = 0;
    let mut most = 0;
    let mut last = campaigns(&cluster);
    for _ in 0..STALL_MS + 3 * ELECTION_TIMEOUT_MS {
        cluster.turn();
        woken = woken.max(3 * SHARDS as usize - idle_replicas(&cluster));
        most = most.max(campaigns(&cluster) - last);
        last = campaigns(&cluster);
    }
    let max = cluster.config.campaigns_per_turn_max;
    let burst = cluster.nodes.iter().map(|node| node.messages_per_turn).max().unwrap_or(0);
    let elections = elections(&cluster) - elections_before;
    assert!(woken >= 2 * SHARDS as usize / 3, "only {woken} followers lost their support");
    assert!(most <= 2 * max as u64 && burst <= 4 * max, "{most} begun in one turn, {burst} messages");
    assert!(elections <= u64::from(SHARDS) / 3, "{elections} elections, more than the stalled node's shards");
    assert_eq!(idle_replicas(&cluster), 3 * SHARDS as usize, "all are idle again");
}

/// Three cores start with a thousand shards each. They are so slow that stepping every replica once takes longer than
/// an election timeout. Shards that have a leader must keep it, and all others must eventually elect one.
#[test]
fn shards_starting_together_on_slow_cores_elect_once_each() {
    const SHARDS: u32 = 1000;
    let mut cluster = Cluster::new(ShardConfig::default(), SHARDS);
    cluster.replica_turn = 200_000;
    let max = cluster.config.campaigns_per_turn_max as u64;
    let campaigns =
        |cluster: &Cluster| [0, 1, 2].map(|node| cluster.nodes[node].multi.outbox().stats().campaigns);
    let mut before = campaigns(&cluster);
    cluster.run_until("led", |cluster| {
        let now = campaigns(cluster);
        let most = now.iter().zip(before).map(|(now, before)| now - before).max().unwrap_or(0);
        assert!(most <= max, "{most} campaigns begun in one turn, at most {max}");
        before = now;
        cluster.nodes.iter().map(|node| node.multi.leadership().leading()).sum::<usize>() == SHARDS as usize
    });
    cluster.run_until("idle", |cluster| idle_replicas(cluster) == 3 * SHARDS as usize);
    let elections: u64 = cluster.nodes.iter().map(|node| node.multi.outbox().stats().elections).sum();
    assert!(elections <= u64::from(SHARDS) + 5, "{elections} elections for {SHARDS} shards");
}

/// The nodes can reach each other only after their election timers have expired. Many replicas are therefore already
/// campaigning before the preferred leaders use their head start.
#[test]
fn head_start_does_not_depose_earlier_candidate() {
    const SHARDS: u32 = 1000;
    let mut cluster = Cluster::new(ShardConfig::default(), SHARDS);
    cluster.isolated.extend([0, 1, 2]);
    cluster.run(400);
    cluster.isolated.clear();
    cluster.run_until("idle", |cluster| idle_replicas(cluster) == 3 * SHARDS as usize);
    assert_eq!(elections(&cluster), u64::from(SHARDS), "one election per shard");
}

fn elections(cluster: &Cluster) -> u64 {
    cluster.nodes.iter().map(|node| node.multi.outbox().stats().elections).sum()
}

/// A core that was stalled must not treat its peers as silent, because their heartbeats may be waiting in its sockets.
#[test]
fn long_turn_does_not_make_core_suspect_its_peers() {
    const SHARDS: u32 = 300;
    let mut cluster = idle_cluster(SHARDS);
    cluster.run(ELECTION_TIMEOUT_MS);
    let heartbeats = cluster.nodes[0].heartbeats_sent;
    cluster.run_until("a heartbeat", |cluster| cluster.nodes[0].heartbeats_sent > heartbeats);
    // The heartbeats that the others send at the same time arrive only after the long turn has ended.
    cluster.cut.extend([(1, 0), (2, 0)]);
    let before = cluster.now;
    cluster.nodes[0].busy_until = before + 125 * MS;
    cluster.run(126);
    cluster.cut.clear();
    assert_eq!(idle_replicas(&cluster), 3 * SHARDS as usize, "no peer should count as silent");
    cluster.run(ELECTION_TIMEOUT_MS);
    assert_eq!(idle_replicas(&cluster), 3 * SHARDS as usize);
}

/// A client reads all 6,000 shards in sequence, on cores that are too slow to send heartbeats for all of them at once.
#[test]
fn reading_every_shard_causes_no_election() {
    const SHARDS: u32 = 6_000;
    let mut cluster = idle_cluster(SHARDS);
    let leaders: Vec<_> =
        shards(&cluster).into_iter().map(|shard| (shard, cluster.leader_of(shard).unwrap())).collect();
    let before = elections(&cluster);
    cluster.replica_turn = 20_000;
    for some in leaders.chunks(4) {
        for &(shard, leader) in some {
            let query = Query::Get { key: cluster.map.get(shard).unwrap().range.start.clone() };
            let consistency = Consistency::Linearizable;
            cluster.submit(leader, Request::Read { shard, range_epoch: 1, query, consistency });
        }
        cluster.turn();
    }
    cluster.run(ELECTION_TIMEOUT_MS);
    let served = cluster.nodes.iter().flat_map(|node| node.answers.values());
    assert_eq!(served.filter(|answer| matches!(answer, ShardResponse::Value(None))).count(), SHARDS as usize);
    assert_eq!(elections(&cluster), before, "no leader should have been replaced");
}

/// A client writes to all 6,000 shards at once. No core can send heartbeats for all of them before the followers'
/// election timers expire.
#[test]
fn writing_every_shard_at_once_causes_no_election() {
    const SHARDS: u32 = 6_000;
    let mut cluster = idle_cluster(SHARDS);
    let before = elections(&cluster);
    cluster.replica_turn = 30_000;
    for shard in shards(&cluster) {
        let leader = cluster.leader_of(shard).unwrap();
        let key = [&cluster.map.get(shard).unwrap().range.start[..], b"\0"].concat();
        cluster.submit(leader, crate::cluster::write(shard, &key, b"1"));
    }
    cluster.run_until("written", |cluster| {
        let answers = cluster.nodes.iter().flat_map(|node| node.answers.values());
        answers.filter(|answer| matches!(answer, ShardResponse::Written { .. })).count() == SHARDS as usize
    });
    cluster.run_until("idle", |cluster| idle_replicas(cluster) == 3 * SHARDS as usize);
    assert_eq!(elections(&cluster), before, "no leader should have been replaced");
}

/// A node with thousands of shards restarts. Its peers wake every group that has a replica there, which is more than
/// they can send heartbeats for in time. Still, only the shards that the node led may elect a new leader.
#[test]
fn restart_causes_elections_only_in_shards_that_the_node_led() {
    const SHARDS: u32 = 6_000;
    let mut cluster = idle_cluster(SHARDS);
    let others: Vec<_> =
        shards(&cluster).into_iter().filter(|shard| cluster.leader_of(*shard) != Some(0)).collect();
    let terms = |cluster: &Cluster| others.iter().map(|shard| term(cluster, 1, *shard)).collect::<Vec<_>>();
    let before = terms(&cluster);
    // A core that stepped all its replicas in one turn would be silent for 300 ms.
    cluster.replica_turn = 50_000;
    cluster.restart(0, false);
    cluster.run_until("idle", |cluster| idle_replicas(cluster) == 3 * SHARDS as usize);
    let elected = terms(&cluster).into_iter().zip(before).filter(|(now, before)| now != before).count();
    assert_eq!(elected, 0, "of {} shards that the others lead", others.len());
    assert!(shards(&cluster).into_iter().all(|shard| cluster.leader_of(shard).is_some()));
}

/// A node restarts after transferring all its leaderships. It reaches the other followers before it reaches the
/// leaders, and its requests for votes wake them. Their cores now have thousands of active groups, so the leaders'
/// messages are delayed.
#[test]
fn restart_after_transferring_leaderships_causes_no_election() {
    const SHARDS: u32 = 6_000;
    let mut cluster = idle_cluster(SHARDS);
    cluster.nodes[0].multi.retire(cluster.now);
    cluster.run_until("retired", |cluster| cluster.nodes[0].multi.leadership().has_retired());
    cluster.run_until("idle", |cluster| idle_replicas(cluster) == 3 * SHARDS as usize);
    let before = elections(&cluster) - cluster.nodes[0].multi.outbox().stats().elections;
    cluster.replica_turn = 40_000;
    cluster.isolated.insert(0);
    cluster.restart(0, false);
    cluster.run(250);
    cluster.isolated.clear();
    cluster.cut_both_ways(0, 2);
    cluster.run(200);
    cluster.cut.clear();
    cluster.run_until("idle", |cluster| idle_replicas(cluster) == 3 * SHARDS as usize);
    assert_eq!(elections(&cluster), before, "the restart caused an election");
}

#[test]
fn follower_reads_do_not_delay_election_after_leader_dies() {
    const SHARDS: u32 = 60;
    let mut cluster = idle_cluster(SHARDS);
    let orphans = shards(&cluster);
    let orphans: Vec<_> = orphans.into_iter().filter(|shard| cluster.leader_of(*shard) == Some(0)).collect();
    cluster.run(30);
    cluster.isolated.insert(0);
    cluster.run(110);
    for shard in &orphans {
        let query = Query::Get { key: cluster.map.get(*shard).unwrap().range.start.clone() };
        let consistency = Consistency::LinearizableLocal;
        let read = Request::Read { shard: *shard, range_epoch: 1, query, consistency };
        for node in [1, 2] {
            cluster.submit(node, read.clone());
        }
    }
    cluster.run(ELECTION_TIMEOUT_MS + 10 - 110);
    let led = orphans.iter().filter(|shard| cluster.leader_of(**shard).is_some()).count();
    assert_eq!(led, orphans.len(), "groups with a new leader");
}

#[test]
fn idle_followers_elect_after_leaders_node_restarts_without_its_replica() {
    let mut cluster = idle_cluster(3);
    let shard = shards(&cluster).into_iter().find(|shard| cluster.leader_of(*shard) == Some(1)).unwrap();
    // The node returns immediately and continues to send heartbeats, but has lost this replica. Only the followers can
    // elect a new leader.
    cluster.nodes[1].disk.remove(&shard);
    cluster.restart(1, false);
    cluster.run(3 * ELECTION_TIMEOUT_MS);
    let leader = cluster.leader_of(shard);
    assert!(leader.is_some_and(|leader| leader != 1), "{leader:?} leads {shard}");
}

#[test]
fn group_becomes_idle_despite_dead_follower_which_catches_up_on_return() {
    let mut cluster = one_shard();
    let leader = cluster.await_leader(S1);
    cluster.put(leader, S1, b"a", b"1");
    let away = others(leader)[0];
    cluster.isolated.insert(away);
    cluster.put(leader, S1, b"a", b"2");
    cluster.run_until("the connected replicas are idle", |cluster| {
        (0..3).all(|node| (node == away) != (cluster.nodes[node].multi.idle_replicas() == 1))
    });
    cluster.run(2000);
    let before = term(&cluster, leader, S1);
    cluster.isolated.clear();
    cluster.run(70);
    assert_eq!(
        cluster.nodes[away].multi.status(S1).unwrap().leader_node,
        Some(cluster.nodes[leader].addr.node)
    );
    cluster.run_until("idle", |cluster| idle_replicas(cluster) == 3);
    cluster.assert_equal_states(S1);
    let terms = [0, 1, 2].map(|node| term(&cluster, node, S1));
    assert_eq!(
        (cluster.leader_of(S1), terms),
        (Some(leader), [before; 3]),
        "the returning follower caused an election"
    );
}

#[test]
fn restarted_follower_of_idle_group_finds_leader() {
    let mut cluster = idle_cluster(1);
    let leader = cluster.leader_of(S1).unwrap();
    let follower = others(leader)[0];
    // The boot epoch can also decrease, because a node that has lost its data directory starts counting again.
    for boot_epoch in [7, 8, 1, 2] {
        cluster.restart_with_boot_epoch(boot_epoch, follower, false);
        cluster.run(70);
        let status = cluster.nodes[follower].multi.status(S1).unwrap();
        assert_eq!(
            status.leader_node,
            Some(cluster.nodes[leader].addr.node),
            "leader unknown in boot epoch {boot_epoch}"
        );
        cluster.run_until("idle", |cluster| idle_replicas(cluster) == 3);
        cluster.run(ELECTION_TIMEOUT_MS);
        assert_eq!(idle_replicas(&cluster), 3, "woken again in boot epoch {boot_epoch}");
    }
    assert_eq!(cluster.leader_of(S1), Some(leader));
    assert_eq!(term(&cluster, leader, S1), 1, "the restarts caused an election");
}

#[test]
fn deposed_idle_leader_serves_no_read() {
    let mut cluster = idle_cluster(1);
    let old = cluster.leader_of(S1).unwrap();
    cluster.isolated.insert(old);
    let new = cluster.await_leader(S1);
    cluster.put(new, S1, b"a", b"new");
    assert!(
        cluster.nodes[old].multi.replicas().raft(S1).unwrap().is_leader(),
        "the old leader should not know that it was deposed"
    );
    let id = cluster.submit(old, crate::cluster::get(S1, b"a", Consistency::Linearizable));
    cluster.run(2 * ELECTION_TIMEOUT_MS);
    let answer = cluster.nodes[old].answers.remove(&id);
    assert_eq!(answer, Some(ShardResponse::Rejected(Rejection::NotLeader { leader: None })));
}
