//! A data directory that is put back from a copy never erases a write, and one that was merely moved keeps working.

use crate::fixture::{GUARD, Processes, await_settled, await_that, client_at, copy_dir, run_line, temp_dir};
use floe::remote::Connector;
use floe_core::boot_record::BootRecord;
use floe_core::progress::ProgressFile;
use std::fs;
use std::path::Path;

fn start_cluster(dir: &Path) -> Processes {
    let nodes = Processes::start(dir, 3, "cores = 1\nshards = 2");
    await_settled(&nodes.client(), 3);
    nodes.client().exactly_once().put_blocking("balance", "old").unwrap();
    nodes
}

fn await_notice(address: &str, part: &str) {
    await_that(part, || {
        Connector::default()
            .ask_notice(address, GUARD)
            .unwrap()
            .is_some_and(|notice| notice.text.contains(part))
    });
}

fn progress_in(dir: &Path) -> (BootRecord, ProgressFile) {
    let record = BootRecord::decode(&fs::read(dir.join("node.floe")).unwrap()).unwrap();
    let progress = ProgressFile::load(&record, &fs::read(dir.join("progress.floe")).unwrap());
    (record, progress)
}

/// Nodes 2 and 3 acknowledge a write while node 1 is down. Then nodes 1 and 3 run, the latter on an earlier copy.
fn with_older_copy(dir: &Path) -> Processes {
    let mut nodes = start_cluster(dir);
    let copy = dir.join("copy");
    nodes.kill(&[1]);
    nodes[3].signal("STOP");
    copy_dir(&nodes[3].data, &copy);
    nodes[3].signal("CONT");
    nodes.client().exactly_once().put_blocking("balance", "new").unwrap();
    nodes.kill(&[2, 3]);
    nodes[3].wipe();
    fs::rename(copy, &nodes[3].data).unwrap();
    nodes[1].start();
    nodes[3].start();
    await_notice(&nodes[3].address, "these nodes are up: 2.");
    nodes
}

#[test]
fn older_copy_waits_for_the_node_that_has_the_last_write() {
    let dir = temp_dir();
    let mut nodes = with_older_copy(dir.path());
    assert!(!nodes.run(&["get", "balance", "--timeout", "2"]).status.success());
    let status = String::from_utf8(nodes.run(&["status"]).stdout).unwrap();
    assert!(status.contains("node 3 runs on a copy of its directory"), "{status}");
    nodes[2].start();
    assert_eq!(client_at(&nodes[2].address).get_blocking("balance").unwrap().unwrap(), "new");
}

#[test]
fn recovery_ends_the_wait_of_an_older_copy() {
    let dir = temp_dir();
    let nodes = with_older_copy(dir.path());
    let output = run_line(&nodes[1].address, "recover --lost 2 --accept-loss");
    assert!(output.status.success(), "{output:?}");
    client_at(&nodes[3].address).exactly_once().put_blocking("balance", "newer").unwrap();
}

/// The files keep their inodes, as in a restored image of the disk.
#[test]
fn peer_that_heard_a_later_tick_exposes_a_rolled_back_disk() {
    let dir = temp_dir();
    let mut nodes = start_cluster(dir.path());
    let older = fs::read(nodes[2].data.join("progress.floe")).unwrap();
    let (record, progress) = progress_in(&nodes[2].data);
    let client = nodes.client();
    await_that("both peers have recorded a later tick", || {
        client.put_blocking("balance", "new").unwrap();
        let heard = |peer: usize| progress_in(&nodes[peer].data).1.heard(record.node, record.store_uuid);
        heard(1).min(heard(3)).count > progress.tick().count + 1
    });
    nodes.kill(&[1, 2, 3]);
    let peers = fs::read(nodes[2].data.join("peers.floe")).unwrap();
    fs::write(nodes[2].data.join("progress.floe"), older).unwrap();
    // Node 2 accepts the connection of node 1, and dials node 3.
    for witness in [1, 3] {
        nodes[witness].start();
        nodes[2].start();
        await_notice(&nodes[2].address, "n2 runs on an older copy");
        nodes.kill(&[2, witness]);
        // Forget the verdict, so that the tick has to expose the node again.
        fs::write(nodes[2].data.join("peers.floe"), &peers).unwrap();
    }
}

#[test]
fn cluster_that_was_copied_to_new_disks_works_and_then_needs_only_a_majority() {
    let dir = temp_dir();
    let mut nodes = start_cluster(dir.path());
    nodes.kill(&[1, 2, 3]);
    for node in 1..=3 {
        let copy = dir.path().join("copy");
        copy_dir(&nodes[node].data, &copy);
        nodes[node].wipe();
        fs::rename(copy, &nodes[node].data).unwrap();
        nodes[node].start();
    }
    assert_eq!(nodes.client().get_blocking("balance").unwrap().unwrap(), "old");
    await_that("all replicas are confirmed", || {
        (1..=3).all(|node| !progress_in(&nodes[node].data).1.is_copy())
    });
    nodes.kill(&[1, 2, 3]);
    nodes[1].start();
    nodes[2].start();
    nodes.client().exactly_once().put_blocking("balance", "new").unwrap();
}

#[test]
fn founder_restarts_on_its_directory_but_not_on_an_empty_one() {
    let dir = temp_dir();
    let mut nodes = Processes::new(dir.path());
    nodes.add("--new --set cores=1").start();
    nodes.add_joining("--set cores=1").start();
    await_settled(&nodes.client(), 2);
    nodes[1].start();
    nodes.client().exactly_once().put_blocking("balance", "old").unwrap();

    nodes[1].wipe();
    for _ in 0..2 {
        nodes[1].begin();
        assert!(!nodes[1].await_exit().1.success());
    }
    assert!(nodes[1].log().contains("has its node 1 at this address"), "{}", nodes[1].log());
}
