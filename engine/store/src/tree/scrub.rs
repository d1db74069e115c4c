//! The background scrub, which verifies every SSTable once per `scrub_period` so that corruption is found while
//! other replicas are still healthy.
//!
//! A *cursor* cycles through all 64-bit numbers once per period, and an SSTable is read when the cursor passes the
//! low half of its checksum. Checksums are uniformly distributed, so this spreads the reads evenly without any
//! state per SSTable. The cursor is saved periodically, so a node that restarts often still completes its passes.
//!
//! ```text
//! store/scrub   cursor u64; any value will do
//! ```

use floe_os::throttled;
use floe_os::vfs::{Advice, DataPath, OpenOptions};
use floe_os::{clock, environment};
use std::io::{self};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use xxhash_rust::xxh3::Xxh3Default;

use super::files::TableFiles;
use super::{Tables, verify};
use floe_os::pool::Pool;

const CURSOR: &str = "scrub";
/// A pass has at least `STEPS_MIN` steps, which are at most `STEP_MAX` apart.
const STEPS_MIN: u32 = 16;
const STEP_MAX: Duration = Duration::from_secs(60);
const SAVED_EVERY: Duration = Duration::from_secs(600);
const READ_BYTES: usize = 256 << 10;
const ALIGNMENT: usize = 4096;
/// The read rate in bytes per second, unless a higher one is needed to finish the pass in time.
const RATE_MIN: f64 = (8 << 20) as f64;

/// The scrub of one node. It uses a thread only while a step is running.
pub(crate) struct Scrub {
    files: Arc<TableFiles>,
    path: DataPath,
    thread: Arc<Pool>,
    schedule: Mutex<ScrubSchedule>,
    stopped: Condvar,
}

struct ScrubSchedule {
    /// `Duration::MAX` disables the scrub.
    period: Duration,
    cursor: u64,
    stepped_at: Instant,
    saved_at: Instant,
    is_stepping: bool,
    is_stopping: bool,
}

impl Scrub {
    pub(crate) fn new(dir: &DataPath, files: &Arc<TableFiles>) -> Arc<Self> {
        let path = dir.join(CURSOR);
        let now = environment::now();
        let saved = path.read().ok().and_then(|bytes| bytes.try_into().ok()).map(u64::from_le_bytes);
        let random_cursor = || (clock::wall() / 1000).reverse_bits();
        let period = Duration::MAX;
        let cursor = saved.unwrap_or_else(random_cursor);
        let schedule = ScrubSchedule {
            period,
            cursor,
            stepped_at: now,
            saved_at: now,
            is_stepping: false,
            is_stopping: false,
        };
        let thread = Pool::new("floe-scrub", 1);
        Arc::new(Self {
            files: files.clone(),
            path,
            thread,
            schedule: schedule.into(),
            stopped: Condvar::new(),
        })
    }

    pub(crate) fn tune(&self, period: Duration) {
        let mut schedule = self.schedule.lock();
        if schedule.period != period {
            schedule.period = period;
            schedule.stepped_at = environment::now();
        }
    }

    /// Starts the next step if it is due.
    pub(crate) fn maybe_step(self: &Arc<Self>) {
        let mut schedule = self.schedule.lock();
        let passed = environment::since(schedule.stepped_at);
        let period = schedule.period;
        if !schedule.is_stepping && period < Duration::MAX && passed >= STEP_MAX.min(period / STEPS_MIN) {
            let span = (passed.div_duration_f64(period) * u64::MAX as f64) as u64;
            let this = self.clone();
            let from = schedule.cursor;
            schedule.stepped_at += passed;
            schedule.is_stepping = self.thread.run(move || this.step(from, span, period)).is_ok();
        }
    }

    /// Stops the scrub, and returns once it has stopped reading.
    pub(crate) fn stop(&self) {
        self.schedule.lock().is_stopping = true;
        self.stopped.notify_all();
        self.thread.close();
    }

    /// Verifies the SSTables that the cursor passes as it advances from `from` by `span`.
    fn step(&self, from: u64, span: u64, period: Duration) {
        let bytes: u64 = self.files.trees().iter().map(|tree| tree.file_bytes).sum();
        let rate = RATE_MIN.max(2.0 * bytes as f64 / period.as_secs_f64());
        for tree in self.files.published() {
            // Do not hold a version while reading, because it would pin the files that a compaction replaces.
            let newest =
                || tree.upgrade().map(|tree| tree.load_full()).filter(|tables| tables.corruption().is_none());
            for (number, checksum) in newest().map_or_else(Vec::new, |tables| tables.due(from, span)) {
                let Some(path) = newest().map(|tables| tables.path_of(number)) else { break };
                let is_intact = self.checksum_of(&path, rate).is_ok_and(|found| found == checksum);
                if self.schedule.lock().is_stopping {
                    return;
                }
                if let Some(tables) = newest() {
                    tables.on_scrubbed(number, is_intact);
                }
            }
        }

        let mut schedule = self.schedule.lock();
        debug_assert_eq!(schedule.cursor, from, "only one step of the scrub runs at a time");
        let cursor = from.wrapping_add(span);
        schedule.cursor = cursor;
        schedule.is_stepping = false;
        // Without SSTables there is no pass to resume. A new node may not even have its boot record yet, and its next
        // start would then treat any file here as a sign of lost data.
        if bytes > 0 && environment::since(schedule.saved_at) >= SAVED_EVERY {
            schedule.saved_at = environment::now();
            drop(schedule);
            // If this fails, the next startup merely continues from a different position.
            _ = self.path.write(&cursor.to_le_bytes());
        }
    }

    /// Computes a file's checksum at `rate` bytes per second. Uses direct I/O if the file system allows it, because
    /// the page cache may hide corruption on the disk.
    fn checksum_of(&self, path: &DataPath, rate: f64) -> io::Result<u128> {
        let direct = path.open_with(OpenOptions { is_direct: true, ..OpenOptions::READ });
        let file = direct.or_else(|_| path.open())?;
        let mut buffer = vec![0; READ_BYTES + ALIGNMENT];
        let aligned = buffer.as_ptr().addr().wrapping_neg() % ALIGNMENT;
        let buffer = &mut buffer[aligned..][..READ_BYTES];
        let mut sum = Xxh3Default::new();
        for offset in (0..file.stat()?.len).step_by(READ_BYTES) {
            let len = file.read_at(buffer, offset)?;
            sum.update(&buffer[..len]);
            let mut schedule = self.schedule.lock();
            if schedule.is_stopping {
                return Err(io::ErrorKind::Interrupted.into());
            }
            environment::wait(&self.stopped, &mut schedule, Duration::from_secs_f64(len as f64 / rate));
        }
        Ok(sum.digest128())
    }
}

impl Tables {
    /// Returns the numbers and checksums of the SSTables that the cursor passes.
    fn due(&self, from: u64, span: u64) -> Vec<(u64, u128)> {
        let all = self.files.iter().map(|table| (table.number, table.checksum));
        all.filter(|&(_, checksum)| (checksum as u64).wrapping_sub(from) <= span).collect()
    }

    /// Handles the result for one SSTable, and verifies the table list. A suspect SSTable is read again to locate
    /// the corruption, unless a compaction has removed it in the meantime.
    fn on_scrubbed(&self, number: u64, is_intact: bool) {
        if !is_intact {
            // Evict the file from the page cache, so that the second read also sees what is on the disk.
            if let Ok(file) = verify::open(&self.path_of(number)) {
                file.advise(Advice::Evict);
            }
            if let Err(error) = self.check_table(number) {
                throttled!(ERROR, "the scrub cannot read an SSTable", %error);
            }
        }
        self.folder.verify_list();
    }
}
