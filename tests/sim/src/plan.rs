//! `RunPlan` is the configuration of one run, drawn from its seed before the run begins.
//!
//! This is swarm testing (Groce et al. 2012): each seed draws its own cluster, load and fault mix, and omits some
//! kinds of faults entirely. A mix of everything at once would hide bugs that a few kinds together expose.
//!
//! `RunPlan::draw` builds the basic plan of a seed, and methods such as `make_elastic` apply the command line's modes
//! on top of it. Scenario tests start from `RunPlan::quiet`.

pub mod load;
pub(crate) mod theme;

use crate::checker::durability::REPLY;
use crate::world::clock::{MS, SEC, US};
use crate::world::disk::DiskProfile;
use crate::world::network::NetworkProfile;
use floe_checker::random::Random;
use floe_core::boot_record::Founding;
use floe_core::initial_ids::{InitialIds, combine_proposals, proposed_cores};
use floe_core::tuning::{CoreTuning, Shortcuts};
use floe_raft::Nanos;
use floe_shard::{Descriptor, NodeId, SessionLimits, ShardConfig};
use floe_wal::WalSettings;
use std::collections::BTreeSet;

use crate::plan::theme::Theme;
use crate::world::machine::Machine;

pub use crate::plan::load::Load;
pub use floe_raft::Bug;

/// Kinds of faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize)]
pub enum FaultKind {
    /// A node's process is killed.
    Kill,
    /// One node loses power.
    PowerCut,
    /// All nodes lose power at once.
    PowerCutAll,
    /// A shard's leader is partitioned away, in one direction or in both.
    IsolateLeader,
    /// The nodes are partitioned into two groups.
    Partition,
    /// One direction between two nodes is blocked.
    OneWayPartition,
    /// A node's connections break.
    CutConnections,
    /// The latency of the whole network rises.
    NetworkDelay,
    /// Messages between replicas are lost, duplicated and reordered.
    MessageChaos,
    /// A node's process is paused for a while.
    Pause,
    /// A node's clock changes its rate.
    ClockDrift,
    /// A node receives more requests at once than it can admit.
    Overload,
    /// A node's disk is slow.
    SlowDisk,
    /// No call to a node's disk returns for a while.
    StuckDisk,
    /// Writes to a node's disk fail.
    WriteErrors,
    /// A single disk call of a node fails: the n-th one of a given kind.
    FailedDiskCall,
    /// A node's disk is full.
    FullDisk,
    /// Bits flip in data that is stored on a node's disk.
    BitRot,
    /// A write that a node's disk has acknowledged is lost.
    LostWrite,
    /// A write that a node's disk has acknowledged lands at the wrong place.
    MisdirectedWrite,
    /// A node is shut down cleanly and started again.
    Shutdown,
    /// A node crashes or shuts down, and restarts with a random number of cores.
    ChangeCoreCount,
    /// A shard's leadership is transferred.
    LeadershipTransfer,
    /// A node's membership in a shard changes: it joins, is promoted, demoted, removed, or swapped for another.
    MembershipChange,
    /// Leaders are isolated or killed soon after their election, as in Figure 8 of the Raft paper.
    FailNewLeader,
    /// A leader is partitioned from one follower, and then from the others, which restart at once. A restarted
    /// follower might have forgotten the promise on which the leader's lease rests.
    RestartLeaseFollowers,
    /// Nodes are isolated until they fall behind, and crash just after they have installed a snapshot.
    CrashAfterSnapshotInstall,
    /// Two leaders each propose a membership change that the other does not know about.
    ConcurrentMembershipChanges,
    /// A voter is isolated while another voter's replica is removed and that node gets a new one. The first voter
    /// can then reach only the new replica.
    ReplaceReplica,
    /// A deposed leader's log is overwritten by its successor while its slow disk is still writing the old entries.
    /// It then loses power.
    OverwriteUnsyncedLog,
    /// A node crashes again during or just after its start, and has a different number of cores each time.
    CrashDuringStartup,
    /// Data directories are lost. Either one node restarts with an empty directory, or all nodes without replicas
    /// do.
    WipeDirectory,
    /// A node's directory is replaced by an older copy.
    OlderCopy,
    /// A node's address temporarily leads to another node, or to a node of another cluster.
    StaleAddress,
    /// Nodes restart at each other's addresses, at those of dead nodes, or at new ones.
    ChangeAddress,
    /// A new node joins.
    Join,
    /// A node is drained, or its drain is cancelled.
    Drain,
    /// The operator moves a replica.
    Move,
    /// A node is down for long enough to be declared dead, and then returns.
    LongOutage,
    /// A node or its directory is lost permanently.
    PermanentLoss,
    /// The meta shard's leader is partitioned away.
    IsolatePlacementDriver,
    /// On some connections only urgent frames arrive on time, so heartbeats, releases and votes overtake the rest.
    SlowLink,
    /// One replica gets no turn for a while, although its core keeps running.
    StarveReplica,
    /// A leader's replica fails, although its core keeps running. Its node is restarted later.
    FailLeaderReplica,
    /// While a node is down, a file or a subdirectory is deleted or emptied. Only runs with the real store have this.
    LostFiles,
}

/// The role of the meta shard in a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MetaShardMode {
    /// There is no meta shard.
    Absent,
    /// The meta shard exists, but the placement driver moves only the meta shard's own replicas.
    Idle,
    /// The placement driver moves the replicas of all shards, and nodes join and leave.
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
        Self::OneWayPartition,
        Self::CutConnections,
        Self::NetworkDelay,
        Self::MessageChaos,
        Self::Pause,
        Self::ClockDrift,
        Self::Overload,
        Self::SlowDisk,
        Self::StuckDisk,
        Self::WriteErrors,
        Self::FailedDiskCall,
        Self::FullDisk,
        Self::BitRot,
        Self::LostWrite,
        Self::MisdirectedWrite,
        Self::Shutdown,
        Self::ChangeCoreCount,
        Self::LeadershipTransfer,
        Self::MembershipChange,
        Self::FailNewLeader,
        Self::RestartLeaseFollowers,
        Self::CrashAfterSnapshotInstall,
        Self::ConcurrentMembershipChanges,
        Self::ReplaceReplica,
        Self::OverwriteUnsyncedLog,
        Self::CrashDuringStartup,
        Self::WipeDirectory,
        Self::OlderCopy,
        Self::StaleAddress,
        Self::SlowLink,
        Self::StarveReplica,
        Self::FailLeaderReplica,
    ];
    /// The kinds that only a changing cluster has.
    pub const ELASTIC: [Self; 7] = [
        Self::Join,
        Self::Drain,
        Self::Move,
        Self::LongOutage,
        Self::PermanentLoss,
        Self::IsolatePlacementDriver,
        Self::ChangeAddress,
    ];

    /// Whether this fault has a precondition that may not hold. Such a fault is counted only when it does strike.
    pub(crate) fn has_precondition(self) -> bool {
        let is_multi_stage = matches!(
            self,
            Self::ConcurrentMembershipChanges
                | Self::ReplaceReplica
                | Self::OverwriteUnsyncedLog
                | Self::CrashDuringStartup
        );
        is_multi_stage
            || Self::ELASTIC.contains(&self)
            || matches!(self, Self::BitRot | Self::LostWrite | Self::MisdirectedWrite | Self::LostFiles)
            || matches!(self, Self::MembershipChange | Self::WipeDirectory)
    }

    /// Whether every batch of seeds with changing clusters or splits can be expected to draw this fault.
    pub fn occurs_in_changing_clusters(self) -> bool {
        Self::ELASTIC.contains(&self) || !self.has_precondition() && !self.destroys_data()
    }

    /// Whether this fault can destroy acknowledged data, and so take its node out permanently.
    pub(crate) fn destroys_data(self) -> bool {
        matches!(
            self,
            Self::BitRot | Self::LostWrite | Self::MisdirectedWrite | Self::OlderCopy | Self::LostFiles
        )
    }

    pub(crate) fn needs_two_nodes(self) -> bool {
        matches!(
            self,
            Self::OneWayPartition
                | Self::Partition
                | Self::RestartLeaseFollowers
                | Self::StaleAddress
                | Self::SlowLink
        )
    }
}

/// The configuration of one run.
#[derive(Clone, Debug)]
pub struct RunPlan {
    /// The seed from which everything was drawn.
    pub seed: u64,
    /// The number of cores of each initial node.
    pub cores: Vec<u16>,
    /// The initial number of shards.
    pub shards: u32,
    /// The initial number of replicas per shard.
    pub replication: usize,
    /// The number of voters that a changing cluster gives each shard, once it has enough nodes.
    pub voters: usize,
    /// The clients' workload.
    pub load: Load,
    /// The kinds of faults, each with its relative weight.
    pub faults: Vec<(FaultKind, u64)>,
    /// The numbers, counted from 0, of the drawn faults that may strike. `None` allows all of them.
    pub faults_only: Option<BTreeSet<u64>>,
    /// Whether some faults wait until a replica becomes a candidate.
    pub aims_at_candidates: bool,
    /// Whether striking a new leader also ends all partitions, so that a previously isolated leader can take over.
    pub alternates_leaders: bool,
    /// Whether clean shutdowns may leave outcomes unknown. If not, nodes are stopped one at a time.
    pub allows_unknown_outcomes: bool,
    /// The typical time between two faults.
    pub fault_every_ns: Nanos,
    /// The typical duration of a fault.
    pub fault_for_ns: Nanos,
    /// The network's behavior in the absence of faults.
    pub network: NetworkProfile,
    /// The upper bound of the extra latency that is drawn for each pair of nodes.
    pub distance_ns_max: Nanos,
    /// The minimum time between the starts of two writes on one disk.
    pub write_every_ns: Nanos,
    /// The disks' behavior in the absence of faults.
    pub disk: DiskProfile,
    /// The maximum drift of a clock.
    pub drift_ppm_max: u64,
    /// Whether some processes start with a lower election timeout, and therefore make shorter promises.
    pub varies_election_timeout: bool,
    /// Whether settings change while nodes run.
    pub changes_settings_live: bool,
    /// Whether cores use the fast path and their other [`Shortcuts`].
    pub uses_shortcuts: bool,
    /// The role of the meta shard.
    pub meta: MetaShardMode,
    /// Whether shards split, and most writes are exactly-once.
    pub splits: bool,
    /// Whether shards also merge, and the run ends with the loss of a majority.
    pub merges: bool,
    /// Whether all features run together: see [`RunPlan::combine_all_features`].
    pub is_combined: bool,
    /// Whether one of the nodes that a disaster hits comes back with an empty directory, instead of staying lost.
    pub empties_a_survivor: bool,
    /// The limits of the shards' session tables, which hold the results of exactly-once writes.
    pub sessions: SessionLimits,
    /// Whether drift is adversarial: a leader's clock becomes as slow as allowed, and all others as fast. This
    /// applies to every `ClockDrift` fault, and to half of the faults that isolate a leader.
    pub has_adversarial_drift: bool,
    /// Whether each fault also marks a replica as corrupt, which must then be repaired.
    pub corrupts_replicas: bool,
    /// The shards' state machines.
    pub machine: Machine,
    /// The number of requests that a core admits at once.
    pub requests_max: usize,
    /// Raft and shard settings; `cores` is set per node.
    pub shard: ShardConfig,
    /// The WAL's settings.
    pub wal: WalSettings,
    /// The planted bug, if any.
    pub bug: Option<Bug>,
    /// Whether to print a line for every traced event.
    pub prints: bool,
}

impl RunPlan {
    /// Whether the cluster starts at the previous release's version, and one founder is upgraded late.
    pub(crate) fn has_laggard(&self) -> bool {
        self.is_combined && self.seed.is_multiple_of(2)
    }

    /// Draws the plan of a seed.
    pub fn draw(seed: u64) -> Self {
        let mut random = Random::new(seed);
        let mut plan = Self { meta: MetaShardMode::Absent, ..Self::quiet(seed, 3) };
        let nodes = *random.pick(&[3, 3, 3, 3, 5]);
        plan.cores = vec![random.between(1, 3) as u16; nodes];
        if random.percent(20) {
            for cores in plan.cores.iter_mut() {
                *cores = random.between(1, 3) as u16;
            }
        }
        plan.shards = random.between(1, 6) as u32;
        plan.replication = if random.percent(70) { 3 } else { nodes };
        plan.load = Load::draw(&mut random);

        let theme = Theme::draw(&mut random);
        let kinds = theme.kinds(&mut random);
        if kinds.contains(&FaultKind::MembershipChange) {
            plan.replication = 3;
            if random.percent(80) {
                plan.cores.resize(*random.pick(&[4, 5]), plan.cores[0]);
            }
        }
        plan.faults = kinds.into_iter().map(|kind| (kind, random.between(1, 8))).collect();

        plan.aims_at_candidates = random.percent(40);
        plan.fault_every_ns = *random.pick(&[50 * MS, 200 * MS, 600 * MS]);
        plan.fault_for_ns = *random.pick(&[20 * MS, 200 * MS, SEC]);
        let (timeout_min_ns, timeout_max_ns) = *random.pick(&[
            (150 * MS, 300 * MS),
            (150 * MS, 300 * MS),
            (70 * MS, 300 * MS),
            (270 * MS, 300 * MS),
        ]);
        plan.shard.raft.election_timeout_min_ns = timeout_min_ns;
        plan.shard.raft.election_timeout_max_ns = timeout_max_ns;

        plan.network.latency_ns = *random.pick(&[50 * US, 200 * US, 2 * MS]);
        plan.network.loss_ppm = *random.pick(&[0, 0, 100, 2_000]);
        plan.network.chaos_ppm = *random.pick(&[0, 0, 1_000, 30_000]);
        plan.disk.latency_ns = *random.pick(&[20 * US, 100 * US, MS, 5 * MS]);

        plan.shard.flush_log_bytes = *random.pick(&[4 << 10, 32 << 10, 256 << 10]);
        plan.shard.log_bytes_max = plan.shard.flush_log_bytes * *random.pick(&[1, 2, 8]);
        plan.shard.snapshot_chunk_bytes = *random.pick(&[4 << 10, 64 << 10]);
        plan.shard.raft.append_bytes_max = *random.pick(&[1, 1 << 10, 1 << 20]);
        plan.shard.raft.inflight_messages_max = *random.pick(&[1, 1, 4, 64]);
        if plan.shard.raft.inflight_messages_max == 1 {
            // With one message per round trip, a slow disk and a long unreplicated log tail, a new leader would
            // take longer to commit its first entry than the liveness check allows.
            plan.disk.latency_ns = plan.disk.latency_ns.min(MS);
            plan.shard.raft.uncommitted_bytes_max = 32 << 10;
        }

        plan.requests_max = *random.pick(&[60, 100, 200]);
        plan.wal.segment_bytes_min = *random.pick(&[64 << 10, 128 << 10]);
        plan.wal.segment_bytes_max = plan.wal.segment_bytes_min * *random.pick(&[1, 4]);
        plan.wal.frames_in_flight = *random.pick(&[1, 2, 4, 8]);
        plan.wal.bytes_max = plan.wal.segment_bytes_max * random.between(4, 12);
        // Groups go quiet and are woken constantly, occasionally, or hardly ever.
        plan.shard.quiet_after_ns = *random.pick(&[0, 50 * MS, 300 * MS, SEC]);

        theme.adjust_settings(&mut random, &mut plan);
        plan.set_rotating_options();
        plan
    }

    /// The cores' optimizations. Simulated WALs are small, so a shutdown trims them whatever their size.
    pub(crate) fn shortcuts(&self) -> Shortcuts {
        let all = Shortcuts { trimmed_wal_bytes_min: 0, snapshot_cost_bytes: 0, ..Shortcuts::default() };
        // Simulated snapshots are small too, so some seeds lower the limit to get both kinds.
        let limits = [all.wal_snapshot_bytes_max, 256, 1024];
        let all = Shortcuts { wal_snapshot_bytes_max: limits[(self.seed / 4 % 3) as usize], ..all };
        // Their logs would never fill the budget for a replay either.
        let limits_replay = self.machine == Machine::RealStore && self.seed % 5 == 2;
        let all = Shortcuts { replay_bytes_max: if limits_replay { 2 << 10 } else { u64::MAX }, ..all };
        let none = Shortcuts {
            fast_path: false,
            unread_views_max: 1,
            shortens_wal: false,
            trimmed_wal_bytes_min: u64::MAX,
            wal_snapshot_bytes_max: 0,
            transactions: false,
            ..all
        };
        if self.uses_shortcuts { all } else { none }
    }

    /// Sets the options that rotate with the seed's number, rather than being drawn at random.
    fn set_rotating_options(&mut self) {
        let seed = self.seed;
        // The budget for a core's Raft logs ranges from one that two shards can fill to one that is never reached.
        self.shard.core_log_bytes_max = self.shard.flush_log_bytes * [2, 8, 1 << 12][(seed % 3) as usize];
        self.fit_log_budget_to_values();
        // A turn applies anything from a single command to all of them.
        self.shard.turn_apply_bytes_max = [1, 4 << 10, 1 << 20][(seed / 3 % 3) as usize];
        // Mismatched election timeouts depose leaders, which leaves outcomes unknown.
        self.changes_settings_live = seed % 7 >= 5 && self.allows_unknown_outcomes;
        // The modulus is coprime to those of the other options.
        self.uses_shortcuts = seed % 17 < 13;
        self.machine = Machine::of_seed(seed);
        self.machine.adjust_plan(self);
        match seed % 11 {
            10 => self.make_elastic(),
            9 => self.meta = MetaShardMode::Idle,
            8 => self.stress_support(),
            7 if seed % 2 == 1 => self.enlarge_cluster(),
            _ => {}
        }
    }

    /// Raises the budget for a core's Raft logs, if necessary, so that it holds several commands.
    fn fit_log_budget_to_values(&mut self) {
        let budget_min = 32 * self.load.value_bytes_max as usize;
        self.shard.core_log_bytes_max = self.shard.core_log_bytes_max.max(budget_min);
    }

    /// Chooses whether the cluster is configured like a real one, with a meta shard and all shortcuts, and whether it
    /// runs the real store. `None` leaves the choice to the seed. Named scenarios skip this, so that they keep the
    /// plans with which they found their bugs.
    pub fn configure(&mut self, is_shipped: Option<bool>, has_real_store: Option<bool>) {
        // The remaining seeds cover the general paths, which a real cluster takes only when a shortcut does not apply.
        self.uses_shortcuts = is_shipped.unwrap_or(self.seed % 17 != 16);
        if self.uses_shortcuts && self.meta == MetaShardMode::Absent {
            self.meta = MetaShardMode::Idle;
        }
        if has_real_store.unwrap_or(!self.seed.is_multiple_of(4)) {
            self.use_real_store();
        }
    }

    /// Runs the real durable store, unless the plan needs another state machine.
    fn use_real_store(&mut self) {
        if self.machine == Machine::Memory {
            self.machine = Machine::ModelStore;
            Machine::ModelStore.adjust_plan(self);
        }
        if self.machine != Machine::ModelStore || self.load.uses_counters {
            return;
        }
        self.machine = Machine::RealStore;
        if self.overlaps_compactions() {
            self.load.range_delete_percent = 25;
        }
        if !self.allows_unknown_outcomes || self.faults.is_empty() {
            return;
        }
        // What the store has failed to sync shows only after a power failure.
        let mut random = Random::new(self.seed ^ 0x5708E);
        for kind in [FaultKind::PowerCut, FaultKind::WriteErrors] {
            if random.percent(50) {
                self.faults.push((kind, 2));
            }
        }
        let has_wipes = self.faults.iter().any(|(kind, _)| *kind == FaultKind::WipeDirectory);
        let can_lose_a_node = self.replication >= 3 && self.meta != MetaShardMode::Elastic && !has_wipes;
        if can_lose_a_node && random.percent(25) {
            self.faults.push((FaultKind::LostFiles, 1));
        }
    }

    /// Whether the real store's compactions mostly wait for a flush to overlap with, and clients delete many ranges.
    pub(crate) fn overlaps_compactions(&self) -> bool {
        self.machine == Machine::RealStore && Random::new(self.seed ^ 0x0C07).percent(25)
    }

    /// Returns how much unflushed data fills the memory of a node whose state machines have files.
    pub(crate) fn write_buffer_bytes(&self) -> u64 {
        (64 * self.shard.flush_log_bytes as u64).max(128 * self.load.value_bytes_max)
    }

    /// Gives the cluster more nodes than most shards need, or many cores, with unequal core counts and a separate
    /// latency for each pair of nodes.
    fn enlarge_cluster(&mut self) {
        let mut random = Random::new(self.seed ^ 0x71DE);
        let (nodes, cores) = *random.pick(&[(3, [4, 8, 16]), (7, [1, 2, 4]), (9, [1, 1, 2])]);
        self.cores = Vec::from_fn(self.cores.len().max(nodes), |_| *random.pick(&cores));
        self.distance_ns_max = *random.pick(&[MS, 4 * MS]);
        self.meta = MetaShardMode::Idle;
    }

    /// Concentrates on the faults that stress support between cores.
    ///
    /// In a changing cluster, they are added to the drawn faults. Otherwise they replace them, and every third seed
    /// gets five voters, so that a leader can stay in contact with a minority of its followers.
    pub fn stress_support(&mut self) {
        use FaultKind as F;
        let mut random = Random::new(self.seed ^ 0x5099);
        if self.meta != MetaShardMode::Elastic {
            let others = [
                F::IsolateLeader,
                F::RestartLeaseFollowers,
                F::OneWayPartition,
                F::LeadershipTransfer,
                F::ChangeCoreCount,
                F::MembershipChange,
            ];
            self.faults.clear();
            for kind in others {
                if random.percent(40) {
                    self.faults.push((kind, 2));
                }
            }
            if self.seed.is_multiple_of(3) {
                self.cores.resize(5, self.cores[0]);
                self.replication = 5;
            }
        }
        self.faults.extend(
            [F::SlowLink, F::StarveReplica, F::FailLeaderReplica].map(|kind| (kind, random.between(1, 6))),
        );
        self.fault_every_ns = 2 * self.election_timeout_ns();
        self.fault_for_ns = self.election_timeout_ns();
        self.allows_unknown_outcomes = true;
        self.alternates_leaders = false;
    }

    /// Concentrates on how the WAL prepares segments on a nearly full disk.
    ///
    /// Frames often outgrow the short segments, so after a failed rename the WAL may have to create a larger file
    /// instead. Only a restart shows whether the frames went to the right file.
    pub fn stress_low_space(&mut self) {
        self.disk.nearly_full = true;
        self.wal.segment_bytes_min = 64 << 10;
        self.wal.segment_bytes_max = 64 << 10;
        self.wal.spares = 1;
        self.load.value_bytes_max = 20_000;
        self.load.clients = 50;
        self.load.think_ns = MS;
        self.fit_log_budget_to_values();
        self.faults.push((FaultKind::Kill, 4));
        // A process must run for long enough to reuse a segment that it has written.
        self.fault_every_ns = 600 * MS;
        self.allows_unknown_outcomes = true;
    }

    /// Makes nodes join and leave, and replicas move. These faults replace manual membership changes and the other
    /// faults that cause permanent data loss.
    pub fn make_elastic(&mut self) {
        if std::mem::replace(&mut self.meta, MetaShardMode::Elastic) == MetaShardMode::Elastic {
            return;
        }
        let mut random = Random::new(self.seed ^ 0xE1A5);
        self.cores.resize(*random.pick(&[1, 3, 3, 4]), self.cores[0]);
        self.replication = self.cores.len().min(self.voters);
        self.faults.retain(|(kind, _)| !kind.has_precondition() && !kind.destroys_data());
        self.faults.push((*random.pick(&[FaultKind::Kill, FaultKind::PowerCut]), 2));
        self.faults.push((FaultKind::StaleAddress, 1));
        self.faults.extend(
            FaultKind::ELASTIC
                .into_iter()
                .zip([8, 6, 10, 2, 4, 3, 6])
                .map(|(kind, most)| (kind, random.between(1, most))),
        );
        // A move needs several reports to the placement driver, and leaders that last for a while.
        self.fault_every_ns = *random.pick(&[300 * MS, 600 * MS]);
        self.fault_for_ns = self.fault_for_ns.min(400 * MS);
        let raft = &mut self.shard.raft;
        raft.election_timeout_min_ns = raft.election_timeout_min_ns.min(270 * MS);
        raft.election_timeout_max_ns = 300 * MS;
        self.allows_unknown_outcomes = true;
        self.load.think_ns = self.load.think_ns.max(20 * MS);
    }

    /// Makes shards split. Three seeds in four get a changing cluster, and the others get manual membership
    /// changes.
    pub fn add_splits(&mut self) {
        if !self.seed.is_multiple_of(4) {
            self.make_elastic();
        } else if self.meta != MetaShardMode::Elastic {
            self.faults.retain(|(kind, _)| !kind.destroys_data());
            self.faults.extend([
                (FaultKind::MembershipChange, 6),
                (FaultKind::PowerCut, 2),
                (FaultKind::WipeDirectory, 4),
            ]);
            self.meta = MetaShardMode::Idle;
            self.allows_unknown_outcomes = true;
        }
        self.fault_every_ns = self.fault_every_ns.clamp(200 * MS, 300 * MS);
        self.splits = true;
        self.shards = self.shards.min(3);
        self.load.uses_counters |= self.seed % 6 == 2;
        let mut random = Random::new(self.seed ^ 0x5E55);
        // Sessions either expire before a late retry arrives, or outlast it. A session table holds a few results, a
        // few dozen, or all of them.
        self.sessions.expire_after_ns = *random.pick(&[50 * MS, 200 * MS, 2 * SEC]);
        let result_bytes = if self.load.uses_counters { REPLY.len() } else { 256 };
        self.sessions.shard_bytes_max = result_bytes * *random.pick(&[8, 32, 1024]);
        self.sessions.core_bytes_max = result_bytes * 64;
        if self.seed % 7 < 3 {
            // Keep the Raft log so short that a follower that was away needs a snapshot.
            self.shard.flush_log_bytes = 4 << 10;
            self.shard.log_bytes_max = 4 << 10;
        }
    }

    /// Adds merges, and a final loss and recovery, to a changing cluster with transactions. The cluster starts with
    /// a single shard.
    pub fn add_merges(&mut self) {
        self.make_elastic();
        self.merges = true;
        self.empties_a_survivor = (3..6).contains(&(self.seed % 7));
        self.shards = 1;
        if (2..7).contains(&(self.seed % 13)) {
            // Two voters can survive the loss of a majority only if there were five.
            self.cores.resize(5, self.cores[0]);
            self.replication = 5;
            self.voters = 5;
        }
    }

    /// Runs all features together, on a plan that has merges. Watches and expiry continue through several recoveries
    /// and through the version jumps of restores. Replicas are corrupted amid transactions, and a founder is
    /// upgraded late.
    pub fn combine_all_features(&mut self) {
        self.is_combined = true;
        self.corrupts_replicas = true;
        // Enough nodes for some to survive two losses, and for a range to lose all its replicas.
        self.cores.resize(5, self.cores[0]);
        self.replication = self.voters;
    }

    /// Adds transactions and snapshots across shards that split and move.
    pub fn add_transactions(&mut self) {
        self.add_splits();
        // The memory store does not report the commands that it applies to the checker.
        self.load.has_transactions = true;
        self.load.has_snapshot_calls = self.seed % 7 < 4;
        self.load.uses_counters = false;
        self.machine = Machine::ModelStore;
        self.shards = self.shards.max(2);
        self.load.keys = self.load.keys.min(7);
        for cores in self.cores.iter_mut() {
            *cores = 2.min(*cores);
        }
        self.load.value_bytes_max = self.load.value_bytes_max.min(2_000);
        self.load.operations = self.load.operations.min(300);
        self.load.clients = self.load.clients.min(6);
        self.disk.latency_ns = self.disk.latency_ns.min(MS);
    }

    /// A small cluster without faults, for scenarios.
    pub fn quiet(seed: u64, nodes: usize) -> Self {
        let mut shard =
            ShardConfig { flush_log_bytes: 64 << 10, log_bytes_max: 256 << 10, ..ShardConfig::default() };
        shard.snapshot_chunk_bytes = 64 << 10;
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
            alternates_leaders: false,
            allows_unknown_outcomes: true,
            fault_every_ns: 200 * MS,
            fault_for_ns: 200 * MS,
            network: NetworkProfile::default(),
            distance_ns_max: 0,
            write_every_ns: 0,
            disk: DiskProfile::default(),
            // The fastest and the slowest clock differ by exactly the drift that leases allow for.
            drift_ppm_max: 5_000,
            varies_election_timeout: true,
            changes_settings_live: false,
            uses_shortcuts: true,
            meta: MetaShardMode::Idle,
            splits: false,
            merges: false,
            is_combined: false,
            empties_a_survivor: false,
            sessions: SessionLimits::default(),
            has_adversarial_drift: false,
            corrupts_replicas: false,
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

    /// Returns the parameters with which the cluster is bootstrapped.
    pub(crate) fn founding(&self) -> Founding {
        let members = (1..=self.cores.len() as u64).map(NodeId).collect();
        Founding {
            members,
            shards: self.shards,
            replication: self.replication as u32,
            boundaries: Vec::new(),
        }
    }

    /// Returns the shards that the founders create, provided that none changes its core count before they do.
    pub(crate) fn initial_shards(&self) -> Vec<Descriptor> {
        let founding = self.founding();
        let proposals = self.cores.iter().map(|&cores| proposed_cores(self.shards, cores));
        let ids = InitialIds::new(&founding, proposals.reduce(combine_proposals).unwrap_or(0));
        founding.descriptors().into_iter().map(|shard| ids.replacement_of(&shard).unwrap_or(shard)).collect()
    }

    /// Whether a node is one of several founders. These are listed in `members`, so their addresses are fixed.
    pub(crate) fn is_listed_founder(&self, node: NodeId) -> bool {
        self.cores.len() > 1 && node.0 <= self.cores.len() as u64
    }

    /// Whether consumers watch ranges, and rows expire.
    pub(crate) fn has_watches(&self) -> bool {
        self.load.has_transactions && (self.is_combined || self.seed % 3 == 1)
    }

    /// Returns the kind of state machine that nodes report. Runs with expiry claim the durable store, because only
    /// a built-in store's rows expire.
    pub(crate) fn machine_kind(&self) -> String {
        if self.has_watches() || self.machine == Machine::RealStore {
            floe_shard::kinds::LSM_KIND.into()
        } else {
            String::new()
        }
    }

    /// Returns the settings of a running core. Depending on the seed, watch buffers overflow often, rarely or
    /// never.
    pub(crate) fn tuning(&self, shard: ShardConfig) -> CoreTuning {
        let mut tuning =
            CoreTuning { shard, wal: self.wal.clone(), sessions: self.sessions, ..CoreTuning::default() };
        let mut random = Random::new(self.seed ^ 0x3A7C);
        let watch = &mut tuning.watch;
        watch.buffer_bytes = *random.pick(&[2 << 10, 32 << 10, watch.buffer_bytes]);
        watch.keep_for_ns = *random.pick(&[200 * MS, watch.keep_for_ns]);
        tuning
    }

    /// Whether the run must reach the minimum number of faults. That is not required if some faults are suppressed.
    pub fn requires_minimum_faults(&self) -> bool {
        !self.faults.is_empty() && self.faults_only.is_none()
    }

    /// Returns the upper bound of the randomized election timeout. Most time limits are multiples of it.
    pub fn election_timeout_ns(&self) -> Nanos {
        self.shard.raft.election_timeout_max_ns
    }
}
