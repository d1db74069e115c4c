//! Disk space: segments are freed, reused and sized to fit their records, and the WAL survives a full disk.

use super::crash::{DIR, Node, STORE, config, recover};
use super::disk::Disk;
use super::model::{Model, append, entries, state};
use crate::{Record, RecoveryError, WalConfig};
use floe_raft::Mark;
use floe_shard::ShardId;

/// Flushes and resets every shard that pins the log.
fn unpin(node: &mut Node, bytes_max: u64) {
    flush_and_reset(node, node.wal.pinning(bytes_max));
}

fn flush_and_reset(node: &mut Node, shards: Vec<ShardId>) {
    for shard in shards {
        let mut live = node.model.shards[&shard].clone();
        let last = live.flushed.index + live.entries.len() as u64;
        if let Some(entry) = live.entries.last() {
            live.flushed = Mark::new(entry.mark.term, last);
            live.entries.clear();
        }
        node.append(Record::ShardReset(Box::new(live)));
    }
}

fn write_entries(node: &mut Node, turns: u64, bytes_max: u64) -> u64 {
    let mut used_max = 0;
    for turn in 0..turns {
        let shard = turn % 5;
        if !node.model.shards.contains_key(&ShardId(shard)) {
            node.append(Record::ShardReset(Box::new(state(shard, 1))));
        }
        let live = &node.model.shards[&ShardId(shard)];
        let next = live.flushed.index + live.entries.len() as u64 + 1;
        node.append(append(shard, 1, entries(1, next, 4, &[3; 900])));
        unpin(node, bytes_max);
        node.settle();
        used_max = used_max.max(node.wal.bytes_used());
    }
    used_max
}

#[test]
fn space_stays_bounded_while_shards_are_reset() {
    let mut node = Node::boot(Disk::default(), config);
    node.append(Record::Promise { largest_ns: 9 });
    let used = write_entries(&mut node, 3000, 600 << 10);
    assert!(used < 2 << 20, "{used} bytes");
    assert_eq!(node.wal.bytes_used(), node.disk.used(), "bytes_used must match the files on the disk");
    let renames = node.disk.renames;
    let creates = node.disk.creates;
    assert!(renames > creates, "freed segments are reused: {renames} renamed, {creates} made");
    let recovered = recover(&mut node.disk).expect("the log is intact");
    assert_eq!(Model::of(&recovered), node.model, "old frames in recycled files must not be replayed");
    let node = Node::boot(node.disk, config);
    assert!(node.wal.bytes_used() < 3 << 20, "{} bytes after a boot", node.wal.bytes_used());
}

#[test]
fn idle_log_shrinks_to_its_smallest_size() {
    let mut node = Node::boot(Disk::default(), config);
    write_entries(&mut node, 3000, 600 << 10);
    let busy = node.wal.bytes_used();
    let idle_for_20_s = |node: &mut Node| {
        node.now += 20_000_000_000;
        for _ in 0..10 {
            unpin(node, 0);
            node.tick();
            node.settle();
        }
        node.wal.bytes_used()
    };
    let idle_bytes = idle_for_20_s(&mut node);
    assert!(
        idle_bytes <= 4 * config(1).segment_bytes_min && idle_bytes < busy / 4,
        "{idle_bytes} of {busy} bytes"
    );
    assert_eq!(node.wal.bytes_used(), node.disk.used(), "bytes_used must match the files on the disk");
    let frames = node.wal.stats().frames;
    assert_eq!(
        (idle_for_20_s(&mut node), node.wal.stats().frames),
        (idle_bytes, frames),
        "there is no more to do"
    );
    assert_eq!(Model::of(&recover(&mut node.disk).expect("the log is intact")), node.model);
    write_entries(&mut node, 300, 600 << 10);
    assert_eq!(Model::of(&recover(&mut node.disk).expect("the log is intact")), node.model);
}

#[test]
fn pinning_lists_idle_shards_until_they_are_reset() {
    let mut node = Node::boot(Disk::default(), config);
    for shard in [8, 9] {
        node.append(Record::ShardReset(Box::new(state(shard, 1))));
    }
    write_entries(&mut node, 200, u64::MAX);
    let pinning = node.wal.pinning(300 << 10);
    assert!(pinning.contains(&ShardId(8)) && pinning.contains(&ShardId(9)), "{pinning:?}");
    assert!(node.wal.pinning(u64::MAX).is_empty(), "there is room enough");
    unpin(&mut node, 300 << 10);
    assert!(node.wal.pinning(300 << 10).is_empty(), "shards with a pending reset are not listed again");
}

#[test]
fn segment_is_not_freed_while_its_tombstones_are_in_flight() {
    let mut node = Node::boot(Disk::default(), config);
    node.settle();
    for shard in 1..=8000 {
        node.append(Record::ShardTombstone { shard: ShardId(shard), lowest_replica: 2 });
    }
    let barrier = node.wal.barrier();
    // Complete the newest write first, so that the oldest finishes last.
    for _ in 0..200 {
        node.submit();
        if node.pending.is_empty() || node.wal.durable() >= barrier {
            break;
        }
        node.complete(node.pending.len() - 1);
    }
    assert!(node.wal.durable() >= barrier);
    assert_eq!(Model::of(&recover(&mut node.disk).expect("the log is intact")), node.model);
}

/// Leaves the WAL idle, and resets the shards that are due for a new base. Fails unless it eventually stops writing.
fn assert_stops_writing(node: &mut Node, bytes_max: u64) {
    node.now += 20_000_000_000;
    for _ in 0..5000 {
        flush_and_reset(node, node.wal.bases_due(bytes_max));
        node.tick();
        if node.pending.is_empty() {
            return assert_eq!(Model::of(&recover(&mut node.disk).expect("the log is intact")), node.model);
        }
        node.complete(0);
    }
    panic!("the idle log keeps writing: {} frames so far", node.wal.stats().frames);
}

#[test]
fn many_tombstones_are_not_rewritten_forever_and_space_stays_bounded() {
    let mut node = Node::boot(Disk::default(), config);
    for shard in 100..8100 {
        node.append(Record::ShardTombstone { shard: ShardId(shard), lowest_replica: 2 });
    }
    assert_stops_writing(&mut node, 600 << 10);
    // The tombstones take 0.43 MiB. The WAL holds one lap (the amount of log that it may keep) of four times that size,
    // as much again before it, the copies of the tombstones, and the spare segments.
    let used = write_entries(&mut node, 6000, 600 << 10);
    assert!(used < 6 << 20, "{used} bytes after more than 20 MiB were written");
    assert_stops_writing(&mut node, 600 << 10);
}

#[test]
fn bases_larger_than_the_size_limit_are_not_rewritten_forever() {
    let mut node = Node::boot(Disk::default(), config);
    for shard in (0..3000).chain([u64::MAX - 1]) {
        node.append(Record::ShardReset(Box::new(state(shard, 1))));
    }
    assert_stops_writing(&mut node, 200 << 10);
    let mut node = Node::boot(node.disk, config);
    node.append(Record::ShardTombstone { shard: ShardId(u64::MAX - 1), lowest_replica: 2 });
    assert_stops_writing(&mut node, 200 << 10);
}

/// A lap is the amount of log that the WAL may keep, and each shard needs a new base once per lap. Even if all shards
/// were created at once, their resets must be spread over the lap rather than come in a burst.
#[test]
fn resets_of_shards_created_together_are_spread_evenly() {
    const SHARDS: u64 = 1000;
    const LAP: u64 = 8 * (192 << 10);
    let mut node = Node::boot(Disk::default(), config);
    for shard in 0..SHARDS {
        node.append(Record::ShardReset(Box::new(state(shard, 1))));
    }
    // Counts the resets in each sixteenth of a lap.
    let mut resets = [0; 6 * 16];
    let mut index = 0;
    while let Some(count) = resets.get_mut((node.wal.stats().bytes / (LAP / 16)) as usize) {
        index += 1;
        node.append(append(0, 1, entries(1, index, 1, &[3; 7000])));
        let due = node.wal.bases_due(LAP);
        *count += due.len() as u64;
        flush_and_reset(&mut node, due);
        node.settle();
        assert!(node.wal.bytes_in_use() <= LAP + 2 * (192 << 10));
    }
    assert!(resets.iter().all(|&count| count <= SHARDS / 8), "resets come in a burst: {resets:?}");
    assert!(resets.iter().sum::<u64>() <= 8 * SHARDS, "too many resets: {resets:?}");
    assert_eq!(resets[..2], [0, 0], "no base is rewritten early in the first lap");
}

/// Regression test: an idle WAL kept writing one base after another, forever.
#[test]
fn idle_log_stops_rewriting_bases_that_fill_one_block_each() {
    const LAP: u64 = 1 << 20;
    let mut node = Node::boot(Disk::default(), config);
    for shard in 0..400 {
        node.append(Record::ShardReset(Box::new(state(shard, 1))));
    }
    for index in 1..500 {
        node.append(append(0, 1, entries(1, index, 1, &[3; 3000])));
        let due = node.wal.bases_due(LAP);
        flush_and_reset(&mut node, due);
        node.settle();
    }
    assert_eq!(node.wal.bases_due(LAP), [], "without a new entry, no base is due early");
    node.append(append(0, 1, entries(1, 500, 1, b"")));
    assert!(!node.wal.bases_due(LAP).is_empty());
    assert_stops_writing(&mut node, LAP);
}

#[test]
fn a_record_of_16_mib_gets_a_segment_of_its_size() {
    let mut node = Node::boot(Disk::default(), config);
    node.append(Record::ShardReset(Box::new(state(1, 1))));
    node.append(append(1, 1, entries(1, 1, 1, &vec![7; 16 << 20])));
    node.append(append(1, 1, entries(1, 2, 1, b"after")));
    node.settle();
    assert_eq!(node.wal.durable(), node.wal.barrier());
    assert_eq!(Model::of(&recover(&mut node.disk).expect("the log is intact")), node.model);
}

#[test]
fn writer_waits_on_full_disk_and_resumes_when_space_returns() {
    let disk = Disk { capacity: 300 << 10, ..Disk::default() };
    let mut node = Node::boot(disk, config);
    node.append(Record::ShardReset(Box::new(state(1, 1))));
    node.settle();
    let mut index = 0;
    while node.wal.queued_bytes() == 0 && index < 1000 {
        index += 1;
        node.append(append(1, 1, entries(1, index, 1, &[1; 3000])));
        node.settle();
    }
    assert!(node.wal.is_tight() && !node.failed, "no segment, but no failure");
    let deadline = node.wal.deadline();
    assert!(deadline > node.now && deadline < u64::MAX, "it will be tried again");
    node.now = deadline;
    node.tick();
    node.settle();
    assert!(node.wal.is_tight() && node.wal.queued_bytes() > 0, "still no space");
    node.disk.capacity = 0;
    node.now = node.wal.deadline();
    node.tick();
    node.settle();
    assert!(!node.wal.is_tight());
    assert_eq!(node.wal.queued_bytes(), 0);
    assert_eq!(Model::of(&recover(&mut node.disk).expect("the log is intact")), node.model);
}

#[test]
fn new_segments_have_minimum_size_on_nearly_full_disk() {
    let longest = |is_disk_nearly_full| {
        let mut node = Node::boot(Disk::default(), config);
        node.wal.set_disk_nearly_full(is_disk_nearly_full);
        write_entries(&mut node, 300, u64::MAX);
        let recovered = recover(&mut node.disk).expect("the log is intact");
        recovered.segments.live.iter().map(|file| file.bytes).max()
    };
    assert_eq!([longest(false), longest(true)], [192 << 10, 48 << 10].map(Some));
}

#[test]
fn recovery_reports_any_missing_segment_before_the_newest() {
    let mut node = Node::boot(Disk::default(), config);
    write_entries(&mut node, 300, 500 << 10);
    let recovered = recover(&mut node.disk).expect("the log is intact");
    for file in &recovered.segments.live {
        let mut disk = node.disk.clone();
        disk.remove(&file.path);
        let newest = Some(file) == recovered.segments.live.last();
        match recover(&mut disk) {
            Err(RecoveryError::Corruption { .. }) => {}
            Ok(_) => assert!(newest, "{file:?}"),
            Err(other) => panic!("{file:?}: {other}"),
        }
    }
}

#[test]
fn log_recovers_when_each_boot_has_other_limits() {
    let mut disk = Disk::default();
    for (boot, frames_in_flight) in [4, 1, 7, 2].into_iter().enumerate() {
        let minimum = (20 << 10) << boot;
        let configured = |epoch| WalConfig { frames_in_flight, segment_bytes_min: minimum, ..config(epoch) };
        let mut node = Node::boot(disk, configured);
        write_entries(&mut node, 60, 400 << 10);
        let recovered = recover(&mut node.disk).expect("the log is intact");
        assert_eq!(Model::of(&recovered), node.model);
        disk = node.disk;
    }
}

#[test]
fn new_segments_use_changed_size_settings() {
    let mut node = Node::boot(Disk::default(), config);
    for bytes in [512 << 10, 64 << 10] {
        let settings =
            crate::WalSettings { segment_bytes_min: bytes, segment_bytes_max: bytes, ..Default::default() };
        node.wal.tune(&settings, 10_000_000, 1_000_000);
        write_entries(&mut node, 1500, 4 * bytes);
        let newest = node.disk.paths().pop().expect("the log has files");
        assert_eq!(node.disk.bytes(&newest).len() as u64, bytes);
    }
    assert!(node.wal.bytes_used() < 1 << 20, "the large files must be removed");
    node.check(&recover(&mut node.disk.clone()).expect("the log is intact"));
}

fn default_sizes(boot_epoch: u64) -> WalConfig {
    WalConfig::new(DIR.into(), 1, STORE, boot_epoch)
}

/// Returns the size of each file in KiB, in the order of their segment ids.
fn file_sizes_kib(node: &mut Node) -> Vec<usize> {
    node.disk.paths().iter().map(|path| node.disk.bytes(path).len() >> 10).collect()
}

#[test]
fn light_log_keeps_small_segments_across_boots_even_on_full_disk() {
    let mut disk = Disk::default();
    for boot in 0..12 {
        let mut node = Node::boot(disk, default_sizes);
        write_entries(&mut node, 10, 512 << 20);
        assert_eq!((node.wal.durable(), node.wal.queued_bytes()), (node.wal.barrier(), 0), "boot {boot}");
        assert_eq!(file_sizes_kib(&mut node), vec![768; if boot == 0 { 3 } else { 4 }], "boot {boot}");
        assert_eq!(Model::of(&recover(&mut node.disk).expect("the log is intact")), node.model);
        disk = node.disk;
        if boot == 6 {
            disk.capacity = disk.used();
        }
    }
}

#[test]
fn log_switches_permanently_to_normal_segments_after_filling_a_small_one() {
    let mut node = Node::boot(Disk::default(), default_sizes);
    write_entries(&mut node, 230, 512 << 20);
    assert_eq!(file_sizes_kib(&mut node), [768, 768, 768, 4096, 8192]);
    let mut node = Node::boot(node.disk, default_sizes);
    write_entries(&mut node, 1, 512 << 20);
    assert_eq!(file_sizes_kib(&mut node), [768, 768, 768, 4096, 8192, 16_384]);
    assert_eq!(Model::of(&recover(&mut node.disk).expect("the log is intact")), node.model);
}

#[test]
fn snapshots_may_take_a_quarter_of_the_limit_and_may_not_grow_on_a_full_disk() {
    const LIMIT: u64 = 800 << 10;
    let mut node = Node::boot(Disk::default(), config);
    let save = |node: &mut Node, shard, len| {
        let has_room = node.wal.has_room_for_snapshot(ShardId(shard), len, LIMIT);
        if has_room {
            node.append(Record::SnapshotReset(Box::new(state(shard, 1)), vec![7; len].into()));
        }
        has_room
    };
    // Even a tiny snapshot counts as two blocks, because it may be alone in its frame.
    assert_eq!((1..=40).filter(|&shard| save(&mut node, shard, 10)).count(), 25);
    assert!(save(&mut node, 1, 4096) && !save(&mut node, 1, 4097));
    node.settle();

    let mut node = Node::boot(node.disk, config);
    assert!(!save(&mut node, 26, 10), "the next boot counts them too");
    let on_full_disk = |shard, len| node.wal.has_room_for_snapshot(ShardId(shard), len, 0);
    assert_eq!([on_full_disk(2, 4096), on_full_disk(2, 4097), on_full_disk(26, 1)], [true, false, false]);
    node.append(Record::ShardReset(Box::new(state(1, 1))));
    assert!(save(&mut node, 26, 10));
}

#[test]
fn snapshots_are_not_rewritten_forever_on_full_disk() {
    let mut node = Node::boot(Disk::default(), config);
    let rewrite = |node: &mut Node, shards: Vec<ShardId>| {
        for shard in shards {
            node.append(Record::SnapshotReset(Box::new(state(shard.0, 1)), vec![7; 3000].into()));
            node.settle();
        }
    };
    // Together they fill several segments.
    rewrite(&mut node, Vec::from_iter((1..=200).map(ShardId)));
    for _ in 0..20 {
        let pinning = node.wal.pinning(0);
        rewrite(&mut node, pinning);
    }
    assert_eq!(node.wal.pinning(0), []);
}
