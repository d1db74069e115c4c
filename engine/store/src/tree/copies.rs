//! Makes a tree of another one's tables: for a split child, a backup, or a follower. Tables never change, so they are
//! linked and not written again.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::{TABLES, Tables, Tree, TreeResources, list};
use crate::error::StoreError;
use crate::manifest::{Content, TableFile, TreeVersion};

impl Tree {
    /// Makes an empty tree in a directory that doesn't exist. Only its first flush makes it durable.
    pub(crate) fn create(dir: &Path, shared: &TreeResources) -> Result<Self, StoreError> {
        let empty = TreeVersion { list: (0, list::empty(shared.limiter.is_upgraded())), tables: Vec::new() };
        let made = fs::create_dir(dir).and_then(|()| lay_out(dir, &empty, |_| PathBuf::new()));
        made.map_err(|error| StoreError::io(dir, &error))?;
        Self::load_checked(dir, shared)
    }

    /// Lists the newest tables. Their files stay for as long as they are held.
    pub(crate) fn version(&self) -> Result<(TreeVersion, Arc<Tables>), StoreError> {
        let (held, list) = {
            let list = self.list.lock();
            (Arc::new(list.tables(&self.folder)), list.encode())
        };
        held.check_names()?;
        let tables = held.files.iter().map(|table| {
            let len =
                fs::metadata(table.path()).map_err(|error| StoreError::io(&table.path(), &error))?.len();
            Ok(TableFile { number: table.number, content: Content { len, checksum: table.checksum } })
        });
        Ok((TreeVersion { list: (0, list), tables: tables.collect::<Result<_, StoreError>>()? }, held))
    }

    /// Makes a tree with the same tables, in a directory that doesn't exist. Only its next flush makes it durable.
    pub(crate) fn copy(&self, dir: &Path, shared: &TreeResources) -> Result<Self, StoreError> {
        let (version, held) = self.version()?;
        lay_out(dir, &version, |table| held.path_of(table.number))
            .map_err(|error| StoreError::io(dir, &error))?;
        drop(held);
        let copy = Self::load_checked(dir, shared).inspect_err(|_| _ = self.tables().check_contents())?;
        self.tables().damage().into_iter().for_each(|damage| copy.folder.note_damage(damage.clone()));
        Ok(copy)
    }

    /// The same of tables that are synced.
    pub(crate) fn assemble(
        dir: &Path,
        version: &TreeVersion,
        source: impl Fn(&TableFile) -> PathBuf,
        shared: &TreeResources,
    ) -> Result<Self, StoreError> {
        lay_out(dir, version, source).map_err(|error| StoreError::io(dir, &error))?;
        Self::load_checked(dir, shared)
    }

    /// Opens a tree whose tables were just checked under other names, so that none is read whole.
    fn load_checked(dir: &Path, shared: &TreeResources) -> Result<Self, StoreError> {
        Self::load(dir, shared, &0.into())
    }
}

fn lay_out(dir: &Path, version: &TreeVersion, source: impl Fn(&TableFile) -> PathBuf) -> io::Result<()> {
    fs::create_dir_all(dir.join(TABLES))?;
    for table in &version.tables {
        let (from, to) = (source(table), dir.join(format!("{TABLES}/{}", table.number)));
        // Not every file system has links.
        let copy = |_| {
            let mut file = File::create_new(&to)?;
            io::copy(&mut File::open(&from)?, &mut file).and_then(|_| file.sync_all())
        };
        fs::hard_link(&from, &to).or_else(copy)?;
    }
    list::lay_out(dir, &version.list)?;
    [TABLES, ".."].iter().try_for_each(|name| list::sync(&dir.join(name)))
}
