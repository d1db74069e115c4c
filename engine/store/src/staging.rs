//! A whole snapshot from a leader goes into a tree of its own before it is installed: on a background thread, part by
//! part as it comes, without a memtable. So installing it takes the core no time, and no memory that writes need.
//!
//! A snapshot has rows, or a manifest of tables. Those come by a `Download`, and are then linked into the tree. The
//! leader's unflushed rows come with them, and are flushed on top.
//!
//! Rows are collected up to [`BATCH_BYTES`] and then ingested together; the tables of all batches are disjoint, so they
//! form one run. The last batch brings the head along: until then the tree can't be opened.
//!
//! The tree is kept only once the store has swapped it in. Before that it is removed as soon as neither the store nor
//! the writing thread holds it, so a transfer that is given up leaves no tree behind. The next start removes what a
//! crash leaves, since no snapshot names it.

use super::download::Download;
use super::error::StoreError;
use super::flush::body;
use super::manifest::{MANIFEST_BYTES_MAX, MANIFEST_MAGIC, Manifest};
use super::snapshot_format::RowReader;
use super::stores::{Home, Stores};
use super::tree::{Head, Rows};
use super::unflushed::UnflushedFile;
use bytes::Bytes;
use floe_raft::if_planted;
use floe_shard::{DumpHead, FilePlace, Job, JobDone, KeyRange, Stage, encode_dump};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Bytes of rows that are ingested together. Each batch costs a few syncs.
const BATCH_BYTES: usize = 16 << 20;
/// Extra capacity for the part that brings a batch above [`BATCH_BYTES`].
const PART_BYTES_MAX: usize = 4 << 20;

/// A tree that no record names yet.
pub(super) struct StagedTree {
    stores: Arc<Stores>,
    home: Arc<Home>,
    is_kept: AtomicBool,
}

impl StagedTree {
    pub(super) fn new(stores: &Arc<Stores>) -> Arc<Self> {
        let (stores, home) = (stores.clone(), stores.new_home());
        Arc::new(Self { stores, home, is_kept: AtomicBool::new(false) })
    }

    pub(super) fn home(&self) -> &Arc<Home> {
        &self.home
    }

    /// The store has taken the tree over: dropping this doesn't remove it any more.
    pub(super) fn keep(&self) -> Arc<Home> {
        self.is_kept.store(true, Ordering::Relaxed);
        self.home.clone()
    }

    /// Makes the tree of a download that lacks nothing. Returns the bytes that name it.
    fn assemble(&self, download: &Download, head: &DumpHead) -> Result<Bytes, String> {
        let tree = self.home.assemble(&self.stores, download)?;
        if tree
            .tables()
            .flushed
            .as_ref()
            .is_none_or(|it| it.shard != head.shard.0 || it.index > head.mark.index)
        {
            return Err("the leader's tables don't belong to the state that it has offered".into());
        }
        let path = download.path_of(download.manifest.unflushed);
        let unflushed = UnflushedFile::open(&path).map_err(|error| format!("{}: {error}", path.display()))?;
        let body = body(unflushed.hash, &self.home);
        // The flush cuts the tables to this head's range. They may hold rows of a split's other half.
        let mut head = head.clone();
        if_planted!(Bug::ForeignRowsReceived => head.descriptor.range = KeyRange::all());
        unflushed.flush(tree, Head::new(&head, encode_dump(&head, &body)))?;
        Ok(body)
    }

    /// Ingests the rows that wait, with a head if these are the last ones.
    fn ingest(&self, rows: &mut RowReader, head: Option<Head>) -> Result<(), String> {
        let tree = self.home.tree_or_new(&self.stores)?;
        let write = |out: &mut Rows| {
            rows.read(|key, version, value| Ok(out.put(key, version, value)?)).map_err(StoreError::other)
        };
        Ok(tree.ingest(write, head)?)
    }
}

impl Drop for StagedTree {
    fn drop(&mut self) {
        if !self.is_kept.load(Ordering::Relaxed) {
            self.stores.remove(self.home.clone());
        }
    }
}

/// What has come of a snapshot's body.
enum Body {
    /// Too few bytes to tell its kind, or the bytes of a manifest.
    Unread(Vec<u8>),
    /// Rows that aren't ingested.
    Rows(RowReader),
    /// A manifest, and what was found to be missing of its tables.
    Tables(Box<Download>, Vec<(FilePlace, u64)>),
}

impl Body {
    fn add(&mut self, part: &[u8]) -> Result<(), String> {
        match self {
            Self::Rows(rows) => return rows.add(part),
            Self::Unread(bytes) if bytes.len() < MANIFEST_BYTES_MAX => {
                bytes.extend_from_slice(part);
                if bytes.first_chunk().is_some_and(|magic| magic != MANIFEST_MAGIC) {
                    let mut rows = RowReader::with_room(BATCH_BYTES + PART_BYTES_MAX);
                    rows.add(bytes)?;
                    *self = Self::Rows(rows);
                }
            }
            _ => return Err("the leader's manifest is too long".into()),
        }
        Ok(())
    }

    /// Makes the tree durable, and returns the bytes that name it. `None` = tables are missing.
    fn finish(&mut self, tree: &StagedTree, head: &DumpHead) -> Result<Option<Bytes>, String> {
        match self {
            Self::Unread(bytes) => {
                let manifest =
                    Manifest::decode(bytes).ok_or("the snapshot ends within its head, or is no manifest")?;
                *self = Self::Tables(tree.stores.download(head.shard, manifest).into(), Vec::new());
                self.finish(tree, head)
            }
            Self::Rows(rows) => {
                // The snapshot's first bytes hold the hash, so it is known before the last row is read.
                let body = body(rows.hash()?, tree.home());
                tree.ingest(rows, Some(Head::new(head, encode_dump(head, &body))))?;
                rows.finish().map(|()| Some(body))
            }
            Self::Tables(download, lacking) => {
                *lacking =
                    download.lacking().map_err(|error| format!("{}: {error}", download.dir().display()))?;
                lacking.is_empty().then(|| tree.assemble(download, head)).transpose()
            }
        }
    }
}

/// Puts a snapshot into the tree.
pub(super) struct Staging {
    tree: Arc<StagedTree>,
    /// One job at a time locks it, and the core only between two jobs.
    body: Arc<Mutex<Body>>,
    batch_bytes: usize,
}

impl Staging {
    pub(super) fn new(tree: Arc<StagedTree>) -> Self {
        Self { tree, body: Arc::new(Mutex::new(Body::Unread(Vec::new()))), batch_bytes: BATCH_BYTES }
    }

    #[cfg(test)]
    pub(super) fn in_batches_of(mut self, bytes: usize) -> Self {
        self.batch_bytes = bytes;
        self
    }
}

impl Stage for Staging {
    fn take(&mut self, part: Bytes) -> Job {
        let (tree, body, batch_bytes) = (self.tree.clone(), self.body.clone(), self.batch_bytes);
        Box::new(move || {
            let mut body = body.lock();
            body.add(&part)?;
            if let Body::Rows(rows) = &mut *body
                && rows.waiting() >= batch_bytes
            {
                tree.ingest(rows, None)?;
            }
            Ok(JobDone::Done)
        })
    }

    fn finish(&mut self, head: &DumpHead) -> Job {
        let (tree, body, head) = (self.tree.clone(), self.body.clone(), head.clone());
        Box::new(move || {
            let Some(name) = body.lock().finish(&tree, &head)? else { return Ok(JobDone::Done) };
            tree.stores.compact(tree.home());
            Ok(JobDone::Staged(name))
        })
    }

    fn take_lacking(&mut self) -> Vec<(FilePlace, u64)> {
        if let Body::Tables(_, lacking) = &mut *self.body.lock() {
            std::mem::take(lacking)
        } else {
            Vec::new()
        }
    }

    fn take_file_chunks(&mut self, chunks: Vec<(FilePlace, Bytes)>) -> Job {
        let body = self.body.clone();
        Box::new(move || {
            let Body::Tables(download, _) = &mut *body.lock() else {
                unreachable!("only a manifest lacks files")
            };
            let written = chunks.into_iter().try_for_each(|(place, bytes)| download.write(place, &bytes));
            written.map(|()| JobDone::Done).map_err(|error| format!("{}: {error}", download.dir().display()))
        })
    }
}
