//! Implements `--soak`, which checks that memory and WAL space stay bounded during a phase.
//!
//! Both are expected to grow at first, until the in-memory logs and the WAL segments reach their limits. So the
//! check compares the two halves of the measured window. The peak of the second half may exceed that of the first
//! by at most [`GROWTH_MAX`] plus [`SLACK_BYTES`]. This finds any leak that grows by more than that in half a run,
//! so longer runs find slower leaks.

use crate::measure::usage;
use serde::Serialize;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Tolerated growth, as a fraction of the first half's highest sample.
const GROWTH_MAX: f64 = 0.10;
/// Tolerated growth in bytes, because allocators and logs grow in steps.
const SLACK_BYTES: u64 = 32 << 20;
/// The minimum number of samples that is needed to detect a trend.
pub const SAMPLES_MIN: usize = 6;

/// The resource usage at one point in time.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Sample {
    /// The time since the start of the phase, including the warm-up.
    pub seconds: f64,
    /// The number of operations completed so far.
    pub ops: u64,
    /// Resident memory of this process.
    pub rss_bytes: u64,
    /// The total size of all nodes' WAL files.
    pub wal_bytes: u64,
}

/// Takes samples of one phase.
pub struct Sampler {
    dirs: Vec<PathBuf>,
    every: Duration,
    next: Duration,
    samples: Vec<Sample>,
}

impl Sampler {
    /// Creates a sampler for the nodes in these directories. It takes its first sample after `warmup`.
    pub fn new(dirs: Vec<PathBuf>, every: Duration, warmup: Duration) -> Self {
        Self { dirs, every, next: warmup, samples: Vec::new() }
    }

    /// Takes a sample if one is due.
    pub fn at(&mut self, elapsed: Duration, ops: u64) -> Option<Sample> {
        if elapsed < self.next {
            return None;
        }
        self.next = elapsed + self.every;
        let wal_bytes = self.dirs.iter().map(|dir| bytes_below(&dir.join("wal"))).sum();
        let sample = Sample { seconds: elapsed.as_secs_f64(), ops, rss_bytes: usage::rss_bytes(), wal_bytes };
        self.samples.push(sample);
        Some(sample)
    }

    /// Compares the two halves of the samples.
    pub fn finish(self) -> Soak {
        Soak::evaluate(self.samples)
    }
}

/// The samples of a phase, and the verdict on them.
#[derive(Clone, Debug, Serialize)]
pub struct Soak {
    /// The samples, oldest first.
    pub samples: Vec<Sample>,
    /// Tolerated growth, as a fraction of the first half's highest sample.
    pub growth_max: f64,
    /// Bytes of growth that are tolerated in addition.
    pub slack_bytes: u64,
    /// Growth of memory from the first half's highest sample to the second half's.
    pub rss_growth: f64,
    /// The same for WAL space.
    pub wal_growth: f64,
    /// Whether both stayed within the tolerance, and there were enough samples to tell.
    pub bounded: bool,
}

impl Soak {
    fn evaluate(samples: Vec<Sample>) -> Self {
        let halves = samples.split_at(samples.len() / 2);
        let highest = |of: fn(&Sample) -> u64| {
            let max = |half: &[Sample]| half.iter().map(of).max().unwrap_or(0);
            (max(halves.0), max(halves.1))
        };
        let rss = highest(|sample| sample.rss_bytes);
        let wal = highest(|sample| sample.wal_bytes);
        let within = |(first, second): (u64, u64)| {
            second as f64 <= first as f64 * (1.0 + GROWTH_MAX) + SLACK_BYTES as f64
        };
        let growth = |(first, second): (u64, u64)| second as f64 / first.max(1) as f64 - 1.0;
        Self {
            growth_max: GROWTH_MAX,
            slack_bytes: SLACK_BYTES,
            rss_growth: growth(rss),
            wal_growth: growth(wal),
            bounded: samples.len() >= SAMPLES_MIN && within(rss) && within(wal),
            samples,
        }
    }
}

/// Returns the total size of the files under a directory. Files that are removed concurrently are skipped.
fn bytes_below(dir: &Path) -> u64 {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let bytes = entries.map(|entry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => bytes_below(&entry.path()),
        Ok(metadata) => metadata.len(),
        Err(_) => 0,
    });
    bytes.sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn soak(mib: impl IntoIterator<Item = (u64, u64)>) -> Soak {
        let sample = |(at, (rss, wal)): (u32, (u64, u64))| Sample {
            seconds: f64::from(at),
            ops: 0,
            rss_bytes: rss << 20,
            wal_bytes: wal << 20,
        };
        Soak::evaluate((0..).zip(mib).map(sample).collect())
    }

    #[test]
    fn soak_passes_if_growth_ends_in_the_first_half() {
        let grows = [100, 400, 900, 1000, 990, 1010, 1000, 950];
        assert!(soak(grows.map(|mib| (mib, 3 * mib))).bounded);
    }

    #[test]
    fn soak_fails_if_memory_or_wal_grows_in_the_second_half() {
        let leaks = (0..60).map(|at| 1000 + 10 * at);
        assert!(!soak(leaks.clone().map(|mib| (mib, 500))).bounded);
        assert!(!soak(leaks.map(|mib| (500, mib))).bounded);
    }

    #[test]
    fn soak_fails_with_too_few_samples() {
        assert!(!soak([(100, 100); SAMPLES_MIN - 1]).bounded);
        assert!(soak([(100, 100); SAMPLES_MIN]).bounded);
    }

    #[test]
    fn sampler_sums_nested_wal_files_once_per_interval() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join("wal/0")).unwrap();
        fs::write(dir.path().join("wal/0/segment"), [0; 1000]).unwrap();
        fs::write(dir.path().join("wal/other"), [0; 10]).unwrap();
        fs::write(dir.path().join("beside"), [0; 5]).unwrap();
        let mut sampler = Sampler::new(vec![dir.path().into()], Duration::from_secs(10), Duration::ZERO);
        let sample = sampler.at(Duration::ZERO, 3).expect("the first is due at once");
        assert_eq!((sample.wal_bytes, sample.ops), (1010, 3));
        assert_eq!(sampler.at(Duration::from_secs(9), 4), None);
        assert!(sampler.at(Duration::from_secs(10), 5).is_some());
    }
}
