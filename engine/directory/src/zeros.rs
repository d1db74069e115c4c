//! Preallocates a new WAL segment by filling it with zeros, paced by the WAL that will use it.
//!
//! Writing to zeroed blocks saves each WAL sync an update of the file's extents. For large writes, that saving is
//! smaller than the cost of writing everything twice, so a WAL with large writes only reserves the space for its
//! segments.
//!
//! A synced WAL write has to wait for all bytes that the disk accepted before it. The zeros are therefore written
//! in small pieces, and only [`ZEROS_PER_WAL_BYTE`] times as fast as the WAL is written. That is fast enough under any
//! load, because a segment is at most twice as large as the previous one, which is still empty when the filling starts.
//! While the WAL is not writing, the zeros are written without pauses. This includes the case in which the WAL is
//! waiting for this very segment.

use crate::calls::is_direct_io_unsupported;
use floe_os::environment;
use floe_os::vfs::{DataPath, OpenOptions};
use floe_wal::disk::BLOCK;
use rkyv::util::AlignedVec;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The number of zeros written for each byte that the WAL writes.
const ZEROS_PER_WAL_BYTE: u64 = 3;
/// The smallest piece. It corresponds to 21 minimum-size WAL writes, so most puts of a single caller do not wait
/// for a piece.
const PIECE_MIN: u64 = 256 << 10;
/// A piece is at least this many times as large as a WAL write, because each piece costs a system call and an
/// interrupt.
const PIECE_WRITES: u64 = 8;
/// The largest piece. Pieces grow when the filling falls behind.
const PIECE_MAX: u64 = 1 << 20;
/// How long to sleep before checking the WAL's progress again.
const PAUSE: Duration = Duration::from_millis(4);
/// After this many pauses without a write, the WAL counts as idle and pacing stops.
const IDLE_PAUSES: u32 = 2;

/// Writes of at least this mean size count as large. Zeroing gains 9 % with 32 KiB writes and loses 36 % with 1 MiB
/// writes (measured with ext4 on virtio).
const LARGE_WRITE: u64 = 96 << 10;

/// Statistics of a core's WAL writes. Only that core updates them.
#[derive(Default)]
pub(crate) struct WalWriteStats {
    bytes: AtomicU64,
    /// A moving average of the write size.
    mean_bytes: AtomicU64,
}

impl WalWriteStats {
    pub(crate) fn record(&self, bytes: u64) {
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        let mean = self.mean_bytes.load(Ordering::Relaxed);
        // Cap the sample, so that one huge write among small ones does not dominate the average.
        self.mean_bytes.store((mean * 15 + bytes.min(4 * LARGE_WRITE)) / 16, Ordering::Relaxed);
    }

    fn are_large(&self) -> bool {
        self.mean_bytes.load(Ordering::Relaxed) >= LARGE_WRITE
    }
}

/// Decides when the next piece is due.
struct FillPacer {
    /// The total that the WAL had written at the last check.
    log_bytes: u64,
    /// The number of zeros that are due.
    due_bytes: u64,
    /// The number of pauses since the WAL last wrote.
    pauses: u32,
}

impl FillPacer {
    fn new(log_bytes: u64) -> Self {
        Self { log_bytes, due_bytes: 0, pauses: if log_bytes == 0 { IDLE_PAUSES } else { 0 } }
    }

    /// Returns how many zeros to write next, or `None` to pause. `log_bytes` is the total that the WAL has written,
    /// and `write_bytes` is the recent size of its writes.
    fn next(&mut self, log_bytes: u64, write_bytes: u64) -> Option<u64> {
        if log_bytes > self.log_bytes {
            self.due_bytes += (log_bytes - self.log_bytes) * ZEROS_PER_WAL_BYTE;
            self.log_bytes = log_bytes;
            self.pauses = 0;
        }

        let piece_min = (PIECE_WRITES * write_bytes / PIECE_MIN * PIECE_MIN).clamp(PIECE_MIN, PIECE_MAX);
        if self.due_bytes >= piece_min {
            let piece = (self.due_bytes / 4 / PIECE_MIN * PIECE_MIN).clamp(piece_min, PIECE_MAX);
            self.due_bytes -= piece;
            return Some(piece);
        }

        self.pauses = self.pauses.saturating_add(1);
        let idle = u64::from(self.pauses.saturating_sub(IDLE_PAUSES));
        (idle > 0).then(|| (idle * PIECE_MIN).min(PIECE_MAX))
    }
}

/// Extends an empty file to `len` zeros, with disk space allocated for all of them.
///
/// Direct I/O is used where the file system supports it, because copying the zeros into the page cache is useless,
/// and the WAL's direct writes would have to evict them again. Buffered zeros are synced piece by piece.
pub(crate) fn fill(path: &DataPath, len: u64, log: &WalWriteStats) -> io::Result<()> {
    let mut zeros = AlignedVec::<BLOCK>::new();
    zeros.resize(PIECE_MAX.min(len) as usize, 0);
    let direct = OpenOptions { is_direct: true, ..OpenOptions::WRITE };
    let (mut file, mut is_direct) = match path.open_with(direct) {
        Err(error) if is_direct_io_unsupported(&error) => (path.open_with(OpenOptions::WRITE)?, false),
        opened => (opened?, true),
    };

    let mut at = 0;
    let mut pacer = FillPacer::new(log.bytes.load(Ordering::Relaxed));
    while at < len {
        // If the space cannot be reserved, continue with zeros, which either works or reports the actual error.
        if log.are_large() && file.reserve(len).is_ok() {
            break;
        }
        let Some(due) = pacer.next(log.bytes.load(Ordering::Relaxed), log.mean_bytes.load(Ordering::Relaxed))
        else {
            environment::sleep(PAUSE);
            continue;
        };
        let piece = &zeros[..due.min(len - at) as usize];
        match file.write_all_at(piece, at) {
            // The file system allows opening with O_DIRECT, but rejects the writes. With sectors of more than one
            // block, it may reject only some of them.
            Err(error) if is_direct && is_direct_io_unsupported(&error) => {
                file = path.open_with(OpenOptions::WRITE)?;
                is_direct = false;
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

    /// Fills a segment while a WAL writes `per_pause` bytes during each pause, in four writes. Returns how much the
    /// WAL wrote in that time, the number of pauses, and the largest piece.
    fn fill_during_writes(per_pause: u64) -> (u64, u32, u64) {
        let mut pacer = FillPacer::new(1);
        let mut log = 1;
        let mut pauses = 0;
        let mut zeros = 0;
        let mut largest = 0;
        while zeros < SEGMENT {
            match pacer.next(log, per_pause / 4) {
                Some(piece) => {
                    zeros += piece;
                    largest = largest.max(piece);
                }
                None => {
                    log += per_pause;
                    pauses += 1;
                }
            }
            assert!(pauses < 100_000, "the segment never gets ready");
        }
        (log, pauses, largest)
    }

    #[test]
    fn zero_fill_finishes_before_wal_writes_half_the_segment_size() {
        for per_pause in [4 << 10, 100 << 10, 4 << 20] {
            let (log, ..) = fill_during_writes(per_pause);
            assert!((SEGMENT / 4..SEGMENT / 2).contains(&log), "{log} bytes at {per_pause} per pause");
        }
    }

    #[test]
    fn segment_for_large_writes_is_allocated_and_reads_as_zeros() {
        use std::os::unix::fs::MetadataExt;
        let log = WalWriteStats::default();
        let file = tempfile::NamedTempFile::new().unwrap();
        log.record(4 << 20);
        assert!(!log.are_large(), "a single large write must not dominate the mean");
        for _ in 0..32 {
            log.record(128 << 10);
        }
        assert!(log.are_large());
        let dir = DataPath::open_root(file.path().parent().unwrap()).unwrap();
        fill(&dir.join(file.path().file_name().unwrap()), 1 << 20, &log).unwrap();
        assert!(std::fs::read(file.path()).unwrap() == vec![0; 1 << 20]);
        assert!(file.as_file().metadata().unwrap().blocks() * 512 >= 1 << 20);
    }

    #[test]
    fn zero_fill_uses_smallest_pieces_beside_a_slow_wal() {
        assert_eq!(fill_during_writes(16 << 10).2, PIECE_MIN);
    }

    #[test]
    fn zero_fill_pieces_grow_with_wal_write_size() {
        let mut pacer = FillPacer::new(1);
        let write = 64 << 10;
        let pieces = (1..=64).filter_map(|writes| pacer.next(1 + writes * write, write));
        assert_eq!(Vec::from_iter(pieces), [PIECE_WRITES * write; 24]);
    }

    #[test]
    fn zero_fill_runs_at_full_speed_while_wal_is_idle() {
        assert_eq!(fill_during_writes(0), (1, IDLE_PAUSES, PIECE_MAX));
    }
}
