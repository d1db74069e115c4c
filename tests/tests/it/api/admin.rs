//! Tests `Client::admin`.

use std::assert_matches;

use super::clients;
use crate::fixture::{await_cluster, block_on, start_cluster};
use floe::{ClusterError, NodeId, NodeState, RangePin, SettingSource, ShardId};

#[test]
fn admin_can_split_pin_move_and_drain() -> Result<(), floe::Error> {
    let cluster = start_cluster(3, |node| node.set("replication", 2));
    let client = cluster.connect()?;
    let admin = client.admin();
    admin.move_replica_blocking(ShardId(1), NodeId(2), NodeId(3))?;
    await_cluster(&client, |status| status.moves.is_empty() && status.node(3).unwrap().replicas > 0);
    block_on(admin.split("m"))?;
    admin.pin(RangePin::prefix("t/").no_split()).wait()?;
    assert_matches!(admin.split_blocking("t/5"), Err(ClusterError::Refused(_)));
    admin.unpin("t/").wait()?;
    admin.split_all_blocking(&["t/5", "x"])?;
    assert!(["m", "t/5", "x"].iter().all(|key| admin.shards().iter().any(|(_, range)| range.start == key)));
    admin.drain(NodeId(2)).wait()?;
    assert_ne!(admin.status().wait()?.node(2).unwrap().state, NodeState::Up);
    Ok(())
}

#[test]
fn admin_tune_changes_only_the_given_node() {
    let mut cluster = start_cluster(3, |node| node);
    let mut value = 1000;
    for admin in clients(&cluster).map(|client| client.admin()) {
        for node in [1, 2] {
            value += 1;
            let text = format!("{value}ms");
            let settings = block_on(admin.tune(NodeId(node), &[("election_timeout_max", &text)])).unwrap();
            let setting = settings.iter().find(|setting| setting.name == "election_timeout_max").unwrap();
            assert_eq!(setting.source, SettingSource::Tuned);
            let has_new_value =
                |engine: &&floe::Engine| engine.settings().config.election_timeout_max.as_millis() == value;
            assert_eq!(
                Vec::from_iter(cluster.engines().filter(has_new_value).map(floe::Engine::node)),
                [NodeId(node)]
            );
            assert_eq!(admin.tune_blocking(NodeId(node), &[]), Ok(settings));
            let refused = admin.tune_blocking(NodeId(node), &[("shards", "9")]);
            assert_matches!(&refused, Err(ClusterError::Refused(why)) if why.contains("shards"));
        }
        assert_matches!(admin.tune_blocking(NodeId(9), &[]), Err(ClusterError::Refused(_)));
    }
    cluster.stop(3);
    assert!(cluster.client(1).admin().tune_blocking(NodeId(3), &[]).unwrap_err().is_retryable());
}
