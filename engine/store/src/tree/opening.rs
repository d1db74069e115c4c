//! Opens a tree: checks that each table is the one that its list means, and removes what a crash has left.
//!
//! The list has only the checksums of whole tables, and a start can't read all of those. So a file beside it notes
//! which identity (`verify.rs`) goes with each checksum. That file is a cache: it is never synced, and a table that it
//! doesn't vouch for is read whole. Earlier releases ignore it.
//!
//! ```text
//! identities   tables x { low half of the checksum u64 | identity u64 }
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Buf;

use super::folder::Folder;
use super::table::Table;
use super::tables::Run;
use super::verify::{self, Flaw};
use super::{TABLES, Tables, Tree, TreeResources, list};

const IDENTITIES: &str = "identities";
const IDENTITIES_BYTES_MAX: u64 = 4 << 20;
/// What one start reads of tables without a noted identity, as after an upgrade. The scrub checks the others.
pub(super) const UNKNOWN_BYTES_MAX: u64 = 1 << 30;

impl Tables {
    pub(super) fn note_identities(&self) {
        let bytes = Vec::from_iter(
            self.all().flat_map(|it| [it.checksum as u64, it.identity]).flat_map(u64::to_le_bytes),
        );
        // On ext4, a file that was emptied is written out when it is closed.
        let file =
            File::options().write(true).create(true).truncate(false).open(self.folder.path.join(IDENTITIES));
        // Without it the next start is only slower.
        _ = file.and_then(|mut file| file.write_all(&bytes).and_then(|()| file.set_len(bytes.len() as u64)));
    }
}

fn read_identities(dir: &Path) -> io::Result<BTreeMap<u64, u64>> {
    let mut file = File::open(dir.join(IDENTITIES))?;
    let mut bytes = vec![0; file.metadata()?.len().min(IDENTITIES_BYTES_MAX) as usize];
    file.read_exact(&mut bytes)?;
    Ok(bytes.chunks_exact(16).map(|mut pair| (pair.get_u64_le(), pair.get_u64_le())).collect())
}

impl Tree {
    /// Opens a tree that was made before.
    pub(crate) fn open(dir: &Path, shared: &TreeResources) -> Result<Self, String> {
        Self::load(dir, shared, &shared.unknown_bytes_left)
    }

    pub(super) fn load(
        dir: &Path,
        shared: &TreeResources,
        unknown_bytes_left: &AtomicU64,
    ) -> Result<Self, String> {
        let ((list, listed), folder) = (list::read(dir)?, Folder::new(dir, &shared.files));
        let (noted, mut runs) = (read_identities(dir).unwrap_or_default(), Vec::new());
        for tables in listed {
            let open = |(number, checksum)| {
                let table = Table::open(&folder, number, checksum)?;
                check(&table, noted.get(&(checksum as u64)).copied(), unknown_bytes_left)
                    .map(|()| Arc::new(table))
            };
            let run: Run = tables.into_iter().map(open).collect::<Result<_, _>>()?;
            if !run.is_sorted_by(|one, next| one.last < next.first) {
                run.iter().try_for_each(|table| verify::check_whole(&table.path(), table.checksum))?;
                return Err(Flaw::at(&dir.join(list::name_of(list)), 0, "the tables of a run overlap").into());
            }
            runs.push(run);
        }
        let tree = Self::new(folder, list, runs, shared);
        let tables = tree.tables();
        clear_up(&tree.folder, list, &tables.numbers().collect()).map_err(Flaw::reading(dir, 0))?;
        if tables.all().any(|table| noted.get(&(table.checksum as u64)) != Some(&table.identity)) {
            tables.note_identities();
        }
        Ok(tree)
    }
}

/// Fails if the table is another one. A bad block is only noted, since it spoils no other rows.
fn check(table: &Table, noted: Option<u64>, unknown_bytes_left: &AtomicU64) -> Result<(), Flaw> {
    let afford = |left: u64| left.checked_sub(table.metadata.end());
    match noted {
        Some(noted) if noted == table.identity => {}
        Some(_) => verify::check_whole(&table.path(), table.checksum)?,
        None if unknown_bytes_left.fetch_update(Relaxed, Relaxed, afford).is_err() => {}
        None => match verify::check_whole(&table.path(), table.checksum) {
            Err(flaw) if verify::check_blocks(&table.path()).is_err() => table.folder.note(&flaw),
            checked => checked?,
        },
    }
    Ok(())
}

/// Removes other lists, and tables that aren't listed. Anything else among the tables is moved aside: it may be an
/// operator's copy, and releases up to 0.3.0 fail at it.
fn clear_up(folder: &Folder, list: u64, listed: &BTreeSet<u64>) -> io::Result<()> {
    let number = |name: &str| name.parse().ok().filter(|number: &u64| number.to_string() == name);
    let names = |dir| fs::read_dir(dir).into_iter().flatten().flatten().map(|it| (it.path(), it.file_name()));
    let (dir, mut left) = (&folder.path, Vec::new());
    for (path, name) in names(dir.join(TABLES)) {
        match name.to_str().and_then(number) {
            Some(table) if listed.contains(&table) => {
                _ = folder.next_table.fetch_max(table.saturating_add(1), Relaxed)
            }
            Some(_) if !path.is_dir() => left.push(path),
            _ => {
                let to = dir.join(format!("stray-{}", name.display()));
                tracing::warn!(from = %path.display(), to = %to.display(), "a file that is no table is moved aside");
                fs::rename(&path, to)?;
            }
        }
    }
    let is_left = |name: &str| {
        name.starts_with(list::DRAFT) || name.strip_prefix('v').and_then(number).is_some_and(|it| it != list)
    };
    let lists =
        names(dir.clone()).filter(|(path, name)| name.to_str().is_some_and(is_left) && !path.is_dir());
    left.extend(lists.map(|(path, _)| path));
    if !left.is_empty() {
        // A kill may have come between the rename of `current` and its sync.
        File::open(dir)?.sync_all()?;
    }
    left.iter().try_for_each(|path| folder.files.remove(path))
}
