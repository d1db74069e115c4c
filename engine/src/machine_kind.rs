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

use crate::files;
use crate::machine::check_files;
use floe_core::protocol::codec::{checksum, is_sealed};
use floe_shard::StateMachine;
use floe_shard::kinds::{is_built_in, refusal};
use std::fs;
use std::io;
use std::path::Path;

const MAGIC: &[u8; 8] = b"FLOEKIND";
const VERSION: u32 = 1;
const FILE: &str = "machine.floe";

/// Whether a directory has a record of its kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Noted {
    /// The kind is recorded.
    Yes,
    /// The kind is not recorded yet. Call [`note`] once the directory's snapshots have been restored.
    AfterStart,
    /// The kind is not recorded, and the directory has no snapshot that could confirm it.
    Unknown,
}

/// Checks that this kind of machine can open the directory.
///
/// # Errors
/// Fails if it cannot, or if `machine.floe` is unusable. The message says what to do.
pub(crate) fn check_machine(dir: &Path, machine: &dyn StateMachine) -> Result<Noted, String> {
    let noted = check(dir, machine.kind_name())?;
    if !is_built_in(machine.kind_name()) {
        check_files(dir, machine.has_files())?;
    }
    Ok(noted)
}

/// Compares `kind` with the kind that wrote the directory. Records `kind` if the directory is new.
fn check(dir: &Path, kind: &str) -> Result<Noted, String> {
    let holds = |name: &str| dir.join(name).exists();
    if !["node.floe", "wal", "dump"].into_iter().any(holds) {
        return note(dir, kind).map(|()| Noted::Yes);
    }

    let bytes = match fs::read(dir.join(FILE)) {
        Ok(bytes) if is_sealed(MAGIC, &bytes) => bytes,
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            return Err(format!("{FILE} can't be read: {error}"));
        }
        unusable => {
            if unusable.is_ok() {
                tracing::warn!(
                    "{FILE} is damaged, so only snapshots show whether the store is the right one"
                );
            }
            let has_snapshots =
                fs::read_dir(dir.join("dump")).is_ok_and(|mut snapshots| snapshots.next().is_some());
            return Ok(if has_snapshots { Noted::AfterStart } else { Noted::Unknown });
        }
    };

    let noted = decode(&bytes).map_err(|why| {
        format!("{FILE} can't be used: {why}. Restore it, or remove it: it only guards against a start with another store")
    })?;
    match noted {
        // A custom machine that had no name may be given one later.
        "" if !is_built_in(kind) => note(dir, kind).map(|()| Noted::Yes),
        _ if noted == kind => Ok(Noted::Yes),
        _ => Err(refusal(noted, kind)),
    }
}

/// Durably records the directory's kind of state machine.
///
/// # Errors
/// Fails on an I/O error.
pub(crate) fn note(dir: &Path, kind: &str) -> Result<(), String> {
    files::replace(dir, FILE, &encode(kind)).map_err(|error| format!("{FILE} can't be written: {error}"))
}

fn encode(kind: &str) -> Vec<u8> {
    let mut bytes = [&MAGIC[..], &VERSION.to_le_bytes(), kind.as_bytes()].concat();
    bytes.extend_from_slice(&checksum(&bytes).to_le_bytes());
    bytes
}

fn decode(bytes: &[u8]) -> Result<&str, String> {
    let damaged = || "it is damaged, or not a Floe file".to_owned();
    let (body, crc) = bytes.split_last_chunk().ok_or_else(damaged)?;
    let rest = body.strip_prefix(MAGIC).filter(|_| checksum(body) == u32::from_le_bytes(*crc));
    let (version, name) = rest.and_then(<[u8]>::split_first_chunk).ok_or_else(damaged)?;
    match u32::from_le_bytes(*version) {
        VERSION => std::str::from_utf8(name).map_err(|_| damaged()),
        other => Err(format!("its format version is {other}; this build knows {VERSION}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use floe_shard::MEMORY_KIND;
    use floe_shard::kinds::LSM_KIND;

    #[test]
    fn every_flipped_bit_and_every_cut_of_the_note_is_noticed() {
        let bytes = encode("counters");
        assert_eq!(decode(&bytes), Ok("counters"));
        for bit in 0..bytes.len() * 8 {
            let mut bad = bytes.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(decode(&bad).is_err(), "bit {bit}");
        }
        for len in 0..bytes.len() {
            assert!(decode(&bytes[..len]).is_err(), "cut at {len}");
        }
    }

    #[test]
    fn an_empty_directory_takes_any_kind_until_something_is_founded_in_it() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(check(dir.path(), "counters"), Ok(Noted::Yes));
        assert_eq!(check(dir.path(), ""), Ok(Noted::Yes), "the first start came to nothing");
        fs::write(dir.path().join("node.floe"), "").unwrap();
        let error = check(dir.path(), LSM_KIND).unwrap_err();
        assert!(error.contains("own state machine") && error.contains("store.kind = \"lsm\""), "{error}");
        assert_eq!(check(dir.path(), "counters"), Ok(Noted::Yes), "a machine may be given a name");
        for other in ["", "gauges", MEMORY_KIND] {
            assert!(check(dir.path(), other).unwrap_err().contains("`counters`"), "{other}");
        }
    }
}
