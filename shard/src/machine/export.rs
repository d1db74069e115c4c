//! [`Export`]: a machine's files, which a follower gets as they are. The leader's snapshot is then only their
//! *manifest*. The follower's [`Stage`](super::Stage) reads that, and says what it lacks.

use std::io::{self, Write};

use bytes::Bytes;

/// A place in one of a manifest's files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FilePlace {
    /// The file's position in the manifest.
    pub file: usize,
    /// The offset in the file.
    pub offset: u64,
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
