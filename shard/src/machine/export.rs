//! [`Export`] lets a follower copy a state machine's files unchanged.
//!
//! The leader's snapshot is then only a *manifest* that lists the files. The follower's [`Stage`](super::Stage)
//! reads the manifest and reports which parts it is missing.

use std::io::{self, Write};

use crate::message::peer::FilePosition;
use bytes::Bytes;

/// A state in the form of files. The files remain readable until this value is dropped.
pub trait Export: Send + Sync {
    /// Pins the files and writes their list. It is called once, on a background thread, before the next flush
    /// begins.
    ///
    /// # Errors
    /// Writing to `out` fails, or the files cannot be listed.
    fn write_manifest(&self, out: &mut dyn Write) -> io::Result<()>;

    /// Reads part of a file. It is called on a background thread.
    ///
    /// # Errors
    /// The part does not exist, or the file is corrupt.
    fn read(&self, place: FilePosition, len: u32) -> Result<Bytes, String>;

    /// The percentage of all file bytes that come before this position, for progress reports.
    fn percent_before(&self, place: FilePosition) -> u8;
}
