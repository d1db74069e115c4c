//! A [`RawResults`] holds one load machine's raw results for a phase, which `floe-bench sum` combines with those of
//! other machines.

use crate::load::phase::PhaseOutcome;
use serde::{Deserialize, Serialize};
use std::time::UNIX_EPOCH;

#[derive(Serialize, Deserialize)]
pub struct RawResults {
    /// The start of the measured window, in seconds since the Unix epoch.
    pub began_at: f64,
    pub nodes_cpu_seconds: f64,
    /// The latency histogram, as pairs of a latency in nanoseconds and a count.
    pub latencies: Vec<(u64, u64)>,
}

impl RawResults {
    pub fn of(outcome: &PhaseOutcome) -> Self {
        Self {
            began_at: outcome.began.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64(),
            nodes_cpu_seconds: outcome.wal.cpu.as_secs_f64(),
            latencies: outcome
                .tally
                .latencies()
                .iter_recorded()
                .map(|bucket| (bucket.value_iterated_to(), bucket.count_at_value()))
                .collect(),
        }
    }
}
