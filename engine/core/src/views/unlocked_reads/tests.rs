//! Tests which reads a view serves, with the views of a sole voter.

use super::*;
use crate::routing::port::MS;
use floe_shard::transaction::{Access, Pages, Reads, Span, Ticket, Token};
use floe_shard::{
    CoreAddr, LeaderRequest, LeaderResponse, MemoryStore, MultiRaft, NodeId, RequestId, Route, ShardConfig,
    ShardId, encode_put, pre_split,
};
use std::sync::Arc;

const ROUTE: Route = Route { shard: ShardId(1), range_epoch: 1 };

struct Leader {
    multi: MultiRaft,
    cells: Arc<ReadCells>,
    now: Nanos,
}

impl Leader {
    /// A leader that keeps a history, and whose row `old` was written 300 ms ago.
    fn new() -> Self {
        let descriptors = pre_split(&[NodeId(1)], 1, 1);
        let mut multi = MultiRaft::new(CoreAddr { node: NodeId(1), core: 0 }, ShardConfig::default(), 1, 7);
        multi.replicas_mut().allow_promises(1);
        multi.enable_transaction_shortcuts();
        multi.bootstrap(1, descriptors[0].clone(), Box::new(MemoryStore::new()));
        let mut leader = Self { multi, cells: ReadCells::new(NodeId(1), 1, &descriptors), now: 1 };
        leader.run_for(20);
        leader.put("old", 1);
        assert_eq!(leader.serve(reads(&["old"])), None, "there is no history yet");
        let request = LeaderRequest::ReadMany(reads(&["old"]).into());
        leader.multi.submit_to_leader(leader.now, RequestId(0), ROUTE, request).unwrap();
        leader.run_for(290);
        leader
    }

    fn run_for(&mut self, ms: u64) {
        for _ in 0..ms {
            self.now += MS;
            let mut output = floe_shard::testing::Turns::default();
            self.multi.tick(self.now);
            output.run(&mut self.multi, self.now);
            self.multi.persisted(&output.persists);
            // This asks for a view, as a reader would.
            self.cells.load(ROUTE.shard, Consistency::Linearizable);
            self.cells.refresh(ROUTE.shard, &self.multi);
            self.cells.get_now((ROUTE.shard, 1), b"old", Consistency::Linearizable, || self.now);
        }
    }

    /// Writes a value of this length, which takes 10 ms.
    fn put(&mut self, key: &str, len: usize) {
        let command = encode_put(1, key.as_bytes(), &vec![7; len]).unwrap();
        self.multi.submit_write(self.now, RequestId(self.now), ROUTE.shard, command).unwrap();
        self.run_for(10);
    }

    fn serve_at(&self, route: Route, reads: Reads) -> Option<Pages> {
        let op = Op::Leader(route, LeaderRequest::ReadMany(reads.into()).into());
        let (response, key_count) = serve(&self.cells, &op, || self.now)?;
        let Ok(LeaderResponse::Pages(found)) = response.into_leader_response() else {
            panic!("the reply has no pages")
        };
        assert_eq!(found.pages.len() as u64, key_count);
        Some(found)
    }

    fn serve(&self, reads: Reads) -> Option<Pages> {
        self.serve_at(ROUTE, reads)
    }
}

fn reads(keys: &[&str]) -> Reads {
    let spans = keys.iter().map(|&key| (Span::Key(key.into()), Access::Read)).collect();
    Reads { reader: Some(1), spans, accepts_unlocked: true, ..Reads::default() }
}

#[test]
fn read_is_served_only_if_all_its_rows_are_old_and_has_the_age_of_the_newest() {
    let mut leader = Leader::new();
    let found = leader.serve(reads(&["old", "absent"])).unwrap();
    let pages = Vec::from_iter(found.pages.iter().map(|page| (page.lock, page.rows.len())));
    assert_eq!(pages, [(Token::NONE, 1), (Token::NONE, 0)]);
    assert!((280 * MS..=296 * MS).contains(&found.age_ns), "{} ns", found.age_ns);

    leader.put("new", 1);
    assert!(leader.serve(reads(&["old"])).is_some());
    assert_eq!(leader.serve(reads(&["old", "new"])), None);
    leader.run_for(90);
    let age_ns = leader.serve(reads(&["old", "new", "absent"])).unwrap().age_ns;
    assert!((80 * MS..=98 * MS).contains(&age_ns), "{age_ns} ns");
}

#[test]
fn other_reads_are_left_to_the_replica() {
    let leader = Leader::new();
    let get = || reads(&["old"]);
    let range = vec![(Span::Range("a".into(), "z".into()), Access::Read)];
    for reads in [
        Reads { accepts_unlocked: false, ..get() },
        Reads { ticket: Some(Ticket { number: 1, call: 1 }), ..get() },
        Reads { is_keys_only: true, ..get() },
        Reads { spans: range, ..get() },
        reads(&[]),
        reads(&["old"; 257]),
    ] {
        assert_eq!(leader.serve(reads.clone()), None, "{reads:?}");
    }
    assert_eq!(leader.serve_at(Route { range_epoch: 2, ..ROUTE }, get()), None);
    assert!(leader.serve(get()).is_some());
}

#[test]
fn response_ends_when_it_is_full() {
    let mut leader = Leader::new();
    leader.put("large", 600 << 10);
    leader.run_for(60);
    assert_eq!(leader.serve(reads(&["large"; 5])).unwrap().pages.len(), 2);
}
