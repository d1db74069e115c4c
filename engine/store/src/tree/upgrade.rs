//! Reads the table list of a tree that has not changed since cluster version 0.3. Opening the tree converts it: the new
//! list is written and synced, and only then are the old files deleted. A valid new list always wins, so a crash can
//! interrupt any step.
//!
//! The old format is that of the lsm-tree crate. Each list is a separate file, and `current` points to the newest.
//!
//! ```text
//! current      number u64 | XXH3-128 of the file v<number> | 0 u8
//! v<number>    sections, of which only "tables" varies
//! "tables"     levels u8 x { runs u8 x { tables u32 x { number u64, 0 u8, XXH3-128 of the file, base u64 } } }
//! identities   tables x { low half of the checksum u64 | identity u64 }
//! ```
//!
//! This format can only refer to whole SSTables, so each extent is the intersection of its SSTable with the shard's
//! key range. The snapshot of the last flush is stored as the newest row of the key [`END`].
//!
//! Startup cannot afford to verify the checksum of every SSTable, so `identities` records which identity belongs to
//! each checksum. That file is only a cache, and an SSTable without a matching entry is read in full.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use bytes::{Buf, Bytes};
use floe_os::vfs::DataPath;
use floe_shard::open_snapshot_with;
use xxhash_rust::xxh3::xxh3_128;

use crate::error::StoreError;
use crate::tree::extent::{Extent, Run};
use crate::tree::folder::TreeFolder;
use crate::tree::list::{FlushRecord, check_order, trim_to_range};
use crate::tree::lookup::{find, tables_covering};
use crate::tree::table::Table;
use crate::tree::verify::{self, Sections};
use crate::tree::{END, ReadTier};

const CURRENT: &str = "current";
/// The temporary file that was renamed to `current`.
const DRAFT: &str = ".tmp";
const IDENTITIES: &str = "identities";
const IDENTITIES_BYTES_MAX: u64 = 4 << 20;

/// The number and checksum of each SSTable, grouped by run.
type Listed = Vec<Vec<(u64, u128)>>;

/// Whether the tree in `dir` may have an old list. If that is unknown, reading it reports the actual error.
pub(super) fn may_have_list(dir: &DataPath) -> bool {
    [CURRENT, IDENTITIES].iter().any(|name| dir.join(name).try_exists().unwrap_or(true))
}

/// Reads a tree's old list, and returns its last flush and its runs.
pub(super) fn read_list(
    folder: &Arc<TreeFolder>,
    verify_bytes_left: &AtomicU64,
) -> Result<(Option<FlushRecord>, Vec<Run>), StoreError> {
    let runs = open(folder, read(&folder.path)?, verify_bytes_left)?;
    let head = head_in(&folder.path, &runs)?;
    let runs = match &head {
        Some(head) => trim_to_range(&runs, &head.flushed.keys),
        None => runs,
    };
    Ok((head, runs))
}

/// Returns the numbers of the SSTables in a tree's old list.
pub(super) fn table_numbers(dir: &DataPath) -> Result<Vec<u64>, StoreError> {
    Ok(read(dir)?.into_iter().flatten().map(|(number, _)| number).collect())
}

/// Stores an old list that a leader of release 0.6 has sent, for [`read_list`] to convert.
pub(super) fn store_received_list(dir: &DataPath, number: u64, list: &[u8]) -> io::Result<()> {
    dir.join(name_of(number)).write(list)?;
    dir.join(CURRENT).write(&current_for(number, list))
}

/// Returns the files of old lists in a tree's directory.
pub(super) fn list_files(dir: &DataPath) -> impl Iterator<Item = DataPath> {
    let is_old = |name: &str| {
        let number = name.strip_prefix('v').and_then(|digits| digits.parse().ok());
        number.is_some_and(|number| name_of(number) == name)
            || name.starts_with(DRAFT)
            || [CURRENT, IDENTITIES].contains(&name)
    };
    let entries = dir.list().unwrap_or_default().into_iter();
    entries.filter(move |path| is_old(&path.file_name().to_string_lossy()) && !path.is_dir())
}

/// Opens the listed SSTables, and checks that each file is the one that the list refers to.
fn open(
    folder: &Arc<TreeFolder>,
    listed: Listed,
    verify_bytes_left: &AtomicU64,
) -> Result<Vec<Run>, StoreError> {
    let recorded = read_identities(&folder.path).unwrap_or_default();
    let recorded = |table: &Table| recorded.get(&(table.checksum as u64)).copied();
    let open = |(number, checksum)| {
        let table = Table::open(folder, number, checksum)?;
        check(&table, recorded(&table), verify_bytes_left)?;
        Ok(Extent::whole(&Arc::new(table)))
    };
    let runs = listed
        .into_iter()
        .map(|run| run.into_iter().map(open).collect())
        .collect::<Result<Vec<Run>, StoreError>>()?;
    check_order(&folder.path.join(CURRENT), &runs)?;
    Ok(runs)
}

fn head_in(dir: &DataPath, runs: &[Run]) -> Result<Option<FlushRecord>, StoreError> {
    let found = find(tables_covering(runs, &END), &END, ReadTier::Disk, Bytes::copy_from_slice)?;
    let Some(snapshot) = found.flatten() else { return Ok(None) };
    let (head, ..) = open_snapshot_with(&snapshot)
        .map_err(|error| StoreError::corruption(format!("{dir}: its flush is {error}")))?;
    Ok(Some(FlushRecord::new(&head, snapshot)))
}

/// Fails if the file contains a different SSTable. A corrupt block is only recorded, because it does not affect
/// other rows.
fn check(table: &Table, recorded: Option<u64>, verify_bytes_left: &AtomicU64) -> Result<(), StoreError> {
    let afford = |left: u64| left.checked_sub(table.summary.size.disk_bytes);
    match recorded {
        Some(recorded) if recorded == table.summary.identity => {}
        Some(_) => verify::check_file_checksum(&table.path(), table.checksum)?,
        // The startup budget for reading SSTables is used up, so this one is left to the scrub.
        None if verify_bytes_left.try_update(Relaxed, Relaxed, afford).is_err() => {}
        None => match verify::check_file_checksum(&table.path(), table.checksum) {
            Err(error) if verify::check_blocks(&table.path()).is_err() => table.folder.record_error(&error),
            checked => checked?,
        },
    }
    Ok(())
}

fn read_identities(dir: &DataPath) -> io::Result<BTreeMap<u64, u64>> {
    let mut file = dir.join(IDENTITIES).open()?;
    let mut bytes = vec![0; file.stat()?.len.min(IDENTITIES_BYTES_MAX) as usize];
    file.read_exact(&mut bytes)?;
    let pairs = bytes.as_chunks::<16>().0.iter().map(|pair| pair.as_slice());
    Ok(pairs.map(|mut pair| (pair.get_u64_le(), pair.get_u64_le())).collect())
}

fn name_of(list: u64) -> String {
    format!("v{list}")
}

/// Returns the contents of `current` for this list.
fn current_for(number: u64, list: &[u8]) -> Vec<u8> {
    [&number.to_le_bytes()[..], &xxh3_128(list).to_le_bytes(), &[0]].concat()
}

fn decode(mut bytes: &[u8]) -> Option<Listed> {
    let mut runs = Vec::new();
    for _level in 0..bytes.try_get_u8().ok()? {
        for _run in 0..bytes.try_get_u8().ok()? {
            let len = bytes.try_get_u32_le().ok()? as usize * 33;
            let tables = bytes.split_off(..len)?.chunks(33);
            runs.push(
                tables.map(|table| ((&table[..8]).get_u64_le(), (&table[9..]).get_u128_le())).collect(),
            );
        }
    }
    Some(runs)
}

/// Returns the contents of the list that `current` points to.
fn read(dir: &DataPath) -> Result<Listed, StoreError> {
    let path = dir.join(CURRENT);
    let current = path.read().map_err(StoreError::reading(&path, 0))?;
    let number = (&current[..])
        .try_get_u64_le()
        .map_err(|_| StoreError::corrupt_at(&path, 0, "the file ends too early"))?;
    let named = dir.join(name_of(number));
    let list = named.read().map_err(StoreError::reading(&named, 0)).map_err(|error| error.or_in(&path))?;
    if current_for(number, &list) != current {
        return Err(StoreError::corrupt_at(&named, 0, "it has the wrong checksum").or_in(&path));
    }
    let offset = Sections::read(&verify::open(&named)?, &named)?.require("tables")?.offset;
    let listed = list.get(offset as usize..).and_then(decode);
    listed.ok_or_else(|| StoreError::corrupt_at(&named, offset, "it lists no tables"))
}
