//! Drives one run from start to end, and reports its result.
//!
//! A run has three phases:
//!
//! 1. Clients send requests while faults strike. The checkers inspect the replicas after every step.
//! 2. The cluster is healed and must recover. Every shard must accept a new write within ten election timeouts, and
//!    its Raft group must become quiet, both before and after one more fault (`trial.rs`).
//! 3. Every operation must have been answered, every key must be readable, and all replicas of a shard must be
//!    equal. The clients' history is then checked for durability and linearizability.
//!
//! A run with merges continues with the loss of a majority and a recovery (`disaster.rs`).

use crate::checker::Violation;
use crate::checker::durability::{Changes, value_at};
use crate::cluster::Cluster;
use crate::fault::corrupt_replicas::restore_lost_majorities;
use crate::inspection::step_checks::ReplicaCheckers;
use crate::plan::RunPlan;
use crate::record::coverage::Coverage;
use crate::record::rare_events::RareEvents;
use crate::workload::client::{ClientId, Counts};
use crate::workload::{FIRST_PROBE_CLIENT, Traffic, Workload};
use crate::world::clock::{MS, SEC};
use crate::world::node::Process;
use crate::world::{World, index};
use floe_checker::linearizability::{BUDGET, Verdict, check_keys};
use floe_raft::{Bug, Index, Nanos};
use floe_shard::{ReplicaPlace, ShardId};
use std::collections::{BTreeMap, BTreeSet};

/// The first client id of the probes that write. `FIRST_READ_PROBE` is that of the probes that read.
const FIRST_WRITE_PROBE: ClientId = FIRST_PROBE_CLIENT;
const FIRST_READ_PROBE: ClientId = FIRST_PROBE_CLIENT + 100_000;
/// The minimum number of faults in a run that has any. The load continues until that many have struck.
pub const FAULTS_MIN: u64 = 20;
/// The time limit for the load phase. A run that exceeds it fails.
const LOAD_NS_MAX: Nanos = 600 * SEC;
/// How long restarts and connections may take after healing.
const START_NS_MAX: Nanos = 60 * SEC;
/// The longest timeout of a client, plus a margin.
pub(crate) const IDLE_NS_MAX: Nanos = 10 * SEC;
/// A rough upper bound on the bytes that leaders have in flight to one node.
const BACKLOG_BYTES: u64 = 32 << 20;
/// After healing, new writes must succeed within this many election timeouts.
pub(crate) const LIVENESS_TIMEOUTS: Nanos = 10;

/// The result of a run.
#[derive(Clone, Debug, serde::Serialize)]
pub struct Report {
    /// The run's seed.
    pub seed: u64,
    /// The hash of the run's trace, in hexadecimal.
    pub hash: String,
    /// The run's duration in virtual time.
    pub time_ns: Nanos,
    /// The number of steps that cores took.
    pub steps: u64,
    /// The number of log entries that the Raft safety checker compared.
    pub entries_checked: u64,
    /// The number of elections that were won.
    pub elections: u64,
    /// Counts of rare events.
    pub found: RareEvents,
    /// Counts of client operations by outcome.
    pub operations: Counts,
    /// The faults that struck, by kind and by the Raft roles that they hit.
    pub faults: Coverage,
    /// The number of faults that were drawn, including those that the plan suppressed.
    pub faults_drawn: u64,
    /// The time from the end of the last restart until every shard had accepted a new write.
    pub recovery_ns: Nanos,
    /// The name of the violated property and the details, if the run failed.
    pub failure: Option<(String, String)>,
}

/// Runs a plan from start to end.
pub fn run(plan: RunPlan) -> Report {
    plant(plan.bug);
    let mut cluster = Cluster::new(plan);
    let mut recovery_ns = 0;
    let outcome = drive(&mut cluster, &mut recovery_ns);
    report(&cluster, recovery_ns, outcome.err().map(|violation| with_unhealthy_shards(&cluster, violation)))
}

/// Adds the shards that have no leader or a corrupt replica to a liveness violation, because they are its usual cause.
fn with_unhealthy_shards(cluster: &Cluster, mut violation: Violation) -> Violation {
    if violation.property == "liveness" {
        let shards =
            BTreeSet::from_iter(cluster.world.multi_rafts().flat_map(|(_, multi)| multi.replicas().shards()));
        for shard in shards {
            if cluster.world.leader(shard).is_none()
                || cluster.world.multi_rafts().any(|(_, multi)| multi.is_corrupt(shard))
            {
                violation.detail += &format!("\n{shard} is unhealthy:\n{}", cluster.world.describe(shard));
            }
        }
    }
    violation
}

fn report(cluster: &Cluster, recovery_ns: Nanos, violation: Option<Violation>) -> Report {
    Report {
        seed: cluster.world.plan.seed,
        hash: format!("{:016x}", cluster.world.trace.hash()),
        time_ns: cluster.now(),
        steps: cluster.world.steps,
        entries_checked: cluster.checkers.safety.checked,
        elections: cluster.checkers.safety.elections,
        found: cluster.rare_events(),
        operations: cluster.workload.clients.counts,
        faults: cluster.world.faults.clone(),
        faults_drawn: cluster.world.faults_drawn,
        recovery_ns,
        failure: violation.map(|violation| (violation.property.to_string(), violation.detail)),
    }
}

fn drive(cluster: &mut Cluster, recovery_ns: &mut Nanos) -> Result<(), Violation> {
    cluster.start_clients();
    cluster.start_faults();
    let operations = cluster.world.plan.load.operations;
    let faults = if cluster.world.plan.requires_minimum_faults() { FAULTS_MIN } else { 0 };
    let is_done = cluster.run_until(LOAD_NS_MAX, |cluster| {
        cluster.workload.clients.counts.begun >= operations && cluster.world.faults_total >= faults
    })?;
    if !is_done {
        let begun = cluster.workload.clients.counts.begun;
        let struck = cluster.world.faults_total;
        let detail = format!(
            "only {begun} of {operations} operations and {struck} of {faults} faults happened in time"
        );
        return Err(Violation::new("load", detail));
    }

    // Stop the load and the faults. From here on, the cluster must make progress.
    cluster.workload.traffic = Traffic::None;
    cluster.heal();
    cluster.require_settled()?;
    cluster.wait_until_started()?;
    cluster.require_transactions_finished()?;
    *recovery_ns = cluster.require_new_writes()?;

    // Check that idle groups keep their leases and notice failures without the help of any client.
    cluster.require_idle_leases()?;
    cluster.require_quiet()?;
    cluster.run_random_trial()?;
    cluster.require_leaders_despite_restarts()?;
    cluster.require_settled()?;
    cluster.finish()?;
    if cluster.world.plan.merges { cluster.lose_and_recover() } else { Ok(()) }
}

#[cfg(feature = "planted")]
pub(crate) fn plant(bug: Option<Bug>) {
    Bug::plant(bug);
}

#[cfg(not(feature = "planted"))]
pub(crate) fn plant(bug: Option<Bug>) {
    assert!(bug.is_none(), "bugs can only be planted with the feature `planted`");
}

impl Cluster {
    /// Waits until every node that is not retired is running, and every connection is up.
    ///
    /// # Errors
    /// Returns a liveness violation if that takes longer than a minute.
    pub fn wait_until_started(&mut self) -> Result<(), Violation> {
        let started = self.run_until(START_NS_MAX, |cluster| {
            cluster.world.nodes.iter().all(|node| node.is_started() || node.is_retired)
                && cluster.world.is_connected()
        })?;
        if started {
            return Ok(());
        }
        let states = self.world.nodes.iter().map(|node| {
            let process = node.process.as_ref();
            let state = process.map(|process| (process.started, process.stopped, process.is_ending));
            format!(
                "{}: (started, stopped, ending) {state:?}, {} disk calls",
                node.id,
                node.disk.in_flight().len()
            )
        });
        let detail = format!("not all nodes are running: {:?}", states.collect::<Vec<_>>());
        Err(Violation::new("liveness", detail))
    }

    /// Checks that every shard elects a leader without any request prompting it, and then accepts a write, all
    /// within ten election timeouts. The limit is extended for as long as followers are receiving a backlog of
    /// uncommitted entries. Returns how long it took.
    ///
    /// # Errors
    /// Returns a violation that describes the shards without a leader or without a successful write.
    pub fn require_new_writes(&mut self) -> Result<Nanos, Violation> {
        let mut begun_at = self.now();
        self.workload.clear_outcomes();
        let keys = self
            .world
            .shards
            .iter()
            .filter_map(|shard| Some((shard.shard, self.workload.clients.keys_of_shard(shard).last()?)));
        let keys: BTreeMap<ShardId, u32> = keys.collect();
        let within = LIVENESS_TIMEOUTS * self.world.plan.election_timeout_ns();
        if let Err(violation) = self.require_leaders(within) {
            if !restore_lost_majorities(&mut self.world, &mut self.checkers) {
                return Err(violation);
            }
            begun_at = self.now();
            self.require_leaders(within)?;
        }
        let mut left = within - (self.now() - begun_at).min(within);
        // An earlier leader may have accepted megabytes that it could not replicate. No write can commit before them.
        let backlogs = Vec::from_iter(keys.keys().filter_map(|&shard| self.world.backlog(shard)));
        loop {
            let before = self.world.entries_missing(&backlogs);
            if self.run_until(left, |cluster| cluster.probe_writes(&keys))? {
                return Ok(self.now() - begun_at);
            }
            if self.world.entries_missing(&backlogs) >= before {
                break;
            }
            left = within;
        }
        let missing = keys.iter().filter(|(_, key)| self.outcome(FIRST_WRITE_PROBE + **key) != Some(true));
        let missing: Vec<String> = missing.map(|(shard, _)| self.world.describe(*shard)).collect();
        let waited_ms = (self.now() - begun_at) / MS;
        let detail = format!("no write within {waited_ms} ms after healing:\n{}", missing.join("\n"));
        Err(Violation::new("liveness", detail))
    }

    /// Starts or repeats a put of each key. Returns whether all of them have succeeded.
    fn probe_writes(&mut self, keys: &BTreeMap<ShardId, u32>) -> bool {
        let mut have_all_succeeded = true;
        for &key in keys.values() {
            have_all_succeeded &= self.workload.probe(
                &mut self.world,
                &self.checkers,
                FIRST_WRITE_PROBE + key,
                |clients, now, client| clients.put(now, client, key),
            );
        }
        have_all_succeeded
    }

    /// Runs the final checks. Waits for open operations, reads every key, waits for the replicas to converge, and
    /// checks the history.
    ///
    /// # Errors
    /// Returns the first violation that is found.
    pub fn finish(&mut self) -> Result<(), Violation> {
        self.workload.traffic = Traffic::None;
        if !self.run_until(IDLE_NS_MAX, |cluster| cluster.workload.clients.waiting().next().is_none())? {
            let now = self.now();
            let waiting: Vec<_> =
                self.workload.clients.waiting().map(|(id, since)| (id, (now - since) / MS)).collect();
            let detail = format!("operations (client, age in ms) without a response: {waiting:?}");
            return Err(Violation::new("one response", detail));
        }

        if !self.world.plan.allows_unknown_outcomes && self.workload.clients.counts.unknown_in_time > 0 {
            let detail = format!(
                "outcomes are unknown although a quorum was always up: {:?}",
                self.workload.clients.counts
            );
            return Err(Violation::new("planned stop", detail));
        }

        // A write with an unknown outcome may still take effect. Wait for its deadline, and for the time that it
        // then needs to reach a quorum.
        self.run_until(IDLE_NS_MAX, |cluster| cluster.now() >= cluster.workload.clients.open_until)?;
        self.run_for(BACKLOG_BYTES * self.world.plan.network.byte_ns)?;

        self.read_all_keys()?;
        self.require_equal_replicas()?;
        compare_with_replay(&self.world, &self.checkers, &self.workload)?;
        match check_keys(&self.workload.clients.history, BUDGET) {
            Verdict::Linearizable => self.require_no_leaks(),
            Verdict::NotLinearizable { evidence } => Err(Violation::new("linearizability", evidence)),
            Verdict::Unknown => Err(Violation::new("linearizability unknown", "out of budget")),
        }
    }

    fn read_all_keys(&mut self) -> Result<(), Violation> {
        self.workload.clear_outcomes();
        let have_all_succeeded = self.run_until(IDLE_NS_MAX, |cluster| {
            let mut have_all_succeeded = true;
            for key in 0..cluster.workload.clients.keys() {
                have_all_succeeded &= cluster.workload.probe(
                    &mut cluster.world,
                    &cluster.checkers,
                    FIRST_READ_PROBE + key,
                    |clients, now, client| clients.get(now, client, key),
                );
            }
            have_all_succeeded
        })?;
        if have_all_succeeded {
            Ok(())
        } else {
            Err(Violation::new("liveness", "not every key can be read after healing"))
        }
    }

    fn require_equal_replicas(&mut self) -> Result<(), Violation> {
        let has_converged = |cluster: &Self, shard: ShardId| {
            let states = cluster.world.states(shard);
            let members = cluster.world.descriptor(shard).replicas;
            let is_live = |place: &&ReplicaPlace| {
                !cluster.world.nodes[index(place.node)].is_retired
                    && !cluster.wipes.is_lost(shard, place.replica)
            };
            let nodes: Vec<_> = members.iter().filter(is_live).map(|place| place.node).collect();
            let all_live = nodes.iter().all(|node| states.iter().any(|(at, _)| at == node));
            all_live && states.len() == nodes.len() && states.iter().all(|(_, state)| *state == states[0].1)
        };
        let shards: Vec<ShardId> = self.world.shards.iter().map(|shard| shard.shard).collect();
        let mut unconverged = shards.clone();
        // This closure runs after every event. To keep it cheap, compare all shards only once each of them has been
        // seen to converge.
        let are_equal = |cluster: &mut Self| {
            while unconverged.pop_if(|shard| has_converged(cluster, *shard)).is_some() {}
            unconverged.is_empty() && shards.iter().all(|shard| has_converged(cluster, *shard))
        };
        if self.run_until(IDLE_NS_MAX, are_equal)? {
            return Ok(());
        }
        let unequal = shards.iter().filter(|shard| !has_converged(self, **shard));
        let replicas: Vec<String> = unequal.map(|shard| self.world.describe(*shard)).collect();
        Err(Violation::new("convergence", format!("replicas differ:\n{}", replicas.join("\n"))))
    }

    /// Returns the counts of rare events so far.
    pub fn rare_events(&self) -> RareEvents {
        let running = self.world.nodes.iter().filter_map(|node| node.process.as_ref());
        RareEvents {
            installs: self.world.rare_events.installs + running.clone().map(Process::installs).sum::<u64>(),
            compacted_bytes: self.world.rare_events.compacted_bytes
                + running.map(Process::compacted_bytes).sum::<u64>(),
            checkpoints: self
                .world
                .nodes
                .iter()
                .map(|node| node.disk.machine_files.checkpoints_restored())
                .sum(),
            expiries: self.workload.clients.durability.expiries.get(),
            rejected_by_session_table: self.workload.clients.durability.rejected_by_session_table.get(),
            ..self.world.rare_events
        }
    }
}

/// Replays the committed history, and compares all earlier responses and the final reads with it.
fn compare_with_replay(
    world: &World,
    checkers: &ReplicaCheckers,
    workload: &Workload,
) -> Result<(), Violation> {
    let mut changes = Changes::new();
    for shard in world.initial_shards.iter() {
        let of_shard = workload.clients.durability.replay(shard.shard, &checkers.safety)?;
        workload.clients.snapshots.check(shard.shard, &of_shard)?;
        changes.extend(of_shard);
    }
    workload.clients.totals.check(&changes)?;
    for key in 0..workload.clients.keys() {
        let found = workload.clients.last_seen(FIRST_READ_PROBE + key, key).flatten();
        let expected = value_at(&changes, key, Index::MAX);
        if found != expected {
            let detail = format!("key {key} reads {found:?} at the end, its history says {expected:?}");
            return Err(Violation::new("durability", detail));
        }
    }
    Ok(())
}
