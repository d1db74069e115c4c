//! Determines a node's identity (its id and its cluster) before its cores start.
//!
//! A founder takes its identity from its configuration. A node configured to join reads it from the boot record
//! (`node.floe`) or, if the directory is new, asks the cluster:
//!
//! 1. The node generates a random store id, which identifies its data directory, and saves it in `join.floe`.
//! 2. It sends a join request to any member, and receives a copy of the registry that assigns it a node id. With
//!    TLS, it can only get the id in its certificate.
//! 3. Once the boot record holds the store id, `join.floe` is deleted.
//!
//! Joining is idempotent: after a crash, the node repeats the request with the saved store id and gets the same
//! node id.

use super::opening::Opening;
use super::random;
use crate::client::remote::Connector;
use crate::config::{Config, Settings};
use crate::error::{ClusterError, OpenError};
use crate::tls::Keyring;
use crate::transport::await_member_call;
use floe_core::boot_record::{BootRecord, Founding};
use floe_core::placement::{
    Balance, Change, ClusterState, ClusterStateSetup, ClusterVersion, MetaRequest, MetaResponse, NodeInfo,
    Policy, Registry,
};
use floe_core::seam::Failure;
use floe_directory::cluster_notes;
use floe_directory::notes::{self, JOIN, REGISTRY_COPY};
use floe_os::clock;
use floe_os::vfs::DataPath;
use floe_raft::ConfigError;
use floe_shard::kinds::is_built_in;
use floe_shard::{KeyRange, NodeId, ShardId, StateMachine};
use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener, ToSocketAddrs};
use std::sync::Arc;
use std::time::Duration;

const REPORT_EVERY_NS: u64 = 1_000_000_000;
/// The default of [`Policy::split_load`] in a cluster that grows from one node.
const SPLIT_LOAD: u32 = 10_000;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// A node's identity and its view of the cluster.
pub(super) struct NodeIdentity {
    pub cluster_state: Arc<ClusterState>,
    /// The node's TLS credentials. The certificate has been checked against the node's id.
    pub keyring: Option<Arc<Keyring>>,
}

/// Determines the node's identity. For a joining node, this fills in `node`, `cluster` and `shards` in `settings`.
/// `empty` is an empty state machine, which is used only to query its capabilities.
pub(super) fn resolve_identity(
    settings: &mut Settings,
    opening: &Opening,
    dir: &DataPath,
    listener: Option<&TcpListener>,
    empty: &dyn StateMachine,
    keyring: Option<Arc<Keyring>>,
) -> Result<NodeIdentity, OpenError> {
    let machine = empty.kind_name();
    let boundaries = settings.boundaries()?;
    let address = listener.map(|listener| address(settings, listener)).transpose()?;
    let store = u128::from(random()) << 64 | u128::from(random());
    let labels = settings.labels().map(str::to_owned).collect();
    let mut node_info =
        NodeInfo { store, address: address.unwrap_or_default(), labels, ..NodeInfo::default() };

    let config = &mut settings.config;
    let mut copy: Option<Registry> = notes::read(dir, REGISTRY_COPY).map_err(Failure::from)?;
    let founding = if config.is_joining() {
        let founding;
        let bound = listener.and_then(|listener| listener.local_addr().ok());
        (config.node, config.cluster, founding) = match boot_record(dir)? {
            Some(record) => (record.node, record.cluster, record.founding),
            None => {
                let connector = Connector::of_node(keyring.clone());
                let registry = join(config, opening, dir, &mut node_info, machine, &connector, bound)?;
                identity_in(copy.insert(registry), node_info.store)?
            }
        };
        config.shards = founding.shards;
        founding
    } else {
        if let Some(listener) = listener {
            check_no_cluster_calls(config, opening, dir, listener, keyring.as_ref())?;
        }
        if !boundaries.is_empty() {
            config.shards = boundaries.len() as u32 + 1;
        }
        Founding { boundaries, ..config.founding() }
    };

    if let Some(keyring) = &keyring {
        keyring.check_node(config.node)?;
    }
    let policy = initial_policy(config, listener.is_some(), &founding, machine);
    let setup = ClusterStateSetup {
        cluster: config.cluster,
        founding,
        node_info: NodeInfo { node: config.node.0, ..node_info },
        listed: config.listed().map(|member| (member.node, member.address.clone())).collect(),
        machine: machine.into(),
        can_split: empty.split(ShardId(1), &KeyRange::all()).is_some(),
        can_merge: empty.can_merge(),
        has_files: empty.has_files(),
        release: ClusterVersion::NEWEST,
        finishes_upgrade_alone: settings.finish_upgrade_alone,
        policy,
        interval_ns: REPORT_EVERY_NS,
    };

    let cluster_state = ClusterState::new(setup, copy);
    cluster_notes::load_recovery(&cluster_state, dir).map_err(Failure::from)?;
    Ok(NodeIdentity { cluster_state, keyring })
}

/// The initial placement policy of a cluster that this node bootstraps.
fn initial_policy(config: &Config, listens: bool, founding: &Founding, machine: &str) -> Policy {
    let mut policy = Policy::new(Balance::Full, config.replication as u32);
    match config.listed().count() {
        0 if listens => policy.split_load = SPLIT_LOAD,
        // No other node can join a node without an address, so there is nowhere to move shards to. The application
        // may also rely on having a single shard.
        0 => policy.set_split_bytes(Some(0)),
        _ => {
            policy = Policy::new(Balance::RepairOnly, founding.replication);
            policy.balance_after_split = true;
        }
    }
    // Large shards need resumable snapshot transfers, which custom state machines do not have.
    if is_built_in(machine) && policy.split_bytes > 0 {
        policy.set_split_bytes(None);
    }
    policy
}

/// The address that this node advertises: its entry in `members`, else `advertise`, else its listen address.
fn address(settings: &Settings, listener: &TcpListener) -> Result<String, OpenError> {
    let config = &settings.config;
    let listed = config.listed().find(|member| member.node == config.node).map(|member| &member.address);
    if let Some(address) = listed.or(settings.advertise.as_ref()) {
        return Ok(address.clone());
    }

    let listen = config.listen.clone().unwrap_or_default();
    let bound =
        listener.local_addr().map_err(|source| OpenError::Listen { address: listen.clone(), source })?;
    if bound.ip().is_unspecified() {
        let reason =
            format!("other nodes can't reach this node at {listen}: specify an address that they can reach");
        if config.is_joining() {
            return Err(ConfigError { field: "advertise", reason }.into());
        }
        tracing::warn!("advertise: {reason}");
    }
    // Keep the configured host name, but use the bound port, because the configured one may be 0.
    Ok(format!("{}:{}", listen.rsplit_once(':').map_or("", |(host, _)| host), bound.port()))
}

/// Fails if a single founder is about to bootstrap a cluster, but is still a member of another one at this address.
fn check_no_cluster_calls(
    config: &Config,
    opening: &Opening,
    dir: &DataPath,
    listener: &TcpListener,
    keyring: Option<&Arc<Keyring>>,
) -> Result<(), OpenError> {
    let address = config.listen.clone().unwrap_or_default();
    let is_address_new = address.ends_with(":0") || opening.is_address_new;
    if config.members.len() > 1 || is_address_new || dir.join("node.floe").exists() {
        return Ok(());
    }
    opening.begin_step("checking that no other cluster has a member at this address");
    let call = await_member_call(listener, config.node, keyring);
    let Some(origin) = call.map_err(|source| OpenError::Listen { address, source })? else { return Ok(()) };
    let node = config.node.0;
    Err(Failure::Boot(format!(
        "the directory is empty, but cluster {origin:032x} has its node {node} at this address, so no new cluster is \
         started. Mount that node's directory. If it is lost, start with `--join` and another node's address, and then \
         run `floe drain {node}`"
    ))
    .into())
}

/// Reads the boot record. Returns `None` if the directory is new.
fn boot_record(dir: &DataPath) -> Result<Option<BootRecord>, Failure> {
    let unusable = |why: &dyn std::error::Error| {
        let advice = "Restore it, or empty the directory to join as a new node";
        Failure::Boot(format!("node.floe can't be used: {why}. {advice}"))
    };
    match dir.join("node.floe").read() {
        Ok(bytes) => BootRecord::decode(&bytes).map(Some).map_err(|error| unusable(&error)),
        Err(error) if error.kind() == ErrorKind::NotFound && !dir.join("wal").exists() => Ok(None),
        Err(error) => Err(unusable(&error)),
    }
}

/// Asks the cluster for a node id, retrying until the configured `timeout`. Returns a registry that contains the
/// store id in `node_info`.
fn join(
    config: &Config,
    opening: &Opening,
    dir: &DataPath,
    node_info: &mut NodeInfo,
    machine: &str,
    connector: &Connector,
    bound: Option<SocketAddr>,
) -> Result<Registry, OpenError> {
    let unwritable = |source| OpenError::Dir { dir: dir.to_path_buf(), source };
    let fresh = node_info.clone();
    // Persist the store id before the first request, so that a retry after a crash does not register a second node.
    match notes::read(dir, JOIN).map_err(Failure::from)? {
        Some(saved) => node_info.store = saved,
        None => notes::write(dir, JOIN, &floe_core::placement::pack(&node_info.store)).map_err(unwritable)?,
    }

    node_info.node = connector.keyring.as_ref().and_then(|keyring| keyring.node()).map_or(0, |node| node.0);
    let meta_request = MetaRequest::Change(Change::Join(node_info.clone(), machine.into()));
    let began = clock::now();

    let mut has_logged = false;
    loop {
        let mut reasons = Vec::new();
        let mut addresses = Vec::new();
        for seed in config.seeds() {
            let others = addresses_of(seed, bound);
            if others.is_empty() {
                reasons.push(format!("{seed}: that is this node's own address"));
            }
            addresses.extend(others.into_iter().map(|address| (seed, address)));
        }
        for (seed, address) in addresses {
            crate::upgrade::check_node(&address, 0, 0, connector.keyring.clone())?;
            match connector.ask_meta(&address, &meta_request, REQUEST_TIMEOUT) {
                Ok(MetaResponse::Changed(registry)) => {
                    // A saved store id that has booted before belongs to a node whose data this directory lacks.
                    // Join as a new node instead of assuming that identity.
                    let is_saved_store_id = node_info.store != fresh.store;
                    let owner = registry.owner_of(node_info.store);
                    if is_saved_store_id && owner.is_some_and(|owner| owner.node_info.boot_epoch > 0) {
                        tracing::warn!(
                            "{} belongs to a node that has run before, so it is recreated",
                            JOIN.0
                        );
                        dir.join(JOIN.0).remove_file().map_err(unwritable)?;
                        *node_info = fresh;
                        return join(config, opening, dir, node_info, machine, connector, bound);
                    }
                    notes::write(dir, REGISTRY_COPY, &registry.encode()).map_err(unwritable)?;
                    return Ok(registry);
                }
                Ok(_) => reasons.push(format!("{seed}: the response does not match the request")),
                Err(ClusterError::Refused(why) | ClusterError::Denied(why)) => {
                    return Err(OpenError::Join(why));
                }
                Err(error) => reasons.push(format!("{seed}: {error}")),
            }
        }

        if Duration::from_nanos(clock::now() - began) >= config.timeout {
            return Err(OpenError::Join(format!(
                "{}. Specify a running node, and start again",
                reasons.join("; ")
            )));
        }
        let step = format!("waiting to join the cluster: {}", reasons.join("; "));
        opening.begin_step(&step);
        if !has_logged {
            has_logged = true;
            tracing::info!("{step}");
        }
        std::thread::sleep(RETRY_INTERVAL);
    }
}

/// Resolves a name to all of its addresses except this node's own, because one DNS name may cover all nodes of a
/// cluster. A name that cannot be resolved is returned unchanged, so that the connection attempt reports the error.
pub(super) fn addresses_of(name: &str, bound: impl Into<Option<SocketAddr>>) -> Vec<String> {
    let Ok(all) = name.to_socket_addrs() else { return vec![name.to_owned()] };
    let bound = bound.into();
    all.filter(|address| Some(*address) != bound).map(|address| address.to_string()).collect()
}

/// Finds the node id assigned to `store`, the cluster id, and the cluster's bootstrap parameters.
fn identity_in(registry: &Registry, store: u128) -> Result<(NodeId, u128, Founding), OpenError> {
    let place =
        || Some((NodeId(registry.owner_of(store)?.node_info.node), registry.cluster, registry.founding()?));
    place().ok_or_else(|| OpenError::Join("the cluster's response is invalid".into()))
}
