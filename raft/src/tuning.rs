//! A replica takes new settings while it runs.
//!
//! No change breaks a lease. A promise that was given binds until its end, whatever the timeouts are by then. A leader
//! counts on what each voter has said, never on its own timeouts.

use crate::config::Config;
use crate::raft::{Raft, Role};
use crate::types::Nanos;
use std::sync::Arc;

impl Raft {
    /// Replaces the settings. If the election timeouts change, the timers restart. Longer promises also need
    /// [`Raft::allow_promises`].
    ///
    /// # Panics
    /// If `config` isn't valid.
    pub fn set_config(&mut self, now: Nanos, config: impl Into<Arc<Config>>) {
        self.advance_clock(now);
        let old = std::mem::replace(&mut self.config, config.into());
        if let Err(error) = self.config.validate() {
            panic!("{}: {error}", self.id);
        }
        let timeouts = |config: &Config| (config.election_timeout_min_ns, config.election_timeout_max_ns);
        if timeouts(&old) == timeouts(&self.config) {
            return;
        }
        if let Role::Leader(leader) = &mut self.role {
            leader.check_quorum_at = self.now.saturating_add(self.config.election_timeout_max_ns);
        } else if self.is_only_voter() {
            return; // It waits for nobody, and stays due at once.
        }
        self.timer.redraw(&self.config);
        self.timer.restart(self.now);
    }

    /// Bounds the entries of one append message. Until this is called, only [`Config::append_bytes_max`] does.
    ///
    /// # Panics
    /// If `entries` is 0.
    pub fn set_append_entries_max(&mut self, entries: u32) {
        assert!(entries > 0, "{}: no entry could ever be sent", self.id);
        self.append_entries_max = entries;
    }
}
