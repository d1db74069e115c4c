//! The contents of a simulated file, stored as sectors that the live and the durable version share.

use bytes::Bytes;
use floe_shard::state_machine::Dump;
use floe_wal::disk::{DiskError, DiskErrorKind, Recipe};
use rkyv::util::AlignedVec;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The unit of atomic writes, in bytes.
pub const SECTOR: usize = 512;
pub(crate) const SECTOR_U64: u64 = SECTOR as u64;

/// An immutable, shared sector. A write replaces it.
pub(crate) type Sector = Arc<[u8; SECTOR]>;

/// The sparse contents of a file. Missing sectors read as zeros.
#[derive(Clone, Debug, Default)]
pub(crate) struct Content {
    pub(crate) len: u64,
    pub(crate) sectors: BTreeMap<u64, Sector>,
}

impl Content {
    pub(crate) fn zeros(len: u64) -> Self {
        Self { len, sectors: BTreeMap::new() }
    }

    pub(crate) fn of(bytes: &[u8]) -> Self {
        let mut content = Self::zeros(bytes.len() as u64);
        for (number, chunk) in (0..).zip(bytes.chunks(SECTOR)) {
            content.set(number, chunk);
        }
        content
    }

    /// Returns a sector, or `None` if it is all zeros.
    pub(crate) fn sector(&self, sector: u64) -> Option<&Sector> {
        self.sectors.get(&sector)
    }

    pub(crate) fn put_sector(&mut self, sector: u64, bytes: Option<Sector>) {
        match bytes {
            Some(bytes) => self.sectors.insert(sector, bytes),
            None => self.sectors.remove(&sector),
        };
    }

    pub(crate) fn set(&mut self, sector: u64, bytes: &[u8]) {
        if bytes.iter().all(|byte| *byte == 0) {
            self.sectors.remove(&sector);
        } else {
            let mut whole = [0; SECTOR];
            whole[..bytes.len()].copy_from_slice(bytes);
            self.sectors.insert(sector, Arc::new(whole));
        }
    }

    pub(crate) fn copy_sector(&mut self, from: &Self, sector: u64) {
        self.put_sector(sector, from.sector(sector).cloned());
    }

    pub(crate) fn read(&self, offset: u64, len: usize) -> Bytes {
        let len = self.len.saturating_sub(offset).min(len as u64) as usize;
        let mut buffer = AlignedVec::<16>::with_capacity(len);
        buffer.resize(len, 0);
        self.read_into(offset, &mut buffer);
        Bytes::from_owner(buffer)
    }

    /// Fills as much of `buffer` as the file has bytes for, and returns that number. `offset` is a sector's start.
    pub(crate) fn read_into(&self, offset: u64, buffer: &mut [u8]) -> usize {
        let len = self.len.saturating_sub(offset).min(buffer.len() as u64) as usize;
        buffer[..len].fill(0);
        let sectors = offset / SECTOR_U64..(offset + len as u64).div_ceil(SECTOR_U64);
        if len == 0 {
            return 0;
        }
        for (&number, bytes) in self.sectors.range(sectors) {
            let at = (number * SECTOR_U64 - offset) as usize;
            let part = SECTOR.min(len - at);
            buffer[at..at + part].copy_from_slice(&bytes[..part]);
        }
        len
    }
}

/// Encodes the data of a write.
pub(crate) fn encoded(recipe: &dyn Recipe) -> Bytes {
    let mut buffer = vec![0; recipe.len()];
    recipe.encode_into(&mut buffer);
    buffer.into()
}

/// Serializes a file that is being saved. This fails if it is the flush of a store whose file calls fail.
pub(crate) fn serialize(snapshot: Box<dyn Dump>) -> Result<Bytes, DiskError> {
    let mut bytes = Vec::new();
    snapshot
        .write(&mut bytes)
        .map_err(|error| DiskError { kind: DiskErrorKind::Io, message: error.to_string() })?;
    Ok(bytes.into())
}
