//! Non-blocking reads from the OS page cache, for threads that must not wait for the disk.
//!
//! Reads use `RWF_NOWAIT`, which costs the same as a plain read when it hits. On newer kernels, however, a miss
//! starts disk I/O. That takes five times as long as asking whether the pages are cached, and it blocks if the
//! disk's queue is full. A thread therefore asks first, with `cachestat`.
//!
//! Asking makes a hit about 50 % more expensive, so it is skipped while the cache is *warm*, meaning that the
//! node's recent reads were all hits in quick succession. If the kernel does not support `cachestat`, non-blocking
//! reads are attempted only while the cache is warm. Threads that may block then try the page cache first, which is
//! how the node learns that it is warm.
//!
//! Some file systems reject `RWF_NOWAIT`. On tmpfs a plain read is used instead, because there is no disk to wait
//! for. On the others, every non-blocking read counts as a miss.

use floe_os::vfs::File;
use floe_raft::Nanos;
use std::io::ErrorKind;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};

/// After this many hits in a row, the next read is expected to hit as well.
const STREAK_MIN: u32 = 1024;
/// The expectation applies only to a read within this time of the last hit.
const QUICK_SUCCESSION_NS: Nanos = 500_000;

/// A node's estimate of whether the page cache is warm. While it is, threads rarely write these fields, so they do
/// not contend for the cache line.
#[derive(Default)]
pub(super) struct PageCache {
    /// The number of consecutive hits, capped at [`STREAK_MIN`].
    streak: AtomicU32,
    /// The time of a recent hit.
    hit_at: AtomicU64,
    lacks_cachestat: AtomicBool,
    is_on_tmpfs: AtomicBool,
}

impl PageCache {
    /// Reads a range of a file if all of it is in the page cache. Intended for threads that must not block.
    pub(super) fn read(&self, now: Nanos, file: &File, offset: u64, len: usize) -> Option<Vec<u8>> {
        if self.is_warm(now) || self.is_on_tmpfs.load(Relaxed) || self.is_cached(file, offset, len) {
            return self.try_read(now, file, offset, len);
        }
        None
    }

    /// Whether threads that may block should call [`PageCache::try_read`] first.
    pub(super) fn should_try_first(&self) -> bool {
        self.lacks_cachestat.load(Relaxed)
    }

    /// Like [`PageCache::read`], but does not ask the kernel first. A miss may start disk I/O.
    pub(super) fn try_read(&self, now: Nanos, file: &File, offset: u64, len: usize) -> Option<Vec<u8>> {
        let mut bytes = vec![0; len];
        if self.is_on_tmpfs.load(Relaxed) {
            return file.read_exact_at(&mut bytes, offset).ok().map(|()| bytes);
        }

        let read = file.read_cached(&mut bytes, offset).map_err(|error| error.kind());
        if read == Err(ErrorKind::Unsupported) && file.is_in_memory() {
            self.is_on_tmpfs.store(true, Relaxed);
            return self.try_read(now, file, offset, len);
        }

        if read != Ok(len) {
            self.streak.store(0, Relaxed);
            return None;
        }

        if self.streak.load(Relaxed) < STREAK_MIN {
            self.streak.fetch_add(1, Relaxed);
        }
        if now.saturating_sub(self.hit_at.load(Relaxed)) > QUICK_SUCCESSION_NS / 4 {
            self.hit_at.store(now, Relaxed);
        }
        Some(bytes)
    }

    fn is_warm(&self, now: Nanos) -> bool {
        self.streak.load(Relaxed) >= STREAK_MIN
            && now.saturating_sub(self.hit_at.load(Relaxed)) < QUICK_SUCCESSION_NS
    }

    /// Whether the kernel reports that the pages are cached.
    fn is_cached(&self, file: &File, offset: u64, len: usize) -> bool {
        if self.lacks_cachestat.load(Relaxed) {
            return false;
        }
        let response = file.is_cached(offset, len as u64);
        match response {
            Ok(true) => {}
            Ok(false) => self.streak.store(0, Relaxed),
            Err(_) => self.lacks_cachestat.store(true, Relaxed),
        }
        response.unwrap_or(false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use floe_os::vfs::DataPath;

    #[test]
    fn without_cachestat_only_warm_page_cache_is_read() {
        // Use the executable's directory, because the temporary directory may not be backed by a disk.
        let dir = tempfile::tempdir_in(std::env::current_exe().unwrap().parent().unwrap()).unwrap();
        let file = DataPath::open_root(dir.path()).unwrap().join("table").create().unwrap();
        file.write_all_at(b"block", 0).unwrap();
        if file.read_cached(&mut [0], 0).is_err() {
            return eprintln!("skipped: the file system rejects RWF_NOWAIT");
        }
        let cache = PageCache { lacks_cachestat: true.into(), ..PageCache::default() };
        let now = QUICK_SUCCESSION_NS;
        let block = Some(b"block".to_vec());
        for _ in 0..STREAK_MIN {
            assert_eq!(cache.read(now, &file, 0, 5), None, "the streak is too short");
            assert_eq!(cache.try_read(now, &file, 0, 5), block);
        }
        assert_eq!(cache.read(now, &file, 0, 5), block);
        assert_eq!(cache.read(now + QUICK_SUCCESSION_NS, &file, 0, 5), None, "the last hit is too old");
        assert_eq!(cache.read(now, &file, 0, 6), None, "the page cache lacks a byte");
        assert_eq!(cache.read(now, &file, 0, 5), None, "a miss has ended the streak");
    }
}
