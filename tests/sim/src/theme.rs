//! Themes focus a seed on one part of Floe.
//!
//! With more than two dozen kinds of faults, a bug that needs three or four particular ones in a row is rarely hit.
//! Most seeds therefore draw only the faults that threaten one subsystem, and use settings that make its bugs
//! likely. For example, they use slow links for elections, narrow timeout ranges for leases, and many frames in
//! flight for the WAL.

use crate::clock::{MS, SEC, US};
use crate::plan::{FaultKind, Plan};
use floe_checker::random::Random;

/// The part of Floe that a seed concentrates on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Theme {
    /// A random subset of all faults.
    Anything,
    /// Leaders that are struck as soon as they are elected.
    Elections,
    /// Followers that help elect a new leader while the old one may still serve lease reads.
    Leases,
    /// Membership changes while leaders are isolated.
    Members,
    /// Power failures while many WAL writes are in flight.
    Log,
    /// Processes that crash while they start, and return with a different core count.
    Restarts,
    /// Followers that fall behind and are sent snapshots.
    Transfers,
    /// Disks that return different bytes than were written.
    Damage,
    /// Clean shutdowns of one node after another, which must leave no outcome unknown.
    Stops,
    /// Lost directories, while shards move away from the nodes that bootstrapped them.
    Wipes,
    /// Bounded-staleness reads on replicas that lag, or whose leader is deposed or new.
    StaleReads,
}

impl Theme {
    pub(crate) fn draw(random: &mut Random) -> Self {
        match random.below(100) {
            0..17 => Self::Anything,
            17..20 => Self::Stops,
            20..26 => Self::Wipes,
            26..40 => Self::Elections,
            40..58 => Self::Leases,
            58..67 => Self::Members,
            67..73 => Self::Log,
            73..79 => Self::Restarts,
            79..88 => Self::Transfers,
            88..94 => Self::Damage,
            _ => Self::StaleReads,
        }
    }

    /// Draws a seed's kinds of faults: all of the theme's main ones, and each optional one with a chance of 50 %.
    pub(crate) fn kinds(self, random: &mut Random) -> Vec<FaultKind> {
        use FaultKind as F;
        let (always, others): (&[F], &[F]) = match self {
            Self::Anything => return anything(random),
            Self::Elections => (&[F::NewLeader], &[F::IsolateLeader, F::Kill, F::Partition, F::OneWay]),
            Self::Leases => (
                &[F::Usurp, F::IsolateLeader, F::Pause, F::Drift],
                &[F::Transfer, F::NewLeader, F::OneWay, F::Kill],
            ),
            Self::Members => (
                &[F::Members, F::Rivals, F::Replaced],
                &[F::NewLeader, F::IsolateLeader, F::Transfer, F::Kill],
            ),
            Self::Log => (
                &[F::PowerCutAll, F::Outrun],
                &[
                    F::PowerCut,
                    F::StuckDisk,
                    F::SlowDisk,
                    F::WriteErrors,
                    F::FailedCall,
                    F::FullDisk,
                    F::Members,
                ],
            ),
            Self::Restarts => (
                &[F::OtherCores, F::Unsettled, F::Members],
                &[F::PowerCut, F::Kill, F::Shutdown, F::FailedCall],
            ),
            Self::Transfers => {
                (&[F::NewState], &[F::Kill, F::PowerCut, F::IsolateLeader, F::Members, F::Detour])
            }
            Self::Damage => (
                &[F::BitRot, F::Kill, F::Members],
                &[F::LostWrite, F::Misdirected, F::NewState, F::PowerCut, F::OlderCopy],
            ),
            Self::Stops => (&[F::Shutdown], &[F::Transfer, F::Drift]),
            Self::Wipes => {
                (&[F::Wipe, F::Members], &[F::Kill, F::PowerCut, F::Shutdown, F::Transfer, F::Detour])
            }
            Self::StaleReads => {
                (&[F::Partition, F::NewLeader, F::SlowDisk], &[F::IsolateLeader, F::OneWay, F::Kill])
            }
        };
        let others = others.iter().filter(|_| random.percent(50));
        always.iter().chain(others).copied().collect()
    }

    /// Adjusts the plan's settings so that the theme's bugs become likely.
    pub(crate) fn sharpen(self, random: &mut Random, plan: &mut Plan) {
        match self {
            Self::Anything => {}
            Self::Elections if random.percent(75) => {
                strike_new_leaders(plan);
            }
            Self::Elections => {}
            Self::Leases => sharpen_leases(random, plan),
            Self::Members => {
                plan.fault_every_ns = 50 * MS;
                plan.cores.resize(5, plan.cores[0]);
                // With an even number of voters, two majorities may be disjoint once each side has removed one
                // voter.
                plan.replication = *random.pick(&[3, 4]);
            }
            Self::Wipes => {
                plan.cores.resize(6, plan.cores[0]);
                plan.shards = plan.shards.min(2);
                plan.fault_every_ns = 100 * MS;
                plan.fault_for_ns = 20 * MS;
            }
            Self::Log => {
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
            Self::Stops => {
                plan.stops_are_felt = false;
                // Keep values small, so that no node runs out of memory for its Raft logs.
                plan.load.value_bytes_max = plan.load.value_bytes_max.min(2_000);
                let usual = Plan::quiet(plan.seed, plan.cores.len());
                plan.network = usual.network;
                plan.disk = usual.disk;
                plan.wal = usual.wal;
                plan.shard = usual.shard;
                plan.requests_max = usual.requests_max;
                plan.load.think_ns = MS;
                plan.fault_every_ns = SEC;
                plan.fault_for_ns = 20 * MS;
            }
            Self::StaleReads => sharpen_stale_reads(random, plan),
            Self::Transfers | Self::Damage => {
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
fn shorten_segments(random: &mut Random, plan: &mut Plan) {
    plan.wal.segment_bytes_min = 64 << 10;
    plan.wal.segment_bytes_max = 64 << 10;
    plan.wal.spares = *random.pick(&[1, 2]);
    plan.wal.bytes_max = plan.wal.segment_bytes_max * random.between(6, 12);
    plan.load.value_bytes_max = *random.pick(&[200, 2_000, 20_000]);
}

fn strike_new_leaders(plan: &mut Plan) {
    // A new leader replicates its predecessors' entries one at a time and is struck meanwhile. The leader that was
    // struck before it then takes over.
    plan.alternates = true;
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
fn anything(random: &mut Random) -> Vec<FaultKind> {
    let share = *random.pick(&[8, 20, 45]);
    let mut kinds: Vec<_> = FaultKind::ALL.into_iter().filter(|_| random.percent(share)).collect();
    if kinds.is_empty() {
        kinds.push(*random.pick(&FaultKind::ALL));
    }
    // Many seeds should have membership changes among their other faults.
    if !kinds.contains(&FaultKind::Members) && random.percent(40) {
        kinds.push(FaultKind::Members);
    }
    kinds
}

/// See [`Theme::Leases`].
fn sharpen_leases(random: &mut Random, plan: &mut Plan) {
    // Narrow timeout ranges make a follower campaign as soon as it may. Long timeouts make a lease long in relation
    // to its safety margin.
    let (least, most) = *random.pick(&[(1_500 * MS, 1_510 * MS), (600 * MS, 605 * MS), (150 * MS, 300 * MS)]);
    let raft = &mut plan.shard.raft;
    raft.election_timeout_min_ns = least;
    raft.election_timeout_max_ns = most;
    raft.lease_slack_ns = *random.pick(&[0, MS]);
    plan.retunes = random.percent(30);
    plan.drifts_apart = true;
    // Only stale reads expose a follower's state.
    plan.load.stale_percent = 20;
    plan.network.latency_ns = 50 * US;
    plan.disk.latency_ns = 20 * US;
    plan.shards = plan.shards.min(3);
    plan.load.keys = plan.load.keys.min(12);
    plan.load.think_ns = MS;
    // Each fault lasts long enough for an election, and the next one follows when that is over.
    plan.fault_every_ns = most;
    plan.fault_for_ns = 2 * most;
    plan.shard.quiet_after_ns = 0;
}

/// See [`Theme::StaleReads`].
fn sharpen_stale_reads(random: &mut Random, plan: &mut Plan) {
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
