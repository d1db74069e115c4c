//! The recorded progress: a log that has lost its end does not pass for a complete one.

use super::corruption::frames;
use super::crash::{DIR, Node, STORE, config, recover};
use super::disk::Disk;
use crate::disk::{BLOCK, DiskCall};
use crate::slots::SlotPair;
use crate::{Record, RecoveryError, StreamProgress, WalConfig};
use std::assert_matches;

const FILE: &str = "progress";

pub fn slots() -> SlotPair {
    SlotPair::new(FILE.into(), STORE, 0, BLOCK)
}

/// Reads the recorded progress, and then empties the file as a start does.
pub fn renew_progress(disk: &mut Disk, progress: &mut StreamProgress) {
    if disk.names.contains_key(FILE) {
        *progress = slots().read(disk.bytes(FILE)).and_then(StreamProgress::decode).unwrap_or(*progress);
    }
    for call in
        [DiskCall::Create { path: FILE.into(), len: 2 * BLOCK as u64 }, DiskCall::SyncDir { dir: "".into() }]
    {
        disk.execute(&call, &[]).expect("no fault is planned");
    }
}

fn boot() -> Node {
    let mut disk = Disk::default();
    renew_progress(&mut disk, &mut StreamProgress::default());
    Node::boot(disk, |epoch| WalConfig { progress: Some(slots()), ..config(epoch) })
}

fn write_frame(node: &mut Node) {
    node.append(Record::Promise { largest_ns: 4 });
    node.settle();
}

/// Returns the error of a start on this disk, after `harm` has been done to its segments.
fn start_error(disk: &Disk, harm: impl FnOnce(&mut Disk)) -> Option<RecoveryError> {
    let mut disk = disk.clone();
    let mut progress = StreamProgress::default();
    renew_progress(&mut disk, &mut progress);
    disk.remove(FILE);
    harm(&mut disk);
    recover(&mut disk).and_then(|found| progress.check(&DIR.into(), found.end, &found.segment_ids)).err()
}

fn erase_last_frame(disk: &mut Disk) {
    let last = frames(disk).pop().expect("there are frames");
    disk.bytes(&last.path)[last.offset as usize..].fill(0);
}

#[test]
fn loss_of_the_last_frame_is_detected_after_a_clean_stop_or_a_second() {
    for is_stopped in [true, false] {
        let mut node = boot();
        write_frame(&mut node);
        write_frame(&mut node);
        assert_eq!(start_error(&node.disk, erase_last_frame), None, "that may be a torn write");
        if is_stopped {
            node.seal();
        } else {
            node.now += 1_000_000_000;
            node.settle();
        }
        assert_eq!(start_error(&node.disk, |_| {}), None);
        assert_matches!(start_error(&node.disk, erase_last_frame), Some(RecoveryError::Truncated { .. }));
    }
}

#[test]
fn loss_of_the_newest_segments_is_detected_from_their_first_frame_on() {
    let mut node = boot();
    for _ in 0..60 {
        write_frame(&mut node);
        let error = start_error(&node.disk, |disk| {
            let newest = frames(disk).pop().expect("there are frames").path;
            for path in disk.paths().iter().filter(|path| **path >= newest) {
                disk.remove(path);
            }
        });
        assert!(error.is_some());
    }
}

#[test]
fn frames_do_not_wait_for_the_progress_and_an_idle_log_records_none() {
    let mut node = boot();
    write_frame(&mut node);
    for _ in 0..60 {
        node.append(Record::Promise { largest_ns: 4 });
        node.submit();
        assert_eq!(node.wal.stats().frames_in_flight, 1);
        node.settle();
    }
    for _ in 0..5 {
        node.now += 20_000_000_000;
        node.tick();
        node.settle();
    }
    node.now += 20_000_000_000;
    node.tick();
    assert!(node.pending.is_empty() && node.wal.deadline() == u64::MAX);
}

#[cfg(feature = "planted")]
#[test]
#[should_panic(expected = "error.is_some()")]
fn planted_acceptance_of_a_lost_end_is_found() {
    floe_raft::Bug::plant(Some(floe_raft::Bug::LostEndAccepted));
    loss_of_the_newest_segments_is_detected_from_their_first_frame_on();
}
