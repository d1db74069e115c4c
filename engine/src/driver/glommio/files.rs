//! WAL writes on glommio, and the cache of open WAL files. Writes use O_DIRECT and O_DSYNC, and several can be in
//! flight.

use super::super::direct::{self, DirectIoSupport, PROBE_LEN, STALLED_WRITES_MAX};
use crate::open_files;
use ::glommio::GlommioError;
use ::glommio::io::{DmaBuffer, DmaFile, OpenOptions};
use ::glommio::timer::sleep;
use floe_directory::calls::{RETRY_PAUSE, disk_error, is_transient};
use floe_directory::open_segments::OpenSegments;
use floe_os::vfs::{DataPath, File};
use floe_wal::disk::{BLOCK, DiskCall, DiskDone, DiskError, DiskErrorKind, DiskPath, DiskResult, Recipe};
use std::cell::{Cell, RefCell};
use std::io;
use std::os::fd::AsRawFd;
use std::rc::Rc;
use std::sync::Arc;

/// A WAL file, which is open both in the file layer and in glommio.
struct Segment {
    named: Arc<File>,
    dma: DmaFile,
}

/// The open WAL files of one core.
pub(super) struct Files {
    root: DataPath,
    open: RefCell<OpenSegments<Rc<Segment>>>,
    /// The number of writes in flight.
    pub(super) writing: Cell<usize>,
    /// Whether the file system supports O_DIRECT. If not, a background thread performs the writes.
    pub(super) direct: bool,
}

impl Files {
    /// Probes the data directory for direct I/O. The probe file also ensures that the first O_DIRECT file that glommio
    /// opens is not empty.
    pub(super) async fn new(root: DataPath, core: u16) -> Result<Self, DiskError> {
        let path = direct::probe_path(&root, core);
        let direct = probe(&path).await?;
        direct::finish_probe(&root, &path, direct)?;
        Ok(Self { root, open: RefCell::default(), writing: Cell::new(0), direct })
    }

    /// Writes aligned blocks to an existing file. They are durable when this returns.
    pub(super) async fn write(&self, path: DiskPath, offset: u64, data: Box<dyn Recipe>) -> DiskResult {
        let absolute = self.root.join(&*path);
        let file = self.file(&path, &absolute).await?;
        let mut buffer = file.dma.alloc_dma_buffer(data.len());
        data.encode_into(buffer.as_bytes_mut());
        drop(data);
        write_whole(&file, &absolute, buffer, offset).await?;
        Ok(DiskDone::Done)
    }

    /// Returns the cached file or opens it. If two writes open the same file concurrently, the later handle is
    /// cached.
    async fn file(&self, path: &DiskPath, absolute: &DataPath) -> Result<Rc<Segment>, DiskError> {
        let known = self.open.borrow().get(path);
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
        self.open.borrow_mut().insert(path.clone(), Rc::clone(&file));
        Ok(file)
    }

    /// Closes the files whose names this call is about to change.
    pub(super) fn close_affected(&self, call: &DiskCall) {
        self.open.borrow_mut().close_affected(call);
    }

    /// Closes all cached files.
    pub(super) async fn close(&self) {
        let open = self.open.borrow_mut().take_all();
        for (path, file) in open {
            if let Some(file) = Rc::into_inner(file)
                && let Err(error) = file.dma.close().await
            {
                tracing::warn!(%path, %error, "closing a file");
            }
        }
    }
}

/// Whether direct writes work at this path, both through plain system calls and through glommio.
async fn probe(path: &DataPath) -> Result<bool, DiskError> {
    match direct::probe(path)? {
        DirectIoSupport::Works => match try_ring_write(path).await {
            Ok(()) => Ok(true),
            Err(error) => {
                tracing::warn!(error = error.message, "a direct write failed");
                Ok(false)
            }
        },
        verdict => Ok(verdict.is_direct()),
    }
}

async fn try_ring_write(path: &DataPath) -> Result<(), DiskError> {
    let file = open(path).await?;
    let mut buffer = file.dma.alloc_dma_buffer(PROBE_LEN);
    buffer.as_bytes_mut().fill(0);
    write_whole(&file, path, buffer, 0).await?;
    file.dma.close().await.map_err(|error| ring_error("closing", path, &error))
}

/// Glommio can neither adopt a descriptor nor open a file for writing relative to one. It therefore opens the file
/// again, under the name that `/proc` has for the file layer's descriptor.
async fn open(path: &DataPath) -> Result<Segment, DiskError> {
    let named = direct::open_segment(path)?;
    let descriptor =
        named.descriptor().expect("a file that is open for direct writes has a descriptor").as_raw_fd();
    let mut options = OpenOptions::new();
    options.read(true).write(true).custom_flags(libc::O_DSYNC);
    let opened = options.dma_open(format!("/proc/self/fd/{descriptor}")).await;
    Ok(Segment { named, dma: opened.map_err(|error| ring_error("opening", path, &error))? })
}

/// Writes the whole buffer. After a short write, it continues from the last complete block.
async fn write_whole(
    file: &Segment,
    path: &DataPath,
    buffer: DmaBuffer,
    offset: u64,
) -> Result<(), DiskError> {
    let what = || format!("writing at {offset} of");
    let pending = file.named.begin_write().map_err(|error| disk_error("writing", path, &error))?;
    let mut buffer = Rc::new(buffer);
    let mut offset = offset;
    let mut stuck = 0;
    loop {
        let wrote = file.dma.write_rc_at(Rc::clone(&buffer), offset).await;
        let code = wrote.as_ref().err().and_then(GlommioError::raw_os_error);
        if let Some(error) = code.map(io::Error::from_raw_os_error) {
            pending.record_error(&error);
            if is_transient(&error) {
                sleep(RETRY_PAUSE).await;
                continue;
            }
        }
        let wrote = wrote.map_err(|error| ring_error(&what(), path, &error))?;
        if wrote == buffer.len() {
            return Ok(());
        }
        let blocks = wrote / BLOCK * BLOCK;
        stuck = if blocks == 0 { stuck + 1 } else { 0 };
        if stuck > STALLED_WRITES_MAX {
            let error = io::Error::new(io::ErrorKind::WriteZero, "the device accepts no more bytes");
            return Err(disk_error(&what(), path, &error));
        }
        if blocks > 0 {
            let mut rest = file.dma.alloc_dma_buffer(buffer.len() - blocks);
            rest.as_bytes_mut().copy_from_slice(&buffer.as_bytes()[blocks..]);
            buffer = Rc::new(rest);
            offset += blocks as u64;
        }
    }
}

fn ring_error(what: &str, path: &DataPath, error: &GlommioError<()>) -> DiskError {
    match error.raw_os_error().map(io::Error::from_raw_os_error) {
        Some(error) => disk_error(what, path, &error),
        None => DiskError { kind: DiskErrorKind::Io, message: format!("{what} {path}: {error}") },
    }
}
