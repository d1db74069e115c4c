//! The core workloads of the Yahoo! Cloud Serving Benchmark (YCSB), in which all callers share all keys.
//!
//! A record is stored as a single value, so an update rewrites all of it. In the results, a scan counts as one get,
//! and a read-modify-write as one put.
//!
//! Workloads D and E run last, because they add keys. E scans 1 to 100 rows at a time. The benchmark checks that no
//! read is older than a value that was acknowledged or read before it began, and that no scan misses a row.

use crate::load::caller::ExpectedKeys;
use crate::load::ledger::Ledger;
use crate::load::nodes::Nodes;
use crate::load::prefix;
use crate::load::tally::{ErrorKind, Operation};
use crate::load::worker::Worker;
use crate::load::workload::{KEY_LEN, Random, Verdict, key, mix};
use bytes::Buf;
use clap::ValueEnum;
use floe::ScanOptions;
use parking_lot::{Mutex, RwLock};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU32, Ordering};

/// The exponent of YCSB's zipfian distribution.
const SKEW: f64 = 0.99;
/// YCSB's scrambled zipfian distribution draws from this many ranks, regardless of the number of keys, and hashes
/// each rank to a key.
const RANKS: f64 = 1e10;
/// A scan requests between 1 and this many rows.
const SCAN_ROWS_MAX: u32 = 100;

/// How YCSB's workloads choose keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Distribution {
    /// A few keys are popular; they are spread over the key space.
    Zipfian,
    /// The most recently inserted keys are popular.
    Latest,
    /// All keys are equally popular.
    Uniform,
}

/// A YCSB operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Reads a key.
    Read,
    /// Writes a key that exists.
    Update,
    /// Writes a new key.
    Insert,
    /// Writes a new key, on the condition that it does not exist.
    InsertIfAbsent,
    /// Reads a short range.
    Scan,
    /// Reads a key and then writes it, without a condition.
    ReadModifyWrite,
}

/// A workload: two actions and the way in which their keys are chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mix {
    /// The percentage of operations that are `first`.
    pub percent: u32,
    /// The read-only action.
    pub first: Action,
    /// The action of the remaining operations.
    pub second: Action,
    /// How keys are chosen.
    pub distribution: Distribution,
}

/// Draws a rank k between 1 and `ranks`, with a probability proportional to k^-[`SKEW`].
///
/// This is rejection-inversion sampling. A random point in the area under the curve x^-[`SKEW`] falls into the
/// strip of one rank. It is accepted if it is in the part of the strip whose area equals that rank's weight.
fn zipf(ranks: f64, random: &mut Random) -> u64 {
    const RISE: f64 = 1.0 - SKEW;
    let area = |x: f64| x.powf(RISE) / RISE;
    let low = area(1.5) - 1.0;
    let high = area(ranks + 0.5);
    loop {
        let point = low + (high - low) * random.fraction();
        let x = (point * RISE).powf(1.0 / RISE);
        let rank = x.round().clamp(1.0, ranks);
        // Only the first tenth of a strip can be outside the accepted part, so the exact test is rarely needed.
        if rank - x <= 0.4 || point >= area(rank + 0.5) - rank.powf(-SKEW) {
            return rank as u64;
        }
    }
}

/// Chooses one of `keys` keys. The first `loaded` of them existed at the start of the phase.
fn choose(distribution: Distribution, loaded: u32, keys: u32, random: &mut Random) -> u32 {
    match distribution {
        Distribution::Uniform => random.below(keys),
        // Choose only among the loaded keys. Otherwise every insert would change which keys are popular.
        Distribution::Zipfian => (mix(zipf(RANKS, random)) % u64::from(loaded)) as u32,
        Distribution::Latest => keys - zipf(f64::from(keys), random) as u32,
    }
}

/// The state that all callers share during a YCSB phase.
pub struct SharedKeys<'a> {
    mix: Mix,
    nodes: &'a dyn Nodes,
    ledger: Ledger,
    loaded: u32,
    /// The inserts of all keys with lower ids have finished. Callers only choose among those keys.
    settled: AtomicU32,
    /// The ids above `settled` whose inserts finished out of order.
    ahead: Mutex<BTreeSet<u32>>,
    /// The keys that a scan must find, with their ids. It is `None` if the workload has no scans.
    sorted: Option<RwLock<BTreeMap<[u8; KEY_LEN], u32>>>,
}

impl<'a> SharedKeys<'a> {
    /// Creates the state from the expected keys, which must all have a value.
    pub fn new(mix: Mix, expected_keys: &ExpectedKeys, payload: usize, nodes: &'a dyn Nodes) -> Self {
        let loaded = u32::try_from(expected_keys.len()).expect("a key's number is a u32");
        let sorted =
            (mix.first == Action::Scan).then(|| RwLock::new((0..loaded).map(|id| (key(id), id)).collect()));
        let ledger = Ledger::new(expected_keys, payload);
        Self { mix, nodes, ledger, loaded, settled: loaded.into(), ahead: Mutex::default(), sorted }
    }

    /// Returns the state of all keys at the end of the phase.
    pub fn into_expected_keys(self) -> ExpectedKeys {
        self.ledger.into_expected_keys()
    }

    fn end_insert(&self, id: u32, is_written: bool) {
        if is_written && let Some(sorted) = &self.sorted {
            sorted.write().insert(key(id), id);
        }
        let mut ahead = self.ahead.lock();
        ahead.insert(id);
        while ahead.remove(&self.settled.load(Ordering::Acquire)) {
            self.settled.fetch_add(1, Ordering::Release);
        }
    }
}

/// One concurrent caller.
pub struct Caller<'a> {
    keys: &'a SharedKeys<'a>,
    random: Random,
    next_client: usize,
}

impl<'a> Caller<'a> {
    /// `number` seeds the caller's random choices.
    pub fn new(number: usize, keys: &'a SharedKeys<'a>) -> Self {
        Self { keys, random: Random::new(number as u64), next_client: number }
    }

    /// Runs operations until the phase ends.
    pub async fn work(&mut self, worker: &Worker<'_>) {
        worker.repeat(async || self.operate(worker).await).await;
    }

    async fn operate(&mut self, worker: &Worker<'_>) -> Result<Operation, ErrorKind> {
        let SharedKeys { mix, ledger, nodes, loaded, settled, .. } = self.keys;
        let id = choose(mix.distribution, *loaded, settled.load(Ordering::Acquire), &mut self.random);
        let action = if self.random.below(100) < mix.percent { mix.first } else { mix.second };
        match action {
            Action::Read => self.read(id, worker).await,
            Action::Update => self.write(id, action, worker).await,
            Action::Scan => self.scan(id, worker).await,
            Action::ReadModifyWrite => {
                self.read(id, worker).await?;
                self.write(id, action, worker).await
            }
            Action::Insert | Action::InsertIfAbsent => {
                let id = ledger.add(|id| nodes.shard_of(&key(id)));
                let outcome = self.write(id, action, worker).await;
                self.keys.end_insert(id, outcome.is_ok());
                outcome
            }
        }
    }

    async fn write(&mut self, id: u32, action: Action, worker: &Worker<'_>) -> Result<Operation, ErrorKind> {
        let write = self.keys.ledger.begin_write(id);
        let outcome = match action {
            Action::InsertIfAbsent => worker.put_if_absent(&write.0, &mut self.next_client).await,
            _ => {
                worker.put(&write.0, &mut self.next_client).await.map_err(|error| worker.write_failed(&error))
            }
        };
        let verdict = self.keys.ledger.end_write(write, outcome);
        if verdict != Verdict::Right {
            worker
                .tally
                .borrow_mut()
                .verdict(verdict, || format!("the write {write:?} ended as {outcome:?}"));
        }
        outcome.map(|_| Operation::Put)
    }

    async fn read(&mut self, id: u32, worker: &Worker<'_>) -> Result<Operation, ErrorKind> {
        let (shard, before) = self.keys.ledger.begin_read(id);
        let call = worker.target.client(shard, &mut self.next_client).get_versioned(prefix::before(&key(id)));
        let found = worker.read(call).await.map_err(|error| worker.read_failed(&error))?;
        let verdict = self.keys.ledger.end_read(id, before, found.as_ref());
        let order = found.map(|found| found.version);
        let describe = || format!("key {id} was {before:?}, but a read showed order {order:?}");
        worker.tally.borrow_mut().verdict(verdict, describe);
        Ok(Operation::Get)
    }

    async fn scan(&mut self, id: u32, worker: &Worker<'_>) -> Result<Operation, ErrorKind> {
        let ledger = &self.keys.ledger;
        let start = key(id);
        let limit = self.random.below(SCAN_ROWS_MAX) as usize + 1;
        let sorted = self.keys.sorted.as_ref().expect("a workload with scans sorts its keys");
        let known = |(key, &id): (&[u8; KEY_LEN], &u32)| (*key, ledger.begin_read(id).1);
        let expected =
            worker.check_scan(|| Vec::from_iter(sorted.read().range(start..).take(limit).map(known)));

        let options =
            ScanOptions::range(prefix::before(&start).into_owned(), prefix::range().end).limit(limit);
        let call = worker.target.client(ledger.begin_read(id).0, &mut self.next_client).scan(options);
        let mut rows = worker.read(call).await.map_err(|error| worker.read_failed(&error))?;
        for row in rows.iter_mut() {
            row.key.advance(prefix::get().len().min(row.key.len()));
        }

        let verdict = worker.check_scan(|| ledger.end_scan(&start, limit, &expected, &rows));
        let describe = || format!("a scan for {limit} rows from key {id}, which returned {}", rows.len());
        worker.tally.borrow_mut().verdict(verdict, describe);
        Ok(Operation::Get)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the most frequently chosen of `keys` keys, and its share in percent.
    fn most_frequent(distribution: Distribution, keys: u32) -> (usize, u32) {
        let mut counts = vec![0; keys as usize];
        let mut random = Random::new(1);
        for _ in 0..100_000 {
            counts[choose(distribution, 1000, keys, &mut random) as usize] += 1;
        }
        let (id, count) = counts.into_iter().enumerate().max_by_key(|(_, count)| *count).unwrap();
        (id, (count + 500) / 1000)
    }

    /// The first of n ranks has a probability of 1 / (1^-0.99 + ... + n^-0.99).
    #[test]
    fn hottest_key_of_each_distribution_gets_the_expected_share() {
        assert_eq!(most_frequent(Distribution::Uniform, 1000).1, 0);
        assert_eq!(most_frequent(Distribution::Zipfian, 1000).1, 4);
        assert_eq!(most_frequent(Distribution::Zipfian, 1001), most_frequent(Distribution::Zipfian, 1000));
        assert_eq!(most_frequent(Distribution::Latest, 1001), (1000, 13));
    }
}
