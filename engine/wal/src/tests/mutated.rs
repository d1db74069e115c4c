//! Fuzzes the WAL's decoders with corrupted bytes that have valid checksums. They must not panic. A checksum catches
//! accidental corruption, but not garbage that was written by a bug or by somebody with access to the disk.

use super::crash::STORE;
use super::disk::Rng;
use super::model::{Model, random_record};
use crate::disk::{BLOCK, Recipe};
use crate::frame::{FRAME_HEAD, FrameHeader, FrameRecipe, parse_frame, parse_frame_header};
use crate::layout::{checksum, mix, put_u32, u32_at};
use crate::record::{Item, ResetPart, encode_item, item_len, parse_item, put_item};
use crate::replay::Replay;
use crate::segment::{HeaderFault, SegmentHeader, parse_segment_header};
use crate::{Gather, Record, StreamEnd, salt};
use bytes::Bytes;

/// Corrupts a few bytes, often with boundary values, or truncates the input.
fn corrupt(bytes: &mut Vec<u8>, rng: &mut Rng) {
    for _ in 0..=rng.below(3) {
        let at = rng.below(bytes.len() as u64) as usize;
        match rng.below(4) {
            0 => bytes[at] ^= 1 << rng.below(8),
            1 => bytes[at] = rng.next() as u8,
            2 => {
                let edge = [0, 1, 7, 8, 9, u32::MAX, u32::MAX - 7, 1 << 31][rng.below(8) as usize];
                let at = (at & !3).min(bytes.len().saturating_sub(4));
                put_u32(bytes, at, edge);
            }
            _ => bytes.truncate(bytes.len().saturating_sub(8 * rng.below(3) as usize).max(1)),
        }
    }
}

/// Returns a random record of any kind that is valid after the previous ones.
fn item(model: &mut Model, rng: &mut Rng) -> Item {
    if rng.one_in(20) {
        return Item::Seal;
    }
    let record = random_record(model, rng);
    model.apply(&record);
    let mut reset = |state, snapshot| {
        Item::Reset(Box::new(ResetPart { state, snapshot, id: rng.next(), part: 0, last: true }))
    };
    match record {
        Record::ShardReset(state) => reset(*state, Bytes::new()),
        Record::SnapshotReset(state, snapshot) => reset(*state, snapshot),
        record => Item::Record(record),
    }
}

#[test]
fn corrupted_records_with_valid_checksums_cause_no_panic() {
    let mut rng = Rng::new(11);
    let mut parsed = 0;
    let mut rejected = 0;
    for _ in 0..100 {
        let mut model = Model::default();
        for _ in 0..40 {
            let item = item(&mut model, &mut rng);
            let mut intact = vec![0; item_len(&item)];
            encode_item(&item, 0, &mut intact);
            if intact.len() > 4096 {
                continue;
            }
            for _ in 0..30 {
                let mut bytes = intact.clone();
                corrupt(&mut bytes, &mut rng);
                // Recompute the checksum over the length that the record claims, if that many bytes exist.
                let claimed = if bytes.len() < 12 { 0 } else { u32_at(&bytes, 8) as usize };
                if (12..=bytes.len()).contains(&claimed) {
                    let crc = checksum(0, &bytes[4..claimed]);
                    put_u32(&mut bytes, 0, crc);
                }
                match parse_item(&bytes, 0) {
                    Ok((item, _, _)) => {
                        parsed += 1;
                        let mut replay = Replay::default();
                        let _ = replay.apply(item, 1);
                    }
                    Err(_) => rejected += 1,
                }
            }
        }
    }
    assert!(parsed > 20_000 && rejected > 20_000, "{parsed} read, {rejected} rejected");
}

#[test]
fn corrupted_frames_with_valid_checksums_cause_no_panic() {
    let mut rng = Rng::new(12);
    let salt = salt(STORE, 1, 1);
    let offset = 2 * BLOCK as u64;
    let mut parsed = 0;
    let mut rejected = 0;
    for _ in 0..40 {
        let mut model = Model::default();
        let items: Vec<Item> = (0..4).map(|_| item(&mut model, &mut rng)).collect();
        let header = FrameHeader {
            segment: 1,
            seq: 5,
            durable: 4,
            boot_epoch: 1,
            oldest: 1,
            body_bytes: items.iter().map(item_len).sum::<usize>() as u32,
            records: items.len() as u32,
            frames_in_flight: 4,
            flags: 0,
            previous: 0,
            records_crc: 0,
        };
        let mut body = Gather::default();
        for item in &items {
            put_item(item, &mut body);
        }
        let recipe = FrameRecipe { header, salt, offset, body };
        let mut intact = vec![0; recipe.len()];
        recipe.encode_into(&mut intact);
        for _ in 0..500 {
            let mut bytes = intact.clone();
            let mut head = bytes[..FRAME_HEAD].to_vec();
            corrupt(&mut head, &mut rng);
            bytes[..head.len()].copy_from_slice(&head);
            let crc = checksum(mix(salt, offset), &bytes[8..FRAME_HEAD]);
            put_u32(&mut bytes, 4, crc);
            let Some(header) = parse_frame_header(salt, offset, &bytes) else {
                rejected += 1;
                continue;
            };
            parsed += 1;
            let len = header.frame_bytes().min(bytes.len() as u64) as usize;
            let _ = parse_frame(&header, salt, offset, &bytes[..len]);
        }
    }
    assert!(parsed > 5_000 && rejected > 1_000, "{parsed} read, {rejected} rejected");
}

#[test]
fn corrupted_segment_headers_with_valid_checksums_cause_no_panic() {
    let mut rng = Rng::new(13);
    let header = SegmentHeader {
        bytes: 1 << 20,
        in_use: 0,
        store_uuid: STORE,
        stream: 1,
        segment: 1,
        boot_epoch: 1,
        first_seq: 1,
        oldest: 1,
        frames_in_flight: 4,
        boot_start: Some(StreamEnd::START),
    };
    let mut intact = vec![0; BLOCK];
    header.encode(0, &mut intact);
    let crc_seed = u32_at(&intact, BLOCK - 4) ^ checksum(0, &intact[..BLOCK - 4]);
    let mut parsed = 0;
    let mut unknown = 0;
    for _ in 0..10_000 {
        let mut block = intact.clone();
        let mut front = block[8..128].to_vec();
        corrupt(&mut front, &mut rng);
        block[8..8 + front.len()].copy_from_slice(&front);
        let crc = checksum(0, &block[..BLOCK - 4]) ^ crc_seed;
        put_u32(&mut block, BLOCK - 4, crc);
        match parse_segment_header(0, &block) {
            Ok(_) => parsed += 1,
            Err(HeaderFault::Unknown(_)) => unknown += 1,
            Err(HeaderFault::Absent) => panic!("a header with a valid checksum counts as absent"),
        }
    }
    assert!(parsed > 1_000 && unknown > 1_000, "{parsed} read, {unknown} of another format");
}
