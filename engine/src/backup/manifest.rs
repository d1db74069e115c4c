//! [`Manifest`]: what a backup consists of. It is text, with tabs between the columns, and keys escaped as in an
//! export.
//!
//! ```text
//! floe backup 1
//! backup  id  start  end
//! pin     start  end  may split  replication  labels...
//! shard   shard  start  end  log index  node  checkpoint     the n-th of these is in the file <n>.tsv
//! file    rows  bytes  CRC-64/NVME                           one for each shard, in their order
//! end     CRC-64/NVME of all before this line
//! ```
//!
//! While the backup runs the file is called `unfinished`. It lacks the last line, and gets a line for each file that is
//! durable. So a directory with a `manifest` has a whole backup.

use super::BackupError;
use crate::control::transaction::HeldView;
use crate::key_text::{escape, unescape};
use crate::meta::RangePin;
use crate::sys::crc64;
use floe_shard::KeyRange;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

const HEAD: &str = "floe backup 1\n";
pub(super) const MANIFEST: &str = "manifest";
const UNFINISHED: &str = "unfinished";
/// A file that is about to be one of the two.
pub(super) const DRAFT: &str = "manifest.new";

/// What a file of rows holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Contents {
    pub(super) rows: u64,
    pub(super) bytes: u64,
    pub(super) checksum: u64,
}

pub(super) struct Manifest {
    pub(super) dir: PathBuf,
    pub(super) id: u128,
    pub(super) range: KeyRange,
    pub(super) pins: Vec<RangePin>,
    /// The checkpoints, each with its keys within `range`.
    pub(super) shards: Vec<HeldView>,
    pub(super) files: Vec<Contents>,
}

impl Manifest {
    pub(super) fn new(dir: &Path, id: u128, range: KeyRange) -> Self {
        Self { dir: dir.into(), id, range, pins: Vec::new(), shards: Vec::new(), files: Vec::new() }
    }

    pub(super) fn path_of(&self, file: usize) -> PathBuf {
        self.dir.join(format!("{:06}.tsv", file + 1))
    }

    /// That of a whole backup.
    pub(super) fn read(dir: &Path) -> Result<Self, BackupError> {
        let path = dir.join(MANIFEST);
        let Some(text) = read_if_there(&path)? else {
            let why = match dir.join(UNFINISHED).exists() {
                true => "has an unfinished backup: run that backup again, and it goes on",
                false => "is no backup: it has no file `manifest`",
            };
            return Err(BackupError::Directory { dir: dir.into(), why });
        };
        let (body, last) = text.split_at(text.len().saturating_sub(last_line(b"").len()));
        if last != last_line(body).as_bytes() {
            return Err(BackupError::Damaged { path, why: "its checksum is wrong".into() });
        }
        if !body.starts_with(HEAD.as_bytes()) {
            return Err(BackupError::Directory {
                dir: dir.into(),
                why: "has a backup of a later release: use that release",
            });
        }
        Self::parse(dir, body).filter(|it| it.files.len() == it.shards.len()).ok_or_else(|| senseless(path))
    }

    /// That of a backup which was cut off, if there is one. A crash may have torn its last line.
    pub(super) fn read_unfinished(dir: &Path) -> Result<Option<Self>, BackupError> {
        let path = dir.join(UNFINISHED);
        let Some(text) = read_if_there(&path)? else { return Ok(None) };
        let whole = text.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1);
        Self::parse(dir, &text[..whole]).map(Some).ok_or_else(|| senseless(path))
    }

    fn parse(dir: &Path, text: &[u8]) -> Option<Self> {
        let key = |text: &str| unescape(text.as_bytes()).ok();
        let range = |start, end| Some(KeyRange { start: key(start)?.into(), end: key(end)?.into() });
        let number = |text: &str| text.parse::<u64>().ok();
        let mut lines =
            str::from_utf8(text).ok()?.strip_prefix(HEAD)?.lines().map(|it| Vec::from_iter(it.split('\t')));
        let ["backup", id, start, end] = lines.next()?[..] else { return None };
        let mut it = Self::new(dir, u128::from_str_radix(id, 16).ok()?, range(start, end)?);
        for line in lines {
            match line[..] {
                ["pin", start, end, may_split, replication, ref labels @ ..] => it.pins.push(RangePin {
                    may_split: may_split.parse().ok()?,
                    replication: Some(replication.parse().ok()?).filter(|voters| *voters > 0),
                    labels: labels
                        .iter()
                        .map(|it| String::from_utf8(key(it)?).ok())
                        .collect::<Option<_>>()?,
                    ..RangePin::range(key(start)?, key(end)?)
                }),
                ["shard", shard, start, end, index, node, view] => it.shards.push(HeldView {
                    shard: number(shard)?,
                    span: range(start, end)?.into(),
                    index: number(index)?,
                    node: number(node)?,
                    number: number(view)?,
                }),
                ["file", rows, bytes, checksum] if it.files.len() < it.shards.len() => {
                    it.files.push(Contents {
                        rows: number(rows)?,
                        bytes: number(bytes)?,
                        checksum: u64::from_str_radix(checksum, 16).ok()?,
                    });
                }
                _ => return None,
            }
        }
        Some(it)
    }

    fn text(&self) -> String {
        let range = |start: &[u8], end: &[u8]| format!("{}\t{}", escape(start), escape(end));
        let mut text =
            format!("{HEAD}backup\t{:x}\t{}\n", self.id, range(&self.range.start, &self.range.end));
        for RangePin { start, end, may_split, replication, labels } in &self.pins {
            let labels =
                String::from_iter(labels.iter().map(|label| format!("\t{}", escape(label.as_bytes()))));
            text +=
                &format!("pin\t{}\t{may_split}\t{}{labels}\n", range(start, end), replication.unwrap_or(0));
        }
        for HeldView { shard, span, index, node, number } in &self.shards {
            let KeyRange { start, end } = span.to_range();
            text += &format!("shard\t{shard}\t{}\t{index}\t{node}\t{number}\n", range(&start, &end));
        }
        text.extend(self.files.iter().map(file_line));
        text
    }

    pub(super) fn save_unfinished(&self) -> Result<(), BackupError> {
        self.replace(UNFINISHED, &self.text())
    }

    /// Notes that the next file is durable.
    pub(super) fn add_file(&mut self, contents: Contents) -> Result<(), BackupError> {
        let path = self.dir.join(UNFINISHED);
        let appended = File::open(&self.dir).and_then(|dir| dir.sync_all()).and_then(|()| {
            let mut file = OpenOptions::new().append(true).open(&path)?;
            file.write_all(file_line(&contents).as_bytes())?;
            file.sync_all()
        });
        appended.map(|()| self.files.push(contents)).map_err(BackupError::file(&path))
    }

    pub(super) fn finish(&self) -> Result<(), BackupError> {
        let (text, unfinished) = (self.text(), self.dir.join(UNFINISHED));
        self.replace(MANIFEST, &format!("{text}{}", last_line(text.as_bytes())))?;
        fs::remove_file(&unfinished).map_err(BackupError::file(&unfinished))
    }

    fn replace(&self, name: &str, text: &str) -> Result<(), BackupError> {
        let (draft, path) = (self.dir.join(DRAFT), self.dir.join(name));
        let replaced = File::create(&draft).and_then(|mut file| {
            file.write_all(text.as_bytes())?;
            file.sync_all()?;
            fs::rename(&draft, &path)?;
            File::open(&self.dir)?.sync_all()
        });
        replaced.map_err(BackupError::file(&path))
    }
}

fn file_line(Contents { rows, bytes, checksum }: &Contents) -> String {
    format!("file\t{rows}\t{bytes}\t{checksum:016x}\n")
}

fn last_line(body: &[u8]) -> String {
    format!("end\t{:016x}\n", crc64(body))
}

fn senseless(path: PathBuf) -> BackupError {
    BackupError::Damaged { path, why: "its lines make no sense".into() }
}

fn read_if_there(path: &Path) -> Result<Option<Vec<u8>>, BackupError> {
    match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        read => read.map(Some).map_err(BackupError::file(path)),
    }
}
