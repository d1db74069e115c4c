//! Tests scheduled backups. They must handle failures without an operator, and leave output that makes sense later.

use super::backups::{backdate_checkpoints, checkpoints_in, interrupt_at};
use super::restores::{noise, outcome, restored};
use super::{all_rows, cluster};
use crate::fixture::{GUARD, eventually, holds, side_by_side, start_cluster, stdout_of_line, temp_dir};
use floe::backup::{self, Options};
use floe::testing::Cluster;
use floe::{KeyRange, NodeId, NodeState};
use floe_checker::random::Random;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tempfile::TempDir;

/// Returns a backup that was interrupted after copying two of four shards. One row each in the first and the last shard
/// was then changed from "old" to "new".
fn interrupted_backup(cluster: &Cluster) -> TempDir {
    let client = cluster.client(1).exactly_once();
    let dir = temp_dir();
    let write = |value| ["a", "z"].map(|key| client.put_blocking(key, value).unwrap());
    write("old");
    interrupt_at("copying", 2, |cut| backup::create(&client, &dir, &Options::default(), cut));
    write("new");
    dir
}

fn values_in(dir: &TempDir) -> Vec<floe::Bytes> {
    all_rows(&restored(dir).client(1)).into_iter().map(|(_, value)| value).collect()
}

fn files_in(dir: &Path) -> Vec<PathBuf> {
    fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect()
}

fn with_patience(patience: Duration) -> Options {
    let mut options = Options::default();
    options.patience = patience;
    options.resume = true;
    options
}

#[test]
fn resumed_backup_says_so_and_all_commands_print_same_timestamp() {
    let source = cluster(1, "lsm");
    let target = cluster(1, "lsm");
    let dir = interrupted_backup(&source);
    let run = |cluster: &Cluster, line| {
        stdout_of_line(cluster.address(1), &format!("{line} {}", dir.path().display()))
    };
    let moment =
        |text: &str| text.split_once("the state of ").expect(text).1.split_once(" UTC").unwrap().0.to_owned();
    let text = run(&source, "backup --resume");
    assert!(text.contains("an earlier run"), "{text}");
    for line in ["restore --verify", "restore"] {
        assert_eq!(moment(&run(&target, line)), moment(&text));
    }
    assert_eq!(values_in(&dir), ["old", "old"]);
}

#[test]
fn repeated_backup_has_the_writes_from_before_it_began() {
    let source = cluster(1, "lsm");
    let dir = interrupted_backup(&source);
    stdout_of_line(source.address(1), &format!("backup {}", dir.path().display()));
    assert_eq!(values_in(&dir), ["new", "new"]);
    eventually(|| holds(checkpoints_in(&source.dir(1)), |count| *count == 0));
}

#[test]
fn unresumable_backup_starts_over_without_old_state() {
    let faults: [fn(&Path, &Path); 3] = [
        |node, _| fs::remove_dir_all(node.join("checkpoints")).unwrap(),
        |_, backup| fs::remove_file(files_in(backup).iter().min().unwrap()).unwrap(),
        |_, backup| {
            let path = backup.join("unfinished");
            fs::write(&path, fs::read_to_string(&path).unwrap().replace("file", "f\0\0e")).unwrap();
        },
    ];
    side_by_side(0..faults.len(), |at| {
        let mut cluster = cluster(1, "lsm");
        let dir = interrupted_backup(&cluster);
        cluster.stop(1);
        faults[at](&cluster.dir(1), dir.path());
        cluster.restart(1).unwrap();
        for key in ["t", "n", "g"].iter() {
            cluster.client(1).admin().merge_blocking(key).unwrap();
        }
        let (status, text) = outcome(&cluster, &format!("backup --resume {}", dir.path().display()));
        assert!(
            status == 0 && text.contains("is starting over") && !text.contains("an earlier run"),
            "{text}"
        );
        assert_eq!(values_in(&dir), ["new", "new"]);
        assert_eq!(files_in(dir.path()).len(), 2);
        eventually(|| holds(checkpoints_in(&cluster.dir(1)), |count| *count == 0));
    });
}

#[test]
fn backup_completes_when_checkpoint_holder_is_drained_or_dead() {
    side_by_side([(false, Duration::from_secs(10)), (true, GUARD)], |(is_drained, patience)| {
        let mut cluster = cluster(4, "lsm");
        let dir = interrupted_backup(&cluster);
        let client = cluster.connect().unwrap();
        let progress_file = fs::read_to_string(dir.path().join("unfinished")).unwrap();
        let last = progress_file.lines().rfind(|line| line.starts_with("shard")).unwrap();
        let shard = client.shard_of("z").0;
        let node = last.rsplit('\t').nth(1).unwrap().parse().unwrap();
        if is_drained {
            client.admin().drain(NodeId(node)).wait().unwrap();
            let state = || client.admin().status().wait().map(|status| status.node(node).unwrap().state);
            eventually(|| holds(state(), |state| *state == Ok(NodeState::Gone))).unwrap();
        }
        cluster.stop(node);
        let mut waits = Vec::new();
        backup::create(&client, &dir, &with_patience(patience), |progress| {
            waits.extend(progress.waits_for.clone())
        })
        .unwrap();
        let names = |why: &String| {
            [shard - 1, shard].iter().any(|id| why.contains(&format!("shard {id} on node {node}")))
        };
        assert!(is_drained || waits.iter().any(names), "{waits:?}");
        assert_eq!(values_in(&dir), ["new", "new"]);
    });
}

#[test]
fn backup_reports_leaderless_shard_and_waits_for_it() {
    let mut cluster = start_cluster(3, |node| node.boundaries(["g", "n"]).set("replication", "1"));
    let dir = temp_dir();
    let client = cluster.connect().unwrap();
    drop(client.snapshot_blocking(&[KeyRange::all()]).unwrap());
    let meta = client.admin().status().wait().unwrap().meta_leader;
    let client = client.with_timeout(Duration::from_secs(4));
    let node = meta % 3 + 1;
    let shard = cluster.engine(node).leaders().into_keys().max().unwrap().0;
    cluster.stop(node);
    let named = format!("shard {shard} has no leader");
    let error = backup::create(&client, &dir, &with_patience(Duration::from_secs(2)), |_| {}).unwrap_err();
    assert!(error.is_retryable() && error.to_string().contains(&named), "{error}");
    // Each attempt waits for several timeouts, so use a short one. With this much patience, the backup retries a call
    // that times out.
    let client = client.with_timeout(Duration::from_secs(2));
    let mut is_stopped = true;
    let done = backup::create(&client, &dir, &with_patience(GUARD), |progress| {
        if is_stopped && progress.to_string().contains(&named) {
            is_stopped = false;
            cluster.restart(node).unwrap();
        }
    });
    assert_eq!(done.unwrap().files, 3);
}

#[test]
fn backup_succeeds_with_more_shards_than_requests_max() {
    let cluster = start_cluster(1, |node| {
        node.set("shards", "150").set("requests_max", "16").set("store.kind", "memory")
    });
    let client = cluster.connect().unwrap();
    drop(client.snapshot_blocking(&[KeyRange::all()]).unwrap());
    assert_eq!(backup::create(&client, temp_dir(), &with_patience(GUARD), |_| {}).unwrap().files, 150);
}

#[test]
fn status_shows_checkpoints_of_unfinished_backup() {
    let cluster = cluster(1, "lsm");
    let dir = interrupted_backup(&cluster);
    let status = |line| outcome(&cluster, line).1;
    eventually(|| holds(status("status"), |text| text.contains("node 1 holds 2 checkpoints")));
    assert!(status("status --json").contains("\"unused_ms\""));
    backup::create(&cluster.client(1), &dir, &Options::default(), |_| {}).unwrap();
    assert!(!status("status").contains("checkpoints"));
}

#[test]
fn idle_time_of_interrupted_backup_survives_restart() {
    let mut cluster = cluster(1, "lsm");
    let _stopped = interrupted_backup(&cluster);
    let another = |cluster: &Cluster| {
        backup::create(&cluster.client(1), temp_dir(), &with_patience(Duration::ZERO), |_| {})
    };
    cluster.restart(1).unwrap();
    assert!(another(&cluster).unwrap_err().to_string().contains("another backup"));

    cluster.stop(1);
    backdate_checkpoints(&cluster.dir(1), Duration::from_secs(120));
    cluster.restart(1).unwrap();
    another(&cluster).unwrap();
}

#[test]
fn node_that_is_down_when_a_backup_ends_does_not_block_the_next() {
    let mut cluster = cluster(1, "lsm");
    let client = cluster.connect().unwrap().with_timeout(Duration::from_secs(4));
    client.put_blocking("z", "in the last shard").unwrap();
    let mut is_running = true;
    backup::create(&client, temp_dir(), &with_patience(GUARD), |progress| {
        // The last row has been read, but its checkpoint has not been released.
        if progress.rows == 1 && std::mem::take(&mut is_running) {
            cluster.stop(1);
        }
    })
    .unwrap();

    cluster.restart(1).unwrap();
    backup::create(&cluster.client(1), temp_dir(), &Options::default(), |_| {}).unwrap();

    let _stopped = interrupted_backup(&cluster);
    cluster.stop(1);
    backdate_checkpoints(&cluster.dir(1), Duration::from_secs(3600));
    cluster.restart(1).unwrap();
    eventually(|| holds(checkpoints_in(&cluster.dir(1)), |count| *count == 0));
}

#[test]
fn backup_files_are_private_and_compressed_with_little_overhead() {
    let source = cluster(1, "lsm");
    let home = temp_dir();
    let mut random = Random::new(1);
    let client = source.client(1);
    let dir = home.path().join("backups/monday");
    for at in 0..50 {
        client.put_blocking(noise(&mut random, 20), noise(&mut random, 10_000)).unwrap();
        client.put_blocking(format!("text {at}"), "again and ".repeat(1000)).unwrap();
    }
    backup::create(&client, &dir, &Options::default(), |_| {}).unwrap();
    let bytes: u64 = files_in(&dir).iter().map(|path| path.metadata().unwrap().len()).sum();
    let is_open = |path: &PathBuf| path.metadata().unwrap().permissions().mode() & 0o077 != 0;
    let open = Vec::from_iter(files_in(&dir).into_iter().chain([dir.clone()]).filter(is_open));
    assert!(bytes < 525_000 && open.is_empty(), "{bytes} bytes; others may read {open:?}");
    assert_eq!(all_rows(&restored(&dir).client(1)), all_rows(&client));
}

#[test]
fn backup_starts_over_if_checkpoint_is_unreadable() {
    fn large_files(path: &Path) -> Vec<PathBuf> {
        if path.is_dir() {
            return files_in(path).iter().flat_map(|path| large_files(path)).collect();
        }
        let is_large = path.metadata().is_ok_and(|metadata| metadata.len() > 100_000);
        if is_large { vec![path.into()] } else { Vec::new() }
    }
    let cluster = cluster(1, "lsm");
    let dir = temp_dir();
    let mut random = Random::new(1);
    let client = cluster.client(1);
    for at in 0..20 {
        client.put_blocking(format!("z{at}"), noise(&mut random, 10_000)).unwrap();
    }
    interrupt_at("copying", 0, |cut| backup::create(&client, &dir, &Options::default(), cut));
    // The shard itself has these rows in memory, so the corruption affects only the checkpoint.
    let [table] = &large_files(&cluster.dir(1).join("store"))[..] else {
        panic!("the checkpoint has one table")
    };
    let table = fs::File::options().write(true).open(table).unwrap();
    std::os::unix::fs::FileExt::write_all_at(&table, b"broken", 90_000).unwrap();
    let done = backup::create(&client, &dir, &with_patience(Duration::from_secs(6)), |_| {}).unwrap();
    assert!(!done.is_resumed && done.warnings.concat().contains("is starting over"), "{done:?}");
    assert_eq!(all_rows(&restored(&dir).client(1)), all_rows(&client));
}
