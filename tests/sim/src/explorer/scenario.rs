//! What a seed decides before its scenario runs.
//!
//! Each scenario leaves most features out, because a bug that needs a few things in order is easier to hit when little
//! else happens (Groce et al., "Swarm Testing"). Each client and each fault has a number and its own random
//! generator, so that removing one of them changes the others as little as possible.

use super::NODES;
use super::calls::CallKind;
use super::scheduler::ScenarioFaultKind;
use crate::record::hash::Hash64;
use crate::world::clock::{MS, SEC, US};
use floe_checker::random::Random;
use floe_raft::{Bug, Nanos};
use floe_shard::watch::WatchLimits;
use std::collections::BTreeSet;
use std::fmt;

/// Clients and faults have numbers below this.
pub const NUMBER_LIMIT: u64 = 1000;
/// Clients have numbers below this, and faults have the others.
pub(super) const CLIENTS_MAX: u64 = 6;

/// One run of the explorer.
#[derive(Clone, Debug, Default)]
pub struct Scenario {
    /// The seed, from which everything is drawn.
    pub seed: u64,
    /// If set, the clients and faults with other numbers are left out.
    pub only: Option<BTreeSet<u64>>,
    /// The bug to plant.
    pub bug: Option<Bug>,
    /// Whether to print the steps.
    pub prints: bool,
}

impl Scenario {
    pub(super) fn includes(&self, number: u64) -> bool {
        self.only.as_ref().is_none_or(|only| only.contains(&number))
    }
}

/// The lanes on which a scenario's faults are triggered, and to which its calls are suited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Focus {
    /// The steps and cleanups of commits. There are few calls, and stalls last until parts are overdue.
    Commits,
    /// All other requests. There are more calls, and stalls last about as long as a few of them.
    Reads,
    /// What happens within a node: turns, writes, jobs, timers and tasks.
    Leaders,
    Everything,
}

/// The shape of a scenario.
pub(super) struct Features {
    pub seed: u64,
    pub focus: Focus,
    pub shards: u32,
    pub keys: u64,
    pub clients: u64,
    pub calls_per_client_max: u64,
    pub call_kinds: Vec<CallKind>,
    /// The number of nodes that have clients. Clients of one node share its coordinator, and its snapshots.
    pub client_nodes: usize,
    /// The percentage of calls whose future is dropped after a short while.
    pub dropped_percent: u64,
    /// Most clients start within this time.
    spread_ns: Nanos,
    pub long_percent: u64,
    pub staging_percent: u64,
    /// Without leases, reads wait for a turn of their leader, as they do while a lease has lapsed.
    pub has_leases: bool,
    /// Whether a transaction's request may be served from a view. If not, it takes a lock.
    pub serves_unlocked_reads: bool,
    /// Whether internal limits, such as the rows in a page, are shrunk.
    pub has_small_limits: bool,
    /// Whether leaders take snapshots all the time, from which their successors then start.
    pub flushes_often: bool,
    pub watch_limits: WatchLimits,
    /// How much faster the first node's clock runs, and how much slower the second one's.
    pub drift_ppm: i64,
    /// The latency of the slowest lanes.
    pub latency_ns_max: Nanos,
    /// The range of the stalls' durations, and of the delays between a trigger and any other fault.
    pub stall_ns: (Nanos, Nanos),
    pub fault_kinds: Vec<ScenarioFaultKind>,
    /// The probability that a lane's first event triggers a fault.
    pub fault_percent: u64,
    pub faults_max: u64,
}

impl Features {
    pub fn draw(seed: u64) -> Self {
        let mut random = derive_random(seed, &[]);
        let focus =
            *random.pick(&[Focus::Commits, Focus::Commits, Focus::Reads, Focus::Leaders, Focus::Everything]);
        let focuses_on_commits = focus == Focus::Commits;
        let mut call_kinds =
            random_subset(&CallKind::COMMON, if focus == Focus::Everything { 30 } else { 8 }, &mut random);
        call_kinds.push(*random.pick(&CallKind::WRITERS));
        if matches!(focus, Focus::Reads | Focus::Leaders) {
            call_kinds.push(*random.pick(&CallKind::READERS));
        }
        // These have their own generator, so that the seeds in `.ci/planted.txt` keep their other features.
        let mut extras = derive_random(seed, &[4]);
        call_kinds.extend(random_subset(&CallKind::RARE, 6, &mut extras));
        // Such a call costs as much as dozens of scenarios.
        call_kinds.extend(extras.one_in(200).then_some(CallKind::ManyRangeDeletes));
        let has_small_limits = extras.percent(25);
        let mut unlocked = derive_random(seed, &[11]);
        let serves_unlocked_reads = unlocked.percent(30);
        call_kinds.extend((serves_unlocked_reads && unlocked.percent(50)).then_some(CallKind::UnlockedRace));
        call_kinds.extend(random_subset(&CallKind::ON_SNAPSHOTS, 8, &mut derive_random(seed, &[12])));
        let mut fault_kinds = random_subset(&ScenarioFaultKind::ALL, 35, &mut random);
        fault_kinds.push(*random.pick(&[
            ScenarioFaultKind::Stall,
            ScenarioFaultKind::Stall,
            ScenarioFaultKind::Loss,
        ]));
        let latency_ns_max = *random.pick(&[100 * US, 2 * MS, 30 * MS]);
        let stall_ns = match focus {
            Focus::Commits => (SEC, 8 * SEC),
            Focus::Reads | Focus::Leaders => (latency_ns_max, 64 * latency_ns_max),
            Focus::Everything => (MS, 8 * SEC),
        };
        Self {
            seed,
            focus,
            shards: random.between(2, 4) as u32,
            keys: *random.pick(if focuses_on_commits { &[3, 4, 8, 8] } else { &[2, 3, 4, 8] }),
            calls_per_client_max: if focuses_on_commits { 1 } else { random.between(1, 4) },
            clients: random.between(2, if focuses_on_commits { 3 } else { CLIENTS_MAX }),
            call_kinds,
            client_nodes: 1 + random.index(NODES),
            dropped_percent: *random.pick(&[0, 0, 0, 0, 30]),
            spread_ns: log_uniform(latency_ns_max, 64 * latency_ns_max, &mut random),
            long_percent: *random.pick(&[0, 0, 0, 50]),
            staging_percent: *random.pick(&[0, 50, 100, 100]),
            has_leases: random.percent(60),
            serves_unlocked_reads,
            has_small_limits,
            flushes_often: random.percent(20),
            watch_limits: match random.below(8) {
                0 => WatchLimits { buffer_bytes: 64 << random.below(8), ..WatchLimits::default() },
                1 => WatchLimits { keep_for_ns: SEC, ..WatchLimits::default() },
                _ => WatchLimits::default(),
            },
            drift_ppm: *random.pick(&[-4_900, 0, 4_900]),
            latency_ns_max,
            stall_ns,
            fault_kinds,
            fault_percent: *random.pick(if focus == Focus::Everything { &[3, 6, 12] } else { &[15, 30, 50] }),
            faults_max: random.between(2, 8),
        }
    }

    /// The time at which a client starts. A few come seconds later, and so meet the recoveries of the others.
    pub fn client_start_time(&self, client: u64) -> Nanos {
        let mut random = derive_random(self.seed, &[1, client]);
        let spread_ns = if random.percent(5) { 5 * SEC } else { self.spread_ns };
        // The first leaders need a few turns and writes to be elected.
        4 * self.latency_ns_max + random.below(spread_ns)
    }

    pub fn has_watches(&self) -> bool {
        self.call_kinds.contains(&CallKind::Watch)
    }
}

impl fmt::Display for Features {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { shards, keys, has_leases, drift_ppm, .. } = self;
        write!(f, "{shards} shards, {keys} keys, ")?;
        write!(f, "leases: {has_leases}, drift: {drift_ppm} ppm")
    }
}

/// Returns a generator that depends only on the seed and on `purpose`.
pub(super) fn derive_random(seed: u64, purpose: &[u64]) -> Random {
    let mut hash = Hash64::default();
    for &word in [seed].iter().chain(purpose) {
        hash.word(word);
    }
    Random::new(hash.get())
}

/// Draws a duration whose order of magnitude is uniformly distributed.
pub(super) fn log_uniform(low: Nanos, high: Nanos, random: &mut Random) -> Nanos {
    let floor = low << random.below(u64::from((high / low).ilog2()) + 1);
    random.between(floor, high.min(2 * floor))
}

fn random_subset<T: Copy>(all: &[T], percent: u64, random: &mut Random) -> Vec<T> {
    let mut subset = Vec::new();
    for &item in all {
        if random.percent(percent) {
            subset.push(item);
        }
    }
    subset
}
