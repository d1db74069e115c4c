//! Batches the imported rows per shard. Each shard has a *lane*, with at most one batch in flight while the next
//! one fills.
//!
//! Batching amortizes the per-write overhead over hundreds of rows. It also preserves the order of rows with the
//! same key: they use the same lane, and a batch is retried until it is acknowledged before the next one is sent. A
//! retry is harmless, because it writes the same rows again. Each batch is sorted by key, because nodes insert
//! sorted rows faster.
//!
//! If a shard splits, a batch that spans the new boundary is rejected with that boundary, and its lane is split in
//! two.

use bytes::Bytes;
use floe::{Call, Client, WriteBatch, WriteError, WriteOutcome};

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

/// An idle lane sends its batch once it has this many bytes.
const BATCH_BYTES_MIN: usize = 64 << 10;
/// A batch stops growing at this size, because a larger one would delay the shard's other writers.
const BATCH_BYTES_MAX: usize = 512 << 10;
const _: () = assert!(BATCH_BYTES_MAX + floe::VALUE_BYTES_MAX + floe::KEY_BYTES_MAX < floe::BATCH_BYTES_MAX);
/// The approximate overhead of a row, both on the wire and in memory.
const ROW_BYTES: usize = 64;
/// The delay before each retry of a batch, except for the first retry, which is immediate.
const RETRY_AFTER: Duration = Duration::from_millis(50);

/// All lanes of an import.
pub struct Lanes {
    client: Client,
    retry_timeout: Duration,
    /// Sorted by start key. The first lane starts at the empty key.
    lanes: Vec<Lane>,
    /// The total size of the unacknowledged rows.
    bytes: usize,
    /// The numbers of the acknowledged rows that `take_acknowledged` has not returned yet.
    acknowledged: Vec<u64>,
    /// The error that caused the most recent retry.
    retry_error: Option<String>,
}

#[derive(Default)]
struct Lane {
    start: Bytes,
    open: OpenBatch,
    state: LaneState,
}

/// Where a row's key and value are in its batch's `text`.
#[derive(Clone, Copy)]
struct RowOffsets {
    key_start: usize,
    value_start: usize,
    end: usize,
}

/// A batch that is being filled.
#[derive(Default)]
struct OpenBatch {
    /// Keys and values, concatenated. Allocating each one separately would dominate the cost.
    text: Vec<u8>,
    rows: Vec<RowOffsets>,
    numbers: Vec<u64>,
    bytes: usize,
}

/// A batch that has been closed for sending.
struct Batch {
    writes: WriteBatch,
    /// As in [`OpenBatch`], in the order of `numbers`.
    text: Bytes,
    rows: Vec<RowOffsets>,
    numbers: Vec<u64>,
    bytes: usize,
}

impl OpenBatch {
    /// Adds a row, and returns its size including overhead.
    fn add(&mut self, number: u64, key: &[u8], value: &[u8]) -> usize {
        debug_assert!(
            self.numbers.last().is_none_or(|&last| last <= number),
            "row {number} is added after row {:?}",
            self.numbers.last()
        );
        let key_start = self.text.len();
        self.text.extend_from_slice(key);
        self.text.extend_from_slice(value);
        self.rows.push(RowOffsets { key_start, value_start: key_start + key.len(), end: self.text.len() });
        self.numbers.push(number);
        let bytes = key.len() + value.len() + ROW_BYTES;
        self.bytes += bytes;
        bytes
    }

    fn close(self) -> Batch {
        let text = Bytes::from(self.text);
        let mut sorted = self.rows.clone();
        // The sort is stable, so the last row for a key still wins.
        sorted.sort_by_key(|row| &text[row.key_start..row.value_start]);
        let mut writes = WriteBatch::new();
        for row in sorted {
            writes.put(text.slice(row.key_start..row.value_start), text.slice(row.value_start..row.end));
        }
        Batch { writes, text, rows: self.rows, numbers: self.numbers, bytes: self.bytes }
    }
}

impl Batch {
    /// Splits the rows into those below the boundary and the rest.
    fn split_at(self, boundary: &[u8]) -> [OpenBatch; 2] {
        let mut halves: [OpenBatch; 2] = Default::default();
        for (row, number) in self.rows.into_iter().zip(self.numbers) {
            let key = &self.text[row.key_start..row.value_start];
            let value = &self.text[row.value_start..row.end];
            halves[usize::from(key >= boundary)].add(number, key, value);
        }
        halves
    }
}

impl Lane {
    /// Creates a lane that resends the rows in `rejected` before those in `open`.
    fn after_split(start: Bytes, rejected: OpenBatch, open: OpenBatch) -> Self {
        let now = Instant::now();
        let state = if rejected.rows.is_empty() {
            LaneState::Idle
        } else {
            LaneState::Failed { batch: rejected.close(), failing_since: now, retry_at: now }
        };
        Self { start, open, state }
    }

    fn oldest_row(&self) -> u64 {
        match &self.state {
            LaneState::InFlight { batch, .. } | LaneState::Failed { batch, .. } => batch.numbers[0],
            LaneState::Idle => self.open.numbers.first().copied().unwrap_or(u64::MAX),
        }
    }
}

#[derive(Default)]
enum LaneState {
    #[default]
    Idle,
    InFlight {
        batch: Batch,
        call: Call<WriteOutcome, WriteError>,
        /// The time of the batch's first failure, if this is a retry.
        first_failed_at: Option<Instant>,
    },
    Failed {
        batch: Batch,
        failing_since: Instant,
        retry_at: Instant,
    },
}

/// The error for a batch that cannot be written.
pub struct WriteFailure {
    /// The number of the batch's first row.
    pub row: u64,
    pub reason: String,
}

impl Lanes {
    /// Creates one lane per shard. A batch is retried for at most `retry_timeout`.
    pub fn new(client: Client, retry_timeout: Duration) -> Self {
        let starts = client
            .admin()
            .shards()
            .into_iter()
            .map(|(_, range)| range.start)
            .filter(|start| !start.is_empty());
        let lanes =
            [Bytes::new()].into_iter().chain(starts).map(|start| Lane { start, ..Lane::default() }).collect();
        Self { client, retry_timeout, lanes, bytes: 0, acknowledged: Vec::new(), retry_error: None }
    }

    /// The total size of the unacknowledged rows.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the numbers of the rows acknowledged since the last call.
    pub fn take_acknowledged(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.acknowledged)
    }

    /// Returns the cause of the most recent retry since the last call, if there was one.
    pub fn take_retry_error(&mut self) -> Option<String> {
        self.retry_error.take()
    }

    /// Adds a row, which must be within the size limits for keys and values. Blocks while its lane is full.
    pub fn add(&mut self, row: u64, key: &[u8], value: &[u8]) -> Result<(), WriteFailure> {
        let lane_of = |lanes: &[Lane]| lanes.partition_point(|lane| *lane.start <= *key) - 1;
        let mut at = lane_of(&self.lanes);
        while self.lanes[at].open.bytes >= BATCH_BYTES_MAX {
            self.await_lane(|lanes| {
                Some(lane_of(lanes)).filter(|&at| lanes[at].open.bytes >= BATCH_BYTES_MAX)
            })?;
            at = lane_of(&self.lanes);
        }
        self.bytes += self.lanes[at].open.add(row, key, value);
        if self.lanes[at].open.bytes >= BATCH_BYTES_MIN {
            self.advance(at, BATCH_BYTES_MIN)?;
        }
        Ok(())
    }

    /// Waits for the outcome of the batch with the oldest unacknowledged row.
    pub fn await_oldest(&mut self) -> Result<(), WriteFailure> {
        self.await_lane(|lanes| (0..lanes.len()).min_by_key(|&at| lanes[at].oldest_row()))
    }

    /// Sends every lane's pending rows, and then waits for the batch of the lane that `choose` selects.
    fn await_lane(&mut self, choose: impl Fn(&[Lane]) -> Option<usize>) -> Result<(), WriteFailure> {
        // Iterate backward, because a lane may split in two and shift the later indices.
        for at in (0..self.lanes.len()).rev() {
            self.advance(at, 1)?;
        }
        let Some(at) = choose(&self.lanes) else { return Ok(()) };
        let lane = &mut self.lanes[at];
        match std::mem::take(&mut lane.state) {
            LaneState::Idle => Ok(()),
            LaneState::InFlight { batch, call, first_failed_at } => {
                self.handle_outcome(at, batch, first_failed_at, call.wait())
            }
            LaneState::Failed { batch, failing_since, retry_at } => {
                lane.state = LaneState::Failed { batch, failing_since, retry_at };
                std::thread::sleep(retry_at.saturating_duration_since(Instant::now()));
                Ok(())
            }
        }
    }

    /// Makes all possible progress in a lane without blocking. If the lane is idle and its open batch has at least
    /// `bytes_min` bytes, that batch is sent.
    fn advance(&mut self, at: usize, bytes_min: usize) -> Result<(), WriteFailure> {
        let lane = &mut self.lanes[at];
        match std::mem::take(&mut lane.state) {
            LaneState::Idle => {}
            LaneState::InFlight { batch, mut call, first_failed_at } => {
                match Pin::new(&mut call).poll(&mut Context::from_waker(Waker::noop())) {
                    Poll::Ready(outcome) => self.handle_outcome(at, batch, first_failed_at, outcome)?,
                    Poll::Pending => lane.state = LaneState::InFlight { batch, call, first_failed_at },
                }
            }
            LaneState::Failed { batch, failing_since, retry_at } if retry_at > Instant::now() => {
                lane.state = LaneState::Failed { batch, failing_since, retry_at };
            }
            LaneState::Failed { batch, failing_since, .. } => {
                let call = self.client.write(&batch.writes);
                lane.state = LaneState::InFlight { batch, call, first_failed_at: Some(failing_since) };
            }
        }

        let lane = &mut self.lanes[at];
        if matches!(lane.state, LaneState::Idle) && lane.open.bytes >= bytes_min {
            let batch = std::mem::take(&mut lane.open).close();
            let call = self.client.write(&batch.writes);
            lane.state = LaneState::InFlight { batch, call, first_failed_at: None };
        }
        Ok(())
    }

    /// Handles the outcome of a lane's in-flight batch.
    fn handle_outcome(
        &mut self,
        at: usize,
        batch: Batch,
        first_failed_at: Option<Instant>,
        outcome: Result<WriteOutcome, WriteError>,
    ) -> Result<(), WriteFailure> {
        debug_assert!(
            matches!(self.lanes[at].state, LaneState::Idle),
            "lane {at} has a second batch in flight"
        );
        let error = match outcome {
            Ok(_) => {
                self.bytes -= batch.bytes;
                self.acknowledged.extend(batch.numbers);
                return Ok(());
            }
            Err(WriteError::SpansShards { boundary }) => {
                let Lane { start, open, .. } = std::mem::take(&mut self.lanes[at]);
                let [lower, upper] = batch.split_at(&boundary);
                let [below, above] = open.close().split_at(&boundary);
                self.lanes.splice(
                    at..=at,
                    [Lane::after_split(start, lower, below), Lane::after_split(boundary, upper, above)],
                );
                return Ok(());
            }
            Err(error) => error,
        };

        let now = Instant::now();
        let row = batch.numbers[0];
        let failing_since = first_failed_at.unwrap_or(now);
        let is_fatal = matches!(error, WriteError::Invalid(_) | WriteError::Denied(_))
            || failing_since + self.retry_timeout < now;
        let retry_at = if first_failed_at.is_some() { now + RETRY_AFTER } else { now };
        self.lanes[at].state = LaneState::Failed { batch, failing_since, retry_at };
        if is_fatal {
            return Err(WriteFailure { row, reason: error.to_string() });
        }
        self.retry_error = Some(error.to_string());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use floe::{Config, Engine};

    fn await_all(lanes: &mut Lanes) -> Vec<u64> {
        while lanes.bytes() > 0 {
            assert!(lanes.await_oldest().is_ok());
        }
        lanes.take_acknowledged()
    }

    #[test]
    fn rows_of_a_key_are_written_in_order_over_many_batches() {
        let dir = tempfile::tempdir().unwrap();
        let engine = Engine::open(Config::embedded(dir.path())).unwrap();
        let mut lanes = Lanes::new(engine.client(), Duration::from_secs(30));
        let value = |row: u64| [&row.to_le_bytes()[..], &[7; 5000]].concat();
        let rows = 400;

        for row in 0..rows {
            assert!(lanes.add(row, format!("k{}", row % 3).as_bytes(), &value(row)).is_ok());
        }
        assert!(lanes.bytes() <= 2 * BATCH_BYTES_MAX + value(0).len() * 3, "{}", lanes.bytes());
        let mut acknowledged = await_all(&mut lanes);
        assert!(acknowledged.is_sorted(), "one shard's batches must be acknowledged in order");
        acknowledged.dedup();
        assert_eq!(acknowledged.len() as u64, rows);
        for last in rows - 3..rows {
            let found = engine.client().get_blocking(format!("k{}", last % 3)).unwrap();
            assert_eq!(found.unwrap(), value(last));
        }
    }

    #[test]
    fn lane_splits_with_its_shard_and_last_row_of_a_key_still_wins() {
        let dir = tempfile::tempdir().unwrap();
        let engine = Engine::open(Config::embedded(dir.path())).unwrap();
        let client = engine.client().with_timeout(Duration::from_secs(60));
        let mut lanes = Lanes::new(client.clone(), Duration::from_secs(30));
        client.admin().split_all_blocking(&[[2], [5], [7]]).unwrap();
        for row in 0..100 {
            assert!(lanes.add(row.into(), &[row % 10], &[row; 5000]).is_ok());
        }
        assert_eq!(
            (await_all(&mut lanes).len(), lanes.lanes.len(), lanes.take_retry_error()),
            (100, 4, None)
        );
        for key in 0..10 {
            assert_eq!(client.get_blocking([key]).unwrap().unwrap()[0], 90 + key);
        }
    }

    #[test]
    fn failing_batch_is_retried_until_timeout_and_error_names_its_first_row() {
        let dir = tempfile::tempdir().unwrap();
        let engine = Engine::open(Config::embedded(dir.path())).unwrap();
        let client = engine.client();
        engine.shutdown();
        let mut lanes = Lanes::new(client, Duration::from_millis(200));
        let begun = Instant::now();
        let failure = loop {
            if let Err(failure) =
                lanes.add(41, b"key", &[1; BATCH_BYTES_MIN]).and_then(|()| lanes.await_oldest())
            {
                break failure;
            }
        };
        assert_eq!(failure.row, 41);
        assert!(begun.elapsed() >= Duration::from_millis(200), "{:?}", begun.elapsed());
        assert!(lanes.take_acknowledged().is_empty() && lanes.take_retry_error().is_some());
    }
}
