//! The state machine of `put-floor`, which imitates the work of a memtable.
//!
//! Rows are appended to a list. Every 2,048 rows get a hash index, which a reader could use to find them. A flush
//! sorts the rows, and merges them into a sorted table in memory.

use crate::load::workload::{KEY_LEN, key, mix};

pub const KEYS: u32 = 100_000;
const VALUE: usize = 128;
pub const ROW: usize = KEY_LEN + VALUE;
/// A shard is flushed after as many rows as would fill about 4 MiB of Floe's Raft log, at 244 bytes per entry.
const FLUSH_ROWS: usize = (4 << 20) / 244;
/// With more than 48 shards, each is flushed sooner, so that they need no more memory in total.
const UNFLUSHED_ROWS_MAX: usize = 48 * FLUSH_ROWS;
const CHUNK_ROWS: usize = 2048;

/// A key and its value.
pub type Row = [u8; ROW];
/// A key, its version and its value.
pub type Stored = (u128, u64, [u8; VALUE]);

/// Returns the key with this id as an integer, which is cheap to compare.
pub fn key_number(id: u32) -> u128 {
    u128::from_be_bytes(key(id))
}

pub fn shard_of(key: u128, shards: usize) -> usize {
    (((key >> 64) * shards as u128) >> 64) as usize
}

/// One replica of a shard.
#[derive(Default)]
pub struct Shard {
    /// The version of the last row.
    pub applied: u64,
    /// The shard is flushed when it has this many new rows.
    flush_rows: usize,
    /// Key and version of each row since the last flush.
    heads: Vec<(u128, u64)>,
    values: Vec<[u8; VALUE]>,
    /// One hash index per chunk of rows, with open addressing and a load factor of at most one half. A slot holds
    /// half of the hash and the row's index plus one, or 0 if it is empty.
    chunks: Vec<Vec<(u32, u32)>>,
    /// The flushed rows, sorted by key.
    table: Vec<Stored>,
}

impl Shard {
    /// Creates `count` shards in their steady state, with all keys in their tables and their memory already paged in.
    ///
    /// Each shard starts at a different distance from its next flush, so that even a short run includes a
    /// representative number of flushes.
    pub fn all_warm(count: usize) -> Vec<Self> {
        let mut tables = vec![Vec::new(); count];
        for key in (0..KEYS).map(key_number) {
            tables[shard_of(key, count)].push((key, 0, [0; VALUE]));
        }
        let flush_rows = (UNFLUSHED_ROWS_MAX / count).clamp(1, FLUSH_ROWS);
        let warm = |(shard, table)| Self::warm(table, flush_rows, flush_rows * shard / count);
        tables.into_iter().enumerate().map(warm).collect()
    }

    fn warm(mut table: Vec<Stored>, flush_rows: usize, unflushed_rows: usize) -> Self {
        table.sort_unstable_by_key(|row| row.0);
        let mut heads = vec![(1, 1); flush_rows];
        let mut values = vec![[1; VALUE]; flush_rows];
        heads.clear();
        values.clear();
        let mut this = Self { flush_rows, heads, values, ..Self::default() };
        for stored in table.iter().cycle().take(unflushed_rows) {
            this.push(stored.0, &stored.2);
        }
        Self { table, ..this }
    }

    pub fn apply(&mut self, row: &Row) {
        let key = row.first_chunk().expect("a row begins with its key");
        self.push(u128::from_be_bytes(*key), row.last_chunk().expect("a row ends with its value"));
    }

    fn push(&mut self, key: u128, value: &[u8; VALUE]) {
        self.applied += 1;
        self.heads.push((key, self.applied));
        self.values.push(*value);
        if self.heads.len() == self.flush_rows {
            self.flush();
        } else if self.heads.len().is_multiple_of(CHUNK_ROWS) {
            self.index_chunk();
        }
    }

    /// Builds the hash index for the rows that don't have one yet.
    fn index_chunk(&mut self) {
        let mut slots = vec![(0, 0); 2 * self.flush_rows.min(CHUNK_ROWS).next_power_of_two()];
        let mask = slots.len() - 1;
        for (row, &(key, _)) in self.heads.iter().enumerate().skip(self.chunks.len() * CHUNK_ROWS) {
            let hash = mix((key >> 64) as u64 ^ key as u64);
            let tag = (hash >> 32) as u32;
            let mut at = hash as usize & mask;
            while let (held_tag, held @ 1..) = slots[at]
                && (held_tag != tag || self.heads[held as usize - 1].0 != key)
            {
                at = (at + 1) & mask;
            }
            slots[at] = (tag, row as u32 + 1);
        }
        self.chunks.push(slots);
    }

    fn flush(&mut self) {
        self.index_chunk();
        let rows = self.chunks.drain(..).flatten().filter_map(|slot| slot.1.checked_sub(1));
        // Inverting the row's index sorts the newest row of each key first, which is the one that `dedup` keeps.
        let mut rows = Vec::from_iter(rows.map(|row| (self.heads[row as usize].0, !row)));
        rows.sort_unstable();
        rows.dedup_by_key(|row| row.0);

        let mut old = std::mem::take(&mut self.table).into_iter().peekable();
        self.table.reserve(old.len());
        for (key, inverted) in rows {
            let row = !inverted as usize;
            self.table.extend(std::iter::from_fn(|| old.next_if(|held| held.0 < key)));
            old.next_if(|held| held.0 == key);
            self.table.push((key, self.heads[row].1, self.values[row]));
        }
        self.table.extend(old);
        self.heads.clear();
        self.values.clear();
    }

    /// Returns the newest row of each key, sorted by key.
    pub fn into_rows(mut self) -> Vec<Stored> {
        self.flush();
        self.table
    }
}
