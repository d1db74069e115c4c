//! Integration tests for the guarantees of `MultiRaft`, on an in-memory cluster of three nodes.

mod ages;
mod allocator;
mod apply_stalls;
mod cluster;
mod connectivity;
mod decoders;
mod faulty_peer;
mod follower_snapshots;
mod free_bases;
mod health;
mod idle_groups;
mod jobs;
mod laggards;
mod leaderships;
mod log_budget;
mod many_flushes;
mod members;
mod memory;
mod merges;
mod moves;
mod placement;
mod reads;
mod repairs;
mod sessions;
mod shard_map;
mod shared_buffers;
mod staging;
mod store_internals;
mod support;

use floe_shard::testing::Request;
use std::assert_matches;

use bytes::Bytes;
use cluster::{Cluster, MS, get, value_of, write};
use floe_shard::*;

const S1: ShardId = ShardId(1);

fn one_shard() -> Cluster {
    Cluster::new(ShardConfig::default(), 1)
}

/// A cluster whose shard saves a snapshot after 64 KiB of log, and keeps at most 128 KiB of log.
fn small_logs() -> Cluster {
    let config = ShardConfig {
        flush_log_bytes: 64 << 10,
        log_bytes_max: 128 << 10,
        snapshot_chunk_bytes: 16 << 10,
        ..ShardConfig::default()
    };
    Cluster::new(config, 1)
}

fn others(node: usize) -> [usize; 2] {
    [(node + 1) % 3, (node + 2) % 3]
}

/// Writes `puts` values of 1 KiB, cycling through 50 keys.
fn fill(cluster: &mut Cluster, leader: usize, puts: usize) {
    for put in 0..puts {
        let answer = cluster.put(leader, S1, format!("k{}", put % 50).as_bytes(), &[put as u8; 1024]);
        assert_matches!(answer, ShardResponse::Written { .. });
    }
}

#[test]
fn puts_gets_and_scans_round_trip() {
    let mut cluster = one_shard();
    let leader = cluster.await_leader(S1);
    let ShardResponse::Written { version } = cluster.put(leader, S1, b"a", b"1") else { panic!() };
    cluster.put(leader, S1, b"b", b"2");
    let expected = Versioned { version, value: Bytes::from_static(b"1") };
    assert_eq!(cluster.get(leader, S1, b"a"), ShardResponse::Value(Some(expected)));
    assert_eq!(cluster.get(leader, S1, b"c"), ShardResponse::Value(None));
    let query = Query::Scan {
        start: Bytes::new(),
        end: Bytes::new(),
        limit: 1,
        bytes_max: 1000,
        reverse: true,
        view: None,
    };
    let scan = Request::Read { shard: S1, range_epoch: 1, query, consistency: Consistency::Linearizable };
    let ShardResponse::Rows { rows, rest } = cluster.request(leader, scan) else { panic!() };
    assert!(
        rest == Rest::More && rows.len() == 1 && rows[0].key == "b",
        "the scan should stop at its limit: {rest:?}"
    );
    cluster.run(100);
    cluster.assert_equal_states(S1);
    for node in others(leader) {
        let stale = cluster.request(node, get(S1, b"b", Consistency::ANY_AGE));
        assert_eq!(value_of(&stale), Some(&b"2"[..]));
        let hint = Some(cluster.nodes[leader].addr.node);
        assert_eq!(
            cluster.get(node, S1, b"b"),
            ShardResponse::Rejected(Rejection::NotLeader { leader: hint })
        );
    }
}

#[test]
fn first_leader_is_first_replica_of_descriptor() {
    let mut cluster = Cluster::new(ShardConfig::default(), 12);
    cluster.run(140);
    for descriptor in cluster.map.iter() {
        let leader = cluster.leader_of(descriptor.shard).expect("elected before any timeout");
        assert_eq!(cluster.nodes[leader].addr.node, descriptor.replicas[0].node, "{}", descriptor.shard);
    }
    assert!(cluster.nodes.iter().all(|node| node.multi.leadership().leading() == 4));
}

#[test]
fn each_peer_gets_one_heartbeat_per_interval_for_any_number_of_groups() {
    for shards in [1, 32] {
        let mut cluster = Cluster::new(ShardConfig::default(), shards);
        cluster.run(1000);
        let before: Vec<_> = cluster.nodes.iter().map(|node| node.heartbeats_sent).collect();
        cluster.run(300);
        for (node, before) in cluster.nodes.iter().zip(before) {
            let sent = node.heartbeats_sent - before;
            assert!((18..=22).contains(&sent), "{sent} heartbeats to 2 peers in 10 intervals");
        }
    }
}

#[test]
fn stale_epoch_is_refused_with_the_new_descriptor() {
    let mut cluster = one_shard();
    let leader = cluster.await_leader(S1);
    cluster.put(leader, S1, b"a", b"old");
    let mut descriptor = cluster.map.get(S1).unwrap().clone();
    descriptor.epoch.range = 2;
    let change = RequestId(1 << 40);
    let now = cluster.now;
    cluster.nodes[leader].multi.change_descriptor(now, change, descriptor.clone()).unwrap();
    // This write is proposed while its epoch is still valid, but follows the change in the log, so it fails when
    // applied.
    let refused = ShardResponse::Rejected(Rejection::WrongEpoch { descriptor: Box::new(descriptor) });
    assert_eq!(cluster.put(leader, S1, b"a", b"new"), refused);
    assert_eq!(cluster.nodes[leader].answers[&change], ShardResponse::Done);
    // Later requests are rejected before they reach the log.
    assert_eq!(cluster.put(leader, S1, b"a", b"new"), refused);
    assert_eq!(cluster.get(leader, S1, b"a"), refused);
    cluster.run(100);
    cluster.assert_equal_states(S1);
}

#[test]
fn invalid_or_unadmitted_write_is_rejected_before_proposal() {
    let mut cluster = Cluster::new(ShardConfig::default(), 2);
    let leader = cluster.await_leader(S1);
    let descriptor = Box::new(cluster.map.get(S1).unwrap().clone());
    let outside = cluster.put(leader, S1, b"\xff", b"");
    assert_eq!(outside, ShardResponse::Rejected(Rejection::OutOfRange { descriptor }));
    for command in [&b""[..], &[1, 0, 0, 0, 0, 0, 0, 0], &[1, 0, 0, 0, 0, 0, 0, 0, 9, 9, 9]] {
        let command = Bytes::copy_from_slice(command);
        let answer = cluster.request(leader, Request::Write { shard: S1, command });
        assert_matches!(answer, ShardResponse::Rejected(Rejection::BadCommand { .. }));
    }
    let nowhere = cluster.put(leader, ShardId(99), b"a", b"");
    assert_eq!(nowhere, ShardResponse::Rejected(Rejection::NoSuchShard { shard: ShardId(99) }));
    cluster.nodes[leader].multi.reject_proposals(Some(BusyReason::DiskFull));
    let busy = cluster.put(leader, S1, b"a", b"");
    assert_eq!(busy, ShardResponse::Rejected(Rejection::Busy(BusyReason::DiskFull)));
}

#[test]
fn nearly_full_disk_accepts_only_deletes() {
    let mut cluster = one_shard();
    let leader = cluster.await_leader(S1);
    cluster.put(leader, S1, b"a", b"1");
    for node in cluster.nodes.iter_mut() {
        node.multi.reject_growth(true);
    }
    let mut write = |batch: &mut WriteBatch| {
        cluster.request(leader, Request::Write { shard: S1, command: encode(batch, 1).unwrap() })
    };
    let refused = ShardResponse::Rejected(Rejection::Busy(BusyReason::DiskFull));
    assert_eq!(write(WriteBatch::new().put("b", "")), refused);
    assert_eq!(write(WriteBatch::new().delete("a").put("b", "")), refused);
    let deleted = write(WriteBatch::new().if_equals("a", "1").delete("a"));
    assert_matches!(deleted, ShardResponse::Written { .. });
    let deleted = write(WriteBatch::new().delete_range("b", "c"));
    assert_matches!(deleted, ShardResponse::Written { .. });
    for node in cluster.nodes.iter_mut() {
        node.multi.reject_growth(false);
    }
    assert_matches!(cluster.put(leader, S1, b"b", b""), ShardResponse::Written { .. });
    cluster.run(100);
    cluster.assert_equal_states(S1);
}

/// A partitioned leader proposes a write, and then its disk stalls. It must step down and stop sending heartbeats. Once
/// it recovers, it reports that the new leader has overwritten the entry.
#[test]
fn wedged_leader_steps_down_and_later_reports_its_write_overwritten() {
    let mut cluster = one_shard();
    let leader = cluster.await_leader(S1);
    cluster.run(100);
    cluster.isolated.insert(leader);
    let id = cluster.submit(leader, write(S1, b"a", b"1"));
    cluster.turn();
    cluster.nodes[leader].multi.set_wedged(cluster.now, true);
    cluster.turn();
    assert!(!cluster.leads(leader, S1));
    assert_eq!(cluster.nodes[leader].answers.get(&id), None, "its outcome can still be learned");
    let heartbeats = cluster.nodes[leader].heartbeats_sent;
    cluster.isolated.clear();
    cluster.run_until("another leader", |cluster| cluster.leader_of(S1).is_some_and(|next| next != leader));
    cluster.run(100);
    assert_eq!(cluster.nodes[leader].heartbeats_sent, heartbeats, "a wedged core must send no heartbeats");
    cluster.nodes[leader].multi.set_wedged(cluster.now, false);
    cluster.run(100);
    assert!(cluster.nodes[leader].heartbeats_sent > heartbeats, "heartbeats should resume");
    cluster.assert_equal_states(S1);
    assert_eq!(cluster.nodes[leader].answers[&id], ShardResponse::Rejected(Rejection::Overwritten));
}

#[test]
fn write_in_flight_completes_after_all_disks_stall_and_recover() {
    let mut cluster = one_shard();
    let leader = cluster.await_leader(S1);
    cluster.run(100);
    let latency = std::mem::replace(&mut cluster.disk_latency, 1000 * MS);
    let id = cluster.submit(leader, write(S1, b"a", b"1"));
    cluster.run(300);
    for node in cluster.nodes.iter_mut() {
        node.multi.set_wedged(cluster.now, true);
    }
    cluster.disk_latency = latency;
    cluster.run(700);
    for node in cluster.nodes.iter_mut() {
        node.multi.set_wedged(cluster.now, false);
    }
    cluster.run_until("an answer", |cluster| cluster.nodes[leader].answers.contains_key(&id));
    let answer = &cluster.nodes[leader].answers[&id];
    assert_matches!(answer, ShardResponse::Written { .. });
}

#[test]
fn follower_with_full_disk_rejects_commands_until_space_is_freed() {
    let mut cluster = one_shard();
    let leader = cluster.await_leader(S1);
    fill(&mut cluster, leader, 5);
    cluster.run(100);
    let [full, _] = others(leader);
    cluster.nodes[full].multi.reject_proposals(Some(BusyReason::DiskFull));
    let last = |cluster: &Cluster, node: usize| cluster.nodes[node].multi.status(S1).unwrap().last.index;
    let before = last(&cluster, full);
    fill(&mut cluster, leader, 20);
    cluster.run(1000);
    assert_eq!(last(&cluster, full), before, "the full follower accepted commands");
    assert_eq!(cluster.leader_of(S1), Some(leader), "a full follower must not cause an election");
    cluster.nodes[full].multi.reject_proposals(None);
    cluster.run(500);
    assert_eq!(last(&cluster, full), last(&cluster, leader));
    cluster.assert_equal_states(S1);
}

#[test]
fn overwritten_proposal_is_answered_overwritten() {
    let mut cluster = one_shard();
    let old = cluster.await_leader(S1);
    cluster.put(old, S1, b"a", b"1");
    cluster.isolated.insert(old);
    let lost = cluster.submit(old, write(S1, b"a", b"lost"));
    let new = cluster.await_leader(S1);
    cluster.put(new, S1, b"a", b"2");
    assert!(
        !cluster.nodes[old].answers.contains_key(&lost),
        "the outcome is unknown while the leader is partitioned"
    );
    cluster.isolated.clear();
    cluster.run_until("an answer", |cluster| cluster.nodes[old].answers.contains_key(&lost));
    assert_eq!(cluster.nodes[old].answers[&lost], ShardResponse::Rejected(Rejection::Overwritten));
    let value = cluster.get(new, S1, b"a");
    assert_eq!(value_of(&value), Some(&b"2"[..]));
}

/// The leader crashes after committing the write, so its response is lost. The retry's condition then fails, which
/// shows that the first attempt was applied.
#[test]
fn conditional_write_retried_after_leader_crash_is_applied_once() {
    let mut cluster = one_shard();
    let old = cluster.await_leader(S1);
    cluster.run(100);
    let mut batch = WriteBatch::new();
    batch.if_absent("lock").put("lock", "mine");
    let claim = Request::Write { shard: S1, command: encode(&batch, 1).unwrap() };
    let commit = |cluster: &Cluster| cluster.nodes[old].multi.replicas().raft(S1).unwrap().commit();
    let before = commit(&cluster);
    cluster.submit(old, claim.clone());
    cluster.run_until("a commit", |cluster| commit(cluster) > before);
    cluster.restart(old, false);
    cluster.isolated.insert(old);
    let new = cluster.await_leader(S1);
    assert_eq!(cluster.request(new, claim), ShardResponse::ConditionFailed { condition: 0 });
    let ShardResponse::Value(Some(found)) = cluster.get(new, S1, b"lock") else {
        panic!("the claim is lost")
    };
    assert_eq!(
        (&found.value[..], found.version),
        (&b"mine"[..], before + 1),
        "the row should come from the first attempt"
    );
    cluster.isolated.clear();
    cluster.run(500);
    cluster.assert_equal_states(S1);
}

#[test]
fn isolated_leader_serves_no_stale_read() {
    let mut cluster = one_shard();
    let old = cluster.await_leader(S1);
    cluster.put(old, S1, b"a", b"1");
    cluster.isolated.insert(old);
    let new = cluster.await_leader(S1);
    cluster.put(new, S1, b"a", b"2");
    let read = cluster.submit(old, get(S1, b"a", Consistency::Linearizable));
    cluster.run(1000);
    let answer = cluster.nodes[old].answers.get(&read);
    assert_matches!(answer, Some(ShardResponse::Rejected(Rejection::NotLeader { .. })));
}

#[test]
fn reads_without_leases_see_earlier_writes_and_share_one_round() {
    let mut config = ShardConfig::default();
    config.raft.leases = false;
    let mut cluster = Cluster::new(config, 1);
    let leader = cluster.await_leader(S1);
    for round in 0..20_u8 {
        cluster.put(leader, S1, b"a", &[round]);
        let answer = cluster.get(leader, S1, b"a");
        assert_eq!(value_of(&answer), Some(&[round][..]));
    }
    let stats = cluster.nodes[leader].multi.outbox().stats();
    let ids: Vec<_> =
        (0..50).map(|_| cluster.submit(leader, get(S1, b"a", Consistency::Linearizable))).collect();
    cluster.run_until("reads", |cluster| ids.iter().all(|id| cluster.nodes[leader].answers.contains_key(id)));
    let after = cluster.nodes[leader].multi.outbox().stats();
    assert_eq!(
        (after.reads - stats.reads, after.read_rounds - stats.read_rounds),
        (50, 1),
        "all reads should share one ReadIndex round"
    );
}

#[test]
fn write_is_not_acknowledged_before_it_is_durable() {
    let mut cluster = one_shard();
    let leader = cluster.await_leader(S1);
    cluster.run(50);
    cluster.disk_latency = 40 * MS;
    let began = cluster.now;
    cluster.put(leader, S1, b"a", b"1");
    assert!(cluster.now - began >= 40 * MS, "answered after {} ns", cluster.now - began);
}

#[test]
fn snapshot_truncates_log_and_replaces_previous_snapshot() {
    let mut cluster = small_logs();
    let leader = cluster.await_leader(S1);
    fill(&mut cluster, leader, 400);
    cluster.run(200);
    for node in &cluster.nodes {
        let status = node.multi.status(S1).unwrap();
        assert!(status.generation >= 2, "{status:?}");
        assert!(status.log_bytes < 128 << 10, "{status:?}");
        assert!(node.disk[&S1].entries.len() < 200, "{} entries left", node.disk[&S1].entries.len());
        assert_eq!(node.snapshots.keys().collect::<Vec<_>>(), [&(S1, status.generation)]);
    }
    cluster.assert_equal_states(S1);
}

#[test]
fn follower_behind_truncated_log_catches_up_from_snapshot() {
    let mut cluster = small_logs();
    let leader = cluster.await_leader(S1);
    cluster.put(leader, S1, b"a", b"1");
    let behind = others(leader)[0];
    cluster.isolated.insert(behind);
    fill(&mut cluster, leader, 400);
    assert!(cluster.nodes[leader].multi.replicas().raft(S1).unwrap().first_index() > 100);
    cluster.isolated.clear();
    let leader = cluster.await_leader(S1);
    cluster.run_until("the snapshot", |cluster| cluster.nodes[behind].multi.outbox().stats().installs == 1);
    cluster.put(leader, S1, b"b", b"2");
    cluster.run(200);
    cluster.assert_equal_states(S1);
    for node in &cluster.nodes {
        let generation = node.multi.status(S1).unwrap().generation;
        assert_eq!(
            node.snapshots.keys().collect::<Vec<_>>(),
            [&(S1, generation)],
            "only the snapshot that the WAL refers to should remain"
        );
    }
    cluster.restart(behind, false);
    cluster.run(500);
    cluster.assert_equal_states(S1);
}

#[test]
fn log_of_less_than_half_the_state_is_kept_for_a_slow_follower() {
    let mut cluster = small_logs();
    let leader = cluster.await_leader(S1);
    for key in 0..800 {
        cluster.put(leader, S1, format!("state {key}").as_bytes(), &[1; 1024]);
    }
    cluster.run(100);
    let behind = others(leader)[0];
    cluster.isolated.insert(behind);
    // This is twice `log_bytes_max`, and a snapshot is saved in the meantime.
    fill(&mut cluster, leader, 256);
    let raft = cluster.nodes[leader].multi.replicas().raft(S1).unwrap();
    assert!(raft.log_bytes() > 256 << 10 && raft.first_index() > 1, "{} bytes of log", raft.log_bytes());
    cluster.isolated.clear();
    cluster.await_leader(S1);
    cluster.run(2000);
    cluster.assert_equal_states(S1);
    assert_eq!(cluster.nodes[behind].multi.outbox().stats().installs, 0);
    // The follower has caught up, so the extra entries are dropped.
    let leader = cluster.await_leader(S1);
    assert!(cluster.nodes[leader].multi.replicas().raft(S1).unwrap().log_bytes() < 256 << 10);
}

#[test]
fn proposal_covered_by_installed_snapshot_has_unknown_outcome() {
    let mut cluster = small_logs();
    let old = cluster.await_leader(S1);
    cluster.put(old, S1, b"a", b"1");
    cluster.isolated.insert(old);
    let lost = cluster.submit(old, write(S1, b"a", b"lost"));
    let new = cluster.await_leader(S1);
    fill(&mut cluster, new, 400);
    cluster.isolated.clear();
    cluster.run_until("an answer", |cluster| cluster.nodes[old].answers.contains_key(&lost));
    assert_eq!(cluster.nodes[old].answers[&lost], ShardResponse::Unknown(UnknownReason::LeadershipLost));
    cluster.run(200);
    cluster.assert_equal_states(S1);
}

#[test]
fn proposal_beyond_installed_snapshot_of_later_term_is_answered_overwritten() {
    let mut cluster = small_logs();
    let old = cluster.await_leader(S1);
    cluster.put(old, S1, b"a", b"1");
    cluster.isolated.insert(old);
    let lost = Vec::from_iter((0..10).map(|_| cluster.submit(old, write(S1, b"a", b"lost"))));
    let new = cluster.await_leader(S1);
    cluster.put(new, S1, b"large", &vec![1; 512 << 10]);
    cluster.run(500);
    cluster.isolated.clear();
    cluster.run_until("the snapshot", |cluster| cluster.nodes[old].multi.outbox().stats().installs == 1);
    cluster.run(200);
    assert_eq!(
        cluster.nodes[old].answers.get(&lost[9]),
        Some(&ShardResponse::Rejected(Rejection::Overwritten))
    );
}

#[test]
fn follower_rejects_corrupt_snapshot_and_installs_the_next() {
    let mut cluster = small_logs();
    let leader = cluster.await_leader(S1);
    let behind = others(leader)[0];
    cluster.isolated.insert(behind);
    fill(&mut cluster, leader, 400);
    cluster.run(50);
    let rot = |snapshot: &Bytes| {
        let mut bytes = snapshot.to_vec();
        bytes[30_000] ^= 1;
        Bytes::from(bytes)
    };
    for snapshot in cluster.nodes[leader].snapshots.values_mut() {
        *snapshot = rot(snapshot);
    }
    cluster.isolated.clear();
    let stats = |cluster: &Cluster| cluster.nodes[behind].multi.outbox().stats();
    cluster.run_until("a refusal", |cluster| stats(cluster).bad_snapshots > 0);
    assert_eq!(stats(&cluster).installs, 0);
    fill(&mut cluster, leader, 200);
    cluster.run_until("a snapshot", |cluster| stats(cluster).installs == 1);
    cluster.run(1000);
    cluster.assert_equal_states(S1);
}

#[test]
fn acknowledged_writes_survive_power_failure_of_all_nodes() {
    for rehome in [false, true] {
        let mut cluster = small_logs();
        let leader = cluster.await_leader(S1);
        fill(&mut cluster, leader, 150);
        cluster.put(leader, S1, b"last", b"word");
        for node in 0..3 {
            cluster.restart(node, rehome);
        }
        let leader = cluster.await_leader(S1);
        let answer = cluster.get(leader, S1, b"last");
        assert_eq!(value_of(&answer), Some(&b"word"[..]));
        cluster.run(200);
        cluster.assert_equal_states(S1);
        let homes: Vec<_> = cluster.nodes.iter().map(|node| node.disk[&S1].home_epoch).collect();
        assert_eq!(homes, [1 + u64::from(rehome); 3]);
    }
}

#[test]
fn leadership_transfer_reaches_member_and_rejects_non_member() {
    let mut cluster = one_shard();
    let old = cluster.await_leader(S1);
    cluster.put(old, S1, b"a", b"1");
    let target = others(old)[1];
    let to = cluster.nodes[target].addr.node;
    assert_eq!(cluster.request(old, Request::TransferLeadership { shard: S1, to }), ShardResponse::Done);
    assert_eq!(cluster.await_leader(S1), target);
    let nobody = Request::TransferLeadership { shard: S1, to: NodeId(77) };
    assert_eq!(
        cluster.request(target, nobody),
        ShardResponse::Rejected(Rejection::NotAMember { node: NodeId(77) })
    );
}

#[test]
fn abandoned_request_takes_effect_but_gets_no_answer() {
    let mut cluster = one_shard();
    let leader = cluster.await_leader(S1);
    let put = cluster.submit(leader, write(S1, b"a", b"1"));
    let read = cluster.submit(leader, get(S1, b"a", Consistency::Linearizable));
    cluster.nodes[leader].multi.abandon(put);
    cluster.nodes[leader].multi.abandon(read);
    cluster.run(200);
    assert!(cluster.nodes[leader].answers.is_empty());
    assert_eq!(cluster.nodes[leader].multi.outbox().open_requests(), 0);
    let value = cluster.get(leader, S1, b"a");
    assert_eq!(value_of(&value), Some(&b"1"[..]), "the abandoned write should still be applied");
}

#[test]
fn proposals_of_one_replica_are_limited_per_turn() {
    let config = ShardConfig { turn_bytes_max: 4096, ..ShardConfig::default() };
    let mut cluster = Cluster::new(config, 1);
    let leader = cluster.await_leader(S1);
    cluster.run(50);
    let ids: Vec<_> = (0..20).map(|_| cluster.submit(leader, write(S1, b"a", &[0; 1000]))).collect();
    cluster
        .run_until("answers", |cluster| ids.iter().all(|id| cluster.nodes[leader].answers.contains_key(id)));
    let largest = cluster.nodes[leader].entries_per_turn;
    assert!((1..=4).contains(&largest), "{largest} entries of 1 KB in a turn of 4 KiB");
}

#[test]
fn applied_bytes_of_all_replicas_are_limited_per_turn() {
    let config = ShardConfig { turn_apply_bytes_max: 4096, ..ShardConfig::default() };
    let mut cluster = Cluster::new(config, 32);
    let shards: Vec<_> = cluster.map.iter().map(|shard| (shard.shard, shard.range.start.to_vec())).collect();
    for (shard, _) in &shards {
        cluster.await_leader(*shard);
    }
    cluster.run(50);
    let applied = |cluster: &Cluster| cluster.nodes.iter().map(|node| node.applied_per_turn).max().unwrap();
    assert!(applied(&cluster) > 10, "no-ops have no bytes: {}", applied(&cluster));
    for node in cluster.nodes.iter_mut() {
        node.applied_per_turn = 0;
    }
    let ids: Vec<_> = shards
        .iter()
        .map(|(shard, start)| {
            let leader = cluster.leader_of(*shard).unwrap();
            (leader, cluster.submit(leader, write(*shard, &[&start[..], b"x"].concat(), &[0; 1000])))
        })
        .collect();
    cluster.run_until("answers", |cluster| {
        ids.iter().all(|(leader, id)| cluster.nodes[*leader].answers.contains_key(id))
    });
    cluster.run(100);
    let largest = applied(&cluster);
    assert!((3..=4).contains(&largest), "{largest} entries of 1 KB in a turn of 4 KiB");
}

#[test]
fn same_inputs_give_same_outputs() {
    let trace = || {
        let mut cluster = Cluster::new(ShardConfig::default(), 8);
        cluster.run(300);
        let mut trace = Vec::new();
        for shard in cluster.map.iter().map(|shard| shard.shard).collect::<Vec<_>>() {
            let leader = cluster.await_leader(shard);
            let key = cluster.map.get(shard).unwrap().range.start.to_vec();
            let answer = cluster.put(leader, shard, &[&key[..], b"x"].concat(), b"1");
            trace.push((leader, cluster.now, format!("{answer:?}")));
        }
        trace
    };
    assert_eq!(trace(), trace());
}
