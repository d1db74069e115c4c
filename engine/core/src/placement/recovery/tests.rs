//! Tests of recovery plans in situations that the simulator rarely reaches. Nodes 2 and 3 are lost. Node 1 survives,
//! and so does node 4 in some tests.
//!
//! A *laggard* is a surviving replica that is behind another survivor of its shard, for example because it has not
//! applied a split.

use std::assert_matches;

use floe_shard::ownership::{Ownership, PendingAbsorb, PendingSplit, Service};
use floe_shard::{Descriptor, Epoch, KeyRange, NodeId, ShardId, pre_split};

use super::*;
use crate::placement::Policy;

/// Builds the report of a replica on node 1 that is its shard's leader and only voter.
fn sole_leader(
    shard: u64,
    [start, end]: [&'static str; 2],
    range_epoch: u64,
    service: Service,
) -> ReplicaReport {
    let range = KeyRange { start: start.into(), end: end.into() };
    let epoch = Epoch { range: range_epoch, membership: 1 };
    ReplicaReport {
        descriptor: Descriptor {
            shard: ShardId(shard),
            range,
            epoch,
            ..pre_split(&[NodeId(1)], 1, 1).remove(0)
        }
        .encode(),
        ownership: Ownership { service, ..Ownership::default() },
        replica: 1,
        term: 1,
        last: (1, 9),
        uncommitted: 0,
        voters: [vec![(1, 1)], Vec::new()],
        may_campaign: true,
        leads: true,
        has_lease: true,
        is_settled: true,
        absorbs: Vec::new(),
        splits: Vec::new(),
        removal: None,
        parts: Vec::new(),
    }
}

/// Adds voters on the two lost nodes, so that the replica has neither a majority nor a lease.
fn without_majority(report: ReplicaReport) -> ReplicaReport {
    ReplicaReport { voters: [vec![(1, 1), (2, 2), (3, 3)], Vec::new()], has_lease: false, ..report }
}

fn survey(mut replicas: Vec<ReplicaReport>) -> Survey {
    replicas.push(sole_leader(0, ["", ""], 1, Service::Serving));
    let registry = Registry::empty(Policy::new(Balance::Full, 3));
    let plan = StoredPlan { number: 1, lost: vec![2, 3], ..StoredPlan::default() };
    Survey { node: 1, registry: Some(registry), plan, replicas, ..Survey::default() }
}

fn orders(replicas: Vec<ReplicaReport>) -> Vec<RecoveryOrder> {
    orders_for(&[survey(replicas)])
}

/// Passes the same surveys to a `Recoverer` twice, because it only acts on the second survey, and returns its orders.
fn orders_for(surveys: &[Survey]) -> Vec<RecoveryOrder> {
    let mut recoverer = Recoverer::new(RecoveryOptions::lost([2, 3]), 0);
    assert_matches!(
        recoverer.next(surveys),
        Ok(RecoveryStep::Wait(_)),
        "a single survey must not lead to orders"
    );
    let Ok(RecoveryStep::Store(plan)) = recoverer.next(surveys) else { return Vec::new() };
    plan.orders.into_iter().map(|(.., order)| order).collect()
}

/// Returns the shards that the plan releases, each formatted as its id and its key range.
fn released(replicas: Vec<ReplicaReport>) -> Vec<String> {
    let pieces = orders(replicas).into_iter().flat_map(|order| match order {
        RecoveryOrder::Release(release) => release.pieces,
        other => panic!("expected only releases, but got {other:?}"),
    });
    pieces
        .map(|piece| {
            format!("{} {}..{}", piece.shard, piece.range.0.escape_ascii(), piece.range.1.escape_ascii())
        })
        .collect()
}

#[test]
fn stale_parent_is_released_without_the_range_of_its_newer_child() {
    let replicas =
        vec![sole_leader(1, ["", ""], 1, Service::Held), sole_leader(2, ["g", "m"], 3, Service::Serving)];
    assert_eq!(released(replicas), ["1 ..g", "100000 m.."]);
}

#[test]
#[cfg(feature = "planted")]
#[should_panic = "1 ..g"]
fn planted_parent_that_keeps_its_range_is_detected() {
    floe_raft::Bug::plant(Some(floe_raft::Bug::ParentKeepsRange));
    stale_parent_is_released_without_the_range_of_its_newer_child();
}

#[test]
fn frozen_shard_is_released_only_if_a_lost_shard_had_absorbed_it() {
    let mut replicas =
        vec![sole_leader(1, ["", "g"], 2, Service::Held), sole_leader(2, ["g", ""], 3, Service::Frozen)];
    assert_eq!(released(replicas.clone()), ["1 ..g"]);
    replicas.push(sole_leader(3, ["m", ""], 5, Service::Serving));
    assert_eq!(released(replicas), ["1 ..g", "2 g..m"]);
}

#[test]
fn quorum_is_forced_only_after_old_leaders_lease_expires() {
    let idle = without_majority(sole_leader(1, ["", ""], 1, Service::Serving));
    assert_eq!(orders(vec![ReplicaReport { has_lease: true, ..idle.clone() }]), []);
    assert_matches!(&orders(vec![idle])[..], [RecoveryOrder::ForceQuorum(quorum)] if quorum.through == 9);
}

#[test]
fn forced_quorum_drops_merge_entry_that_a_split_has_overwritten() {
    let absorbs = vec![PendingAbsorb { index: 7, boundary: "m".into(), end: "".into(), epochs: (2, 4) }];
    let left = ReplicaReport { absorbs, ..without_majority(sole_leader(1, ["", "m"], 2, Service::Serving)) };
    for (child_epoch, through) in [(3, 6), (5, 9)] {
        let orders = orders(vec![left.clone(), sole_leader(3, ["g", "m"], child_epoch, Service::Serving)]);
        assert_matches!(&orders[..], [RecoveryOrder::ForceQuorum(quorum)] if quorum.through == through);
    }
}

#[test]
fn plan_lists_missing_ranges_and_parts_whose_primary_is_lost() {
    let parts = Vec::from(["b", "h", "x"].map(|primary| ("a".into(), primary.into())));
    let healthy = ReplicaReport { parts: parts.clone(), ..sole_leader(1, ["", "g"], 1, Service::Serving) };
    let surveys = [survey(vec![healthy, without_majority(sole_leader(2, ["g", "m"], 1, Service::Serving))])];
    let plan = RecoveryPlan::of(&report::RecoveryReport::new(&surveys).unwrap(), &surveys, false);
    assert_eq!(plan.missing, [KeyRange { start: "m".into(), end: "".into() }]);
    assert_eq!(plan.parts_in_doubt, parts[1..]);
}

#[test]
fn plan_lists_lost_parts_of_healthy_primary_as_in_doubt() {
    let parts = Vec::from(["b", "h", "x"].map(|key| (key.into(), "b".into())));
    let healthy = ReplicaReport { parts: parts.clone(), ..sole_leader(1, ["", "g"], 1, Service::Serving) };
    let surveys = [survey(vec![healthy, without_majority(sole_leader(2, ["g", "m"], 1, Service::Serving))])];
    let plan = RecoveryPlan::of(&report::RecoveryReport::new(&surveys).unwrap(), &surveys, false);
    assert_eq!(plan.parts_in_doubt, parts[1..]);
}

#[test]
fn plan_lists_parts_among_rescued_rows_as_in_doubt() {
    let parts = Vec::from(["a", "h"].map(|key| (key.into(), "b".into())));
    let laggard = ReplicaReport {
        replica: 4,
        last: (1, 5),
        parts: parts.clone(),
        ..without_majority(sole_leader(1, ["", ""], 1, Service::Serving))
    };
    let parent = without_majority(sole_leader(1, ["", "g"], 2, Service::Serving));
    let surveys = [survey(vec![parent]), Survey { node: 4, replicas: vec![laggard], ..survey(Vec::new()) }];
    let plan = RecoveryPlan::of(&report::RecoveryReport::new(&surveys).unwrap(), &surveys, false);
    assert_eq!(plan.parts_in_doubt, parts[1..]);
}

fn split(index: u64, range_epoch: u64, key: &'static str) -> PendingSplit {
    PendingSplit { index, range_epoch, key: key.into() }
}

/// Returns the key ranges that the plan rescues, each with the log index at which its rows are copied.
fn rescued(surveys: &[Survey]) -> String {
    let text = |order| {
        let RecoveryOrder::RescueRows(rescue) = order else { return None };
        let KeyRange { start, end } = Descriptor::decode(&rescue.descriptor).unwrap().range;
        Some(format!("{}..{} at {}", start.escape_ascii(), end.escape_ascii(), rescue.through))
    };
    orders_for(surveys).into_iter().filter_map(text).collect()
}

#[test]
fn rows_are_rescued_at_last_index_before_split_or_removal() {
    let laggard = ReplicaReport {
        replica: 4,
        last: (1, 8),
        splits: vec![split(4, 1, "m")],
        ..without_majority(sole_leader(1, ["", ""], 1, Service::Serving))
    };
    let parent = without_majority(sole_leader(1, ["", "g"], 3, Service::Serving));
    let mut surveys =
        [survey(vec![parent]), Survey { node: 4, replicas: vec![laggard], ..survey(Vec::new()) }];
    assert_eq!(rescued(&surveys), "m.. at 3");
    surveys[0].replicas.push(sole_leader(2, ["m", ""], 2, Service::Serving));
    for (removed, expected) in [(3, "g..m at 8"), (4, "g..m at 6"), (1, "g..m at 6")] {
        surveys[1].replicas[0].removal = Some((7, vec![removed]));
        assert_eq!(rescued(&surveys), expected);
    }
}

#[test]
fn rows_of_lagging_replica_are_rescued_before_any_quorum_is_forced() {
    let laggard = ReplicaReport {
        replica: 4,
        last: (1, 5),
        ..without_majority(sole_leader(1, ["", "x"], 1, Service::Serving))
    };
    let parent = without_majority(sole_leader(1, ["", "g"], 2, Service::Serving));
    let mut surveys = [
        survey(vec![parent, sole_leader(3, ["m", "x"], 3, Service::Serving)]),
        Survey { node: 4, replicas: vec![laggard], ..survey(Vec::new()) },
    ];
    assert_eq!(rescued(&surveys), "g..m at 5");
    assert_eq!(orders_for(&surveys).len(), 1);
    assert_eq!(
        report::RecoveryReport::new(&surveys).unwrap().missing(),
        [KeyRange { start: "x".into(), end: "".into() }]
    );
    surveys[1].replicas.push(ReplicaReport {
        leads: false,
        voters: [vec![(1, 4)], Vec::new()],
        ..sole_leader(9, ["g", "m"], 9, Service::Held)
    });
    assert_eq!(orders_for(&surveys), [], "the new shard isn't durable yet");
    surveys[1].replicas[1].leads = true;
    assert_matches!(orders_for(&surveys)[..], [RecoveryOrder::ForceQuorum(_)]);
}

#[test]
fn child_in_parents_log_is_rescued_unless_that_log_merges_it_back() {
    let parent = ReplicaReport {
        splits: vec![split(4, 1, "g")],
        ..without_majority(sole_leader(1, ["", ""], 1, Service::Serving))
    };
    let mut surveys = [survey(vec![parent])];
    assert_eq!(rescued(&surveys), "g.. at 3");
    surveys[0].replicas[0].absorbs.push(PendingAbsorb {
        index: 9,
        boundary: "g".into(),
        end: "".into(),
        epochs: (2, 4),
    });
    assert_eq!(rescued(&surveys), "");
}

/// The right shard split at "m", and was then merged into the left one. Its surviving replica missed both events.
#[test]
fn lost_child_is_rescued_before_left_neighbor_applies_merge() {
    let absorbs = vec![PendingAbsorb { index: 5, boundary: "g".into(), end: "m".into(), epochs: (2, 5) }];
    let left = ReplicaReport { absorbs, ..without_majority(sole_leader(1, ["", "g"], 2, Service::Serving)) };
    let mut surveys = [survey(vec![left, without_majority(sole_leader(2, ["g", ""], 2, Service::Serving))])];
    assert_eq!(rescued(&surveys), "m.. at 9");
    surveys[0].replicas[0].splits.push(split(7, 5, "c"));
    assert_eq!(rescued(&surveys), "m.. at 9", "rescuing the left shard's rows would apply the merge");
    surveys[0].replicas.push(sole_leader(9, ["m", ""], 9, Service::Held));
    assert_eq!(rescued(&surveys), "c..m at 6");
}

/// Returns the plan that results from one survey, at the given wall-clock time.
fn plan_for(survey: &Survey, wall: u64) -> StoredPlan {
    let surveys = std::slice::from_ref(survey);
    let mut recoverer = Recoverer::new(RecoveryOptions::lost([2, 3]), wall);
    recoverer.next(surveys).unwrap();
    let Ok(RecoveryStep::Store(plan)) = recoverer.next(surveys) else {
        panic!("expected a plan with orders")
    };
    *plan
}

fn release_in(plan: &StoredPlan) -> &floe_shard::ownership::Release {
    let [(.., RecoveryOrder::Release(release))] = &plan.orders[..] else { panic!("{:?}", plan.orders) };
    release
}

#[test]
fn second_recovery_skips_past_floors_of_stored_plan() {
    let mut survey = survey(vec![sole_leader(1, ["", ""], 1, Service::Held)]);
    let first = plan_for(&survey, 0);
    // The replicas look as they did before the first recovery, so its plan is the only evidence of it.
    survey.plan = StoredPlan { number: first.number + 1, orders: Vec::new(), ..first.clone() };
    let second = plan_for(&survey, 0);
    assert!(release_in(&second).version >= release_in(&first).version + 1_000_000_000_000);
    assert!(release_in(&second).range_epoch >= release_in(&first).range_epoch + 1_000_000);
}

#[test]
fn second_recovery_skips_past_epochs_known_only_from_registry() {
    let mut survey = survey(vec![sole_leader(1, ["", ""], 1, Service::Held)]);
    let first = plan_for(&survey, 0);
    survey.registry = first.amended(survey.registry.as_ref().unwrap());
    assert!(release_in(&plan_for(&survey, 0)).range_epoch >= release_in(&first).range_epoch + 1_000_000);
}

#[test]
fn recovered_versions_exceed_restore_that_survivors_missed() {
    let restored_at_us = 1_800_000_000_000_000;
    let survey = survey(vec![sole_leader(1, ["", ""], 1, Service::Held)]);
    assert!(release_in(&plan_for(&survey, (restored_at_us + 1) * 1000)).version > restored_at_us);
}

#[test]
fn release_reuses_version_floor_of_forced_quorum() {
    const WALL_NS: u64 = 1_800_000_000_000_000_000;
    let mut recoverer = Recoverer::new(RecoveryOptions::lost([2, 3]), WALL_NS);
    let mut next_plan = |survey: Survey| {
        let surveys = [survey];
        assert_matches!(recoverer.next(&surveys), Ok(RecoveryStep::Wait(_)));
        let Ok(RecoveryStep::Store(plan)) = recoverer.next(&surveys) else {
            panic!("expected a plan with orders")
        };
        *plan
    };
    let forced = next_plan(survey(vec![without_majority(sole_leader(1, ["", ""], 1, Service::Serving))]));
    assert_eq!(forced.version_floor(), Some(WALL_NS / 1000));

    let plan = StoredPlan { number: forced.number + 1, orders: Vec::new(), ..forced };
    let released = next_plan(Survey { plan, ..survey(vec![sole_leader(1, ["", ""], 1, Service::Held)]) });
    let [(.., RecoveryOrder::Release(release))] = &released.orders[..] else { panic!("{released:?}") };
    assert_eq!(release.version, WALL_NS / 1000);
}

/// Returns the shards that the plan lists.
fn listed(surveys: &[Survey]) -> Vec<u64> {
    let plan = RecoveryPlan::of(&report::RecoveryReport::new(surveys).unwrap(), surveys, false);
    plan.shards.iter().map(|lost| lost.shard).collect()
}

#[test]
fn plan_lists_frozen_shards_that_a_lost_or_missing_neighbor_may_have_absorbed() {
    let frozen =
        [sole_leader(2, ["g", "m"], 3, Service::Frozen), sole_leader(3, ["m", "t"], 3, Service::Frozen)];
    let healthy = sole_leader(4, ["t", "x"], 2, Service::Serving);
    let unaffected = sole_leader(5, ["x", ""], 3, Service::Frozen);
    let others = [&frozen[..], &[healthy, unaffected]].concat();
    let with_left = |left: ReplicaReport| listed(&[survey([&others[..], &[left]].concat())]);
    let left = sole_leader(1, ["", "g"], 2, Service::Serving);
    assert_eq!(with_left(left.clone()), Vec::<u64>::new());
    assert_eq!(with_left(without_majority(left)), [1, 2, 3]);
    assert_eq!(listed(&[survey(others.clone())]), [2, 3]);
}

#[test]
fn plan_lists_neighbor_whose_log_may_still_freeze_it() {
    let left = without_majority(sole_leader(1, ["", "g"], 2, Service::Serving));
    let right = sole_leader(2, ["g", ""], 2, Service::Serving);
    assert_eq!(listed(&[survey(vec![left.clone(), right.clone()])]), [1]);
    let leaderless = ReplicaReport { leads: false, is_settled: false, uncommitted: 1, ..right };
    assert_eq!(listed(&[survey(vec![left, leaderless])]), [1, 2]);
}

#[test]
fn plan_lists_parts_whose_primary_is_in_a_frozen_neighbor_as_in_doubt() {
    let parts = vec![("x".into(), "h".into())];
    let surveys = [survey(vec![
        without_majority(sole_leader(1, ["", "g"], 2, Service::Serving)),
        sole_leader(2, ["g", "m"], 3, Service::Frozen),
        ReplicaReport { parts: parts.clone(), ..sole_leader(3, ["m", ""], 2, Service::Serving) },
    ])];
    let plan = RecoveryPlan::of(&report::RecoveryReport::new(&surveys).unwrap(), &surveys, false);
    assert_eq!(plan.parts_in_doubt, parts);
}

/// A child of a split, with voters on nodes 1, 2 and 4.
fn child_with_voter_on_node_4() -> ReplicaReport {
    let child = without_majority(sole_leader(2, ["", ""], 2, Service::Serving));
    ReplicaReport { voters: [vec![(1, 1), (2, 2), (4, 4)], Vec::new()], ..child }
}

#[test]
fn missing_voter_counts_only_if_its_node_can_create_it() {
    let with_tombstones = |tombstones| {
        listed(&[
            survey(vec![child_with_voter_on_node_4()]),
            Survey { node: 4, tombstones, ..Survey::default() },
        ])
    };
    assert_eq!(with_tombstones(vec![(1, 5)]), Vec::<u64>::new(), "the node has had the parent");
    assert_eq!(with_tombstones(vec![(1, 5), (2, u64::MAX)]), [2]);
    assert_eq!(with_tombstones(Vec::new()), [2], "the node has lost its directory");
}

#[test]
fn emptied_node_gets_no_new_shard_and_is_not_waited_for() {
    let mut surveys =
        [survey(Vec::new()), Survey { node: 4, plan: survey(Vec::new()).plan, ..Survey::default() }];
    let options = RecoveryOptions { found_empty: vec![Vec::new()], ..RecoveryOptions::lost([2, 3]) };
    let second_step = |surveys: &[Survey]| {
        let mut recoverer = Recoverer::new(options.clone(), 0);
        recoverer.next(surveys).unwrap();
        recoverer.next(surveys).unwrap()
    };
    let RecoveryStep::Store(plan) = second_step(&surveys) else { panic!("expected a plan with orders") };
    assert_matches!(plan.orders[..], [(1, _, RecoveryOrder::CreateEmpty(_))]);
    surveys[0].replicas.push(sole_leader(1, ["", ""], 1, Service::Serving));
    assert_matches!(second_step(&surveys), RecoveryStep::Done);
}

#[test]
fn recovery_begins_only_if_survivors_with_data_are_connected() {
    let blank = Survey { node: 5, ..Survey::default() };
    let mut surveys = [survey(Vec::new()), Survey { node: 4, ..survey(Vec::new()) }, blank];
    assert_eq!(Recoverer::check_connections(&surveys), Err(RecoveryError::NotConnected(1, 4)));
    surveys[0].connected.push(4);
    surveys[1].connected.push(1);
    assert_eq!(Recoverer::check_connections(&surveys), Ok(()));
}
