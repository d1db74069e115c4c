//! Rebuilds one damaged block of a frame from its other blocks, as RAID 5 does across disks.
//!
//! The last block of a frame is the XOR of all the others, so the XOR of a whole frame, its *syndrome*, is zero. If one
//! block is damaged, the syndrome is the difference between that block and what was written. It does not say which
//! block that is, so the frame's checksums decide.
//!
//! A torn write that lacks only one block is completed in the same way. That is safe, because a frame that was never
//! acknowledged may be kept as well as discarded.

use super::RECORD_BYTES_MAX;
use super::frame::{FRAME_HEAD, FrameHeader, frame_bytes, parse_frame_for, parse_frame_header, record_seed};
use super::layout::{all_zero, checksum, u32_at, xor_blocks, xor_into};
use super::record::{self, RECORD_HEAD, RecordFault};
use crate::disk::BLOCK;
use bytes::Bytes;
use crc_fast::{CrcAlgorithm, Digest};
use floe_raft::if_planted;
use std::ops::Range;

type Block = [u8; BLOCK];

/// Returns the frame as it was written, if exactly one of its blocks is damaged. Takes linear time, and never panics.
pub(super) fn repair(header: &FrameHeader, salt: u64, offset: u64, frame: &[u8]) -> Option<Bytes> {
    if !header.has_parity() || frame.len() as u64 != header.frame_bytes() {
        return None;
    }
    let mut syndrome = [0; BLOCK];
    xor_blocks(frame, &mut syndrome);
    if all_zero(&syndrome) {
        return None;
    }
    if_planted!(Bug::ParityIgnored => return None);

    let mut repaired = frame.to_vec();
    for block in suspects(header, salt, offset, frame, &syndrome) {
        let range = block * BLOCK..(block + 1) * BLOCK;
        xor_into(&mut repaired[range.clone()], &syndrome);
        let records = parse_frame_for(|_| false, header, salt, offset, &repaired);
        let is_damaged = records.is_err_and(|error| matches!(error.fault, RecordFault::Damaged(_)));
        if !is_damaged && parse_frame_header(salt, offset, &repaired).as_ref() == Some(header) {
            return Some(repaired.into());
        }
        xor_into(&mut repaired[range], &syndrome);
    }
    None
}

/// Returns the few blocks that may be the damaged one. Trying every block would take quadratic time.
fn suspects(header: &FrameHeader, salt: u64, offset: u64, frame: &[u8], syndrome: &Block) -> Vec<usize> {
    let body_end = FRAME_HEAD + header.body_bytes as usize;
    let mut at = FRAME_HEAD;
    while at < body_end {
        let mut blocks = vec![at / BLOCK, (at + RECORD_HEAD - 1).min(body_end - 1) / BLOCK];
        let Some(len) = record::claimed_len(&frame[at..body_end]) else { return blocks };
        let seed = record_seed(salt, header.seq, offset + at as u64);
        let difference = checksum(seed, &frame[at + 4..at + len]) ^ u32_at(frame, at);
        if difference != 0 {
            blocks.push((at + len - 1) / BLOCK);
            blocks.extend(find_inner_block(at..at + len, syndrome, difference));
            return blocks;
        }
        at += len;
    }
    // All records are intact, which leaves the parity, the padding and the header.
    let parity = frame.len() / BLOCK - 1;
    vec![parity, parity - 1, 0]
}

/// Finds the block in the middle of a record whose damage would change the record's checksum by `difference`.
///
/// A CRC is linear. XORing the syndrome into a block therefore changes it by an amount that depends only on the
/// syndrome and on the number of bytes that follow the block.
fn find_inner_block(record: Range<usize>, syndrome: &Block, difference: u32) -> Option<usize> {
    const ZEROS: Block = [0; BLOCK];
    let [mut changed, mut unchanged] = [syndrome, &ZEROS].map(|block| {
        let mut digest = Digest::new(CrcAlgorithm::Crc32Iscsi);
        digest.update(block);
        digest.update(&ZEROS[..record.end % BLOCK]);
        digest
    });
    (record.start / BLOCK + 1..record.end / BLOCK).rev().find(|_| {
        let is_found = (changed.finalize() ^ unchanged.finalize()) as u32 == difference;
        changed.update(&ZEROS);
        unchanged.update(&ZEROS);
        is_found
    })
}

/// The search for the header of a frame whose first block is damaged.
///
/// The frame's length is in that header, so each following block may be the parity. The XOR of the blocks up to the
/// real parity is the lost block, and has a valid header that states exactly this length.
pub(super) struct HeaderSearch {
    salt: u64,
    offset: u64,
    /// The offsets of the blocks that have not been added yet.
    pub remaining: Range<u64>,
    sum: [u8; FRAME_HEAD],
}

impl HeaderSearch {
    /// Begins to search for a frame at `offset`, in a file of `file_bytes`.
    pub fn new(salt: u64, offset: u64, file_bytes: u64) -> Self {
        let end = (offset + frame_bytes(RECORD_BYTES_MAX, true)).min(file_bytes - file_bytes % BLOCK as u64);
        Self { salt, offset, remaining: offset + BLOCK as u64..end, sum: [0; FRAME_HEAD] }
    }

    /// Adds the block at `remaining.start`. Returns the header if that was the frame's last block.
    pub fn add(&mut self, block: &[u8]) -> Option<FrameHeader> {
        xor_into(&mut self.sum, block);
        self.remaining.start += BLOCK as u64;
        parse_frame_header(self.salt, self.offset, &self.sum).filter(|header| {
            header.has_parity() && self.offset + header.frame_bytes() == self.remaining.start
        })
    }

    /// Runs the whole search on the contents of a file.
    pub fn run(mut self, file: &[u8]) -> Option<FrameHeader> {
        self.remaining.clone().step_by(BLOCK).find_map(|at| self.add(&file[at as usize..]))
    }
}
