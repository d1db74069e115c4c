//! The settings that `tune` tries, and their candidate values. All of them can be changed at runtime.

use floe::{ConfigError, Settings};

/// A setting's name and a value for it.
pub type Assignment = (&'static str, &'static str);

/// The settings and their values. Those that are most likely to matter come first, because a short run doesn't
/// reach the last ones. No election timeout exceeds the default maximum, because a healthy cluster cannot show the
/// cost of a slower failover.
const KNOBS: [(&str, &[&str]); 13] = [
    ("wal.frames_in_flight", &["1", "2", "4", "8"]),
    ("wal.frame_gap", &["0s", "4ms"]),
    ("turn.write_wait_max", &["0s"]),
    ("raft.inflight_messages_max", &["1", "2", "8"]),
    ("turn.requests_max", &["128", "16384"]),
    ("flush_log_bytes", &["1 MiB", "16 MiB"]),
    ("wal.frame_bytes_max", &["256 KiB"]),
    ("raft.append_entries_max", &["32"]),
    ("raft.append_bytes_max", &["64 KiB", "4 MiB"]),
    ("turn.apply_bytes_max", &["128 KiB", "16 MiB"]),
    ("store.step_bytes", &["128 KiB", "2 MiB"]),
    ("heartbeat_interval", &["10ms", "60ms"]),
    ("election_timeout_min", &["225ms"]),
];

/// Returns the changes to try. It skips those that are invalid, equal the default, or affect a setting in `fixed`.
pub fn candidates(defaults: &Settings, fixed: &[(String, String)]) -> Vec<Assignment> {
    let is_free = |name| fixed.iter().all(|(other, _)| other != name);
    let differs = |name, settings: Settings| settings.get(name).ok() != defaults.get(name).ok();
    all()
        .filter(|&(name, value)| {
            is_free(name) && changed(defaults, &[(name, value)]).is_ok_and(|new| differs(name, new))
        })
        .collect()
}

fn all() -> impl Iterator<Item = Assignment> {
    KNOBS.into_iter().flat_map(|(name, values)| values.iter().map(move |value| (name, *value)))
}

/// Applies the changes to the defaults, and validates the result.
pub fn changed(defaults: &Settings, changes: &[Assignment]) -> Result<Settings, ConfigError> {
    let mut settings = defaults.clone();
    changes.iter().try_for_each(|(name, value)| settings.set(name, value))?;
    settings.validate().map(|()| settings)
}

/// Formats changes in the syntax of `--set` and `floe tune set`.
pub fn describe(changes: &[Assignment]) -> String {
    let texts: Vec<_> =
        changes.iter().map(|(name, value)| format!("{name}={}", value.replace(' ', ""))).collect();
    if texts.is_empty() { "defaults".into() } else { texts.join(" ") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_candidate_settings_are_live_and_valid_in_pairs() {
        for first in all() {
            assert!(floe::Setting::named(first.0).unwrap().is_live(), "{first:?}");
            for second in all() {
                drop(changed(&Settings::default(), &[first, second]).unwrap());
            }
        }
    }

    #[test]
    fn candidates_exclude_fixed_settings_and_current_values() {
        let defaults = changed(&Settings::default(), &[("heartbeat_interval", "10ms")]).unwrap();
        let tried = candidates(&defaults, &[("flush_log_bytes".into(), "2MiB".into())]);
        assert!(tried.contains(&("heartbeat_interval", "60ms")));
        assert!(tried.iter().all(|&(name, value)| name != "flush_log_bytes" && value != "10ms"));
    }
}
