//! A tree's list of tables. Each list is a file of its own, and `current` names the newest by a rename.
//!
//! ```text
//! current     number u64 | XXH3-128 of the file v<number> | 0 u8
//! v<number>   sections (`verify.rs`), of which only "tables" varies
//! "tables"    levels u8 x { runs u8 x { tables u32 x { number u64, 0 u8, XXH3-128 of the file, base u64 } } }
//! ```
//!
//! This is lsm-tree's format, so releases up to 0.3.0 read it. Levels and bases are written only for them: the oldest
//! run lies in the last level, and the others in the first. A table's *base* is added to the sequence numbers of its
//! rows, which puts them above those of all older runs.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;

use bytes::{Buf, BufMut};

use super::CURRENT;
use super::folder::Folder;
use super::table::Table;
use super::tables::Run;
use super::verify::{self, Flaw, Sections, checksum_of};

const LEVELS: u8 = 7;
/// What is about to be `current`.
pub(super) const DRAFT: &str = ".tmp";

/// The numbers and checksums of the tables of each run.
pub(super) type Listed = Vec<Vec<(u64, u128)>>;

/// What an open tree knows of its lists on disk.
pub(super) struct List {
    /// The last number that was given out. None is used twice, so no list that a start may find is written over.
    number: u64,
    /// The lists that a start may find. After an error there are several.
    findable: Vec<u64>,
    /// Tables that only the older ones of them name.
    replaced: Vec<Arc<Table>>,
}

impl List {
    pub(super) fn found(number: u64) -> Self {
        Self { number, findable: vec![number], replaced: Vec::new() }
    }

    /// Whether a start may find an older list than the published one.
    pub(super) fn is_in_doubt(&self) -> bool {
        self.findable.len() > 1
    }

    /// Makes the next list durable, without naming it. An error changes nothing.
    pub(super) fn prepare(&mut self, folder: &Folder, runs: &[Run]) -> io::Result<()> {
        self.number += 1;
        let (dir, list) = (&folder.path, encode(runs));
        let save = |name: &str, bytes: &[u8]| {
            File::create(dir.join(name)).and_then(|mut file| file.write_all(bytes).map(|()| file))
        };
        let save_both = || {
            let files = [save(&name_of(self.number), &list)?, save(DRAFT, &current_for(self.number, &list))?];
            files.iter().chain([&File::open(dir)?]).try_for_each(File::sync_all)
        };
        save_both().inspect_err(|_| folder.remove(dir.join(name_of(self.number))))
    }

    /// Has `current` name the prepared list. After an error a start may find either list, so the tables of both stay.
    pub(super) fn name(&mut self, folder: &Folder, before: &[Run], after: &[Run]) -> io::Result<()> {
        after.iter().flatten().for_each(|table| table.set_listed(true));
        let numbers = BTreeSet::from_iter(after.iter().flatten().map(|table| table.number));
        self.replaced
            .extend(before.iter().flatten().filter(|table| !numbers.contains(&table.number)).cloned());
        self.findable.push(self.number);
        let (dir, _naming) = (&folder.path, folder.naming.lock());
        fs::rename(dir.join(DRAFT), dir.join(CURRENT))?;
        File::open(dir)?.sync_all()?;
        folder.remove_leftovers();
        self.findable
            .drain(..self.findable.len() - 1)
            .for_each(|older| folder.remove(dir.join(name_of(older))));
        std::mem::take(&mut self.replaced).into_iter().for_each(|table| table.set_listed(false));
        Ok(())
    }
}

pub(super) fn name_of(list: u64) -> String {
    format!("v{list}")
}

/// What `current` holds while this list is the newest.
pub(super) fn current_for(number: u64, list: &[u8]) -> Vec<u8> {
    [&number.to_le_bytes()[..], &checksum_of(list).to_le_bytes(), &[0]].concat()
}

pub(super) fn encode(runs: &[Run]) -> Vec<u8> {
    let span = |run: &Run| 1 + run.iter().map(|table| table.sequence_max).max().unwrap_or(0);
    let (mut tables, mut base) = (vec![LEVELS], runs.iter().map(span).sum::<u64>());
    let mut levels: [&[Run]; LEVELS as usize] = Default::default();
    (levels[0], levels[LEVELS as usize - 1]) = runs.split_at(runs.len().saturating_sub(1));
    for level in levels {
        tables.put_u8(level.len().try_into().expect("no flush adds so many runs"));
        for run in level {
            base -= span(run);
            tables.put_u32_le(run.len() as u32);
            for table in run {
                tables.put_u64_le(table.number);
                tables.put_u8(0);
                tables.put_u128_le(table.checksum);
                tables.put_u64_le(base);
            }
        }
    }
    Sections::encode(&[
        ("format_version", &[3]),
        ("crate_version", b"3.1.10"),
        ("tree_type", &[0]),
        ("level_count", &[LEVELS]),
        ("filter_hash_type", &[0]),
        ("tables", &tables),
        ("blob_files", &[0; 4]),
        ("blob_gc_stats", &[0; 4]),
    ])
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

/// The number and the content of the list that `current` names.
pub(super) fn read(dir: &Path) -> Result<(u64, Listed), Flaw> {
    let path = dir.join(CURRENT);
    let current = fs::read(&path).map_err(Flaw::reading(&path, 0))?;
    let number =
        (&current[..]).try_get_u64_le().map_err(|_| Flaw::at(&path, 0, "the file ends too early"))?;
    let named = dir.join(name_of(number));
    let list = fs::read(&named).map_err(Flaw::reading(&named, 0)).map_err(|flaw| flaw.or_in(&path))?;
    if current_for(number, &list) != current {
        return Err(Flaw::at(&named, 0, "it has the wrong checksum").or_in(&path));
    }
    let offset = Sections::read(&verify::open(&named)?, &named)?.need("tables")?.offset;
    let listed = list.get(offset as usize..).and_then(decode);
    Ok((number, listed.ok_or_else(|| Flaw::at(&named, offset, "it lists no tables"))?))
}

/// The numbers of the tables that the tree in `dir` lists. `None` = its list can't be read.
pub fn tables_of_tree(dir: &Path) -> Option<Vec<u64>> {
    Some(read(dir).ok()?.1.into_iter().flatten().map(|(number, _)| number).collect())
}
