//! Changes the settings of a running node, on behalf of [`Engine::tune`](crate::Engine::tune) and remote clients.
//!
//! The [`Tuner`] validates a set of changes as a whole, and then passes the new settings to each core and to the
//! stores. It does not wait for them to be applied, so it can be called from any thread. Changes are not persisted:
//! after a restart, the node uses its configuration again.

use crate::config::{Setting, Settings, Store};
use crate::mailbox::{Control, Mailbox};
use floe_core::protocol::control::{SettingSource, SettingStatus, Tune};
use floe_raft::ConfigError;
use floe_store::Stores;
use parking_lot::Mutex;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// The maximum number of changes per request, which is far more than there are settings.
const CHANGES_MAX: usize = 256;

/// Why a remote client's changes were rejected. None of them was applied.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TuneError {
    #[error("a node takes at most {CHANGES_MAX} changes at once")]
    TooManyChanges,
    #[error("the changes are too long")]
    TooLong,
    #[error(transparent)]
    Invalid(#[from] ConfigError),
}

/// Holds the settings currently in effect.
pub(crate) struct Tuner {
    at_start: Settings,
    /// Held until a change has been passed on, so that all cores receive changes in the same order.
    current: Mutex<Settings>,
    mailboxes: Vec<Arc<Mailbox>>,
    /// `None` if the node does not use the durable store.
    stores: Option<Weak<Stores>>,
}

impl Tuner {
    /// Creates the tuner and queues the initial settings, which must be valid, for the cores that are about to
    /// start.
    pub(crate) fn new(
        settings: &Settings,
        mailboxes: Vec<Arc<Mailbox>>,
        stores: Option<Weak<Stores>>,
    ) -> Self {
        let tuner =
            Self { at_start: settings.clone(), current: Mutex::new(settings.clone()), mailboxes, stores };
        tuner.distribute(settings);
        tuner
    }

    /// Handles a remote client's request, which may be a dry run. Returns the settings in effect afterwards, or the
    /// reason the changes were rejected.
    pub(crate) fn serve(&self, tune: &Tune) -> Result<Vec<SettingStatus>, TuneError> {
        if tune.changes.len() > CHANGES_MAX {
            return Err(TuneError::TooManyChanges);
        }
        let changes: Vec<_> = tune.changes.iter().map(|(name, value)| (&**name, &**value)).collect();
        if changes.iter().map(|(name, value)| name.len() + value.len()).sum::<usize>()
            > floe_shard::KEY_BYTES_MAX
        {
            return Err(TuneError::TooLong);
        }

        if tune.is_dry_run {
            self.settings().tuned(&changes)?;
        } else {
            self.tune(&changes)?;
        }
        Ok(self.statuses())
    }

    /// Applies all of the changes or none of them.
    pub(crate) fn tune(&self, changes: &[(&str, &str)]) -> Result<(), ConfigError> {
        let mut current = self.current.lock();
        let mut tuned = current.tuned(changes)?;
        if tuned.config.clients_max != current.config.clients_max {
            tuned.config.clients_max = crate::open_files::clients_served(&tuned.config);
        }

        for setting in Settings::list() {
            let from = setting.value(&current);
            let to = setting.value(&tuned);
            if from != to {
                tracing::info!(node = tuned.config.node.0, setting = setting.name(), from, to, "tuned");
            }
        }

        self.distribute(&tuned);
        *current = tuned;
        Ok(())
    }

    fn distribute(&self, settings: &Settings) {
        let tuning = Arc::new(settings.core_tuning());
        for mailbox in self.mailboxes.iter().filter(|mailbox| !mailbox.is_closed()) {
            mailbox.control(Control::Tune(tuning.clone()));
        }
        if let Some(stores) = self.stores.as_ref().and_then(Weak::upgrade)
            && let Store::Lsm(lsm) = &settings.config.store
        {
            stores.tune(lsm, settings.compaction);
            stores.scrub_every(settings.scrub_period);
        }
    }

    pub(crate) fn settings(&self) -> Settings {
        self.current.lock().clone()
    }

    pub(crate) fn clients_max(&self) -> usize {
        self.current.lock().config.clients_max
    }

    pub(crate) fn timeout(&self) -> Duration {
        self.current.lock().config.timeout
    }

    fn statuses(&self) -> Vec<SettingStatus> {
        let current = self.settings();
        let status = |setting: &Setting| {
            let value = setting.value(&current);
            let default = setting.default_value();
            let source = if value != setting.value(&self.at_start) {
                SettingSource::Tuned
            } else if value != default {
                SettingSource::Configuration
            } else {
                SettingSource::Default
            };
            SettingStatus::new([setting.name().into(), value, default, setting.changes()], source)
        };
        Settings::list().iter().map(status).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tuned_setting_reaches_the_stores() {
        let dir = tempfile::tempdir().unwrap();
        let (stores, background) = Stores::open(dir.path(), &Default::default()).unwrap();
        let tuner = Tuner::new(&Settings::default(), Vec::new(), Some(background.stores()));
        tuner.tune(&[("store.compact_after_tables", "6")]).unwrap();
        assert_eq!(stores.compact_after_tables(), 6);
    }
}
