//! [`TreeExport`]: the leader's side of a transfer of tables. It holds them as a view does, so it takes no room until
//! a compaction replaces some. Compactions wait meanwhile, unless tables pile up.
//!
//! Invariant: the last bytes of a table leave only if all of it still has the checksum that it was written with.

use std::fs::File;
use std::io::{self, Write};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use floe_raft::Bug;
use floe_shard::{Export, FilePlace};
use parking_lot::Mutex;

use super::manifest::{SummedFile, TableFile};
use super::stores::Home;
use super::tree::Tables;

/// A smaller tree travels as rows, which spares the leader a flush.
const BYTES_MIN: u64 = if cfg!(test) { 1 } else { 1 << 20 };
/// Followers for which a table stays open.
const OPEN_MAX: usize = 8;

pub(super) struct TreeExport {
    home: Arc<Home>,
    held: OnceLock<(Vec<TableFile>, Arc<Tables>)>,
    /// Tables that are partly read, by their positions in the manifest.
    open: Mutex<Vec<(usize, SummedFile)>>,
}

impl TreeExport {
    /// `None` = rows are better: the tree is small, mostly of a split's other half, or has failed to be read whole.
    pub(super) fn of(home: &Arc<Home>) -> Option<Self> {
        let is_worth_it = home.tables().is_some_and(|it| it.own_bytes() >= BYTES_MIN.max(it.bytes() / 3));
        (is_worth_it && !home.has_bad_table.load(Relaxed)).then(|| {
            home.exports.fetch_add(1, Relaxed);
            Self { home: home.clone(), held: OnceLock::new(), open: Mutex::default() }
        })
    }

    fn read_table(&self, tables: &Tables, table: TableFile, place: FilePlace, len: u32) -> io::Result<Bytes> {
        let is_there =
            |(file, open): &mut (usize, SummedFile)| (*file, open.len) == (place.file, place.offset);
        let known = self.open.lock().extract_if(.., is_there).next();
        let mut file = match known {
            Some((_, file)) => file,
            None => SummedFile::new(File::open(tables.path_of(table.number))?, place.offset)?,
        };
        let bytes = file.read(len as usize)?;
        if file.len < table.len {
            let mut open = self.open.lock();
            open.insert(0, (place.file, file));
            open.truncate(OPEN_MAX);
        } else if file.checksum() != table.checksum && !Bug::RotSent.is_planted() {
            self.home.has_bad_table.store(true, Relaxed);
            return Err(io::Error::other("the table is damaged, and isn't sent: let another replica lead"));
        }
        Ok(bytes.into())
    }
}

impl Drop for TreeExport {
    fn drop(&mut self) {
        self.home.exports.fetch_sub(1, Relaxed);
    }
}

impl Export for TreeExport {
    fn write_manifest(&self, out: &mut dyn Write) -> io::Result<()> {
        let (manifest, tables) = self.home.tree().expect("it has tables").manifest()?;
        out.write_all(&manifest.encode())?;
        self.held.get_or_init(|| (manifest.tables, tables));
        Ok(())
    }

    fn read(&self, place: FilePlace, len: u32) -> Result<Bytes, String> {
        let (files, tables) = self.held.get().expect("the manifest comes first");
        let table = files.get(place.file).filter(|table| place.offset + u64::from(len) <= table.len);
        let table = *table.ok_or_else(|| format!("a follower asks for {place:?}, which no table has"))?;
        self.read_table(tables, table, place, len)
            .map_err(|error| format!("{}: {error}", tables.path_of(table.number).display()))
    }

    fn percent_before(&self, place: FilePlace) -> u8 {
        let lens = || self.held.get().into_iter().flat_map(|(files, _)| files).map(|table| table.len);
        let before = lens().take(place.file).sum::<u64>() + place.offset;
        (before * 100 / lens().sum::<u64>().max(1)).min(100) as u8
    }
}
