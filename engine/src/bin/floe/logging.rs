//! A node's log: Floe's own events, and the messages of lsm-tree, which uses the crate `log`.

use log::{Level, LevelFilter, Log, Metadata, Record};
use tracing_subscriber::EnvFilter;

/// Logs to standard error from now on. RUST_LOG chooses what.
pub fn start() {
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| "info".into());
    tracing_subscriber::fmt().with_env_filter(filter).with_writer(|| &crate::output::STDERR).init();
    if log::set_logger(&LsmTree).is_ok() {
        log::set_max_level(LevelFilter::Debug);
    }
}

/// Passes lsm-tree's messages on. All below a warning is `debug` here.
struct LsmTree;

impl Log for LsmTree {
    fn enabled(&self, about: &Metadata<'_>) -> bool {
        // sfa is the archive format of its files.
        matches!(about.target().split("::").next(), Some("lsm_tree" | "sfa"))
    }

    fn log(&self, record: &Record<'_>) {
        match record.level() {
            _ if !self.enabled(record.metadata()) => {}
            Level::Error => tracing::error!(target: "lsm_tree", "{}", record.args()),
            Level::Warn => tracing::warn!(target: "lsm_tree", "{}", record.args()),
            _ => tracing::debug!(target: "lsm_tree", "{}", record.args()),
        }
    }

    fn flush(&self) {}
}
