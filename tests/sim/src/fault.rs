//! Fault injection.
//!
//! Faults are drawn at random intervals from the plan's weighted mix, and most of them schedule their own end. Some
//! are aimed at a node with a leader or a learner, or are held back until a replica becomes a candidate.
//! `strike_at` dispatches on the kind of fault, and `heal` ends all of them.
//!
//! Any number of nodes may be down at once, but each one returns with everything that was durable. The exception is
//! a node with a corrupt disk. Those are kept few enough for every shard to retain a quorum, so a healed cluster
//! must always recover.

mod ambush;
mod disks;
mod lost_files;
mod plot;
mod spoil;
mod support;

pub(crate) use plot::Plot;

use crate::client::ClientId;
use crate::clock::{MS, SEC};
use crate::cluster::{BURSTS, Cluster, Event, OPERATORS};
use crate::coverage::Role;
use crate::damage::Damage;
use crate::disk::Crash;
use crate::network::receive;
use crate::node::Node;
use crate::plan::FaultKind;
use floe_core::seam::Input;
use floe_os::space::Fill;
use floe_raft::Nanos;
use floe_shard::{CoreAddr, NodeId, PeerBatch, PeerMessage, ShardId};

/// After this many faults, the rest of the load runs undisturbed.
const FAULTS_MAX: u64 = 500;
/// The approximate limit on a fault's duration, so that runs make progress.
const LASTS_NS_MAX: Nanos = 8 * SEC;

/// An active fault, with what `Cluster::undo` needs to end it.
#[derive(Clone, Debug)]
pub enum Fault {
    /// These directions are blocked. The number is the value of `Network::openings` when the block began.
    Blocked(Vec<(NodeId, NodeId)>, u64),
    /// The network is slow or chaotic.
    Network,
    /// A node's disk is slow, stuck, faulty or full.
    Disk(usize),
    /// Frames that are not urgent are delayed in these directions.
    SlowLines(Vec<(NodeId, NodeId)>),
    /// Some replicas of a node get no turn.
    PutOff(usize),
    /// A node has a broken replica until it restarts.
    Broken(usize),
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
        self.faults_on = true;
        self.start_tuning();
        if self.plan.faults.iter().any(|(kind, _)| *kind == FaultKind::Members) {
            self.queue.after(2 * self.plan.election_timeout_ns(), Event::FirstLearners);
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
        if !self.faults_on {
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
        let is_too_early = kind.damages() && self.safety.elections == 0;
        if self.plot.is_none() && self.lets_strike() && !is_too_early {
            if self.plan.spoils_states {
                self.spoil_some_state();
            }
            self.aim(kind);
        }
        self.schedule_fault();
    }

    /// Counts a drawn fault, and returns whether the plan allows it to strike.
    fn lets_strike(&mut self) -> bool {
        let number = self.faults_drawn;
        self.faults_drawn += 1;
        let may = self.plan.faults_only.as_ref().is_none_or(|only| only.contains(&number));
        self.faults_total += u64::from(!may);
        may
    }

    /// Chooses a fault's target: a random node, one with a leader or a learner, or the next one with a candidate.
    fn aim(&mut self, kind: FaultKind) {
        let with = |role| -> Vec<usize> {
            (0..self.nodes.len()).filter(|node| self.roles(*node).contains(&role)).collect()
        };
        let leading = with(Role::Leader);
        let learning = with(Role::Learner);
        match self.random.below(10) {
            0..4 if self.plan.aims_at_candidates && self.candidates_spared_until <= self.now() => {
                let patience = 4 * self.plan.election_timeout_ns();
                self.armed = Some(kind);
                self.candidates_spared_until = self.now() + 2 * patience;
                self.queue.after(patience, Event::NoCandidate);
            }
            2..6 if !leading.is_empty() => {
                let node = *self.random.pick(&leading);
                self.strike_at(kind, node);
            }
            6..8 if !learning.is_empty() => {
                let node = *self.random.pick(&learning);
                self.strike_at(kind, node);
            }
            _ => self.strike(kind),
        }
    }

    /// Injects the fault that was waiting for a candidate. `None` means that the wait has timed out.
    pub(crate) fn strike_armed(&mut self, candidate: Option<usize>) {
        let is_candidate = |node: usize| self.roles(node).contains(&Role::Candidate);
        let may = self.faults_on && self.plot.is_none() && candidate.is_none_or(is_candidate);
        if let Some(kind) = self.armed.take_if(|_| may) {
            let node = candidate.unwrap_or_else(|| self.random.index(self.nodes.len()));
            self.strike_at(kind, node);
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
    pub fn strike(&mut self, kind: FaultKind) {
        let mut node = self.random.index(self.nodes.len());
        if self.nodes[node].process.is_none() {
            // A fault on a node that is down achieves little, so draw once more.
            node = self.random.index(self.nodes.len());
        }
        self.strike_at(kind, node);
    }

    /// Whether every node is running and connected to all others.
    pub(crate) fn is_whole(&self) -> bool {
        self.nodes.iter().all(Node::is_started) && self.is_connected()
    }

    /// Returns the node that a fault aimed at `node` actually strikes.
    fn victim(&mut self, kind: FaultKind, node: usize) -> usize {
        match kind {
            FaultKind::Drift if !self.plan.drifts_apart => node,
            FaultKind::IsolateLeader
            | FaultKind::NewLeader
            | FaultKind::Usurp
            | FaultKind::Drift
            | FaultKind::BreakLeader => {
                let shard = self.shards[self.random.index(self.shards.len())].shard;
                self.leader(shard).unwrap_or(node)
            }
            kind if kind.damages() => {
                // Only a minority of a shard's replicas may lose data. Beyond that, strike a node that already has.
                let may_be_another = self.damaged.len() < self.plan.replication.saturating_sub(1) / 2;
                let first = self.damaged.first().copied().unwrap_or(node);
                if may_be_another || self.damaged.contains(&node) { node } else { first }
            }
            _ => node,
        }
    }

    /// Injects a fault of this kind now. It strikes `node`, unless the kind chooses its own target.
    pub fn strike_at(&mut self, kind: FaultKind, node: usize) {
        let now = self.now();
        let kind = if kind.takes_two_nodes() && self.nodes.len() == 1 { FaultKind::Join } else { kind };
        let node = self.victim(kind, node);
        if kind == FaultKind::Shutdown && !self.plan.stops_are_felt && !self.is_whole() {
            return;
        }

        let lasts = self.random.skewed(2 * self.plan.fault_for_ns).min(LASTS_NS_MAX) + MS;
        if !kind.may_do_nothing() {
            self.count_fault(kind, node);
        }
        self.trace.note(now, &[20, kind as u64, node as u64, lasts], || {
            format!("fault {kind:?}, node {}, for {} us", node + 1, lasts / 1000)
        });

        match kind {
            FaultKind::Kill => self.crash_node(node, Crash::Process, lasts),
            FaultKind::PowerCut => self.crash_node(node, Crash::Power, lasts),
            FaultKind::PowerCutAll => self.power_cut_all(lasts),
            FaultKind::Partition => self.partition(lasts),
            // `NewLeader` normally strikes after an election (`ambush.rs`). Drawing it provokes one.
            FaultKind::IsolateLeader | FaultKind::NewLeader => self.isolate_somehow(node, lasts),
            FaultKind::Usurp => self.usurp(node, lasts),
            // `NewState` normally strikes after a snapshot install (`ambush.rs`). Drawing it makes a node fall
            // behind.
            FaultKind::NewState => self.isolate(node, false, false, (4 * lasts).min(LASTS_NS_MAX)),
            FaultKind::OneWay => self.block_one_way(node, lasts),
            FaultKind::SlowLine => self.slow_some_lines(node, lasts),
            FaultKind::PutOff => self.put_off_some_turn(node, lasts),
            FaultKind::BreakLeader => self.break_some_leader(node, lasts),
            FaultKind::CutConnections => self.cut_connections(node),
            FaultKind::Delay | FaultKind::Chaos => self.disturb_network(kind, lasts),
            FaultKind::Pause => {
                let until = &mut self.nodes[node].paused_until;
                *until = (now + lasts).max(*until);
            }
            FaultKind::Drift if self.plan.drifts_apart => self.drift_apart(node),
            FaultKind::Drift => self.nodes[node].change_drift(now, self.plan.drift_ppm_max),
            FaultKind::Overload => self.overload(node),
            FaultKind::Shutdown => self.restart_cleanly(node, lasts),
            FaultKind::OtherCores => self.change_cores(node, lasts),
            FaultKind::Transfer => self.ask_for_transfer(node),
            FaultKind::Members => self.change_seat(node, lasts),
            FaultKind::Rivals | FaultKind::Replaced | FaultKind::Outrun | FaultKind::Unsettled => {
                self.begin_plot(kind, node, lasts);
            }
            FaultKind::Join | FaultKind::Drain | FaultKind::Move => self.strike_elastic(kind, node, lasts),
            FaultKind::Absence | FaultKind::Loss | FaultKind::PlacementDriverCutOff => {
                self.strike_elastic(kind, node, lasts)
            }
            FaultKind::Detour => self.detour(node, lasts),
            FaultKind::NewAddress => self.change_addresses(node, lasts),
            FaultKind::Wipe => self.want_wipe(node, lasts),
            FaultKind::OlderCopy => self.copy_directory(node, lasts),
            FaultKind::LostFiles => self.lose_files(node, lasts),
            FaultKind::BitRot if self.plan.seed % 8 >= 5 => self.damage(kind, node, Damage::SnapshotRot),
            FaultKind::BitRot => self.damage(kind, node, Damage::BitRot),
            FaultKind::LostWrite => self.damage(kind, node, Damage::LostWrite),
            FaultKind::Misdirected => self.damage(kind, node, Damage::Misdirected),
            FaultKind::SlowDisk
            | FaultKind::StuckDisk
            | FaultKind::WriteErrors
            | FaultKind::FailedCall
            | FaultKind::FullDisk => self.hinder_disk(kind, node, lasts),
        }
    }

    pub(crate) fn cut_connections(&mut self, node: usize) {
        self.network.cut(self.queue.now(), self.nodes[node].id, None);
        self.pump_network();
    }

    fn block_one_way(&mut self, node: usize, lasts: Nanos) {
        let other = (node + 1 + self.random.index(self.nodes.len() - 1)) % self.nodes.len();
        self.block(vec![(self.nodes[node].id, self.nodes[other].id)], lasts);
    }

    fn change_cores(&mut self, node: usize, down: Nanos) {
        self.nodes[node].cores_next = self.random.between(1, 3) as u16;
        match self.random.below(3) {
            0 => self.crash_node(node, Crash::Process, down),
            1 => self.crash_node(node, Crash::Power, down),
            _ => self.restart_cleanly(node, down),
        }
    }

    /// Blocks a node's incoming traffic, its outgoing traffic, or both.
    fn isolate_somehow(&mut self, node: usize, lasts: Nanos) {
        let (hears, says) = *self.random.pick(&[(false, false), (true, false), (false, true)]);
        if self.plan.drifts_apart && self.random.percent(50) {
            self.drift_apart(node);
        }
        self.isolate(node, hears, says, lasts);
    }

    /// Makes a leader's clock as slow as allowed, and all others as fast. That is the worst case for its lease.
    fn drift_apart(&mut self, leader: usize) {
        let now = self.now();
        let most = self.plan.drift_ppm_max as i64;
        for (at, node) in self.nodes.iter_mut().enumerate() {
            node.set_drift(now, if at == leader { -most } else { most });
        }
    }

    fn disturb_network(&mut self, kind: FaultKind, lasts: Nanos) {
        let profile = &mut self.network.profile;
        match kind {
            FaultKind::Chaos => profile.chaos_ppm = *self.random.pick(&[10_000, 100_000, 300_000]),
            _ if self.random.percent(40) => {
                profile.ordinary_delay_ns = *self.random.pick(&[50 * MS, 400 * MS])
            }
            _ => profile.delay_ns = *self.random.pick(&[5 * MS, 50 * MS, 200 * MS]),
        }
        self.queue.after(lasts, Event::Undo(Fault::Network));
    }

    fn damage(&mut self, kind: FaultKind, node: usize, damage: Damage) {
        let now = self.now();
        if self.safety.elections == 0 {
            return; // Bootstrapping needs every node.
        }
        if self.nodes[node].process.is_some() && !self.nodes[node].is_started() {
            return; // A starting node has already read some data intact, and would blame what precedes it.
        }
        if let Some(path) = self.nodes[node].disk.damage(damage) {
            self.damaged.insert(node);
            self.count_fault(kind, node);
            self.trace.note(now, &[24, node as u64], || format!("{damage:?} in {path} of node {}", node + 1));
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
        let taken = process.cores.len() * self.plan.requests_max;
        for _ in 0..taken as u64 + self.random.between(20, 100) {
            let client = BURSTS + self.clients.counts.burst as u32;
            let call = self.clients.begin_in_burst(self.queue.now(), client);
            self.send_call(client, node, call);
        }
    }

    pub(crate) fn count_fault(&mut self, kind: FaultKind, node: usize) {
        use FaultKind::{Chaos, Delay, Partition, PowerCutAll};
        let roles = match kind {
            PowerCutAll | Partition | Delay | Chaos => {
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
    fn usurp(&mut self, leader: usize, lasts: Nanos) {
        let timeout = self.plan.election_timeout_ns();
        let lasts = lasts + 2 * timeout;
        let mut others: Vec<usize> = (0..self.nodes.len()).filter(|node| *node != leader).collect();
        self.random.shuffle(&mut others);
        let usurper = others.swap_remove(0);
        self.part(leader, usurper, lasts);
        let after = self.random.between(timeout / 2, 2 * timeout);
        self.queue.after(after, Event::Usurp(leader, others, lasts));
    }

    pub(crate) fn restart_followers(&mut self, leader: usize, followers: &[usize], lasts: Nanos) {
        if !self.faults_on {
            return;
        }
        for &node in followers {
            self.part(leader, node, lasts);
            let down = self.random.skewed(5 * MS);
            if self.random.percent(50) {
                // With another core count, the promise is recorded only in the WAL streams of the former cores.
                self.restart_with_other_cores(node, down);
            } else {
                let crash = *self.random.pick(&[Crash::Process, Crash::Power]);
                self.crash_node(node, crash, down);
            }
        }
    }

    /// Partitions two nodes from each other for a while.
    pub(crate) fn part(&mut self, one: usize, other: usize, lasts: Nanos) {
        let one = self.nodes[one].id;
        let other = self.nodes[other].id;
        self.block(vec![(one, other), (other, one)], lasts);
    }

    /// Ends a node's process and starts it again after `down`.
    pub fn crash_node(&mut self, node: usize, crash: Crash, down: Nanos) {
        self.end_node(node, crash);
        let incarnation = self.nodes[node].incarnation;
        self.queue.after(down, Event::Restart(node, incarnation));
    }

    /// Cuts the power of all nodes at once. Each one restarts after about `down`.
    pub fn power_cut_all(&mut self, down: Nanos) {
        for node in 0..self.nodes.len() {
            let down = down + self.random.below(100 * MS);
            self.crash_node(node, Crash::Power, down);
        }
    }

    /// Shuts a node down cleanly, and restarts it some time later.
    pub fn restart_cleanly(&mut self, node: usize, down: Nanos) {
        self.shut_down(node);
        let incarnation = self.nodes[node].incarnation;
        // A restart is ignored while the old process is still running, so schedule several attempts.
        for seconds in 1..=30 {
            self.queue.after(down + seconds * SEC, Event::Restart(node, incarnation));
        }
    }

    /// Makes the connections from one node to another drop everything until they are replaced. See
    /// [`Network::stick`].
    ///
    /// [`Network::stick`]: crate::network::Network::stick
    pub fn stick(&mut self, from: usize, to: usize) {
        self.network.stick(self.nodes[from].id, self.nodes[to].id);
    }

    /// Blocks directions for a while.
    pub fn block(&mut self, directions: Vec<(NodeId, NodeId)>, lasts: Nanos) {
        let now = self.now();
        for &(from, to) in &directions {
            self.network.block(now, from, to, true);
        }
        self.pump_network();
        let fault = Fault::Blocked(directions, self.network.openings);
        self.queue.after(lasts, Event::Undo(fault));
    }

    /// Partitions a node from all others. It can still receive if `hears` is true, and still send if `says` is
    /// true.
    pub fn isolate(&mut self, node: usize, hears: bool, says: bool, lasts: Nanos) {
        let me = self.nodes[node].id;
        let others: Vec<NodeId> = self.nodes.iter().map(|other| other.id).filter(|id| *id != me).collect();
        let inwards = others.iter().filter(|_| !hears).map(|other| (*other, me));
        let outwards = others.iter().filter(|_| !says).map(|other| (me, *other));
        self.block(inwards.chain(outwards).collect(), lasts);
    }

    /// Partitions every node from every other for a while.
    fn isolate_all(&mut self, lasts: Nanos) {
        for node in 0..self.nodes.len() {
            self.isolate(node, true, false, lasts);
        }
    }

    fn partition(&mut self, lasts: Nanos) {
        let mut ids: Vec<NodeId> = self.nodes.iter().map(|node| node.id).collect();
        self.random.shuffle(&mut ids);
        let (one, other) = ids.split_at(1 + self.random.index(ids.len() - 1));
        let one_way = |from: &[NodeId], to: &[NodeId]| -> Vec<(NodeId, NodeId)> {
            from.iter().flat_map(|from| to.iter().map(move |to| (*from, *to))).collect()
        };
        let directions = [one_way(one, other), one_way(other, one)].concat();
        self.block(directions, lasts);
    }

    fn ask_for_transfer(&mut self, node: usize) {
        let shard = self.shards[self.random.index(self.shards.len())].shard;
        self.hand_over(node, shard);
        if self.random.percent(50) {
            self.want_back(shard);
        }
    }

    /// Asks a node to transfer a shard's leadership to a random member.
    pub(crate) fn hand_over(&mut self, node: usize, shard: ShardId) {
        let members = self.descriptor(shard).replicas;
        let to = self.random.pick(&members).node;
        self.hand_over_to(node, shard, to);
    }

    fn hand_over_to(&mut self, node: usize, shard: ShardId, to: NodeId) {
        let client = self.operator();
        let call = self.clients.transfer(self.queue.now(), client, shard, to);
        self.send_call(client, node, call);
    }

    /// Whether any of the operator's requests, such as a transfer or a membership change, is still in flight.
    pub(crate) fn operators_wait(&self) -> bool {
        self.clients.waiting().any(|(client, _)| client >= OPERATORS)
    }

    /// Allocates a new client id for one of the operator's requests.
    pub(crate) fn operator(&mut self) -> ClientId {
        self.operators += 1;
        OPERATORS + self.operators
    }

    /// Ends a pause, and runs the steps that it has delayed.
    fn resume(&mut self, node: usize) {
        let incarnation = self.nodes[node].incarnation;
        let was_paused = std::mem::take(&mut self.nodes[node].paused_until) > self.now();
        if let Some(process) = self.nodes[node].process.as_ref().filter(|_| was_paused) {
            for core in 0..process.cores.len() as u16 {
                self.queue.after(0, Event::Run(node, incarnation, core));
            }
        }
    }

    /// Ends a fault.
    pub fn undo(&mut self, fault: &Fault) {
        let now = self.now();
        match fault {
            // `open_all` has already lifted this block, and other faults may have blocked the same directions
            // since.
            Fault::Blocked(_, since) if *since < self.network.openings => {}
            Fault::Blocked(directions, _) => {
                for &(from, to) in directions {
                    self.network.block(now, from, to, false);
                }
                self.pump_network();
            }
            Fault::Network => self.restore_network(),
            Fault::Disk(node) => {
                self.nodes[*node].disk.profile = self.plan.disk.clone();
                self.nodes[*node].disk_space.set(Fill::Roomy, 0);
                self.release_held(*node);
            }
            Fault::SlowLines(lines) => self.network.slow_lines.retain(|line, _| !lines.contains(line)),
            Fault::PutOff(node) => self.resume_turns(*node),
            Fault::Broken(node) if self.has_broken(*node) => self.crash_node(*node, Crash::Process, MS),
            Fault::Broken(_) => {}
        }
    }

    /// Restores the plan's network profile. After healing there are no losses.
    fn restore_network(&mut self) {
        self.network.profile = self.plan.network.clone();
        if !self.faults_on {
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
        self.faults_on = false;
        self.end_tuning();
        self.armed = None;
        self.plot = None;
        // The scheduled end of a healed fault would cut short a later fault of the same kind, such as a trial's.
        self.queue.cancel(|event| matches!(event, Event::Undo(_)));

        self.restore_network();
        self.network.slow_lines.clear();
        self.network.open_all(now);
        self.addresses.end_detours();
        self.pump_network();

        for node in 0..self.nodes.len() {
            self.nodes[node].disk.profile = self.plan.disk.clone();
            self.nodes[node].disk_space.set(Fill::Roomy, 0);
            self.nodes[node].disk.cancel_errors();
            self.release_held(node);
            if self.nodes[node].disk.is_damaged() || self.has_broken(node) || self.is_beyond_repair(node) {
                self.end_node(node, Crash::Process);
            }
            // Complete the calls that a slow disk would take much longer for.
            for ticket in self.nodes[node].disk.in_flight().collect::<Vec<_>>() {
                let after = self.random.between(0, 20 * MS);
                self.queue.after(after, Event::Disk(node, ticket));
            }
            self.resume(node);
            self.resume_turns(node);
            if self.nodes[node].process.is_none() {
                self.start_node(node);
            }
        }
    }
}
