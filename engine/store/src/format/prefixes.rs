//! Prefix filters, which let a scan skip the SSTables that have no key with its prefix.
//!
//! A database that keeps its own versions appends a timestamp to each key, and reads a row by scanning the prefix
//! before it. `store.key_version_bytes` says how long that timestamp is.
//!
//! It would not be safe to store only each key's own prefix. With timestamps of 2 bytes, a scan of `user1` must also
//! find `user12#7`, whose prefix is `user12`. The setting therefore only suggests which *lengths* are worth storing.
//! A filter partition lists a few of them, and contains every key's prefix of each of those lengths. A reader uses only
//! that list, so no setting can hide a row.

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{Keys, shared_len};

/// The most lengths that one partition stores prefixes of.
const LENGTHS_MAX: usize = 4;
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

/// Collects the keys of a filter partition until its prefix lengths can be chosen.
#[derive(Default)]
pub(super) struct Prefixes {
    /// The first [`PREFIX_BYTES_MAX`] of each key, and where each of them ends.
    keys: Vec<u8>,
    ends: Vec<usize>,
    /// The length of each key without its version.
    lens: Vec<u16>,
}

impl Prefixes {
    pub(super) fn add(&mut self, key: &[u8], version_bytes: usize) {
        self.keys.extend_from_slice(&key[..key.len().min(PREFIX_BYTES_MAX)]);
        self.ends.push(self.keys.len());
        if key.len() > version_bytes {
            self.lens.push((key.len() - version_bytes).min(PREFIX_BYTES_MAX) as u16);
        }
    }

    /// Chooses the lengths and returns them. Adds the hashes of the prefixes to `hashes`, and forgets the keys.
    pub(super) fn finish(&mut self, hashes: &mut Vec<u64>) -> Vec<u16> {
        // The shortest length serves every scan, and the others spread evenly over the keys.
        self.lens.sort_unstable();
        let quantile = |part: usize| self.lens.get(part * self.lens.len() / LENGTHS_MAX).copied();
        let mut lens = Vec::from_iter((0..LENGTHS_MAX).filter_map(quantile));
        lens.dedup();

        for &len in &lens {
            let mut start = 0;
            let mut previous = None;
            for &end in &self.ends {
                if let Some(prefix) = self.keys[start..end].get(..usize::from(len))
                    && previous.replace(prefix) != Some(prefix)
                {
                    hashes.push(hash_of_prefix(prefix));
                }
                start = end;
            }
        }

        self.keys.clear();
        self.ends.clear();
        self.lens.clear();
        lens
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
