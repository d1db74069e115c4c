//! Monitors the free space on a node's disk, and keeps a reserve.
//!
//! Freeing space first takes some space: a delete is written to the WAL, a flush writes an SSTable, and a
//! compaction writes up to as much as it reads. Part of the disk is therefore reserved (`DiskUsage::reserve_bytes`),
//! and the node reacts in stages:
//!
//! - When only the reserve is left, the disk is *short*. Writes other than deletes are rejected
//!   (`MultiRaft::reject_growth`), memtables are flushed, and the WAL is truncated as far as possible. Followers
//!   still accept everything that their leaders have accepted.
//! - At half of the reserve, compactions stop.
//! - At a quarter of it, the disk is *full*, and nothing more is accepted, not even from leaders.
//!
//! One thread per node polls the disk and publishes the result to the cores in a [`DiskSpace`]. The simulator sets
//! that directly. The same thread notices if the data directory has been removed.

mod spare;

pub use spare::Spare;

use crate::throttled;
use crate::vfs::DataPath;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread;
use std::time::Duration;

/// The assumed maximum rate at which the disk can fill, in bytes per second. The disk is polled again before it
/// could have filled at this rate, within the bounds below.
const FILL_BYTES_PER_SECOND: u64 = 2 << 30;
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(20);
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(1);
/// The polling interval while the disk is short, when only other programs can fill it.
const POLL_INTERVAL_WHEN_SHORT: Duration = Duration::from_millis(200);
/// One byte in this many is reserved for the WAL and for other small writes.
const RESERVE_DIVISOR: u64 = 32;
/// The upper limit of that reserve.
const RESERVE_BYTES_MAX: u64 = 64 << 20;

/// How full a node's disk is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fill {
    /// There is enough space.
    Sufficient,
    /// The remaining space is reserved for deletes, flushes and compactions.
    Short,
    /// No more writes are accepted.
    Full,
}

/// The state of a node's disk, shared with its cores.
#[derive(Debug, Default)]
pub struct DiskSpace {
    fill: AtomicU8,
    free_bytes: AtomicU64,
    /// 0 = the disk was never measured, or reports no size.
    total_bytes: AtomicU64,
}

impl DiskSpace {
    /// Returns how full the disk was when it was last polled.
    pub fn fill(&self) -> Fill {
        match self.fill.load(Ordering::Relaxed) {
            0 => Fill::Sufficient,
            1 => Fill::Short,
            _ => Fill::Full,
        }
    }

    /// Returns the free bytes at the last poll, or 0 if the disk reports no size.
    pub fn free_bytes(&self) -> u64 {
        self.free_bytes.load(Ordering::Relaxed)
    }

    /// Returns how many bytes are available for replicas that move to this node. They must leave a tenth of the
    /// disk free.
    pub fn room_for_moves(&self) -> u64 {
        match (self.fill(), self.total_bytes.load(Ordering::Relaxed)) {
            (Fill::Sufficient, 0) => u64::MAX,
            (Fill::Sufficient, total) => self.free_bytes().saturating_sub(total / 10),
            _ => 0,
        }
    }

    /// Returns how many bytes are available for a snapshot that is sent to a follower or received from a leader.
    /// Like a compaction, it must leave half of the reserve.
    pub fn room_for_snapshots(&self) -> u64 {
        match (self.free_bytes(), self.total_bytes.load(Ordering::Relaxed)) {
            (_, 0) => u64::MAX,
            (free, total) => free.saturating_sub(DiskUsage { free, total }.reserve_bytes() / 2),
        }
    }

    /// Publishes how full the disk is.
    pub fn set(&self, fill: Fill, free_bytes: u64) {
        self.free_bytes.store(free_bytes, Ordering::Relaxed);
        self.fill.store(fill as u8, Ordering::Relaxed);
    }
}

/// The size and the free space of a file system, as `df` shows them.
#[derive(Clone, Copy, Debug)]
pub struct DiskUsage {
    pub free: u64,
    pub(crate) total: u64,
}

impl DiskUsage {
    /// Some file systems report no size, for example ramfs and many FUSE mounts. No reserve can be kept there, so
    /// they count as having unlimited room.
    const UNKNOWN_SIZE: Self = Self { free: u64::MAX, total: 0 };

    /// Measures the file system that `dir` is on.
    pub fn of(dir: &DataPath) -> io::Result<Self> {
        match dir.disk_bytes() {
            Ok((_, 0)) => Ok(Self::UNKNOWN_SIZE),
            Ok((free, total)) => Ok(Self { free, total }),
            Err(error) if error.kind() == io::ErrorKind::Unsupported => Ok(Self::UNKNOWN_SIZE),
            Err(error) => Err(error),
        }
    }

    /// Returns the fixed part of the reserve, which is kept in addition to what flushes and compactions need.
    pub fn reserve_bytes(self) -> u64 {
        (self.total / RESERVE_DIVISOR).min(RESERVE_BYTES_MAX)
    }

    /// Classifies the free space. The space that a compaction needs never makes the disk `Full`, because a
    /// compaction that runs out of space aborts and frees what it has written.
    fn fill(self, needs: SpaceNeeds) -> Fill {
        match self.free.saturating_sub(needs.flushes) {
            left if left > self.reserve_bytes() + needs.compaction => Fill::Sufficient,
            left if left > self.reserve_bytes() / 4 => Fill::Short,
            _ => Fill::Full,
        }
    }

    /// Returns how long to wait before polling the disk again.
    fn poll_interval(self, needs: SpaceNeeds) -> Duration {
        if self.fill(needs) > Fill::Sufficient {
            return POLL_INTERVAL_WHEN_SHORT;
        }
        let left = self.free - needs.flushes - needs.compaction - self.reserve_bytes();
        Duration::from_millis(left / (FILL_BYTES_PER_SECOND / 1000))
            .clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX)
    }
}

/// The space that a node's SSTables will take before any is freed.
#[derive(Clone, Copy, Debug, Default)]
pub struct SpaceNeeds {
    /// The bytes that have not been flushed yet.
    pub flushes: u64,
    /// The bytes that the largest compaction has yet to write.
    pub compaction: u64,
}

/// Polls a disk until this handle is dropped.
pub struct SpaceMonitor {
    _until_dropped: Sender<()>,
}

impl SpaceMonitor {
    /// Polls the disk once, and then keeps polling on a background thread. That thread is never joined, because the
    /// disk may not respond.
    pub fn start(
        dir: &DataPath,
        space: &Arc<DiskSpace>,
        spare: &Spare,
        needs: impl Fn() -> SpaceNeeds + Send + 'static,
    ) -> io::Result<Self> {
        let dir = dir.clone();
        let space = space.clone();
        let retry_spare = spare.retrier();
        if DiskUsage::of(&dir).is_ok_and(|measured| measured.total == 0) {
            tracing::warn!(
                %dir,
                "the file system reports no size, so the node can't keep a reserve or reject writes before it is full"
            );
        }

        let mut poll_interval = poll(&dir, &space, needs());
        let (_until_dropped, dropped) = channel();
        let serve = move || {
            while dropped.recv_timeout(poll_interval) == Err(RecvTimeoutError::Timeout) {
                // The layer logs the loss, and fails all further writes.
                if dir.check_present().is_err() {
                    return;
                }
                retry_spare();
                poll_interval = poll(&dir, &space, needs());
            }
        };
        thread::Builder::new().name("floe-space".into()).spawn(serve)?;
        Ok(Self { _until_dropped })
    }
}

/// Polls the disk and publishes the result. Returns how long to wait before the next poll.
fn poll(dir: &DataPath, space: &DiskSpace, needs: SpaceNeeds) -> Duration {
    let measured = match DiskUsage::of(dir) {
        Ok(measured) => measured,
        Err(error) => {
            throttled!(WARN, "cannot determine the disk's free space", %dir, %error);
            return POLL_INTERVAL_MAX;
        }
    };

    let before = space.fill();
    let fill = measured.fill(needs);
    space.set(fill, if measured.total == 0 { 0 } else { measured.free });
    space.total_bytes.store(measured.total, Ordering::Relaxed);

    if (before == Fill::Sufficient) != (fill == Fill::Sufficient) {
        let free_mib = measured.free >> 20;
        match fill {
            Fill::Sufficient => throttled!(WARN, "the disk has space again", %dir, free_mib),
            _ => throttled!(
                ERROR, "the disk is nearly full: only deletes are accepted until space is freed",
                %dir, free_mib, ?needs
            ),
        }
    }
    measured.poll_interval(needs)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_counts_as_short_before_flushes_and_compaction_would_fill_it() {
        let fill = |free_mib: u64, needs| DiskUsage { free: free_mib << 20, total: 100 << 30 }.fill(needs);
        let none = SpaceNeeds::default();
        assert_eq!([65, 64, 17, 16, 0].map(|free| fill(free, none)), {
            use Fill::{Full, Short, Sufficient};
            [Sufficient, Short, Short, Full, Full]
        });
        let needs = SpaceNeeds { flushes: 100 << 20, compaction: 36 << 20 };
        assert_eq!([201, 200, 117, 116].map(|free| fill(free, needs)), {
            use Fill::{Full, Short, Sufficient};
            [Sufficient, Short, Short, Full]
        });
        assert_eq!(
            DiskUsage { free: 1 << 20, total: 16 << 20 }.fill(none),
            Fill::Sufficient,
            "a small disk has a smaller reserve"
        );
    }

    #[test]
    fn a_file_system_without_a_size_is_never_full() {
        // procfs reports zero blocks, like ramfs.
        let dir = &DataPath::open_root("/proc".as_ref()).unwrap();
        let space = DiskSpace::default();
        let needs = SpaceNeeds { flushes: 1 << 30, compaction: 1 << 30 };
        assert_eq!(poll(dir, &space, needs), POLL_INTERVAL_MAX);
        assert_eq!(space.fill(), Fill::Sufficient);
        assert_eq!([space.room_for_moves(), space.room_for_snapshots()], [u64::MAX; 2]);
        assert!(DiskUsage::of(dir).unwrap().free > needs.compaction, "compactions must find room");
    }

    #[test]
    fn disk_is_polled_again_before_it_could_fill_up() {
        let poll_interval =
            |free: u64| DiskUsage { free, total: 1 << 40 }.poll_interval(SpaceNeeds::default());
        let kept = RESERVE_BYTES_MAX;
        assert_eq!(poll_interval(kept + FILL_BYTES_PER_SECOND / 2), Duration::from_millis(500));
        assert_eq!([kept + 1, 1 << 40].map(poll_interval), [POLL_INTERVAL_MIN, POLL_INTERVAL_MAX]);
        assert_eq!(poll_interval(kept), POLL_INTERVAL_WHEN_SHORT);
        let filled_meanwhile = FILL_BYTES_PER_SECOND / 1000 * POLL_INTERVAL_MIN.as_millis() as u64;
        assert!(filled_meanwhile < kept - kept / 4, "deletes would be rejected immediately");
    }
}
