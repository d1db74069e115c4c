//! Decides whether a node is healthy. `floe_core::health` describes who acts on the result.

use super::Gateway;
use crate::open_files;
use floe_core::health::{self, Problem, ProblemKind};
use floe_core::metrics::CoreMetrics;
use floe_os::clock;
use floe_raft::Nanos;
use std::sync::atomic::Ordering::Relaxed;

/// A core counts as stuck if it has not done its periodic work for this long.
const STUCK_AFTER_NS: Nanos = 2_000_000_000;

impl Gateway {
    /// Returns everything that is wrong with the node, most serious first. It only reads what others have published, so
    /// it also answers if a core or the disk hangs.
    pub(crate) fn health(&self) -> Vec<Problem> {
        let now = clock::now();
        let cluster = &self.shared.cluster_state;
        let needs_restart = |reason| format!("{reason}; the node needs a restart");
        let no_tls = |reason| format!("TLS connections are impossible: {reason}");
        let no_descriptors = "no file descriptor is left: files and connections are waiting for one. Raise the \
                              limit of open files";
        let found = [
            (ProblemKind::FilesLost, self.dir.loss().map(needs_restart)),
            (ProblemKind::CoreStopped, self.stopped_cores(now)),
            (ProblemKind::NotAMember, self.notice().filter(|notice| notice.waits).map(|notice| notice.text)),
            (
                ProblemKind::Isolated,
                cluster.isolation_reason(now).or_else(|| cluster.replaced_node_warning()),
            ),
            (
                ProblemKind::Certificate,
                self.keyring.as_ref().and_then(|keyring| keyring.status().refused).map(no_tls),
            ),
            (ProblemKind::DiskFull, self.full_disk()),
            (ProblemKind::NoDescriptors, open_files::are_lacking().then(|| no_descriptors.into())),
        ];
        let mut problems =
            Vec::from_iter(found.into_iter().filter_map(|(kind, text)| Some(Problem::new(kind, text?))));
        problems.extend(health::file_call_problems(now, self.dir.monitor()));

        let stalled: u64 = self.metrics.iter().map(|core| core.replicas_standing.load(Relaxed)).sum();
        if stalled > 0 {
            problems.push(Problem::new(ProblemKind::ReplicasStalled, format!("stalled replicas: {stalled}")));
        }
        problems
    }

    fn stopped_cores(&self, now: Nanos) -> Option<String> {
        let cores = || self.metrics.iter().enumerate();
        if let Some((core, reason)) = cores().find_map(|(core, metrics)| Some((core, metrics.failure.get()?)))
        {
            return Some(format!("core {core} has ended: {reason}; the node needs a restart"));
        }
        let is_stuck =
            |core: &CoreMetrics| now > core.alive_at.load(Relaxed).max(self.started) + STUCK_AFTER_NS;
        let stuck = Vec::from_iter(cores().filter(|(_, metrics)| is_stuck(metrics)).map(|(core, _)| core));
        (!stuck.is_empty()).then(|| format!("cores {stuck:?} are not running; see the node's log"))
    }

    fn full_disk(&self) -> Option<String> {
        let left = self.metrics.first()?.disk_free_bytes.load(Relaxed) >> 20;
        let state = match self.metrics.iter().map(|core| core.disk_full.load(Relaxed)).max()? {
            0 => return None,
            1 => format!("nearly full, with {left} MiB left: only deletes"),
            _ => format!("full or out of inodes or quota, with {left} MiB left: no writes"),
        };
        Some(format!("the node's disk is {state} are accepted until space is freed"))
    }
}
