//! Prevents a machine without [`Files`](super::Files) from opening a directory that was written with them.
//!
//! In such a directory, each snapshot contains only the name of a history, which the machine could mistake for its
//! state. A node that starts without files therefore first checks for such snapshots. If it finds none, it creates
//! the empty file [`MARKER`], and later starts skip the check, because a real state could happen to look like a
//! history name. A start with files removes the marker.

use super::files::is_history_name;
use floe_os::vfs::{DataPath, if_found};
use floe_shard::open_snapshot;
use std::io;

const MARKER: &str = "whole-snapshots.floe";
/// A snapshot that only names a history is smaller than this, even with the largest session table.
const NAMING_BYTES_MAX: u64 = 64 << 20;

/// Why [`check_files`] has failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FilesError {
    #[error(
        "this directory's state machine keeps its state in files, and was opened without them. Call \
         `Machines::with_files` with the same directory as before. No data was lost"
    )]
    OpenedWithoutFiles,
    #[error("{MARKER} can't be removed: {0}")]
    RemoveMarker(io::Error),
    #[error("the snapshot directory `dump` can't be read: {0}")]
    ListSnapshots(io::Error),
}

/// Checks a node's directory before its cores start.
///
/// # Errors
/// Fails if the directory requires a machine with files, or on an I/O error.
pub(crate) fn check_files(dir: &DataPath, has_files: bool) -> Result<(), FilesError> {
    let marker = dir.join(MARKER);
    let sync = |()| dir.sync();
    let has_marker = marker.exists();
    if has_files {
        if has_marker {
            marker.remove_file().and_then(sync).map_err(FilesError::RemoveMarker)?;
        }
        return Ok(());
    }
    if has_marker {
        return Ok(());
    }
    if names_history(&dir.join("dump")).map_err(FilesError::ListSnapshots)? {
        return Err(FilesError::OpenedWithoutFiles);
    }
    // Ignore errors, because a node must be able to start on a full disk. The next start repeats the check.
    _ = marker.write(&[]).and_then(sync);
    Ok(())
}

/// Whether any snapshot names a history. Unreadable snapshots are skipped, because only recovery knows whether they
/// are needed.
fn names_history(snapshots: &DataPath) -> io::Result<bool> {
    let paths = if_found(snapshots.list())?.unwrap_or_default();
    let short = paths.iter().filter(|path| path.stat().is_ok_and(|stat| stat.len < NAMING_BYTES_MAX));
    let mut opened = short.filter_map(|path| open_snapshot(&path.read().ok()?.into()).ok());
    Ok(opened.any(|(_, body)| is_history_name(&body)))
}
