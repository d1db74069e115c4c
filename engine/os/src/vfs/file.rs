//! [`File`]: an open file, whose calls are reported to its directory's monitor.

use super::monitor::Slot;
use super::{Action, Advice, Call, FileKind, OpenFile, Root, Stat};
use floe_raft::Nanos;
use std::fs::TryLockError;
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::BorrowedFd;
use std::sync::Arc;

/// An open file or directory. [`OpenFile`] describes the calls.
pub struct File {
    inner: Box<dyn OpenFile>,
    root: Arc<Root>,
    kind: FileKind,
    /// Where [`Read`] and [`Write`] continue.
    position: u64,
}

/// Calls that may wait for the disk.
impl File {
    pub(super) fn new(inner: Box<dyn OpenFile>, root: Arc<Root>, kind: FileKind) -> Self {
        Self { inner, root, kind, position: 0 }
    }

    pub fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        self.call(Action::Read, |file| file.read_at(buffer, offset))
    }

    pub fn read_exact_at(&self, mut buffer: &mut [u8], mut offset: u64) -> io::Result<()> {
        while !buffer.is_empty() {
            match self.read_at(buffer, offset)? {
                0 => return Err(ErrorKind::UnexpectedEof.into()),
                len => {
                    buffer = &mut buffer[len..];
                    offset += len as u64;
                }
            }
        }
        Ok(())
    }

    pub fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<usize> {
        self.root.check_writable()?;
        self.call(Action::Write, |file| file.write_at(bytes, offset))
    }

    pub fn write_all_at(&self, mut bytes: &[u8], mut offset: u64) -> io::Result<()> {
        while !bytes.is_empty() {
            match self.write_at(bytes, offset)? {
                0 => return Err(ErrorKind::WriteZero.into()),
                len => {
                    bytes = &bytes[len..];
                    offset += len as u64;
                }
            }
        }
        Ok(())
    }

    pub fn sync_all(&self) -> io::Result<()> {
        self.call(Action::Sync, |file| file.sync_all())
    }

    pub fn sync_data(&self) -> io::Result<()> {
        self.call(Action::Sync, |file| file.sync_data())
    }

    pub fn write_back(&self, from: u64) -> io::Result<()> {
        self.call(Action::Sync, |file| file.write_back(from))
    }

    pub fn set_len(&self, len: u64) -> io::Result<()> {
        self.call(Action::Write, |file| file.set_len(len))
    }

    pub fn reserve(&self, len: u64) -> io::Result<()> {
        self.call(Action::Write, |file| file.reserve(len))
    }

    pub fn set_modified(&self, time: Nanos) -> io::Result<()> {
        self.call(Action::Write, |file| file.set_modified(time))
    }

    /// Announces a write that the caller makes through the [descriptor](Self::descriptor). The monitor counts it as in
    /// progress until the result is dropped.
    ///
    /// # Errors
    /// Fails if the directory is lost, in which case the caller must not write.
    pub fn begin_write(self: &Arc<Self>) -> io::Result<PendingWrite> {
        self.root.check_writable()?;
        let slot = self.root.monitor.occupy(Call { kind: self.kind, action: Action::Write });
        Ok(PendingWrite { file: self.clone(), slot })
    }

    fn call<T>(&self, action: Action, mut call: impl FnMut(&dyn OpenFile) -> io::Result<T>) -> io::Result<T> {
        loop {
            match self.root.monitor.observe(Call { kind: self.kind, action }, || call(&*self.inner)) {
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                result => return result,
            }
        }
    }
}

/// Calls that do not wait for the disk. They bypass the monitor, because a get from the page cache makes several.
impl File {
    pub fn stat(&self) -> io::Result<Stat> {
        self.inner.stat()
    }

    pub fn is_cached(&self, offset: u64, len: u64) -> io::Result<bool> {
        self.inner.is_cached(offset, len)
    }

    pub fn read_cached(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        self.inner.read_cached(buffer, offset)
    }

    pub fn advise(&self, advice: Advice) {
        self.inner.advise(advice);
    }

    pub fn is_in_memory(&self) -> bool {
        self.inner.is_in_memory()
    }

    pub fn is_only_opener(&self) -> bool {
        self.inner.is_only_opener()
    }

    pub fn direct_io_alignment(&self) -> Option<u64> {
        self.inner.direct_io_alignment()
    }

    pub fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        self.inner.descriptor()
    }

    pub fn try_lock(&self, is_shared: bool) -> Result<(), TryLockError> {
        self.inner.try_lock(is_shared)
    }

    pub fn unlock(&self) -> io::Result<()> {
        self.inner.unlock()
    }

    /// Returns the offset at which [`Read`] and [`Write`] continue.
    pub fn position(&self) -> u64 {
        self.position
    }
}

impl Read for File {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.read_at(buffer, self.position).inspect(|&len| self.position += len as u64)
    }
}

impl Write for File {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_at(bytes, self.position).inspect(|&len| self.position += len as u64)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// An asynchronous write that has not completed yet.
pub struct PendingWrite {
    file: Arc<File>,
    slot: Slot,
}

impl PendingWrite {
    pub fn file(&self) -> &File {
        &self.file
    }

    /// Reports a failed attempt to the monitor.
    pub fn record_error(&self, error: &io::Error) {
        self.file.root.monitor.record_error(Call { kind: self.file.kind, action: Action::Write }, error);
    }
}

impl Drop for PendingWrite {
    fn drop(&mut self) {
        self.file.root.monitor.vacate(self.slot);
    }
}
