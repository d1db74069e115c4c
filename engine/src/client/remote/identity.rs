//! Whom a client takes for a node of its cluster. An address says nothing about that: any node may have got it.
//!
//! Each node names its cluster's random identity, the origin, in its reply to a hello. A client keeps the origin that
//! most of its endpoints name, and talks to no node that names another one. Nodes of builds before protocol version 6
//! name none, and are believed.

use super::losses::KnownLosses;
use super::{ConnectError, Connector, Remote};
use crate::tls::Keyring;
use crate::transport::Hello;
use floe_shard::NodeId;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

/// Who must answer a [`Connector`]. By default anybody may.
#[derive(Clone, Debug, Default)]
pub(super) struct Expected {
    /// The origin, once a node has named one.
    origin: Option<Arc<OnceLock<u128>>>,
    node: Option<NodeId>,
    pub losses: KnownLosses,
}

impl Connector {
    /// The connector with which a node asks others.
    pub(crate) fn of_node(keyring: Option<Arc<Keyring>>) -> Self {
        Self { keyring, ..Self::default() }
    }

    /// A connector that stays with the first cluster that it reaches. So do its clones, and the clients that they make.
    /// A node of another cluster then counts as one that can't be reached.
    #[must_use]
    pub fn for_one_cluster(&self) -> Self {
        let mut connector = self.clone();
        connector.expected.origin.get_or_insert_default();
        connector
    }

    /// A connector that stays with the cluster of this origin. With 0 it stays with the first one that it reaches.
    pub(crate) fn for_origin(mut self, origin: u128) -> Self {
        self.expected.origin = Some(Arc::new(if origin == 0 { OnceLock::new() } else { origin.into() }));
        self
    }

    /// A connector that asks no other node than this one, whoever answers at an endpoint.
    #[must_use]
    pub fn for_node(&self, node: NodeId) -> Self {
        let mut connector = self.clone();
        connector.expected.node = Some(node);
        connector
    }

    /// Makes a connector [for one cluster](Self::for_one_cluster) stay with the one that most of `endpoints` belong to.
    /// Does nothing if it has a cluster already, or if no endpoint answers.
    ///
    /// # Errors
    /// [`ConnectError::SeveralClusters`].
    pub fn choose_cluster(&self, endpoints: &[impl AsRef<str>]) -> Result<(), ConnectError> {
        if endpoints.len() < 2 || self.origin().is_some() {
            return Ok(());
        }
        match Remote::connect(self.clone(), endpoints, false) {
            Err(error @ ConnectError::SeveralClusters(_)) => Err(error),
            _ => Ok(()),
        }
    }

    /// The origin that this connector stays with.
    pub(super) fn origin(&self) -> Option<u128> {
        self.expected.origin.as_ref()?.get().copied()
    }

    /// The hello of whoever answers at an address.
    pub(crate) fn identify(&self, address: &str) -> Result<Hello, String> {
        self.dial(address, 0, false).map(|(_, hello)| hello)
    }

    /// Checks that the expected node has answered, and keeps its origin if that is the first.
    ///
    /// A node that doesn't know its origin yet may be founding another cluster, so it gets no rows. It may also have
    /// lost its directory, so operators may ask it.
    pub(super) fn recognise(&self, hello: &Hello, for_rows: bool) -> Result<(), String> {
        let node = hello.node.0;
        if let Some(kept) = self.expected.origin.as_ref().filter(|_| hello.origin != 0)
            && *kept.get_or_init(|| hello.origin) != hello.origin
        {
            return Err(format!("node {node} of another cluster, {:032x}, answers there", hello.origin));
        }
        if for_rows && hello.origin == 0 && hello.knows_origins() && self.origin().is_some() {
            return Err(format!("node {node} doesn't know its cluster yet"));
        }
        if self.expected.node.is_some_and(|expected| expected != hello.node) {
            return Err(format!("node {node} answers at its address"));
        }
        self.check_not_lost(hello)
    }
}

/// Which cluster a client's endpoints stand for.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Choice {
    /// Endpoints that haven't answered yet may change the outcome.
    Open,
    /// The cluster with this origin; 0 = no node has named one.
    Made(u128),
    /// No cluster is named more often than all others.
    Tied,
}

/// Chooses by the `origins` that endpoints have named. `untried` more may answer.
pub(super) fn choose(origins: &[u128], untried: usize) -> Choice {
    let mut votes = BTreeMap::<u128, usize>::new();
    origins.iter().for_each(|origin| *votes.entry(*origin).or_default() += 1);
    let abstentions = votes.remove(&0).unwrap_or(0);
    let mut votes = Vec::from_iter(votes);
    votes.sort_by_key(|(_, count)| Reverse(*count));
    let (origin, most) = votes.first().copied().unwrap_or((0, abstentions));
    match votes.get(1).map_or(0, |(_, count)| *count) {
        second if most > second + untried => Choice::Made(origin),
        _ if untried > 0 => Choice::Open,
        _ => Choice::Tied,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cluster_of_most_endpoints_is_chosen_as_soon_as_no_other_can_have_more() {
        for (origins, untried, choice) in [
            (&[7][..], 0, Choice::Made(7)),
            (&[7], 2, Choice::Open),
            (&[7, 7], 1, Choice::Made(7)),
            (&[8, 7], 1, Choice::Open),
            (&[8, 7], 0, Choice::Tied),
            (&[8, 7, 7], 0, Choice::Made(7)),
            (&[0, 0], 1, Choice::Made(0)),
            (&[0, 0, 7], 0, Choice::Made(7)),
        ] {
            assert_eq!(choose(origins, untried), choice, "{origins:?} and {untried} more");
        }
    }
}
