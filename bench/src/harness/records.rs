//! Maps relational tables onto keys and values, for the TPC-C and pgbench workloads.
//!
//! As in a SQL layer, each row is one key. The key consists of a byte for the table, followed by the primary key's
//! columns as big-endian 32-bit integers. That byte places each table in its own shard.

use crate::load::prefix;
use crate::load::workload::Random;
use floe::{Client, Error, Row, ScanOptions, WriteBatch};
use std::collections::BTreeMap;

/// The number of shards that the cluster needs. They must divide the key space evenly, as a new cluster's shards
/// do.
pub const SHARDS: u16 = 11;
const BATCH_BYTES: usize = 200_000;

/// The numeric columns that transactions use. The rest of a row is filler.
pub type Columns = [i64; 4];
/// A table's rows, by primary key.
pub type Records = BTreeMap<Vec<i64>, Columns>;

/// A relational table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Table {
    number: u16,
    row_bytes: usize,
}

impl Table {
    pub const fn new(number: u16, row_bytes: usize) -> Self {
        Self { number, row_bytes }
    }

    pub fn key(self, id: &[i64]) -> Vec<u8> {
        let middle = ((2 * self.number + 1) * 128 / SHARDS) as u8;
        prefix::get()
            .bytes()
            .chain([middle])
            .chain(id.iter().flat_map(|part| (*part as u32).to_be_bytes()))
            .collect()
    }

    /// Returns a scan of the rows whose primary key starts with `id`.
    pub fn under(self, id: &[i64]) -> ScanOptions {
        ScanOptions::prefix(self.key(id))
    }

    /// Encodes a row's value, padded with incompressible filler.
    pub fn value(self, id: &[i64], columns: Columns) -> Vec<u8> {
        let mut random =
            Random::new(id.iter().fold(0, |seed: u64, part| seed.rotate_left(16) ^ *part as u64));
        let mut value = Vec::with_capacity(self.row_bytes + size_of::<Columns>());
        value.extend_from_slice(columns.map(i64::to_le_bytes).as_flattened());
        while value.len() < self.row_bytes {
            value.extend(random.below(u32::MAX).to_le_bytes());
        }
        value.truncate(self.row_bytes);
        value
    }

    /// Reads the rows whose primary key starts with `id`. This is not a transaction, so nobody may write them
    /// concurrently.
    pub fn read(self, client: &Client, id: &[i64]) -> Result<Records, Error> {
        client.scan_prefix(self.key(id)).into_iter().map(|row| Ok(record(&row?))).collect()
    }
}

pub fn columns(value: &[u8]) -> Columns {
    std::array::from_fn(|at| value.as_chunks().0.get(at).map_or(0, |word| i64::from_le_bytes(*word)))
}

pub fn record(row: &Row) -> (Vec<i64>, Columns) {
    let id = row.key[prefix::get().len() + 1..]
        .as_chunks()
        .0
        .iter()
        .map(|part| i64::from(u32::from_be_bytes(*part)));
    (id.collect(), columns(&row.value.value))
}

/// Iterates over the columns of the rows whose primary key starts with `id`.
pub fn under<'a>(records: &'a Records, id: &'a [i64]) -> impl Iterator<Item = &'a Columns> {
    records.range(id.to_vec()..).take_while(|(key, _)| key.starts_with(id)).map(|(_, columns)| columns)
}

/// Sums one column over the rows whose primary key starts with `id`.
pub fn sum(records: &Records, id: &[i64], column: usize) -> i64 {
    under(records, id).map(|columns| columns[column]).sum()
}

/// Loads the initial rows in batches. Call `flush` after the last `put`.
pub struct RowLoader {
    client: Client,
    batches: BTreeMap<Table, WriteBatch>,
}

impl RowLoader {
    pub fn new(client: &Client) -> Self {
        Self { client: client.exactly_once(), batches: BTreeMap::new() }
    }

    pub fn put(&mut self, table: Table, id: &[i64], columns: Columns) -> Result<(), Error> {
        let batch = self.batches.entry(table).or_default().put(table.key(id), table.value(id, columns));
        if batch.size_bytes() < BATCH_BYTES { Ok(()) } else { self.flush() }
    }

    pub fn flush(&mut self) -> Result<(), Error> {
        for batch in std::mem::take(&mut self.batches).values() {
            self.client.write_across_blocking(batch)?.committed()?;
        }
        Ok(())
    }
}
