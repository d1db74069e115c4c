//! Checks a tree's files, and says where they are damaged.

use std::fmt::{self, Display};
use std::fs::File;
use std::io;
use std::path::Path;

use xxhash_rust::xxh3::xxh3_128;

use super::failure;
use super::files::read_at;
use crate::format::block::{HEAD_BYTES, Head};
use crate::format::metadata::Metadata;
use crate::format::{Place, sections};
use crate::manifest::SummedFile;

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
    pub(super) fn of(path: &Path, offset: u64, error: &io::Error) -> Self {
        match error.kind() {
            _ if !is_damage(error) => Self { text: failure(path, error), is_damage: false },
            io::ErrorKind::NotFound => {
                Self { text: format!("{} is missing", path.display()), is_damage: true }
            }
            io::ErrorKind::UnexpectedEof => Self::at(path, offset, "the file ends too early"),
            _ => Self::at(path, offset, error),
        }
    }

    /// For `map_err`.
    pub(super) fn reading(path: &Path, offset: u64) -> impl Fn(io::Error) -> Self + Copy {
        move |error| Self::of(path, offset, &error)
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
pub(super) fn is_damage(error: &io::Error) -> bool {
    use io::ErrorKind::{InvalidData, IsADirectory, NotADirectory, NotFound, UnexpectedEof};
    matches!(error.kind(), InvalidData | IsADirectory | NotADirectory | NotFound | UnexpectedEof)
        || matches!(error.raw_os_error(), Some(libc::EIO | libc::EBADMSG | libc::EUCLEAN))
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
    pub(super) fn read(file: &File, path: &'a Path) -> Result<Self, Flaw> {
        let read = |place: Place| read_at(file, place).map_err(Flaw::reading(path, place.offset));
        let end =
            file.metadata().map_err(Flaw::reading(path, 0))?.len().saturating_sub(sections::TRAILER_BYTES);
        let (place, checksum) =
            sections::contents_by(&read(Place { offset: end, len: sections::TRAILER_BYTES })?, end)
                .ok_or_else(|| Flaw::at(path, end, "its trailer isn't there, so it may be cut short"))?;
        let sections = Self { path, contents: read(place)?, offset: place.offset };
        if xxh3_128(&sections.contents) == checksum { Ok(sections) } else { Err(sections.flaw()) }
    }

    fn flaw(&self) -> Flaw {
        Flaw::at(self.path, self.offset, "its list of sections isn't what was written")
    }

    pub(super) fn find(&self, name: &str) -> Option<Place> {
        sections::find(&self.contents, name).filter(|place| place.end() <= self.offset)
    }

    pub(super) fn need(&self, name: &str) -> Result<Place, Flaw> {
        self.find(name).ok_or_else(|| self.flaw())
    }

    pub(super) fn metadata(&self, file: &File) -> Result<Metadata, Flaw> {
        let place = self.need("meta")?;
        read_at(file, place)
            .and_then(|bytes| Metadata::decode(&bytes))
            .map_err(Flaw::reading(self.path, place.offset))
    }
}

pub(super) fn identity(path: &Path) -> Result<u64, Flaw> {
    let file = open(path)?;
    Ok(Sections::read(&file, path)?.metadata(&file)?.summary.identity)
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
    let (mut offset, end) = (0, Sections::read(&file, path)?.need("table_version")?.offset);
    while offset < end {
        offset = check_block(&file, offset).map_err(Flaw::reading(path, offset))?;
    }
    identity(path).map(drop)
}

/// Returns where the block ends.
fn check_block(file: &File, offset: u64) -> io::Result<u64> {
    let head = Head::read(&read_at(file, Place { offset, len: HEAD_BYTES as u64 })?)?;
    let content = Place { offset: offset + HEAD_BYTES as u64, len: head.len as u64 };
    head.content(&read_at(file, content)?).map(|_| content.end())
}
