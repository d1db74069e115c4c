//! Support (store liveness) between cores. Idle groups do no work and keep their leases, and no follower stays tied to
//! a leader that is gone.

#![allow(clippy::unwrap_used, reason = "scenarios are tests, also where a planted bug runs them")]

use floe_shard::testing::{Request, Turns};
use std::assert_matches;

use crate::S1;
use crate::cluster::{Cluster, MS, addr, get, value_of, write};
use floe_raft::{Raft, Term};
use floe_shard::support::{Heartbeat, SupportMessage};
use floe_shard::{Event, *};

/// Returns a cluster in which all replicas are idle.
pub fn idle_cluster(members: usize, shards: u32) -> Cluster {
    let mut cluster = Cluster::with_members(members, shards);
    await_idle(&mut cluster);
    cluster
}

fn await_idle(cluster: &mut Cluster) {
    let is_idle = |multi: &MultiRaft| multi.idle_replicas() == multi.replicas().shards().count();
    cluster.run(100);
    cluster.run_until("idle", |cluster| {
        cluster.now % (50 * MS) == 0 && cluster.nodes.iter().all(|node| is_idle(&node.multi))
    });
}

fn raft(cluster: &Cluster, node: usize, shard: ShardId) -> &Raft {
    cluster.nodes[node].multi.replicas().raft(shard).unwrap()
}

fn has_lease(cluster: &Cluster, node: usize, shard: ShardId) -> bool {
    let lease = cluster.nodes[node].multi.replicas().readable(shard).and_then(|readable| readable.lease);
    lease.is_some_and(|lease| cluster.now < lease.until)
}

fn shards(cluster: &Cluster) -> Vec<ShardId> {
    cluster.map.iter().map(|descriptor| descriptor.shard).collect()
}

fn terms(cluster: &Cluster) -> Vec<Term> {
    cluster.nodes.iter().flat_map(|node| node.multi.statuses().map(|status| status.term)).collect()
}

/// Returns the number of per-group messages plus the number of times that a replica was stepped.
fn cost(cluster: &Cluster) -> u64 {
    cluster.nodes.iter().map(|node| node.group_messages_sent + node.replica_turns).sum()
}

/// Returns a cluster with one idle shard, and the nodes of its leader and of two followers.
fn one_shard(members: usize) -> (Cluster, [usize; 3]) {
    let cluster = idle_cluster(members, 1);
    let leader = cluster.leader_of(S1).unwrap();
    (cluster, [0, 1, 2].map(|step| (leader + step) % members))
}

fn await_successor(cluster: &mut Cluster, of: usize) {
    cluster.run_until("another leader", |cluster| {
        (0..cluster.nodes.len()).any(|node| node != of && cluster.leads(node, S1))
    });
}

/// Runs the cluster, and checks after each turn that the deposed leader on `node` has no lease.
fn run_without_lease(cluster: &mut Cluster, node: usize, ms: u64) {
    for _ in 0..ms {
        cluster.turn();
        assert!(!has_lease(cluster, node, S1), "the deposed leader has a lease");
    }
}

#[test]
fn idle_groups_do_no_work_and_serve_reads_under_lease() {
    let mut cluster = idle_cluster(3, 200);
    let before = cost(&cluster);
    cluster.run(60_000);
    assert_eq!(cost(&cluster), before, "idle groups did work");
    let messages = cluster.nodes.iter().map(|node| node.group_messages_sent).sum::<u64>();
    for shard in shards(&cluster) {
        let leader = cluster.leader_of(shard).unwrap();
        let key = cluster.map.get(shard).unwrap().range.start.clone();
        let query = Query::Get { key };
        let consistency = Consistency::Linearizable;
        let id = cluster.submit(leader, Request::Read { shard, range_epoch: 1, query, consistency });
        assert_eq!(
            cluster.nodes[leader].answers.get(&id),
            Some(&ShardResponse::Value(None)),
            "the read is answered immediately"
        );
    }
    cluster.run(100);
    assert_eq!(cluster.nodes.iter().map(|node| node.group_messages_sent).sum::<u64>(), messages);
}

#[test]
fn write_takes_two_leader_steps_and_one_step_per_follower() {
    let (mut cluster, nodes) = one_shard(3);
    let turns = |cluster: &Cluster| nodes.map(|node| cluster.nodes[node].replica_turns);
    let before = turns(&cluster);
    for _ in 0..5 {
        assert_matches!(cluster.put(nodes[0], S1, b"a", b"1"), ShardResponse::Written { .. });
    }
    assert_eq!(turns(&cluster), [before[0] + 10, before[1] + 5, before[2] + 5]);
}

#[test]
fn write_takes_four_messages_and_commit_index_is_sent_lazily() {
    let (mut cluster, [leader, follower, _]) = one_shard(3);
    let messages = |cluster: &Cluster| cluster.nodes.iter().map(|node| node.group_messages_sent).sum::<u64>();
    let before = messages(&cluster);
    for _ in 0..10 {
        assert_matches!(cluster.put(leader, S1, b"a", b"1"), ShardResponse::Written { .. });
    }
    cluster.run(5);
    assert_eq!(messages(&cluster) - before, 40);
    cluster.put(leader, S1, b"a", b"2");
    let read_at = cluster.now;
    let answer = cluster.request(follower, get(S1, b"a", Consistency::LinearizableLocal));
    assert_eq!(
        (value_of(&answer), cluster.now - read_at < 5 * MS),
        (Some(&b"2"[..]), true),
        "a follower read should get the commit index immediately"
    );
    cluster.run(100);
    cluster.assert_equal_states(S1);
}

#[test]
fn support_lapse_without_vote_changes_no_term_or_epoch() {
    let mut cluster = idle_cluster(3, 100);
    let before = (terms(&cluster), cluster.nodes[0].multi.leadership().liveness().epochs);
    cluster.isolated.extend(0..3);
    cluster.run(2000);
    assert!(shards(&cluster).iter().all(|&shard| (0..3).all(|node| !has_lease(&cluster, node, shard))));
    let spent = cost(&cluster);
    cluster.run(5000);
    assert_eq!(cost(&cluster), spent, "a replica that hears no majority campaigns once");
    cluster.isolated.clear();
    cluster.run(70);
    assert!(shards(&cluster).iter().all(|&shard| (0..3).any(|node| has_lease(&cluster, node, shard))));
    await_idle(&mut cluster);
    assert_eq!((terms(&cluster), cluster.nodes[0].multi.leadership().liveness().epochs), before);
}

#[test]
fn failover_of_ten_thousand_shards_is_balanced_and_prioritizes_waiting_callers() {
    let mut cluster = idle_cluster(3, 30_000);
    let orphans = Vec::from_iter(shards(&cluster).into_iter().filter(|&shard| cluster.leads(0, shard)));
    assert!(
        orphans.len().abs_diff(10_000) < 100,
        "a new cluster should be balanced, but one node leads {}",
        orphans.len()
    );
    cluster.isolated.insert(0);
    let began = cluster.now;
    let wanted = orphans[orphans.len() - 10..].to_vec();
    while wanted.iter().any(|&shard| cluster.leader_of(shard).is_none()) {
        assert!(cluster.now - began < 400 * MS, "shards with a waiting caller have no leader");
        for &shard in &wanted {
            cluster.submit(1, write(shard, b"a", b""));
        }
        cluster.run(20);
    }
    cluster.run(2500 - (cluster.now - began) / MS);
    let led = [1, 2].map(|node| orphans.iter().filter(|&&shard| cluster.leads(node, shard)).count());
    assert!(led[0] + led[1] == orphans.len() && led[0].abs_diff(led[1]) < 500, "{led:?}");
    let split_votes = orphans.iter().filter(|&&shard| raft(&cluster, 1, shard).term() > 2).count();
    assert!(split_votes < 100, "{split_votes} groups needed a second term");
}

#[test]
fn follower_cut_off_only_from_leader_campaigns_with_backoff() {
    let (mut cluster, [leader, follower, _]) = one_shard(3);
    let term = raft(&cluster, leader, S1).term();
    cluster.cut_both_ways(leader, follower);
    cluster.run(30_000);
    let campaigns = cluster.nodes[follower].multi.outbox().stats().campaigns;
    assert!((5..=12).contains(&campaigns), "{campaigns} campaigns");
    assert!(has_lease(&cluster, leader, S1) && raft(&cluster, leader, S1).term() == term);
}

#[test]
fn leader_regains_lease_after_failed_transfer() {
    let (mut cluster, [leader, follower, _]) = one_shard(3);
    cluster.held.insert((leader, follower));
    let answer = cluster.request(leader, Request::TransferLeadership { shard: S1, to: addr(follower).node });
    assert_eq!(answer, ShardResponse::Rejected(Rejection::Busy(BusyReason::Transfer)));
    cluster.run_until("a lease", |cluster| has_lease(cluster, leader, S1));
}

#[test]
fn large_entry_causes_no_election_and_does_not_slow_later_failover() {
    let mut cluster = idle_cluster(3, 6);
    let leader = cluster.leader_of(S1).unwrap();
    let before = terms(&cluster);
    let id = cluster.submit(leader, write(S1, b"\0", &vec![7; 8 << 20]));
    cluster.run(2);
    // First the leader is busy with the large entry. Then both followers are, while another write waits for them.
    cluster.nodes[leader].busy_until = cluster.now + 700 * MS;
    cluster.run_until("an answer", |cluster| cluster.nodes[leader].answers.contains_key(&id));
    for step in [1, 2] {
        cluster.nodes[(leader + step) % 3].busy_until = cluster.now + 700 * MS;
    }
    assert_matches!(cluster.put(leader, S1, b"\0", b"1"), ShardResponse::Written { .. });
    await_idle(&mut cluster);
    assert_eq!(terms(&cluster), before);
    cluster.isolated.insert(leader);
    cluster.run(250);
    assert!(cluster.leader_of(S1).is_some());
}

/// A peer sends unsolicited heartbeat responses (calls) for shards that do not exist here, and never acknowledges the
/// releases that it gets in return. The list of pending releases must stay bounded.
#[test]
fn releases_queued_for_calls_to_absent_replicas_are_bounded() {
    let (mut cluster, [leader, follower, _]) = one_shard(3);
    let from = raft(&cluster, follower, S1).id();
    let to = raft(&cluster, leader, S1).id();
    let call =
        |shard| GroupBeatResponse { shard, from, to, term: 1, read_round: 0, stamp: Default::default() };
    let releases_after = |cluster: &mut Cluster, shards: std::ops::Range<u64>| {
        let beat_response =
            Some(BeatResponse { boot_epoch: 1, groups: shards.map(ShardId).map(call).collect() });
        let mut batch = PeerBatch { beat_response, ..PeerBatch::default() };
        cluster.nodes[leader].multi.receive(cluster.now, addr(follower), &mut batch);
        let mut released = std::collections::BTreeSet::new();
        for _ in 0..1000 {
            cluster.turn();
            let heartbeats =
                cluster.support_network.iter().filter_map(|sent| sent.message.heartbeat.as_ref());
            released
                .extend(heartbeats.flat_map(|heartbeat| &heartbeat.releases).map(|release| release.shard));
        }
        released.len()
    };
    assert_eq!(releases_after(&mut cluster, 100..20_100), support::RELEASES_MAX);
    assert_eq!(releases_after(&mut cluster, 20_000..20_010), 10, "a call that was dropped may be repeated");
}

#[test]
#[allow(clippy::disallowed_methods, reason = "only elapsed time shows whether replicas are visited")]
fn heartbeat_cost_of_stalled_core_is_independent_of_replica_count() {
    let [few, many] = [100, 10_000].map(|shards| {
        let mut cluster = Cluster::alone(shards);
        cluster
            .run_until("leaders", |cluster| cluster.nodes[0].multi.leadership().leading() == shards as usize);
        cluster.run(2000);
        let mut now = cluster.now;
        let multi = &mut cluster.nodes[0].multi;
        multi.set_stalled(now, true, 3_600_000 * MS);
        let samples = (0..20).map(|_| {
            let began = std::time::Instant::now();
            for _ in 0..20 {
                now += 30 * MS;
                multi.tick(now);
            }
            began.elapsed()
        });
        samples.min().unwrap()
    });
    assert!(many < 10 * few, "{few:?} and {many:?}");
}

fn shard_of_dead_node_elects_new_leader() {
    let (mut cluster, [leader, ..]) = one_shard(3);
    // Wait until the initial timers of the new shard have expired.
    cluster.run(2000);
    cluster.isolated.insert(leader);
    await_successor(&mut cluster, leader);
}

fn restarted_follower_of_idle_shard_catches_up() {
    let (mut cluster, [leader, follower, other]) = one_shard(3);
    cluster.put(leader, S1, b"a", b"1");
    await_idle(&mut cluster);
    // Otherwise the restarted follower's pre-votes would make the other follower call the leader.
    cluster.cut_both_ways(follower, other);
    cluster.restart(follower, false);
    cluster.run(140);
    cluster.assert_equal_states(S1);
}

fn followers_of_restarted_leader_elect_successor() {
    let (mut cluster, [leader, ..]) = one_shard(3);
    // Otherwise the restarted leader's own pre-votes would release its followers.
    cluster.heartbeats_only.insert(leader);
    cluster.restart(leader, false);
    await_successor(&mut cluster, leader);
}

fn followers_of_leader_that_cannot_receive_elect_successor() {
    let (mut cluster, [leader, follower, other]) = one_shard(3);
    cluster.cut.extend([(follower, leader), (other, leader)]);
    await_successor(&mut cluster, leader);
}

fn leader_supported_by_minority_releases_its_followers() {
    let (mut cluster, [leader, _, dead]) = one_shard(5);
    cluster.isolated.insert(dead);
    for step in [3, 4] {
        cluster.cut_both_ways(leader, (leader + step) % 5);
    }
    await_successor(&mut cluster, leader);
}

/// Makes the leader step down by stalling its disk briefly. Afterwards, only its core's heartbeats are delivered.
fn break_leader(cluster: &mut Cluster, leader: usize) {
    let now = cluster.now;
    cluster.nodes[leader].multi.set_wedged(now, true);
    cluster.turn();
    cluster.nodes[leader].multi.set_wedged(now, false);
    cluster.heartbeats_only.insert(leader);
}

fn has_releases(message: &SupportMessage) -> bool {
    matches!(&message.heartbeat, Some(Heartbeat { releases, .. }) if !releases.is_empty())
}

fn lost_release_is_repeated() {
    let (mut cluster, [leader, ..]) = one_shard(3);
    break_leader(&mut cluster, leader);
    cluster.run_until("a release", |cluster| {
        cluster.support_network.iter().any(|sent| has_releases(&sent.message))
    });
    cluster.support_network.clear();
    await_successor(&mut cluster, leader);
}

fn late_append_does_not_tie_released_follower_again() {
    let (mut cluster, [leader, follower, other]) = one_shard(3);
    cluster.held.extend([(leader, follower), (leader, other)]);
    cluster.submit(leader, write(S1, b"a", b"1"));
    cluster.turn();
    break_leader(&mut cluster, leader);
    cluster.run(40);
    cluster.held.clear();
    cluster.heartbeats_only.clear();
    cluster.turn();
    cluster.heartbeats_only.insert(leader);
    await_successor(&mut cluster, leader);
}

fn removed_replica_that_misses_its_notices_is_released_and_destroyed() {
    let (mut cluster, [leader, follower, _]) = one_shard(3);
    cluster.held.insert((leader, follower));
    let changes = vec![MemberChange { node: addr(follower).node, to: Seat::Vacant }];
    assert_eq!(
        cluster.request(leader, Request::ChangeMembers { shard: S1, changes, force: false }),
        ShardResponse::Done
    );
    cluster.run_until("destroyed", |cluster| cluster.nodes[follower].multi.replicas().raft(S1).is_none());
}

/// The leader is replaced while it is partitioned. It then receives support heartbeats from the voters' cores again,
/// but no message of the group. It must not regain its lease.
fn support_resumes_after_an_election(restarts: bool) {
    let (mut cluster, [leader, follower, other]) = one_shard(3);
    cluster.isolated.insert(leader);
    await_successor(&mut cluster, leader);
    if restarts {
        for node in [follower, other] {
            cluster.restart(node, false);
        }
    }
    cluster.held.extend([(follower, leader), (other, leader)]);
    cluster.isolated.clear();
    run_without_lease(&mut cluster, leader, 500);
}

fn deposed_leader_gets_no_lease_from_new_support_epoch() {
    support_resumes_after_an_election(false);
}

fn deposed_leader_gets_no_lease_from_restarted_supporters() {
    support_resumes_after_an_election(true);
}

fn delayed_heartbeat_response_gives_no_lease() {
    let (mut cluster, [leader, follower, other]) = one_shard(3);
    cluster.support_held.insert((follower, leader));
    cluster.run(40);
    cluster.cut.extend([(leader, follower), (leader, other), (other, leader)]);
    cluster.held.insert((follower, leader));
    await_successor(&mut cluster, leader);
    cluster.support_held.clear();
    run_without_lease(&mut cluster, leader, 100);
}

fn release_is_not_sent_before_leaders_turn() {
    let (mut cluster, [leader, follower, _]) = one_shard(3);
    let from = raft(&cluster, follower, S1).id();
    let to = raft(&cluster, leader, S1).id();
    let response =
        GroupBeatResponse { shard: S1, from, to, term: 9, read_round: 0, stamp: Default::default() };
    let beat_response = Some(BeatResponse { boot_epoch: 1, groups: vec![response] });
    let now = cluster.now + 30 * MS;
    let multi = &mut cluster.nodes[leader].multi;
    multi.receive(now, addr(follower), &mut PeerBatch { beat_response, ..PeerBatch::default() });
    let mut releases_at = |now, has_turn: bool| {
        multi.tick(now);
        if has_turn {
            Turns::default().run(multi, now);
        }
        let mut sent = false;
        multi.take_support(|_, message| sent |= has_releases(&message));
        sent
    };
    assert!(!releases_at(now, false), "a release was sent while readers still had the lease");
    assert!(releases_at(now + 30 * MS, true));
}

fn follower_is_confirmed_with_support_of_the_core_that_responded() {
    let (mut cluster, [leader, follower, _]) = one_shard(3);
    let from = raft(&cluster, follower, S1).id();
    let to = raft(&cluster, leader, S1).id();
    let term = raft(&cluster, leader, S1).term();
    let now = cluster.now;
    let multi = &mut cluster.nodes[leader].multi;
    // The response arrives late from a second core of the follower's node, and that core has promised nothing.
    let second = CoreAddr { core: 1, ..addr(follower) };
    multi.peer_up(now, second, 1);
    let mut boot = None;
    multi.take_support(|_, message| boot = Some(message.boot));
    let boot = boot.unwrap();
    let heartbeat = Some(Heartbeat {
        sent_at: 0,
        asks: true,
        shares_nothing: false,
        health: CoreHealth::Fit,
        pause_ns: 0,
        releases: Vec::new(),
    });
    let answer = Some(support::HeartbeatResponse { to: boot, sent_at: now, epoch: 0, promise_ns: 0 });
    multi.receive_support(now, second, SupportMessage { boot, heartbeat, answer });
    let stamp = floe_raft::FollowerStamp { echo_ns: now + 1, ..Default::default() };
    let groups = vec![GroupBeatResponse { shard: S1, from, to, term, read_round: 0, stamp }];
    let beat_response = Some(BeatResponse { boot_epoch: 1, groups });
    multi.receive(now + 1, second, &mut PeerBatch { beat_response, ..PeerBatch::default() });
    let mut confirmed = multi.replicas().raft(S1).unwrap().confirmed_followers();
    assert_eq!(confirmed.find(|(id, _)| *id == from).map(|(_, support)| support.until()), Some(0));
}

fn leader_without_lease_validates_no_lock_and_resumes_no_pause() {
    use floe_shard::transaction::Span;
    use floe_shard::{LeaderRequest, LeaderResponse};
    let (mut cluster, [leader, ..]) = one_shard(3);
    let mut ids = (1 << 40..).map(RequestId);
    let mut submit = |cluster: &mut Cluster, request| {
        let now = cluster.now;
        let multi = &mut cluster.nodes[leader].multi;
        multi
            .submit_to_leader(
                now,
                ids.next().unwrap(),
                floe_shard::Route { shard: S1, range_epoch: 1 },
                request,
            )
            .unwrap();
        let mut out = Turns::default();
        out.run(multi, now);
        out.events.pop()
    };
    let reader = 1;
    let span = Span::Key("a".into());
    let read = LeaderRequest::Read { reader, lock: None, span: span.clone(), limit: 1, reverse: false };
    let Some(Event::Response(_, LeaderResponse::Page(page))) = submit(&mut cluster, read) else {
        panic!("no page")
    };
    let pause =
        LeaderRequest::Pause { spans: vec![span], limit_ns: 9_000 * MS, snapshot: 1, is_for_backup: false };
    let Some(Event::Response(_, LeaderResponse::Paused(pause))) = submit(&mut cluster, pause) else {
        panic!("no view")
    };
    let validate = LeaderRequest::Validate { reader, lock: page.lock };
    assert!(matches!(submit(&mut cluster, validate.clone()), Some(Event::Response(_, LeaderResponse::Done))));
    cluster.isolated.insert(leader);
    cluster.run_until("the lease's end", |cluster| !has_lease(cluster, leader, S1));
    assert!(submit(&mut cluster, validate).is_none());
    assert!(submit(&mut cluster, LeaderRequest::Resume { pause, keeps_view: true }).is_none());
}

/// Generates a test for each scenario, and one that checks that each scenario fails with each of its planted bugs.
macro_rules! scenarios {
    ($($name:ident: $($bug:expr),+;)*) => {
        mod holds {
            $(#[test] fn $name() { super::$name(); })*
        }

        #[cfg(feature = "planted")]
        #[test]
        fn planted_bugs_break_their_scenarios() {
            use floe_raft::{Bug, Bug::*};
            $(for bug in [$($bug),+] {
                Bug::plant(Some(bug));
                assert!(std::panic::catch_unwind($name).is_err(), "{bug:?} passes {}", stringify!($name));
            })*
        }
    };
}

scenarios! {
    shard_of_dead_node_elects_new_leader: NoLapsePass;
    restarted_follower_of_idle_shard_catches_up: NoSettlePass;
    followers_of_restarted_leader_elect_successor: LeaderRestartIgnored;
    followers_of_leader_that_cannot_receive_elect_successor: AsksWhenDeaf;
    leader_supported_by_minority_releases_its_followers: NoCall;
    lost_release_is_repeated: ReleaseOnce;
    late_append_does_not_tie_released_follower_again: TieAfterRelease;
    removed_replica_that_misses_its_notices_is_released_and_destroyed: RemovedNotReleased;
    deposed_leader_gets_no_lease_from_new_support_epoch: SupportReused, VoteKeepsEpoch, StandKeepsEpoch;
    deposed_leader_gets_no_lease_from_restarted_supporters: EpochOfFormerBoot;
    delayed_heartbeat_response_gives_no_lease: SupportFromReceipt;
    release_is_not_sent_before_leaders_turn: ReleaseBeforePublish;
    follower_is_confirmed_with_support_of_the_core_that_responded: SupportByRoute;
    leader_without_lease_validates_no_lock_and_resumes_no_pause: ValidatedByOldLeader;
}
