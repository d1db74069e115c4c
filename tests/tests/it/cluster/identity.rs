//! Checks that nodes and clients identify a peer by its cluster, node id and data directory, not by its address.

use crate::fixture::{
    GUARD, Node, Processes, address, await_cluster, await_that, client_at, copy_dir, run_line, temp_dir,
    verify_and_overwrite,
};
use floe::remote::Connector;
use floe::{Client, ConnectError, NodeState, ScanOptions};
use floe_core::protocol::incarnations::PeerIncarnations;
use std::assert_matches;
use std::fs::{self};
use std::net::TcpListener;
use std::path::Path;

const SETTINGS: &str = "--set cores=1 --set timeout=600s";

/// Grows a cluster to `count` nodes, and waits until each has a replica of every shard. Also returns the addresses.
fn grow_cluster(dir: &Path, count: usize) -> (Processes, Vec<String>) {
    let mut nodes = Processes::new(dir);
    add_new(&mut nodes, &format!("--set shards=2 --set replication={count}")).start();
    for _ in 1..count {
        nodes.add_joining(SETTINGS).start();
    }
    let at = nodes.addresses();
    await_cluster(&client_at(&at[0]), |status| status.is_settled && status.under_replicated == 0);
    (nodes, at)
}

/// Adds a node that bootstraps a separate cluster.
fn add_new<'a>(nodes: &'a mut Processes, options: &str) -> &'a mut Node {
    nodes.add(&format!("--new {SETTINGS} {options}"))
}

fn start_at(node: &mut Node, address: &str) {
    node.address = address.into();
    node.start();
}

/// Waits until the node at this address has replicas, and all of them are healthy and know a leader.
fn await_participating(at: &str) {
    await_that("the node is participating", || {
        let shards = Connector::default().ask_status(at, GUARD).unwrap().shards;
        !shards.is_empty() && shards.iter().all(|shard| shard.leader > 0 && shard.fault.is_empty())
    });
}

#[test]
fn wiped_node_joins_with_new_id_at_its_old_address() {
    let dir = temp_dir();
    let (mut nodes, at) = grow_cluster(dir.path(), 3);
    nodes[3].kill();
    start_at(nodes.add_joining(SETTINGS), &at[2]);
    await_that("node 1 finds another node at the address of node 3", || {
        nodes[1].log().contains("n4 responds at this address")
    });
    client_at(&at[0]).admin().drain(floe::NodeId(3)).wait().unwrap();
    await_cluster(&client_at(&at[0]), |status| status.nodes[2].state == NodeState::Gone);
    await_participating(&at[2]);
}

#[test]
fn nodes_keep_working_after_swapping_addresses() {
    let dir = temp_dir();
    let (mut nodes, at) = grow_cluster(dir.path(), 3);
    verify_and_overwrite(&client_at(&at[0]), 0);
    nodes.kill(&[2, 3]);
    start_at(&mut nodes[2], &at[2]);
    await_that("node 1 finds another node at the address of node 3", || {
        nodes[1].log().contains("n2 responds at this address")
    });
    start_at(&mut nodes[3], &at[1]);
    for at in at.iter() {
        await_participating(at);
    }
    verify_and_overwrite(&client_at(&at[0]), 1);
}

/// An outdated copy of node 3's data directory is started at another address. The copy must be rejected, and the
/// cluster must keep the original's address for node 3.
#[test]
fn rejected_directory_copy_does_not_take_over_original_address() {
    let dir = temp_dir();
    let (mut nodes, at) = grow_cluster(dir.path(), 3);
    nodes[3].kill();
    let elsewhere = nodes.add_joining(SETTINGS).address.clone();
    copy_dir(&nodes[3].data, &nodes[4].data);
    nodes[3].start();
    await_participating(&at[2]);
    nodes[3].kill();
    // These restarts give the copy a higher boot epoch than the original will have.
    for _ in 0..4 {
        nodes[4].start();
    }
    await_that("the copy is rejected", || {
        Connector::default()
            .ask_notice(&elsewhere, GUARD)
            .unwrap()
            .is_some_and(|notice| notice.text.contains("older copy"))
    });
    // The copy reports the rejection before it has persisted it. If it were killed in between, it would not be
    // rejected again, because no peer dials it while the original is connected.
    await_that("the copy has persisted the rejection", || {
        let record = fs::read(nodes[4].data.join("peers.floe")).unwrap();
        PeerIncarnations::decode(&record).unwrap().is_older_copy()
    });
    nodes[4].kill();
    nodes[3].start();
    await_participating(&at[2]);
    await_that("the cluster lists the address of the original", || {
        Connector::default().ask_map(&at[0], GUARD).unwrap().addresses == at
    });

    nodes[4].options += " --recheck";
    nodes[4].start();
    nodes[4].await_line("n3 runs on an older copy");
}

#[test]
fn recheck_readmits_node_excluded_by_earlier_release() {
    let dir = temp_dir();
    let (mut nodes, at) = grow_cluster(dir.path(), 2);
    verify_and_overwrite(&client_at(&at[0]), 0);
    nodes[2].kill();
    // Set the first bit of the flags, as that release did when it shut a node out.
    let file = nodes[2].data.join("peers.floe");
    let mut bytes = fs::read(&file).unwrap();
    bytes[16] = 1;
    let (body, crc) = bytes.split_last_chunk_mut::<4>().unwrap();
    *crc = floe_core::protocol::codec::checksum(body).to_le_bytes();
    fs::write(file, bytes).unwrap();
    nodes[2].start();
    let notice = nodes[2].await_line("is excluded from the cluster");
    assert!(notice.contains("`--recheck`"), "{notice}");
    nodes[2].options += " --recheck";
    nodes[2].start();
    await_participating(&at[1]);
    verify_and_overwrite(&client_at(&at[0]), 1);
}

#[test]
fn foreign_node_at_dead_nodes_address_is_neither_used_nor_reported_faulty() {
    let dir = temp_dir();
    let (mut nodes, a) = grow_cluster(dir.path(), 3);
    nodes[3].kill();
    start_at(add_new(&mut nodes, "--set shards=2"), &a[2]);
    for endpoints in [&a[..1], &[a[2].clone(), a[0].clone(), a[1].clone()]] {
        let client = Client::connect(endpoints).unwrap().with_timeout(GUARD);
        for key in 0..=u8::MAX {
            client.put_blocking([key], "a").unwrap();
        }
        assert_eq!(client.scan_blocking(ScanOptions::default()).unwrap().len(), 256);
    }
    assert_eq!(
        client_at(&a[2]).scan_blocking(ScanOptions::default()).unwrap().len(),
        0,
        "rows were written to the other cluster"
    );
    let split = Client::connect(&a[1..]).err();
    assert_matches!(split, Some(ConnectError::SeveralClusters(_)));

    let status = run_line(&format!("{},{},{}", a[2], a[0], a[1]), "status");
    let output = String::from_utf8_lossy(&status.stdout);
    assert!(output.contains("node 1 of another cluster") && !output.contains("FAULTY"), "{status:?}");
    assert!(
        !run_line(&a[0], "tune set leases=false").status.success(),
        "the node of the other cluster must not be tuned"
    );
    await_that("node 2 dials the node of the other cluster", || {
        nodes[2].log().contains("reached n1 of another cluster")
    });
    for at in &a {
        assert_eq!(Connector::default().ask_notice(at, GUARD).unwrap(), None);
    }
}

#[test]
fn client_ignores_new_cluster_at_its_nodes_address() {
    let dir = temp_dir();
    let mut nodes = Processes::new(dir.path());
    add_new(&mut nodes, "").start();
    let at = nodes[1].address.clone();
    let client = client_at(&at);
    client.put_blocking("owner", "a").unwrap();
    nodes[1].kill();
    start_at(add_new(&mut nodes, ""), &at);
    assert_eq!(client_at(&at).get_blocking("owner").unwrap(), None);
    let read = client.with_timeout(GUARD / 20).get_blocking("owner");
    assert!(read.is_err(), "the other cluster has answered: {read:?}");
    nodes[2].kill();
    nodes[1].start();
    assert_eq!(client.get_blocking("owner").unwrap().as_deref(), Some(&b"a"[..]));
}

#[test]
fn node_warns_if_join_address_belongs_to_another_cluster() {
    let dir = temp_dir();
    let mut nodes = Processes::new(dir.path());
    for _ in 1..=2 {
        add_new(&mut nodes, "").start();
    }
    nodes[2].options = format!("--join {} {SETTINGS}", nodes[1].address);
    nodes[2].start();
    await_that("the node logs the mismatch", || {
        nodes[2].log().contains("its directory belongs to another cluster")
    });
}

#[test]
fn node_waiting_to_join_exits_on_sigint() {
    let dir = temp_dir();
    let mut nodes = Processes::new(dir.path());
    let silent = TcpListener::bind(address()).unwrap();
    let node = nodes.add(&format!("--join {} {SETTINGS}", silent.local_addr().unwrap()));
    node.begin();
    let _waits = silent.accept().unwrap();
    node.signal("INT");
    node.await_line("stopped before it started serving (SIGINT)");
    assert!(node.await_exit().1.success());
}

#[test]
fn node_skips_own_address_when_joining() {
    let dir = temp_dir();
    let mut nodes = Processes::new(dir.path());
    let own = nodes.add(SETTINGS).address.clone();
    nodes[1].options += &format!(" --join {own},{}", own.replace("127.0.0.1", "localhost"));
    nodes[1].log_filter = "info";
    nodes[1].begin();
    await_that("the node logs why it is waiting", || {
        nodes[1].log().contains("that is this node's own address")
    });
    assert!(!nodes[1].log().contains("no complete hello"), "{}", nodes[1].log());
}

#[test]
fn node_prints_actual_port_when_listening_on_port_zero() {
    let dir = temp_dir();
    let mut nodes = Processes::new(dir.path());
    add_new(&mut nodes, "").address = "localhost:0".into();
    let line = nodes[1].begin().await_line("serves on");
    let printed = line.split(' ').nth(4).unwrap().trim_end_matches(',');
    assert!(printed.parse::<std::net::SocketAddr>().is_ok_and(|bound| bound.port() > 1), "{line}");
}
