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

use super::SampledRequest;
use crate::machine::Rows;
use crate::machine::job::job;
use crate::message::command::transaction::{STEP_VERSION, TransactionStep};
use crate::message::command::{CommandHead, split_head};
use crate::message::descriptor::KeyRange;
use crate::message::ids::ShardId;
use crate::replica::Replica;
use crate::replica::table::ReplicaTable;
use crate::state::outbox::{TurnOutbox, Waiter};
use crate::state::output::Event;
use bytes::Bytes;
use floe_raft::Nanos;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The number of samples that are kept from the start of a window. As many are kept from its end.
const SAMPLES_KEPT: usize = 64;
/// The number of samples per window that a shard yields when its load is exactly at the limit.
const BUSY_SAMPLES: u64 = 4 * SAMPLES_KEPT as u64;
/// The requests per second that prevent an automatic merge, if splitting by load is off.
const BUSY_RATE: u64 = 1000;
/// The number of hot shards that a core reports to operators.
const HOTTEST_MAX: usize = 5;
/// The approximate number of candidate keys from which the middle of a shard is chosen.
const CANDIDATES: u64 = 4096;
/// A machine without files is snapshotted as a whole, so its split size is the limit divided by this.
pub const IN_MEMORY_SPLIT_DIVISOR: u64 = 8;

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
pub(crate) struct SplitKeyFinder {
    limits: SplitLimits,
    /// One in this many requests is sampled. 0 turns sampling off.
    stride: u64,
    /// The state of a pseudo-random generator. A fixed period could coincide with a pattern in the requests.
    random: u64,
    window_start: Nanos,
    samples: BTreeMap<ShardId, Samples>,
    results: BTreeMap<ShardId, SearchResult>,
    /// The shards that had too many requests in the last window to merge.
    busy: BTreeSet<ShardId>,
    /// The shards with the most requests in the last window, and their requests per second.
    pub(crate) hottest: Vec<(ShardId, u64)>,
}

#[derive(Default)]
struct Samples {
    count: u64,
    first: Vec<KeyRange>,
    last: VecDeque<KeyRange>,
}

/// The result of a search under one range epoch. It is valid until the window ends.
struct SearchResult {
    range_epoch: u64,
    key: Option<Bytes>,
    /// The job that is still searching.
    job: Option<u64>,
}

impl SplitKeyFinder {
    pub(crate) fn key_for(&self, replica: &Replica) -> Option<&[u8]> {
        let result = self.result(replica)?;
        if !replica.raft.is_leader() {
            return None;
        }
        result.key.as_deref()
    }

    pub(crate) fn is_busy(&self, shard: ShardId) -> bool {
        self.busy.contains(&shard)
    }

    fn result(&self, replica: &Replica) -> Option<&SearchResult> {
        self.results.get(&replica.shard).filter(|result| result.range_epoch == replica.descriptor.epoch.range)
    }

    #[inline]
    pub(crate) fn maybe_sample(&mut self, replica: &Replica, touched: SampledRequest<'_>) {
        self.random = self.random.wrapping_mul(0x5851_F42D_4C95_7F2D).wrapping_add(1);
        // The product fits into 64 bits with a probability of 1 in `stride`, which avoids a division.
        if self.stride > 0 && self.random.checked_mul(self.stride).is_some() && replica.raft.is_leader() {
            self.sample(replica, touched);
        }
    }

    fn sample(&mut self, replica: &Replica, touched: SampledRequest<'_>) {
        // Without splits by load, only the count is needed, for merges and for the list of hot shards.
        if self.limits.requests == 0 {
            self.samples.entry(replica.shard).or_default().count += 1;
            return;
        }

        let span = match touched {
            SampledRequest::Command(command) if CommandHead::version_of(command) >= STEP_VERSION => {
                split_head(command).and_then(|(_, payload)| {
                    Some(TransactionStep::decode(payload)?.part()?.covering_span()?.to_range())
                })
            }
            SampledRequest::Command(command) => {
                split_head(command).and_then(|(_, payload)| replica.machine.span(payload))
            }
            SampledRequest::Read(key) => {
                Some(KeyRange { start: Bytes::copy_from_slice(key), end: [key, &[0][..]].concat().into() })
            }
            _ => None,
        };

        let Some(span) = span else { return };
        let samples = self.samples.entry(replica.shard).or_default();
        samples.count += 1;
        if samples.first.len() < SAMPLES_KEPT {
            samples.first.push(span);
        } else {
            samples.last.truncate(SAMPLES_KEPT - 1);
            samples.last.push_front(span);
        }
    }

    /// Applies new limits, and evaluates the window if it has ended.
    pub(crate) fn advance(&mut self, now: Nanos, limits: SplitLimits, table: &mut ReplicaTable) {
        if self.limits != limits {
            let stride = (limits.requests.max(10 * limits.busy_requests()) / BUSY_SAMPLES).max(1);
            *self = Self { limits, stride, window_start: now, ..Self::default() };
            for shard in Vec::from_iter(table.shards()).iter() {
                record_changed(*shard, table);
            }
        }

        if now < self.window_start + limits.window_ns {
            return;
        }

        let elapsed_ms = ((now - self.window_start) / 1_000_000).max(1);
        self.window_start = now;
        let rate =
            |samples: &Samples| samples.count.saturating_mul(self.stride).saturating_mul(1000) / elapsed_ms;
        let mut hottest = Vec::from_iter(self.samples.iter().map(|(shard, samples)| (*shard, rate(samples))));
        hottest.sort_by_key(|(_, rate)| std::cmp::Reverse(*rate));
        self.hottest = hottest.iter().take(HOTTEST_MAX).copied().collect();

        // The summaries of these shards may change, because their split key or busy flag is about to be replaced.
        let were_busy = std::mem::take(&mut self.busy);
        for shard in self.results.keys().chain(self.samples.keys()).chain(&were_busy) {
            record_changed(*shard, table);
        }
        self.results.retain(|_, result| result.job.is_some());

        for (shard, samples) in std::mem::take(&mut self.samples) {
            let requests = samples.count.saturating_mul(self.stride);
            if requests >= limits.busy_requests() {
                self.busy.insert(shard);
            }
            let is_overloaded = limits.requests > 0 && requests >= limits.requests;
            if is_overloaded
                && let Some(Replica { descriptor, .. }) = table.get(shard)
                && let key @ Some(_) = samples.balanced_key(&descriptor.range)
            {
                self.results
                    .insert(shard, SearchResult { range_epoch: descriptor.epoch.range, key, job: None });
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
        let divisor = if replica.machine.has_files() { 1 } else { IN_MEMORY_SPLIT_DIVISOR };
        let split_bytes = self.limits.bytes / divisor;
        let is_due = replica.raft.is_leader()
            && replica.work.splitting.is_none()
            && self.result(replica).is_none()
            && replica.machine.size_bytes() >= split_bytes
            && may_split(&replica.descriptor.range);
        if is_due && let Some(rows) = replica.machine.rows() {
            let range = replica.descriptor.range.clone();
            let range_epoch = replica.descriptor.epoch.range;
            let (job, key) = job(move || find_middle_key(rows, &range, split_bytes));
            let job = Some(outbox.start_job(Waiter::SplitKey(replica.shard, key), job));
            self.results.insert(replica.shard, SearchResult { range_epoch, key: None, job });
        }
    }

    pub(crate) fn on_job(
        &mut self,
        shard: ShardId,
        job: u64,
        done: Result<Option<Bytes>, String>,
        table: &mut ReplicaTable,
        outbox: &mut TurnOutbox,
    ) {
        let Some(result) = self.results.get_mut(&shard) else { return };
        if result.job != Some(job) {
            return;
        }
        result.job = None;
        match done {
            Ok(key) => result.key = key,
            Err(why) => outbox.notices.push(Event::SplitFailed(shard, why)),
        }
        record_changed(shard, table);
    }
}

fn record_changed(shard: ShardId, table: &mut ReplicaTable) {
    if let Some(slot) = table.slot(shard) {
        table.record_changed(slot);
    }
}

impl Samples {
    /// Returns the key that divides the samples most evenly, if it leaves at least a quarter of them on each side.
    fn balanced_key(mut self, range: &KeyRange) -> Option<Bytes> {
        let sets = [&self.first[..], self.last.make_contiguous()];
        let all = || sets.into_iter().flatten();
        // The number of samples on the smaller side of a key, in the set that it divides less evenly.
        let smaller_side = |key: &Bytes| {
            let [first, last] = sets.map(|set| {
                let within = set.iter().filter(|span| range.contains(&span.start));
                let below = within.clone().filter(|span| span.start < key).count();
                let above = within.count() - below;
                below.min(above)
            });
            first.min(last)
        };

        let separates_no_command = |key: &&Bytes| !all().any(|span| span.is_parted_by(key));
        let candidates = all().map(|span| &span.start).filter(separates_no_command);
        let key = candidates.max_by_key(|key| smaller_side(key))?;
        if smaller_side(key) < SAMPLES_KEPT / 4 {
            return None;
        }

        // A prefix divides the samples in the same way if all those below the key are also below the prefix.
        let below = || all().filter(|span| span.start < key);
        let is_high_enough =
            |prefix: &[u8]| below().all(|span| *span.start < *prefix && *span.end <= *prefix);
        Some(shortest_prefix(key, is_high_enough))
    }
}

/// Finds the shortest prefix of `key` that is high enough, by binary search. Falls back to the whole key.
fn shortest_prefix(key: &[u8], is_high_enough: impl Fn(&[u8]) -> bool) -> Bytes {
    let mut too_short = 0;
    let mut enough = key.len();
    while too_short + 1 < enough {
        let len = too_short.midpoint(enough);
        if is_high_enough(&key[..len]) {
            enough = len;
        } else {
            too_short = len;
        }
    }
    Bytes::copy_from_slice(&key[..enough])
}

/// Returns the key that has half of the range's bytes below it. Returns `None` if the rows total less than three
/// quarters of `size`, or if they cannot be divided, as with one huge row.
fn find_middle_key(rows: Rows, range: &KeyRange, size: u64) -> Result<Option<Bytes>, String> {
    let mut candidates = BTreeMap::<Bytes, u64>::new();
    let mut unassigned_bytes = 0;
    // Keep one candidate key for every `size / CANDIDATES` bytes, so that memory use does not grow with the row
    // count.
    rows(&mut |key, bytes| {
        unassigned_bytes += if range.contains(key) { bytes } else { 0 };
        if unassigned_bytes > size / CANDIDATES {
            *candidates.entry(Bytes::copy_from_slice(key)).or_default() +=
                std::mem::take(&mut unassigned_bytes);
        }
    })?;

    let total: u64 = candidates.values().sum();
    if total < size / 4 * 3 {
        return Ok(None);
    }

    // Each candidate except the first could be the split key. Keep the first one that is nearest to the middle.
    let mut best = None;
    let mut best_distance = u64::MAX;
    let mut bytes_below = 0;
    for ((previous, bytes), key) in candidates.iter().zip(candidates.keys().skip(1)) {
        bytes_below += bytes;
        let distance = u64::abs_diff(bytes_below, total / 2);
        if distance < best_distance {
            best_distance = distance;
            best = Some((previous, key));
        }
    }
    Ok(best.map(|(previous, key)| shortest_prefix(key, |prefix| *prefix > **previous)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn balanced_key(span: impl Fn(u8) -> (u8, u8)) -> Option<Bytes> {
        let mut all = (0..2 * SAMPLES_KEPT as u8)
            .map(span)
            .map(|(first, last)| KeyRange { start: vec![first].into(), end: vec![last, 0].into() });
        Samples { count: 0, first: all.by_ref().take(SAMPLES_KEPT).collect(), last: all.collect() }
            .balanced_key(&KeyRange::all())
    }

    #[test]
    fn load_split_key_is_found_only_if_it_divides_the_load() {
        assert_eq!(balanced_key(|at| (at % 16, at % 16)).unwrap(), vec![8]);
        assert_eq!(
            balanced_key(|at| if at % 8 == 0 { (at, at) } else { (50, 50) }),
            None,
            "one hot key cannot be divided"
        );
        assert_eq!(balanced_key(|at| (at, at)), None, "ascending keys would all go to the child");
        assert_eq!(
            balanced_key(|at| (at % 16, at % 16 + 3)),
            None,
            "every key would separate the keys of a batch"
        );
    }

    #[test]
    fn split_key_is_shortened_to_shortest_separator() {
        let key = |at: u8| [&b"row/"[..], &[at], &[7; 16_000]].concat();
        let rows: Rows = Box::new(move |on_row| {
            for at in 0..10 {
                on_row(&key(at), 10);
            }
            Ok(())
        });
        assert_eq!(find_middle_key(rows, &KeyRange::all(), 100).unwrap().unwrap(), &b"row/\x05"[..]);
        let by_load = |last: &dyn Fn(u8) -> Vec<u8>| {
            let span =
                |at| KeyRange { start: key(at % 16).into(), end: [last(at % 16), vec![0]].concat().into() };
            let part = || (0..SAMPLES_KEPT as u8).map(span);
            Samples { count: 0, first: part().collect(), last: part().collect() }
                .balanced_key(&KeyRange::all())
        };
        assert_eq!(by_load(&key).unwrap(), &b"row/\x08"[..]);
        let near_next = |at| [&b"row/"[..], &[at + 1, 6, 9]].concat();
        assert_eq!(
            by_load(&near_next).unwrap(),
            &b"row/\x08\x07"[..],
            "the key must not separate the keys of a batch"
        );
    }

    #[test]
    fn size_split_key_halves_the_bytes_within_shard_range() {
        let of = |sizes: &'static [u64], size| {
            let rows: Rows = Box::new(move |on_row| {
                for (key, bytes) in (0..).zip(sizes) {
                    on_row(&[key], *bytes);
                }
                Ok(())
            });
            find_middle_key(rows, &KeyRange { start: vec![1].into(), end: Bytes::new() }, size).unwrap()
        };
        assert_eq!(of(&[900, 10, 10, 10, 20, 50], 100).unwrap(), vec![5]);
        assert_eq!(of(&[900, 10, 10], 100), None, "most of the bytes are outside the range");
        assert_eq!(of(&[0, 100], 100), None, "a single row cannot be divided");
    }
}
