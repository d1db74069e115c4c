//! [`TreeExport`]: the leader's side of a snapshot transfer that sends SSTables as files.
//!
//! Like a view, an export holds references to SSTables and memtables and writes nothing. It therefore uses no extra
//! disk space until a compaction replaces some of its SSTables. To avoid that, the tree's compactions are postponed
//! during an export unless their debt becomes urgent.
//!
//! Invariant: the last chunk of an SSTable is sent only if the whole file still matches its original checksum, so
//! corruption does not spread to followers.

use floe_os::environment;
use std::io::{self, Write};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use floe_raft::if_planted;
use floe_shard::{Export, FilePosition, KeyRange};
use parking_lot::Mutex;

use super::manifest::{ChecksummedFile, Manifest, TableFile};
use super::unflushed::UnflushedSource;
use crate::memtable::SealedMemtable;
use crate::stores::{Stores, TreeHandle};
use crate::tree::Tables;

/// A smaller tree is sent as rows, which costs the follower fewer syncs.
const BYTES_MIN: u64 = if cfg!(test) { 1 } else { 1 << 20 };
/// The maximum number of partly read SSTables that stay open. Each follower needs one.
const OPEN_MAX: usize = 8;

/// The part of a shard's state that is not in its SSTables.
pub(crate) struct UnflushedState {
    /// Newest first.
    pub(crate) memtables: Vec<Arc<SealedMemtable>>,
    pub(crate) range: KeyRange,
    pub(crate) hash: u64,
}

pub(crate) struct TreeExport {
    tree_handle: Arc<TreeHandle>,
    stores: Arc<Stores>,
    in_memory: UnflushedState,
    /// Set when the manifest is written.
    offered: OnceLock<OfferedFiles>,
    /// The SSTables that are partly read, each with its position in the manifest.
    open: Mutex<Vec<(usize, ChecksummedFile)>>,
}

/// The files that the manifest offers. Holding them keeps the SSTables on disk.
struct OfferedFiles {
    manifest: Manifest,
    tables: Arc<Tables>,
    unflushed: UnflushedSource,
}

impl TreeExport {
    /// Starts an export. Returns `None` if sending rows is better, because the tree is small, is corrupt, or its
    /// files mostly hold rows that were cut away, as after a split.
    pub(crate) fn start(
        stores: &Arc<Stores>,
        tree_handle: &Arc<TreeHandle>,
        in_memory: UnflushedState,
    ) -> Option<Self> {
        let bytes_min = environment::limit(BYTES_MIN);
        let is_worthwhile = tree_handle
            .tables()
            .is_some_and(|tables| tables.size.bytes >= bytes_min.max(tables.size_of_files.bytes / 3));
        if !is_worthwhile || tree_handle.corruption().is_some() {
            return None;
        }
        tree_handle.exports.fetch_add(1, Relaxed);
        let tree_handle = tree_handle.clone();
        let stores = stores.clone();
        Some(Self { tree_handle, stores, in_memory, offered: OnceLock::new(), open: Mutex::default() })
    }

    fn read_table(
        &self,
        tables: &Tables,
        table: TableFile,
        place: FilePosition,
        len: u32,
    ) -> io::Result<Bytes> {
        let ends_at_place =
            |(file, open): &mut (usize, ChecksummedFile)| *file == place.file && open.len == place.offset;
        let known = self.open.lock().extract_if(.., ends_at_place).next();
        // Continue the running checksum of the previous chunk. Without one, the file is read from its start to
        // rebuild it.
        let mut file = match known {
            Some((_, file)) => file,
            None => ChecksummedFile::new(tables.path_of(table.number).open()?, place.offset)?,
        };

        let bytes = file.read(len as usize)?;
        if file.len < table.content.len {
            let mut open = self.open.lock();
            open.insert(0, (place.file, file));
            open.truncate(OPEN_MAX);
        } else if file.checksum() != table.content.checksum {
            if_planted!(Bug::RotSent => return Ok(bytes.into()));
            return Err(io::Error::other("the SSTable is corrupt, and is not sent"));
        }
        Ok(bytes.into())
    }
}

impl Drop for TreeExport {
    fn drop(&mut self) {
        self.tree_handle.exports.fetch_sub(1, Relaxed);
        self.stores.free((std::mem::take(&mut self.in_memory.memtables), self.offered.take()));
    }
}

impl Export for TreeExport {
    fn write_manifest(&self, out: &mut dyn Write) -> io::Result<()> {
        let (tree, tables) = self
            .tree_handle
            .tree()
            .expect("only a tree with SSTables is exported")
            .version()
            .map_err(io::Error::other)?;
        let UnflushedState { memtables, range, hash } = &self.in_memory;
        let unflushed = UnflushedSource::new(*hash, SealedMemtable::combined(memtables), range.clone());
        let manifest = Manifest { tree, unflushed: unflushed.content };
        out.write_all(&manifest.encode())?;
        self.offered.get_or_init(|| OfferedFiles { manifest, tables, unflushed });
        Ok(())
    }

    fn read(&self, place: FilePosition, len: u32) -> Result<Bytes, String> {
        let OfferedFiles { manifest, tables, unflushed } =
            self.offered.get().expect("the manifest is written before any file is read");
        if manifest
            .files()
            .nth(place.file)
            .is_none_or(|file| place.offset.saturating_add(len.into()) > file.len)
        {
            return Err(format!("a follower requested {place:?}, which is outside the offered files"));
        }
        let Some(&table) = manifest.tree.tables.get(place.file) else {
            return Ok(unflushed.read(place.offset, len as usize));
        };
        self.read_table(tables, table, place, len)
            .inspect_err(|_| _ = tables.check_table(table.number))
            .map_err(|error| format!("{}: {error}", tables.path_of(table.number)))
    }

    fn percent_before(&self, place: FilePosition) -> u8 {
        let lens = || {
            self.offered.get().into_iter().flat_map(|offered| offered.manifest.files()).map(|file| file.len)
        };
        let before = lens().take(place.file).sum::<u64>().saturating_add(place.offset);
        (before.saturating_mul(100) / lens().sum::<u64>().max(1)).min(100) as u8
    }
}
