//! Checks that a restored cluster behaves like the one that was backed up.

use super::backups::interrupt_at;
use super::{all_rows, cluster};
use crate::fixture::{GUARD, eventually, floe, holds, side_by_side, start_cluster, stdout_of_line, temp_dir};
use floe::backup::{self, Options, Progress};
use floe::testing::Cluster;
use floe::{Bytes, Client, RangePin, WriteBatch};
use floe_checker::random::Random;
use std::path::Path;
use tempfile::TempDir;

pub(super) fn backup_of(client: &Client) -> TempDir {
    let dir = temp_dir();
    backup::create(client, &dir, &Options::default(), |_| {}).unwrap();
    dir
}

pub(super) fn restored(dir: impl AsRef<Path>) -> Cluster {
    let target = start_cluster(1, |builder| builder.set("shards", "1"));
    backup::restore(&target.connect().unwrap(), dir, &Options::default(), |_| {}).unwrap();
    target
}

/// Runs a command, and returns its exit status and its combined output.
pub(super) fn outcome(cluster: &Cluster, line: &str) -> (i32, String) {
    let output = floe().args(line.split(' ')).env("FLOE_ENDPOINTS", cluster.address(1)).output().unwrap();
    (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

pub(super) fn noise(random: &mut Random, len: usize) -> Vec<u8> {
    (0..len).map(|_| random.below(256) as u8).collect()
}

fn boundaries(cluster: &Cluster) -> Vec<Bytes> {
    cluster.client(1).admin().shards().into_iter().skip(1).map(|(_, range)| range.start).collect()
}

#[test]
fn versions_are_never_reused_after_restore() {
    side_by_side(["lsm", "memory"], |store| {
        let source = cluster(1, store);
        let edit = |cluster: &Cluster| {
            (0..20).map(|_| cluster.client(1).put_blocking("page", "").unwrap()).max().unwrap()
        };
        edit(&source);
        let first = backup_of(&source.client(1));
        let mut highest = edit(&source);
        let mut latest = None;
        // Restore the same backup twice, and then a backup of a restored cluster.
        for round in 0..3 {
            let mut target = start_cluster(1, |node| node.boundaries(["c", "x"]).set("store.kind", store));
            let dir = if round == 2 { latest.as_ref().unwrap() } else { &first };
            backup::restore(&target.connect().unwrap(), dir, &Options::default(), |_| {}).unwrap();
            target.restart(1).unwrap();
            let client = target.client(1);
            let version = client.get_versioned_blocking("page").unwrap().unwrap().version;
            assert!(version > highest && version < 1 << 53, "{version} after {highest}");
            for key in ["a", "d", "h", "u", "z"] {
                assert!(client.put_blocking(key, "").unwrap() > highest, "a shard without rows, at {key}");
            }
            latest = Some(backup_of(&client));
            highest = edit(&target);
        }
    });
}

#[test]
fn restore_pins_no_split_range_as_one_shard_before_writing_rows() {
    let source = cluster(1, "lsm");
    let pin = RangePin::range("g", "n").no_split();
    source.client(1).admin().pin(pin.clone()).wait().unwrap();
    let dir = backup_of(&source.client(1));
    let target = start_cluster(1, |node| node.boundaries(["c", "k"]));
    let client = target.client(1);
    interrupt_at("writing", 0, |cut| backup::restore(&client, &dir, &Options::default(), cut));
    assert_eq!(client.admin().status().wait().unwrap().pins, [pin]);
    client.write_blocking(WriteBatch::new().put("h", "").put("m", "")).unwrap().written().unwrap();
    assert_eq!(boundaries(&target), ["c", "g", "n", "t"]);
}

#[test]
fn restore_keeps_target_pins_and_settings_and_reports_differences() {
    let source = cluster(1, "lsm");
    let target = start_cluster(1, |node| node.boundaries(["f", "h"]));
    for line in ["put user/1 x", "pin user/ --no-split", "balance --split-size 0"] {
        stdout_of_line(source.address(1), line);
    }
    target.client(1).admin().pin(RangePin::range("f", "h").no_split()).wait().unwrap();
    let dir = backup_of(&source.client(1));
    let (status, text) = outcome(&target, &format!("restore --prefix user/1 {}", dir.path().display()));
    assert!(status == 0 && text.contains("--split-size 0") && text.contains("the pin \"user/\""), "{text}");
    stdout_of_line(target.address(1), &format!("restore --resume {}", dir.path().display()));
    assert!(!boundaries(&target).contains(&"g".into()));
}

#[test]
fn long_boundaries_are_restored() {
    let source = cluster(1, "memory");
    let keys = Vec::from_iter((0..20).map(|at| format!("{at:016000}")));
    for keys in keys.chunks(10) {
        source.client(1).admin().split_all_blocking(keys).unwrap();
    }
    let target = restored(backup_of(&source.client(1)));
    eventually(|| holds("other boundaries", |_| boundaries(&target) == boundaries(&source)));
}

#[test]
fn only_automatic_boundaries_merge_automatically_after_restore() {
    let source = start_cluster(1, |node| node.boundaries(["b"]).set("store.kind", "memory"));
    let mut random = Random::new(1);
    stdout_of_line(source.address(1), "split c");
    stdout_of_line(source.address(1), "balance --split-size 1");
    for at in 0..200 {
        _ = source.client(1).put_blocking(format!("d{at}"), noise(&mut random, 1000)).unwrap()
    }
    eventually(|| holds(boundaries(&source), |all| all.len() > 2));
    let mut target = restored(backup_of(&source.client(1)));
    eventually(|| holds(boundaries(&target), |all| all.len() > 2));
    target.restart(1).unwrap();
    stdout_of_line(target.address(1), "balance --merge-after 1");
    eventually(|| holds(boundaries(&target), |all| *all == ["b", "c"]));
    let Progress { rows, files, .. } = backup::verify(backup_of(&target.client(1)), |_| {}).unwrap();
    assert_eq!((rows, files), (200, 3));
}

#[test]
fn prefix_without_rows_fails_restore_and_warns_in_backup() {
    let source = cluster(1, "lsm");
    let dir = temp_dir();
    let dir = dir.path().display();
    stdout_of_line(source.address(1), "put users/1 ann");
    stdout_of_line(source.address(1), &format!("backup {dir}/all"));
    let (status, text) = outcome(&source, &format!("restore --prefix user/ {dir}/all"));
    assert!(status == 1 && text.contains("has no row"), "{status}: {text}");
    let (status, text) = outcome(&source, &format!("backup --prefix user/ {dir}/none"));
    assert!(status == 0 && text.contains("has no row"), "{status}: {text}");
}

#[test]
fn delete_command_validates_range_and_clears_it_for_restore() {
    let cluster = cluster(1, "lsm");
    let client = cluster.client(1);
    for key in ["a", "b1", "b2", "c", "h", "o", "u", "z"].iter() {
        client.put_blocking(*key, "").unwrap();
    }
    let rows = all_rows(&client);
    let dir = backup_of(&client);
    let restore = format!("restore {}", dir.path().display());
    assert!(outcome(&cluster, &restore).1.contains("--replace"));
    for invalid_options in [
        "",
        " --prefix=",
        " --start=",
        " --start a --end=",
        " --start o --end c",
        " a --all",
        " --all --end c",
    ] {
        assert_eq!(
            (outcome(&cluster, &format!("delete{invalid_options}")).0, all_rows(&client).len()),
            (2, 8),
            "{invalid_options}"
        );
    }
    for (keys, left) in [
        ("--prefix b", "achouz"),
        ("--start c --end u", "auz"),
        ("--start v", "au"),
        ("--hex --end 62", "u"),
        ("--all", ""),
    ] {
        stdout_of_line(cluster.address(1), &format!("delete {keys}"));
        assert_eq!(Vec::from_iter(all_rows(&client).into_iter().flat_map(|row| row.0)), left.as_bytes());
    }
    stdout_of_line(cluster.address(1), &restore);
    assert_eq!(all_rows(&client), rows);
}

#[test]
fn unfinished_backup_in_format_1_starts_over_in_the_current_format() {
    let temp = crate::releases::released::unpacked("b15f867.tar.gz");
    let dir = temp.path().join("backup");
    let manifest = std::fs::read_to_string(dir.join("manifest")).unwrap();
    std::fs::write(dir.join("unfinished"), &manifest[..manifest.rfind("file\t").unwrap()]).unwrap();
    std::fs::remove_file(dir.join("manifest")).unwrap();

    let engine = floe::Engine::builder(temp.path().join("node")).open().unwrap();
    let client = engine.client().with_timeout(GUARD);
    client.put_blocking("ice", "floe").unwrap();
    backup::create(&client, &dir, &Options::default(), |_| {}).unwrap();
    assert_eq!(backup::verify(&dir, |_| {}).unwrap().rows, 1);
    assert!(dir.join("000001.rows.zst").exists() && !dir.join("000001.tsv").exists());
}
