//! Tests how a node with many cores divides its shards, budgets and connections among them.

use crate::fixture::*;
use floe::remote::Connector;
use floe::testing::Cluster;
use floe::{Engine, EngineBuilder, RangePin};

fn with_cores(node: EngineBuilder, cores: u16) -> EngineBuilder {
    node.set("cores", cores)
        .set("election_timeout_max", "4s")
        .set("election_timeout_min", "2s")
        .set("heartbeat_interval", "400ms")
}

#[test]
fn split_places_new_shards_on_emptiest_cores() {
    let cluster = start_cluster(1, |node| with_cores(node, 16));
    await_settled(&cluster.client(1), 1);
    cluster.client(1).admin().split_all_blocking(&Vec::from_iter((1..48).map(|key| [key]))).unwrap();
    let mut counts = [0; 16];
    for shard in eventually(|| holds(cluster.engine(1).leaders(), |all| all.len() == 48)).keys() {
        counts[usize::from(shard.core(16))] += 1;
    }
    assert!(counts.iter().all(|count| (2..=4).contains(count)), "{counts:?}");
}

/// The number of replicas on each core of a node, according to `floe status`.
fn replicas_by_core(address: &str, node: usize) -> Vec<u64> {
    let status: serde_json::Value =
        serde_json::from_slice(&run_line(address, "status --json").stdout).unwrap();
    let cores = status["nodes"][node - 1]["cores"].as_array().into_iter().flatten();
    cores.map(|core| core["replicas"].as_u64().unwrap()).collect()
}

#[test]
fn new_cluster_fills_its_cores_evenly_and_every_later_node_learns_its_shards() {
    let mut cluster = start_cluster(3, |node| with_cores(node, 8).set("shards", 32));
    let shards = cluster.client(1).admin().shards();
    verify_and_overwrite(&cluster.client(1).with_timeout(GUARD), 0);
    for node in 1..=3 {
        assert_eq!(replicas_by_core(cluster.address(1), node), [4; 8]);
    }

    cluster.restart_with(2, |node| node.set("cores", 3)).unwrap();
    assert_eq!(cluster.client(2).admin().shards(), shards);
    let dir = temp_dir();
    let joined = join(dir.path(), "joined", cluster.engine(1));
    verify_and_overwrite(&joined.client(), 1);
    eventually(|| holds(joined.client().admin().shards(), |known| *known == shards));

    cluster.split("split").unwrap();
    let highest = shards.iter().map(|(shard, _)| *shard).max().unwrap();
    assert!(highest.0 > 32 && cluster.client(1).shard_of("split") > highest);
}

#[test]
fn write_before_the_bootstrap_reaches_the_shard_with_the_chosen_id() {
    let dir = temp_dir();
    let members =
        Vec::from_iter((1..=2).map(|node| floe::Member { node: floe::NodeId(node), address: address() }));
    let open = |node: u64| {
        let config =
            floe::Config::member(dir.path().join(node.to_string()), floe::NodeId(node), members.clone());
        with_cores(small(config).into(), 8).set("shards", 32).open().unwrap()
    };
    let first: Engine = open(1);
    let puts = Vec::from_iter((0..=255).step_by(8).map(|key| first.client().put([key, 1], "early")));
    let _second = open(2);
    for put in puts {
        put.wait().unwrap();
    }
    assert!(first.client().admin().shards().iter().any(|(shard, _)| shard.0 > 32));
}

#[test]
fn founder_with_few_cores_keeps_the_ids_sequential_and_status_shows_the_fullest_core() {
    let cluster = Cluster::start_in(env!("CARGO_TARGET_TMPDIR"), 2, |node, builder| {
        with_cores(builder, if node == 1 { 8 } else { 2 }).set("shards", 32)
    })
    .unwrap();
    assert!(cluster.client(1).admin().shards().iter().map(|(shard, _)| shard.0).eq(1..=32));
    eventually(|| {
        let text = String::from_utf8(run_line(cluster.address(1), "status").stdout).unwrap();
        holds(text, |text| {
            text.contains("fullest core of node 1: ") && text.contains("the mean is 4.0 replicas")
        })
    });
}

#[test]
fn follower_lagging_beyond_one_cores_log_memory_needs_no_snapshot() {
    let mut cluster = start_cluster(3, |node| with_cores(node, 32).set("log_memory_bytes", "256MiB"));
    let client = cluster.client(1).exactly_once().with_timeout(GUARD);
    client.put_blocking("first", "").unwrap();
    cluster.stop(3);
    for key in 0..=255 {
        client.put_blocking([key], vec![key; 128 << 10]).unwrap();
    }
    cluster.restart(3).unwrap();
    let local = cluster.client(3).with_consistency(floe::Consistency::LinearizableLocal);
    eventually(|| holds(cluster.engine(3).status().shards[0].applied, |index| *index > 256));
    assert!(eventually(|| local.get_blocking([255])).is_some());
    assert_eq!(cluster.engine(3).metrics().dumps_installed, 0);
}

#[test]
fn wal_of_many_cores_stays_within_twice_bytes_max() {
    let cluster = start_cluster(1, |node| {
        with_cores(node, 16)
            .set("shards", 64)
            .set("wal.segment_bytes_max", "32MiB")
            .set("wal.bytes_max", "128MiB")
    });
    let client = cluster.client(1).with_timeout(GUARD);
    for key in (0..=255).step_by(4).cycle().take(4000) {
        eventually(|| client.put_blocking([key], vec![key; 64 << 10]));
        let bytes = cluster.engine(1).metrics().wal_disk_bytes;
        assert!(bytes <= 256 << 20, "{bytes}");
    }
}

#[test]
fn each_client_lane_has_own_connection_and_keeps_write_order() {
    let cluster = start_cluster(1, |node| with_cores(node, 4).set("shards", 8).set("clients_max", 4));
    let client =
        Connector::default().with_lanes(4).connect(&cluster.addresses()).unwrap().with_timeout(GUARD);
    assert!(cluster.connect().is_err());
    let keys = || (0..=255).step_by(32).map(|key| [key]);
    for key in keys() {
        client.put_blocking(key, "").unwrap();
    }
    let puts = Vec::from_iter(
        (0..=200)
            .flat_map(|value| keys().map(move |key| (key, [value])))
            .map(|(key, value)| client.put(key, value)),
    );
    for put in puts {
        put.wait().unwrap();
    }
    assert!(keys().all(|key| client.get_blocking(key).unwrap().unwrap()[..] == [200]));
}

#[test]
fn pin_keeps_leader_label_separate_from_replica_labels() {
    let cluster = start_cluster(1, |node| node.set("labels", "disk=ssd"));
    await_settled(&cluster.client(1), 1);
    assert!(
        stdout_of_line(cluster.address(1), "pin a --label disk=ssd --leader zone=a")
            .contains("led from zone=a, on disk=ssd")
    );
    await_cluster(&cluster.client(1), |status| {
        status.pins == [RangePin::prefix("a").label("disk=ssd").leader("zone=a")]
    });
}
