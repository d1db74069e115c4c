//! The calls of a scenario. Apart from the sweep, they are the random operations of the cluster simulator's clients,
//! with only one of those that follow a script.

use super::port::{ExplorerPort, PortEvent};
use super::scenario::{CLIENTS_MAX, Features, derive_random};
use super::{Explorer, NODES};
use crate::workload::transactions::workload::start;
use crate::workload::transactions::{
    ClientPort, buffering, calls, consumers, expiry, queue, rare, snapshot_calls, unlocked_reads, workload,
};
use crate::world::clock::{MS, SEC};
use bytes::Bytes;
use floe_core::expiry::{ExpiryTask, Sweep};
use floe_core::op::Op;
use floe_core::routing::port::Port;
use floe_core::routing::slot::Wait;
use floe_core::routing::task::spawn;
use floe_shard::KeyRange;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;

/// One in this many scenarios ends with many calls that contend for two keys. That costs as much as several scenarios.
const CONTENTION_ONE_IN: u64 = 50;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CallKind {
    /// One attempt at a transaction.
    Transaction,
    /// A call of `transact`, which retries and queues.
    RetriedTransaction,
    Batch,
    /// Appends to a queue, and consumes it.
    Queue,
    /// A get or a scan outside a transaction.
    Read,
    Snapshot,
    Watch,
    /// Writes rows, and renews one while they expire.
    Expiry,
    /// A transaction that reads its own writes, and undoes some of them.
    ReadOwnWrites,
    /// A read-only transaction on a snapshot.
    SnapshotTransaction,
    /// A batch with a mutation, for one shard.
    MutatingBatch,
    /// A transaction with up to thousands of range deletes.
    ManyRangeDeletes,
    /// A reader of old rows, which races with a commit.
    UnlockedRace,
    /// A call of `read`, which continues on snapshots after a conflict.
    RetriedRead,
    /// Calls of `snapshot_all` around a commit.
    SharedSnapshots,
    /// A transaction that reads a snapshot and writes.
    SnapshotWrite,
}

impl CallKind {
    pub const WRITERS: [Self; 3] = [Self::Transaction, Self::RetriedTransaction, Self::Batch];
    pub const READERS: [Self; 5] =
        [Self::Transaction, Self::Read, Self::Snapshot, Self::Snapshot, Self::Watch];
    pub const RARE: [Self; 3] = [Self::ReadOwnWrites, Self::SnapshotTransaction, Self::MutatingBatch];
    pub const ON_SNAPSHOTS: [Self; 3] = [Self::RetriedRead, Self::SharedSnapshots, Self::SnapshotWrite];
    pub const COMMON: [Self; 8] = [
        Self::Transaction,
        Self::RetriedTransaction,
        Self::Batch,
        Self::Queue,
        Self::Read,
        Self::Snapshot,
        Self::Watch,
        Self::Expiry,
    ];

    async fn run(self, number: u64, port: Arc<ExplorerPort>) {
        let client: Arc<dyn ClientPort> = port.clone();
        match self {
            Self::Transaction => client.transact().await,
            Self::RetriedTransaction => calls::any(client).await,
            Self::Batch => client.write_cross_shard_batch().await,
            Self::Queue => queue::any(client).await,
            Self::Read => {
                for _ in 0..3 {
                    client.read_outside_transaction().await;
                }
            }
            Self::Snapshot if client.below(2) == 0 => client.snapshot(KeyRange::all()).await,
            Self::Snapshot => client.snapshot(client.any_range(8)).await,
            Self::Watch => {
                _ = consumers::follow(client.clone(), number as usize, client.below(3 * SEC)).await
            }
            Self::Expiry => expire(port).await,
            Self::ReadOwnWrites => buffering::transact(client).await,
            Self::SnapshotTransaction => rare::read_snapshot(client).await,
            Self::MutatingBatch => rare::write_mutating_batch(client).await,
            Self::ManyRangeDeletes => rare::delete_many_ranges(client).await,
            Self::UnlockedRace => unlocked_reads::race(client).await,
            Self::RetriedRead => snapshot_calls::read(client).await,
            Self::SharedSnapshots => snapshot_calls::share(client).await,
            Self::SnapshotWrite => snapshot_calls::read_and_write(client).await,
        }
    }
}

impl Explorer {
    /// Starts a client. Each of its calls begins as soon as the previous one has ended, and so must see what that
    /// wrote.
    pub(super) fn start_client(&mut self, number: u64) {
        let mut random = derive_random(self.features.seed, &[3, number]);
        let count = random.between(1, self.features.calls_per_client_max);
        let kinds = Vec::from_iter((0..count).map(|_| *random.pick(&self.features.call_kinds)));
        let node = random.index(self.features.client_nodes);
        self.scheduler.print_numbered(number, || format!("a client of node {} calls {kinds:?}", node + 1));
        let port = self.nodes[node].port.fork(random);
        let Features { dropped_percent, latency_ns_max, .. } = self.features;
        self.spawn_client(async move {
            for kind in kinds {
                let call = kind.run(number, port.clone());
                if port.random() % 100 < dropped_percent {
                    drop_after(call, port.sleep(port.random() % (4 * latency_ns_max))).await;
                } else {
                    call.await;
                }
            }
        });
    }

    /// Begins the calls that must succeed once the faults are over.
    pub(super) fn begin_final_calls(&mut self) {
        let mut random = derive_random(self.features.seed, &[3, CLIENTS_MAX]);
        let has_contention = random.one_in(CONTENTION_ONE_IN);
        let port: Arc<dyn ClientPort> = self.nodes[random.index(NODES)].port.fork(random);
        self.running_clients += 1;
        self.spawn_client(async move {
            workload::write_both_ends(port.clone(), false).await;
            if has_contention {
                calls::contend_for_two_keys(port.clone()).await;
            }
            let consumers = Vec::from_iter(port.checkers().mirrors.keys().copied());
            for consumer in consumers {
                catch_up(&port, consumer).await;
            }
        });
    }

    fn spawn_client(&self, calls: impl Future<Output = ()> + Send + 'static) {
        let shared = self.shared.clone();
        spawn(async move {
            calls.await;
            shared.push(PortEvent::ClientEnded);
        });
    }
}

/// Runs a call, but drops it as soon as `timer` fires.
async fn drop_after(call: impl Future<Output = ()>, timer: Wait) {
    let mut call = pin!(call);
    let mut timer = pin!(timer);
    poll_fn(|context| match timer.as_mut().poll(context) {
        Poll::Ready(_) => Poll::Ready(()),
        Poll::Pending => call.as_mut().poll(context),
    })
    .await;
}

/// Resumes a watch until it has caught up. That may take a few tries, because a late `Prepare` can still lock its keys.
async fn catch_up(port: &Arc<dyn ClientPort>, consumer: usize) {
    for _ in 0..20 {
        if consumers::follow(port.clone(), consumer, SEC / 4).await {
            return;
        }
    }
    port.checkers().fail("watch catches up", format!("consumer {consumer} has not caught up"));
}

/// Writes two rows, and sweeps them while it writes one of them again.
async fn expire(port: Arc<ExplorerPort>) {
    let mut through = 0;
    for key in expiry::keys().take(2) {
        through = through.max(put(&*port, key).await.unwrap_or(0));
    }
    let writer: Arc<dyn ClientPort> = port.clone();
    let renewal = start(async move {
        writer.sleep(writer.below((MS / 16) << writer.below(10))).await;
        let key = expiry::keys().nth(writer.below(2) as usize).expect("there are two keys");
        put(&*writer, key).await;
    });
    port.shared.allow_sweep(through);
    let sweep = Arc::new(Sweep::new(through, 2));
    let span = KeyRange::prefix(expiry::PREFIX.into()).into();
    ExpiryTask::Slice(span, Arc::downgrade(&sweep)).run(port).await;
    renewal.await;
}

/// Puts a row, and returns its version if that succeeds.
async fn put(port: &dyn Port, key: Bytes) -> Option<u64> {
    let deadline = port.now() + SEC;
    let route = port.routing_table().map().locate(&key)?.route();
    let command = floe_shard::encode_put(route.range_epoch, &key, b"expires")
        .expect("the row is within the size limits");
    port.send(Op::Write { shard: route.shard, command }, deadline).await.version()
}
