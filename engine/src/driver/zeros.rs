//! Fills a new segment with zeros, at the pace of the log that is going to use it.
//!
//! A synced write of the log waits for all bytes that the disk took before it. So zeros go out in small pieces, and
//! only [`LEAD`] times as fast as the log is written. That is fast enough under any load: a segment is at most twice as
//! long as the one before it, which is still empty when the filling begins. While the log writes nothing, the zeros go
//! out without a pause. That includes a log that waits for this very segment.
//!
//! Zeros spare each of the log's syncs a change of the file's extents. For large writes that is less than it costs to
//! write everything twice. So the segments of a log with large writes are only reserved.

use super::direct;
use floe_os::sys;
use floe_wal::disk::BLOCK;
use rkyv::util::AlignedVec;
use std::fs::OpenOptions;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Bytes of zeros for each byte that the log writes.
const LEAD: u64 = 3;
/// The smallest piece. It lasts for 21 of the log's smallest writes, so most puts of a lone caller meet no piece.
const PIECE_MIN: u64 = 256 << 10;
/// A piece is worth at least this many of the log's writes. Each piece costs a system call and an interrupt.
const PIECE_WRITES: u64 = 8;
/// The largest piece. Pieces grow when the filling falls behind.
const PIECE_MAX: u64 = 1 << 20;
/// The pause after which the log's progress is looked at again.
const PAUSE: Duration = Duration::from_millis(4);
/// A log that wrote nothing during this many pauses is in nobody's way.
const IDLE_PAUSES: u32 = 2;

/// Writes of this mean size count as large. Zeros gained 9 % with writes of 32 KiB, and lost 36 % with 1 MiB. (Measured
/// with ext4 on virtio.)
const LARGE_WRITE: u64 = 96 << 10;

/// What a core's log writes. Only that core changes it.
#[derive(Default)]
pub(super) struct LogWrites {
    bytes: AtomicU64,
    /// The mean size of the last writes.
    mean_bytes: AtomicU64,
}

impl LogWrites {
    pub(super) fn note(&self, bytes: u64) {
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        let mean = self.mean_bytes.load(Ordering::Relaxed);
        // One huge write among small ones doesn't tip the mean.
        self.mean_bytes.store((mean * 15 + bytes.min(4 * LARGE_WRITE)) / 16, Ordering::Relaxed);
    }

    fn are_large(&self) -> bool {
        self.mean_bytes.load(Ordering::Relaxed) >= LARGE_WRITE
    }
}

/// Decides when the next piece is due.
struct Pace {
    /// Bytes that the log had written at the last look.
    log_bytes: u64,
    /// Bytes of zeros that are due.
    owed: u64,
    /// Pauses since the log last wrote.
    pauses: u32,
}

impl Pace {
    fn new(log_bytes: u64) -> Self {
        Self { log_bytes, owed: 0, pauses: if log_bytes == 0 { IDLE_PAUSES } else { 0 } }
    }

    /// How many bytes of the spare segment to zero next, paced by the log's writes; `None` = pause. `log_bytes` is the
    /// total of those writes, and `write_bytes` their recent size.
    fn next(&mut self, log_bytes: u64, write_bytes: u64) -> Option<u64> {
        if log_bytes > self.log_bytes {
            self.owed += (log_bytes - self.log_bytes) * LEAD;
            (self.log_bytes, self.pauses) = (log_bytes, 0);
        }
        let least = (PIECE_WRITES * write_bytes / PIECE_MIN * PIECE_MIN).clamp(PIECE_MIN, PIECE_MAX);
        if self.owed >= least {
            let piece = (self.owed / 4 / PIECE_MIN * PIECE_MIN).clamp(least, PIECE_MAX);
            self.owed -= piece;
            return Some(piece);
        }
        self.pauses = self.pauses.saturating_add(1);
        let idle = u64::from(self.pauses.saturating_sub(IDLE_PAUSES));
        (idle > 0).then(|| (idle * PIECE_MIN).min(PIECE_MAX))
    }
}

/// Makes an empty file read as `len` zeros, with disk space allocated for all of them.
///
/// The zeros go past the page cache where the file system can: they would be copied there for nothing, and the log's
/// direct writes would have to drop them from it again. What goes through the cache is synced piece by piece.
pub(super) fn fill(path: &Path, len: u64, log: &LogWrites) -> io::Result<()> {
    let mut zeros = AlignedVec::<BLOCK>::new();
    zeros.resize(PIECE_MAX.min(len) as usize, 0);
    let mut options = OpenOptions::new();
    options.write(true);
    let (mut file, mut is_direct) = match options.clone().custom_flags(libc::O_DIRECT).open(path) {
        Err(error) if direct::is_refusal(&error) => (options.open(path)?, false),
        opened => (opened?, true),
    };
    let (mut at, mut pace) = (0, Pace::new(log.bytes.load(Ordering::Relaxed)));
    while at < len {
        // If the file system can't reserve space, or has none, the writes below go on or say so.
        if log.are_large() && sys::reserve(&file, len).is_ok() {
            break;
        }
        let Some(due) = pace.next(log.bytes.load(Ordering::Relaxed), log.mean_bytes.load(Ordering::Relaxed))
        else {
            std::thread::sleep(PAUSE);
            continue;
        };
        let piece = &zeros[..due.min(len - at) as usize];
        match file.write_all_at(piece, at) {
            // The file system opens files for direct writes, but doesn't take them.
            Err(error) if at == 0 && is_direct && direct::is_refusal(&error) => {
                (file, is_direct) = (options.open(path)?, false);
            }
            written => {
                written?;
                at += piece.len() as u64;
                if !is_direct {
                    file.sync_data()?;
                }
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const SEGMENT: u64 = 64 << 20;

    /// Fills a segment beside a log that writes `per_pause` bytes in each pause, in four writes. Returns how much the
    /// log wrote meanwhile, the number of pauses, and the largest piece.
    fn fill_beside(per_pause: u64) -> (u64, u32, u64) {
        let (mut pace, mut log, mut pauses, mut zeros, mut largest) = (Pace::new(1), 1, 0, 0, 0);
        while zeros < SEGMENT {
            match pace.next(log, per_pause / 4) {
                Some(piece) => (zeros, largest) = (zeros + piece, largest.max(piece)),
                None => (log, pauses) = (log + per_pause, pauses + 1),
            }
            assert!(pauses < 100_000, "the segment never gets ready");
        }
        (log, pauses, largest)
    }

    #[test]
    fn a_segment_is_ready_before_the_log_has_filled_one_of_half_its_length() {
        for per_pause in [4 << 10, 100 << 10, 4 << 20] {
            let (log, ..) = fill_beside(per_pause);
            assert!((SEGMENT / 4..SEGMENT / 2).contains(&log), "{log} bytes at {per_pause} per pause");
        }
    }

    #[test]
    fn a_log_with_large_writes_gets_zeros_and_room_as_well() {
        use std::os::unix::fs::MetadataExt;
        let (log, file) = (LogWrites::default(), tempfile::NamedTempFile::new().unwrap());
        log.note(4 << 20);
        assert!(!log.are_large(), "one write decides nothing");
        (0..32).for_each(|_| log.note(128 << 10));
        assert!(log.are_large());
        fill(file.path(), 1 << 20, &log).unwrap();
        assert!(std::fs::read(file.path()).unwrap() == vec![0; 1 << 20]);
        assert!(file.as_file().metadata().unwrap().blocks() * 512 >= 1 << 20);
    }

    #[test]
    fn a_slow_log_meets_only_the_smallest_pieces() {
        assert_eq!(fill_beside(16 << 10).2, PIECE_MIN);
    }

    #[test]
    fn pieces_grow_with_the_writes_of_the_log() {
        let (mut pace, write) = (Pace::new(1), 64 << 10);
        let pieces = (1..=64).filter_map(|writes| pace.next(1 + writes * write, write));
        assert_eq!(Vec::from_iter(pieces), [PIECE_WRITES * write; 24]);
    }

    #[test]
    fn a_log_that_waits_gets_its_segment_at_full_speed() {
        assert_eq!(fill_beside(0), (1, IDLE_PAUSES, PIECE_MAX));
    }
}
