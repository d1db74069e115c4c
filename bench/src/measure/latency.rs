//! Latency histograms and their percentiles.

use hdrhistogram::Histogram;
use serde::Serialize;
use std::time::Instant;

/// Latency percentiles in microseconds. They are all 0 if nothing was measured.
#[derive(Clone, Copy, Debug, Serialize)]
#[allow(missing_docs, reason = "the names say it")]
pub struct Latency {
    pub p50: f64,
    pub p99: f64,
    pub p999: f64,
    pub max: f64,
}

/// Computes the percentiles of a histogram of nanoseconds.
pub fn latency(nanos: &Histogram<u64>) -> Latency {
    let micros = |nanos: u64| (nanos as f64 / 100.0).round() / 10.0;
    let at = |quantile: f64| micros(nanos.value_at_quantile(quantile));
    Latency { p50: at(0.5), p99: at(0.99), p999: at(0.999), max: micros(nanos.max()) }
}

/// An empty histogram of nanoseconds, up to 100 s.
pub fn histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(10, 100_000_000_000, 3).expect("the bounds are constants in order")
}

/// Records the time since `begun`.
pub fn record(histogram: &mut Histogram<u64>, begun: Instant) {
    histogram.saturating_record(u64::try_from(begun.elapsed().as_nanos()).unwrap_or(u64::MAX));
}
