//! Keeps writes of tables out of the log's way: they go in small steps, at a limited rate for all trees of a node
//! together.
//!
//! A table that is synced only when it is complete hands the disk tens of megabytes at once, and the log's next write
//! waits behind them. So a writer of tables stops after each step. It has the kernel begin to write that step, waits
//! for the step before, and then waits until the rate allows more. (A sync per step would wait for the disk's cache and
//! the file's metadata each time: it held compaction to 32 MB/s.) When memory is short, flushes don't wait for the
//! rate: callers' writes would be refused meanwhile.
//!
//! lsm-tree writes a table, or merges some, in one call that has no such steps. But its files lie in one directory and
//! have ascending numbers, so they can be synced from outside. And a merge shows every row that it keeps to a filter,
//! which may wait. lsm-tree itself syncs each table when it is complete.
//!
//! A merge needs free space for what it writes before it frees what it reads. It checks the disk at each step, and
//! gives up rather than take the space that flushes and the log need.

use super::changes::Changes;
use super::memtable::Budget;
use super::tree::{Kept, TABLES};
use crate::Compaction;
use floe_os::space::{Measured, Needs};
use floe_os::sys;
use floe_shard::Pressure;
use lsm_tree::compaction::filter::{CompactionFilter, Context, Factory, ItemAccessor, Verdict};
use std::fs::{self, File};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use std::{io, thread};

/// What the largest merge takes, roughly: a table of 64 MiB with those of the next level that it overlaps.
const MERGE_BYTES_MAX: u64 = 1 << 30;

/// A budget of bytes per second; nothing is saved up while it isn't used.
pub(super) struct Limiter {
    bytes_per_second: AtomicU64,
    step_bytes: AtomicU64,
    compact_after_tables: AtomicU8,
    table_bytes: AtomicU64,
    /// Until this moment the rate is used up by what was taken.
    paid_until: Mutex<Instant>,
    memory: Arc<Budget>,
    /// Bytes that merges under way have written.
    merged: AtomicU64,
}

impl Limiter {
    pub(super) fn new(bytes_per_second: u64, memory: Arc<Budget>) -> Self {
        let (paid_until, merged) = (Mutex::new(Instant::now()), AtomicU64::new(0));
        let Compaction { step_bytes, after_tables, table_bytes, .. } = Compaction::default();
        Self {
            bytes_per_second: bytes_per_second.into(),
            step_bytes: step_bytes.into(),
            compact_after_tables: after_tables.into(),
            table_bytes: table_bytes.into(),
            paid_until,
            memory,
            merged,
        }
    }

    pub(super) fn tune(&self, bytes_per_second: u64, compaction: Compaction) {
        self.bytes_per_second.store(bytes_per_second, Ordering::Relaxed);
        self.step_bytes.store(compaction.step_bytes, Ordering::Relaxed);
        self.compact_after_tables.store(compaction.after_tables, Ordering::Relaxed);
        self.table_bytes.store(compaction.table_bytes, Ordering::Relaxed);
    }

    /// Bytes after which a writer of tables waits for the disk.
    pub(super) fn step_bytes(&self) -> u64 {
        self.step_bytes.load(Ordering::Relaxed)
    }

    /// The same for tables that come from a leader: about what the rate allows in a millisecond. No rows have to be
    /// encoded for them, so their steps follow each other closely.
    pub(super) fn transfer_step_bytes(&self) -> u64 {
        (self.bytes_per_second.load(Ordering::Relaxed) >> 10)
            .next_power_of_two()
            .max(64 << 10)
            .min(self.step_bytes())
    }

    /// Size at which a merge ends a table and begins another one.
    pub(super) fn table_bytes(&self) -> u64 {
        self.table_bytes.load(Ordering::Relaxed)
    }

    /// How many tables of level 0 make a merge due.
    pub(super) fn compact_after_tables(&self) -> u8 {
        self.compact_after_tables.load(Ordering::Relaxed)
    }

    /// Bytes of disk that are needed next. `largest` is the size of the largest tree.
    pub(super) fn needs(&self, largest: u64) -> Needs {
        let merge = largest.min(MERGE_BYTES_MAX).saturating_sub(self.merged.load(Ordering::Relaxed));
        Needs { flushes: self.memory.used(), merge }
    }

    /// Whether a merge may write `bytes` more and leave flushes and the log what they need.
    pub(super) fn has_room(&self, dir: &Path, bytes: u64) -> io::Result<bool> {
        let disk = Measured::of(dir)?;
        Ok(disk.free > disk.kept() / 2 + self.memory.used() + bytes)
    }

    /// Takes `bytes` out of the budget, and sleeps until the rate allows them.
    pub(super) fn take(&self, bytes: u64) {
        let price =
            Duration::from_secs_f64(bytes as f64 / self.bytes_per_second.load(Ordering::Relaxed) as f64);
        let due = {
            let mut paid_until = self.paid_until.lock().unwrap_or_else(PoisonError::into_inner);
            let due = (*paid_until).max(Instant::now());
            *paid_until = due + price;
            due
        };
        thread::sleep(due.saturating_duration_since(Instant::now()));
    }
}

/// Why tables are written.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Reason {
    Flush,
    Compaction,
}

/// One flush, or one merge.
pub(super) struct Writing {
    limiter: Arc<Limiter>,
    reason: Reason,
    tables: PathBuf,
    /// No table that it writes has a lower number.
    lowest: u64,
    /// Bytes written since the last step.
    bytes: u64,
    /// Bytes written up to the last step.
    bytes_before: u64,
}

impl Drop for Writing {
    fn drop(&mut self) {
        if self.reason == Reason::Compaction {
            self.limiter.merged.fetch_sub(self.bytes_before, Ordering::Relaxed);
        }
    }
}

impl Writing {
    /// Begins to write tables of the tree in `dir`. Called before or right after the first of them is made.
    pub(super) fn begin(limiter: &Arc<Limiter>, reason: Reason, dir: &Path) -> io::Result<Self> {
        let tables = dir.join(TABLES);
        let lowest = numbers(&tables)?.into_iter().max().unwrap_or(0);
        Ok(Self { limiter: limiter.clone(), reason, tables, lowest, bytes: 0, bytes_before: 0 })
    }

    /// Counts `bytes` more as written. Once per step this waits for the disk and for the rate.
    pub(super) fn wrote(&mut self, bytes: u64) -> io::Result<()> {
        self.bytes += bytes;
        if self.bytes < self.limiter.step_bytes() {
            return Ok(());
        }
        self.write_back()?;
        let step = std::mem::take(&mut self.bytes);
        if self.reason == Reason::Compaction {
            self.bytes_before += step;
            self.limiter.merged.fetch_add(step, Ordering::Relaxed);
            self.check_room()?;
        }
        if self.reason == Reason::Compaction || self.limiter.memory.pressure() == Pressure::None {
            self.limiter.take(step);
        }
        Ok(())
    }

    fn check_room(&self) -> io::Result<()> {
        if self.limiter.has_room(&self.tables, 0)? {
            return Ok(());
        }
        Err(io::Error::new(
            io::ErrorKind::StorageFull,
            "too little of the disk is free for a merge of tables",
        ))
    }

    /// Has the kernel write all tables that this writer may have made. Other writers' tables can be among them, which
    /// does no harm.
    fn write_back(&self) -> io::Result<()> {
        let own = numbers(&self.tables)?.into_iter().filter(|&number| number >= self.lowest);
        for number in own {
            match File::open(self.tables.join(number.to_string()))
                .and_then(|file| sys::write_back(file.as_fd(), 0))
            {
                // This is another writer's table, which a merge has replaced meanwhile.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                begun => begun?,
            }
        }
        Ok(())
    }
}

/// Numbers of the tables in a directory.
fn numbers(tables: &Path) -> io::Result<Vec<u64>> {
    let mut numbers = Vec::new();
    for entry in fs::read_dir(tables)? {
        numbers.extend(entry?.file_name().to_str().and_then(|name| name.parse::<u64>().ok()));
    }
    Ok(numbers)
}

/// Makes the filters of a tree.
pub(super) struct Throttle {
    limiter: Arc<Limiter>,
    changes: Arc<Changes>,
    dir: PathBuf,
}

impl Throttle {
    pub(super) fn new(limiter: Arc<Limiter>, changes: Arc<Changes>, dir: &Path) -> Self {
        Self { limiter, changes, dir: dir.into() }
    }
}

impl Factory for Throttle {
    fn name(&self) -> &str {
        "floe-throttle"
    }

    /// Called when a merge begins.
    fn make_filter(&self, _: &Context) -> Box<dyn CompactionFilter> {
        self.changes.give_turn_back();
        let writing = Writing::begin(&self.limiter, Reason::Compaction, &self.dir)
            .and_then(|writing| writing.check_room().map(|()| writing));
        Box::new(Brake { writing, kept: self.changes.kept.lock().clone(), changes: self.changes.clone() })
    }
}

/// One merge.
struct Brake {
    /// If this is an error, the merge gets it with its first row.
    writing: io::Result<Writing>,
    kept: Option<Kept>,
    changes: Arc<Changes>,
}

impl CompactionFilter for Brake {
    fn filter_item(&mut self, item: ItemAccessor<'_>, _: &Context) -> lsm_tree::Result<Verdict> {
        if self.kept.as_ref().is_some_and(|kept| kept.spares(item.key(), item.key())) {
            // An older value of the key may come to light, but nobody reads outside of the range.
            return Ok(Verdict::Destroy);
        }
        let bytes = (item.key().len() + item.value()?.len()) as u64;
        match &mut self.writing {
            Ok(writing) => writing.wrote(bytes)?,
            Err(error) => return Err(io::Error::new(error.kind(), error.to_string()).into()),
        }
        Ok(Verdict::Keep)
    }

    /// All rows are written; the list of tables is next.
    fn finish(self: Box<Self>) {
        self.changes.await_turn();
    }
}

#[cfg(test)]
mod tests {
    use super::super::memtable::Charge;
    use super::*;

    const STEP_BYTES: u64 = 64 << 10;

    fn limiter(bytes_per_second: u64, memory: &Arc<Budget>) -> Arc<Limiter> {
        let limiter = Limiter::new(u64::MAX, memory.clone());
        limiter.tune(bytes_per_second, Compaction { step_bytes: STEP_BYTES, ..Compaction::default() });
        Arc::new(limiter)
    }

    #[test]
    fn two_that_take_share_one_rate() {
        let limiter = limiter(1 << 20, &Budget::new(1));
        let begun = Instant::now();
        thread::scope(|scope| {
            for _ in 0..2 {
                scope.spawn(|| (0..4).for_each(|_| limiter.take(32 << 10)));
            }
        });
        // Eight steps of 1/32 s each; the last one isn't waited for.
        assert!(begun.elapsed() >= Duration::from_millis(7 * 1000 / 32), "{:?}", begun.elapsed());
    }

    #[test]
    fn a_flush_waits_for_the_rate_only_while_there_is_memory() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join(TABLES)).unwrap();
        let memory = Budget::new(1000);
        let limiter = limiter(1 << 40, &memory);
        let keeps_to_the_rate = |reason| {
            let before = *limiter.paid_until.lock().unwrap();
            let mut writing = Writing::begin(&limiter, reason, dir.path()).unwrap();
            (0..2).for_each(|_| writing.wrote(STEP_BYTES / 2).unwrap());
            *limiter.paid_until.lock().unwrap() > before
        };
        assert!(keeps_to_the_rate(Reason::Flush));
        let mut charge = Charge::new(&memory);
        charge.set(600);
        assert!(!keeps_to_the_rate(Reason::Flush));
        assert!(keeps_to_the_rate(Reason::Compaction));
    }

    #[test]
    fn a_merge_gives_up_once_flushes_need_the_room_and_a_flush_goes_on() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join(TABLES)).unwrap();
        let memory = Budget::new(1000);
        let limiter = limiter(1 << 40, &memory);
        let begin = |reason| Writing::begin(&limiter, reason, dir.path()).unwrap();
        let (mut merge, mut flush) = (begin(Reason::Compaction), begin(Reason::Flush));
        merge.wrote(STEP_BYTES).unwrap();
        let mut charge = Charge::new(&memory);
        charge.set(1 << 60);
        assert_eq!(merge.wrote(STEP_BYTES).unwrap_err().kind(), io::ErrorKind::StorageFull);
        flush.wrote(STEP_BYTES).unwrap();
    }

    #[test]
    fn tables_that_a_merge_has_removed_meanwhile_are_no_error_and_others_are() {
        let dir = tempfile::tempdir().unwrap();
        let tables = dir.path().join(TABLES);
        fs::create_dir(&tables).unwrap();
        fs::write(tables.join("7"), b"table").unwrap();
        let limiter = limiter(1 << 40, &Budget::new(1));
        let mut writing = Writing::begin(&limiter, Reason::Flush, dir.path()).unwrap();
        assert_eq!(writing.lowest, 7);
        // As one that is listed, and gone when it is opened.
        std::os::unix::fs::symlink("gone", tables.join("8")).unwrap();
        writing.wrote(STEP_BYTES).unwrap();
        fs::remove_dir_all(&tables).unwrap();
        writing.wrote(STEP_BYTES - 1).unwrap();
        assert_eq!(writing.wrote(1).unwrap_err().kind(), io::ErrorKind::NotFound);
    }
}
