//! [`Scheduler`] owns every pending request, response, timer, job and task, and decides their order.
//!
//! It follows Burckhardt et al., "A Randomized Scheduler with Probabilistic Guarantees of Finding Bugs": give all
//! threads random priorities, and lower the running thread's at a few random points. Here the threads are *lanes*, such
//! as "all `Resolve` requests to shard 2". Timers recur, so a lane with the lowest priority would never run. A priority
//! is therefore a latency, and lowering it *stalls* the lane for a random time while everything else continues.
//!
//! The same random points trigger all other faults, so these occur in the middle of a protocol. A lane's later
//! events are less likely to trigger one, or else retries and timers would get them all.

use super::scenario::{CLIENTS_MAX, Features, Focus, NUMBER_LIMIT, Scenario, derive_random, log_uniform};
use super::{Counts, Event};
use crate::record::hash::{Hash64, hash_bytes};
use crate::world::clock::{MS, Queue, US};
use floe_checker::random::Random;
use floe_raft::Nanos;
use floe_shard::ShardId;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// Where an event happens.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Target {
    Shard(ShardId),
    Node(usize),
}

/// The events of one kind at one target.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Lane {
    pub target: Target,
    /// This text also seeds the lane's generator, so changing it changes every run.
    pub kind: &'static str,
    pub is_response: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ScenarioFaultKind {
    /// Events wait.
    Stall,
    /// Messages are lost, and other events wait.
    Loss,
    LeaderChange,
    /// A node's coordinator and background tasks die, and a new coordinator starts.
    CoordinatorCrash,
    Split,
    Merge,
    /// Recent background tasks run again.
    RepeatTasks,
}

impl ScenarioFaultKind {
    pub const ALL: [Self; 7] = [
        Self::Stall,
        Self::Loss,
        Self::LeaderChange,
        Self::CoordinatorCrash,
        Self::Split,
        Self::Merge,
        Self::RepeatTasks,
    ];
}

/// A fault that the explorer has to carry out.
pub(super) struct ScenarioFault {
    pub number: u64,
    pub kind: ScenarioFaultKind,
    /// The target of the event that has triggered it.
    pub target: Target,
    pub random: Random,
}

/// Which events a stall or a loss affects, in addition to the one that has triggered it.
#[derive(Clone, Copy, Debug)]
enum Scope {
    Event,
    Lane,
    Target,
    Kind,
}

struct Stall {
    lane: Lane,
    scope: Scope,
    from: Nanos,
    until: Nanos,
    is_loss: bool,
}

struct LaneState {
    random: Random,
    latency_ns: Nanos,
    events: u64,
}

pub(super) struct Scheduler {
    scenario: Scenario,
    queue: Queue<Event>,
    lanes: BTreeMap<Lane, LaneState>,
    stalls: Vec<Stall>,
    latency_ns_max: Nanos,
    focus: Focus,
    stall_ns: (Nanos, Nanos),
    fault_kinds: Vec<ScenarioFaultKind>,
    fault_percent: u64,
    faults_left: u64,
    /// The end of the last stall, or the time of the last other fault.
    faults_end_at: Nanos,
    hash: Hash64,
    /// The lines that were printed since the last fault.
    printed: BTreeSet<String>,
    pub counts: Counts,
}

impl Scheduler {
    pub fn new(scenario: &Scenario, features: &Features) -> Self {
        Self {
            scenario: scenario.clone(),
            queue: Queue::default(),
            lanes: BTreeMap::new(),
            stalls: Vec::new(),
            latency_ns_max: features.latency_ns_max,
            focus: features.focus,
            stall_ns: features.stall_ns,
            fault_kinds: features.fault_kinds.clone(),
            fault_percent: features.fault_percent,
            faults_left: features.faults_max,
            faults_end_at: 0,
            hash: Hash64::default(),
            printed: BTreeSet::new(),
            counts: Counts::new(),
        }
    }

    pub fn now(&self) -> Nanos {
        self.queue.now()
    }

    pub fn pop(&mut self) -> Option<Event> {
        let event = self.queue.pop()?;
        self.hash.word(self.queue.now());
        Some(event)
    }

    /// The hash of the times of all events so far. Any difference between two runs soon changes one of them.
    pub fn hash(&self) -> u64 {
        self.hash.get()
    }

    /// Schedules an event that no fault can affect.
    pub fn schedule_at(&mut self, at: Nanos, event: Event) {
        self.queue.at(at, event);
    }

    /// Schedules an event that may be delayed.
    pub fn schedule_soon(&mut self, lane: Lane, event: Event) {
        self.schedule_timer(lane, self.now(), event);
    }

    /// Schedules an event that is due at a given time, but may be delayed.
    pub fn schedule_timer(&mut self, lane: Lane, due: Nanos, event: Event) {
        let (at, _) = self.draw_delivery(lane, due.max(self.now()), false);
        self.queue.at(at, event);
    }

    /// Schedules a message. If it is lost, `if_lost` takes its place.
    pub fn schedule_message(&mut self, lane: Lane, event: Event, if_lost: Event) {
        let (at, is_lost) = self.draw_delivery(lane, self.now(), true);
        self.queue.at(at, if is_lost { if_lost } else { event });
    }

    /// Returns when an event happens, and whether it is lost.
    fn draw_delivery(&mut self, lane: Lane, due: Nanos, is_message: bool) -> (Nanos, bool) {
        let state = self.lanes.entry(lane).or_insert_with(|| {
            let mut random = derive_random(self.scenario.seed, &lane.seed_words());
            let latency_ns = log_uniform(self.latency_ns_max / 64, self.latency_ns_max, &mut random);
            LaneState { random, latency_ns, events: 0 }
        });
        state.events += 1;
        let latency_ns = US + state.random.skewed(state.latency_ns.min(self.latency_ns_max) / 2);
        let is_trigger = state.random.below(100 * state.events) < self.fault_percent
            && self.faults_left > 0
            && [Focus::Everything, lane.focus(is_message)].contains(&self.focus);
        let random = is_trigger.then(|| state.random.fork());

        let triggered_stall = random.and_then(|random| self.draw_fault(lane, due, random));
        let mut at = due;
        for (index, stall) in self.stalls.iter().enumerate() {
            if Some(index) == triggered_stall || stall.affects(lane, due) {
                if stall.is_loss && is_message {
                    return (due + latency_ns, true);
                }
                at = at.max(stall.until);
            }
        }
        (at + latency_ns, false)
    }

    /// Draws a fault. Returns its index if it is a stall or a loss.
    fn draw_fault(&mut self, lane: Lane, due: Nanos, mut random: Random) -> Option<usize> {
        // A fault that is left out still counts, so that shrinking does not make room for new ones.
        self.faults_left -= 1;
        let number = random.between(CLIENTS_MAX, NUMBER_LIMIT - 1);
        if !self.scenario.includes(number) {
            return None;
        }
        let kind = *random.pick(&self.fault_kinds);
        let (shortest_ns, longest_ns) = self.stall_ns;
        if !matches!(kind, ScenarioFaultKind::Stall | ScenarioFaultKind::Loss) {
            let delay_ns = log_uniform(self.latency_ns_max / 8, longest_ns / 2, &mut random);
            self.faults_end_at = self.faults_end_at.max(due + delay_ns + 1);
            let fault = ScenarioFault { number, kind, target: lane.target, random };
            self.queue.at(due + delay_ns, Event::Fault(fault));
            self.queue.at(due + delay_ns + 1, Event::AdvanceClock);
            return None;
        }

        let until = due + log_uniform(shortest_ns, longest_ns, &mut random);
        let scope =
            *random.pick(&[Scope::Event, Scope::Event, Scope::Lane, Scope::Lane, Scope::Target, Scope::Kind]);
        let stall = Stall { lane, scope, from: due, until, is_loss: kind == ScenarioFaultKind::Loss };
        self.count(if stall.is_loss { "losses" } else { "stalls" });
        self.print_numbered(number, || stall.to_string());
        self.faults_end_at = self.faults_end_at.max(until);
        self.queue.at(until, Event::AdvanceClock);
        self.stalls.push(stall);
        Some(self.stalls.len() - 1)
    }

    pub fn faults_end_at(&self) -> Nanos {
        self.faults_end_at
    }

    pub fn has_active_fault(&self) -> bool {
        self.now() < self.faults_end_at
    }

    /// Draws no further faults, and makes all lanes fast.
    pub fn stop_faults(&mut self) {
        self.faults_left = 0;
        self.latency_ns_max = 100 * US;
        self.printed.clear();
        self.print(|| "the faults are over".into());
    }

    pub fn count(&mut self, name: &'static str) {
        *self.counts.entry(name).or_default() += 1;
    }

    /// Prints a client or a fault with its number.
    pub fn print_numbered(&mut self, number: u64, line: impl FnOnce() -> String) {
        self.printed.clear();
        self.print(|| format!("#{number}: {}", line()));
    }

    /// Prints a step, unless it only repeats one since the last fault.
    pub fn print(&mut self, line: impl FnOnce() -> String) {
        if self.scenario.prints {
            let line = line();
            if !self.printed.contains(&line) {
                println!("{:>10.3} ms  {line}", self.now() as f64 / MS as f64);
                self.printed.insert(line);
            }
        }
    }
}

impl Lane {
    pub fn of_shard(shard: ShardId, kind: &'static str) -> Self {
        Self { target: Target::Shard(shard), kind, is_response: false }
    }

    pub fn of_node(node: usize, kind: &'static str) -> Self {
        Self { target: Target::Node(node), kind, is_response: false }
    }

    fn focus(self, is_message: bool) -> Focus {
        match self.kind {
            "Prepare" | "Stage" | "Commit" | "Resolve" | "CheckStatus" | "Decide" | "Forget" => {
                Focus::Commits
            }
            _ if is_message => Focus::Reads,
            _ => Focus::Leaders,
        }
    }

    fn seed_words(self) -> [u64; 3] {
        let target = match self.target {
            Target::Shard(shard) => shard.0,
            Target::Node(node) => !(node as u64),
        };
        [target, hash_bytes(self.kind.as_bytes()), self.is_response.into()]
    }
}

impl Stall {
    fn affects(&self, lane: Lane, due: Nanos) -> bool {
        let is_in_scope = match self.scope {
            Scope::Event => false,
            Scope::Lane => lane == self.lane,
            Scope::Target => lane.target == self.lane.target,
            Scope::Kind => (lane.kind, lane.is_response) == (self.lane.kind, self.lane.is_response),
        };
        is_in_scope && (self.from..self.until).contains(&due)
    }
}

impl fmt::Display for Stall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Lane { target, kind, is_response } = self.lane;
        let response = if is_response { "response to " } else { "" };
        f.write_str(if self.is_loss { "lose " } else { "stall " })?;
        match self.scope {
            Scope::Event => write!(f, "the next {response}{kind} at {target}"),
            Scope::Lane => write!(f, "every {response}{kind} at {target}"),
            Scope::Target => write!(f, "everything at {target}"),
            Scope::Kind => write!(f, "every {response}{kind}"),
        }?;
        write!(f, " until {} ms", self.until / MS)
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Shard(shard) => write!(f, "shard {}", shard.0),
            Self::Node(node) => write!(f, "node {}", node + 1),
        }
    }
}
