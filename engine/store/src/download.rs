//! [`Download`]: the follower's side of a snapshot transfer that sends SSTables as files.
//!
//! The files are collected in the shard's *staging folder*, which survives both the transfer and a restart. They
//! are named by their checksums, so the next transfer pulls only what is still missing.
//!
//! ```text
//! store/in<shard>/<checksum>        a complete file, synced and verified
//! store/in<shard>/<checksum>.part   a prefix of a file; after a power failure it may contain anything
//! ```
//!
//! A folder is deleted when a snapshot is installed, when its replica is destroyed, or after an hour without use.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use floe_os::environment;
use floe_os::vfs::{DataPath, OpenOptions};
use floe_raft::{Bug, if_planted};
use floe_shard::{FilePlace, ShardId};
use parking_lot::Mutex;

use super::limiter::Limiter;
use super::manifest::{Content, Manifest, SummedFile};
use super::tree::check_whole;

const PREFIX: &str = "in";
pub(super) const UNUSED_MAX: Duration = Duration::from_secs(3600);

/// The staging folders of a node.
pub(super) struct Folders {
    dir: DataPath,
    /// For each folder, when it was last used and how many bytes its transfer still has to write.
    used: Mutex<BTreeMap<ShardId, (Instant, u64)>>,
}

impl Folders {
    /// Finds the staging folders that a previous run left in `dir`.
    pub(super) fn open(dir: &DataPath) -> io::Result<Arc<Self>> {
        let mut used = BTreeMap::new();
        for entry in dir.list()? {
            let shard = entry.file_name().to_str().and_then(|name| name.strip_prefix(PREFIX)?.parse().ok());
            used.extend(shard.map(|shard| (ShardId(shard), (environment::now(), 0))));
        }
        Ok(Arc::new(Self { dir: dir.clone(), used: used.into() }))
    }

    fn path(&self, shard: ShardId) -> DataPath {
        self.dir.join(format!("{PREFIX}{}", shard.0))
    }

    /// Forgets the folders that `goes` selects by shard and idle time, and returns their paths for the caller to
    /// delete.
    pub(super) fn take(&self, goes: impl Fn(ShardId, Duration) -> bool) -> Vec<DataPath> {
        let mut used = self.used.lock();
        used.extract_if(.., |shard, (at, _)| goes(*shard, environment::since(*at)))
            .map(|(it, _)| self.path(it))
            .collect()
    }

    /// Records how many bytes a transfer still has to write. Returns the total over all transfers.
    fn reserve(&self, shard: ShardId, bytes: u64) -> u64 {
        let mut used = self.used.lock();
        used.insert(shard, (environment::now(), bytes));
        used.values().map(|(_, bytes)| bytes).sum()
    }
}

/// One attempt to fill a staging folder.
pub(super) struct Download {
    folders: Arc<Folders>,
    limiter: Arc<Limiter>,
    shard: ShardId,
    pub(super) manifest: Manifest,
    lacking_bytes: u64,
    /// Whether the files from earlier attempts have been verified.
    has_checked: bool,
    /// The file that is being written.
    open: Option<SummedFile>,
}

impl Download {
    pub(super) fn new(
        folders: Arc<Folders>,
        limiter: Arc<Limiter>,
        shard: ShardId,
        manifest: Manifest,
    ) -> Self {
        Self { folders, limiter, shard, manifest, lacking_bytes: 0, has_checked: false, open: None }
    }

    pub(super) fn dir(&self) -> DataPath {
        self.folders.path(self.shard)
    }

    /// Returns the path of a file once it is complete.
    pub(super) fn path_of(&self, file: Content) -> DataPath {
        self.dir().join(format!("{:032x}", file.checksum))
    }

    fn part_of(&self, file: Content) -> DataPath {
        self.dir().join(format!("{:032x}.part", file.checksum))
    }

    /// Deletes staged files that are not in the manifest, and returns the resume position and length of each
    /// incomplete file. Fails if the disk has no room for what all running transfers still need.
    pub(super) fn lacking(&mut self) -> io::Result<Vec<(FilePlace, u64)>> {
        let wanted =
            BTreeSet::from_iter(self.manifest.files().flat_map(|it| [self.path_of(it), self.part_of(it)]));
        self.folders.reserve(self.shard, 0);
        if self.dir().is_file() {
            self.dir().remove_file()?;
        }
        self.dir().create_dir_all()?;
        for path in self.dir().list()? {
            if !wanted.contains(&path) {
                path.remove_all()?;
            }
        }

        if !std::mem::replace(&mut self.has_checked, true) {
            let whole =
                self.manifest.files().map(|it| (self.path_of(it), it.checksum)).filter(|it| it.0.exists());
            whole
                .filter(|(path, sum)| check_whole(path, *sum).is_err())
                .try_for_each(|it| it.0.remove_file())?;
        }

        let mut lacking = Vec::new();
        for (file, content) in self.manifest.files().enumerate().filter(|it| !self.path_of(it.1).exists()) {
            // A file is verified when its last byte arrives, so that byte is always pulled.
            let offset = self.part_of(content).stat().map_or(0, |part| part.len).min(content.len - 1);
            lacking.push((FilePlace { file, offset }, content.len));
        }

        // The unflushed rows count twice, because they are written again as an SSTable.
        self.lacking_bytes =
            lacking.iter().map(|(place, len)| len - place.offset).sum::<u64>() + self.manifest.unflushed.len;
        let needed = self.folders.reserve(self.shard, self.lacking_bytes);
        if !lacking.is_empty()
            && !self.limiter.has_room(&self.dir(), needed)?
            && !Bug::RoomNotChecked.is_planted()
        {
            let why =
                format!("the disk has no room for {} MiB of the leaders' tables: free some", needed >> 20);
            return Err(io::Error::new(io::ErrorKind::StorageFull, why));
        }
        Ok(lacking)
    }

    /// Writes the next chunk of what is [lacking](Self::lacking), under the same rate limit as other SSTable
    /// writes.
    pub(super) fn write(&mut self, place: FilePlace, bytes: &[u8]) -> io::Result<()> {
        let content = self.manifest.files().nth(place.file).expect("only what is lacking is pulled");
        let part = self.part_of(content);
        let mut open = self.open.take().map_or_else(|| resume(&part, place.offset), Ok)?;
        assert_eq!(open.len, place.offset, "chunks are staged in order");

        // After a failed sync, the page cache may hold bytes that no later sync will write, so the file is
        // discarded.
        let discard = |_: &io::Error| _ = part.remove_file();
        let step = self.limiter.transfer_step_bytes();
        for part in bytes.chunks(step as usize) {
            let steps_before = open.len / step;
            open.write(part)?;
            if open.len / step > steps_before {
                open.file.write_back(0).inspect_err(discard)?;
            }
            self.limiter.take(part.len() as u64);
        }

        self.lacking_bytes -= bytes.len() as u64;
        self.folders
            .used
            .lock()
            .entry(self.shard)
            .and_modify(|it| *it = (environment::now(), self.lacking_bytes));
        if open.len < content.len {
            self.open = Some(open);
            return Ok(());
        }

        // The file is complete. It gets its final name only after it has been verified and synced.
        if open.checksum() != content.checksum && !Bug::TableNotChecked.is_planted() {
            part.remove_file()?;
            return Err(io::Error::other(format!(
                "file {:032x} arrived damaged, and will be pulled again",
                content.checksum
            )));
        }
        if_planted!(Bug::DownloadNotSynced => return part.rename(&self.path_of(content)));
        open.file.sync_all().inspect_err(discard)?;
        part.rename(&self.path_of(content))
    }
}

fn resume(part: &DataPath, offset: u64) -> io::Result<SummedFile> {
    let file = part.open_with(OpenOptions::WRITE_OR_CREATE)?;
    file.set_len(offset)?;
    SummedFile::new(file, offset)
}

impl Drop for Download {
    fn drop(&mut self) {
        self.folders.used.lock().entry(self.shard).and_modify(|(_, bytes)| *bytes = 0);
    }
}
