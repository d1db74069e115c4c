//! Crashes: recovery must find every acknowledged record, followed by a prefix of the unacknowledged ones.

use std::assert_matches;

use super::disk::{Disk, Pending, Rng, queue_calls};
use super::model::{Model, append, entries, random_record, state};
use super::progress::{renew_progress, slots};
use crate::disk::{DiskCall, DiskErrorKind};
use crate::{Record, Recovered, Recovery, RecoveryError, StreamProgress, Wal, WalConfig, WalSettings};
use bytes::Bytes;
use floe_shard::ShardId;

pub const STORE: u128 = 0x5eed;
pub const DIR: &str = "wal/00000001";

/// A configuration without parity or a progress file, so that tests see what the log proves by itself.
pub fn config(boot_epoch: u64) -> WalConfig {
    WalConfig {
        segment_bytes_min: 48 << 10,
        segment_bytes_max: 192 << 10,
        frame_bytes_max: 24 << 10,
        has_parity: false,
        ..WalConfig::new(DIR.into(), 1, STORE, boot_epoch)
    }
}

/// Runs recovery to completion, without a crash.
pub fn recover(disk: &mut Disk) -> Result<Recovered, RecoveryError> {
    recover_or_crash(disk, &mut Rng::new(1), u64::MAX)
        .map(|recovered| recovered.expect("nothing interrupts it"))
}

/// Runs recovery, but crashes after `calls_max` disk calls have completed. Any other issued calls are then in flight.
fn recover_or_crash(
    disk: &mut Disk,
    rng: &mut Rng,
    calls_max: u64,
) -> Result<Option<Recovered>, RecoveryError> {
    let mut calls = Vec::new();
    let mut pending = Vec::new();
    let mut recovery = Recovery::new(DIR.into(), 1, STORE, &mut calls);
    for _ in 0..calls_max {
        queue_calls(&mut calls, &mut pending);
        let at = rng.below(pending.len() as u64) as usize;
        let Pending { id, call, data } = pending.remove(at);
        let result = disk.execute(&call, &data);
        if let Some(recovered) = recovery.on_disk(id.number, result, &mut calls)? {
            assert!(calls.is_empty() && pending.is_empty(), "a finished recovery has no calls in flight");
            return Ok(Some(recovered));
        }
    }
    queue_calls(&mut calls, &mut pending);
    crash(disk, pending, rng);
    Ok(None)
}

fn crash(disk: &mut Disk, pending: Vec<Pending>, rng: &mut Rng) {
    if rng.one_in(3) { disk.kill(pending, rng) } else { disk.power_failure(pending, rng) }
}

/// A node with one WAL stream, and the models against which its recovery is checked.
pub struct Node {
    pub disk: Disk,
    pub wal: Wal,
    pub pending: Vec<Pending>,
    pub now: u64,
    /// The state after all records that were appended.
    pub model: Model,
    /// The state after all acknowledged records.
    pub acked: Model,
    /// The records that aren't acknowledged yet, with their barriers.
    pub unacked: Vec<(u64, Record)>,
    pub failed: bool,
}

impl Node {
    pub fn boot(mut disk: Disk, config: impl Fn(u64) -> WalConfig) -> Node {
        let recovered = recover(&mut disk).unwrap_or_else(|error| panic!("{error}"));
        Self::boot_on(disk, &recovered, config)
    }

    fn boot_on(disk: Disk, recovered: &Recovered, config: impl Fn(u64) -> WalConfig) -> Node {
        let mut calls = Vec::new();
        let wal = Wal::new(config(recovered.boot_epoch + 1), Some(recovered), 0, &mut calls);
        let model = Model::of(recovered);
        let acked = model.clone();
        let mut node =
            Node { disk, wal, pending: vec![], now: 0, model, acked, unacked: vec![], failed: false };
        queue_calls(&mut calls, &mut node.pending);
        node
    }

    pub fn append(&mut self, record: Record) {
        self.model.apply(&record);
        self.wal.append(record.clone());
        self.unacked.push((self.wal.barrier(), record));
    }

    pub fn submit(&mut self) {
        let mut calls = Vec::new();
        self.wal.submit(self.now, &mut calls);
        queue_calls(&mut calls, &mut self.pending);
    }

    pub fn tick(&mut self) {
        let mut calls = Vec::new();
        self.wal.tick(self.now, &mut calls);
        queue_calls(&mut calls, &mut self.pending);
    }

    /// Completes the in-flight disk call at position `at`.
    pub fn complete(&mut self, at: usize) {
        let Pending { id, call, data } = self.pending.remove(at);
        let result = self.disk.execute(&call, &data);
        self.now += 1000;
        let mut calls = Vec::new();
        self.failed |= self.wal.on_disk(self.now, id.number, result, &mut calls).is_err();
        assert!(!self.failed || calls.is_empty(), "nothing is issued after a failure");
        queue_calls(&mut calls, &mut self.pending);
        self.record_acked();
    }

    fn record_acked(&mut self) {
        let durable = self.wal.durable();
        let done = self.unacked.iter().take_while(|(barrier, _)| *barrier <= durable).count();
        for (_, record) in self.unacked.drain(..done) {
            self.acked.apply(&record);
        }
    }

    /// Completes disk calls in order until none is in flight.
    pub fn settle(&mut self) {
        self.submit();
        while !self.pending.is_empty() && !self.failed {
            self.complete(0);
            self.submit();
        }
    }

    pub fn seal(&mut self) {
        self.settle();
        let mut calls = Vec::new();
        self.wal.seal(self.now, &mut calls);
        queue_calls(&mut calls, &mut self.pending);
        self.settle();
        assert!(self.wal.is_sealed(), "all is durable");
    }

    /// Checks that a recovered stream has all acknowledged records, followed by a prefix of the rest.
    pub fn check(&self, recovered: &Recovered) {
        let recovered = Model::of(recovered);
        recovered.check();
        let mut model = self.acked.clone();
        if model == recovered {
            return;
        }
        for (_, record) in &self.unacked {
            match record {
                // A long record may be split across frames, so any prefix of its entries may survive.
                Record::Entries { shard, replica, entries } => {
                    for entry in entries {
                        let entries = vec![entry.clone()];
                        model.apply(&Record::Entries { shard: *shard, replica: *replica, entries });
                        if model == recovered {
                            return;
                        }
                    }
                }
                record => model.apply(record),
            }
            if model == recovered {
                return;
            }
        }
        panic!(
            "recovered neither what was acknowledged nor a prefix beyond:\n{recovered:?}\n{:?}",
            self.acked
        );
    }
}

/// Runs a node for some turns, with random records and disk calls that complete in random order, and then crashes it.
fn run_and_crash(mut node: Node, rng: &mut Rng) -> Node {
    for _ in 0..rng.below(120) {
        if node.failed {
            break;
        }
        for _ in 0..rng.below(4) {
            let record = random_record(&node.model, rng);
            node.append(record);
        }
        if rng.one_in(3) {
            for shard in node.wal.pinning(150 << 10) {
                if let Some(live) = node.model.shards.get(&shard).cloned() {
                    node.append(Record::ShardReset(Box::new(live)));
                }
            }
        }
        if !rng.one_in(4) {
            node.submit();
        }
        for _ in 0..rng.below(5) {
            if !node.pending.is_empty() && !node.failed {
                let at = rng.below(node.pending.len() as u64) as usize;
                node.complete(at);
            }
        }
        if rng.one_in(10) {
            // Stay idle for either 20 ms or 20 s.
            node.now += if rng.one_in(2) { 20_000_000 } else { 20_000_000_000 };
            node.tick();
        }
    }
    let pending = std::mem::take(&mut node.pending);
    crash(&mut node.disk, pending, rng);
    node
}

fn run_boots(seed: u64) {
    let mut rng = Rng::new(seed);
    let has_evidence = seed.is_multiple_of(2);
    let config =
        |epoch| WalConfig { has_parity: has_evidence, progress: has_evidence.then(slots), ..config(epoch) };
    let mut disk = Disk::default();
    let mut progress = StreamProgress::default();
    renew_progress(&mut disk, &mut progress);
    let mut node = Node::boot(disk, config);
    for _boot in 0..1 + rng.below(10) {
        node = run_and_crash(node, &mut rng);
        let calls_max = rng.below(30);
        let crashes = rng.below(3);
        for _ in 0..crashes {
            let recovered = recover_or_crash(&mut node.disk, &mut rng, calls_max);
            drop(recovered.unwrap_or_else(|error| panic!("seed {seed}: {error}")));
        }
        let recovered = recover(&mut node.disk).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        node.check(&recovered);
        let again = recover(&mut node.disk).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        assert_eq!(Model::of(&recovered), Model::of(&again), "recovery is idempotent");
        assert_eq!(
            (recovered.end, recovered.seq_next),
            (again.end, again.seq_next),
            "recovery is idempotent"
        );
        let frames_in_flight = 1 + rng.below(6) as u32;
        let configured = |epoch| WalConfig { frames_in_flight, ..config(epoch) };
        if rng.one_in(3) {
            // The recovered state must also survive a power failure, because the node may have revealed it to its
            // peers.
            node.disk.power_failure(Vec::new(), &mut rng);
            let after = recover(&mut node.disk).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
            assert_eq!(Model::of(&recovered), Model::of(&after), "recovery makes durable what it replays");
        }
        let recovered = recover(&mut node.disk).expect("it worked before");
        renew_progress(&mut node.disk, &mut progress);
        progress
            .check(&DIR.into(), recovered.end, &recovered.segment_ids)
            .expect("a crash loses nothing durable");
        node = Node::boot_on(node.disk, &recovered, configured);
    }
}

/// Runs a test for many seeds and names the one that fails.
fn for_seeds(count: u64, test: impl Fn(u64) + std::panic::RefUnwindSafe) {
    let first = std::env::var("FLOE_SEED").ok().and_then(|seed| seed.parse().ok());
    let seeds = first.map_or(0..count, |seed| seed..seed + 1);
    for seed in seeds {
        if let Err(panic) = std::panic::catch_unwind(|| test(seed)) {
            eprintln!("failed with FLOE_SEED={seed}");
            std::panic::resume_unwind(panic);
        }
    }
}

#[test]
fn acknowledged_records_survive_random_crashes() {
    let seeds = std::env::var("FLOE_SEEDS").ok().and_then(|count| count.parse().ok()).unwrap_or(400);
    for_seeds(seeds, run_boots);
}

/// Runs a fixed workload that fills several segments, frees them and recycles them.
fn run_fixed_workload(node: &mut Node, turns: u64) {
    let mut rng = Rng::new(99);
    for _ in 0..turns {
        for _ in 0..3 {
            let record = random_record(&node.model, &mut rng);
            node.append(record);
        }
        for shard in node.wal.pinning(100 << 10) {
            if let Some(live) = node.model.shards.get(&shard).cloned() {
                node.append(Record::ShardReset(Box::new(live)));
            }
        }
        node.submit();
        while !node.pending.is_empty() && !node.failed {
            node.complete(0);
        }
        if node.failed {
            break;
        }
    }
}

/// Fails each disk call of a workload in turn, with each kind of error. A failed stream must issue and acknowledge
/// nothing more, and recovery after a power failure must find every acknowledged record.
#[test]
fn failed_disk_call_never_acknowledges_a_lost_record() {
    let mut whole = Node::boot(Disk::default(), config);
    run_fixed_workload(&mut whole, 60);
    assert!(whole.disk.renames > 0, "the workload recycles segments");
    for kind in [DiskErrorKind::Io, DiskErrorKind::Full, DiskErrorKind::ReadOnly] {
        for at in 2..whole.disk.calls {
            let mut disk = Disk { fail: Some((at, kind)), ..Disk::default() };
            let Ok(recovered) = recover(&mut disk) else { continue };
            let mut node = Node::boot_on(disk, &recovered, config);
            run_fixed_workload(&mut node, 60);
            assert!(node.failed || kind == DiskErrorKind::Full, "{kind:?} of call {at} went unnoticed");
            let before = node.wal.durable();
            if node.failed {
                let in_flight = node.pending.len();
                node.append(Record::Promise { largest_ns: 1 });
                node.now += 1 << 40;
                node.submit();
                node.tick();
                assert_eq!(
                    node.pending.len(),
                    in_flight,
                    "{kind:?} of call {at}: a failed stream issued a call"
                );
            }
            assert_eq!(node.wal.durable(), before, "a stream that failed acknowledges nothing");
            let pending = std::mem::take(&mut node.pending);
            node.disk.power_failure(pending, &mut Rng::new(at));
            let recovered =
                recover(&mut node.disk).unwrap_or_else(|error| panic!("{kind:?} of call {at}: {error}"));
            node.check(&recovered);
        }
    }
}

#[test]
fn recovery_finds_same_state_after_an_attempt_failed_with_io_error() {
    let mut node = Node::boot(Disk::default(), config);
    run_fixed_workload(&mut node, 20);
    let disk = node.disk.clone();
    let calls = node.disk.calls;
    let mut clean = disk.clone();
    let expected = Model::of(&recover(&mut clean).expect("the log is intact"));
    for at in calls + 1..=clean.calls {
        let mut disk = Disk { fail: Some((at, DiskErrorKind::Io)), ..disk.clone() };
        assert_matches!(recover(&mut disk), Err(RecoveryError::Disk(_)), "call {at}");
        disk.fail = None;
        assert_eq!(Model::of(&recover(&mut disk).expect("the failure was transient")), expected);
    }
}

#[test]
fn an_idle_stream_is_sealed_once() {
    let mut node = Node::boot(Disk::default(), config);
    node.append(Record::ShardReset(Box::new(state(1, 1))));
    node.settle();
    assert!(!node.wal.is_sealed());
    node.now = node.wal.deadline();
    node.tick();
    node.settle();
    assert!(node.wal.is_sealed());
    assert_eq!(node.wal.deadline(), u64::MAX, "nothing is left to do");
    let frames = node.wal.stats().frames;
    node.now += 1 << 40;
    node.tick();
    node.settle();
    assert_eq!(node.wal.stats().frames, frames, "a sealed stream is not sealed again");
}

#[test]
fn frames_are_issued_up_to_k_and_acknowledged_in_order() {
    let mut node = Node::boot(Disk::default(), config);
    node.append(Record::ShardReset(Box::new(state(1, 1))));
    node.settle();
    let durable = node.wal.durable();
    for index in 1..=10 {
        node.append(append(1, 1, entries(1, index, 1, b"x")));
        node.submit();
    }
    let frames = |node: &Node| {
        node.pending
            .iter()
            .filter(|call| matches!(&call.call, DiskCall::Write { offset, .. } if *offset > 0))
            .count()
    };
    assert_eq!(frames(&node), 4, "K = 4");
    assert_eq!(node.wal.barrier(), durable + 5, "the rest waits in one frame");
    let last = node.pending.len() - 1;
    node.complete(last);
    assert_eq!(node.wal.durable(), durable, "a frame is not durable before all earlier ones are");
    node.settle();
    assert_eq!(node.wal.durable(), durable + 5);
    assert_eq!(node.wal.queued_bytes(), 0);
    assert_eq!(node.wal.stats().entries, 10);
}

#[test]
fn small_frame_waits_for_group_commit_delay_while_another_is_in_flight() {
    const GAP: u64 = 500_000;
    let mut node =
        Node::boot(Disk::default(), |epoch| WalConfig { segment_bytes_min: 192 << 10, ..config(epoch) });
    node.append(Record::ShardReset(Box::new(state(1, 1))));
    node.settle();
    node.wal.tune(&WalSettings::default(), 10_000_000, GAP);
    let write = |node: &mut Node, index, bytes| {
        node.append(append(1, 1, entries(1, index, 1, &vec![1; bytes])));
        node.submit();
        node.wal.stats().frames_in_flight
    };
    assert_eq!(write(&mut node, 1, 1), 1, "an idle disk gets a frame at once");
    assert_eq!(write(&mut node, 2, 1), 1);
    node.now += GAP;
    assert_eq!(node.wal.deadline(), node.now);
    assert_eq!(write(&mut node, 3, 1), 2, "after the gap, a second frame is issued");
    assert_eq!(node.wal.deadline(), u64::MAX);
    assert_eq!(write(&mut node, 4, 64 << 10), 3, "a large frame doesn't wait");
}

#[test]
fn large_write_gets_more_time_before_it_counts_as_stalled() {
    let large = |epoch| WalConfig { segment_bytes_min: 4 << 20, segment_bytes_max: 4 << 20, ..config(epoch) };
    let mut node = Node::boot(Disk::default(), large);
    node.append(Record::ShardReset(Box::new(state(1, 1))));
    // These entries use up the small segments with which a new WAL starts.
    node.append(append(1, 1, entries(1, 1, 3, &vec![1; 1 << 20])));
    for (index, bytes, more_ms) in [(4, 100 << 10, 0), (5, 2 << 20, 367)] {
        node.settle();
        node.append(append(1, 1, entries(1, index, 1, &vec![1; bytes])));
        node.submit();
        assert_eq!(node.wal.waiting_since().map(|since| (since - node.now) / 1_000_000), Some(more_ms));
    }
}

/// A power cut loses the first frame of a segment but keeps the second. Another power cut then interrupts the next
/// boot.
#[test]
fn segment_with_only_torn_frames_is_not_reused_until_the_end_is_recorded() {
    let mut node = Node::boot(Disk::default(), config);
    node.append(Record::ShardReset(Box::new(state(1, 1))));
    node.append(append(1, 1, entries(1, 1, 1, &[1; 20 << 10])));
    node.settle();
    for index in 2..=3 {
        node.append(append(1, 1, entries(1, index, 1, &[1; 20 << 10])));
        node.submit();
    }
    node.complete(node.pending.len() - 1);
    for seed in 0..200 {
        let mut next = Node::boot(node.disk.clone(), config);
        for _ in 0..seed % 3 {
            next.complete(0);
        }
        next.disk.power_failure(next.pending, &mut Rng::new(seed));
        node.check(&recover(&mut next.disk).unwrap_or_else(|error| panic!("seed {seed}: {error}")));
    }
}

#[test]
fn tombstone_and_promise_survive_freeing_of_their_segments() {
    let mut node = Node::boot(Disk::default(), config);
    node.append(Record::ShardReset(Box::new(state(1, 1))));
    node.append(Record::ShardReset(Box::new(state(2, 1))));
    node.append(Record::Promise { largest_ns: 77 });
    node.append(Record::ShardTombstone { shard: ShardId(2), lowest_replica: 5 });
    for index in 1..400 {
        node.append(append(1, 1, entries(1, index, 1, &[1; 3000])));
        if index % 40 == 0 {
            let mut fresh = node.model.shards[&ShardId(1)].clone();
            fresh.entries.clear();
            fresh.flushed = floe_raft::Mark::new(1, index);
            node.append(Record::ShardReset(Box::new(fresh)));
        }
        node.settle();
    }
    let recovered = recover(&mut node.disk).expect("the log is intact");
    assert!(recovered.segments.live[0].id > 2, "the first segments are gone");
    assert_eq!(recovered.promise_ns, 77);
    assert_eq!(recovered.tombstones[&ShardId(2)], 5);
    node.check(&recovered);
}

#[test]
fn multi_part_reset_takes_effect_only_with_its_last_part() {
    let mut node = Node::boot(Disk::default(), config);
    node.append(Record::ShardReset(Box::new(state(1, 1))));
    node.append(append(1, 1, entries(1, 1, 30, &[5; 2000])));
    node.settle();
    let mut whole = node.model.shards[&ShardId(1)].clone();
    whole.descriptor = Bytes::from_static(b"another");
    let before = node.acked.clone();
    node.append(Record::ShardReset(Box::new(whole)));
    assert!(node.wal.barrier() > node.wal.durable() + 2, "it takes several frames");
    node.submit();
    let writes = node.pending.iter().position(|call| matches!(call.call, DiskCall::Write { .. }));
    node.complete(writes.expect("a frame is in flight"));
    let mut disk = node.disk.clone();
    assert_eq!(Model::of(&recover(&mut disk).expect("the log is intact")), before);
    node.settle();
    assert_eq!(Model::of(&recover(&mut node.disk).expect("the log is intact")), node.model);
}

#[cfg(feature = "planted")]
#[test]
fn planted_ack_before_durable_acknowledges_a_write_in_flight() {
    let mut node = Node::boot(Disk::default(), config);
    node.append(Record::ShardReset(Box::new(state(1, 1))));
    node.settle();
    floe_raft::Bug::plant(Some(floe_raft::Bug::AckBeforeDurable));
    node.append(append(1, 1, entries(1, 1, 1, b"lost")));
    node.submit();
    assert_eq!(node.wal.durable(), node.wal.barrier(), "acknowledged while the write is in flight");
    floe_raft::Bug::plant(None);
}

#[cfg(feature = "planted")]
#[test]
#[should_panic(expected = "a crash loses nothing durable")]
fn planted_recreation_of_a_named_segment_is_found_by_random_crashes() {
    floe_raft::Bug::plant(Some(floe_raft::Bug::NamedSegmentRecreated));
    for_seeds(400, run_boots);
}
