//! [`ListFilePair`]: stores a tree's table list in two files that are overwritten in place.
//!
//! ```text
//! list.0, list.1   XXH3-128 of the rest, without the padding | the pair's identity u64 | sequence number u64
//!                  | length u64 | content | zeros
//! ```
//!
//! A change is written to one file and synced, and then copied to the other file without a sync. The next change
//! starts with that other file. A change therefore costs one sync, and corruption of a single file loses nothing. A
//! reader takes the valid file with the higher sequence number.
//!
//! For example, change 7 is synced to `list.0` and copied to `list.1`. Change 8 then overwrites `list.1` first. If
//! a power failure tears that write, `list.0` still durably holds change 7.
//!
//! Invariant: a file is overwritten only while the other one durably holds the last successful change.

use std::io::{self, Read, Write};
use std::time::Duration;

use bytes::{Buf, Bytes};
use floe_os::environment;
use floe_os::vfs::{DataPath, File, OpenOptions};
use floe_raft::if_planted;
use xxhash_rust::xxh3::xxh3_128;

use crate::error::{ErrorKind, StoreError};
use crate::tree::new_identity;
use crate::tree::verify;

/// Files are padded to a multiple of this size. Their length then rarely changes, so a sync does not have to wait
/// for the file system's journal.
const PAGE_BYTES: usize = 4096;
const READ_RETRIES: u32 = 3;
const RETRY_PAUSE: Duration = Duration::from_millis(100);

pub(super) struct ListFilePair {
    identity: u64,
    sequence: u64,
    /// The file that the next change is written to first.
    next: usize,
    /// Whether this process has synced the other file and the directory entries of both.
    is_other_file_durable: bool,
}

pub(super) fn path_of(dir: &DataPath, file: usize) -> DataPath {
    dir.join(format!("list.{file}"))
}

impl ListFilePair {
    pub(super) fn new() -> Self {
        Self { identity: new_identity(), sequence: 0, next: 0, is_other_file_durable: false }
    }

    /// Writes both files of a new tree, without syncing them.
    pub(super) fn write_initial_files(dir: &DataPath, content: &[u8]) -> io::Result<()> {
        let bytes = Self::new().encode(content);
        path_of(dir, 0).write(&bytes)?;
        path_of(dir, 1).write(&bytes)
    }

    /// Durably writes new content. After an error, a restart may find either this content or an earlier one.
    pub(super) fn write(&mut self, dir: &DataPath, content: &[u8]) -> io::Result<()> {
        let [first, second] = [self.next, 1 - self.next].map(|file| path_of(dir, file));
        self.is_other_file_durable &= first.exists();
        // The other file may exist only in the page cache, for example after a process crash. It must be durable
        // before `first` is overwritten.
        if !self.is_other_file_durable {
            second.open_with(OpenOptions::WRITE_OR_CREATE)?.sync_data()?;
        }

        self.sequence += 1;
        let bytes = self.encode(content);
        let file = overwrite(&first, &bytes)?;
        sync_content(&file)?;
        if !self.is_other_file_durable {
            sync_directory_entries(dir)?;
        }

        self.next = 1 - self.next;
        self.is_other_file_durable = second.exists();
        // The change is already durable, so an error here is ignored.
        _ = overwrite(&second, &bytes);
        Ok(())
    }

    fn encode(&self, content: &[u8]) -> Vec<u8> {
        let numbers = [self.identity, self.sequence, content.len() as u64].map(u64::to_le_bytes);
        let mut bytes = [&[0; 16], numbers.as_flattened(), content].concat();
        let checksum = xxh3_128(&bytes[16..]);
        bytes[..16].copy_from_slice(&checksum.to_le_bytes());
        bytes.resize(bytes.len().next_multiple_of(PAGE_BYTES), 0);
        bytes
    }
}

fn sync_content(file: &File) -> io::Result<()> {
    if_planted!(Bug::ListNotSynced => return Ok(()));
    file.sync_data()
}

fn sync_directory_entries(dir: &DataPath) -> io::Result<()> {
    if_planted!(Bug::ListNameNotSynced => return Ok(()));
    dir.sync()
}

fn overwrite(path: &DataPath, bytes: &[u8]) -> io::Result<File> {
    let mut file = path.open_with(OpenOptions::WRITE_OR_CREATE)?;
    file.write_all(bytes)?;
    if file.stat()?.len > 4 * bytes.len() as u64 {
        file.set_len(bytes.len() as u64)?;
    }
    Ok(file)
}

/// The result of reading a pair: the contents of the newer valid file.
pub(super) struct NewestCopy {
    pub(super) pair: ListFilePair,
    pub(super) content: Bytes,
    /// The other file's sequence number, or the error from reading it.
    other: Result<u64, StoreError>,
}

impl NewestCopy {
    pub(super) fn read(dir: &DataPath) -> Result<Self, StoreError> {
        let mut both = [0, 1].map(|file| read_with_retries(dir, file));
        // Errors sort first, so the second element is the newest readable file, if there is one.
        both.sort_by_key(|file| file.as_ref().ok().map(|(pair, _)| pair.sequence));
        match both {
            // The unreadable file may be the newer one, so a transient error must not fall back to the other.
            // Corruption and bad sectors do fall back, because they are what the copy is for.
            [Err(error), Ok(_)] if !matches!(error.kind(), ErrorKind::Corruption | ErrorKind::ReadFailed) => {
                Err(error)
            }
            [_, Err(error)] if !error.is_corruption() => Err(error),
            [Err(error), Err(_)] | [Ok(_), Err(error)] => Err(error),
            [Ok((older, _)), Ok((newer, _))] if older.identity != newer.identity => {
                Err(StoreError::corrupt_at(&path_of(dir, 0), 0, "it is the list of another tree")
                    .or_in(&path_of(dir, 1)))
            }
            [other, Ok((pair, content))] => {
                Ok(Self { pair, content, other: other.map(|(other, _)| other.sequence) })
            }
        }
    }

    /// Returns the error from reading the other file, if there was one.
    pub(super) fn invalid_copy(&self) -> Option<&StoreError> {
        self.other.as_ref().err()
    }

    /// If the two files differ, syncs the newer one and copies it over the other.
    pub(super) fn repair_other_copy(&self, dir: &DataPath) -> io::Result<()> {
        if self.other == Ok(self.pair.sequence) || dir.is_read_only() {
            return Ok(());
        }
        path_of(dir, 1 - self.pair.next).sync()?;
        // Errors are ignored, because the disk may be full and the newer file is already durable.
        _ = overwrite(&path_of(dir, self.pair.next), &self.pair.encode(&self.content))
            .and_then(|file| file.sync_data());
        dir.sync()
    }
}

/// Retries after `EIO`, so that a transient error does not make the older file win.
fn read_with_retries(dir: &DataPath, file: usize) -> Result<(ListFilePair, Bytes), StoreError> {
    for _ in 0..READ_RETRIES {
        match read_one(dir, file) {
            Err(error) if error.kind() == ErrorKind::ReadFailed => environment::sleep(RETRY_PAUSE),
            read => return read,
        }
    }
    read_one(dir, file)
}

fn read_one(dir: &DataPath, file: usize) -> Result<(ListFilePair, Bytes), StoreError> {
    let path = path_of(dir, file);
    let decode = |bytes: Bytes| {
        let mut header = bytes.get(..40)?;
        let checksum = header.get_u128_le();
        let [identity, sequence, len] = [(); 3].map(|()| header.get_u64_le());
        let summed = bytes.get(16..(len as usize).checked_add(40)?)?;
        if xxh3_128(summed) != checksum {
            return None;
        }
        Some((
            ListFilePair { identity, sequence, next: 1 - file, is_other_file_durable: false },
            bytes.slice_ref(&summed[24..]),
        ))
    };
    let wrong = || io::Error::new(io::ErrorKind::InvalidData, "it has the wrong checksum");
    let mut bytes = Vec::with_capacity(2 * PAGE_BYTES);
    let read = verify::open(&path)?.read_to_end(&mut bytes);
    read.and_then(|_| decode(bytes.into()).ok_or_else(wrong)).map_err(StoreError::reading(&path, 0))
}
