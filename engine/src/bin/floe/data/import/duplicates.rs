//! [`DuplicateCounter`] counts the rows that have the same key as an earlier row, using bounded memory.
//!
//! It stores a 64-bit hash of each key. Whenever the set gets too large, it switches to a sample of half the size,
//! by keeping only the hashes with one more trailing zero bit. Duplicates of the sampled keys are still counted,
//! and the sample's size gives an estimate of the number of distinct keys.

use super::parser::excerpt;
use std::collections::HashSet;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

/// This many hashes fit in a 36 MiB table.
const HASHES_MAX: usize = if cfg!(test) { 4_000 } else { 3_500_000 };

/// Tracks the keys seen so far in a file.
#[derive(Default)]
pub struct DuplicateCounter {
    hashes: HashSet<u64>,
    /// Only hashes with at least this many trailing zero bits are kept.
    zero_bits: u32,
    rows: u64,
    found: u64,
    /// The line and key of the first duplicate found.
    example: Option<(u64, String)>,
    last_key: Vec<u8>,
    /// As long as the keys are sorted, equal keys are adjacent, so all duplicates are found despite sampling.
    is_unsorted: bool,
}

impl DuplicateCounter {
    pub fn add(&mut self, line: u64, key: &[u8]) {
        let hash = BuildHasherDefault::<DefaultHasher>::new().hash_one(key);
        if key == self.last_key || hash.trailing_zeros() >= self.zero_bits && !self.hashes.insert(hash) {
            self.found += 1;
            self.example.get_or_insert_with(|| (line, excerpt(key)));
        }
        if self.hashes.len() > HASHES_MAX {
            self.zero_bits += 1;
            // `retain` would leave tombstones, which would make the table grow.
            let kept =
                Vec::from_iter(self.hashes.drain().filter(|hash| hash.trailing_zeros() >= self.zero_bits));
            self.hashes.extend(kept);
        }
        self.rows += 1;
        self.is_unsorted |= key < &self.last_key[..];
        key.clone_into(&mut self.last_key);
    }

    pub fn has_found(&self) -> bool {
        self.found > 0
    }

    /// A summary for the user, or `None` if all keys are known to be distinct.
    pub fn summary(&self) -> Option<String> {
        let Self { rows, found, .. } = self;
        let replaced = self.example.as_ref().map(|(line, key)| {
            format!(
                "{found} of {rows} rows replaced an earlier row with the same key, as in line {line}, with the key \
                 {key}; to keep all rows, name more columns: --key A,B"
            )
        });
        if self.zero_bits == 0 || !self.is_unsorted {
            return replaced;
        }
        let sample_interval = 1 << self.zero_bits;
        let keys = (self.hashes.len() as u64 * sample_interval).min(rows - found);
        let sample = format!(
            "1 key in {sample_interval} was checked for duplicates; the file has about {keys} different keys"
        );
        Some(replaced.map_or_default(|replaced| format!("at least {replaced}\n  ")) + &sample)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn summary(keys: impl Iterator<Item = u32>) -> String {
        let mut duplicates = DuplicateCounter::default();
        for (line, key) in (1..).zip(keys) {
            duplicates.add(line, &key.to_be_bytes());
        }
        assert!(duplicates.hashes.capacity() < 2 * HASHES_MAX);
        duplicates.summary().unwrap_or_default()
    }

    #[test]
    fn few_keys_and_sorted_keys_are_counted_exactly() {
        assert!(summary((0..100_000).map(|row| row % 4_000)).starts_with("96000 of 100000 rows"));
        assert!(summary((0..100_000).map(|row| row / 2)).starts_with("50000 of 100000 rows"));
        assert_eq!(summary(0..100_000), "");
    }

    #[test]
    fn many_unsorted_keys_are_sampled_and_summary_says_so() {
        assert!(summary((0..100_000).rev()).starts_with("1 key in 32 was checked"));
        let message = summary((0..150_000).map(|row| row % 50_000));
        let keys: u32 = message.rsplit(' ').nth(2).unwrap().parse().unwrap();
        assert!(message.starts_with("at least") && (45_000..55_000).contains(&keys), "{message}");
    }
}
