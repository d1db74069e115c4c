//! [`Brake`]: slows the writers of shards whose store falls behind, long before it would refuse them.
//!
//! A write is done at once, and only its answer waits. So nothing is reordered, and reads and followers aren't held up.
//! The answers leave at a rate that halves with each eighth of the store's *strain*. A caller with a bounded number of
//! writes under way then settles at what the store can take.

use std::collections::VecDeque;

use floe_raft::Nanos;

/// Nanoseconds per byte at the least strain: 250 MB/s per core. At the most it is 1 MB/s.
const PRICE_NS: Nanos = 4;
/// The price doubles with so much more strain.
const DOUBLING: u8 = 32;
/// Answers leave in batches of this time.
const STEP_NS: Nanos = 1_000_000;
const DELAY_MAX_NS: Nanos = 1_000_000_000;

/// Answers that wait, the earliest first.
pub(super) struct Brake<T> {
    waiting: VecDeque<(Nanos, T)>,
    /// Until this moment the rate is used up.
    paid_until: Nanos,
}

impl<T> Default for Brake<T> {
    fn default() -> Self {
        Self { waiting: VecDeque::new(), paid_until: 0 }
    }
}

impl<T> Brake<T> {
    /// Pays for a write. Returns when its answer is due, unless that is now. None uses up half of its caller's time.
    pub(super) fn charge(&mut self, now: Nanos, bytes: usize, strain: u8, deadline: Nanos) -> Option<Nanos> {
        let price = (PRICE_NS << (strain / DOUBLING)) * Nanos::from(DOUBLING + strain % DOUBLING);
        let cost = bytes as Nanos * price / Nanos::from(DOUBLING);
        self.paid_until = (self.paid_until.max(now) + cost).min(now + DELAY_MAX_NS);
        let due = self.paid_until.min(now.midpoint(deadline));
        (due > now + STEP_NS).then_some(due / STEP_NS * STEP_NS)
    }

    pub(super) fn hold(&mut self, due: Nanos, answer: T) {
        self.waiting.insert(self.waiting.partition_point(|(other, _)| *other <= due), (due, answer));
    }

    pub(super) fn next_due(&mut self, now: Nanos) -> Option<T> {
        self.waiting.pop_front_if(|(due, _)| *due <= now).map(|(_, answer)| answer)
    }

    pub(super) fn forget(&mut self, goes: impl Fn(&T) -> bool) {
        self.waiting.retain(|(_, answer)| !goes(answer));
    }

    pub(super) fn len(&self) -> usize {
        self.waiting.len()
    }

    pub(super) fn deadline(&self) -> Nanos {
        self.waiting.front().map_or(Nanos::MAX, |(due, _)| *due)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Megabytes in one second of a caller that waits for each write of 10 KB.
    fn rate_at(strain: u8) -> u64 {
        let (mut brake, mut now, mut writes) = (Brake::<()>::default(), 0, 0);
        while now < 1_000_000_000 {
            now = brake.charge(now, 10_000, strain, Nanos::MAX).unwrap_or(now);
            writes += 1;
        }
        writes / 100
    }

    #[test]
    fn the_rate_falls_smoothly_with_the_strain() {
        assert_eq!([1, 32, 48, 64, 128, 255].map(rate_at), [242, 125, 83, 62, 15, 1]);
    }

    #[test]
    fn an_answer_waits_a_second_at_most_and_half_of_its_callers_time() {
        let mut brake = Brake::default();
        for deadline in [Nanos::MAX, 20 * STEP_NS] {
            let due = brake.charge(0, 8 << 20, 255, deadline).unwrap();
            brake.hold(due, deadline);
        }
        let due = [9 * STEP_NS, 10 * STEP_NS, DELAY_MAX_NS - 1, DELAY_MAX_NS].map(|now| brake.next_due(now));
        assert_eq!(due, [None, Some(20 * STEP_NS), None, Some(Nanos::MAX)]);
    }
}
