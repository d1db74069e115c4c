//! Records which kind of state machine wrote a data directory, and prevents any other kind from opening it.
//!
//! A different state machine could not read the stored state, and would ignore commands that it does not know. The
//! kind is therefore written to `machine.floe`, next to `node.floe`, before the first start, and checked on every
//! later start. The file's format is:
//!
//! ```text
//! +-----------+---------+-----------------------------+--------------------------+
//! | magic  8  | ver. 4  | name, UTF-8, to the end ... | CRC-32C of all before  4 |
//! +-----------+---------+-----------------------------+--------------------------+
//! ```
//!
//! Directories from older builds lack this file. It is created after a start has successfully restored a snapshot,
//! which proves the kind. Until then, a mismatch is detected when a snapshot cannot be restored
//! (`kinds::unreadable`).

use floe_core::protocol::codec::{checksum, is_sealed};
use floe_os::vfs::DataPath;
use floe_shard::kinds::{LSM_KIND, is_built_in, mismatch_message};
use std::io;

const MAGIC: &[u8; 8] = b"FLOEKIND";
const VERSION: u32 = 1;
const FILE: &str = "machine.floe";
const REMEDY: &str = "Restore it, or remove it: it only guards against a start with another store";

/// Whether a directory has a record of its kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KindRecord {
    /// The kind is recorded.
    Present,
    /// The kind is not recorded yet. Call [`record`] once the directory's snapshots have been restored.
    DueAfterStart,
    /// The kind is not recorded, and the directory has no snapshot that could confirm it.
    Unknown,
}

/// Why a directory's kind of state machine cannot be confirmed or recorded.
#[derive(Debug, thiserror::Error)]
pub(crate) enum KindError {
    #[error("{}", mismatch_message(.recorded, .given))]
    Mismatch { recorded: String, given: String },
    #[error("{FILE} can't be used: it is corrupt, or not a Floe file. {REMEDY}")]
    Corrupt,
    #[error("{FILE} can't be used: its format version is {0}; this build knows {VERSION}. {REMEDY}")]
    UnknownVersion(u32),
    #[error("{FILE} can't be read: {0}")]
    Read(io::Error),
    #[error("{FILE} can't be written: {0}")]
    Write(io::Error),
}

/// Compares `kind` with the kind that wrote the directory. Records `kind` if the directory is new.
pub(crate) fn check(dir: &DataPath, kind: &str) -> Result<KindRecord, KindError> {
    let exists = |name: &str| dir.join(name).exists();
    if !["node.floe", "wal", "dump"].into_iter().any(exists) {
        return record(dir, kind).map(|()| KindRecord::Present);
    }

    let bytes = match dir.join(FILE).read() {
        Ok(bytes) if is_sealed(MAGIC, &bytes) => bytes,
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            return Err(KindError::Read(error));
        }
        unusable => {
            if unusable.is_ok() {
                tracing::warn!(
                    "{FILE} is corrupt, so only snapshots show whether the store is the right one"
                );
            }
            let has_files = |name| dir.join(name).list().is_ok_and(|files| !files.is_empty());
            // The durable store's snapshots may all be in the WAL, but no other machine creates trees.
            let has_snapshots = has_files("dump") || (kind == LSM_KIND && has_files("store"));
            return Ok(if has_snapshots { KindRecord::DueAfterStart } else { KindRecord::Unknown });
        }
    };

    let recorded = decode(&bytes)?;
    match recorded {
        // A custom machine that had no name may be given one later.
        "" if !is_built_in(kind) => record(dir, kind).map(|()| KindRecord::Present),
        _ if recorded == kind => Ok(KindRecord::Present),
        _ => Err(KindError::Mismatch { recorded: recorded.into(), given: kind.into() }),
    }
}

/// Durably records the directory's kind of state machine.
pub(crate) fn record(dir: &DataPath, kind: &str) -> Result<(), KindError> {
    dir.join(FILE).replace(&encode(kind)).map_err(KindError::Write)
}

fn encode(kind: &str) -> Vec<u8> {
    let mut bytes = [&MAGIC[..], &VERSION.to_le_bytes(), kind.as_bytes()].concat();
    bytes.extend_from_slice(&checksum(&bytes).to_le_bytes());
    bytes
}

fn decode(bytes: &[u8]) -> Result<&str, KindError> {
    let (body, crc) = bytes.split_last_chunk().ok_or(KindError::Corrupt)?;
    let rest = body.strip_prefix(MAGIC).ok_or(KindError::Corrupt)?;
    if checksum(body) != u32::from_le_bytes(*crc) {
        return Err(KindError::Corrupt);
    }
    let (version, name) = rest.split_first_chunk().ok_or(KindError::Corrupt)?;
    match u32::from_le_bytes(*version) {
        VERSION => std::str::from_utf8(name).map_err(|_| KindError::Corrupt),
        other => Err(KindError::UnknownVersion(other)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use floe_shard::MEMORY_KIND;

    #[test]
    fn decode_rejects_any_flipped_bit_or_truncation() {
        let bytes = encode("counters");
        assert_eq!(decode(&bytes).unwrap(), "counters");
        for bit in 0..bytes.len() * 8 {
            let mut bad = bytes.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(decode(&bad).is_err(), "bit {bit}");
        }
        for len in 0..bytes.len() {
            assert!(decode(&bytes[..len]).is_err(), "truncated to {len}");
        }
    }

    #[test]
    fn directory_accepts_any_machine_kind_until_it_has_data() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = DataPath::open_root(temporary.path()).unwrap();
        assert_eq!(check(&dir, "counters").unwrap(), KindRecord::Present);
        assert_eq!(check(&dir, "").unwrap(), KindRecord::Present, "the first start wrote no data");
        dir.join("node.floe").write(&[]).unwrap();
        let error = check(&dir, LSM_KIND).unwrap_err().to_string();
        assert!(error.contains("custom state machine") && error.contains("store.kind = \"lsm\""), "{error}");
        assert_eq!(check(&dir, "counters").unwrap(), KindRecord::Present, "a machine may be given a name");
        for other in ["", "gauges", MEMORY_KIND] {
            assert!(check(&dir, other).unwrap_err().to_string().contains("`counters`"), "{other}");
        }
    }
}
