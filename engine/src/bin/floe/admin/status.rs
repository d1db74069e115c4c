//! `floe status` shows the state of a cluster's nodes and shards.
//!
//! It queries every node directly, so it works without a quorum or a meta shard. The responses are combined into a
//! `ClusterSummary`, from which the text, the JSON and the exit status are derived.

mod checkpoints;
mod contention;
mod cores;
mod load;
pub mod overview;
mod tls;

use crate::Failure;
use crate::cluster::Cluster;
use crate::output::counted;
use clap::Args;
use floe::cli::rows::escape;
use floe::remote::Connector;
use floe::{
    Balance, ClusterStatus, ClusterVersion, ContendedKey, DriverKind, HeldCheckpoints, KeyRange, LockedKey,
    MapInfo, NodeMetrics, NodeStatus, Notice, ReplicaStatus, StuckOrder, TlsStatus,
};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::io::IsTerminal;
use std::thread;
use std::time::Duration;

const WATCH_EVERY: Duration = Duration::from_secs(1);
/// The timeout for each request to a node, so that an unresponsive node does not delay the output for long.
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);
/// Moves the terminal's cursor to the top left corner and clears the screen.
const CLEAR: &str = "\x1b[H\x1b[2J";

/// Shows the nodes, shard leaders, moves in progress, and certificate expiry dates.
///
/// Each node reports its own state. `lag` is the number of entries by which a replica trails the highest commit index
/// known to any replica of the shard.
///
/// Exit status 1 if a node is unreachable, a shard has no reachable leader, a node knows no leader for shards that have
/// one, or a replica is faulty (for example, it is not applying committed entries, or its disk is full). The status is
/// also 1 if a move, split, drain or eviction has made no progress for 30 seconds.
#[derive(Args)]
#[command(
    after_help = "Examples:\n  floe status --endpoints 127.0.0.1:7401 --watch\n  floe status --endpoints 127.0.0.1:7401 --json | jq '.shards[] | select(.leader == 0)'"
)]
pub struct StatusArgs {
    #[command(flatten)]
    cluster: Cluster,
    /// Print one JSON object.
    #[arg(long)]
    json: bool,
    /// Refresh the output every second, until Ctrl-C.
    #[arg(long)]
    watch: bool,
    /// Print every shard, not only those that are lagging or faulty.
    #[arg(long)]
    shards: bool,
}

pub fn run(args: &StatusArgs) -> Result<(), Failure> {
    // On a terminal, each report replaces the previous one. In a file, reports are appended.
    let before = if std::io::stdout().is_terminal() { CLEAR } else { "\n" };
    loop {
        let summary = ClusterSummary::fetch(args)?;
        let text = if args.json { format!("{:#}\n", summary.json()) } else { summary.text(args.shards) };
        let text = if args.watch && !args.json { format!("{before}{text}") } else { text };
        crate::show(text.as_bytes())?;
        if !args.watch {
            return summary.verdict().map_err(Failure::Negative);
        }
        thread::sleep(WATCH_EVERY);
    }
}

/// A node and its responses.
pub struct Node {
    pub id: u64,
    pub address: String,
    pub status: Result<NodeStatus, String>,
    /// The node's notice for the operator. Faults are left out if it has replicas, because those show them.
    pub notice: Option<Notice>,
    /// Its TLS status, if it has TLS.
    tls: Option<TlsStatus>,
    /// `None` if the node has not reported it.
    driver: Option<DriverKind>,
    release: Option<ClusterVersion>,
    /// Keys that have been locked for a long time in the shards that this node leads.
    locked: Vec<LockedKey>,
    contended: Vec<ContendedKey>,
    load_metrics: Option<NodeMetrics>,
    checkpoints: Option<HeldCheckpoints>,
}

impl Node {
    /// Queries one node. Its details are requested only if it has reported its status, and each may be missing.
    fn query(connector: &Connector, id: u64, address: String, limit: Duration) -> Self {
        let status = match connector.ask_status(&address, limit) {
            Ok(status) if status.node == id => Ok(status),
            Ok(status) => Err(format!("node {} responds at its address", status.node)),
            Err(error) => Err(error.reason()),
        };
        let mut node = Self::new(id, address, status);
        let Ok(status) = &node.status else { return node };

        let address = &node.address;
        let notice = connector.ask_notice(address, limit).ok().flatten();
        node.notice = notice.filter(|notice| status.shards.is_empty() || !notice.waits);
        node.tls = connector.ask_tls(address, limit).ok().flatten();
        node.driver = connector.ask_driver(address, limit).ok().flatten();
        node.checkpoints = connector.ask_checkpoints(address, limit).ok().flatten();
        node.contended = connector.ask_contended_keys(address, limit).unwrap_or_default();
        node.locked = connector.ask_locked_keys(address, limit).unwrap_or_default();
        node.load_metrics = connector.ask_load_metrics(address, limit).ok();
        node.release = connector.ask_release(address, limit).ok();
        node
    }

    fn new(id: u64, address: String, status: Result<NodeStatus, String>) -> Self {
        Self {
            id,
            address,
            status,
            notice: None,
            tls: None,
            driver: None,
            release: None,
            locked: Vec::new(),
            contended: Vec::new(),
            load_metrics: None,
            checkpoints: None,
        }
    }

    /// Returns the fault, if any, that all of the node's replicas share. It is then reported as a fault of the
    /// node.
    fn fault(&self) -> Option<&str> {
        let replicas = &self.status.as_ref().ok()?.shards;
        let fault = &replicas.first()?.fault;
        let is_shared = !fault.is_empty() && replicas.iter().all(|replica| replica.fault == *fault);
        is_shared.then_some(fault)
    }
}

/// Fetches the status of all of a cluster's nodes in parallel.
pub fn query_nodes(cluster: &Cluster, limit: Duration) -> Result<(MapInfo, Vec<Node>), String> {
    let map = fetch_map(cluster, limit)?;
    let connector = cluster.connector()?;
    let spawn_query = |(id, address): (u64, String)| {
        let connector = connector.clone();
        thread::spawn(move || Node::query(&connector, id, address, limit))
    };
    let threads: Vec<_> =
        map.nodes.iter().copied().zip(map.addresses.iter().cloned()).map(spawn_query).collect();
    let nodes = threads.into_iter().map(thread::JoinHandle::join).collect::<Result<_, _>>();
    Ok((map, nodes.map_err(|_| "a thread that queried a node has panicked")?))
}

/// The combined status of one shard's replicas.
struct ShardSummary {
    id: u64,
    /// The leader's node id, or 0 if no leader responded.
    leader: u64,
    term: u64,
    commit: u64,
    /// The node ids of the voters according to the leader, or empty if there is no leader.
    voters: Vec<u64>,
    /// Voters that responded but know of no leader.
    leaderless: Vec<u64>,
    /// Voters that responded but have no replica.
    missing: Vec<u64>,
    replicas: Vec<ReplicaSummary>,
}

struct ReplicaSummary {
    node: u64,
    /// How many entries the replica has yet to apply to reach the shard's `commit`.
    lag: u64,
    /// Empty if the replica is healthy.
    fault: String,
}

/// A summary of the whole cluster.
struct ClusterSummary {
    nodes: Vec<Node>,
    shards: Vec<ShardSummary>,
    ranges: BTreeMap<u64, KeyRange>,
    /// The number of replicas that a shard should have.
    replication: usize,
    /// The cluster status reported by the meta shard.
    cluster: Result<ClusterStatus, String>,
    stuck: Vec<StuckOrder>,
    /// The nodes that a healthy node has no connection to, and for how long.
    absent: Vec<(u64, Duration)>,
}

impl ClusterSummary {
    fn locked_keys(&self) -> impl Iterator<Item = &LockedKey> {
        self.nodes.iter().flat_map(|node| &node.locked)
    }

    fn load(&self) -> load::Load<'_> {
        let nodes = self.nodes.iter().filter_map(|node| Some((node.id, node.load_metrics.as_ref()?)));
        load::Load { nodes: nodes.collect(), ranges: &self.ranges }
    }

    fn fetch(args: &StatusArgs) -> Result<Self, String> {
        let (map, nodes) = query_nodes(&args.cluster, args.cluster.request_timeout().min(QUERY_TIMEOUT))?;
        let mut replicas = BTreeMap::<u64, Vec<(u64, &ReplicaStatus)>>::new();
        for node in &nodes {
            for replica in node.status.iter().flat_map(|status| &status.shards) {
                replicas.entry(replica.shard).or_default().push((node.id, replica));
            }
        }

        let mut ranges = BTreeMap::new();
        let shard = |bytes: &Vec<u8>| {
            let floe::Descriptor { shard: floe::ShardId(id), range, .. } =
                floe::Descriptor::decode(bytes).map_err(|error| error.to_string())?;
            ranges.insert(id, range);
            Ok::<_, String>(summarize_shard(id, &replicas.remove(&id).unwrap_or_default(), &nodes))
        };
        let shards = map.shards.iter().map(shard).collect::<Result<_, _>>()?;
        // Ask the node with the most leaders, because it is the least likely to be partitioned.
        let leads = |node: &&Node| {
            let status = node.status.as_ref().ok()?;
            Some(status.shards.iter().filter(|replica| replica.is_leader).count())
        };
        let queried = nodes.iter().max_by_key(leads).ok_or("the cluster has no nodes")?;
        let connector = args.cluster.connector()?;
        let limit = args.cluster.request_timeout().min(QUERY_TIMEOUT);
        let mut stuck = Vec::new();
        let cluster = connector.ask_cluster(&queried.address, limit).and_then(|cluster| {
            stuck = connector.ask_stuck_orders(&queried.address, limit)?;
            Ok(cluster)
        });
        let cluster = cluster.map_err(|error| error.to_string());
        let absent = connector.ask_absent_nodes(&queried.address, limit).unwrap_or_default();
        Ok(Self { nodes, shards, ranges, replication: map.replication as usize, cluster, stuck, absent })
    }

    fn verdict(&self) -> Result<(), String> {
        let down = self.nodes.iter().filter(|node| node.status.is_err());
        let down: Vec<_> = down.map(|node| node.id.to_string()).collect();
        let without = self.shards.iter().filter(|shard| shard.leader == 0).count();
        let mut problems = Vec::new();
        if !down.is_empty() {
            problems
                .push(format!("no response from node {}: is `floe node` running there?", down.join(", ")));
        }
        if without > 0 {
            problems.push(format!(
                "shards without a reachable leader: {without}. An election takes less than a second, and needs a \
                 majority of the shard's replicas"
            ));
        }

        let is_absent = |voter: &&u64| self.absent.iter().any(|(node, _)| node == *voter);
        let lacks_majority =
            |shard: &ShardSummary| 2 * shard.voters.iter().filter(is_absent).count() >= shard.voters.len();
        // The leader of an idle shard does not notice that it has lost its quorum.
        let cut_off = self.shards.iter().filter(|shard| shard.leader > 0 && lacks_majority(shard)).count();
        if cut_off > 0 && !down.is_empty() {
            problems.push(format!(
                "shards whose leader lacks a majority, so that they accept no writes: {cut_off}"
            ));
        }
        if self.shards.iter().any(lacks_majority) || self.cluster.is_err() {
            problems.extend(crate::repair::recover::hint(&self.absent));
        }

        for node in self.nodes.iter().filter(|node| self.lacks_replicas(node)) {
            problems.push(match &node.notice {
                Some(notice) => notice.text.clone(),
                None => format!("node {} has no replica of shards that it is a member of", node.id),
            });
        }
        for node in self.nodes.iter().filter(|node| node.fault().is_none()) {
            let leaderless = self.shards.iter().filter(|shard| shard.leaderless.contains(&node.id)).count();
            if leaderless > 0 {
                problems.push(format!(
                    "node {} knows no leader for {} with a leader elsewhere: if this persists, the other nodes' logs \
                     explain why they don't talk to it",
                    node.id, counted(leaderless, "shard")
                ));
            }
        }

        let refused =
            |node: &Node| Some(format!("node {}: {}", node.id, node.tls.as_ref()?.refused.as_ref()?));
        problems.extend(self.nodes.iter().filter_map(refused).chain(self.faults()));
        problems.extend(overview::stuck_lines(&self.stuck));
        problems.extend(self.locked_keys().map(|LockedKey { key, shard, waits_for, age, .. }| {
            let key = escape(key);
            let seconds = age.as_secs();
            format!("key \"{key}\" in shard {shard}: locked {seconds} s ago, waits for shard {waits_for}")
        }));
        problems.is_empty().ok_or_else(|| problems.join("\n      "))
    }

    /// Lists the replicas' faults, grouped by node and message. The shard table shows each replica's fault.
    fn faults(&self) -> Vec<String> {
        const NAMED_MAX: usize = 5;
        let mut faulty = BTreeMap::<_, Vec<_>>::new();
        for shard in &self.shards {
            for replica in shard.replicas.iter().filter(|replica| !replica.fault.is_empty()) {
                faulty.entry((replica.node, &replica.fault)).or_default().push(shard.id);
            }
        }
        let describe = |((node, fault), shards): ((u64, &String), Vec<u64>)| {
            let named: Vec<_> = shards.iter().take(NAMED_MAX).map(u64::to_string).collect();
            let more = match shards.len().saturating_sub(NAMED_MAX) {
                0 => String::new(),
                more => format!(" and {more} more"),
            };
            format!("node {node}, replicas of shards {}{more}: {fault}", named.join(", "))
        };
        faulty.into_iter().map(describe).collect()
    }

    /// Whether the node responds but lacks replicas that it should have.
    fn lacks_replicas(&self, node: &Node) -> bool {
        node.notice.as_ref().is_some_and(|notice| notice.waits)
            || self.shards.iter().any(|shard| shard.missing.contains(&node.id))
    }

    fn text(&self, all: bool) -> String {
        let mut out = format!(
            "{:>5} {:22} {:>6} {:>9} {:>6} {:>9} {:>6} {:>11} {:>8} {:>6} {:>7}\n",
            "node",
            "address",
            "start",
            "uptime",
            "cores",
            "replicas",
            "leads",
            "WAL on disk",
            "waiting",
            "busy",
            "driver"
        );
        for node in &self.nodes {
            // Writing to a `String` cannot fail.
            let _ = match &node.status {
                Ok(status) => write!(out, "{}", node_line(node, status)),
                Err(reason) => writeln!(out, "{:>5} {:22} DOWN: {reason}", node.id, node.address),
            };
        }

        if self.nodes.iter().any(|node| node.tls.is_some()) {
            let up = self.nodes.iter().filter(|node| node.status.is_ok());
            out += &format!("\n{}", String::from_iter(up.map(|node| tls::text(node.id, node.tls.as_ref()))));
        }

        let led = self.shards.iter().filter(|shard| shard.leader > 0).count();
        let _ = writeln!(out, "\n{led} of {} shards have a leader", self.shards.len());
        out += &self.overview();
        out.extend(self.nodes.iter().filter_map(|node| Some(checkpoints::text(node.id, node.checkpoints?))));
        for node in &self.nodes {
            out.extend(
                node.status.iter().filter_map(|status| cores::text(node.id, &cores::count_shards(status))),
            );
        }
        out += &self.load().text();
        out.extend(contention::text(self.nodes.iter().flat_map(|node| &node.contended)));
        let spare = self.nodes.iter().filter(|node| !self.lacks_replicas(node));
        for notice in spare.filter_map(|node| node.notice.as_ref()) {
            let _ = writeln!(out, "{}", notice.text);
        }

        let is_shown = |shard: &&ShardSummary| {
            all || shard.leader == 0
                || shard.replicas.iter().any(|replica| replica.lag > 0 || !replica.fault.is_empty())
        };
        let shown: Vec<_> = self.shards.iter().filter(is_shown).collect();
        if !shown.is_empty() {
            let _ =
                writeln!(out, "{:>6} {:>6} {:>6} {:>10}  lag by node", "shard", "leader", "term", "commit");
        }
        for shard in shown {
            let replicas =
                shard.replicas.iter().map(|ReplicaSummary { node, lag, fault }| match fault.as_str() {
                    "" => format!("{node}: {lag}"),
                    fault if self.is_fault_of(*node, fault) => format!("{node}: {lag} (node is faulty)"),
                    fault => format!("{node}: {lag} ({fault})"),
                });
            let leader = if shard.leader == 0 { "none".into() } else { shard.leader.to_string() };
            let id = shard.id;
            let term = shard.term;
            let commit = shard.commit;
            let replicas = replicas.collect::<Vec<_>>().join(", ");
            let _ = writeln!(out, "{id:>6} {leader:>6} {term:>6} {commit:>10}  {replicas}");
        }
        out
    }

    fn overview(&self) -> String {
        let text = |cluster| overview::text(cluster, &self.stuck);
        let mut out =
            self.cluster.as_ref().map_or_else(|reason| format!("meta shard: {reason}"), text) + "\n";
        for release in BTreeSet::from_iter(self.nodes.iter().filter_map(|node| node.release)) {
            let nodes = Vec::from_iter(
                self.nodes.iter().filter(|node| node.release == Some(release)).map(|node| node.id),
            );
            out += &format!("nodes on release {release}: {}\n", overview::listed(&nodes));
        }
        if let (Ok(cluster), Some(Some(oldest))) =
            (&self.cluster, self.nodes.iter().map(|node| node.release).min())
            && cluster.version < oldest
        {
            out += &format!(
                "all nodes run release {oldest}: `floe upgrade finish` finalizes the upgrade, which cannot be undone\n"
            );
        }
        let replication = self.replication;
        let under_replicated =
            self.shards.iter().filter(|shard| shard.leader > 0 && shard.voters.len() < replication).count();
        if under_replicated > 0
            && !self.cluster.as_ref().is_ok_and(|cluster| cluster.policy.balance > Balance::Off)
        {
            out += &format!(
                "{} {} fewer than {replication} voters: `floe admit NODE` adds one\n",
                counted(under_replicated, "shard"),
                if under_replicated == 1 { "has" } else { "have" }
            );
        }
        out
    }

    fn is_fault_of(&self, node: u64, fault: &str) -> bool {
        self.nodes.iter().any(|other| other.id == node && other.fault() == Some(fault))
    }

    fn json(&self) -> Value {
        let nodes = self.nodes.iter().map(|node| match &node.status {
            Ok(status) => json!({
                "node": node.id, "address": node.address, "up": true,
                "notice": node.notice.as_ref().map(|notice| &notice.text),
                "checkpoints": node.checkpoints.map(checkpoints::json),
                "contended_keys": contention::json(&node.contended),
                "tls": node.tls.as_ref().map(tls::json),
                "driver": node.driver.map(|driver| driver.to_string()),
                "release": node.release.map(|release| release.to_string()),
                "start": status.boot_epoch, "uptime_ms": status.uptime_ms,
                "cores": status.cores.iter().zip(cores::count_shards(status)).map(|(core, shards)| json!({
                    "runs": core.runs, "replicas": shards.replicas, "leads": shards.leads,
                    "log_disk_bytes": core.log_disk_bytes, "log_queued_bytes": core.log_queued_bytes,
                    "requests_pending": core.requests_pending, "requests": core.requests,
                    "busy": core.busy, "elections": core.elections,
                })).collect::<Vec<_>>(),
                "replicas": status.shards.iter().map(|replica| json!({
                    "shard": replica.shard, "core": replica.core, "replica": replica.replica,
                    "term": replica.term, "leader": replica.leader, "leads": replica.is_leader,
                    "commit": replica.commit, "applied": replica.applied, "last": replica.last,
                    "flushed": replica.flushed, "log_bytes": replica.log_bytes,
                    "size_bytes": replica.size_bytes, "fault": replica.fault,
                })).collect::<Vec<_>>(),
            }),
            Err(reason) => json!({ "node": node.id, "address": node.address, "up": false, "reason": reason }),
        });
        let shards = self.shards.iter().map(|shard| {
            let replicas = shard.replicas.iter().map(
                |ReplicaSummary { node, lag, fault }| json!({ "node": node, "lag": lag, "fault": fault }),
            );
            json!({
                "shard": shard.id, "leader": shard.leader, "term": shard.term, "commit": shard.commit,
                "voters": shard.voters,
                "replicas": replicas.collect::<Vec<_>>(),
            })
        });
        let locked = self.locked_keys().map(|locked| {
            json!({ "key": escape(&locked.key), "shard": locked.shard, "waits_for": locked.waits_for,
                "age_ms": locked.age.as_millis() as u64 })
        });
        let described = |cluster| overview::json(cluster, &self.stuck);
        let cluster = self.cluster.as_ref().map_or_else(|reason| json!({ "reason": reason }), described);
        json!({
            "nodes": Value::from_iter(nodes),
            "shards": Value::from_iter(shards),
            "cluster": cluster,
            "locked_keys": Value::from_iter(locked),
            "load": self.load().json(),
        })
    }
}

/// Fetches the map of the cluster's nodes and shards from the first endpoint that responds.
pub fn fetch_map(cluster: &Cluster, limit: Duration) -> Result<MapInfo, String> {
    let connector = cluster.connector()?;
    let mut reasons = Vec::new();
    connector.choose_cluster(cluster.require_endpoints()?).map_err(|error| error.to_string())?;
    for endpoint in cluster.require_endpoints()? {
        match connector.ask_map(endpoint, limit) {
            Ok(map) => return Ok(map),
            Err(error) => reasons.push(error.to_string()),
        }
    }
    Err(reasons.join("\n"))
}

fn summarize_shard(id: u64, replicas: &[(u64, &ReplicaStatus)], nodes: &[Node]) -> ShardSummary {
    // If two replicas claim to lead, the one with the higher term is right.
    let leader =
        replicas.iter().filter(|(_, replica)| replica.is_leader).max_by_key(|(_, replica)| replica.term);
    let commit = replicas.iter().map(|(_, replica)| replica.commit).max().unwrap_or(0);
    let voters = leader.map_or_else(Vec::new, |(_, replica)| replica.voters.clone());
    let leaderless = replicas.iter().filter(|(node, replica)| replica.leader == 0 && voters.contains(node));
    let has_replica = |id: u64| replicas.iter().any(|(node, _)| *node == id);
    let is_missing = |node: &&Node| node.status.is_ok() && voters.contains(&node.id) && !has_replica(node.id);
    let missing = nodes.iter().filter(is_missing).map(|node| node.id).collect();
    ShardSummary {
        id,
        leader: leader.map_or(0, |(node, _)| *node),
        term: replicas.iter().map(|(_, replica)| replica.term).max().unwrap_or(0),
        commit,
        leaderless: leaderless.map(|(node, _)| *node).collect(),
        missing,
        voters,
        replicas: replicas
            .iter()
            .map(|(node, replica)| ReplicaSummary {
                node: *node,
                lag: commit.saturating_sub(replica.applied),
                fault: replica.fault.clone(),
            })
            .collect(),
    }
}

fn node_line(node: &Node, status: &NodeStatus) -> String {
    let sum = |of: fn(&floe::CoreStatus) -> u64| status.cores.iter().map(of).sum::<u64>();
    let leads = status.shards.iter().filter(|replica| replica.is_leader).count();
    let stopped: Vec<_> =
        (0_u16..).zip(&status.cores).filter(|(_, core)| !core.runs).map(|(at, _)| at).collect();
    let mut alerts =
        if stopped.is_empty() { String::new() } else { format!("  cores {stopped:?} ARE NOT RUNNING") };
    if let Some(fault) = node.fault() {
        alerts += &format!("  FAULTY: {fault}");
    }
    format!(
        "{:>5} {:22} {:>6} {:>9} {:>6} {:>9} {:>6} {:>11} {:>8} {:>6} {:>7}{alerts}\n",
        node.id,
        node.address,
        status.boot_epoch,
        uptime(status.uptime_ms / 1000),
        status.cores.len(),
        status.shards.len(),
        leads,
        indicatif::BinaryBytes(sum(|core| core.log_disk_bytes)).to_string(),
        sum(|core| core.requests_pending),
        sum(|core| core.busy),
        node.driver.map_or_else(|| "?".into(), |driver| driver.to_string()),
    )
}

fn uptime(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7200 => format!("{} min", seconds / 60),
        7200..172_800 => format!("{} h", seconds / 3600),
        _ => format!("{} d", seconds / 86_400),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verdict_lists_exactly_the_current_problems() {
        let node = |id, status| Node::new(id, String::new(), status);
        let down = || Err("connecting: refused".into());
        let shard = |leader| ShardSummary {
            id: 1,
            leader,
            term: 1,
            commit: 1,
            voters: vec![1, 2, 4],
            leaderless: Vec::new(),
            missing: Vec::new(),
            replicas: Vec::new(),
        };
        let nodes = vec![node(1, Ok(NodeStatus::default())), node(2, down()), node(4, down())];
        let mut summary = ClusterSummary {
            ranges: BTreeMap::new(),
            absent: Vec::new(),
            nodes,
            shards: vec![shard(0), shard(1)],
            replication: 1,
            cluster: Err(String::new()),
            stuck: Vec::new(),
        };
        let message = summary.verdict().unwrap_err();
        assert!(
            message.contains("no response from node 2, 4: is") && message.contains("reachable leader: 1."),
            "{message}"
        );
        for (node, is_majority) in [(2, false), (4, true)] {
            summary.absent.push((node, Duration::ZERO));
            assert_eq!(summary.verdict().unwrap_err().contains("accept no writes: 1"), is_majority);
        }
        summary.absent.clear();
        summary.nodes.truncate(1);
        assert!(!summary.verdict().unwrap_err().contains("no response"));
        summary.shards.remove(0);
        assert_eq!(summary.verdict(), Ok(()));
        summary.shards[0].leaderless.push(1);
        assert!(summary.verdict().unwrap_err().starts_with("node 1 knows no leader for 1 shard "));
        summary.shards[0].leaderless.clear();
        summary.shards[0].replicas = vec![
            ReplicaSummary { node: 1, lag: 0, fault: "table 9 is corrupt".into() },
            ReplicaSummary { node: 2, lag: 3, fault: String::new() },
        ];
        assert_eq!(summary.verdict().unwrap_err(), "node 1, replicas of shards 1: table 9 is corrupt");
    }
}
