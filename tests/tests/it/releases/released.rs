//! Checks that the data directories and backups of every release open with all their data.
//!
//! The oldest fixtures in `tests/released/` were written by the first release, commit 9cf9372, with
//! `tests/examples/fixture.rs`. `floemet1.tar.gz` is a node of commit 6200137,
//! whose meta shard did not support splits.
//!
//! `64bff7d.tar.gz` was written by the second release's command, and all its nodes were killed. `cluster` grew from one
//! node to three. It has a split, a counter, and a pin whose splits are pending. `stuck` is a node on which a split at
//! a key of 16,384 bytes blocks a later split.
//!
//! `b15f867.tar.gz` is from the third release. `cluster` has the same rows, a merge and a pin, and its nodes were
//! killed. `backup` is a backup of that cluster. `embedded` is a node without an address that has run a transaction.
//!
//! `891da4f.tar.gz` is from the fourth release. `cluster` has the same rows in compressed SSTables, a TTL, a watch, and
//! transactions in its logs. It has recovered from the loss of a fourth node, and its nodes were killed. `cursor` was
//! saved by a watch of `z/` before the last write to that range. `backup` is a backup of that cluster.
//!
//! `fa894f9a.tar.gz` is from the fifth release. `cluster` has the same rows, a long row, prefix filters, appends, and
//! snapshots in its WALs. It was killed during transfers between accounts, so its lock tables have staged parts. Its
//! log has a `CompareAndDelete` that did not match, and gave its row the version in `lease-version`. `backup` is a
//! backup of that cluster from before the transfers.
//!
//! `4212052c.tar.gz` is from the sixth release. `backup` has the same rows and a TTL, and `embedded` is a node without
//! an address.
//!
//! `machines.tar.gz` has two nodes of each release from 0.3 on, with the custom state machine `NamedCounters`, with and
//! without files. Each has counted to 300 for four keys, through three splits and a merge, and was killed.

use crate::fixture::{
    GUARD, NamedCounters, address, await_cluster, await_settled, drain, join, join_at, side_by_side,
    start_cluster, temp_dir,
};
use floe::machine::Machines;
use floe::{
    Client, ClusterVersion, Config, Engine, Member, Mutation, NodeId, ScanOptions, Store, TransactError,
    WriteBatch,
};
use floe_tests::ports::free_ports;
use std::path::{Path, PathBuf};
use std::process::Command;

fn released(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("released").join(name)
}

fn config(mut config: Config) -> Config {
    config.shards = 4;
    config.wal.segment_bytes_min = 64 << 10;
    config.wal.segment_bytes_max = 64 << 10;
    config.wal.bytes_max = 256 << 10;
    config
}

fn open_cluster(dir: &Path) -> Vec<Engine> {
    let member = |(node, port)| Member { node: NodeId(node), address: format!("127.0.0.1:{port}") };
    let members: Vec<Member> = (1..).zip(free_ports(3)).map(member).collect();
    let open = |member: &Member| {
        let dir = dir.join(format!("node-{}", member.node));
        Engine::open(config(Config::member(dir, member.node, members.clone()))).unwrap()
    };
    members.iter().map(open).collect()
}

/// Returns all rows in the format of `rows.tsv`: key, version and value.
fn rows(engine: &Engine) -> Vec<String> {
    let rows = engine.client().scan_blocking(ScanOptions::default()).unwrap();
    let line = |row: &floe::Row| {
        let key = row.key.escape_ascii();
        let value = row.value.value.escape_ascii();
        format!("{key}\t{}\t{value}", row.value.version)
    };
    rows.iter().map(line).collect()
}

pub fn unpacked(name: &str) -> tempfile::TempDir {
    let dir = temp_dir();
    let archive = released(name);
    let unpacked = Command::new("tar").arg("-xzf").arg(archive).arg("-C").arg(dir.path()).status().unwrap();
    assert!(unpacked.success());
    dir
}

#[test]
fn first_release_cluster_opens_grows_and_survives_draining_a_founder() {
    let dir = unpacked("directories.tar.gz");
    let mut engines = open_cluster(&dir.path().join("cluster"));
    let newcomer = join(dir.path(), "newcomer", &engines[0]);
    let client = newcomer.client();
    let cluster = await_settled(&client, 4);
    assert_eq!(
        (cluster.policy.balance, cluster.nodes[3].replicas),
        (floe::Balance::RepairOnly, 0),
        "no healthy replica may move unless requested"
    );
    assert_eq!(cluster.policy.split_bytes, 0, "no shard may split unless requested");
    client.split_blocking([0x50]).unwrap();
    drain(&client, engines.remove(0));
    assert_eq!(newcomer.status().shards.len(), 5);
    engines.remove(0).shutdown();
    let expected = std::fs::read_to_string(dir.path().join("cluster/rows.tsv")).unwrap();
    assert!(rows(&newcomer).iter().eq(expected.lines()));
}

#[test]
fn registry_from_before_splits_keeps_its_policy() {
    let dir = unpacked("floemet1.tar.gz");
    for shards in [5, 6] {
        let engine = Engine::open(config(Config::embedded(dir.path().join("node-1")))).unwrap();
        let client = engine.client().with_timeout(GUARD);
        client.split_blocking([b'a', shards]).unwrap();
        let floe::ClusterStatus { policy, shards: listed, .. } = client.admin().status().wait().unwrap();
        assert_eq!(
            (policy.dead_after.as_secs(), policy.move_bytes_per_second, listed),
            (77, 9 << 20, shards.into())
        );
        assert_eq!(client.get_blocking("ice").unwrap().unwrap(), "floe");
    }
}

#[test]
fn second_release_cluster_opens_intact_at_new_addresses() {
    let temp = unpacked("64bff7d.tar.gz");
    let dir = temp.path().join("cluster");
    let first = join_at(&dir, "1", &address());
    let others = ["2", "3"].map(|name| join(&dir, name, &first));
    let client = others[1].client().with_timeout(GUARD);
    let cluster = await_settled(&client, 3);
    assert_eq!((cluster.shards, cluster.policy.dead_after.as_secs()), (7, 77));
    assert_has_rows_and_pin(&client);
}

fn assert_has_rows_and_pin(client: &Client) {
    assert_eq!(client.admin().status().wait().unwrap().pins, [floe::RangePin::prefix("z/").no_split()]);
    for row in 0..600 {
        let key = format!("{}/row {row:04}", ["A", "a", "m", "z"][row % 4]);
        let value = format!("row {row}. ").repeat(row % 30) + ".";
        assert_eq!(client.get_blocking(&key).unwrap().unwrap(), value, "{key}");
    }
    assert_eq!(client.exactly_once().add_blocking("count", 1).unwrap(), 43);
}

#[test]
fn third_release_cluster_opens_intact() {
    let temp = unpacked("b15f867.tar.gz");
    let dir = temp.path().join("cluster");
    let first = join_at(&dir, "1", &address());
    let others = ["2", "3"].map(|name| join(&dir, name, &first));
    let client = others[1].client();
    let cluster = await_settled(&client, 3);
    assert_eq!((cluster.shards, cluster.version), (6, ClusterVersion::NEWEST));
    assert_has_rows_and_pin(&client);
}

#[test]
fn third_release_backup_restores_into_newest_version_cluster() {
    let temp = unpacked("b15f867.tar.gz");
    let cluster = start_cluster(3, |node| node);
    let client = cluster.client(2).with_timeout(GUARD);
    assert_eq!(client.admin().status().wait().unwrap().version, ClusterVersion::NEWEST);
    floe::backup::restore(&client, temp.path().join("backup"), &Default::default(), |_| {}).unwrap();
    assert_has_rows_and_pin(&client);
    assert_eq!(client.get_blocking(b"bytes\x00\xff").unwrap().unwrap(), r"\x00\x01\xfe\n");
}

#[test]
fn fourth_release_cluster_keeps_ttl_lost_node_and_cursor() {
    let temp = unpacked("891da4f.tar.gz");
    let dir = temp.path().join("cluster");
    let first = join_at(&dir, "1", &address());
    let others = ["2", "3"].map(|name| join(&dir, name, &first));
    let client = others[1].client().with_timeout(GUARD);
    let cluster = await_settled(&client, 3);
    assert_eq!(cluster.version, ClusterVersion::NEWEST);
    assert_eq!(cluster.node(4).unwrap().state, floe::NodeState::Gone);
    let ttls = client.admin().ttls_blocking().unwrap();
    assert_eq!(Vec::from_iter(ttls.iter().map(|rule| rule.ttl.as_secs())), [86_400]);
    for key in ["A/transfers", "z/transfers"] {
        assert_eq!(client.exactly_once().add_blocking(key, 0).unwrap(), 320);
    }

    // The watch gets the last write as a change, or after a gap if the buffer was not rebuilt from the log.
    let cursor = std::fs::read_to_string(temp.path().join("cursor")).unwrap().trim().parse().unwrap();
    let events = client.watch_prefix("z/").resume(cursor).into_iter().map(Result::unwrap);
    let events = Vec::from_iter(events.take_while(|event| *event != floe::watch::Event::CaughtUp));
    assert!(format!("{events:?}").contains("after the cursor"), "{events:?}");
    assert_has_rows_and_pin(&client);
}

#[test]
fn fourth_release_backup_can_be_restored() {
    let temp = unpacked("891da4f.tar.gz");
    let cluster = start_cluster(1, |node| node);
    let client = cluster.client(1).with_timeout(GUARD);
    floe::backup::restore(&client, temp.path().join("backup"), &Default::default(), |_| {}).unwrap();
    assert_has_rows_and_pin(&client);
    assert_eq!(client.admin().ttls_blocking().unwrap().len(), 1);
}

#[test]
fn fifth_release_cluster_resolves_staged_commits_and_replays_old_mutations() {
    let temp = unpacked("fa894f9a.tar.gz");
    let dir = temp.path().join("cluster");
    let first = join_at(&dir, "1", &address());
    let others = ["2", "3"].map(|name| join(&dir, name, &first));
    let client = others[1].client().with_timeout(GUARD);
    assert_eq!(await_settled(&client, 3).version, ClusterVersion::NEWEST);
    assert_has_rows_of_the_fifth_release(&client);

    let lease_version = || client.get_versioned_blocking("A/lease").unwrap().unwrap().version;
    let release = WriteBatch::new().mutate("A/lease", Mutation::CompareAndDelete("another".into())).clone();
    let written = std::fs::read_to_string(temp.path().join("lease-version")).unwrap();
    assert_eq!(lease_version().to_string(), written.trim());
    // A new mutation that changes nothing does not write the row.
    assert!(client.write_blocking(&release).unwrap().written().unwrap() > lease_version());
    client.admin().compact_blocking(.., |_| {}).unwrap();
    assert_has_rows_and_pin(&client);
}

#[test]
fn backups_of_the_fifth_and_sixth_releases_can_be_restored() {
    for (archive, has_ttl) in [("fa894f9a.tar.gz", false), ("4212052c.tar.gz", true)] {
        let temp = unpacked(archive);
        let cluster = start_cluster(1, |node| node);
        let client = cluster.client(1).with_timeout(GUARD);
        floe::backup::restore(&client, temp.path().join("backup"), &Default::default(), |_| {}).unwrap();
        assert_has_rows_and_pin(&client);
        assert_has_rows_of_the_fifth_release(&client);
        if has_ttl {
            assert_eq!(client.admin().ttls_blocking().unwrap().len(), 1);
        }
    }
}

fn assert_has_rows_of_the_fifth_release(client: &Client) {
    let values = |prefix: &str| {
        Vec::from_iter(client.scan_prefix(prefix).into_iter().map(|row| row.unwrap().value.value))
    };
    assert_eq!(client.get_blocking("A/long").unwrap().unwrap(), "long row. ".repeat(2000));
    assert!((0..201).all(|name| values(&format!("m/name {name}/")).len() == if name < 200 { 2 } else { 0 }));
    for account in 0..8 {
        let balance =
            |side| client.exactly_once().add_blocking(format!("{side}/account {account}"), 0).unwrap();
        assert_eq!(balance("m") + balance("z"), 2000, "account {account}");
    }
    client.transact_blocking(|tx| Ok::<_, TransactError>(tx.append("jobs/", "job 3"))).unwrap();
    assert_eq!(values("jobs/"), ["job 0", "job 1", "job 2", "job 3"]);
}

#[test]
fn embedded_node_finishes_upgrade_automatically_unless_disabled() {
    let temp = unpacked("4212052c.tar.gz");
    let newest = ClusterVersion::NEWEST;
    for (finishes, version) in [(false, ClusterVersion::PREVIOUS), (true, newest), (false, newest)] {
        let engine = Engine::builder(temp.path().join("embedded"))
            .set("finish_upgrade_alone", finishes)
            .open()
            .unwrap();
        let client = engine.client().with_timeout(GUARD);
        // A split takes several reports to the placement driver, each of which could raise the cluster version.
        client.split_blocking([version.to_string().as_bytes(), &[finishes.into()]].concat()).unwrap();
        assert_eq!(client.admin().status().wait().unwrap().version, version);
        assert_eq!(client.get_blocking("sea").unwrap().unwrap(), "water");
    }
}

#[test]
fn embedded_node_of_third_release_gets_the_newest_version_even_if_held_back() {
    let temp = unpacked("b15f867.tar.gz");
    let engine =
        Engine::builder(temp.path().join("embedded")).set("finish_upgrade_alone", false).open().unwrap();
    let client = engine.client().with_timeout(GUARD);
    assert_eq!(client.admin().status().wait().unwrap().version, ClusterVersion::NEWEST);
    assert_eq!(client.get_blocking("sea").unwrap().unwrap(), "water");
}

#[test]
fn custom_machines_of_every_release_keep_their_state() {
    let temp = unpacked("machines.tar.gz");
    let nodes = ["0.3", "0.4", "0.5", "0.6"].map(|release| ["memory", "files"].map(|kind| (release, kind)));
    side_by_side(nodes.concat(), |(release, kind)| {
        let dir = temp.path().join(release).join(kind);
        for count in ["301", "302"] {
            let machines = Machines::new(|_| NamedCounters::default()).with_splits().with_merges();
            let machines = if kind == "files" { machines.with_files(dir.join("tally")) } else { machines };
            let engine = Engine::builder(&dir).state_machine(machines.build()).open().unwrap();
            let client = engine.client().with_timeout(GUARD).exactly_once();
            for key in ["a", "h", "p", "x"] {
                assert_eq!(client.execute_blocking(key, key).unwrap().reply, count, "{key}");
            }
            assert_eq!(client.admin().status().wait().unwrap().shards, 3);
        }
    });
}

#[test]
fn splits_stuck_in_second_release_complete_after_upgrade() {
    let temp = unpacked("64bff7d.tar.gz");
    let listen = Some(address());
    let dir = temp.path().join("stuck/1");
    let engine = Engine::open(config(Config { listen, ..Config::embedded(dir) })).unwrap();
    let client = engine.client().with_timeout(GUARD);
    await_cluster(&client, |cluster| (cluster.shards, cluster.splits_pending) == (6, 0));
    assert_eq!(client.get_blocking("ice").unwrap().unwrap(), "floe");
}

#[test]
fn first_release_directories_open_with_all_rows() {
    let dir = unpacked("directories.tar.gz");
    side_by_side(["tables", "memory", "cluster"], |kind| {
        let dir = dir.path().join(kind);
        let expected = std::fs::read_to_string(dir.join("rows.tsv")).unwrap();
        let mut expected: Vec<String> = expected.lines().map(str::to_owned).collect();
        assert!(expected.len() > 200, "{kind}");
        // Open the directory twice, because the files that this build leaves behind must also have all rows.
        for round in 0..2_u8 {
            let single = Config::embedded(dir.join("node-1"));
            let engines = match kind {
                "tables" => vec![Engine::open(config(single)).unwrap()],
                "memory" => vec![Engine::open(config(Config { store: Store::Memory, ..single })).unwrap()],
                _ => open_cluster(&dir),
            };
            for engine in &engines {
                let found = rows(engine);
                let differs = expected.iter().zip(&found).find(|(expected, found)| expected != found);
                assert_eq!((differs, found.len()), (None, expected.len()), "{kind}, round {round}");
            }
            let last = [0xFF, b'0' + round];
            let version = engines[0].client().put_blocking(last, "new").unwrap();
            expected.push(format!("{}\t{version}\tnew", last.escape_ascii()));
            for engine in engines {
                engine.shutdown();
            }
        }
    });
}
