//! Creates new trees: empty ones, and ones that start from another tree's SSTables for a split child, a backup or a
//! follower. SSTables are immutable, so they are hard-linked instead of rewritten.

use floe_os::vfs::{DataPath, OpenOptions};
use floe_raft::if_planted;
use std::io::{self, BufReader};
use std::sync::Arc;

use super::{TABLES, Tables, Tree, TreeResources, list};
use crate::error::StoreError;
use crate::transfer::manifest::{Content, TableFile, TreeVersion};

/// The size of the pieces in which an SSTable is copied.
const COPY_BYTES: usize = 256 << 10;

impl Tree {
    /// Creates an empty tree in `dir`, which must not exist. The tree is not durable until its first flush.
    pub(crate) fn create(dir: &DataPath, shared: &TreeResources) -> Result<Self, StoreError> {
        let empty = TreeVersion { list: (0, list::empty()), tables: Vec::new() };
        dir.create_dir()
            .and_then(|()| {
                write_initial_files(dir, &empty, |_| unreachable!("an empty tree has no SSTables"))
            })
            .map_err(|error| StoreError::io(dir, &error))?;
        Self::load_checked(dir, shared)
    }

    /// Describes the current version. Its files remain on disk for as long as the caller holds the returned
    /// `Tables`.
    pub(crate) fn version(&self) -> Result<(TreeVersion, Arc<Tables>), StoreError> {
        let (held, list) = {
            let list = self.list.lock();
            (Arc::new(list.tables(&self.folder)), list.encode())
        };
        held.check_identities()?;
        let tables = held.files.iter().map(|table| {
            let len = table.path().stat().map_err(|error| StoreError::io(&table.path(), &error))?.len;
            Ok(TableFile { number: table.number, content: Content { len, checksum: table.checksum } })
        });
        Ok((TreeVersion { list: (0, list), tables: tables.collect::<Result<_, StoreError>>()? }, held))
    }

    /// Creates a tree with the same SSTables in `dir`, which must not exist. The copy is not durable until its next
    /// flush.
    pub(crate) fn copy(&self, dir: &DataPath, shared: &TreeResources) -> Result<Self, StoreError> {
        let (version, held) = self.version()?;
        write_initial_files(dir, &version, |table| held.path_of(table.number))
            .map_err(|error| StoreError::io(dir, &error))?;
        drop(held);
        // If the copy cannot be opened, verify the source, so that corruption in it is recorded.
        let copy = Self::load_checked(dir, shared).inspect_err(|_| _ = self.tables().check_contents())?;
        if let Some(corruption) = self.tables().corruption() {
            copy.folder.record_corruption(corruption.clone());
        }
        Ok(copy)
    }

    /// Like `copy`, but for downloaded SSTables that are already synced. `source` returns the path of each.
    pub(crate) fn assemble(
        dir: &DataPath,
        version: &TreeVersion,
        source: impl Fn(&TableFile) -> DataPath,
        shared: &TreeResources,
    ) -> Result<Self, StoreError> {
        write_initial_files(dir, version, source).map_err(|error| StoreError::io(dir, &error))?;
        Self::load_checked(dir, shared)
    }

    /// Opens a tree whose SSTables were just verified under other names, so none has to be read in full.
    fn load_checked(dir: &DataPath, shared: &TreeResources) -> Result<Self, StoreError> {
        Self::load(dir, shared, &0.into())
    }
}

fn write_initial_files(
    dir: &DataPath,
    version: &TreeVersion,
    source: impl Fn(&TableFile) -> DataPath,
) -> io::Result<()> {
    dir.join(TABLES).create_dir_all()?;
    for table in &version.tables {
        let from = source(table);
        let to = dir.join(format!("{TABLES}/{}", table.number));
        // Fall back to copying, because not every file system supports hard links.
        if from.hard_link(&to).is_err() {
            let mut file = to.open_with(OpenOptions::CREATE_NEW)?;
            let mut source = BufReader::with_capacity(COPY_BYTES, from.open()?);
            io::copy(&mut source, &mut file)?;
            file.sync_all()?;
        }
    }
    list::write_initial_files(dir, &version.list)?;
    if_planted!(Bug::LinksNotSynced => return dir.parent().sync());
    dir.join(TABLES).sync()?;
    dir.parent().sync()
}
