//! Assembles a node's status from its cores, its replicas and any node-level faults.

use super::Gateway;
use crate::mailbox::{Control, Mailbox};
use crate::open_files;
use crate::tls::TlsStatus;
use floe_core::metrics;
use floe_core::metrics::{CoreMetrics, Metrics};
use floe_core::protocol::codec::{CoreStatus, NodeStatus, ReplicaStatus};
use floe_core::protocol::control::Notice;
use floe_core::protocol::control::figures::NodeFigures;
use floe_os::clock;
use floe_shard::{ReplicaPlace, ReplicaRole, ShardId, ShardStatus};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::channel;
use std::time::Duration;

/// How long a core may take to report on its replicas.
const STATUS_LIMIT: Duration = Duration::from_secs(2);

impl Gateway {
    /// Returns a notice for the operator, such as why the node's peers exclude it or why it has no replicas.
    pub(crate) fn notice(&self) -> Option<Notice> {
        let said = |why| format!("node {} takes no part: {why}", self.node.0);
        let kept_out = self.stores.exclusion(self.node).map(|why| Notice::new(true, said(why)));
        kept_out.or_else(|| self.cluster_notice()).or_else(|| metrics::notice(&self.metrics))
    }

    pub(super) fn figures(&self) -> NodeFigures {
        let sum = Metrics::sum(self.metrics.iter().map(|core| &**core));
        let config = self.tuner.settings().config;
        let log_writes =
            sum.wal_write_latency.iter_recorded().map(|it| (it.value_iterated_to(), it.count_at_value()));
        NodeFigures {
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
        let plain = sessions.full.values().chain(sessions.spare.values()).filter(|it| it.cipher.is_none());
        Some(TlsStatus { plain_clients: plain.count() as u64, ..status })
    }

    /// Returns the node's status. Blocks until the cores respond, and reports a core that does not respond in time
    /// as not running.
    pub(crate) fn status(&self) -> NodeStatus {
        let ask = |mailbox: &Arc<Mailbox>| {
            let (reply, replied) = channel();
            mailbox.control(Control::Status(reply));
            replied
        };
        let asked: Vec<_> = self.shared.mailboxes.iter().map(ask).collect();
        let mut shards = Vec::new();
        let mut cores = Vec::new();
        for ((core, replied), metrics) in (0..).zip(asked).zip(&self.metrics) {
            let replied = replied.recv_timeout(STATUS_LIMIT);
            cores.push(core_status(metrics, replied.is_ok()));
            let statuses = replied.into_iter().flatten().filter(|status| status.shard != ShardId::META);
            shards.extend(statuses.map(|status| replica_status(core, status)));
        }

        shards.sort_by_key(|shard| shard.shard);
        for replica in shards.iter_mut().filter(|replica| replica.fault.is_empty()) {
            replica.fault = self.shared.cells.checks.difference(ShardId(replica.shard)).unwrap_or_default();
        }

        let lacking = || {
            open_files::are_lacking()
                .then(|| "the node is waiting for file descriptors: raise its limit of open files".into())
        };
        let disk = || self.metrics.first().and_then(|core| disk_fault(core));
        // Report a node-level fault on each healthy replica, because clients of all versions display those.
        if let Some(why) = self.stores.exclusion(self.node).or_else(disk).or_else(lacking) {
            let sound = shards.iter_mut().filter(|shard| shard.fault.is_empty());
            for shard in sound {
                shard.fault.clone_from(&why);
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
}

fn resident_bytes() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    Some(status.split_once("VmRSS:")?.1.split_whitespace().next()?.parse::<u64>().ok()? << 10)
}

/// Describes which writes the node rejects because its disk is full.
fn disk_fault(core: &CoreMetrics) -> Option<String> {
    let left = core.disk_free_bytes.load(Ordering::Relaxed) >> 20;
    match core.disk_full.load(Ordering::Relaxed) {
        0 => None,
        1 => Some(format!("the node's disk is nearly full, {left} MiB are left: only deletes are accepted")),
        _ => Some(format!("the node's disk is full, {left} MiB are left: no writes are accepted")),
    }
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
