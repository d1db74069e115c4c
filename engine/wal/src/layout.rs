//! Helpers for the on-disk format: little-endian numbers at fixed offsets, segment salts, and seeded checksums.
//!
//! A checksum is the CRC-32C of the bytes, combined with a hash of a seed. The seed says where the bytes belong:
//! their data directory, stream, segment, frame and offset. Intact bytes in the wrong place therefore fail the
//! check, for example old frames in a recycled file, or a frame that a client has stored as a value.

use crate::disk::BLOCK;

/// The number at `at`; the caller has checked the length.
pub(super) fn u32_at(bytes: &[u8], at: usize) -> u32 {
    let mut number = [0; 4];
    number.copy_from_slice(&bytes[at..at + 4]);
    u32::from_le_bytes(number)
}

/// The number at `at`; the caller has checked the length.
pub(super) fn u64_at(bytes: &[u8], at: usize) -> u64 {
    let mut number = [0; 8];
    number.copy_from_slice(&bytes[at..at + 8]);
    u64::from_le_bytes(number)
}

/// The number at `at`; the caller has checked the length.
pub(super) fn u128_at(bytes: &[u8], at: usize) -> u128 {
    u128::from(u64_at(bytes, at)) | u128::from(u64_at(bytes, at + 8)) << 64
}

/// Writes a number at `at`.
pub(super) fn put_u32(bytes: &mut [u8], at: usize, number: u32) {
    bytes[at..at + 4].copy_from_slice(&number.to_le_bytes());
}

/// Writes a number at `at`.
pub(super) fn put_u64(bytes: &mut [u8], at: usize, number: u64) {
    bytes[at..at + 8].copy_from_slice(&number.to_le_bytes());
}

/// Writes a number at `at`.
pub(super) fn put_u128(bytes: &mut [u8], at: usize, number: u128) {
    bytes[at..at + 16].copy_from_slice(&number.to_le_bytes());
}

/// Whether all bytes are zero.
pub(super) fn all_zero(bytes: &[u8]) -> bool {
    let (words, rest) = bytes.as_chunks::<8>();
    words.iter().all(|&word| word == [0; 8]) && rest.iter().all(|&byte| byte == 0)
}

/// XORs `bytes` into `sum`, up to the length of the shorter one.
pub(super) fn xor_into(sum: &mut [u8], bytes: &[u8]) {
    for (sum, byte) in sum.iter_mut().zip(bytes) {
        *sum ^= byte;
    }
}

/// Sets `sum` to the XOR of all blocks in `blocks`.
pub(super) fn xor_blocks(blocks: &[u8], sum: &mut [u8]) {
    let (first, rest) = blocks.split_at(BLOCK);
    sum.copy_from_slice(first);
    for block in rest.as_chunks::<BLOCK>().0 {
        xor_into(sum, block);
    }
}

/// `len` rounded up to 8.
pub(super) const fn aligned(len: usize) -> usize {
    len.next_multiple_of(8)
}

/// Mixes one more word into a seed that is already a hash, using the finalizer of splitmix64.
pub(super) const fn mix(seed: u64, word: u64) -> u64 {
    floe_raft::mix((seed ^ word).wrapping_add(0x9E37_79B9_7F4A_7C15))
}

/// Returns the checksum of bytes that belong at the position that `seed` stands for. The seed is XORed into the
/// result, which keeps the library's fast path. That is as strong as starting the CRC from the seed, because a
/// CRC's initial value only adds a constant.
pub(super) fn checksum(seed: u64, bytes: &[u8]) -> u32 {
    crc_fast::crc32_iscsi(bytes) ^ (seed ^ (seed >> 32)) as u32
}

/// Returns the salt of a segment. It is derived from the file's name and directory rather than from the header, so
/// frames stay readable even if both header copies are lost.
pub fn salt(store_uuid: u128, stream: u32, segment: u64) -> u64 {
    let store = mix(mix(0, store_uuid as u64), (store_uuid >> 64) as u64);
    mix(mix(store, u64::from(stream)), segment)
}
