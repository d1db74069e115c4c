//! Blocking file system helpers shared by several parts of a node.

use bytes::Bytes;
use floe_wal::disk::DirEntry;
use rkyv::util::AlignedVec;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;

/// Fsyncs a file or a directory.
pub(crate) fn sync(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Writes and fsyncs a small file. Its directory entry is not durable until the caller syncs the directory.
pub(crate) fn write(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut file = File::create(path)?;
    file.write_all(bytes)?;
    file.sync_all()
}

/// Replaces a small file atomically and durably. After a crash it has either the old or the new contents.
pub(crate) fn replace(dir: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    let new = dir.join(format!("{name}.new"));
    write(&new, bytes)?;
    fs::rename(new, dir.join(name))?;
    sync(dir)
}

/// Maps a `NotFound` error to `None`.
pub(crate) fn if_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Lists a directory, sorted by name. A missing directory is treated as empty.
pub(crate) fn list(dir: &Path) -> io::Result<Vec<DirEntry>> {
    let mut entries = Vec::new();
    for entry in if_found(fs::read_dir(dir))?.into_iter().flatten() {
        let entry = entry?;
        // The file may have been removed since the directory was read, for example another core's probe file.
        let Some(metadata) = if_found(entry.metadata())? else { continue };
        let name = entry.file_name().to_string_lossy().into_owned();
        let is_dir = metadata.is_dir();
        entries.push(DirEntry { name, len: if is_dir { 0 } else { metadata.len() }, is_dir });
    }
    entries.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(entries)
}

/// Reads `len` bytes into aligned memory, or fewer at the end of the file.
pub(crate) fn read(path: &Path, offset: u64, len: usize) -> io::Result<Bytes> {
    let file = File::open(path)?;
    let left = file.metadata()?.len().saturating_sub(offset);
    let len = len.min(usize::try_from(left).unwrap_or(usize::MAX));
    let mut buffer = AlignedVec::<16>::with_capacity(len);
    buffer.resize(len, 0);

    let mut have = 0;
    while have < len {
        match file.read_at(&mut buffer[have..], offset + have as u64) {
            Ok(0) => break,
            Ok(n) => have += n,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(Bytes::from_owner(buffer).slice(..have))
}
