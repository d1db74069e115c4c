//! Generates the data set for `floe-bench import`, and verifies an export of it.
//!
//! Each row is a deterministic function of the seed and the row's number, so the expected rows don't have to be
//! stored. A row is one line:
//!
//! ```text
//! key (11 digits of base 64) TAB number TAB text of 58 to 118 bytes LF
//! ```
//!
//! The file's keys are in random order, as is typical of real data. An export is sorted by key.

use crate::load::workload::{Random, mix};
use serde::Serialize;
use std::io::{self, BufRead, Write};

/// The base-64 digits in byte order, so that keys sort in the same order as the numbers that they encode.
const DIGITS: &[u8; 64] = b"-0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZ_abcdefghijklmnopqrstuvwxyz";
const KEY_LEN: usize = 11;
const TEXT: &[u8; 32] = b"abcdefghijklmnopqrstuvwxyz      ";
const TEXT_BYTES: std::ops::Range<u32> = 58..119;

/// The data set.
pub struct Rows {
    seed: u64,
    count: u32,
    /// The number of extra bytes of text in each row.
    pub padding: u16,
}

impl Rows {
    /// Creates a data set of `count` rows. Each seed gives different rows.
    pub fn new(seed: u64, count: u32) -> Self {
        Self { seed: mix(seed), count, padding: 0 }
    }

    /// Returns a `boundaries` setting that divides the keys evenly among `shards` shards.
    pub fn boundaries(shards: u32) -> String {
        let key = |shard: usize| {
            String::from_iter(
                [12_usize, 6, 0]
                    .map(|worker| char::from(DIGITS[((shard << 18) / shards as usize) >> worker & 63])),
            )
        };
        format!("boundaries = \"{}\"", Vec::from_iter((1..shards as usize).map(key)).join(","))
    }

    /// Returns the number that a row's key encodes. It is unique, because `mix` is a bijection.
    fn id(&self, number: u32) -> u64 {
        mix(self.seed.wrapping_add(u64::from(number)))
    }

    /// Appends a row's line, including the newline.
    fn append(&self, number: u32, line: &mut Vec<u8>) {
        let id = self.id(number);
        // The key has 66 bits. The id fills the upper 64, so that the first digit takes all 64 values too.
        let digit = |index: usize| ((u128::from(id) << 2) >> (6 * (KEY_LEN - 1 - index))) as usize & 63;
        line.extend((0..KEY_LEN).map(|index| DIGITS[digit(index)]));
        write!(line, "\t{number}\t").expect("writing to a Vec cannot fail");
        let mut random = Random::new(id);
        let len =
            u32::from(self.padding) + TEXT_BYTES.start + random.below(TEXT_BYTES.end - TEXT_BYTES.start);
        line.extend((0..len).map(|_| TEXT[random.below(TEXT.len() as u32) as usize]));
        line.push(b'\n');
    }

    /// Writes all rows, and returns the number of bytes.
    pub fn write(&self, out: &mut impl Write) -> io::Result<u64> {
        let mut line = Vec::new();
        let mut bytes = 0;
        for number in 0..self.count {
            line.clear();
            self.append(number, &mut line);
            out.write_all(&line)?;
            bytes += line.len() as u64;
        }
        out.flush()?;
        Ok(bytes)
    }

    fn in_order_of_keys(&self) -> impl Iterator<Item = Vec<u8>> {
        let mut numbers: Vec<_> = (0..self.count).collect();
        numbers.sort_unstable_by_key(|number| self.id(*number));
        numbers.into_iter().map(|number| {
            let mut line = Vec::new();
            self.append(number, &mut line);
            line
        })
    }

    /// Compares an export with the data set byte for byte. The export must be sorted by key.
    ///
    /// # Errors
    /// The export cannot be read.
    pub fn compare(&self, exported: &mut impl BufRead) -> io::Result<Comparison> {
        let mut expected = self.in_order_of_keys().peekable();
        let mut comparison = Comparison::default();
        let mut line = Vec::new();
        loop {
            line.clear();
            if exported.read_until(b'\n', &mut line)? == 0 {
                break;
            }
            while expected.next_if(|row| key_of(row) < key_of(&line)).is_some() {
                comparison.lost += 1;
            }
            match expected.next_if(|row| key_of(row) == key_of(&line)) {
                Some(row) if row == line => comparison.right += 1,
                _ => comparison.wrong += 1,
            }
        }
        comparison.lost += expected.count() as u64;
        Ok(comparison)
    }
}

fn key_of(line: &[u8]) -> &[u8] {
    &line[..line.len().min(KEY_LEN)]
}

/// The result of comparing an export with the imported data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Comparison {
    /// Rows that match exactly.
    pub right: u64,
    /// Rows that are missing.
    pub lost: u64,
    /// Lines that have the wrong contents, are out of order or duplicated, or belong to no row.
    pub wrong: u64,
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    fn lines(rows: &Rows) -> Vec<Vec<u8>> {
        let mut file = Vec::new();
        let bytes = rows.write(&mut file).unwrap();
        assert_eq!(bytes, file.len() as u64);
        file.split_inclusive(|byte| *byte == b'\n').map(<[u8]>::to_vec).collect()
    }

    #[test]
    fn rows_are_determined_by_the_seed_and_have_unique_keys() {
        let [first, again, other] = [1, 1, 2].map(|seed| lines(&Rows::new(seed, 5000)));
        assert!(first == again && first != other);
        let keys: BTreeSet<_> = first.iter().map(|line| key_of(line)).collect();
        let beginnings: BTreeSet<_> = first.iter().map(|line| line[0]).collect();
        assert_eq!((keys.len(), beginnings.len()), (5000, DIGITS.len()));
        assert!(first.iter().all(|line| line.split(|byte| *byte == b'\t').count() == 3));
        let bytes: usize = first.iter().map(Vec::len).sum();
        assert!((100..112).contains(&(bytes / 5000)), "{bytes} bytes");
    }

    #[test]
    fn export_comparison_counts_missing_corrupt_and_extra_rows() {
        let rows = Rows::new(7, 100);
        let sorted: Vec<_> = lines(&rows).into_iter().collect::<BTreeSet<_>>().into_iter().collect();
        let compare = |change: fn(&mut Vec<Vec<u8>>)| {
            let mut lines = sorted.clone();
            change(&mut lines);
            rows.compare(&mut &lines.concat()[..]).unwrap()
        };
        let all = Comparison { right: 100, lost: 0, wrong: 0 };
        assert_eq!(compare(|_| ()), all);
        assert_eq!(compare(Vec::clear), Comparison { right: 0, lost: 100, wrong: 0 });
        let one_less = |lost, wrong| Comparison { right: 99, lost, wrong };
        for at in [0, 50, 99] {
            let mut lines = sorted.clone();
            lines.remove(at);
            assert_eq!(rows.compare(&mut &lines.concat()[..]).unwrap(), one_less(1, 0));
        }
        assert_eq!(compare(|lines| lines[30][40] ^= 1), one_less(0, 1));
        assert_eq!(compare(|lines| assert_eq!(lines[99].pop(), Some(b'\n'))), one_less(0, 1));
        assert_eq!(compare(|lines| lines.insert(9, lines[9].clone())), Comparison { wrong: 1, ..all });
        assert_eq!(compare(|lines| lines.push(b"zzzzzzzzzzzz\t\n".to_vec())), Comparison { wrong: 1, ..all });
        assert_eq!(compare(|lines| lines.swap(3, 4)), one_less(1, 1));
    }
}
