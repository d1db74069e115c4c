//! Tests how requests are routed among many nodes, and how `floe status` reports the load.

use crate::fixture::{eventually, holds, run_line, start_cluster};

#[test]
fn status_reports_hot_shard_core_load_and_link_latencies() {
    let cluster = start_cluster(3, |node| node.boundaries(["h", "i"]));
    eventually(|| {
        for put in Vec::from_iter((0..2000).map(|_| cluster.client(1).put("hot", ""))) {
            drop(put.wait());
        }
        let status = serde_json::from_slice::<serde_json::Value>(
            &run_line(cluster.address(1), "status --json").stdout,
        );
        holds(status.unwrap_or_default()["load"].take(), |load| {
            let is_busy = |core: usize| load["cores"][core]["requests_per_second"].as_u64() > Some(0);
            load["hot_shards"][0]["start"] == "h" && load["links"][2].is_object() && (0..3).any(is_busy)
        })
    });
}

#[test]
fn client_with_one_endpoint_learns_to_contact_leaders_directly() {
    let cluster = start_cluster(6, |node| node.set("shards", 12).set("replication", 1));
    let client = floe::Client::connect(&[cluster.address(1)]).unwrap();
    let forwarded = || cluster.engines().map(|engine| engine.metrics().forwarded).sum::<u64>();
    // Measure across several heartbeats, because a heartbeat's response must not make the client forget the leaders.
    eventually(|| {
        let before = forwarded();
        for _ in 0..15 {
            client.get_many_blocking((0..=255).map(|key| [key])).map_err(|error| error.to_string())?;
            std::thread::sleep(std::time::Duration::from_millis(100));
        }
        holds(forwarded() - before, |count| *count == 0)
    });
}
