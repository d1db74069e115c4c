//! What one run is like: everything drawn from its seed before it begins.
//!
//! Swarm testing (Groce et al. 2012): each seed draws its own cluster, load and mix of faults, with some
//! kinds of faults missing altogether. A mix of everything at once hides what a few kinds would show.

use crate::checker::durability::REPLY;
use crate::clock::{MS, SEC, US};
use crate::disk::DiskProfile;
use crate::network::NetworkProfile;
use floe_checker::random::Random;
use floe_core::boot_record::Founding;
use floe_core::tuning::CoreTuning;
use floe_raft::Nanos;
use floe_shard::{NodeId, SessionLimits, ShardConfig};
use floe_wal::WalSettings;
use std::collections::BTreeSet;

use crate::machine::Machine;
use crate::support::Older;
use crate::theme::Theme;

pub use crate::load::Load;
pub use floe_raft::Bug;

/// Kinds of faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize)]
pub enum FaultKind {
    /// A process is killed.
    Kill,
    /// The power of one node fails.
    PowerCut,
    /// The power of all nodes fails at once.
    PowerCutAll,
    /// A shard's leader is cut off, in one direction or both.
    IsolateLeader,
    /// The nodes fall into two sides.
    Partition,
    /// One node doesn't reach one other.
    OneWay,
    /// Connections of a node break.
    CutConnections,
    /// Everything takes longer.
    Delay,
    /// Messages between replicas are lost, repeated and come out of order.
    Chaos,
    /// A node's process is paused for a while.
    Pause,
    /// A node's clock begins to run at another rate.
    Drift,
    /// Far more requests at once than a node takes.
    Overload,
    /// A node's disk is slow.
    SlowDisk,
    /// No call to a node's disk returns for a while.
    StuckDisk,
    /// Writes of a node's disk fail.
    WriteErrors,
    /// One call to a node's disk fails: the n-th of its kind.
    FailedCall,
    /// A node's disk is full.
    FullDisk,
    /// Stored bits of a node's disk flip.
    BitRot,
    /// An acknowledged write to a node's disk never landed.
    LostWrite,
    /// An acknowledged write to a node's disk landed elsewhere.
    Misdirected,
    /// A node is shut down cleanly and started again.
    Shutdown,
    /// A node ends somehow and comes back with another number of cores.
    OtherCores,
    /// Leadership of a shard is handed over.
    Transfer,
    /// A node's membership in a shard changes: it joins, is promoted, demoted, removed, or swapped for another.
    Members,
    /// Leaders are cut off or killed soon after their election: what Figure 8 of the paper is made of.
    NewLeader,
    /// A leader loses a follower, then the others, which restart at once: who promised the leader time may have
    /// forgotten it.
    Usurp,
    /// Nodes are cut off until they fall behind, and struck when they have just taken a transferred state.
    NewState,
    /// Two leaders, each with a change of members that the other doesn't know.
    Rivals,
    /// A member is cut off while another one's replica is removed and its node gets a new one; then it reaches only
    /// that.
    Replaced,
    /// A leader has a successor whose log replaces its own while its slow disk still writes; then its power fails.
    Outrun,
    /// A node ends once more while it starts or settles, and comes back with other cores each time.
    Unsettled,
    /// Directories are lost: a node comes back with an empty one, or all that have no replicas do.
    Wipe,
    /// A node's directory is lost, and an older copy of it put back.
    OlderCopy,
    /// For a while a node's address leads to another node, or to one of another cluster.
    Detour,
    /// Nodes come back at each other's addresses, at those of dead nodes, or at new ones.
    NewAddress,
    /// One more node joins.
    Join,
    /// A node is drained, or its drain is cancelled.
    Drain,
    /// The operator moves a replica.
    Move,
    /// A node is away for so long that it counts as dead, and comes back.
    Absence,
    /// A node is gone for good, or its directory is.
    Loss,
    /// The meta shard's leader is cut off.
    PlacementDriverCutOff,
    /// On some connections only urgent frames are on time: heartbeats, releases and votes overtake the rest.
    SlowLine,
    /// One replica gets no turn for a while, though its core goes on.
    PutOff,
    /// A leader breaks down, though its core goes on. Its node is restarted later.
    BreakLeader,
}

/// What part the meta shard has in a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Meta {
    /// There is none.
    Absent,
    /// It is there, and moves only itself.
    Idle,
    /// It moves all replicas, and nodes come and go.
    Elastic,
}

impl FaultKind {
    /// Every kind that any cluster can have.
    pub const ALL: [Self; 37] = [
        Self::Kill,
        Self::PowerCut,
        Self::PowerCutAll,
        Self::IsolateLeader,
        Self::Partition,
        Self::OneWay,
        Self::CutConnections,
        Self::Delay,
        Self::Chaos,
        Self::Pause,
        Self::Drift,
        Self::Overload,
        Self::SlowDisk,
        Self::StuckDisk,
        Self::WriteErrors,
        Self::FailedCall,
        Self::FullDisk,
        Self::BitRot,
        Self::LostWrite,
        Self::Misdirected,
        Self::Shutdown,
        Self::OtherCores,
        Self::Transfer,
        Self::Members,
        Self::NewLeader,
        Self::Usurp,
        Self::NewState,
        Self::Rivals,
        Self::Replaced,
        Self::Outrun,
        Self::Unsettled,
        Self::Wipe,
        Self::OlderCopy,
        Self::Detour,
        Self::SlowLine,
        Self::PutOff,
        Self::BreakLeader,
    ];
    /// The kinds that only a changing cluster has.
    pub const ELASTIC: [Self; 7] = [
        Self::Join,
        Self::Drain,
        Self::Move,
        Self::Absence,
        Self::Loss,
        Self::PlacementDriverCutOff,
        Self::NewAddress,
    ];

    /// Whether it needs something that may not be there. It is counted where it is found.
    pub(crate) fn may_do_nothing(self) -> bool {
        let is_plot = matches!(self, Self::Rivals | Self::Replaced | Self::Outrun | Self::Unsettled);
        is_plot
            || Self::ELASTIC.contains(&self)
            || matches!(self, Self::BitRot | Self::LostWrite | Self::Misdirected | Self::Members | Self::Wipe)
    }

    /// Whether every batch of seeds with changing clusters or splits can be expected to draw it.
    pub fn strikes_amid_changes(self) -> bool {
        Self::ELASTIC.contains(&self) || !self.may_do_nothing() && !self.damages()
    }

    /// Whether what was acknowledged may be lost with it, and the node for good.
    pub(crate) fn damages(self) -> bool {
        matches!(self, Self::BitRot | Self::LostWrite | Self::Misdirected | Self::OlderCopy)
    }

    pub(crate) fn takes_two_nodes(self) -> bool {
        matches!(self, Self::OneWay | Self::Partition | Self::Usurp | Self::Detour | Self::SlowLine)
    }
}

/// One run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// What everything was drawn from.
    pub seed: u64,
    /// Cores of each node; as many as there are nodes.
    pub cores: Vec<u16>,
    /// Shards.
    pub shards: u32,
    /// Replicas of each.
    pub replication: usize,
    /// Voters that a changing cluster gives each shard, once it has the nodes.
    pub voters: usize,
    /// The load.
    pub load: Load,
    /// Kinds of faults and how often each is drawn, relative to the others.
    pub faults: Vec<(FaultKind, u64)>,
    /// Which of the faults that are drawn strike, by number from 0; `None` = all.
    pub faults_only: Option<BTreeSet<u64>>,
    /// Whether some faults wait until a replica stands for election.
    pub aims_at_candidates: bool,
    /// Whether a new leader that is struck gives way to whoever was cut off before it.
    pub alternates: bool,
    /// Whether planned stops may leave outcomes unknown. Where they may not, nodes are stopped one at a time.
    pub stops_are_felt: bool,
    /// Usual time between two faults.
    pub fault_every_ns: Nanos,
    /// Usual duration of a fault.
    pub fault_for_ns: Nanos,
    /// How the network is when nothing is wrong.
    pub network: NetworkProfile,
    /// Each pair of nodes has a delay of its own, up to this one.
    pub distance_ns_max: Nanos,
    /// A disk begins a write no more often than this.
    pub write_every_ns: Nanos,
    /// How disks are when nothing is wrong.
    pub disk: DiskProfile,
    /// Bound of the clocks' drift.
    pub drift_ppm_max: u64,
    /// Whether processes start with lower election timeouts now and then, and so with shorter promises.
    pub retunes: bool,
    /// Whether nodes get other settings while they run.
    pub tunes_live: bool,
    /// Which nodes take no part in support, as nodes of an older release.
    pub older: Older,
    /// What part the meta shard has.
    pub meta: Meta,
    /// Shards split, and writes are exactly-once.
    pub splits: bool,
    /// Whether shards merge, too, and a majority is lost in the end.
    pub merges: bool,
    /// Whether all features run together: see [`Plan::combine`].
    pub combines: bool,
    /// Bounds on the results of these writes.
    pub sessions: SessionLimits,
    /// Until this time nodes say that they don't know the expiry of sessions, so tables follow the older rules.
    pub upgraded_at: Nanos,
    /// Whether a clock that changes its rate is a leader's, which gets as slow as it may be, while all others get as
    /// fast; and so does, in every second case, that of a leader that is cut off.
    pub drifts_apart: bool,
    /// Whether each fault also spoils a replica, which must then be repaired.
    pub spoils_states: bool,
    /// The shards' state machines.
    pub machine: Machine,
    /// Requests that a core takes in at once.
    pub requests_max: usize,
    /// Raft and shard settings; `cores` is set per node.
    pub shard: ShardConfig,
    /// The log's settings.
    pub wal: WalSettings,
    /// What is planted.
    pub bug: Option<Bug>,
    /// Whether to print a line for everything that happens.
    pub prints: bool,
}

impl Plan {
    /// The release that the nodes say they run.
    pub(crate) fn release_at(&self, now: Nanos) -> floe_core::placement::ClusterVersion {
        match self.older {
            _ if now < self.upgraded_at => floe_core::placement::ClusterVersion::V0_2,
            Older::None => floe_core::placement::ClusterVersion::NEWEST,
            _ => floe_core::placement::ClusterVersion::V0_3,
        }
    }

    /// The swarm's plan of a seed.
    pub fn draw(seed: u64) -> Self {
        let mut random = Random::new(seed);
        let mut plan = Self { older: Older::of_seed(seed), ..Self::quiet(seed, 3) };
        let nodes = *random.pick(&[3, 3, 3, 3, 5]);
        plan.cores = vec![random.between(1, 3) as u16; nodes];
        if random.percent(20) {
            plan.cores.iter_mut().for_each(|cores| *cores = random.between(1, 3) as u16);
        }
        plan.shards = random.between(1, 6) as u32;
        plan.replication = if random.percent(70) { 3 } else { nodes };
        plan.load = Load::draw(&mut random);
        let theme = Theme::draw(&mut random);
        let kinds = theme.kinds(&mut random);
        if kinds.contains(&FaultKind::Members) {
            plan.replication = 3;
            if random.percent(80) {
                plan.cores.resize(*random.pick(&[4, 5]), plan.cores[0]);
            }
        }
        plan.faults = kinds.into_iter().map(|kind| (kind, random.between(1, 8))).collect();
        plan.aims_at_candidates = random.percent(40);
        plan.fault_every_ns = *random.pick(&[50 * MS, 200 * MS, 600 * MS]);
        plan.fault_for_ns = *random.pick(&[20 * MS, 200 * MS, SEC]);
        (plan.shard.raft.election_timeout_min_ns, plan.shard.raft.election_timeout_max_ns) = *random.pick(&[
            (150 * MS, 300 * MS),
            (150 * MS, 300 * MS),
            (70 * MS, 300 * MS),
            (270 * MS, 300 * MS),
        ]);
        plan.network.latency_ns = *random.pick(&[50 * US, 200 * US, 2 * MS]);
        plan.network.loss_ppm = *random.pick(&[0, 0, 100, 2_000]);
        plan.network.chaos_ppm = *random.pick(&[0, 0, 1_000, 30_000]);
        plan.disk.latency_ns = *random.pick(&[20 * US, 100 * US, MS, 5 * MS]);
        plan.shard.flush_log_bytes = *random.pick(&[4 << 10, 32 << 10, 256 << 10]);
        plan.shard.log_bytes_max = plan.shard.flush_log_bytes * *random.pick(&[1, 2, 8]);
        plan.shard.dump_chunk_bytes = *random.pick(&[4 << 10, 64 << 10]);
        plan.shard.raft.append_bytes_max = *random.pick(&[1, 1 << 10, 1 << 20]);
        plan.shard.raft.inflight_messages_max = *random.pick(&[1, 1, 4, 64]);
        if plan.shard.raft.inflight_messages_max == 1 {
            // One message per round trip: with a slow disk and a long tail that nobody else holds, a new leader
            // takes longer to commit its first entry than liveness allows.
            plan.disk.latency_ns = plan.disk.latency_ns.min(MS);
            plan.shard.raft.uncommitted_bytes_max = 32 << 10;
        }
        plan.requests_max = *random.pick(&[60, 100, 200]);
        plan.wal.segment_bytes_min = *random.pick(&[64 << 10, 128 << 10]);
        plan.wal.segment_bytes_max = plan.wal.segment_bytes_min * *random.pick(&[1, 4]);
        plan.wal.frames_in_flight = *random.pick(&[1, 2, 4, 8]);
        plan.wal.bytes_max = plan.wal.segment_bytes_max * random.between(4, 12);
        // Groups that go quiet and are woken all the time, now and then, and hardly ever.
        plan.shard.quiet_after_ns = *random.pick(&[0, 50 * MS, 300 * MS, SEC]);
        theme.sharpen(&mut random, &mut plan);
        plan.vary_in_turn();
        plan
    }

    /// Sets what seeds take turns in.
    fn vary_in_turn(&mut self) {
        let seed = self.seed;
        // From a budget for all logs that two shards can fill to one that nobody notices; each holds some commands.
        let budget = self.shard.flush_log_bytes * [2, 8, 1 << 12][(seed % 3) as usize];
        self.shard.core_log_bytes_max = budget.max(32 * self.load.value_bytes_max as usize);
        // From the first command of a turn to all there are.
        self.shard.turn_apply_bytes_max = [1, 4 << 10, 1 << 20][(seed / 3 % 3) as usize];
        // Timeouts that don't fit together depose leaders, which leaves outcomes unknown.
        self.tunes_live = seed % 7 >= 5 && self.stops_are_felt;
        self.machine = Machine::of_seed(seed);
        self.machine.suit(self);
        match seed % 11 {
            10 => self.make_elastic(),
            9 => self.meta = Meta::Idle,
            8 => self.strain_support(),
            7 if seed % 2 == 1 => self.widen(),
            _ => {}
        }
    }

    /// More nodes than most shards need, with many and unequal cores, and a distance between each pair.
    fn widen(&mut self) {
        let mut random = Random::new(self.seed ^ 0x71DE);
        let (nodes, cores) = *random.pick(&[(3, [4, 8, 16]), (7, [1, 2, 4]), (9, [1, 1, 2])]);
        self.cores = (0..self.cores.len().max(nodes)).map(|_| *random.pick(&cores)).collect();
        (self.distance_ns_max, self.meta) = (*random.pick(&[MS, 4 * MS]), Meta::Idle);
    }

    /// Replaces the faults by those that strain support between cores. Every third seed gets five voters, of which a
    /// leader can hold a minority.
    pub fn strain_support(&mut self) {
        use FaultKind as F;
        let mut random = Random::new(self.seed ^ 0x5099);
        if self.meta != Meta::Elastic {
            let others = [F::IsolateLeader, F::Usurp, F::OneWay, F::Transfer, F::OtherCores, F::Members];
            self.faults = others.into_iter().filter(|_| random.percent(40)).map(|kind| (kind, 2)).collect();
            if self.seed.is_multiple_of(3) {
                self.cores.resize(5, self.cores[0]);
                self.replication = 5;
            }
        }
        self.faults.extend([F::SlowLine, F::PutOff, F::BreakLeader].map(|kind| (kind, random.between(1, 6))));
        (self.fault_every_ns, self.fault_for_ns) =
            (2 * self.election_timeout_ns(), self.election_timeout_ns());
        (self.stops_are_felt, self.alternates) = (true, false);
    }

    /// Lets the cluster change. That takes the place of changes of members by hand, and of other lasting damage.
    pub fn make_elastic(&mut self) {
        if std::mem::replace(&mut self.meta, Meta::Elastic) == Meta::Elastic {
            return;
        }
        let mut random = Random::new(self.seed ^ 0xE1A5);
        self.cores.resize(*random.pick(&[1, 3, 3, 4]), self.cores[0]);
        self.replication = self.cores.len().min(self.voters);
        self.faults.retain(|(kind, _)| !kind.may_do_nothing() && !kind.damages());
        self.faults.push((*random.pick(&[FaultKind::Kill, FaultKind::PowerCut]), 2));
        self.faults.push((FaultKind::Detour, 1));
        self.faults.extend(
            FaultKind::ELASTIC
                .into_iter()
                .zip([8, 6, 10, 2, 4, 3, 6])
                .map(|(kind, most)| (kind, random.between(1, most))),
        );
        // A move takes some reports, and nodes that lead for a while.
        (self.fault_every_ns, self.fault_for_ns) =
            (*random.pick(&[300 * MS, 600 * MS]), self.fault_for_ns.min(400 * MS));
        let raft = &mut self.shard.raft;
        raft.election_timeout_min_ns = raft.election_timeout_min_ns.min(270 * MS);
        raft.election_timeout_max_ns = 300 * MS;
        (self.stops_are_felt, self.load.think_ns) = (true, self.load.think_ns.max(20 * MS));
    }

    /// Lets shards split: mostly in a cluster that changes, else in one whose members are changed by hand.
    pub fn make_splitting(&mut self) {
        if !self.seed.is_multiple_of(4) {
            self.make_elastic();
        } else if self.meta != Meta::Elastic {
            self.faults.retain(|(kind, _)| !kind.damages());
            self.faults.extend([(FaultKind::Members, 6), (FaultKind::PowerCut, 2), (FaultKind::Wipe, 4)]);
            (self.meta, self.stops_are_felt) = (Meta::Idle, true);
        }
        self.fault_every_ns = self.fault_every_ns.clamp(200 * MS, 300 * MS);
        (self.splits, self.shards) = (true, self.shards.min(3));
        self.load.counts |= self.seed % 6 == 2;
        let mut random = Random::new(self.seed ^ 0x5E55);
        // Sessions end before a late copy comes, or outlast it. Tables hold a few results, some dozens, or all.
        self.sessions.expire_after_ns = *random.pick(&[50 * MS, 200 * MS, 2 * SEC]);
        let result_bytes = if self.load.counts { REPLY.len() } else { 256 };
        self.sessions.shard_bytes_max = result_bytes * *random.pick(&[8, 32, 1024]);
        self.sessions.core_bytes_max = result_bytes * 64;
        self.upgraded_at = *random.pick(&[0, 0, 2 * SEC, Nanos::MAX]);
        if self.seed % 7 < 3 {
            // A follower that was away needs a snapshot.
            (self.shard.flush_log_bytes, self.shard.log_bytes_max) = (4 << 10, 4 << 10);
        }
    }

    /// Adds merges to a changing cluster with transactions, and a recovery at its end. All shards come from one.
    pub fn add_merges(&mut self) {
        self.make_elastic();
        (self.merges, self.shards) = (true, 1);
        if (2..7).contains(&(self.seed % 13)) {
            // Only then can two voters survive a lost majority.
            self.cores.resize(5, self.cores[0]);
            (self.replication, self.voters) = (5, 5);
        }
    }

    /// Runs all features together, on a plan that has merges. Watches and expiry continue through several recoveries
    /// and through the version jumps of restores. Replicas are corrupted amid transactions, and a founder is
    /// upgraded late.
    pub fn combine(&mut self) {
        self.combines = true;
        self.spoils_states = true;
        // Enough nodes for some to survive two losses, and for a range to lose all its replicas.
        self.cores.resize(5, self.cores[0]);
        self.replication = self.voters;
    }

    /// Adds transactions and snapshots across shards that split and move.
    pub fn make_transacting(&mut self) {
        self.make_splitting();
        // Only this machine tells the checker what it applies.
        (self.load.transacts, self.load.counts, self.machine) = (true, false, Machine::Shelf);
        (self.shards, self.upgraded_at, self.older) = (self.shards.max(2), 0, Older::None);
        self.load.keys = self.load.keys.min(7);
        self.cores.iter_mut().for_each(|cores| *cores = 2.min(*cores));
        self.load.value_bytes_max = self.load.value_bytes_max.min(2_000);
        (self.load.operations, self.load.clients) = (self.load.operations.min(300), self.load.clients.min(6));
        self.disk.latency_ns = self.disk.latency_ns.min(MS);
    }

    /// A small cluster without faults, for scenarios.
    pub fn quiet(seed: u64, nodes: usize) -> Self {
        let mut shard =
            ShardConfig { flush_log_bytes: 64 << 10, log_bytes_max: 256 << 10, ..ShardConfig::default() };
        shard.dump_chunk_bytes = 64 << 10;
        Self {
            seed,
            cores: vec![2; nodes],
            shards: 4,
            replication: 3,
            voters: 3,
            load: Load::quiet(),
            faults: Vec::new(),
            faults_only: None,
            aims_at_candidates: false,
            alternates: false,
            stops_are_felt: true,
            fault_every_ns: 200 * MS,
            fault_for_ns: 200 * MS,
            network: NetworkProfile::default(),
            distance_ns_max: 0,
            write_every_ns: 0,
            disk: DiskProfile::default(),
            // Two clocks, one as much too fast as the other is too slow, are as far apart as leases allow for.
            drift_ppm_max: 5_000,
            retunes: true,
            tunes_live: false,
            older: Older::None,
            meta: Meta::Absent,
            splits: false,
            merges: false,
            combines: false,
            sessions: SessionLimits::default(),
            upgraded_at: 0,
            drifts_apart: false,
            spoils_states: false,
            machine: Machine::Memory,
            requests_max: 1_000,
            shard,
            wal: WalSettings {
                segment_bytes_min: 128 << 10,
                segment_bytes_max: 256 << 10,
                frames_in_flight: 4,
                frame_bytes_max: 64 << 10,
                spares: 2,
                bytes_max: 2 << 20,
                queued_bytes_max: 1 << 20,
                stuck_after: None,
            },
            bug: None,
            prints: false,
        }
    }

    /// What the first shards are made from.
    pub(crate) fn founding(&self) -> Founding {
        let members = (1..=self.cores.len() as u64).map(NodeId).collect();
        Founding {
            members,
            shards: self.shards,
            replication: self.replication as u32,
            boundaries: Vec::new(),
        }
    }

    /// Whether a node is one of several founders. These are listed in `members`, so their addresses are fixed.
    pub(crate) fn lists(&self, node: NodeId) -> bool {
        self.cores.len() > 1 && node.0 <= self.cores.len() as u64
    }

    /// Whether consumers watch ranges, and rows expire.
    pub(crate) fn watches(&self) -> bool {
        self.load.transacts && (self.combines || self.seed % 3 == 1)
    }

    /// What the nodes call their machine. Only the rows of a built-in store expire.
    pub(crate) fn machine_kind(&self) -> String {
        if self.watches() { floe_shard::kinds::LSM_KIND.into() } else { String::new() }
    }

    /// The settings of a running core. Buffers of watches overflow often, rarely or never.
    pub(crate) fn tuning(&self, shard: ShardConfig) -> CoreTuning {
        let mut tuning =
            CoreTuning { shard, wal: self.wal.clone(), sessions: self.sessions, ..CoreTuning::default() };
        let (mut random, watch) = (Random::new(self.seed ^ 0x3A7C), &mut tuning.watch);
        watch.buffer_bytes = *random.pick(&[2 << 10, 32 << 10, watch.buffer_bytes]);
        watch.keep_for_ns = *random.pick(&[200 * MS, watch.keep_for_ns]);
        tuning
    }

    /// Whether the run must meet a number of faults; not if some of them were taken away.
    pub fn demands_faults(&self) -> bool {
        !self.faults.is_empty() && self.faults_only.is_none()
    }

    /// The upper bound of the randomized election timeout, which figures are stated in.
    pub fn election_timeout_ns(&self) -> Nanos {
        self.shard.raft.election_timeout_max_ns
    }
}
