//! Verifies that a node belongs to the client's cluster. The address alone proves nothing, because it may have been
//! reassigned to a node of another cluster.
//!
//! In its response to a hello, each node reports its cluster's random id, the *origin*. A client adopts the origin
//! that most of its endpoints report, and rejects nodes that report a different one. Nodes before protocol version
//! 6 report no origin, and are trusted.

use super::error::LinkError;
use super::losses::KnownLosses;
use super::{ConnectError, Connector, Remote};
use crate::tls::Keyring;
use crate::transport::Hello;
use floe_shard::NodeId;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

/// The cluster and the node that a [`Connector`] requires. By default it accepts any.
#[derive(Clone, Debug, Default)]
pub(super) struct ExpectedIdentity {
    /// `None` accepts any cluster. Otherwise the cell holds the required origin once a node has reported one.
    origin: Option<Arc<OnceLock<u128>>>,
    node: Option<NodeId>,
    pub losses: KnownLosses,
}

impl Connector {
    /// The connector with which a node contacts other nodes.
    pub(crate) fn of_node(keyring: Option<Arc<Keyring>>) -> Self {
        Self { keyring, ..Self::default() }
    }

    /// Returns a connector that is bound to the first cluster that it reaches, as are its clones and their clients.
    /// A node of another cluster is then treated as unreachable.
    #[must_use]
    pub fn for_one_cluster(&self) -> Self {
        let mut connector = self.clone();
        connector.expected.origin.get_or_insert_default();
        connector
    }

    /// Binds the connector to the cluster with this origin, or to the first one that it reaches if `origin` is 0.
    pub(crate) fn for_origin(mut self, origin: u128) -> Self {
        self.expected.origin = Some(Arc::new(if origin == 0 { OnceLock::new() } else { origin.into() }));
        self
    }

    /// Returns a connector that fails if any node other than `node` responds at an endpoint.
    #[must_use]
    pub fn for_node(&self, node: NodeId) -> Self {
        let mut connector = self.clone();
        connector.expected.node = Some(node);
        connector
    }

    /// Binds a connector [for one cluster](Self::for_one_cluster) to the cluster that most of `endpoints` belong
    /// to. It does nothing if the connector is already bound, or if no endpoint responds.
    ///
    /// # Errors
    /// [`ConnectError::SeveralClusters`] if there is a tie.
    pub fn choose_cluster(&self, endpoints: &[impl AsRef<str>]) -> Result<(), ConnectError> {
        if endpoints.len() < 2 || self.origin().is_some() {
            return Ok(());
        }
        match Remote::connect(self.clone(), endpoints, false) {
            Err(error @ ConnectError::SeveralClusters(_)) => Err(error),
            _ => Ok(()),
        }
    }

    /// The origin that this connector is bound to.
    pub(super) fn origin(&self) -> Option<u128> {
        self.expected.origin.as_ref()?.get().copied()
    }

    /// Connects to an address only to get the hello of the node there.
    pub(crate) fn identify(&self, address: &str) -> Result<Hello, LinkError> {
        self.dial(address, 0, false).map(|(_, hello)| hello)
    }

    /// Checks that the expected node has responded, and adopts its origin if none is known yet.
    ///
    /// A node that does not know its origin yet may be bootstrapping another cluster, so it must not receive reads
    /// or writes. It may also have lost its data directory, so administrative requests are allowed.
    pub(super) fn verify_identity(&self, hello: &Hello, for_rows: bool) -> Result<(), LinkError> {
        let node = hello.node.0;
        if hello.origin != 0
            && let Some(kept) = &self.expected.origin
            && *kept.get_or_init(|| hello.origin) != hello.origin
        {
            return Err(LinkError::WrongOrigin { node, origin: hello.origin });
        }
        if for_rows && hello.origin == 0 && self.origin().is_some() {
            return Err(LinkError::OriginUnknown(node));
        }
        if self.expected.node.is_some_and(|expected| expected != hello.node) {
            return Err(LinkError::WrongNode(node));
        }
        self.check_not_lost(hello)
    }
}

/// The result of choosing a cluster from a client's endpoints.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ClusterChoice {
    /// Endpoints that have not responded yet could still change the result.
    Open,
    /// The cluster with this origin was chosen. It is 0 if no node has reported an origin.
    Made(u128),
    /// No cluster was reported more often than all others.
    Tied,
}

/// Chooses a cluster from the `origins` that endpoints have reported, given that `untried` more may still respond.
pub(super) fn choose(origins: &[u128], untried: usize) -> ClusterChoice {
    let mut votes = BTreeMap::<u128, usize>::new();
    for origin in origins.iter() {
        *votes.entry(*origin).or_default() += 1;
    }
    let abstentions = votes.remove(&0).unwrap_or(0);
    let mut votes = Vec::from_iter(votes);
    votes.sort_by_key(|(_, count)| Reverse(*count));
    let (origin, most) = votes.first().copied().unwrap_or((0, abstentions));
    let runner_up = votes.get(1).map_or(0, |(_, count)| *count);
    if most > runner_up + untried {
        ClusterChoice::Made(origin)
    } else if untried > 0 {
        ClusterChoice::Open
    } else {
        ClusterChoice::Tied
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_with_most_endpoints_is_chosen_once_it_cannot_be_overtaken() {
        for (origins, untried, choice) in [
            (&[7][..], 0, ClusterChoice::Made(7)),
            (&[7], 2, ClusterChoice::Open),
            (&[7, 7], 1, ClusterChoice::Made(7)),
            (&[8, 7], 1, ClusterChoice::Open),
            (&[8, 7], 0, ClusterChoice::Tied),
            (&[8, 7, 7], 0, ClusterChoice::Made(7)),
            (&[0, 0], 1, ClusterChoice::Made(0)),
            (&[0, 0, 7], 0, ClusterChoice::Made(7)),
        ] {
            assert_eq!(choose(origins, untried), choice, "{origins:?} and {untried} more");
        }
    }
}
