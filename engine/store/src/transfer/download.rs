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
use floe_os::vfs::{DataPath, OpenOptions, if_found};
use floe_raft::if_planted;
use floe_shard::{FilePosition, ShardId};
use parking_lot::Mutex;

use super::manifest::{ChecksummedFile, Content, Manifest};
use crate::limiter::RateLimiter;
use crate::tree::check_file_checksum;

const PREFIX: &str = "in";
pub(crate) const UNUSED_MAX: Duration = Duration::from_secs(3600);

/// The staging folders of a node.
pub(crate) struct StagingFolders {
    dir: DataPath,
    usage_by_shard: Mutex<BTreeMap<ShardId, FolderUsage>>,
}

struct FolderUsage {
    last_used_at: Instant,
    /// How many bytes the folder's transfer still has to write.
    reserved_bytes: u64,
    /// Whether the complete files were verified in an earlier attempt. The transfer of a large shard can take many
    /// attempts, and would make no progress if each of them read all files again.
    is_verified: bool,
}

impl FolderUsage {
    fn new() -> Self {
        Self { last_used_at: environment::now(), reserved_bytes: 0, is_verified: false }
    }

    fn reserve(&mut self, bytes: u64) {
        self.last_used_at = environment::now();
        self.reserved_bytes = bytes;
    }
}

impl StagingFolders {
    /// Finds the staging folders that a previous run left in `dir`.
    pub(crate) fn open(dir: &DataPath) -> io::Result<Arc<Self>> {
        let mut usage_by_shard = BTreeMap::new();
        for entry in dir.list()? {
            let shard = entry.file_name().to_str().and_then(|name| name.strip_prefix(PREFIX)?.parse().ok());
            if let Some(shard) = shard {
                usage_by_shard.insert(ShardId(shard), FolderUsage::new());
            }
        }
        Ok(Arc::new(Self { dir: dir.clone(), usage_by_shard: usage_by_shard.into() }))
    }

    fn path(&self, shard: ShardId) -> DataPath {
        self.dir.join(format!("{PREFIX}{}", shard.0))
    }

    /// Forgets the folders that `should_remove` selects by shard and idle time, and returns their paths for the caller
    /// to delete.
    pub(crate) fn take(&self, should_remove: impl Fn(ShardId, Duration) -> bool) -> Vec<DataPath> {
        let mut usage_by_shard = self.usage_by_shard.lock();
        usage_by_shard
            .extract_if(.., |shard, usage| should_remove(*shard, environment::since(usage.last_used_at)))
            .map(|(shard, _)| self.path(shard))
            .collect()
    }

    /// Records how many bytes a transfer still has to write. Returns the total over all transfers.
    fn reserve(&self, shard: ShardId, bytes: u64) -> u64 {
        let mut usage_by_shard = self.usage_by_shard.lock();
        usage_by_shard.entry(shard).or_insert_with(FolderUsage::new).reserve(bytes);
        usage_by_shard.values().map(|usage| usage.reserved_bytes).sum()
    }

    /// Records whether the folder's complete files are known to be intact, and returns the previous value.
    fn replace_verified(&self, shard: ShardId, is_verified: bool) -> bool {
        let mut usage_by_shard = self.usage_by_shard.lock();
        usage_by_shard
            .get_mut(&shard)
            .is_some_and(|usage| std::mem::replace(&mut usage.is_verified, is_verified))
    }
}

/// One attempt to fill a staging folder.
pub(crate) struct Download {
    folders: Arc<StagingFolders>,
    limiter: Arc<RateLimiter>,
    shard: ShardId,
    pub(crate) manifest: Manifest,
    missing_bytes: u64,
    /// The file that is being written.
    open: Option<ChecksummedFile>,
}

impl Download {
    pub(crate) fn new(
        folders: Arc<StagingFolders>,
        limiter: Arc<RateLimiter>,
        shard: ShardId,
        manifest: Manifest,
    ) -> Self {
        Self { folders, limiter, shard, manifest, missing_bytes: 0, open: None }
    }

    pub(crate) fn dir(&self) -> DataPath {
        self.folders.path(self.shard)
    }

    /// Returns the path of a file once it is complete.
    pub(crate) fn path_of(&self, file: Content) -> DataPath {
        self.dir().join(format!("{:032x}", file.checksum))
    }

    fn partial_path_of(&self, file: Content) -> DataPath {
        self.dir().join(format!("{:032x}.part", file.checksum))
    }

    /// Deletes staged files that are not in the manifest, and returns the resume position and length of each
    /// incomplete file. Fails if the disk has no room for what all running transfers still need.
    pub(crate) fn missing_parts(&mut self) -> io::Result<Vec<(FilePosition, u64)>> {
        let wanted = BTreeSet::from_iter(
            self.manifest.files().flat_map(|file| [self.path_of(file), self.partial_path_of(file)]),
        );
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

        if !self.folders.replace_verified(self.shard, false) {
            self.remove_corrupt_files()?;
        }

        let mut missing_parts = Vec::new();
        for (file, content) in self.manifest.files().enumerate() {
            if self.path_of(content).exists() {
                continue;
            }
            let offset = self.resume_offset(content)?;
            missing_parts.push((FilePosition { file, offset }, content.len));
        }

        // If nothing is missing, the files are about to be opened. Should that fail, the next attempt verifies them.
        self.folders.replace_verified(self.shard, !missing_parts.is_empty());

        // The unflushed rows count twice, because they are written again as an SSTable.
        self.missing_bytes = missing_parts.iter().map(|(place, len)| len - place.offset).sum::<u64>()
            + self.manifest.unflushed.len;
        let needed = self.folders.reserve(self.shard, self.missing_bytes);
        if missing_parts.is_empty() || self.limiter.has_room(&self.dir(), needed)? {
            return Ok(missing_parts);
        }
        if_planted!(Bug::RoomNotChecked => return Ok(missing_parts));
        let message = format!(
            "the disk has no room for {} MiB of the leaders' SSTables; free some space",
            needed >> 20
        );
        Err(io::Error::new(io::ErrorKind::StorageFull, message))
    }

    /// Returns how many bytes of an incomplete file can be kept.
    ///
    /// A partial file of full length is deleted, and never written to. A power failure may have undone its rename after
    /// it was linked into a tree, in which case it is a live SSTable.
    fn resume_offset(&self, content: Content) -> io::Result<u64> {
        let part = self.partial_path_of(content);
        match if_found(part.stat())? {
            Some(stat) if stat.len < content.len => Ok(stat.len),
            Some(_) => part.remove_file().map(|()| 0),
            None => Ok(0),
        }
    }

    /// Verifies the complete files from earlier attempts, and deletes those that are corrupt.
    fn remove_corrupt_files(&self) -> io::Result<()> {
        for content in self.manifest.files() {
            let path = self.path_of(content);
            if path.exists() && check_file_checksum(&path, content.checksum).is_err() {
                path.remove_file()?;
            }
        }
        Ok(())
    }

    /// Writes the next chunk of the [missing parts](Self::missing_parts), under the same rate limit as other SSTable
    /// writes.
    pub(crate) fn write(&mut self, place: FilePosition, bytes: &[u8]) -> io::Result<()> {
        let content = self.manifest.files().nth(place.file).expect("only files in the manifest are pulled");
        let part = self.partial_path_of(content);
        let mut open = match self.open.take() {
            Some(open) => open,
            None => resume(&part, place.offset)?,
        };
        assert_eq!(open.len, place.offset, "chunks are staged in order");

        // After a failed sync, the page cache may hold bytes that no later sync will write, so the file is
        // discarded.
        let discard = |_: &io::Error| _ = part.remove_file();
        let step = self.limiter.transfer_step_bytes();
        for piece in bytes.chunks(step as usize) {
            let steps_before = open.len / step;
            open.write(piece)?;
            if open.len / step > steps_before {
                open.file.write_back(0).inspect_err(discard)?;
            }
            self.limiter.acquire(piece.len() as u64);
        }

        self.missing_bytes -= bytes.len() as u64;
        if let Some(usage) = self.folders.usage_by_shard.lock().get_mut(&self.shard) {
            usage.reserve(self.missing_bytes);
        }
        if open.len < content.len {
            self.open = Some(open);
            return Ok(());
        }

        // The file is complete. It gets its final name only after it has been verified and synced.
        let mut is_corrupt = open.checksum() != content.checksum;
        if_planted!(Bug::TableNotChecked if is_corrupt => is_corrupt = false);
        if is_corrupt {
            part.remove_file()?;
            return Err(io::Error::other(format!(
                "file {:032x} arrived corrupt, and will be pulled again",
                content.checksum
            )));
        }
        open.file.sync_all().inspect_err(discard)?;
        part.rename(&self.path_of(content))
    }
}

fn resume(part: &DataPath, offset: u64) -> io::Result<ChecksummedFile> {
    let file = part.open_with(OpenOptions::WRITE_OR_CREATE)?;
    file.set_len(offset)?;
    ChecksummedFile::new(file, offset)
}

impl Drop for Download {
    fn drop(&mut self) {
        if let Some(usage) = self.folders.usage_by_shard.lock().get_mut(&self.shard) {
            usage.reserved_bytes = 0;
        }
    }
}
