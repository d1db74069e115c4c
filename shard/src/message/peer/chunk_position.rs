//! Encodes a [`ChunkPosition`] in the `offset` field of the pull and chunk messages. The high bits number the
//! manifest's files from 1, and 0 means the snapshot itself.

/// The bits for the offset within a file. They limit a file or a snapshot to one terabyte.
const OFFSET_BITS: u32 = 40;

/// A position in one of a manifest's files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FilePosition {
    /// The file's position in the manifest.
    pub file: usize,
    /// The offset in the file.
    pub offset: u64,
}

/// The position of a chunk: in the snapshot itself, or in one of the files that its manifest lists.
#[derive(Clone, Copy)]
pub(crate) enum ChunkPosition {
    Snapshot(u64),
    File(FilePosition),
}

impl ChunkPosition {
    pub(crate) fn encode(self) -> u64 {
        match self {
            Self::Snapshot(offset) => offset,
            Self::File(FilePosition { file, offset }) => ((file as u64 + 1) << OFFSET_BITS) | offset,
        }
    }

    pub(crate) fn decode(offset: u64) -> Self {
        match offset >> OFFSET_BITS {
            0 => Self::Snapshot(offset),
            file => Self::File(FilePosition { file: file as usize - 1, offset: offset % (1 << OFFSET_BITS) }),
        }
    }
}
