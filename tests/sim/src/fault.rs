//! Fault injection.
//!
//! Faults are drawn at random intervals from the plan's weighted mix, and most of them schedule their own end. Some
//! are aimed at a node with a leader or a learner, or are held back until a replica becomes a candidate.
//! `inject_fault_at` dispatches on the kind of fault, and `heal` ends all of them.
//!
//! Any number of nodes may be down at once, but each one returns with everything that was durable. The exception is
//! a node with a corrupt disk. Those are kept few enough for every shard to retain a quorum, so a healed cluster
//! must always recover.

mod ambush;
mod disks;
mod lost_files;
pub(crate) mod older_copy;
mod plot;
mod spoil;
mod support;
pub mod trial;
pub mod wipe;

pub(crate) use plot::MultiStageFault;

use crate::cluster::{Cluster, Event, FIRST_BURST_CLIENT, FIRST_OPERATOR_CLIENT};
use crate::plan::FaultKind;
use crate::record::coverage::Role;
use crate::workload::client::ClientId;
use crate::world::clock::{MS, SEC};
use crate::world::damage::Corruption;
use crate::world::disk::Crash;
use crate::world::network::receive;
use crate::world::node::Node;
use floe_core::seam::Input;
use floe_os::space::Fill;
use floe_raft::Nanos;
use floe_shard::{CoreAddr, NodeId, PeerBatch, PeerMessage, ShardId};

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

impl Cluster {
    /// Delivers forged messages to the core of `node` that owns the shard, as if its counterpart on `peer` had sent
    /// them.
    pub fn forge(&mut self, node: usize, peer: usize, shard: ShardId, messages: Vec<PeerMessage>) {
        let addr = |node: &Node| {
            let cores = node.process.as_ref().map_or(1, |process| process.cores.len() as u16);
            CoreAddr { node: node.id, core: shard.core(cores) }
        };
        let to = addr(&self.nodes[node]);
        let from = addr(&self.nodes[peer]);
        let frame = floe_core::protocol::codec::encode(&PeerBatch { messages, ..PeerBatch::default() });
        let incarnation = self.nodes[node].incarnation;
        self.input(node, incarnation, to.core, Input::Frame { from, body: receive(&frame) });
    }

    /// Starts injecting faults, until [`Self::heal`] is called.
    pub fn start_faults(&mut self) {
        self.faults_enabled = true;
        self.start_tuning();
        if self.plan.faults.iter().any(|(kind, _)| *kind == FaultKind::MembershipChange) {
            self.queue.after(2 * self.plan.election_timeout_ns(), Event::AddInitialLearners);
        }
        self.schedule_fault();
    }

    fn schedule_fault(&mut self) {
        if !self.plan.faults.is_empty() && self.faults_total < FAULTS_MAX {
            let usual = self.plan.fault_every_ns;
            let after = self.random.skewed(2 * usual).min(4 * usual);
            self.queue.after(after, Event::NextFault);
        }
    }

    pub(crate) fn next_fault(&mut self) {
        if !self.faults_enabled {
            return;
        }
        let all: u64 = self.plan.faults.iter().map(|(_, weight)| weight).sum();
        let mut drawn = self.random.below(all);
        let mut kind = self.plan.faults[0].0;
        for &(candidate, weight) in &self.plan.faults {
            kind = candidate;
            if drawn < weight {
                break;
            }
            drawn -= weight;
        }
        // Bootstrapping needs every node, so no node may be lost before the first election.
        let is_too_early = kind.destroys_data() && self.safety.elections == 0;
        if self.multi_stage_fault.is_none() && self.admit_next_fault() && !is_too_early {
            if self.plan.corrupts_replicas {
                self.corrupt_random_replica();
            }
            self.inject_at_chosen_target(kind);
        }
        self.schedule_fault();
    }

    /// Counts a drawn fault, and returns whether the plan allows it to strike.
    fn admit_next_fault(&mut self) -> bool {
        let number = self.faults_drawn;
        self.faults_drawn += 1;
        let is_allowed = self.plan.faults_only.as_ref().is_none_or(|only| only.contains(&number));
        self.faults_total += u64::from(!is_allowed);
        is_allowed
    }

    /// Chooses a fault's target: a random node, one with a leader or a learner, or the next one with a candidate.
    fn inject_at_chosen_target(&mut self, kind: FaultKind) {
        let nodes_with = |role| -> Vec<usize> {
            (0..self.nodes.len()).filter(|node| self.roles(*node).contains(&role)).collect()
        };
        let leading = nodes_with(Role::Leader);
        let learning = nodes_with(Role::Learner);
        match self.random.below(10) {
            0..4 if self.plan.aims_at_candidates && self.candidates_spared_until <= self.now() => {
                let wait_ns = 4 * self.plan.election_timeout_ns();
                self.fault_awaiting_candidate = Some(kind);
                self.candidates_spared_until = self.now() + 2 * wait_ns;
                self.queue.after(wait_ns, Event::CandidateTimeout);
            }
            2..6 if !leading.is_empty() => {
                let node = *self.random.pick(&leading);
                self.inject_fault_at(kind, node);
            }
            6..8 if !learning.is_empty() => {
                let node = *self.random.pick(&learning);
                self.inject_fault_at(kind, node);
            }
            _ => self.inject_fault(kind),
        }
    }

    /// Injects the fault that was waiting for a candidate. `None` means that the wait has timed out.
    pub(crate) fn inject_at_candidate(&mut self, candidate: Option<usize>) {
        let is_candidate = |node: usize| self.roles(node).contains(&Role::Candidate);
        let may_strike =
            self.faults_enabled && self.multi_stage_fault.is_none() && candidate.is_none_or(is_candidate);
        if may_strike && let Some(kind) = self.fault_awaiting_candidate.take() {
            let node = candidate.unwrap_or_else(|| self.random.index(self.nodes.len()));
            self.inject_fault_at(kind, node);
        }
    }

    /// Returns the current Raft roles of a node's replicas.
    pub(crate) fn roles(&self, node: usize) -> Vec<Role> {
        let cores = self.nodes[node].process.iter().flat_map(|process| &process.cores);
        let multis = cores.filter_map(|core| core.worker.multi());
        let rafts = multis.flat_map(|multi| multi.shards().filter_map(|shard| multi.raft(shard)));
        rafts.map(Role::of).collect()
    }

    /// Injects a fault of this kind now, with a random target and duration.
    pub fn inject_fault(&mut self, kind: FaultKind) {
        let mut node = self.random.index(self.nodes.len());
        if self.nodes[node].process.is_none() {
            // A fault on a node that is down achieves little, so draw once more.
            node = self.random.index(self.nodes.len());
        }
        self.inject_fault_at(kind, node);
    }

    /// Whether every node is running and connected to all others.
    pub(crate) fn is_fully_connected(&self) -> bool {
        self.nodes.iter().all(Node::is_started) && self.is_connected()
    }

    /// Returns the node that a fault aimed at `node` actually strikes.
    fn resolve_target(&mut self, kind: FaultKind, node: usize) -> usize {
        match kind {
            FaultKind::ClockDrift if !self.plan.has_adversarial_drift => node,
            FaultKind::IsolateLeader
            | FaultKind::FailNewLeader
            | FaultKind::RestartLeaseFollowers
            | FaultKind::ClockDrift
            | FaultKind::FailLeaderReplica => {
                let shard = self.shards[self.random.index(self.shards.len())].shard;
                self.leader(shard).unwrap_or(node)
            }
            kind if kind.destroys_data() => {
                // Only a minority of a shard's replicas may lose data. Beyond that, strike a node that already has.
                let may_be_another = self.damaged.len() < self.plan.replication.saturating_sub(1) / 2;
                let first = self.damaged.first().copied().unwrap_or(node);
                if may_be_another || self.damaged.contains(&node) { node } else { first }
            }
            _ => node,
        }
    }

    /// Injects a fault of this kind now. It strikes `node`, unless the kind chooses its own target.
    pub fn inject_fault_at(&mut self, kind: FaultKind, node: usize) {
        let now = self.now();
        let kind = if kind.needs_two_nodes() && self.nodes.len() == 1 { FaultKind::Join } else { kind };
        let node = self.resolve_target(kind, node);
        if kind == FaultKind::Shutdown && !self.plan.allows_unknown_outcomes && !self.is_fully_connected() {
            return;
        }

        let duration_ns = self.random.skewed(2 * self.plan.fault_for_ns).min(DURATION_NS_MAX) + MS;
        if !kind.has_precondition() {
            self.count_fault(kind, node);
        }
        self.trace.note(now, &[20, kind as u64, node as u64, duration_ns], || {
            format!("fault {kind:?}, node {}, for {} us", node + 1, duration_ns / 1000)
        });

        match kind {
            FaultKind::Kill => self.crash_node(node, Crash::Process, duration_ns),
            FaultKind::PowerCut => self.crash_node(node, Crash::Power, duration_ns),
            FaultKind::PowerCutAll => self.power_cut_all(duration_ns),
            FaultKind::Partition => self.partition(duration_ns),
            // This fault normally strikes after an election (`ambush.rs`). Drawing it provokes one.
            FaultKind::IsolateLeader | FaultKind::FailNewLeader => {
                self.isolate_in_random_direction(node, duration_ns)
            }
            FaultKind::RestartLeaseFollowers => self.begin_restarting_lease_followers(node, duration_ns),
            // This one normally strikes after a snapshot install (`ambush.rs`). Drawing it makes a node fall behind.
            FaultKind::CrashAfterSnapshotInstall => {
                self.isolate(node, (4 * duration_ns).min(DURATION_NS_MAX))
            }
            FaultKind::OneWayPartition => self.block_one_way(node, duration_ns),
            FaultKind::SlowLink => self.slow_random_links(node, duration_ns),
            FaultKind::StarveReplica => self.starve_random_replica(node, duration_ns),
            FaultKind::FailLeaderReplica => self.fail_random_leader_replica(node, duration_ns),
            FaultKind::CutConnections => self.cut_connections(node),
            FaultKind::NetworkDelay | FaultKind::MessageChaos => self.disturb_network(kind, duration_ns),
            FaultKind::Pause => {
                let until = &mut self.nodes[node].paused_until;
                *until = (now + duration_ns).max(*until);
            }
            FaultKind::ClockDrift if self.plan.has_adversarial_drift => self.skew_clocks_against_leader(node),
            FaultKind::ClockDrift => self.nodes[node].change_drift(now, self.plan.drift_ppm_max),
            FaultKind::Overload => self.overload(node),
            FaultKind::Shutdown => self.restart_cleanly(node, duration_ns),
            FaultKind::ChangeCoreCount => self.change_cores(node, duration_ns),
            FaultKind::LeadershipTransfer => self.request_random_transfer(node),
            FaultKind::MembershipChange => self.change_membership(node, duration_ns),
            FaultKind::ConcurrentMembershipChanges
            | FaultKind::ReplaceReplica
            | FaultKind::OverwriteUnsyncedLog
            | FaultKind::CrashDuringStartup => {
                self.begin_multi_stage_fault(kind, node, duration_ns);
            }
            FaultKind::Join | FaultKind::Drain | FaultKind::Move => {
                self.inject_elastic_fault(kind, node, duration_ns)
            }
            FaultKind::LongOutage | FaultKind::PermanentLoss | FaultKind::IsolatePlacementDriver => {
                self.inject_elastic_fault(kind, node, duration_ns)
            }
            FaultKind::StaleAddress => self.redirect_address(node, duration_ns),
            FaultKind::ChangeAddress => self.change_addresses(node, duration_ns),
            FaultKind::WipeDirectory => self.wipe_when_safe(node, duration_ns),
            FaultKind::OlderCopy => self.copy_directory(node, duration_ns),
            FaultKind::LostFiles => self.lose_files(node, duration_ns),
            FaultKind::BitRot if self.plan.seed % 8 >= 5 => {
                self.corrupt_disk(kind, node, Corruption::SnapshotRot)
            }
            FaultKind::BitRot => self.corrupt_disk(kind, node, Corruption::BitRot),
            FaultKind::LostWrite => self.corrupt_disk(kind, node, Corruption::LostWrite),
            FaultKind::MisdirectedWrite => self.corrupt_disk(kind, node, Corruption::MisdirectedWrite),
            FaultKind::SlowDisk
            | FaultKind::StuckDisk
            | FaultKind::WriteErrors
            | FaultKind::FailedDiskCall
            | FaultKind::FullDisk => self.inject_disk_fault(kind, node, duration_ns),
        }
    }

    pub(crate) fn cut_connections(&mut self, node: usize) {
        self.network.cut(self.queue.now(), self.nodes[node].id, None);
        self.pump_network();
    }

    fn block_one_way(&mut self, node: usize, duration_ns: Nanos) {
        let other = (node + 1 + self.random.index(self.nodes.len() - 1)) % self.nodes.len();
        self.block(vec![(self.nodes[node].id, self.nodes[other].id)], duration_ns);
    }

    fn change_cores(&mut self, node: usize, downtime_ns: Nanos) {
        self.nodes[node].cores_next = self.random.between(1, 3) as u16;
        match self.random.below(3) {
            0 => self.crash_node(node, Crash::Process, downtime_ns),
            1 => self.crash_node(node, Crash::Power, downtime_ns),
            _ => self.restart_cleanly(node, downtime_ns),
        }
    }

    /// Blocks a node's incoming traffic, its outgoing traffic, or both.
    fn isolate_in_random_direction(&mut self, node: usize, duration_ns: Nanos) {
        let (can_receive, can_send) = *self.random.pick(&[(false, false), (true, false), (false, true)]);
        if self.plan.has_adversarial_drift && self.random.percent(50) {
            self.skew_clocks_against_leader(node);
        }
        self.restrict_traffic(node, can_receive, can_send, duration_ns);
    }

    /// Makes a leader's clock as slow as allowed, and all others as fast. That is the worst case for its lease.
    fn skew_clocks_against_leader(&mut self, leader: usize) {
        let now = self.now();
        let drift_ppm = self.plan.drift_ppm_max as i64;
        for (at, node) in self.nodes.iter_mut().enumerate() {
            node.set_drift(now, if at == leader { -drift_ppm } else { drift_ppm });
        }
    }

    fn disturb_network(&mut self, kind: FaultKind, duration_ns: Nanos) {
        let profile = &mut self.network.profile;
        match kind {
            FaultKind::MessageChaos => profile.chaos_ppm = *self.random.pick(&[10_000, 100_000, 300_000]),
            _ if self.random.percent(40) => {
                profile.ordinary_delay_ns = *self.random.pick(&[50 * MS, 400 * MS])
            }
            _ => profile.delay_ns = *self.random.pick(&[5 * MS, 50 * MS, 200 * MS]),
        }
        self.queue.after(duration_ns, Event::EndFault(Fault::Network));
    }

    fn corrupt_disk(&mut self, kind: FaultKind, node: usize, corruption: Corruption) {
        let now = self.now();
        if self.safety.elections == 0 {
            return; // Bootstrapping needs every node.
        }
        if self.nodes[node].process.is_some() && !self.nodes[node].is_started() {
            return; // A starting node has already read some data intact, and would blame what precedes it.
        }
        if let Some(path) = self.nodes[node].disk.corrupt(corruption) {
            self.damaged.insert(node);
            self.count_fault(kind, node);
            self.trace
                .note(now, &[24, node as u64], || format!("{corruption:?} in {path} of node {}", node + 1));
            if path.starts_with("dump/") && self.random.percent(50) {
                // Restart the node now, because otherwise a newer snapshot would replace this one before it is
                // read.
                self.crash_node(node, Crash::Process, MS);
            }
        }
    }

    /// Sends a node more requests at once than its cores admit, each from a separate client.
    fn overload(&mut self, node: usize) {
        let Some(process) = &self.nodes[node].process else { return };
        let admitted = process.cores.len() * self.plan.requests_max;
        for _ in 0..admitted as u64 + self.random.between(20, 100) {
            let client = FIRST_BURST_CLIENT + self.clients.counts.burst as u32;
            let call = self.clients.begin_in_burst(self.queue.now(), client);
            self.send_call(client, node, call);
        }
    }

    pub(crate) fn count_fault(&mut self, kind: FaultKind, node: usize) {
        use FaultKind::{MessageChaos, NetworkDelay, Partition, PowerCutAll};
        let roles = match kind {
            PowerCutAll | Partition | NetworkDelay | MessageChaos => {
                (0..self.nodes.len()).flat_map(|node| self.roles(node)).collect()
            }
            _ => self.roles(node),
        };
        self.faults.count(kind, &roles);
        self.faults_total += 1;
    }

    /// Partitions a leader from one follower, which will then campaign. Some time later the leader also loses the
    /// other followers, and they restart. They must still honor the promises that their previous processes made to
    /// it.
    fn begin_restarting_lease_followers(&mut self, leader: usize, duration_ns: Nanos) {
        let timeout = self.plan.election_timeout_ns();
        let duration_ns = duration_ns + 2 * timeout;
        let mut others: Vec<usize> = (0..self.nodes.len()).filter(|node| *node != leader).collect();
        self.random.shuffle(&mut others);
        let first_follower = others.swap_remove(0);
        self.part(leader, first_follower, duration_ns);
        let after = self.random.between(timeout / 2, 2 * timeout);
        self.queue.after(after, Event::RestartLeaseFollowers(leader, others, duration_ns));
    }

    pub(crate) fn restart_followers(&mut self, leader: usize, followers: &[usize], duration_ns: Nanos) {
        if !self.faults_enabled {
            return;
        }
        for &node in followers {
            self.part(leader, node, duration_ns);
            let downtime_ns = self.random.skewed(5 * MS);
            if self.random.percent(50) {
                // With another core count, the promise is recorded only in the WAL streams of the former cores.
                self.restart_with_other_cores(node, downtime_ns);
            } else {
                let crash = *self.random.pick(&[Crash::Process, Crash::Power]);
                self.crash_node(node, crash, downtime_ns);
            }
        }
    }

    /// Partitions two nodes from each other for a while.
    pub(crate) fn part(&mut self, one: usize, other: usize, duration_ns: Nanos) {
        let one = self.nodes[one].id;
        let other = self.nodes[other].id;
        self.block(vec![(one, other), (other, one)], duration_ns);
    }

    /// Ends a node's process and starts it again after `downtime_ns`.
    pub fn crash_node(&mut self, node: usize, crash: Crash, downtime_ns: Nanos) {
        self.end_node(node, crash);
        let incarnation = self.nodes[node].incarnation;
        self.queue.after(downtime_ns, Event::Restart(node, incarnation));
    }

    /// Cuts the power of all nodes at once. Each one restarts after about `downtime_ns`.
    pub fn power_cut_all(&mut self, downtime_ns: Nanos) {
        for node in 0..self.nodes.len() {
            let downtime_ns = downtime_ns + self.random.below(100 * MS);
            self.crash_node(node, Crash::Power, downtime_ns);
        }
    }

    /// Shuts a node down cleanly, and restarts it some time later.
    pub fn restart_cleanly(&mut self, node: usize, downtime_ns: Nanos) {
        self.shut_down(node);
        let incarnation = self.nodes[node].incarnation;
        // A restart is ignored while the old process is still running, so schedule several attempts.
        for seconds in 1..=30 {
            self.queue.after(downtime_ns + seconds * SEC, Event::Restart(node, incarnation));
        }
    }

    /// Makes the connections from one node to another drop everything until they are replaced. See
    /// [`Network::blackhole`].
    ///
    /// [`Network::blackhole`]: crate::world::network::Network::blackhole
    pub fn blackhole(&mut self, from: usize, to: usize) {
        self.network.blackhole(self.nodes[from].id, self.nodes[to].id);
    }

    /// Blocks directions for a while.
    pub fn block(&mut self, directions: Vec<(NodeId, NodeId)>, duration_ns: Nanos) {
        let now = self.now();
        for &(from, to) in &directions {
            self.network.block(now, from, to, true);
        }
        self.pump_network();
        let fault = Fault::Blocked(directions, self.network.open_all_count);
        self.queue.after(duration_ns, Event::EndFault(fault));
    }

    /// Partitions a node from all others for a while.
    pub fn isolate(&mut self, node: usize, duration_ns: Nanos) {
        self.restrict_traffic(node, false, false, duration_ns);
    }

    /// Blocks everything that a node sends for a while.
    pub fn mute(&mut self, node: usize, duration_ns: Nanos) {
        self.restrict_traffic(node, true, false, duration_ns);
    }

    /// Blocks everything that is sent to a node for a while.
    pub fn deafen(&mut self, node: usize, duration_ns: Nanos) {
        self.restrict_traffic(node, false, true, duration_ns);
    }

    pub(crate) fn restrict_traffic(
        &mut self,
        node: usize,
        can_receive: bool,
        can_send: bool,
        duration_ns: Nanos,
    ) {
        let me = self.nodes[node].id;
        let others: Vec<NodeId> = self.nodes.iter().map(|other| other.id).filter(|id| *id != me).collect();
        let mut directions = Vec::new();
        if !can_receive {
            directions.extend(others.iter().map(|other| (*other, me)));
        }
        if !can_send {
            directions.extend(others.iter().map(|other| (me, *other)));
        }
        self.block(directions, duration_ns);
    }

    /// Partitions every node from every other for a while.
    fn isolate_all(&mut self, duration_ns: Nanos) {
        for node in 0..self.nodes.len() {
            self.mute(node, duration_ns);
        }
    }

    fn partition(&mut self, duration_ns: Nanos) {
        let mut ids: Vec<NodeId> = self.nodes.iter().map(|node| node.id).collect();
        self.random.shuffle(&mut ids);
        let (one, other) = ids.split_at(1 + self.random.index(ids.len() - 1));
        let one_way = |from: &[NodeId], to: &[NodeId]| -> Vec<(NodeId, NodeId)> {
            from.iter().flat_map(|from| to.iter().map(move |to| (*from, *to))).collect()
        };
        let directions = [one_way(one, other), one_way(other, one)].concat();
        self.block(directions, duration_ns);
    }

    fn request_random_transfer(&mut self, node: usize) {
        let shard = self.shards[self.random.index(self.shards.len())].shard;
        self.transfer_leadership(node, shard);
        if self.random.percent(50) {
            self.plan_transfer_back(shard);
        }
    }

    /// Asks a node to transfer a shard's leadership to a random member.
    pub(crate) fn transfer_leadership(&mut self, node: usize, shard: ShardId) {
        let members = self.descriptor(shard).replicas;
        let to = self.random.pick(&members).node;
        self.transfer_leadership_to(node, shard, to);
    }

    fn transfer_leadership_to(&mut self, node: usize, shard: ShardId, to: NodeId) {
        let client = self.operator();
        let call = self.clients.transfer(self.queue.now(), client, shard, to);
        self.send_call(client, node, call);
    }

    /// Whether any of the operator's requests, such as a transfer or a membership change, is still in flight.
    pub(crate) fn has_operator_requests_in_flight(&self) -> bool {
        self.clients.waiting().any(|(client, _)| client >= FIRST_OPERATOR_CLIENT)
    }

    /// Allocates a new client id for one of the operator's requests.
    pub(crate) fn operator(&mut self) -> ClientId {
        self.operators += 1;
        FIRST_OPERATOR_CLIENT + self.operators
    }

    /// Ends a pause, and runs the steps that it has delayed.
    fn resume(&mut self, node: usize) {
        let incarnation = self.nodes[node].incarnation;
        let was_paused = std::mem::take(&mut self.nodes[node].paused_until) > self.now();
        if was_paused && let Some(process) = &self.nodes[node].process {
            for core in 0..process.cores.len() as u16 {
                self.queue.after(0, Event::StepCore(node, incarnation, core));
            }
        }
    }

    /// Ends a fault.
    pub fn end_fault(&mut self, fault: &Fault) {
        let now = self.now();
        match fault {
            // `open_all` has already lifted this block, and other faults may have blocked the same directions
            // since.
            Fault::Blocked(_, since) if *since < self.network.open_all_count => {}
            Fault::Blocked(directions, _) => {
                for &(from, to) in directions {
                    self.network.block(now, from, to, false);
                }
                self.pump_network();
            }
            Fault::Network => self.restore_network(),
            Fault::Disk(node) => {
                self.nodes[*node].disk.profile = self.plan.disk.clone();
                self.nodes[*node].disk_space.set(Fill::Sufficient, 0);
                self.complete_held_disk_calls(*node);
            }
            Fault::SlowLinks(links) => self.network.slow_links.retain(|link, _| !links.contains(link)),
            Fault::StarveReplica(node) => self.end_starvation(*node),
            Fault::FailedReplica(node) if self.has_failed_replica(*node) => {
                self.crash_node(*node, Crash::Process, MS)
            }
            Fault::FailedReplica(_) => {}
        }
    }

    /// Restores the plan's network profile. After healing there are no losses.
    fn restore_network(&mut self) {
        self.network.profile = self.plan.network.clone();
        if !self.faults_enabled {
            self.network.profile.loss_ppm = 0;
            self.network.profile.chaos_ppm = 0;
        }
    }

    /// Ends all faults, and draws no more.
    ///
    /// Nodes that are down are started. A node is also restarted if its disk is corrupt, so that it detects the
    /// corruption, or if it has a broken replica or one that cannot be repaired.
    pub fn heal(&mut self) {
        let now = self.now();
        self.trace.note(now, &[21], || "heal".into());
        self.faults_enabled = false;
        self.end_tuning();
        self.fault_awaiting_candidate = None;
        self.multi_stage_fault = None;
        // The scheduled end of a healed fault would cut short a later fault of the same kind, such as a trial's.
        self.queue.cancel(|event| matches!(event, Event::EndFault(_)));

        self.restore_network();
        self.network.slow_links.clear();
        self.network.open_all(now);
        self.addresses.clear_redirects();
        self.pump_network();

        for node in 0..self.nodes.len() {
            self.nodes[node].disk.profile = self.plan.disk.clone();
            self.nodes[node].disk_space.set(Fill::Sufficient, 0);
            self.nodes[node].disk.cancel_errors();
            self.complete_held_disk_calls(node);
            if self.nodes[node].disk.is_corrupted()
                || self.has_failed_replica(node)
                || self.has_unrepairable_replica(node)
            {
                self.end_node(node, Crash::Process);
            }
            // Complete the calls that a slow disk would take much longer for.
            for ticket in self.nodes[node].disk.in_flight().collect::<Vec<_>>() {
                let after = self.random.between(0, 20 * MS);
                self.queue.after(after, Event::Disk(node, ticket));
            }
            self.resume(node);
            self.end_starvation(node);
            if self.nodes[node].process.is_none() {
                self.start_node(node);
            }
        }
    }
}
