//! Formats the cluster status reported by the meta shard, as text and as JSON.

use crate::output::{counted, counted_are};
use floe::cli::rows::escape;
use floe::{ClusterStatus, MoveStatus, NodeState, Order, Policy, RangePin, StuckOrder};
use indicatif::BinaryBytes;
use serde_json::{Value, json};

/// The maximum number of stuck orders that are listed individually.
const STUCK_NAMED_MAX: usize = 8;

pub fn stuck_lines(orders: &[StuckOrder]) -> Vec<String> {
    let more = orders.len().saturating_sub(STUCK_NAMED_MAX);
    let mut lines = Vec::from_iter(orders.iter().take(STUCK_NAMED_MAX).map(ToString::to_string));
    if more > 0 {
        lines.push(format!("stuck: {}; `floe status --json` lists all", counted(more, "more order")));
    }
    lines
}

fn stuck_json(stuck: &StuckOrder) -> Value {
    let (order, shard, node) = match stuck.order {
        Order::MetaWrite => ("meta-write", None, None),
        Order::Leave(node) => ("leave", None, Some(node)),
        Order::Boundaries => ("boundaries", None, None),
        Order::Split(shard) => ("split", Some(shard), None),
        Order::Move(shard) => ("move", Some(shard), None),
        _ => ("other", None, None),
    };
    let seconds = stuck.stuck_for.as_secs();
    json!({ "order": order, "shard": shard, "node": node, "seconds": seconds, "reason": stuck.reason })
}

pub fn listed(nodes: &[u64]) -> String {
    let mut nodes = nodes.to_vec();
    nodes.sort_unstable();
    Vec::from_iter(nodes.iter().map(u64::to_string)).join(", ")
}

pub fn policy_text(policy: &Policy) -> String {
    let automatic = if policy.has_automatic_split_size() { " (auto)" } else { "" };
    let by_size =
        (policy.split_bytes > 0).then(|| format!("at {}{automatic}", BinaryBytes(policy.split_bytes)));
    let by_load = (policy.split_load > 0).then(|| format!("at {} requests/s", policy.split_load));
    let splits = by_size.into_iter().chain(by_load).reduce(|size, load| format!("{size} or {load}"));
    format!(
        "balance {}{}; {} per shard; a node is dead after {} s; {} per node at a time, {}/s; shards split {}{}",
        policy.balance,
        if policy.balance_after_split { " until a shard splits automatically" } else { "" },
        counted(policy.replication, "voter"),
        policy.dead_after.as_secs(),
        counted(policy.moves_per_node, "move"),
        BinaryBytes(policy.move_bytes_per_second),
        splits.as_deref().unwrap_or("only manually"),
        match policy.merge_after_seconds {
            0 => String::new(),
            seconds => format!(", and merge after {seconds} s"),
        }
    )
}

pub fn text(cluster: &ClusterStatus, stuck: &[StuckOrder]) -> String {
    let ClusterStatus { meta_leader, shards, next_shard, under_replicated, .. } = cluster;
    let voters = listed(&cluster.meta_voters);
    let mut lines = vec![
        format!(
            "meta shard: on nodes {voters}, led by {meta_leader}; it lists {}, the next id is {next_shard}",
            counted(shards, "shard")
        ),
        format!("cluster version: {}", cluster.version),
        policy_text(&cluster.policy),
    ];
    for &state in NodeState::ALL {
        let nodes = cluster.nodes.iter().filter(|node| node.state == state).map(|node| match state {
            NodeState::Gone => node.node.to_string(),
            _ => format!(
                "{} ({})",
                node.node,
                [&[BinaryBytes(node.bytes).to_string()], &node.labels[..]].concat().join(", ")
            ),
        });
        let nodes = Vec::from_iter(nodes).join(", ");
        if !nodes.is_empty() {
            lines.push(format!("nodes {state}: {nodes}"));
        }
    }
    if *under_replicated > 0 {
        lines.push(format!("{} under-replicated", counted_are(under_replicated, "shard")));
    }
    lines.extend(cluster.pins.iter().map(|pin| format!("pinned: {pin}")));
    lines.extend(crate::admin::pin::unmatched_labels(cluster));
    if cluster.splits_pending > 0 {
        lines.push(format!("{} pending", counted_are(cluster.splits_pending, "split")));
    }
    lines.extend(cluster.moves.iter().map(ToString::to_string));
    if !cluster.hindrance.is_empty() {
        lines.push(cluster.hindrance.clone());
    }
    lines.extend(stuck_lines(stuck));
    lines.join("\n")
}

pub fn policy_json(policy: &Policy) -> Value {
    json!({
        "balance": policy.balance.to_string(), "replication": policy.replication,
        "dead_after_seconds": policy.dead_after.as_secs(), "moves_per_node": policy.moves_per_node,
        "move_bytes_per_second": policy.move_bytes_per_second,
        "split_bytes": policy.split_bytes,
        "split_size_is_automatic": policy.has_automatic_split_size(),
        "split_load": policy.split_load,
        "merge_after_seconds": policy.merge_after_seconds,
        "balance_after_split": policy.balance_after_split,
    })
}

pub fn pin_json(pin: &RangePin) -> Value {
    let RangePin { start, end, may_split, replication, labels, leader, .. } = pin;
    json!({
        "start": escape(start), "end": escape(end), "may_split": may_split, "replication": replication,
        "labels": labels, "leader": leader,
    })
}

pub fn move_json(moving: &MoveStatus) -> Value {
    let MoveStatus { shard, from, to, bytes, percent, reason, .. } = moving;
    json!({ "shard": shard, "from": from, "to": to, "bytes": bytes, "percent": percent, "reason": reason })
}

pub fn json(cluster: &ClusterStatus, stuck: &[StuckOrder]) -> Value {
    let nodes = cluster.nodes.iter().map(|node| {
        json!({
            "node": node.node, "address": node.address, "labels": node.labels, "state": node.state.to_string(),
            "replicas": node.replicas, "leads": node.leads, "bytes": node.bytes,
        })
    });
    json!({
        "meta_leader": cluster.meta_leader, "meta_voters": cluster.meta_voters, "policy": policy_json(&cluster.policy),
        "nodes": Vec::from_iter(nodes), "moves": Vec::from_iter(cluster.moves.iter().map(move_json)),
        "pins": Vec::from_iter(cluster.pins.iter().map(pin_json)),
        "splits_pending": cluster.splits_pending,
        "shards": cluster.shards, "next_shard": cluster.next_shard, "under_replicated": cluster.under_replicated,
        "stuck": Vec::from_iter(stuck.iter().map(stuck_json)),
        "hindrance": cluster.hindrance, "settled": cluster.is_settled, "version": cluster.version.to_string(),
    })
}
