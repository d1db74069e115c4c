//! The calls of [`Connector`] as functions, in plain text. Their errors are the same.

use super::{ConnectError, Connector};
use crate::client::Client;
use crate::error::ClusterError;
use floe_core::placement::ClusterStatus;
use floe_core::protocol::codec::{MapInfo, NodeStatus};
use floe_core::protocol::control::{Notice, SettingStatus};
use floe_shard::NodeId;
use std::time::Duration;

/// [`Connector::connect_to_administer`] in plain text.
pub fn connect_to_administer(endpoints: &[String]) -> Result<Client, ConnectError> {
    Connector::default().connect_to_administer(endpoints)
}

/// [`Connector::ask_status`] in plain text.
pub fn ask_status(endpoint: &str, limit: Duration) -> Result<NodeStatus, ConnectError> {
    Connector::default().ask_status(endpoint, limit)
}

/// [`Connector::ask_map`] in plain text.
pub fn ask_map(endpoint: &str, limit: Duration) -> Result<MapInfo, ConnectError> {
    Connector::default().ask_map(endpoint, limit)
}

/// [`Connector::ask_notice`] in plain text.
pub fn ask_notice(endpoint: &str, limit: Duration) -> Result<Option<Notice>, ConnectError> {
    Connector::default().ask_notice(endpoint, limit)
}

/// [`Connector::ask_to_forget_store`] in plain text.
pub fn ask_to_forget_store(endpoint: &str, node: NodeId, limit: Duration) -> Result<(), String> {
    Connector::default().ask_to_forget_store(endpoint, node, limit)
}

/// [`Connector::ask_cluster`] in plain text.
pub fn ask_cluster(endpoint: &str, limit: Duration) -> Result<ClusterStatus, ClusterError> {
    Connector::default().ask_cluster(endpoint, limit)
}

/// [`Connector::ask_settings`] in plain text.
pub fn ask_settings(
    endpoint: &str,
    changes: &[(&str, &str)],
    limit: Duration,
) -> Result<Vec<SettingStatus>, String> {
    Connector::default().ask_settings(endpoint, changes, limit)
}

/// [`Connector::ask_to_tune`] in plain text.
pub fn ask_to_tune(
    endpoint: &str,
    changes: &[(&str, &str)],
    limit: Duration,
) -> Result<Vec<SettingStatus>, String> {
    Connector::default().ask_to_tune(endpoint, changes, limit)
}
