//! [`Rows`]: makes a run of rows that come in ascending order.
//!
//! A table's first values decide whether it is compressed, so values that don't shrink cost no time.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use lsm_tree::table::block::BlockType;
use lsm_tree::table::{Block, Writer};
use lsm_tree::{CompressionType, InternalValue, Slice, ValueType};

use super::folder::Folder;
use super::table::Table;
use super::tables::Run;
use super::{META_KEY, Tree, failure, stored};
use crate::limiter::{Reason, Writing};

const BLOCK_BYTES: usize = 4096;
/// So many bytes of rows are tried. Compression must save this part of their values.
const TRIAL_BYTES: usize = 8 * BLOCK_BYTES;
const SAVED_PART: usize = 8;

/// Rows on their way into a tree. Their files go unless a list comes to name them.
pub(crate) struct Rows<'a> {
    tree: &'a Tree,
    writing: Writing<'a>,
    done: Run,
    /// The first rows of the next table, and then its writer.
    trial: Vec<InternalValue>,
    table: Option<(Writer, Draft<'a>)>,
    table_bytes: u64,
    last_key: Vec<u8>,
    /// Holds one value at a time.
    value: Vec<u8>,
}

/// Owns a table's file until that is whole.
struct Draft<'a> {
    folder: &'a Folder,
    path: PathBuf,
    is_whole: bool,
}

impl Drop for Draft<'_> {
    fn drop(&mut self) {
        if !self.is_whole {
            self.folder.remove(std::mem::take(&mut self.path));
        }
    }
}

impl<'a> Rows<'a> {
    pub(super) fn new(tree: &'a Tree, reason: Reason) -> Self {
        let (done, trial, last_key, value) = Default::default();
        let writing = Writing::new(&tree.limiter, reason);
        Self { tree, writing, done, trial, table: None, table_bytes: 0, last_key, value }
    }

    pub(crate) fn put(&mut self, key: &[u8], version: u64, value: &[u8]) -> Result<(), String> {
        self.value.clear();
        self.value.extend_from_slice(&version.to_le_bytes());
        self.value.extend_from_slice(value);
        self.add(&stored(key), Some(self.value[..].into()))
    }

    pub(crate) fn delete(&mut self, key: &[u8]) -> Result<(), String> {
        self.add(&stored(key), None)
    }

    /// Adds a row as it is stored; `None` = the key is deleted.
    pub(super) fn add(&mut self, key: &[u8], value: Option<Slice>) -> Result<(), String> {
        if *key <= *self.last_key {
            return Err(format!("{}: the rows of a table are not in order", self.tree.folder.path.display()));
        }
        key.clone_into(&mut self.last_key);
        // With the flush's own row a table overlaps all higher keys, and no merge could take it over as it is.
        let limiter = &self.tree.limiter;
        if self.table_bytes >= if key == META_KEY { limiter.moved_bytes_min() } else { limiter.table_bytes() }
        {
            self.end_table()?;
        }
        let kind = if value.is_some() { ValueType::Value } else { ValueType::Tombstone };
        let row = InternalValue::from_components(key, value.unwrap_or_else(Slice::empty), 0, kind);
        let bytes = (key.len() + row.value.len()) as u64;
        self.table_bytes += bytes;
        if let Some((writer, Draft { path, .. })) = &mut self.table {
            let written = writer.write(row).and_then(|()| Ok(self.writing.wrote(bytes, path)?));
            return written.map_err(|error| failure(path, &error));
        }
        self.trial.push(row);
        if self.table_bytes >= TRIAL_BYTES as u64 { self.begin_table() } else { Ok(()) }
    }

    /// Adds a table that exists.
    pub(super) fn add_table(&mut self, table: Arc<Table>) -> Result<(), String> {
        self.end_table().map(|()| self.done.push(table))
    }

    /// Returns the tables, which are durable.
    pub(super) fn finish(mut self) -> Result<Run, String> {
        self.end_table().map(|()| self.done)
    }

    fn begin_table(&mut self) -> Result<(), String> {
        let (folder, compresses) =
            (&*self.tree.folder, self.tree.limiter.compresses() && shrink(&self.trial));
        let number = folder.next_table.fetch_add(1, Relaxed);
        let draft = Draft { folder, path: folder.path_of(number), is_whole: false };
        let fail = |error| failure(&draft.path, &error);
        let mut writer = (Writer::new(draft.path.clone(), number, 0).map_err(fail)?)
            .use_partitioned_index()
            .use_partitioned_filter()
            .use_data_block_compression(if compresses {
                CompressionType::Lz4
            } else {
                CompressionType::None
            });
        self.trial.drain(..).try_for_each(|row| writer.write(row)).map_err(fail)?;
        self.writing.wrote(self.table_bytes, &draft.path).map_err(|error| fail(error.into()))?;
        self.table = Some((writer, draft));
        Ok(())
    }

    fn end_table(&mut self) -> Result<(), String> {
        if !self.trial.is_empty() {
            self.begin_table()?;
        }
        let Some((writer, mut draft)) = self.table.take() else { return Ok(()) };
        let (number, checksum) =
            writer.finish().map_err(|error| failure(&draft.path, &error))?.expect("it has rows");
        let table = Table::open(&self.tree.folder, number, checksum.into_u128())?;
        table.set_listed(false);
        self.writing.on_table(table.metadata.end());
        self.done.push(Arc::new(table));
        (draft.is_whole, self.table_bytes) = (true, 0);
        Ok(())
    }
}

/// Whether blocks of such rows are worth compressing. Their keys share their prefixes anyway.
fn shrink(rows: &[InternalValue]) -> bool {
    let values =
        Vec::from_iter(rows.iter().map(|row| &row.value[..row.value.len().min(TRIAL_BYTES)])).concat();
    let compressed = values.chunks(BLOCK_BYTES.max(values.len() / rows.len())).map(|block| {
        let header = Block::write_into(&mut io::sink(), block, BlockType::Data, CompressionType::Lz4);
        header.map_or(block.len(), |header| header.data_length as usize)
    });
    values.len() >= BLOCK_BYTES && compressed.sum::<usize>() <= values.len() - values.len() / SAVED_PART
}
