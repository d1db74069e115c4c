//! What is checked before lsm-tree opens a tree: its list, and that each table is the one that the list means.
//!
//! The list has only the checksums of whole tables, and a start can't read all of those. So a file beside it notes
//! which identity (`verify.rs`) goes with each checksum. That file is a cache: it is never synced, and a table that it
//! doesn't vouch for is read whole. Earlier releases ignore it.
//!
//! ```text
//! identities   tables x { low half of the checksum u64 | identity u64 }
//! ```

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::Path;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Buf;
use lsm_tree::Table;

use super::verify::{self, Flaw};
use super::{TABLES, Tables};

const IDENTITIES: &str = "identities";
const IDENTITIES_BYTES_MAX: u64 = 4 << 20;
/// What one start reads of tables without a noted identity, as after an upgrade. The scrub checks the others.
pub(super) const UNKNOWN_BYTES_MAX: u64 = 1 << 30;

pub(super) fn identity_of(table: &Table) -> u64 {
    *table.metadata.created_at as u64
}

impl Tables {
    pub(super) fn note_identities(&self) {
        write_identities(
            self.dir(),
            self.runs.iter().flatten().map(|it| (it.checksum().into_u128() as u64, identity_of(it))),
        );
    }
}

fn write_identities(dir: &Path, pairs: impl Iterator<Item = (u64, u64)>) {
    let bytes = Vec::from_iter(pairs.flat_map(<[u64; 2]>::from).flat_map(u64::to_le_bytes));
    // On ext4, a file that was emptied is written out when it is closed.
    let file = File::options().write(true).create(true).truncate(false).open(dir.join(IDENTITIES));
    // Without it the next start is only slower.
    _ = file.and_then(|mut file| file.write_all(&bytes).and_then(|()| file.set_len(bytes.len() as u64)));
}

fn read_identities(dir: &Path) -> io::Result<BTreeMap<u64, u64>> {
    let mut file = File::open(dir.join(IDENTITIES))?;
    let mut bytes = vec![0; file.metadata()?.len().min(IDENTITIES_BYTES_MAX) as usize];
    file.read_exact(&mut bytes)?;
    Ok(bytes.chunks_exact(16).map(|mut pair| (pair.get_u64_le(), pair.get_u64_le())).collect())
}

/// Checks a tree that is about to be opened. Returns a bad block that it has met: that spoils no other rows.
pub(super) fn check(dir: &Path, unknown_bytes_left: &AtomicU64) -> Result<Option<Flaw>, Flaw> {
    let listed = verify::listed_tables(dir)?;
    move_strays(dir)?;
    let noted = read_identities(dir).unwrap_or_default();
    let (mut found, mut bad_block) = (BTreeMap::new(), None);
    for (number, checksum) in listed {
        let path = dir.join(format!("{TABLES}/{number}"));
        let file = verify::open(&path)?;
        let identity = verify::identity(&file, &path)?;
        found.insert(checksum as u64, identity);
        let afford = |left: u64| left.checked_sub(file.metadata().ok()?.len());
        match noted.get(&(checksum as u64)) {
            Some(&noted) if noted == identity => {}
            Some(_) => verify::check_whole(&path, checksum)?,
            None if unknown_bytes_left.fetch_update(Relaxed, Relaxed, afford).is_err() => {}
            None => match verify::check_whole(&path, checksum) {
                Err(flaw) if verify::check_blocks(&path).is_err() => bad_block = Some(flaw),
                checked => checked?,
            },
        }
    }
    if found != noted {
        write_identities(dir, found.into_iter());
    }
    Ok(bad_block)
}

/// lsm-tree has failed to open a tree. Finds the table that is to blame.
pub(super) fn blame(dir: &Path) -> Option<Flaw> {
    let check =
        |(number, checksum)| verify::check_whole(&dir.join(format!("{TABLES}/{number}")), checksum).err();
    verify::listed_tables(dir).ok()?.into_iter().find_map(check)
}

/// lsm-tree fails or panics at anything else among its tables. That may be an operator's copy, so it isn't removed.
fn move_strays(dir: &Path) -> Result<(), Flaw> {
    for entry in fs::read_dir(dir.join(TABLES)).into_iter().flatten().flatten() {
        let (path, name) = (entry.path(), entry.file_name().to_string_lossy().into_owned());
        if !name.parse().is_ok_and(|number: u64| number.to_string() == name) || path.is_dir() {
            let to = dir.join(format!("stray-{name}"));
            tracing::warn!(from = %path.display(), to = %to.display(), "a file that is no table is moved aside");
            fs::rename(&path, to).map_err(Flaw::reading(&path, 0))?;
        }
    }
    Ok(())
}
