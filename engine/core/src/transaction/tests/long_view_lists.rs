//! Tests a client and a coordinator on a cluster whose list of views does not fit in a frame. Splitting real shards
//! that often takes minutes, so the leaders here only respond.

use super::finish;
use crate::op::{HeldView, Op, Response};
use crate::protocol::codec::FRAME_BYTES_MAX;
use crate::routing::port::{MS, Port};
use crate::routing::routing_table::{Position, RoutingTable};
use crate::routing::slot::Wait;
use crate::routing::stub_port::ready;
use crate::transaction::{Caller, Coordinator};
use crate::views::held_views::HeldViews;
use bytes::Bytes;
use floe_raft::Nanos;
use floe_shard::transaction::Token;
use floe_shard::{
    KEY_BYTES_MAX, KeyRange, LeaderRequest, LeaderResponse, NodeId, Rejection, ShardId, StateView, ViewId,
    pre_split,
};
use std::assert_matches;
use std::sync::{Arc, OnceLock, Weak};

const SHARDS: u32 = 1_000;
const DEADLINE: Nanos = 1_000 * MS;

/// A node that leads all shards, and responds to everything immediately.
struct Node {
    table: RoutingTable,
    views: HeldViews,
    coordinator: OnceLock<Weak<Coordinator>>,
}

impl Node {
    fn start() -> (Arc<Self>, Arc<Coordinator>) {
        let mut shards = pre_split(&[NodeId(1)], SHARDS, 1);
        for range in shards.iter_mut().map(|shard| &mut shard.range) {
            for bound in [&mut range.start, &mut range.end].into_iter().filter(|bound| !bound.is_empty()) {
                let mut key = bound.to_vec();
                key.resize(KEY_BYTES_MAX, 0);
                *bound = key.into();
            }
        }
        let views = HeldViews::new(NodeId(1), 1);
        let node = Arc::new(Self { table: RoutingTable::new(&shards), views, coordinator: OnceLock::new() });
        let coordinator = Coordinator::new(node.clone(), 1, 1, Arc::default());
        node.coordinator.set(Arc::downgrade(&coordinator)).unwrap();
        (node, coordinator)
    }

    fn view_of(&self, shard: ShardId) -> HeldView {
        let span = self.table.map().get(shard).unwrap().range.clone().into();
        HeldView { shard: shard.0, span, index: shard.0 + 7, node: 1, number: shard.0 + 9 }
    }

    fn respond(&self, op: Op) -> Response {
        match op {
            Op::Snapshot { .. } => {
                finish(self.coordinator.get().unwrap().upgrade().unwrap().serve(op, DEADLINE)).into()
            }
            Op::Leader(route, request) => match *request {
                LeaderRequest::Pause { .. } => {
                    Response::Leader(LeaderResponse::Paused(Token::default()).into())
                }
                LeaderRequest::Resume { .. } => Response::View(self.view_of(route.shard).into()),
                _ => Response::Leader(LeaderResponse::Done.into()),
            },
            Op::Holder(_, request) => self.views.serve(0, request),
            Op::Read { ref query, .. } => self.views.read(0, op.view().unwrap(), query),
            _ => unreachable!("{op:?}"),
        }
    }
}

impl Port for Node {
    fn now(&self) -> Nanos {
        0
    }
    fn wall_clock(&self) -> u64 {
        0
    }
    fn random(&self) -> u64 {
        0
    }
    fn sleep(&self, _: Nanos) -> Wait {
        unreachable!("nothing is retried")
    }
    fn routing_table(&self) -> &RoutingTable {
        &self.table
    }
    fn look_up(&self, _: Position, _: usize, _: Nanos) -> Wait {
        unreachable!("the table has no gaps")
    }
    fn hold_view(&self, snapshot: u128, state: StateView) -> Option<ViewId> {
        self.views.hold_alone(0, snapshot, state)
    }
    fn send(&self, op: Op, _: Nanos) -> Wait {
        let response = self.respond(op.clone());
        assert!(
            op.accepts(&response) && response.row_bytes() < FRAME_BYTES_MAX,
            "{} bytes",
            response.row_bytes()
        );
        ready(response)
    }
}

#[test]
fn snapshot_and_backup_get_all_views_of_a_list_that_exceeds_a_frame() {
    let (node, _coordinator) = Node::start();
    let caller = Caller { port: node.clone(), timeout_ns: DEADLINE, once: None, rechecked_rows_max: 0 };
    let expected = Vec::from_iter(node.table.map().iter().map(|shard| node.view_of(shard.shard)));
    // The gap between these ranges divides a shard, which therefore belongs to both.
    let below = KeyRange { start: Bytes::new(), end: "mma".into() };
    let above = KeyRange { start: "mmb".into(), end: Bytes::new() };
    for (ranges, backup) in [(vec![KeyRange::all()], Some(5)), (vec![below, above], None)] {
        let (_, views) = finish(caller.request_snapshot(ranges, backup, DEADLINE)).unwrap();
        assert!(views == expected);
        assert_eq!(node.views.take_gone(0).len(), 1, "the list is released");
    }
}

#[test]
fn client_that_cannot_read_a_list_is_rejected() {
    let (node, _coordinator) = Node::start();
    let request = Op::Snapshot { spans: vec![KeyRange::all().into()], backup: None, accepts_list: false };
    assert_matches!(node.respond(request), Response::Rejected(Rejection::BadCommand { .. }));
}
