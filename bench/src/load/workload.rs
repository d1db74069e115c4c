//! Generates keys and values, and verifies what reads return.
//!
//! A value is a deterministic function of its key and its version, so verification only has to remember one number
//! per key. Its layout is as follows, with sizes in bytes:
//!
//! ```text
//! +-----------+----------+------------------------------------------+
//! | version 4 | key id 4 | filler, a hash of key id, version, index |
//! +-----------+----------+------------------------------------------+
//! ```
//!
//! A *version* here is the benchmark's own count of a key's writes, starting at 1. Each key belongs to one caller,
//! which has one operation in flight at a time. The order of a key's writes is therefore known, and a linearizable
//! read has exactly one correct result, unless a write's outcome is unknown.

use std::collections::BTreeMap;

/// The size of a key in bytes.
pub const KEY_LEN: usize = 16;
/// The size of a value's header, which precedes the filler.
const HEAD_LEN: usize = 8;
/// 2^64 divided by the golden ratio. It is odd, and its bits are well distributed.
const GOLDEN: u64 = 0x9E37_79B9_7F4A_7C15;

/// The finalizer of splitmix64, which is a bijection.
pub const fn mix(mut z: u64) -> u64 {
    z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    z ^ (z >> 31)
}

/// A splitmix64 random number generator.
pub struct Random(u64);

impl Random {
    /// Creates a generator. Each seed gives a different sequence.
    pub fn new(seed: u64) -> Self {
        Self(mix(seed))
    }

    /// Returns a number below `bound`, which must not be 0.
    pub fn below(&mut self, bound: u32) -> u32 {
        (((self.next() >> 32) * u64::from(bound)) >> 32) as u32
    }

    /// Returns a number in `low..=high`.
    pub fn between(&mut self, low: i64, high: i64) -> i64 {
        low + i64::from(self.below((high - low + 1) as u32))
    }

    /// Returns a number between 0 and 1.
    pub fn fraction(&mut self) -> f64 {
        self.next() as f64 / u64::MAX as f64
    }

    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(GOLDEN);
        mix(self.0)
    }
}

/// Returns the key with this id. It starts with a hash, so that keys spread evenly over all shards.
pub fn key(id: u32) -> [u8; KEY_LEN] {
    let mut key = [0; KEY_LEN];
    key[..8].copy_from_slice(&mix(u64::from(id).wrapping_add(GOLDEN)).to_be_bytes());
    key[8..].copy_from_slice(&u64::from(id).to_be_bytes());
    key
}

/// Returns the id of a key, or `None` if the bytes were not produced by [`key`].
pub fn id_of(bytes: &[u8]) -> Option<u32> {
    let id = u32::from_be_bytes(*bytes.last_chunk()?);
    (key(id) == bytes).then_some(id)
}

fn filler(id: u32, version: u32) -> impl Iterator<Item = u64> {
    let seed = mix(u64::from(id) << 32 | u64::from(version));
    (1u64..).map(move |index| {
        let word = seed.wrapping_add(index.wrapping_mul(GOLDEN));
        (word ^ word >> 32).wrapping_mul(GOLDEN)
    })
}

/// Fills `value` with the contents for this key and version.
pub fn fill_value(id: u32, version: u32, value: &mut [u8]) {
    let (head, rest) = value.split_at_mut(HEAD_LEN);
    head[..4].copy_from_slice(&version.to_le_bytes());
    head[4..].copy_from_slice(&id.to_le_bytes());
    // Copy whole words first, because a copy of variable length compiles to a function call.
    let (chunks, tail) = rest.as_chunks_mut::<8>();
    let mut words = filler(id, version).map(u64::to_le_bytes);
    for (chunk, word) in chunks.iter_mut().zip(&mut words) {
        *chunk = word;
    }
    for (byte, filler) in tail.iter_mut().zip(words.flatten()) {
        *byte = filler;
    }
}

/// Returns the version in a value, or `None` if the bytes are not a valid value for this key.
pub fn version_of(id: u32, value: &[u8], payload: usize) -> Option<u32> {
    if value.len() != payload {
        return None;
    }
    let (head, rest) = value.split_at(HEAD_LEN);
    let version = u32::from_le_bytes([head[0], head[1], head[2], head[3]]);
    let same = head[4..] == id.to_le_bytes() && is_filler(rest, filler(id, version));
    same.then_some(version)
}

/// Checks the filler word by word. Comparing slices instead would take a third of the time of a get.
fn is_filler(bytes: &[u8], mut words: impl Iterator<Item = u64>) -> bool {
    let (chunks, rest) = bytes.as_chunks::<8>();
    let whole = chunks.iter().zip(&mut words).all(|(chunk, word)| u64::from_le_bytes(*chunk) == word);
    whole && words.next().is_some_and(|word| *rest == word.to_le_bytes()[..rest.len()])
}

/// The result of verifying a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The expected value.
    Right,
    /// An acknowledged write is missing: the read returned an older version or no value.
    Lost,
    /// A value that was never written, or whose write was rejected.
    Wrong,
}

/// The expected state of a key.
#[derive(Clone, Copy, Debug)]
pub struct KeyState {
    /// The key's id.
    pub id: u32,
    /// The index of the key's shard in the cluster's table of shards.
    pub shard: u32,
    /// The version that the key holds, unless a write with an unknown outcome has been applied since. 0 means that
    /// it has no value.
    pub current: u32,
    /// The highest version ever sent.
    pub issued: u32,
}

/// For each key, the versions whose writes have an unknown outcome and may still take effect. It is usually empty.
pub type UnknownWrites = BTreeMap<u32, Vec<u32>>;

impl KeyState {
    /// A key that was never written.
    pub fn new(id: u32, shard: u32) -> Self {
        Self { id, shard, current: 0, issued: 0 }
    }

    /// Verifies the result of a linearizable read.
    ///
    /// If the read returns a version whose outcome was unknown, that version becomes the current one. The previous
    /// value must then never reappear.
    pub fn verify_read(
        &mut self,
        value: Option<&[u8]>,
        payload: usize,
        unknown: &mut UnknownWrites,
    ) -> Verdict {
        let Some(value) = value else {
            return if self.current == 0 { Verdict::Right } else { Verdict::Lost };
        };
        match version_of(self.id, value, payload) {
            None | Some(0) => Verdict::Wrong,
            Some(version) if version == self.current => Verdict::Right,
            Some(version) if self.resolve_unknown(version, unknown) => Verdict::Right,
            Some(version) if version < self.current => Verdict::Lost,
            Some(_) => Verdict::Wrong,
        }
    }

    /// If the outcome of `version` was unknown, makes it the current version and returns true.
    fn resolve_unknown(&mut self, version: u32, unknown: &mut UnknownWrites) -> bool {
        let Some(versions) = unknown.get_mut(&self.id) else { return false };
        let Some(index) = versions.iter().position(|&other| other == version) else { return false };
        versions.swap_remove(index);
        self.current = version;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAYLOAD: usize = 21;

    fn value(id: u32, version: u32) -> Vec<u8> {
        let mut value = vec![0; PAYLOAD];
        fill_value(id, version, &mut value);
        value
    }

    fn written(current: u32, issued: u32) -> KeyState {
        KeyState { current, issued, ..KeyState::new(7, 0) }
    }

    #[test]
    fn value_encodes_its_version_and_any_corrupt_byte_is_detected() {
        let good = value(7, 3);
        assert_eq!(version_of(7, &good, PAYLOAD), Some(3));
        assert_eq!(version_of(8, &good, PAYLOAD), None);
        assert_eq!(version_of(7, &good[..PAYLOAD - 1], PAYLOAD), None);
        for index in 0..PAYLOAD {
            let mut bad = good.clone();
            bad[index] ^= 1;
            assert_ne!(version_of(7, &bad, PAYLOAD), Some(3), "byte {index}");
        }
    }

    #[test]
    fn missing_or_stale_value_is_lost_and_rejected_or_foreign_value_is_wrong() {
        let mut none = UnknownWrites::new();
        let mut verify_read =
            |found: Option<Vec<u8>>| written(3, 5).verify_read(found.as_deref(), PAYLOAD, &mut none);
        assert_eq!(verify_read(Some(value(7, 3))), Verdict::Right);
        assert_eq!(verify_read(None), Verdict::Lost);
        assert_eq!(verify_read(Some(value(7, 2))), Verdict::Lost);
        assert_eq!(verify_read(Some(value(7, 5))), Verdict::Wrong);
        assert_eq!(verify_read(Some(value(8, 3))), Verdict::Wrong);
        assert_eq!(written(0, 0).verify_read(None, PAYLOAD, &mut none), Verdict::Right);
    }

    #[test]
    fn write_with_unknown_outcome_must_persist_once_it_was_read() {
        let mut unknown = UnknownWrites::from([(7, vec![4])]);
        let mut key = written(3, 4);
        assert_eq!(key.verify_read(Some(&value(7, 3)), PAYLOAD, &mut unknown), Verdict::Right);
        assert_eq!(key.verify_read(Some(&value(7, 4)), PAYLOAD, &mut unknown), Verdict::Right);
        assert_eq!(key.verify_read(Some(&value(7, 3)), PAYLOAD, &mut unknown), Verdict::Lost);
    }

    #[test]
    fn keys_are_distinct_and_spread_over_the_key_space() {
        let mut quarter = [0u32; 4];
        for id in 0..4000 {
            quarter[usize::from(key(id)[0] >> 6)] += 1;
        }
        assert!(quarter.iter().all(|count| (900..1100).contains(count)), "{quarter:?}");
    }
}
