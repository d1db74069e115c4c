//! Chooses the ranges of the snapshots that `read` and `snapshot_all` take, and fits them to the client's role.
//!
//! A node rejects a snapshot unless the role may read all of its ranges. The client therefore asks only for their
//! intersection with the ranges that its port reports as readable. If the node disagrees, for example because it
//! applies a default role, its rejection tells the port the real role, and the client asks once more.

use super::{Caller, Views};
use crate::error::ReadError;
use crate::routing::routing_table::RoutingTable;
use crate::transaction::common::{RANGES_MAX, merged};
use floe_os::environment::len_limit;
use floe_raft::Nanos;
use floe_shard::transaction::Span;
use floe_shard::{KeyRange, ShardMap};
use std::sync::Arc;

/// A snapshot, and the ranges that the client's role could read when it was taken.
pub(super) struct ReadableSnapshot {
    pub(super) views: Arc<Views>,
    pub(super) readable: Vec<KeyRange>,
}

impl Caller {
    /// Takes a snapshot of those keys in `wanted` that the role may read. The ranges must be sorted and disjoint, and
    /// there may be any number of them.
    pub(super) async fn snapshot_readable(
        &self,
        wanted: &[KeyRange],
        deadline: Nanos,
    ) -> Result<ReadableSnapshot, ReadError> {
        let mut denial: Option<String> = None;
        loop {
            let readable = self.port.readable_ranges(denial.as_deref());
            // Each readable range can add one piece.
            let count_max = len_limit(RANGES_MAX).saturating_sub(readable.len()).max(1);
            let wanted = with_gaps_closed(wanted, count_max, &self.port.routing_table().map());
            match self.clone().snapshot_by(intersections(&wanted, &readable), deadline).await {
                Err(ReadError::Denied(reason)) if denial.is_none() => denial = Some(reason),
                views => return Ok(ReadableSnapshot { views: views?, readable }),
            }
        }
    }
}

/// Extends disjoint ranges to the boundaries of their shards. Returns sorted and disjoint ranges.
pub(super) fn whole_shards(ranges: &[KeyRange], map: &ShardMap) -> Vec<KeyRange> {
    let mut extended = ranges.to_vec();
    for range in ranges {
        // Epoch 0 marks keys whose shards the routing table does not know. They may be most of the cluster's.
        let known = map.covering(range).filter(|shard| shard.epoch.range > 0);
        extended.extend(known.map(|shard| shard.range.clone()));
    }
    merged(extended)
}

/// Adds the shards of some spans to sorted and disjoint ranges, whose number thus does not grow with the reads.
pub(super) fn add_shards(
    ranges: &mut Vec<KeyRange>,
    spans: impl IntoIterator<Item = Span>,
    table: &RoutingTable,
) {
    let mut spans = spans.into_iter();
    loop {
        let is_covered = |span: &Span| {
            let preceding = ranges.partition_point(|range| &range.start[..] <= span.start());
            ranges[..preceding].last().is_some_and(|range| span.is_within(range))
        };
        // Millions of spans may share a few shards, so only some are collected at a time.
        let missing = spans.by_ref().filter(|span| !is_covered(span)).take(ranges.len().max(1024));
        let missing = Vec::from_iter(missing.map(|span| span.to_range()));
        if missing.is_empty() {
            return;
        }
        ranges.extend(whole_shards(&merged(missing), &table.map()));
        *ranges = merged(std::mem::take(ranges));
    }
}

/// Reduces sorted and disjoint ranges to at most `count_max`, by closing the gaps that have the fewest shards.
fn with_gaps_closed(ranges: &[KeyRange], count_max: usize, map: &ShardMap) -> Vec<KeyRange> {
    if ranges.len() <= count_max {
        return ranges.to_vec();
    }
    let gap_between = |[a, b]: &[KeyRange; 2]| KeyRange { start: a.end.clone(), end: b.start.clone() };
    let mut gaps = Vec::from_iter(ranges.array_windows().map(gap_between));
    gaps.sort_by_cached_key(|gap| map.covering(gap).count());
    gaps.truncate(ranges.len() - count_max);
    merged([ranges, &gaps].concat())
}

/// Intersects each wanted range with each readable one. Pieces that touch stay separate, because a node requires each
/// to lie within a single grant of the role.
fn intersections(wanted: &[KeyRange], readable: &[KeyRange]) -> Vec<KeyRange> {
    let mut pieces = Vec::new();
    for range in wanted {
        let span = Span::from(range.clone());
        pieces.extend(readable.iter().filter_map(|granted| span.clip(granted)));
    }
    pieces
}

#[cfg(test)]
mod tests {
    use super::*;
    use floe_shard::{NodeId, pre_split};

    fn range(start: &'static str, end: &'static str) -> KeyRange {
        KeyRange { start: start.into(), end: end.into() }
    }

    #[test]
    fn ranges_grow_to_their_shards_but_not_to_gaps_of_the_routing_table() {
        let shards = pre_split(&[NodeId(1)], 4, 1);
        let table = RoutingTable::blank();
        table.learn(&shards[1..2]);
        let extended = whole_shards(&[range("b", "c"), range("0", "1"), range("a", "b")], &table.map());
        assert_eq!(extended, [range("0", "1"), shards[1].range.clone()]);
    }

    #[test]
    fn many_keys_add_only_their_shards() {
        let shards = pre_split(&[NodeId(1)], 16, 1);
        let table = RoutingTable::new(&shards);
        let mut ranges = Vec::new();
        for number in 0..1_000 {
            let keys = [format!("a{}", number % 300), format!("1{number}")];
            add_shards(&mut ranges, keys.map(|key| Span::Key(key.as_bytes().into())), &table);
        }
        assert_eq!(ranges, [shards[3].range.clone(), shards[6].range.clone()]);
    }

    #[test]
    fn gaps_with_the_fewest_shards_are_closed_first() {
        let shards = pre_split(&[NodeId(1)], 16, 1);
        let of_shards = |first: usize, last: usize| KeyRange {
            start: shards[first].range.start.clone(),
            end: shards[last].range.end.clone(),
        };
        let ranges = [0, 5, 7, 15].map(|at| of_shards(at, at));
        let closed = |count_max| with_gaps_closed(&ranges, count_max, &ShardMap::new(shards.clone()));
        assert_eq!(closed(4), ranges);
        assert_eq!(closed(3), [of_shards(0, 0), of_shards(5, 7), of_shards(15, 15)]);
        assert_eq!(closed(2), [of_shards(0, 7), of_shards(15, 15)]);
        assert_eq!(closed(1), [KeyRange::all()]);
    }
}
