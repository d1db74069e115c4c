//! The operations that the single calling thread of `floe-bench store` performs in each phase.

use std::collections::VecDeque;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use floe::{Client, Error, WriteError};

use super::rows::{Rows, key};
use super::{Phase, StoreOptions};

/// The pause after a put is rejected as busy.
pub const BUSY_PAUSE: Duration = Duration::from_millis(10);
/// The phase fails if puts are rejected for this long without any success.
pub const BUSY_MAX: Duration = Duration::from_secs(120);

/// The caller's counters. Only its thread writes them, so they need no atomic read-modify-write.
#[derive(Default)]
pub struct Tally {
    pub done: AtomicU64,
    pub busy: AtomicU64,
    pub wrong: AtomicU64,
}

fn count(counter: &AtomicU64, condition: bool) {
    counter.store(counter.load(Relaxed) + u64::from(condition), Relaxed);
}

pub struct Workload<'a> {
    pub client: Client,
    pub rows: &'a Rows,
    pub window: usize,
    pub tally: &'a Tally,
}

impl Workload<'_> {
    pub fn run(&self, phase: Phase, options: &StoreOptions) -> Result<(), Error> {
        let Self { client, rows, .. } = self;
        let read = |is_right: &dyn Fn(u64) -> Result<bool, Error>| {
            self.drawn_for(options.seconds)
                .try_for_each(|row| is_right(row).map(|is_right| self.count_read(is_right)))
        };
        match (phase, options.overwrite_seconds) {
            (Phase::Fill, _) => self.put(rows.shuffled()),
            (Phase::FillAscending, _) => self.put(0..rows.count),
            (Phase::Overwrite, Some(seconds)) => self.put(self.drawn_for(seconds)),
            (Phase::Overwrite, None) => self.put(rows.drawn().take(rows.count as usize)),
            (Phase::Get, _) => {
                read(&|row| Ok(client.get_blocking(key(row))?.as_deref() == Some(rows.value(row))))
            }
            (Phase::GetAbsent, _) => read(&|row| Ok(client.get_blocking(&key(row)[..15])?.is_none())),
            (Phase::Scan10, _) => read(&|row| self.scan(row, 10, || {})),
            (Phase::Scan100, _) => read(&|row| self.scan(row, 100, || {})),
            (Phase::ScanAll, _) => {
                let is_right = self.scan(0, rows.count + 1, || count(&self.tally.done, true));
                is_right.map(|is_right| count(&self.tally.wrong, !is_right))
            }
            (Phase::DeleteHalf, _) => {
                client.delete_range_blocking(key(rows.count)..)?;
                self.scan(rows.count - 1, 2, || {}).map(|is_right| self.count_read(is_right))
            }
        }
    }

    fn count_read(&self, is_right: bool) {
        count(&self.tally.done, true);
        count(&self.tally.wrong, !is_right);
    }

    fn drawn_for(&self, seconds: f64) -> impl Iterator<Item = u64> {
        let until = Instant::now() + Duration::from_secs_f64(seconds);
        self.rows
            .drawn()
            .zip(1_u64..)
            .take_while(move |(_, nth)| nth % 32 > 0 || Instant::now() < until)
            .map(|(row, _)| row)
    }

    /// Scans up to `limit` rows starting at `first`, and returns whether they are the expected ones.
    fn scan(&self, first: u64, limit: u64, on_row: impl Fn()) -> Result<bool, Error> {
        let mut next = first;
        let mut are_right = true;
        for row in self.client.scan_range(key(first)..).limit(limit as usize) {
            let row = row?;
            are_right &= *row.key == key(next) && *row.value.value == *self.rows.value(next);
            next += 1;
            on_row();
        }
        Ok(are_right && next == self.rows.count.min(first + limit))
    }

    /// Writes the rows with up to `window` puts in flight, and retries those that are rejected as busy.
    fn put(&self, rows: impl Iterator<Item = u64>) -> Result<(), Error> {
        let begin = |row, pauses| (row, pauses, self.client.put(key(row), self.rows.value(row)));
        let mut rows = rows.fuse();
        let mut pauses = 0_u64;
        let mut stalled = Duration::ZERO;
        let mut in_flight = VecDeque::from_iter(rows.by_ref().take(self.window).map(|row| begin(row, 0)));
        while let Some((row, pauses_before, call)) = in_flight.pop_front() {
            let next = match call.wait() {
                Err(WriteError::Busy { .. }) if stalled < BUSY_MAX => {
                    count(&self.tally.busy, true);
                    // Pause only once for all puts that were in flight together.
                    if pauses_before == pauses {
                        std::thread::sleep(BUSY_PAUSE);
                        pauses += 1;
                        stalled += BUSY_PAUSE;
                    }
                    Some(row)
                }
                written => {
                    written?;
                    count(&self.tally.done, true);
                    stalled = Duration::ZERO;
                    rows.next()
                }
            };
            in_flight.extend(next.map(|row| begin(row, pauses)));
        }
        Ok(())
    }
}
