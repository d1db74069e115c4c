//! What a core offers to the placement driver: it cancels splits, and reports which replicas have changed.

use crate::cluster::{Cluster, MS};
use crate::idle_groups::idle_cluster;
use crate::members::descriptor;
use crate::{S1, one_shard};
use floe_shard::testing::Turns;
use floe_shard::*;

#[test]
fn split_and_its_cancellation_are_decided_by_log_order() {
    let split = Split { shard: S1, range_epoch: 1, child: ShardId(2), key: "m".into() };
    for is_in_time in [true, false] {
        let mut cluster = one_shard();
        let leader = cluster.await_leader(S1);
        cluster.run(100);
        if is_in_time {
            cluster.nodes[leader].multi.cancel_split(cluster.now, S1, 1);
        }
        for _ in 0..200 {
            cluster.nodes[leader].multi.order_split(cluster.now, split.clone());
            cluster.nodes[leader].multi.cancel_split(cluster.now, S1, 1);
            cluster.turn();
        }
        for node in 0..3 {
            let events = &cluster.nodes[node].events;
            let children =
                events.iter().filter(|event| matches!(event, Event::Split(SplitEvent::Half(_)))).count();
            let Descriptor { range, epoch, .. } = descriptor(&cluster, node);
            let expected: (&[u8], _) = if is_in_time { (b"", 0) } else { (b"m", 1) };
            assert_eq!(((&range.end[..], children), epoch.range), (expected, 2));
        }
    }
}

#[test]
fn take_changed_returns_changed_replicas_and_a_bounded_number_of_others() {
    let [few, many] = [1500, 6000].map(|shards| {
        let mut cluster = idle_cluster(shards);
        assert_eq!(cluster.nodes[0].multi.replicas_mut().take_changed().len(), shards as usize);
        let mut seen = std::collections::BTreeSet::new();
        let mut most = 0;
        for round in 0..6 {
            let key = [round * 40];
            let written = cluster.map.locate(&key).unwrap().shard;
            let leader = cluster.await_leader(written);
            cluster.put(leader, written, &key, b"v");
            cluster.run(5);
            let taken = cluster.nodes[0].multi.replicas_mut().take_changed();
            assert!(taken.contains(&written), "{written}");
            most = most.max(taken.len());
            seen.extend(taken);
        }
        assert_eq!(seen.len(), shards as usize, "every replica should be reported in rotation");
        most
    });
    assert!(many < few * 5 / 4, "{few} and {many} replicas per call");
}

#[test]
fn failed_split_key_search_is_reported() {
    let mut cluster = Cluster::alone(1);
    let leader = cluster.await_leader(S1);
    cluster.put(leader, S1, b"k", &[7; 100]);
    let multi = &mut cluster.nodes[leader].multi;
    let mut out = Turns::default();
    multi.look_for_splits(cluster.now, SplitLimits { bytes: 8, requests: 0, window_ns: 1000 * MS }, |_| true);
    out.run(multi, cluster.now);
    multi.job_done(out.jobs[0].0, Err("table 9 is corrupt".into()));
    out.run(multi, cluster.now);
    assert!(matches!(&out.events[..], [Event::SplitFailed(S1, why)] if why == "table 9 is corrupt"));
}

#[test]
fn shard_counts_as_busy_even_if_load_splitting_is_off() {
    let mut cluster = Cluster::alone(1);
    let leader = cluster.await_leader(S1);
    let limits = SplitLimits { bytes: 0, requests: 0, window_ns: 1000 * MS };
    for (puts, is_busy) in [(0, false), (2000, true), (20, false)] {
        for key in 0..puts {
            cluster.put(leader, S1, &u32::reverse_bits(key).to_be_bytes(), b"");
        }
        cluster.now += limits.window_ns;
        let multi = &mut cluster.nodes[leader].multi;
        multi.look_for_splits(cluster.now, limits, |_| true);
        assert_eq!(multi.is_busy(S1), is_busy, "{puts} puts");
    }
}
