//! [`RunWriter`]: writes rows in ascending key order as a sorted run, starting a new SSTable whenever one is full.
//! Flushes, compactions and snapshot staging all use it.

use floe_os::vfs::OpenOptions;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use super::extent::{Extent, Run};
use super::folder::TreeFolder;
use super::table::Table;
use super::{TABLES, Tree, escape_key, new_identity};
use crate::error::StoreError;
use crate::format::builder::TableBuilder;
use crate::limiter::{WritePacer, WriteReason};
use crate::transfer::manifest::ChecksummedFile;

/// Output is buffered until it reaches this size.
const WRITE_BYTES: usize = 64 << 10;

/// A writer for one run. Its files are deleted again unless they are committed to the table list.
pub(crate) struct RunWriter<'a> {
    tree: &'a Tree,
    pacer: WritePacer<'a>,
    done: Run,
    draft: Option<TableDraft<'a>>,
    last_key: Vec<u8>,
    /// The uncompressed size of the SSTables that have been completed.
    pub(super) written_bytes: u64,
}

/// An SSTable that is being written. Dropping it deletes the file, unless `finish` has passed ownership to a
/// `Table`.
struct TableDraft<'a> {
    folder: &'a Arc<TreeFolder>,
    number: u64,
    file: ChecksummedFile,
    builder: TableBuilder,
    is_finished: bool,
}

impl<'a> TableDraft<'a> {
    fn new(Tree { folder, limiter, .. }: &'a Tree, first: &[u8]) -> Result<Self, StoreError> {
        let number = folder.next_table.fetch_add(1, Relaxed);
        let path = folder.path_of(number);
        let file = path
            .open_with(OpenOptions::CREATE_NEW)
            .and_then(|file| ChecksummedFile::new(file, 0))
            .map_err(|error| StoreError::io(&path, &error))?;
        Ok(Self {
            folder,
            number,
            file,
            builder: TableBuilder::new(first, limiter.table_format()),
            is_finished: false,
        })
    }

    fn write(&mut self, pacer: &mut WritePacer) -> io::Result<()> {
        for buffer in self.builder.buffers.drain(..) {
            // A large value is written in pieces, so that the rate limit applies within it.
            for piece in buffer.chunks(4 * WRITE_BYTES) {
                self.file.write(piece)?;
                pacer.wrote(piece.len() as u64, &self.file.file, &self.folder.path)?;
            }
        }
        self.file.write(&self.builder.out)?;
        pacer.wrote(self.builder.out.drain(..).len() as u64, &self.file.file, &self.folder.path)
    }

    fn sync(&self) -> io::Result<()> {
        self.file.file.sync_all()
    }

    fn io_error(&self, error: &io::Error) -> StoreError {
        StoreError::io(&self.folder.path_of(self.number), error)
    }

    fn finish(mut self, last: &[u8], pacer: &mut WritePacer) -> Result<Table, StoreError> {
        self.builder.finish(last, self.number, new_identity());
        self.write(pacer).and_then(|()| self.sync()).map_err(|error| self.io_error(&error))?;
        let table = Table::open(self.folder, self.number, self.file.checksum())?;
        table.set_listed(false);
        self.is_finished = true;
        Ok(table)
    }
}

impl Drop for TableDraft<'_> {
    fn drop(&mut self) {
        if !self.is_finished {
            self.folder.remove(self.folder.path_of(self.number));
        }
    }
}

impl<'a> RunWriter<'a> {
    pub(super) fn new(tree: &'a Tree, reason: WriteReason<'a>) -> Self {
        Self {
            tree,
            pacer: WritePacer::new(&tree.limiter, reason),
            done: Run::new(),
            draft: None,
            last_key: Vec::new(),
            written_bytes: 0,
        }
    }

    pub(crate) fn put(&mut self, key: &[u8], version: u64, value: &[u8]) -> Result<(), StoreError> {
        self.add(&escape_key(key), Some(&[&version.to_le_bytes(), value]))
    }

    pub(crate) fn delete(&mut self, key: &[u8]) -> Result<(), StoreError> {
        self.add(&escape_key(key), None)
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
            none => none.insert(TableDraft::new(self.tree, key)?),
        };
        draft.builder.add(&self.last_key, key, value);
        key.clone_into(&mut self.last_key);
        if draft.builder.bytes() >= self.tree.limiter.table_bytes() {
            self.end_table()?;
        } else if draft.builder.out.len() >= WRITE_BYTES || !draft.builder.buffers.is_empty() {
            draft.write(&mut self.pacer).map_err(|error| draft.io_error(&error))?;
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
        self.pacer.end_step();
        let has_written_tables = !self.last_key.is_empty();
        if has_written_tables {
            let dir = self.tree.folder.path.join(TABLES);
            dir.sync().map_err(|error| StoreError::io(&dir, &error))?;
        }
        Ok(self.done)
    }

    fn end_table(&mut self) -> Result<(), StoreError> {
        if let Some(draft) = self.draft.take() {
            self.written_bytes += draft.builder.bytes();
            let table = draft.finish(&self.last_key, &mut self.pacer)?;
            self.done.push(Extent::whole(&Arc::new(table)));
        }
        Ok(())
    }
}
