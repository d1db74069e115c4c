//! Parity: damage to one block of any frame loses nothing.

use super::corruption::{StoredFrame, frames};
use super::crash::{DIR, Node, STORE, config, recover};
use super::disk::{Disk, Rng};
use super::model::{Model, random_record};
use crate::disk::{BLOCK, DiskCall};
use crate::{RecoveryError, WalConfig, survey};
use std::assert_matches;

/// Returns an unsealed log of two boots and several segments, whose frames have between two and many blocks.
fn log_with_parity() -> Disk {
    let mut disk = Disk::default();
    let mut rng = Rng::new(5);
    for _ in 0..2 {
        let mut node = Node::boot(disk, |epoch| WalConfig { has_parity: true, ..config(epoch) });
        for turn in 0..14 {
            for _ in 0..1 + turn % 6 {
                let record = random_record(&node.model, &mut rng);
                node.append(record);
            }
            node.settle();
        }
        disk = node.disk;
    }
    disk
}

#[test]
fn any_one_damaged_block_is_rebuilt_and_rewritten() {
    let mut intact = log_with_parity();
    let expected = recover(&mut intact).expect("the log is intact");
    let all = frames(&mut intact);
    assert!(all.iter().any(|frame| frame.header.frame_bytes() > 4 * BLOCK as u64));
    let mut rng = Rng::new(1);
    for StoredFrame { path, offset, header, .. } in all {
        for at in (offset..offset + header.frame_bytes()).step_by(BLOCK) {
            for style in 0..4 {
                let mut disk = intact.clone();
                let block = &mut disk.bytes(&path)[at as usize..][..BLOCK];
                match style {
                    0 => block.fill(0),
                    1 => block.fill_with(|| rng.next() as u8),
                    2 => block[rng.below(128) as usize] ^= 1,
                    _ => block[rng.below(BLOCK as u64) as usize] ^= 1,
                }
                let is_damaged = disk.bytes(&path) != intact.bytes(&path);
                let report =
                    survey(&DIR.into(), 1, STORE, &mut |call: &DiskCall| disk.execute(call, &[])).unwrap();
                assert!(
                    report.is_sound() && report.findings.len() == usize::from(is_damaged),
                    "{:?}",
                    report.findings
                );

                let found = recover(&mut disk).unwrap_or_else(|error| panic!("block at {at}: {error}"));
                assert_eq!(
                    (found.end, Model::of(&found)),
                    (expected.end, Model::of(&expected)),
                    "{path} at {at}"
                );
                assert!(disk.bytes(&path) == intact.bytes(&path), "{path} at {at} is not rewritten");
            }
        }
    }
}

#[test]
fn two_damaged_blocks_are_reported() {
    let mut disk = log_with_parity();
    let StoredFrame { path, offset, header, .. } = frames(&mut disk).swap_remove(3);
    disk.bytes(&path)[offset as usize + 100] ^= 1;
    disk.bytes(&path)[(offset + header.frame_bytes()) as usize - 1] ^= 1;
    assert_matches!(recover(&mut disk), Err(RecoveryError::Corruption { offset: at, .. }) if at == offset);
}
