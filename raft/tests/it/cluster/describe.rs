//! Compact text forms of messages and states, for the golden scripts.

use floe_raft::{Body, Entry, EntryKind, Membership, Message, ReplicaId, RoleKind};

pub fn describe_entry(entry: &Entry) -> String {
    match entry.kind {
        EntryKind::Noop => format!("{}:noop", entry.mark),
        EntryKind::Membership => {
            let (membership, _) = Membership::decode(&entry.data).expect("a membership");
            format!("{}:{}", entry.mark, describe_membership(&membership))
        }
        _ if entry.data.len() > 8 => format!("{}:[{}]", entry.mark, entry.data.len()),
        _ => format!("{}:{}", entry.mark, String::from_utf8_lossy(&entry.data)),
    }
}

/// Formats a membership as `{voters}`, or as `{incoming}&{outgoing}` if it is joint. Where they apply, this is followed
/// by `+learners`, `~voters that become learners` and `auto`.
pub fn describe_membership(membership: &Membership) -> String {
    let list = |ids: &[ReplicaId]| ids.iter().map(|id| id.get().to_string()).collect::<Vec<_>>().join(",");
    let mut text = format!("{{{}}}", list(&membership.voters));
    if membership.is_joint() {
        text += &format!("&{{{}}}", list(&membership.voters_outgoing));
    }
    for (sign, ids) in [('+', &membership.learners), ('~', &membership.learners_next)] {
        if !ids.is_empty() {
            text += &format!("{sign}{}", list(ids));
        }
    }
    text + if membership.auto_leave { "auto" } else { "" }
}

pub fn describe(message: &Message) -> String {
    let body = match &message.body {
        Body::PreVote { last } => format!("pre-vote last={last}"),
        Body::PreVoteReply { granted } => {
            format!("pre-vote {}", if *granted { "granted" } else { "refused" })
        }
        Body::Vote { last, transfer } => {
            format!("vote last={last}{}", if *transfer { " transfer" } else { "" })
        }
        Body::VoteReply { granted } => format!("vote {}", if *granted { "granted" } else { "refused" }),
        Body::Append { prev, commit, entries, .. } => {
            let entries: Vec<_> = entries.iter().map(describe_entry).collect();
            format!("append prev={prev} commit={commit} [{}]", entries.join(" "))
        }
        Body::AppendAccepted { matched, .. } => format!("accepted {matched}"),
        Body::AppendFull { matched, .. } => format!("full after {matched}"),
        Body::AppendRejected { prev, hint, .. } => format!("rejected prev={prev} hint={hint}"),
        Body::Heartbeat { commit, read_round, .. } => format!("heartbeat commit={commit} round={read_round}"),
        Body::HeartbeatReply { read_round, .. } => format!("heartbeat reply round={read_round}"),
        Body::TimeoutNow => "timeout now".into(),
        Body::ReadIndex { context } => format!("read index {context}"),
        Body::ReadIndexReply { context, index } => format!("read index {context} is {index}"),
        Body::ReadIndexRejected { context } => format!("read index {context} refused"),
        Body::InstallSnapshot { mark, .. } => format!("install snapshot {mark}"),
    };
    format!("  {}>{} t{} {body}", message.from, message.to, message.term)
}

pub fn describe_role(role: RoleKind) -> &'static str {
    match role {
        RoleKind::Follower => "follower",
        RoleKind::PreCandidate => "pre-candidate",
        RoleKind::Candidate => "candidate",
        RoleKind::Leader => "leader",
    }
}
