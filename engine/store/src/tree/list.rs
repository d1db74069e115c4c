//! A tree's *table list*: the durable record of its runs, which corresponds to RocksDB's MANIFEST. The list also
//! contains the snapshot of the last flush, so the rows, the applied position and the membership become durable
//! atomically.
//!
//! ```text
//! magic "FLOELST1" | rkyv archive of `ListContent`
//! ```
//!
//! The whole list is rewritten on every change, into two alternating files (`pair`). It holds enough metadata about
//! each SSTable that startup does not have to read any of them.
//!
//! An older tree gets such a list when it is opened (`upgrade.rs`).

mod pair;

use floe_os::throttled;
use floe_os::vfs::{DataPath, OpenOptions, if_found};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use bytes::Bytes;
use floe_raft::{Index, if_planted};
use floe_shard::archive::{decode_with_magic, encode_with_magic};
use floe_shard::{DumpHead, KeyRange};
use rkyv::{Archive, Deserialize, Serialize};

use self::pair::{ListFilePair, NewestCopy};
use super::extent::{Extent, Run, intersection, is_sorted, replace_extents, tables_of};
use super::folder::TreeFolder;
use super::table::{ListedTable, Table};
use super::upgrade;
use super::verify;
use super::{Tables, Tree, stored_keys_of};
use crate::error::StoreError;
use crate::format::Keys;
use crate::format::metadata::Size;

const MAGIC: &[u8; 8] = b"FLOELST1";

#[derive(Archive, Serialize, Deserialize)]
struct ListContent {
    /// Sorted by number.
    tables: Vec<ListedTable>,
    runs: Vec<Vec<ListedExtent>>,
    head: Option<FlushRecord>,
}

#[derive(Archive, Serialize, Deserialize)]
struct ListedExtent {
    table: u64,
    /// The extent's keys and size, or `None` if it covers the whole SSTable.
    part: Option<Box<(Keys, Size)>>,
}

/// What a flush stores in addition to its rows.
#[derive(Archive, Serialize, Deserialize, Clone)]
pub(crate) struct FlushRecord {
    pub(super) flushed: FlushPosition,
    /// The complete snapshot file. It is empty in a copy of the tree.
    pub(super) snapshot: Bytes,
}

impl FlushRecord {
    pub(crate) fn new(head: &DumpHead, snapshot: impl Into<Bytes>) -> Self {
        let flushed = FlushPosition {
            shard: head.shard.0,
            index: head.mark.index,
            keys: stored_keys_of(&head.descriptor.range),
        };
        Self { flushed, snapshot: snapshot.into() }
    }
}

/// The shard, log index and key range of a tree's last flush.
#[derive(Archive, Serialize, Deserialize, Clone)]
pub(crate) struct FlushPosition {
    pub(crate) shard: u64,
    pub(crate) index: Index,
    /// The shard's key range. No extent extends beyond it.
    pub(super) keys: Keys,
}

impl FlushPosition {
    pub(crate) fn has_range(&self, range: &KeyRange) -> bool {
        self.keys == stored_keys_of(range)
    }
}

/// An open tree's knowledge of its table list on disk.
pub(super) struct TableList {
    files: ListFilePair,
    /// The runs in the last list that was written successfully.
    runs: Vec<Run>,
    pub(super) head: Option<FlushRecord>,
    /// Set after a failed write, which may still have reached the disk. A restart could then find a list that
    /// refers to these SSTables, so they must not be deleted.
    in_doubt: Option<Vec<Arc<Table>>>,
}

impl TableList {
    /// Reads the list of a tree.
    pub(super) fn open(folder: &Arc<TreeFolder>, verify_bytes_left: &AtomicU64) -> Result<Self, StoreError> {
        let dir = &folder.path;
        let (files, head, runs) = if let Some(found) = find_pair(dir)? {
            let (head, runs) = decode(folder, &found.content)?;
            if let Some(error) = found.invalid_copy()
                && !dir.is_read_only()
            {
                // Neither the copy nor a write in progress is synced, so an ordinary power cut can tear either file.
                tracing::debug!(%error, "the other copy of a table list is invalid");
                throttled!(
                    INFO, "rewriting an incomplete copy of a table list, as after a power cut",
                    %dir
                );
            }
            found.repair_other_copy(dir).map_err(|error| StoreError::io(dir, &error))?;
            (found.pair, head, runs)
        } else {
            let (head, runs) = upgrade::read_list(folder, verify_bytes_left)?;
            let mut files = ListFilePair::new();
            if !dir.is_read_only() {
                files
                    .write(dir, &encode(&runs, head.clone()))
                    .map_err(|error| StoreError::io(dir, &error))?;
            }
            (files, head, runs)
        };
        Ok(Self { files, runs, head, in_doubt: None })
    }

    /// Returns the version that the list describes.
    pub(super) fn tables(&self, folder: &Arc<TreeFolder>) -> Tables {
        Tables::new(folder, self.runs.clone(), self.head.as_ref().map(|head| head.flushed.clone()))
    }

    /// Serializes the list for a copy of the tree.
    pub(super) fn encode(&self) -> Vec<u8> {
        let without_snapshot = self.head.clone().map(|head| FlushRecord { snapshot: Bytes::new(), ..head });
        encode(&self.runs, without_snapshot).into()
    }

    pub(super) fn is_in_doubt(&self) -> bool {
        self.in_doubt.is_some()
    }

    /// Durably replaces the list. After an error the list is *in doubt*: a restart may find either the old or the
    /// new one.
    pub(super) fn write(
        &mut self,
        tree: &Tree,
        runs: Vec<Run>,
        head: Option<FlushRecord>,
    ) -> Result<(), StoreError> {
        // Protect the new SSTables from deletion before writing, because even a failed write may become durable.
        let folder = &tree.folder;
        let new_tables = tables_of(&runs);
        let in_doubt = self.in_doubt.get_or_insert_default();
        for table in &new_tables {
            if !table.is_listed() {
                table.set_listed(true);
                in_doubt.push(table.clone());
            }
        }

        let _list_files_guard = folder.list_files_lock.lock();
        let written = self.files.write(&folder.path, &encode(&runs, head.clone()));
        if_planted!(Bug::DoubtfulTablesDeleted if written.is_err() => {
            for table in self.in_doubt.iter_mut().flat_map(std::mem::take) {
                table.set_listed(false);
            }
        });
        written.map_err(|error| StoreError::io(&folder.path, &error))?;

        // The new list is durable, so no restart can find an earlier one. SSTables that only earlier lists referred
        // to are now deleted as soon as their last reader drops them.
        let former = tables_of(&self.runs).into_iter().chain(self.in_doubt.take().unwrap_or_default());
        let is_replaced = |table: &Arc<Table>| {
            new_tables.binary_search_by_key(&table.number, |other| other.number).is_err()
        };
        for table in former.filter(is_replaced) {
            table.set_listed(false);
        }
        debug_assert!(
            new_tables.iter().all(|table| table.is_listed()),
            "{}: an SSTable of the new list would be deleted",
            folder.path
        );
        self.runs = runs;
        self.head = head;

        folder.remove_leftovers();
        Ok(())
    }
}

/// Trims runs to the shard's key range.
pub(super) fn trim_to_range(runs: &[Run], keys: &Keys) -> Vec<Run> {
    replace_extents(runs, |extent| extent.with_keys(intersection(&extent.keys, keys)))
}

/// Reads the pair of list files. Returns `None` if the tree has a list in the old format, next to which a crash may
/// have left an incomplete pair.
fn find_pair(dir: &DataPath) -> Result<Option<NewestCopy>, StoreError> {
    match NewestCopy::read(dir) {
        Ok(found) => Ok(Some(found)),
        Err(error) if error.is_corruption() && upgrade::may_have_list(dir) => Ok(None),
        Err(error) => Err(error),
    }
}

fn encode(runs: &[Run], head: Option<FlushRecord>) -> Bytes {
    let listed = |extent: &Arc<Extent>| ListedExtent {
        table: extent.table.number,
        part: (!extent.is_whole()).then(|| (extent.keys.clone(), extent.size).into()),
    };
    let tables = tables_of(runs).iter().map(|table| table.listed()).collect();
    let runs = runs.iter().map(|run| run.iter().map(listed).collect()).collect();
    encode_with_magic(MAGIC, &ListContent { tables, runs, head })
}

fn decode(folder: &Arc<TreeFolder>, bytes: &[u8]) -> Result<(Option<FlushRecord>, Vec<Run>), StoreError> {
    let path = pair::path_of(&folder.path, 0);
    let unknown =
        || StoreError::corrupt_at(&path, 0, "it is not a table list in a format that this release knows");
    let ListContent { tables, runs, head } = decode_with_magic(MAGIC, bytes).ok_or_else(unknown)?;
    let tables = Vec::from_iter(tables.into_iter().map(|listed| Arc::new(Table::new(folder, listed))));
    let extent = |ListedExtent { table, part }| {
        let table = &tables[tables.binary_search_by_key(&table, |table| table.number).ok()?];
        Some(part.map_or_else(|| Extent::whole(table), |part| Extent::new(table, part.0, part.1)))
    };
    let runs = runs.into_iter().map(|run| run.into_iter().map(extent).collect());
    let runs: Vec<Run> = runs.collect::<Option<_>>().ok_or_else(unknown)?;
    check_order(&path, &runs)?;
    Ok((head, runs))
}

/// Checks that the extents of each run are disjoint and ascending.
pub(super) fn check_order(list: &DataPath, runs: &[Run]) -> Result<(), StoreError> {
    let Some(run) = runs.iter().find(|run| !is_sorted(run)) else { return Ok(()) };
    // Verify the SSTables first, so that the error names a replaced file if that is the cause.
    for extent in run {
        verify::check_file_checksum(&extent.table.path(), extent.table.checksum)?;
    }
    Err(StoreError::corrupt_at(list, 0, "the tables of a run overlap"))
}

/// Returns the serialized form of an empty list.
pub(super) fn empty() -> Vec<u8> {
    encode(&[], None).into()
}

/// Writes the list of a new tree, without syncing it.
pub(super) fn write_initial_files(dir: &DataPath, (number, list): &(u64, Vec<u8>)) -> io::Result<()> {
    if list.starts_with(MAGIC) {
        ListFilePair::write_initial_files(dir, list)
    } else {
        upgrade::store_received_list(dir, *number, list)
    }
}

/// Verifies the list of an open tree. If one of its two files is corrupt, restores it from the other.
pub(super) fn verify_and_repair(dir: &DataPath) -> Result<(), StoreError> {
    let found = NewestCopy::read(dir)?;
    let Some(error) = found.invalid_copy() else { return Ok(()) };
    throttled!(WARN, "restoring a table list from its copy", %error);
    found.repair_other_copy(dir).map_err(|error| StoreError::io(dir, &error))
}

/// Checks that the list's files can be opened for writing.
pub(super) fn check_writable(dir: &DataPath) -> io::Result<()> {
    for path in [0, 1].map(|file| pair::path_of(dir, file)) {
        if_found(path.open_with(OpenOptions::WRITE))?;
    }
    Ok(())
}

/// Returns the numbers of the SSTables that belong to the tree in `dir`, or `None` if its table list cannot be
/// read.
pub fn tables_of_tree(dir: &Path) -> Option<Vec<u64>> {
    let dir = &DataPath::open_root(dir).ok()?;
    Some(match find_pair(dir).ok()? {
        Some(found) => decode_with_magic::<ListContent>(MAGIC, &found.content)?
            .tables
            .iter()
            .map(|table| table.number)
            .collect(),
        None => upgrade::table_numbers(dir).ok()?,
    })
}
