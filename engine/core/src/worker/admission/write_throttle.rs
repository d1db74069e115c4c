//! [`WriteThrottle`] slows down the writers of shards whose flushes or compactions are falling
//! behind, long before the store would have to reject writes. It does the same for all shards of a core whose WAL has
//! outgrown its target (`backpressure.rs`).
//!
//! A throttled write is executed immediately, and only its response is delayed. Nothing is reordered, and reads and
//! followers are not held up. Responses are released at a byte rate that depends on the write pressure on a
//! scale from 0 to 255. The rate starts at 250 MB/s per core and halves with every 32 points, down to about 1 MB/s. A
//! caller with a bounded number of writes in flight therefore settles at a rate that the store can sustain.

use floe_raft::Nanos;
use std::collections::VecDeque;

/// The cost of one byte, in nanoseconds, at the lowest write pressure. This is 250 MB/s per core.
const BYTE_COST_MIN_NS: Nanos = 4;
/// The cost doubles each time the write pressure rises by this much.
const PRESSURE_PER_DOUBLING: u8 = 32;
/// Due times are rounded down to a multiple of this, so that responses are released in batches.
const STEP_NS: Nanos = 1_000_000;
const DELAY_MAX_NS: Nanos = 1_000_000_000;

/// The delayed responses, ordered by due time.
pub(crate) struct WriteThrottle<T> {
    waiting: VecDeque<(Nanos, T)>,
    /// Earlier writes have used up the allowed rate until this time.
    rate_used_until: Nanos,
}

impl<T> Default for WriteThrottle<T> {
    fn default() -> Self {
        Self { waiting: VecDeque::new(), rate_used_until: 0 }
    }
}

impl<T> WriteThrottle<T> {
    /// Charges a write against the rate. Returns when its response is due, or `None` if it can be sent now. The
    /// delay is at most one second, and at most half of the time left until the caller's deadline.
    pub(crate) fn charge(
        &mut self,
        now: Nanos,
        bytes: usize,
        write_pressure: u8,
        deadline: Nanos,
    ) -> Option<Nanos> {
        // Interpolate linearly between two doublings, so that the rate has no steps.
        let byte_cost = (BYTE_COST_MIN_NS << (write_pressure / PRESSURE_PER_DOUBLING))
            * Nanos::from(PRESSURE_PER_DOUBLING + write_pressure % PRESSURE_PER_DOUBLING);
        let cost = bytes as Nanos * byte_cost / Nanos::from(PRESSURE_PER_DOUBLING);
        self.rate_used_until = (self.rate_used_until.max(now) + cost).min(now + DELAY_MAX_NS);
        let due = self.rate_used_until.min(now.midpoint(deadline));
        debug_assert!(due <= now + DELAY_MAX_NS, "a response at {now} would be delayed until {due}");
        (due > now + STEP_NS).then_some(due / STEP_NS * STEP_NS)
    }

    pub(crate) fn hold(&mut self, due: Nanos, answer: T) {
        self.waiting.insert(self.waiting.partition_point(|(other, _)| *other <= due), (due, answer));
    }

    pub(crate) fn next_due(&mut self, now: Nanos) -> Option<T> {
        self.waiting.pop_front_if(|(due, _)| *due <= now).map(|(_, answer)| answer)
    }

    pub(crate) fn forget(&mut self, is_orphaned: impl Fn(&T) -> bool) {
        self.waiting.retain(|(_, answer)| !is_orphaned(answer));
    }

    pub(crate) fn len(&self) -> usize {
        self.waiting.len()
    }

    pub(crate) fn deadline(&self) -> Nanos {
        self.waiting.front().map_or(Nanos::MAX, |(due, _)| *due)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The megabytes per second that a caller achieves if it waits for each 10 KB write.
    fn rate_at(write_pressure: u8) -> u64 {
        let mut write_throttle = WriteThrottle::<()>::default();
        let mut now = 0;
        let mut writes = 0;
        while now < 1_000_000_000 {
            now = write_throttle.charge(now, 10_000, write_pressure, Nanos::MAX).unwrap_or(now);
            writes += 1;
        }
        writes / 100
    }

    #[test]
    fn rate_falls_smoothly_as_write_pressure_rises() {
        assert_eq!([1, 32, 48, 64, 128, 255].map(rate_at), [242, 125, 83, 62, 15, 1]);
    }

    #[test]
    fn delay_is_at_most_one_second_and_half_the_time_to_deadline() {
        let mut write_throttle = WriteThrottle::default();
        for deadline in [Nanos::MAX, 20 * STEP_NS] {
            let due = write_throttle.charge(0, 8 << 20, 255, deadline).unwrap();
            write_throttle.hold(due, deadline);
        }
        let due = [9 * STEP_NS, 10 * STEP_NS, DELAY_MAX_NS - 1, DELAY_MAX_NS]
            .map(|now| write_throttle.next_due(now));
        assert_eq!(due, [None, Some(20 * STEP_NS), None, Some(Nanos::MAX)]);
    }
}
