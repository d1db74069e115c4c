//! [`Manifest`]: the body of a snapshot whose SSTables are sent to a follower as files. It lists the files to pull,
//! and is never the snapshot that a replica's log is based on.
//!
//! ```text
//! magic "FLOETAB1" | rkyv archive of `Manifest`
//! ```
//!
//! A manifest identifies files by number instead of by name, so a peer cannot make a follower write outside its own
//! directories. The module is public for the sake of its fuzz target.

use crate::format::FileSpan;
use crate::tree::read_at;
use floe_os::vfs::File;
use floe_shard::archive::{decode_with_magic, encode_with_magic};
use std::io;

use rkyv::{Archive, Deserialize, Serialize};
use xxhash_rust::xxh3::Xxh3Default;

pub(crate) const MANIFEST_MAGIC: &[u8; 8] = b"FLOETAB1";
/// Enough for 200,000 SSTables.
pub(crate) const MANIFEST_BYTES_MAX: usize = 16 << 20;
const READ_BYTES: u64 = 256 << 10;

/// The files of a transfer.
#[derive(Archive, Serialize, Deserialize, Debug, PartialEq, Eq)]
pub struct Manifest {
    pub tree: TreeVersion,
    /// The file with the rows that are not in the SSTables yet (`unflushed.rs`).
    pub unflushed: Content,
}

/// One version of a tree.
#[derive(Archive, Serialize, Deserialize, Debug, PartialEq, Eq)]
pub struct TreeVersion {
    /// The number and the contents of the tree's table list (`tree/list.rs`).
    pub list: (u64, Vec<u8>),
    /// The SSTables, oldest first, because those are the most likely to still exist if an interrupted transfer
    /// resumes.
    pub tables: Vec<TableFile>,
}

#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct TableFile {
    pub number: u64,
    pub content: Content,
}

/// Identifies a file by its contents.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct Content {
    pub len: u64,
    /// The XXH3 checksum of the whole file, computed when it was written.
    pub checksum: u128,
}

impl Manifest {
    /// Iterates over the files in transfer order: the SSTables, and then the unflushed rows.
    pub fn files(&self) -> impl Iterator<Item = Content> {
        self.tree.tables.iter().map(|table| table.content).chain([self.unflushed])
    }

    pub fn encode(&self) -> Vec<u8> {
        encode_with_magic(MANIFEST_MAGIC, self).into()
    }

    /// Returns `None` if the bytes are not a manifest, or if a file is empty or has 1 TiB or more.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let manifest: Self = decode_with_magic(MANIFEST_MAGIC, bytes)?;
        let has_valid_lengths = manifest.files().all(|file| (1..1 << 40).contains(&file.len));
        has_valid_lengths.then_some(manifest)
    }
}

/// A file that is read or written sequentially, with a running checksum of the bytes so far.
pub(crate) struct ChecksummedFile {
    pub(crate) file: File,
    /// How many bytes the checksum covers.
    pub(crate) len: u64,
    sum: Xxh3Default,
}

impl ChecksummedFile {
    /// Reads the first `len` bytes to initialize the checksum.
    pub(crate) fn new(file: File, len: u64) -> io::Result<Self> {
        let mut summed = Self { file, len: 0, sum: Xxh3Default::new() };
        while summed.len < len {
            summed.read(READ_BYTES.min(len - summed.len) as usize)?;
        }
        Ok(summed)
    }

    /// Reads the next bytes.
    pub(crate) fn read(&mut self, len: usize) -> io::Result<Vec<u8>> {
        let bytes = read_at(&self.file, FileSpan { offset: self.len, len: len as u64 })?;
        self.add(&bytes);
        Ok(bytes)
    }

    /// Writes the next bytes.
    pub(crate) fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all_at(bytes, self.len)?;
        self.add(bytes);
        Ok(())
    }

    fn add(&mut self, bytes: &[u8]) {
        self.len += bytes.len() as u64;
        self.sum.update(bytes);
    }

    pub(crate) fn checksum(&self) -> u128 {
        self.sum.digest128()
    }
}
