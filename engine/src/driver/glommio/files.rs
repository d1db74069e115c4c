//! WAL writes on glommio, and the cache of open WAL files. Writes use O_DIRECT and O_DSYNC, and several can be in
//! flight.

use super::super::background::{RETRY_PAUSE, close_affected, disk_error, is_transient, make_dirs};
use super::super::direct::{self, OPEN_MAX, PROBE_LEN, STUCK_MAX, Verdict};
use crate::open_files;
use ::glommio::GlommioError;
use ::glommio::io::{DmaBuffer, DmaFile, OpenOptions};
use ::glommio::timer::sleep;
use floe_wal::disk::{BLOCK, DiskCall, DiskDone, DiskError, DiskErrorKind, DiskPath, DiskResult, Recipe};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;

/// The open WAL files of one core.
pub(super) struct Files {
    root: PathBuf,
    open: RefCell<BTreeMap<DiskPath, Rc<DmaFile>>>,
    /// The number of writes in flight.
    pub(super) writing: Cell<usize>,
    /// Whether the file system supports O_DIRECT. If not, a background thread performs the writes.
    pub(super) direct: bool,
}

impl Files {
    /// Creates the data directory if necessary, and probes it for direct I/O. The probe file also ensures that the
    /// first O_DIRECT file that glommio opens is not empty.
    pub(super) async fn new(root: PathBuf, core: u16) -> Result<Self, DiskError> {
        make_dirs(&root)?;
        let path = direct::probe_path(&root, core);
        let direct = probe(&path).await?;
        direct::conclude(&root, &path, direct)?;
        Ok(Self { root, open: RefCell::default(), writing: Cell::new(0), direct })
    }

    /// Writes aligned blocks to an existing file. They are durable when this returns.
    pub(super) async fn write(&self, path: DiskPath, offset: u64, data: Box<dyn Recipe>) -> DiskResult {
        let absolute = self.root.join(&*path);
        let file = self.file(&path, &absolute).await?;
        let mut buffer = file.alloc_dma_buffer(data.len());
        data.encode_into(buffer.as_bytes_mut());
        drop(data);
        write_whole(&file, &absolute, buffer, offset).await?;
        Ok(DiskDone::Done)
    }

    /// Returns the cached file or opens it. If two writes open the same file concurrently, the later handle is
    /// cached.
    async fn file(&self, path: &DiskPath, absolute: &Path) -> Result<Rc<DmaFile>, DiskError> {
        let known = self.open.borrow().get(path).cloned();
        if let Some(file) = known {
            return Ok(file);
        }
        // If the process is out of file descriptors, wait and retry instead of failing the write.
        let file = loop {
            let lacked = open_files::lacked_here();
            match open(absolute).await {
                Err(_) if open_files::lacked_here() > lacked => sleep(open_files::PAUSE).await,
                opened => break Rc::new(opened?),
            }
        };
        let mut kept = self.open.borrow_mut();
        if kept.len() >= OPEN_MAX {
            kept.pop_first();
        }
        kept.insert(path.clone(), Rc::clone(&file));
        Ok(file)
    }

    /// Closes the files whose names this call is about to change.
    pub(super) fn close_affected(&self, call: &DiskCall) {
        close_affected(call, &mut self.open.borrow_mut());
    }

    /// Closes all cached files.
    pub(super) async fn close(&self) {
        let open = std::mem::take(&mut *self.open.borrow_mut());
        for (path, file) in open {
            if let Err(error) = file.close_rc().await {
                tracing::warn!(%path, %error, "closing a file");
            }
        }
    }
}

/// Whether direct writes work at this path, both through plain system calls and through glommio.
async fn probe(path: &Path) -> Result<bool, DiskError> {
    match direct::probe(path)? {
        Verdict::Works => match try_ring_write(path).await {
            Ok(()) => Ok(true),
            Err(error) => {
                tracing::warn!(error = error.message, "a direct write failed");
                Ok(false)
            }
        },
        verdict => Ok(verdict.is_direct()),
    }
}

async fn try_ring_write(path: &Path) -> Result<(), DiskError> {
    let file = open(path).await?;
    let mut buffer = file.alloc_dma_buffer(PROBE_LEN);
    buffer.as_bytes_mut().fill(0);
    write_whole(&file, path, buffer, 0).await?;
    file.close().await.map_err(|error| ring_error("closing", path, &error))
}

async fn open(path: &Path) -> Result<DmaFile, DiskError> {
    let mut options = OpenOptions::new();
    options.read(true).write(true).custom_flags(libc::O_DSYNC);
    let opened = options.dma_open(path).await;
    opened.map_err(|error| ring_error("opening", path, &error))
}

/// Writes the whole buffer. After a short write, it continues from the last complete block.
async fn write_whole(file: &DmaFile, path: &Path, buffer: DmaBuffer, offset: u64) -> Result<(), DiskError> {
    let what = || format!("writing at {offset} of");
    let mut buffer = Rc::new(buffer);
    let mut offset = offset;
    let mut stuck = 0;
    loop {
        let wrote = file.write_rc_at(Rc::clone(&buffer), offset).await;
        let wrote = match wrote {
            Err(error)
                if error
                    .raw_os_error()
                    .is_some_and(|code| is_transient(&io::Error::from_raw_os_error(code))) =>
            {
                sleep(RETRY_PAUSE).await;
                continue;
            }
            wrote => wrote.map_err(|error| ring_error(&what(), path, &error))?,
        };
        if wrote == buffer.len() {
            return Ok(());
        }
        let blocks = wrote / BLOCK * BLOCK;
        stuck = if blocks == 0 { stuck + 1 } else { 0 };
        if stuck > STUCK_MAX {
            let error = io::Error::new(io::ErrorKind::WriteZero, "the device accepts no more bytes");
            return Err(disk_error(&what(), path, &error));
        }
        if blocks > 0 {
            let mut rest = file.alloc_dma_buffer(buffer.len() - blocks);
            rest.as_bytes_mut().copy_from_slice(&buffer.as_bytes()[blocks..]);
            buffer = Rc::new(rest);
            offset += blocks as u64;
        }
    }
}

fn ring_error(what: &str, path: &Path, error: &GlommioError<()>) -> DiskError {
    match error.raw_os_error().map(io::Error::from_raw_os_error) {
        Some(error) => disk_error(what, path, &error),
        None => DiskError { kind: DiskErrorKind::Io, message: format!("{what} {}: {error}", path.display()) },
    }
}
