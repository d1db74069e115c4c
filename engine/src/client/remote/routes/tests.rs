use super::*;
use crate::access::mailbox::Slot;
use crate::transport::RefusalCode;
use floe_shard::request::{Consistency, Query};

const SEC: Nanos = 1_000 * MS;

fn write() -> Request {
    Request::Write { shard: ShardId(1), command: "c".into() }
}

/// A request that has left at second 100, on the first of two connections. The second one is always alive.
fn sent(request: Request) -> Table {
    let mut table = Table::default();
    for (at, node) in [(0, 1), (1, 2)] {
        table.links.add_endpoint(format!("{node}"));
        table.up(at, NodeId(node), true);
    }
    table.links[1].moved_at = Nanos::MAX;
    table.leaders.insert(ShardId(1), NodeId(1));
    table.start(Call::Shard(request, Slot::new()), Nanos::MAX);
    assert_eq!(table.take_requests(0, 0).0.len(), 1);
    table.tick(100 * SEC);
    table
}

fn places(table: &Table) -> Vec<Place> {
    table.requests.values().map(|pending| pending.place).collect()
}

#[test]
fn a_node_whose_answer_is_still_arriving_is_not_given_up() {
    let (query, consistency) = (Query::Get { key: "k".into() }, Consistency::Linearizable);
    let mut table = sent(Request::Read { shard: ShardId(1), range_epoch: 1, query, consistency });
    for second in 101..160 {
        table.links[0].moved_at = second * SEC - SEC / 2;
        table.tick(second * SEC);
        assert_eq!(places(&table), [Place::Sent(0)], "second {second}");
    }
    table.tick(162 * SEC);
    assert_eq!(places(&table), [Place::Queued(1)], "it has fallen silent");
    assert_eq!(table.links[0].given_up, None);
    table.tick(171 * SEC);
    assert!(table.links[0].given_up.is_some());
}

#[test]
fn a_write_that_a_stopping_node_leaves_unanswered_goes_to_another_one() {
    let mut table = sent(write());
    table.on_control(0, ControlMessage::Farewell);
    table.down(0, "closed".into());
    table.tick(100 * SEC);
    assert_eq!(places(&table), [Place::Queued(1)], "its outcome isn't unknown");
}

#[test]
fn a_request_that_no_node_has_room_for_is_told_so() {
    let mut table = Table::default();
    table.links.add_endpoint("1".into());
    let full = format!("{:?}: too many clients", RefusalCode::ManyClients);
    assert!(table.down(0, full.clone()).is_empty());
    table.start(Call::Shard(write(), Slot::new()), 100 * SEC);
    let Done::Answer(_, answer) = table.tick(100 * SEC).remove(0) else { panic!("no answer") };
    assert_eq!(answer, Answer::Refused(Refusal::Unavailable { reason: full }));
}
