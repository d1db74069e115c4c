//! [`Share`]: what one load machine has done in a phase, in a form that can be added to that of others.

use crate::load::phase::Outcome;
use serde::{Deserialize, Serialize};
use std::time::UNIX_EPOCH;

#[derive(Serialize, Deserialize)]
pub struct Share {
    /// In seconds since 1970.
    pub began_at: f64,
    pub nodes_cpu_seconds: f64,
    /// Nanoseconds, and how many operations took so long.
    pub latencies: Vec<(u64, u64)>,
}

impl Share {
    pub fn of(outcome: &Outcome) -> Self {
        Self {
            began_at: outcome.began.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64(),
            nodes_cpu_seconds: outcome.wal.cpu.as_secs_f64(),
            latencies: outcome
                .tally
                .latencies()
                .iter_recorded()
                .map(|it| (it.value_iterated_to(), it.count_at_value()))
                .collect(),
        }
    }
}
