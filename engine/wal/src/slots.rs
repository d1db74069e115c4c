//! Small values that are overwritten in place, and survive a torn write.
//!
//! A value alternates between two *slots*, so a write can only tear the older one. Numbers are little-endian:
//!
//! ```text
//! | "FLOEPRG1" 8 | CRC 4 | length 4 | number of writes 8 | value | zeros up to the next block |
//! ```
//!
//! The CRC covers everything from the length to the end of the value, and is seeded with the directory id and the
//! slot's offset.

use crate::disk::{BLOCK, DiskCall, DiskPath};
use crate::layout::{all_zero, checksum, put_u32, put_u64, salt, u32_at, u64_at};
use bytes::Bytes;

const MAGIC: &[u8; 8] = b"FLOEPRG1";
/// The bytes of a slot that precede its value.
pub const SLOT_HEAD: usize = 24;

/// Encodes the slot at `offset`, in whole blocks.
pub fn encode_slot(store_uuid: u128, offset: u64, writes: u64, value: &[u8]) -> Bytes {
    let end = SLOT_HEAD + value.len();
    let mut slot = vec![0; end.next_multiple_of(BLOCK)];
    slot[..8].copy_from_slice(MAGIC);
    put_u32(&mut slot, 12, value.len() as u32);
    put_u64(&mut slot, 16, writes);
    slot[SLOT_HEAD..end].copy_from_slice(value);
    let crc = checksum(salt(store_uuid, 0, offset), &slot[12..end]);
    put_u32(&mut slot, 8, crc);
    slot.into()
}

/// Returns the number of writes and the value in the slot at `offset` of a file, if it is valid. Never panics.
pub fn parse_slot(store_uuid: u128, offset: u64, file: &[u8]) -> Option<(u64, &[u8])> {
    let slot =
        file.get(offset as usize..).filter(|slot| slot.len() >= SLOT_HEAD && slot.starts_with(MAGIC))?;
    let slot = slot.get(..SLOT_HEAD + u32_at(slot, 12) as usize)?;
    let is_valid = u32_at(slot, 8) == checksum(salt(store_uuid, 0, offset), &slot[12..]);
    is_valid.then(|| (u64_at(slot, 16), &slot[SLOT_HEAD..]))
}

/// Two adjacent slots in a file that was filled with zeros. Only one write to them may be in flight.
#[derive(Clone, Debug)]
pub struct SlotPair {
    path: DiskPath,
    store_uuid: u128,
    offset: u64,
    slot_bytes: usize,
    writes: u64,
}

impl SlotPair {
    /// Describes two slots of `slot_bytes` each, the first of which is at `offset`. Both are multiples of [`BLOCK`].
    pub fn new(path: DiskPath, store_uuid: u128, offset: u64, slot_bytes: usize) -> Self {
        Self { path, store_uuid, offset, slot_bytes, writes: 0 }
    }

    fn offsets(&self) -> [u64; 2] {
        [self.offset, self.offset + self.slot_bytes as u64]
    }

    /// Returns the call that replaces the older slot.
    ///
    /// # Panics
    /// If the value does not fit.
    pub fn write(&mut self, value: &[u8]) -> DiskCall {
        assert!(SLOT_HEAD + value.len() <= self.slot_bytes, "{} bytes do not fit into {self:?}", value.len());
        let offset = self.offsets()[self.writes as usize % 2];
        self.writes += 1;
        let data = Box::new(encode_slot(self.store_uuid, offset, self.writes, value));
        DiskCall::Write { path: self.path.clone(), offset, data }
    }

    /// Returns the newest valid value, given the contents of the file.
    pub fn read<'a>(&self, file: &'a [u8]) -> Option<&'a [u8]> {
        let valid = self.offsets().into_iter().filter_map(|offset| parse_slot(self.store_uuid, offset, file));
        valid.max().map(|(_, value)| value)
    }

    /// Whether a slot is torn or corrupt. It may then have had a newer value than [`SlotPair::read`] returns.
    pub fn is_damaged(&self, file: &[u8]) -> bool {
        self.offsets().into_iter().any(|offset| {
            let is_unused = file.get(offset as usize..offset as usize + BLOCK).is_some_and(all_zero);
            !is_unused && parse_slot(self.store_uuid, offset, file).is_none()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damage_to_the_newer_slot_leaves_the_older_value() {
        let mut slots = SlotPair::new("file".into(), 7, 0, BLOCK);
        let mut file = vec![0; 2 * BLOCK];
        assert_eq!((slots.read(&file), slots.is_damaged(&file)), (None, false));
        for value in [&b"3rd"[..], b"2nd", b"1st"] {
            let DiskCall::Write { offset, data, .. } = slots.write(value) else { panic!("not a write") };
            data.encode_into(&mut file[offset as usize..][..BLOCK]);
            assert_eq!((slots.read(&file), slots.is_damaged(&file)), (Some(value), false));
        }
        for at in 0..SLOT_HEAD + 3 {
            file[at] ^= 0x10;
            assert_eq!((slots.read(&file), slots.is_damaged(&file)), (Some(&b"2nd"[..]), true), "byte {at}");
            file[at] ^= 0x10;
        }
    }
}
