//! Resource budgets that can be set to "auto", and the formulas that derive them from the machine or from
//! `memory_bytes`.
//!
//! The budgets' fields are plain numbers, most of them in the released [`Config`](super::Config), so they cannot
//! hold "auto". That state is tracked separately in `Budgets`, while the field keeps its default value. If the
//! application assigns a different value to the field, it counts as explicitly set.
//!
//! Two budgets are also derived if they were not set at all, because a fixed default would throttle a large node: the
//! WAL follows the write buffer, and the open SSTables follow the process's limit. Conversely, a memory budget that was
//! not set is lowered if its default would exhaust a small node.

use std::collections::BTreeMap;

use super::memory::MemoryPlan;
use super::value::ValueError;
use super::{Setting, Settings, Store};

const MIB: u64 = 1 << 20;
const WRITE_BUFFER: &str = "store.write_buffer_bytes";
const LOG_MEMORY: &str = "log_memory_bytes";
const CACHE: &str = "store.cache_bytes";
const WATCH_BUFFER: &str = "watch.buffer_bytes";
const SESSIONS: &str = "sessions.core_bytes_max";
const WAL: &str = "wal.bytes_max";
const OPEN_FILES: &str = "store.open_files_max";
const CLIENTS: &str = "clients_max";
const COMPACTORS: &str = "store.compactors";

/// The memory budgets, each with its number of parts. They divide what the [`MemoryPlan`] leaves.
const SHARES: [(&str, u64); 3] = [(WRITE_BUFFER, 8), (LOG_MEMORY, 4), (CACHE, 14)];
/// One more than the shares, because committed entries may overfill the write buffer by an eighth.
const PARTS: u64 = 27;
/// A part is at most `memory_bytes` divided by this.
const PARTS_PER_MEMORY: u64 = 32;
/// Caps the write buffer at 8 GiB per TiB of disk. A larger one would save few writes and make restarts slow.
const DISK_PER_WRITE_BUFFER: u64 = 128;
const WRITE_BUFFER_MAX: [u64; 2] = [256 * MIB, 16_384 * MIB];
/// A WAL that follows the write buffer takes at most this fraction of the disk, and four times as much under overload.
const DISK_PER_WAL: u64 = 32;
const OPEN_FILES_RANGE: [u64; 2] = [256, 65_536];

/// The resources available to the process.
#[derive(Clone, Copy, Default)]
pub(crate) struct MachineResources {
    pub memory_bytes: u64,
    pub disk_bytes: u64,
    pub cpus: usize,
    pub open_files: u64,
    /// How many of those the node needs besides its SSTables and clients.
    pub node_files: u64,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Budgets {
    pub(super) memory_bytes: Option<u64>,
    /// What an automatic `memory_bytes` stands for on this machine, once the budgets are resolved.
    automatic_bytes: Option<u64>,
    /// The budgets that were set by name. The value is true if the budget was set to "auto".
    named: BTreeMap<&'static str, bool>,
}

impl Setting {
    pub(super) fn is_budget(&self) -> bool {
        self.depends_on_memory() || [OPEN_FILES, CLIENTS, COMPACTORS].contains(&self.name)
    }

    fn depends_on_memory(&self) -> bool {
        self.name == WAL || SHARES.iter().any(|(name, _)| *name == self.name)
    }

    fn number_in(&self, settings: &Settings) -> u64 {
        (self.field)(&mut settings.clone()).number().unwrap_or(0)
    }

    /// Whether this is a budget that is "auto" and has not been resolved yet.
    pub(super) fn is_auto(&self, settings: &Settings) -> bool {
        let Budgets { memory_bytes, named, .. } = &settings.budgets;
        named.get(self.name).copied().unwrap_or(memory_bytes.is_some() && self.depends_on_memory())
            && self.has_default_number(settings)
    }

    /// Whether this budget was set neither by name nor through its field.
    fn is_unset(&self, settings: &Settings) -> bool {
        !settings.budgets.named.contains_key(self.name) && self.has_default_number(settings)
    }

    fn has_default_number(&self, settings: &Settings) -> bool {
        self.number_in(settings) == self.number_in(&Settings::default())
    }

    pub(super) fn assign_budget(&self, settings: &mut Settings, text: &str) -> Result<(), ValueError> {
        let value = if text == "auto" { self.default_value() } else { text.into() };
        (self.field)(settings).set(&value, self.unit)?;
        settings.budgets.named.insert(self.name, text == "auto");
        Ok(())
    }
}

fn budget(name: &str) -> &'static Setting {
    Setting::named(name).expect("budgets are settings")
}

impl Settings {
    /// Sets all budgets to "auto", as `floe node` and `floe config` do.
    #[doc(hidden)]
    pub fn set_auto_budgets(&mut self) {
        self.budgets.named.extend(
            Self::list().iter().filter(|setting| setting.is_budget()).map(|setting| (setting.name, true)),
        );
    }

    /// Resolves the budgets that are "auto" to numbers. They share the memory that explicitly set budgets leave.
    pub(crate) fn fit_budgets(&mut self, machine: MachineResources) {
        // The durable store leaves half of the memory to the page cache, which holds compressed blocks.
        let quarters = if self.config.store == Store::Memory { 3 } else { 2 };
        self.budgets.automatic_bytes = Some(machine.memory_bytes / 4 * quarters);
        let plan = self.memory_plan();
        self.fit_memory(&plan, machine.disk_bytes);
        self.fit_wal(machine.disk_bytes);

        let clients_max = (machine.open_files.saturating_sub(1024) / 3).min(plan.clients_max());
        self.resolve_if_auto(CLIENTS, clients_max.clamp(128, 65_536));
        self.fit_open_files(machine.open_files, machine.node_files);
        self.resolve_if_auto(COMPACTORS, (machine.cpus as u64 / 2).clamp(2, 32));
    }

    pub(crate) fn explicit_memory_bytes(&self) -> Option<u64> {
        self.budgets.memory_bytes
    }

    /// The limits that follow from `memory_bytes`. Before the budgets are resolved, "auto" stands for a large node.
    pub(crate) fn memory_plan(&self) -> MemoryPlan {
        let memory_bytes = self.budgets.memory_bytes.or(self.budgets.automatic_bytes);
        MemoryPlan::new(memory_bytes.unwrap_or(1 << 40), self.config.cores.max(1))
    }

    fn fit_memory(&mut self, plan: &MemoryPlan, disk_bytes: u64) {
        // The size of one part. It never grows beyond its normal size when an explicit budget is small.
        let unplanned_bytes = plan.memory_bytes - plan.planned_bytes;
        let normal_part = (unplanned_bytes / PARTS).min(plan.memory_bytes / PARTS_PER_MEMORY);
        let log_min = (self.config.flush_bytes_min() as u64).saturating_mul(2 * u64::from(self.config.cores));
        let within_bounds = |name: &str, bytes: u64| match name {
            LOG_MEMORY => (bytes / MIB * MIB).max(log_min),
            _ => (bytes / MIB * MIB).max(8 * MIB),
        };

        // Files from `floe config` name the first two with their defaults, so only another value is a choice.
        for (name, bytes) in [(WATCH_BUFFER, plan.watch_bytes), (SESSIONS, plan.core_session_bytes)] {
            if budget(name).has_default_number(self) {
                self.lower(name, bytes / MIB * MIB);
            }
        }
        let (auto, fixed): (Vec<_>, Vec<_>) =
            SHARES.into_iter().partition(|(name, _)| budget(name).is_auto(self));
        let mut bytes_left = unplanned_bytes.saturating_sub(self.bytes_beyond(plan));
        let mut parts_left = PARTS;
        for (name, share) in fixed {
            if budget(name).is_unset(self) {
                self.lower(name, within_bounds(name, share * normal_part));
            }
            bytes_left = bytes_left.saturating_sub(self.peak_bytes(name));
            parts_left -= share + u64::from(name == WRITE_BUFFER);
        }

        let part = (bytes_left / parts_left.max(1)).min(normal_part);
        let buffer_max = (disk_bytes / DISK_PER_WRITE_BUFFER).clamp(WRITE_BUFFER_MAX[0], WRITE_BUFFER_MAX[1]);
        for (name, share) in auto {
            // The cache comes last, and makes up for a budget that was raised to its minimum.
            let bytes_max = if name == WRITE_BUFFER { buffer_max } else { bytes_left };
            self.resolve(name, within_bounds(name, (share * part).min(bytes_max)));
            bytes_left = bytes_left.saturating_sub(self.peak_bytes(name));
        }
    }

    /// The most memory that one of the three budgets takes.
    fn peak_bytes(&self, name: &str) -> u64 {
        let bytes = budget(name).number_in(self);
        if name == WRITE_BUFFER { bytes.saturating_add(bytes / 8) } else { bytes }
    }

    /// How much more the settings allow for watches and client sessions than the plan does.
    fn bytes_beyond(&self, plan: &MemoryPlan) -> u64 {
        let watches = budget(WATCH_BUFFER).number_in(self).saturating_sub(plan.watch_bytes);
        let sessions = budget(SESSIONS).number_in(self).saturating_sub(plan.core_session_bytes);
        watches.saturating_add(sessions.saturating_mul(self.config.cores.into()))
    }

    /// The limit on the rows of the memory store, which takes the place of the write buffer and the cache. A quarter is
    /// left for the old versions of the rows that change while a shard is being saved.
    pub(crate) fn row_bytes_max(&self) -> u64 {
        let plan = self.memory_plan();
        let others =
            (plan.planned_bytes + self.bytes_beyond(&plan)).saturating_add(self.peak_bytes(LOG_MEMORY));
        let bytes = plan.memory_bytes.saturating_sub(others) + plan.snapshot_bytes;
        (bytes / 4 * 3).max(plan.memory_bytes / 8)
    }

    /// The sum of all limits on memory. It exceeds `memory_bytes` only if budgets are set explicitly, or if there are
    /// too many cores for it.
    pub(crate) fn memory_bound(&self) -> u64 {
        let plan = self.memory_plan();
        let store_bytes = match self.config.store {
            Store::Lsm(_) => self.peak_bytes(WRITE_BUFFER).saturating_add(self.peak_bytes(CACHE)),
            Store::Memory => (self.row_bytes_max() / 3 * 4).saturating_sub(plan.snapshot_bytes),
        };
        let parts = [plan.planned_bytes, self.bytes_beyond(&plan), self.peak_bytes(LOG_MEMORY), store_bytes];
        parts.into_iter().fold(0, u64::saturating_add)
    }

    fn lower(&mut self, name: &str, number: u64) {
        if number < budget(name).number_in(self) {
            self.resolve(name, number);
        }
    }

    /// `disk_bytes` is 0 if the disk reports no size.
    fn fit_wal(&mut self, disk_bytes: u64) {
        // Under a uniform load, each shard is flushed once per write buffer's worth of WAL, so the WAL must be a
        // little larger than the write buffer.
        let wanted = budget(WRITE_BUFFER).number_in(self).saturating_mul(5) / 4;
        let room = if disk_bytes == 0 { u64::MAX } else { disk_bytes / DISK_PER_WAL / MIB * MIB };
        let bytes = wanted.min(room).max(self.config.wal.bytes_max);
        self.resolve_if_auto(WAL, bytes.max(self.config.wal.segment_bytes_max.saturating_mul(4)));
        self.resolve_if_unset(WAL, bytes);
    }

    fn fit_open_files(&mut self, limit: u64, node_files: u64) {
        let [least, most] = OPEN_FILES_RANGE;
        self.resolve_if_auto(OPEN_FILES, (limit.saturating_sub(8192) / 2).clamp(least, most));
        // Unless it was asked for more, the node leaves most descriptors to the application and its other nodes.
        let left = limit.saturating_sub(node_files).saturating_sub(self.config.clients_max as u64);
        self.resolve_if_unset(OPEN_FILES, (left / 4).clamp(least, most));
    }

    fn resolve_if_auto(&mut self, name: &str, number: u64) {
        if budget(name).is_auto(self) {
            self.resolve(name, number);
        }
    }

    fn resolve_if_unset(&mut self, name: &str, number: u64) {
        if budget(name).is_unset(self) {
            self.resolve(name, number);
        }
    }

    fn resolve(&mut self, name: &str, number: u64) {
        budget(name).assign_budget(self, &number.to_string()).expect("a budget accepts any number");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LARGE: MachineResources = MachineResources {
        memory_bytes: 256 << 30,
        disk_bytes: 1 << 40,
        cpus: 64,
        open_files: 1 << 19,
        node_files: 0,
    };

    fn fitted(mut settings: Settings, changes: &[(&str, &str)], machine: MachineResources) -> String {
        for (name, value) in changes.iter() {
            settings.set(name, value).unwrap();
        }
        settings.fit_budgets(machine);
        settings.validate().unwrap();
        [WRITE_BUFFER, "store.cache_bytes", LOG_MEMORY, WAL, OPEN_FILES, COMPACTORS]
            .map(|name| settings.get(name).unwrap())
            .join(", ")
    }

    #[test]
    fn auto_budgets_scale_with_the_machine_and_embedded_memory_does_not() {
        let mut settings = Settings::default();
        assert_eq!(fitted(settings.clone(), &[], LARGE), "256 MiB, 64 MiB, 512 MiB, 512 MiB, 65536, 2");
        settings.set_auto_budgets();
        assert_eq!(settings.get(WRITE_BUFFER).unwrap(), "auto");
        assert_eq!(fitted(settings.clone(), &[], LARGE), "8 GiB, 56 GiB, 16 GiB, 10 GiB, 65536, 32");
        let small = MachineResources { memory_bytes: 512 << 20, cpus: 1, open_files: 1024, ..LARGE };
        assert_eq!(fitted(settings, &[("cores", "8")], small), "22 MiB, 8 MiB, 64 MiB, 512 MiB, 256, 2");
    }

    #[test]
    fn memory_bytes_is_divided_among_budgets_not_set_explicitly() {
        let all = ("memory_bytes", "1GiB");
        let mut settings = Settings::default();
        assert_eq!(fitted(settings.clone(), &[all], LARGE), "168 MiB, 295 MiB, 84 MiB, 512 MiB, 65536, 2");
        for changes in [[all, (LOG_MEMORY, "512MiB")], [(LOG_MEMORY, "512MiB"), all]] {
            assert_eq!(
                fitted(settings.clone(), &changes, LARGE),
                "20 MiB, 35 MiB, 512 MiB, 512 MiB, 65536, 2"
            );
        }
        settings.config.log_memory_bytes = 16 << 20;
        assert_eq!(fitted(settings, &[all], LARGE), "168 MiB, 295 MiB, 16 MiB, 512 MiB, 65536, 2");
    }

    #[test]
    fn all_budgets_together_stay_within_memory_bytes() {
        for mib in [128, 200, 384, 512, 1 << 10, 5 << 10, 1 << 20] {
            for cores in [1, 2, 16, 64].into_iter().filter(|cores| cores * 128 <= mib) {
                for store in ["lsm", "memory"] {
                    let mut settings = Settings::default();
                    for (name, value) in
                        [("memory_bytes", &*format!("{mib}MiB")), ("cores", &cores.to_string())]
                    {
                        settings.set(name, value).unwrap();
                    }
                    settings.set("store.kind", store).unwrap();
                    settings.fit_budgets(LARGE);
                    let bound_mib = settings.memory_bound() >> 20;
                    assert!(
                        bound_mib <= mib,
                        "{bound_mib} of {mib} MiB, with {cores} cores and the store {store}"
                    );
                }
            }
        }
    }

    #[test]
    fn default_budgets_are_lowered_on_a_small_machine_unless_they_are_named() {
        let small = MachineResources { memory_bytes: 1 << 30, ..LARGE };
        assert!(fitted(Settings::default(), &[], small).starts_with("78 MiB, 64 MiB, 39 MiB,"));
        assert_eq!(resolved(WRITE_BUFFER, &[(WRITE_BUFFER, "256MiB")], small), "256 MiB");
        assert_eq!(resolved(WATCH_BUFFER, &[], small), "14 MiB");
        assert_eq!(resolved(WATCH_BUFFER, &[(WATCH_BUFFER, "50MiB")], small), "50 MiB");
    }

    /// Returns one setting of a node with these changes to the defaults.
    fn resolved(name: &str, changes: &[(&str, &str)], machine: MachineResources) -> String {
        let mut settings = Settings::default();
        for (name, value) in changes {
            settings.set(name, value).unwrap();
        }
        settings.fit_budgets(machine);
        settings.get(name).unwrap()
    }

    #[test]
    fn wal_follows_the_write_buffer_within_the_disk_unless_it_is_set() {
        let buffer = (WRITE_BUFFER, "8GiB");
        let on_disk =
            |gib: u64| resolved(WAL, &[buffer], MachineResources { disk_bytes: gib << 30, ..LARGE });
        assert_eq!([1024, 64, 8, 0].map(on_disk), ["10 GiB", "2 GiB", "512 MiB", "10 GiB"]);
        assert_eq!(resolved(WAL, &[(WRITE_BUFFER, "4MiB")], LARGE), "512 MiB");
        assert_eq!(resolved(WAL, &[buffer, (WAL, "512MiB")], LARGE), "512 MiB");

        let mut settings = Settings::default();
        settings.config.wal.bytes_max = 256 * MIB;
        assert!(fitted(settings, &[buffer], LARGE).contains("512 MiB, 256 MiB,"));
    }

    #[test]
    fn open_tables_follow_the_file_limit_unless_they_are_set() {
        let within = |open_files| MachineResources { open_files, ..LARGE };
        let by_default = |limit| resolved(OPEN_FILES, &[], within(limit));
        assert_eq!([64, 1024, 65_536, u64::MAX].map(by_default), ["256", "256", "16352", "65536"]);
        assert_eq!(resolved(OPEN_FILES, &[(CLIENTS, "7000")], within(8192)), "298");
        let many_cores = MachineResources { node_files: 3136, ..within(8192) };
        assert_eq!(resolved(OPEN_FILES, &[(CLIENTS, "4096")], many_cores), "256");
        assert_eq!(resolved(OPEN_FILES, &[(OPEN_FILES, "256")], LARGE), "256");
    }
}
