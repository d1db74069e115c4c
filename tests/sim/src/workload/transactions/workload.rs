//! The random operations of the transaction clients. Each reports its reads, writes and outcome to the checker in
//! `checker/transactions.rs`. Every eighth key is a counter.

use super::ClientPort;
use super::{calls, queue, races, rare, snapshot_calls};
use crate::checker::transactions::{Reads, Rows};
use crate::world::clock::{MS, SEC};
use bytes::Bytes;
use floe_core::error::{CommitOutcome, TransactError};
use floe_core::op::{HeldView, HolderRequest, Op, Response};
use floe_core::routing::once::ClientSession;
use floe_core::routing::slot::{Slot, Wait};
use floe_core::routing::task::spawn;
use floe_core::scan_options::ScanOptions;
use floe_core::transaction::{AppendedKey, Caller, RECHECKED_ROWS_MAX, Transaction, commit_outcome};
use floe_core::views::held_views::HELD_NS_MAX;
use floe_shard::transaction::{Change, Check, Mutation, Part, SmallBytes, Span};
use floe_shard::{Consistency, KeyRange, NodeId, Query, Rejection, Row, ShardId, ViewId};
use std::sync::{Arc, Mutex};
use std::task::{Context, Waker};
use std::time::Duration;

/// Runs one random operation.
pub(crate) async fn any(port: Arc<dyn ClientPort>) {
    let rare_percent = port.checkers().rare_percent;
    if rare_percent > 0 && port.below(100) < rare_percent {
        return rare::any(port).await;
    }
    let snapshot_calls_percent = port.checkers().snapshot_calls_percent;
    if snapshot_calls_percent > 0 && port.below(100) < snapshot_calls_percent {
        return snapshot_calls::any(port).await;
    }
    match port.below(100) {
        0..26 => port.transact().await,
        26..36 => calls::any(port).await,
        36..42 => races::any(port).await,
        42..45 => port.overtake().await,
        45..52 => queue::any(port).await,
        52..70 => port.write_cross_shard_batch().await,
        70..74 => port.snapshot(KeyRange::all()).await,
        74..78 => port.snapshot(port.any_range(16)).await,
        _ => port.read_outside_transaction().await,
    }
}

/// Reads all keys and writes one at each end of the key space, in either order. Retries until that commits.
pub(crate) async fn write_both_ends(port: Arc<dyn ClientPort>, is_reversed: bool) {
    let until = port.now() + 30 * SEC;
    let last = port.checkers().keys - 2;
    let mut changes = [0, last].map(|at| Change::Put(port.key(at), "".into()));
    changes.rotate_left(usize::from(is_reversed));
    let mut failure = None;
    while port.now() < until {
        let attempt = Attempt::begin(&port);
        let done = async {
            attempt.read(Span::from(KeyRange::all()), 0, is_reversed).await?;
            attempt.commit(changes.to_vec()).await
        };
        let Err(error) = done.await else { return };
        failure = Some(error);
        port.sleep(port.below(100 * MS)).await;
    }
    port.checkers().fail("liveness", format!("no commit: {failure:?}"));
}

/// Holds a snapshot for longer than it would last without renewals, while a transaction changes its rows. There are no
/// faults meanwhile, so all its views must stay.
pub(crate) async fn renewed_snapshot(port: Arc<dyn ClientPort>) {
    let writer = port.clone();
    let write = start(async move {
        writer.sleep(SEC).await;
        write_both_ends(writer, false).await;
    });
    let gone = port.snapshot_for(KeyRange::all(), 3).await;
    if gone > 0 {
        port.checkers().fail("renewed snapshot", format!("{gone} of its views are gone"));
    }
    write.await;
}

/// Spawns work concurrently with the caller. The returned future completes when the work is done.
pub(crate) fn start(work: impl Future<Output = ()> + Send + 'static) -> Wait {
    let slot = Slot::new();
    let wait = Wait { slot: slot.clone(), deadline: 0 };
    spawn(async move {
        work.await;
        slot.answer(Response::Done);
    });
    wait
}

/// Returns the key with index `at`, out of `keys` evenly spread ones.
pub(crate) fn key(at: u64, keys: u64) -> SmallBytes {
    let prefix = (at * 65_536 / keys).min(65_535) as u16;
    [&prefix.to_be_bytes()[..], b"tx"].concat()[..].into()
}

/// Keeps only the rows of the transaction clients, and drops the other clients' rows in between.
pub(super) fn own_rows(rows: Vec<Row>) -> Rows {
    let is_own = |row: &Row| row.key.ends_with(b"tx") || row.key.starts_with(queue::PREFIX);
    rows.into_iter().filter(is_own).map(|row| (row.key, row.value.value)).collect()
}

pub(crate) fn point_read(key: SmallBytes, value: Option<Bytes>) -> (KeyRange, Rows) {
    (Span::Key(key.clone()).to_range(), value.map(|value| (key.to_bytes(), value)).into_iter().collect())
}

pub(crate) fn scan(KeyRange { start, end }: KeyRange, view: Option<ViewId>) -> Query {
    Query::Scan { start, end, limit: 0, bytes_max: u32::MAX - 1, reverse: false, view }
}

/// One attempt at a transaction, with everything that it has read so far.
#[derive(Clone)]
pub(crate) struct Attempt {
    port: Arc<dyn ClientPort>,
    pub(super) transaction: Transaction,
    since: usize,
    reads: Arc<Mutex<Reads>>,
    appended: Arc<Mutex<Vec<AppendedKey>>>,
}

impl Attempt {
    pub(crate) fn begin(port: &Arc<dyn ClientPort>) -> Self {
        Self::of(port, port.caller().begin())
    }

    pub(crate) fn of(port: &Arc<dyn ClientPort>, transaction: Transaction) -> Self {
        Self::since(port, transaction, port.moment())
    }

    /// Like [`Attempt::of`], for a transaction that may read any state from this moment on.
    pub(super) fn since(port: &Arc<dyn ClientPort>, transaction: Transaction, since: usize) -> Self {
        Self { port: port.clone(), transaction, since, reads: Arc::default(), appended: Arc::default() }
    }

    /// Reads several keys at once. The requests are sent when the future is first polled.
    pub(crate) async fn get_many(&self, keys: &[SmallBytes]) -> Result<(), TransactError> {
        let values = self.transaction.get_many(keys).await?;
        self.record_reads(keys.iter().cloned().zip(values).map(|(key, value)| point_read(key, value)));
        Ok(())
    }

    pub(crate) async fn get_for_update(&self, key: SmallBytes) -> Result<(), TransactError> {
        self.transaction
            .get_for_update(key.clone())
            .await
            .map(|value| self.record_reads([point_read(key, value)]))
    }

    /// Adds reads to the attempt, and checks that all of its reads still fit a single committed state.
    fn record_reads(&self, new: impl IntoIterator<Item = (KeyRange, Rows)>) {
        let mut reads = self.reads.lock().expect("the lock is not poisoned");
        reads.extend(new);
        self.port.checkers().committed.on_read("opacity", self.since, &reads);
    }

    pub(crate) async fn read(&self, span: Span, limit: usize, reverse: bool) -> Result<(), TransactError> {
        let read = match span {
            Span::Key(key) => point_read(key.clone(), self.transaction.get(key).await?),
            range => {
                let KeyRange { mut start, mut end } = range.to_range();
                let rows = self
                    .transaction
                    .scan(ScanOptions { start: start.clone(), end: end.clone(), limit, reverse })
                    .await?;
                // A scan that reached its limit says nothing about the keys beyond its last row.
                if rows.len() == limit
                    && let Some(last) = rows.last()
                {
                    if reverse {
                        start = last.key.clone();
                    } else {
                        end = SmallBytes::from(&last.key).successor().to_bytes();
                    }
                }
                (KeyRange { start, end }, own_rows(rows))
            }
        };
        self.record_reads([read]);
        Ok(())
    }

    pub(super) fn reads(&self) -> Reads {
        self.reads.lock().expect("the lock is not poisoned").clone()
    }

    /// Returns all rows that the attempt has read.
    pub(super) fn rows(&self) -> Rows {
        self.reads().into_iter().flat_map(|(_, rows)| rows).collect()
    }

    /// Tells the checker what the attempt is going to write. Returns the checker's number, which is also added to the
    /// values.
    pub(super) fn register(&self, changes: &mut [Change]) -> usize {
        self.port.checkers().committed.begin(self.reads(), changes)
    }

    /// Buffers the writes. Returns the checker's number for them.
    pub(crate) fn write(&self, mut changes: Vec<Change>) -> usize {
        let writer = self.register(&mut changes);
        for change in changes {
            match change {
                Change::Put(key, value) => self.transaction.put(key.to_bytes(), value.to_bytes()),
                Change::Delete(key) => self.transaction.delete(key.to_bytes()),
                Change::DeleteRange(start, end) => {
                    self.transaction.delete_range(start.to_bytes(), end.to_bytes())
                }
                Change::Add(key, amount) => self.transaction.add(key.to_bytes(), amount),
                Change::Mutate(key, mutations) => {
                    for mutation in mutations {
                        self.transaction.mutate(key.to_bytes(), mutation);
                    }
                }
                Change::Append(append) => {
                    let key = self.transaction.append(append.prefix.to_bytes(), append.value.to_bytes());
                    self.appended.lock().expect("the lock is not poisoned").push(key);
                }
            }
        }
        writer
    }

    pub(crate) async fn commit(&self, changes: Vec<Change>) -> Result<(), TransactError> {
        if self.port.prefers_staging() {
            self.get_many(&[changes[0].span().start().into()]).await?;
        }
        self.commit_buffered(self.write(changes)).await
    }

    pub(super) async fn commit_buffered(&self, writer: usize) -> Result<(), TransactError> {
        let outcome = self.transaction.clone().commit().await;
        if outcome.as_ref().err().is_none_or(TransactError::is_surely_not_done) {
            self.port.checkers().committed.on_outcome(writer, outcome.is_ok());
        }
        if outcome.is_ok() {
            self.port.checkers().committed.on_keys_returned(writer, &self.appended_keys());
        }
        outcome
    }

    /// The keys of the appends, as the commit has returned them.
    pub(crate) fn appended_keys(&self) -> Vec<Bytes> {
        self.appended.lock().expect("the lock is not poisoned").iter().filter_map(AppendedKey::get).collect()
    }
}

impl dyn ClientPort {
    pub(crate) fn below(&self, bound: u64) -> u64 {
        ((u128::from(self.random()) * u128::from(bound)) >> 64) as u64
    }

    /// Draws whether to read a write's primary key, which lets it commit in one round.
    fn prefers_staging(&self) -> bool {
        let percent = self.checkers().staging_percent;
        self.below(100) < percent
    }

    /// Draws a mutation that leaves a counter's value a number.
    pub(super) fn any_mutation(&self) -> Mutation {
        let number = Bytes::from(self.below(4).to_string());
        [Mutation::Min, Mutation::Max, Mutation::CompareAndDelete][self.below(3) as usize](number)
    }

    /// Draws the padding of a value. Long ones have about as many bytes as a power of two, where most limits are.
    fn any_padding(&self) -> SmallBytes {
        let long_percent = self.checkers().long_percent;
        if long_percent == 0 || self.below(100) >= long_percent {
            return "".into();
        }
        let len = (32 << self.below(10)) - self.below(24);
        vec![b' '; len as usize][..].into()
    }

    pub(crate) fn moment(&self) -> usize {
        self.checkers().committed.moment()
    }

    pub(crate) fn caller(self: &Arc<Self>) -> Caller {
        let once = (self.below(2) == 0).then(|| ClientSession::new(self.random().into()));
        let timeout_ns = [300 * MS, 300 * MS, 3 * SEC][self.below(3) as usize];
        let rechecked_rows_max = if self.below(3) == 0 { 0 } else { RECHECKED_ROWS_MAX };
        Caller { port: self.clone(), timeout_ns, once, rechecked_rows_max }
    }

    pub(crate) fn key(&self, at: u64) -> SmallBytes {
        key(at, self.checkers().keys)
    }

    pub(crate) fn any_key_index(&self) -> u64 {
        let keys = self.checkers().keys;
        self.below(keys)
    }

    pub(crate) fn any_range(&self, keys_max: u64) -> KeyRange {
        let first = self.any_key_index();
        Span::Range(self.key(first), self.key(first + 1 + self.below(keys_max))).to_range()
    }

    /// Draws the changes of a write. The first is a put that none of the others overwrites, so that the checker can
    /// see when the write is applied.
    pub(crate) fn any_changes(&self) -> Vec<Change> {
        let first = self.any_key_index();
        let first = Change::Put(self.key(first - u64::from(first % 8 == 7)), self.any_padding());
        let others = (0..self.below(4)).map(|_| match (self.any_key_index(), self.below(10)) {
            (_, 0) => {
                let KeyRange { start, end } = self.any_range(4);
                let foreign =
                    self.checkers().foreign_keys.iter().find(|key| (&start..&end).contains(key)).cloned();
                Change::DeleteRange(start.into(), foreign.unwrap_or(end).into())
            }
            (at, 1..3) => Change::Delete(self.key(at)),
            (at, 3..6) if at % 8 == 7 => Change::Mutate(self.key(at), vec![self.any_mutation()]),
            (at, _) if at % 8 == 7 => Change::Add(self.key(at), 1),
            (at, _) => Change::Put(self.key(at), self.any_padding()),
        });
        [first.clone()]
            .into_iter()
            .chain(others.filter(|other| !other.span().overlaps(&first.span())))
            .collect()
    }

    /// Runs a transaction that reads sequentially or concurrently, and usually writes.
    pub(crate) async fn transact(self: Arc<Self>) {
        let attempt = Attempt::begin(&self);
        let is_parallel = self.below(3) == 0;
        let mut in_flight = Vec::new();
        for _ in 0..=self.below(4) {
            let span = if self.below(3) == 0 {
                self.any_range(8).into()
            } else {
                Span::Key(self.key(self.any_key_index()))
            };
            let limit = self.below(4) as usize;
            let reverse = self.below(2) == 0;
            let attempt = attempt.clone();
            // Continue after an error, as a careless application would.
            in_flight.push(start(async move { drop(attempt.read(span, limit, reverse).await) }));
            if !is_parallel && let Some(read) = in_flight.pop() {
                read.await;
                self.sleep(if self.below(20) == 0 { self.below(SEC) } else { 0 }).await;
            }
        }
        for read in in_flight {
            read.await;
        }
        if self.below(4) > 0 {
            drop(attempt.commit(self.any_changes()).await);
        }
    }

    /// Lets the response to one read be overtaken by a commit on two keys, and by the read of the other key.
    async fn overtake(self: Arc<Self>) {
        let keys = [(); 2].map(|()| self.key(self.any_key_index() & !1));
        let attempt = Attempt::begin(&self);
        let [mut slow, quick] = [&keys[..1], &keys[1..]].map(|key| Box::pin(attempt.get_many(key)));
        if slow.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending() {
            drop(
                Attempt::begin(&self)
                    .commit(keys.clone().map(|key| Change::Put(key, "".into())).into())
                    .await,
            );
            drop((quick.await, slow.await));
        }
    }

    /// Commits a conditional batch that may span shards. If it falls into one shard, it becomes a plain write.
    pub(crate) async fn write_cross_shard_batch(self: Arc<Self>) {
        let since = self.moment();
        let mut changes = self.any_changes();
        let mut reads = Reads::new();
        let mut keys = Vec::from_iter((0..self.below(3)).map(|_| self.key(self.any_key_index())));
        keys.extend(self.prefers_staging().then(|| SmallBytes::from(changes[0].span().start())));
        let checks = Vec::from_iter(keys.into_iter().map(|key| {
            let value = self.checkers().committed.get(&key.to_bytes());
            reads.push(point_read(key.clone(), value.clone()));
            value.map_or(Check::Absent(key.clone()), |value| Check::Equals(key, value.into()))
        }));
        let writer = self.checkers().committed.begin(reads.clone(), &mut changes);
        let outcome = commit_outcome(
            self.caller()
                .begin_commit(Part { checks, changes })
                .expect("the batch is within the size limits")
                .await,
        );
        let checker = &mut self.checkers().committed;
        if let Ok(CommitOutcome::ConditionFailed { condition }) = outcome {
            checker.on_condition_failed(since, &vec![reads.swap_remove(condition as usize)]);
        }
        if outcome.as_ref().err().is_none_or(|error| error.is_surely_not_done()) {
            checker.on_outcome(writer, outcome == Ok(CommitOutcome::Committed));
        }
    }

    pub(crate) async fn snapshot(&self, range: KeyRange) {
        self.snapshot_for(range, 0).await;
    }

    /// Takes a snapshot, renews it `renewals` times, and then reads it. Returns how many of its views were gone by
    /// then.
    async fn snapshot_for(&self, range: KeyRange, renewals: u32) -> usize {
        let span = Span::from(range);
        let since = self.moment();
        let request = Op::Snapshot { spans: vec![span.clone()], backup: None, accepts_list: false };
        let Response::Snapshot(snapshot) = self.send(request, self.now() + SEC / 2).await else {
            return 0;
        };
        let (id, views) = *snapshot;
        for _ in 0..renewals {
            self.sleep(HELD_NS_MAX * 2 / 5).await;
            for view in &views {
                self.send(Op::Holder(NodeId(view.node), HolderRequest::Renew(id)), self.now() + SEC).await;
            }
        }
        let (reads, gone) = self.read_views(&span, &views).await;
        for view in &views {
            self.send(Op::Holder(NodeId(view.node), HolderRequest::Release(id)), self.now() + SEC);
        }
        let checkers = &mut *self.checkers();
        checkers.snapshots += u64::from(reads.len() > 1);
        checkers.committed.on_read("snapshot", since, &reads);
        gone
    }

    /// Reads the views of a snapshot or a backup. Also returns how many of them were gone.
    pub(super) async fn read_views(&self, span: &Span, views: &[HeldView]) -> (Reads, usize) {
        let mut reads = Reads::new();
        let mut gone = 0;
        for view in views {
            let range = span.clip(&view.span.to_range()).expect("the snapshot has no needless view");
            let query = scan(range.clone(), Some(ViewId { node: NodeId(view.node), number: view.number }));
            let request = Op::Read {
                shard: ShardId(view.shard),
                range_epoch: 1,
                query,
                consistency: Consistency::Linearizable,
            };
            match self.send(request, self.now() + 100 * MS).await {
                Response::Rows { rows, .. } => reads.push((range, own_rows(rows))),
                Response::Rejected(Rejection::ViewGone) => gone += 1,
                _ => {}
            }
        }
        (reads, gone)
    }

    /// Runs a get or a single-shard scan outside a transaction, on a leader or on a follower.
    pub(crate) async fn read_outside_transaction(&self) {
        let key = self.key(self.any_key_index());
        let stale = Consistency::Stale { max: Duration::from_secs(1) };
        let shard = self.routing_table().map().locate(&key).expect("the map covers every key").clone();
        let consistency =
            [Consistency::Linearizable, Consistency::LinearizableLocal, stale][self.below(3) as usize];
        let query = if self.below(2) == 0 {
            scan(shard.range.clone(), None)
        } else {
            Query::Get { key: key.to_bytes() }
        };
        let since = if consistency == stale { 0 } else { self.moment() };
        let request = Op::Read { shard: shard.shard, range_epoch: shard.epoch.range, query, consistency };
        let read = match self.send(request, self.now() + 300 * MS).await {
            Response::Rows { rows, .. } => (shard.range, own_rows(rows)),
            Response::Value(value) => point_read(key, value.map(|row| row.value)),
            _ => return,
        };
        self.checkers().committed.on_read("atomic visibility", since, &vec![read]);
    }
}
