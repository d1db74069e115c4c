//! [`ShardMap`] is a caller's cache of which shard owns which key.
//!
//! A map is only a hint. Every request carries the range epoch that was used to choose its shard. A request with an
//! outdated epoch is rejected with the current descriptor, and [`ShardMap::update`] corrects the map with that.
//!
//! If two descriptors contain the same key, the one with the higher range epoch wins ([`ShardMap::learn`]). For
//! example, a map has shard 3 with `[a, z)` at epoch 1, and learns that it has `[a, m)` at epoch 2. The rest, `[m,
//! z)`, becomes a *gap* that still points to shard 3, at epoch 0. The gap is replaced when the map learns the
//! descriptor of the child.

mod tree;

use self::tree::{Item, Tree};
use super::{Descriptor, KeyRange, ReplicaPlace, ReplicaRole};
use crate::message::ids::{Epoch, NodeId, ShardId};
use bytes::Bytes;
use floe_raft::ReplicaId;
use std::collections::BTreeMap;
use std::fmt;

/// The descriptors of the shards, ordered by start key. Cloning takes O(1), because the clone shares all unchanged
/// parts with the original.
#[derive(Clone, Default)]
pub struct ShardMap {
    /// The descriptors, indexed by the [`head`] of their start key.
    shards: Tree<Descriptor>,
    /// The start key of each shard, indexed by shard id.
    starts: Tree<ShardStart>,
    len: usize,
    gaps: usize,
}

/// The lowest start key that a shard has had in the map.
#[derive(Clone)]
struct ShardStart {
    shard: ShardId,
    key: Bytes,
    /// Another shard now owns that key, so this shard no longer exists.
    is_superseded: bool,
}

impl Item for Descriptor {
    fn key(&self) -> &Bytes {
        &self.range.start
    }
}

impl Item for ShardStart {
    /// The id alone determines the order.
    fn key(&self) -> &Bytes {
        static NONE: Bytes = Bytes::new();
        &NONE
    }
}

impl PartialEq for ShardMap {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl Eq for ShardMap {}

impl fmt::Debug for ShardMap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}

fn is_gap(descriptor: &Descriptor) -> bool {
    descriptor.epoch.range == 0
}

/// The first eight bytes of a key, padded with zeros. Two different heads sort like their keys.
fn head(key: &[u8]) -> u64 {
    let mut head = [0; 8];
    let len = key.len().min(head.len());
    head[..len].copy_from_slice(&key[..len]);
    u64::from_be_bytes(head)
}

impl ShardMap {
    /// Builds a map of these shards.
    pub fn new(mut shards: Vec<Descriptor>) -> Self {
        shards.sort_by(|a, b| a.range.start.cmp(&b.range.start));
        // Going backwards, the lowest start key of each shard is inserted last, and stays.
        let starts = shards.iter().rev().map(|descriptor| (descriptor.shard, descriptor.range.start.clone()));
        let starts = BTreeMap::from_iter(starts);
        Self {
            len: shards.len(),
            gaps: shards.iter().filter(|shard| is_gap(shard)).count(),
            starts: Tree::of(
                starts
                    .into_iter()
                    .map(|(shard, key)| (shard.0, ShardStart { shard, key, is_superseded: false })),
            ),
            shards: Tree::of(shards.into_iter().map(|shard| (head(&shard.range.start), shard))),
        }
    }

    /// The shard that owns `key`, as far as the map knows. It takes O(log shards).
    pub fn locate(&self, key: &[u8]) -> Option<&Descriptor> {
        self.last_from(key).filter(|shard| shard.range.end.is_empty() || *key < shard.range.end)
    }

    /// The last shard that starts at or below `key`.
    #[doc(hidden)]
    pub fn last_from(&self, key: &[u8]) -> Option<&Descriptor> {
        self.shards.last_before(head(key), |start| start <= key)
    }

    /// The last shard that starts below `end`, or the very last shard if `end` is empty. It takes O(log shards).
    pub fn last_below(&self, end: &[u8]) -> Option<&Descriptor> {
        match end {
            [] => self.shards.last_before(u64::MAX, |_| true),
            _ => self.shards.last_before(head(end), |start| start < end),
        }
    }

    /// The shards that overlap `range`, in key order.
    pub fn covering(&self, range: &KeyRange) -> impl Iterator<Item = &Descriptor> {
        let KeyRange { start, end } = range.clone();
        let shards = self.shards.iter_from(head(&start), |other| *other <= start);
        let ends_before = move |shard: &&Descriptor| !shard.range.end.is_empty() && shard.range.end <= start;
        let begins_within = move |shard: &&Descriptor| end.is_empty() || shard.range.start < end;
        shards.skip_while(ends_before).take_while(begins_within)
    }

    /// The shard with this id. It takes O(log shards).
    pub fn get(&self, shard: ShardId) -> Option<&Descriptor> {
        let start = self.start_of(shard).filter(|start| !start.is_superseded)?;
        let has_id = |known: &&Descriptor| known.shard == shard;
        // A shard keeps its start key in a split. The linear search is needed only if descriptors contradict each
        // other.
        self.last_from(&start.key).filter(has_id).or_else(|| self.iter().find(has_id))
    }

    /// If `shard` is known to no longer exist, returns the shard that now owns its first key.
    #[doc(hidden)]
    pub fn successor(&self, shard: ShardId) -> Option<&Descriptor> {
        let start = self.start_of(shard).filter(|start| start.is_superseded)?;
        self.locate(&start.key).filter(|owner| !is_gap(owner))
    }

    fn start_of(&self, shard: ShardId) -> Option<&ShardStart> {
        self.starts.last_before(shard.0, |_| true).filter(|start| start.shard == shard)
    }

    /// Stores a descriptor unless the map has the same or a newer one for that shard, and returns whether it did.
    ///
    /// It takes O(log shards), except that the map is rebuilt if a shard's start key changes or two shards get the
    /// same one.
    pub fn update(&mut self, descriptor: Descriptor) -> bool {
        let known = self.get(descriptor.shard);
        let start = &descriptor.range.start;
        if known.is_some_and(|known| !descriptor.epoch.is_newer_than(known.epoch)) {
            return false;
        }
        if known == self.last_from(start).filter(|other| other.range.start == start) {
            self.put(descriptor);
            return true;
        }
        let mut shards = Vec::from_iter(self.iter().cloned());
        match shards.iter_mut().find(|known| known.shard == descriptor.shard) {
            Some(known) => *known = descriptor,
            None => shards.push(descriptor),
        }
        *self = Self::new(shards);
        true
    }

    /// Adds a descriptor, replacing any with the same start key.
    fn put(&mut self, descriptor: Descriptor) {
        let shard = descriptor.shard;
        let start = &descriptor.range.start;
        let replaces =
            |known: &ShardStart| *start < known.key || (known.is_superseded && !is_gap(&descriptor));
        if self.start_of(shard).is_none_or(replaces) {
            self.starts.put(shard.0, ShardStart { shard, key: start.clone(), is_superseded: false });
        }
        self.gaps += usize::from(is_gap(&descriptor));
        match self.shards.put(head(start), descriptor) {
            Some(replaced) => self.gaps -= usize::from(is_gap(&replaced)),
            None => self.len += 1,
        }
    }

    /// Whether [`ShardMap::learn`] would accept the descriptor, because the map has only older owners for its keys.
    pub fn lacks(&self, descriptor: &Descriptor) -> bool {
        let Descriptor { shard, range, epoch, .. } = descriptor;
        let is_older = |known: &Descriptor| known.epoch.range < epoch.range;
        *shard != ShardId::META
            && range.contains(&range.start)
            && self.locate(&range.start).is_some_and(is_older)
            && self.covering(range).all(is_older)
    }

    /// Stores a descriptor if the map lacks it, and returns whether it did. It must be one that some replica has
    /// applied. This takes O(log shards) for each entry that it overlaps, even while clones exist.
    ///
    /// The map continues to cover every key. What remains of a former owner's range becomes a *gap*, which keeps
    /// that owner's id with range epoch 0. No shard serves that epoch.
    pub fn learn(&mut self, descriptor: &Descriptor) -> bool {
        if !self.lacks(descriptor) {
            return false;
        }
        let KeyRange { start, end } = &descriptor.range;
        let former_owners = Vec::from_iter(self.covering(&descriptor.range).cloned());
        self.put(descriptor.clone());
        for former in former_owners {
            let shard = former.shard;
            let range = &former.range;
            let gap = |start: &Bytes, end: &Bytes| Descriptor {
                range: KeyRange { start: start.clone(), end: end.clone() },
                epoch: Epoch::default(),
                ..former.clone()
            };
            if range.start < start {
                self.put(gap(&range.start, start));
            } else if range.start > start {
                self.shards.remove(head(&range.start), &range.start);
                self.len -= 1;
                self.gaps -= usize::from(is_gap(&former));
            }
            if range.is_parted_by(end) {
                self.put(gap(end, &range.end));
            }
            if descriptor.supersedes(&former)
                && self.start_of(shard).is_some_and(|start| start.key == range.start)
            {
                self.starts.put(shard.0, ShardStart { shard, key: range.start.clone(), is_superseded: true });
            }
        }
        true
    }

    /// Whether the owner of some keys is unknown. See [`ShardMap::learn`].
    pub fn has_gaps(&self) -> bool {
        self.gaps > 0
    }

    /// All shards, in key order.
    pub fn iter(&self) -> impl Iterator<Item = &Descriptor> {
        self.shards.iter_from(0, |_| false)
    }

    /// The number of entries, including gaps.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether the map has no entries.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }
}

/// Returns the descriptors of a new cluster, which divide the key space evenly.
///
/// The boundaries have two bytes, or three if there are more than 65,536 shards. The shards are numbered from 1 to
/// `shards`, and each has `replication` replicas that are numbered from 1. Replica 1 gets a head start in the first
/// election, and rotates over the nodes, so that the leaders are spread evenly.
///
/// # Panics
/// If there are no nodes or no shards, more than 2^24 shards, or fewer nodes than replicas.
pub fn pre_split(nodes: &[NodeId], shards: u32, replication: usize) -> Vec<Descriptor> {
    assert!((1..=1 << 24).contains(&shards), "{shards} shards: the count must be between 1 and 2^24");
    assert!(
        (1..=nodes.len()).contains(&replication),
        "{replication} replicas on {} nodes: each needs a separate node",
        nodes.len()
    );
    let bound = |shard: u32| even_boundary(shard, shards);
    let place = |shard: u32, replica: usize| ReplicaPlace {
        replica: ReplicaId::new(replica as u64 + 1).expect("counted from 1"),
        node: nodes[(shard as usize + replica) % nodes.len()],
        role: ReplicaRole::Voter,
    };
    let descriptor = |shard: u32| Descriptor {
        shard: ShardId(u64::from(shard) + 1),
        range: KeyRange { start: bound(shard), end: bound(shard + 1) },
        epoch: Epoch { range: 1, membership: 1 },
        replicas: (0..replication).map(|replica| place(shard, replica)).collect(),
        next_replica_id: replication as u64 + 1,
        feature_level: 0,
    };
    (0..shards).map(descriptor).collect()
}

/// The key after the first `before` of `shards` equal ranges. It is empty at both ends of the key space.
fn even_boundary(before: u32, shards: u32) -> Bytes {
    if before == 0 || before >= shards {
        return Bytes::new();
    }
    // A node recomputes its initial shards at every start, so the boundaries for a given count must never change.
    let len = if shards <= 1 << 16 { 2 } else { 3 };
    let at = (u64::from(before) << 32) / u64::from(shards);
    Bytes::copy_from_slice(&(at as u32).to_be_bytes()[..len])
}

/// Whether [`pre_split`] puts a boundary at `key` when it creates this many shards.
#[doc(hidden)]
pub fn is_pre_split_boundary(shards: u32, key: &[u8]) -> bool {
    // Boundaries are rounded down, so only the first one at or above the key can be equal to it.
    let before = ((head(key) >> 32) * u64::from(shards)).div_ceil(1 << 32);
    !key.is_empty() && even_boundary(before as u32, shards) == key
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nodes() -> Vec<NodeId> {
        (1..=3).map(NodeId).collect()
    }

    #[test]
    fn every_key_has_exactly_one_shard() {
        for count in [1, 2, 3, 7, 256, 1000] {
            let map = ShardMap::new(pre_split(&nodes(), count, 3));
            for key in [&b"\0"[..], b"a", b"user1", b"\x7f\xff\xff", b"\x80", b"\xff\xff\xff"] {
                let owners = map.iter().filter(|shard| shard.range.contains(key)).count();
                assert_eq!(owners, 1, "{key:?} of {count}");
                assert!(map.locate(key).unwrap().range.contains(key));
            }
        }
    }

    #[test]
    fn pre_split_uses_three_byte_boundaries_only_above_65_536_shards() {
        let cases: [(u32, &[u8]); 4] =
            [(3, b"\x55\x55"), (65_536, b"\0\x01"), (65_537, b"\0\0\xff"), (100_000, b"\0\0\xa7")];
        for (count, second) in cases {
            let shards = pre_split(&nodes(), count, 1);
            assert_eq!(shards[1].range.start, second);
            assert!(shards.array_windows().all(|[a, b]| a.range.start < b.range.start), "{count}");
        }
    }

    #[test]
    fn is_pre_split_boundary_is_true_only_for_the_start_keys() {
        for count in [1, 3, 288, 65_536, 65_537] {
            let shards = pre_split(&nodes(), count, 1);
            assert!(shards[1..].iter().all(|shard| is_pre_split_boundary(count, &shard.range.start)));
            let short_keys = (0..=u16::MAX).filter(|key| is_pre_split_boundary(count, &key.to_be_bytes()));
            assert_eq!(short_keys.count() as u32, if count <= 65_536 { count - 1 } else { 0 });
            assert!(!is_pre_split_boundary(count, b"") && !is_pre_split_boundary(count, b"\x80\0\0\0"));
        }
    }

    /// The boundaries differ only after a long common prefix, or only in trailing zeros.
    #[test]
    fn locate_distinguishes_boundaries_with_common_prefix() {
        let bounds: [&[u8]; 8] =
            [b"", b"a", b"a\0", b"a\0\0\0\0\0\0\0", b"a\0\0\0\0\0\0\0\0", b"sameheads", b"sameheadt", b"t"];
        let one = pre_split(&nodes(), 1, 1).remove(0);
        let bound = |at: usize| bounds.get(at).map_or(Bytes::new(), |bound| Bytes::copy_from_slice(bound));
        let shards = (0..bounds.len()).map(|at| Descriptor {
            shard: ShardId(at as u64 + 1),
            range: KeyRange { start: bound(at), end: bound(at + 1) },
            ..one.clone()
        });
        let map = ShardMap::new(shards.collect());
        for (at, bound) in bounds.iter().enumerate() {
            let owner = |key: &[u8]| map.locate(key).map(|shard| shard.shard.0 as usize);
            assert_eq!(owner(bound), Some(at + 1), "{bound:?}");
            let beyond = [bound, &b"\0\0\0\0\0\0\0\0\0\0"[..]].concat();
            let expected =
                map.iter().find(|shard| shard.range.contains(&beyond)).expect("every key has a shard");
            assert_eq!(owner(&beyond), Some(expected.shard.0 as usize), "{beyond:?}");
        }
    }

    #[test]
    fn covering_lists_the_shards_of_a_range_in_order() {
        let map = ShardMap::new(pre_split(&nodes(), 4, 1));
        let range = |start: &'static [u8], end: &'static [u8]| KeyRange {
            start: Bytes::from_static(start),
            end: Bytes::from_static(end),
        };
        let ids = |range| map.covering(&range).map(|shard| shard.shard.0).collect::<Vec<_>>();
        assert_eq!(ids(KeyRange::all()), [1, 2, 3, 4]);
        assert_eq!(ids(range(b"\x40", b"\x80")), [1, 2]);
        assert_eq!(ids(range(b"\x40\0", b"\x80\0")), [2]);
        assert_eq!(ids(range(b"\x90", b"")), [3, 4]);
    }

    /// The map learns the shards in a scattered order. Some of their start keys share a long prefix, and others do not.
    #[test]
    fn map_matches_linear_search_after_learn_and_clones_stay_unchanged() {
        const COUNT: u64 = 211;
        let bound = |at: u64| match at % COUNT {
            0 => Bytes::new(),
            at => format!("{:02} alike {at:03}", at / 9).into(),
        };
        let whole = pre_split(&nodes(), 1, 1).remove(0);
        let shard = |at: u64| Descriptor {
            shard: ShardId(1 + at * 5 % COUNT),
            range: KeyRange { start: bound(at), end: bound(at + 1) },
            epoch: Epoch { range: 2, membership: 1 },
            ..whole.clone()
        };
        let mut map = ShardMap::new(vec![whole.clone()]);
        for step in 1..=COUNT {
            let clone = map.clone();
            let before = Vec::from_iter(map.iter().cloned());
            assert!(map.learn(&shard(step * 37 % COUNT)));
            assert!(clone.iter().eq(&before));
            let all = Vec::from_iter(map.iter());
            assert_eq!((map.len(), map.has_gaps()), (all.len(), step < COUNT));
            assert!(all.array_windows().all(|[a, b]| a.range.end == b.range.start));
            for at in 0..COUNT {
                let key = bound(at);
                let id = ShardId(at + 1);
                let owner = all.iter().position(|known| known.range.contains(&key)).unwrap();
                assert_eq!(map.locate(&key), Some(all[owner]));
                assert_eq!(map.get(id), all.iter().copied().find(|known| known.shard == id));
                let below = all.iter().copied().rfind(|known| key.is_empty() || known.range.start < key);
                assert_eq!(map.last_below(&key), below);
                let onward = KeyRange { start: key, end: Bytes::new() };
                assert!(map.covering(&onward).eq(all[owner..].iter().copied()));
            }
        }
        assert_eq!(map, ShardMap::new((0..COUNT).map(shard).collect()));
    }

    #[test]
    fn update_fills_empty_map_and_can_change_start_key() {
        let shards = pre_split(&nodes(), 40, 1);
        let mut map = ShardMap::default();
        assert!(shards.iter().rev().all(|shard| map.update(shard.clone())));
        assert!(map.iter().eq(&shards));
        let mut moved = shards[7].clone();
        moved.range.start = [&moved.range.start[..], b"x"].concat().into();
        moved.epoch.range = 2;
        assert!(map.update(moved.clone()));
        assert_eq!((map.len(), map.get(moved.shard)), (40, Some(&moved)));
        assert_eq!(map.locate(&shards[7].range.start), None);
    }

    #[test]
    fn pre_split_spreads_initial_leaders_evenly() {
        let mut led = [0; 3];
        for shard in pre_split(&nodes(), 30, 3) {
            led[shard.replicas[0].node.0 as usize - 1] += 1;
        }
        assert_eq!(led, [10, 10, 10]);
    }

    #[test]
    fn update_ignores_older_descriptor() {
        let mut map = ShardMap::new(pre_split(&nodes(), 2, 1));
        let mut newer = map.get(ShardId(1)).unwrap().clone();
        let older = newer.clone();
        newer.epoch.range = 2;
        assert!(map.update(newer.clone()));
        assert!(!map.update(older));
        assert_eq!(map.get(ShardId(1)), Some(&newer));
    }
}
