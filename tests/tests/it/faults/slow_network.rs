//! Checks that a value can be committed even if sending it takes longer than the election timeout. This requires that
//! heartbeats do not queue behind it.

use crate::fixture::{await_settled, drivers, on_driver, side_by_side, temp_dir};
use floe::{Config, Engine, Member, NodeId};
use floe_tests::ports::free_ports;
use floe_tests::proxy::Proxy;
use std::time::Duration;

/// 20 Mbit/s.
const BYTES_PER_SECOND: u64 = 2_500_000;
/// Sending a value of this size takes 1.7 s.
const VALUE_BYTES: usize = 4 << 20;
/// These are longer than the defaults, so that a busy machine does not cause an election either.
const ELECTION_TIMEOUT: [Duration; 2] = [Duration::from_millis(600), Duration::from_millis(1200)];

/// Opens three nodes, with a bandwidth-limited proxy between each pair.
fn open(dir: &std::path::Path, driver: &str) -> (Vec<Engine>, Vec<Proxy>) {
    let addresses: Vec<_> = free_ports(3).iter().map(|port| format!("127.0.0.1:{port}")).collect();
    let mut links = Vec::new();
    let mut seen_by = |node: u64| -> Vec<Member> {
        let seen = |(other, address): (u64, &String)| {
            // The node with the lower id opens the connection.
            let address = if other > node {
                let link = Proxy::start("127.0.0.1:0", address).unwrap();
                link.throttle(BYTES_PER_SECOND);
                links.push(link);
                links[links.len() - 1].address()
            } else {
                address.clone()
            };
            Member { node: NodeId(other), address }
        };
        (1..).zip(&addresses).map(seen).collect()
    };
    let open = |(node, own): (u64, &String)| {
        let mut config = Config::member(dir.join(format!("{node}")), NodeId(node), seen_by(node));
        config.listen = Some(own.clone());
        [config.election_timeout_min, config.election_timeout_max] = ELECTION_TIMEOUT;
        config.timeout = Duration::from_secs(60);
        Engine::open_tuned(on_driver(config, driver)).unwrap()
    };
    ((1..).zip(&addresses).map(open).collect(), links)
}

fn check_large_values_cause_no_election(driver: &str) {
    let dir = temp_dir();
    let (engines, _links) = open(dir.path(), driver);
    let client = engines[0].client();
    client.put_blocking("small", "value").unwrap();
    // The meta shard may hold its first election after that of the other shard.
    await_settled(&client, 3);
    let elections = || engines.iter().map(|engine| engine.metrics().elections).sum::<u64>();
    let before = elections();
    for number in 0..3 {
        client.put_blocking([number], vec![number; VALUE_BYTES]).unwrap();
    }
    assert_eq!(elections(), before, "leaders were elected");
}

#[test]
fn large_values_on_slow_network_cause_no_election() {
    side_by_side(drivers(), |driver| check_large_values_cause_no_election(driver));
}
