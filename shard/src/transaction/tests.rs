//! Tests when requests wait for locks and how that is bounded, on a shard with one replica. The simulator checks what
//! transactions observe.

mod appends;
mod backups;
mod decisions;
mod lines;
mod merges;
mod mutations;
mod queues;
mod splits;
mod staging;

use super::*;
use crate::*;
use bytes::Bytes;
use floe_raft::{Mark, Nanos};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

const SHARD: ShardId = ShardId(1);
const SECOND: Nanos = 1_000_000_000;
const LOCKED: Option<Answer> = Some(Answer::Refused(Refusal::Locked { leader: None }));

thread_local! {
    /// The number of nodes that searches in span indexes have visited.
    static STEPS: Cell<u64> = const { Cell::new(0) };
}

pub(super) fn count_step() {
    STEPS.set(STEPS.get() + 1);
}

struct Leader {
    multi: MultiRaft,
    now: Nanos,
    requests: u64,
    answers: BTreeMap<RequestId, Answer>,
    replies: Vec<LeaderReply>,
    recoveries: Vec<Recovery>,
    resumed: Vec<Resumed>,
    flushes: usize,
}

/// A state machine with files, which stops supporting transactions once the flag is set.
#[derive(Default)]
struct Fickle(MemoryStore, Arc<AtomicBool>);

impl StateMachine for Fickle {
    fn check(&self, payload: &[u8], range: &KeyRange) -> Result<(), BadPayload> {
        self.0.check(payload, range)
    }
    fn apply(&mut self, at: Mark, payload: &[u8], range: &KeyRange) -> CommandResult {
        self.0.apply(at, payload, range)
    }
    fn read(&self, query: &Query, range: &KeyRange) -> QueryResult {
        StateMachine::read(&self.0, query, range)
    }
    fn view(&self) -> Option<Arc<dyn View>> {
        self.0.view()
    }
    fn dump(&self) -> Box<dyn Dump> {
        self.0.dump()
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
        self.0.restore(snapshot)
    }
    fn size_bytes(&self) -> u64 {
        self.0.size_bytes()
    }
    fn state_hash(&self) -> u64 {
        self.0.state_hash()
    }
    fn split(&self, shard: ShardId, range: &KeyRange) -> Option<Box<dyn StateMachine>> {
        self.0.split(shard, range)
    }
    fn internals(&self) -> &dyn StoreInternals {
        self
    }
}

impl StoreInternals for Fickle {
    fn takes_transactions(&self) -> bool {
        !self.1.load(Relaxed)
    }
    fn row_now(&self, key: &[u8]) -> Option<Option<Versioned>> {
        self.0.row_now(key)
    }
}

fn id(coordinator: u128, number: u64) -> TransactionId {
    TransactionId { coordinator, serial: (1, number) }
}

fn putting(key: &'static str, bytes: usize) -> Part {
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

fn is_written(answer: Option<Answer>) -> bool {
    matches!(answer, Some(Answer::Written { .. }))
}

impl Leader {
    fn new() -> Self {
        Self::with(MemoryStore::new())
    }

    fn with(machine: impl StateMachine + 'static) -> Self {
        let mut multi = MultiRaft::new(CoreAddr { node: NodeId(1), core: 0 }, ShardConfig::default(), 1, 1);
        multi.limit_blocked(3);
        multi.bootstrap(0, pre_split(&[NodeId(1)], 1, 1).remove(0), Box::new(machine));
        let (now, requests, answers, replies, recoveries, resumed, flushes) = Default::default();
        let mut leader = Self { multi, now, requests, answers, replies, recoveries, resumed, flushes };
        leader.pass(SECOND);
        leader
    }

    fn pass(&mut self, ns: Nanos) {
        for _ in 0..100 {
            let mut out = Output::default();
            self.now += ns / 100;
            self.multi.tick(self.now);
            self.multi.collect(self.now, &mut out);
            self.multi.persisted(&out.persists);
            self.answers.extend(out.answers);
            self.flushes += out.dump_saves.len();
            for (token, job) in out.jobs {
                self.multi.job_done(token, job());
            }
            for event in self.multi.take_events() {
                match event {
                    Event::Reply(_, reply) => self.replies.push(reply),
                    Event::Resumed(_, resumed) => self.resumed.push(*resumed),
                    Event::Frozen(_) | Event::Checked(_) | Event::EntriesLost(..) | Event::Activity(_) => {}
                    Event::Recover(recovery) => self.recoveries.push(recovery),
                }
            }
        }
    }

    fn submit(&mut self, request: Request) -> RequestId {
        self.requests += 1;
        let id = RequestId(self.requests);
        self.answers.extend(self.multi.submit(self.now, id, request).err().map(|answer| (id, answer)));
        id
    }

    /// Returns `None` while the request is still waiting.
    fn answer(&mut self, id: RequestId) -> Option<Answer> {
        self.pass(0);
        self.answers.remove(&id)
    }

    fn call(&mut self, request: Request) -> Option<Answer> {
        let id = self.submit(request);
        self.answer(id)
    }

    fn ask(&mut self, request: LeaderRequest) -> Option<Answer> {
        let refused = self
            .multi
            .submit_to_leader(self.now, RequestId(0), crate::Route { shard: SHARD, range_epoch: 1 }, request)
            .err();
        refused.or_else(|| self.answer(RequestId(0)))
    }

    fn abort(&mut self, number: u64) {
        assert!(is_written(
            self.ask(LeaderRequest::Cleanup(Cleanup::Resolve { id: id(1, number), commits: false }))
        ));
    }

    fn value(&self, key: &str) -> Option<Bytes> {
        self.multi.view(SHARD).unwrap().view.get(key.as_bytes()).unwrap().map(|row| row.value)
    }
}

#[test]
fn writes_wait_in_order_and_within_a_bound_and_one_that_is_withdrawn_is_never_proposed() {
    let mut leader = Leader::new();
    leader.submit(prepare(1, putting("a", 1)));
    // These writes are proposed right after the prepare, and run into its lock when they are applied.
    let [first, second, third] = ["1", "2", "3"].map(|value| leader.submit(put("a", value)));
    assert_eq!((leader.answer(first), leader.multi.blocked_requests()), (None, 3));
    assert_eq!(leader.call(put("a", "4")), Some(Answer::Refused(Refusal::Busy(BusyReason::Requests))));
    assert!(is_written(leader.call(put("b", "1"))));
    assert!(leader.multi.withdraw(SHARD, third));
    leader.multi.refuse_proposals(Some(BusyReason::DiskFull));
    leader.abort(1);
    assert!(is_written(leader.answer(first)) && is_written(leader.answer(second)));
    assert_eq!((leader.value("a"), leader.multi.open_requests()), (Some("2".into()), 0));
}

#[test]
fn a_waiting_scan_keeps_new_locks_away_until_its_lock_is_overdue() {
    let mut leader = Leader::new();
    assert!(is_written(leader.call(prepare(1, putting("a", 1)))));
    assert!(matches!(leader.call(scan(Consistency::ANY_AGE)), Some(Answer::Rows { .. })));
    let waiting = leader.submit(scan(Consistency::Linearizable));
    assert_eq!((leader.answer(waiting), leader.call(prepare(2, putting("b", 1)))), (None, LOCKED));
    leader.pass(SECOND * 9 / 10);
    assert_eq!(leader.recoveries, []);
    leader.pass(SECOND / 2);
    assert!(matches!(leader.recoveries[..], [Recovery { kind: RecoveryKind::Part, .. }]));
    assert!(is_written(leader.call(prepare(3, putting("b", 1)))));
    leader.abort(1);
    assert_eq!(leader.answer(waiting), None, "it tests the new lock, too");
    leader.multi.cancel_split(leader.now, SHARD, 1);
    assert!(matches!(leader.answer(waiting), Some(Answer::Refused(Refusal::WrongEpoch { .. }))));
}

#[test]
fn each_coordinator_has_a_watermark_of_its_own_which_never_falls() {
    let mut leader = Leader::new();
    let primary = SmallBytes::from("p");
    let aborted = Some(Answer::Refused(Refusal::Aborted));
    let check = |id| LeaderRequest::Cleanup(Cleanup::CheckStatus { id, key: primary.clone() });
    let commit = |id| {
        write(
            TransactionStep::Commit {
                id,
                primary: primary.clone(),
                others: vec![Span::Key("z".into())],
                part: putting("p", 1),
            }
            .encode(1, None),
        )
    };
    assert!(is_written(leader.call(commit(id(1, 1)))));
    assert_eq!(
        [leader.ask(check(id(1, 9))), leader.ask(check(id(1, 2))), leader.call(commit(id(1, 9)))],
        [(); 3].map(|()| aborted.clone())
    );
    assert!(is_written(leader.ask(check(id(1, 1)))), "a record counts more than the watermark");
    assert!(is_written(leader.call(commit(id(2, 1)))) && is_written(leader.call(commit(id(1, 10)))));
}

#[test]
fn parts_in_flight_do_not_pass_the_bound_of_the_table_together() {
    let mut leader = Leader::new();
    let [.., second, third] =
        [(1, "a"), (2, "b"), (3, "c")].map(|(at, key)| leader.submit(prepare(at, putting(key, 3 << 20))));
    assert!(is_written(leader.answer(second)));
    assert_eq!(leader.answer(third), Some(Answer::Refused(Refusal::Busy(BusyReason::LogMemory))));
}

#[test]
fn a_pause_holds_only_its_writers_and_breaks_by_itself() {
    let mut leader = Leader::new();
    let pause = || LeaderRequest::Pause {
        spans: vec![Span::Key("a".into())],
        limit_ns: SECOND,
        snapshot: 1,
        is_for_backup: false,
    };
    leader.ask(pause());
    let Some(LeaderReply::Paused(token)) = leader.replies.pop() else { panic!("no view is taken") };
    let held = leader.submit(put("a", "1"));
    assert!(is_written(leader.call(put("b", "1"))));
    assert_eq!(
        [leader.answer(held), leader.call(prepare(1, putting("a", 1))), leader.ask(pause())],
        [None, LOCKED, LOCKED]
    );
    leader.pass(SECOND);
    assert!(is_written(leader.answer(held)));
    leader.ask(LeaderRequest::Resume { pause: token, keeps_view: true });
    assert_eq!(leader.replies, [LeaderReply::Broken { read: None }]);
}

#[test]
fn only_steps_have_version_3_and_no_garbled_one_does_harm() {
    let stamp = Some(Stamp { handle: 1, number: 1, lowest_open: 1 });
    let mut leader = Leader::new();
    let mut part = putting("a", 3);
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
fn a_replica_whose_machine_takes_no_transactions_stops_at_a_step() {
    let refuses = Arc::new(AtomicBool::new(false));
    let mut leader = Leader::with(Fickle(MemoryStore::new(), refuses.clone()));
    leader.submit(prepare(1, putting("a", 1)));
    refuses.store(true, Relaxed);
    leader.pass(0);
    let answer = format!("{:?}", leader.call(put("b", "1")));
    assert!(answer.contains("this state machine does not support"), "{answer}");
}

#[test]
fn a_shard_does_not_flush_until_its_checkpoint_is_saved() {
    let mut leader = Leader::with(Fickle::default());
    let spans = vec![KeyRange::all().into()];
    leader.ask(LeaderRequest::Pause { spans, limit_ns: SECOND, snapshot: 1, is_for_backup: true });
    let Some(LeaderReply::Paused(pause)) = leader.replies.pop() else { panic!("no view is taken") };
    leader.ask(LeaderRequest::Resume { pause, keeps_view: true });
    assert!(is_written(leader.call(put("a", "newer"))));
    for flushes in [0, 1] {
        leader.multi.flush_largest();
        leader.pass(2 * SECOND);
        assert_eq!(leader.flushes, flushes);
        leader.resumed.clear();
    }
}

#[test]
fn an_optimistic_lock_whose_release_is_lost_expires() {
    let mut leader = Leader::new();
    leader.ask(LeaderRequest::Read {
        reader: 1,
        lock: None,
        span: Span::Key("a".into()),
        limit: 1,
        reverse: false,
    });
    leader.pass(39 * SECOND);
    assert!(leader.multi.lock_stats().optimistic_bytes > 0);
    leader.pass(2 * SECOND);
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
        let mut damaged = bytes.to_vec();
        damaged[at] = 1;
        assert_eq!(Results::decode(&damaged), None, "byte {at}");
    }
}
