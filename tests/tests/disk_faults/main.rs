//! Crosses every fault of a disk with every kind of file, on one node and on three.
//!
//! This is a binary of its own, because a lack of file descriptors makes all nodes of a process unhealthy. For the same
//! reason, one test runs all cases, and those with `EMFILE` come last.

#![allow(clippy::unwrap_used, reason = "a panic shows where the test failed")]

#[path = "../it/fixture/artifacts.rs"]
mod artifacts;
mod cluster;
mod faulty_disk;
#[allow(dead_code, reason = "the other integration tests use the rest")]
#[path = "../it/fixture/waiting.rs"]
mod waiting;

use cluster::Cluster;
use faulty_disk::{Fault, Target};
use floe_core::health::ProblemKind;
use std::time::{Duration, Instant};
use waiting::{GUARD, eventually, holds, retry_until, side_by_side};

const PAUSE: Duration = Duration::from_millis(100);
const TARGETS: [Target; 5] =
    [Target::Wal, Target::TableReads, Target::Flushes, Target::Snapshots, Target::Metadata];

/// What a fault does to a node. The troubleshooting page has the same table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    /// No call can meet this fault.
    Unaffected,
    /// The node reports this problem, and recovers when the fault clears.
    Recovers(ProblemKind),
    /// The node reports this problem, and says that it needs a restart.
    NeedsRestart(ProblemKind),
}

fn expected(fault: Fault, target: Target, size: u64) -> Outcome {
    use {Outcome::*, ProblemKind::*};
    match (fault, target) {
        (Fault::Hang, _) => Recovers(DiskHung),
        (Fault::NoSpace | Fault::Quota | Fault::ReadOnly, Target::TableReads) => Unaffected,
        (Fault::Io | Fault::ReadOnly, Target::Wal) => NeedsRestart(CoreStopped),
        (Fault::Missing, Target::Wal) => NeedsRestart(FilesLost),
        (Fault::Missing, Target::TableReads) if size == 1 => NeedsRestart(ReplicasStalled),
        (Fault::Missing, Target::TableReads) => Recovers(ReplicasStalled),
        _ => Recovers(DiskFailing),
    }
}

/// The words by which a report must name the fault.
fn symptom(fault: Fault, target: Target) -> String {
    match (fault, target) {
        (Fault::Hang, _) => "does not respond".into(),
        (Fault::Missing, Target::Wal) => "has been removed".into(),
        (Fault::Missing, Target::TableReads) => "is missing".into(),
        _ => fault.error().unwrap().to_string(),
    }
}

#[test]
fn every_disk_fault_is_reported_and_loses_no_acknowledged_write() {
    let run = |faults: &[Fault]| {
        let cells = faults.iter().flat_map(|&fault| TARGETS.map(|target| (fault, target)));
        side_by_side(cells.flat_map(|(fault, target)| [(fault, target, 1), (fault, target, 3)]), run_cell);
    };
    std::thread::scope(|scope| {
        scope.spawn(|| run(&[Fault::Hang]));
        scope.spawn(hang_of_all_disks_causes_no_election);
        scope.spawn(failing_compactions_show_in_the_metrics);
        run(&[Fault::Io, Fault::ReadOnly]);
        run(&[Fault::NoSpace, Fault::Quota, Fault::Missing]);
    });
    run(&[Fault::NoDescriptors]);
}

fn run_cell((fault, target, size): (Fault, Target, u64)) {
    // The durable store's snapshots are small enough for the WAL.
    let mut cluster = Cluster::start(size, if target == Target::Snapshots { "memory" } else { "lsm" });
    let victim = cluster.leader();
    if target == Target::TableReads {
        eventually(|| holds(cluster.nodes[victim].engine().metrics().store_disk_bytes, |bytes| *bytes > 0));
    }
    cluster.nodes[victim].switch.set(Some((fault, target)));
    if target == Target::Metadata {
        cluster.add_node();
    }

    let outcome = expected(fault, target, size);
    match outcome {
        Outcome::Unaffected => {
            for _ in 0..20 {
                eventually(|| cluster.put().and(cluster.get()));
            }
            eventually(|| holds(cluster.nodes[victim].health(), String::is_empty));
        }
        Outcome::Recovers(kind) | Outcome::NeedsRestart(kind) => {
            await_report(&mut cluster, victim, kind, &symptom(fault, target));
        }
    }
    if size == 3 {
        // The other two nodes keep the shard available.
        retry_until(GUARD, PAUSE, || (0..5).try_for_each(|_| cluster.put().and(cluster.get())));
    }

    let node = &mut cluster.nodes[victim];
    node.switch.set(None);
    if let Outcome::NeedsRestart(_) = outcome {
        let health = node.health();
        assert!(health.contains("restart"), "{health}");
        node.restart();
    }
    retry_until(GUARD, PAUSE, || holds(node.health(), String::is_empty));
    retry_until(GUARD, PAUSE, || cluster.put().and(cluster.get()));
    cluster.verify_after_restart();
}

/// Keeps the cluster busy until the victim's health and `floe status` name the fault. The alert follows the kind.
fn await_report(cluster: &mut Cluster, victim: usize, kind: ProblemKind, symptom: &str) {
    retry_until(GUARD, PAUSE, || {
        _ = cluster.put();
        _ = cluster.get();
        let node = &cluster.nodes[victim];
        holds(node.engine().health(), |problems| problems.iter().any(|problem| problem.kind == kind))?;
        holds(node.health(), |health| health.contains(symptom))?;
        holds(cluster.status_faults(victim), |faults| {
            faults.as_ref().is_some_and(|text| text.contains(symptom))
        })
    });
}

/// Only the leader notices at first, because it serves a get and nobody writes.
fn hang_of_all_disks_causes_no_election() {
    let mut cluster = Cluster::start(3, "lsm");
    let leader = cluster.leader();
    eventually(|| holds(cluster.nodes[leader].engine().metrics().store_disk_bytes, |bytes| *bytes > 0));
    std::thread::sleep(Duration::from_secs(2));
    let elections =
        |cluster: &Cluster| cluster.nodes.iter().map(|node| node.engine().metrics().elections).sum::<u64>();
    let before = elections(&cluster);
    for node in &cluster.nodes {
        node.switch.set(Some((Fault::Hang, Target::Everything)));
    }
    retry_until(GUARD, PAUSE, || cluster.get().err().ok_or("gets still succeed"));
    retry_until(GUARD, PAUSE, || {
        holds(cluster.nodes[leader].health(), |health| health.contains("does not respond"))
    });

    // This is twice as long as a congested core keeps its leaderships.
    let until = Instant::now() + Duration::from_secs(5);
    while Instant::now() < until {
        assert_eq!(elections(&cluster), before);
        std::thread::sleep(PAUSE);
    }
    eventually(|| holds(cluster.nodes[leader].engine().metrics().wal_stuck, |count| *count > 0));
}

fn failing_compactions_show_in_the_metrics() {
    let mut cluster = Cluster::start(1, "lsm");
    cluster.nodes[0].switch.set(Some((Fault::NoSpace, Target::Compactions)));
    eventually(|| {
        // Overwrite two distant keys, so that the SSTables overlap.
        for key in [0, u8::MAX] {
            _ = cluster.client.put_blocking([key], vec![7; 128 << 10]);
        }
        let metrics = cluster.nodes[0].engine().metrics();
        holds([metrics.store_merges_failed, metrics.flushes_postponed], |counts| !counts.contains(&0))
    });
    cluster.nodes[0].switch.set(None);
    cluster.verify_after_restart();
}
