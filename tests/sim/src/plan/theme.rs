//! Themes focus a seed on one part of Floe.
//!
//! With more than two dozen kinds of faults, a bug that needs three or four particular ones in a row is rarely hit.
//! Most seeds therefore draw only the faults that threaten one subsystem, and use settings that make its bugs
//! likely. For example, they use slow links for elections, narrow timeout ranges for leases, and many frames in
//! flight for the WAL.

use crate::plan::{FaultKind, RunPlan};
use crate::world::clock::{MS, SEC, US};
use floe_checker::random::Random;

/// The part of Floe that a seed concentrates on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Theme {
    /// A random subset of all faults.
    AllFaults,
    /// Leaders that are struck as soon as they are elected.
    Elections,
    /// Followers that help elect a new leader while the old one may still serve lease reads.
    Leases,
    /// Membership changes while leaders are isolated.
    Membership,
    /// Power failures while many WAL writes are in flight.
    Wal,
    /// Processes that crash while they start, and return with a different core count.
    Restarts,
    /// Followers that fall behind and are sent snapshots.
    SnapshotTransfers,
    /// Disks that return different bytes than were written.
    Corruption,
    /// Clean shutdowns of one node after another, which must leave no outcome unknown.
    CleanShutdowns,
    /// Lost directories, while shards move away from the nodes that bootstrapped them.
    LostDirectories,
    /// Bounded-staleness reads on replicas that lag, or whose leader is deposed or new.
    StaleReads,
}

impl Theme {
    pub(crate) fn draw(random: &mut Random) -> Self {
        match random.below(100) {
            0..17 => Self::AllFaults,
            17..20 => Self::CleanShutdowns,
            20..26 => Self::LostDirectories,
            26..40 => Self::Elections,
            40..58 => Self::Leases,
            58..67 => Self::Membership,
            67..73 => Self::Wal,
            73..79 => Self::Restarts,
            79..88 => Self::SnapshotTransfers,
            88..94 => Self::Corruption,
            _ => Self::StaleReads,
        }
    }

    /// Draws a seed's kinds of faults: all of the theme's main ones, and each optional one with a chance of 50 %.
    pub(crate) fn kinds(self, random: &mut Random) -> Vec<FaultKind> {
        use FaultKind as F;
        let (main, others): (&[F], &[F]) = match self {
            Self::AllFaults => return draw_from_all_faults(random),
            Self::Elections => {
                (&[F::FailNewLeader], &[F::IsolateLeader, F::Kill, F::Partition, F::OneWayPartition])
            }
            Self::Leases => (
                &[F::RestartLeaseFollowers, F::IsolateLeader, F::Pause, F::ClockDrift],
                &[F::LeadershipTransfer, F::FailNewLeader, F::OneWayPartition, F::Kill],
            ),
            Self::Membership => (
                &[F::MembershipChange, F::ConcurrentMembershipChanges, F::ReplaceReplica],
                &[F::FailNewLeader, F::IsolateLeader, F::LeadershipTransfer, F::Kill],
            ),
            Self::Wal => (
                &[F::PowerCutAll, F::OverwriteUnsyncedLog],
                &[
                    F::PowerCut,
                    F::StuckDisk,
                    F::SlowDisk,
                    F::WriteErrors,
                    F::FailedDiskCall,
                    F::FullDisk,
                    F::MembershipChange,
                ],
            ),
            Self::Restarts => (
                &[F::ChangeCoreCount, F::CrashDuringStartup, F::MembershipChange],
                &[F::PowerCut, F::Kill, F::Shutdown, F::FailedDiskCall],
            ),
            Self::SnapshotTransfers => (
                &[F::CrashAfterSnapshotInstall],
                &[F::Kill, F::PowerCut, F::IsolateLeader, F::MembershipChange, F::StaleAddress],
            ),
            Self::Corruption => (
                &[F::BitRot, F::Kill, F::MembershipChange],
                &[F::LostWrite, F::MisdirectedWrite, F::CrashAfterSnapshotInstall, F::PowerCut, F::OlderCopy],
            ),
            Self::CleanShutdowns => (&[F::Shutdown], &[F::LeadershipTransfer, F::ClockDrift]),
            Self::LostDirectories => (
                &[F::WipeDirectory, F::MembershipChange],
                &[F::Kill, F::PowerCut, F::Shutdown, F::LeadershipTransfer, F::StaleAddress],
            ),
            Self::StaleReads => (
                &[F::Partition, F::FailNewLeader, F::SlowDisk],
                &[F::IsolateLeader, F::OneWayPartition, F::Kill],
            ),
        };
        let mut kinds = main.to_vec();
        kinds.extend(draw_subset(others, 50, random));
        kinds
    }

    /// Adjusts the plan's settings so that the theme's bugs become likely.
    pub(crate) fn adjust_settings(self, random: &mut Random, plan: &mut RunPlan) {
        match self {
            Self::AllFaults => {}
            Self::Elections if random.percent(75) => {
                tune_for_failing_new_leaders(plan);
            }
            Self::Elections => {}
            Self::Leases => tune_for_leases(random, plan),
            Self::Membership => {
                plan.fault_every_ns = 50 * MS;
                plan.cores.resize(5, plan.cores[0]);
                // With an even number of voters, two majorities may be disjoint once each side has removed one
                // voter.
                plan.replication = *random.pick(&[3, 4]);
            }
            Self::LostDirectories => {
                plan.cores.resize(6, plan.cores[0]);
                plan.shards = plan.shards.min(2);
                plan.fault_every_ns = 100 * MS;
                plan.fault_for_ns = 20 * MS;
            }
            Self::Wal => {
                plan.wal.frames_in_flight = *random.pick(&[4, 8]);
                shorten_segments(random, plan);
                plan.disk.latency_ns = *random.pick(&[MS, 5 * MS]);
                plan.shard.raft.inflight_messages_max = 64;
                plan.load.think_ns = MS;
                plan.load.clients = 50;
                plan.fault_for_ns = 20 * MS;
            }
            Self::Restarts => {
                for cores in plan.cores.iter_mut() {
                    *cores = random.between(2, 3) as u16;
                }
                shorten_segments(random, plan);
                plan.disk.latency_ns = MS;
                plan.fault_every_ns = 50 * MS;
                plan.fault_for_ns = 20 * MS;
            }
            Self::CleanShutdowns => {
                plan.allows_unknown_outcomes = false;
                // Keep values small, so that no node runs out of memory for its Raft logs.
                plan.load.value_bytes_max = plan.load.value_bytes_max.min(2_000);
                let usual = RunPlan::quiet(plan.seed, plan.cores.len());
                plan.network = usual.network;
                plan.disk = usual.disk;
                plan.wal = usual.wal;
                plan.shard = usual.shard;
                plan.requests_max = usual.requests_max;
                plan.load.think_ns = MS;
                plan.fault_every_ns = SEC;
                plan.fault_for_ns = 20 * MS;
            }
            Self::StaleReads => tune_for_stale_reads(random, plan),
            Self::SnapshotTransfers | Self::Corruption => {
                plan.shard.flush_log_bytes = 4 << 10;
                plan.shard.log_bytes_max = 4 << 10;
                plan.load.value_bytes_max = *random.pick(&[200, 2_000]);
                plan.disk.latency_ns = *random.pick(&[MS, 5 * MS]);
                plan.shard.raft.inflight_messages_max = 64;
                plan.load.think_ns = MS;
            }
        }
    }
}

/// Makes WAL segments so short that the writes in flight often span two files, and files are soon recycled.
fn shorten_segments(random: &mut Random, plan: &mut RunPlan) {
    plan.wal.segment_bytes_min = 64 << 10;
    plan.wal.segment_bytes_max = 64 << 10;
    plan.wal.spares = *random.pick(&[1, 2]);
    plan.wal.bytes_max = plan.wal.segment_bytes_max * random.between(6, 12);
    plan.load.value_bytes_max = *random.pick(&[200, 2_000, 20_000]);
}

fn tune_for_failing_new_leaders(plan: &mut RunPlan) {
    // A new leader replicates its predecessors' entries one at a time and is struck meanwhile. The leader that was
    // struck before it then takes over.
    plan.alternates_leaders = true;
    plan.shards = plan.shards.min(2);
    plan.shard.raft.append_bytes_max = 1;
    plan.shard.raft.inflight_messages_max = 1;
    plan.network.latency_ns = 2 * MS;
    plan.load.think_ns = MS;
    // Leave time between elections. An isolated leader returns when its successor is struck.
    plan.fault_every_ns = 600 * MS;
    plan.fault_for_ns = SEC;
    plan.disk.latency_ns = plan.disk.latency_ns.min(MS);
}

/// Draws a small, medium or large subset of all faults, because each exposes bugs that the others hide.
fn draw_from_all_faults(random: &mut Random) -> Vec<FaultKind> {
    let percent = *random.pick(&[8, 20, 45]);
    let mut kinds = draw_subset(&FaultKind::ALL, percent, random);
    if kinds.is_empty() {
        kinds.push(*random.pick(&FaultKind::ALL));
    }
    // Many seeds should have membership changes among their other faults.
    if !kinds.contains(&FaultKind::MembershipChange) && random.percent(40) {
        kinds.push(FaultKind::MembershipChange);
    }
    kinds
}

/// Includes each of the kinds with this chance.
fn draw_subset(kinds: &[FaultKind], percent: u64, random: &mut Random) -> Vec<FaultKind> {
    let mut subset = Vec::new();
    for &kind in kinds {
        if random.percent(percent) {
            subset.push(kind);
        }
    }
    subset
}

/// See [`Theme::Leases`].
fn tune_for_leases(random: &mut Random, plan: &mut RunPlan) {
    // Narrow timeout ranges make a follower campaign as soon as it may. Long timeouts make a lease long in relation
    // to its safety margin.
    let (timeout_min_ns, timeout_max_ns) =
        *random.pick(&[(1_500 * MS, 1_510 * MS), (600 * MS, 605 * MS), (150 * MS, 300 * MS)]);
    let raft = &mut plan.shard.raft;
    raft.election_timeout_min_ns = timeout_min_ns;
    raft.election_timeout_max_ns = timeout_max_ns;
    raft.lease_slack_ns = *random.pick(&[0, MS]);
    plan.varies_election_timeout = random.percent(30);
    plan.has_adversarial_drift = true;
    // Only stale reads expose a follower's state.
    plan.load.stale_percent = 20;
    plan.network.latency_ns = 50 * US;
    plan.disk.latency_ns = 20 * US;
    plan.shards = plan.shards.min(3);
    plan.load.keys = plan.load.keys.min(12);
    plan.load.think_ns = MS;
    // Each fault lasts long enough for an election, and the next one follows when that is over.
    plan.fault_every_ns = timeout_max_ns;
    plan.fault_for_ns = 2 * timeout_max_ns;
    plan.shard.quiet_after_ns = 0;
}

/// See [`Theme::StaleReads`].
fn tune_for_stale_reads(random: &mut Random, plan: &mut RunPlan) {
    // With five nodes, a minority of two can keep its old leader for a while. New leaders are elected quickly, but
    // commit slowly.
    plan.cores.resize(5, plan.cores[0]);
    plan.replication = *random.pick(&[3, 5, 5]);
    let raft = &mut plan.shard.raft;
    raft.election_timeout_min_ns = 70 * MS;
    raft.election_timeout_max_ns = 300 * MS;
    raft.append_bytes_max = 1 << 20;
    raft.inflight_messages_max = 64;
    plan.disk.latency_ns = *random.pick(&[MS, 10 * MS]);
    plan.network.latency_ns = 200 * US;
    plan.shards = plan.shards.min(2);
    plan.load.keys = plan.load.keys.min(8);
    plan.load.think_ns = MS;
    plan.load.stale_percent = 40;
    plan.fault_every_ns = 200 * MS;
    plan.fault_for_ns = 600 * MS;
    plan.shard.quiet_after_ns = 0;
}
