//! Checks a tree's files without lsm-tree's readers. Those name no file, never compare the checksums of whole files,
//! and allocate as much as a damaged count says.
//!
//! ```text
//! a list,     sections | "TOC!" | count u32 | count x { offset u64, length u64, name's length u16, name }
//! a table     | "SFA!" 1 0 | XXH3-128 from "TOC!" on | offset of "TOC!" u64 | its length u64
//! ```

use std::fmt::{self, Display};
use std::fs::File;
use std::io::{self, BufReader, Read, Seek, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;

use bytes::{Buf, BufMut};
use lsm_tree::CompressionType;
use lsm_tree::checksum::ChecksummedWriter;
use lsm_tree::coding::Decode;
use lsm_tree::table::block::{BlockType, Header};
use lsm_tree::table::{Block, DataBlock};

use super::files::Place;
use super::{NEWEST, failure};
use crate::manifest::SummedFile;

const TRAILER_MAGIC: &[u8] = b"SFA!\x01\0";
const TRAILER_BYTES: u64 = 38;
/// Far more than the sections of any file take to list.
const CONTENTS_BYTES_MAX: u64 = 4096;

/// Why a file can't be used.
#[derive(Debug)]
pub(crate) struct Flaw {
    text: String,
    /// The file is to blame, and not a lack of descriptors or memory.
    pub(super) is_damage: bool,
}

impl Flaw {
    /// A read that may not wait has failed. It is made again, so nobody sees this.
    pub(super) const OUT_OF_REACH: Self = Self { text: String::new(), is_damage: false };

    /// The file that has led to this one may be to blame instead.
    pub(super) fn or_in(self, path: &Path) -> Self {
        Self { text: format!("{self}, or else {} is damaged", path.display()), ..self }
    }

    pub(super) fn at(path: &Path, offset: u64, what: impl Display) -> Self {
        Self { text: format!("{} is damaged at offset {offset}: {what}", path.display()), is_damage: true }
    }

    /// A read at `offset` has failed.
    pub(super) fn of(path: &Path, offset: u64, error: &lsm_tree::Error) -> Self {
        match error {
            _ if !is_damage(error) => Self { text: failure(path, error), is_damage: false },
            lsm_tree::Error::Io(error) => match error.kind() {
                io::ErrorKind::NotFound => {
                    Self { text: format!("{} is missing", path.display()), is_damage: true }
                }
                io::ErrorKind::UnexpectedEof => Self::at(path, offset, "the file ends too early"),
                _ => Self::at(path, offset, error),
            },
            _ => Self::at(path, offset, "the block there isn't what was written"),
        }
    }

    /// For `map_err`.
    pub(super) fn reading(path: &Path, offset: u64) -> impl Fn(io::Error) -> Self + Copy {
        move |error| Self::of(path, offset, &error.into())
    }

    pub(super) fn foreign(path: &Path) -> Self {
        Self::at(path, 0, "it isn't the table that was written under this name")
    }
}

impl Display for Flaw {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl std::error::Error for Flaw {}

impl From<Flaw> for String {
    fn from(flaw: Flaw) -> Self {
        flaw.text
    }
}

/// Whether a read that fails so blames the file.
pub(super) fn is_damage(error: &lsm_tree::Error) -> bool {
    use io::ErrorKind::{InvalidData, IsADirectory, NotADirectory, NotFound, UnexpectedEof};
    let lsm_tree::Error::Io(error) = error else { return true };
    matches!(error.kind(), InvalidData | IsADirectory | NotADirectory | NotFound | UnexpectedEof)
        || matches!(error.raw_os_error(), Some(libc::EIO | libc::EBADMSG | libc::EUCLEAN))
}

pub(super) fn checksum_of(bytes: &[u8]) -> u128 {
    let mut sum = ChecksummedWriter::new(io::sink());
    sum.write_all(bytes).expect("a sink takes everything");
    sum.checksum().into_u128()
}

/// An I/O error at this point says nothing about the file: the whole disk may be away for a moment.
pub(super) fn open(path: &Path) -> Result<File, Flaw> {
    File::open(path).map_err(|error| match error.raw_os_error() {
        Some(libc::EIO) => Flaw { text: format!("{}: {error}", path.display()), is_damage: false },
        _ => Flaw::reading(path, 0)(error),
    })
}

/// The sections of a file.
pub(super) struct Sections<'a> {
    path: &'a Path,
    /// From "TOC!" on, and where that lies.
    contents: Vec<u8>,
    offset: u64,
}

impl<'a> Sections<'a> {
    /// A file with these sections.
    pub(super) fn encode(sections: &[(&str, &[u8])]) -> Vec<u8> {
        let (mut file, mut contents) = (Vec::new(), b"TOC!".to_vec());
        contents.put_u32_le(sections.len() as u32);
        for (name, bytes) in sections {
            contents.put_u64_le(file.len() as u64);
            contents.put_u64_le(bytes.len() as u64);
            contents.put_u16_le(name.len() as u16);
            contents.put_slice(name.as_bytes());
            file.put_slice(bytes);
        }
        let place = [file.len(), contents.len()].map(|it| (it as u64).to_le_bytes());
        [&file, &contents, TRAILER_MAGIC, &checksum_of(&contents).to_le_bytes(), place.as_flattened()]
            .concat()
    }

    pub(super) fn read(file: &File, path: &'a Path) -> Result<Self, Flaw> {
        let end = file.metadata().map_err(Flaw::reading(path, 0))?.len().saturating_sub(TRAILER_BYTES);
        let mut trailer = [0; TRAILER_BYTES as usize];
        file.read_exact_at(&mut trailer, end).map_err(Flaw::reading(path, end))?;
        let (checksum, offset) = ((&trailer[6..]).get_u128_le(), (&trailer[22..]).get_u64_le());
        let len = end
            .checked_sub(offset)
            .filter(|&len| len <= CONTENTS_BYTES_MAX && trailer.starts_with(TRAILER_MAGIC));
        let len =
            len.ok_or_else(|| Flaw::at(path, end, "its trailer isn't there, so it may be cut short"))?;
        let contents = Place { offset, len }.read(file).map_err(Flaw::reading(path, offset))?;
        let sections = Self { path, contents, offset };
        if checksum_of(&sections.contents) == checksum { Ok(sections) } else { Err(sections.flaw()) }
    }

    fn flaw(&self) -> Flaw {
        Flaw::at(self.path, self.offset, "its list of sections isn't what was written")
    }

    pub(super) fn find(&self, name: &str) -> Option<Place> {
        let mut entries = self.contents.get(8..)?;
        loop {
            let (offset, len) = (entries.try_get_u64_le().ok()?, entries.try_get_u64_le().ok()?);
            let name_len = usize::from(entries.try_get_u16_le().ok()?);
            if entries.split_off(..name_len)? == name.as_bytes() {
                return (offset.checked_add(len)? <= self.offset).then_some(Place { offset, len });
            }
        }
    }

    pub(super) fn need(&self, name: &str) -> Result<Place, Flaw> {
        self.find(name).ok_or_else(|| self.flaw())
    }

    /// A table's block of metadata.
    pub(super) fn metadata(&self, file: &File) -> Result<DataBlock, Flaw> {
        let place = self.need("meta")?;
        let block = place.read(file).map_err(Into::into).and_then(|bytes| metadata_in(&bytes));
        block.map_err(|error| Flaw::of(self.path, place.offset, &error))
    }
}

pub(super) fn metadata_in(mut bytes: &[u8]) -> lsm_tree::Result<DataBlock> {
    match Header::decode_from(&mut { bytes })?.block_type {
        BlockType::Meta => Block::from_reader(&mut bytes, CompressionType::None).map(DataBlock::new),
        _ => Err(lsm_tree::Error::InvalidHeader("metadata")),
    }
}

/// A table's *identity*: the nanosecond at which it was written.
pub(super) fn identity_in(metadata: &DataBlock) -> Option<u64> {
    (&metadata.point_read(b"created_at", NEWEST)?.value[..]).try_get_u64_le().ok()
}

pub(super) fn identity(path: &Path) -> Result<u64, Flaw> {
    let file = open(path)?;
    identity_in(&Sections::read(&file, path)?.metadata(&file)?).ok_or_else(|| Flaw::foreign(path))
}

/// Reads a whole table, and compares it with the checksum in its tree's list.
pub(crate) fn check_whole(path: &Path, checksum: u128) -> Result<(), Flaw> {
    let file = open(path)?;
    match file.metadata().and_then(|it| SummedFile::new(file, it.len())) {
        Ok(summed) if summed.checksum() == checksum => Ok(()),
        read => {
            check_blocks(path)?;
            Err(read.map_or_else(Flaw::reading(path, 0), |_| Flaw::foreign(path)))
        }
    }
}

/// Finds a table's first bad block. The blocks follow each other, up to the section with the format's version.
pub(super) fn check_blocks(path: &Path) -> Result<(), Flaw> {
    let file = open(path)?;
    let (end, mut blocks) =
        (Sections::read(&file, path)?.need("table_version")?.offset, BufReader::new(&file));
    while let offset = blocks.stream_position().map_err(Flaw::reading(path, 0))?
        && offset < end
    {
        check_block(&mut blocks).map_err(|error| Flaw::of(path, offset, &error))?;
    }
    identity(path).map(drop)
}

fn check_block(blocks: &mut impl Read) -> lsm_tree::Result<()> {
    let (header, mut sum) = (Header::decode_from(blocks)?, ChecksummedWriter::new(io::sink()));
    io::copy(&mut blocks.take(header.data_length.into()), &mut sum)?;
    let (got, expected) = (sum.checksum(), header.checksum);
    if got == expected { Ok(()) } else { Err(lsm_tree::Error::ChecksumMismatch { got, expected }) }
}
