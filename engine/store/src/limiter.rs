//! The rate limiter for SSTable writes, which keeps flushes and compactions from delaying the WAL. All trees of a
//! node share it.
//!
//! If an SSTable were only synced when complete, the disk would receive tens of megabytes at once, and the next WAL
//! write would queue behind them. Writers therefore proceed in small *steps*. After each step, a writer starts
//! kernel writeback for it, waits for the previous step's writeback, and sleeps until the rate allows more. It does
//! not sync each step, because that would also wait for the disk's cache and the file's metadata, which limits
//! compaction to about 32 MB/s.
//!
//! What is left at the end of a flush or a compaction counts as a step too, because most of them are smaller than one
//! step if a node has many shards.
//!
//! There are three exceptions to the rate. Flushes ignore it while the write buffer is short of memory, because
//! client writes would otherwise be rejected, and while the node shuts down, which has to wait for them. A compaction
//! gets a multiple of the rate that grows with its tree's debt, and ignores the rate once the debt is urgent.
//!
//! A compaction needs space for its output before it can free its inputs. It checks the free space at each step,
//! and aborts rather than use the space that flushes and the WAL need.

use super::memtable::WriteBuffer;
use super::tree::CompactionDebt;
use crate::format::builder::TableFormat;
use crate::{Compaction, Compression};
use floe_os::environment;
use floe_os::space::{DiskUsage, SpaceNeeds};
use floe_os::vfs::{DataPath, File};
use floe_shard::Pressure;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

/// The approximate space that a compaction needs at most: one slice of output, and the inputs that it has partly read.
pub(super) const COMPACTION_BYTES_MAX: u64 = 1 << 30;

/// How often a sleeping writer checks whether it still has to wait.
const SLEEP_MAX: Duration = Duration::from_millis(50);

/// How far the node's shutdown has come.
#[derive(Clone, Copy)]
pub(super) enum ShutdownPhase {
    Running,
    /// Compactions abort, and flushes ignore the rate.
    Stopping,
    /// Nobody needs the result of a flush any more, so flushes abort too.
    Stopped,
}

/// A rate limit in bytes per second, without bursts: unused time is not saved up. It also holds the other node-wide
/// settings and flags that SSTable writers need.
pub(super) struct RateLimiter {
    bytes_per_second: AtomicU64,
    step_bytes: AtomicU64,
    compact_after_tables: AtomicU8,
    table_bytes: AtomicU64,
    /// The time until which earlier writes have used up the rate.
    reserved_until: Mutex<Instant>,
    write_buffer: Arc<WriteBuffer>,
    /// The bytes written by the compaction slices that are currently running.
    compacted_bytes: AtomicU64,
    /// The total bytes written by flushes and by compactions, in that order.
    written: [AtomicU64; 2],
    wants_compression: AtomicBool,
    key_version_bytes: AtomicUsize,
    /// Whether the node's store has been unused for a while.
    pub(super) is_idle: AtomicBool,
    /// The current [`ShutdownPhase`].
    phase: AtomicU8,
}

impl RateLimiter {
    pub(super) fn new(bytes_per_second: u64, write_buffer: Arc<WriteBuffer>) -> Self {
        let reserved_until = Mutex::new(environment::now());
        let compacted_bytes = AtomicU64::new(0);
        let Compaction { step_bytes, after_tables, table_bytes, .. } = Compaction::default();
        Self {
            bytes_per_second: bytes_per_second.into(),
            step_bytes: step_bytes.into(),
            compact_after_tables: after_tables.into(),
            table_bytes: table_bytes.into(),
            reserved_until,
            write_buffer,
            compacted_bytes,
            written: Default::default(),
            wants_compression: true.into(),
            key_version_bytes: 0.into(),
            is_idle: false.into(),
            phase: (ShutdownPhase::Running as u8).into(),
        }
    }

    pub(super) fn tune(&self, bytes_per_second: u64, compaction: Compaction) {
        if self.bytes_per_second.swap(bytes_per_second, Ordering::Relaxed) != bytes_per_second {
            // The reservations were made at the old rate, which may have been far lower.
            *self.reserved_until.lock().unwrap_or_else(PoisonError::into_inner) = environment::now();
        }
        self.step_bytes.store(compaction.step_bytes, Ordering::Relaxed);
        self.compact_after_tables.store(compaction.after_tables, Ordering::Relaxed);
        self.table_bytes.store(compaction.table_bytes, Ordering::Relaxed);
        self.wants_compression.store(compaction.compression == Compression::Lz4, Ordering::Relaxed);
        self.key_version_bytes.store(compaction.key_version_bytes, Ordering::Relaxed);
    }

    /// Returns the format for a new SSTable.
    pub(super) fn table_format(&self) -> TableFormat {
        TableFormat {
            compresses: self.wants_compression.load(Ordering::Relaxed),
            key_version_bytes: self.key_version_bytes.load(Ordering::Relaxed),
        }
    }

    /// Returns the total bytes written by flushes and by compactions, in that order.
    pub(super) fn written(&self) -> [u64; 2] {
        self.written.each_ref().map(|bytes| bytes.load(Ordering::Relaxed))
    }

    /// Returns how many bytes an SSTable writer writes before it waits for the disk.
    pub(super) fn step_bytes(&self) -> u64 {
        self.step_bytes.load(Ordering::Relaxed)
    }

    /// Returns the step size for SSTables received from a leader, which is about what the rate allows in a
    /// millisecond. These steps follow each other closely, because no rows have to be encoded.
    pub(super) fn transfer_step_bytes(&self) -> u64 {
        (self.bytes_per_second.load(Ordering::Relaxed) >> 10)
            .next_power_of_two()
            .max(64 << 10)
            .min(self.step_bytes())
    }

    /// Returns the uncompressed size at which an SSTable is full.
    pub(super) fn table_bytes(&self) -> u64 {
        self.table_bytes.load(Ordering::Relaxed)
    }

    /// Returns the minimum size for a trivial move. Compaction rewrites a smaller SSTable even if it overlaps no
    /// other.
    pub(super) fn moved_bytes_min(&self) -> u64 {
        self.table_bytes() / 32
    }

    /// Returns how many bytes of an SSTable a deleted range must cover to be cut out of it.
    pub(super) fn cut_bytes_min(&self) -> u64 {
        self.table_bytes() / 256
    }

    /// Returns how many runs of similar size trigger a compaction.
    pub(super) fn compact_after_tables(&self) -> u8 {
        self.compact_after_tables.load(Ordering::Relaxed)
    }

    /// Returns the disk space that upcoming flushes and compactions need. `largest` is the size of the largest
    /// tree.
    pub(super) fn needs(&self, largest: u64) -> SpaceNeeds {
        let compaction_bytes =
            largest.min(COMPACTION_BYTES_MAX).saturating_sub(self.compacted_bytes.load(Ordering::Relaxed));
        SpaceNeeds { flushes: self.write_buffer.used(), compaction: compaction_bytes }
    }

    /// Whether a compaction can write `bytes` more and still leave enough space for flushes and the WAL.
    pub(super) fn has_room(&self, path: &DataPath, bytes: u64) -> io::Result<bool> {
        let disk = DiskUsage::of(path)?;
        Ok(disk.free > disk.reserve_bytes() / 2 + self.write_buffer.used() + bytes)
    }

    pub(super) fn check_room(&self, path: &DataPath) -> io::Result<()> {
        if self.has_room(path, 0)? {
            return Ok(());
        }
        Err(io::Error::new(io::ErrorKind::StorageFull, "too little of the disk is free for a compaction"))
    }

    pub(super) fn enter(&self, phase: ShutdownPhase) {
        self.phase.fetch_max(phase as u8, Ordering::Relaxed);
    }

    fn has_reached(&self, phase: ShutdownPhase) -> bool {
        self.phase.load(Ordering::Relaxed) >= phase as u8
    }

    /// Reserves `bytes` of the rate, and sleeps until all earlier reservations have elapsed.
    pub(super) fn acquire(&self, bytes: u64) {
        self.acquire_unless(bytes, || false);
    }

    /// Like [`RateLimiter::acquire`], but neither reserves nor keeps sleeping once the writer `is_exempt`. The sleep
    /// also ends when the rate changes or the node shuts down.
    fn acquire_unless(&self, bytes: u64, is_exempt: impl Fn() -> bool) {
        let rate = self.bytes_per_second.load(Ordering::Relaxed);
        let must_wait = || {
            !is_exempt()
                && !self.has_reached(ShutdownPhase::Stopping)
                && self.bytes_per_second.load(Ordering::Relaxed) == rate
        };
        if !must_wait() {
            return;
        }
        let duration = Duration::from_secs_f64(bytes as f64 / rate as f64);
        let due = {
            let mut reserved_until = self.reserved_until.lock().unwrap_or_else(PoisonError::into_inner);
            let due = (*reserved_until).max(environment::now());
            *reserved_until = due + duration;
            due
        };
        while let Some(left) = due.checked_duration_since(environment::now())
            && must_wait()
        {
            environment::sleep(left.min(SLEEP_MAX));
        }
    }
}

/// Why SSTables are being written.
#[derive(Clone, Copy)]
pub(super) enum WriteReason<'a> {
    Flush,
    /// A compaction, with its tree's current [`CompactionDebt`].
    Compaction(&'a AtomicU8),
}

/// The rate limiting state of one flush or one compaction slice.
pub(super) struct WritePacer<'a> {
    limiter: &'a RateLimiter,
    reason: WriteReason<'a>,
    /// Bytes written since the last step.
    bytes: u64,
    /// The amount that this writer has added to [`RateLimiter::compacted_bytes`].
    compacted_bytes: u64,
}

impl Drop for WritePacer<'_> {
    fn drop(&mut self) {
        let total = self.limiter.compacted_bytes.fetch_sub(self.compacted_bytes, Ordering::Relaxed);
        debug_assert!(
            total >= self.compacted_bytes,
            "releases {} of {total} compacted bytes",
            self.compacted_bytes
        );
    }
}

impl<'a> WritePacer<'a> {
    pub(super) fn new(limiter: &'a RateLimiter, reason: WriteReason<'a>) -> Self {
        Self { limiter, reason, bytes: 0, compacted_bytes: 0 }
    }

    /// Accounts for `bytes` more written to an SSTable. Once per step, waits for the disk and for the rate limit.
    pub(super) fn wrote(&mut self, bytes: u64, table: &File, dir: &DataPath) -> io::Result<()> {
        let [flushed_bytes, compacted_bytes] = &self.limiter.written;
        let total = match self.reason {
            WriteReason::Flush => flushed_bytes,
            WriteReason::Compaction(_) => compacted_bytes,
        };
        total.fetch_add(bytes, Ordering::Relaxed);
        self.bytes += bytes;
        if self.bytes < self.limiter.step_bytes() {
            return Ok(());
        }

        table.write_back(0)?;
        let aborts_at = match self.reason {
            WriteReason::Flush => ShutdownPhase::Stopped,
            WriteReason::Compaction(_) => ShutdownPhase::Stopping,
        };
        if self.limiter.has_reached(aborts_at) {
            return Err(io::Error::other("the node is stopping"));
        }
        if let WriteReason::Compaction(_) = self.reason {
            self.compacted_bytes += self.bytes;
            self.limiter.compacted_bytes.fetch_add(self.bytes, Ordering::Relaxed);
            self.limiter.check_room(dir)?;
        }
        self.end_step();
        Ok(())
    }

    /// Waits until the rate allows the bytes that were written since the last step.
    pub(super) fn end_step(&mut self) {
        let limiter = self.limiter;
        let bytes = std::mem::take(&mut self.bytes);
        if bytes == 0 {
            return;
        }
        match self.reason {
            WriteReason::Flush => {
                limiter.acquire_unless(bytes, || limiter.write_buffer.pressure() != Pressure::None)
            }
            WriteReason::Compaction(debt) => {
                let debt = || CompactionDebt(debt.load(Ordering::Relaxed));
                limiter.acquire_unless(bytes / (1 + u64::from(debt().0)), || debt().is_urgent());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::memtable::BufferCharge;
    use super::*;
    use std::thread;

    const STEP_BYTES: u64 = 64 << 10;

    fn limiter(bytes_per_second: u64, write_buffer: &Arc<WriteBuffer>) -> Arc<RateLimiter> {
        let limiter = RateLimiter::new(u64::MAX, write_buffer.clone());
        limiter.tune(bytes_per_second, Compaction { step_bytes: STEP_BYTES, ..Compaction::default() });
        Arc::new(limiter)
    }

    #[test]
    fn concurrent_writers_share_one_rate_limit() {
        let limiter = limiter(1 << 20, &WriteBuffer::new(1));
        let started_at = Instant::now();
        thread::scope(|scope| {
            for _ in 0..2 {
                scope.spawn(|| {
                    for _ in 0..4 {
                        limiter.acquire(32 << 10);
                    }
                });
            }
        });
        // There are eight steps of 1/32 s each, and nothing waits for the last one.
        assert!(started_at.elapsed() >= Duration::from_millis(7 * 1000 / 32), "{:?}", started_at.elapsed());
    }

    #[test]
    fn memory_pressure_and_urgent_debt_exempt_writers_from_rate_limit() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = DataPath::open_root(temporary.path()).unwrap();
        let table = dir.join("table").create().unwrap();
        let write_buffer = WriteBuffer::new(1000);
        let limiter = limiter(1 << 40, &write_buffer);
        let debts = [3, 4].map(AtomicU8::new);
        let is_rate_limited = |reason| {
            let before = *limiter.reserved_until.lock().unwrap();
            let mut pacer = WritePacer::new(&limiter, reason);
            for _ in 0..2 {
                pacer.wrote(STEP_BYTES / 2, &table, &dir).unwrap();
            }
            *limiter.reserved_until.lock().unwrap() > before
        };
        assert!(is_rate_limited(WriteReason::Flush));
        let mut charge = BufferCharge::new(&write_buffer);
        charge.set(600);
        assert!(!is_rate_limited(WriteReason::Flush));
        assert_eq!(debts.each_ref().map(WriteReason::Compaction).map(is_rate_limited), [true, false]);
    }

    #[test]
    fn low_disk_space_aborts_compaction_but_not_flush() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = DataPath::open_root(temporary.path()).unwrap();
        let table = dir.join("table").create().unwrap();
        let write_buffer = WriteBuffer::new(1000);
        let limiter = limiter(1 << 40, &write_buffer);
        let debt = AtomicU8::new(4);
        let begin = |reason| WritePacer::new(&limiter, reason);
        let mut compaction = begin(WriteReason::Compaction(&debt));
        let mut flush = begin(WriteReason::Flush);
        compaction.wrote(STEP_BYTES, &table, &dir).unwrap();
        let mut charge = BufferCharge::new(&write_buffer);
        charge.set(1 << 60);
        assert_eq!(
            compaction.wrote(STEP_BYTES, &table, &dir).unwrap_err().kind(),
            io::ErrorKind::StorageFull
        );
        flush.wrote(STEP_BYTES, &table, &dir).unwrap();
    }
}
