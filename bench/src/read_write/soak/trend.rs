//! Decides whether the soak's samples have a trend.
//!
//! The first sixth of the samples is ignored, and the rest is divided into thirds. A quantity grows if its median in
//! the last third exceeds that in the first by more than a tolerance. Medians ignore single spikes and the sawtooth of
//! flushes and compactions. In a run of 90 minutes, the middles of those two thirds are 50 minutes apart.

use crate::common::text::{micros, table_row, whole};
use serde::Serialize;
use std::fmt;

const MIB: f64 = (1 << 20) as f64;

/// The results of one interval, and the resource usage at its end.
#[derive(Clone, Copy, Default, Serialize)]
pub struct Sample {
    pub seconds: f64,
    pub ops_per_second: f64,
    pub errors: u64,
    pub p99_us: f64,
    /// The resident memory of all nodes. `disk_bytes` and `open_files` are sums as well.
    pub rss_bytes: u64,
    pub disk_bytes: u64,
    pub open_files: u64,
    /// The resident memory of the benchmark, which contains the remote client.
    pub client_rss_bytes: u64,
}

impl fmt::Display for Sample {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ops/s, {} errors", whole(self.ops_per_second), self.errors)?;
        for quantity in &QUANTITIES {
            write!(f, ", {} {}", quantity.name, (quantity.unit)((quantity.of)(self)))?;
        }
        Ok(())
    }
}

/// Something that must not grow.
struct Quantity {
    name: &'static str,
    of: fn(&Sample) -> f64,
    unit: fn(f64) -> String,
    /// Tolerated growth, as a fraction of the earlier median.
    growth_max: f64,
    /// Growth that is tolerated in addition, because small amounts change in large steps.
    slack: f64,
}

const QUANTITIES: [Quantity; 5] = [
    Quantity {
        name: "memory",
        of: |sample| sample.rss_bytes as f64,
        unit: mib,
        growth_max: 0.05,
        slack: 32.0 * MIB,
    },
    Quantity {
        name: "client memory",
        of: |sample| sample.client_rss_bytes as f64,
        unit: mib,
        growth_max: 0.05,
        slack: 32.0 * MIB,
    },
    Quantity {
        name: "disk",
        of: |sample| sample.disk_bytes as f64,
        unit: mib,
        growth_max: 0.1,
        slack: 32.0 * MIB,
    },
    Quantity {
        name: "open files",
        of: |sample| sample.open_files as f64,
        unit: whole,
        growth_max: 0.1,
        slack: 16.0,
    },
    // Latency follows the speed of the machine and its disk, which drifts.
    Quantity { name: "p99", of: |sample| sample.p99_us, unit: micros, growth_max: 0.5, slack: 1000.0 },
];

fn mib(bytes: f64) -> String {
    format!("{} MiB", whole(bytes / MIB))
}

/// The verdict on one quantity.
#[derive(Serialize)]
pub struct Trend {
    name: &'static str,
    /// The median in the first third of the judged samples.
    early: f64,
    /// The median in their last third.
    late: f64,
    /// The highest value of `late` that is not a trend.
    limit: f64,
    pub grows: bool,
}

/// Judges every quantity. There must be at least three samples.
pub fn judge(samples: &[Sample]) -> Vec<Trend> {
    let judged = &samples[samples.len() / 6..];
    let third = judged.len() / 3;
    let trend = |quantity: &Quantity| {
        let early = median(&judged[..third], quantity.of);
        let late = median(&judged[judged.len() - third..], quantity.of);
        let limit = early * (1.0 + quantity.growth_max) + quantity.slack;
        Trend { name: quantity.name, early, late, limit, grows: late > limit }
    };
    QUANTITIES.iter().map(trend).collect()
}

fn median(samples: &[Sample], of: fn(&Sample) -> f64) -> f64 {
    let mut values = Vec::from_iter(samples.iter().map(of));
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

/// Formats the result of [`judge`].
pub fn table(trends: &[Trend]) -> String {
    let mut table = table_row("median", ["early", "late", "limit", "trend"]);
    for (trend, quantity) in trends.iter().zip(&QUANTITIES) {
        let numbers = [trend.early, trend.late, trend.limit].map(quantity.unit);
        let verdict = if trend.grows { "GROWS" } else { "none" };
        table += &table_row(trend.name, numbers.into_iter().chain([verdict.into()]));
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the names of the quantities that grow in 90 samples.
    fn growing(sample: impl Fn(u64) -> Sample) -> Vec<&'static str> {
        let trends = judge(&Vec::from_iter((0..90).map(sample)));
        trends.iter().filter(|trend| trend.grows).map(|trend| trend.name).collect()
    }

    #[test]
    fn growth_in_the_first_sixth_a_sawtooth_and_spikes_are_no_trend() {
        let sample = |minute: u64| Sample {
            rss_bytes: (100 * minute.min(15)) << 20,
            disk_bytes: (2000 + 200 * (minute % 7)) << 20,
            p99_us: if minute % 10 == 9 && minute > 60 { 900_000.0 } else { 5000.0 },
            ..Sample::default()
        };
        assert_eq!(growing(sample), [""; 0]);
    }

    #[test]
    fn slow_leak_of_each_quantity_is_a_trend() {
        let zero = Sample::default();
        assert_eq!(growing(|minute| Sample { rss_bytes: (1000 + 2 * minute) << 20, ..zero }), ["memory"]);
        assert_eq!(growing(|minute| Sample { client_rss_bytes: minute << 20, ..zero }), ["client memory"]);
        assert_eq!(growing(|minute| Sample { disk_bytes: (2000 + 6 * minute) << 20, ..zero }), ["disk"]);
        assert_eq!(growing(|minute| Sample { open_files: 300 + 2 * minute, ..zero }), ["open files"]);
        assert_eq!(growing(|minute| Sample { p99_us: 5000.0 + 200.0 * minute as f64, ..zero }), ["p99"]);
    }
}
