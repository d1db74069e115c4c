//! [`Manifest`] describes the contents of a backup. It is a text file with tab-separated columns, in which keys are
//! escaped as in an export:
//!
//! ```text
//! floe backup 2
//! backup     id  start  end
//! moment     seconds since 1970                                 *
//! splitting  split size  split load  merge after                *
//! pin        start  end  may split  replication  labels...
//! leader     label                                              * of the pin before it
//! ttl        start  end  nanoseconds                            *
//! automatic  key                                                * a boundary that the cluster made automatically
//! shard      shard  start  end  log index  node  checkpoint     the n-th of these is in the n-th file
//! file       rows  bytes  CRC-64/NVME  highest version *        one for each shard, in their order
//! end        CRC-64/NVME of all before this line
//! ```
//!
//! The starred lines and columns do not exist in format 1, which is only read. That format stores the snapshot's time
//! in a separate file named `moment`.
//!
//! While the backup is running, the manifest is named `unfinished` and lacks the `end` line. A `file` line is
//! appended for each file once it is durable. A directory that contains a file named `manifest` therefore holds a
//! complete backup.

use super::BackupError;
use super::files::{self, read_if_found};
use floe_core::key_text::{escape, unescape};
use floe_core::op::HeldView;
use floe_core::placement::{Policy, RangePin};
use floe_os::sys::crc64;
use floe_shard::KeyRange;
use std::collections::BTreeSet;
use std::fs::{self, OpenOptions};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

const HEAD: &str = "floe backup ";
pub(super) const MANIFEST: &str = "manifest";
const UNFINISHED: &str = "unfinished";
const SNAPSHOT_TIME_FILE: &str = "moment";
/// The temporary file that is renamed to one of the three above.
pub(super) const TEMPORARY_MANIFEST: &str = "manifest.new";

/// The backup formats. The discriminant is the format's number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Format {
    /// Uncompressed. It is no longer written.
    Plain = 1,
    Compressed = 2,
}

impl Format {
    const ALL: [Self; 2] = [Self::Plain, Self::Compressed];

    fn of(text: &[u8]) -> Option<Self> {
        Self::ALL.into_iter().find(|format| text.starts_with(format.head().as_bytes()))
    }

    fn head(self) -> String {
        format!("{HEAD}{}\n", self as u8)
    }

    fn name_of(self, number: usize) -> String {
        format!("{number:06}.{}", if self == Self::Plain { "tsv" } else { "rows.zst" })
    }
}

/// The settings that control automatic splits and merges (see [`Policy`]).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Splitting {
    pub(super) split_bytes: u64,
    pub(super) split_load: u32,
    pub(super) merge_after_seconds: u32,
}

impl Splitting {
    pub(super) fn of(policy: &Policy) -> Self {
        let Policy { mut split_bytes, split_load, merge_after_seconds, .. } = *policy;
        // An automatic size is recorded as the default, because its current value only reflects the amount of data.
        if policy.has_automatic_split_size() {
            split_bytes = Policy::new(policy.balance, policy.replication).split_bytes;
        }
        Self { split_bytes, split_load, merge_after_seconds }
    }
}

/// A summary of one file of rows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct FileSummary {
    pub(super) rows: u64,
    pub(super) bytes: u64,
    pub(super) checksum: u64,
    /// The highest version among the rows, or 0 in format 1.
    pub(super) version_max: u64,
}

/// Describes the contents of a backup.
#[derive(Debug, PartialEq, Eq)]
pub struct Manifest {
    pub(super) format: Format,
    pub(super) dir: PathBuf,
    pub(super) id: u128,
    pub(super) range: KeyRange,
    /// The time just before the snapshot was requested, in seconds since the Unix epoch.
    pub(super) taken_at: Option<u64>,
    pub(super) splitting: Option<Splitting>,
    pub(super) pins: Vec<RangePin>,
    pub(super) ttls: Vec<(KeyRange, Duration)>,
    pub(super) automatic: BTreeSet<Vec<u8>>,
    /// The checkpoints, with their spans clipped to `range`.
    pub(super) shards: Vec<HeldView>,
    pub(super) files: Vec<FileSummary>,
}

impl Manifest {
    pub(super) fn new(dir: &Path, id: u128, range: KeyRange) -> Self {
        Self {
            format: Format::Compressed,
            dir: dir.into(),
            id,
            range,
            taken_at: None,
            splitting: None,
            pins: Vec::new(),
            ttls: Vec::new(),
            automatic: BTreeSet::new(),
            shards: Vec::new(),
            files: Vec::new(),
        }
    }

    pub(super) fn path_of(&self, file: usize) -> PathBuf {
        self.dir.join(self.format.name_of(file + 1))
    }

    /// Reads and verifies the manifest of a complete backup.
    pub(super) fn read(dir: &Path) -> Result<Self, BackupError> {
        let path = dir.join(MANIFEST);
        let Some(text) = read_if_found(&path)? else {
            let why = if dir.join(UNFINISHED).exists() {
                "has an unfinished backup: run that backup again to resume it"
            } else {
                "is not a backup: it has no `manifest` file"
            };
            return Err(BackupError::Directory { dir: dir.into(), why });
        };

        let (body, last) = text.split_at(text.len().saturating_sub(last_line(b"").len()));
        if last != last_line(body).as_bytes() {
            let why = if text.ends_with(b"\r\n") {
                "its line endings were converted to CR LF, for example by a copy in text mode"
            } else {
                "its checksum is wrong"
            };
            return Err(BackupError::Damaged { path, why: why.into() });
        }

        check_format(dir, body)?;
        let whole = Self::parse(dir, body).filter(|manifest| manifest.files.len() == manifest.shards.len());
        whole
            .ok_or(BackupError::Damaged { path, why: "its contents are malformed".into() })?
            .with_snapshot_time()
    }

    /// Reads the manifest of an interrupted backup, if there is one. If the manifest or one of its files is
    /// corrupt, that file's path is returned too.
    pub(super) fn read_unfinished(dir: &Path) -> Result<Option<(Self, Option<PathBuf>)>, BackupError> {
        let path = dir.join(UNFINISHED);
        let Some(text) = read_if_found(&path)? else { return Ok(None) };
        check_format(dir, &text)?;
        // Ignore a last line without a newline, because a crash may have torn it.
        let lines =
            Vec::from_iter(text.split_inclusive(|byte| *byte == b'\n').filter(|line| line.ends_with(b"\n")));
        let Some(manifest) = Self::parse(dir, &lines.concat()) else {
            // If even the first two lines are invalid, there is no evidence that the directory's files belong to a
            // backup.
            return Ok(lines
                .get(..2)
                .and_then(|first| Self::parse(dir, &first.concat()))
                .map(|manifest| (manifest, Some(path))));
        };

        // A backup in format 1 cannot be continued, so it starts over.
        if manifest.format == Format::Plain {
            return Ok(Some((manifest, Some(path))));
        }

        for (path, contents) in (0..).map(|file| manifest.path_of(file)).zip(&manifest.files) {
            let found = files::if_found(path.metadata()).map_err(BackupError::file(&path))?;
            if found.is_none_or(|found| found.len() != contents.bytes) {
                return Ok(Some((manifest, Some(path))));
            }
        }
        Ok(Some((manifest, None)))
    }

    fn with_snapshot_time(mut self) -> Result<Self, BackupError> {
        if self.format == Format::Plain {
            let text = read_if_found(&self.dir.join(SNAPSHOT_TIME_FILE))?;
            self.taken_at = text.and_then(|text| str::from_utf8(&text).ok()?.trim().parse().ok());
        }
        Ok(self)
    }

    /// Parses a manifest without its final checksum line.
    pub fn parse(dir: &Path, text: &[u8]) -> Option<Self> {
        let key = |text: &str| unescape(text.as_bytes()).ok();
        let range = |start, end| Some(KeyRange { start: key(start)?.into(), end: key(end)?.into() });
        let number = |text: &str| text.parse::<u64>().ok();
        let mut lines =
            str::from_utf8(text).ok()?.lines().skip(1).map(|line| Vec::from_iter(line.split('\t')));
        let ["backup", id, start, end] = lines.next()?[..] else { return None };
        let mut manifest = Self::new(dir, u128::from_str_radix(id, 16).ok()?, range(start, end)?);
        manifest.format = Format::of(text)?;
        for line in lines {
            match line[..] {
                ["moment" | "splitting" | "automatic" | "leader" | "ttl", ..]
                    if manifest.format == Format::Plain =>
                {
                    return None;
                }
                ["moment", seconds] => manifest.taken_at = Some(number(seconds)?),
                ["splitting", bytes, load, seconds] => {
                    manifest.splitting = Some(Splitting {
                        split_bytes: number(bytes)?,
                        split_load: load.parse().ok()?,
                        merge_after_seconds: seconds.parse().ok()?,
                    });
                }
                ["leader", label] => {
                    manifest.pins.last_mut()?.leader = Some(String::from_utf8(key(label)?).ok()?)
                }
                ["ttl", start, end, ns] => {
                    manifest.ttls.push((range(start, end)?, Duration::from_nanos(number(ns)?)))
                }
                ["automatic", boundary] => _ = manifest.automatic.insert(key(boundary)?),
                ["pin", start, end, may_split, replication, ref labels @ ..] => {
                    let mut pin = RangePin::range(key(start)?, key(end)?);
                    pin.may_split = may_split.parse().ok()?;
                    pin.replication = Some(replication.parse().ok()?).filter(|voters| *voters > 0);
                    pin.labels = labels
                        .iter()
                        .map(|label| String::from_utf8(key(label)?).ok())
                        .collect::<Option<_>>()?;
                    manifest.pins.push(pin);
                }
                ["shard", shard, start, end, index, node, view] => manifest.shards.push(HeldView {
                    shard: number(shard)?,
                    span: range(start, end)?.into(),
                    index: number(index)?,
                    node: number(node)?,
                    number: number(view)?,
                }),
                ["file", rows, bytes, checksum, ref rest @ ..]
                    if manifest.files.len() < manifest.shards.len() =>
                {
                    manifest.files.push(FileSummary {
                        rows: number(rows)?,
                        bytes: number(bytes)?,
                        checksum: u64::from_str_radix(checksum, 16).ok()?,
                        version_max: match (manifest.format, rest) {
                            (Format::Plain, []) => 0,
                            (Format::Compressed, [version]) => number(version)?,
                            _ => return None,
                        },
                    });
                }
                _ => return None,
            }
        }
        (manifest.shards.is_empty() || manifest.shards_cover_range()).then_some(manifest)
    }

    /// Whether the shards cover `range` exactly, in order and without gaps or overlaps.
    fn shards_cover_range(&self) -> bool {
        // The next key to cover, or `None` once the end of the key space is reached.
        let mut next_key = Some(self.range.start.clone());
        for shard in &self.shards {
            let range = shard.span.to_range();
            let is_empty = !range.contains(&range.start);
            if is_empty || next_key.as_ref() != Some(&range.start) {
                return false;
            }
            next_key = if range.end.is_empty() { None } else { Some(range.end) };
        }
        next_key.unwrap_or_default() == self.range.end
    }

    /// The inverse of [`Manifest::parse`].
    pub fn text(&self) -> String {
        let range = |start: &[u8], end: &[u8]| format!("{}\t{}", escape(start), escape(end));
        let mut text = format!(
            "{}backup\t{:x}\t{}\n",
            self.format.head(),
            self.id,
            range(&self.range.start, &self.range.end)
        );
        if let Some(seconds) = self.taken_at {
            text += &format!("moment\t{seconds}\n");
        }
        if let Some(Splitting { split_bytes, split_load, merge_after_seconds }) = self.splitting {
            text += &format!("splitting\t{split_bytes}\t{split_load}\t{merge_after_seconds}\n");
        }
        for RangePin { start, end, may_split, replication, labels, leader, .. } in &self.pins {
            let labels =
                String::from_iter(labels.iter().map(|label| format!("\t{}", escape(label.as_bytes()))));
            text +=
                &format!("pin\t{}\t{may_split}\t{}{labels}\n", range(start, end), replication.unwrap_or(0));
            if let Some(label) = leader {
                text += &format!("leader\t{}\n", escape(label.as_bytes()));
            }
        }
        for (keys, ttl) in &self.ttls {
            text += &format!("ttl\t{}\t{}\n", range(&keys.start, &keys.end), ttl.as_nanos());
        }
        text.extend(self.automatic.iter().map(|key| format!("automatic\t{}\n", escape(key))));
        for HeldView { shard, span, index, node, number } in &self.shards {
            let KeyRange { start, end } = span.to_range();
            text += &format!("shard\t{shard}\t{}\t{index}\t{node}\t{number}\n", range(&start, &end));
        }
        text.extend(self.files.iter().map(Self::file_line));
        text
    }

    fn file_line(FileSummary { rows, bytes, checksum, version_max }: &FileSummary) -> String {
        format!("file\t{rows}\t{bytes}\t{checksum:016x}\t{version_max}\n")
    }

    pub(super) fn save_unfinished(&self) -> Result<(), BackupError> {
        self.replace(UNFINISHED, &self.text())
    }

    /// Discards the snapshot. The manifest is reset before the files are removed, so that it never lists a missing
    /// file.
    pub(super) fn restart(&mut self) -> Result<(), BackupError> {
        *self = Self::new(&self.dir, self.id, self.range.clone());
        self.save_unfinished()?;
        let has_rows = |name: &str| {
            let number = name.split_once('.').and_then(|(number, _)| number.parse().ok());
            number.is_some_and(|number| Format::ALL.iter().any(|format| format.name_of(number) == name))
        };
        for name in files::names_in(&self.dir)?
            .into_iter()
            .filter(|name| name == SNAPSHOT_TIME_FILE || has_rows(name))
        {
            let path = self.dir.join(name);
            fs::remove_file(&path).map_err(BackupError::file(&path))?;
        }
        Ok(())
    }

    /// Records that the next files are durable. The directory is synced first, so that their names are durable too.
    pub(super) fn add_files(&mut self, contents: Vec<FileSummary>) -> Result<(), BackupError> {
        let path = self.dir.join(UNFINISHED);
        let appended = files::sync_dir(&self.dir).and_then(|()| {
            let mut file = OpenOptions::new().append(true).open(&path)?;
            file.write_all(String::from_iter(contents.iter().map(Self::file_line)).as_bytes())?;
            file.sync_all()
        });
        appended.map_err(BackupError::file(&path))?;
        self.files.extend(contents);
        Ok(())
    }

    pub(super) fn finish(&self) -> Result<(), BackupError> {
        // A file named `manifest` promises a complete backup.
        assert_eq!(self.files.len(), self.shards.len(), "a complete backup has one file for each shard");
        let text = self.text();
        let unfinished = self.dir.join(UNFINISHED);
        self.replace(MANIFEST, &format!("{text}{}", last_line(text.as_bytes())))?;
        fs::remove_file(&unfinished).map_err(BackupError::file(&unfinished))
    }

    fn replace(&self, name: &str, text: &str) -> Result<(), BackupError> {
        let draft = self.dir.join(TEMPORARY_MANIFEST);
        let path = self.dir.join(name);
        let replaced = files::create(&draft).and_then(|mut file| {
            file.write_all(text.as_bytes())?;
            file.sync_all()?;
            fs::rename(&draft, &path)?;
            files::sync_dir(&self.dir)
        });
        replaced.map_err(BackupError::file(&path))
    }
}

fn last_line(body: &[u8]) -> String {
    format!("end\t{:016x}\n", crc64(body))
}

fn check_format(dir: &Path, text: &[u8]) -> Result<(), BackupError> {
    if text.starts_with(HEAD.as_bytes()) && Format::of(text).is_none() {
        let why = "has a backup from a newer release: use that release";
        return Err(BackupError::Directory { dir: dir.into(), why });
    }
    Ok(())
}
