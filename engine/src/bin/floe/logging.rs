//! A node's log.

use tracing_subscriber::EnvFilter;

/// Logs to standard error from now on. RUST_LOG chooses what.
pub fn start() {
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| "info".into());
    tracing_subscriber::fmt().with_env_filter(filter).with_writer(|| &crate::output::STDERR).init();
}
