//! Direct I/O for the WAL: the limits that all drivers share, and a probe that tests whether the data directory
//! supports it.

use floe_directory::calls::{disk_error, is_direct_io_unsupported, remove};
use floe_os::throttled;
use floe_os::vfs::{DataPath, File, OpenOptions};
use floe_wal::disk::{BLOCK, DiskError, DiskErrorKind};
use rkyv::util::AlignedVec;
use std::io;
use std::sync::Arc;

/// A write fails after more than this many consecutive short writes that do not complete a block.
pub(super) const STALLED_WRITES_MAX: usize = 8;
/// The size of the probe file.
pub(super) const PROBE_LEN: usize = 2 * BLOCK;

/// The result of a probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DirectIoSupport {
    /// Direct writes work.
    Works,
    /// The file system rejects direct writes.
    Refused,
    /// The disk is full, so direct writes are assumed to work. A full disk must not prevent startup, because the
    /// WAL has spare segments.
    Assumed,
}

impl DirectIoSupport {
    /// Whether the WAL should use direct writes.
    pub(super) fn is_direct(self) -> bool {
        self != Self::Refused
    }
}

/// Returns the path of a core's probe file.
pub(super) fn probe_path(root: &DataPath, core: u16) -> DataPath {
    root.join(format!(".probe-c{core}"))
}

/// Writes the probe file, first buffered and then with direct I/O. The file stays until [`finish_probe`] is called.
pub(super) fn probe(path: &DataPath) -> Result<DirectIoSupport, DiskError> {
    let verdict = match write(path) {
        Ok(()) => DirectIoSupport::Works,
        Err(error) if is_direct_io_unsupported(&error) => DirectIoSupport::Refused,
        Err(error) => {
            let error = disk_error("writing", path, &error);
            if error.kind != DiskErrorKind::Full {
                return Err(error);
            }
            if is_refused_without_writing(path) {
                return Ok(DirectIoSupport::Refused);
            }
            throttled!(WARN, "the disk is full: assuming that it supports direct I/O", error = error.message);
            DirectIoSupport::Assumed
        }
    };
    Ok(verdict)
}

fn write(path: &DataPath) -> io::Result<()> {
    path.write_synced(&[0; PROBE_LEN])?;
    let file = open(path)?;
    // A WAL write may be one block at an odd block's offset, which a disk with larger sectors rejects.
    let mut block = AlignedVec::<BLOCK>::with_capacity(BLOCK);
    block.resize(BLOCK, 0);
    file.write_all_at(&block, BLOCK as u64)
}

/// Whether the file system says that direct writes of one block cannot work. This needs no free space.
fn is_refused_without_writing(path: &DataPath) -> bool {
    match open(path) {
        Ok(file) => file.direct_io_alignment().is_some_and(|bytes| bytes > BLOCK as u64),
        Err(error) => is_direct_io_unsupported(&error),
    }
}

/// Opens an existing file for direct writes that are durable when they return. O_DSYNC is much faster than a
/// separate sync after each write.
pub(super) fn open(path: &DataPath) -> io::Result<File> {
    let file = path.open_with(OpenOptions { is_direct: true, syncs_writes: true, ..OpenOptions::WRITE })?;
    match file.descriptor() {
        Some(_) => Ok(file),
        None => Err(io::Error::from_raw_os_error(libc::EOPNOTSUPP)),
    }
}

/// Opens a WAL segment for direct writes, and has the file layer check that it keeps its name.
pub(super) fn open_segment(path: &DataPath) -> Result<Arc<File>, DiskError> {
    let file = Arc::new(open(path).map_err(|error| disk_error("opening", path, &error))?);
    path.watch(&file);
    Ok(file)
}

/// Deletes the probe file, and logs a warning if writes will be slow.
pub(super) fn finish_probe(root: &DataPath, path: &DataPath, is_direct: bool) -> Result<(), DiskError> {
    remove(path)?;
    if !is_direct {
        throttled!(
            WARN, "the file system doesn't support O_DIRECT with 4 KiB blocks: writes are buffered and synced, \
                   which is slower",
            directory = %root
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;
    use std::process::Command;

    /// A block device stands in for a file on it, because few file systems support such sectors.
    #[test]
    fn direct_io_is_not_used_if_sectors_are_larger_than_a_block() {
        for (sector_bytes, expected) in [("4096", DirectIoSupport::Works), ("8192", DirectIoSupport::Refused)]
        {
            let image = tempfile::NamedTempFile::new().unwrap();
            image.as_file().set_len(1 << 20).unwrap();
            let attach = ["--find", "--show", "--sector-size", sector_bytes];
            let attached = Command::new("losetup").args(attach).arg(image.path()).output();
            let Some(attached) = attached.ok().filter(|output| output.status.success()) else {
                let is_required =
                    std::env::var("CI").is_ok_and(|ci| ci == "true") && expected == DirectIoSupport::Works;
                assert!(!is_required, "can't set up a loop device, which CI must be able to");
                _ = writeln!(
                    io::stderr(),
                    "skipped: sectors of {sector_bytes} bytes need root, and above 4096 Linux 6.15"
                );
                return;
            };
            let device = String::from_utf8(attached.stdout).unwrap();
            let device = device.trim();
            let path = DataPath::open_root("/".as_ref()).unwrap().join(&device[1..]);
            let found = (probe(&path), is_refused_without_writing(&path));
            Command::new("losetup").arg("--detach").arg(device).status().unwrap();
            assert_eq!(found, (Ok(expected), expected == DirectIoSupport::Refused), "{sector_bytes}");
        }
    }
}
