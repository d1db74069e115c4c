//! Stops a rolling upgrade from a release that is too old for one, before the node has changed its directory.
//!
//! This only protects the operator from a node that would start, reject all its peers, and be unable to go back. Safety
//! does not depend on it, because nodes choose their peers by the cluster version (`placement/version.rs` in
//! `floe-core`). A node that does not respond is therefore ignored.

use crate::client::remote::Connector;
use crate::config::Config;
use crate::tls::Keyring;
use crate::transport::{self, Hello};
use floe_core::boot_record::BootRecord;
use floe_core::placement::{ClusterVersion, MetaRequest, MetaResponse, Registry};
use floe_core::seam::Failure;
use floe_directory::notes::{self, REGISTRY_COPY};
use floe_os::vfs::DataPath;
use std::collections::BTreeSet;
use std::io;
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

/// How long the start waits for all responses.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Fails if this start would lock the previous release out of the directory, while one of the nodes that it knows of
/// cannot be upgraded one at a time.
pub(crate) fn check_known_nodes(
    config: &Config,
    dir: &DataPath,
    keyring: Option<&Arc<Keyring>>,
) -> Result<(), Failure> {
    // The start itself reports a boot record that is corrupt.
    let record = dir.join("node.floe").read().ok().and_then(|bytes| BootRecord::decode(&bytes).ok());
    let Some(record) = record.filter(|record| record.may_roll_back) else { return Ok(()) };
    let copy = notes::read(dir, REGISTRY_COPY)?;
    if copy.as_ref().is_some_and(|copy| copy.cluster_version() >= ClusterVersion::PREVIOUS) {
        return Ok(());
    }

    let mut addresses = BTreeSet::from_iter(config.seeds().map(str::to_owned));
    addresses.extend(config.listed().map(|member| member.address.clone()));
    addresses.extend(copy.iter().flat_map(Registry::members).map(|member| member.node_info.address.clone()));
    let origin = copy.map_or(0, |copy| copy.origin);

    let (failures, failed) = mpsc::channel();
    for address in addresses.into_iter().filter(|address| !address.is_empty()) {
        let failures = failures.clone();
        let keyring = keyring.cloned();
        _ = thread::Builder::new().name("floe-dial".into()).spawn(move || {
            if let Err(failure) = check_node(&address, record.cluster, origin, keyring) {
                _ = failures.send(failure);
            }
        });
    }
    drop(failures);
    failed.recv_timeout(TIMEOUT).map_or(Ok(()), Err)
}

/// Fails if the node at `address` runs an earlier release below cluster version 0.6. A node of another cluster passes.
/// `cluster` and `origin` identify this node's, and are 0 if they are not known.
pub(crate) fn check_node(
    address: &str,
    cluster: u128,
    origin: u128,
    keyring: Option<Arc<Keyring>>,
) -> Result<(), Failure> {
    // Offer every protocol version, because only a node that accepts the hello says who it is.
    let own = Hello { protocol_min: 1, ..Hello::of_client(cluster) };
    let Ok((_, peer)) = transport::connect(address, &own, keyring.as_ref()) else { return Ok(()) };
    let is_foreign = origin != 0 && peer.origin != 0 && peer.origin != origin;
    if is_foreign || peer.release() >= ClusterVersion::NEWEST {
        return Ok(());
    }
    if peer.release() == ClusterVersion::PREVIOUS {
        match Connector::of_node(keyring).ask_meta(address, &MetaRequest::Gossip(Vec::new(), None), TIMEOUT) {
            Ok(MetaResponse::Gossip(_, Some(copy))) if copy.cluster_version() < ClusterVersion::PREVIOUS => {}
            _ => return Ok(()),
        }
    }
    Err(Failure::Boot(format!(
        "node {} runs a release before {}, or has not finished its upgrade: stop all nodes, then start them with this \
         release. This directory is unchanged",
        peer.node.0,
        ClusterVersion::PREVIOUS
    )))
}

/// Locks earlier releases out of a directory that a command is about to change, as a start would.
pub(crate) fn maybe_end_rollback(dir: &DataPath, record: &BootRecord) -> io::Result<()> {
    let copy = notes::read(dir, REGISTRY_COPY).map_err(io::Error::other)?;
    if !record.may_roll_back || copy.is_some_and(|copy| copy.cluster_version() == ClusterVersion::PREVIOUS) {
        return Ok(());
    }
    dir.join("node.floe").replace(&BootRecord { may_roll_back: false, ..record.clone() }.encode())
}
