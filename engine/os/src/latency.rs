//! [`Latency`]: a histogram of durations that one thread records and others read.

use hdrhistogram::Histogram;
use parking_lot::Mutex;

/// A latency histogram from 1 microsecond to 100 s, with two significant digits.
pub struct Latency(Mutex<Histogram<u64>>);

impl Default for Latency {
    fn default() -> Self {
        Self(Mutex::new(new_histogram()))
    }
}

impl Latency {
    /// Records many values under one lock.
    pub fn record_all(&self, nanos: impl IntoIterator<Item = u64>) {
        let mut histogram = self.0.lock();
        for value in nanos {
            histogram.saturating_record(value);
        }
    }

    #[doc(hidden)]
    pub fn add_to(&self, sum: &mut Histogram<u64>) {
        sum.add(&*self.0.lock()).expect("all histograms have the same bounds");
    }
}

/// An empty histogram with the bounds of a [`Latency`].
pub fn new_histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1_000, 100_000_000_000, 2).expect("the bounds are constants in order")
}
