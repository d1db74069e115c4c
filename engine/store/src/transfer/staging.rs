//! Stages a snapshot from the leader in a separate tree before it is installed.
//!
//! Background jobs write each part as it arrives, without a memtable. Installing the snapshot then only swaps
//! trees, so it neither stalls the core nor uses the write buffer. There are two kinds of snapshot:
//!
//! - **Rows** are buffered up to [`BATCH_BYTES`] and ingested together. The batches cover disjoint key ranges, so
//!   they form one run. The last batch includes the snapshot's header, without which the tree cannot be restored.
//! - **A manifest** lists SSTables, which a `Download` fetches and which are then linked into the tree. The
//!   leader's unflushed rows arrive with them and are flushed on top.
//!
//! The staged tree is kept only if the store installs it. Otherwise it is deleted as soon as neither the store nor
//! a job holds it, so an abandoned transfer leaves no tree behind. After a crash, the next startup deletes it
//! because no snapshot refers to it.

use super::download::Download;
use super::manifest::{MANIFEST_BYTES_MAX, MANIFEST_MAGIC, Manifest};
use super::unflushed::UnflushedFile;
use crate::error::StoreError;
use crate::flush::snapshot_body;
use crate::snapshot_format::RowReader;
use crate::stores::{Stores, TreeHandle};
use crate::tree::{FlushRecord, RunWriter};
use bytes::Bytes;
use floe_os::environment;
use floe_os::vfs::DataPath;
use floe_raft::if_planted;
use floe_shard::{DumpHead, FilePosition, Job, JobDone, KeyRange, Stage, encode_snapshot};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// How many bytes of rows are ingested together. Each batch costs a few syncs.
const BATCH_BYTES: usize = 16 << 20;
/// Extra capacity for the part that brings a batch above [`BATCH_BYTES`].
const PART_BYTES_MAX: usize = 4 << 20;

/// A tree that no WAL record refers to yet.
pub(crate) struct StagedTree {
    stores: Arc<Stores>,
    tree_handle: Arc<TreeHandle>,
    /// The directory of the replica's current tree, under which I/O errors are recorded.
    replica_dir: DataPath,
    is_kept: AtomicBool,
}

impl StagedTree {
    /// Creates an empty tree that is meant to replace `current`.
    pub(crate) fn new(stores: &Arc<Stores>, current: &TreeHandle) -> Arc<Self> {
        let tree_handle = stores.new_tree_handle();
        let replica_dir = stores.path(current.number());
        let stores = stores.clone();
        Arc::new(Self { stores, tree_handle, replica_dir, is_kept: AtomicBool::new(false) })
    }

    /// Turns a step of the staging into a job. An I/O error counts against the replica, because the staged tree is
    /// deleted after any error, and an operator would otherwise see only a move that never ends.
    fn job(
        self: &Arc<Self>,
        step: impl FnOnce(&Self) -> Result<JobDone, StoreError> + Send + 'static,
    ) -> Job {
        let this = self.clone();
        Box::new(move || {
            Ok(step(&this).inspect_err(|error| this.stores.record_io_error(&this.replica_dir, error))?)
        })
    }

    pub(crate) fn tree_handle(&self) -> &Arc<TreeHandle> {
        &self.tree_handle
    }

    /// Passes ownership of the tree to the store, so that dropping `self` no longer deletes it.
    pub(crate) fn keep(&self) -> Arc<TreeHandle> {
        self.is_kept.store(true, Ordering::Relaxed);
        self.tree_handle.clone()
    }

    /// Builds the tree from a complete download. Returns the snapshot body that refers to it.
    fn assemble(&self, download: &Download, head: &DumpHead) -> Result<Bytes, StoreError> {
        let tree = self.tree_handle.assemble(&self.stores, download)?;
        let matches_offer = tree
            .tables()
            .flushed
            .as_ref()
            .is_some_and(|flushed| flushed.shard == head.shard.0 && flushed.index <= head.mark.index);
        if !matches_offer {
            return Err(StoreError::other(
                "the leader's SSTables do not match the state that it has offered",
            ));
        }

        let path = download.path_of(download.manifest.unflushed);
        let unflushed = UnflushedFile::open(&path).map_err(|error| StoreError::io(&path, &error))?;
        let body = snapshot_body(unflushed.hash, &self.tree_handle);
        // The flush trims the SSTables to the range in this header, because they may contain rows from the other
        // half of a split.
        let mut head = head.clone();
        if_planted!(Bug::ForeignRowsReceived => head.descriptor.range = KeyRange::all());
        unflushed.flush(tree, FlushRecord::new(&head, encode_snapshot(&head, &body)))?;
        Ok(body)
    }

    /// Ingests the buffered rows. `head` is given with the last batch.
    fn ingest(&self, rows: &mut RowReader, head: Option<FlushRecord>) -> Result<(), StoreError> {
        let tree = self.tree_handle.tree_or_new(&self.stores)?;
        let write = |out: &mut RunWriter| rows.read(|key, version, value| out.put(key, version, value));
        tree.ingest(write, head)
    }
}

impl Drop for StagedTree {
    fn drop(&mut self) {
        if !self.is_kept.load(Ordering::Relaxed) {
            self.stores.remove(self.tree_handle.clone());
        }
    }
}

/// The part of a snapshot's body that has arrived.
enum ReceivedBody {
    /// Either too few bytes to tell the snapshot's kind, or the bytes of a manifest.
    Unread(Vec<u8>),
    /// Rows that have not been ingested yet.
    Rows(RowReader),
    /// A manifest's download, and the parts of its files that are still missing.
    Tables(Box<Download>, Vec<(FilePosition, u64)>),
}

impl ReceivedBody {
    fn add(&mut self, part: &[u8]) -> Result<(), StoreError> {
        match self {
            Self::Rows(rows) => return rows.add(part),
            Self::Unread(bytes) if bytes.len() < MANIFEST_BYTES_MAX => {
                bytes.extend_from_slice(part);
                if bytes.first_chunk().is_some_and(|magic| magic != MANIFEST_MAGIC) {
                    let mut rows = RowReader::with_capacity(BATCH_BYTES + PART_BYTES_MAX);
                    rows.add(bytes)?;
                    *self = Self::Rows(rows);
                }
            }
            _ => return Err(StoreError::other("the leader's manifest is too long")),
        }
        Ok(())
    }

    /// Makes the tree durable and returns the snapshot body that refers to it. Returns `None` if files are still
    /// missing, in which case the caller pulls them and calls this again.
    fn finish(&mut self, tree: &StagedTree, head: &DumpHead) -> Result<Option<Bytes>, StoreError> {
        match self {
            Self::Unread(bytes) => {
                let manifest = Manifest::decode(bytes).ok_or_else(|| {
                    StoreError::other("the snapshot ends within its header, or is not a manifest")
                })?;
                *self = Self::Tables(tree.stores.download(head.shard, manifest).into(), Vec::new());
                self.finish(tree, head)
            }
            Self::Rows(rows) => {
                // The hash is in the snapshot's header, so it is known before the last row is read.
                let body = snapshot_body(rows.hash()?, tree.tree_handle());
                tree.ingest(rows, Some(FlushRecord::new(head, encode_snapshot(head, &body))))?;
                rows.finish()?;
                Ok(Some(body))
            }
            Self::Tables(download, missing_parts) => {
                *missing_parts =
                    download.missing_parts().map_err(|error| StoreError::io(&download.dir(), &error))?;
                if !missing_parts.is_empty() {
                    return Ok(None);
                }
                tree.assemble(download, head).map(Some)
            }
        }
    }
}

/// Writes an incoming snapshot into a staged tree.
pub(crate) struct Staging {
    tree: Arc<StagedTree>,
    /// This lock is uncontended: only one job runs at a time, and the core takes it only between jobs.
    body: Arc<Mutex<ReceivedBody>>,
    batch_bytes: usize,
}

impl Staging {
    pub(crate) fn new(tree: Arc<StagedTree>) -> Self {
        let batch_bytes = environment::limit(BATCH_BYTES as u64) as usize;
        Self { tree, body: Arc::new(Mutex::new(ReceivedBody::Unread(Vec::new()))), batch_bytes }
    }

    #[cfg(test)]
    pub(crate) fn in_batches_of(mut self, bytes: usize) -> Self {
        self.batch_bytes = bytes;
        self
    }
}

impl Stage for Staging {
    fn take(&mut self, part: Bytes) -> Job {
        let body = self.body.clone();
        let batch_bytes = self.batch_bytes;
        self.tree.job(move |tree| {
            let mut body = body.lock();
            body.add(&part)?;
            if let ReceivedBody::Rows(rows) = &mut *body
                && rows.buffered_bytes() >= batch_bytes
            {
                tree.ingest(rows, None)?;
            }
            Ok(JobDone::Done)
        })
    }

    fn finish(&mut self, head: &DumpHead) -> Job {
        let body = self.body.clone();
        let head = head.clone();
        self.tree.job(move |tree| {
            let Some(staged_body) = body.lock().finish(tree, &head)? else { return Ok(JobDone::Done) };
            tree.stores.compact(tree.tree_handle());
            Ok(JobDone::Staged(staged_body))
        })
    }

    fn take_missing(&mut self) -> Vec<(FilePosition, u64)> {
        if let ReceivedBody::Tables(_, missing_parts) = &mut *self.body.lock() {
            std::mem::take(missing_parts)
        } else {
            Vec::new()
        }
    }

    fn take_file_chunks(&mut self, chunks: Vec<(FilePosition, Bytes)>) -> Job {
        let body = self.body.clone();
        self.tree.job(move |_| {
            let ReceivedBody::Tables(download, _) = &mut *body.lock() else {
                unreachable!("files are pulled only for a manifest")
            };
            for (place, bytes) in chunks {
                download.write(place, &bytes).map_err(|error| StoreError::io(&download.dir(), &error))?;
            }
            Ok(JobDone::Done)
        })
    }
}
