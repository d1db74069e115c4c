//! How the `offset` of a released pull or chunk names a [`Place`]: its high bits count the manifest's files from 1.

use crate::machine::FilePlace;
use crate::snapshot::Place;

/// A file may have a terabyte, and so may a snapshot.
const OFFSET_BITS: u32 = 40;

impl Place {
    pub(crate) fn encode(self) -> u64 {
        match self {
            Self::Snapshot(offset) => offset,
            Self::File(FilePlace { file, offset }) => ((file as u64 + 1) << OFFSET_BITS) | offset,
        }
    }

    pub(crate) fn decode(offset: u64) -> Self {
        match offset >> OFFSET_BITS {
            0 => Self::Snapshot(offset),
            file => Self::File(FilePlace { file: file as usize - 1, offset: offset % (1 << OFFSET_BITS) }),
        }
    }
}
