//! The disk calls that only read, which both a core's background threads and the offline commands carry out.

use bytes::Bytes;
use floe_os::vfs::{DataPath, if_found};
use floe_wal::disk::DirEntry;
use rkyv::util::AlignedVec;
use std::io;

/// Lists a directory, sorted by name. A missing directory is treated as empty.
pub fn list(dir: &DataPath) -> io::Result<Vec<DirEntry>> {
    let mut entries = Vec::new();
    for path in if_found(dir.list())?.unwrap_or_default() {
        // The file may have been removed since the directory was read, for example another core's probe file.
        let Some(stat) = if_found(path.stat_link())? else { continue };
        let name = path.file_name().to_string_lossy().into_owned();
        entries.push(DirEntry { name, len: if stat.is_dir { 0 } else { stat.len }, is_dir: stat.is_dir });
    }
    Ok(entries)
}

/// Reads `len` bytes into aligned memory, or fewer at the end of the file.
pub fn read(path: &DataPath, offset: u64, len: usize) -> io::Result<Bytes> {
    let file = path.open()?;
    let remaining = file.stat()?.len.saturating_sub(offset);
    let len = len.min(usize::try_from(remaining).unwrap_or(usize::MAX));
    let mut buffer = AlignedVec::<16>::with_capacity(len);
    buffer.resize(len, 0);

    let mut filled = 0;
    while filled < len {
        match file.read_at(&mut buffer[filled..], offset + filled as u64)? {
            0 => break,
            read => filled += read,
        }
    }
    Ok(Bytes::from_owner(buffer).slice(..filled))
}
