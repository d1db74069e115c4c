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
use crate::cluster::Cluster;
use crate::output::counted_are;
use crate::status::{Node, ask_nodes};
use clap::Args;
use floe::{
    Client, ClusterError, ClusterStatus, MapInfo, MemberChange, NodeId, NodeState, NodeStatus, ReplicaStatus,
    Seat, ShardId, WriteError,
};
use serde_json::{Value, json};
use std::thread;
use std::time::{Duration, Instant};

const LOOK_EVERY: Duration = Duration::from_millis(200);
const ASK_LIMIT: Duration = Duration::from_secs(3);
/// After this long without progress, the command prints what it is waiting for, and repeats that at the same
/// interval.
const TELL_AFTER: Duration = Duration::from_secs(3);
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
    #[arg(value_parser = number)]
    node: u64,
    /// Give up after this many seconds without progress.
    #[arg(long, default_value_t = 60, value_name = "SECONDS")]
    patience: u64,
    /// Print the result as one JSON object.
    #[arg(long)]
    json: bool,
}

impl MembersArgs {
    fn tell(&self, outcome: &Value, text: &str) -> Result<(), Failure> {
        if self.json {
            return crate::show(format!("{outcome}\n").as_bytes());
        }
        crate::output::tell(&format!("{text}\n"));
        Ok(())
    }
}

pub fn number(text: &str) -> Result<u64, String> {
    text.parse()
        .ok()
        .filter(|&node| node > 0)
        .ok_or_else(|| "a node's number is 1 or more; `floe status` shows them".into())
}

pub fn evict(args: &EvictArgs) -> Result<(), Failure> {
    let args = &args.members;
    let node = args.node;
    let mut task = Task::begin(args)?;
    let is_founded = task.is_founded();
    if is_founded {
        task.tell_cluster(|client| client.bar(NodeId(node)).wait())?;
        task.cluster = task.ask_cluster();
        task.change_all(|_, shard, leader| match () {
            () if leader.voters == [node] => Next::Never(format!(
                "node {node} has the only voting replica of shard {shard}: run `floe admit` for another node first"
            )),
            () if leader.voters.contains(&node) || leader.others.contains(&node) => {
                Next::Change(Seat::Vacant)
            }
            () => Next::Nothing,
        })?;
    }

    for other in task.nodes.iter().filter(|other| other.id != node) {
        if task.is_excused(other) {
            eprintln!(
                "node {} is in no shard and doesn't answer, so it was not notified. If it will return, empty its \
                 directory first",
                other.id
            );
        } else {
            task.until_forgotten(other.id, &other.address)?;
        }
    }

    if is_founded && task.cluster.is_none() && task.ask_cluster().is_none() {
        eprintln!(
            "the meta shard doesn't answer, and hasn't recorded the eviction. If it comes back, evict and admit node \
             {node} again"
        );
    }

    let left = task.leaders().map(|leader| leader.voters.len()).min().unwrap_or(0);
    let replication = task.map.replication;
    let outcome =
        json!({ "node": node, "founded": is_founded, "voters_min": left, "replication": replication });
    if !is_founded {
        let text = format!(
            "the cluster isn't bootstrapped yet, so nothing depends on node {node}: the other nodes accept it with an \
             empty directory"
        );
        return args.tell(&outcome, &text);
    }

    let text = format!(
        "node {node} is a member of no shard; each shard has at least {left} of its {replication} replicas. The node \
         can be stopped permanently. To bring it back, even with an empty directory, start it, then run `floe admit \
         {node}`"
    );
    args.tell(&outcome, &text)
}

pub fn admit(args: &AdmitArgs) -> Result<(), Failure> {
    let args = &args.members;
    let node = args.node;
    let mut task = Task::begin(args)?;
    if let Some(Node { status: Err(reason), address, .. }) = task.nodes.iter().find(|other| other.id == node)
    {
        return Err(format!("node {node} doesn't answer at {address} ({reason}): start it first").into());
    }

    if !task.is_founded() {
        return Err(
            "the cluster isn't bootstrapped yet; `floe status` lists the nodes that it is waiting for".into(),
        );
    }

    task.tell_cluster(|client| client.readmit(NodeId(node)).wait())?;
    task.record_directory()?;
    let changed = task.change_all(|task, shard, leader| {
        let replica = task.replica(node, shard).filter(|replica| replica.leader > 0);
        let is_fed = replica.is_some_and(|replica| replica.applied > 0);
        let has_caught_up = replica.is_some_and(|replica| replica.applied + CAUGHT_UP_WITHIN >= leader.commit);
        match () {
            () if !task.answers(node) => Next::Wait(format!("node {node} doesn't answer any more: start it again")),
            () if leader.voters.contains(&node) && replica.is_none() => Next::Wait(format!(
                "node {node} is a member of shard {shard} but knows no leader. If it has lost its directory, run `floe \
                 evict {node}` first. Otherwise, the other nodes' logs explain why they don't talk to it"
            )),
            () if leader.voters.contains(&node) => Next::Nothing,
            () if leader.others.contains(&node) && is_fed && has_caught_up => Next::Change(Seat::Voter),
            () if leader.others.contains(&node) => Next::Wait(
                task.hindrance(node).unwrap_or_else(|| format!("node {node} has not yet caught up in shard {shard}")),
            ),
            () if leader.voters.len() + leader.others.len() < task.map.replication as usize => {
                task.hindrance(node).map_or(Next::Change(Seat::Learner), Next::Wait)
            }
            () => Next::Nothing,
        }
    })?;

    let text = match changed {
        0 => format!("no shard lacks a replica that node {node} could have"),
        _ => {
            format!("node {node} has a replica of each shard that lacked one, has caught up, and votes there")
        }
    };
    args.tell(&json!({ "node": node, "changes": changed }), &text)
}

/// The next action for a shard.
enum Next {
    Nothing,
    Change(Seat),
    /// The change has to wait, for the given reason.
    Wait(String),
    /// The change is impossible, for the given reason.
    Never(String),
}

/// The result of one pass over all shards.
struct Look {
    /// The number of shards that still need a change.
    left: usize,
    /// The number of changes made.
    done: usize,
    /// The reason one of the remaining shards is not done.
    trouble: String,
}

/// The state of an `evict` or `admit` command.
struct Task<'a> {
    args: &'a MembersArgs,
    client: Client,
    map: MapInfo,
    /// Each node's replicas are sorted by shard.
    nodes: Vec<Node>,
    /// The cluster status from the meta shard, as of just before an eviction's first change.
    cluster: Option<ClusterStatus>,
}

impl<'a> Task<'a> {
    fn begin(args: &'a MembersArgs) -> Result<Self, String> {
        let (map, nodes) = ask_in_order(&args.cluster)?;
        if !map.nodes.contains(&args.node) {
            let all: Vec<_> = map.nodes.iter().map(u64::to_string).collect();
            return Err(format!(
                "there is no node {}; the cluster's nodes are {}",
                args.node,
                all.join(", ")
            ));
        }
        Ok(Self { args, client: args.cluster.administer()?, map, nodes, cluster: None })
    }

    fn ask_cluster(&self) -> Option<ClusterStatus> {
        self.client.with_timeout(ASK_LIMIT).cluster().wait().ok()
    }

    /// Whether a node is down but does not need to be contacted, because it was evicted and told that it may stop
    /// permanently. If the meta shard is unavailable, this applies to any node that is in no shard.
    fn is_excused(&self, node: &Node) -> bool {
        let is_member =
            |leader: &ReplicaStatus| leader.voters.iter().chain(&leader.others).any(|&it| it == node.id);
        let is_evicted = match &self.cluster {
            Some(cluster) => cluster.node(node.id).is_some_and(|it| it.state == NodeState::Evicted),
            None => self.leaders().next().is_some(),
        };
        node.status.is_err() && is_evicted && !self.leaders().any(is_member)
    }

    /// Requests changes until `next` wants none for any shard, and returns the number of changes made. `next` is
    /// given the status of the shard's leader.
    fn change_all(&mut self, next: impl Fn(&Self, ShardId, &ReplicaStatus) -> Next) -> Result<usize, String> {
        let mut changed = 0;
        let mut progress = Instant::now();
        let mut told = Instant::now();
        let mut left_before = usize::MAX;
        loop {
            let Look { left, done, trouble } = self.change_once(&next)?;
            changed += done;
            if left == 0 {
                return Ok(changed);
            }

            if done > 0 || left < left_before {
                progress = Instant::now();
                told = Instant::now();
                left_before = left;
            }
            let trouble = format!(
                "{} left, and there is no progress: {trouble}{}",
                counted_are(left, "shard"),
                self.absent()
            );
            if progress.elapsed() > Duration::from_secs(self.args.patience) {
                return Err(format!(
                    "{trouble}. Run the same command again to continue; `floe status` shows the progress"
                ));
            }
            if told.elapsed() > TELL_AFTER {
                told = Instant::now();
                eprintln!("{trouble}");
            }

            thread::sleep(LOOK_EVERY);
            (self.map, self.nodes) = ask_in_order(&self.args.cluster)?;
        }
    }

    fn change_once(&self, next: impl Fn(&Self, ShardId, &ReplicaStatus) -> Next) -> Result<Look, String> {
        let mut look = Look { left: 0, done: 0, trouble: "changes are in progress".into() };
        let mut calls = Vec::new();
        for shard in self.map.shards.iter() {
            let shard = floe::Descriptor::decode(shard).map_err(|error| error.to_string())?.shard;
            let wanted = match self.leader_of(shard) {
                Some(leader) => next(self, shard, leader),
                None => Next::Wait(format!("shard {shard} has no leader that answers")),
            };
            match wanted {
                Next::Nothing => continue,
                Next::Never(why) => return Err(why),
                Next::Wait(what) => look.trouble = what,
                Next::Change(to) => {
                    let change = MemberChange { node: NodeId(self.args.node), to };
                    calls.push((shard, self.client.change_members(shard, &[change], false)));
                }
            }
            look.left += 1;
        }

        for (shard, call) in calls {
            match call.wait() {
                Ok(()) => look.done += 1,
                // The next pass shows whether the change was applied.
                Err(WriteError::OutcomeUnknown(_)) => {}
                Err(error @ WriteError::Denied(_)) => return Err(error.to_string()),
                Err(error) => look.trouble = format!("shard {shard}: {error}"),
            }
        }
        Ok(look)
    }

    /// Informs the meta shard of the operation, so that the balancer does not work against it. A missing response
    /// is ignored, because without a working meta shard there is no balancer either.
    fn tell_cluster(&self, tell: impl FnOnce(&Client) -> Result<(), ClusterError>) -> Result<(), String> {
        match tell(&self.client.with_timeout(ASK_LIMIT)) {
            Err(ClusterError::Refused(why)) if self.nodes.len() > 1 => Err(why),
            Err(error @ ClusterError::Denied(_)) => Err(error.to_string()),
            _ => Ok(()),
        }
    }

    /// Whether the cluster may have been bootstrapped. It has not if every other node responds, has no replica, and
    /// has heard of none elsewhere.
    fn is_founded(&self) -> bool {
        let knows_shards = |other: &Node| {
            other.status.as_ref().map_or(true, |status| !status.shards.is_empty())
                || other.notice.as_ref().is_some_and(|notice| !notice.waits)
        };
        self.nodes.len() == 1
            || self.nodes.iter().any(|other| other.id != self.args.node && knows_shards(other))
    }

    /// Lists the required nodes that do not respond, as a suffix for a message.
    fn absent(&self) -> String {
        let down = self.nodes.iter().filter(|node| node.status.is_err() && node.id != self.args.node);
        down.filter(|node| !self.is_excused(node))
            .map(|node| format!("; node {} doesn't answer at {}: start it", node.id, node.address))
            .collect()
    }

    /// The reason a node cannot have replicas yet, if there is one.
    fn hindrance(&self, node: u64) -> Option<String> {
        let notice = self.nodes.iter().find(|other| other.id == node)?.notice.as_ref()?;
        notice.waits.then(|| notice.text.clone())
    }

    fn answers(&self, node: u64) -> bool {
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
        let Some(admitted) = self.nodes.iter().find(|it| it.id == node) else { return Ok(()) };
        let connector = self.args.cluster.connector()?;
        for other in self.nodes.iter().filter(|it| it.id != node && it.status.is_ok()) {
            if let Err(error) = connector.ask_to_record_store(&other.address, &admitted.address, ASK_LIMIT) {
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
    fn until_forgotten(&self, id: u64, address: &str) -> Result<(), String> {
        let begun = Instant::now();
        let mut told = Instant::now();
        let connector = self.args.cluster.connector()?.for_node(NodeId(id));
        while let Err(reason) = connector.ask_to_forget_store(address, NodeId(self.args.node), ASK_LIMIT) {
            let reason = format!(
                "node {id} at {address} must be running, and must accept a new directory for node {}: {reason}",
                self.args.node
            );
            if begun.elapsed() > Duration::from_secs(self.args.patience) {
                return Err(format!("{reason}. When it runs, run the same command again to continue"));
            }
            if told.elapsed() > TELL_AFTER {
                told = Instant::now();
                eprintln!("{reason}");
            }
            thread::sleep(LOOK_EVERY);
        }
        Ok(())
    }
}

/// Fetches the status of all nodes, and sorts each node's replicas by shard, because nodes list them by core.
fn ask_in_order(cluster: &Cluster) -> Result<(MapInfo, Vec<Node>), String> {
    let (map, mut nodes) = ask_nodes(cluster, ASK_LIMIT)?;
    for status in nodes.iter_mut().flat_map(|node| &mut node.status) {
        status.shards.sort_by_key(|replica| replica.shard);
    }
    Ok((map, nodes))
}

/// Finds a node's replica of a shard by binary search. The status must be sorted.
fn replica_of(status: &NodeStatus, shard: ShardId) -> Option<&ReplicaStatus> {
    status.shards.binary_search_by_key(&shard.0, |replica| replica.shard).ok().map(|at| &status.shards[at])
}
