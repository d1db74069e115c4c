//! Every kind of request, in bursts whose sizes a seed draws. Each burst would take more than the node's memory if the
//! node held all of its rows or results at once.

use super::counted::{BATCH_WRITES_MAX, MEMORY_MIB};
use crate::fixture::{block_on, eventually};
use floe::watch::Event;
use floe::{
    BATCH_BYTES_MAX, Client, KEY_BYTES_MAX, KeyRange, Mutation, ReadError, VALUE_BYTES_MAX, WriteBatch,
};
use floe::{TransactError, WriteError};
use floe_checker::random::Random;

const MIB: usize = 1 << 20;
const BURST_BYTES: usize = MEMORY_MIB * MIB * 5 / 4;
/// The most calls in a burst.
const CALLS_MAX: usize = 2_000;

pub type Kind = (&'static str, fn(&mut Requests));

/// Requests that are small themselves, so that a follower can catch up on them from the log.
pub const SMALL_WRITES: [Kind; 5] = [
    ("conditions on versions", Requests::conditions_on_versions),
    ("conditions on values", Requests::conditions_on_values),
    ("a commit after reads", Requests::commit_after_reads),
    ("mutations", Requests::mutations),
    ("mutations across shards", Requests::mutations_across_shards),
];
pub const LARGE_WRITES: [Kind; 4] = [
    ("puts", Requests::puts),
    ("batches", Requests::batches),
    ("batches across shards", Requests::batches_across_shards),
    ("deletes", Requests::deletes),
];
pub const READS: [Kind; 5] = [
    ("gets", Requests::gets),
    ("scans", Requests::scans),
    ("reads of many keys", Requests::reads_of_many_keys),
    ("snapshots", Requests::snapshots),
    ("watches", Requests::watches),
];

pub struct Requests {
    pub client: Client,
    pub random: Random,
    /// The keys and versions of stored rows, which are in the first shard and do not fit into memory together.
    rows: Vec<(String, u64)>,
}

/// Waits for writes, which may be rejected as busy.
fn await_writes<T>(calls: impl Iterator<Item = floe::Call<T, WriteError>>) {
    let outcomes = Vec::from_iter(Vec::from_iter(calls).into_iter().map(|call| call.wait().map(drop)));
    let is_expected =
        |error: &WriteError| error.is_retryable() || matches!(error, WriteError::OutcomeUnknown(_));
    assert_eq!(
        outcomes.iter().find(|outcome| outcome.as_ref().is_err_and(|error| !is_expected(error))),
        None
    );
}

impl Requests {
    /// Writes the rows that the requests use. One has the largest value.
    pub fn new(client: Client, seed: u64) -> Self {
        let mut requests = Self { client, random: Random::new(seed), rows: Vec::new() };
        let mut bytes = 0;
        while bytes < BURST_BYTES {
            let len = if bytes == 0 { VALUE_BYTES_MAX } else { requests.size(MIB / 4, VALUE_BYTES_MAX) };
            let key = format!("big/{:04}", requests.rows.len());
            let value = requests.value(len);
            let version = eventually(|| requests.client.put_blocking(&key, &value));
            requests.rows.push((key, version));
            bytes += len;
        }
        requests
    }

    /// Draws a size. Every order of magnitude is equally likely, and the maximum has a third of the draws.
    fn size(&mut self, min: usize, max: usize) -> usize {
        let drawn = (max >> self.random.below(u64::from((max / min).ilog2()) + 1)) as u64;
        if self.random.one_in(3) { max } else { self.random.between(min as u64, drawn) as usize }
    }

    /// A value that compresses either very well or not at all.
    fn value(&mut self, len: usize) -> Vec<u8> {
        // LZ4 finds no repetition that is further back than 64 KiB.
        let words = if self.random.one_in(2) { 1 } else { 9_000 };
        let pattern = Vec::from_iter((0..words).flat_map(|_| self.random.next_u64().to_le_bytes()));
        let mut value = pattern.repeat(len.div_ceil(pattern.len()));
        value.truncate(len);
        value
    }

    fn write(&self, batch: &WriteBatch) -> Result<u64, floe::ConditionFailed> {
        eventually(|| self.client.write_blocking(batch)).written()
    }

    fn conditions_on_versions(&mut self) {
        let mut batch = WriteBatch::new();
        for (key, version) in &self.rows {
            batch.if_version(key, *version);
        }
        self.write(batch.put("checked", "")).unwrap();
        for (key, _) in &self.rows {
            batch.if_absent(key);
        }
        assert!(self.write(&batch).is_err());
    }

    fn conditions_on_values(&mut self) {
        let [mut equal, mut added, mut deleted] = [(); 3].map(|()| WriteBatch::new());
        for (key, _) in &self.rows {
            equal.if_equals(key, "other");
            added.add(key, 1);
            deleted.mutate(key, Mutation::CompareAndDelete("other".into()));
        }
        assert!(self.write(equal.put("checked", "")).is_err());
        assert!(self.write(added.if_absent("absent")).is_err(), "the rows are not numbers");
        self.write(&deleted).unwrap();
    }

    fn commit_after_reads(&mut self) {
        eventually(|| {
            self.client.transact_blocking(|tx| {
                for (key, _) in &self.rows {
                    assert!(tx.get_blocking(key)?.is_some());
                }
                tx.put("checked", "");
                Ok::<_, TransactError>(())
            })
        });
    }

    /// Returns batches of a few bytes that together produce a burst. Each has a row under every prefix.
    pub fn mutating_batches(&mut self, prefixes: &[&str]) -> Vec<WriteBatch> {
        let offset = self.size(MIB / 4, MIB - 8);
        let name = self.random.next_u64();
        let batch = |row| {
            let mut batch = WriteBatch::new();
            for prefix in prefixes {
                batch.mutate(
                    format!("{prefix}/{name}/{row}"),
                    Mutation::AddI64 { offset: offset as u32, amount: 1 },
                );
            }
            batch
        };
        (0..BURST_BYTES / offset).map(batch).collect()
    }

    fn mutations(&mut self) {
        // Those that were rejected are repeated, so that a follower has to apply them all.
        let mut batches = self.mutating_batches(&["counters"]);
        eventually(|| {
            let mut calls = Vec::from_iter(batches.iter().map(|batch| self.client.write(batch))).into_iter();
            batches.retain(|_| calls.next().unwrap().wait().is_err());
            batches.is_empty().ok_or(batches.len())
        });
    }

    fn mutations_across_shards(&mut self) {
        let batches = self.mutating_batches(&["counters", "sums"]);
        await_writes(batches.iter().step_by(2).map(|batch| self.client.write_across(batch)));
        eventually(|| self.client.write_across_blocking(&batches[1])).committed().unwrap();
    }

    fn puts(&mut self) {
        let len = self.size(1, VALUE_BYTES_MAX);
        let value = self.value(len);
        let key = vec![b'p'; self.size(1, KEY_BYTES_MAX - 4)];
        let count = (BURST_BYTES / (len + key.len())).min(CALLS_MAX) as u32;
        await_writes((0..count).map(|row| self.client.put([&key[..], &row.to_be_bytes()].concat(), &value)));
        eventually(|| self.client.put_blocking(&key, &value));
    }

    /// Fills a batch up to `bytes` with rows of one size. Its first row is under `first_prefix`.
    fn batch(&mut self, bytes: usize, first_prefix: &str) -> WriteBatch {
        let len = self.size(1, VALUE_BYTES_MAX).min(bytes / 2 - 256) - 1;
        let value = bytes::Bytes::from(self.value(len));
        let mut batch = WriteBatch::new();
        batch.put(format!("{first_prefix}/"), "");
        for row in 0..(bytes / (len + 48)).min(BATCH_WRITES_MAX - 1) {
            batch.put(vec![b'x', (row >> 16) as u8, (row >> 8) as u8, row as u8], value.clone());
        }
        println!("a batch of {} bytes, with values of {len} bytes", batch.size_bytes());
        batch
    }

    fn batches(&mut self) {
        let bytes = self.size(MIB, BATCH_BYTES_MAX);
        let batch = self.batch(bytes - 1024, "x");
        await_writes((0..4).map(|_| self.client.write(&batch)));
        self.write(&batch).unwrap();
    }

    fn batches_across_shards(&mut self) {
        let bytes = self.size(MIB, BATCH_BYTES_MAX);
        let batch = self.batch(bytes - 1024, "c");
        await_writes((0..4).map(|_| self.client.write_across(&batch)));
        eventually(|| self.client.write_across_blocking(&batch)).committed().unwrap();
    }

    fn deletes(&mut self) {
        let mut batch = WriteBatch::new();
        for row in 0..self.size(1, BATCH_WRITES_MAX) as u32 {
            batch.delete([&b"x"[..], &row.to_be_bytes()].concat());
        }
        self.write(&batch).unwrap();
        eventually(|| self.client.delete_prefix_blocking("counters/"));
    }

    /// Runs `read` on many threads at once, each with another stored key, until it has succeeded on each.
    fn read_side_by_side<E: std::fmt::Debug>(&self, read: impl Fn(&str) -> Result<(), E> + Sync) {
        std::thread::scope(|scope| {
            for (key, _) in self.rows.iter().take(32) {
                scope.spawn(|| eventually(|| read(key)));
            }
        });
    }

    fn gets(&mut self) {
        let calls = Vec::from_iter(self.rows.iter().cycle().take(200).map(|(key, _)| self.client.get(key)));
        for call in calls {
            std::assert_matches!(
                call.wait().map(|value| value.is_some()),
                Ok(true) | Err(ReadError::Busy(_))
            );
        }
    }

    fn scans(&mut self) {
        self.read_side_by_side(|key| {
            self.client.scan_range(key..).limit(2).into_iter().try_for_each(|row| row.map(drop))
        });
    }

    fn reads_of_many_keys(&mut self) {
        let keys = || self.rows.iter().map(|(key, _)| key);
        let values = eventually(|| self.client.transact_blocking(|tx| tx.get_many_blocking(keys())));
        assert!(values.iter().all(Option::is_some));
        std::assert_matches!(
            self.client.get_many_blocking(keys()).map(drop),
            Ok(()) | Err(ReadError::Busy(_))
        );
    }

    /// Each snapshot keeps the rows that were in memory when it was taken.
    fn snapshots(&mut self) {
        let value = self.value(MIB);
        let mut snapshots = Vec::new();
        for row in 0..BURST_BYTES / MIB {
            eventually(|| self.client.put_blocking(format!("held/{}", row % 4), &value));
            if row % 4 == 3 {
                snapshots.push(eventually(|| self.client.snapshot_blocking(&[KeyRange::all()])));
            }
        }
        self.read_side_by_side(|key| {
            self.client.snapshot_all_blocking(Default::default())?.get_blocking(key).map(drop)
        });
    }

    /// The consumers load large rows, and then fall behind.
    fn watches(&mut self) {
        let _streams = Vec::from_iter(["big/000", "watched/", "watched/"].map(|prefix| {
            let mut stream = self.client.watch_prefix(prefix).stream();
            while !matches!(block_on(stream.next()).unwrap().unwrap(), Event::CaughtUp) {}
            stream
        }));
        let len = self.size(MIB, VALUE_BYTES_MAX);
        let value = self.value(len);
        for _ in 0..BURST_BYTES / len {
            eventually(|| self.client.put_blocking("watched/", &value));
        }
    }
}
