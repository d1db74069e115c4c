//! Checks a tree's files without lsm-tree's readers. Those name no file, never compare the checksums of whole files,
//! and allocate as much as a damaged count says.
//!
//! ```text
//! current     number u64 | XXH3-128 of the file v<number> | 0 u8
//! v<number>,  sections | "TOC!" | count u32 | count x { offset u64, length u64, name's length u16, name }
//! a table     | "SFA!" 1 0 | XXH3-128 from "TOC!" on | offset of "TOC!" u64 | its length u64
//! "tables"    levels u8 x { runs u8 x { tables u32 x { number u64, 0 u8, XXH3-128 of the file, u64 } } }
//! ```

use std::fmt::{self, Display};
use std::fs::{self, File};
use std::io::{self, BufReader, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;

use bytes::Buf;
use lsm_tree::CompressionType;
use lsm_tree::checksum::ChecksummedWriter;
use lsm_tree::table::block::BlockType;
use lsm_tree::table::{Block, DataBlock};

use super::{CURRENT, NEWEST, failure};
use crate::manifest::SummedFile;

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

fn checksum_of(bytes: &[u8]) -> u128 {
    let mut sum = ChecksummedWriter::new(io::sink());
    sum.write_all(bytes).expect("a sink takes everything");
    sum.checksum().into_u128()
}

/// What `current` holds while this list is the newest.
pub(crate) fn current_for(number: u64, list: &[u8]) -> Vec<u8> {
    [&number.to_le_bytes()[..], &checksum_of(list).to_le_bytes(), &[0]].concat()
}

/// The number and the bytes of the list that `current` names.
pub(super) fn read_list(dir: &Path) -> Result<(u64, Vec<u8>), Flaw> {
    let path = dir.join(CURRENT);
    let current = fs::read(&path).map_err(Flaw::reading(&path, 0))?;
    let number =
        (&current[..]).try_get_u64_le().map_err(|_| Flaw::at(&path, 0, "the file ends too early"))?;
    let or_current =
        |flaw: Flaw| Flaw { text: format!("{flaw}, or else {} is damaged", path.display()), ..flaw };
    let named = dir.join(format!("v{number}"));
    let list = fs::read(&named).map_err(Flaw::reading(&named, 0)).map_err(or_current)?;
    if current_for(number, &list) != current {
        return Err(or_current(Flaw::at(&named, 0, "it has the wrong checksum")));
    }
    Ok((number, list))
}

/// The number and the checksum of each table of a tree.
pub(super) fn listed_tables(dir: &Path) -> Result<Vec<(u64, u128)>, Flaw> {
    let (number, list) = read_list(dir)?;
    let path = dir.join(format!("v{number}"));
    let offset = section(&open(&path)?, &path, b"tables")?;
    list.get(offset as usize..)
        .and_then(parse_tables)
        .ok_or_else(|| Flaw::at(&path, offset, "it lists no tables"))
}

/// The numbers of the tables that the tree in `dir` lists. `None` = its list can't be read.
pub fn tables_of_tree(dir: &Path) -> Option<Vec<u64>> {
    Some(listed_tables(dir).ok()?.into_iter().map(|(number, _)| number).collect())
}

fn parse_tables(mut bytes: &[u8]) -> Option<Vec<(u64, u128)>> {
    let mut tables = Vec::new();
    for _level in 0..bytes.try_get_u8().ok()? {
        for _run in 0..bytes.try_get_u8().ok()? {
            for _ in 0..bytes.try_get_u32_le().ok()? {
                let table = bytes.split_off(..33)?;
                tables.push(((&table[..8]).get_u64_le(), (&table[9..]).get_u128_le()));
            }
        }
    }
    Some(tables)
}

/// An I/O error at this point says nothing about the file: the whole disk may be away for a moment.
pub(super) fn open(path: &Path) -> Result<File, Flaw> {
    File::open(path).map_err(|error| match error.raw_os_error() {
        Some(libc::EIO) => Flaw { text: format!("{}: {error}", path.display()), is_damage: false },
        _ => Flaw::reading(path, 0)(error),
    })
}

/// Where a section begins.
fn section(file: &File, path: &Path, name: &[u8]) -> Result<u64, Flaw> {
    let end = file.metadata().map_err(Flaw::reading(path, 0))?.len().saturating_sub(TRAILER_BYTES);
    let mut trailer = [0; TRAILER_BYTES as usize];
    file.read_exact_at(&mut trailer, end).map_err(Flaw::reading(path, end))?;
    let (checksum, start) = ((&trailer[6..]).get_u128_le(), (&trailer[22..]).get_u64_le());
    let len =
        end.checked_sub(start).filter(|&len| len <= CONTENTS_BYTES_MAX && trailer.starts_with(b"SFA!\x01\0"));
    let len = len.ok_or_else(|| Flaw::at(path, end, "its trailer isn't there, so it may be cut short"))?;
    let mut contents = vec![0; len as usize];
    file.read_exact_at(&mut contents, start).map_err(Flaw::reading(path, start))?;
    let find = |mut entries: &[u8]| loop {
        let (offset, _) = (entries.try_get_u64_le().ok()?, entries.try_get_u64_le().ok()?);
        let name_len = usize::from(entries.try_get_u16_le().ok()?);
        if entries.split_off(..name_len)? == name {
            return Some(offset);
        }
    };
    let found = contents.get(8..).filter(|_| checksum_of(&contents) == checksum).and_then(find);
    found.ok_or_else(|| Flaw::at(path, start, "its list of sections isn't what was written"))
}

/// A table's *identity*: the nanosecond at which it was written. It moves the file's cursor.
pub(super) fn identity(mut file: &File, path: &Path) -> Result<u64, Flaw> {
    let offset = section(file, path, b"meta")?;
    file.seek(SeekFrom::Start(offset)).map_err(Flaw::reading(path, offset))?;
    let block = Block::from_reader(&mut BufReader::new(file), CompressionType::None);
    identity_in(block.map_err(|error| Flaw::of(path, offset, &error))?).ok_or_else(|| Flaw::foreign(path))
}

/// The identity in a table's block of metadata.
pub(super) fn identity_in(block: Block) -> Option<u64> {
    let block = (block.header.block_type == BlockType::Meta).then(|| DataBlock::new(block))?;
    (&block.point_read(b"created_at", NEWEST)?.value[..]).try_get_u64_le().ok()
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
    let (end, mut blocks) = (section(&file, path, b"table_version")?, BufReader::new(&file));
    while let offset = blocks.stream_position().map_err(Flaw::reading(path, 0))?
        && offset < end
    {
        Block::from_reader(&mut blocks, CompressionType::None)
            .map_err(|error| Flaw::of(path, offset, &error))?;
    }
    identity(&file, path).map(drop)
}
