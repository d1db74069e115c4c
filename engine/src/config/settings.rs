//! Access to all of a node's settings by the names used in its configuration file.
//!
//! `Settings` holds the values. Each `Setting` is a row of the table in `table.rs`, and describes how to read,
//! write and validate one of them.

use super::budgets::{Budgets, MachineResources};
use super::driver::NamedDriver;
use super::table::TABLE;
use super::tls::TlsSettings;
use super::value::{Value, ValueError, nanos};
use super::{Config, DriverKind, LsmSettings, Store, Unit, WalSettings};
use floe_core::tuning::CoreTuning;
use floe_core::worker::node_budgets::SEGMENTS_PER_LOG;
use floe_raft::ConfigError;
use floe_store::Compaction;
use std::ops::RangeInclusive;
use std::time::Duration;

/// All settings of a node: a [`Config`], plus additional settings, for example for batching, compaction and TLS,
/// that have no field in it and are set by name. Names and values are those printed by `floe config`, without the
/// quotes.
///
/// ```
/// let mut settings = floe::Settings::from(floe::Config::embedded("data"));
/// settings.set("raft.append_bytes_max", "256KiB")?;
/// assert_eq!(settings.get("raft.append_bytes_max")?, "256 KiB");
/// # Ok::<(), floe::ConfigError>(())
/// ```
///
/// Pass the settings to [`Engine::open_tuned`](crate::Engine::open_tuned) to open a node.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The settings that are also available as struct fields.
    pub config: Config,
    /// For a setting that exists in both, `config` takes precedence (see [`Settings::core_tuning`]).
    pub(super) core: CoreTuning,
    /// Read it through [`Settings::named_driver`].
    driver: NamedDriver,
    pub(crate) compaction: Compaction,
    pub(crate) advertise: Option<String>,
    pub(crate) finish_upgrade_alone: bool,
    pub(crate) scrub_period: Duration,
    pub(super) labels: Option<String>,
    pub(super) boundaries: Option<String>,
    pub(super) tls: TlsSettings,
    /// Whether `cores` was set to `auto`, which leaves `config.cores` at 1. The application may have changed that
    /// field since.
    auto_cores: bool,
    pub(super) budgets: Budgets,
    /// Holds the LSM settings while the in-memory store is selected.
    unused_lsm: LsmSettings,
}

/// The description of one setting. [`Settings::list`] returns all of them.
#[derive(Debug)]
pub struct Setting {
    pub(super) name: &'static str,
    pub(super) meaning: &'static str,
    pub(super) field: fn(&mut Settings) -> &mut dyn Value,
    pub(super) unit: Unit,
    pub(super) bounds: RangeInclusive<u64>,
    pub(super) changes: Mutability,
}

/// When a setting may change.
#[derive(Clone, Copy, Debug)]
pub(super) enum Mutability {
    /// At run time.
    Live,
    /// At run time, up to this value. A higher value requires a restart.
    LiveUpTo(u64),
    /// Only with a restart.
    AtStart,
    /// Only before the node's first start.
    Never,
}

impl From<Config> for Settings {
    fn from(config: Config) -> Self {
        Self {
            config,
            core: CoreTuning::default(),
            driver: NamedDriver::default(),
            compaction: Compaction::default(),
            advertise: None,
            scrub_period: Duration::from_hours(7 * 24),
            finish_upgrade_alone: true,
            labels: None,
            boundaries: None,
            tls: TlsSettings::default(),
            auto_cores: false,
            budgets: Budgets::default(),
            unused_lsm: LsmSettings::default(),
        }
    }
}

impl Default for Settings {
    /// The values used for settings that a configuration file omits.
    fn default() -> Self {
        Config::embedded("floe-data").into()
    }
}

impl Settings {
    /// Returns every setting except `members`, in the order of the configuration file.
    pub fn list() -> &'static [Setting] {
        TABLE
    }

    /// Returns a setting's value, in the format that [`Settings::set`] accepts.
    ///
    /// # Errors
    /// Fails if there is no setting with this name.
    pub fn get(&self, name: &str) -> Result<String, ConfigError> {
        Ok(Setting::named(name)?.value(self))
    }

    /// Changes a setting. Constraints that involve several settings are checked only by [`Settings::validate`], so
    /// settings can be changed in any order.
    ///
    /// # Errors
    /// Fails if there is no setting with this name, or if the value is malformed or out of bounds. The settings are
    /// then unchanged.
    pub fn set(&mut self, name: &str, value: &str) -> Result<(), ConfigError> {
        let setting = Setting::named(name)?;
        let mut changed = self.clone();
        setting.assign(&mut changed, value)?;
        setting.check(&mut changed)?;
        *self = changed;
        Ok(())
    }

    /// Checks each setting's bounds and the constraints between settings.
    ///
    /// # Errors
    /// The error names the first invalid setting.
    pub fn validate(&self) -> Result<(), ConfigError> {
        let mut effective = Self { unused_lsm: LsmSettings::default(), ..self.clone() };
        TABLE.iter().try_for_each(|setting| setting.check(&mut effective))?;
        // Budgets that are "auto" are consistent with the other settings on any machine, so resolve them for a
        // dummy machine before checking the constraints.
        effective.fit_budgets(MachineResources::default());
        effective.config.validate_relations()?;
        self.validate_node_info()?;
        self.validate_tls()?;
        self.boundaries()?;
        effective.core_tuning().shard.validate().map_err(rename_field)
    }

    fn validate_node_info(&self) -> Result<(), ConfigError> {
        let reject = |field, reason: &str| Err(ConfigError { field, reason: reason.into() });
        let is_label = |label: &str| {
            label.len() <= 64
                && label.split_once('=').is_some_and(|(name, value)| !name.is_empty() && !value.is_empty())
        };
        if !self.advertise.as_deref().is_none_or(super::has_port) {
            return reject("advertise", "must be host:port");
        }
        if self.labels().count() > 6 || !self.labels().all(is_label) {
            return reject("labels", "must be up to 6 pairs of up to 64 bytes, such as \"zone=a,rack=3\"");
        }
        Ok(())
    }

    /// Whether `cores` is `auto` and has not been resolved yet.
    pub(crate) fn has_auto_cores(&self) -> bool {
        self.auto_cores && self.config.cores == 1
    }

    pub(crate) fn set_cores(&mut self, cores: u16) {
        self.config.cores = cores;
        self.auto_cores = false;
    }

    /// Parses a number or `auto`. This needs special handling because `Config::cores` cannot represent `auto`.
    fn assign_cores(&mut self, text: &str) -> Result<(), ValueError> {
        let mut cores: Option<u16> = None;
        cores.set(text, Unit::Count).map_err(|error| ValueError::Cores(error.into()))?;
        self.config.cores = cores.unwrap_or(1);
        self.auto_cores = cores.is_none();
        Ok(())
    }

    pub(crate) fn labels(&self) -> impl Iterator<Item = &str> {
        self.labels
            .iter()
            .flat_map(|labels| labels.split(','))
            .map(str::trim)
            .filter(|label| !label.is_empty())
    }

    /// Returns a copy with `changes` applied, if all of them are allowed at run time. Assigning a setting its
    /// current value does not count as a change.
    pub(crate) fn tuned(&self, changes: &[(&str, &str)]) -> Result<Self, ConfigError> {
        let mut tuned = self.clone();
        for (name, value) in changes {
            tuned.set(name, value)?;
            if tuned.get(name)? != self.get(name)? {
                Setting::named(name)?.check_live(&mut tuned)?;
            }
        }
        tuned.validate()?;
        Ok(tuned)
    }

    /// Returns the name of a setting, if any, whose value would be lost if only `config` were kept.
    #[cfg(feature = "cli")]
    pub(crate) fn first_setting_outside_config(&self) -> Option<&'static str> {
        // A `Config` uses the ring driver whenever it is available, so "ring" is not lost.
        let driver = NamedDriver(self.named_driver().filter(|named| *named == DriverKind::Ring));
        let kept = Self {
            unused_lsm: self.unused_lsm,
            driver,
            budgets: self.budgets.clone(),
            ..self.config.clone().into()
        };
        TABLE.iter().find(|setting| setting.value(self) != setting.value(&kept)).map(Setting::name)
    }

    /// Derives the settings of a single core, dividing the node-wide budgets by the number of cores.
    pub(crate) fn core_tuning(&self) -> CoreTuning {
        let config = &self.config;
        let mut core = CoreTuning { memory: self.memory_plan().core, ..self.core.clone() };
        let shard = &mut core.shard;
        shard.raft.election_timeout_min_ns = nanos(config.election_timeout_min);
        shard.raft.election_timeout_max_ns = nanos(config.election_timeout_max);
        shard.raft.heartbeat_interval_ns = nanos(config.heartbeat_interval);
        shard.raft.leases = config.leases;
        shard.cores = config.cores;
        shard.flush_log_bytes = config.flush_log_bytes;
        shard.log_bytes_max = config.log_bytes_max;
        shard.core_log_bytes_max = config.log_memory_bytes / usize::from(config.cores);
        shard.quiet_after_ns = nanos(config.quiet_after);

        let part = config.wal.bytes_max / u64::from(config.cores);
        // With several cores, shrink the segments to suit each core's share of the WAL. A single core keeps the
        // configured sizes.
        let fitting =
            if config.cores > 1 { 1 << (part / SEGMENTS_PER_LOG).max(1 << 20).ilog2() } else { u64::MAX };
        let segment_bytes_min = config.wal.segment_bytes_min.min(fitting);
        core.wal = WalSettings {
            bytes_max: part.max(4 * segment_bytes_min),
            segment_bytes_min,
            ..config.wal.clone()
        };
        core
    }

    /// The explicitly requested driver, or `None` for "auto".
    pub(crate) fn named_driver(&self) -> Option<DriverKind> {
        self.driver.merged_with(self.config.driver).0
    }

    pub(super) fn driver(&mut self) -> &mut NamedDriver {
        self.driver = NamedDriver(self.named_driver());
        &mut self.driver
    }

    pub(super) fn lsm(&mut self) -> &mut LsmSettings {
        match &mut self.config.store {
            Store::Lsm(settings) => settings,
            Store::Memory => &mut self.unused_lsm,
        }
    }
}

/// Translates the field names in an error from a lower layer to those of the configuration file.
fn rename_field(error: ConfigError) -> ConfigError {
    let field = match error.field {
        "dump_chunk_bytes" => "dump.chunk_bytes",
        field => field.trim_suffix("_ns"),
    };
    ConfigError { field, reason: error.reason.replace("_ns", "") }
}

impl Setting {
    /// Looks up a setting by name.
    ///
    /// # Errors
    /// Fails if there is no setting with this name. The error suggests similar names.
    pub fn named(name: &str) -> Result<&'static Self, ConfigError> {
        TABLE.iter().find(|setting| setting.name == name).ok_or_else(|| {
            let key = name.rsplit('.').next().unwrap_or(name);
            let similar: Vec<_> = TABLE.iter().map(Self::name).filter(|name| name.contains(key)).collect();
            let advice = match similar.len() {
                1..=4 => format!("did you mean `{}`?", similar.join("` or `")),
                _ => "`floe config` prints all settings".into(),
            };
            ConfigError { field: "unknown setting", reason: format!("`{name}`; {advice}") }
        })
    }

    /// The name, including its section in the configuration file, for example `wal.frames_in_flight`.
    pub fn name(&self) -> &'static str {
        self.name
    }

    /// What the setting means, and the trade-off in changing it.
    pub fn meaning(&self) -> &'static str {
        self.meaning.trim_start()
    }

    /// The unit of the value.
    pub fn unit(&self) -> Unit {
        self.unit
    }

    /// The setting's value in `settings`.
    pub fn value(&self, settings: &Settings) -> String {
        let is_auto_cores = self.name == "cores" && settings.has_auto_cores();
        if is_auto_cores || self.is_auto(settings) {
            return "auto".into();
        }
        (self.field)(&mut settings.clone()).text(self.unit)
    }

    /// The default value.
    pub fn default_value(&self) -> String {
        self.value(&Settings::default())
    }

    /// The setting's bounds as text, such as `1 to 64`, or `None` if it is unbounded. Constraints that involve
    /// other settings are not included.
    pub fn bounds(&self) -> Option<String> {
        match (*self.bounds.start(), *self.bounds.end()) {
            (0, u64::MAX) => None,
            (1, u64::MAX) => Some("above 0".into()),
            (least, u64::MAX) => Some(format!("at least {}", self.unit.print(least))),
            (least, most) => Some(format!("{} to {}", self.unit.print(least), self.unit.print(most))),
        }
    }

    /// Whether [`Engine::tune`](crate::Engine::tune) can change the setting.
    pub fn is_live(&self) -> bool {
        matches!(self.changes, Mutability::Live | Mutability::LiveUpTo(_))
    }

    /// A description of when the setting may change, such as `at a restart`.
    pub fn changes(&self) -> String {
        match self.changes {
            Mutability::Live => "while running".into(),
            Mutability::LiveUpTo(most) => format!("while running, up to {}", self.unit.print(most)),
            Mutability::AtStart => "at a restart".into(),
            Mutability::Never => "before the first start".into(),
        }
    }

    /// Parses a value and stores it in `settings`, without checking the bounds.
    pub(crate) fn assign(&self, settings: &mut Settings, value: &str) -> Result<(), ConfigError> {
        // Pick up any direct change to `config.driver` first, because that field is overwritten below.
        settings.driver();
        let assigned = match self.name {
            "cores" => settings.assign_cores(value),
            _ if self.is_budget() => self.assign_budget(settings, value),
            _ => (self.field)(settings).set(value, self.unit),
        };
        assigned.or_else(|error| self.reject(error.to_string()))?;
        settings.config.driver = settings.driver.in_config();
        Ok(())
    }

    fn check(&self, settings: &mut Settings) -> Result<(), ConfigError> {
        match (self.field)(settings).number().zip(self.bounds()) {
            Some((number, bounds)) if !self.bounds.contains(&number) => {
                self.reject(format!("must be {bounds}"))
            }
            _ => Ok(()),
        }
    }

    fn check_live(&self, settings: &mut Settings) -> Result<(), ConfigError> {
        const RESTART: &str =
            "while the node runs: change it in the node's configuration, and restart the node";
        if self.is_auto(settings) {
            return self.reject(format!("can't become \"auto\" {RESTART}"));
        }
        match self.changes {
            Mutability::LiveUpTo(most) if (self.field)(settings).number() > Some(most) => {
                self.reject(format!("can't go above {} {RESTART}", self.unit.print(most)))
            }
            Mutability::Live | Mutability::LiveUpTo(_) => Ok(()),
            Mutability::AtStart => self.reject(format!("can't change {RESTART}")),
            Mutability::Never => self.reject("can't change after the node's first start".into()),
        }
    }

    fn reject(&self, reason: String) -> Result<(), ConfigError> {
        Err(ConfigError { field: self.name, reason })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    /// A valid value that differs from the default.
    fn other_value(setting: &Setting) -> String {
        let number = (setting.field)(&mut Settings::default()).number().unwrap_or(1);
        let numbers = [number + 1, number * 2, number / 2].map(|number| setting.unit.print(number));
        let texts = ["true", "false", "glommio", "memory", "h:1", "1s", "a=b", "read", "none", "1 GiB"]
            .map(String::from);
        let is_valid = |value: &String| {
            let mut settings = Settings::default();
            *value != setting.default_value()
                && settings.set(setting.name, value).is_ok()
                && (settings.validate().is_ok() || setting.name.starts_with("tls."))
        };
        numbers.into_iter().chain(texts).find(is_valid).expect(setting.name)
    }

    #[test]
    fn each_setting_changes_only_its_own_value() {
        for setting in TABLE {
            let mut settings = Settings::default();
            let value = other_value(setting);
            settings.set(setting.name, &value).unwrap();
            assert_eq!(settings.get(setting.name).unwrap(), value);
            let changed = TABLE.iter().filter(|other| other.value(&settings) != other.default_value());
            let changed = changed.filter(|other| setting.name != "memory_bytes" || !other.is_auto(&settings));
            assert_eq!(changed.map(Setting::name).collect::<Vec<_>>(), [setting.name]);
        }
    }

    #[test]
    fn live_settings_reach_the_running_node_and_others_are_rejected() {
        let runtime_values = |mut settings: Settings| {
            let rate = settings.lsm().background_bytes_per_second;
            format!(
                "{:?}",
                (
                    settings.core_tuning(),
                    settings.compaction,
                    rate,
                    settings.config.timeout,
                    settings.config.clients_max,
                    settings.scrub_period
                )
            )
        };
        let mut seen = BTreeSet::from([runtime_values(Settings::default())]);
        for setting in TABLE {
            match Settings::default().tuned(&[(setting.name, &other_value(setting))]) {
                Ok(tuned) => {
                    assert!(setting.is_live() && seen.insert(runtime_values(tuned)), "{}", setting.name)
                }
                Err(error) => assert!(!setting.is_live() && error.reason.contains("can't change"), "{error}"),
            }
        }
    }

    #[test]
    fn extreme_values_do_not_panic_and_rejected_values_change_nothing() {
        for setting in TABLE {
            for value in ["", "0", "0s", "-1", "never", "18446744073709547520", "99999999999 GiB", "1é"] {
                let mut settings = Settings::default();
                match settings.set(setting.name, value) {
                    Ok(()) => drop(settings.validate()),
                    Err(error) => assert_eq!(
                        (error.field, setting.value(&settings)),
                        (setting.name, setting.default_value())
                    ),
                }
            }
        }
    }

    #[test]
    fn tuning_rejects_election_timeout_above_one_minute() {
        let changes = [("election_timeout_min", "15000s"), ("election_timeout_max", "30000s")];
        let error = Settings::default().tuned(&changes).unwrap_err();
        assert!(error.to_string().starts_with("election_timeout_min: can't go above 60s"), "{error}");
    }
}
