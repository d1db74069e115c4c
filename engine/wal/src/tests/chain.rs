//! The chain of segments, from the oldest one that is still needed to the end of the WAL. Recovery must detect and name
//! a segment that breaks the chain, and only a frame may declare a segment free. Each test is a regression test for a
//! bug that a randomized run found.

use super::corruption::{StoredFrame, frames};
use super::crash::{Node, STORE, config, recover};
use super::disk::Disk;
use super::model::{append, entries, state};
use crate::disk::BLOCK;
use crate::segment::{FRAMES_AT, parse_segment_header};
use crate::{Record, RecoveryError, ShardState, WalConfig};
use floe_raft::Mark;
use floe_shard::ShardId;
use std::collections::BTreeSet;

/// Appends entries to shard 1, one per frame, until `segments` segments contain frames.
fn fill(node: &mut Node, next: &mut u64, segments: usize) {
    while used_segments(&mut node.disk).len() < segments {
        node.append(append(1, 1, entries(1, *next, 1, &[7; 3000])));
        node.settle();
        *next += 1;
    }
}

/// Returns the id and path of each segment that contains frames, in order.
fn used_segments(disk: &mut Disk) -> Vec<(u64, String)> {
    let all: BTreeSet<_> = frames(disk).into_iter().map(|frame| (frame.segment, frame.path)).collect();
    all.into_iter().collect()
}

/// Returns the newest frame on the disk.
fn last_frame(node: &mut Node) -> StoredFrame {
    frames(&mut node.disk).pop().expect("there are frames")
}

fn booted() -> (Node, u64) {
    let small =
        |epoch| WalConfig { segment_bytes_min: 20 << 10, segment_bytes_max: 20 << 10, ..config(epoch) };
    let mut node = Node::boot(Disk::default(), small);
    node.append(Record::ShardReset(Box::new(state(1, 1))));
    node.settle();
    (node, 1)
}

/// The bug: recovery reported an intact segment as missing.
#[test]
fn recovery_reports_the_segment_that_lost_its_header() {
    let (mut node, mut next) = booted();
    fill(&mut node, &mut next, 4);
    let segments = used_segments(&mut node.disk);
    let (_, broken) = &segments[1];
    node.disk.bytes(broken)[..2 * BLOCK].fill(0);
    match recover(&mut node.disk) {
        Err(RecoveryError::Corruption { file, .. }) => assert_eq!(*file, **broken, "of {segments:?}"),
        other => panic!("{other:?}"),
    }
}

/// The bug: after a misdirected write, recovery continued with the next segment. A shard whose records were all before
/// that segment was lost.
#[test]
fn recovery_reports_lost_first_frame_of_oldest_needed_segment() {
    let (mut node, mut next) = booted();
    fill(&mut node, &mut next, 3);
    // Repeat until the only record that shard 2 needs is in the first frame of a segment.
    let (path, oldest) = loop {
        node.append(Record::ShardReset(Box::new(state(2, 1))));
        node.settle();
        let StoredFrame { path, segment: id, offset, .. } = last_frame(&mut node);
        if offset == FRAMES_AT {
            break (path, id);
        }
    };
    // Move the base of shard 1 to a later segment, so that its records do not reveal that a frame is missing.
    while last_frame(&mut node).segment == oldest {
        node.append(append(1, 1, entries(1, next, 1, &[7; 3000])));
        node.settle();
        next += 1;
    }
    let before = node.model.shards[&ShardId(1)].clone();
    let flushed = ShardState { flushed: Mark::new(1, next - 1), entries: Vec::new(), ..before };
    node.append(Record::ShardReset(Box::new(flushed)));
    node.settle();
    for index in next..next + 12 {
        node.append(append(1, 1, entries(1, index, 1, &[7; 3000])));
        node.settle();
    }
    assert_eq!(last_frame(&mut node).header.oldest, oldest, "shard 2 pins the oldest needed segment");
    assert_eq!(used_segments(&mut node.disk)[0].0, oldest, "older segments are freed");
    node.disk.bytes(&path)[FRAMES_AT as usize..][..BLOCK].fill(0);
    match recover(&mut node.disk) {
        Err(RecoveryError::Corruption { file, .. }) => assert_eq!(*file, *path),
        other => panic!("recovery did not report the lost frame: {other:?}"),
    }
}

/// The bug: after restarts with different core counts, recovery freed segments based on a spare segment's header. The
/// spare was then removed, and a power cut left a hole in the chain.
#[test]
fn spare_segment_header_frees_no_segment() {
    let (mut node, mut next) = booted();
    fill(&mut node, &mut next, 3);
    let segments = used_segments(&mut node.disk);
    let spare = node.disk.paths().into_iter().find(|path| segments.iter().all(|(_, used)| used != path));
    let spare = spare.expect("a spare segment exists");
    let bytes = node.disk.bytes(&spare);
    let mut header = parse_segment_header(0, &bytes[..BLOCK]).expect("the segment has a header");
    assert_eq!(header.store_uuid, STORE);
    header.oldest = segments[2].0;
    for copy in 0..2 {
        header.encode(copy, &mut bytes[copy * BLOCK..][..BLOCK]);
    }
    let recovered = recover(&mut node.disk).expect("the log is intact");
    let used: Vec<u64> = recovered.segments.live.iter().map(|file| file.id).collect();
    let expected: Vec<u64> = segments.iter().map(|(id, _)| *id).collect();
    assert_eq!(used, expected, "no frame says that any is free");
}

/// The bug: a boot freed segments based on the header of a torn segment, discarded that segment, and lost power before
/// writing its first frame. The next recovery reported the freed segments as missing.
#[test]
fn segments_freed_by_boot_without_frames_are_not_reported_missing() {
    let (mut node, mut next) = booted();
    fill(&mut node, &mut next, 3);
    let before = node.model.shards[&ShardId(1)].clone();
    let flushed = ShardState { flushed: Mark::new(1, next - 1), entries: Vec::new(), ..before };
    node.append(Record::ShardReset(Box::new(flushed.clone())));
    node.submit();
    node.complete(0);
    let StoredFrame { segment: base, header: last, .. } = last_frame(&mut node);
    assert!(last.oldest < base, "no frame has freed the segments before the new base");
    let mut node = Node::boot(node.disk, config);
    while !node.pending.is_empty() {
        node.complete(0);
    }
    for path in node.disk.paths() {
        let bytes = node.disk.bytes(&path);
        let Ok(mut header) = parse_segment_header(0, &bytes[..BLOCK]) else { continue };
        if header.segment < base {
            node.disk.remove(&path);
        } else if header.boot_start.is_some() {
            header.oldest = base;
            for copy in 0..2 {
                header.encode(copy, &mut bytes[copy * BLOCK..][..BLOCK]);
            }
        }
    }
    let recovered = recover(&mut node.disk).expect("nothing that is needed is missing");
    assert_eq!(recovered.shards[&ShardId(1)].flushed, flushed.flushed);
}

/// The bug: a power cut left a recycled file with its new header, but under its old name. The file still contained
/// frames that an earlier power cut had invalidated, and recovery rejected the WAL.
#[test]
fn recycled_segment_with_lost_rename_is_ignored_only_if_it_was_freed() {
    for (freed, is_free) in [(1, true), (0, false)] {
        let (mut node, mut next) = booted();
        fill(&mut node, &mut next, 3);
        let segments = used_segments(&mut node.disk);
        let (id, path) = segments[2].clone();
        let bytes = node.disk.bytes(&path);
        let mut header = parse_segment_header(0, &bytes[..BLOCK]).expect("the segment has a header");
        header.segment = id + 5;
        header.oldest = id + freed;
        for copy in 0..2 {
            header.encode(copy, &mut bytes[copy * BLOCK..][..BLOCK]);
        }
        match recover(&mut node.disk) {
            Ok(recovered) if is_free => {
                assert_eq!(recovered.segments.live.len(), 2, "the log ends before it")
            }
            Err(RecoveryError::Corruption { file, .. }) if !is_free => assert_eq!(*file, *path),
            other => panic!("freed: {is_free}: {other:?}"),
        }
    }
}

/// The bug: the error named a spare segment that had never contained a frame.
#[test]
fn recovery_reports_missing_last_segment_of_earlier_boot() {
    let (mut node, mut next) = booted();
    fill(&mut node, &mut next, 2);
    let missing = last_frame(&mut node).path;
    let mut node = Node::boot(node.disk, config);
    fill(&mut node, &mut next, 3);
    node.disk.remove(&missing);
    match recover(&mut node.disk) {
        Err(RecoveryError::Corruption { file, .. }) => assert_eq!(*file, *missing),
        other => panic!("{other:?}"),
    }
}

/// The bug: recovery silently ended the WAL one segment early.
#[test]
fn recovery_reports_missing_or_zeroed_newest_segment() {
    for (is_first_of_boot, is_emptied) in [(false, false), (true, false), (false, true)] {
        let (mut node, mut next) = booted();
        fill(&mut node, &mut next, 2);
        if is_first_of_boot {
            node = Node::boot(node.disk, config);
        }
        fill(&mut node, &mut next, 3);
        let newest = last_frame(&mut node).path;
        if is_emptied {
            node.disk.bytes(&newest).fill(0)
        } else {
            node.disk.remove(&newest)
        }
        match recover(&mut node.disk) {
            Err(RecoveryError::Corruption { file, .. }) => assert_eq!(*file, *newest),
            other => panic!("{:?}", other.map(|recovered| recovered.end)),
        }
    }
}
