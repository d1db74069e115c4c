//! Corruption: acknowledged records are never lost without an error, and corrupt bytes are never applied.

use std::assert_matches;

use super::crash::{DIR, Node, STORE, config, recover};
use super::disk::{Disk, Rng};
use super::model::{Model, append, entries, random_record, state};
use crate::disk::BLOCK;
use crate::frame::{FrameHeader, parse_frame, parse_frame_header};
use crate::record::parse_item;
use crate::segment::{FRAMES_AT, parse_segment_header};
use crate::{Record, Recovered, RecoveryError, WalConfig, salt};

/// A frame on the disk, and where it is.
#[derive(Clone)]
pub struct StoredFrame {
    pub path: String,
    pub segment: u64,
    pub offset: u64,
    pub header: FrameHeader,
}

/// Returns every frame on the disk, in sequence.
pub fn frames(disk: &mut Disk) -> Vec<StoredFrame> {
    let mut frames = Vec::new();
    for path in disk.paths() {
        let id = u64::from_str_radix(&path[DIR.len() + 1..DIR.len() + 17], 16).expect("a segment's name");
        let bytes = disk.bytes(&path);
        for at in (FRAMES_AT as usize..bytes.len()).step_by(BLOCK) {
            if let Some(header) = parse_frame_header(salt(STORE, 1, id), at as u64, &bytes[at..]) {
                frames.push(StoredFrame { path: path.clone(), segment: id, offset: at as u64, header });
            }
        }
    }
    frames.sort_by_key(|frame| frame.header.seq);
    frames
}

/// Returns a disk with an unsealed WAL of a few frames in two segments. Each frame is written only after the previous
/// one is durable.
pub fn small_log(boots: u64) -> Disk {
    let mut disk = Disk::default();
    let mut rng = Rng::new(5);
    for _ in 0..boots {
        let mut node = Node::boot(disk, |epoch| WalConfig { segment_bytes_min: 20 << 10, ..config(epoch) });
        for _ in 0..8 {
            for _ in 0..3 {
                let record = random_record(&node.model, &mut rng);
                if !matches!(&record, Record::Entries { entries, .. } if entries.iter().any(|e| e.data.len() > 3000))
                {
                    node.append(record);
                }
            }
            node.settle();
        }
        disk = node.disk;
    }
    disk
}

fn recover_with_flipped_bit(disk: &Disk, path: &str, at: usize) -> (Disk, Result<Recovered, RecoveryError>) {
    let mut disk = disk.clone();
    disk.bytes(path)[at] ^= 0x20;
    let recovered = recover(&mut disk);
    (disk, recovered)
}

/// Flips bytes throughout every frame of a sealed WAL. Recovery must report the frame's file and offset. The only
/// exception is the seal itself, whose loss changes no state.
#[test]
fn recovery_reports_any_flipped_byte_except_in_the_final_seal() {
    let mut node = Node::boot(small_log(2), config);
    node.append(Record::Promise { largest_ns: 4 });
    node.seal();
    let mut disk = node.disk;
    let expected = Model::of(&recover(&mut disk).expect("the log is intact"));
    let mut reported = 0;
    let mut harmless = 0;
    let last = frames(&mut disk).last().cloned().expect("there are frames");
    for StoredFrame { path, offset, header, .. } in frames(&mut disk) {
        let used = 72 + header.body_bytes as usize;
        let all = header.frame_bytes() as usize;
        let positions = (0..used)
            .step_by(if used > 2000 { 3 } else { 1 })
            .chain((used..all).step_by(61))
            .chain([all - 1]);
        for at in positions {
            match recover_with_flipped_bit(&disk, &path, offset as usize + at).1 {
                Err(RecoveryError::Corruption { file, offset: reported_at, .. }) => {
                    assert_eq!((&*file, reported_at), (&*path, offset), "byte {at} of frame {}", header.seq);
                    reported += 1;
                }
                Err(other) => panic!("byte {at} of frame {}: {other}", header.seq),
                Ok(recovered) => {
                    assert_eq!(Model::of(&recovered), expected, "byte {at} of {header:?}");
                    assert_eq!(
                        header.seq, last.header.seq,
                        "only the seal may be treated as torn: {header:?}"
                    );
                    harmless += 1;
                }
            }
        }
    }
    assert!(reported > 4000 && harmless > 0, "{reported} reported, {harmless} harmless");
}

#[test]
fn recovery_repairs_one_lost_header_copy_and_reports_two() {
    let mut disk = small_log(2);
    let expected = Model::of(&recover(&mut disk).expect("the log is intact"));
    for path in disk.paths() {
        let holds_frames = frames(&mut disk).iter().any(|frame| frame.path == path);
        for copy in [0, BLOCK] {
            let (mut repaired, recovered) = recover_with_flipped_bit(&disk, &path, copy + 100);
            assert_eq!(Model::of(&recovered.expect("the other copy is intact")), expected);
            let half = repaired.bytes(&path)[copy..copy + BLOCK].to_vec();
            let is_repaired = parse_segment_header(copy / BLOCK, &half).is_ok();
            assert!(is_repaired || !holds_frames, "{path}: copy {copy} is written again");
            repaired.bytes(&path)[BLOCK - copy + 100] ^= 1;
            assert_eq!(Model::of(&recover(&mut repaired).expect("the repaired copy is intact")), expected);
        }
        let mut disk = disk.clone();
        disk.bytes(&path)[..2 * BLOCK].fill(0);
        match recover(&mut disk) {
            Ok(recovered) => assert!(!holds_frames && Model::of(&recovered) == expected, "{path}"),
            Err(RecoveryError::Corruption { .. }) => assert!(holds_frames, "{path}"),
            Err(other) => panic!("{path}: {other}"),
        }
        disk.remove(&path);
        match recover(&mut disk) {
            Ok(recovered) if holds_frames => {
                // Only the loss of the newest segment can go unnoticed.
                assert_eq!(frames(&mut disk).iter().filter(|frame| frame.path > path).count(), 0, "{path}");
                assert_ne!(Model::of(&recovered), expected);
            }
            Ok(recovered) => assert_eq!(Model::of(&recovered), expected),
            Err(error) => assert_matches!(error, RecoveryError::Corruption { .. }, "{path}: {error}"),
        }
    }
}

/// Writes a few durable frames, and then four more with up to `frames_in_flight` in flight at once. Of those four, the
/// ones at the positions in `lost` never reach the disk.
fn log_with_lost_frames(lost: &[usize], frames_in_flight: u32) -> (Node, Vec<StoredFrame>) {
    let mut node = Node::boot(Disk::default(), |epoch| WalConfig { frames_in_flight, ..config(epoch) });
    node.append(Record::ShardReset(Box::new(state(1, 1))));
    node.settle();
    for index in 1..=4 {
        while node.wal.stats().frames_in_flight == frames_in_flight {
            node.complete(0);
        }
        node.append(append(1, 1, entries(1, index, 1, &[index as u8; 100])));
        node.submit();
    }
    node.settle();
    let written = frames(&mut node.disk);
    for &at in lost {
        let StoredFrame { path, offset, .. } = &written[written.len() - 4 + at];
        node.disk.bytes(path)[*offset as usize..][..BLOCK].fill(0);
    }
    (node, written)
}

fn entry_count(recovered: &Recovered) -> usize {
    recovered.shards.values().next().expect("one shard").entries.len()
}

#[test]
fn lost_frame_is_torn_unless_a_later_frame_proves_it_durable() {
    // No valid frame follows the lost one, so it is a torn write.
    for at in 0..4 {
        let lost: Vec<usize> = (at..4).collect();
        let recovered = recover(&mut log_with_lost_frames(&lost, 4).0.disk).expect("a torn tail");
        assert_eq!(entry_count(&recovered), at);
        assert_eq!(recovered.torn_bytes, 0);
    }
    // The frames after the lost one were in flight together with it. They do not prove it durable, and are discarded.
    let recovered =
        recover(&mut log_with_lost_frames(&[1], 4).0.disk).expect("no frame proves the lost one durable");
    assert_eq!((entry_count(&recovered), recovered.torn_bytes), (1, 2 * BLOCK as u64));
    assert_eq!(recovered.seq_next, recovered.end.seq + 4, "no sequence is used twice");
    // With K = 2 the last two of four frames were issued when the first two were durable.
    let error = recover(&mut log_with_lost_frames(&[1], 2).0.disk)
        .expect_err("a later frame proves the lost one durable");
    let RecoveryError::Corruption { file, offset, seq, .. } = error else { panic!("{error}") };
    let written = log_with_lost_frames(&[], 2).1;
    let bad = &written[written.len() - 3];
    assert_eq!((&*file, offset, seq), (&*bad.path, bad.offset, bad.header.seq));
    // Even with K = 2, nothing proves that the last frame was durable.
    assert_eq!(entry_count(&recover(&mut log_with_lost_frames(&[3], 2).0.disk).expect("a torn tail")), 3);
}

#[test]
fn recovery_uses_in_flight_limit_recorded_in_frames_to_detect_corruption() {
    // Recovery uses the K that is recorded in the frames, which is 1 here.
    let (mut node, written) = log_with_lost_frames(&[2], 1);
    let error = recover(&mut node.disk).expect_err("K was 1 when it was written");
    assert_matches!(
        error,
        RecoveryError::Corruption { seq, .. } if seq == written[written.len() - 2].header.seq
    );
}

#[test]
fn bad_last_frame_is_corruption_once_next_boot_has_recorded_the_end() {
    let mut disk = small_log(1);
    let last = frames(&mut disk).last().cloned().expect("there are frames");
    let (_, torn) = recover_with_flipped_bit(&disk, &last.path, last.offset as usize + 80);
    torn.expect("the last frame was not proven by anything");
    let mut node = Node::boot(disk, config);
    node.settle();
    let (_, recovered) = recover_with_flipped_bit(&node.disk, &last.path, last.offset as usize + 80);
    let error = recovered.expect_err("the next boot has stated the end");
    assert_matches!(error, RecoveryError::Corruption { seq, .. } if seq == last.header.seq, "{error}");
    assert!(error.to_string().contains(&last.path), "{error}");
}

#[test]
fn discarded_frames_are_not_replayed_after_a_later_boot() {
    let (node, _) = log_with_lost_frames(&[1], 4);
    let mut node = Node::boot(node.disk, config);
    node.append(append(1, 1, entries(2, 2, 1, b"new")));
    node.settle();
    let recovered = recover(&mut node.disk).expect("the log is intact");
    assert_eq!(Model::of(&recovered), node.model);
    assert_eq!(entry_count(&recovered), 2);
}

#[test]
fn frame_image_inside_a_payload_is_not_parsed_as_a_frame() {
    let mut node = Node::boot(Disk::default(), config);
    node.append(Record::ShardReset(Box::new(state(1, 1))));
    node.settle();
    for index in 1..=3 {
        node.append(append(1, 1, entries(1, index, 1, &[1; 900])));
        node.settle();
    }
    // Write a value that contains copies of the newest frame, aligned to blocks in the file.
    let newest = frames(&mut node.disk).last().cloned().expect("there are frames");
    let image = node.disk.bytes(&newest.path)[newest.offset as usize..][..BLOCK].to_vec();
    let mut value = vec![0; BLOCK - 72 - 48 - 16];
    for _ in 0..3 {
        value.extend_from_slice(&image);
    }
    node.append(append(1, 1, entries(1, 4, 1, &value)));
    node.settle();
    let with_value = frames(&mut node.disk).last().cloned().expect("there are frames");
    let bytes = node.disk.bytes(&with_value.path);
    let inside = with_value.offset as usize + BLOCK;
    assert_eq!(&bytes[inside..inside + BLOCK], &image[..], "the image is block-aligned");
    assert_eq!(Model::of(&recover(&mut node.disk.clone()).expect("the log is intact")), node.model);
    // Erase the frame's header, so that only the copies in the value could be mistaken for a frame.
    node.disk.bytes(&with_value.path)[with_value.offset as usize..][..512].fill(0);
    let recovered = recover(&mut node.disk).expect("a torn tail");
    assert_eq!((entry_count(&recovered), recovered.torn_bytes), (3, 0));
}

#[test]
fn recovery_rejects_segment_of_another_data_directory() {
    let mut disk = small_log(1);
    let path = disk.paths()[0].clone();
    let mut header = parse_segment_header(0, &disk.bytes(&path)[..BLOCK]).expect("the header is valid");
    header.store_uuid += 1;
    header.encode(0, &mut disk.bytes(&path)[..BLOCK]);
    let error = recover(&mut disk).expect_err("another store");
    assert_matches!(&error, RecoveryError::WrongStore { file, .. } if **file == *path, "{error}");
}

#[test]
fn parsers_do_not_panic_on_corrupted_frames() {
    let mut disk = small_log(1);
    let all = frames(&mut disk);
    let mut rng = Rng::new(3);
    for iteration in 0..40_000 {
        let StoredFrame { path, segment: id, offset, header } = &all[rng.below(all.len() as u64) as usize];
        let len = header.frame_bytes() as usize;
        let mut bytes = disk.bytes(path)[*offset as usize..][..len].to_vec();
        for _ in 0..1 + rng.below(3) {
            let at = rng.below(if iteration % 2 == 0 { 200 } else { len as u64 }) as usize;
            bytes[at] = rng.next() as u8;
        }
        let salt = salt(STORE, 1, *id);
        let _ = parse_frame_header(salt, *offset, &bytes);
        drop(parse_frame(header, salt, *offset, &bytes));
        drop(parse_segment_header(0, &bytes[..BLOCK]));
        // Recompute the checksum, so that the parser gets to see the corrupted bytes.
        let cut = 72 + rng.below(200).min(len as u64 - 72) as usize;
        let record = &mut bytes[72..];
        for at in 4..record.len().min(140) {
            if rng.one_in(12) {
                record[at] = rng.next() as u8;
            }
        }
        let claimed = u32::from_le_bytes([record[8], record[9], record[10], record[11]]) as usize;
        if (48..=record.len()).contains(&claimed) {
            let crc = crc_fast::crc32_iscsi(&record[4..claimed]);
            record[..4].copy_from_slice(&crc.to_le_bytes());
        }
        drop(parse_item(record, 0));
        drop(parse_item(&bytes[cut..], 0));
    }
}
