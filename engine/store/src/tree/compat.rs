//! The table list format of releases up to 0.3.0, which is that of the lsm-tree crate. It is still written until
//! the upgrade is finished. Each list is a separate file, and `current` is replaced by a rename to point to the
//! newest.
//!
//! ```text
//! current      number u64 | XXH3-128 of the file v<number> | 0 u8
//! v<number>    sections, of which only "tables" varies
//! "tables"     levels u8 x { runs u8 x { tables u32 x { number u64, 0 u8, XXH3-128 of the file, base u64 } } }
//! identities   tables x { low half of the checksum u64 | identity u64 }
//! ```
//!
//! The oldest run is stored in the last level and all others in the first. An SSTable's *base* is added to the
//! sequence numbers of its rows, which places them above the rows of all older runs.
//!
//! This format can only refer to whole SSTables, so each extent is the intersection of its SSTable with the shard's
//! key range. The snapshot of the last flush is stored as the newest row of the key [`END`].
//!
//! Startup cannot afford to verify the checksum of every SSTable, so `identities` records which identity belongs to
//! each checksum. That file is only a cache. It is never synced, and an SSTable without a matching entry is read in
//! full. Earlier releases ignore it.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use bytes::{Buf, BufMut, Bytes};
use floe_os::vfs::{DataPath, OpenOptions};
use floe_shard::open_dump_with;
use xxhash_rust::xxh3::xxh3_128;

use crate::error::StoreError;
use crate::format::sections;
use crate::tree::extent::{Extent, Run, tables_of};
use crate::tree::folder::TreeFolder;
use crate::tree::list::{FlushRecord, check_order};
use crate::tree::lookup::{find, tables_covering};
use crate::tree::table::Table;
use crate::tree::verify::{self, Sections};
use crate::tree::{END, ReadTier};

pub(super) const CURRENT: &str = "current";
/// The temporary file that is renamed to `current`.
const DRAFT: &str = ".tmp";
pub(super) const IDENTITIES: &str = "identities";
const IDENTITIES_BYTES_MAX: u64 = 4 << 20;
const LEVELS: u8 = 7;

/// The number and checksum of each SSTable, grouped by run.
type Listed = Vec<Vec<(u64, u128)>>;

/// Durably writes a list and makes it the current one. A list number must never be reused.
pub(super) fn write(dir: &DataPath, number: u64, runs: &[Run]) -> io::Result<()> {
    let list = encode(runs);
    for (name, bytes) in [(&*name_of(number), &list), (DRAFT, &current_for(number, &list))] {
        dir.join(name).write_synced(bytes)?;
    }
    // The list's directory entry must be durable before `current` points to it.
    dir.sync()?;
    dir.join(DRAFT).rename(&dir.join(CURRENT))?;
    dir.sync()?;
    record_identities(dir, runs);
    Ok(())
}

pub(super) fn write_initial_files(dir: &DataPath, number: u64, list: &[u8]) -> io::Result<()> {
    dir.join(name_of(number)).write(list)?;
    dir.join(CURRENT).write(&current_for(number, list))
}

/// Whether a file belongs to this format and is obsolete, given that the list numbered `kept` is current.
pub(super) fn is_outdated(name: &str, kept: Option<u64>) -> bool {
    if name.starts_with(DRAFT) {
        return true;
    }
    let number = name.strip_prefix('v').and_then(|digits| digits.parse().ok());
    match number {
        Some(number) if name_of(number) == name => Some(number) != kept,
        _ => kept.is_none() && [CURRENT, IDENTITIES].contains(&name),
    }
}

/// Opens the listed SSTables, and checks that each file is the one that the list refers to.
pub(super) fn open(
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
    if tables_of(&runs).iter().any(|table| recorded(table) != Some(table.summary.identity)) {
        record_identities(&folder.path, &runs);
    }
    Ok(runs)
}

pub(super) fn head_in(dir: &DataPath, runs: &[Run]) -> Result<Option<FlushRecord>, StoreError> {
    let found = find(tables_covering(runs, &END), &END, ReadTier::Disk, Bytes::copy_from_slice)?;
    let Some(snapshot) = found.flatten() else { return Ok(None) };
    let (head, ..) = open_dump_with(&snapshot)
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

fn record_identities(dir: &DataPath, runs: &[Run]) {
    let pairs = runs
        .iter()
        .flatten()
        .flat_map(|extent| [extent.table.checksum as u64, extent.table.summary.identity]);
    let bytes = Vec::from_iter(pairs.flat_map(u64::to_le_bytes));
    // Overwrite without truncating first, because ext4 writes out a truncated file when it is closed.
    let file = dir.join(IDENTITIES).open_with(OpenOptions::WRITE_OR_CREATE);
    // A failure only makes the next startup slower.
    _ = file.and_then(|file| file.write_all_at(&bytes, 0).and_then(|()| file.set_len(bytes.len() as u64)));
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

pub(super) fn encode(runs: &[Run]) -> Vec<u8> {
    let sequence_count =
        |run: &Run| 1 + run.iter().map(|extent| extent.table.summary.sequence_max).max().unwrap_or(0);
    let mut tables = vec![LEVELS];
    let mut base = runs.iter().map(sequence_count).sum::<u64>();
    let mut levels: [&[Run]; LEVELS as usize] = Default::default();
    (levels[0], levels[LEVELS as usize - 1]) = runs.split_at(runs.len().saturating_sub(1));
    for level in levels {
        tables.put_u8(level.len().try_into().expect("flushes stall before a tree has 256 runs"));
        for run in level {
            base -= sequence_count(run);
            tables.put_u32_le(run.len() as u32);
            for table in run.iter().map(|extent| &extent.table) {
                tables.put_u64_le(table.number);
                tables.put_u8(0);
                tables.put_u128_le(table.checksum);
                tables.put_u64_le(base);
            }
        }
    }
    let named: [(&str, &[u8]); _] = [
        ("format_version", &[3]),
        ("crate_version", b"3.1.10"),
        ("tree_type", &[0]),
        ("level_count", &[LEVELS]),
        ("filter_hash_type", &[0]),
        ("tables", &tables),
        ("blob_files", &[0; 4]),
        ("blob_gc_stats", &[0; 4]),
    ];
    let ending = sections::encode_footer(named.iter().map(|(name, bytes)| (*name, bytes.len() as u64)));
    [named.map(|(_, bytes)| bytes).concat(), ending].concat()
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

/// Returns the number and the contents of the list that `current` points to.
pub(super) fn read(dir: &DataPath) -> Result<(u64, Listed), StoreError> {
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
    Ok((number, listed.ok_or_else(|| StoreError::corrupt_at(&named, offset, "it lists no tables"))?))
}
