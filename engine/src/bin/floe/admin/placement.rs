//! The commands that control replica placement: `floe move`, `drain`, `cancel`, `explain` and `balance`.
//!
//! The cluster does the work, and a command only monitors it, so the work continues if the command is interrupted.

use crate::Failure;
use crate::admin::status::overview::{listed, move_json, pin_json, policy_json, policy_text, stuck_lines};
use crate::cluster::Cluster;
use crate::repair::members::parse_node_id;
use clap::{Args, ValueEnum};
use floe::cli::rows::escape;
use floe::{Balance, Client, ClusterError, ClusterNode, ClusterStatus, NodeId, NodeState, ShardId};
use indicatif::{BinaryBytes, HumanDuration};
use serde_json::json;
use std::ops::ControlFlow;
use std::time::{Duration, Instant};

const POLL_EVERY: Duration = Duration::from_millis(200);
const REPORT_EVERY: Duration = Duration::from_secs(2);

/// Moves a shard's replica to another node, and waits for the move to finish.
///
/// The new replica catches up and becomes a voter before the old one is removed. The move continues after Ctrl-C.
#[derive(Args)]
#[command(after_help = "Example:\n  floe move --endpoints 127.0.0.1:7401 7 --from 1 --to 4")]
pub struct MoveArgs {
    #[command(flatten)]
    cluster: Cluster,
    /// The shard's id, as shown by `floe status --shards`.
    shard: u64,
    /// The node that has the replica.
    #[arg(long, value_parser = parse_node_id, value_name = "NODE")]
    from: u64,
    /// The node that will receive the replica.
    #[arg(long, value_parser = parse_node_id, value_name = "NODE")]
    to: u64,
}

/// Moves all replicas off a node, and waits until the node can be shut down permanently.
///
/// The node may be dead. If no other node can take a replica, the command reports this and waits. The drain continues
/// after Ctrl-C; run the command again to follow its progress.
#[derive(Args)]
#[command(after_help = "Example:\n  floe drain --endpoints 127.0.0.1:7401 3")]
pub struct DrainArgs {
    #[command(flatten)]
    cluster: Cluster,
    /// The node's id, as shown by `floe status`.
    #[arg(value_parser = parse_node_id)]
    node: u64,
    /// Cancel an unfinished drain, so that the node can hold replicas again.
    #[arg(long)]
    cancel: bool,
}

/// Cancels a shard's move or split, and drops any boundaries requested within it.
///
/// The shard's leader then rolls back the operation, and `floe explain` shows the progress. A move can no longer be
/// cancelled once its new replica votes, nor a split once it is in the shard's Raft log. The cluster schedules a new
/// move or split if the shard still needs one. First stop any `floe split` that is still waiting, or it will repeat its
/// request.
#[derive(Args)]
#[command(after_help = "Example:\n  floe cancel --endpoints 127.0.0.1:7401 7")]
pub struct CancelArgs {
    #[command(flatten)]
    cluster: Cluster,
    /// The shard's id, as shown by `floe status`.
    shard: u64,
}

/// Explains where a shard is placed, why, and what will happen to it next.
#[derive(Args)]
#[command(after_help = "Example:\n  floe explain --endpoints 127.0.0.1:7401 7")]
pub struct ExplainArgs {
    #[command(flatten)]
    cluster: Cluster,
    /// The shard; 0 is the meta shard.
    shard: u64,
    /// Print one JSON object.
    #[arg(long)]
    json: bool,
}

/// A split size in bytes, or `None` for an automatic one.
#[derive(Clone, Copy)]
struct SplitSize(Option<u64>);

fn parse_split_size(text: &str) -> Result<SplitSize, String> {
    if text == "auto" {
        return Ok(SplitSize(None));
    }
    floe::cli::units::mebibytes(text)
        .map(|bytes| SplitSize(Some(bytes)))
        .map_err(|why| format!("{why}, or auto"))
}

/// Shows and changes the cluster's automatic rebalancing and splitting. These settings apply to all nodes, and survive
/// restarts.
#[derive(Args)]
#[command(
    after_help = "Examples:\n  floe balance --endpoints 127.0.0.1:7401 --dry-run\n  floe balance --endpoints 127.0.0.1:7401 --mode full --dead-after 300"
)]
pub struct BalanceArgs {
    #[command(flatten)]
    cluster: Cluster,
    /// Which replicas the cluster moves automatically.
    #[arg(long, value_enum)]
    mode: Option<Mode>,
    /// Voters that each shard should have: 1 to 7.
    #[arg(long)]
    replication: Option<u32>,
    /// Replace a node's replicas once it has been unresponsive for this long.
    #[arg(long, value_parser = floe::cli::units::seconds, value_name = "SECONDS")]
    dead_after: Option<Duration>,
    /// Maximum concurrent moves per node, outgoing and incoming: 1 to 64 each.
    #[arg(long)]
    moves_per_node: Option<u32>,
    /// The average rate at which a node sends, and receives, data for moves.
    #[arg(long, value_parser = floe::cli::units::mebibytes, value_name = "MIB_PER_SECOND")]
    move_rate: Option<u64>,
    /// A shard splits at this size, or at an eighth of it in the memory store; 0 = never; auto = between 512 MiB and
    /// 4 GiB, growing with the data per node.
    #[arg(long, value_name = "MIB", value_parser = parse_split_size)]
    split_size: Option<SplitSize>,
    /// A shard splits at this load, if some key divides it evenly; 0 = never.
    #[arg(long, value_name = "REQUESTS_PER_SECOND")]
    split_load: Option<u32>,
    /// Merge small, idle adjacent shards after this long; 0 = never. Manually created boundaries are kept.
    #[arg(long, value_parser = floe::cli::units::whole_seconds, value_name = "SECONDS", conflicts_with = "dry_run")]
    merge_after: Option<u32>,
    /// Only show the first moves that `--mode full` would start now.
    #[arg(long, conflicts_with_all = ["mode", "replication", "dead_after", "moves_per_node", "move_rate", "split_size", "split_load"])]
    dry_run: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

#[derive(Clone, Copy, ValueEnum)]
enum Mode {
    /// Move no replicas automatically.
    Off,
    /// Replace the replicas of dead nodes, add missing replicas, and spread voters across zones.
    RepairOnly,
    /// Also balance the load across nodes.
    Full,
}

impl From<ClusterError> for Failure {
    fn from(error: ClusterError) -> Self {
        Self::Error(error.to_string())
    }
}

pub fn print_line(line: &str) -> Result<(), Failure> {
    crate::show(format!("{line}\n").as_bytes())
}

/// Calls `poll` until it returns a result. In the meantime, its progress text is printed to standard error
/// periodically, if it has changed.
pub fn poll_until<T>(
    mut poll: impl FnMut() -> Result<ControlFlow<T, String>, ClusterError>,
) -> Result<T, Failure> {
    let mut reported = String::new();
    let mut reported_at = Instant::now();
    let began = Instant::now();
    loop {
        let text = match poll() {
            Ok(ControlFlow::Break(result)) => return Ok(result),
            Ok(ControlFlow::Continue(text)) => text,
            Err(error @ ClusterError::Unanswered(_)) => format!("waiting: {error}"),
            Err(error) => return Err(error.into()),
        };
        if text != reported && reported_at.elapsed() >= REPORT_EVERY {
            eprintln!("{text}");
            reported = text;
            reported_at = Instant::now();
        }
        std::thread::sleep((began.elapsed() / 50).clamp(POLL_EVERY / 10, POLL_EVERY));
    }
}

pub fn move_replica(args: &MoveArgs) -> Result<(), Failure> {
    let client = args.cluster.admin_client()?;
    let MoveArgs { shard, from, to, .. } = args;
    client.admin().move_replica_blocking(ShardId(*shard), NodeId(*from), NodeId(*to))?;
    let voters = poll_until(|| {
        let found = client.admin().explain(ShardId(*shard)).wait()?;
        let ours = found.moving.filter(|moving| (moving.from, moving.to) == (Some(*from), Some(*to)));
        Ok(ours.map_or(ControlFlow::Break(found.voters), |moving| ControlFlow::Continue(moving.to_string())))
    })?;

    let location = format!("its voters are on nodes {}", listed(&voters));
    if voters.contains(from) || !voters.contains(to) {
        return Err(format!(
            "shard {shard} has not moved: {location}. `floe explain {shard}` shows the nodes"
        )
        .into());
    }
    crate::output::print_message(&format!(
        "shard {shard} has moved from node {from} to node {to}; {location}\n"
    ));
    Ok(())
}

pub fn cancel(args: &CancelArgs) -> Result<(), Failure> {
    let client = args.cluster.admin_client()?;
    let shard = args.shard;
    client.admin().cancel_order(ShardId(shard)).wait()?;
    crate::output::print_message(&format!(
        "any move or split of shard {shard} is cancelled; `floe explain {shard}` shows the outcome\n"
    ));
    Ok(())
}

pub fn drain(args: &DrainArgs) -> Result<(), Failure> {
    let client = args.cluster.admin_client()?;
    let node = args.node;
    if args.cancel {
        client.admin().readmit(NodeId(node)).wait()?;
        crate::output::print_message(&format!("node {node} may have replicas again\n"));
        return Ok(());
    }
    drain_node(&client, node)
}

pub fn drain_node(client: &Client, node: u64) -> Result<(), Failure> {
    client.admin().drain(NodeId(node)).wait()?;
    let began = Instant::now();
    let mut first = None;
    let is_gone = poll_until(|| {
        let cluster = client.admin().status().wait()?;
        let Some(now) = cluster.node(node).filter(|now| now.state == NodeState::Draining) else {
            return Ok(ControlFlow::Break(
                cluster.node(node).is_some_and(|now| now.state == NodeState::Gone),
            ));
        };
        let first = first.get_or_insert_with(|| now.clone());
        let stuck = stuck_lines(&client.admin().stuck_orders().wait()?).join("\n");
        let outlook = if !stuck.is_empty() {
            stuck
        } else if cluster.moves.is_empty() && !cluster.hindrance.is_empty() {
            format!("waiting: {}", cluster.hindrance)
        } else if let Some(left) = estimate_remaining(first, now, began.elapsed()) {
            format!("about {} to go", HumanDuration(left))
        } else {
            cluster.moves.first().map_or_else(|| "moves are starting".into(), ToString::to_string)
        };
        let replicas = now.replicas;
        let bytes = BinaryBytes(now.bytes);
        Ok(ControlFlow::Continue(format!(
            "node {node}: {replicas} of {} replicas are left ({bytes}); {outlook}",
            first.replicas
        )))
    })?;

    if !is_gone {
        return Err(Failure::Negative(format!("the drain of node {node} was cancelled")));
    }
    crate::output::print_message(&format!("node {node} is drained: it can be shut down permanently\n"));
    Ok(())
}

/// Estimates the remaining time from the speed so far. Each replica counts as an extra 4 MiB, because even a small
/// one takes time to move.
fn estimate_remaining(first: &ClusterNode, now: &ClusterNode, so_far: Duration) -> Option<Duration> {
    if now.replicas >= first.replicas {
        return None;
    }
    let work = |node: &ClusterNode| (node.bytes + (node.replicas << 22)) as f64;
    let done = work(first) - work(now);
    Duration::try_from_secs_f64(so_far.as_secs_f64() * work(now) / done).ok()
}

pub fn explain(args: &ExplainArgs) -> Result<(), Failure> {
    let shard = args.shard;
    let found = args.cluster.admin_client()?.admin().explain(ShardId(args.shard)).wait()?;
    if args.json {
        let object = json!({
            "shard": shard, "voters": found.voters, "leader": found.leader, "bytes": found.bytes,
            "move": found.moving.as_ref().map(move_json), "verdict": found.verdict, "nodes": found.nodes,
            "start": escape(&found.start), "end": escape(&found.end), "pin": found.pin.as_ref().map(pin_json),
        });
        return print_line(&object.to_string());
    }
    let pin = found.pin.map_or_else(String::new, |pin| format!(", within the pin {pin}"));
    let keys = if shard == 0 {
        String::new()
    } else {
        format!("it has the keys \"{}\"..\"{}\"{pin}\n", escape(&found.start), escape(&found.end))
    };
    let leader =
        found.leader.map_or_else(|| "no leader has reported".into(), |node| format!("node {node} leads"));
    let bytes = BinaryBytes(found.bytes);
    let voters = listed(&found.voters);
    let nodes = found.nodes.join("\n  ");
    print_line(&format!(
        "shard {shard} ({bytes}) has voters on nodes {voters}; {leader}\n{keys}{}\n  {nodes}",
        found.verdict
    ))
}

pub fn balance(args: &BalanceArgs) -> Result<(), Failure> {
    let client = args.cluster.admin_client()?;
    if args.dry_run {
        let moves = client.admin().next_moves().wait()?;
        if args.json {
            return print_line(&json!({ "moves": Vec::from_iter(moves.iter().map(move_json)) }).to_string());
        }
        if moves.is_empty() {
            return print_line("no move would start now");
        }
        for planned in &moves {
            print_line(&format!("would start: {planned}"))?;
        }
        return Ok(());
    }

    let ClusterStatus { policy: before, .. } = client.admin().status().wait()?;
    let mut policy = before.clone();
    policy.balance = match args.mode {
        None => policy.balance,
        Some(Mode::Off) => Balance::Off,
        Some(Mode::RepairOnly) => Balance::RepairOnly,
        Some(Mode::Full) => Balance::Full,
    };
    policy.replication = args.replication.unwrap_or(policy.replication);
    policy.dead_after = args.dead_after.unwrap_or(policy.dead_after);
    policy.moves_per_node = args.moves_per_node.unwrap_or(policy.moves_per_node);
    policy.move_bytes_per_second = args.move_rate.unwrap_or(policy.move_bytes_per_second);
    if let Some(SplitSize(bytes)) = args.split_size {
        policy.set_split_bytes(bytes);
    }
    policy.split_load = args.split_load.unwrap_or(policy.split_load);
    policy.merge_after_seconds = args.merge_after.unwrap_or(policy.merge_after_seconds);
    policy.balance_after_split &= args.mode.is_none();

    let becomes_automatic = policy.has_automatic_split_size() && !before.has_automatic_split_size();

    if policy != before {
        client.admin().set_policy(policy.clone()).wait()?;
        if becomes_automatic {
            // Show the size that the cluster has chosen.
            policy = client.admin().status().wait()?.policy;
        }
    }
    print_line(&if args.json { policy_json(&policy).to_string() } else { policy_text(&policy) })
}
