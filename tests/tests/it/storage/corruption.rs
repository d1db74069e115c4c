//! Checks that a corrupt file affects at most one replica, and that this replica is repaired automatically.

#![allow(clippy::unwrap_used, reason = "what fails in a helper is a failed test")]

mod writes;

use crate::fixture::{floe, retry_until, side_by_side, wal_snapshots};
use floe::testing::Cluster;
use floe::{
    CheckOptions, Client, Engine, FindingKind, KeyRange, NodeId, ReadError, ScanOptions, ShardId, WriteBatch,
};
use rustix::fs::{CWD, RenameFlags, renameat_with};
use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

const ROWS: usize = 150;
/// An offset in an SSTable that only the second page of a scan reads.
const IN_SECOND_PAGE: usize = 1_150_000;
const VALUE: [u8; 10_000] = [7; 10_000];

fn eventually(what: &str, mut condition: impl FnMut() -> bool) {
    retry_until(Duration::from_secs(40), Duration::from_millis(20), || condition().ok_or(what));
}

fn key(row: usize) -> String {
    format!("a{row:03}")
}

fn fill(client: &Client) {
    for row in 0..ROWS {
        eventually("a put", || client.put_blocking(key(row), VALUE).is_ok());
    }
}

/// Starts a cluster with two shards, and fills the first so that most of its rows are in an SSTable on each node.
fn filled_cluster(nodes: u64, settings: &'static [(&str, &str)]) -> Cluster {
    let cluster = Cluster::start_with(nodes, move |_, builder| {
        let builder = builder.boundaries(["m"]).set("flush_log_bytes", "1200KiB").set("timeout", "20s");
        // Without compression, offsets in an SSTable follow from the sizes of its rows.
        let builder = builder.set("store.compression", "none");
        settings.iter().fold(builder, |builder, (name, value)| builder.set(name, value))
    })
    .unwrap();
    fill(&cluster.client(1));
    let is_saved = |node| {
        !snapshots(&cluster, node, 1).is_empty() || wal_snapshots(&cluster.dir(node)).contains(&ShardId(1))
    };
    eventually("all have flushed", || (1..=nodes).all(is_saved));
    eventually("a later record is durable", || cluster.client(1).put_blocking("z", "").is_ok());
    cluster
}

fn entries(dir: PathBuf) -> Vec<PathBuf> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

fn snapshots(cluster: &Cluster, node: u64, shard: u64) -> Vec<PathBuf> {
    let is_of_shard = |path: &PathBuf| path.to_string_lossy().contains(&format!("/s{shard:016x}"));
    entries(cluster.dir(node).join("dump")).into_iter().filter(is_of_shard).collect()
}

pub fn tables(dir: &Path) -> Vec<PathBuf> {
    entries(dir.join("store")).into_iter().flat_map(|tree| entries(tree.join("tables"))).collect()
}

fn largest_table(cluster: &Cluster, node: u64) -> PathBuf {
    tables(&cluster.dir(node))
        .into_iter()
        .max_by_key(|table| table.metadata().map_or(0, |metadata| metadata.len()))
        .unwrap()
}

fn tree_of(table: &Path) -> &Path {
    table.ancestors().nth(2).unwrap()
}

fn lists_of(table: &Path) -> [PathBuf; 2] {
    ["list.0", "list.1"].map(|name| tree_of(table).join(name))
}

fn flip_bit(path: &Path) {
    let bytes = fs::read(path).unwrap();
    let at = IN_SECOND_PAGE.min(bytes.len() - 2);
    fs::File::options().write(true).open(path).unwrap().write_all_at(&[bytes[at] ^ 1], at as u64).unwrap();
}

fn remove(path: &Path) {
    fs::remove_file(path).unwrap();
}

pub fn metric(engine: &Engine, name: &str) -> u64 {
    engine.metrics().counters().into_iter().find(|(own, ..)| *own == name).map_or(0, |(.., value)| value)
}

/// While this exists, opening any file of a node's store fails with `ELOOP`. Unlike missing permissions, that also
/// works for root.
pub struct IoErrors {
    store: PathBuf,
    link: PathBuf,
}

impl IoErrors {
    pub fn begin(dir: &Path) -> Self {
        let this = Self { store: dir.join("store"), link: dir.with_extension("link") };
        std::os::unix::fs::symlink("store", &this.link).unwrap();
        this.exchange();
        this
    }

    /// Swaps the store and the link atomically, because a file that is missing even for a moment counts as corruption.
    fn exchange(&self) {
        renameat_with(CWD, &self.store, CWD, &self.link, RenameFlags::EXCHANGE).unwrap();
    }
}

impl Drop for IoErrors {
    fn drop(&mut self) {
        self.exchange();
        remove(&self.link);
    }
}

fn faults(engine: &Engine) -> String {
    engine.status().shards.into_iter().map(|replica| replica.fault).collect()
}

fn make_leader(cluster: &Cluster, key: &str, node: u64) {
    let client = cluster.client(node);
    eventually("the node becomes the leader", || {
        client.admin().transfer_leadership(client.shard_of(key), NodeId(node)).wait().is_ok()
    });
}

fn assert_all_rows(client: &Client) {
    let rows = client.scan_blocking(ScanOptions::prefix("a")).unwrap();
    assert_eq!(rows.iter().filter(|row| row.value.value == VALUE[..]).count(), ROWS);
}

/// Asserts that node 1's replica is repaired, and that the node serves all rows from it after a restart.
fn assert_repaired(cluster: &mut Cluster) {
    eventually("the replica is repaired", || metric(cluster.engine(1), "replicas_repaired") > 0);
    eventually("the node reports no fault", || faults(cluster.engine(1)).is_empty());
    let shards = cluster.engine(1).status().shards.len();
    eventually("the old files are gone", || entries(cluster.dir(1).join("store")).len() < shards);
    cluster.stop(1);
    cluster.restart(1).unwrap();
    for row in [0, ROWS] {
        make_leader(cluster, &key(row), 1);
    }
    assert_all_rows(&cluster.client(1));
    assert_eq!(["replicas_damaged", "replicas_repaired"].map(|name| metric(cluster.engine(1), name)), [0, 0]);
}

#[test]
fn reads_of_corrupt_block_are_served_by_healthy_replica() {
    let mut cluster = filled_cluster(3, &[]);
    make_leader(&cluster, "a", 1);
    flip_bit(&largest_table(&cluster, 1));
    assert_all_rows(&cluster.client(1));
    assert_repaired(&mut cluster);

    cluster.stop(1);
    flip_bit(&largest_table(&cluster, 1));
    cluster.restart(1).unwrap();
    make_leader(&cluster, "a", 1);
    let remote = cluster.connect().unwrap();
    for row in 0..ROWS {
        assert!(remote.get_blocking(key(row)).unwrap().is_some());
    }
    assert_repaired(&mut cluster);
}

#[test]
fn node_starts_and_repairs_replica_whichever_file_is_corrupt() {
    let corruptions: [fn(&Cluster, &Path); 8] = [
        |cluster, table| _ = fs::copy(largest_table(cluster, 2), table).unwrap(),
        |_, table| remove(table),
        |_, table| fs::File::options().write(true).open(table).unwrap().set_len(5000).unwrap(),
        |_, table| {
            for list in lists_of(table).iter() {
                fs::write(list, [7; 4096]).unwrap();
            }
        },
        |_, table| fs::remove_dir_all(tree_of(table)).unwrap(),
        // The replica has just been repaired, and a snapshot from a leader always gets a file.
        |cluster, _| {
            for file in snapshots(cluster, 1, 1).iter() {
                flip_bit(file);
            }
        },
        |cluster, _| {
            for file in snapshots(cluster, 1, 1).iter() {
                remove(file);
            }
        },
        |_, table| {
            // Corrupt the section count, for which the reader must not allocate memory.
            let mut bytes = fs::read(table).unwrap();
            let contents = bytes.windows(4).rposition(|window| window == b"TOC!").unwrap();
            bytes[contents + 7] = 0xFF;
            fs::write(table, bytes).unwrap();
        },
    ];
    let mut cluster = filled_cluster(3, &[]);
    for corrupt in corruptions {
        cluster.stop(1);
        corrupt(&cluster, &largest_table(&cluster, 1));
        cluster.restart(1).unwrap();
        assert_all_rows(&cluster.client(1));
        assert_repaired(&mut cluster);
    }
}

#[test]
fn open_sstable_overwritten_with_peers_copy_is_detected() {
    let mut cluster = filled_cluster(3, &[]);
    make_leader(&cluster, "a", 1);
    cluster.client(1).get_blocking(key(0)).unwrap();
    fs::copy(largest_table(&cluster, 2), largest_table(&cluster, 1)).unwrap();
    assert_all_rows(&cluster.client(1));
    assert_repaired(&mut cluster);
}

#[test]
fn corrupt_snapshots_of_memory_store_and_meta_shard_are_repaired() {
    let mut cluster = filled_cluster(3, &[("store.kind", "memory")]);
    cluster.engine(1).tune(&[("flush_log_bytes", "4KiB")]).unwrap();
    let mut boundaries = (0..).map(|at| format!("x{at:01000}"));
    eventually("the meta shard is saved", || {
        let is_saved = !snapshots(&cluster, 1, 0).is_empty();
        cluster.split(boundaries.next().unwrap()).is_ok() && is_saved
    });
    cluster.stop(1);
    for snapshot in [0, 1].into_iter().flat_map(|shard| snapshots(&cluster, 1, shard)) {
        flip_bit(&snapshot);
    }
    cluster.restart(1).unwrap();
    eventually("both are repaired", || metric(cluster.engine(1), "replicas_repaired") == 2);
    assert_repaired(&mut cluster);
}

#[test]
fn scrub_finds_corruption_in_unread_sstable() {
    let mut cluster = filled_cluster(3, &[]);
    flip_bit(&largest_table(&cluster, 1));
    cluster.engine(1).tune(&[("scrub_period", "1s")]).unwrap();
    assert_repaired(&mut cluster);
}

#[test]
fn compaction_finds_corruption_on_follower() {
    let mut cluster = filled_cluster(3, &[("store.compact_after_tables", "2")]);
    make_leader(&cluster, "a", 2);
    flip_bit(&largest_table(&cluster, 1));
    eventually("a compaction finds the corruption", || {
        fill(&cluster.client(2));
        metric(cluster.engine(1), "replicas_repaired") > 0
    });
    assert_repaired(&mut cluster);
}

#[test]
fn split_of_replica_with_missing_sstable_yields_two_healthy_replicas() {
    let mut cluster = filled_cluster(3, &[]);
    make_leader(&cluster, "a", 2);
    remove(&largest_table(&cluster, 1));
    cluster.split(key(70)).unwrap();
    assert_repaired(&mut cluster);
}

#[test]
fn repair_succeeds_although_leaders_sstable_is_corrupt_too() {
    let mut cluster = filled_cluster(3, &[]);
    cluster.stop(1);
    make_leader(&cluster, "a", 2);
    remove(&largest_table(&cluster, 1));
    flip_bit(&largest_table(&cluster, 2));
    cluster.restart(1).unwrap();
    assert_repaired(&mut cluster);
}

#[test]
fn without_healthy_copy_intact_rows_are_served_and_errors_name_the_file() {
    side_by_side([1, 3], |nodes| {
        let cluster = filled_cluster(nodes, &[]);
        let corrupt_tables = Vec::from_iter((1..=nodes).map(|node| largest_table(&cluster, node)));
        for table in &corrupt_tables {
            flip_bit(table);
        }
        let client = cluster.client(1);
        let failed = Vec::from_iter((0..ROWS).filter_map(|row| client.get_blocking(key(row)).err()));
        let is_named = |error: &ReadError| error.to_string().contains("tables/0 is corrupt at offset 1");
        assert!(failed.len() == 1 && failed.iter().all(is_named), "{failed:?}");
        assert!(is_named(&client.scan_blocking(ScanOptions::default()).unwrap_err()));
        assert!(
            faults(cluster.engine(1)).contains(&format!("{} is corrupt at", corrupt_tables[0].display()))
        );
        let refused = client.write(WriteBatch::new().delete_range("a", "b")).wait().unwrap_err();
        assert!(
            refused.to_string().contains("is damaged"),
            "a write that could never be flushed must be rejected: {refused}"
        );
        fill(&client);
        assert!(corrupt_tables.iter().all(|table| table.exists()));
    });
}

#[test]
fn sole_replica_with_missing_file_recovers_when_file_is_restored() {
    const LSM: &[(&str, &str)] = &[
        ("cores", "1"),
        ("wal.segment_bytes_min", "1MiB"),
        ("wal.segment_bytes_max", "1MiB"),
        ("wal.bytes_max", "4MiB"),
    ];
    side_by_side([LSM, &[("store.kind", "memory")]], |settings| {
        let mut cluster = filled_cluster(1, settings);
        let file =
            if settings == LSM { largest_table(&cluster, 1) } else { snapshots(&cluster, 1, 1).remove(0) };
        let aside = cluster.dir(1).join("aside");
        let name = file.strip_prefix(cluster.dir(1)).unwrap();
        cluster.stop(1);
        fs::rename(&file, &aside).unwrap();
        cluster.restart(1).unwrap();
        // The other shard serves, and wraps the small WAL around several times. The lost replica cannot save a new
        // snapshot, so the one in the WAL has to be copied forward.
        for _ in 0..40 {
            eventually("a put", || cluster.client(1).put_blocking("z", vec![7; 500_000]).is_ok());
        }
        let refused = cluster.client(1).get_blocking(key(0)).unwrap_err().to_string();
        assert!(refused.contains(name.to_str().unwrap()) && refused.contains("is missing"), "{refused}");
        cluster.stop(1);
        fs::rename(&aside, &file).unwrap();
        cluster.restart(1).unwrap();
        assert_all_rows(&cluster.client(1));
    });
}

#[test]
fn stray_files_and_one_corrupt_table_list_are_harmless() {
    let mut cluster = filled_cluster(1, &[]);
    cluster.stop(1);
    let table = largest_table(&cluster, 1);
    for name in [".0.part", "00", "../list.1", "../identities"].iter() {
        fs::write(table.with_file_name(name), "x").unwrap();
    }
    fs::create_dir(table.with_file_name("77")).unwrap();
    fs::create_dir_all(cluster.dir(1).join("dump/s0000000000000001-r1-g1.old")).unwrap();
    cluster.restart(1).unwrap();
    assert_all_rows(&cluster.client(1));
    assert_eq!(faults(cluster.engine(1)), "");
}

#[test]
fn shard_that_cannot_flush_leaves_write_buffer_for_other_shards() {
    let cluster = filled_cluster(1, &[("store.write_buffer_bytes", "8MiB")]);
    let table = largest_table(&cluster, 1);
    // Block the names of the next table lists in both formats, because a cluster's first flushes may happen before its
    // nodes know the cluster version.
    for list in (0..20).map(|list| tree_of(&table).join(format!("v{}", 2 + list))).chain(lists_of(&table)) {
        _ = fs::remove_file(&list);
        fs::create_dir(list).unwrap();
    }
    let client = cluster.client(1).with_timeout(Duration::from_secs(3));
    assert!((0..2000).any(|row| client.put_blocking(format!("b{row}"), VALUE).is_err()));
    eventually("the other shard takes writes", || client.put_blocking("z", VALUE).is_ok());
}

#[test]
fn snapshot_keeps_sstables_of_merged_away_shard_readable() {
    let cluster = filled_cluster(1, &[]);
    let client = cluster.client(1);
    cluster.split("a").unwrap();
    let snapshot = client.snapshot_blocking(&[KeyRange::all()]).unwrap();
    let trees = || entries(cluster.dir(1).join("store")).len();
    let child = client.shard_of("a");
    let before = trees();
    client.admin().merge_blocking("a").unwrap();
    eventually("the shard is gone", || {
        cluster.engine(1).status().shards.iter().all(|replica| replica.shard != child.0)
    });
    // These writes take long enough that a premature removal of the tree would have begun.
    fill(&client);
    assert_eq!(snapshot.scan_blocking(ScanOptions::prefix("a")).unwrap().len(), ROWS);
    assert_eq!(trees(), before);
    drop(snapshot);
    eventually("the tree is removed with the snapshot", || trees() < before);
}

#[test]
fn client_dropped_after_node_stops_deletes_no_files() {
    let mut cluster = filled_cluster(1, &[("store.compact_after_tables", "2")]);
    let client = cluster.client(1);
    let dir = cluster.dir(1);
    let snapshot = client.snapshot_blocking(&[KeyRange::all()]).unwrap();
    // The snapshot keeps its own SSTables on disk, so only the removal of a later one proves that a compaction ran.
    let earlier = tables(&dir);
    let mut later = Vec::new();
    eventually("SSTables are compacted", || {
        _ = client.put_blocking(key(0), vec![7; 100_000]);
        later.extend(tables(&dir).into_iter().filter(|table| !earlier.contains(table)));
        later.iter().any(|table| !table.exists())
    });
    cluster.stop(1);
    let before = tables(&dir);
    drop((snapshot, client));
    assert_eq!(tables(&dir), before);
}

#[test]
fn leader_with_io_errors_transfers_leaderships_reports_cause_and_recovers() {
    let mut cluster = filled_cluster(3, &[]);
    // After a restart, no SSTable is open.
    cluster.restart(1).unwrap();
    for key in ["a", "z"] {
        make_leader(&cluster, key, 1);
    }
    let errors = IoErrors::begin(&cluster.dir(1));
    assert_all_rows(&cluster.client(1));
    let node = cluster.engine(1);
    let fault = faults(node);
    assert!(fault.contains("I/O errors") && fault.contains("/tables/"), "{fault}");
    eventually("the replica counts as stalled", || metric(node, "replicas_standing") > 0);
    eventually("the core counts as unfit to lead", || metric(node, "cores_unfit") > 0);

    let report = cluster.client(2).admin().check_blocking(&CheckOptions::default(), |_| {}).unwrap();
    let is_unchecked = |finding: &floe::Finding| finding.kind == FindingKind::Unchecked;
    assert!(report.findings.iter().all(is_unchecked), "{report:?}");
    assert!(
        report.findings.iter().any(|finding| finding.node == 1 && finding.reason.contains("I/O errors")),
        "{report:?}"
    );

    drop(errors);
    eventually("the node recovers", || {
        faults(node).is_empty() && metric(node, "replicas_with_io_errors") == 0
    });
    make_leader(&cluster, "a", 1);
    assert_all_rows(&cluster.client(1));
    assert_eq!(["replicas_damaged", "replicas_repaired"].map(|name| metric(node, name)), [0, 0]);
}

#[test]
fn sole_replica_with_io_errors_accepts_writes_and_recovers() {
    let mut cluster = filled_cluster(1, &[]);
    cluster.restart(1).unwrap();
    let client = cluster.client(1);
    let errors = IoErrors::begin(&cluster.dir(1));
    assert!(client.get_blocking(key(0)).unwrap_err().to_string().contains("/tables/"));
    client.put_blocking("b", "").unwrap();
    assert!(faults(cluster.engine(1)).contains("I/O errors"));
    drop(errors);
    assert_all_rows(&client);
    eventually("the node recovers", || faults(cluster.engine(1)).is_empty());
}

#[test]
fn io_error_at_startup_fails_start_instead_of_marking_replica_corrupt() {
    let mut cluster = filled_cluster(1, &[]);
    cluster.stop(1);
    let table = largest_table(&cluster, 1);
    let aside = cluster.dir(1).join("aside");
    fs::rename(&table, &aside).unwrap();
    std::os::unix::fs::symlink(&table, &table).unwrap();
    let error = cluster.restart(1).unwrap_err().to_string();
    assert!(error.contains(table.to_str().unwrap()), "{error}");
    fs::rename(&aside, &table).unwrap();
    cluster.restart(1).unwrap();
    assert_all_rows(&cluster.client(1));
}

#[test]
fn merge_that_hits_corrupt_block_is_retried_on_healthy_replica() {
    let cluster = filled_cluster(3, &[]);
    cluster.split("a").unwrap();
    make_leader(&cluster, "a", 1);
    // The split has hard-linked the SSTable into both shards.
    flip_bit(&largest_table(&cluster, 1));
    cluster.client(2).admin().merge_blocking("a").unwrap();
    assert_all_rows(&cluster.client(2));
}

/// The row in the block that [`flip_bit`] corrupts.
const CORRUPT_ROW: usize = IN_SECOND_PAGE / (VALUE.len() + 50);

/// Returns the exit status and the output of `floe salvage` for node 1.
fn salvage(cluster: &Cluster, options: &[&str]) -> (Option<i32>, String) {
    let output = floe().arg("salvage").arg(cluster.dir(1)).args(options).output().unwrap();
    (output.status.code(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

#[test]
fn salvage_drops_only_unreadable_range_of_sole_replica() {
    let mut cluster = filled_cluster(1, &[]);
    // A restart replays this condition, and gets stuck once its row is corrupt.
    cluster
        .client(1)
        .write_blocking(WriteBatch::new().if_equals(key(CORRUPT_ROW), VALUE.to_vec()).put("b", ""))
        .unwrap()
        .written()
        .unwrap();
    let (status, output) = salvage(&cluster, &["--drop", "1"]);
    assert!(status == Some(2) && output.contains("in use"), "{output}");
    cluster.stop(1);
    assert_eq!(salvage(&cluster, &[]), (Some(0), "no table is corrupt\n".into()));
    flip_bit(&largest_table(&cluster, 1));
    let (status, output) = salvage(&cluster, &[]);
    assert!(
        status == Some(1) && output.contains(&key(CORRUPT_ROW)) && output.contains("--drop 1"),
        "{output}"
    );

    assert_eq!(salvage(&cluster, &["--drop", "1"]).0, Some(0));
    cluster.restart(1).unwrap();
    let client = cluster.client(1);
    let left = client.scan_blocking(ScanOptions::prefix("a")).unwrap().into_iter().map(|row| row.key);
    assert!(left.eq((0..ROWS).filter(|&row| row != CORRUPT_ROW).map(key)));
    client.write_blocking(WriteBatch::new().add(key(CORRUPT_ROW), 1)).unwrap().written().unwrap();
    client.admin().compact_blocking(.., |_| ()).unwrap();
    assert_eq!(faults(cluster.engine(1)), "");
}

#[test]
fn salvage_drops_nothing_from_replicated_shard() {
    let mut cluster = filled_cluster(3, &[]);
    cluster.stop(1);
    let table = largest_table(&cluster, 1);
    flip_bit(&table);
    let (status, output) = salvage(&cluster, &["--drop", "1"]);
    assert!(status == Some(1) && output.contains("has other replicas") && table.exists(), "{output}");
}
