//! [`LogThrottle`] keeps a repeating error from flooding the log output.

use floe_raft::Nanos;

const INTERVAL_NS: Nanos = 10_000_000_000;

/// Admits one message every ten seconds, and counts the others.
#[derive(Default)]
pub struct LogThrottle {
    next_at: Nanos,
    suppressed: u64,
}

impl LogThrottle {
    /// If the message may be logged, returns how many were suppressed since the last one.
    pub fn admit(&mut self, now: Nanos) -> Option<u64> {
        if now < self.next_at {
            self.suppressed += 1;
            return None;
        }
        self.next_at = now.saturating_add(INTERVAL_NS);
        Some(std::mem::take(&mut self.suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_is_logged_once_per_interval_with_its_count() {
        let mut throttle = LogThrottle::default();
        let admitted = (0..250).filter_map(|step| throttle.admit(step * INTERVAL_NS / 100));
        assert_eq!(Vec::from_iter(admitted), [0, 99, 99]);
    }
}
