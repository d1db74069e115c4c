//! Logs what happens to a core's replicas: changes of leader, and each [`Activity`] that they report.
//!
//! Every line has the fields `node`, `shard` and `term`. Each kind of line is throttled separately, so a failover of
//! thousands of shards cannot hide a split. Shard boundaries are the only keys that are logged.

use super::context::Context;
use super::core::MS;
use crate::key_text::escape;
use floe_os::throttled;
use floe_shard::{Activity, ActivityKind, NodeId, ReplicaPlace, ReplicaRole, ShardId};

/// Only this many bytes of a shard boundary are logged.
const BOUNDARY_BYTES_MAX: usize = 32;

/// Logs a change of leader. Call it in the turn that reported the change, so that the replica is still in that term.
pub(crate) fn log_leader(shard: ShardId, leader: Option<NodeId>, cx: &Context) {
    let node = cx.config.me.node.0;
    let term = cx.multi.replicas().raft(shard).map(|raft| raft.term());
    let shard = shard.0;
    match leader {
        Some(NodeId(leader)) => throttled!(INFO, "leader elected", node, shard, term, leader),
        None => throttled!(INFO, "no leader", node, shard, term),
    }
}

pub(crate) fn log_activity(NodeId(node): NodeId, Activity { shard: ShardId(shard), term, kind }: Activity) {
    macro_rules! log {
        ($message:literal $($fields:tt)*) => {
            throttled!(INFO, $message, node, shard, term $($fields)*)
        };
    }
    match kind {
        ActivityKind::Created => log!("replica created"),
        ActivityKind::TakingOver { peer } => log!("leadership transfer received", peer = peer.0),
        ActivityKind::Removed { reason } => log!("replica removed", reason),
        ActivityKind::MembersChanged { index, before, after } => {
            log!("membership changed", index, change = difference(&before, &after), members = list(&after))
        }
        ActivityKind::Split { index, child, boundary } => {
            log!("shard split", index, child = child.0, boundary = shorten(&boundary))
        }
        ActivityKind::Frozen { index } => log!("shard frozen for a merge", index),
        ActivityKind::Merged { index, right, boundary } => {
            log!("shards merged", index, absorbed = right.0, boundary = shorten(&boundary))
        }
        ActivityKind::SendStarted { peer, index } => log!("sending snapshot", peer = peer.0, index),
        ActivityKind::Sent { peer, index, bytes, duration_ns } => {
            log!("snapshot sent", peer = peer.0, index, bytes, duration_ms = duration_ns / MS)
        }
        ActivityKind::SendFailed { peer, reason } => {
            log!("sending snapshot failed", peer = peer.map(|peer| peer.0), reason)
        }
        ActivityKind::ReceiveStarted { peer, index } => log!("receiving snapshot", peer = peer.0, index),
        ActivityKind::Received { peer, index, bytes, duration_ns } => {
            log!("snapshot installed", peer = peer.0, index, bytes, duration_ms = duration_ns / MS)
        }
        ActivityKind::ReceiveFailed { peer, reason } => {
            log!("receiving snapshot failed", peer = peer.0, reason)
        }
    }
}

/// Describes the members, for example as `n1 voter, n2 voter, n4 learner`.
fn list(members: &[ReplicaPlace]) -> String {
    Vec::from_iter(members.iter().map(describe)).join(", ")
}

/// Describes the members that are new, have a new role or are gone, for example as `n4 voter, n3 removed`.
fn difference(before: &[ReplicaPlace], after: &[ReplicaPlace]) -> String {
    let changed = after.iter().filter(|member| !before.contains(member)).map(describe);
    let removed = before.iter().filter(|old| after.iter().all(|new| new.replica != old.replica));
    Vec::from_iter(changed.chain(removed.map(|old| format!("{} removed", old.node)))).join(", ")
}

fn describe(member: &ReplicaPlace) -> String {
    let role = match member.role {
        ReplicaRole::Voter => "voter",
        ReplicaRole::Learner => "learner",
        ReplicaRole::Incoming => "incoming",
        ReplicaRole::Outgoing => "outgoing",
        ReplicaRole::Demoted => "demoted",
    };
    format!("{} {role}", member.node)
}

fn shorten(boundary: &[u8]) -> String {
    match boundary.split_at_checked(BOUNDARY_BYTES_MAX) {
        Some((start, [_, ..])) => escape(start) + "...",
        _ => escape(boundary),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logged_boundary_is_escaped_and_shortened() {
        assert_eq!(shorten(b"a\n\xff"), r"a\n\xff");
        assert_eq!(shorten(&[b'k'; 32]), "k".repeat(32));
        assert_eq!(shorten(&[b'k'; 1000]), "k".repeat(32) + "...");
    }

    #[test]
    fn logged_membership_change_lists_only_affected_members() {
        let before = floe_shard::pre_split(&[1, 2, 3].map(NodeId), 1, 3).remove(0).replicas;
        let after = [before[0], ReplicaPlace { role: ReplicaRole::Learner, ..before[1] }];
        let expected = format!("{} learner, {} removed", before[1].node, before[2].node);
        assert_eq!(difference(&before, &after), expected);
    }
}
