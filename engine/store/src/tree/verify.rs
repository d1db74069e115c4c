//! Verifies a tree's files and locates corruption in them.

use std::io;

use floe_os::vfs::{DataPath, File};
use xxhash_rust::xxh3::xxh3_128;

use super::files::read_at;
use crate::error::StoreError;
use crate::format::block::{BlockHeader, HEADER_BYTES};
use crate::format::metadata::Metadata;
use crate::format::{FileSpan, sections};
use crate::transfer::manifest::ChecksummedFile;

/// Opens a file for reading. `EIO` at this point does not count against the file, because the whole disk may be
/// briefly unavailable.
pub(super) fn open(path: &DataPath) -> Result<File, StoreError> {
    path.open().map_err(|error| match error.raw_os_error() {
        Some(libc::EIO) => StoreError::io(path, &error),
        _ => StoreError::reading(path, 0)(error),
    })
}

/// A file's table of contents, which locates its named sections.
pub(super) struct Sections<'a> {
    path: &'a DataPath,
    /// The table of contents, starting at "TOC!". `offset` is its position in the file.
    contents: Vec<u8>,
    offset: u64,
}

impl<'a> Sections<'a> {
    pub(super) fn read(file: &File, path: &'a DataPath) -> Result<Self, StoreError> {
        let read = |span: FileSpan| read_at(file, span).map_err(StoreError::reading(path, span.offset));
        let len = file.stat().map_err(StoreError::reading(path, 0))?.len;
        let end = len.saturating_sub(sections::TRAILER_BYTES);
        let trailer = read(FileSpan { offset: end, len: sections::TRAILER_BYTES })?;
        let Some((span, checksum)) = sections::decode_trailer(&trailer, end) else {
            return Err(StoreError::corrupt_at(path, end, "its trailer is missing, so it may be truncated"));
        };
        let sections = Self { path, contents: read(span)?, offset: span.offset };
        if xxh3_128(&sections.contents) == checksum { Ok(sections) } else { Err(sections.corruption()) }
    }

    fn corruption(&self) -> StoreError {
        StoreError::corrupt_at(self.path, self.offset, "its list of sections is corrupt")
    }

    pub(super) fn find(&self, name: &str) -> Option<FileSpan> {
        sections::find(&self.contents, name).filter(|span| span.end() <= self.offset)
    }

    pub(super) fn require(&self, name: &str) -> Result<FileSpan, StoreError> {
        self.find(name).ok_or_else(|| self.corruption())
    }

    pub(super) fn metadata(&self, file: &File) -> Result<Metadata, StoreError> {
        let span = self.require("meta")?;
        read_at(file, span)
            .and_then(|bytes| Metadata::decode(&bytes))
            .map_err(StoreError::reading(self.path, span.offset))
    }
}

pub(super) fn identity(path: &DataPath) -> Result<u64, StoreError> {
    let file = open(path)?;
    Ok(Sections::read(&file, path)?.metadata(&file)?.summary.identity)
}

/// Reads a whole SSTable and compares it with the checksum from the table list.
pub(crate) fn check_file_checksum(path: &DataPath, checksum: u128) -> Result<(), StoreError> {
    let file = open(path)?;
    match file.stat().and_then(|stat| ChecksummedFile::new(file, stat.len)) {
        Ok(summed) if summed.checksum() == checksum => Ok(()),
        read => {
            // Look for a corrupt block. If every block is valid, the file is a different SSTable.
            check_blocks(path)?;
            Err(read.map_or_else(StoreError::reading(path, 0), |_| StoreError::foreign_table(path)))
        }
    }
}

/// Returns an error for the first corrupt block of an SSTable. The blocks are contiguous up to the section with the
/// format version.
pub(super) fn check_blocks(path: &DataPath) -> Result<(), StoreError> {
    let file = open(path)?;
    let mut offset = 0;
    let end = Sections::read(&file, path)?.require("table_version")?.offset;
    while offset < end {
        offset = check_block(&file, offset).map_err(StoreError::reading(path, offset))?;
    }
    identity(path).map(drop)
}

/// Verifies the block at `offset`, and returns the offset of its end.
fn check_block(file: &File, offset: u64) -> io::Result<u64> {
    let header = BlockHeader::read(&read_at(file, FileSpan { offset, len: HEADER_BYTES as u64 })?)?;
    let content = FileSpan { offset: offset + HEADER_BYTES as u64, len: header.len as u64 };
    header.content(&read_at(file, content)?)?;
    Ok(content.end())
}
