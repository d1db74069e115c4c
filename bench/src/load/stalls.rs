//! Finds the stalls of an open loop.
//!
//! An operation is *late* if it ends more than [`LATENCY_MAX`] after it was due. A *stall* lasts from the due time of
//! a late operation until its end, and overlapping stalls count as one. For example, if the disk stops for 300 ms and
//! the backlog then takes 50 ms to fall below the limit, all the late operations form one stall of 350 ms.

use serde::Serialize;
use std::time::Duration;

/// The highest latency that is not a stall.
pub const LATENCY_MAX: Duration = Duration::from_millis(100);

/// One period in which operations were late.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Stall {
    /// When the first late operation was due, counted from the start of the measured window.
    pub seconds: f64,
    /// The time from then until the last late operation ended.
    pub length_seconds: f64,
    /// The highest latency among the late operations.
    pub latency_max_seconds: f64,
    /// The number of late operations, including those that failed or never started.
    pub operations: u64,
}

impl Stall {
    fn end(&self) -> f64 {
        self.seconds + self.length_seconds
    }

    fn merge(self, other: Self) -> Self {
        let seconds = self.seconds.min(other.seconds);
        Self {
            seconds,
            length_seconds: self.end().max(other.end()) - seconds,
            latency_max_seconds: self.latency_max_seconds.max(other.latency_max_seconds),
            operations: self.operations + other.operations,
        }
    }
}

/// Stalls that do not overlap, oldest first.
#[derive(Default)]
pub struct Stalls(Vec<Stall>);

impl Stalls {
    /// Records an operation that was due at `due` after the start of the measured window, if it was late.
    pub fn record(&mut self, due: Duration, latency: Duration) {
        if latency > LATENCY_MAX {
            let length_seconds = latency.as_secs_f64();
            let seconds = due.as_secs_f64();
            self.insert(Stall {
                seconds,
                length_seconds,
                latency_max_seconds: length_seconds,
                operations: 1,
            });
        }
    }

    /// Adds another thread's stalls.
    pub fn add(&mut self, other: &Self) {
        for &stall in &other.0 {
            self.insert(stall);
        }
    }

    pub fn as_slice(&self) -> &[Stall] {
        &self.0
    }

    fn insert(&mut self, new: Stall) {
        let first = self.0.partition_point(|stall| stall.end() < new.seconds);
        let end = self.0.partition_point(|stall| stall.seconds <= new.end());
        let merged = self.0.drain(first..end).fold(new, Stall::merge);
        self.0.insert(first, merged);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stalls(operations_ms: &[(u64, u64)]) -> Stalls {
        let mut stalls = Stalls::default();
        for &(due, latency) in operations_ms {
            stalls.record(Duration::from_millis(due), Duration::from_millis(latency));
        }
        stalls
    }

    #[test]
    fn late_operations_that_overlap_form_one_stall_across_threads() {
        let mut all = stalls(&[(0, 100), (1000, 250), (1500, 125), (4000, 125)]);
        assert_eq!(all.as_slice().len(), 3);
        all.add(&stalls(&[(1125, 500), (3000, 250)]));
        let stall = |seconds, length_seconds, latency_max_seconds, operations| Stall {
            seconds,
            length_seconds,
            latency_max_seconds,
            operations,
        };
        let expected = [stall(1.0, 0.625, 0.5, 3), stall(3.0, 0.25, 0.25, 1), stall(4.0, 0.125, 0.125, 1)];
        assert_eq!(all.as_slice(), expected);
    }
}
