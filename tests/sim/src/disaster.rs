//! The disaster phase, which ends a run with merges: many nodes are lost permanently, and the cluster is recovered.
//!
//! The nodes are lost in the middle of faults, splits, merges and transactions. At least one survives. The operator
//! then runs the production planner of `floe recover`. Meanwhile its runs are interrupted, survivors lose power,
//! and the lost nodes return.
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
//! - In the end, the ranges cover each key exactly once, all shards serve and have their voters, and no lock
//!   remains.
//!
//! A combined run repeats this for as long as two nodes are left. Its watches and expiry continue throughout.

mod fork;
mod returns;
mod rewinds;
mod versions;

use std::collections::BTreeMap;

use floe_core::placement::recovery::{
    Recoverer, RecoveryError, RecoveryOptions, RecoveryReply, RecoveryRequest, RecoveryStep, Survey,
    SurveyPage,
};
use floe_raft::Nanos;
use floe_shard::ownership::Service;
use floe_shard::{Descriptor, MultiRaft, ShardId};

use crate::checker::Violation;
use crate::clock::{MS, SEC};
use crate::cluster::{Cluster, Traffic};
use crate::disk::Crash;
use crate::plan::FaultKind;

const PATIENCE_NS: Nanos = 120 * SEC;
/// Only a recovery raises a term by this much.
const FORCED_TERM: u64 = 1_000_000;

/// The state of the disaster phase.
#[derive(Default)]
pub(crate) struct Disaster {
    /// Whether the phase has begun. Its rows are interleaved with those of the plain clients, whose checks are
    /// complete.
    pub(crate) has_begun: bool,
    /// Whether nodes have been lost and a recovery has started. The Raft checkers are off from then on.
    pub(crate) has_struck: bool,
    /// Whether some range had no surviving replica, and was recreated empty.
    pub(crate) has_founded_empty: bool,
    /// The key, shard and version of each acknowledged put.
    pub(crate) acknowledged: Vec<(Key, ShardId, u64)>,
    survivors: Vec<usize>,
    /// The lost nodes, once they have been started again.
    pub(crate) returned: Vec<usize>,
    /// Nodes are lost and the recovery hasn't begun, so a watch could never catch up.
    pub(crate) awaits_recovery: bool,
    pub(crate) rewinds: rewinds::Rewinds,
}

pub(crate) type Key = [u8; 2];

fn keys() -> impl Iterator<Item = Key> {
    (3..=255).step_by(12).map(|first| [first, b'r'])
}

fn version_of(multi: &MultiRaft, shard: ShardId, key: &Key) -> Option<u64> {
    let state = multi.view(shard).filter(|state| shard != ShardId::META && state.range.contains(key))?;
    Some(state.view.get(key).ok()?.map_or(0, |row| row.version))
}

impl Cluster {
    pub(crate) fn lose_and_recover(&mut self) -> Result<(), Violation> {
        loop {
            let lost = self.lose_nodes()?;
            self.recover_and_check(&lost)?;
            if !self.plan.combines || self.disaster.survivors.len() < 2 {
                return Ok(());
            }
            self.disaster.survivors.clear();
            self.disaster.returned.clear();
        }
    }

    pub(super) fn recover_and_check(&mut self, lost: &[usize]) -> Result<(), Violation> {
        self.doubt_transactions()?;
        // A meta shard that has kept its majority may have admitted a new node since the loss.
        for node in 0..self.nodes.len() {
            if !self.nodes[node].is_condemned && !self.disaster.survivors.contains(&node) {
                self.disaster.survivors.push(node);
            }
        }

        // Remember the newest version of each row that has survived. The recovery must not lose it.
        let had = BTreeMap::from_iter(keys().map(|key| (key, self.newest_survived(&key))));
        self.disaster.has_struck = true;
        self.disaster.awaits_recovery = false;
        self.found.forked_logs = self.count_forked_logs();
        let commits = self.found.commits;

        self.spare_keys(keys());
        self.traffic = Traffic::Load;
        self.start_transactions();
        self.recover(lost)?;
        self.run_for(SEC)?;
        self.traffic = Traffic::None;
        self.demand_end_of_lost_nodes()?;
        self.run_while(Self::disorder)?;
        self.demand_ends_of_transactions()?;
        self.found.commits_after_loss = self.found.commits - commits;

        for (key, had) in had {
            let leaders = self.multis().flat_map(|(_, multi)| {
                multi.glances().filter_map(|it| it.leads_in.and(version_of(multi, it.descriptor.shard, &key)))
            });
            if let Some(has) = leaders.max().filter(|has| *has < had) {
                return Err(Violation::new(
                    "lost by recovery",
                    format!("{key:?} has version {has}, and a survivor had {had}"),
                ));
            }
        }

        // Finally, every key must accept a new write.
        let before = self.disaster.acknowledged.len();
        self.run_while(|cluster| {
            let is_written =
                |key: &Key| cluster.disaster.acknowledged[before..].iter().any(|(done, ..)| done == key);
            let key = keys().find(|key| !is_written(key))?;
            for key in keys() {
                cluster.put_last_row(key);
            }
            Some(format!("{key:?} takes no write"))
        })
    }

    /// Runs load and faults for a while, and then loses all nodes but the chosen survivors. Often one survivor is
    /// partitioned away beforehand, so that it lags. Returns the lost nodes once the survivors are running.
    fn lose_nodes(&mut self) -> Result<Vec<usize>, Violation> {
        self.plan
            .faults
            .retain(|(kind, _)| !matches!(kind, FaultKind::Join | FaultKind::Loss | FaultKind::Drain));
        self.disaster.has_begun = true;
        self.traffic = Traffic::Load;
        let living = |cluster: &Self| {
            Vec::from_iter((0..cluster.nodes.len()).filter(|&node| !cluster.nodes[node].is_condemned))
        };
        let mut lost = living(self);
        let survivors_max = if self.plan.combines { lost.len() - 1 } else { lost.len() / 2 };
        for _ in 0..self.random.between(1, survivors_max as u64) {
            self.disaster.survivors.push(lost.swap_remove(self.random.below(lost.len() as u64) as usize));
        }

        self.spare_keys(keys());
        self.start_transactions();
        self.start_faults();
        for round in 0..self.random.between(10, 80) {
            if round == 5 && self.random.percent(50) {
                self.isolate(self.disaster.survivors[0], false, false, 5 * SEC);
            } else if round % 10 == 3 {
                let key = self.random.below(self.clients.keys().into()) as u32;
                self.split_at(&[key]);
            } else if round % 10 == 7 {
                self.maybe_restore();
            }
            for key in keys().skip(round as usize % 3).step_by(3) {
                self.put_last_row(key);
            }
            let pause = self.random.below(100 * MS);
            self.run_for(pause)?;
        }

        // Forking a log needs the checkers' list of shards, which is not maintained after a recovery.
        if self.plan.voters == 5 && !self.disaster.has_struck && self.random.percent(50) {
            self.maybe_fork_log()?;
        } else if self.random.percent(20) {
            // The leader of an idle shard doesn't notice that its majority is gone.
            self.traffic = Traffic::None;
            self.heal();
            self.run_for(5 * SEC)?;
        }

        // A pending join may have added a node meanwhile.
        lost = living(self);
        lost.retain(|node| !self.disaster.survivors.contains(node));
        self.disaster.awaits_recovery = true;
        for &node in &lost {
            self.condemn(node, "it is lost with others".into());
            self.end_node(node, Crash::Power);
        }
        self.traffic = Traffic::None;
        self.heal();
        self.run_for(4 * SEC)?;
        self.wait_until_started().map(|()| lost)
    }

    /// Returns the newest version of a row that a surviving member has in its state or in the committed part of its
    /// log.
    fn newest_survived(&self, key: &Key) -> u64 {
        if self.disaster.has_struck {
            return self.newest_applied(key);
        }
        let replicas = self.multis().flat_map(|(_, multi)| {
            self.shards.iter().filter_map(move |it| Some((multi, it.shard, multi.raft(it.shard)?)))
        });
        let members = replicas
            .filter(|(_, shard, raft)| self.safety.members(*shard).is_none_or(|it| it.contains(raft.id())));
        let newest = members.filter_map(|(multi, shard, raft)| {
            let applied = version_of(multi, shard, key)?;
            let is_committed =
                |index: &u64| self.safety.committed(shard, *index).map(|it| it.term) == raft.term_at(*index);
            let through = (raft.first_index()..=multi.durable_index(shard)?)
                .rev()
                .find(is_committed)
                .map_or(0, |it| self.safety.version(shard, it));
            let logged = self
                .disaster
                .acknowledged
                .iter()
                .filter(|it| (it.0, it.1) == (*key, shard) && it.2 <= through);
            logged.map(|it| it.2).chain([applied]).max()
        });
        newest.max().unwrap_or(0)
    }

    /// Returns the newest version of a row that a surviving member has applied. After the first recovery, the
    /// checkers no longer know which entries are committed or who is a member, so this relies on the survivors' own
    /// descriptors.
    fn newest_applied(&self, key: &Key) -> u64 {
        let is_removed = |shard, id| {
            self.multis().any(|(_, multi)| multi.descriptor(shard).is_some_and(|it| it.has_removed(id)))
        };
        let versions = self.multis().flat_map(|(_, multi)| {
            let members =
                multi.shards().filter(|&it| multi.raft(it).is_some_and(|raft| !is_removed(it, raft.id())));
            members.filter_map(|shard| version_of(multi, shard, key))
        });
        versions.max().unwrap_or(0)
    }

    /// Acts as `floe recover`: surveys the survivors and follows the planner's steps until it is done.
    fn recover(&mut self, lost: &[usize]) -> Result<(), Violation> {
        let mut options =
            RecoveryOptions::lost(self.nodes.iter().filter(|it| it.is_condemned).map(|it| it.id.0));
        let end = self.now() + PATIENCE_NS;
        let mut recoverer = Recoverer::new(options.clone(), self.operators_wall_clock());
        let mut carries_out = None;
        let refused = |why: RecoveryError| Violation::new("recovery", why.to_string());
        // No replica may reach this term before a plan is executed.
        let terms = self.multis().flat_map(|(_, multi)| multi.statuses()).map(|it| it.term);
        let mut forced_term = terms.max().unwrap_or(0) + FORCED_TERM;
        loop {
            let round = self.random.next_u64();
            let Some(surveys) = self.ask_survivors(&RecoveryRequest::Survey(SurveyPage {
                round,
                carries_out: carries_out.take(),
                skipped: 0,
            }))?
            else {
                // The run was interrupted. A new one starts with no memory of it.
                recoverer = Recoverer::new(options.clone(), self.operators_wall_clock());
                continue;
            };
            self.check_surveys(&surveys, lost, forced_term)?;
            match recoverer.next(&surveys).map_err(refused)? {
                step if self.now() > end => {
                    return Err(Violation::new("liveness", format!("the recovery stays at {step:?}")));
                }
                RecoveryStep::Store(plan) => {
                    self.trace.note(self.queue.now(), &[30, plan.number], || {
                        format!("recovery: {:?}", plan.orders)
                    });
                    self.disaster.rewinds.on_plan(&plan);
                    self.found.recovery_orders += plan.orders.len() as u64;
                    self.ask_survivors(&RecoveryRequest::Store(plan))?;
                }
                RecoveryStep::CarryOut(number) => (carries_out, forced_term) = (Some(number), u64::MAX),
                RecoveryStep::Wait(_) => self.run_for(50 * MS)?,
                RecoveryStep::Done => {
                    let missing = recoverer.assess(&surveys).map_err(refused)?.missing;
                    if missing.is_empty() {
                        return Ok(());
                    }
                    // Some ranges have no surviving replica. Run again, and ask for them to be recreated empty.
                    self.disaster.has_founded_empty = true;
                    options.found_empty = missing.iter().map(|range| range.start.to_vec()).collect();
                    recoverer = Recoverer::new(options.clone(), self.operators_wall_clock());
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
        if surveys.iter().flat_map(|it| &it.replicas).any(|it| it.term >= forced_term) {
            return Err(Violation::new("plan before steps", "a quorum is forced, and nobody has said so"));
        }
        let ids = Vec::from_iter(lost.iter().map(|&node| self.nodes[node].id.0));
        let is_back = !self.disaster.returned.is_empty();
        match surveys.iter().find(|it| it.connected.iter().any(|node| ids.contains(node))) {
            Some(Survey { node, connected, .. }) if is_back => {
                return Err(Violation::new("barred", format!("n{node} is connected to {connected:?}")));
            }
            None if !is_back && surveys.iter().all(|it| ids.iter().all(|id| it.plan.lost.contains(id))) => {
                self.bring_lost_nodes_back(lost)
            }
            _ => {}
        }
        Ok(())
    }

    /// Sends a request to each survivor in turn. Returns `None` to simulate an interruption of the operator's run,
    /// which sometimes comes with a power failure on a survivor.
    fn ask_survivors(&mut self, request: &RecoveryRequest) -> Result<Option<Vec<Survey>>, Violation> {
        let mut surveys = Vec::new();
        for node in self.disaster.survivors.clone() {
            for tries in 0.. {
                if self.random.below(300) == 0 {
                    let victim = *self.random.pick(&self.disaster.survivors);
                    self.crash_node(victim, Crash::Power, 10 * MS);
                    return self.run_for(20 * MS).map(|()| None);
                } else if tries > 1000 {
                    return Err(Violation::new(
                        "liveness",
                        format!("node {} doesn't answer {request:?}", node + 1),
                    ));
                }
                self.run_for(15 * MS)?;
                let cores = self.nodes[node].process.as_ref().map_or(0, |it| it.cores.len() as u16);
                let Some(state) = self.nodes[node].cluster_state().cloned() else { continue };
                // Save a pending plan, as a real node's background thread would.
                if !self.nodes[node].save_cluster_notes()
                    && let Some(plan) = state.unsaved_plan()
                {
                    self.nodes[node].papers.recovery = Some(plan.clone());
                    state.on_plan_saved(plan, self.now());
                }
                match state
                    .serve_recovery(request.clone(), cores)
                    .map_err(|why| Violation::new("recovery", why.to_string()))?
                {
                    RecoveryReply::NotYet => continue,
                    RecoveryReply::Survey(survey, _) => surveys.push(*survey),
                    RecoveryReply::Stored => {}
                }
                break;
            }
        }
        Ok(Some(surveys).filter(|_| !self.random.percent(3)))
    }

    /// Runs until `left` reports nothing. Fails with its last report if that takes too long.
    fn run_while(&mut self, left: impl Fn(&mut Self) -> Option<String>) -> Result<(), Violation> {
        let end = self.now() + PATIENCE_NS / 2;
        while let Some(what) = left(self) {
            if self.now() > end {
                return Err(Violation::new("liveness", format!("after the recovery, {what}")));
            }
            self.run_for(200 * MS)?;
        }
        Ok(())
    }

    /// Describes what is still wrong after a recovery. Returns `None` once every key is in exactly one serving
    /// shard, and each shard has as many replicas as the survivors allow.
    fn disorder(&mut self) -> Option<String> {
        let mut shards = BTreeMap::<ShardId, Vec<&Descriptor>>::new();
        for (multi, glance) in self.multis().flat_map(|(_, multi)| multi.glances().map(move |it| (multi, it)))
        {
            let shard = glance.descriptor.shard;
            if !glance.knows_leader || multi.service(shard) != Some(Service::Serving) {
                return Some(format!("{shard} is {:?}:\n{}", multi.service(shard), self.describe(shard)));
            }
            shards.entry(shard).or_default().push(glance.descriptor);
        }
        if let Some((shard, _)) = shards.iter().find(|(shard, all)| {
            let voters = if **shard == ShardId::META { 3 } else { self.plan.voters };
            all.len() < self.disaster.survivors.len().min(voters) || all.iter().any(|it| *it != all[0])
        }) {
            return Some(format!("{shard} isn't repaired:\n{}", self.describe(*shard)));
        }
        let mut ranges = Vec::from_iter(shards.range(ShardId(1)..).map(|(_, all)| &all[0].range));
        ranges.sort_by_key(|range| &range.start);
        let is_chain =
            ranges.iter().zip(ranges.iter().cycle().skip(1)).all(|(left, right)| left.end == right.start);
        (!is_chain).then(|| format!("the ranges are {ranges:?}"))
    }
}
