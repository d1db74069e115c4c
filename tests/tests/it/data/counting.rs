//! Tests counters, and how a `RoutedRequest` handles the responses to an exactly-once write.

use std::assert_matches;

use crate::fixture::{small, temp_dir};
use floe::{ADDITIONS_MAX, Config, Engine, NodeId, ShardId, WriteBatch, WriteError, WriteOutcome};
use floe_core::op::{Op, Response};
use floe_core::routing::once::ClientSession;
use floe_core::routing::routed_request::{RoutedRequest, RoutingKey};
use floe_core::routing::routing_table::RoutingTable;
use floe_shard::{CommandHead, Rejection, Split, UnknownReason, encode, pre_split};

#[test]
fn addition_sees_earlier_changes_in_batch_and_fails_like_a_condition() {
    let dir = temp_dir();
    let engine = Engine::open(small(Config::embedded(dir.path()))).unwrap();
    let client = engine.client();
    let batch = WriteBatch::new;
    let write = |batch: &WriteBatch| client.write_with_sums(batch).wait().unwrap();
    assert_eq!(
        write(batch().add("a", 2).put("b", "40").add("b", 2).add("a", -5).put("text", "x")).sums,
        [2, 42, -3]
    );
    assert_eq!(write(batch().add("b", 1).delete_range("b", "c").add("b", 1).add("a", 0)).sums, [43, 1, -3]);
    for (key, amount) in [("text", 1), ("a", i64::MIN)] {
        let failed = write(batch().if_absent("z").add("b", 1).add(key, amount));
        assert_eq!((failed.outcome, failed.sums), (WriteOutcome::ConditionFailed { condition: 2 }, vec![]));
        assert_matches!(client.add_blocking(key, amount), Err(WriteError::Refused(_)));
    }
    let mut most = batch();
    for _ in 0..ADDITIONS_MAX {
        most.add("b", 1);
    }
    assert_matches!(client.exactly_once().write_blocking(&most), Ok(WriteOutcome::Written { .. }));
    assert_matches!(client.write_blocking(most.add("b", 1)), Err(WriteError::Invalid(_)));
    assert_eq!(client.get_blocking("b").unwrap().unwrap(), "1025");
}

fn routed_request(batch: &WriteBatch) -> RoutedRequest {
    RoutedRequest::new(
        Op::Write { shard: ShardId(1), command: encode(batch, 1).unwrap() },
        RoutingKey::Inside,
        u64::MAX,
    )
}

#[test]
fn forgotten_write_is_renumbered_unless_an_earlier_attempt_is_in_doubt() {
    let routing_table = RoutingTable::default();
    let handle = ClientSession::new(7);
    let mut routed_request = routed_request(WriteBatch::new().add("a", 1));
    routed_request.make_exactly_once(handle.open(10).unwrap());
    let forgotten = |horizon| Response::Rejected(Rejection::Forgotten { horizon });
    routed_request.on_response(0, forgotten(500), &routing_table).unwrap();
    let (Op::Write { command, .. }, _) = routed_request.copy(|| 0) else { panic!() };
    assert_eq!(CommandHead::split(&command).unwrap().0.stamp.unwrap().number, 501);
    let doubt = Response::Unknown(UnknownReason::Disconnected);
    routed_request.on_response(0, doubt.clone(), &routing_table).unwrap();
    assert_eq!(routed_request.on_response(0, forgotten(900), &routing_table), Err(doubt));
    assert_eq!(
        Vec::from_iter(std::iter::from_fn(|| handle.open(0))).len(),
        1023,
        "the routed request must hold exactly one of the 1,024 slots"
    );
}

#[test]
fn open_ended_range_delete_is_not_truncated_by_split() {
    let shards = pre_split(&[NodeId(1)], 1, 1);
    let halves = Split { shard: ShardId(1), range_epoch: 1, child: ShardId(2), key: "m".into() }
        .halves(&shards[0])
        .unwrap();
    let routing_table = RoutingTable::new(&shards);
    routing_table.learn(&halves[1..]);
    assert!(routing_table.has_gaps());
    for (start, routed) in [
        ("a", Err(Response::Rejected(Rejection::SpansShards { boundary: "m".into() }))),
        ("n", Ok(ShardId(2))),
    ] {
        let mut routed_request = routed_request(WriteBatch::new().delete_range(start, ""));
        let refusal = Rejection::WrongEpoch { descriptor: Box::new(halves[0].clone()) };
        assert_eq!(routed_request.on_response(0, Response::Rejected(refusal), &routing_table), Ok(0));
        assert_eq!(
            routed_request.reroute(&routing_table).map(|()| routed_request.copy(|| 0).0.shard()),
            routed
        );
    }
    assert!(!routing_table.has_gaps());
}
