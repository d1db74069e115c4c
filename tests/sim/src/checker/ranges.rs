//! Checks that no key belongs to two shards. It takes each shard's range at the highest range epoch that any
//! replica knows, and verifies that these ranges do not overlap.
//!
//! That only one *replica* of a shard serves at a time is covered by the checks of leases and elections.

use crate::checker::Violation;
use bytes::Bytes;
use floe_shard::{Descriptor, KeyRange, ShardId};
use std::collections::BTreeMap;

/// The checker.
#[derive(Debug, Default)]
pub struct RangeChecker {
    newest: BTreeMap<ShardId, (u64, KeyRange)>,
    /// The shards by the start of their newest range. These ranges are disjoint, so a new range only has to be
    /// compared with its two neighbors.
    starts: BTreeMap<Bytes, ShardId>,
}

impl RangeChecker {
    /// Records that a shard is frozen for a merge, and no longer owns any key.
    pub fn on_frozen(&mut self, shard: ShardId) {
        self.starts.retain(|_, owner| *owner != shard);
        self.newest.insert(shard, (u64::MAX, KeyRange::all()));
    }

    /// Checks a replica's descriptor. This takes only a few comparisons unless its range epoch is new.
    ///
    /// # Errors
    /// Returns a violation if the range overlaps another shard's, or differs from an earlier observation in the
    /// same epoch.
    pub fn observe(&mut self, descriptor: &Descriptor) -> Result<(), Violation> {
        let shard = descriptor.shard;
        let range_epoch = descriptor.epoch.range;
        let range = &descriptor.range;
        let violation = |detail: String| Err(Violation::new("one shard per key", detail));
        match self.newest.get(&shard) {
            Some((known, known_range)) if *known == range_epoch && known_range != range => {
                return violation(format!("{shard}, version {range_epoch}: {known_range:?} and {range:?}"));
            }
            Some((known, _)) if *known >= range_epoch => return Ok(()),
            Some((_, known_range)) => self.starts.remove(&known_range.start),
            None => None,
        };
        let before = self.starts.range::<Bytes, _>(..=&range.start).next_back();
        let after = self.starts.range::<Bytes, _>(&range.start..).next();
        for other in before.into_iter().chain(after).map(|(_, other)| other) {
            let other_range = &self.newest[other].1;
            if overlap(other_range, range) {
                return violation(format!("{shard} has {range:?}, {other} has {other_range:?}"));
            }
        }
        self.starts.insert(range.start.clone(), shard);
        self.newest.insert(shard, (range_epoch, range.clone()));
        Ok(())
    }
}

fn overlap(one: &KeyRange, other: &KeyRange) -> bool {
    let begins_in = |start: &[u8], range: &KeyRange| {
        start >= &range.start[..] && (range.end.is_empty() || start < &range.end[..])
    };
    begins_in(&one.start, other) || begins_in(&other.start, one)
}

#[cfg(test)]
mod tests {
    use super::*;
    use floe_shard::{NodeId, pre_split};

    #[test]
    fn overlapping_ranges_are_reported_and_adjacent_ones_pass() {
        let shards = pre_split(&[NodeId(1)], 3, 1);
        let valid_checker = || {
            let mut ranges = RangeChecker::default();
            for shard in shards.iter() {
                ranges.observe(shard).expect("the initial ranges are disjoint");
            }
            ranges
        };
        let mut newer = shards[1].clone();
        newer.epoch.range += 1;
        newer.range.end = [&newer.range.end[..], b"a"].concat().into();
        assert!(valid_checker().observe(&newer).is_err(), "the range overlaps the next one");
        newer.range.end = shards[1].range.start.iter().copied().chain([1]).collect::<Vec<_>>().into();
        assert!(valid_checker().observe(&newer).is_ok(), "a range may shrink");
        let mut other = shards[1].clone();
        other.range.start = shards[0].range.start.clone();
        assert!(valid_checker().observe(&other).is_err(), "two ranges have the same epoch");
        let mut ranges = valid_checker();
        newer.range.start = newer.range.end.clone();
        newer.range.end = shards[1].range.end.clone();
        ranges.observe(&newer).expect("the shard gives up its first keys");
        other.shard = ShardId(77);
        other.range = KeyRange { start: shards[1].range.start.clone(), end: newer.range.start.clone() };
        ranges.observe(&other).expect("another shard takes those keys");
        other.epoch.range += 1;
        other.range.start = Bytes::from_static(b"\0");
        assert!(ranges.observe(&other).is_err(), "the range overlaps the previous one");
    }
}
