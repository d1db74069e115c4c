//! Tests rolling upgrades from earlier releases.
//!
//! `FLOE_0_1` to `FLOE_0_6` hold the path of each release's `floe` command. `.ci/release` builds them.

mod rollback;

use crate::fixture::{
    GUARD, Processes, await_settled, eventually, floe, holds, join_at, released_floe, stdout_of_line,
    temp_dir, verify_and_overwrite,
};
use crate::tls::Ca;
use floe::testing::Cluster;
use floe::{Client, Consistency, ReadError, Tls, WriteBatch, WriteError};
use std::assert_matches;
use std::io::Read;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

/// Grows a cluster of a release from node 1 to three nodes. The options in `bootstrap_options` apply only to node 1's
/// first start.
fn grow_cluster(dir: &Path, release: fn() -> Command, bootstrap_options: &str, options: &str) -> Processes {
    let mut cluster = Processes::new(dir);
    cluster.add(&format!("--new {bootstrap_options} {options}")).start_with(release());
    for _ in 2..=3 {
        cluster.add_joining(options).start_with(release());
    }
    cluster[1].options = format!("--join {} {options}", cluster[2].address);
    cluster
}

#[test]
#[ignore = "needs an earlier build: FLOE_0_1=PATH cargo test --workspace upgrade -- --ignored"]
fn first_release_cluster_survives_rolling_upgrade_and_grows() {
    let dir = temp_dir();
    let before = || released_floe("FLOE_0_1");
    let mut cluster = Processes::prepare(dir.path(), 3, "shards = 4");
    for node in 1..=3 {
        cluster[node].start_with(before());
    }
    let addresses = cluster.addresses();
    let connect = || Client::connect(&addresses).unwrap().with_timeout(GUARD);
    verify_and_overwrite(&connect(), 0);
    let authority = Ca::new();
    for node in 1..=3_u8 {
        cluster[node.into()].stop();
        // While node 2 is down, a majority consists of one node of each build.
        verify_and_overwrite(&connect(), 2 * node - 1);
        // Node 2 gets no TLS. Node 1 therefore starts handshakes with an earlier build, with this build without TLS,
        // and with this build with TLS.
        let Tls { ca, cert, key, .. } = authority.node(node.into());
        let tls = format!("[tls]\nca = {ca:?}\ncert = {cert:?}\nkey = {key:?}\nrequired = false\n");
        if node != 2 {
            cluster.configure(node.into(), &format!("shards = 4\n{tls}"));
        }
        cluster[node.into()].start();
        verify_and_overwrite(&connect(), 2 * node);
        // Additions must fail until all nodes are upgraded, because an earlier build would treat one as a misrouted
        // command and skip it.
        let added =
            connect().with_timeout(if node < 3 { GUARD / 120 } else { GUARD }).add_blocking("count", 1);
        assert_eq!(added.ok(), (node == 3).then_some(1));
    }
    let newcomer = join_at(dir.path(), "4", &addresses[0]);
    await_settled(&newcomer.client(), 4);
    stdout_of_line(&addresses[1], "drain 1");
    assert_eq!(newcomer.status().shards.len(), 4);
    verify_and_overwrite(&newcomer.client().with_consistency(Consistency::LinearizableLocal), 7);
    assert!(stdout_of_line(&addresses[1], "balance").contains("only manually"));
    stdout_of_line(&addresses[1], "split 0 P");
    let scan = before().args(["scan", "--endpoints", &addresses[1]]).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&scan.stdout).lines().count(), 17, "{scan:?}");
    let read = before().args(["get", "@", "--endpoints", newcomer.address().unwrap()]).output().unwrap();
    assert!(read.status.success(), "a client of the earlier build: {read:?}");
}

#[test]
#[ignore = "needs release 0.2.0: FLOE_0_2=PATH cargo test --workspace upgrade -- --ignored"]
fn second_release_cluster_obeys_commands_of_both_releases_during_upgrade() {
    let dir = temp_dir();
    let last = || released_floe("FLOE_0_2");
    let mut cluster = grow_cluster(dir.path(), last, "--set shards=4", "");
    let addresses = cluster.addresses();
    let client = cluster.client();
    // Send both releases' commands through every node, whichever build leads the meta shard.
    let administer = |round: u8| {
        await_settled(&client, 3);
        verify_and_overwrite(&client.exactly_once(), round);
        for endpoint in &addresses {
            for (mut command, seconds) in [(floe(), 100), (last(), 200)] {
                let line = format!("balance --dead-after {seconds} --endpoints {endpoint}");
                let output = command.args(line.split(' ')).output().unwrap();
                assert!(output.status.success(), "{line}: {output:?}");
                assert_eq!(client.admin().status().wait().unwrap().policy.dead_after.as_secs(), seconds);
            }
        }
        for (mut command, key) in [(floe(), "a"), (last(), "b")] {
            let line = format!("split {key}{round} --endpoints {}", addresses[0]);
            let output = command.args(line.split(' ')).output().unwrap();
            assert!(output.status.success(), "{line}: {output:?}");
        }
        for mut command in [floe(), last()] {
            let output = command.args(["tune", "show", "--endpoints", &addresses[0]]).output().unwrap();
            assert!(output.status.success(), "{output:?}");
        }
    };
    administer(0);
    let across = |client: &Client| client.write_across_blocking(WriteBatch::new().add("1", 1).add("z", 1));
    for node in 1..=3_u8 {
        assert_matches!(across(&client.with_timeout(GUARD / 60)), Err(WriteError::Unavailable(_)));
        assert!(client.with_timeout(GUARD / 20).admin().enable_transactions().wait().is_err());
        cluster[node.into()].stop();
        cluster[node.into()].start();
        administer(node);
    }
    stdout_of_line(&addresses[2], "split P");
    verify_and_overwrite(&client, 4);
    assert!(across(&client).unwrap_err().to_string().contains("`floe enable transactions`"));
    stdout_of_line(&addresses[0], "enable transactions");
    across(&client).unwrap().committed().unwrap();
    let read = last().args(["get", "z", "--endpoints", &addresses[1]]).output().unwrap();
    assert_eq!(read.stdout.trim_ascii(), b"1", "a client of the second release: {read:?}");
    eventually(|| {
        holds("an old copy", |_| {
            std::fs::read(cluster[1].data.join("cluster.floe")).unwrap().starts_with(b"floemet3")
        })
    });
    let joined = cluster.add_joining("").command(last()).output().unwrap();
    assert!(String::from_utf8_lossy(&joined.stderr).contains("has enabled transactions"), "{joined:?}");
}

#[test]
#[ignore = "needs two releases: FLOE_0_1=PATH FLOE_0_2=PATH cargo test --workspace upgrade -- --ignored"]
fn request_unknown_to_older_node_fails_with_its_reason() {
    let is_named = |why: &str| why.starts_with("node 1 runs an older release");
    for release in ["FLOE_0_1", "FLOE_0_2"] {
        let dir = temp_dir();
        let mut cluster = Processes::prepare(dir.path(), 1, "shards = 1");
        cluster[1].start_with(released_floe(release));
        let remote = cluster.client();
        remote.put_blocking("a", "1").unwrap();
        let impatient = remote.with_timeout(Duration::from_secs(1));
        let read = impatient.query_blocking("a", "b");
        assert_matches!(&read, Err(ReadError::Unavailable(why)) if is_named(why));
        if release == "FLOE_0_1" {
            let written = impatient.execute_blocking("a", "b");
            assert_matches!(&written, Err(WriteError::Unavailable(why)) if is_named(why));
        } else {
            let forwarded = join_at(dir.path(), "2", &cluster[1].address).client().query_blocking("a", "b");
            assert_matches!(&forwarded, Err(ReadError::Unavailable(why)) if is_named(why));
        }
    }
}

#[test]
#[ignore = "needs two releases: FLOE_0_1=PATH FLOE_0_2=PATH cargo test --workspace upgrade -- --ignored"]
fn older_client_scanning_across_merge_gets_all_rows_or_upgrade_hint() {
    for release in ["FLOE_0_1", "FLOE_0_2"] {
        let cluster = Cluster::start_with(1, |_, node| node.set("shards", "1")).unwrap();
        let client = cluster.client(1).with_timeout(GUARD);
        client.admin().split_all_blocking(&["m", "t"]).unwrap();
        // The first rows fill the pipe, so the scan blocks there and keeps its shard map from before the merge.
        let keys = Vec::from_iter((10..50).map(|row| format!("a{row}")).chain(["n".into(), "x".into()]));
        for key in keys.iter() {
            client.put_blocking(key, vec![b'v'; 200 << 10]).unwrap();
        }
        let scan = || {
            let mut command = released_floe(release);
            command
                .args(["scan", "--endpoints", cluster.address(1)])
                .stdout(Stdio::piped())
                .stderr(Stdio::piped());
            command.spawn().unwrap()
        };
        let mut early = scan();
        early.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        client.admin().merge_blocking("t").unwrap();
        for (process, may_fail) in [(early, true), (scan(), false)] {
            let Output { status, stdout, stderr } = process.wait_with_output().unwrap();
            let [rows, why] = [stdout, stderr].map(|bytes| String::from_utf8(bytes).unwrap());
            if status.success() {
                assert_eq!(rows.lines().count(), keys.len(), "{release}");
            } else {
                assert!(may_fail && why.contains("a release with protocol 6"), "{release}: {why}");
            }
        }
    }
}
