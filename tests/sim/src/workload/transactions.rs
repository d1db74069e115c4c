//! Runs transactions, cross-shard snapshots, watches and expiry in the simulator.
//!
//! The coordinator and the client's `Transaction` are the production async code. They reach the cluster and the
//! clock only through a `Port`, which `port.rs` implements on top of the event queue. The transactions' keys are
//! interleaved with those of the plain clients.
//!
//! | module | purpose |
//! |---|---|
//! | `client_port.rs` | what the operations need from a harness; the explorer runs most of them too |
//! | `workload.rs` | the random mix of operations |
//! | `calls.rs` | whole `transact` calls, which retry and queue for contended keys |
//! | `buffering.rs` | transactions that read their own writes, and undo some |
//! | `rare.rs` | transactions on snapshots, batches with mutations, and thousands of range deletes |
//! | `snapshot_calls.rs` | `read`, `snapshot_all`, and transactions that read a snapshot and write |
//! | `snapshot_load.rs` | many such calls at once, none of which may time out in a healthy cluster |
//! | `backups.rs` | a backup's checkpoints, which must outlast restarts |
//! | `races.rs` | interleavings that each target one rule |
//! | `unlocked_reads.rs` | such interleavings for rows that are old enough to be read from views |
//! | `staging.rs` | follows commits in one round, and disturbs some of them |
//! | `queue.rs` | appends with versionstamped keys |
//! | `consumers.rs`, `keeping_up.rs` | consumers of watches |
//! | `expiry.rs` | rows with a TTL |

mod backups;
pub(crate) mod buffering;
pub(crate) mod calls;
mod client_port;
pub(crate) mod consumers;
pub(crate) mod expiry;
mod keeping_up;
mod port;
pub(crate) mod queue;
mod races;
pub(crate) mod rare;
pub(crate) mod snapshot_calls;
mod snapshot_load;
mod staging;
pub(crate) mod unlocked_reads;
pub(crate) mod workload;

pub(crate) use self::client_port::{Checkers, ClientPort, ClientState};
use self::port::{Job, SimPort, TransactionHarness};
use self::snapshot_load::SnapshotLoad;
use crate::checker::Violation;
use crate::cluster::Cluster;
use crate::plan::RunPlan;
use crate::workload::Traffic;
use crate::workload::client::{Call, ClientId};
use crate::workload::transactions::consumers::observe_gap_causes;
use crate::world::World;
use crate::world::clock::{MS, SEC};
use crate::world::event::Event;
use crate::world::machine::{Applied, Machine};
use bytes::Bytes;
use floe_core::merge;
use floe_core::op::Response;
use floe_core::routing::port::Port;
use floe_core::routing::slot::Slot;
use floe_core::routing::task::spawn;
use floe_core::seam::{BackgroundTask, StartReport};
use floe_core::transaction::Coordinator;
use floe_core::views::held_views::HELD_NS_MAX;
use floe_shard::transaction::RecoveryKind;
use floe_shard::{Descriptor, LeaderRequest, UnknownReason};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// The client ids under which the requests of transactions wait at cores.
pub(crate) const TRANSACTION_CLIENTS: Range<ClientId> = 1 << 24..1 << 31;
const CLIENTS: u64 = 10;

#[derive(Default)]
pub(crate) struct Transactions {
    /// `None` if the run has no transactions.
    harness: Option<TransactionHarness>,
    jobs: BTreeMap<ClientId, Job>,
    awaited: BTreeMap<ClientId, Arc<Slot>>,
    numbers: ClientId,
    /// The coordinator of each node's most recently started process, with its incarnation and port.
    coordinators: BTreeMap<usize, (u64, Arc<Coordinator>, Arc<SimPort>)>,
    /// The number of client operations in flight.
    in_flight: u64,
}

impl Transactions {
    pub(crate) fn new(plan: &RunPlan, mut foreign_keys: Vec<Bytes>) -> Self {
        if plan.has_watches() {
            foreign_keys.extend(expiry::keys());
        }
        foreign_keys.sort();
        let harness = plan.load.has_transactions.then(|| TransactionHarness::new(plan, foreign_keys));
        Self { harness, ..Self::default() }
    }

    fn next_number(&mut self) -> ClientId {
        self.numbers += 1;
        TRANSACTION_CLIENTS.start + self.numbers
    }

    fn coordinator(&self, world: &World, node: usize) -> Option<Arc<Coordinator>> {
        let (incarnation, coordinator, _) = self.coordinators.get(&node)?;
        (world.nodes[node].process.is_some() && world.nodes[node].incarnation == *incarnation)
            .then(|| coordinator.clone())
    }

    fn run_task(&self, world: &mut World, node: usize, task: BackgroundTask, harness: &TransactionHarness) {
        let Some(task) = world.nodes[node].run_checkpoint_task(task) else { return };
        let Some(coordinator) = self.coordinator(world, node) else { return };
        let port = self.coordinators[&node].2.clone();
        match task {
            BackgroundTask::Recover(recoveries) => {
                world.rare_events.overdue_parts +=
                    recoveries.iter().filter(|recovery| recovery.kind != RecoveryKind::Record).count() as u64;
                // A task may be delayed for any length of time, so repeat some after splits and merges have had a
                // chance.
                if world.faults_enabled && world.random.percent(20) {
                    let resolver = coordinator.resolver.clone();
                    let late = recoveries.clone();
                    harness.after(world.random.below(6 * SEC), move |_| resolver.recover(late));
                }
                coordinator.resolver.recover(recoveries);
            }
            BackgroundTask::Expiry(task) => spawn(task.run(port)),
            BackgroundTask::Merge(order) => spawn(merge::freeze(port, order)),
            BackgroundTask::Absorb(frozen) => {
                // Also send a late duplicate, as a leader would that was partitioned for a long time.
                let late = frozen.clone();
                let late_port = port.clone();
                harness.after(world.random.below(3 * SEC), move |_| spawn(merge::absorb(late_port, late)));
                spawn(merge::absorb(port, frozen));
            }
            BackgroundTask::SaveCheckpoint(..)
            | BackgroundTask::RemoveCheckpoint(_)
            | BackgroundTask::SaveCheckpointUse => {
                unreachable!("only nodes with the real store participate in backups")
            }
        }
    }

    /// Sends a put to a node, and ignores its outcome.
    pub(crate) fn put_without_waiting(
        &mut self,
        world: &mut World,
        node: usize,
        shard: &Descriptor,
        key: &[u8],
    ) {
        let command = floe_shard::encode_put(shard.epoch.range, key, b"unawaited")
            .expect("the command is within the size limits");
        let number = self.next_number();
        self.awaited.insert(number, Slot::new());
        let request = floe_core::op::Op::Write { shard: shard.shard, command };
        world.send_to_core(number, node, Call { request, timeout_ns: 100 * MS });
    }
}

impl Cluster {
    /// Runs code that may wake the transactions' futures, and then schedules the jobs that they have requested.
    fn with_harness(&mut self, run: impl FnOnce(&mut Self, &TransactionHarness)) {
        let Some(harness) = self.transactions.harness.clone() else { return };
        harness.set_time(self);
        run(self, &harness);
        let mut shared = harness.lock();
        for (after, job) in shared.jobs.drain(..) {
            let number = self.transactions.next_number();
            self.transactions.jobs.insert(number, job);
            self.world.queue.after(after, Event::Job(number));
        }
        self.world.rare_events.expired_rows = shared.expired_rows;
        let mut checkers = harness.checkers();
        self.world.rare_events.commits = checkers.committed.moment() as u64;
        self.world.rare_events.snapshots = checkers.snapshots;
        self.world.rare_events.snapshot_calls = checkers.snapshot_calls;
        self.world.rare_events.events = checkers.events;
        if let Some(violation) = checkers.committed.violation.take() {
            self.world.record_violation(violation);
        }
    }

    pub(crate) fn run_job(&mut self, number: ClientId) {
        let job = self.transactions.jobs.remove(&number).expect("the job has not run yet");
        self.with_harness(|cluster, _| job(cluster));
    }

    pub(crate) fn start_coordinator(&mut self, node: usize, start: &StartReport) {
        self.with_harness(|cluster, harness| {
            let incarnation = cluster.world.nodes[node].incarnation;
            let port = Arc::new(SimPort::of_coordinator(harness, cluster, node));
            let coordinator =
                Coordinator::new(port.clone(), start.store_uuid, start.boot_epoch, Arc::default());
            cluster.transactions.coordinators.insert(node, (incarnation, coordinator, port));
        });
    }

    /// Reports the commands that a core's step has applied to the checkers, and runs the core's background tasks.
    pub(crate) fn observe_transactions(&mut self, node: usize, tasks: Vec<BackgroundTask>) {
        let applied = self.world.nodes[node].disk.machine_files.take_applied();
        self.with_harness(|cluster, harness| {
            for (version, state) in cluster.disaster.take_released(&cluster.world, node) {
                // The history is complete only while watches run.
                let may_change =
                    |key: &[u8]| !runs_watches(&cluster.world) || cluster.disaster.is_listed(key);
                harness.on_released(cluster.now(), version, &state, may_change);
            }
            // Lost nodes that return have a divergent history, which no client sees.
            let is_lost = cluster.world.disaster_phase.returned.contains(&node);
            for Applied { shard, version: index, puts, range, rows } in applied {
                let is_first = !is_lost
                    && cluster
                        .workload
                        .clients
                        .durability
                        .reached
                        .get_or_insert_default()
                        .insert((shard, index));
                if is_first && runs_watches(&cluster.world) && !cluster.disaster.is_rolling_back(shard) {
                    harness.on_written(cluster.now(), index, &range, &*rows);
                }
                for (writer, key) in puts {
                    harness.checkers().committed.on_applied(writer, key, index);
                }
            }
            if cluster.world.plan.has_watches() {
                observe_gap_causes(&cluster.world, node, &mut harness.checkers().gap_causes);
            }
            for task in tasks {
                cluster.transactions.run_task(&mut cluster.world, node, task, harness);
            }
        });
    }

    /// Waits for the operations that began before a loss of nodes, and tells the checker that their writes may be
    /// undone.
    pub(crate) fn mark_transactions_in_doubt(&mut self) -> Result<(), Violation> {
        if !self.run_until(60 * SEC, |cluster| cluster.transactions.in_flight == 0)? {
            return Err(Violation::new("one response", "transactions outlast their deadlines after a loss"));
        }
        // A coordinator may keep working for this long after its client's connection has broken.
        self.run_for(3 * SEC)?;
        self.with_harness(|_, harness| {
            // A recovery may undo what a shared snapshot shows, so the later calls belong to new clients.
            let shared_clients = std::mem::take(&mut harness.checkers().shared_clients);
            drop(shared_clients);
            let keys = harness.checkers().keys;
            harness.checkers().committed.on_loss((0..keys).map(|at| workload::key(at, keys).to_bytes()));
        });
        Ok(())
    }

    /// Keeps the transactions' range deletes away from these keys from now on.
    pub(crate) fn exclude_from_range_deletes(
        &mut self,
        keys: impl Iterator<Item = crate::operator::disaster::Key>,
    ) {
        self.with_harness(|_, harness| {
            let foreign = &mut harness.checkers().foreign_keys;
            foreign.extend(keys.map(|key| Bytes::copy_from_slice(&key)));
            foreign.sort();
        });
    }

    /// Sends a single attempt of a put for the disaster phase, and checks its version if it is acknowledged.
    pub(crate) fn put_disaster_row(&mut self, key: crate::operator::disaster::Key) {
        let floor = self.disaster.highest_version(&key);
        let put = move |port: Arc<SimPort>| async move {
            let Some((shard, epoch)) = port
                .routing_table()
                .map()
                .locate(&key)
                .map(|descriptor| (descriptor.shard, descriptor.epoch.range))
            else {
                return;
            };
            let command =
                floe_shard::encode_put(epoch, &key, b"last").expect("the command is within the size limits");
            if let Response::Written { version } =
                port.send(floe_core::op::Op::Write { shard, command }, port.now() + SEC).await
            {
                port.harness.after(0, move |cluster| {
                    cluster.disaster.on_put_acknowledged(&mut cluster.world, key, shard, version, floor)
                });
            }
        };
        self.spawn_operation(put, |_| {});
    }

    /// Asks the shard that has this key once to raise its versions, as a restore does.
    pub(crate) fn raise_versions_at(&mut self, key: crate::operator::disaster::Key, floor: u64) {
        let raise = move |port: Arc<SimPort>| async move {
            let Some(route) = port.routing_table().map().locate(&key).map(|descriptor| descriptor.route())
            else {
                return;
            };
            let request = floe_core::op::Op::Leader(route, LeaderRequest::RaiseVersions(floor).into());
            port.send(request, port.now() + SEC).await;
        };
        self.spawn_operation(raise, |_| {});
    }

    /// Handles the response to a transaction's request. `None` means that the node has died.
    pub(crate) fn on_transaction_response(&mut self, number: ClientId, answer: Option<Response>) {
        let answer = answer.unwrap_or(Response::Unknown(UnknownReason::Disconnected));
        self.with_harness(|cluster, _| {
            cluster
                .transactions
                .awaited
                .remove(&number)
                .expect("the request is waiting for a response")
                .answer(answer);
        });
    }

    pub(crate) fn start_transactions(&mut self) {
        self.with_harness(|cluster, harness| {
            for client in 0..CLIENTS {
                harness.after(client * MS, Self::next_operation);
            }
            if runs_watches(&cluster.world) {
                for consumer in 0..consumers::CONSUMERS {
                    harness.after(MS, move |cluster| cluster.consume(consumer));
                }
                for key in expiry::keys() {
                    harness
                        .after(cluster.world.random.below(SEC), |cluster| cluster.rewrite_expiring_row(key));
                }
            }
        });
    }

    fn next_operation(&mut self) {
        if self.workload.traffic == Traffic::Load {
            let longest = *self.world.random.pick(&[MS, 20 * MS, 100 * MS]);
            let pause = self.world.random.below(longest);
            self.spawn_operation(
                |port| workload::any(port),
                move |harness| harness.after(pause, Self::next_operation),
            );
        }
    }

    /// Begins a client operation, if any node is serving. `then` runs afterwards in either case.
    fn spawn_operation<F: Future<Output = ()> + Send + 'static>(
        &mut self,
        operation: impl FnOnce(Arc<SimPort>) -> F,
        then: impl FnOnce(&TransactionHarness) + Send + 'static,
    ) {
        self.transactions.in_flight += 1;
        self.with_harness(|cluster, harness| {
            let operation = SimPort::of_client(harness, cluster).map(Arc::new).map(operation);
            let harness = harness.clone();
            spawn(async move {
                if let Some(operation) = operation {
                    operation.await;
                }
                harness.after(0, |cluster| cluster.transactions.in_flight -= 1);
                then(&harness);
            });
        });
    }

    /// Checks transactions after healing. All lock tables must drain without help from any client. Conflicting
    /// transactions must then all finish, and their reads must see everything that has committed.
    pub(crate) fn require_transactions_finished(&mut self) -> Result<(), Violation> {
        if self.transactions.harness.is_none() {
            return Ok(());
        }
        if runs_watches(&self.world) {
            self.require_expiry()?;
            self.require_no_locks()?;
            self.require_no_gaps()?;
            // Let the last watch polls end. That stops the recording of changes, which wakes quiet groups.
            self.run_for(floe_shard::PARKED_NS_MAX + SEC)?;
        }
        self.require_no_locks()?;
        for client in 0..2 {
            self.spawn_operation(|port| workload::write_both_ends(port, client % 2 == 0), |_| {});
        }
        self.require_no_locks()?;
        self.spawn_operation(|port| calls::contend_for_two_keys(port), |_| {});
        self.require_no_locks()?;
        self.require_timely_snapshots(SnapshotLoad::AFTER_HEALING)?;
        if self.world.plan.is_combined && !self.world.disaster_phase.has_begun {
            // A snapshot whose release was lost would share the budget, which then ends the larger of the two.
            self.run_until(2 * HELD_NS_MAX, |cluster| !holds_snapshots(&cluster.world))?;
            self.spawn_operation(|port| workload::renewed_snapshot(port), |_| {});
            self.require_no_locks()?;
        }
        self.spawn_operation(|port| races::run_without_other_writers(port), |_| {});
        self.require_no_locks()?;
        if self.world.plan.uses_shortcuts && !self.world.disaster_phase.has_begun {
            for script in staging::CommitScript::SCRIPTED {
                if script == staging::CommitScript::LateForget && !self.world.plan.merges {
                    continue;
                }
                self.spawn_operation(|port| script.run(port), |_| {});
                self.require_no_locks()?;
            }
        }
        if self.world.plan.machine == Machine::RealStore
            && self.world.plan.allows_unknown_outcomes
            && !self.world.disaster_phase.has_begun
        {
            self.require_durable_backup()?;
        }
        Ok(())
    }

    /// Waits until no operation is in flight and no replica holds a lock.
    pub(crate) fn require_no_locks(&mut self) -> Result<(), Violation> {
        // A removed replica may keep its lock table until it learns of its removal.
        let locked = |cluster: &Self| {
            Vec::from_iter(
                cluster
                    .world
                    .multi_rafts()
                    .map(|(node, multi)| (node.id, multi.lock_stats()))
                    .filter(|(_, stats)| stats.table_bytes + stats.optimistic_bytes > 0),
            )
        };
        // A read that timed out, or whose release was lost, leaves an optimistic lock for 40 s. That can happen at the
        // very end of an operation, so the operations and the locks each have their own 50 s.
        let (mut busy_steps, mut idle_steps) = (0, 0);
        while busy_steps.max(idle_steps) < 500 {
            self.run_for(SEC / 10)?;
            if self.transactions.in_flight > 0 || !self.transactions.jobs.is_empty() {
                busy_steps += 1;
            } else if locked(self).is_empty() {
                return Ok(());
            } else {
                idle_steps += 1;
            }
        }
        Err(Violation::new(
            "locks are released",
            format!("{} operations are in flight; {:?}", self.transactions.in_flight, locked(self)),
        ))
    }
}

/// Whether consumers watch ranges and rows expire. Only combined runs continue these during the disaster phase.
fn runs_watches(world: &World) -> bool {
    world.plan.has_watches() && (world.plan.is_combined || !world.disaster_phase.has_begun)
}

/// Whether any node holds views for a snapshot across shards.
fn holds_snapshots(world: &World) -> bool {
    let mut processes = world.nodes.iter().flat_map(|node| &node.process);
    processes.any(|process| process.cores[0].metrics.snapshots_held.load(Relaxed) > 0)
}
