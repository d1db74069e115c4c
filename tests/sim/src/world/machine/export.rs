//! Exports a model store's state to a follower as files. The whole snapshot is cut into three files, and a manifest
//! lists the checksum and length of each.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{self, Write};

use bytes::Bytes;
use floe_shard::{Dump, Export, FilePosition};

const MAGIC: &[u8] = b"SHELFMAN";

pub(super) struct Exported(Vec<Bytes>);

impl Exported {
    pub(super) fn of(whole: Box<dyn Dump>) -> Self {
        let mut bytes = Vec::new();
        whole.write(&mut bytes).expect("writing to memory cannot fail");
        Self(bytes.chunks(bytes.len().div_ceil(3)).map(Bytes::copy_from_slice).collect())
    }
}

impl Export for Exported {
    fn write_manifest(&self, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(MAGIC)?;
        for (at, file) in self.0.iter().enumerate() {
            let mut sum = DefaultHasher::new();
            (at, file).hash(&mut sum);
            out.write_all([sum.finish(), file.len() as u64].map(u64::to_le_bytes).as_flattened())?;
        }
        Ok(())
    }

    fn read(&self, FilePosition { file, offset }: FilePosition, len: u32) -> Result<Bytes, String> {
        let part = self.0.get(file).and_then(|file| file.get(offset as usize..)?.get(..len as usize));
        part.map(Bytes::copy_from_slice).ok_or_else(|| "no file has this part".into())
    }

    fn percent_before(&self, place: FilePosition) -> u8 {
        (place.file * 100 / self.0.len()) as u8
    }
}

/// Parses a manifest into checksums and lengths. Returns `None` if the bytes are not a manifest.
pub(super) fn open_manifest(body: &[u8]) -> Option<Vec<[u64; 2]>> {
    let rows = body.strip_prefix(MAGIC)?.as_chunks().0.as_chunks().0;
    Some(rows.iter().map(|row| row.map(u64::from_le_bytes)).collect())
}
