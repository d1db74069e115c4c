//! Tests of how a remote client's `RequestTable` routes and retries requests, without real connections.

use super::*;
use crate::client::remote::Remote;
use crate::client::remote::call::PlainCall;
use crate::mailbox::Rerouter;
use crate::transport::{DialError, RejectionCode};
use floe_core::op::Op;
use floe_core::op::Response;
use floe_core::protocol::codec::PlainRequest;
use floe_core::routing::slot::Slot;
use floe_shard::request::Consistency;
use floe_shard::transaction::{Access, Reads, Span};
use floe_shard::{LeaderRequest, Route};
use std::assert_matches;
use std::sync::Weak;

const SEC: Nanos = 1_000 * MS;
const GET: PlainRequest =
    PlainRequest::Get { shard: ShardId(1), range_epoch: 1, consistency: Consistency::Linearizable };
const WRITE: PlainRequest = PlainRequest::Write { shard: ShardId(1) };

fn plain(request: PlainRequest) -> Call {
    let completion = CompletionAllocator::default().next(0, || Weak::<Remote>::new() as Weak<dyn Rerouter>);
    let block = Arc::clone(completion.block());
    let place = completion.place();
    Call::Plain(PlainCall { request, payload: b"p".into(), block, place })
}

fn boxed_op(request: PlainRequest) -> Call {
    Call::Op(Box::new(request.with("p".into())), Slot::new())
}

/// Creates a table with two connections, and one request that was sent on the first at second 100. The second
/// connection always counts as alive.
fn table_with_sent(call: Call) -> RequestTable {
    let mut table = RequestTable::default();
    for (link_id, node) in [(0, 1), (1, 2)] {
        table.links.add_endpoint(format!("{node}"));
        table.up(link_id, NodeId(node));
    }
    table.links[1].last_traffic_at = Nanos::MAX;
    table.leaders.set(ShardId(1), 1);
    table.start(call, Nanos::MAX);
    assert_eq!(table.take_requests(0, 0).message_count(), 1);
    table.tick(100 * SEC);
    table
}

fn states(table: &RequestTable) -> Vec<SendState> {
    table.requests.values().map(|pending| pending.state).collect()
}

#[test]
fn node_is_not_considered_silent_while_bytes_are_arriving() {
    let mut table = table_with_sent(plain(GET));
    for second in 101..160 {
        table.links[0].last_traffic_at = second * SEC - SEC / 2;
        table.tick(second * SEC);
        assert_eq!(states(&table), [SendState::Sent(0)], "second {second}");
    }
    table.tick(162 * SEC);
    assert_eq!(states(&table), [SendState::Queued(1)], "the read leaves the silent node");
    assert!(table.links[0].close_reason.is_none());
    table.tick(171 * SEC);
    assert!(table.links[0].close_reason.is_some());
}

#[test]
fn unanswered_write_is_resent_to_another_node_after_farewell() {
    for call in [plain(WRITE), boxed_op(WRITE)] {
        let mut table = table_with_sent(call);
        table.on_control(0, ControlMessage::Farewell);
        table.down(0, LinkError::Stopping);
        table.tick(100 * SEC);
        assert_eq!(states(&table), [SendState::Queued(1)], "the write is retried instead of failing");
    }
}

#[test]
fn request_fails_with_the_rejection_reason_if_all_nodes_are_full() {
    let mut table = RequestTable::default();
    table.links.add_endpoint("1".into());
    let full = || LinkError::Dial(DialError::Refused(RejectionCode::ManyClients, "too many clients".into()));
    assert!(table.down(0, full()).is_empty());
    table.start(boxed_op(WRITE), 100 * SEC);
    let CallResult::Response(_, answer) = table.tick(100 * SEC).remove(0) else { panic!("no answer") };
    assert_eq!(*answer, Response::Rejected(Rejection::Unavailable { reason: full().to_string() }));
}

/// Delivers a plain response to the table's only request on connection `link_id`, and returns the calls that it
/// completes.
fn deliver_response(table: &mut RequestTable, link_id: usize, answer: PlainResponse) -> Vec<CallResult> {
    let id = table.requests.ids_of(|_| true)[0];
    table.on_answers(link_id, vec![ClientMessage::Response { id, answer }])
}

#[test]
fn plain_response_must_match_the_request_and_its_connection() {
    let written = PlainResponse::Written { version: 1 };
    let value = PlainResponse::Value(None);
    for (request, matching, other) in [(GET, &value, &written), (WRITE, &written, &value)] {
        let mut table = table_with_sent(plain(request));
        assert!(deliver_response(&mut table, 1, matching.clone()).is_empty());
        let results = deliver_response(&mut table, 0, matching.clone());
        assert!(matches!(&results[..], [CallResult::Succeeded(.., delivered)] if delivered == matching));
        assert_eq!((table.requests.len(), &table.usage), (0, &Usage::default()));
        let [CallResult::Ended(.., answer)] =
            &deliver_response(&mut table_with_sent(plain(request)), 0, other.clone())[..]
        else {
            panic!("{other:?} was accepted as the response to {request:?}")
        };
        assert_eq!(**answer == Response::Unknown(UnknownReason::BadAnswer), request == WRITE);
    }
}

#[test]
fn misrouted_plain_call_is_returned_with_its_request_and_deadline() {
    let mut table = table_with_sent(plain(WRITE));
    let id = table.requests.ids_of(|_| true)[0];
    let rejection = Rejection::NoSuchShard { shard: ShardId(1) };
    let Some(CallResult::Misrouted(.., misrouted)) = table.on_answer(0, id, Response::Rejected(rejection))
    else {
        panic!("the call was not handed back for rerouting")
    };
    assert_eq!((misrouted.request, misrouted.deadline), (WRITE.with("p".into()), Nanos::MAX));
}

#[test]
fn plain_request_does_not_overtake_earlier_requests() {
    let mut table = table_with_sent(plain(GET));
    for call in [plain(GET), boxed_op(WRITE), plain(GET)] {
        table.start(call, Nanos::MAX);
    }
    let outgoing = table.take_requests(0, 0);
    assert_eq!(outgoing.plain.len(), 1);
    assert_matches!(
        &outgoing.envelopes[..],
        [Envelope::Request { op: Op::Write { .. }, .. }, Envelope::Request { op: Op::Read { .. }, .. }]
    );
}

#[test]
fn only_the_cached_leader_can_clear_its_cache_entry() {
    let mut table = table_with_sent(plain(GET));
    for (sender, left) in [(1, Some(NodeId(1))), (0, None)] {
        table.on_leaders(sender, &[(1, 0)], 0);
        assert_eq!(table.leaders.get(ShardId(1)), left);
    }
}

#[test]
fn stale_read_prefers_a_near_replica_and_falls_back_to_the_leader() {
    let mut table = table_with_sent(plain(GET));
    table.record_leaders(floe_shard::pre_split(&[NodeId(1), NodeId(2)], 1, 2).iter().zip([1]));
    for asked in [100 * SEC, 101 * SEC] {
        table.tick(asked);
        table.on_leaders(0, &[], asked + 150 * MS);
        table.on_leaders(1, &[], asked + MS);
    }
    let consistency = Consistency::Stale { max: std::time::Duration::from_secs(1) };
    table.start(plain(GET), Nanos::MAX);
    table.start(plain(PlainRequest::Get { shard: ShardId(1), range_epoch: 1, consistency }), Nanos::MAX);
    assert_eq!(states(&table)[1..], [SendState::Queued(0), SendState::Queued(1)]);
    table.take_requests(1, 0);
    assert!(
        table
            .on_answer(1, table.on_link(1)[0], Response::Rejected(Rejection::TooStale { age: None }))
            .is_none()
    );
    table.tick(102 * SEC);
    assert_eq!(states(&table)[2], SendState::Queued(0));
}

fn transaction_get() -> Call {
    let spans = vec![(Span::Key("k".into()), Access::Read)];
    let reads = Reads { reader: Some(1), spans, accepts_unlocked: true, ..Reads::default() };
    let route = Route { shard: ShardId(1), range_epoch: 1 };
    Call::Op(Box::new(Op::Leader(route, LeaderRequest::ReadMany(reads.into()).into())), Slot::new())
}

#[test]
fn transaction_get_is_a_short_row() {
    let mut table = RequestTable::default();
    table.links.add_endpoint("1".into());
    table.up(0, NodeId(1));
    table.start(transaction_get(), SEC);
    let out = table.take_requests(0, 0);
    assert_eq!((out.plain.len(), out.envelopes.len()), (1, 0));
}

#[test]
fn response_without_a_lock_completes_only_a_transaction_get() {
    for (call, expected) in [
        (transaction_get(), Response::unlocked_row("k".into(), None, 7)),
        (boxed_op(WRITE), Response::MISMATCHED),
    ] {
        let mut table = table_with_sent(call);
        let id = table.requests.ids_of(|_| true)[0];
        let answer = || vec![ClientMessage::UnlockedResponse { id, row: None, age_ns: 7 }];
        assert!(table.on_answers(1, answer()).is_empty(), "it was not sent on that connection");
        let CallResult::Response(_, response) = table.on_answers(0, answer()).remove(0) else {
            panic!("no answer")
        };
        assert_eq!(*response, expected);
    }
}

#[test]
fn closed_table_sends_only_releases_of_snapshots_until_its_deadline() {
    let mut table = table_with_sent(plain(GET));
    let release = Op::Holder(NodeId(1), floe_core::op::HolderRequest::Release(7));
    for call in [plain(WRITE), Call::Op(Box::new(release), Slot::new()), boxed_op(WRITE)] {
        table.start(call, 200 * SEC);
    }
    assert_eq!(table.close(101 * SEC).len(), 3);
    let sent = [0, 1].map(|link_id| table.take_requests(link_id, 100 * SEC).message_count());
    assert_eq!((sent[0] + sent[1], table.is_finished()), (1, false));
    assert_eq!((table.tick(101 * SEC + GRACE_NS).len(), table.is_finished()), (1, true));
}
