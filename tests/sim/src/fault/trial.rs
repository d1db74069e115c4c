//! Trials: one more fault, injected after the cluster is healed and quiet.
//!
//! An idle Raft group has no timers, so it relies on its cores to notice a failure. Under load, requests and
//! further faults would hide a failure that they miss. A trial therefore disturbs one idle shard, checks the
//! required outcome, ends the fault, and checks that the cluster becomes quiet again.

use crate::checker::Violation;
use crate::cluster::Cluster;
use crate::fault::Fault;
use crate::fault::support::fail_leader_replica;
use crate::fault::wipe::Wipes;
use crate::inspection::step_checks::ReplicaCheckers;
use crate::inspection::support::healthy_shards;
use crate::operator::members::is_change_safe;
use crate::plan::MetaShardMode;
use crate::run::{IDLE_NS_MAX, LIVENESS_TIMEOUTS};
use crate::workload::Workload;
use crate::world::clock::{MS, SEC};
use crate::world::{World, index};
use floe_core::op::OpClass;
use floe_raft::{Nanos, Raft};
use floe_shard::{MemberChange, ReplicaRole, Seat, ShardId};

/// A fault of this length lasts until its trial ends it.
const LONG_NS: Nanos = 3_600 * SEC;
/// A leader keeps notifying a removed replica for fewer heartbeat intervals than this.
const FAREWELL_INTERVALS: Nanos = 80;

/// A fault on an idle shard, and its required outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trial {
    /// The leader's node is isolated. Another node must get the lease.
    IsolatedLeader,
    /// The leader's node receives nothing. Its followers must be free within three election timeouts, and elect a
    /// new leader.
    DeafLeader,
    /// The leader reaches only one follower, whose vote the others need. They must get it. This needs at least four
    /// voters.
    LeaderKeepsMinority,
    /// The leader fails, and its first releases are lost with their connections. Another node must get the lease.
    LostRelease,
    /// The leader fails, and its releases overtake its last append. Another node must get the lease.
    LateAppend,
    /// A follower is removed, and receives only its leader's urgent frames. It must destroy itself.
    UnannouncedRemoval,
    /// A follower is isolated and misses a write. It must catch up.
    IsolatedFollower,
    /// All support lapses, and the leader's resumes first. The term must not change.
    SupportLapse,
    /// All disks stall while a write waits. The term must not change.
    DiskStall,
}

impl Trial {
    /// Every trial.
    pub const ALL: [Self; 9] = [
        Self::IsolatedLeader,
        Self::DeafLeader,
        Self::LeaderKeepsMinority,
        Self::LostRelease,
        Self::LateAppend,
        Self::UnannouncedRemoval,
        Self::IsolatedFollower,
        Self::SupportLapse,
        Self::DiskStall,
    ];
}

/// A shard, and the nodes of its voters.
struct TrialGroup {
    shard: ShardId,
    leader: usize,
    /// At least two followers, in random order.
    followers: Vec<usize>,
}

impl Cluster {
    /// Runs a random trial. It is skipped if the placement driver would replace an isolated node, or
    /// if the run allows no unknown outcomes.
    pub(crate) fn run_random_trial(&mut self) -> Result<(), Violation> {
        if self.world.plan.meta == MetaShardMode::Elastic || !self.world.plan.allows_unknown_outcomes {
            return Ok(());
        }
        // Few clusters have enough voters for `LeaderKeepsMinority`, so prefer it in those that do.
        let is_large = self.world.plan.replication > 3 && self.world.random.percent(30);
        let trial = if is_large { Trial::LeaderKeepsMinority } else { *self.world.random.pick(&Trial::ALL) };
        // Wait for open requests first. A read whose forwarded copy was lost would be resent during the lapse, and
        // its leader would then notice that it has no quorum.
        if trial == Trial::SupportLapse
            && !self.run_until(IDLE_NS_MAX, |cluster| !has_requests_in_flight(&cluster.world))?
        {
            return Err(Violation::new("one response", "a request is still in flight in a quiet cluster"));
        }
        self.run_trial(trial).map(|_| ())
    }

    /// Runs a trial on a random shard of a quiet cluster, ends its fault, and checks that the cluster becomes quiet
    /// again. Returns whether any shard was suitable.
    ///
    /// # Errors
    /// Returns a violation if the required outcome does not occur, or if any other check fails.
    pub fn run_trial(&mut self, trial: Trial) -> Result<bool, Violation> {
        let Some(group) = pick_group_for(&mut self.world, &self.wipes, trial) else { return Ok(false) };
        let now = self.now();
        let TrialGroup { shard, leader, .. } = &group;
        self.world
            .trace
            .record(now, &[29, trial as u64], || format!("{trial:?}: {shard}, led by node {}", leader + 1));
        let outcome = match trial {
            Trial::IsolatedLeader => {
                self.world.isolate(group.leader, LONG_NS);
                self.require_new_lease_holder(&group)
            }
            Trial::DeafLeader => self.deafen_leader(&group),
            Trial::LeaderKeepsMinority => self.leave_leader_a_minority(&group),
            Trial::LostRelease => self.lose_releases(&group),
            Trial::LateAppend => self.overtake_append(&group),
            Trial::UnannouncedRemoval => self.remove_unannounced(&group),
            Trial::IsolatedFollower => self.write_without_follower(&group),
            Trial::SupportLapse => self.lapse_support(&group),
            Trial::DiskStall => self.stall_all_disks(&group),
        };
        let outcome = outcome.and_then(|()| {
            self.world.network.slow_links.clear();
            self.world.network.open_all(self.world.queue.now());
            self.world.pump_network();
            self.end_fault(&Fault::FailedReplica(group.leader));
            self.wait_until_started()?;
            self.require_quiet()
        });
        let with_context = |violation: Violation| {
            Violation::new(violation.property, format!("{trial:?} of {shard}: {}", violation.detail))
        };
        outcome.map(|()| true).map_err(with_context)
    }

    fn deafen_leader(&mut self, group: &TrialGroup) -> Result<(), Violation> {
        let deaf = self.world.raft_on(group.leader, group.shard).map(Raft::id);
        self.world.deafen(group.leader, LONG_NS);
        // This must happen before the silent connections are closed, because that would also free the followers.
        self.require(group, "followers stay bound", 3 * self.world.plan.election_timeout_ns(), |cluster| {
            let mut rafts =
                group.followers.iter().filter_map(|&node| cluster.world.raft_on(node, group.shard));
            !rafts.any(|raft| raft.is_supporting() && raft.tied_to().map(|(leader, _)| leader) == deaf)
        })?;
        self.require_new_lease_holder(group)
    }

    fn leave_leader_a_minority(&mut self, group: &TrialGroup) -> Result<(), Violation> {
        // Leave the leader only the first follower, and isolate so many others that no majority can form without
        // that one.
        let majority = group.followers.len().div_ceil(2) + 1;
        for &node in &group.followers[1..majority] {
            self.world.partition_pair(group.leader, node, LONG_NS);
        }
        for &node in &group.followers[majority..] {
            self.world.isolate(node, LONG_NS);
        }
        self.require_new_lease_holder(group)
    }

    fn lose_releases(&mut self, group: &TrialGroup) -> Result<(), Violation> {
        for &node in &group.followers {
            self.world.blackhole(group.leader, node);
        }
        fail_leader_replica(&mut self.world, group.leader, group.shard, LONG_NS);
        self.run_for(self.world.plan.shard.raft.heartbeat_interval_ns + MS)?;
        self.world.cut_connections(group.leader);
        self.require_new_lease_holder(group)
    }

    fn overtake_append(&mut self, group: &TrialGroup) -> Result<(), Violation> {
        // The append arrives after the releases, and usually before the followers' timers expire.
        let delay_ns = 2 * self.world.plan.shard.raft.heartbeat_interval_ns;
        self.world.slow_links(self.world.links_from(group.leader), delay_ns, LONG_NS);
        write_to(&mut self.world, &self.checkers, &mut self.workload, group);
        self.run_for(MS)?;
        fail_leader_replica(&mut self.world, group.leader, group.shard, LONG_NS);
        self.require_new_lease_holder(group)
    }

    fn remove_unannounced(&mut self, group: &TrialGroup) -> Result<(), Violation> {
        let shard = group.shard;
        let follower = group.followers[0];
        let link = (self.world.nodes[group.leader].id, self.world.nodes[follower].id);
        let changes = vec![MemberChange { node: link.1, to: Seat::Vacant }];
        if !is_change_safe(&self.world, &self.workload, &self.wipes, &self.world.descriptor(shard), &changes)
        {
            return Ok(());
        }
        self.world.slow_links(vec![link], LONG_NS, LONG_NS);
        self.request_membership_change(group.leader, shard, changes, false);
        self.run_for(FAREWELL_INTERVALS * self.world.plan.shard.raft.heartbeat_interval_ns)?;
        self.world.network.slow_links.clear();
        self.world.cut_connections(follower);
        self.require(group, "removed", timeout_ns(&self.world), |cluster| {
            cluster.world.raft_on(follower, shard).is_none()
                || cluster.world.descriptor(shard).replica_on(link.1).is_some()
        })
    }

    fn write_without_follower(&mut self, group: &TrialGroup) -> Result<(), Violation> {
        self.world.isolate(group.followers[0], LONG_NS);
        write_to(&mut self.world, &self.checkers, &mut self.workload, group);
        self.run_for(4 * self.world.plan.election_timeout_ns())?;
        // Discard the frames that were held back: the append, and the follower's pre-votes.
        self.world.cut_connections(group.followers[0]);
        Ok(())
    }

    fn lapse_support(&mut self, group: &TrialGroup) -> Result<(), Violation> {
        let lapse_ns = 2 * self.world.plan.election_timeout_ns();
        for (one, other) in
            (0..self.world.nodes.len()).flat_map(|one| (0..one).map(move |other| (one, other)))
        {
            self.world.partition_pair(
                one,
                other,
                if [one, other].contains(&group.leader) { lapse_ns } else { LONG_NS },
            );
        }
        // A leader that appends an entry during the lapse, for example to expire sessions, notices that it has no
        // quorum. It may step down.
        let last = self.world.raft_on(group.leader, group.shard).map(Raft::last_mark);
        self.require_same_term(group, lapse_ns, |raft| Some(raft.last_mark()) != last)
    }

    fn stall_all_disks(&mut self, group: &TrialGroup) -> Result<(), Violation> {
        let duration_ns = self.world.random.between(1, 3) * SEC;
        for node in 0..self.world.nodes.len() {
            self.world.stall_disk(node, duration_ns);
        }
        write_to(&mut self.world, &self.checkers, &mut self.workload, group);
        self.require_same_term(group, duration_ns + self.world.plan.election_timeout_ns(), |_| false)
    }

    /// Checks that the leader holds its lease in the same term after `duration_ns`, unless it transfers its leadership
    /// or `may_step_down` holds.
    fn require_same_term(
        &mut self,
        group: &TrialGroup,
        duration_ns: Nanos,
        may_step_down: impl Fn(&Raft) -> bool,
    ) -> Result<(), Violation> {
        let Some(term) = self.world.raft_on(group.leader, group.shard).map(Raft::term) else { return Ok(()) };
        let end = self.now() + duration_ns;
        self.require(group, "needless election", duration_ns + timeout_ns(&self.world), |cluster| {
            let raft = cluster.world.raft_on(group.leader, group.shard);
            raft.filter(|raft| raft.is_leader() && raft.term() == term).is_some_and(|raft| {
                let is_back = cluster.now() >= end && cluster.world.lease_holder(group.shard).is_some();
                is_back || raft.status().transfer_to.is_some() || may_step_down(raft)
            })
        })
    }

    fn require_new_lease_holder(&mut self, group: &TrialGroup) -> Result<(), Violation> {
        self.require(group, "no leader", timeout_ns(&self.world), |cluster| {
            cluster.world.lease_holder(group.shard).is_some_and(|node| node != group.leader)
        })
    }

    fn require(
        &mut self,
        group: &TrialGroup,
        property: &'static str,
        within: Nanos,
        holds: impl Fn(&Self) -> bool,
    ) -> Result<(), Violation> {
        if self.run_until(within, |cluster| holds(cluster))? {
            return Ok(());
        }
        let ms = within / MS;
        let replicas = self.world.describe(group.shard);
        Err(Violation::new(property, format!("node {} led it; {ms} ms later:\n{replicas}", group.leader + 1)))
    }
}

fn has_requests_in_flight(world: &World) -> bool {
    let cores = world.nodes.iter().flat_map(|node| &node.process).flat_map(|process| &process.cores);
    cores.flat_map(|core| core.clients.values()).any(|(_, class)| *class == OpClass::Shard)
}

fn pick_group_for(world: &mut World, wipes: &Wipes, trial: Trial) -> Option<TrialGroup> {
    let mut shards = healthy_shards(world, wipes);
    world.random.shuffle(&mut shards);
    let followers_min = if trial == Trial::LeaderKeepsMinority { 3 } else { 2 };
    let mut group = shards.into_iter().find_map(|shard| {
        let leader = world.lease_holder(shard)?;
        let places = world.descriptor(shard).replicas;
        let voters = places.iter().filter(|place| place.role == ReplicaRole::Voter);
        let followers = Vec::from_iter(voters.map(|place| index(place.node)).filter(|node| *node != leader));
        let is_joint = world.raft_on(leader, shard)?.membership().is_joint();
        (followers.len() >= followers_min && !is_joint).then_some(TrialGroup { shard, leader, followers })
    })?;
    world.random.shuffle(&mut group.followers);
    Some(group)
}

fn timeout_ns(world: &World) -> Nanos {
    2 * LIVENESS_TIMEOUTS * world.plan.election_timeout_ns()
}

/// Sends the leader one write, if the clients have a key in its shard.
fn write_to(world: &mut World, checkers: &ReplicaCheckers, workload: &mut Workload, group: &TrialGroup) {
    let descriptor = world.shards.iter().find(|descriptor| descriptor.shard == group.shard);
    if let Some(key) = descriptor.and_then(|descriptor| workload.clients.keys_of_shard(descriptor).last()) {
        let client = workload.next_operator_client();
        let call = workload.clients.put(world.queue.now(), client, key);
        workload.send_call(world, checkers, client, group.leader, call);
    }
}
