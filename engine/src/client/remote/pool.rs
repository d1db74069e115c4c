//! The connection pool of a remote client: the nodes that it knows, and those that it wants a connection to. This
//! module does no I/O. The I/O thread opens and closes the connections.
//!
//! - The endpoints are connected immediately. Any other node is connected when a request would go there, and that
//!   request uses another connection in the meantime.
//! - All nodes are connected while there is no connection to a member of the cluster, or none that can take a
//!   request.
//! - A node that has left the cluster is forgotten. An endpoint is kept as a last resort, because its name may
//!   later resolve to another node.

use super::error::LinkError;
use floe_core::protocol::control::listing::Members;
use floe_core::routing::routing_table::Position;
use floe_raft::Nanos;
use floe_shard::{NodeId, ReplicaPlace, ShardId};
use std::collections::VecDeque;
use std::ops::{Deref, DerefMut};

/// After this long without a response to a heartbeat, a node gets no new requests, and its reads are retried
/// elsewhere.
pub(super) const SILENT_AFTER_NS: Nanos = 1_000_000_000;

/// A stale read goes to the leader if the round trip is no longer than this, because the leader has the newest
/// rows.
const FAR_NS: Nanos = 10_000_000;

/// How often a new client tries an endpoint that times out or drops its connections.
const FIRST_ATTEMPTS: u32 = 4;

/// The state of the connection to one address, whether or not it is open.
#[derive(Default)]
pub(super) struct Link {
    pub(super) address: String,
    /// The node at the other end or, without a connection, the one that is expected there.
    pub(super) node: Option<NodeId>,
    pub(super) state: LinkState,
    is_endpoint: bool,
    /// The link does not lead to a member of the cluster.
    is_gone: bool,
    /// Why there is no connection. It is `None` while the link is up, and until the first attempt has failed.
    pub(super) failure: Option<LinkError>,
    /// How often the link has gone down, or has failed to come up.
    failure_count: u32,
    /// The ids of the requests that wait to be sent.
    pub(super) queue: VecDeque<u64>,
    /// Whether the next frame should carry a heartbeat.
    pub(super) is_heartbeat_due: bool,
    /// When the unanswered heartbeat was sent, if there is one.
    pub(super) heartbeat_sent_at: Option<Nanos>,
    pub(super) last_heartbeat_at: Nanos,
    /// The round-trip times of the last two heartbeats. The shorter one is used.
    round_trips: [Option<Nanos>; 2],
    /// The shards of the first requests sent since the last heartbeat. The next heartbeat asks for their leaders.
    pub(super) used: Vec<ShardId>,
    pub(super) page: PageState,
    /// When bytes were last sent or received, including those of an incomplete frame.
    pub(super) last_traffic_at: Nanos,
    /// If set, the I/O thread must close the connection for this reason.
    pub(super) close_reason: Option<LinkError>,
}

/// The connection state of a link.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum LinkState {
    /// No connection is needed.
    #[default]
    Idle,
    /// The link will be connected as soon as its backoff has passed.
    Wanted,
    Dialing,
    Up,
}

/// The state of a link's range lookup.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) enum PageState {
    #[default]
    None,
    /// The next frame should request a page.
    Due,
    /// The page that covers this position has been requested.
    Awaited(Position),
}

impl Link {
    /// Whether a new client should stop waiting for this endpoint.
    pub(super) fn has_failed_to_connect(&self) -> bool {
        let is_final =
            |failure: &LinkError| !failure.may_be_overload() || self.failure_count >= FIRST_ATTEMPTS;
        self.failure.as_ref().is_some_and(is_final)
    }

    pub(super) fn is_up(&self) -> bool {
        self.state == LinkState::Up
    }

    /// Whether a heartbeat has been unanswered for longer than `limit` with no traffic at all. While bytes are
    /// moving, the response may simply be queued behind a large one on a slow link.
    pub(super) fn is_silent(&self, now: Nanos, limit: Nanos) -> bool {
        self.heartbeat_sent_at
            .is_some_and(|sent_at| now.saturating_sub(sent_at.max(self.last_traffic_at)) > limit)
    }

    /// Whether the link can take a request.
    pub(super) fn is_usable(&self, now: Nanos) -> bool {
        self.is_up() && self.close_reason.is_none() && !self.is_silent(now, SILENT_AFTER_NS)
    }

    pub(super) fn on_heartbeat_response(&mut self, now: Nanos) {
        if let Some(sent_at) = self.heartbeat_sent_at.take() {
            self.round_trips = [self.round_trips[1], Some(now.saturating_sub(sent_at))];
        }
    }

    fn round_trip(&self) -> Option<Nanos> {
        Some(self.round_trips[0]?.min(self.round_trips[1]?))
    }

    /// Whether anything is waiting to be sent.
    pub(super) fn has_frame(&self) -> bool {
        self.is_heartbeat_due || self.page == PageState::Due || !self.queue.is_empty()
    }

    fn is_forgotten(&self) -> bool {
        self.is_gone && !self.is_endpoint && self.state == LinkState::Idle
    }

    fn want(&mut self) {
        if self.state == LinkState::Idle && !self.is_forgotten() {
            self.state = LinkState::Wanted;
        }
    }
}

/// All links. Each keeps its index, and the index of a forgotten link is reused.
#[derive(Default)]
pub(super) struct Pool {
    links: Vec<Link>,
    members: Members,
    wants_all: bool,
    /// A round-robin counter, for requests that any node can serve.
    rotation: usize,
}

impl Deref for Pool {
    type Target = [Link];

    fn deref(&self) -> &[Link] {
        &self.links
    }
}

impl DerefMut for Pool {
    fn deref_mut(&mut self) -> &mut [Link] {
        &mut self.links
    }
}

impl Pool {
    pub(super) fn add_endpoint(&mut self, address: String) {
        self.links.push(Link { address, is_endpoint: true, state: LinkState::Wanted, ..Link::default() });
    }

    pub(super) fn up(&mut self, index: usize, node: NodeId) {
        let link = &mut self.links[index];
        link.node = Some(node);
        link.state = LinkState::Up;
        link.failure = None;
        link.is_heartbeat_due = true;
        link.heartbeat_sent_at = None;
        self.match_members();
    }

    pub(super) fn down(&mut self, index: usize, reason: LinkError) {
        let Link { address, node, is_endpoint, failure_count, .. } = std::mem::take(&mut self.links[index]);
        let failure_count = failure_count.saturating_add(1);
        self.links[index] =
            Link { address, node, is_endpoint, failure: Some(reason), failure_count, ..Link::default() };
        self.match_members();
    }

    /// Updates the list of members, unless a newer list is already known.
    pub(super) fn on_members(&mut self, members: Members) {
        if members.version < self.members.version {
            return;
        }
        if std::mem::replace(&mut self.members, members).nodes == self.members.nodes {
            return;
        }
        self.match_members();
        for (node, address) in &self.members.nodes {
            if self.links.iter().all(|link| link.address != *address) {
                let new = Link { address: address.clone(), node: Some(NodeId(*node)), ..Link::default() };
                match self.links.iter_mut().find(|link| link.is_forgotten()) {
                    Some(forgotten) => *forgotten = new,
                    None => self.links.push(new),
                }
            }
        }
    }

    /// Determines for each link which member it leads to, if any.
    fn match_members(&mut self) {
        let members = &self.members.nodes;
        if members.is_empty() {
            return;
        }
        for link in &mut self.links {
            let listed = members.iter().find(|(_, address)| *address == link.address);
            if !link.is_up()
                && let Some((node, _)) = listed
            {
                link.node = Some(NodeId(*node));
            }
            let is_member = |node: NodeId| members.iter().any(|(id, _)| *id == node.0);
            let has_other_address = (link.is_endpoint || link.is_up()) && link.node.is_some_and(is_member);
            link.is_gone = listed.is_none() && !has_other_address;
        }
    }

    /// The connections to nodes that have left the cluster. They are listed only once a member is connected.
    pub(super) fn departed(&self) -> Vec<usize> {
        let is_departed =
            |index: &usize| self.links[*index].is_up() && self.links[*index].is_gone && self.has_member();
        (0..self.links.len()).filter(is_departed).collect()
    }

    fn has_member(&self) -> bool {
        self.links.iter().any(|link| link.is_up() && !link.is_gone)
    }

    /// Chooses the connection for a request: that of the `best` node, which leads the shard or holds the view, or
    /// else any working one. Starts connecting to the best node if necessary.
    pub(super) fn choose(&mut self, now: Nanos, best: Option<NodeId>, avoid: Option<usize>) -> Option<usize> {
        let is_best = |link: &Link| best.is_some() && link.node == best;
        let links = &self.links;
        let working =
            || (0..links.len()).filter(|index| links[*index].is_usable(now) && avoid != Some(*index));
        if let Some(index) = working().find(|index| is_best(&links[*index])) {
            return Some(index);
        }

        // Prefer members, in rotation, then nodes that have left, and finally the link that the request should
        // avoid.
        self.rotation = self.rotation.wrapping_add(1);
        let members = || working().filter(|index| !links[*index].is_gone);
        let member = members().nth(self.rotation % members().count().max(1));
        let chosen =
            member.or_else(|| working().next()).or(avoid.filter(|index| links[*index].is_usable(now)));
        self.wants_all |= member.is_none();
        for link in &mut self.links {
            if is_best(link) && !link.is_gone {
                link.want();
            }
        }
        chosen
    }

    /// Returns the nearest replica if the leader is far away and the replica's round trip is less than half as
    /// long. Connects to all replicas in order to measure them.
    pub(super) fn much_nearer_replica(
        &mut self,
        leader: NodeId,
        replicas: &[ReplicaPlace],
    ) -> Option<NodeId> {
        let far = self.links.iter().filter(|link| link.node == Some(leader)).find_map(Link::round_trip);
        let mut shortest = far.filter(|ns| *ns > FAR_NS)? / 2;
        let mut nearest = None;
        for link in &mut self.links {
            let has_replica = replicas.iter().any(|replica| link.node == Some(replica.node));
            if link.is_gone || !has_replica {
                continue;
            }
            link.want();
            if let Some(ns) = link.round_trip().filter(|ns| *ns < shortest) {
                shortest = ns;
                nearest = link.node;
            }
        }
        nearest
    }

    /// Requests connections to all nodes, because the connected ones do not know enough.
    pub(super) fn want_all(&mut self) {
        self.wants_all = true;
    }

    /// Requests a connection to the next member in rotation, which may know a leader that the connected ones do
    /// not.
    pub(super) fn want_another(&mut self) {
        let index = self.rotation % self.links.len().max(1);
        if let Some(link) = self.links.get_mut(index)
            && !link.is_gone
        {
            link.want();
        }
    }

    /// Updates which links are [`LinkState::Wanted`]. A node never gets a second connection under another address.
    pub(super) fn update_wanted(&mut self) {
        if std::mem::take(&mut self.wants_all) || !self.has_member() {
            for link in &mut self.links {
                link.want();
            }
        }
        for index in 0..self.links.len() {
            let link = &self.links[index];
            if link.state == LinkState::Wanted
                && self.links.iter().any(|other| other.is_up() && other.node == link.node)
            {
                self.links[index].state = LinkState::Idle;
            }
        }
    }

    /// Each address, with the reason why it has no connection.
    pub(super) fn failures(&self) -> Vec<(String, String)> {
        let reason = |link: &Link| {
            link.failure.as_ref().map_or_else(|| "no response in time".into(), LinkError::to_string)
        };
        self.links.iter().map(|link| (link.address.clone(), reason(link))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn members(version: u64, nodes: &[u64]) -> Members {
        Members {
            version,
            nodes: nodes.iter().map(|node| (*node, format!("n{node}"))).collect(),
            replication: 3,
        }
    }

    /// A pool whose endpoint leads to node 1 of four.
    fn pool() -> Pool {
        let mut pool = Pool::default();
        pool.add_endpoint("endpoint".into());
        pool.up(0, NodeId(1));
        pool.on_members(members(1, &[1, 2, 3, 4]));
        pool
    }

    /// Simulates failed attempts to connect the wanted links.
    fn dialed(pool: &mut Pool) -> Vec<String> {
        pool.update_wanted();
        let wanted = Vec::from_iter((0..pool.len()).filter(|index| pool[*index].state == LinkState::Wanted));
        for index in &wanted {
            pool.down(*index, LinkError::Silent);
        }
        wanted.iter().map(|index| pool[*index].address.clone()).collect()
    }

    #[test]
    fn node_is_dialed_only_when_a_request_needs_it_or_no_link_is_usable() {
        let mut pool = pool();
        assert_eq!((pool.choose(0, Some(NodeId(1)), None), dialed(&mut pool).len()), (Some(0), 0));
        assert_eq!(pool.choose(0, Some(NodeId(3)), None), Some(0), "the request doesn't wait");
        assert_eq!(dialed(&mut pool), ["n3"]);
        assert!(dialed(&mut pool).is_empty(), "a failed node is not redialed without a request");
        assert_eq!(pool.choose(0, Some(NodeId(1)), Some(0)), Some(0));
        assert_eq!(dialed(&mut pool), ["n2", "n3", "n4"]);
        pool.down(0, LinkError::Silent);
        assert_eq!(dialed(&mut pool), ["endpoint", "n1", "n2", "n3", "n4"]);
    }

    #[test]
    fn departed_nodes_are_forgotten_and_stale_member_list_is_ignored() {
        let mut pool = pool();
        for version in 2..100 {
            pool.on_members(members(version, &[version + 1, version + 2, version + 3]));
            pool.on_members(members(1, &[1, 2, 3, 4]));
        }
        assert_eq!((pool.len(), pool.departed().len()), (5, 0), "the last connection stays");
        let mut left = dialed(&mut pool);
        left.sort();
        assert_eq!(left, ["n100", "n101", "n102"]);
        let index = pool.iter().position(|link| link.address == "n100").unwrap();
        pool.up(index, NodeId(100));
        assert_eq!(
            (pool.departed(), pool.choose(0, None, None), pool.choose(0, None, None)),
            (vec![0], Some(index), Some(index))
        );
    }
}
