//! Sets up a node's log output.

use tracing_subscriber::EnvFilter;

/// Starts logging to standard error, filtered by `RUST_LOG`.
pub fn start() {
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| "info".into());
    tracing_subscriber::fmt().with_env_filter(filter).with_writer(|| &crate::output::STDERR).init();
}
