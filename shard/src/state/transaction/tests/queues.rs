//! Long queues on a hot key: the cost of a commit, the limits of the queue, and how a dead client's calls are removed.

use super::claims::ticket;
use super::*;
use crate::state::locks::tests::VISITED_NODES;

const ROUTE: Route = Route { shard: SHARD, range_epoch: 1 };
const MS: Nanos = SECOND / 1000;
const BUSY: ShardResponse = ShardResponse::Rejected(Rejection::Busy(BusyReason::Requests));

/// Competing calls, each of which reads a span for update and then writes the key "hot".
struct Contenders {
    leader: Leader,
    span: Span,
    /// The ticket number of each read that has no reply yet.
    reads: BTreeMap<RequestId, u64>,
    calls: u64,
    /// The ticket numbers of the calls that have sent their write.
    served: Vec<u64>,
}

impl Contenders {
    fn new(span: Span) -> Self {
        let mut leader = Leader::new();
        leader.multi.outbox_mut().limit_blocked(usize::MAX);
        Self { leader, span, reads: BTreeMap::new(), calls: 0, served: Vec::new() }
    }

    fn on_hot_key() -> Self {
        Self::new(Span::Key("hot".into()))
    }

    fn submit(&mut self, request: LeaderRequest) -> RequestId {
        let Leader { multi, now, requests, answers, .. } = &mut self.leader;
        *requests += 1;
        let id = RequestId(*requests);
        if let Err(answer) = multi.submit_to_leader(*now, id, ROUTE, request) {
            answers.insert(id, answer);
        }
        id
    }

    fn read(&mut self, number: u64) -> RequestId {
        let spans = vec![(self.span.clone(), Access::Write)];
        let reads =
            Reads { reader: Some(number.into()), ticket: Some(ticket(number)), spans, ..Reads::default() };
        let id = self.submit(LeaderRequest::ReadMany(reads.into()));
        self.reads.insert(id, number);
        id
    }

    fn join(&mut self) -> RequestId {
        self.calls += 1;
        self.read(self.calls)
    }

    /// Runs one turn of the leader, `ns` after the previous one, and returns its replies.
    fn turn(&mut self, ns: Nanos) -> Vec<(RequestId, LeaderResponse)> {
        let Leader { multi, now, answers, .. } = &mut self.leader;
        let mut out = Turns::default();
        *now += ns;
        multi.tick(*now);
        out.run(multi, *now);
        multi.persisted(&out.persists);
        answers.extend(out.answers);
        for (token, job) in out.jobs {
            multi.job_done(token, job());
        }
        let response =
            |event| if let Event::Response(id, response) = event { Some((id, response)) } else { None };
        out.events.into_iter().filter_map(response).collect()
    }

    /// Runs until `count` more calls have been served. A new call replaces each, so the queue keeps its length.
    fn serve(&mut self, count: usize) {
        let goal = self.served.len() + count;
        for _ in 0..20 * count {
            for (id, response) in self.turn(5 * MS) {
                let number = self.reads.remove(&id).unwrap();
                if response == LeaderResponse::Resend {
                    self.read(number);
                } else {
                    self.submit(LeaderRequest::Propose(ticket(number), encode_put(1, b"hot", b"").unwrap()));
                    self.served.push(number);
                    self.join();
                }
            }
            if self.served.len() >= goal {
                return;
            }
        }
        panic!("the queue is stuck after {:?}", self.served);
    }

    fn cost(&self) -> Cost {
        Cost { requests: self.leader.requests, visited_nodes: VISITED_NODES.get() }
    }

    /// Measures the work for 200 commits with a queue of this length. Together they take longer than a claim's lease.
    fn cost_with_queue(mut self, length: u64) -> Cost {
        for _ in 0..length {
            self.join();
        }
        self.serve(1);
        let before = self.cost();
        self.serve(200);
        assert!(self.served.iter().copied().eq(1..=201), "{:?}", self.served);
        assert!(self.leader.answers.values().all(|answer| matches!(answer, ShardResponse::Written { .. })));
        let after = self.cost();
        Cost {
            requests: after.requests - before.requests,
            visited_nodes: after.visited_nodes - before.visited_nodes,
        }
    }
}

/// The number of requests sent, and of index nodes searched.
#[derive(Debug)]
struct Cost {
    requests: u64,
    visited_nodes: u64,
}

#[track_caller]
fn assert_about_equal(short: Cost, long: Cost) {
    assert!(
        long.requests < 2 * short.requests && long.visited_nodes < 3 * short.visited_nodes,
        "the short queue costs {short:?}, and the long one {long:?}"
    );
}

#[test]
fn commit_cost_is_similar_with_100_and_10_000_queued_calls() {
    let [short, long] = [100, 10_000].map(|length| Contenders::on_hot_key().cost_with_queue(length));
    assert_about_equal(short, long);
}

/// The leader can't tell in advance what such a scan will cover, so it doesn't claim its range while it waits.
#[test]
fn commit_wakes_only_the_next_of_many_long_scans() {
    let [short, long] = [100, 1_000].map(|length| {
        let mut contenders = Contenders::new(Span::Range("h".into(), "i".into()));
        let mut batch = WriteBatch::new();
        for at in 0..=evaluate::ON_CORE_ROWS_MAX {
            batch.put(format!("h{at}"), "");
        }
        contenders.leader.call(write(encode(&batch, 1).unwrap()));
        contenders.cost_with_queue(length)
    });
    assert_about_equal(short, long);
}

#[test]
fn plain_put_waits_only_for_calls_that_queued_before_it() {
    let mut contenders = Contenders::on_hot_key();
    for _ in 0..500 {
        contenders.join();
    }
    contenders.serve(1);
    let waiting = contenders.leader.submit(put("hot", "plain"));
    contenders.serve(499);
    assert!(!contenders.leader.answers.contains_key(&waiting));
    contenders.serve(2);
    assert!(is_written(contenders.leader.answers.remove(&waiting)));
}

#[test]
fn full_queue_rejects_highest_ticket_and_readmits_probed_call() {
    let mut contenders = Contenders::on_hot_key();
    contenders.leader.multi.outbox_mut().limit_blocked(2);
    let [.., beyond] = [(); 4].map(|()| contenders.join());
    assert_eq!(contenders.turn(0).len(), 1);
    assert_eq!(contenders.leader.answers.remove(&beyond), Some(BUSY));
    assert!(contenders.turn(400 * MS).iter().map(|(_, response)| response).eq([&LeaderResponse::Resend; 2]));

    // New calls fill the queue before call 2 has resent its read.
    let [_, last] = [(); 2].map(|()| contenders.join());
    contenders.turn(0);
    contenders.read(2);
    contenders.turn(0);
    assert_eq!(contenders.leader.answers, BTreeMap::from([(last, BUSY)]));
}

#[test]
fn queue_over_claim_memory_budget_rejects_its_last_calls() {
    let mut contenders = Contenders::new(Span::Key(vec![b'k'; KEY_BYTES_MAX][..].into()));
    let fitting = (32 << 20) / (2 * KEY_BYTES_MAX);
    let reads = Vec::from_iter((0..2 * fitting).map(|_| contenders.join()));
    contenders.turn(0);
    let rejected = &contenders.leader.answers;
    assert!(rejected.len() > fitting / 2 && rejected.len() < fitting * 3 / 2, "{}", rejected.len());
    assert!(reads.iter().rev().take(rejected.len()).all(|id| rejected.get(id) == Some(&BUSY)));
}

#[test]
fn long_queue_of_dead_client_expires_within_three_seconds() {
    let mut contenders = Contenders::on_hot_key();
    for _ in 0..10_000 {
        contenders.join();
    }
    contenders.turn(0);
    let waiting = contenders.leader.submit(put("hot", ""));
    contenders.leader.run_for(3 * SECOND);
    assert!(is_written(contenders.leader.answer(waiting)));
    assert_eq!(contenders.leader.multi.outbox().blocked_requests(), 0);
}

#[test]
fn leave_removes_waiting_request_from_queue() {
    let mut contenders = Contenders::on_hot_key();
    contenders.join();
    contenders.join();
    contenders.turn(0);
    assert_eq!(contenders.leader.multi.outbox().blocked_requests(), 1);
    contenders.submit(LeaderRequest::Leave(ticket(2)));
    contenders.turn(0);
    assert_eq!(contenders.leader.multi.outbox().blocked_requests(), 0);
}
