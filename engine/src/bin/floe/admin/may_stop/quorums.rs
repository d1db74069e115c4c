//! [`Quorums`] determines which voters each shard can currently count on.
//!
//! It queries the nodes directly, because the meta shard takes seconds to notice a missing node and does not know
//! about replication lag. Each node is queried twice. Under load every follower lags a little, so a follower counts
//! as *caught up* if, by the second query, it has applied everything that was committed at the first.

use crate::admin::status::overview::listed;
use crate::output::counted_are;
use floe::remote::Connector;
use floe::{ClusterStatus, Descriptor, MapInfo, NodeId, NodeState, NodeStatus, ReplicaRole, ReplicaStatus};
use std::collections::BTreeMap;
use std::thread;
use std::time::Duration;

/// A node that takes longer than this to respond counts as down.
pub const QUERY_TIMEOUT: Duration = Duration::from_secs(3);
/// The delay between the two rounds of queries.
const CATCH_UP_DELAY: Duration = Duration::from_millis(300);

/// The nodes' responses, by node id.
type NodeStatuses = BTreeMap<u64, NodeStatus>;

/// The state of the voters of all shards.
pub struct Quorums {
    shards: Vec<Quorum>,
    /// The cluster status reported by the meta shard.
    cluster: Result<ClusterStatus, String>,
}

struct Quorum {
    shard: u64,
    /// Each voter's node id, and the reason it cannot be counted on, if there is one.
    voters: Vec<(u64, Option<String>)>,
    /// The reason the shard cannot spare any voter, if there is one.
    obstacle: Option<&'static str>,
}

impl Quorums {
    /// Queries all nodes in the map. The cost is linear in the cluster's number of replicas.
    pub fn survey(connector: &Connector, map: &MapInfo, limit: Duration) -> Result<Self, String> {
        let mut addresses = BTreeMap::from_iter(map.nodes.iter().copied().zip(&map.addresses));
        let before = query_all(connector, &addresses, limit);
        addresses.retain(|node, _| before.contains_key(node));
        // Ask the node with the most leaders, because it is the least likely to be partitioned.
        let leads = |node: &u64| before[node].shards.iter().filter(|replica| replica.is_leader).count();
        let (_, queried) = addresses.iter().max_by_key(|(node, _)| leads(node)).ok_or("no node responds")?;
        let cluster = connector.ask_cluster(queried, limit).map_err(|error| error.to_string());

        thread::sleep(CATCH_UP_DELAY);
        let listed: Result<Vec<_>, _> = map.shards.iter().map(|bytes| Descriptor::decode(bytes)).collect();
        let now = query_all(connector, &addresses, limit);
        let mut shards = quorums(&listed.map_err(|error| error.to_string())?, &before, &now);
        shards.extend(cluster.as_ref().map(|cluster| meta_quorum(cluster, &now)));
        Ok(Self { shards, cluster })
    }

    /// Fails with an explanation if a shard would lose its quorum without these nodes.
    pub fn check_without(&self, nodes: &[u64]) -> Result<(), String> {
        self.check("would lack a majority", |quorum| quorum.needs(nodes))
    }

    /// Fails with an explanation if any voter cannot be counted on or has yet to be added.
    pub fn check_all_voters_healthy(&self) -> Result<(), String> {
        self.check("can't rely on all voters", |quorum| quorum.faults().next().is_some())?;
        match &self.cluster {
            Ok(cluster) if cluster.under_replicated > 0 && !cluster.is_settled => {
                Err(format!("{} still getting replicas", counted_are(cluster.under_replicated, "shard")))
            }
            _ => Ok(()),
        }
    }

    fn check(&self, problem: &str, has_problem: impl Fn(&Quorum) -> bool) -> Result<(), String> {
        let mut found = self.shards.iter().filter(|quorum| has_problem(quorum));
        let Some(first) = found.next() else { return self.cluster.as_ref().map(drop).map_err(String::clone) };
        let more = match found.count() {
            0 => String::new(),
            more => format!(" and {more} more"),
        };
        let voters = listed(&Vec::from_iter(first.voters.iter().map(|(node, _)| *node)));
        let reasons =
            String::from_iter(first.obstacle.into_iter().chain(first.faults()).flat_map(|why| ["; ", why]));
        Err(format!("shard {}{more} {problem}. It has voters on nodes {voters}{reasons}", first.shard))
    }
}

impl Quorum {
    fn faults(&self) -> impl Iterator<Item = &str> {
        self.voters.iter().filter_map(|(_, fault)| fault.as_deref())
    }

    fn needs(&self, nodes: &[u64]) -> bool {
        let left =
            self.voters.iter().filter(|(node, fault)| fault.is_none() && !nodes.contains(node)).count();
        self.voters.iter().any(|(node, _)| nodes.contains(node))
            && (self.obstacle.is_some() || 2 * left <= self.voters.len())
    }
}

/// Queries the nodes in parallel, omitting those that do not respond.
fn query_all(connector: &Connector, addresses: &BTreeMap<u64, &String>, limit: Duration) -> NodeStatuses {
    thread::scope(|scope| {
        let queried = Vec::from_iter(addresses.iter().filter_map(|(&node, address)| {
            let query =
                move || Some((node, connector.for_node(NodeId(node)).ask_status(address, limit).ok()?));
            thread::Builder::new().name("floe-ask".into()).spawn_scoped(scope, query).ok()
        }));
        queried.into_iter().filter_map(|thread| thread.join().ok()?).collect()
    })
}

/// The leader of each shard. If several replicas claim to lead, the one with the highest term is chosen.
fn leaders(statuses: &NodeStatuses) -> BTreeMap<u64, &ReplicaStatus> {
    let mut all = Vec::from_iter(
        statuses.values().flat_map(|status| &status.shards).filter(|replica| replica.is_leader),
    );
    all.sort_by_key(|leader| leader.term);
    all.into_iter().map(|leader| (leader.shard, leader)).collect()
}

/// Builds each shard's quorum from its leader's list of voters, because the map may be stale. The map is used only
/// for shards that have no leader or are changing their voters.
fn quorums(listed: &[Descriptor], before: &NodeStatuses, now: &NodeStatuses) -> Vec<Quorum> {
    let earlier = leaders(before);
    let leaders = leaders(now);
    let with_leader = leaders.iter().map(|(&shard, leader)| {
        let commit = earlier.get(&shard).unwrap_or(leader).commit;
        let with_fault = |&node: &u64| (node, fault(node, shard, commit, now));
        Quorum { shard, voters: leader.voters.iter().map(with_fault).collect(), obstacle: None }
    });
    let unstable = listed.iter().filter_map(|descriptor| {
        let shard = descriptor.shard.0;
        let (obstacle, mut nodes) = match leaders.get(&shard) {
            None => ("it has no leader", Vec::new()),
            Some(leader) if descriptor.is_joint() && !leader.others.is_empty() => {
                ("its voters are changing", leader.voters.clone())
            }
            Some(_) => return None,
        };
        nodes.extend(
            descriptor
                .replicas
                .iter()
                .filter(|replica| replica.role != ReplicaRole::Learner)
                .map(|replica| replica.node.0),
        );
        let voters = BTreeMap::from_iter(nodes.into_iter().map(|node| (node, fault(node, shard, 0, now))));
        Some(Quorum { shard, voters: voters.into_iter().collect(), obstacle: Some(obstacle) })
    });
    with_leader.chain(unstable).collect()
}

/// The reason a voter cannot be counted on, if there is one. It must have applied the log up to `commit`.
fn fault(node: u64, shard: u64, commit: u64, now: &NodeStatuses) -> Option<String> {
    let Some(NodeStatus { shards, .. }) = now.get(&node) else { return Some(unreachable_reason(node)) };
    let why = match shards.binary_search_by_key(&shard, |replica| replica.shard).map(|at| &shards[at]) {
        Err(_) => "has no replica".into(),
        Ok(replica) if !replica.fault.is_empty() => format!("has a fault: {}", replica.fault),
        Ok(replica) if replica.leader == 0 => "knows no leader".into(),
        Ok(replica) if replica.applied < commit => format!("is {} entries behind", commit - replica.applied),
        Ok(_) => return None,
    };
    Some(format!("node {node} {why}"))
}

fn unreachable_reason(node: u64) -> String {
    format!("node {node} doesn't respond: start it, or run `floe drain {node}` if it is lost")
}

/// A node's status omits the meta shard, so a meta voter counts if its node responds and is reporting to the
/// placement driver.
fn meta_quorum(cluster: &ClusterStatus, now: &NodeStatuses) -> Quorum {
    let fault = |node| match cluster.node(node).map(|member| member.state) {
        _ if !now.contains_key(&node) => Some(unreachable_reason(node)),
        Some(NodeState::Up | NodeState::Draining) => None,
        _ => Some(format!("node {node} isn't reporting to the meta shard")),
    };
    let voters = cluster.meta_voters.iter().map(|&node| (node, fault(node))).collect();
    Quorum { shard: 0, voters, obstacle: None }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds the statuses of a cluster in which node 1 leads the only shard, and all replicas have applied `commit`.
    fn caught_up_cluster(nodes: u64, commit: u64) -> NodeStatuses {
        let voters = Vec::from_iter(1..=nodes);
        let replica =
            ReplicaStatus { shard: 1, leader: 1, commit, applied: commit, voters, ..Default::default() };
        let shards = |node| vec![ReplicaStatus { is_leader: node == 1, ..replica.clone() }];
        (1..=nodes).map(|node| (node, NodeStatus { shards: shards(node), ..Default::default() })).collect()
    }

    /// Applies `inject_fault` to the replica on node `faulty_node`, and returns the nodes that could each stop
    /// without losing the quorum. One extra node, the last, has no replica.
    fn stoppable_nodes(nodes: u64, faulty_node: u64, inject_fault: fn(&mut ReplicaStatus)) -> Vec<u64> {
        let listed = floe_shard::pre_split(&Vec::from_iter((1..=nodes).map(NodeId)), 1, nodes as usize);
        let mut now = caught_up_cluster(nodes, 20);
        inject_fault(&mut now.get_mut(&faulty_node).unwrap().shards[0]);
        let quorums = quorums(&listed, &caught_up_cluster(nodes, 10), &now);
        (1..=nodes + 1).filter(|&node| !quorums.iter().any(|quorum| quorum.needs(&[node]))).collect()
    }

    #[test]
    fn only_healthy_caught_up_voters_count_towards_a_majority() {
        let faults: [fn(&mut ReplicaStatus); 4] = [
            |replica| replica.applied = 9,
            |replica| replica.leader = 0,
            |replica| replica.fault = "corrupt".into(),
            |replica| replica.shard = 2,
        ];
        for inject_fault in faults {
            assert_eq!(stoppable_nodes(3, 3, inject_fault), [3, 4]);
            assert_eq!(stoppable_nodes(5, 3, inject_fault), [1, 2, 3, 4, 5, 6]);
        }
        assert_eq!(
            stoppable_nodes(3, 3, |replica| replica.applied = 10),
            [1, 2, 3, 4],
            "it has applied all that was committed at the first query"
        );
        assert_eq!(stoppable_nodes(3, 1, |replica| replica.is_leader = false), [4]);
        assert_eq!(stoppable_nodes(2, 1, |_| {}), [3]);
    }
}
