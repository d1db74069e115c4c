//! [`Connector`], the entry point for all connections to nodes in other processes, with or without TLS.

use super::Remote;
use super::error::{ConnectError, LinkError, failure_at, no_answer};
use super::identity::ExpectedIdentity;
use super::link::BlockingConnection;
use crate::client::cluster::mismatched_response;
use crate::client::{Backend, Client};
use crate::config::DriverKind;
use crate::error::ClusterError;
use crate::tls::{Keyring, Tls, TlsStatus};
use floe_core::placement::{ClusterStatus, ClusterVersion, MetaRequest, MetaResponse, StuckOrder};
use floe_core::protocol::codec::{Info, MapInfo, NodeStatus};
use floe_core::protocol::control::check::{CheckResponse, CheckStep};
use floe_core::protocol::control::node_metrics::NodeMetrics;
use floe_core::protocol::control::{
    CompactOrder, CompactionProgress, ControlError, ControlRequest, ControlResponse, Notice, SettingStatus,
    Tune,
};
use floe_core::protocol::control::{ContendedKey, HeldCheckpoints, LockedKey};
use floe_shard::NodeId;
use std::sync::Arc;
use std::time::Duration;

/// The default timeout of a remote client's calls.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Creates remote clients, and queries individual nodes. It is cheap to clone.
///
/// The default connector does not use TLS. Each `ask_` method opens its own connection, and blocks until the node
/// has responded.
#[derive(Clone, Debug, Default)]
pub struct Connector {
    pub(crate) keyring: Option<Arc<Keyring>>,
    pub(super) expected: ExpectedIdentity,
    pub(super) lanes: usize,
}

impl Connector {
    /// Creates a connector that uses only mutual TLS.
    ///
    /// # Errors
    /// The TLS files cannot be used.
    pub fn with_tls(files: &Tls) -> Result<Self, ConnectError> {
        Ok(Self { keyring: Some(Arc::new(Keyring::of_client(files)?)), ..Self::default() })
    }

    /// Sets the number of lanes for each client, from 1 to 64.
    ///
    /// A lane has its own I/O thread and its own connection to each node, which one of that node's cores serves.
    /// Each shard always uses the same lane. More than one lane helps when the first one's thread saturates a CPU.
    #[must_use]
    pub fn with_lanes(self, lanes: usize) -> Self {
        Self { lanes: lanes.clamp(1, 64), ..self }
    }

    /// Creates a client, like [`Client::connect`].
    ///
    /// # Errors
    /// The same as for `Client::connect`.
    pub fn connect(&self, endpoints: &[impl AsRef<str>]) -> Result<Client, ConnectError> {
        self.connect_as(endpoints, true)
    }

    /// Creates a client for administration.
    ///
    /// It can change members and leaders even when a node has reached its limit of clients. It can read and write
    /// rows only while the node has room for one more client.
    ///
    /// # Errors
    /// The same as for [`Client::connect`].
    pub fn connect_to_administer(&self, endpoints: &[impl AsRef<str>]) -> Result<Client, ConnectError> {
        self.connect_as(endpoints, false)
    }

    fn connect_as(&self, endpoints: &[impl AsRef<str>], for_rows: bool) -> Result<Client, ConnectError> {
        let remote = Remote::connect(self.clone(), endpoints, for_rows)?;
        Ok(Client::new(Backend::Remote(Arc::new(remote)), TIMEOUT))
    }

    /// Asks one node for its status.
    ///
    /// # Errors
    /// The node cannot be reached, or does not respond within `limit`.
    #[doc(hidden)]
    pub fn ask_status(&self, endpoint: &str, limit: Duration) -> Result<NodeStatus, ConnectError> {
        self.connect_blocking(endpoint, limit)
            .and_then(BlockingConnection::status)
            .map_err(failure_at(endpoint))
    }

    /// Asks one node for the members and the shards of its cluster. The response comes in pages, and `limit`
    /// applies to each page.
    ///
    /// # Errors
    /// The same as for [`Connector::ask_status`].
    #[doc(hidden)]
    pub fn ask_map(&self, endpoint: &str, limit: Duration) -> Result<MapInfo, ConnectError> {
        self.connect_blocking(endpoint, limit).and_then(BlockingConnection::map).map_err(failure_at(endpoint))
    }

    /// Asks one node for its TLS status. Returns `None` if it does not use TLS.
    ///
    /// # Errors
    /// The same as for [`Connector::ask_status`].
    #[doc(hidden)]
    pub fn ask_tls(&self, endpoint: &str, limit: Duration) -> Result<Option<TlsStatus>, ConnectError> {
        let response = self.ask_node(endpoint, ControlRequest::Tls, limit)?;
        let Ok(ControlResponse::Tls(status)) = response else { return Err(no_answer(endpoint)) };
        Ok(status.map(TlsStatus::of))
    }

    /// Asks one node for keys whose locks are overdue in the shards that it leads. It reports at most one key per
    /// shard, and only keys that the caller's role may read.
    ///
    /// # Errors
    /// The same as for [`Connector::ask_status`].
    #[doc(hidden)]
    pub fn ask_locked_keys(&self, endpoint: &str, limit: Duration) -> Result<Vec<LockedKey>, ConnectError> {
        match self.ask_node(endpoint, ControlRequest::LockedKeys, limit)? {
            Ok(ControlResponse::LockedKeys(keys)) => Ok(keys),
            _ => Err(no_answer(endpoint)),
        }
    }

    /// Asks one node for the ten keys with the most waiting transactions in the shards that it leads.
    ///
    /// It reports only keys that the caller's role may read.
    ///
    /// # Errors
    /// The same as for [`Connector::ask_status`].
    #[doc(hidden)]
    pub fn ask_contended_keys(
        &self,
        endpoint: &str,
        limit: Duration,
    ) -> Result<Vec<ContendedKey>, ConnectError> {
        match self.ask_node(endpoint, ControlRequest::ContendedKeys, limit)? {
            Ok(ControlResponse::ContendedKeys(keys)) => Ok(keys),
            _ => Err(no_answer(endpoint)),
        }
    }

    /// Asks one node for its load metrics.
    #[doc(hidden)]
    #[doc(hidden)]
    pub fn ask_load_metrics(&self, endpoint: &str, limit: Duration) -> Result<NodeMetrics, ConnectError> {
        match self.ask_node(endpoint, ControlRequest::Metrics, limit)? {
            Ok(ControlResponse::Metrics(metrics)) => Ok(*metrics),
            _ => Err(no_answer(endpoint)),
        }
    }

    /// Asks one node which checkpoints it holds for an unfinished backup. Returns `None` if it holds none.
    ///
    /// # Errors
    /// The same as for [`Connector::ask_status`].
    #[doc(hidden)]
    pub fn ask_checkpoints(
        &self,
        endpoint: &str,
        limit: Duration,
    ) -> Result<Option<HeldCheckpoints>, ConnectError> {
        match self.ask_node(endpoint, ControlRequest::Checkpoints, limit)? {
            Ok(ControlResponse::Checkpoints(held)) => Ok(held),
            _ => Err(no_answer(endpoint)),
        }
    }

    /// Asks one node which members it is not connected to, and for how long.
    ///
    /// # Errors
    /// The same as for [`Connector::ask_status`].
    #[doc(hidden)]
    pub fn ask_absent_nodes(
        &self,
        endpoint: &str,
        limit: Duration,
    ) -> Result<Vec<(u64, Duration)>, ConnectError> {
        match self.ask_node(endpoint, ControlRequest::Absent, limit)? {
            Ok(ControlResponse::Absent(nodes)) => Ok(nodes),
            _ => Err(no_answer(endpoint)),
        }
    }

    /// Asks one node which release it runs, expressed as the newest cluster version that it supports.
    ///
    /// # Errors
    /// The same as for [`Connector::ask_status`].
    #[doc(hidden)]
    pub fn ask_release(&self, endpoint: &str, limit: Duration) -> Result<ClusterVersion, ConnectError> {
        Ok(self.connect_blocking(endpoint, limit).map_err(failure_at(endpoint))?.hello.release())
    }

    /// Asks one node which I/O driver it uses. The result is never `None`.
    ///
    /// # Errors
    /// The same as for [`Connector::ask_status`].
    #[doc(hidden)]
    pub fn ask_driver(&self, endpoint: &str, limit: Duration) -> Result<Option<DriverKind>, ConnectError> {
        match self.ask_node(endpoint, ControlRequest::Driver, limit)? {
            Ok(ControlResponse::Driver(driver)) => Ok(Some(driver)),
            _ => Err(no_answer(endpoint)),
        }
    }

    /// Asks one node for the notice that it shows its operator while it has no replicas
    /// ([`Engine::notice`](crate::Engine::notice)).
    ///
    /// # Errors
    /// The same as for [`Connector::ask_status`].
    #[doc(hidden)]
    pub fn ask_notice(&self, endpoint: &str, limit: Duration) -> Result<Option<Notice>, ConnectError> {
        let response = self.ask_node(endpoint, ControlRequest::Notice, limit)?;
        let Ok(ControlResponse::Notice(notice)) = response else { return Err(no_answer(endpoint)) };
        Ok(notice)
    }

    /// Asks one node to accept `node` with a new data directory, because `node` has lost its old one.
    ///
    /// Every other node has to be asked. Each agrees as soon as none of its replicas counts `node` as a member.
    ///
    /// # Errors
    /// The node cannot be reached, does not respond within `limit`, or rejects the request. The message says why.
    #[doc(hidden)]
    pub fn ask_to_forget_store(&self, endpoint: &str, node: NodeId, limit: Duration) -> Result<(), String> {
        let question = Info::ForgetStore { node: node.0 };
        let response = self.connect_blocking(endpoint, limit).and_then(|mut node| node.ask(&question));
        match response.map_err(|error| error.to_string())? {
            Info::Forgotten { refusal } if refusal.is_empty() => Ok(()),
            Info::Forgotten { refusal } => Err(refusal),
            _ => Err(LinkError::UnexpectedResponse.to_string()),
        }
    }

    /// Has the node at `endpoint` record the directory id of the node at `admitted`, in case it has forgotten that id
    /// while the two were connected.
    #[doc(hidden)]
    #[doc(hidden)]
    pub fn ask_to_record_store(
        &self,
        endpoint: &str,
        admitted: &str,
        limit: Duration,
    ) -> Result<(), ClusterError> {
        let hello =
            self.connect_blocking(admitted, limit).map_err(failure_at(admitted)).map_err(unanswered)?.hello;
        let request = ControlRequest::RecordStore {
            node: hello.node.0,
            store: hello.store_uuid,
            boot_epoch: hello.boot_epoch,
        };
        match self.ask_node(endpoint, request, limit).map_err(unanswered)? {
            Ok(ControlResponse::RecordStore) => Ok(()),
            Ok(_) => Err(mismatched_response()),
            Err(error) => Err(error.into()),
        }
    }

    /// Like [`Admin::status`](crate::Admin::status), but through one particular node. The node waits at most a
    /// second for the meta shard to have a leader.
    ///
    /// # Errors
    /// The node cannot be reached, or gets no response from the meta shard.
    #[doc(hidden)]
    pub fn ask_cluster(&self, endpoint: &str, limit: Duration) -> Result<ClusterStatus, ClusterError> {
        match self.ask_meta(endpoint, &MetaRequest::Status, limit)? {
            MetaResponse::Status(status) => Ok(status),
            _ => Err(unanswered(no_answer(endpoint))),
        }
    }

    /// Like [`Admin::stuck_orders`](crate::Admin::stuck_orders), but through one particular node.
    ///
    /// # Errors
    /// The same as for `Admin::stuck_orders` and for [`Connector::ask_cluster`].
    #[doc(hidden)]
    pub fn ask_stuck_orders(&self, endpoint: &str, limit: Duration) -> Result<Vec<StuckOrder>, ClusterError> {
        match self.ask_meta(endpoint, &MetaRequest::Stuck, limit)? {
            MetaResponse::Stuck(orders) => Ok(orders),
            _ => Err(unanswered(no_answer(endpoint))),
        }
    }

    /// Sends a request to the placement driver through one node.
    pub(crate) fn ask_meta(
        &self,
        endpoint: &str,
        meta_request: &MetaRequest,
        limit: Duration,
    ) -> Result<MetaResponse, ClusterError> {
        let request = ControlRequest::Meta(meta_request.clone());
        match self.ask_node(endpoint, request, limit).map_err(unanswered)?? {
            ControlResponse::Meta(response) => Ok(response),
            _ => Err(mismatched_response()),
        }
    }

    /// Has one node perform a step of a consistency check.
    pub(in crate::client) fn ask_to_check(
        &self,
        endpoint: &str,
        id: u128,
        step: CheckStep,
        limit: Duration,
    ) -> Result<CheckResponse, ClusterError> {
        match self.ask_node(endpoint, ControlRequest::Check(id, step), limit).map_err(unanswered)?? {
            ControlResponse::Check(response) => Ok(response),
            _ => Err(mismatched_response()),
        }
    }

    /// Sends one node a compaction order, or polls its progress.
    pub(in crate::client) fn ask_to_compact(
        &self,
        endpoint: &str,
        order: CompactOrder,
        limit: Duration,
    ) -> Result<CompactionProgress, ClusterError> {
        match self.ask_node(endpoint, ControlRequest::Compact(order), limit).map_err(unanswered)?? {
            ControlResponse::Compact(response) => Ok(response),
            _ => Err(mismatched_response()),
        }
    }

    /// Asks one node for its settings, and validates `changes` without applying them. `changes` may be empty.
    ///
    /// # Errors
    /// The node would reject the changes, cannot be reached, or does not respond within `limit`.
    #[doc(hidden)]
    pub fn ask_settings(
        &self,
        endpoint: &str,
        changes: &[(&str, &str)],
        limit: Duration,
    ) -> Result<Vec<SettingStatus>, String> {
        let response = self.ask_node(endpoint, tune(changes, true), limit);
        settings_in(response.map_err(|error| error.reason())?).map_err(|error| error.to_string())
    }

    /// Has one node call [`Engine::tune`](crate::Engine::tune), and returns its settings afterwards.
    ///
    /// # Errors
    /// The same as for [`Connector::ask_settings`]. A node that does not respond may have applied the changes, and
    /// it is safe to retry.
    #[doc(hidden)]
    pub fn ask_to_tune(
        &self,
        endpoint: &str,
        changes: &[(&str, &str)],
        limit: Duration,
    ) -> Result<Vec<SettingStatus>, String> {
        let response = self.ask_node(endpoint, tune(changes, false), limit);
        let response =
            response.map_err(|error| format!("{}; the node may have made the changes", error.reason()))?;
        settings_in(response).map_err(|error| error.to_string())
    }

    /// Like [`Connector::ask_to_tune`], but with a typed error.
    pub(in crate::client) fn tune_node(
        &self,
        endpoint: &str,
        tune: Tune,
        limit: Duration,
    ) -> Result<Vec<SettingStatus>, ClusterError> {
        settings_in(self.ask_node(endpoint, ControlRequest::Tune(tune), limit).map_err(unanswered)?)
    }
}

fn tune(changes: &[(&str, &str)], is_dry_run: bool) -> ControlRequest {
    let changes = changes.iter().map(|&(name, value)| (name.into(), value.into())).collect();
    ControlRequest::Tune(Tune { changes, is_dry_run })
}

fn settings_in(response: Result<ControlResponse, ControlError>) -> Result<Vec<SettingStatus>, ClusterError> {
    match response {
        Ok(ControlResponse::Tune(settings)) => settings.map_err(ClusterError::Refused),
        Ok(_) => Err(mismatched_response()),
        Err(error) => Err(error.into()),
    }
}

pub(super) fn unanswered(error: ConnectError) -> ClusterError {
    ClusterError::Unanswered(error.reason())
}
