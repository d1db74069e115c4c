//! A cluster of an earlier build is upgraded node by node, and then grows. Two nodes get TLS on the way.
//!
//! `FLOE_BEFORE` names that build's command `floe`. `.ci/run` builds the last release for it.

use crate::elastic::{address, await_rest, join_at, next_round};
use crate::elastic_commands::said;
use crate::processes::{GUARD, Process, floe, temp_dir};
use crate::tls::Ca;
use floe::{Client, Consistency, Tls};
use std::process::Command;

#[test]
#[ignore = "needs an earlier build: FLOE_BEFORE=PATH cargo test --workspace upgrade -- --ignored"]
fn a_cluster_is_upgraded_node_by_node_and_then_grows() {
    let before =
        || Command::new(std::env::var_os("FLOE_BEFORE").expect("FLOE_BEFORE names an earlier `floe`"));
    let (dir, addresses) = (temp_dir(), [address(), address(), address()]);
    let member = |(node, address)| format!("[[members]]\nnode = {node}\naddress = \"{address}\"\n");
    let members: String = (1..).zip(&addresses).map(member).collect();
    let start = |mut command: Command, node: usize, tls: &str| {
        let (file, data) = (dir.path().join(format!("{node}.toml")), dir.path().join(node.to_string()));
        std::fs::write(&file, format!("node = {node}\nshards = 4\ndir = {data:?}\n{members}{tls}")).unwrap();
        let mut process = Process::start(command.args(["node", "--config"]).arg(file));
        process.await_line("serves on");
        process
    };
    let old = [1, 2, 3].map(|node| start(before(), node, ""));
    let connect = || Client::connect(&addresses).unwrap().with_timeout(GUARD);
    next_round(&connect(), 0);
    let (authority, mut upgraded) = (Ca::new(), Vec::new());
    for (node, process) in (1..).zip(old) {
        process.signal("TERM");
        assert!(process.rest().1.success());
        // While the second node is away, a majority takes one node of each build.
        next_round(&connect(), 2 * node - 1);
        // So node 1 begins handshakes with an earlier build, with this build without TLS, and with its like.
        let Tls { ca, cert, key, .. } = authority.node(node.into());
        let tls = format!("[tls]\nca = {ca:?}\ncert = {cert:?}\nkey = {key:?}\nrequired = false\n");
        upgraded.push(start(floe(), node.into(), if node == 2 { "" } else { &tls }));
        next_round(&connect(), 2 * node);
        // An earlier build would take an addition for a command by a wrong route, and skip it.
        let added =
            connect().with_timeout(if node < 3 { GUARD / 120 } else { GUARD }).add_blocking("count", 1);
        assert_eq!(added.ok(), (node == 3).then_some(1));
    }
    let newcomer = join_at(dir.path(), "4", &addresses[0]);
    await_rest(&newcomer.client(), 4);
    said(&addresses[1], "drain 1");
    assert_eq!(newcomer.status().shards.len(), 4);
    next_round(&newcomer.client().with_consistency(Consistency::LinearizableLocal), 7);
    assert!(said(&addresses[1], "balance").contains("by hand only"));
    said(&addresses[1], "split 0 P");
    let scan = before().args(["scan", "--endpoints", &addresses[1]]).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&scan.stdout).lines().count(), 17, "{scan:?}");
    let read = before().args(["get", "@", "--endpoints", newcomer.address().unwrap()]).output().unwrap();
    assert!(read.status.success(), "a client of the earlier build: {read:?}");
}
