//! Finds the key at which a shard should split. Only leaders look.
//!
//! - *By size:* a job finds the middle of the shard's [rows](crate::StateMachine::rows).
//! - *By load:* some requests are sampled. A key must part the first samples of a window evenly, and the last ones,
//!   too. So a shard doesn't split for one hot key, nor behind a writer whose keys ascend. The key must not part any
//!   sampled command.
//!
//! Either key is then cut to its shortest prefix that parts the shard as well, since every node holds every boundary.

use super::Touched;
use crate::released::job::job;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use floe_raft::Nanos;

use crate::command::{CommandHead, split_head};
use crate::descriptor::KeyRange;
use crate::group::Replica;
use crate::ids::ShardId;
use crate::machine::Rows;
use crate::outbox::{Outbox, Waiter};
use crate::table::Table;
use crate::transaction::{STEP_VERSION, Step};

/// Samples that are kept of a window's beginning, and as many of its end.
const KEPT: usize = 64;
/// Samples in a window of a shard that is just too busy.
const BUSY_SAMPLES: u64 = 4 * KEPT as u64;
/// Requests per second from which on a shard doesn't merge by itself, if no shard splits by load.
const BUSY_RATE: u64 = 1000;
/// Hot shards that a core names to operators.
const HOTTEST_MAX: usize = 5;
/// Keys among which the middle of a shard is chosen, roughly.
const CANDIDATES: u64 = 4096;
/// A machine without files is saved whole, so it splits at this part of the size.
pub const IN_MEMORY_PART: u64 = 8;

/// When shards split by themselves. A limit of 0 means never.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SplitLimits {
    /// The size of a shard whose machine has files. Others split at an eighth of it.
    pub bytes: u64,
    /// Requests to a shard's leader within a window.
    pub requests: u64,
    /// The length of that window.
    pub window_ns: Nanos,
}

impl SplitLimits {
    /// Requests within a window that keep a shard from merging.
    fn busy_requests(self) -> u64 {
        if self.requests > 0 { self.requests / 10 } else { self.window_ns / (1_000_000_000 / BUSY_RATE) }
    }
}

/// The samples and findings of one core in the current window.
#[derive(Default)]
pub(crate) struct Finder {
    limits: SplitLimits,
    /// One of this many requests is sampled; 0 = none.
    stride: u64,
    /// Picks them without a period that callers could fall in with.
    dice: u64,
    window_began: Nanos,
    samples: BTreeMap<ShardId, Samples>,
    findings: BTreeMap<ShardId, Finding>,
    /// The shards that had too many requests in the last window to merge.
    busy: BTreeSet<ShardId>,
    /// The shards with the most requests in the last window, and how many per second.
    pub(crate) hottest: Vec<(ShardId, u64)>,
    /// Why the rows of shards couldn't be read.
    failures: BTreeMap<ShardId, String>,
}

#[derive(Default)]
struct Samples {
    count: u64,
    first: Vec<KeyRange>,
    last: VecDeque<KeyRange>,
}

/// What was found under one range epoch. It counts until the window ends.
struct Finding {
    range_epoch: u64,
    key: Option<Bytes>,
    /// The job that still looks.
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
        if self.stride > 0 && self.dice.checked_mul(self.stride).is_some() && replica.raft.is_leader() {
            self.sample(replica, touched);
        }
    }

    fn sample(&mut self, replica: &Replica, touched: Touched<'_>) {
        if self.limits.requests == 0 {
            self.samples.entry(replica.shard).or_default().count += 1;
            return;
        }
        let span = match touched {
            Touched::Command(command) if CommandHead::version_of(command) >= STEP_VERSION => {
                split_head(command)
                    .and_then(|(_, payload)| Some(Step::decode(payload)?.part()?.hull()?.to_range()))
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

    /// Takes new limits, and ends the window if it is over.
    pub(crate) fn advance(&mut self, now: Nanos, limits: SplitLimits, table: &mut Table) {
        if self.limits != limits {
            let stride = (limits.requests.max(10 * limits.busy_requests()) / BUSY_SAMPLES).max(1);
            *self = Self { limits, stride, window_began: now, ..Self::default() };
            Vec::from_iter(table.shards()).iter().for_each(|shard| note_changed(*shard, table));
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
        self.findings
            .keys()
            .chain(self.samples.keys())
            .chain(&std::mem::take(&mut self.busy))
            .for_each(|shard| note_changed(*shard, table));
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

    /// Starts a job that finds the shard's middle, if the replica leads it and it is too large.
    pub(crate) fn check_size(
        &mut self,
        replica: &Replica,
        may_split: impl Fn(&KeyRange) -> bool,
        outbox: &mut Outbox,
    ) {
        let most = self.limits.bytes / if replica.machine.has_files() { 1 } else { IN_MEMORY_PART };
        let is_due = replica.raft.is_leader()
            && replica.work.splitting.is_none()
            && self.finding(replica).is_none()
            && replica.machine.size_bytes() >= most
            && may_split(&replica.descriptor.range);
        if is_due && let Some(rows) = replica.machine.rows() {
            let (range, range_epoch) = (replica.descriptor.range.clone(), replica.descriptor.epoch.range);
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
        table: &mut Table,
    ) {
        let Some(finding) = self.findings.get_mut(&shard).filter(|it| it.job == Some(job)) else { return };
        finding.job = None;
        match done {
            Ok(key) => finding.key = key,
            Err(why) => drop(self.failures.insert(shard, why)),
        }
        note_changed(shard, table);
    }

    pub(crate) fn take_failures(&mut self) -> BTreeMap<ShardId, String> {
        std::mem::take(&mut self.failures)
    }
}

fn note_changed(shard: ShardId, table: &mut Table) {
    table.slot(shard).into_iter().for_each(|slot| table.note_changed(slot));
}

impl Samples {
    /// The key that parts them most evenly, if it leaves a quarter or more on each side.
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

/// The shortest prefix of `key` that is high enough, or else the whole key.
fn shortest_prefix(key: &[u8], is_high_enough: impl Fn(&[u8]) -> bool) -> Bytes {
    let (mut too_short, mut enough) = (0, key.len());
    while too_short + 1 < enough {
        let len = too_short.midpoint(enough);
        *(if is_high_enough(&key[..len]) { &mut enough } else { &mut too_short }) = len;
    }
    Bytes::copy_from_slice(&key[..enough])
}

/// The key with half of the range's bytes below it. `None` if they are far less than `size`, or all in one row.
fn middle(rows: Rows, range: &KeyRange, size: u64) -> Result<Option<Bytes>, String> {
    let (mut candidates, mut passed) = (BTreeMap::<Bytes, u64>::new(), 0);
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
            (0..10).for_each(|at| see(&key(at), 10));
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
                (0..).zip(sizes).for_each(|(key, bytes)| see(&[key], *bytes));
                Ok(())
            });
            middle(rows, &KeyRange { start: vec![1].into(), end: Bytes::new() }, size).unwrap()
        };
        assert_eq!(of(&[900, 10, 10, 10, 20, 50], 100).unwrap(), vec![5]);
        assert_eq!(of(&[900, 10, 10], 100), None, "most is another shard's");
        assert_eq!(of(&[0, 100], 100), None, "one row");
    }
}
