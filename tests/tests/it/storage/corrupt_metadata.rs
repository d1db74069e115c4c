//! Tests corruption of the small metadata files next to the boot record. A node can either do without their contents
//! or learn them again.

use crate::fixture::{GUARD, address, await_settled, await_that, join, small, temp_dir};
use std::fs;
use std::path::Path;

use floe::remote::Connector;
use floe::{Config, Engine, NodeId, RecoveryOptions};

fn bootstrap(dir: &Path) -> Engine {
    Engine::open(small(Config { listen: Some(address()), shards: 1, ..Config::embedded(dir.join("1")) }))
        .unwrap()
}

#[test]
fn node_serves_despite_corrupt_or_missing_metadata_files() {
    let temp = temp_dir();
    let dir = temp.path();
    let first = bootstrap(temp.path());
    let lost = join(dir, "2", &first);
    await_settled(&first.client(), 2);
    drop(lost);
    Connector::default().recover(&[first.address().unwrap()], &RecoveryOptions::lost([2]), |_| {}).unwrap();
    let [peer, _other] = ["3", "4"].map(|name| join(dir, name, &first));
    await_settled(&first.client(), 3);
    drop(first);
    let names = ["peers.floe", "cluster.floe", "recovery.floe", "lost.floe", "machine.floe"];
    let intact = names.map(|name| fs::read(dir.join("1").join(name)).unwrap_or_default());
    for corruption in ["a peer's", "flipped", "cut", "empty", "another file", "missing"] {
        for (at, name) in names.into_iter().enumerate() {
            let file = dir.join("1").join(name);
            let mut bytes = intact[at].clone();
            match corruption {
                "a peer's" => bytes = fs::read(dir.join("3").join(name)).unwrap_or(bytes),
                "flipped" => bytes[9] ^= 4,
                "cut" => bytes.truncate(bytes.len() / 2),
                "another file" => bytes.clone_from(&intact[(at + 1) % names.len()]),
                _ => bytes.clear(),
            }
            if corruption == "missing" { fs::remove_file(file) } else { fs::write(file, bytes) }.unwrap();
        }
        let first = join(dir, "1", &peer);
        await_that("the node knows both peers again", || {
            assert_eq!(first.notice(), None, "{corruption}");
            let absent = Connector::default().ask_absent_nodes(first.address().unwrap(), GUARD);
            first.cluster().is_some() && absent.is_ok_and(|absent| absent.is_empty())
        });
        first.client().exactly_once().put_blocking("k", corruption).expect(corruption);
    }
}

#[test]
fn node_with_corrupt_or_copied_join_file_gets_its_own_id() {
    let temp = temp_dir();
    let dir = temp.path();
    let first = bootstrap(temp.path());
    let unreachable_seed = Config::joining(dir.join("2"), address(), &[address()]);
    Engine::open(Config { timeout: std::time::Duration::from_millis(1), ..unreachable_seed }).unwrap_err();
    let request = fs::read(dir.join("2/join.floe")).unwrap();
    let mut nodes = vec![join(dir, "2", &first)];
    await_settled(&first.client(), 2);
    for (name, bytes) in [("3", &request[1..]), ("4", &request[..])] {
        fs::create_dir(dir.join(name)).unwrap();
        fs::write(dir.join(name).join("join.floe"), bytes).unwrap();
        nodes.push(join(dir, name, &first));
    }
    assert_eq!(Vec::from_iter(nodes.iter().map(Engine::node)), [2, 3, 4].map(NodeId));
}
