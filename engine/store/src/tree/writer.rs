//! [`Rows`]: writes rows in ascending key order as a sorted run, starting a new SSTable whenever one is full.
//! Flushes, compactions and snapshot staging all use it.

use floe_os::vfs::OpenOptions;
use floe_raft::if_planted;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use super::extent::{Extent, Run};
use super::folder::Folder;
use super::table::Table;
use super::{TABLES, Tree, new_identity, stored};
use crate::error::StoreError;
use crate::format::builder::Builder;
use crate::limiter::{Reason, Writing};
use crate::manifest::SummedFile;

/// Output is buffered until it reaches this size.
const WRITE_BYTES: usize = 64 << 10;

/// A writer for one run. Its files are deleted again unless they are committed to the table list.
pub(crate) struct Rows<'a> {
    tree: &'a Tree,
    writing: Writing<'a>,
    done: Run,
    draft: Option<Draft<'a>>,
    last_key: Vec<u8>,
    /// The uncompressed size of the SSTables that have been completed.
    pub(super) written_bytes: u64,
}

/// An SSTable that is being written. Dropping it deletes the file, unless `finish` has passed ownership to a
/// `Table`.
struct Draft<'a> {
    folder: &'a Arc<Folder>,
    number: u64,
    file: SummedFile,
    builder: Builder,
    is_whole: bool,
}

impl<'a> Draft<'a> {
    fn new(Tree { folder, limiter, .. }: &'a Tree, first: &[u8]) -> Result<Self, StoreError> {
        let number = folder.next_table.fetch_add(1, Relaxed);
        let path = folder.path_of(number);
        let file = path
            .open_with(OpenOptions::CREATE_NEW)
            .and_then(|file| SummedFile::new(file, 0))
            .map_err(|error| StoreError::io(&path, &error))?;
        Ok(Self {
            folder,
            number,
            file,
            builder: Builder::new(first, limiter.table_format()),
            is_whole: false,
        })
    }

    fn write(&mut self, writing: &mut Writing) -> io::Result<()> {
        for buffer in self.builder.buffers.drain(..) {
            // A large value is written in pieces, so that the rate limit applies within it.
            for piece in buffer.chunks(4 * WRITE_BYTES) {
                self.file.write(piece)?;
                writing.wrote(piece.len() as u64, &self.file.file, &self.folder.path)?;
            }
        }
        self.file.write(&self.builder.out)?;
        writing.wrote(self.builder.out.drain(..).len() as u64, &self.file.file, &self.folder.path)
    }

    fn sync(&self) -> io::Result<()> {
        if_planted!(Bug::TableNotSynced => return Ok(()));
        self.file.file.sync_all()
    }

    fn io_error(&self, error: &io::Error) -> StoreError {
        StoreError::io(&self.folder.path_of(self.number), error)
    }

    fn finish(mut self, last: &[u8], writing: &mut Writing) -> Result<Table, StoreError> {
        self.builder.finish(last, self.number, new_identity());
        self.write(writing).and_then(|()| self.sync()).map_err(|error| self.io_error(&error))?;
        let table = Table::open(self.folder, self.number, self.file.checksum())?;
        table.set_listed(false);
        self.is_whole = true;
        Ok(table)
    }
}

impl Drop for Draft<'_> {
    fn drop(&mut self) {
        if !self.is_whole {
            self.folder.remove(self.folder.path_of(self.number));
        }
    }
}

impl<'a> Rows<'a> {
    pub(super) fn new(tree: &'a Tree, reason: Reason<'a>) -> Self {
        Self {
            tree,
            writing: Writing::new(&tree.limiter, reason),
            done: Run::new(),
            draft: None,
            last_key: Vec::new(),
            written_bytes: 0,
        }
    }

    pub(crate) fn put(&mut self, key: &[u8], version: u64, value: &[u8]) -> Result<(), StoreError> {
        self.add(&stored(key), Some(&[&version.to_le_bytes(), value]))
    }

    pub(crate) fn delete(&mut self, key: &[u8]) -> Result<(), StoreError> {
        self.add(&stored(key), None)
    }

    /// Adds a row in its stored form. The value is given in parts, and `None` writes a tombstone.
    #[inline]
    pub(super) fn add(&mut self, key: &[u8], value: Option<&[&[u8]]>) -> Result<(), StoreError> {
        if *key <= *self.last_key {
            let dir = &self.tree.folder.path;
            return Err(StoreError::other(format!("{dir}: the rows of a table are not in order")));
        }
        let draft = match &mut self.draft {
            Some(draft) => draft,
            none => none.insert(Draft::new(self.tree, key)?),
        };
        draft.builder.add(&self.last_key, key, value);
        key.clone_into(&mut self.last_key);
        if draft.builder.bytes() >= self.tree.limiter.table_bytes() {
            self.end_table()?;
        } else if draft.builder.out.len() >= WRITE_BYTES || !draft.builder.buffers.is_empty() {
            draft.write(&mut self.writing).map_err(|error| draft.io_error(&error))?;
        }
        Ok(())
    }

    /// Appends an existing extent to the run without rewriting it.
    pub(super) fn add_extent(&mut self, extent: Arc<Extent>) -> Result<(), StoreError> {
        self.end_table()?;
        self.done.push(extent);
        Ok(())
    }

    /// Makes the SSTables and their directory entries durable, and returns the run.
    pub(super) fn finish(mut self) -> Result<Run, StoreError> {
        self.end_table()?;
        self.writing.end_step();
        let has_written_tables = !self.last_key.is_empty();
        if has_written_tables {
            if_planted!(Bug::TableNameNotSynced => return Ok(self.done));
            let dir = self.tree.folder.path.join(TABLES);
            dir.sync().map_err(|error| StoreError::io(&dir, &error))?;
        }
        Ok(self.done)
    }

    fn end_table(&mut self) -> Result<(), StoreError> {
        if let Some(draft) = self.draft.take() {
            self.written_bytes += draft.builder.bytes();
            let table = draft.finish(&self.last_key, &mut self.writing)?;
            self.done.push(Extent::whole(&Arc::new(table)));
        }
        Ok(())
    }
}
