//! Tests `Engine::builder` and `floe::testing::Cluster`.

use super::{all_keys, fill};
use crate::fixture::{MinimalMachine, start_cluster, temp_dir};
use floe::testing::Cluster;
use floe::{Config, Engine, EngineBuilder, NodeId, OpenError};
use floe_shard::MemoryStore;
use std::collections::BTreeSet;
use std::net::TcpStream;

#[test]
fn builder_bootstraps_cluster_that_second_node_joins() {
    let dir = temp_dir();
    let builder = |name| Engine::builder(dir.path().join(name)).set("timeout", "60s");
    let first = builder("1").listen("127.0.0.1:0").set("shards", 3).set("cores", 2).open().unwrap();
    first.client().put_blocking("ice", "floe").unwrap();
    let second = builder("2").join(first.address()).listen("127.0.0.1:0").open().unwrap();
    assert_eq!(second.client().get_blocking("ice").unwrap().unwrap(), "floe");
    assert_eq!(
        (second.node(), second.settings().config.shards, first.status().cores.len()),
        (NodeId(2), 3, 2)
    );

    let shown = format!("{second:?} {:?}", second.client().exactly_once());
    assert!(shown.contains(second.address().unwrap()) && shown.contains("exactly_once: true"), "{shown}");
}

#[test]
fn builder_reports_first_invalid_setting_without_creating_directory() {
    let dir = temp_dir();
    let builder = || Engine::builder(dir.path().join("node"));
    for (builder, named) in [
        (builder().set("shard", 3).set("cores", 2), "shard"),
        (builder().set("cores", "many").set("nothing", 1), "cores"),
        (builder().join(["127.0.0.1:1"]), "listen"),
        (builder().listen("127.0.0.1:0").join([""; 0]), "join"),
        (builder().founders(3, [(1, "127.0.0.1:1")]), "members"),
    ] {
        let error = builder.open().unwrap_err();
        assert!(
            matches!(error, OpenError::Config(_)) && error.to_string().contains(named),
            "{named}: {error}"
        );
    }
    assert!(!dir.path().join("node").exists());
}

#[test]
fn builder_accepts_config_and_custom_state_machine() {
    let dir = temp_dir();
    let builder = EngineBuilder::from(Config { shards: 2, ..Config::embedded(dir.path()) });
    let engine =
        builder.clone().state_machine(|_| Box::new(MinimalMachine(MemoryStore::new()))).open().unwrap();
    fill(&engine.client(), ["a", "b"]);
    assert_eq!(all_keys(&engine.client()), ["a", "b"]);
    assert_eq!(engine.client().admin().shards().len(), 2);
    engine.shutdown();
    assert!(builder.open().is_err(), "the directory belongs to another machine than the built-in store");
}

#[test]
fn test_cluster_supports_stop_restart_and_split() -> Result<(), floe::Error> {
    let mut cluster = Cluster::start(3)?;
    cluster.stop(1);
    let client = cluster.connect()?.exactly_once();
    fill(&client, ["a", "z"]);
    cluster.split("m")?;
    assert!(TcpStream::connect(cluster.address(1)).is_err() && cluster.engines().count() == 2);
    cluster.restart(1)?;
    cluster.restart_with(2, |node| node.set("cores", 2))?;
    cluster.restart(2)?;
    assert_eq!(cluster.engine(2).status().cores.len(), 2);
    assert_eq!(all_keys(&cluster.client(1)), ["a", "z"]);
    assert_ne!(cluster.client(1).shard_of("a"), cluster.client(1).shard_of("z"));
    let dir = cluster.dir(3);
    assert!(dir.exists());
    drop(cluster);
    assert!(!dir.exists() && Cluster::start(0).is_err());
    Ok(())
}

#[test]
fn stopped_test_node_keeps_its_port_reserved() {
    use rustix::net::{AddressFamily, SocketType, bind, socket};
    let mut cluster = start_cluster(1, |node| node);
    cluster.stop(1);
    let address: std::net::SocketAddr = cluster.address(1).parse().unwrap();
    let other = socket(AddressFamily::INET, SocketType::STREAM, None).unwrap();
    assert_eq!(bind(&other, &address), Err(rustix::io::Errno::ADDRINUSE));
    cluster.restart(1).unwrap();
}

#[test]
fn parallel_test_clusters_get_distinct_addresses() {
    let clusters = std::thread::scope(|scope| {
        [(); 8].map(|()| scope.spawn(|| start_cluster(2, |node| node))).map(|thread| thread.join().unwrap())
    });
    assert_eq!(BTreeSet::from_iter(clusters.iter().flat_map(Cluster::addresses)).len(), 16);
}
