//! Watches the free space on a node's disk, and keeps a reserve.
//!
//! Freeing space needs some first: a delete is written to the log, a flush writes a table, and a compaction writes up
//! to as much as it reads. So a part of the disk is reserved (`Measured::kept`).
//!
//! - When only the reserve is left, the disk is *short*. Callers' writes are refused except deletes
//!   (`MultiRaft::refuse_growth`), memtables are flushed, and the log is cut as short as possible.
//!   Followers still accept everything that their leaders have accepted.
//! - At half of the reserve, compactions stop.
//! - At a quarter of it, the disk is *full*: nothing more is accepted, not even from leaders.
//!
//! A thread per node looks at the disk and tells the cores ([`DiskSpace`]); the simulator tells them itself.

use crate::sys;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread;
use std::time::Duration;

/// Bytes per second that can fill the disk at the most. The disk is looked at again before they can have filled it,
/// within the bounds below.
const FILLED_PER_SECOND: u64 = 2 << 30;
const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// Pause between two looks while the disk is short. Only other programs can fill it then.
const PAUSE_SHORT: Duration = Duration::from_millis(200);
/// The part of a disk that is kept for the log and for all that is small: one byte in this many, ...
const KEPT_PART: u64 = 32;
/// ... but no more than this.
const KEPT_BYTES_MAX: u64 = 64 << 20;

/// A file that only reserves space for the next start, which removes it. It is smaller than any segment of the log:
/// otherwise a segment would take its place.
const SPARE: &str = "spare.floe";
const BLOCK: usize = 4096;
const SPARE_BLOCKS: usize = 8;

/// How full a node's disk is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fill {
    /// Not full.
    Roomy,
    /// What is left is kept for deletes, flushes and compaction.
    Short,
    /// Nothing more is to be taken in.
    Full,
}

/// What the cores of a node know of its disk.
#[derive(Debug, Default)]
pub struct DiskSpace {
    fill: AtomicU8,
    free_bytes: AtomicU64,
    /// 0 = the disk was never measured, or reports no size.
    total_bytes: AtomicU64,
}

impl DiskSpace {
    /// How full the disk was when it was last looked at.
    pub fn fill(&self) -> Fill {
        match self.fill.load(Ordering::Relaxed) {
            0 => Fill::Roomy,
            1 => Fill::Short,
            _ => Fill::Full,
        }
    }

    /// Bytes that the disk had left then; 0 if it reports no size.
    pub fn free_bytes(&self) -> u64 {
        self.free_bytes.load(Ordering::Relaxed)
    }

    /// Bytes that replicas may take which move here. They leave a tenth of the disk free.
    pub fn room_for_moves(&self) -> u64 {
        match (self.fill(), self.total_bytes.load(Ordering::Relaxed)) {
            (Fill::Roomy, 0) => u64::MAX,
            (Fill::Roomy, total) => self.free_bytes().saturating_sub(total / 10),
            _ => 0,
        }
    }

    /// Bytes that a snapshot for a follower, or from a leader, may take. Like a compaction it leaves half the reserve.
    pub fn room_for_snapshots(&self) -> u64 {
        match (self.free_bytes(), self.total_bytes.load(Ordering::Relaxed)) {
            (_, 0) => u64::MAX,
            (free, total) => free.saturating_sub(Measured { free, total }.kept() / 2),
        }
    }

    /// Notes how full the disk is.
    pub fn set(&self, fill: Fill, free_bytes: u64) {
        self.free_bytes.store(free_bytes, Ordering::Relaxed);
        self.fill.store(fill as u8, Ordering::Relaxed);
    }
}

/// A file system's bytes, as `df` shows them.
#[derive(Clone, Copy, Debug)]
pub struct Measured {
    pub free: u64,
    pub(crate) total: u64,
}

impl Measured {
    /// Some file systems report no size, for example ramfs and many FUSE mounts. No reserve can be kept there, so
    /// they count as having unlimited room.
    const UNKNOWN_SIZE: Self = Self { free: u64::MAX, total: 0 };

    /// The bytes of the file system that `dir` is on.
    pub fn of(dir: &Path) -> io::Result<Self> {
        match sys::disk_bytes(dir) {
            Ok((_, 0)) => Ok(Self::UNKNOWN_SIZE),
            Ok((free, total)) => Ok(Self { free, total }),
            Err(error) if error.kind() == io::ErrorKind::Unsupported => Ok(Self::UNKNOWN_SIZE),
            Err(error) => Err(error),
        }
    }

    /// Bytes that are kept however little the tables need.
    pub fn kept(self) -> u64 {
        (self.total / KEPT_PART).min(KEPT_BYTES_MAX)
    }

    /// How full the disk is. What a merge needs doesn't make it `Full`: a merge that runs out of space ends, and gives
    /// back what it took.
    fn fill(self, needs: Needs) -> Fill {
        match self.free.saturating_sub(needs.flushes) {
            left if left > self.kept() + needs.merge => Fill::Roomy,
            left if left > self.kept() / 4 => Fill::Short,
            _ => Fill::Full,
        }
    }

    /// How long to wait before the disk is looked at again.
    fn pause(self, needs: Needs) -> Duration {
        if self.fill(needs) > Fill::Roomy {
            return PAUSE_SHORT;
        }
        let left = self.free - needs.flushes - needs.merge - self.kept();
        Duration::from_millis(left / (FILLED_PER_SECOND / 1000)).clamp(PAUSE_MIN, PAUSE_MAX)
    }
}

/// Bytes that a node's tables are going to take before they free any.
#[derive(Clone, Copy, Debug, Default)]
pub struct Needs {
    /// What isn't in tables yet.
    pub flushes: u64,
    /// The largest merge, or what is left of it.
    pub merge: u64,
}

/// Watches a disk until this is dropped.
pub struct Watch {
    _until_dropped: Sender<()>,
}

impl Watch {
    /// Looks once, then on a thread of its own. Nobody waits for that thread: the disk may not answer.
    pub fn start(
        dir: &Path,
        space: &Arc<DiskSpace>,
        needs: impl Fn() -> Needs + Send + 'static,
    ) -> io::Result<Self> {
        let (dir, space) = (dir.to_path_buf(), space.clone());
        if Measured::of(&dir).is_ok_and(|measured| measured.total == 0) {
            tracing::warn!(
                dir = %dir.display(),
                "the file system reports no size, so the node can't keep a reserve or reject writes before it is full"
            );
        }
        let mut pause = look(&dir, &space, needs());
        let (_until_dropped, dropped) = channel();
        let serve = move || {
            while dropped.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
                pause = look(&dir, &space, needs());
            }
        };
        thread::Builder::new().name("floe-space".into()).spawn(serve)?;
        Ok(Self { _until_dropped })
    }
}

/// Looks at the disk. Returns how long to wait before the next look.
fn look(dir: &Path, space: &DiskSpace, needs: Needs) -> Duration {
    let measured = match Measured::of(dir) {
        Ok(measured) => measured,
        Err(error) => {
            tracing::warn!(dir = %dir.display(), %error, "the disk's free space isn't known");
            return PAUSE_MAX;
        }
    };
    let (before, fill) = (space.fill(), measured.fill(needs));
    space.set(fill, if measured.total == 0 { 0 } else { measured.free });
    space.total_bytes.store(measured.total, Ordering::Relaxed);
    if (before == Fill::Roomy) != (fill == Fill::Roomy) {
        let free_mib = measured.free >> 20;
        match fill {
            Fill::Roomy => tracing::warn!(dir = %dir.display(), free_mib, "the disk has space again"),
            _ => tracing::error!(
                dir = %dir.display(), free_mib, ?needs,
                "the disk is nearly full: until space is freed, only deletes are taken"
            ),
        }
    }
    measured.pause(needs)
}

/// Frees the blocks that were kept for this start, because a boot record is written before anything can free space.
pub fn release_spare(dir: &Path) {
    match fs::remove_file(dir.join(SPARE)).and_then(|()| File::open(dir)?.sync_all()) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            tracing::warn!(dir = %dir.display(), %error, "can't remove spare.floe, which reserves space for a start on a full disk");
        }
        _ => {}
    }
}

/// Keeps some blocks for the next start; on a full disk, as many as are left.
pub fn keep_spare(dir: &Path) {
    let kept = File::create(dir.join(SPARE)).and_then(|mut file| {
        let is_full = (0..SPARE_BLOCKS).try_for_each(|_| file.write_all(&[0; BLOCK])).is_err();
        file.sync_all().map(|()| is_full)
    });
    if !matches!(kept, Ok(false)) {
        tracing::warn!(dir = %dir.display(), ?kept, "the disk is full: little of it can be kept for the next start");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_short_before_flushes_and_a_merge_would_fill_it() {
        let fill = |free_mib: u64, needs| Measured { free: free_mib << 20, total: 100 << 30 }.fill(needs);
        let none = Needs::default();
        assert_eq!([65, 64, 17, 16, 0].map(|free| fill(free, none)), {
            use Fill::{Full, Roomy, Short};
            [Roomy, Short, Short, Full, Full]
        });
        let needs = Needs { flushes: 100 << 20, merge: 36 << 20 };
        assert_eq!([201, 200, 117, 116].map(|free| fill(free, needs)), {
            use Fill::{Full, Roomy, Short};
            [Roomy, Short, Short, Full]
        });
        assert_eq!(
            Measured { free: 1 << 20, total: 16 << 20 }.fill(none),
            Fill::Roomy,
            "of a small disk less is kept"
        );
    }

    #[test]
    fn a_file_system_without_a_size_is_never_full() {
        // procfs reports zero blocks, like ramfs.
        let dir = Path::new("/proc");
        let space = DiskSpace::default();
        let needs = Needs { flushes: 1 << 30, merge: 1 << 30 };
        assert_eq!(look(dir, &space, needs), PAUSE_MAX);
        assert_eq!(space.fill(), Fill::Roomy);
        assert_eq!([space.room_for_moves(), space.room_for_snapshots()], [u64::MAX; 2]);
        assert!(Measured::of(dir).unwrap().free > needs.merge, "compactions must find room");
    }

    #[test]
    fn a_disk_is_looked_at_before_it_can_be_filled() {
        let pause = |free: u64| Measured { free, total: 1 << 40 }.pause(Needs::default());
        let kept = KEPT_BYTES_MAX;
        assert_eq!(pause(kept + FILLED_PER_SECOND / 2), Duration::from_millis(500));
        assert_eq!([kept + 1, 1 << 40].map(pause), [PAUSE_MIN, PAUSE_MAX]);
        assert_eq!(pause(kept), PAUSE_SHORT);
        let filled_meanwhile = FILLED_PER_SECOND / 1000 * PAUSE_MIN.as_millis() as u64;
        assert!(filled_meanwhile < kept - kept / 4, "deletes would be refused at once");
    }
}
