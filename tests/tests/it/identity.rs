//! Nodes and clients know whom they talk to by cluster, node and directory, whoever has an address now.

use crate::elastic::{address, await_cluster, next_round};
use crate::lost_store::{await_that, copy_dir};
use crate::processes::{GUARD, Process, floe, temp_dir};
use floe::remote::{ask_map, ask_notice, ask_status};
use floe::{Client, ConnectError, NodeState, ScanOptions};
use std::fs::{self, File};
use std::net::TcpListener;
use std::process::Output;

/// Where nodes have their directories and logs, by name.
struct Site(tempfile::TempDir);

impl Site {
    fn begin(&self, name: &str, listen: &str, options: &str) -> Process {
        let log = File::create(self.0.path().join(format!("{name}.log"))).unwrap();
        let line = format!("node --dir {name} --listen {listen} --set cores=1 --set timeout=600s {options}");
        Process::start(floe().current_dir(self.0.path()).args(line.split(' ')).stderr(log))
    }

    fn start(&self, name: &str, listen: &str, options: &str) -> Process {
        let mut node = self.begin(name, listen, options);
        node.await_line("serves on");
        node
    }

    fn join(&self, name: &str, listen: &str, at: &str) -> Process {
        self.start(name, listen, &format!("--join {at}"))
    }

    fn log(&self, name: &str) -> String {
        fs::read_to_string(self.0.path().join(format!("{name}.log"))).unwrap()
    }

    /// A cluster whose directories are `{name}1` and so on, with all its replicas.
    fn cluster<const N: usize>(&self, name: &str) -> ([String; N], [Process; N]) {
        let at = [(); N].map(|()| address());
        let nodes = std::array::from_fn(|node| match node {
            0 => self.start(
                &format!("{name}1"),
                &at[0],
                &format!("--new --set shards=2 --set replication={N}"),
            ),
            _ => self.join(&format!("{name}{}", node + 1), &at[node], &at[0]),
        });
        await_cluster(&client(&at[0]), |it| it.is_settled && it.under_replicated == 0);
        (at, nodes)
    }
}

fn client(at: &str) -> Client {
    Client::connect(&[at]).unwrap().with_timeout(GUARD)
}

fn run(endpoints: &str, line: &str) -> Output {
    floe().args(line.split(' ')).env("FLOE_ENDPOINTS", endpoints).output().unwrap()
}

/// Waits until the node at an address has replicas, and all of them know a leader.
fn await_part(at: &str) {
    await_that("the node takes part", || {
        let shards = ask_status(at, GUARD).unwrap().shards;
        !shards.is_empty() && shards.iter().all(|shard| shard.leader > 0 && shard.fault.is_empty())
    });
}

#[test]
fn a_node_that_has_lost_its_directory_joins_anew_at_its_old_address() {
    let site = Site(temp_dir());
    let (at, [_first, _second, third]) = site.cluster("a");
    drop(third);
    let _fourth = site.join("empty", &at[2], &at[0]);
    await_that("it is mistaken for node 3", || site.log("a1").contains("n4 answers at this address"));
    client(&at[0]).drain(floe::NodeId(3)).wait().unwrap();
    await_cluster(&client(&at[0]), |it| it.nodes[2].state == NodeState::Gone);
    await_part(&at[2]);
}

#[test]
fn nodes_that_swap_their_addresses_take_part() {
    let site = Site(temp_dir());
    let (at, [_first, second, third]) = site.cluster("a");
    next_round(&client(&at[0]), 0);
    drop((second, third));
    let _second = site.join("a2", &at[2], &at[0]);
    await_that("it is mistaken for node 3", || site.log("a1").contains("n2 answers at this address"));
    let _third = site.join("a3", &at[1], &at[0]);
    at.iter().for_each(|at| await_part(at));
    next_round(&client(&at[0]), 1);
}

#[test]
fn a_copy_that_is_refused_takes_no_address_from_its_original() {
    let site = Site(temp_dir());
    let (at, [_first, _second, third]) = site.cluster("a");
    drop(third);
    copy_dir(&site.0.path().join("a3"), &site.0.path().join("copy"));
    let third = site.join("a3", &at[2], &at[0]);
    await_part(&at[2]);
    drop(third);
    // The copy gets a higher boot epoch than the original will have.
    let elsewhere = address();
    (0..3).for_each(|_| drop(site.join("copy", &elsewhere, &at[0])));
    let copy = site.join("copy", &elsewhere, &at[0]);
    await_that("the copy is refused", || {
        ask_notice(&elsewhere, GUARD).unwrap().is_some_and(|notice| notice.text.contains("older copy"))
    });
    drop(copy);
    let _third = site.join("a3", &at[2], &at[0]);
    await_part(&at[2]);
    await_that("its address counts", || ask_map(&at[0], GUARD).unwrap().addresses == at);

    let mut copy = site.start("copy", &elsewhere, &format!("--recheck --join {}", at[0]));
    copy.await_line("n3 runs on an older copy");
}

#[test]
fn a_node_that_an_earlier_release_has_shut_out_is_let_in_again_with_its_data() {
    let site = Site(temp_dir());
    let (at, [_first, second]) = site.cluster("a");
    next_round(&client(&at[0]), 0);
    drop(second);
    // That release set the first bit of the flags.
    let file = site.0.path().join("a2/peers.floe");
    let mut bytes = fs::read(&file).unwrap();
    bytes[16] = 1;
    let (body, crc) = bytes.split_last_chunk_mut::<4>().unwrap();
    *crc = floe_core::protocol::codec::checksum(body).to_le_bytes();
    fs::write(file, bytes).unwrap();
    let notice = site.join("a2", &at[1], &at[0]).await_line("takes no part");
    assert!(notice.contains("`--recheck`"), "{notice}");
    let _second = site.start("a2", &at[1], &format!("--recheck --join {}", at[0]));
    await_part(&at[1]);
    next_round(&client(&at[0]), 1);
}

#[test]
fn a_node_of_another_cluster_at_a_dead_address_is_neither_believed_nor_blamed() {
    let site = Site(temp_dir());
    let (a, [_a1, _a2, a3]) = site.cluster("a");
    drop(a3);
    let _stranger = site.start("b1", &a[2], "--new --set shards=2");
    for endpoints in [&a[..1], &[a[2].clone(), a[0].clone(), a[1].clone()]] {
        let client = Client::connect(endpoints).unwrap().with_timeout(GUARD);
        for key in 0..=u8::MAX {
            client.put_blocking([key], "a").unwrap();
        }
        assert_eq!(client.scan_blocking(ScanOptions::default()).unwrap().len(), 256);
    }
    assert_eq!(client(&a[2]).scan_blocking(ScanOptions::default()).unwrap().len(), 0, "rows went astray");
    let split = Client::connect(&a[1..]).err();
    assert!(matches!(split, Some(ConnectError::SeveralClusters(_))), "{split:?}");

    let status = run(&format!("{},{},{}", a[2], a[0], a[1]), "status");
    let said = String::from_utf8_lossy(&status.stdout);
    assert!(said.contains("node 1 of another cluster") && !said.contains("FAULTY"), "{status:?}");
    assert!(!run(&a[0], "tune set leases=false").status.success(), "the stranger is tuned");
    await_that("it is dialed", || site.log("a2").contains("has met n1 of another cluster"));
    for at in &a {
        assert_eq!(ask_notice(at, GUARD).unwrap(), None);
    }
}

#[test]
fn a_client_stays_with_its_cluster_when_its_only_node_is_founded_anew() {
    let (site, at) = (Site(temp_dir()), address());
    let first = site.start("a", &at, "--new");
    let client = client(&at);
    client.put_blocking("owner", "a").unwrap();
    drop(first);
    let other = site.start("b", &at, "--new");
    assert_eq!(self::client(&at).get_blocking("owner").unwrap(), None);
    let read = client.with_timeout(GUARD / 20).get_blocking("owner");
    assert!(read.is_err(), "the other cluster has answered: {read:?}");
    drop(other);
    let _first = site.start("a", &at, "--new");
    assert_eq!(client.get_blocking("owner").unwrap().as_deref(), Some(&b"a"[..]));
}

#[test]
fn a_directory_that_is_told_to_join_another_cluster_says_so() {
    let (site, [a, b]) = (Site(temp_dir()), [address(), address()]);
    let _a = site.start("a", &a, "--new");
    drop(site.start("b", &b, "--new"));
    let _b = site.join("b", &b, &a);
    await_that("it says so", || site.log("b").contains("its directory belongs to another cluster"));
}

#[test]
fn a_node_that_waits_to_join_ends_on_ctrl_c() {
    let (site, silent) = (Site(temp_dir()), TcpListener::bind(address()).unwrap());
    let mut node = site.begin("a", &address(), &format!("--join {}", silent.local_addr().unwrap()));
    let _waits = silent.accept().unwrap();
    node.signal("INT");
    node.await_line("stopped before it served (SIGINT)");
    assert!(node.rest().1.success());
}

#[test]
fn a_node_does_not_ask_itself_to_join() {
    let (site, own) = (Site(temp_dir()), address());
    let name = own.replace("127.0.0.1", "localhost");
    let _node = site.begin("a", &own, &format!("--join {own},{name}"));
    await_that("it says why it waits", || site.log("a").contains("that is this node's own address"));
    assert!(!site.log("a").contains("no whole hello"), "{}", site.log("a"));
}

#[test]
fn a_node_prints_the_address_that_it_has_bound() {
    let site = Site(temp_dir());
    let line = site.begin("a", "localhost:0", "--new").await_line("serves on");
    let printed = line.split(' ').nth(4).unwrap().trim_end_matches(',');
    assert!(printed.parse::<std::net::SocketAddr>().is_ok_and(|bound| bound.port() > 1), "{line}");
}
