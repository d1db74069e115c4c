//! A `ShardMap` with many shards: the cost of updating it, and that it tracks splits and merges.

use crate::allocator::HELD;
use crate::decoders::Random;
use bytes::Bytes;
use floe_shard::*;

/// Readers keep the previous version of the map, so everything that an update copies stays allocated.
#[test]
fn updating_one_shard_copies_little_of_a_shared_map() {
    const SHARDS: u32 = 100_000;
    let whole = pre_split(&[NodeId(1)], 1, 1).remove(0);
    let bound =
        |at: u32| if at.is_multiple_of(SHARDS) { Bytes::new() } else { at.to_be_bytes().to_vec().into() };
    let mut map = ShardMap::new(vec![whole.clone()]);
    for step in 0..SHARDS {
        let at = step * 7919 % SHARDS;
        let shard = Descriptor {
            shard: ShardId(u64::from(at) + 1),
            range: KeyRange { start: bound(at), end: bound(at + 1) },
            epoch: Epoch { range: 2, membership: 1 },
            ..whole.clone()
        };
        let before = HELD.get();
        let read = map.clone();
        assert!(map.learn(&shard));
        let copied = HELD.get() - before;
        assert!(copied < 64 << 10, "{copied} bytes for one more than {} shards", read.len());
    }
    assert_eq!(map.len(), SHARDS as usize);
}

/// Shards mostly split at first, and mostly merge later. The map learns of the changes in random order, and of some of
/// them twice.
#[test]
fn map_covers_every_key_once_through_splits_and_merges() {
    let bound = |at: usize| Bytes::from(format!("{:02} alike {at:04}", at / 30));
    for seed in 0..10 {
        let mut random = Random(seed);
        let mut shards = pre_split(&[NodeId(1)], 1, 1);
        let mut map = ShardMap::new(shards.clone());
        let mut updates = Vec::new();
        let mut merged_away = Vec::new();
        for step in 0..3000 {
            let key = bound(random.below(3000));
            let at = shards.partition_point(|shard| shard.range.start <= key) - 1;
            if random.below(3000) > step && shards[at].range.start != key {
                shards[at].epoch.range += 1;
                let range =
                    KeyRange { start: key.clone(), end: std::mem::replace(&mut shards[at].range.end, key) };
                shards.insert(
                    at + 1,
                    Descriptor { shard: ShardId(step as u64 + 2), range, ..shards[at].clone() },
                );
                updates.extend_from_slice(&shards[at..at + 2]);
            } else if at > 0 {
                let right = shards.remove(at);
                let left = &mut shards[at - 1];
                left.range.end = right.range.end;
                left.epoch.range = left.epoch.range.max(right.epoch.range) + 1;
                updates.push(left.clone());
                merged_away.push(right.shard);
            }
            map.learn(&updates[random.below(updates.len())]);
            let all = Vec::from_iter(map.iter());
            assert_eq!(
                (map.len(), map.has_gaps()),
                (all.len(), all.iter().any(|shard| shard.epoch.range == 0))
            );
            assert!(
                all.iter()
                    .zip(all.iter().cycle().skip(1))
                    .all(|(shard, next)| shard.range.end == next.range.start)
            );
            if step % 100 == 99 {
                for shard in &shards {
                    map.learn(shard);
                }
                assert!(map.iter().eq(&shards), "seed {seed}, step {step}");
                assert!(
                    shards
                        .iter()
                        .all(|shard| [map.get(shard.shard), map.locate(&shard.range.start)]
                            == [Some(shard); 2])
                );
                assert!(merged_away.iter().all(|&shard| map.get(shard).is_none()));
                updates.drain(..updates.len() / 2);
            }
        }
    }
}
