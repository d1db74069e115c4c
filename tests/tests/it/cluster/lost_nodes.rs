//! Tests what happens when nodes return after a recovery has declared them lost. The tests partition the cluster by
//! starting nodes at new addresses, because a node is unreachable for anyone who has not been told its address.

use crate::fixture::{
    GUARD, address, await_cluster, await_settled, await_that, floe, join, join_at, small, temp_dir,
};
use std::time::Duration;

use floe::remote::Connector;
use floe::{Client, Config, Engine, RecoveryOptions};

const SHORT_TIMEOUT: Duration = Duration::from_millis(500);

fn address_of(node: &Engine) -> &str {
    node.address().unwrap()
}

fn put(node: &Engine, value: &str) {
    node.client().exactly_once().put_blocking("k", value).unwrap();
}

fn recover(survivor: &Engine, lost: [u64; 2]) {
    Connector::default().recover(&[address_of(survivor)], &RecoveryOptions::lost(lost), |_| {}).unwrap();
}

#[track_caller]
fn await_barred(node: &Engine) {
    await_that("the node's cores have ended", || node.status().cores.iter().all(|core| !core.runs));
    let client = node.client().with_timeout(SHORT_TIMEOUT);
    for message in [
        node.notice().unwrap().text,
        client.get_blocking("k").unwrap_err().to_string(),
        client.put_blocking("k", "late").unwrap_err().to_string(),
        Client::connect(&[address_of(node)]).unwrap_err().to_string(),
    ] {
        assert!(message.contains("given up as lost"), "{message}");
    }
}

struct Site {
    dir: tempfile::TempDir,
    first_addresses: [String; 3],
}

impl Site {
    /// Creates a cluster of three nodes, and stops all but the first.
    fn after_loss() -> (Self, Engine) {
        let dir = temp_dir();
        let founder = Config { listen: Some(address()), shards: 1, ..Config::embedded(dir.path().join("1")) };
        let first = Engine::open(small(founder)).unwrap();
        let [second, third] = ["2", "3"].map(|name| join(dir.path(), name, &first));
        await_settled(&first.client(), 3);
        for node in [&first, &second, &third] {
            await_that("every node knows all three nodes", || {
                node.cluster().is_some_and(|status| status.is_settled && status.nodes.len() == 3)
            });
        }
        put(&first, "before");
        (Self { dir, first_addresses: [&first, &second, &third].map(|node| address_of(node).into()) }, first)
    }

    fn after_recovery() -> (Self, Engine) {
        let (site, survivor) = Self::after_loss();
        recover(&survivor, [2, 3]);
        put(&survivor, "recovered");
        (site, survivor)
    }

    fn config(&self, node: usize, listen: &str) -> Config {
        small(Config::joining(self.dir.path().join(node.to_string()), listen, &[listen]))
    }

    fn open_at_old_address(&self, node: usize) -> Engine {
        Engine::open(self.config(node, &self.first_addresses[node - 1])).unwrap()
    }

    fn open_at_new_address(&self, node: usize) -> Engine {
        Engine::open(self.config(node, &address())).unwrap()
    }

    /// Starts the two lost nodes at new addresses, where they form a majority without knowing of the recovery.
    fn open_lost_side(&self) -> [Engine; 2] {
        let second = self.open_at_new_address(2);
        let third = join(self.dir.path(), "3", &second);
        put(&second, "stale");
        [second, third]
    }
}

#[test]
fn lost_nodes_stop_serving_permanently_after_reaching_a_survivor() {
    let (site, survivor) = Site::after_recovery();
    drop(survivor);
    let lost = site.open_lost_side();
    let connected = Client::connect(&[address_of(&lost[0])]).unwrap();
    let survivor = site.open_at_old_address(1);
    for node in &lost {
        await_barred(node);
    }
    assert_eq!(connected.with_timeout(GUARD).get_blocking("k").unwrap().unwrap(), "recovered");
    let status = floe().args(["status", "--endpoints", address_of(&lost[1])]).output().unwrap();
    assert!(!status.status.success() && String::from_utf8_lossy(&status.stderr).contains("given up as lost"));
    assert_eq!(survivor.client().get_blocking("k").unwrap().unwrap(), "recovered");
    drop((survivor, lost));
    std::fs::remove_file(site.dir.path().join("2/lost.floe")).unwrap();
    std::fs::remove_file(site.dir.path().join("3/barred.floe")).unwrap();
    for node in [2, 3] {
        let refusal = Engine::open(site.config(node, &address())).unwrap_err().to_string();
        assert!(refusal.contains("given up as lost"), "{refusal}");
    }
}

#[test]
fn news_of_recovery_spreads_from_moved_survivor_to_all_lost_nodes() {
    let (site, survivor) = Site::after_recovery();
    drop(survivor);
    let second = site.open_at_old_address(2);
    let third = join(site.dir.path(), "3", &second);
    put(&third, "stale");
    let _survivor = site.open_at_new_address(1);
    for node in [second, third].iter() {
        await_barred(node);
    }
}

#[test]
fn node_that_joined_after_recovery_also_bars_lost_nodes() {
    let (site, survivor) = Site::after_recovery();
    let newcomer = join(site.dir.path(), "4", &survivor);
    await_that("the newcomer has recorded the recovery", || site.dir.path().join("4/lost.floe").exists());
    drop((survivor, newcomer));
    let newcomer = site.open_at_new_address(4);
    await_barred(&join_at(site.dir.path(), "2", address_of(&newcomer)));
}

#[test]
fn node_that_joined_the_lost_side_is_barred_too() {
    let (site, survivor) = Site::after_recovery();
    drop(survivor);
    let lost = site.open_lost_side();
    let newcomer = join(site.dir.path(), "4", &lost[0]);
    let _survivor = site.open_at_old_address(1);
    await_barred(&newcomer);
}

#[test]
fn client_reaching_both_sides_follows_recovery_and_notifies_lost_nodes() {
    let (site, survivor) = Site::after_recovery();
    drop(survivor);
    let lost = site.open_lost_side();
    let survivor = site.open_at_new_address(1);
    let client = Client::connect(&[address_of(&lost[0]), address_of(&lost[1]), address_of(&survivor)])
        .unwrap()
        .with_timeout(GUARD);
    for node in &lost {
        await_barred(node);
    }
    assert_eq!(client.get_blocking("k").unwrap().unwrap(), "recovered");
}

#[test]
fn client_that_saw_recovery_never_falls_back_to_lost_nodes() {
    let (site, survivor) = Site::after_loss();
    let client = Client::connect(&site.first_addresses).unwrap().with_timeout(GUARD);
    recover(&survivor, [2, 3]);
    client.exactly_once().put_blocking("k", "recovered").unwrap();
    drop(survivor);
    let lost = [2, 3].map(|node| site.open_at_old_address(node));
    await_that("the client has notified the lost nodes", || {
        client.with_timeout(SHORT_TIMEOUT).get_blocking("k").unwrap_err();
        lost.iter().all(|node| node.notice().is_some())
    });
}

#[test]
fn later_of_two_conflicting_recoveries_wins() {
    let (site, first) = Site::after_recovery();
    drop(first);
    let second = site.open_at_old_address(2);
    recover(&second, [1, 3]);
    put(&second, "later");
    let first = join(site.dir.path(), "1", &second);
    await_barred(&first);
    let client = Client::connect(&[address_of(&first), address_of(&second)]).unwrap().with_timeout(GUARD);
    assert_eq!(client.get_blocking("k").unwrap().unwrap(), "later");
    await_cluster(&client, |status| status.is_settled);
    assert_eq!(second.notice(), None);
}
