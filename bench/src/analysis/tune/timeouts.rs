//! Derives [`Timeouts`] from a cluster's network and disk latencies. Trials cannot find good timeouts, because no
//! node fails during a trial.

use serde::Serialize;

pub const NAMES: [&str; 2] = ["election_timeout_min", "heartbeat_interval"];
/// The lowest election timeout to recommend, which is the default. Below it, a busy CPU looks like a dead node.
const LEAST_MS: f64 = 150.0;
/// An election takes two round trips and two syncs. The timeout must be several times that long, or elections will
/// collide.
const ROUND_TRIPS: f64 = 10.0;
const SLOW_SYNCS: f64 = 4.0;

#[derive(Serialize)]
pub struct Timeouts {
    round_trip_ms: f64,
    sync_p999_ms: f64,
    election_timeout_min_ms: u64,
}

impl Timeouts {
    pub fn fitting(round_trip_ms: f64, sync_p999_ms: f64) -> Self {
        let least = LEAST_MS.max(ROUND_TRIPS * round_trip_ms).max(SLOW_SYNCS * sync_p999_ms);
        Self { round_trip_ms, sync_p999_ms, election_timeout_min_ms: (least as u64).next_multiple_of(50) }
    }

    pub fn text(&self) -> String {
        let Self { round_trip_ms, sync_p999_ms, election_timeout_min_ms: min } = self;
        format!(
            "Round trips take up to {round_trip_ms:.1} ms; sync p99.9 is {sync_p999_ms:.1} ms. Suggested timeouts:\n\
             floe tune set election_timeout_max={}ms election_timeout_min={min}ms heartbeat_interval={}ms\n",
            2 * min,
            min / 5
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_round_trip_or_slow_sync_raises_the_election_timeout() {
        let fitting = |(trip, sync)| Timeouts::fitting(trip, sync).election_timeout_min_ms;
        assert_eq!([(0.2, 3.0), (148.0, 3.0), (0.2, 110.0)].map(fitting), [150, 1500, 450]);
    }
}
