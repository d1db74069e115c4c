//! The floor's state machine. Rows are appended to a list, and each 2,048 of them get a hash index, by which a reader
//! could find them. A flush sorts them and merges them into a table in memory.

use crate::load::workload::{KEY_LEN, key, mix};

pub const KEYS: u32 = 100_000;
pub const SHARDS: usize = 48;
const VALUE: usize = 128;
pub const ROW: usize = KEY_LEN + VALUE;
/// A shard is flushed after about 4 MiB of Floe's log entries, which have 244 bytes each.
const FLUSH_ROWS: usize = (4 << 20) / 244;
const CHUNK_ROWS: usize = 2048;

/// A key and its value.
pub type Row = [u8; ROW];
/// A key, its version and its value.
pub type Stored = (u128, u64, [u8; VALUE]);

/// The key of this number, in a form that is cheap to compare.
pub fn key_number(id: u32) -> u128 {
    u128::from_be_bytes(key(id))
}

pub fn shard_of(key: u128) -> usize {
    (((key >> 64) * SHARDS as u128) >> 64) as usize
}

/// One replica of a shard.
#[derive(Default)]
pub struct Shard {
    /// The version of the last row.
    pub applied: u64,
    /// Key and version of each row since the last flush.
    heads: Vec<(u128, u64)>,
    values: Vec<[u8; VALUE]>,
    /// Open addressing, at most half full. A place holds half a hash, and a row's number plus one; 0 = free.
    chunks: Vec<Vec<(u32, u32)>>,
    /// What was flushed, in order.
    table: Vec<Stored>,
}

impl Shard {
    /// A shard in the steady state: all keys are in its table, and its memory was touched. Each shard has gone another
    /// part of the way to its next flush, so that any few seconds see their share of flushes.
    pub fn warm(shard: usize) -> Self {
        let keys = (0..KEYS).map(key_number).filter(|&key| shard_of(key) == shard);
        let mut table = Vec::from_iter(keys.map(|key| (key, 0, [0; VALUE])));
        table.sort_unstable_by_key(|row| row.0);
        let (mut heads, mut values) = (vec![(1, 1); FLUSH_ROWS], vec![[1; VALUE]; FLUSH_ROWS]);
        heads.clear();
        values.clear();
        let mut this = Self { heads, values, ..Self::default() };
        for stored in table.iter().cycle().take(FLUSH_ROWS * shard / SHARDS) {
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
        if self.heads.len() == FLUSH_ROWS {
            self.flush();
        } else if self.heads.len().is_multiple_of(CHUNK_ROWS) {
            self.index_chunk();
        }
    }

    /// Indexes the rows that no chunk has yet.
    fn index_chunk(&mut self) {
        let mut places = vec![(0, 0); 2 * CHUNK_ROWS];
        for (row, &(key, _)) in self.heads.iter().enumerate().skip(self.chunks.len() * CHUNK_ROWS) {
            let hash = mix((key >> 64) as u64 ^ key as u64);
            let (tag, mut at) = ((hash >> 32) as u32, hash as usize % (2 * CHUNK_ROWS));
            while let (held_tag, held @ 1..) = places[at]
                && (held_tag != tag || self.heads[held as usize - 1].0 != key)
            {
                at = (at + 1) % (2 * CHUNK_ROWS);
            }
            places[at] = (tag, row as u32 + 1);
        }
        self.chunks.push(places);
    }

    fn flush(&mut self) {
        self.index_chunk();
        let rows = self.chunks.drain(..).flatten().filter_map(|place| place.1.checked_sub(1));
        // The inverted number puts the newest row of a key first.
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

    /// The newest row of each key, in order.
    pub fn into_rows(mut self) -> Vec<Stored> {
        self.flush();
        self.table
    }
}
