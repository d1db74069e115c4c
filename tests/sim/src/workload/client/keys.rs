//! The clients' keys, and their mapping to shards. Range bounds are drawn to cover the edge cases: exactly at a
//! key, just after one, between two keys, at a shard boundary, or unbounded.

use bytes::Bytes;
use floe_checker::random::Random;
use floe_shard::{Descriptor, KeyRange, ShardId, ShardMap};
use std::ops::Range;

/// The keys in order, each with its initial shard. A key is identified by its index.
#[derive(Debug)]
pub(super) struct Keys {
    initial_map: ShardMap,
    map: ShardMap,
    keys: Vec<(Bytes, ShardId)>,
}

impl Keys {
    /// Spreads `count` keys evenly over the key space. In every second shard, the first key is the start of its
    /// range. Within a shard, up to three keys differ only in their last byte, like the versions of a database's row.
    pub(super) fn spread(count: u32, shards: &[Descriptor]) -> Self {
        let map = ShardMap::new(shards.to_vec());
        let mut keys: Vec<(Bytes, ShardId)> = Vec::new();
        let mut shared_prefix = None;
        for number in 0..count {
            let position = (u64::from(number) * 65_536 / u64::from(count)) as u16;
            let own_prefix = [&position.to_be_bytes()[..], format!("k{number}/").as_bytes()].concat();
            let Descriptor { shard, range, .. } =
                map.locate(&own_prefix).expect("the shards cover every key");
            let is_first = keys.last().is_none_or(|(_, before)| before != shard);
            if is_first || number.is_multiple_of(3) {
                shared_prefix = None;
            }
            let name = if is_first && shard.0.is_multiple_of(2) {
                range.start.clone()
            } else {
                [shared_prefix.get_or_insert(own_prefix), &[b'0' + (number % 3) as u8][..]].concat().into()
            };
            keys.push((name, *shard));
        }
        Self { initial_map: map.clone(), map, keys }
    }

    pub(super) fn len(&self) -> u32 {
        self.keys.len() as u32
    }

    pub(super) fn name(&self, key: u32) -> Bytes {
        self.keys[key as usize].0.clone()
    }

    pub(super) fn shard_of(&self, key: u32) -> ShardId {
        self.keys[key as usize].1
    }

    /// The shard that has a key, as far as the clients know.
    pub(super) fn route(&self, key: u32) -> &Descriptor {
        self.map.locate(&self.keys[key as usize].0).expect("the shards cover every key")
    }

    /// Whether the routing table has this shard at the same range epoch.
    pub(super) fn is_routed_to(&self, shard: &Descriptor) -> bool {
        self.map.get(shard.shard).is_some_and(|known| known.epoch.range == shard.epoch.range)
    }

    /// Updates the routing table after splits or merges.
    pub(super) fn remap(&mut self, shards: &[Descriptor]) {
        self.map = ShardMap::new(shards.to_vec());
    }

    /// Returns the initial shard that this one descends from, or the shard itself. The checkers identify a family
    /// by it.
    pub(super) fn initial_shard_of(&self, shard: &Descriptor) -> ShardId {
        self.initial_map.locate(&shard.range.start).expect("the shards cover every key").shard
    }

    /// The shard that a scan of a range begins with.
    pub(super) fn first_shard(&self, range: &KeyRange, reverse: bool) -> Descriptor {
        let mut shards = self.map.covering(range);
        let first = if reverse { shards.last() } else { shards.next() };
        first.expect("the shards cover every key").clone()
    }

    /// The keys of a shard that lie in a range.
    pub(super) fn within(&self, shard: &Descriptor, range: &KeyRange) -> Range<u32> {
        let from = self.keys.partition_point(|(name, _)| *name < shard.range.start || *name < range.start);
        let is_in = |(name, _): &&(Bytes, ShardId)| shard.range.contains(name) && range.contains(name);
        from as u32..(from + self.keys[from..].iter().take_while(is_in).count()) as u32
    }

    /// The range of the keys that differ from this one only in their last byte, if it is not a shard's boundary.
    pub(super) fn prefix_range(&self, key: u32) -> Option<KeyRange> {
        let name = &self.keys[key as usize].0;
        let stem = name[..name.len() - 1].strip_suffix(b"/").filter(|stem| stem.len() > 2)?;
        Some(KeyRange { start: [stem, b"/"].concat().into(), end: [stem, b"0"].concat().into() })
    }

    /// Draws a range bound that separates the key `at` from the previous key.
    pub(super) fn bound(&self, random: &mut Random, at: u32) -> Bytes {
        let at = at as usize;
        let next = self.keys.get(at).map(|(name, _)| name);
        let after_previous = self.keys[..at].last().map(|(before, _)| successor(before));
        let short = next
            .map(|name| name.slice(..2))
            .filter(|short| after_previous.as_ref().is_none_or(|low| short >= low));
        let bounds = [next.cloned(), short, after_previous];
        let bounds: Vec<Bytes> = bounds.into_iter().flatten().collect();
        random.pick(&bounds).clone()
    }
}

/// The first key after `key`.
pub(super) fn successor(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}
