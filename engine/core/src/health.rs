//! What can be wrong with a node.
//!
//! `Gateway::health` collects a node's [`Problem`]s. `/health`, `floe status` and the metric `floe_health_problem` all
//! show that list. A core moves its leaderships away for the part of it that [`file_call_problems`] finds
//! (`worker/monitoring/file_watch.rs`), and for a full disk.
//!
//! A disk is judged by the results of the node's calls, and not by known causes. A quota, a lack of inodes and a file
//! system that has become read-only all appear as calls that keep failing.

use floe_os::vfs::Monitor;
use floe_raft::Nanos;

const SECOND: Nanos = 1_000_000_000;
/// A call counts as hung after this long. A healthy but saturated disk can take several seconds for a sync.
const HUNG_AFTER_NS: Nanos = 10 * SECOND;
/// Errors count once they have recurred for this long, so that one failed attempt and its retry do not.
const FAILING_AFTER_NS: Nanos = 2 * SECOND;

/// The kinds of [`Problem`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ProblemKind {
    /// The data directory, or a WAL segment that is in use, is gone.
    FilesLost,
    /// A core has failed, or is stuck.
    CoreStopped,
    /// The node's peers reject it, or it waits for them before it creates its replicas.
    NotAMember,
    /// The node was drained, or hears from none of its cluster.
    Isolated,
    /// The node's certificate has expired or been revoked.
    Certificate,
    DiskFull,
    DiskHung,
    DiskFailing,
    NoDescriptors,
    /// Replicas are corrupt, or do not apply their committed entries.
    ReplicasStalled,
}

impl ProblemKind {
    /// Each kind with its label in the metrics.
    pub const ALL: &[(Self, &str)] = &[
        (Self::FilesLost, "files_lost"),
        (Self::CoreStopped, "core_stopped"),
        (Self::NotAMember, "not_a_member"),
        (Self::Isolated, "isolated"),
        (Self::Certificate, "certificate"),
        (Self::DiskFull, "disk_full"),
        (Self::DiskHung, "disk_hung"),
        (Self::DiskFailing, "disk_failing"),
        (Self::NoDescriptors, "no_descriptors"),
        (Self::ReplicasStalled, "replicas_stalled"),
    ];
}

/// One reason why a node is unhealthy.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Problem {
    pub kind: ProblemKind,
    /// A line for the operator.
    pub text: String,
}

impl Problem {
    pub fn new(kind: ProblemKind, text: impl Into<String>) -> Self {
        Self { kind, text: text.into() }
    }
}

/// Returns the problems that the results of a node's file calls show.
pub fn file_call_problems(now: Nanos, calls: &Monitor) -> Vec<Problem> {
    let mut problems = Vec::new();
    if let Some((call, began_at)) = calls.oldest_call()
        && now >= began_at + HUNG_AFTER_NS
    {
        let text =
            format!("the disk does not respond: {call} has taken {} s so far", (now - began_at) / SECOND);
        problems.push(Problem::new(ProblemKind::DiskHung, text));
    }
    for failure in calls.failures(now) {
        if failure.last_at >= failure.first_at + FAILING_AFTER_NS {
            let text = format!("{} keeps failing: {}", failure.call, failure.error);
            problems.push(Problem::new(ProblemKind::DiskFailing, text));
        }
    }
    problems
}
