//! The settings of a replica, and their validation.

use crate::types::Nanos;
use std::fmt;
use std::time::Duration;

/// Settings of one replica. They may differ between the replicas of a group: safety doesn't depend on their being
/// equal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// Lower bound of the randomized election timeout. Default 150 ms.
    pub election_timeout_min_ns: Nanos,
    /// Upper bound of the election timeout, exclusive. Default 300 ms. Where the docs count in election timeouts, they
    /// mean this value.
    pub election_timeout_max_ns: Nanos,
    /// Longest time between two messages from a leader to a follower. Default 30 ms. Must be below half of the election
    /// timeout's lower bound (`broadcast time << election timeout`, paper §5.6).
    pub heartbeat_interval_ns: Nanos,
    /// Maximum size of one append message, including the overhead of each entry. A single larger entry is still
    /// sent. Default 1 MiB.
    pub append_bytes_max: usize,
    /// Maximum number of append messages in flight to one follower. Default 64.
    pub inflight_messages_max: usize,
    /// Maximum bytes in flight to one follower. One message is always allowed. Default 8 MiB.
    pub inflight_bytes_max: usize,
    /// Maximum total size of uncommitted proposals. One proposal is always accepted. Default 32 MiB.
    pub uncommitted_bytes_max: usize,
    /// Maximum size of the committed entries in one `Ready`. One entry is always included. Default 1 MiB.
    pub apply_bytes_max: usize,
    /// Maximum number of pending ReadIndex requests from one follower. Both the follower and its leader reject any
    /// more. Default 1,024.
    pub peer_reads_max: usize,
    /// A replica with a higher priority tends to campaign earlier, because its election timeout is the smallest of
    /// `priority + 1` random draws between the same two bounds. Default 0.
    pub priority: u8,
    /// Whether this replica gives lease promises, and serves reads under a lease while it leads. Default on. Turn it
    /// off where the monotonic clock can stop, as on a machine that is suspended. Reads then take a ReadIndex round.
    pub leases: bool,
    /// Largest difference between the rates of two replicas' clocks, in parts per million. A lease is shorter than its
    /// promise by this fraction. 10,000 (1 %) to 500,000; default 10,000.
    pub lease_drift_ppm: u32,
    /// An additional margin that is subtracted from each lease, for clocks that are coarse or read late. Default 1
    /// ms.
    pub lease_slack_ns: Nanos,
}

impl Default for Config {
    fn default() -> Self {
        const MS: Nanos = 1_000_000;
        Self {
            election_timeout_min_ns: 150 * MS,
            election_timeout_max_ns: 300 * MS,
            heartbeat_interval_ns: 30 * MS,
            append_bytes_max: 1 << 20,
            inflight_messages_max: 64,
            inflight_bytes_max: 8 << 20,
            uncommitted_bytes_max: 32 << 20,
            apply_bytes_max: 1 << 20,
            peer_reads_max: 1024,
            priority: 0,
            leases: true,
            lease_drift_ppm: 10_000,
            lease_slack_ns: MS,
        }
    }
}

/// An invalid setting, with the reason.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigError {
    /// The field's name.
    pub field: &'static str,
    /// What is wrong with the value, and which values are allowed.
    pub reason: String,
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.field, self.reason)
    }
}

impl std::error::Error for ConfigError {}

impl Config {
    /// Checks that every setting is within its bounds.
    ///
    /// # Errors
    /// Returns the first field that is out of bounds.
    pub fn validate(&self) -> Result<(), ConfigError> {
        let fail = |field, reason: String| Err(ConfigError { field, reason });
        let time = Duration::from_nanos;
        if self.heartbeat_interval_ns == 0 {
            return fail("heartbeat_interval_ns", "must be above 0".into());
        }
        if self.election_timeout_min_ns <= self.heartbeat_interval_ns.saturating_mul(2) {
            return fail(
                "election_timeout_min_ns",
                format!(
                    "{:?} must be above twice heartbeat_interval_ns ({:?}), or one lost heartbeat starts an election",
                    time(self.election_timeout_min_ns),
                    time(self.heartbeat_interval_ns)
                ),
            );
        }
        if self.election_timeout_max_ns <= self.election_timeout_min_ns {
            return fail(
                "election_timeout_max_ns",
                format!(
                    "{:?} must be above election_timeout_min_ns ({:?}), or split votes repeat forever",
                    time(self.election_timeout_max_ns),
                    time(self.election_timeout_min_ns)
                ),
            );
        }
        if !(10_000..=500_000).contains(&self.lease_drift_ppm) {
            return fail(
                "lease_drift_ppm",
                format!("{} must be between 10,000 and 500,000 parts per million", self.lease_drift_ppm),
            );
        }
        if self.lease_slack_ns >= self.election_timeout_min_ns {
            return fail(
                "lease_slack_ns",
                format!(
                    "{:?} must be below election_timeout_min_ns ({:?}), or leases are never valid",
                    time(self.lease_slack_ns),
                    time(self.election_timeout_min_ns)
                ),
            );
        }
        for (field, value) in [
            ("append_bytes_max", self.append_bytes_max),
            ("inflight_messages_max", self.inflight_messages_max),
            ("inflight_bytes_max", self.inflight_bytes_max),
            ("uncommitted_bytes_max", self.uncommitted_bytes_max),
            ("apply_bytes_max", self.apply_bytes_max),
            ("peer_reads_max", self.peer_reads_max),
        ] {
            if value == 0 {
                return fail(field, "must be above 0".into());
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The defaults are valid, and a value just beyond each bound is rejected.
    #[test]
    fn validate_names_the_field_that_is_out_of_bounds() {
        type Break = fn(&mut Config);
        let breaks: [(&str, Break); 12] = [
            ("heartbeat_interval_ns", |config| config.heartbeat_interval_ns = 0),
            // The broadcast time must be far below the election timeout (paper §5.6).
            ("election_timeout_min_ns", |config| {
                config.election_timeout_min_ns = 2 * config.heartbeat_interval_ns
            }),
            ("election_timeout_max_ns", |config| {
                config.election_timeout_max_ns = config.election_timeout_min_ns
            }),
            ("lease_drift_ppm", |config| config.lease_drift_ppm = 9_999),
            ("lease_drift_ppm", |config| config.lease_drift_ppm = 500_001),
            ("lease_slack_ns", |config| config.lease_slack_ns = config.election_timeout_min_ns),
            ("append_bytes_max", |config| config.append_bytes_max = 0),
            ("inflight_messages_max", |config| config.inflight_messages_max = 0),
            ("inflight_bytes_max", |config| config.inflight_bytes_max = 0),
            ("uncommitted_bytes_max", |config| config.uncommitted_bytes_max = 0),
            ("apply_bytes_max", |config| config.apply_bytes_max = 0),
            ("peer_reads_max", |config| config.peer_reads_max = 0),
        ];
        assert_eq!(Config::default().validate(), Ok(()));
        for (field, broken) in breaks {
            let mut config = Config::default();
            broken(&mut config);
            let error = config.validate().expect_err(field);
            assert_eq!(error.field, field, "{error}");
        }
    }
}
