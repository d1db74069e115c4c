//! `floe evict` removes a node's replicas from all shards. `floe admit` gives a node the replicas that shards are
//! missing.
//!
//! Together they replace a node that has lost its disk. The node's id must not come back with an empty directory
//! while any shard still counts on the votes recorded on the lost disk. The replacement therefore has three steps:
//!
//! 1. Every shard removes the node from its membership, without the node's participation.
//! 2. Every other node agrees to accept a new data directory for that id (`PeerStores::forget`). It does so only
//!    after all of its own replicas have applied the removal.
//! 3. Every other node records the directory that the node now has. The node then rejoins each shard as a learner,
//!    catches up, and is promoted to voter.
//!
//! Both commands are reconciliation loops: they read the cluster's state, request the missing changes, and repeat.
//! An interrupted command therefore continues when it is run again. While a command is waiting, it prints the
//! reason on standard error.

use crate::Failure;
use crate::admin::status::{Node, query_nodes};
use crate::cluster::Cluster;
use crate::output::counted_are;
use clap::Args;
use floe::{
    Client, ClusterError, ClusterStatus, MapInfo, MemberChange, NodeId, NodeState, NodeStatus, ReplicaStatus,
    Seat, ShardId, WriteError,
};
use serde_json::{Value, json};
use std::thread;
use std::time::{Duration, Instant};

const POLL_EVERY: Duration = Duration::from_millis(200);
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);
/// After this long without progress, the command prints what it is waiting for, and repeats that at the same
/// interval.
const REPORT_AFTER: Duration = Duration::from_secs(3);
/// A new replica counts as caught up when it is at most this many entries behind. On a busy shard, that many are
/// always in flight.
const CAUGHT_UP_WITHIN: u64 = 1024;

/// Removes a node from all shards, so that the other nodes will accept it with an empty directory.
///
/// Use this for a node that has lost its disk and will return with the same id. To remove a node permanently, use `floe
/// drain`.
///
/// All other nodes must be running, except those evicted earlier. Each shard needs a majority of its replicas to agree,
/// and a node that is down does not count towards it. The meta shard is not needed.
///
/// If the evicted node is running, its data is destroyed. Afterwards each of its shards is one replica short until
/// `floe admit` adds another.
#[derive(Args)]
#[command(
    after_help = "Example, when the disk of node 3 is lost:\n  floe evict --endpoints 127.0.0.1:7401 3\n  floe node --config node.toml   # on its machine, with an empty `dir`\n  floe admit --endpoints 127.0.0.1:7401 3"
)]
pub struct EvictArgs {
    #[command(flatten)]
    members: MembersArgs,
}

/// Gives a node a replica of each under-replicated shard.
///
/// Each new replica starts as a learner, receives its data from the shard's leader, and votes once it has caught up.
#[derive(Args)]
#[command(after_help = "Example:\n  floe admit --endpoints 127.0.0.1:7401 3")]
pub struct AdmitArgs {
    #[command(flatten)]
    members: MembersArgs,
}

#[derive(Args)]
struct MembersArgs {
    #[command(flatten)]
    cluster: Cluster,
    /// The node's id, as shown by `floe status`.
    #[arg(value_parser = parse_node_id)]
    node: u64,
    /// Give up after this many seconds without progress.
    #[arg(long, default_value = "60", value_parser = floe::cli::units::seconds, value_name = "SECONDS")]
    patience: Duration,
    /// Print the result as one JSON object.
    #[arg(long)]
    json: bool,
}

impl MembersArgs {
    fn print_outcome(&self, outcome: &Value, text: &str) -> Result<(), Failure> {
        if self.json {
            return crate::show(format!("{outcome}\n").as_bytes());
        }
        crate::output::print_message(&format!("{text}\n"));
        Ok(())
    }
}

pub fn parse_node_id(text: &str) -> Result<u64, String> {
    text.parse()
        .ok()
        .filter(|&node| node > 0)
        .ok_or_else(|| "a node's number is 1 or more; `floe status` shows them".into())
}

pub fn evict(args: &EvictArgs) -> Result<(), Failure> {
    let args = &args.members;
    let node = args.node;
    let mut reconciler = Reconciler::begin(args)?;
    let is_bootstrapped = reconciler.is_bootstrapped();
    if is_bootstrapped {
        reconciler.notify_meta_shard(|client| client.admin().bar(NodeId(node)).wait())?;
        reconciler.cluster = reconciler.fetch_cluster_status();
        reconciler.change_all(|_, shard, leader| eviction_step(node, shard, leader))?;
    }

    for other in reconciler.nodes.iter().filter(|other| other.id != node) {
        if reconciler.is_evicted_and_down(other) {
            eprintln!(
                "node {} is in no shard and doesn't respond, so it was not notified. If it will return, empty its \
                 directory first",
                other.id
            );
        } else {
            reconciler.await_directory_forgotten(other.id, &other.address)?;
        }
    }

    if is_bootstrapped && reconciler.cluster.is_none() && reconciler.fetch_cluster_status().is_none() {
        eprintln!(
            "the meta shard doesn't respond, and hasn't recorded the eviction. If it comes back, evict and admit node \
             {node} again"
        );
    }

    let left = reconciler.leaders().map(|leader| leader.voters.len()).min().unwrap_or(0);
    let replication = reconciler.map.replication;
    let outcome =
        json!({ "node": node, "founded": is_bootstrapped, "voters_min": left, "replication": replication });
    if !is_bootstrapped {
        let text = format!(
            "the cluster isn't bootstrapped yet, so nothing depends on node {node}: the other nodes accept it with an \
             empty directory"
        );
        return args.print_outcome(&outcome, &text);
    }

    let text = format!(
        "node {node} is a member of no shard; each shard has at least {left} of its {replication} replicas. The node \
         can be stopped permanently. To bring it back, even with an empty directory, start it, then run `floe admit \
         {node}`"
    );
    args.print_outcome(&outcome, &text)
}

pub fn admit(args: &AdmitArgs) -> Result<(), Failure> {
    let args = &args.members;
    let node = args.node;
    let mut reconciler = Reconciler::begin(args)?;
    if let Some(Node { status: Err(reason), address, .. }) =
        reconciler.nodes.iter().find(|other| other.id == node)
    {
        return Err(format!("node {node} doesn't respond at {address} ({reason}): start it first").into());
    }

    if !reconciler.is_bootstrapped() {
        return Err(
            "the cluster isn't bootstrapped yet; `floe status` lists the nodes that it is waiting for".into(),
        );
    }

    reconciler.notify_meta_shard(|client| client.admin().readmit(NodeId(node)).wait())?;
    reconciler.record_directory()?;
    let changed =
        reconciler.change_all(|reconciler, shard, leader| admission_step(reconciler, node, shard, leader))?;

    let text = match changed {
        0 => format!("no shard lacks a replica that node {node} could have"),
        _ => {
            format!("node {node} has a replica of each shard that lacked one, has caught up, and votes there")
        }
    };
    args.print_outcome(&json!({ "node": node, "changes": changed }), &text)
}

/// Decides what evicting `node` still requires of one shard.
fn eviction_step(node: u64, shard: ShardId, leader: &ReplicaStatus) -> ShardStep {
    if leader.voters == [node] {
        return ShardStep::Impossible(format!(
            "node {node} has the only voting replica of shard {shard}: run `floe admit` for another node first"
        ));
    }
    if leader.voters.contains(&node) || leader.others.contains(&node) {
        return ShardStep::Change(Seat::Vacant);
    }
    ShardStep::Done
}

/// Decides what admitting `node` still requires of one shard: it becomes a learner first, and then a voter.
fn admission_step(
    reconciler: &Reconciler<'_>,
    node: u64,
    shard: ShardId,
    leader: &ReplicaStatus,
) -> ShardStep {
    if !reconciler.is_responding(node) {
        return ShardStep::Wait(format!("node {node} has stopped responding: start it again"));
    }
    let replica = reconciler.replica(node, shard).filter(|replica| replica.leader > 0);

    if leader.voters.contains(&node) {
        if replica.is_some() {
            return ShardStep::Done;
        }
        return ShardStep::Wait(format!(
            "node {node} is a member of shard {shard} but knows no leader. If it has lost its directory, run `floe \
             evict {node}` first. Otherwise, the other nodes' logs explain why they don't talk to it"
        ));
    }

    if leader.others.contains(&node) {
        let has_data = replica.is_some_and(|replica| replica.applied > 0);
        let has_caught_up =
            replica.is_some_and(|replica| replica.applied + CAUGHT_UP_WITHIN >= leader.commit);
        if has_data && has_caught_up {
            return ShardStep::Change(Seat::Voter);
        }
        let reason = reconciler.wait_reason(node);
        return ShardStep::Wait(
            reason.unwrap_or_else(|| format!("node {node} has not yet caught up in shard {shard}")),
        );
    }

    let is_under_replicated = leader.voters.len() + leader.others.len() < reconciler.map.replication as usize;
    if !is_under_replicated {
        return ShardStep::Done;
    }
    match reconciler.wait_reason(node) {
        Some(reason) => ShardStep::Wait(reason),
        None => ShardStep::Change(Seat::Learner),
    }
}

/// The next action for a shard.
enum ShardStep {
    Done,
    Change(Seat),
    /// The change has to wait, for the given reason.
    Wait(String),
    /// The change is impossible, for the given reason.
    Impossible(String),
}

/// The result of one pass over all shards.
struct PassResult {
    /// The number of shards that still need a change.
    left: usize,
    /// The number of changes made.
    done: usize,
    /// The reason one of the remaining shards is not done.
    obstacle: String,
}

/// The state of an `evict` or `admit` command.
struct Reconciler<'a> {
    args: &'a MembersArgs,
    client: Client,
    map: MapInfo,
    /// Each node's replicas are sorted by shard.
    nodes: Vec<Node>,
    /// The cluster status from the meta shard, as of just before an eviction's first change.
    cluster: Option<ClusterStatus>,
}

impl<'a> Reconciler<'a> {
    fn begin(args: &'a MembersArgs) -> Result<Self, String> {
        let (map, nodes) = fetch_sorted_statuses(&args.cluster)?;
        if !map.nodes.contains(&args.node) {
            let all: Vec<_> = map.nodes.iter().map(u64::to_string).collect();
            return Err(format!(
                "there is no node {}; the cluster's nodes are {}",
                args.node,
                all.join(", ")
            ));
        }
        Ok(Self { args, client: args.cluster.admin_client()?, map, nodes, cluster: None })
    }

    fn fetch_cluster_status(&self) -> Option<ClusterStatus> {
        self.client.with_timeout(QUERY_TIMEOUT).admin().status().wait().ok()
    }

    /// Whether a node is down but does not need to be contacted, because it was evicted and told that it may stop
    /// permanently. If the meta shard is unavailable, this applies to any node that is in no shard.
    fn is_evicted_and_down(&self, node: &Node) -> bool {
        let is_member =
            |leader: &ReplicaStatus| leader.voters.iter().chain(&leader.others).any(|&id| id == node.id);
        let is_evicted = match &self.cluster {
            Some(cluster) => cluster.node(node.id).is_some_and(|member| member.state == NodeState::Evicted),
            None => self.leaders().next().is_some(),
        };
        node.status.is_err() && is_evicted && !self.leaders().any(is_member)
    }

    /// Requests changes until `next` wants none for any shard, and returns the number of changes made. `next` is
    /// given the status of the shard's leader.
    fn change_all(
        &mut self,
        next: impl Fn(&Self, ShardId, &ReplicaStatus) -> ShardStep,
    ) -> Result<usize, String> {
        let mut changed = 0;
        let mut progressed_at = Instant::now();
        let mut reported_at = Instant::now();
        let mut left_before = usize::MAX;
        loop {
            let PassResult { left, done, obstacle } = self.change_once(&next)?;
            changed += done;
            if left == 0 {
                return Ok(changed);
            }

            if done > 0 || left < left_before {
                progressed_at = Instant::now();
                reported_at = Instant::now();
                left_before = left;
            }
            let obstacle = format!(
                "{} left, and there is no progress: {obstacle}{}",
                counted_are(left, "shard"),
                self.describe_down_nodes()
            );
            if progressed_at.elapsed() > self.args.patience {
                return Err(format!(
                    "{obstacle}. Run the same command again to continue; `floe status` shows the progress"
                ));
            }
            if reported_at.elapsed() > REPORT_AFTER {
                reported_at = Instant::now();
                eprintln!("{obstacle}");
            }

            thread::sleep(POLL_EVERY);
            (self.map, self.nodes) = fetch_sorted_statuses(&self.args.cluster)?;
        }
    }

    fn change_once(
        &self,
        next: impl Fn(&Self, ShardId, &ReplicaStatus) -> ShardStep,
    ) -> Result<PassResult, String> {
        let mut pass = PassResult { left: 0, done: 0, obstacle: "changes are in progress".into() };
        let mut calls = Vec::new();
        for shard in self.map.shards.iter() {
            let shard = floe::Descriptor::decode(shard).map_err(|error| error.to_string())?.shard;
            let wanted = match self.leader_of(shard) {
                Some(leader) => next(self, shard, leader),
                None => ShardStep::Wait(format!("shard {shard} has no reachable leader")),
            };
            match wanted {
                ShardStep::Done => continue,
                ShardStep::Impossible(why) => return Err(why),
                ShardStep::Wait(what) => pass.obstacle = what,
                ShardStep::Change(to) => {
                    let change = MemberChange { node: NodeId(self.args.node), to };
                    calls.push((shard, self.client.admin().change_members(shard, &[change], false)));
                }
            }
            pass.left += 1;
        }

        for (shard, call) in calls {
            match call.wait() {
                Ok(()) => pass.done += 1,
                // The next pass shows whether the change was applied.
                Err(WriteError::OutcomeUnknown(_)) => {}
                Err(error @ WriteError::Denied(_)) => return Err(error.to_string()),
                Err(error) => pass.obstacle = format!("shard {shard}: {error}"),
            }
        }
        Ok(pass)
    }

    /// Informs the meta shard of the operation, so that the balancer does not work against it. A missing response
    /// is ignored, because without a working meta shard there is no balancer either.
    fn notify_meta_shard(
        &self,
        request: impl FnOnce(&Client) -> Result<(), ClusterError>,
    ) -> Result<(), String> {
        match request(&self.client.with_timeout(QUERY_TIMEOUT)) {
            Err(ClusterError::Refused(why)) if self.nodes.len() > 1 => Err(why),
            Err(error @ ClusterError::Denied(_)) => Err(error.to_string()),
            _ => Ok(()),
        }
    }

    /// Whether the cluster may have been bootstrapped. It has not if every other node responds, has no replica, and
    /// has heard of none elsewhere.
    fn is_bootstrapped(&self) -> bool {
        let knows_shards = |other: &Node| {
            other.status.as_ref().map_or(true, |status| !status.shards.is_empty())
                || other.notice.as_ref().is_some_and(|notice| !notice.waits)
        };
        self.nodes.len() == 1
            || self.nodes.iter().any(|other| other.id != self.args.node && knows_shards(other))
    }

    /// Lists the required nodes that do not respond, as a suffix for a message.
    fn describe_down_nodes(&self) -> String {
        let down = self.nodes.iter().filter(|node| node.status.is_err() && node.id != self.args.node);
        down.filter(|node| !self.is_evicted_and_down(node))
            .map(|node| format!("; node {} doesn't respond at {}: start it", node.id, node.address))
            .collect()
    }

    /// The reason a node cannot have replicas yet, if there is one.
    fn wait_reason(&self, node: u64) -> Option<String> {
        let notice = self.nodes.iter().find(|other| other.id == node)?.notice.as_ref()?;
        notice.waits.then(|| notice.text.clone())
    }

    fn is_responding(&self, node: u64) -> bool {
        self.nodes.iter().any(|other| other.id == node && other.status.is_ok())
    }

    fn replica(&self, node: u64, shard: ShardId) -> Option<&ReplicaStatus> {
        let node = self.nodes.iter().find(|other| other.id == node)?;
        replica_of(node.status.as_ref().ok()?, shard)
    }

    /// All replicas that consider themselves leaders.
    fn leaders(&self) -> impl Iterator<Item = &ReplicaStatus> {
        let up = self.nodes.iter().filter_map(|node| node.status.as_ref().ok());
        up.flat_map(|up| &up.shards).filter(|replica| replica.is_leader)
    }

    /// A shard's leader. If two replicas claim to lead, the one with the higher term is chosen.
    fn leader_of(&self, shard: ShardId) -> Option<&ReplicaStatus> {
        let replicas = self.nodes.iter().filter_map(|node| replica_of(node.status.as_ref().ok()?, shard));
        replicas.filter(|replica| replica.is_leader).max_by_key(|leader| leader.term)
    }

    /// Has the other nodes record the admitted node's directory id. Those that are down record it when they connect.
    fn record_directory(&self) -> Result<(), String> {
        let node = self.args.node;
        let Some(admitted) = self.nodes.iter().find(|other| other.id == node) else { return Ok(()) };
        let connector = self.args.cluster.connector()?;
        for other in self.nodes.iter().filter(|other| other.id != node && other.status.is_ok()) {
            if let Err(error) =
                connector.ask_to_record_store(&other.address, &admitted.address, QUERY_TIMEOUT)
            {
                eprintln!(
                    "node {} may not have recorded the directory id of node {node} ({error}). Run this command again, \
                     or restart node {node}",
                    other.id
                );
            }
        }
        Ok(())
    }

    /// Repeatedly asks node `id` to forget the evicted node's directory id. The node agrees once it has applied the
    /// eviction.
    fn await_directory_forgotten(&self, id: u64, address: &str) -> Result<(), String> {
        let begun = Instant::now();
        let mut reported_at = Instant::now();
        let connector = self.args.cluster.connector()?.for_node(NodeId(id));
        while let Err(reason) = connector.ask_to_forget_store(address, NodeId(self.args.node), QUERY_TIMEOUT)
        {
            let reason = format!(
                "node {id} at {address} must be running, and must accept a new directory for node {}: {reason}",
                self.args.node
            );
            if begun.elapsed() > self.args.patience {
                return Err(format!("{reason}. When it runs, run the same command again to continue"));
            }
            if reported_at.elapsed() > REPORT_AFTER {
                reported_at = Instant::now();
                eprintln!("{reason}");
            }
            thread::sleep(POLL_EVERY);
        }
        Ok(())
    }
}

/// Fetches the status of all nodes, and sorts each node's replicas by shard, because nodes list them by core.
fn fetch_sorted_statuses(cluster: &Cluster) -> Result<(MapInfo, Vec<Node>), String> {
    let (map, mut nodes) = query_nodes(cluster, QUERY_TIMEOUT)?;
    for status in nodes.iter_mut().flat_map(|node| &mut node.status) {
        status.shards.sort_by_key(|replica| replica.shard);
    }
    Ok((map, nodes))
}

/// Finds a node's replica of a shard by binary search. The status must be sorted.
fn replica_of(status: &NodeStatus, shard: ShardId) -> Option<&ReplicaStatus> {
    status.shards.binary_search_by_key(&shard.0, |replica| replica.shard).ok().map(|at| &status.shards[at])
}
