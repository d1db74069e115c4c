//! What it costs to keep a map of many shards.

use crate::allocator::HELD;
use bytes::Bytes;
use floe_shard::*;

/// Readers hold the map as it was, so whatever a change copies stays allocated.
#[test]
fn learning_one_shard_copies_a_sliver_of_a_map_that_readers_hold() {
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
        let (before, read) = (HELD.get(), map.clone());
        assert!(map.learn(&shard));
        let copied = HELD.get() - before;
        assert!(copied < 64 << 10, "{copied} bytes for one more than {} shards", read.len());
    }
    assert_eq!(map.len(), SHARDS as usize);
}
