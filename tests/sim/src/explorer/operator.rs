//! Injects the faults that change who owns keys, and repeats background tasks.
//!
//! A task may be delayed for arbitrarily long, and a leader starts it again until it succeeds. So any task may run at
//! any later time. That is most dangerous right after its keys have changed their owner, so the latest tasks are
//! repeated after each split, merge and change of leader.

use super::leader::Input;
use super::requests::DISCONNECTED;
use super::scheduler::{Lane, ScenarioFault, ScenarioFaultKind, Target};
use super::{Event, Explorer, NODES};
use crate::workload::transactions::{expiry, workload};
use crate::world::clock::MS;
use bytes::Bytes;
use floe_checker::random::Random;
use floe_shard::ownership::Frozen;
use floe_shard::transaction::TransactionRecovery;
use floe_shard::{Descriptor, ShardId, Split};
use std::collections::BTreeMap;

/// How many of the latest tasks are repeated.
const REPEATED_TASKS_MAX: usize = 6;
/// How often a split or a merge is ordered before it is given up.
const ATTEMPTS_MAX: u32 = 25;

/// A background task of a node.
#[derive(Clone)]
pub(super) enum Task {
    Recover(Vec<TransactionRecovery>),
    /// Starts to merge these neighbors.
    Freeze(Box<[Descriptor; 2]>),
    Absorb(Box<Frozen>),
}

/// A boundary between shards that should appear or disappear.
pub(super) enum BoundaryChange {
    Split(Bytes),
    Merge(Bytes),
}

pub(super) struct Operator {
    last_shard: u64,
    changes_in_progress: u64,
    /// All tasks so far, each with the shard and the node that started it.
    tasks: Vec<(ShardId, usize, Task)>,
    /// The highest range epoch that each shard has applied.
    epochs: BTreeMap<ShardId, u64>,
}

impl Operator {
    pub fn new(shards: &[Descriptor]) -> Self {
        Self {
            last_shard: shards.len() as u64,
            changes_in_progress: 0,
            tasks: Vec::new(),
            epochs: BTreeMap::new(),
        }
    }

    pub fn has_changes_in_progress(&self) -> bool {
        self.changes_in_progress > 0
    }
}

impl Task {
    fn kind(&self) -> &'static str {
        match self {
            Self::Recover(_) => "recovery task",
            Self::Freeze(_) | Self::Absorb(_) => "merge task",
        }
    }
}

impl Explorer {
    pub(super) fn inject_fault(&mut self, ScenarioFault { number, kind, target, mut random }: ScenarioFault) {
        // Usually pick the shard whose event was the trigger, because an operation is in progress there.
        let shards = Vec::from_iter(self.invariants.serving());
        let trigger = shards.iter().find(|shard| Target::Shard(shard.shard) == target && random.percent(70));
        let Some(descriptor) = trigger.or(shards.get(random.index(shards.len().max(1)))).copied().cloned()
        else {
            return;
        };
        let shard = descriptor.shard;
        let node = random.index(NODES);
        match kind {
            ScenarioFaultKind::LeaderChange if self.leaders[&shard].is_replaceable() => {
                self.scheduler.print_numbered(number, || {
                    format!("shard {} gets a new leader on node {}", shard.0, node + 1)
                });
                self.change_leader(shard, node, &mut random);
            }
            ScenarioFaultKind::CoordinatorCrash => {
                self.scheduler
                    .print_numbered(number, || format!("the coordinator of node {} crashes", node + 1));
                self.scheduler.count("crashes");
                self.nodes[node].crash(random);
            }
            ScenarioFaultKind::Split => {
                let count = self.features.keys;
                let keys = (0..count).map(|at| workload::key(at, count));
                let keys = keys.flat_map(|key| [key.to_bytes(), key.successor().to_bytes()]);
                let keys = keys.chain(expiry::keys().nth(1));
                let inside = Vec::from_iter(keys.filter(|key| descriptor.range.is_parted_by(key)));
                if !inside.is_empty() {
                    let key = random.pick(&inside).clone();
                    self.scheduler.print_numbered(number, || format!("split shard {} at {key:?}", shard.0));
                    self.start_boundary_change(BoundaryChange::Split(key));
                }
            }
            ScenarioFaultKind::Merge => {
                let range = descriptor.range;
                let key = if range.start.is_empty() { range.end } else { range.start };
                self.scheduler.print_numbered(number, || format!("merge the shards that meet at {key:?}"));
                self.start_boundary_change(BoundaryChange::Merge(key));
            }
            ScenarioFaultKind::RepeatTasks => {
                self.scheduler.print_numbered(number, || "repeat the latest tasks".into());
                self.repeat_tasks();
            }
            ScenarioFaultKind::LeaderChange | ScenarioFaultKind::Stall | ScenarioFaultKind::Loss => {}
        }
    }

    fn change_leader(&mut self, shard: ShardId, node: usize, random: &mut Random) {
        self.scheduler.count("leader changes");
        let machine = (self.machines)(shard);
        let leader = self.leaders.get_mut(&shard).expect("leaders are never removed");
        for id in leader.replace(self.scheduler.now(), &self.nodes[node], machine, random) {
            self.respond(id, Target::Shard(shard), DISCONNECTED);
        }
        self.request_turn(shard);
        self.repeat_tasks();
    }

    pub(super) fn start_boundary_change(&mut self, change: BoundaryChange) {
        self.operator.changes_in_progress += 1;
        self.advance_boundary_change(change, ATTEMPTS_MAX);
    }

    /// Orders a split or a merge repeatedly, until it is done or has no attempts left.
    pub(super) fn advance_boundary_change(&mut self, change: BoundaryChange, attempts_left: u32) {
        let is_ordered = attempts_left > 0
            && match &change {
                BoundaryChange::Split(key) => self.order_split(key),
                BoundaryChange::Merge(key) => self.order_merge(key),
            };
        if is_ordered {
            let retry = Event::BoundaryChange(change, attempts_left - 1);
            self.scheduler.schedule_at(self.scheduler.now() + 200 * MS, retry);
        } else {
            self.operator.changes_in_progress -= 1;
        }
    }

    /// Orders a split at `key`, as the placement driver would. Returns false if no serving shard can be split there.
    fn order_split(&mut self, key: &Bytes) -> bool {
        let Some(parent) = self.find_serving(|shard| shard.range.is_parted_by(key)) else { return false };
        self.operator.last_shard += 1;
        let child = ShardId(self.operator.last_shard);
        let split = Split { shard: parent.shard, range_epoch: parent.epoch.range, child, key: key.clone() };
        self.deliver(parent.shard, Input::Split(split));
        true
    }

    /// Starts to merge the two serving shards that meet at `key`. Returns false if there is no such pair.
    fn order_merge(&mut self, key: &Bytes) -> bool {
        if key.is_empty() {
            return false;
        }
        let Some(left) = self.find_serving(|shard| shard.range.end == key) else { return false };
        let Some(right) = self.find_serving(|shard| shard.range.start == key) else { return false };
        self.start_task(right.shard, 0, Task::Freeze([left, right].into()));
        true
    }

    fn find_serving(&self, is_wanted: impl Fn(&Descriptor) -> bool) -> Option<Descriptor> {
        self.invariants.serving().find(|shard| is_wanted(shard)).cloned()
    }

    pub(super) fn start_task(&mut self, shard: ShardId, node: usize, task: Task) {
        let counter = match task {
            Task::Recover(_) => "recoveries",
            Task::Freeze(_) | Task::Absorb(_) => "merge tasks",
        };
        self.scheduler.count(counter);
        self.operator.tasks.push((shard, node, task.clone()));
        self.scheduler.schedule_soon(Lane::of_shard(shard, task.kind()), Event::Task(node, task));
    }

    /// Repeats the latest tasks if the descriptor is new, and not just replayed by a new leader.
    pub(super) fn on_range_applied(&mut self, descriptor: &Descriptor) {
        let epoch = self.operator.epochs.entry(descriptor.shard).or_insert(1);
        if descriptor.epoch.range > *epoch {
            *epoch = descriptor.epoch.range;
            self.scheduler.count("range changes");
            self.scheduler.print(|| format!("shard {} now has {:?}", descriptor.shard.0, descriptor.range));
            self.repeat_tasks();
        }
    }

    /// Repeats the latest tasks of each kind, so that the retries of one merge do not displace all recoveries.
    fn repeat_tasks(&mut self) {
        for kind in ["recovery task", "merge task"] {
            let latest = self.operator.tasks.iter().rev().filter(|(.., task)| task.kind() == kind);
            for (shard, node, task) in latest.take(REPEATED_TASKS_MAX) {
                self.scheduler.schedule_soon(Lane::of_shard(*shard, kind), Event::Task(*node, task.clone()));
            }
        }
    }
}
