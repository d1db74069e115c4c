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

fn write_much(node: &mut Node, turns: u64, bytes_max: u64) -> u64 {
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
    let used = write_much(&mut node, 3000, 600 << 10);
    assert!(used < 2 << 20, "{used} bytes");
    assert_eq!(node.wal.bytes_used(), node.disk.used(), "what is counted is what is there");
    let renames = node.disk.renames;
    let creates = node.disk.creates;
    assert!(renames > creates, "freed segments are reused: {renames} renamed, {creates} made");
    let found = recover(&mut node.disk).expect("nothing is wrong");
    assert_eq!(Model::of(&found), node.model, "nothing of a file's former life is replayed");
    let node = Node::boot(node.disk, config);
    assert!(node.wal.bytes_used() < 3 << 20, "{} bytes after a boot", node.wal.bytes_used());
}

#[test]
fn a_log_to_which_nobody_writes_gives_its_space_back() {
    let mut node = Node::boot(Disk::default(), config);
    write_much(&mut node, 3000, 600 << 10);
    let busy = node.wal.bytes_used();
    let later = |node: &mut Node| {
        node.now += 20_000_000_000;
        for _ in 0..10 {
            unpin(node, 0);
            node.tick();
            node.settle();
        }
        node.wal.bytes_used()
    };
    let least = later(&mut node);
    assert!(least <= 4 * config(1).segment_bytes_min && least < busy / 4, "{least} of {busy} bytes");
    assert_eq!(node.wal.bytes_used(), node.disk.used(), "what is counted is what is there");
    let frames = node.wal.stats().frames;
    assert_eq!((later(&mut node), node.wal.stats().frames), (least, frames), "there is no more to do");
    assert_eq!(Model::of(&recover(&mut node.disk).expect("nothing is wrong")), node.model);
    write_much(&mut node, 300, 600 << 10);
    assert_eq!(Model::of(&recover(&mut node.disk).expect("nothing is wrong")), node.model);
}

#[test]
fn a_cold_shard_pins_the_log_and_is_named() {
    let mut node = Node::boot(Disk::default(), config);
    for shard in [8, 9] {
        node.append(Record::ShardReset(Box::new(state(shard, 1))));
    }
    write_much(&mut node, 200, u64::MAX);
    let pinning = node.wal.pinning(300 << 10);
    assert!(pinning.contains(&ShardId(8)) && pinning.contains(&ShardId(9)), "{pinning:?}");
    assert!(node.wal.pinning(u64::MAX).is_empty(), "there is room enough");
    unpin(&mut node, 300 << 10);
    assert!(node.wal.pinning(300 << 10).is_empty(), "their resets are on the way");
}

#[test]
fn tombstones_in_flight_keep_their_segment_while_the_next_one_is_begun() {
    let mut node = Node::boot(Disk::default(), config);
    node.settle();
    for shard in 1..=8000 {
        node.append(Record::ShardTombstone { shard: ShardId(shard), lowest_replica: 2 });
    }
    let barrier = node.wal.barrier();
    // Complete the newest write first, so that the oldest finishes last.
    for _ in 0..200 {
        node.submit();
        let Some(newest) = node.pending.len().checked_sub(1).filter(|_| node.wal.durable() < barrier) else {
            break;
        };
        node.complete(newest);
    }
    assert!(node.wal.durable() >= barrier);
    assert_eq!(Model::of(&recover(&mut node.disk).expect("nothing is wrong")), node.model);
}

/// Leaves the WAL idle, and resets the shards that are due for a new base. Fails unless it eventually stops writing.
fn come_to_rest(node: &mut Node, bytes_max: u64) {
    node.now += 20_000_000_000;
    for _ in 0..5000 {
        flush_and_reset(node, node.wal.bases_due(bytes_max));
        node.tick();
        if node.pending.is_empty() {
            return assert_eq!(Model::of(&recover(&mut node.disk).expect("nothing is wrong")), node.model);
        }
        node.complete(0);
    }
    panic!("the log goes on writing: {} frames so far", node.wal.stats().frames);
}

#[test]
fn tombstones_that_fill_many_segments_come_to_rest_and_still_let_later_segments_go() {
    let mut node = Node::boot(Disk::default(), config);
    for shard in 100..8100 {
        node.append(Record::ShardTombstone { shard: ShardId(shard), lowest_replica: 2 });
    }
    come_to_rest(&mut node, 600 << 10);
    // The tombstones take 0.43 MiB. The WAL holds one lap (the amount of log that it may keep) of four times that size,
    // as much again before it, the copies of the tombstones, and the spare segments.
    let used = write_much(&mut node, 6000, 600 << 10);
    assert!(used < 6 << 20, "{used} bytes after more than 20 MiB were written");
    come_to_rest(&mut node, 600 << 10);
}

#[test]
fn bases_that_take_more_than_the_log_may_have_come_to_rest() {
    let mut node = Node::boot(Disk::default(), config);
    for shard in (0..3000).chain([u64::MAX - 1]) {
        node.append(Record::ShardReset(Box::new(state(shard, 1))));
    }
    come_to_rest(&mut node, 200 << 10);
    let mut node = Node::boot(node.disk, config);
    node.append(Record::ShardTombstone { shard: ShardId(u64::MAX - 1), lowest_replica: 2 });
    come_to_rest(&mut node, 200 << 10);
}

/// A lap is the amount of log that the WAL may keep, and each shard needs a new base once per lap. Even if all shards
/// were created at once, their resets must be spread over the lap rather than come in a burst.
#[test]
fn shards_that_were_created_together_get_their_new_bases_evenly_and_once_per_lap() {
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
    assert!(resets.iter().all(|&count| count <= SHARDS / 8), "a wave: {resets:?}");
    assert!(resets.iter().sum::<u64>() <= 8 * SHARDS, "too often: {resets:?}");
    assert_eq!(resets[..2], [0, 0], "a young log is left alone");
}

/// Regression test: an idle WAL kept writing one base after another, forever.
#[test]
fn bases_that_are_spread_over_more_blocks_than_a_lap_has_come_to_rest() {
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
    assert_eq!(node.wal.bases_due(LAP), [], "resets alone make none due");
    node.append(append(0, 1, entries(1, 500, 1, b"")));
    assert!(!node.wal.bases_due(LAP).is_empty());
    come_to_rest(&mut node, LAP);
}

#[test]
fn a_record_of_16_mib_gets_a_segment_of_its_size() {
    let mut node = Node::boot(Disk::default(), config);
    node.append(Record::ShardReset(Box::new(state(1, 1))));
    node.append(append(1, 1, entries(1, 1, 1, &vec![7; 16 << 20])));
    node.append(append(1, 1, entries(1, 2, 1, b"after")));
    node.settle();
    assert_eq!(node.wal.durable(), node.wal.barrier());
    assert_eq!(Model::of(&recover(&mut node.disk).expect("nothing is wrong")), node.model);
}

#[test]
fn a_full_disk_is_tight_and_resumes_by_itself() {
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
    assert_eq!(Model::of(&recover(&mut node.disk).expect("nothing is wrong")), node.model);
}

#[test]
fn new_segments_are_short_where_room_is_short() {
    let longest = |saves_room| {
        let mut node = Node::boot(Disk::default(), config);
        node.wal.save_room(saves_room);
        write_much(&mut node, 300, u64::MAX);
        let found = recover(&mut node.disk).expect("nothing is wrong");
        found.segments.used.iter().map(|file| file.bytes).max()
    };
    assert_eq!([longest(false), longest(true)], [192 << 10, 48 << 10].map(Some));
}

#[test]
fn a_missing_first_segment_is_noticed() {
    let mut node = Node::boot(Disk::default(), config);
    write_much(&mut node, 300, 500 << 10);
    let found = recover(&mut node.disk).expect("nothing is wrong");
    for file in &found.segments.used {
        let mut disk = node.disk.clone();
        disk.remove(&file.path);
        let newest = Some(file) == found.segments.used.last();
        match recover(&mut disk) {
            Err(RecoveryError::Corruption { .. }) => {}
            Ok(_) => assert!(newest, "{file:?}"),
            Err(other) => panic!("{file:?}: {other}"),
        }
    }
}

#[test]
fn another_k_and_other_sizes_at_the_next_boot_change_nothing() {
    let mut disk = Disk::default();
    for (boot, frames_in_flight) in [4, 1, 7, 2].into_iter().enumerate() {
        let minimum = (20 << 10) << boot;
        let configured = |epoch| WalConfig { frames_in_flight, segment_bytes_min: minimum, ..config(epoch) };
        let mut node = Node::boot(disk, configured);
        write_much(&mut node, 60, 400 << 10);
        let found = recover(&mut node.disk).expect("nothing is wrong");
        assert_eq!(Model::of(&found), node.model);
        disk = node.disk;
    }
}

#[test]
fn segments_follow_new_settings() {
    let mut node = Node::boot(Disk::default(), config);
    for bytes in [512 << 10, 64 << 10] {
        let settings =
            crate::WalSettings { segment_bytes_min: bytes, segment_bytes_max: bytes, ..Default::default() };
        node.wal.tune(&settings, 10_000_000, 1_000_000);
        write_much(&mut node, 1500, 4 * bytes);
        let newest = node.disk.paths().pop().expect("the log has files");
        assert_eq!(node.disk.bytes(&newest).len() as u64, bytes);
    }
    assert!(node.wal.bytes_used() < 1 << 20, "the long files are gone");
    node.check(&recover(&mut node.disk.clone()).expect("the log is sound"));
}

fn default_sizes(boot_epoch: u64) -> WalConfig {
    WalConfig::new(DIR.into(), 1, STORE, boot_epoch)
}

/// Returns the size of each file in KiB, in the order of their segment ids.
fn lengths(node: &mut Node) -> Vec<usize> {
    node.disk.paths().iter().map(|path| node.disk.bytes(path).len() >> 10).collect()
}

#[test]
fn a_log_with_little_in_it_stays_short_through_many_boots_also_on_a_full_disk() {
    let mut disk = Disk::default();
    for boot in 0..12 {
        let mut node = Node::boot(disk, default_sizes);
        write_much(&mut node, 10, 512 << 20);
        assert_eq!((node.wal.durable(), node.wal.queued_bytes()), (node.wal.barrier(), 0), "boot {boot}");
        assert_eq!(lengths(&mut node), vec![768; if boot == 0 { 3 } else { 4 }], "boot {boot}");
        assert_eq!(Model::of(&recover(&mut node.disk).expect("nothing is wrong")), node.model);
        disk = node.disk;
        if boot == 6 {
            disk.capacity = disk.used();
        }
    }
}

#[test]
fn a_log_that_has_filled_a_short_segment_has_the_usual_ones_for_good() {
    let mut node = Node::boot(Disk::default(), default_sizes);
    write_much(&mut node, 400, 512 << 20);
    assert_eq!(lengths(&mut node), [768, 768, 768, 4096, 8192]);
    let mut node = Node::boot(node.disk, default_sizes);
    write_much(&mut node, 1, 512 << 20);
    assert_eq!(lengths(&mut node), [768, 768, 768, 4096, 8192, 16_384]);
    assert_eq!(Model::of(&recover(&mut node.disk).expect("nothing is wrong")), node.model);
}

#[test]
fn snapshots_may_take_a_quarter_of_the_limit_and_may_not_grow_on_a_full_disk() {
    const LIMIT: u64 = 400 << 10;
    let mut node = Node::boot(Disk::default(), config);
    let save = |node: &mut Node, shard, len| {
        let has_room = node.wal.has_room_for_snapshot(ShardId(shard), len, LIMIT);
        if has_room {
            node.append(Record::SnapshotReset(Box::new(state(shard, 1)), vec![7; len].into()));
        }
        has_room
    };
    // Even a tiny snapshot counts as a block, because it may be alone in its frame.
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
fn rewriting_snapshots_on_a_full_disk_comes_to_an_end() {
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
