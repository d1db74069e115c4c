//! [`Manifest`]: the body of a snapshot whose tables travel as they are. It is never the base of a log.
//!
//! ```text
//! magic "FLOETAB1" | rkyv archive of `Manifest`
//! ```
//!
//! It has numbers and no names, so no peer can make a follower write outside of its own folders. It is public for
//! its fuzz target.

use crate::format::Place;
use crate::tree::read_at;
use floe_shard::archive::{pack_behind, unpack_behind};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use rkyv::{Archive, Deserialize, Serialize};
use xxhash_rust::xxh3::Xxh3Default;

pub(super) const MANIFEST_MAGIC: &[u8; 8] = b"FLOETAB1";
/// Enough for 200,000 tables.
pub(super) const MANIFEST_BYTES_MAX: usize = 16 << 20;
const READ_BYTES: u64 = 256 << 10;

/// The files of a transfer.
#[derive(Archive, Serialize, Deserialize, Debug, PartialEq, Eq)]
pub struct Manifest {
    pub tree: TreeVersion,
    /// The rows that the tables lack (`unflushed.rs`).
    pub unflushed: Content,
}

/// One version of a tree.
#[derive(Archive, Serialize, Deserialize, Debug, PartialEq, Eq)]
pub struct TreeVersion {
    /// The number and the content of its list of tables (`tree/list.rs`).
    pub list: (u64, Vec<u8>),
    /// The oldest come first, since they are the likeliest to outlast a break.
    pub tables: Vec<TableFile>,
}

#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct TableFile {
    pub number: u64,
    pub content: Content,
}

/// What tells a file from all others.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct Content {
    pub len: u64,
    /// XXH3 of the whole file, from when it was written.
    pub checksum: u128,
}

impl Manifest {
    /// The tables, and then the unflushed rows.
    pub fn files(&self) -> impl Iterator<Item = Content> {
        self.tree.tables.iter().map(|table| table.content).chain([self.unflushed])
    }

    pub fn encode(&self) -> Vec<u8> {
        pack_behind(MANIFEST_MAGIC, self).into()
    }

    pub fn decode(bytes: &[u8]) -> Option<Self> {
        unpack_behind(MANIFEST_MAGIC, bytes)
            .filter(|it: &Self| it.files().all(|file| (1..1 << 40).contains(&file.len)))
    }
}

/// An open table, with the checksum of its first bytes.
pub(super) struct SummedFile {
    pub(super) file: File,
    /// How many bytes the checksum covers.
    pub(super) len: u64,
    sum: Xxh3Default,
}

impl SummedFile {
    /// Reads the first `len` bytes.
    pub(super) fn new(file: File, len: u64) -> io::Result<Self> {
        let mut summed = Self { file, len: 0, sum: Xxh3Default::new() };
        while summed.len < len {
            summed.read(READ_BYTES.min(len - summed.len) as usize)?;
        }
        Ok(summed)
    }

    /// Reads the next bytes.
    pub(super) fn read(&mut self, len: usize) -> io::Result<Vec<u8>> {
        read_at(&self.file, Place { offset: self.len, len: len as u64 }).inspect(|bytes| self.add(bytes))
    }

    /// Writes the next bytes.
    pub(super) fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all_at(bytes, self.len).map(|()| self.add(bytes))
    }

    fn add(&mut self, bytes: &[u8]) {
        self.len += bytes.len() as u64;
        self.sum.update(bytes);
    }

    pub(super) fn checksum(&self) -> u128 {
        self.sum.digest128()
    }
}
