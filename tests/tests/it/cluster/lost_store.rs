//! Tests the loss of a node's data directory, with real processes. If the node returns under its id with an empty
//! directory or an older copy, its peers must reject it. Following the advice in the error messages must then restore
//! three complete replicas.

use crate::fixture::{GUARD, Processes, await_settled, await_that, client_at, copy_dir, temp_dir};
use floe::remote::Connector;
use floe::{NodeId, ScanOptions};
use floe_core::placement::Registry;
use std::fs::{self};
use std::time::Instant;

/// Writes this round's rows across the whole key space, and checks the rows of all rounds so far.
fn write_and_read(cluster: &Processes, round: u8) {
    let client = cluster.client();
    let put = |first: u8| client.put([first, round], [round; 300]);
    for firsts in Vec::from_iter(0..=u8::MAX).chunks(16) {
        let calls = Vec::from_iter(firsts.iter().map(|&first| (first, put(first))));
        for (first, mut call) in calls {
            // A write that was in flight to a killed node has an unknown outcome. These writes are safe to repeat.
            while let Err(error) = call.wait() {
                assert!(!error.is_surely_not_done(), "{first} of round {round}: {error}");
                call = put(first);
            }
        }
    }
    let rows = client.scan_blocking(ScanOptions::default()).unwrap();
    assert_eq!(rows.len(), 256 * (usize::from(round) + 1), "after round {round}");
    assert!(rows.iter().all(|row| row.value.value[..] == [row.key[1]; 300]));
}

#[test]
fn wiped_node_is_rejected_until_evicted_and_admitted() {
    let dir = temp_dir();
    let mut cluster = Processes::start(dir.path(), 3, "shards = 16");
    write_and_read(&cluster, 0);
    cluster[3].wipe();
    cluster[3].start();
    for node in [1, 2] {
        // Look for three short phrases rather than the whole sentence, because the log output may break it up.
        let has_logged = || {
            ["a different data directory", "floe evict 3", "floe admit 3"]
                .map(|part| cluster[node].log().contains(part))
        };
        await_that("the peers log what to do", || has_logged() == [true; 3]);
        let early =
            Connector::default().ask_to_forget_store(&cluster[node].address, NodeId(3), GUARD).unwrap_err();
        assert!(early.contains("has node 3 as a member of shard"), "{early}");
    }
    // A client that initially knows only the rejected node must not be kept waiting by it.
    let client = client_at(&cluster[3].address);
    let begun = Instant::now();
    for first in [0, 64, 128, 192] {
        client.delete_blocking([first, 9]).unwrap();
    }
    assert!(begun.elapsed() < GUARD / 2, "four writes took {:?}", begun.elapsed());
    write_and_read(&cluster, 1);
    let lost =
        cluster[3].await_line("node 3 is excluded from the cluster: n3 has a different data directory");
    assert!(lost.contains("`floe evict 3`, then `floe admit 3`"), "{lost}");
    let status = cluster.stderr_of_failure(&["status"]);
    assert!(status.contains(lost.trim_end()), "{status}");
    let lost = cluster[3].status();
    assert!(lost.shards.is_empty(), "the wiped node must not bootstrap any shard: {lost:?}");
    let early = cluster.stderr_of_failure(&["admit", "--patience", "1", "3"]);
    assert!(
        early.contains("node 3 is a member of shard") && early.contains("run `floe evict 3` first"),
        "{early}"
    );

    assert!(
        cluster
            .stdout_of(&["evict", "3"])
            .contains("member of no shard; each shard has at least 2 of its 3 replicas")
    );
    write_and_read(&cluster, 2);
    let back = cluster[3].await_line("creates no shards");
    assert!(back.contains("`floe evict 3`, then `floe admit 3`"), "{back}");
    await_that("the missing voters show", || cluster.stdout_of(&["status"]).contains("under-replicated"));
    cluster.stdout_of(&["admit", "3"]);
    let admitted = cluster[3].status();
    assert!(
        admitted.shards.iter().all(|shard| shard.applied > 1),
        "each votes once it has caught up: {admitted:?}"
    );
    assert!(cluster.stdout_of(&["admit", "3"]).contains("no shard lacks a replica"));
    await_that("no voter is missing", || !cluster.stdout_of(&["status"]).contains("under-replicated"));

    // Restart node 3 and kill node 1, so that every majority needs node 3. This shows that it votes, has all rows, and
    // is accepted with its new data directory.
    cluster[3].start();
    cluster[1].kill();
    write_and_read(&cluster, 3);
    let refused = cluster.stderr_of_failure(&["evict", "--patience", "1", "3"]);
    for part in ["16 shards are left, and there is no progress", "node 1 doesn't respond at", "start it"] {
        assert!(refused.contains(part), "the eviction must fail while node 1 is down: {refused}");
    }
    assert!(cluster.stderr_of_failure(&["admit", "1"]).contains("start it first"));
    assert!(
        cluster
            .stderr_of_failure(&["evict", "9"])
            .contains("there is no node 9; the cluster's nodes are 1, 2, 3")
    );
    write_and_read(&cluster, 4);
}

#[test]
fn node_with_outdated_directory_is_rejected_until_evicted_wiped_and_admitted() {
    let dir = temp_dir();
    let mut cluster = Processes::start(dir.path(), 3, "shards = 16");
    let [data, old] = ["3", "old"].map(|name| dir.path().join(name));
    write_and_read(&cluster, 0);
    cluster[3].kill();
    copy_dir(&data, &old);
    cluster[3].start();
    write_and_read(&cluster, 1);
    cluster[3].wipe();
    copy_dir(&old, &data);
    // The node is rejected however often it is restarted.
    for round in [2, 3] {
        cluster[3].start();
        for node in [1, 2, 3] {
            let has_logged = || {
                ["n3 runs on an older copy", "floe evict 3", "empty its `dir`", "floe admit 3"]
                    .map(|part| cluster[node].log().contains(part))
            };
            await_that("each node's log says what to do", || has_logged() == [true; 4]);
        }
        // Clear its log output, to check that it repeats the message at the next start.
        fs::write(cluster[3].log_file(), "").unwrap();
        let status = cluster.stderr_of_failure(&["status"]);
        assert!(status.contains("n3 runs on an older copy"), "{status}");
        write_and_read(&cluster, round);
        let isolated = cluster[3].status();
        assert!(
            isolated.shards.iter().all(|shard| shard.leader == 0),
            "no peer may talk to the outdated node: {isolated:?}"
        );
    }

    cluster.stdout_of(&["evict", "3"]);
    cluster[3].wipe();
    cluster[3].start();
    cluster.stdout_of(&["admit", "3"]);
    assert!(!cluster.stdout_of(&["status"]).contains("FAULTY"));
    cluster[1].kill();
    write_and_read(&cluster, 4);
}

/// A node that crashes during an eviction may not have saved the newer registry yet. It then rejects the readmitted
/// node, without which it cannot reach the meta shard. Split seed 1798858846296 found this.
#[test]
fn node_with_outdated_registry_gets_newer_one_from_readmitted_node() {
    let dir = temp_dir();
    let mut cluster = Processes::start(dir.path(), 3, "shards = 4");
    write_and_read(&cluster, 0);
    await_settled(&cluster.client(), 3);
    let copy = cluster[1].data.join("cluster.floe");
    // The file is saved with a delay, so wait until it binds node 3 to its first directory.
    let lists_directory = |file: Vec<u8>| {
        let (registry, _checksum) = file.split_last_chunk::<4>().unwrap();
        Registry::decode(registry).unwrap().node(3).is_some_and(|record| record.node_info.store != 0)
    };
    await_that("node 1 saves node 3's directory id", || fs::read(&copy).is_ok_and(lists_directory));
    let outdated = fs::read(&copy).unwrap();

    cluster[3].wipe();
    cluster.stdout_of(&["evict", "3"]);
    cluster[3].start();
    cluster.stdout_of(&["admit", "3"]);
    await_settled(&cluster.client(), 3);

    cluster[1].kill();
    cluster[2].kill();
    fs::write(&copy, outdated).unwrap();
    cluster[1].start();
    write_and_read(&cluster, 1);
}

#[test]
fn evict_does_not_wait_for_previously_evicted_node() {
    let dir = temp_dir();
    let mut cluster = Processes::start(dir.path(), 3, "shards = 1");
    await_settled(&cluster.client(), 3);
    cluster.stdout_of(&["evict", "3"]);
    cluster[3].kill();
    cluster.stdout_of(&["evict", "2"]);
}

/// Both nodes are voters of the meta shard, so that shard loses its majority when node 2 is wiped. By then, only node 1
/// has the other shard.
#[test]
fn evict_and_admit_work_without_meta_shard_majority() {
    let dir = temp_dir();
    let mut cluster = Processes::start(dir.path(), 2, "shards = 1");
    let client = cluster.client();
    await_settled(&client, 2);
    client.put_blocking("ice", "floe").unwrap();
    let leave = [floe::MemberChange { node: NodeId(2), to: floe::Seat::Vacant }];
    await_that("node 2 leaves the shard", || {
        client.admin().change_members(floe::ShardId(1), &leave, false).wait().is_ok()
            || cluster[2].status().shards.is_empty()
    });
    cluster[2].wipe();
    cluster[2].start();
    let evicted = cluster.run(&["evict", "2"]);
    let stderr = String::from_utf8_lossy(&evicted.stderr);
    assert!(evicted.status.success() && stderr.contains("hasn't recorded the eviction"), "{evicted:?}");
    assert!(cluster.stdout_of(&["admit", "2"]).contains("has caught up, and votes"));
    // The shard needs both nodes now.
    cluster[1].start();
    assert_eq!(cluster.client().get_blocking("ice").unwrap().unwrap(), "floe");
}
