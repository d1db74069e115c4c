//! The read-only survey of a WAL reports all corruption, and nothing else.

use std::assert_matches;

use super::corruption::{StoredFrame, frames, small_log};
use super::crash::{DIR, Node, STORE, config};
use super::disk::Disk;
use super::model::Model;
use crate::disk::{BLOCK, DiskCall};
use crate::{Record, Survey, survey};

/// Surveys the disk, and checks that the survey writes nothing.
fn run_survey(disk: &mut Disk) -> Survey {
    let only_reads = |call: &DiskCall| {
        assert_matches!(call, DiskCall::List { .. } | DiskCall::Read { .. }, "{call:?} changes something");
        disk.execute(call, &[])
    };
    survey(&DIR.into(), 1, STORE, &mut { only_reads }).expect("a directory in memory can be listed")
}

/// Returns a node that has booted on the WAL of two earlier boots, and sealed it.
fn sealed_log() -> Node {
    let mut node = Node::boot(small_log(2), config);
    node.append(Record::Promise { largest_ns: 4 });
    node.seal();
    node
}

#[test]
fn survey_of_intact_log_returns_its_state_and_no_findings() {
    let mut node = sealed_log();
    let before: Vec<_> = node.disk.paths().iter().map(|path| node.disk.bytes(path).clone()).collect();
    let report = run_survey(&mut node.disk);
    assert_eq!(report.findings, []);
    assert_eq!(report.shards, node.model.shards);
    let after: Vec<_> = node.disk.paths().iter().map(|path| node.disk.bytes(path).clone()).collect();
    assert!(before == after, "a survey must not write");
    assert!(report.records["Entries"] > 5 && report.records["Seal"] == 1, "{:?}", report.records);
    let counted: u64 = report.segments.iter().map(|segment| segment.frames).sum();
    assert_eq!(counted, frames(&mut node.disk).len() as u64);
}

#[test]
fn survey_reports_file_offset_and_shard_of_any_flipped_byte() {
    let disk = sealed_log().disk;
    let all = frames(&mut disk.clone());
    let (_, durable) = all.split_last().expect("there are frames");
    let mut found_shards = 0;
    for StoredFrame { path, offset, header, .. } in durable {
        let used = 72 + header.body_bytes as usize;
        let padding = (used..header.frame_bytes() as usize).step_by(509);
        for at in (0..used.min(400)).step_by(5).chain((400..used).step_by(97)).chain(padding) {
            let mut disk = disk.clone();
            disk.bytes(path)[*offset as usize + at] ^= 0x10;
            let report = run_survey(&mut disk);
            let [finding] = &report.findings[..] else {
                panic!("byte {at} of {header:?}: {:?}", report.findings)
            };
            assert_eq!(
                (&*finding.file, finding.offset, finding.is_loss),
                (&**path, *offset, true),
                "byte {at}"
            );
            assert!(!report.is_sound());
            found_shards += usize::from(!finding.shards.is_empty());
        }
    }
    assert!(found_shards > 300, "shards are named {found_shards} times");
}

#[test]
fn survey_reports_each_of_several_corrupt_frames() {
    let mut disk = sealed_log().disk;
    let all = frames(&mut disk);
    let body = &all[2];
    let head = &all[5];
    let gone = &all[9];
    disk.bytes(&body.path)[body.offset as usize + 80] ^= 1;
    disk.bytes(&head.path)[head.offset as usize + 20] ^= 1;
    disk.bytes(&gone.path)[gone.offset as usize..][..gone.header.frame_bytes() as usize].fill(0);
    let report = run_survey(&mut disk);
    let positions: Vec<_> =
        report.findings.iter().map(|finding| (finding.file.to_string(), finding.offset)).collect();
    let mut expected: Vec<_> = [body, head, gone].map(|frame| (frame.path.clone(), frame.offset)).into();
    expected.sort();
    assert_eq!(positions, expected, "{:?}", report.findings);
}

#[test]
fn survey_reports_one_lost_header_copy_but_not_as_data_loss() {
    let mut disk = sealed_log().disk;
    let path = frames(&mut disk)[0].path.clone();
    disk.bytes(&path)[BLOCK + 7] ^= 1;
    let report = run_survey(&mut disk);
    let [finding] = &report.findings[..] else { panic!("{:?}", report.findings) };
    assert_eq!((&*finding.file, finding.offset, finding.is_loss), (&*path, BLOCK as u64, false));
    assert!(report.is_sound());
    disk.bytes(&path)[7] ^= 1;
    assert!(!run_survey(&mut disk).is_sound(), "without either copy the segment can't be used");
}

#[test]
fn survey_does_not_report_a_torn_tail() {
    let mut node = sealed_log();
    let intact = Model::of(&super::crash::recover(&mut node.disk.clone()).expect("the log is intact"));
    let last = frames(&mut node.disk).pop().expect("there are frames");
    node.disk.bytes(&last.path)[last.offset as usize + 75] ^= 1;
    let report = run_survey(&mut node.disk);
    assert_eq!(report.findings, []);
    assert_eq!(report.shards, intact.shards);
}
