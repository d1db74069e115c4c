//! Tests changing the settings of running nodes, with `Engine::tune` and with `floe tune`.

use crate::fixture::{GUARD, Process, core_requests, floe, temp_dir};
use floe::{Config, Engine, Member, NodeId, Settings, config_file};
use floe_tests::ports::free_ports;
use serde_json::{Value, json};
use std::path::Path;

#[test]
fn tune_is_all_or_nothing_and_takes_effect_on_cores() {
    let dir = temp_dir();
    let mut settings =
        Settings::from(Config { cores: 2, shards: 2, timeout: GUARD, ..Config::embedded(dir.path()) });
    settings.set("turn.requests_max", "1").unwrap();
    let engine = Engine::open_tuned(settings).unwrap();
    let client = engine.client();
    let turns = engine.metrics().turns;
    let puts: Vec<_> = (0..2000_u16).map(|key| client.put(key.to_le_bytes(), "")).collect();
    assert!(puts.into_iter().all(|put| put.wait().is_ok()));
    assert!(engine.metrics().turns - turns >= 2000, "each request has a turn of its own");

    for (name, value, expected) in [
        ("cores", "3", "cores: can't change while the node runs"),
        ("shards", "3", "shards: can't change after the node's first start"),
        ("lease_slack", "1s", "lease_slack: 1s must be below election_timeout_min"),
        ("wal.frames_in_flight", "65", "wal.frames_in_flight: must be 1 to 64"),
        ("colour", "red", "unknown setting: `colour`"),
    ] {
        let error = engine.tune(&[("leases", "false"), (name, value)]).unwrap_err().to_string();
        assert!(error.starts_with(expected) && engine.settings().config.leases, "{error}");
    }

    // Reads under a lease never reach a core, so this count shows whether leases are in use.
    let reads_by_cores = || {
        let keys = [[0], [0xFF]];
        for key in keys {
            client.put_blocking(key, "").unwrap();
            client.get_blocking(key).unwrap();
        }
        let before = core_requests(&engine);
        assert!(keys.iter().all(|key| client.get_blocking(key).is_ok()));
        core_requests(&engine) - before
    };
    engine.tune(&[("leases", "false"), ("cores", "2")]).unwrap();
    assert_eq!(reads_by_cores(), 2);
    engine.tune(&[("leases", "true")]).unwrap();
    assert_eq!(reads_by_cores(), 0);
}

fn start(dir: &Path, members: &[Member], node: u64) -> Process {
    let mut settings =
        Settings::from(Config::member(dir.join(node.to_string()), NodeId(node), members.to_vec()));
    settings.set("raft.append_entries_max", "100").unwrap();
    let file = dir.join(format!("{node}.toml"));
    std::fs::write(&file, config_file::explain_settings(&settings)).unwrap();
    Process::start_node(floe().args(["node", "--config"]).arg(file).env("RUST_LOG", "error"))
}

#[test]
fn tune_command_shows_and_changes_settings_of_all_or_selected_nodes() {
    let dir = temp_dir();
    let member = |(node, port)| Member { node: NodeId(node), address: format!("127.0.0.1:{port}") };
    let members: Vec<Member> = (1..).zip(free_ports(2)).map(member).collect();
    let [_first, second] = [1, 2].map(|node| start(dir.path(), &members, node));
    let tune = |line: &str, status| {
        let mut command = floe();
        command.arg("tune").args(line.split(' ')).args([
            "--timeout",
            "60",
            "--endpoints",
            &members[0].address,
        ]);
        let output = command.output().unwrap();
        assert_eq!(output.status.code(), Some(status), "{line}: {output:?}");
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    };
    let shown = |name: &str| {
        let all: Value = serde_json::from_str(&tune("show --json", 0)).unwrap();
        json!([0, 1].map(|at| ["value", "source"].map(|part| &all["nodes"][at]["settings"][name][part])))
    };
    assert_eq!(shown("raft.append_entries_max"), json!([["100", "configuration"], ["100", "configuration"]]));
    assert_eq!(tune("set wal.frames_in_flight=8 --node 2", 0), "node 2: wal.frames_in_flight = 8 (was 4)\n");
    assert_eq!(
        tune("show frames_in cache", 0),
        "setting               nodes  value   default  source   may change\n\
         wal.frames_in_flight  1      4       4        default  while running\n\
         wal.frames_in_flight  2      8       4        tuned    while running\n\
         store.cache_bytes     1,2    64 MiB  64 MiB   default  at a restart\n"
    );
    let slow = "set election_timeout_min=2s election_timeout_max=3s heartbeat_interval=200ms --node 1";
    assert!(tune(slow, 0).contains("warning: heartbeat_interval of node 1"));
    assert!(
        tune("set lease_slack=1s", 2).contains("node 2: lease_slack: "),
        "only node 2 rejects this value"
    );
    assert_eq!(shown("lease_slack"), json!([["1ms", "default"], ["1ms", "default"]]));
    assert!(tune("set cores=2", 2).contains("node 1,2: cores: can't change while the node runs"));
    assert!(tune("show --node 9", 2).contains("there is no node 9"));
    assert!(tune("show colour", 2).contains("no setting has `colour`"));
    tune("set leases=false", 0);

    drop(second);
    assert!(tune("show", 1).contains("\nnode 2: "));
    assert!(tune("set leases=true", 2).contains("nothing was changed"));
    let _second = start(dir.path(), &members, 2);
    assert_eq!(shown("leases"), json!([["false", "tuned"], ["true", "default"]]));
}
