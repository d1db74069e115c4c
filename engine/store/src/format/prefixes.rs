//! Prefix filters, which let a scan skip the SSTables that have no key with its prefix.
//!
//! A database that keeps its own versions appends a timestamp to each key, and reads a row by scanning the prefix
//! before it. `store.key_version_bytes` says how long that timestamp is.
//!
//! It would not be safe to store only each key's own prefix. With timestamps of 2 bytes, a scan of `user1` must also
//! find `user12#7`, whose prefix is `user12`. The setting therefore only suggests which *lengths* are worth storing.
//! A filter partition lists a few of them, and contains every key's prefix of each of those lengths. A reader uses only
//! that list, so no setting can hide a row.
//!
//! If the names have many lengths, storing every key's prefix of each would multiply the filter's size. But such names
//! usually have a terminator, or a separator before a last field of fixed size. The partition then records that byte as
//! its [`Marker`], lists all lengths, and stores only the prefixes that have the marker in the same place. For
//! `customer/ann/order/7/` and its timestamp, those are the prefixes that end with `/`. A reader applies the same test
//! to its own prefix, so a poorly chosen marker cannot hide a row either.

use std::ops::Range;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{Keys, shared_len};

/// The most lengths that a partition without a marker stores prefixes of. With a marker, it still stores no more than
/// this many prefixes per key on average.
const LENGTHS_MAX: usize = 4;
/// A marker is looked for this far from the end of the names, which covers a last field of 16 bytes.
const MARKER_DISTANCE_MAX: u8 = 16;
/// A longer prefix is represented by this many of its bytes.
const PREFIX_BYTES_MAX: usize = 256;

/// Hashes a prefix. The seed keeps it from colliding with an equal key.
pub(super) fn hash_of_prefix(prefix: &[u8]) -> u64 {
    xxh3_64_with_seed(prefix, 1)
}

/// Returns the longest prefix that all keys in a range are guaranteed to have.
pub(crate) fn prefix_of(Keys { start, end }: &Keys) -> &[u8] {
    let shared = shared_len(start, end);
    // The range from `ab` to `ac` contains only keys that start with `ab`, although its bounds share only `a`.
    let ends_at_next = end.len() == shared + 1
        && start.get(shared).is_some_and(|byte| end[shared].checked_sub(1) == Some(*byte));
    if !ends_at_next {
        return &start[..shared];
    }
    let highest_bytes = start[shared + 1..].iter().take_while(|byte| **byte == 0xFF).count();
    &start[..shared + 1 + highest_bytes]
}

/// A byte that the names have at a fixed distance from their ends.
#[derive(Clone, Copy)]
pub(super) struct Marker {
    pub(super) byte: u8,
    /// The number of bytes that follow it.
    pub(super) distance: u8,
}

impl Marker {
    fn is_in(self, prefix: &[u8]) -> bool {
        prefix.iter().nth_back(self.distance.into()) == Some(&self.byte)
    }
}

/// Says which prefixes of its keys a filter partition contains.
#[derive(Default)]
pub(super) struct PrefixRule {
    /// In ascending order.
    pub(super) lens: Box<[u16]>,
    pub(super) marker: Option<Marker>,
}

impl PrefixRule {
    /// Returns the prefixes of `key` that the rule selects, shortest first.
    pub(super) fn select<'a>(&self, key: &'a [u8]) -> impl DoubleEndedIterator<Item = &'a [u8]> {
        let prefixes = self.lens.iter().filter_map(|&len| key.get(..usize::from(len)));
        prefixes.filter(|prefix| self.marker.is_none_or(|marker| marker.is_in(prefix)))
    }
}

/// Collects the keys of a filter partition until its [`PrefixRule`] can be chosen.
#[derive(Default)]
pub(super) struct Prefixes {
    /// The first [`PREFIX_BYTES_MAX`] of each key.
    bytes: Vec<u8>,
    keys: Vec<Key>,
}

struct Key {
    /// Its place in [`Prefixes::bytes`].
    at: Range<usize>,
    /// Its length without the version, or 0 if nothing is left of it.
    name_len: u16,
}

impl Prefixes {
    pub(super) fn add(&mut self, key: &[u8], version_bytes: usize) {
        let start = self.bytes.len();
        self.bytes.extend_from_slice(&key[..key.len().min(PREFIX_BYTES_MAX)]);
        let name_len = key.len().saturating_sub(version_bytes).min(PREFIX_BYTES_MAX) as u16;
        self.keys.push(Key { at: start..self.bytes.len(), name_len });
    }

    /// Chooses the rule and returns it. Adds the hashes of its prefixes to `hashes`, and forgets the keys.
    pub(super) fn finish(&mut self, hashes: &mut Vec<u64>) -> PrefixRule {
        let mut lens = Vec::from_iter(self.keys.iter().map(|key| key.name_len).filter(|len| *len > 0));
        lens.sort_unstable();
        // The shortest length serves every scan, and the others spread evenly over the keys.
        let quantile = |part: usize| lens.get(part * lens.len() / LENGTHS_MAX).copied();
        let mut quantiles = Vec::from_iter((0..LENGTHS_MAX).filter_map(quantile));
        quantiles.dedup();
        lens.dedup();
        lens.truncate(u8::MAX.into());

        // A marker helps only if the quantiles leave some lengths out, and it must not select too many prefixes.
        let marker = if lens != quantiles { self.find_marker() } else { None };
        let with_marker =
            marker.map(|marker| self.hash_prefixes(PrefixRule { lens: lens.into(), marker: Some(marker) }));
        let (rule, prefixes) = match with_marker {
            Some((rule, prefixes)) if prefixes.len() <= LENGTHS_MAX * self.keys.len() => (rule, prefixes),
            _ => self.hash_prefixes(PrefixRule { lens: quantiles.into(), marker: None }),
        };
        hashes.extend(prefixes);
        self.bytes.clear();
        self.keys.clear();
        rule
    }

    /// Returns a byte that at least seven of eight names have at the same distance from their ends.
    fn find_marker(&self) -> Option<Marker> {
        let marker_at = |distance: u8| {
            let mut counts = [0; 256];
            for key in &self.keys {
                let name = &self.bytes[key.at.clone()][..key.name_len.into()];
                if let Some(&byte) = name.iter().nth_back(distance.into()) {
                    counts[usize::from(byte)] += 1;
                }
            }
            let byte = (0..=u8::MAX).find(|&byte| 8 * counts[usize::from(byte)] >= 7 * self.keys.len())?;
            Some(Marker { byte, distance })
        };
        // Encoded integers are full of the bytes 0 and 0xFF, so such a marker would select many useless prefixes.
        (0..=MARKER_DISTANCE_MAX).filter_map(marker_at).min_by_key(|marker| matches!(marker.byte, 0 | 0xFF))
    }

    /// Returns the rule with the hashes of the distinct prefixes that it selects.
    fn hash_prefixes(&self, rule: PrefixRule) -> (PrefixRule, Vec<u64>) {
        let mut hashes = Vec::new();
        let mut previous = &[][..];
        for key in &self.keys {
            let key = &self.bytes[key.at.clone()];
            // The keys are sorted, so a prefix is new unless the previous key has it too.
            let shared = shared_len(previous, key);
            hashes.extend(rule.select(key).filter(|prefix| prefix.len() > shared).map(hash_of_prefix));
            previous = key;
        }
        (rule, hashes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_key_in_a_range_has_the_prefix_of_that_range() {
        let bytes = [0, 1, 2, 0xFF];
        let mut keys = vec![Vec::new()];
        for shorter in 0..1 + 4 + 16 {
            for byte in bytes {
                keys.push([&keys[shorter][..], &[byte]].concat());
            }
        }
        for start in &keys {
            for end in &keys {
                let range = start.clone()..end.clone();
                let prefix = prefix_of(&range);
                assert!(
                    keys.iter().filter(|key| range.contains(*key)).all(|key| key.starts_with(prefix)),
                    "{range:?}"
                );
            }
        }
        assert_eq!(prefix_of(&(b"row/".to_vec()..b"row0".to_vec())), b"row/");
        assert_eq!(prefix_of(&(b"row/17".to_vec()..b"row0".to_vec())), b"row/");
        assert_eq!(prefix_of(&(b"r\xFF".to_vec()..b"s".to_vec())), b"r\xFF");
    }
}
