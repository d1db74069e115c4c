//! The disaster phase, which ends a run with merges: many nodes are lost permanently, and the cluster is recovered.
//!
//! The nodes are lost in the middle of faults, splits, merges and transactions. At least one survives. The operator
//! then runs the production planner of `floe recover`. Meanwhile its runs are interrupted, survivors lose power,
//! and the lost nodes return. In some runs, one of the survivors has lost its directory.
//!
//! A recovery deliberately violates Raft's guarantees, so the Raft checkers stop at the loss. Transactions
//! continue, and are still checked. This phase also puts to a separate set of rows, which are never deleted, and
//! checks that:
//!
//! - A lost node that reaches a survivor stops serving.
//! - No lost node gets a connection once it is barred, and no order is executed before all survivors have stored
//!   its plan.
//! - Every write that a surviving member had is still there, and no key gets a version that a lost node had
//!   assigned.
//! - Only the ranges that the operator saw in the first plan lose writes.
//! - In the end, the ranges cover each key exactly once, all shards serve and have their voters, and no lock
//!   remains.
//!
//! A combined run repeats this for as long as two nodes are left. Its watches and expiry continue throughout.

mod emptied;
mod fork;
mod lost_nodes;
mod rollbacks;
mod versions;

use crate::checker::Violation;
use crate::cluster::Cluster;
use crate::inspection::step_checks::ReplicaCheckers;
use crate::operator::disaster::fork::count_forked_logs;
use crate::operator::disaster::versions::operator_wall_clock;
use crate::plan::FaultKind;
use crate::workload::Traffic;
use crate::world::World;
use crate::world::clock::{MS, SEC};
use crate::world::disk::Crash;
use floe_core::placement::recovery::{
    Recoverer, RecoveryError, RecoveryOptions, RecoveryRequest, RecoveryResponse, RecoveryStep, Survey,
    SurveyPage,
};
use floe_raft::Nanos;
use floe_shard::ownership::Service;
use floe_shard::{Descriptor, KeyRange, MultiRaft, ShardId};
use std::collections::BTreeMap;

const TIMEOUT_NS: Nanos = 120 * SEC;
/// Only a recovery raises a term by this much.
const FORCED_TERM: u64 = 1_000_000;

/// The state of the disaster phase.
#[derive(Default)]
pub(crate) struct Disaster {
    /// Whether some range had no surviving replica, and was recreated empty.
    pub(crate) has_recreated_empty_range: bool,
    /// The puts that were acknowledged.
    acknowledged: Vec<AcknowledgedPut>,
    survivors: Vec<usize>,
    /// The survivor that has lost its directory.
    emptied: Option<usize>,
    /// The ranges that may lose writes, according to the plan that the operator saw before this recovery began.
    listed: Option<Vec<KeyRange>>,
    rollbacks: rollbacks::Rollbacks,
}

pub(crate) type Key = [u8; 2];

/// A put of the disaster phase that has succeeded.
pub(crate) struct AcknowledgedPut {
    key: Key,
    shard: ShardId,
    version: u64,
}

fn keys() -> impl Iterator<Item = Key> {
    (3..=255).step_by(12).map(|first| [first, b'r'])
}

fn version_of(multi: &MultiRaft, shard: ShardId, key: &Key) -> Option<u64> {
    let state =
        multi.replicas().view(shard).filter(|state| shard != ShardId::META && state.range.contains(key))?;
    Some(state.view.get(key).ok()?.map_or(0, |row| row.version))
}

impl Disaster {
    /// Whether the plan has told the operator that this key may lose writes.
    pub(crate) fn is_listed(&self, key: &[u8]) -> bool {
        self.listed.iter().flatten().any(|range| range.contains(key))
    }

    /// Returns the newest version of a row that a surviving member has in its state or in the committed part of its
    /// log.
    fn newest_surviving_version(&self, world: &World, checkers: &ReplicaCheckers, key: &Key) -> u64 {
        if world.disaster_phase.is_recovery_started {
            return newest_applied_version(world, key);
        }
        let mut newest = 0;
        for (_, multi) in world.multi_rafts() {
            for &Descriptor { shard, .. } in world.shards.iter() {
                newest = newest.max(self.newest_on_member(checkers, multi, shard, key).unwrap_or(0));
            }
        }
        newest
    }

    /// Like `newest_surviving_version`, for one replica. Returns `None` unless it is a member, and its range has the
    /// key.
    fn newest_on_member(
        &self,
        checkers: &ReplicaCheckers,
        multi: &MultiRaft,
        shard: ShardId,
        key: &Key,
    ) -> Option<u64> {
        let raft = multi.replicas().raft(shard)?;
        if checkers.safety.members(shard).is_some_and(|members| !members.contains(raft.id())) {
            return None;
        }
        let applied = version_of(multi, shard, key)?;

        // A put that is not applied yet has survived if it is in the durable and committed part of the log.
        let is_committed = |index: &u64| {
            checkers.safety.committed(shard, *index).map(|entry| entry.term) == raft.term_at(*index)
        };
        let last_committed = (raft.first_index()..=multi.durable_index(shard)?).rev().find(is_committed);
        let through = last_committed.map_or(0, |index| checkers.safety.version(shard, index));
        let logged = self
            .acknowledged
            .iter()
            .filter(|put| put.key == *key && put.shard == shard && put.version <= through);
        logged.map(|put| put.version).chain([applied]).max()
    }

    /// Describes what is still wrong after a recovery. Returns `None` once every key is in exactly one serving
    /// shard, and each shard has as many replicas as the survivors allow.
    fn find_unrecovered(&self, world: &World) -> Option<String> {
        let mut shards = BTreeMap::<ShardId, Vec<&Descriptor>>::new();
        for (multi, glance) in
            world.multi_rafts().flat_map(|(_, multi)| multi.glances().map(move |glance| (multi, glance)))
        {
            let shard = glance.descriptor.shard;
            if !glance.knows_leader || multi.service(shard) != Some(Service::Serving) {
                return Some(format!("{shard} is {:?}:\n{}", multi.service(shard), world.describe(shard)));
            }
            shards.entry(shard).or_default().push(glance.descriptor);
        }
        if let Some((shard, _)) = shards.iter().find(|(shard, descriptors)| {
            let voters = if **shard == ShardId::META { 3 } else { world.plan.voters };
            descriptors.len() < self.survivors.len().min(voters)
                || descriptors.iter().any(|descriptor| *descriptor != descriptors[0])
        }) {
            return Some(format!("{shard} isn't repaired:\n{}", world.describe(*shard)));
        }
        let mut ranges =
            Vec::from_iter(shards.range(ShardId(1)..).map(|(_, descriptors)| &descriptors[0].range));
        ranges.sort_by_key(|range| &range.start);
        let is_chain =
            ranges.iter().zip(ranges.iter().cycle().skip(1)).all(|(left, right)| left.end == right.start);
        (!is_chain).then(|| format!("the ranges are {ranges:?}"))
    }
}

impl Cluster {
    pub(crate) fn lose_and_recover(&mut self) -> Result<(), Violation> {
        loop {
            let lost = self.lose_nodes()?;
            self.recover_and_check(&lost)?;
            if !self.world.plan.is_combined || self.disaster.survivors.len() < 2 {
                return Ok(());
            }
            self.disaster.survivors.clear();
            self.world.disaster_phase.returned.clear();
        }
    }

    pub(crate) fn recover_and_check(&mut self, lost: &[usize]) -> Result<(), Violation> {
        self.mark_transactions_in_doubt()?;
        // A meta shard that has kept its majority may have admitted a new node since the loss.
        for node in 0..self.world.nodes.len() {
            if !self.world.nodes[node].is_retired && !self.disaster.survivors.contains(&node) {
                self.disaster.survivors.push(node);
            }
        }

        // Remember the newest version of each row that has survived. The recovery must not lose it.
        let survived_versions = BTreeMap::from_iter(
            keys()
                .map(|key| (key, self.disaster.newest_surviving_version(&self.world, &self.checkers, &key))),
        );
        self.world.disaster_phase.is_recovery_started = true;
        self.world.disaster_phase.awaits_recovery = false;
        self.world.rare_events.forked_logs = count_forked_logs(&self.world);
        let commits = self.world.rare_events.commits;

        self.exclude_from_range_deletes(keys());
        self.workload.traffic = Traffic::Load;
        self.start_transactions();
        self.recover(lost)?;
        self.run_for(SEC)?;
        self.workload.traffic = Traffic::None;
        self.require_lost_nodes_stopped()?;
        self.retire_emptied_node();
        self.run_until_resolved(|cluster| cluster.disaster.find_unrecovered(&cluster.world))?;
        self.require_transactions_finished()?;
        self.world.rare_events.commits_after_loss = self.world.rare_events.commits - commits;

        for (key, survived) in survived_versions {
            self.check_lost_writes(key, survived)?;
        }

        // Finally, every key must accept a new write.
        let before = self.disaster.acknowledged.len();
        self.run_until_resolved(|cluster| {
            let is_written =
                |key: &Key| cluster.disaster.acknowledged[before..].iter().any(|put| put.key == *key);
            let key = keys().find(|key| !is_written(key))?;
            for key in keys() {
                cluster.put_disaster_row(key);
            }
            Some(format!("{key:?} accepts no write"))
        })
    }

    /// Checks that a row has kept the version that had `survived`, and all its acknowledged writes unless the plan
    /// listed it.
    fn check_lost_writes(&self, key: Key, survived: u64) -> Result<(), Violation> {
        let leader_versions = self.world.multi_rafts().flat_map(|(_, multi)| {
            multi
                .glances()
                .filter_map(|glance| glance.leads_in.and(version_of(multi, glance.descriptor.shard, &key)))
        });
        let Some(version) = leader_versions.max() else { return Ok(()) };
        if version < survived {
            let detail = format!("{key:?} has version {version}, but a survivor had {survived}");
            return Err(Violation::new("lost by recovery", detail));
        }
        let acknowledged = self.disaster.highest_version(&key);
        if version < acknowledged && !self.disaster.is_listed(&key) {
            let detail = format!("{key:?} went back from version {acknowledged} to {version}");
            return Err(Violation::new("only listed ranges lose writes", detail));
        }
        Ok(())
    }

    /// Runs load and faults for a while, and then loses all nodes but the chosen survivors. Often one survivor is
    /// partitioned away beforehand, so that it lags. Returns the lost nodes once the survivors are running.
    fn lose_nodes(&mut self) -> Result<Vec<usize>, Violation> {
        self.world.plan.faults.retain(|(kind, _)| {
            !matches!(kind, FaultKind::Join | FaultKind::PermanentLoss | FaultKind::Drain)
        });
        self.world.disaster_phase.has_begun = true;
        self.workload.traffic = Traffic::Load;
        let live_nodes = |cluster: &Self| {
            Vec::from_iter(
                (0..cluster.world.nodes.len()).filter(|&node| !cluster.world.nodes[node].is_retired),
            )
        };
        let mut lost = live_nodes(self);
        let survivors_max = if self.world.plan.is_combined { lost.len() - 1 } else { lost.len() / 2 };
        for _ in 0..self.world.random.between(1, survivors_max as u64) {
            self.disaster
                .survivors
                .push(lost.swap_remove(self.world.random.below(lost.len() as u64) as usize));
        }

        self.exclude_from_range_deletes(keys());
        self.start_transactions();
        self.start_faults();
        for step in 0..self.world.random.between(10, 80) {
            if step == 5 && self.world.random.percent(50) {
                self.world.isolate(self.disaster.survivors[0], 5 * SEC);
            } else if step % 10 == 3 {
                let key = self.world.random.below(self.workload.clients.keys().into()) as u32;
                self.split_at(&[key]);
            } else if step % 10 == 7 {
                self.maybe_restore();
            }
            for key in keys().skip(step as usize % 3).step_by(3) {
                self.put_disaster_row(key);
            }
            let pause = self.world.random.below(100 * MS);
            self.run_for(pause)?;
        }

        // Forking a log needs the checkers' list of shards, which is not maintained after a recovery.
        if self.world.plan.voters == 5
            && !self.world.disaster_phase.is_recovery_started
            && self.world.random.percent(50)
        {
            self.maybe_fork_log()?;
        } else if self.world.random.percent(20) {
            // The leader of an idle shard doesn't notice that its majority is gone.
            self.workload.traffic = Traffic::None;
            self.heal();
            self.run_for(5 * SEC)?;
        }

        // A pending join may have added a node meanwhile.
        lost = live_nodes(self);
        lost.retain(|node| !self.disaster.survivors.contains(node));
        self.world.disaster_phase.awaits_recovery = true;
        self.maybe_empty_a_node(&mut lost);
        for &node in &lost {
            self.world.retire_node(node, "it is lost with others".into());
            self.world.end_node(&mut self.checkers, node, Crash::Power);
        }
        self.workload.traffic = Traffic::None;
        self.heal();
        self.run_for(4 * SEC)?;
        self.wait_until_started().map(|()| lost)
    }

    /// Acts as `floe recover`: surveys the survivors and follows the planner's steps until it is done.
    fn recover(&mut self, lost: &[usize]) -> Result<(), Violation> {
        let mut options = RecoveryOptions::lost(
            self.world.nodes.iter().filter(|node| node.is_retired).map(|node| node.id.0),
        );
        let end = self.now() + TIMEOUT_NS;
        let mut recoverer = Recoverer::new(options.clone(), operator_wall_clock(&self.world));
        let mut plan_to_execute = None;
        self.disaster.listed = None;
        let recovery_failed = |error: RecoveryError| Violation::new("recovery", error.to_string());
        // No replica may reach this term before a plan is executed.
        let terms =
            self.world.multi_rafts().flat_map(|(_, multi)| multi.statuses()).map(|status| status.term);
        let mut forced_term = terms.max().unwrap_or(0) + FORCED_TERM;
        loop {
            let survey_id = self.world.random.next_u64();
            let Some(surveys) = self.send_to_survivors(&RecoveryRequest::Survey(SurveyPage {
                survey_id,
                plan_to_execute: plan_to_execute.take(),
                skipped: 0,
            }))?
            else {
                // The run was interrupted. A new one starts with no memory of it.
                recoverer = Recoverer::new(options.clone(), operator_wall_clock(&self.world));
                continue;
            };
            self.check_surveys(&surveys, lost, forced_term)?;
            if self.disaster.listed.is_none() {
                if let Err(error) = Recoverer::check_connections(&surveys) {
                    if self.now() > end {
                        return Err(recovery_failed(error));
                    }
                    continue;
                }
                let plan = recoverer.assess(&surveys).map_err(recovery_failed)?;
                let ranges = plan.shards.into_iter().flat_map(|shard| shard.ranges);
                self.disaster.listed = Some(ranges.chain(plan.missing).collect());
            }
            match recoverer.next(&surveys).map_err(recovery_failed)? {
                step if self.now() > end => {
                    return Err(Violation::new("liveness", format!("the recovery stays at {step:?}")));
                }
                RecoveryStep::Store(plan) => {
                    self.world.trace.record(self.world.queue.now(), &[30, plan.number], || {
                        format!("recovery: {:?}", plan.orders)
                    });
                    self.disaster.rollbacks.on_plan(&plan, &surveys);
                    self.world.rare_events.recovery_orders += plan.orders.len() as u64;
                    self.send_to_survivors(&RecoveryRequest::Store(plan))?;
                }
                RecoveryStep::Execute(number) => {
                    plan_to_execute = Some(number);
                    forced_term = u64::MAX;
                }
                RecoveryStep::Wait(_) => self.run_for(50 * MS)?,
                RecoveryStep::Done => {
                    let missing = recoverer.assess(&surveys).map_err(recovery_failed)?.missing;
                    if missing.is_empty() {
                        return Ok(());
                    }
                    // Some ranges have no surviving replica. Run again, and ask for them to be recreated empty.
                    self.disaster.has_recreated_empty_range = true;
                    options.found_empty = missing.iter().map(|range| range.start.to_vec()).collect();
                    recoverer = Recoverer::new(options.clone(), operator_wall_clock(&self.world));
                }
            }
        }
    }

    /// Checks one round of surveys. Also restarts the lost nodes as soon as all survivors have barred them.
    fn check_surveys(
        &mut self,
        surveys: &[Survey],
        lost: &[usize],
        forced_term: u64,
    ) -> Result<(), Violation> {
        if surveys.iter().flat_map(|survey| &survey.replicas).any(|replica| replica.term >= forced_term) {
            return Err(Violation::new(
                "plan before steps",
                "a quorum was forced before its plan was executed",
            ));
        }
        let ids = Vec::from_iter(lost.iter().map(|&node| self.world.nodes[node].id.0));
        let have_returned = !self.world.disaster_phase.returned.is_empty();
        match surveys.iter().find(|survey| survey.connected.iter().any(|node| ids.contains(node))) {
            Some(Survey { node, connected, .. }) if have_returned => {
                return Err(Violation::new("barred", format!("n{node} is connected to {connected:?}")));
            }
            None if !have_returned
                && surveys.iter().all(|survey| ids.iter().all(|id| survey.plan.lost.contains(id))) =>
            {
                self.restart_lost_nodes(lost)
            }
            _ => {}
        }
        Ok(())
    }

    /// Sends a request to each survivor in turn. Returns `None` to simulate an interruption of the operator's run,
    /// which sometimes comes with a power failure on a survivor.
    fn send_to_survivors(&mut self, request: &RecoveryRequest) -> Result<Option<Vec<Survey>>, Violation> {
        let mut surveys = Vec::new();
        for node in self.disaster.survivors.clone() {
            for tries in 0.. {
                if self.world.random.below(300) == 0 {
                    let victim = *self.world.random.pick(&self.disaster.survivors);
                    self.crash_node(victim, Crash::Power, 10 * MS);
                    return self.run_for(20 * MS).map(|()| None);
                } else if tries > 1000 {
                    return Err(Violation::new(
                        "liveness",
                        format!("node {} does not respond to {request:?}", node + 1),
                    ));
                }
                self.run_for(15 * MS)?;
                let cores =
                    self.world.nodes[node].process.as_ref().map_or(0, |process| process.cores.len() as u16);
                let Some(state) = self.world.nodes[node].cluster_state().cloned() else { continue };
                // Save a pending plan, as a real node's background thread would.
                if !self.world.nodes[node].save_cluster_notes()
                    && let Some(plan) = state.unsaved_plan()
                {
                    self.world.nodes[node].identity.recovery = Some(plan.clone());
                    state.on_plan_saved(plan, self.now());
                }
                match state
                    .serve_recovery(request.clone(), cores)
                    .map_err(|why| Violation::new("recovery", why.to_string()))?
                {
                    RecoveryResponse::NotYet => continue,
                    RecoveryResponse::Survey(survey, _) => surveys.push(*survey),
                    RecoveryResponse::Stored => {}
                }
                break;
            }
        }
        let is_interrupted = self.world.random.percent(3);
        Ok(if is_interrupted { None } else { Some(surveys) })
    }

    /// Runs until `find_problem` reports nothing. Fails with its last report if that takes too long.
    fn run_until_resolved(
        &mut self,
        find_problem: impl Fn(&mut Self) -> Option<String>,
    ) -> Result<(), Violation> {
        let end = self.now() + TIMEOUT_NS / 2;
        while let Some(problem) = find_problem(self) {
            if self.now() > end {
                return Err(Violation::new("liveness", format!("after the recovery, {problem}")));
            }
            self.run_for(200 * MS)?;
        }
        Ok(())
    }
}

/// Returns the newest version of a row that a surviving member has applied. After the first recovery, the
/// checkers no longer know which entries are committed or who is a member, so this relies on the survivors' own
/// descriptors.
fn newest_applied_version(world: &World, key: &Key) -> u64 {
    let is_removed = |shard, id| {
        world.multi_rafts().any(|(_, multi)| {
            multi.replicas().descriptor(shard).is_some_and(|descriptor| descriptor.has_removed(id))
        })
    };
    let versions = world.multi_rafts().flat_map(|(_, multi)| {
        let members = multi
            .replicas()
            .shards()
            .filter(|&shard| multi.replicas().raft(shard).is_some_and(|raft| !is_removed(shard, raft.id())));
        members.filter_map(|shard| version_of(multi, shard, key))
    });
    versions.max().unwrap_or(0)
}
