//! Shows and changes the settings of a node in another process. Each call makes a connection of its own.

use super::link::ask_node;
use crate::tuning::{SettingStatus, wire};
use std::time::Duration;

/// Asks one node for its settings, and whether it would take `changes`, which may be none. Changes nothing.
///
/// # Errors
/// The node would refuse, runs an older release, can't be reached, or doesn't answer within `limit`.
pub fn ask_settings(
    endpoint: &str,
    changes: &[(&str, &str)],
    limit: Duration,
) -> Result<Vec<SettingStatus>, String> {
    wire::reply(&ask_node(endpoint, wire::question(changes, true), limit).map_err(|error| error.reason())?)
}

/// Has one node call [`Engine::tune`](crate::Engine::tune). Returns its settings after that.
///
/// # Errors
/// As [`ask_settings`]. A node that doesn't answer may have made the changes; asking again does no harm.
pub fn ask_to_tune(
    endpoint: &str,
    changes: &[(&str, &str)],
    limit: Duration,
) -> Result<Vec<SettingStatus>, String> {
    let answer = ask_node(endpoint, wire::question(changes, false), limit);
    wire::reply(&answer.map_err(|error| format!("{}; the node may have made the changes", error.reason()))?)
}
