//! Finds the key at which a shard should split. Only leaders search, and they report the key to the placement
//! driver in their summaries.
//!
//! - *By size:* a background job finds the middle of the shard's [rows](crate::StateMachine::rows).
//! - *By load:* the core samples requests during a time window. A key must divide both the first and the last
//!   samples of the window evenly, and must not separate the keys of any sampled command.
//!
//! For example, a writer of ascending keys has all its first samples below all its last ones. No key divides both
//! sets, so the shard does not split, which is right because the load would only follow the child. A single hot key
//! cannot be divided either.
//!
//! The key is then shortened to the shortest prefix that divides the shard equally well, because every node stores
//! every boundary.

use super::Touched;
use crate::job::job;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use floe_raft::Nanos;

use crate::command::{CommandHead, split_head};
use crate::descriptor::KeyRange;
use crate::group::Replica;
use crate::ids::ShardId;
use crate::machine::Rows;
use crate::outbox::{TurnOutbox, Waiter};
use crate::table::ReplicaTable;
use crate::transaction::{STEP_VERSION, TransactionStep};

/// The number of samples that are kept from the start of a window. As many are kept from its end.
const KEPT: usize = 64;
/// The number of samples per window that a shard yields when its load is exactly at the limit.
const BUSY_SAMPLES: u64 = 4 * KEPT as u64;
/// The requests per second that prevent an automatic merge, if splitting by load is off.
const BUSY_RATE: u64 = 1000;
/// The number of hot shards that a core reports to operators.
const HOTTEST_MAX: usize = 5;
/// The approximate number of candidate keys from which the middle of a shard is chosen.
const CANDIDATES: u64 = 4096;
/// A machine without files is snapshotted as a whole, so its split size is the limit divided by this.
pub const IN_MEMORY_PART: u64 = 8;

/// The thresholds for automatic splits. A limit of 0 turns that kind of split off.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SplitLimits {
    /// The size at which a shard splits if its machine has files. Other shards split at an eighth of it.
    pub bytes: u64,
    /// The number of requests to a shard's leader within one window at which the shard splits.
    pub requests: u64,
    /// The length of that window.
    pub window_ns: Nanos,
}

impl SplitLimits {
    /// The number of requests within a window that prevents an automatic merge.
    fn busy_requests(self) -> u64 {
        if self.requests > 0 { self.requests / 10 } else { self.window_ns / (1_000_000_000 / BUSY_RATE) }
    }
}

/// The samples and results of one core in the current window.
#[derive(Default)]
pub(crate) struct Finder {
    limits: SplitLimits,
    /// One in this many requests is sampled. 0 turns sampling off.
    stride: u64,
    /// The state of a pseudo-random generator. A fixed period could coincide with a pattern in the requests.
    dice: u64,
    window_began: Nanos,
    samples: BTreeMap<ShardId, Samples>,
    findings: BTreeMap<ShardId, Finding>,
    /// The shards that had too many requests in the last window to merge.
    busy: BTreeSet<ShardId>,
    /// The shards with the most requests in the last window, and their requests per second.
    pub(crate) hottest: Vec<(ShardId, u64)>,
    /// The errors of size searches that could not read a shard's rows.
    failures: BTreeMap<ShardId, String>,
}

#[derive(Default)]
struct Samples {
    count: u64,
    first: Vec<KeyRange>,
    last: VecDeque<KeyRange>,
}

/// The result of a search under one range epoch. It is valid until the window ends.
struct Finding {
    range_epoch: u64,
    key: Option<Bytes>,
    /// The job that is still searching.
    job: Option<u64>,
}

impl Finder {
    pub(crate) fn key_for(&self, replica: &Replica) -> Option<&[u8]> {
        self.finding(replica)?.key.as_deref().filter(|_| replica.raft.is_leader())
    }

    pub(crate) fn is_busy(&self, shard: ShardId) -> bool {
        self.busy.contains(&shard)
    }

    fn finding(&self, replica: &Replica) -> Option<&Finding> {
        self.findings
            .get(&replica.shard)
            .filter(|finding| finding.range_epoch == replica.descriptor.epoch.range)
    }

    #[inline]
    pub(crate) fn maybe_sample(&mut self, replica: &Replica, touched: Touched<'_>) {
        self.dice = self.dice.wrapping_mul(0x5851_F42D_4C95_7F2D).wrapping_add(1);
        // The product fits into 64 bits with a probability of 1 in `stride`, which avoids a division.
        if self.stride > 0 && self.dice.checked_mul(self.stride).is_some() && replica.raft.is_leader() {
            self.sample(replica, touched);
        }
    }

    fn sample(&mut self, replica: &Replica, touched: Touched<'_>) {
        // Without splits by load, only the count is needed, for merges and for the list of hot shards.
        if self.limits.requests == 0 {
            self.samples.entry(replica.shard).or_default().count += 1;
            return;
        }

        let span = match touched {
            Touched::Command(command) if CommandHead::version_of(command) >= STEP_VERSION => {
                split_head(command).and_then(|(_, payload)| {
                    Some(TransactionStep::decode(payload)?.part()?.hull()?.to_range())
                })
            }
            Touched::Command(command) => {
                split_head(command).and_then(|(_, payload)| replica.machine.span(payload))
            }
            Touched::Read(key) => {
                Some(KeyRange { start: Bytes::copy_from_slice(key), end: [key, &[0][..]].concat().into() })
            }
            _ => None,
        };

        let Some(span) = span else { return };
        let samples = self.samples.entry(replica.shard).or_default();
        samples.count += 1;
        if samples.first.len() < KEPT {
            samples.first.push(span);
        } else {
            samples.last.truncate(KEPT - 1);
            samples.last.push_front(span);
        }
    }

    /// Applies new limits, and evaluates the window if it has ended.
    pub(crate) fn advance(&mut self, now: Nanos, limits: SplitLimits, table: &mut ReplicaTable) {
        if self.limits != limits {
            let stride = (limits.requests.max(10 * limits.busy_requests()) / BUSY_SAMPLES).max(1);
            *self = Self { limits, stride, window_began: now, ..Self::default() };
            for shard in Vec::from_iter(table.shards()).iter() {
                record_changed(*shard, table);
            }
        }

        if now < self.window_began + limits.window_ns {
            return;
        }

        let lasted_ms = ((now - std::mem::replace(&mut self.window_began, now)) / 1_000_000).max(1);
        let rate =
            |samples: &Samples| samples.count.saturating_mul(self.stride).saturating_mul(1000) / lasted_ms;
        let mut hottest = Vec::from_iter(self.samples.iter().map(|(shard, it)| (*shard, rate(it))));
        hottest.sort_by_key(|(_, rate)| std::cmp::Reverse(*rate));
        self.hottest = hottest.iter().take(HOTTEST_MAX).copied().collect();

        // The summaries of these shards may change, because their split key or busy flag is about to be replaced.
        self.findings
            .keys()
            .chain(self.samples.keys())
            .chain(&std::mem::take(&mut self.busy))
            .for_each(|shard| record_changed(*shard, table));
        self.findings.retain(|_, finding| finding.job.is_some());

        for (shard, samples) in std::mem::take(&mut self.samples) {
            let requests = samples.count.saturating_mul(self.stride);
            self.busy.extend((requests >= limits.busy_requests()).then_some(shard));
            if (1..=requests).contains(&limits.requests)
                && let Some(Replica { descriptor, .. }) = table.get(shard)
                && let key @ Some(_) = samples.even_key(&descriptor.range)
            {
                self.findings.insert(shard, Finding { range_epoch: descriptor.epoch.range, key, job: None });
            }
        }
    }

    /// Starts a job that finds the shard's middle, if the replica is the leader and the shard is too large.
    pub(crate) fn check_size(
        &mut self,
        replica: &Replica,
        may_split: impl Fn(&KeyRange) -> bool,
        outbox: &mut TurnOutbox,
    ) {
        let most = self.limits.bytes / if replica.machine.has_files() { 1 } else { IN_MEMORY_PART };
        let is_due = replica.raft.is_leader()
            && replica.work.splitting.is_none()
            && self.finding(replica).is_none()
            && replica.machine.size_bytes() >= most
            && may_split(&replica.descriptor.range);
        if is_due && let Some(rows) = replica.machine.rows() {
            let range = replica.descriptor.range.clone();
            let range_epoch = replica.descriptor.epoch.range;
            let (job, key) = job(move || middle(rows, &range, most));
            let job = Some(outbox.start_job(Waiter::SplitKey(replica.shard, key), job));
            self.findings.insert(replica.shard, Finding { range_epoch, key: None, job });
        }
    }

    pub(crate) fn on_job(
        &mut self,
        shard: ShardId,
        job: u64,
        done: Result<Option<Bytes>, String>,
        table: &mut ReplicaTable,
    ) {
        let Some(finding) = self.findings.get_mut(&shard).filter(|it| it.job == Some(job)) else { return };
        finding.job = None;
        match done {
            Ok(key) => finding.key = key,
            Err(why) => drop(self.failures.insert(shard, why)),
        }
        record_changed(shard, table);
    }

    pub(crate) fn take_failures(&mut self) -> BTreeMap<ShardId, String> {
        std::mem::take(&mut self.failures)
    }
}

fn record_changed(shard: ShardId, table: &mut ReplicaTable) {
    if let Some(slot) = table.slot(shard) {
        table.record_changed(slot);
    }
}

impl Samples {
    /// Returns the key that divides the samples most evenly, if it leaves at least a quarter of them on each side.
    fn even_key(mut self, range: &KeyRange) -> Option<Bytes> {
        let parts = [&self.first[..], self.last.make_contiguous()];
        let all = || parts.into_iter().flatten();
        let smaller_side = |key: &Bytes| {
            let sides = parts.map(|part| {
                let within = || part.iter().filter(|span| range.contains(&span.start));
                within()
                    .filter(|span| span.start < key)
                    .count()
                    .min(within().filter(|span| span.start >= key).count())
            });
            sides[0].min(sides[1])
        };
        let keys = all().map(|span| &span.start).filter(|key| !all().any(|span| span.is_parted_by(key)));
        let key = keys.max_by_key(|key| smaller_side(key)).filter(|key| smaller_side(key) >= KEPT / 4)?;
        let below = || all().filter(|span| span.start < key);
        Some(shortest_prefix(key, |it| below().all(|span| *span.start < *it && *span.end <= *it)))
    }
}

/// Finds the shortest prefix of `key` that is high enough, by binary search. Falls back to the whole key.
fn shortest_prefix(key: &[u8], is_high_enough: impl Fn(&[u8]) -> bool) -> Bytes {
    let mut too_short = 0;
    let mut enough = key.len();
    while too_short + 1 < enough {
        let len = too_short.midpoint(enough);
        *(if is_high_enough(&key[..len]) { &mut enough } else { &mut too_short }) = len;
    }
    Bytes::copy_from_slice(&key[..enough])
}

/// Returns the key that has half of the range's bytes below it. Returns `None` if the rows total less than three
/// quarters of `size`, or if they cannot be divided, as with one huge row.
fn middle(rows: Rows, range: &KeyRange, size: u64) -> Result<Option<Bytes>, String> {
    let mut candidates = BTreeMap::<Bytes, u64>::new();
    let mut passed = 0;
    // Keep one candidate key for every `size / CANDIDATES` bytes, so that memory use does not grow with the row
    // count.
    rows(&mut |key, bytes| {
        passed += if range.contains(key) { bytes } else { 0 };
        if passed > size / CANDIDATES {
            *candidates.entry(Bytes::copy_from_slice(key)).or_default() += std::mem::take(&mut passed);
        }
    })?;

    let total: u64 = candidates.values().sum();
    let below = candidates
        .iter()
        .scan(0, |below, (key, bytes)| Some((std::mem::replace(below, *below + bytes), key)));
    let nearest =
        below.skip(1).zip(candidates.keys()).min_by_key(|((below, _), _)| below.abs_diff(total / 2));
    let key = nearest.map(|((_, key), before)| shortest_prefix(key, |prefix| *prefix > **before));
    Ok(key.filter(|_| total >= size / 4 * 3))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn even_key(span: impl Fn(u8) -> (u8, u8)) -> Option<Bytes> {
        let mut all = (0..2 * KEPT as u8)
            .map(span)
            .map(|(first, last)| KeyRange { start: vec![first].into(), end: vec![last, 0].into() });
        Samples { count: 0, first: all.by_ref().take(KEPT).collect(), last: all.collect() }
            .even_key(&KeyRange::all())
    }

    #[test]
    fn a_busy_shard_splits_only_where_that_halves_its_load() {
        assert_eq!(even_key(|at| (at % 16, at % 16)).unwrap(), vec![8]);
        assert_eq!(even_key(|at| if at % 8 == 0 { (at, at) } else { (50, 50) }), None, "one hot key");
        assert_eq!(even_key(|at| (at, at)), None, "keys that ascend");
        assert_eq!(even_key(|at| (at % 16, at % 16 + 3)), None, "batches across every key");
    }

    #[test]
    fn long_keys_give_the_shortest_separator() {
        let key = |at: u8| [&b"row/"[..], &[at], &[7; 16_000]].concat();
        let rows: Rows = Box::new(move |see| {
            for at in 0..10 {
                see(&key(at), 10);
            }
            Ok(())
        });
        assert_eq!(middle(rows, &KeyRange::all(), 100).unwrap().unwrap(), &b"row/\x05"[..]);
        let by_load = |last: &dyn Fn(u8) -> Vec<u8>| {
            let span =
                |at| KeyRange { start: key(at % 16).into(), end: [last(at % 16), vec![0]].concat().into() };
            let part = || (0..KEPT as u8).map(span);
            Samples { count: 0, first: part().collect(), last: part().collect() }.even_key(&KeyRange::all())
        };
        assert_eq!(by_load(&key).unwrap(), &b"row/\x08"[..]);
        let near_next = |at| [&b"row/"[..], &[at + 1, 6, 9]].concat();
        assert_eq!(by_load(&near_next).unwrap(), &b"row/\x08\x07"[..], "it parts no batch");
    }

    #[test]
    fn the_middle_goes_by_bytes_within_the_range() {
        let of = |sizes: &'static [u64], size| {
            let rows: Rows = Box::new(move |see| {
                for (key, bytes) in (0..).zip(sizes) {
                    see(&[key], *bytes);
                }
                Ok(())
            });
            middle(rows, &KeyRange { start: vec![1].into(), end: Bytes::new() }, size).unwrap()
        };
        assert_eq!(of(&[900, 10, 10, 10, 20, 50], 100).unwrap(), vec![5]);
        assert_eq!(of(&[900, 10, 10], 100), None, "most is another shard's");
        assert_eq!(of(&[0, 100], 100), None, "one row");
    }
}
