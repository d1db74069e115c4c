//! The session tables of exactly-once writes are kept as long as they are needed, bounded in size, and freed
//! afterwards.

#![allow(clippy::unwrap_used, reason = "helpers of tests: what fails here is a failed test")]

use floe_shard::testing::Request;
use std::assert_matches;

use crate::S1;
use crate::allocator::HELD;
use crate::cluster::{Cluster, MS, value_of};
use bytes::Bytes;
use floe_shard::*;

const BUSY: ShardResponse = ShardResponse::Rejected(Rejection::Busy(BusyReason::LogMemory));
const EXPIRE_AFTER_MS: u64 = 3_000;

pub fn addition(shard: ShardId, handle: u128, number: u64, lowest_open: u64) -> Request {
    let command = encode(WriteBatch::new().add(if shard == S1 { b"a" } else { b"\xFF" }, 1), 1).unwrap();
    let (head, payload) = CommandHead::split(&command).unwrap();
    let stamp = Some(Stamp { handle, number, lowest_open });
    Request::Write { shard, command: CommandHead { stamp, ..head }.join(payload) }
}

/// Returns 1,000 additions for each of four client handles. None acknowledges an earlier one, so all results are kept.
fn open_additions() -> Vec<Request> {
    (1..=1000).flat_map(|number| (1..=4).map(move |handle| addition(S1, handle, number, 1))).collect()
}

/// Returns one addition for each of `handles` client handles.
fn short_lived(handles: u64) -> Vec<Request> {
    (1..=handles).map(|at| addition(S1, at.into(), at, at)).collect()
}

/// Sends all requests to the shard's leader at once, and waits for their responses.
fn request_all(cluster: &mut Cluster, requests: &[Request]) -> Vec<ShardResponse> {
    let leader = cluster.await_leader(S1);
    let ids: Vec<_> = requests.iter().map(|request| cluster.submit(leader, request.clone())).collect();
    cluster
        .run_until("answers", |cluster| ids.iter().all(|id| cluster.nodes[leader].answers.contains_key(id)));
    ids.iter().map(|id| cluster.nodes[leader].answers.remove(id).unwrap()).collect()
}

fn is_done(answer: &ShardResponse) -> bool {
    matches!(answer, ShardResponse::Value(Some(_)))
}

fn is_forgotten(answer: &ShardResponse) -> bool {
    matches!(answer, ShardResponse::Rejected(Rejection::Forgotten { .. }))
}

fn count(cluster: &mut Cluster) -> usize {
    let leader = cluster.await_leader(S1);
    str::from_utf8(value_of(&cluster.get(leader, S1, b"a")).unwrap()).unwrap().parse().unwrap()
}

fn limit(cluster: &mut Cluster, change: impl FnOnce(&mut SessionLimits)) {
    let mut limits = SessionLimits::default();
    limits.expire_after_ns = EXPIRE_AFTER_MS * MS;
    change(&mut limits);
    for node in cluster.nodes.iter_mut() {
        node.multi.sessions_mut().set_limits(limits);
    }
}

fn session_bytes(cluster: &Cluster) -> Vec<usize> {
    cluster.nodes.iter().map(|node| node.multi.sessions().bytes()).collect()
}

fn snapshot_versions(cluster: &Cluster) -> Vec<u8> {
    let newest =
        |node: &crate::cluster::Node| node.snapshots.values().last().map(|snapshot: &Bytes| snapshot[8]);
    cluster.nodes.iter().filter_map(newest).collect()
}

/// A state machine with files that does not accept long results, and so expects at most 65 KiB of results.
struct ShortResults(MemoryStore);

impl StateMachine for ShortResults {
    fn check(&self, payload: &[u8], range: &KeyRange) -> Result<(), BadPayload> {
        self.0.check(payload, range)
    }
    fn apply(&mut self, at: floe_raft::Mark, payload: &[u8], range: &KeyRange) -> CommandResult {
        self.0.apply(at, payload, range)
    }
    fn read(&self, query: &Query, range: &KeyRange) -> QueryResult {
        self.0.read(query, range)
    }
    fn dump(&self) -> Box<dyn Dump> {
        self.0.dump()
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
    fn has_files(&self) -> bool {
        true
    }
    fn newer_results(&self) -> Option<Bytes> {
        Some(Bytes::new())
    }
    fn flush_with(&mut self, _: &DumpHead, results: Bytes) -> Option<Box<dyn Dump>> {
        assert!((60 << 10..=65 << 10).contains(&results.len()), "{} bytes of results", results.len());
        Some(self.0.dump())
    }
}

#[test]
fn machine_without_long_results_gets_at_most_65_kib_of_results() {
    let mut cluster = Cluster::alone(1);
    let mut multi = MultiRaft::new(cluster.nodes[0].addr, cluster.config.clone(), 1, 7);
    multi.bootstrap(
        cluster.now,
        cluster.map.get(S1).unwrap().clone(),
        Box::new(ShortResults(MemoryStore::new())),
    );
    cluster.nodes[0].multi = multi;
    request_all(&mut cluster, &short_lived(3000));
    for _ in 0..2 {
        cluster.nodes[0].multi.free_bases(&[S1]);
        cluster.run(50);
    }
    assert_eq!(snapshot_versions(&cluster), [3]);
}

#[test]
fn four_thousand_unacknowledged_results_survive_two_leader_changes() {
    let mut cluster = Cluster::of_five();
    let requests = open_additions();
    let first = request_all(&mut cluster, &requests);
    assert!(first.iter().all(is_done));
    for _ in 0..2 {
        let leader = cluster.await_leader(S1);
        cluster.isolated.insert(leader);
        let again = request_all(&mut cluster, &requests);
        assert_eq!(first.iter().zip(&again).filter(|(first, again)| first != again).count(), 0);
    }
    assert_eq!(count(&mut cluster), 4000);
}

#[test]
fn idle_shard_frees_memory_of_expired_sessions() {
    let mut cluster = crate::one_shard();
    let requests = short_lived(1400);
    limit(&mut cluster, |_| {});
    assert!(request_all(&mut cluster, &requests).iter().all(is_done));
    cluster.run(EXPIRE_AFTER_MS - 500);
    assert!(request_all(&mut cluster, &requests).iter().all(is_done), "none expires early");
    cluster.run(400);
    let counted = session_bytes(&cluster).iter().sum::<usize>() as i64;
    let held = HELD.get();
    cluster.run(2 * EXPIRE_AFTER_MS);
    assert_eq!(session_bytes(&cluster), [0; 3]);
    let freed = held - HELD.get();
    assert!(counted > 3 * 1400 * 100, "{counted} bytes were counted");
    // Less is freed than was counted, because the count includes allocator overhead and the logs have grown since.
    assert!((counted / 4..counted).contains(&freed), "{freed} of {counted} bytes were freed");

    let last = |cluster: &Cluster| cluster.nodes[0].multi.status(S1).unwrap().last;
    let before = last(&cluster);
    cluster.run(3 * EXPIRE_AFTER_MS);
    assert_eq!(last(&cluster), before, "a shard without sessions writes nothing");
    assert!(request_all(&mut cluster, &requests).iter().all(is_forgotten));
    assert_eq!(count(&mut cluster), 1400);
    cluster.run(100);
    cluster.assert_equal_states(S1);
}

#[test]
fn full_session_table_rejects_identically_on_all_replicas_until_expiry() {
    let mut cluster = crate::one_shard();
    let requests = short_lived(1000);
    limit(&mut cluster, |limits| limits.shard_bytes_max = 64 << 10);
    let answers = request_all(&mut cluster, &requests);
    let done = answers.iter().take_while(|answer| is_done(answer)).count();
    assert!((100..500).contains(&done) && answers[done..].iter().all(|answer| *answer == BUSY), "{done}");
    let leader = cluster.await_leader(S1);
    let proposals = cluster.nodes[leader].multi.outbox().stats().proposals;
    assert_eq!(request_all(&mut cluster, &requests), answers);
    assert_eq!(
        cluster.nodes[leader].multi.outbox().stats().proposals,
        proposals,
        "rejected writes must not be proposed"
    );
    assert!(
        is_done(&request_all(&mut cluster, &[addition(S1, 1, 2000, 2000)])[0]),
        "a write that frees an earlier result is admitted"
    );
    cluster.run(2 * EXPIRE_AFTER_MS + 100);
    assert!(is_done(&request_all(&mut cluster, &[addition(S1, 999, 3000, 3000)])[0]));
    assert_eq!(count(&mut cluster), done + 2);
    cluster.run(100);
    cluster.assert_equal_states(S1);
}

#[test]
fn session_tables_of_one_core_share_a_budget() {
    let mut cluster = Cluster::alone(2);
    limit(&mut cluster, |limits| limits.core_bytes_max = 64 << 10);
    assert!(request_all(&mut cluster, &short_lived(300)).iter().all(is_done));
    let elsewhere = [addition(ShardId(2), 1, 5000, 5000)];
    assert_eq!(request_all(&mut cluster, &elsewhere), [BUSY]);
    assert_matches!(cluster.put(0, S1, b"b", b"plain"), ShardResponse::Written { .. });
    assert!(
        is_done(&request_all(&mut cluster, &[addition(S1, 1, 2000, 2000)])[0]),
        "a write that frees an earlier result is admitted"
    );
    cluster.run(2 * EXPIRE_AFTER_MS + 100);
    assert!(is_done(&request_all(&mut cluster, &elsewhere)[0]));
}

#[test]
fn large_session_table_is_sent_in_snapshot_and_causes_no_further_snapshots() {
    let mut cluster = crate::small_logs();
    let leader = cluster.await_leader(S1);
    let away = crate::others(leader)[0];
    cluster.isolated.insert(away);
    let mut batch = WriteBatch::new();
    for _ in 0..ADDITIONS_MAX {
        batch.add("a", 1);
    }
    let command = encode(&batch, 1).unwrap();
    let (head, payload) = CommandHead::split(&command).unwrap();
    for number in 1..=160 {
        let head = CommandHead { stamp: Some(Stamp { handle: 1, number, lowest_open: 1 }), ..head };
        assert!(is_done(&cluster.request(leader, Request::Write { shard: S1, command: head.join(payload) })));
    }
    cluster.isolated.clear();
    let bytes = cluster.nodes[leader].multi.sessions().bytes();
    cluster.run_until("the follower has all sessions", |cluster| session_bytes(cluster) == [bytes; 3]);
    cluster.run(100);
    assert!(bytes > 1 << 20 && cluster.nodes[away].multi.outbox().stats().installs > 0, "{bytes}");
    cluster.assert_equal_states(S1);
    let generation = |cluster: &Cluster| cluster.nodes[leader].multi.status(S1).unwrap().generation;
    let before = generation(&cluster);
    cluster.nodes[leader].multi.maybe_flush_deleted();
    cluster.run(100);
    assert_eq!(generation(&cluster), before);
}
