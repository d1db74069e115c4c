//! Tests when requests wait for locks and how that is bounded, on a shard with one replica. The simulator checks what
//! transactions observe.

mod appends;
mod backups;
mod claims;
mod decisions;
mod merges;
mod mutations;
mod pauses;
mod queues;
mod splits;
mod staging;

use super::*;
use crate::testing::{Request, Turns};
use crate::*;
use bytes::Bytes;
use floe_raft::{Mark, Nanos};
use std::assert_matches;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

const SHARD: ShardId = ShardId(1);
const SECOND: Nanos = 1_000_000_000;
const LOCKED: Option<ShardResponse> = Some(ShardResponse::Rejected(Rejection::Locked { leader: None }));

struct Leader {
    multi: MultiRaft,
    now: Nanos,
    requests: u64,
    answers: BTreeMap<RequestId, ShardResponse>,
    responses: Vec<LeaderResponse>,
    recoveries: Vec<TransactionRecovery>,
    resumed: Vec<PauseView>,
    flushes: usize,
}

/// A state machine with files, which stops supporting transactions once the flag is set.
#[derive(Default)]
struct FileBackedStore {
    store: MemoryStore,
    rejects_transactions: Arc<AtomicBool>,
}

impl StateMachine for FileBackedStore {
    fn check(&self, payload: &[u8], range: &KeyRange) -> Result<(), BadPayload> {
        self.store.check(payload, range)
    }
    fn apply(&mut self, at: Mark, payload: &[u8], range: &KeyRange) -> CommandResult {
        self.store.apply(at, payload, range)
    }
    fn read(&self, query: &Query, range: &KeyRange) -> QueryResult {
        StateMachine::read(&self.store, query, range)
    }
    fn view(&self) -> Option<Arc<dyn View>> {
        self.store.view()
    }
    fn dump(&self) -> Box<dyn Dump> {
        self.store.dump()
    }
    fn has_files(&self) -> bool {
        true
    }
    fn flush(&mut self, _: &DumpHead) -> Option<Box<dyn Dump>> {
        Some(self.dump())
    }
    fn unflushed_bytes(&self) -> u64 {
        self.size_bytes()
    }
    fn restore(&mut self, snapshot: &Bytes) -> Result<(), BadPayload> {
        self.store.restore(snapshot)
    }
    fn size_bytes(&self) -> u64 {
        self.store.size_bytes()
    }
    fn state_hash(&self) -> u64 {
        self.store.state_hash()
    }
    fn split(&self, shard: ShardId, range: &KeyRange) -> Option<Box<dyn StateMachine>> {
        self.store.split(shard, range)
    }
    fn internals(&self) -> &dyn StoreInternals {
        self
    }
}

impl StoreInternals for FileBackedStore {
    fn supports_transactions(&self) -> bool {
        !self.rejects_transactions.load(Relaxed)
    }
    fn row_now(&self, key: &[u8]) -> Option<Option<Versioned>> {
        self.store.row_now(key)
    }
}

fn id(coordinator: u128, number: u64) -> TransactionId {
    TransactionId { coordinator, serial: (1, number) }
}

fn put_part(key: &'static str, bytes: usize) -> Part {
    Part { checks: Vec::new(), changes: vec![Change::Put(key.into(), vec![b'x'; bytes][..].into())] }
}

fn write(command: Bytes) -> Request {
    Request::Write { shard: SHARD, command }
}

fn put(key: &str, value: &str) -> Request {
    write(encode_put(1, key.as_bytes(), value.as_bytes()).unwrap())
}

fn prepare(number: u64, part: Part) -> Request {
    write(
        TransactionStep::Prepare { id: id(1, number), primary: "p".into(), time_to_live_ms: 1000, part }
            .encode(1, None),
    )
}

fn scan(consistency: Consistency) -> Request {
    let query = Query::Scan {
        start: "".into(),
        end: "".into(),
        limit: 0,
        bytes_max: 100,
        reverse: false,
        view: None,
    };
    Request::Read { shard: SHARD, range_epoch: 1, query, consistency }
}

fn is_written(answer: Option<ShardResponse>) -> bool {
    matches!(answer, Some(ShardResponse::Written { .. }))
}

impl Leader {
    fn new() -> Self {
        Self::with(MemoryStore::new())
    }

    fn with(machine: impl StateMachine + 'static) -> Self {
        let mut multi = MultiRaft::new(CoreAddr { node: NodeId(1), core: 0 }, ShardConfig::default(), 1, 1);
        multi.outbox_mut().limit_blocked(3);
        multi.bootstrap(0, pre_split(&[NodeId(1)], 1, 1).remove(0), Box::new(machine));
        let mut leader = Self {
            multi,
            now: 0,
            requests: 0,
            answers: BTreeMap::new(),
            responses: Vec::new(),
            recoveries: Vec::new(),
            resumed: Vec::new(),
            flushes: 0,
        };
        leader.run_for(SECOND);
        leader
    }

    fn run_for(&mut self, ns: Nanos) {
        for _ in 0..100 {
            let mut out = Turns::default();
            self.now += ns / 100;
            self.multi.tick(self.now);
            out.run(&mut self.multi, self.now);
            self.multi.persisted(&out.persists);
            self.answers.extend(out.answers);
            self.flushes += out.snapshot_saves.len();
            for (token, job) in out.jobs {
                self.multi.job_done(token, job());
            }
            for event in out.events {
                match event {
                    Event::Response(_, response) => self.responses.push(response),
                    Event::Resumed(_, resumed) => self.resumed.push(*resumed),
                    Event::Recover(recovery) => self.recoveries.push(recovery),
                    _ => {}
                }
            }
        }
    }

    fn submit(&mut self, request: Request) -> RequestId {
        self.requests += 1;
        let id = RequestId(self.requests);
        if let Err(answer) = request.submit(&mut self.multi, self.now, id) {
            self.answers.insert(id, answer);
        }
        id
    }

    /// Returns `None` while the request is still waiting.
    fn answer(&mut self, id: RequestId) -> Option<ShardResponse> {
        self.run_for(0);
        self.answers.remove(&id)
    }

    fn call(&mut self, request: Request) -> Option<ShardResponse> {
        let id = self.submit(request);
        self.answer(id)
    }

    fn request_leader(&mut self, request: LeaderRequest) -> Option<ShardResponse> {
        let refused = self
            .multi
            .submit_to_leader(self.now, RequestId(0), crate::Route { shard: SHARD, range_epoch: 1 }, request)
            .err();
        refused.or_else(|| self.answer(RequestId(0)))
    }

    fn abort(&mut self, number: u64) {
        assert!(is_written(
            self.request_leader(LeaderRequest::Cleanup(Cleanup::Resolve {
                id: id(1, number),
                commits: false
            }))
        ));
    }

    fn value(&self, key: &str) -> Option<Bytes> {
        self.multi.replicas().view(SHARD).unwrap().view.get(key.as_bytes()).unwrap().map(|row| row.value)
    }
}

#[test]
fn blocked_writes_are_bounded_run_in_order_and_can_be_withdrawn() {
    let mut leader = Leader::new();
    leader.submit(prepare(1, put_part("a", 1)));
    // These writes are proposed right after the prepare, and run into its lock when they are applied.
    let [first, second, third] = ["1", "2", "3"].map(|value| leader.submit(put("a", value)));
    assert_eq!((leader.answer(first), leader.multi.outbox().blocked_requests()), (None, 3));
    assert_eq!(
        leader.call(put("a", "4")),
        Some(ShardResponse::Rejected(Rejection::Busy(BusyReason::Requests)))
    );
    assert!(is_written(leader.call(put("b", "1"))));
    assert!(leader.multi.withdraw(SHARD, third));
    leader.multi.reject_proposals(Some(BusyReason::DiskFull));
    leader.abort(1);
    assert!(is_written(leader.answer(first)) && is_written(leader.answer(second)));
    assert_eq!((leader.value("a"), leader.multi.outbox().open_requests()), (Some("2".into()), 0));
}

#[test]
fn waiting_scan_rejects_new_prepares_until_its_blocker_is_overdue() {
    let mut leader = Leader::new();
    assert!(is_written(leader.call(prepare(1, put_part("a", 1)))));
    assert_matches!(leader.call(scan(Consistency::ANY_AGE)), Some(ShardResponse::Rows { .. }));
    let waiting = leader.submit(scan(Consistency::Linearizable));
    assert_eq!((leader.answer(waiting), leader.call(prepare(2, put_part("b", 1)))), (None, LOCKED));
    leader.run_for(SECOND * 9 / 10);
    assert_eq!(leader.recoveries, []);
    leader.run_for(SECOND / 2);
    assert_matches!(leader.recoveries[..], [TransactionRecovery { kind: RecoveryKind::Part, .. }]);
    assert!(is_written(leader.call(prepare(3, put_part("b", 1)))));
    leader.abort(1);
    assert_eq!(leader.answer(waiting), None, "the woken scan must wait for the newer lock");
    leader.multi.cancel_split(leader.now, SHARD, 1);
    assert_matches!(leader.answer(waiting), Some(ShardResponse::Rejected(Rejection::WrongEpoch { .. })));
}

#[test]
fn abort_watermark_is_per_coordinator_and_never_decreases() {
    let mut leader = Leader::new();
    let primary = SmallBytes::from("p");
    let aborted = Some(ShardResponse::Rejected(Rejection::Aborted));
    let check = |id| LeaderRequest::Cleanup(Cleanup::CheckStatus { id, key: primary.clone() });
    let commit = |id| {
        write(
            TransactionStep::Commit {
                id,
                primary: primary.clone(),
                others: vec![Span::Key("z".into())],
                part: put_part("p", 1),
            }
            .encode(1, None),
        )
    };
    assert!(is_written(leader.call(commit(id(1, 1)))));
    assert_eq!(
        [
            leader.request_leader(check(id(1, 9))),
            leader.request_leader(check(id(1, 2))),
            leader.call(commit(id(1, 9)))
        ],
        [(); 3].map(|()| aborted.clone())
    );
    assert!(
        is_written(leader.request_leader(check(id(1, 1)))),
        "a commit record takes precedence over the watermark"
    );
    assert!(is_written(leader.call(commit(id(2, 1)))) && is_written(leader.call(commit(id(1, 10)))));
}

#[test]
fn concurrent_prepares_cannot_exceed_lock_table_limit() {
    let mut leader = Leader::new();
    let [.., second, third] =
        [(1, "a"), (2, "b"), (3, "c")].map(|(at, key)| leader.submit(prepare(at, put_part(key, 3 << 20))));
    assert!(is_written(leader.answer(second)));
    assert_eq!(leader.answer(third), Some(ShardResponse::Rejected(Rejection::Busy(BusyReason::LogMemory))));
}

#[test]
fn pause_blocks_only_writes_to_its_spans_and_times_out() {
    let mut leader = Leader::new();
    let pause = || LeaderRequest::Pause {
        spans: vec![Span::Key("a".into())],
        limit_ns: SECOND,
        snapshot: 1,
        is_for_backup: false,
    };
    leader.request_leader(pause());
    let Some(LeaderResponse::Paused(token)) = leader.responses.pop() else { panic!("no view is taken") };
    let held = leader.submit(put("a", "1"));
    assert!(is_written(leader.call(put("b", "1"))));
    assert_eq!([leader.answer(held), leader.call(prepare(1, put_part("a", 1)))], [None, LOCKED]);
    leader.run_for(SECOND);
    assert!(is_written(leader.answer(held)));
    leader.request_leader(LeaderRequest::Resume { pause: token, keeps_view: true });
    assert_eq!(leader.responses, [LeaderResponse::Broken { read: None }]);
}

#[test]
fn only_steps_have_version_3_and_corrupted_steps_are_answered() {
    let stamp = Some(Stamp { handle: 1, number: 1, lowest_open: 1 });
    let mut leader = Leader::new();
    let mut part = put_part("a", 3);
    part.changes.extend([Change::Add("b".into(), 1), Change::DeleteRange("c".into(), "d".into())]);
    part.checks.push(Check::Rows(("e".into(), "f".into()), 0, 0));
    let step = TransactionStep::Commit { id: id(1, 1), primary: "a".into(), others: Vec::new(), part };
    let stamped = CommandHead { stamp, ..CommandHead::default() }.join(b"");
    let commands = [encode_put(1, b"a", b"").unwrap(), stamped, step.encode(1, None), step.encode(1, stamp)];
    assert_eq!(commands.each_ref().map(|command| CommandHead::version_of(command)), [1, 2, 3, 3]);
    for bit in 8 * COMMAND_HEAD_BYTES..8 * commands[2].len() {
        let mut command = commands[2].to_vec();
        command[bit / 8] ^= 1 << (bit % 8);
        assert!(leader.call(write(command.into())).is_some(), "bit {bit}");
        leader.abort(1);
    }
}

#[test]
fn replica_stops_at_step_if_machine_does_not_support_transactions() {
    let rejects_transactions = Arc::new(AtomicBool::new(false));
    let mut leader = Leader::with(FileBackedStore {
        store: MemoryStore::new(),
        rejects_transactions: rejects_transactions.clone(),
    });
    leader.submit(prepare(1, put_part("a", 1)));
    rejects_transactions.store(true, Relaxed);
    leader.run_for(0);
    let answer = format!("{:?}", leader.call(put("b", "1")));
    assert!(answer.contains("this state machine does not support"), "{answer}");
}

#[test]
fn shard_does_not_flush_until_backup_checkpoint_is_released() {
    let mut leader = Leader::with(FileBackedStore::default());
    let spans = vec![KeyRange::all().into()];
    leader.request_leader(LeaderRequest::Pause { spans, limit_ns: SECOND, snapshot: 1, is_for_backup: true });
    let Some(LeaderResponse::Paused(pause)) = leader.responses.pop() else { panic!("no view is taken") };
    leader.request_leader(LeaderRequest::Resume { pause, keeps_view: true });
    assert!(is_written(leader.call(put("a", "newer"))));
    for flushes in [0, 1] {
        leader.multi.flush_largest();
        leader.run_for(2 * SECOND);
        assert_eq!(leader.flushes, flushes);
        leader.resumed.clear();
    }
}

#[test]
fn unreleased_optimistic_lock_expires() {
    let mut leader = Leader::new();
    leader.request_leader(LeaderRequest::Read {
        reader: 1,
        lock: None,
        span: Span::Key("a".into()),
        limit: 1,
        reverse: false,
    });
    leader.run_for(39 * SECOND);
    assert!(leader.multi.lock_stats().optimistic_bytes > 0);
    leader.run_for(2 * SECOND);
    assert_eq!(leader.multi.lock_stats(), LockStats::default());
}

#[test]
fn ownership_and_locks_are_encoded_before_the_sessions() {
    let mut results = Results::default();
    results.0.locks.bar(id(1, 2));
    results.0.ownership.raise_versions(1, 8);
    let bytes = results.encode();
    let locks = results.0.locks.encode();
    let words = |first, last, tag: u32| [first, 0, 0, 0, 0, 0, 0, last, tag].map(u32::to_le_bytes).concat();
    let heads = [words(7, 0, 0xFFFF_FFFD), words(0, locks.len() as u32, 0xFFFF_FFFE)].concat();
    assert_eq!(bytes, [&heads, &locks[..], &[0; 8]].concat());
    assert_eq!(Results::decode(&bytes), Some(results));
    for at in (24..32).chain(36..64) {
        let mut corrupted = bytes.to_vec();
        corrupted[at] = 1;
        assert_eq!(Results::decode(&corrupted), None, "byte {at}");
    }
}
