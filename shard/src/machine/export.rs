//! [`Export`]: a machine's files, which a follower gets as they are. The leader's snapshot is then only their
//! *manifest*. The follower's [`Stage`](super::Stage) reads that, and says what it lacks.

use std::io::{self, Write};

use bytes::Bytes;

/// A file may have a terabyte, and so may a snapshot.
const OFFSET_BITS: u32 = 40;

/// A place in one of a manifest's files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FilePlace {
    /// The file's position in the manifest.
    pub file: usize,
    /// The offset in the file.
    pub offset: u64,
}

impl FilePlace {
    /// The `offset` that stands for it in pulls and chunks.
    pub(crate) fn encode(self) -> u64 {
        ((self.file as u64 + 1) << OFFSET_BITS) | self.offset
    }

    /// `None` = the offset lies in the snapshot itself.
    pub(crate) fn decode(offset: u64) -> Option<Self> {
        let file = (offset >> OFFSET_BITS).checked_sub(1)? as usize;
        Some(Self { file, offset: offset % (1 << OFFSET_BITS) })
    }
}

/// A state as files. They can be read until this is dropped.
pub trait Export: Send + Sync {
    /// Takes hold of the files, and lists them. Called once, on a background thread, before the next flush begins.
    ///
    /// # Errors
    /// That of `out`, or the files can't be listed.
    fn write_manifest(&self, out: &mut dyn Write) -> io::Result<()>;

    /// Reads a part of a file, on a background thread.
    ///
    /// # Errors
    /// There is no such part, or the file is damaged.
    fn read(&self, place: FilePlace, len: u32) -> Result<Bytes, String>;

    /// How much of all files lies before this place.
    fn percent_before(&self, place: FilePlace) -> u8;
}
