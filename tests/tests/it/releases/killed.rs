//! Opens a cluster of each release that was killed at the worst moment.
//!
//! `killed/write.rs` describes the state of these clusters, and has written them with each release's own `floe`. Beside
//! the nodes' directories, each archive lists what the cluster had acknowledged:
//!
//! | file | each line has |
//! |---|---|
//! | `keys.txt` | a key that was put, whose value is [`value_of`] it |
//! | `counters.txt` | the key of a counter, and the least and the greatest value that it may have |

mod write;

use super::released::unpacked;
use crate::fixture::{GUARD, address, await_cluster, await_that, eventually, side_by_side};
use floe::remote::Connector;
use floe::{CheckOptions, Client, ClusterVersion, Engine, Member, NodeId};
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

/// The number of accounts on each side of the transfers.
const ACCOUNTS: usize = 4;

fn value_of(key: &str) -> String {
    format!("value of {key}. ").repeat(8)
}

fn accounts(account: usize) -> [String; 2] {
    [format!("d/account {account}"), format!("h/account {account}")]
}

#[test]
fn cluster_of_0_1_opens_whole() {
    open_three_times("killed-0.1.tar.gz", ClusterVersion::NEWEST);
}

#[test]
fn cluster_of_0_2_opens_whole() {
    open_three_times("killed-0.2.tar.gz", ClusterVersion::NEWEST);
}

#[test]
fn cluster_of_0_3_opens_whole() {
    open_three_times("killed-0.3.tar.gz", ClusterVersion::NEWEST);
}

#[test]
fn cluster_of_0_4_opens_whole() {
    open_three_times("killed-0.4.tar.gz", ClusterVersion::NEWEST);
}

#[test]
fn cluster_of_0_5_opens_whole() {
    open_three_times("killed-0.5.tar.gz", ClusterVersion::NEWEST);
}

/// Release 0.5 bootstrapped this cluster, and its upgrade to 0.6 was never finished.
#[test]
fn unfinished_cluster_of_0_6_opens_whole() {
    open_three_times("killed-0.6-unfinished.tar.gz", ClusterVersion::NEWEST);
}

#[test]
fn cluster_of_0_6_opens_whole_and_can_still_go_back() {
    open_three_times("killed-0.6.tar.gz", ClusterVersion::V0_6);
}

/// Opens three copies of a cluster. In each, another node starts only when the others have begun to serve.
fn open_three_times(archive: &str, version: ClusterVersion) {
    side_by_side(1..=3, |last| {
        let temp = unpacked(archive);
        let engines = open(temp.path(), last);
        let client = engines[0].client().with_timeout(GUARD);
        await_cluster(&client, |status| {
            status.version == version && status.moves.is_empty() && status.splits_pending == 0
        });
        assert_has_acknowledged_writes(&client, temp.path());

        assert_eq!(client.admin().stuck_orders().wait().unwrap(), []);
        for engine in &engines {
            let locked = || Connector::default().ask_locked_keys(engine.address().unwrap(), GUARD).unwrap();
            await_that("no key is locked", || locked().is_empty());
        }
        // A replica that is still catching up is a finding too, so the check may have to run again.
        eventually(|| match client.admin().check_blocking(&CheckOptions::default(), |_| {}) {
            Ok(report) if report.findings.is_empty() && report.shards == report.shards_total => Ok(()),
            other => Err(Box::new(other)),
        });
    });
}

fn open(dir: &Path, last: u64) -> Vec<Engine> {
    // Release 0.1 had only clusters with a fixed list of members.
    let has_fixed_members = !dir.join("4").exists();
    let count = if has_fixed_members { 3 } else { 4 };
    let members = Vec::from_iter((1..=count).map(|node| Member { node: NodeId(node), address: address() }));
    let (late, early): (Vec<_>, Vec<_>) = members.iter().partition(|member| member.node.0 == last);
    let open = |member: &Member| {
        let dir = dir.join(member.node.0.to_string());
        let config = if has_fixed_members {
            floe::Config { shards: 4, ..floe::Config::member(dir, member.node, members.clone()) }
        } else {
            floe::Config::joining(dir, &member.address, &[&early[0].address])
        };
        Engine::open(crate::fixture::small(floe::Config { cores: 1, ..config })).unwrap()
    };
    let mut engines = Vec::from_iter(early.iter().copied().map(open));
    eventually(|| engines[0].client().get_blocking("a/0000"));
    engines.extend(late.into_iter().map(open));
    engines
}

fn assert_has_acknowledged_writes(client: &Client, dir: &Path) {
    let rows = client.scan_range(..).into_iter().map(Result::unwrap);
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
    let rows = BTreeMap::from_iter(rows.map(|row| (text(&row.key), text(&row.value.value))));

    let keys = fs::read_to_string(dir.join("keys.txt")).unwrap();
    assert!(keys.lines().count() > 1000);
    for key in keys.lines() {
        assert_eq!(rows.get(key), Some(&value_of(key)), "{key}");
    }

    // A get waits for any transaction that has locked its key.
    let count =
        |key: &str| client.get_blocking(key).unwrap().map_or(0, |value| text(&value).parse().unwrap());
    for line in fs::read_to_string(dir.join("counters.txt")).unwrap().lines() {
        let [key, least, greatest] = Vec::from_iter(line.split('\t'))[..] else { panic!("{line}") };
        let found: i64 = count(key);
        assert!((least.parse().unwrap()..=greatest.parse().unwrap()).contains(&found), "{line}: {found}");
    }
    for [from, to] in (0..ACCOUNTS).map(accounts) {
        assert_eq!(count(&from) + count(&to), 0, "{from} and {to}");
    }
}
