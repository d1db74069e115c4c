//! Generates keys and values like those of `db_bench`. A value is a function of its row number, so every read can
//! be verified.

use std::hash::{BuildHasher, RandomState};

pub const KEY_BYTES: usize = 16;
/// Values are built from pieces of this length. The second half of each piece repeats the first, so values compress
/// to about half their size.
const PIECE_BYTES: usize = 100;
const PIECES: usize = 10_000;
/// 2^64 divided by the golden ratio. It is odd, so multiplying by it is a permutation.
const GOLDEN: u64 = 0x9E37_79B9_7F4A_7C15;

pub fn mixed(number: u64) -> u64 {
    (0..3).fold(number.wrapping_add(1), |bits, _| (bits ^ bits >> 32).wrapping_mul(GOLDEN)) >> 16
}

pub fn key(row: u64) -> [u8; KEY_BYTES] {
    (u128::from(row) << 64 | u128::from(u64::from_be_bytes(*b"00000000"))).to_be_bytes()
}

pub struct Rows {
    pub count: u64,
    value_bytes: usize,
    pub pieces: Vec<u8>,
}

impl Rows {
    pub fn new(count: u64, value_bytes: usize) -> Self {
        let letter =
            |at: usize| b' ' + (mixed((at - at % PIECE_BYTES + at % (PIECE_BYTES / 2)) as u64) % 95) as u8;
        Self { count, value_bytes, pieces: (0..PIECES * PIECE_BYTES + value_bytes).map(letter).collect() }
    }

    pub fn value(&self, row: u64) -> &[u8] {
        &self.pieces[Self::offset_of(row)..][..self.value_bytes]
    }

    /// Returns where a row's value starts in [`Rows::pieces`].
    pub fn offset_of(row: u64) -> usize {
        mixed(row) as usize % PIECES * PIECE_BYTES
    }

    /// Yields every row number once, in a pseudorandom order.
    pub fn shuffled(&self) -> impl Iterator<Item = u64> {
        let mask = self.count.next_power_of_two() - 1;
        let permute =
            move |bits: u64, _| (bits ^ bits >> (mask.count_ones() / 2 + 1)).wrapping_mul(GOLDEN) & mask;
        (0..=mask).map(move |number| (0..3).fold(number, permute)).filter(|row| *row < self.count)
    }

    /// Yields random row numbers without end. Each call gives a different sequence.
    pub fn drawn(&self) -> impl Iterator<Item = u64> {
        (RandomState::new().hash_one(0) / 2..).map(|number| mixed(number) % self.count)
    }
}
