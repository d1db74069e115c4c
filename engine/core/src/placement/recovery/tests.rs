//! Tests of recovery plans in situations that the simulator rarely reaches. Nodes 2 and 3 are lost. Node 1 survives,
//! and so does node 4 in some tests.
//!
//! A *laggard* is a surviving replica that is behind another survivor of its shard, for example because it has not
//! applied a split.

use floe_shard::ownership::{Ownership, PendingAbsorb, PendingSplit, Service};
use floe_shard::{Descriptor, Epoch, KeyRange, NodeId, ShardId, pre_split};

use super::*;
use crate::placement::Policy;

/// Builds the report of a replica on node 1 that is its shard's leader and only voter.
fn led(shard: u64, [start, end]: [&'static str; 2], range_epoch: u64, service: Service) -> ReplicaReport {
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
        may_stand: true,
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
fn outvoted(report: ReplicaReport) -> ReplicaReport {
    ReplicaReport { voters: [vec![(1, 1), (2, 2), (3, 3)], Vec::new()], has_lease: false, ..report }
}

fn survey(mut replicas: Vec<ReplicaReport>) -> Survey {
    replicas.push(led(0, ["", ""], 1, Service::Serving));
    let registry = Registry::empty(Policy::new(Balance::Full, 3));
    let plan = Plan { number: 1, lost: vec![2, 3], ..Plan::default() };
    Survey { node: 1, registry: Some(registry), plan, replicas, ..Survey::default() }
}

fn orders(replicas: Vec<ReplicaReport>) -> Vec<RecoveryOrder> {
    orders_for(&[survey(replicas)])
}

/// Passes the same surveys to a `Recoverer` twice, because it only acts on the second round, and returns its orders.
fn orders_for(surveys: &[Survey]) -> Vec<RecoveryOrder> {
    let mut recoverer = Recoverer::new(RecoveryOptions::lost([2, 3]), 0);
    assert!(matches!(recoverer.next(surveys), Ok(RecoveryStep::Wait(_))), "one survey orders nothing");
    let Ok(RecoveryStep::Store(plan)) = recoverer.next(surveys) else { return Vec::new() };
    plan.orders.into_iter().map(|(.., order)| order).collect()
}

/// Returns the shards that the plan releases, each formatted as its id and its key range.
fn released(replicas: Vec<ReplicaReport>) -> Vec<String> {
    let pieces = orders(replicas)
        .into_iter()
        .flat_map(|it| if let RecoveryOrder::Release(it) = it { it.pieces } else { panic!("{it:?}") });
    pieces
        .map(|it| format!("{} {}..{}", it.shard, it.range.0.escape_ascii(), it.range.1.escape_ascii()))
        .collect()
}

#[test]
fn a_parent_that_lags_gives_way_to_a_child_and_keeps_what_nobody_else_has() {
    let replicas = vec![led(1, ["", ""], 1, Service::Held), led(2, ["g", "m"], 3, Service::Serving)];
    assert_eq!(released(replicas), ["1 ..g", "100000 m.."]);
}

#[test]
#[cfg(feature = "planted")]
#[should_panic = "1 ..g"]
fn a_planted_parent_that_keeps_its_range_is_found() {
    floe_raft::Bug::plant(Some(floe_raft::Bug::ParentKeepsRange));
    a_parent_that_lags_gives_way_to_a_child_and_keeps_what_nobody_else_has();
}

#[test]
fn a_frozen_shard_is_released_only_if_a_lost_one_had_taken_it_in() {
    let mut replicas = vec![led(1, ["", "g"], 2, Service::Held), led(2, ["g", ""], 3, Service::Frozen)];
    assert_eq!(released(replicas.clone()), ["1 ..g"]);
    replicas.push(led(3, ["m", ""], 5, Service::Serving));
    assert_eq!(released(replicas), ["1 ..g", "2 g..m"]);
}

#[test]
fn an_idle_leader_without_a_majority_gets_a_new_quorum_once_its_lease_is_over() {
    let idle = outvoted(led(1, ["", ""], 1, Service::Serving));
    assert_eq!(orders(vec![ReplicaReport { has_lease: true, ..idle.clone() }]), []);
    assert!(matches!(&orders(vec![idle])[..], [RecoveryOrder::ForceQuorum(it)] if it.through == 9));
}

#[test]
fn a_merge_that_a_split_has_overwritten_isnt_committed() {
    let absorbs = vec![PendingAbsorb { index: 7, boundary: "m".into(), end: "".into(), epochs: (2, 4) }];
    let left = ReplicaReport { absorbs, ..outvoted(led(1, ["", "m"], 2, Service::Serving)) };
    for (childs_epoch, through) in [(3, 6), (5, 9)] {
        let orders = orders(vec![left.clone(), led(3, ["g", "m"], childs_epoch, Service::Serving)]);
        assert!(
            matches!(&orders[..], [RecoveryOrder::ForceQuorum(it)] if it.through == through),
            "{orders:?}"
        );
    }
}

#[test]
fn the_plan_names_missing_ranges_and_the_parts_whose_primary_is_lost() {
    let parts = Vec::from(["b", "h", "x"].map(|primary| ("a".into(), primary.into())));
    let healthy = ReplicaReport { parts: parts.clone(), ..led(1, ["", "g"], 1, Service::Serving) };
    let surveys = [survey(vec![healthy, outvoted(led(2, ["g", "m"], 1, Service::Serving))])];
    let plan = RecoveryPlan::of(&report::RecoveryReport::new(&surveys).unwrap(), &surveys, false);
    assert_eq!(plan.missing, [KeyRange { start: "m".into(), end: "".into() }]);
    assert_eq!(plan.parts_in_doubt, parts[1..]);
}

#[test]
fn the_plan_names_the_lost_parts_that_a_healthy_primary_waits_for() {
    let parts = Vec::from(["b", "h", "x"].map(|key| (key.into(), "b".into())));
    let healthy = ReplicaReport { parts: parts.clone(), ..led(1, ["", "g"], 1, Service::Serving) };
    let surveys = [survey(vec![healthy, outvoted(led(2, ["g", "m"], 1, Service::Serving))])];
    let plan = RecoveryPlan::of(&report::RecoveryReport::new(&surveys).unwrap(), &surveys, false);
    assert_eq!(plan.parts_in_doubt, parts[1..]);
}

#[test]
fn the_plan_names_the_parts_among_salvaged_rows() {
    let parts = Vec::from(["a", "h"].map(|key| (key.into(), "b".into())));
    let laggard = ReplicaReport {
        replica: 4,
        last: (1, 5),
        parts: parts.clone(),
        ..outvoted(led(1, ["", ""], 1, Service::Serving))
    };
    let parent = outvoted(led(1, ["", "g"], 2, Service::Serving));
    let surveys = [survey(vec![parent]), Survey { node: 4, replicas: vec![laggard], ..survey(Vec::new()) }];
    let plan = RecoveryPlan::of(&report::RecoveryReport::new(&surveys).unwrap(), &surveys, false);
    assert_eq!(plan.parts_in_doubt, parts[1..]);
}

fn split(index: u64, range_epoch: u64, key: &'static str) -> PendingSplit {
    PendingSplit { index, range_epoch, key: key.into() }
}

/// Returns the key ranges that the plan salvages, each with the log index at which its rows are copied.
fn salvaged(surveys: &[Survey]) -> String {
    let text = |order| {
        let RecoveryOrder::Salvage(it) = order else { return None };
        let KeyRange { start, end } = Descriptor::decode(&it.descriptor).unwrap().range;
        Some(format!("{}..{} at {}", start.escape_ascii(), end.escape_ascii(), it.through))
    };
    orders_for(surveys).into_iter().filter_map(text).collect()
}

#[test]
fn a_laggard_applies_its_log_as_far_as_it_keeps_the_rows_and_stays_a_member() {
    let laggard = ReplicaReport {
        replica: 4,
        last: (1, 8),
        splits: vec![split(4, 1, "m")],
        ..outvoted(led(1, ["", ""], 1, Service::Serving))
    };
    let parent = outvoted(led(1, ["", "g"], 3, Service::Serving));
    let mut surveys =
        [survey(vec![parent]), Survey { node: 4, replicas: vec![laggard], ..survey(Vec::new()) }];
    assert_eq!(salvaged(&surveys), "m.. at 3");
    surveys[0].replicas.push(led(2, ["m", ""], 2, Service::Serving));
    for (removed, expected) in [(3, "g..m at 8"), (4, "g..m at 6"), (1, "g..m at 6")] {
        surveys[1].replicas[0].removal = Some((7, vec![removed]));
        assert_eq!(salvaged(&surveys), expected);
    }
}

#[test]
fn a_laggard_salvages_what_no_newer_shard_has_before_any_quorum_is_forced() {
    let laggard =
        ReplicaReport { replica: 4, last: (1, 5), ..outvoted(led(1, ["", "x"], 1, Service::Serving)) };
    let parent = outvoted(led(1, ["", "g"], 2, Service::Serving));
    let mut surveys = [
        survey(vec![parent, led(3, ["m", "x"], 3, Service::Serving)]),
        Survey { node: 4, replicas: vec![laggard], ..survey(Vec::new()) },
    ];
    assert_eq!(salvaged(&surveys), "g..m at 5");
    assert_eq!(orders_for(&surveys).len(), 1);
    assert_eq!(
        report::RecoveryReport::new(&surveys).unwrap().missing(),
        [KeyRange { start: "x".into(), end: "".into() }]
    );
    surveys[1].replicas.push(ReplicaReport {
        leads: false,
        voters: [vec![(1, 4)], Vec::new()],
        ..led(9, ["g", "m"], 9, Service::Held)
    });
    assert_eq!(orders_for(&surveys), [], "the new shard isn't durable yet");
    surveys[1].replicas[1].leads = true;
    assert!(matches!(orders_for(&surveys)[..], [RecoveryOrder::ForceQuorum(_)]));
}

#[test]
fn a_parent_salvages_a_child_that_only_its_log_has_unless_its_log_takes_that_in_again() {
    let parent =
        ReplicaReport { splits: vec![split(4, 1, "g")], ..outvoted(led(1, ["", ""], 1, Service::Serving)) };
    let mut surveys = [survey(vec![parent])];
    assert_eq!(salvaged(&surveys), "g.. at 3");
    surveys[0].replicas[0].absorbs.push(PendingAbsorb {
        index: 9,
        boundary: "g".into(),
        end: "".into(),
        epochs: (2, 4),
    });
    assert_eq!(salvaged(&surveys), "");
}

/// The right shard split at "m", and was then merged into the left one. Its surviving replica missed both events.
#[test]
fn a_shard_salvages_a_lost_child_before_its_neighbour_applies_their_merge() {
    let absorbs = vec![PendingAbsorb { index: 5, boundary: "g".into(), end: "m".into(), epochs: (2, 5) }];
    let left = ReplicaReport { absorbs, ..outvoted(led(1, ["", "g"], 2, Service::Serving)) };
    let mut surveys = [survey(vec![left, outvoted(led(2, ["g", ""], 2, Service::Serving))])];
    assert_eq!(salvaged(&surveys), "m.. at 9");
    surveys[0].replicas[0].splits.push(split(7, 5, "c"));
    assert_eq!(salvaged(&surveys), "m.. at 9", "the left one's own salvage would apply the merge");
    surveys[0].replicas.push(led(9, ["m", ""], 9, Service::Held));
    assert_eq!(salvaged(&surveys), "c..m at 6");
}

/// Returns the plan that results from one survey, at the given wall-clock time.
fn plan_for(survey: &Survey, wall: u64) -> Plan {
    let surveys = std::slice::from_ref(survey);
    let mut recoverer = Recoverer::new(RecoveryOptions::lost([2, 3]), wall);
    recoverer.next(surveys).unwrap();
    let Ok(RecoveryStep::Store(plan)) = recoverer.next(surveys) else { panic!("nothing is ordered") };
    *plan
}

fn release_in(plan: &Plan) -> &floe_shard::ownership::Release {
    let [(.., RecoveryOrder::Release(release))] = &plan.orders[..] else { panic!("{:?}", plan.orders) };
    release
}

#[test]
fn a_recovery_continues_above_an_earlier_one_whose_shards_are_all_lost() {
    let mut survey = survey(vec![led(1, ["", ""], 1, Service::Held)]);
    let first = plan_for(&survey, 0);
    // The replicas look as they did before the first recovery, so its plan is the only evidence of it.
    survey.plan = Plan { number: first.number + 1, orders: Vec::new(), ..first.clone() };
    let second = plan_for(&survey, 0);
    assert!(release_in(&second).version >= release_in(&first).version + 1_000_000_000_000);
    assert!(release_in(&second).range_epoch >= release_in(&first).range_epoch + 1_000_000);
}

#[test]
fn a_survivor_that_joined_after_an_earlier_recovery_knows_its_epochs_from_the_registry() {
    let mut survey = survey(vec![led(1, ["", ""], 1, Service::Held)]);
    let first = plan_for(&survey, 0);
    survey.registry = first.amended(survey.registry.as_ref().unwrap());
    assert!(release_in(&plan_for(&survey, 0)).range_epoch >= release_in(&first).range_epoch + 1_000_000);
}

#[test]
fn a_recovery_continues_above_a_restore_that_the_survivors_have_missed() {
    let restored_at_us = 1_800_000_000_000_000;
    let survey = survey(vec![led(1, ["", ""], 1, Service::Held)]);
    assert!(release_in(&plan_for(&survey, (restored_at_us + 1) * 1000)).version > restored_at_us);
}

#[test]
fn a_forced_quorum_records_the_version_floor_and_the_release_does_not_skip_again() {
    const WALL_NS: u64 = 1_800_000_000_000_000_000;
    let mut recoverer = Recoverer::new(RecoveryOptions::lost([2, 3]), WALL_NS);
    let mut next_plan = |survey: Survey| {
        let surveys = [survey];
        assert!(matches!(recoverer.next(&surveys), Ok(RecoveryStep::Wait(_))));
        let Ok(RecoveryStep::Store(plan)) = recoverer.next(&surveys) else { panic!("there are orders") };
        *plan
    };
    let forced = next_plan(survey(vec![outvoted(led(1, ["", ""], 1, Service::Serving))]));
    assert_eq!(forced.version_floor(), Some(WALL_NS / 1000));

    let plan = Plan { number: forced.number + 1, orders: Vec::new(), ..forced };
    let released = next_plan(Survey { plan, ..survey(vec![led(1, ["", ""], 1, Service::Held)]) });
    let [(.., RecoveryOrder::Release(release))] = &released.orders[..] else { panic!("{released:?}") };
    assert_eq!(release.version, WALL_NS / 1000);
}
