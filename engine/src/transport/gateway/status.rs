//! Assembles a node's status from its cores, its replicas and any node-level faults.

use super::Gateway;
use crate::mailbox::{Control, Mailbox};
use crate::tls::TlsStatus;
use floe_core::health::ProblemKind;
use floe_core::metrics;
use floe_core::metrics::{CoreMetrics, Metrics};
use floe_core::protocol::codec::{CoreStatus, NodeStatus, ReplicaStatus};
use floe_core::protocol::control::Notice;
use floe_core::protocol::control::node_metrics::NodeMetrics;
use floe_os::clock;
use floe_shard::{ReplicaPlace, ReplicaRole, ShardId, ShardStatus};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::channel;
use std::time::Duration;

/// How long a core may take to report on its replicas.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

impl Gateway {
    /// Returns a notice for the operator, such as why the node's peers exclude it or why it has no replicas.
    pub(crate) fn notice(&self) -> Option<Notice> {
        let describe = |why| format!("node {} is excluded from the cluster: {why}", self.node.0);
        let excluded = self.stores.exclusion(self.node).map(|why| Notice::new(true, describe(why)));
        let unconfirmed = || Some(Notice::new(false, self.stores.progress.describe_wait(self.node)?));
        excluded
            .or_else(unconfirmed)
            .or_else(|| self.cluster_notice())
            .or_else(|| metrics::notice(&self.metrics))
    }

    /// Returns a notice about the node's storage or its cores. `floe status` asks for it if the node reports no replica
    /// that could show the fault.
    pub(super) fn problem_notice(&self) -> Option<Notice> {
        Some(Notice::new(true, format!("node {}: {}", self.node.0, self.node_fault()?)))
    }

    pub(super) fn node_metrics(&self) -> NodeMetrics {
        let mut sum = Metrics::sum(self.metrics.iter().map(|core| &**core));
        self.shared.cells.served.add_to(&mut sum);
        let config = self.tuner.settings().config;
        let log_writes = sum
            .wal_write_latency
            .iter_recorded()
            .map(|bucket| (bucket.value_iterated_to(), bucket.count_at_value()));
        NodeMetrics {
            boot_epoch: self.boot_epoch,
            counters: sum.counters().into_iter().map(|(name, _, value)| (name.into(), value)).collect(),
            cpu_ns: clock::cpu_ns(),
            resident_bytes: resident_bytes().unwrap_or(0),
            log_writes: log_writes.collect(),
            round_trip_ns_max: config
                .election_timeout_min
                .saturating_sub(config.heartbeat_interval)
                .as_nanos() as u64,
            cores: self.metrics.iter().map(|core| core.load.lock().clone()).collect(),
        }
    }

    /// Returns the node's TLS status, if it uses TLS.
    pub(crate) fn tls_status(&self) -> Option<TlsStatus> {
        let status = self.keyring.as_ref()?.status();
        let sessions = self.sessions.lock();
        let plain =
            sessions.full.values().chain(sessions.spare.values()).filter(|session| session.cipher.is_none());
        Some(TlsStatus { plain_clients: plain.count() as u64, ..status })
    }

    /// Returns the node's status. Blocks until the cores respond, and reports a core that does not respond in time
    /// as not running.
    pub(crate) fn status(&self) -> NodeStatus {
        let ask = |mailbox: &Arc<Mailbox>| {
            let (response, replied) = channel();
            mailbox.control(Control::Status(response));
            replied
        };
        let asked: Vec<_> = self.shared.mailboxes.iter().map(ask).collect();
        let mut shards = Vec::new();
        let mut cores = Vec::new();
        for ((core, replied), metrics) in (0..).zip(asked).zip(&self.metrics) {
            let replied = replied.recv_timeout(STATUS_TIMEOUT);
            cores.push(core_status(metrics, replied.is_ok()));
            let statuses = replied.into_iter().flatten().filter(|status| status.shard != ShardId::META);
            shards.extend(statuses.map(|status| replica_status(core, status)));
        }

        shards.sort_by_key(|shard| shard.shard);
        for replica in shards.iter_mut().filter(|replica| replica.fault.is_empty()) {
            replica.fault = self.shared.cells.checks.difference(ShardId(replica.shard)).unwrap_or_default();
        }

        // Report a node-level fault on each replica, because clients of all versions display those. It may well be the
        // cause of the replica's own fault.
        if let Some(why) = self.stores.exclusion(self.node).or_else(|| self.node_fault()) {
            for shard in &mut shards {
                shard.fault =
                    if shard.fault.is_empty() { why.clone() } else { format!("{}; {why}", shard.fault) };
            }
        }
        NodeStatus {
            node: self.node.0,
            boot_epoch: self.boot_epoch,
            uptime_ms: (clock::now() - self.started) / 1_000_000,
            cores,
            shards,
        }
    }

    /// Describes the node's problems with its storage and its cores. Its other problems have their own places in a
    /// status.
    fn node_fault(&self) -> Option<String> {
        use ProblemKind::{CoreStopped, DiskFailing, DiskFull, DiskHung, FilesLost, NoDescriptors};
        let problems = self.health().into_iter();
        let shown = problems.filter(|problem| {
            matches!(
                problem.kind,
                FilesLost | CoreStopped | DiskFull | DiskHung | DiskFailing | NoDescriptors
            )
        });
        shown.map(|problem| problem.text).reduce(|all, next| format!("{all}; {next}"))
    }
}

#[allow(clippy::disallowed_methods, reason = "this is not in the data directory")]
fn resident_bytes() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    Some(status.split_once("VmRSS:")?.1.split_whitespace().next()?.parse::<u64>().ok()? << 10)
}

fn core_status(core: &CoreMetrics, runs: bool) -> CoreStatus {
    let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
    CoreStatus {
        runs,
        log_disk_bytes: read(&core.wal_disk_bytes),
        log_queued_bytes: read(&core.wal_queued_bytes),
        requests_pending: read(&core.requests_pending),
        requests: read(&core.requests),
        busy: read(&core.busy),
        elections: read(&core.elections),
    }
}

fn replica_status(core: u16, status: ShardStatus) -> ReplicaStatus {
    let (voters, others): (Vec<_>, Vec<_>) =
        status.members.iter().partition(|place| place.role == ReplicaRole::Voter);
    let nodes = |places: Vec<&ReplicaPlace>| places.into_iter().map(|place| place.node.0).collect();
    ReplicaStatus {
        voters: nodes(voters),
        others: nodes(others),
        shard: status.shard.0,
        core,
        replica: status.replica.get(),
        term: status.term,
        leader: status.leader_node.map_or(0, |node| node.0),
        is_leader: status.is_leader,
        commit: status.commit,
        applied: status.applied.index,
        last: status.last.index,
        flushed: status.flushed.index,
        log_bytes: status.log_bytes as u64,
        size_bytes: status.size_bytes,
        fault: status.fault.unwrap_or_default(),
    }
}
