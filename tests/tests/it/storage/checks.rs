//! Checks that `floe check` and the scrub detect replicas whose rows have diverged.

use crate::fixture::{eventually, floe, holds, start_cluster, stdout_of_line};
use floe::state_machine::{BadPayload, CommandResult, Dump, QueryResult, StateMachine, View};
use floe::testing::Cluster;
use floe::{Bytes, CheckOptions, Consistency, FindingKind, KeyRange, Mark, Query};
use floe_shard::{MEMORY_KIND, MemoryStore};
use std::sync::Arc;

/// The memory store with a bug that no file checksum can detect: node N skips commands that contain "not on N".
struct DivergingStore(MemoryStore, String);

impl StateMachine for DivergingStore {
    fn kind_name(&self) -> &'static str {
        MEMORY_KIND
    }
    fn check(&self, payload: &[u8], range: &KeyRange) -> Result<(), BadPayload> {
        self.0.check(payload, range)
    }
    fn apply(&mut self, at: Mark, payload: &[u8], range: &KeyRange) -> CommandResult {
        let is_skipped = String::from_utf8_lossy(payload).contains(&self.1);
        if is_skipped { CommandResult::Written } else { self.0.apply(at, payload, range) }
    }
    fn read(&self, query: &Query, range: &KeyRange) -> QueryResult {
        self.0.read(query, range)
    }
    fn view(&self) -> Option<Arc<dyn View>> {
        self.0.view()
    }
    fn dump(&self) -> Box<dyn Dump> {
        self.0.dump()
    }
    fn restore(&mut self, snapshot: &Bytes) -> Result<(), BadPayload> {
        self.0.restore(snapshot)
    }
    fn size_bytes(&self) -> u64 {
        self.0.size_bytes()
    }
    fn state_hash(&self) -> u64 {
        0
    }
}

/// Starts three nodes with two shards. The second shard's rows fill several pages, and "z" is its last key.
fn diverging_cluster() -> Cluster {
    let cluster = Cluster::start_in(env!("CARGO_TARGET_TMPDIR"), 3, |node, builder| {
        builder.boundaries(["m"]).machine_factory(Arc::new(move |_| {
            Box::new(DivergingStore(MemoryStore::new(), format!("not on {node}")))
        }))
    })
    .unwrap();
    for key in b'a'..=b'z' {
        cluster.client(1).exactly_once().put_blocking([key], [key; 60_000]).unwrap();
    }
    cluster
}

fn findings(cluster: &Cluster, repair: bool) -> Vec<(u64, u64, FindingKind)> {
    let mut options = CheckOptions::default();
    options.repair = repair;
    let report = cluster.client(1).admin().check_blocking(&options, |_| {}).unwrap();
    let mut all =
        Vec::from_iter(report.findings.iter().map(|finding| (finding.shard, finding.node, finding.kind)));
    all.sort_by_key(|&(shard, node, _)| (shard, node));
    all
}

fn await_repair(cluster: &Cluster, node: u64) {
    eventually(|| holds(cluster.engine(node).metrics().dumps_installed, |installed| *installed > 0));
    eventually(|| holds(findings(cluster, false), Vec::is_empty));
    let own = cluster.client(node).with_consistency(Consistency::ANY_AGE).get_blocking("z").unwrap();
    assert_eq!(own.unwrap(), format!("not on {node}"));
    assert!(cluster.engine(node).status().shards.iter().all(|replica| replica.fault.is_empty()));
}

#[test]
fn check_reports_diverged_leader_and_repairs_it_on_request() {
    let cluster = diverging_cluster();
    assert!(
        stdout_of_line(cluster.address(1), "check")
            .starts_with("3 of 3 shards, 26 rows, 4 MiB read: all replicas agree")
    );
    let node = eventually(|| cluster.engine(1).leaders()[&floe::ShardId(2)].ok_or("no leader")).0;
    cluster.client(1).exactly_once().put_blocking("z", format!("not on {node}")).unwrap();
    assert_eq!(findings(&cluster, false), [(2, node, FindingKind::Minority)]);
    assert!(cluster.engine(node).status().shards[1].fault.contains("a majority has 14 rows"));
    let output = floe().args(["check", "2", "--endpoints", cluster.address(1)]).output().unwrap();
    assert!(
        output.status.code() == Some(1)
            && output.stdout.starts_with(format!("shard 2 on node {node}: ").as_bytes()),
        "{output:?}"
    );
    await_repair(&cluster, node);
}

#[test]
fn check_repairs_nothing_without_majority_and_status_reports_it() {
    let mut cluster = diverging_cluster();
    cluster.stop(3);
    cluster.client(1).exactly_once().put_blocking("z", "not on 2").unwrap();
    let unchecked = FindingKind::Unchecked;
    let differs = FindingKind::NoMajority;
    for _ in 0..2 {
        assert_eq!(
            findings(&cluster, true),
            [(0, 3, unchecked), (1, 3, unchecked), (2, 1, differs), (2, 2, differs), (2, 3, unchecked)]
        );
    }
    for engine in cluster.engines() {
        assert!(engine.status().shards[1].fault.contains("no majority agrees"));
        eventually(|| holds(engine.metrics().replicas_differing, |count| *count == 1));
    }
}

#[test]
fn scrub_repairs_diverged_replica_automatically() {
    let cluster = diverging_cluster();
    cluster.client(1).exactly_once().put_blocking("z", "not on 3").unwrap();
    for engine in cluster.engines() {
        engine.tune(&[("scrub_period", "1s")]).unwrap();
    }
    await_repair(&cluster, 3);
}

#[test]
fn check_finds_no_difference_between_healthy_replicas_under_writes() {
    let mut cluster = start_cluster(3, |node| node.set("shards", 70).set("cores", 2));
    cluster.restart_with(2, |node| node.set("flush_log_bytes", "16KiB")).unwrap();
    let client = cluster.client(1).exactly_once();
    std::thread::scope(|scope| {
        let checks = scope.spawn(|| {
            for _ in 0..3 {
                assert_eq!(findings(&cluster, false), []);
            }
        });
        for row in (0..100_000).take_while(|_| !checks.is_finished()) {
            let mut batch = floe::WriteBatch::new();
            client
                .write_blocking(batch.put(format!("a{row}"), vec![7; 900]).delete(format!("a{}", row / 2)))
                .unwrap()
                .written()
                .unwrap();
        }
    });
    assert!(cluster.engines().all(|engine| engine.metrics().replicas_checked >= 3 * 71));
}
