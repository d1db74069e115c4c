//! Fault injection.
//!
//! Faults are drawn at random intervals from the plan's weighted mix, and most of them schedule their own end. Some
//! are aimed at a node with a leader or a learner, or are held back until a replica becomes a candidate.
//! `dispatch_fault` calls the code for each kind of fault, and `heal` ends all of them.
//!
//! Any number of nodes may be down at once, but each one returns with everything that was durable. The exception is
//! a node with a corrupt disk. Those are kept few enough for every shard to retain a quorum, so a healed cluster
//! must always recover.
//!
//! Most faults have no state of their own, and are functions that borrow the world. `FaultInjector` holds the faults
//! that wait for their moment.
//!
//! | module | purpose |
//! |---|---|
//! | `triggered`, `multi_stage` | faults that wait for an event; faults with several stages |
//! | `disks`, `lost_files`, `corrupt_replicas` | failing disks, lost files and corrupt replicas |
//! | `wipe`, `older_copy` | data directories that are lost, or replaced by an older copy |
//! | `support`, `trial` | faults that disturb a single Raft group, under load and when it is idle |

pub(crate) mod corrupt_replicas;
mod disks;
mod lost_files;
mod multi_stage;
pub(crate) mod older_copy;
pub(crate) mod support;
pub mod trial;
pub(crate) mod triggered;
pub mod wipe;

use self::multi_stage::MultiStageFault;
use crate::cluster::Cluster;
use crate::fault::corrupt_replicas::{corrupt_random_replica, has_unrepairable_replica};
use crate::fault::disks::inject_disk_fault;
use crate::fault::lost_files::lose_files;
use crate::fault::older_copy::copy_directory;
use crate::fault::support::{
    end_starvation, fail_random_leader_replica, has_failed_replica, slow_random_links, starve_random_replica,
};
use crate::inspection::step_checks::ReplicaCheckers;
use crate::operator::members::change_membership;
use crate::operator::tuning::{end_tuning, start_tuning};
use crate::plan::FaultKind;
use crate::record::coverage::Role;
use crate::workload::{FIRST_BURST_CLIENT, Workload};
use crate::world::World;
use crate::world::clock::{MS, SEC};
use crate::world::corruption::Corruption;
use crate::world::disk::Crash;
use crate::world::event::Event;
use floe_os::space::Fill;
use floe_raft::{Index, Nanos};
use floe_shard::{NodeId, ShardId};

/// After this many faults, the rest of the load runs undisturbed.
const FAULTS_MAX: u64 = 500;
/// The approximate limit on a fault's duration, so that runs make progress.
const DURATION_NS_MAX: Nanos = 8 * SEC;

/// An active fault, with what `Cluster::end_fault` needs to end it.
#[derive(Clone, Debug)]
pub enum Fault {
    /// These directions are blocked. The number is the value of `Network::open_all_count` when the block began.
    Blocked(Vec<(NodeId, NodeId)>, u64),
    /// The network is slow or chaotic.
    Network,
    /// A node's disk is slow, stuck, faulty or full.
    Disk(usize),
    /// Frames that are not urgent are delayed in these directions.
    SlowLinks(Vec<(NodeId, NodeId)>),
    /// Some replicas of a node get no turn.
    StarveReplica(usize),
    /// A node has a broken replica until it restarts.
    FailedReplica(usize),
}

/// The faults that are waiting for their moment.
#[derive(Default)]
pub(crate) struct FaultInjector {
    /// The node and shard of a new leader that will be struck as soon as its commit index exceeds this index.
    watched_new_leader: Option<(usize, ShardId, Index)>,
    /// The multi-stage fault that is in progress.
    multi_stage_fault: Option<MultiStageFault>,
    /// A fault that is waiting for a replica to become a candidate.
    fault_awaiting_candidate: Option<FaultKind>,
    /// No further fault waits for a candidate until this time, because otherwise no election would ever succeed.
    candidates_spared_until: Nanos,
}

impl FaultInjector {
    fn request_random_transfer(
        &mut self,
        world: &mut World,
        checkers: &ReplicaCheckers,
        workload: &mut Workload,
        node: usize,
    ) {
        let shard = world.shards[world.random.index(world.shards.len())].shard;
        workload.transfer_leadership(world, checkers, node, shard);
        if world.random.percent(50) {
            self.plan_transfer_back(world, shard);
        }
    }
}

impl Cluster {
    pub(crate) fn next_fault(&mut self) {
        if !self.world.faults_enabled {
            return;
        }
        let all: u64 = self.world.plan.faults.iter().map(|(_, weight)| weight).sum();
        let mut drawn = self.world.random.below(all);
        let mut kind = self.world.plan.faults[0].0;
        for &(candidate, weight) in &self.world.plan.faults {
            kind = candidate;
            if drawn < weight {
                break;
            }
            drawn -= weight;
        }
        // Bootstrapping needs every node, so no node may be lost before the first election.
        let is_too_early = kind.destroys_data() && self.checkers.safety.elections == 0;
        if self.injector.multi_stage_fault.is_none() && admit_next_fault(&mut self.world) && !is_too_early {
            if self.world.plan.corrupts_replicas {
                corrupt_random_replica(&mut self.world);
            }
            self.inject_at_chosen_target(kind);
        }
        schedule_fault(&mut self.world);
    }

    /// Chooses a fault's target: a random node, one with a leader or a learner, or the next one with a candidate.
    fn inject_at_chosen_target(&mut self, kind: FaultKind) {
        let nodes_with = |role| -> Vec<usize> {
            (0..self.world.nodes.len()).filter(|node| self.world.roles(*node).contains(&role)).collect()
        };
        let leading = nodes_with(Role::Leader);
        let learning = nodes_with(Role::Learner);
        match self.world.random.below(10) {
            0..4 if self.world.plan.aims_at_candidates
                && self.injector.candidates_spared_until <= self.now() =>
            {
                let wait_ns = 4 * self.world.plan.election_timeout_ns();
                self.injector.fault_awaiting_candidate = Some(kind);
                self.injector.candidates_spared_until = self.now() + 2 * wait_ns;
                self.world.queue.after(wait_ns, Event::CandidateTimeout);
            }
            2..6 if !leading.is_empty() => {
                let node = *self.world.random.pick(&leading);
                self.inject_fault_at(kind, node);
            }
            6..8 if !learning.is_empty() => {
                let node = *self.world.random.pick(&learning);
                self.inject_fault_at(kind, node);
            }
            _ => self.inject_fault(kind),
        }
    }

    /// Injects the fault that was waiting for a candidate. `None` means that the wait has timed out.
    pub(crate) fn inject_at_candidate(&mut self, candidate: Option<usize>) {
        let is_candidate = |node: usize| self.world.roles(node).contains(&Role::Candidate);
        let may_inject = self.world.faults_enabled
            && self.injector.multi_stage_fault.is_none()
            && candidate.is_none_or(is_candidate);
        if may_inject && let Some(kind) = self.injector.fault_awaiting_candidate.take() {
            let node = candidate.unwrap_or_else(|| self.world.random.index(self.world.nodes.len()));
            self.inject_fault_at(kind, node);
        }
    }

    /// Injects a fault of this kind now, with a random target and duration.
    pub fn inject_fault(&mut self, kind: FaultKind) {
        let mut node = self.world.random.index(self.world.nodes.len());
        if self.world.nodes[node].process.is_none() {
            // A fault on a node that is down achieves little, so draw once more.
            node = self.world.random.index(self.world.nodes.len());
        }
        self.inject_fault_at(kind, node);
    }

    /// Injects a fault of this kind now. It strikes `node`, unless the kind chooses its own target.
    pub fn inject_fault_at(&mut self, kind: FaultKind, node: usize) {
        let now = self.now();
        let kind = if kind.needs_two_nodes() && self.world.nodes.len() == 1 { FaultKind::Join } else { kind };
        let node = resolve_target(&mut self.world, kind, node);
        if kind == FaultKind::Shutdown
            && !self.world.plan.allows_unknown_outcomes
            && !self.world.is_fully_connected()
        {
            return;
        }

        let duration_ns =
            self.world.random.skewed(2 * self.world.plan.fault_for_ns).min(DURATION_NS_MAX) + MS;
        if !kind.has_precondition() {
            self.world.count_fault(kind, node);
        }
        self.world.trace.record(now, &[20, kind as u64, node as u64, duration_ns], || {
            format!("fault {kind:?}, node {}, for {} us", node + 1, duration_ns / 1000)
        });

        self.dispatch_fault(kind, node, duration_ns);
    }

    fn dispatch_fault(&mut self, kind: FaultKind, node: usize, duration_ns: Nanos) {
        let Self { world, checkers, workload, injector, wipes, elastic, .. } = self;
        let now = world.now();
        match kind {
            FaultKind::Kill => world.crash_node(checkers, node, Crash::Process, duration_ns),
            FaultKind::PowerCut => world.crash_node(checkers, node, Crash::Power, duration_ns),
            FaultKind::PowerCutAll => world.power_cut_all(checkers, duration_ns),
            FaultKind::Partition => partition(world, duration_ns),
            // This fault normally strikes after an election (`triggered.rs`). Drawing it provokes one.
            FaultKind::IsolateLeader | FaultKind::FailNewLeader => {
                isolate_in_random_direction(world, node, duration_ns)
            }
            FaultKind::RestartLeaseFollowers => begin_restarting_lease_followers(world, node, duration_ns),
            // This one normally strikes after a snapshot install (`triggered.rs`). Drawing it makes a node fall behind.
            FaultKind::CrashAfterSnapshotInstall => {
                world.isolate(node, (4 * duration_ns).min(DURATION_NS_MAX))
            }
            FaultKind::OneWayPartition => block_one_way(world, node, duration_ns),
            FaultKind::SlowLink => slow_random_links(world, node, duration_ns),
            FaultKind::StarveReplica => starve_random_replica(world, node, duration_ns),
            FaultKind::FailLeaderReplica => fail_random_leader_replica(world, node, duration_ns),
            FaultKind::CutConnections => world.cut_connections(node),
            FaultKind::NetworkDelay | FaultKind::MessageChaos => disturb_network(world, kind, duration_ns),
            FaultKind::Pause => {
                let until = &mut world.nodes[node].paused_until;
                *until = (now + duration_ns).max(*until);
            }
            FaultKind::ClockDrift if world.plan.has_adversarial_drift => {
                skew_clocks_against_leader(world, node)
            }
            FaultKind::ClockDrift => world.nodes[node].change_drift(now, world.plan.drift_ppm_max),
            FaultKind::Overload => overload(world, checkers, workload, node),
            FaultKind::Shutdown => world.restart_cleanly(node, duration_ns),
            FaultKind::ChangeCoreCount => change_cores(world, checkers, node, duration_ns),
            FaultKind::LeadershipTransfer => {
                injector.request_random_transfer(world, checkers, workload, node)
            }
            FaultKind::MembershipChange => {
                change_membership(world, checkers, workload, wipes, node, duration_ns)
            }
            FaultKind::ConcurrentMembershipChanges
            | FaultKind::ReplaceReplica
            | FaultKind::OverwriteUnsyncedLog
            | FaultKind::CrashDuringStartup => {
                self.begin_multi_stage_fault(kind, node, duration_ns);
            }
            FaultKind::Join
            | FaultKind::Drain
            | FaultKind::Move
            | FaultKind::LongOutage
            | FaultKind::PermanentLoss
            | FaultKind::IsolatePlacementDriver => {
                elastic.inject_elastic_fault(world, checkers, wipes, kind, node, duration_ns)
            }
            FaultKind::StaleAddress => world.redirect_address(node, duration_ns),
            FaultKind::ChangeAddress => self.change_addresses_or_join(node, duration_ns),
            FaultKind::WipeDirectory => self.wipe_when_safe(node, duration_ns),
            FaultKind::OlderCopy => copy_directory(world, checkers, node, duration_ns),
            FaultKind::LostFiles => lose_files(world, checkers, node, duration_ns),
            FaultKind::BitRot if world.plan.seed % 8 >= 5 => {
                corrupt_disk(world, checkers, kind, node, Corruption::SnapshotRot)
            }
            FaultKind::BitRot => corrupt_disk(world, checkers, kind, node, Corruption::BitRot),
            FaultKind::LostWrite => corrupt_disk(world, checkers, kind, node, Corruption::LostWrite),
            FaultKind::MisdirectedWrite => {
                corrupt_disk(world, checkers, kind, node, Corruption::MisdirectedWrite)
            }
            FaultKind::SlowDisk
            | FaultKind::StuckDisk
            | FaultKind::WriteErrors
            | FaultKind::FailedDiskCall
            | FaultKind::FullDisk => inject_disk_fault(world, kind, node, duration_ns),
        }
    }

    fn change_addresses_or_join(&mut self, node: usize, downtime_ns: Nanos) {
        let has_changed = self.world.change_addresses(&mut self.checkers, downtime_ns);
        if !has_changed {
            self.inject_fault_at(FaultKind::Join, node);
        }
    }

    /// Ends all faults, and draws no more.
    ///
    /// Nodes that are down are started. A node is also restarted if its disk is corrupt, so that it detects the
    /// corruption, or if it has a broken replica or one that cannot be repaired.
    pub fn heal(&mut self) {
        let now = self.now();
        self.world.trace.record(now, &[21], || "heal".into());
        self.world.faults_enabled = false;
        end_tuning(&mut self.world);
        self.injector.fault_awaiting_candidate = None;
        self.injector.multi_stage_fault = None;
        // The scheduled end of a healed fault would cut short a later fault of the same kind, such as a trial's.
        self.world.queue.cancel(|event| matches!(event, Event::EndFault(_)));

        restore_network(&mut self.world);
        self.world.network.slow_links.clear();
        self.world.network.open_all(now);
        self.world.addresses.clear_redirects();
        self.world.pump_network();

        for node in 0..self.world.nodes.len() {
            self.world.nodes[node].disk.profile = self.world.plan.disk.clone();
            self.world.nodes[node].disk_space.set(Fill::Sufficient, 0);
            self.world.nodes[node].disk.cancel_errors();
            self.world.complete_held_disk_calls(node);
            if self.world.nodes[node].disk.is_corrupted()
                || has_failed_replica(&self.world, node)
                || has_unrepairable_replica(&self.world, node)
            {
                self.world.end_node(&mut self.checkers, node, Crash::Process);
            }
            // Complete the calls that a slow disk would take much longer for.
            for ticket in self.world.nodes[node].disk.in_flight().collect::<Vec<_>>() {
                let after = self.world.random.between(0, 20 * MS);
                self.world.queue.after(after, Event::Disk(node, ticket));
            }
            resume(&mut self.world, node);
            end_starvation(&mut self.world, node);
            if self.world.nodes[node].process.is_none() {
                self.start_node(node);
            }
        }
    }
}

/// Starts injecting faults, until [`Cluster::heal`] is called.
pub(crate) fn start_faults(world: &mut World) {
    world.faults_enabled = true;
    start_tuning(world);
    if world.plan.faults.iter().any(|(kind, _)| *kind == FaultKind::MembershipChange) {
        world.queue.after(2 * world.plan.election_timeout_ns(), Event::AddInitialLearners);
    }
    schedule_fault(world);
}

fn schedule_fault(world: &mut World) {
    if !world.plan.faults.is_empty() && world.faults_total < FAULTS_MAX {
        let usual = world.plan.fault_every_ns;
        let after = world.random.skewed(2 * usual).min(4 * usual);
        world.queue.after(after, Event::NextFault);
    }
}

/// Counts a drawn fault, and returns whether the plan allows it to strike.
fn admit_next_fault(world: &mut World) -> bool {
    let number = world.faults_drawn;
    world.faults_drawn += 1;
    let is_allowed = world.plan.faults_only.as_ref().is_none_or(|only| only.contains(&number));
    world.faults_total += u64::from(!is_allowed);
    is_allowed
}

/// Returns the node that a fault aimed at `node` actually strikes.
fn resolve_target(world: &mut World, kind: FaultKind, node: usize) -> usize {
    match kind {
        FaultKind::ClockDrift if !world.plan.has_adversarial_drift => node,
        FaultKind::IsolateLeader
        | FaultKind::FailNewLeader
        | FaultKind::RestartLeaseFollowers
        | FaultKind::ClockDrift
        | FaultKind::FailLeaderReplica => {
            let shard = world.shards[world.random.index(world.shards.len())].shard;
            world.leader(shard).unwrap_or(node)
        }
        kind if kind.destroys_data() => {
            // Only a minority of a shard's replicas may lose data. Beyond that, strike a node that already has.
            let may_be_another =
                world.nodes_with_data_loss.len() < world.plan.replication.saturating_sub(1) / 2;
            let first = world.nodes_with_data_loss.first().copied().unwrap_or(node);
            if may_be_another || world.nodes_with_data_loss.contains(&node) { node } else { first }
        }
        _ => node,
    }
}

fn block_one_way(world: &mut World, node: usize, duration_ns: Nanos) {
    let other = (node + 1 + world.random.index(world.nodes.len() - 1)) % world.nodes.len();
    world.block(vec![(world.nodes[node].id, world.nodes[other].id)], duration_ns);
}

fn change_cores(world: &mut World, checkers: &mut ReplicaCheckers, node: usize, downtime_ns: Nanos) {
    world.nodes[node].cores_next = world.random.between(1, 3) as u16;
    match world.random.below(3) {
        0 => world.crash_node(checkers, node, Crash::Process, downtime_ns),
        1 => world.crash_node(checkers, node, Crash::Power, downtime_ns),
        _ => world.restart_cleanly(node, downtime_ns),
    }
}

/// Blocks a node's incoming traffic, its outgoing traffic, or both.
fn isolate_in_random_direction(world: &mut World, node: usize, duration_ns: Nanos) {
    let (can_receive, can_send) = *world.random.pick(&[(false, false), (true, false), (false, true)]);
    if world.plan.has_adversarial_drift && world.random.percent(50) {
        skew_clocks_against_leader(world, node);
    }
    world.restrict_traffic(node, can_receive, can_send, duration_ns);
}

/// Makes a leader's clock as slow as allowed, and all others as fast. That is the worst case for its lease.
fn skew_clocks_against_leader(world: &mut World, leader: usize) {
    let now = world.now();
    let drift_ppm = world.plan.drift_ppm_max as i64;
    for (at, node) in world.nodes.iter_mut().enumerate() {
        node.set_drift(now, if at == leader { -drift_ppm } else { drift_ppm });
    }
}

fn disturb_network(world: &mut World, kind: FaultKind, duration_ns: Nanos) {
    let profile = &mut world.network.profile;
    match kind {
        FaultKind::MessageChaos => profile.chaos_ppm = *world.random.pick(&[10_000, 100_000, 300_000]),
        _ if world.random.percent(40) => profile.ordinary_delay_ns = *world.random.pick(&[50 * MS, 400 * MS]),
        _ => profile.delay_ns = *world.random.pick(&[5 * MS, 50 * MS, 200 * MS]),
    }
    world.queue.after(duration_ns, Event::EndFault(Fault::Network));
}

fn corrupt_disk(
    world: &mut World,
    checkers: &mut ReplicaCheckers,
    kind: FaultKind,
    node: usize,
    corruption: Corruption,
) {
    let now = world.now();
    if checkers.safety.elections == 0 {
        return; // Bootstrapping needs every node.
    }
    if world.nodes[node].process.is_some() && !world.nodes[node].is_started() {
        return; // A starting node has already read some data intact, and would blame what precedes it.
    }
    if let Some(path) = world.nodes[node].disk.corrupt(corruption) {
        world.nodes_with_data_loss.insert(node);
        world.count_fault(kind, node);
        world
            .trace
            .record(now, &[24, node as u64], || format!("{corruption:?} in {path} of node {}", node + 1));
        if path.starts_with("dump/") && world.random.percent(50) {
            // Restart the node now, because otherwise a newer snapshot would replace this one before it is
            // read.
            world.crash_node(checkers, node, Crash::Process, MS);
        }
    }
}

/// Sends a node more requests at once than its cores admit, each from a separate client.
fn overload(world: &mut World, checkers: &ReplicaCheckers, workload: &mut Workload, node: usize) {
    let Some(process) = &world.nodes[node].process else { return };
    let admitted = process.cores.len() * world.plan.requests_max;
    for _ in 0..admitted as u64 + world.random.between(20, 100) {
        let client = FIRST_BURST_CLIENT + workload.clients.counts.burst as u32;
        let call = workload.clients.begin_in_burst(world.queue.now(), client);
        workload.send_call(world, checkers, client, node, call);
    }
}

/// Partitions a leader from one follower, which will then campaign. Some time later the leader also loses the
/// other followers, and they restart. They must still honor the promises that their previous processes made to
/// it.
fn begin_restarting_lease_followers(world: &mut World, leader: usize, duration_ns: Nanos) {
    let timeout = world.plan.election_timeout_ns();
    let duration_ns = duration_ns + 2 * timeout;
    let mut others: Vec<usize> = (0..world.nodes.len()).filter(|node| *node != leader).collect();
    world.random.shuffle(&mut others);
    let first_follower = others.swap_remove(0);
    world.partition_pair(leader, first_follower, duration_ns);
    let after = world.random.between(timeout / 2, 2 * timeout);
    world.queue.after(after, Event::RestartLeaseFollowers(leader, others, duration_ns));
}

pub(crate) fn restart_followers(
    world: &mut World,
    checkers: &mut ReplicaCheckers,
    leader: usize,
    followers: &[usize],
    duration_ns: Nanos,
) {
    if !world.faults_enabled {
        return;
    }
    for &node in followers {
        world.partition_pair(leader, node, duration_ns);
        let downtime_ns = world.random.skewed(5 * MS);
        if world.random.percent(50) {
            // With another core count, the promise is recorded only in the WAL streams of the former cores.
            world.restart_with_other_cores(checkers, node, downtime_ns);
        } else {
            let crash = *world.random.pick(&[Crash::Process, Crash::Power]);
            world.crash_node(checkers, node, crash, downtime_ns);
        }
    }
}

/// Partitions every node from every other for a while.
fn isolate_all(world: &mut World, duration_ns: Nanos) {
    for node in 0..world.nodes.len() {
        world.mute(node, duration_ns);
    }
}

fn partition(world: &mut World, duration_ns: Nanos) {
    let mut ids: Vec<NodeId> = world.nodes.iter().map(|node| node.id).collect();
    world.random.shuffle(&mut ids);
    let (one, other) = ids.split_at(1 + world.random.index(ids.len() - 1));
    let one_way = |from: &[NodeId], to: &[NodeId]| -> Vec<(NodeId, NodeId)> {
        from.iter().flat_map(|from| to.iter().map(move |to| (*from, *to))).collect()
    };
    let directions = [one_way(one, other), one_way(other, one)].concat();
    world.block(directions, duration_ns);
}

/// Ends a pause, and runs the steps that it has delayed.
fn resume(world: &mut World, node: usize) {
    let incarnation = world.nodes[node].incarnation;
    let was_paused = std::mem::take(&mut world.nodes[node].paused_until) > world.now();
    if was_paused && let Some(process) = &world.nodes[node].process {
        for core in 0..process.cores.len() as u16 {
            world.queue.after(0, Event::StepCore(node, incarnation, core));
        }
    }
}

/// Ends a fault.
pub(crate) fn end_fault(world: &mut World, checkers: &mut ReplicaCheckers, fault: &Fault) {
    let now = world.now();
    match fault {
        // `open_all` has already lifted this block, and other faults may have blocked the same directions
        // since.
        Fault::Blocked(_, since) if *since < world.network.open_all_count => {}
        Fault::Blocked(directions, _) => {
            for &(from, to) in directions {
                world.network.block(now, from, to, false);
            }
            world.pump_network();
        }
        Fault::Network => restore_network(world),
        Fault::Disk(node) => {
            world.nodes[*node].disk.profile = world.plan.disk.clone();
            world.nodes[*node].disk_space.set(Fill::Sufficient, 0);
            world.complete_held_disk_calls(*node);
        }
        Fault::SlowLinks(links) => world.network.slow_links.retain(|link, _| !links.contains(link)),
        Fault::StarveReplica(node) => end_starvation(world, *node),
        Fault::FailedReplica(node) if has_failed_replica(world, *node) => {
            world.crash_node(checkers, *node, Crash::Process, MS)
        }
        Fault::FailedReplica(_) => {}
    }
}

/// Restores the plan's network profile. After healing there are no losses.
fn restore_network(world: &mut World) {
    world.network.profile = world.plan.network.clone();
    if !world.faults_enabled {
        world.network.profile.loss_ppm = 0;
        world.network.profile.chaos_ppm = 0;
    }
}
