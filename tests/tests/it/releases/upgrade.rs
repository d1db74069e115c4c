//! Tests the rolling upgrade from the previous release, and what older releases are told:
//!
//! ```sh
//! FLOE_0_5=$(.ci/release fa894f9a) FLOE_0_6=$(.ci/release 4212052c) \
//!     cargo test --workspace --test cli --test it upgrade:: -- --ignored
//! ```

mod rollback;

use super::released::unpacked;
use crate::fixture::{
    Processes, await_cluster, await_settled, await_that, client_at, floe, released_floe, temp_dir,
};
use floe::ClusterVersion;
use std::path::Path;
use std::process::Command;

fn previous_release() -> Command {
    released_floe("FLOE_0_6")
}

fn older_release() -> Command {
    released_floe("FLOE_0_5")
}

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

/// Runs a command that must fail, and returns its error output.
#[track_caller]
fn failure_of(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(!output.status.success(), "{output:?}");
    String::from_utf8(output.stderr).unwrap()
}

#[test]
#[ignore = "needs two releases: see the header"]
fn cluster_below_the_previous_version_is_upgraded_only_as_a_whole() {
    for running in [older_release as fn() -> Command, previous_release] {
        let dir = temp_dir();
        let mut cluster = grow_cluster(dir.path(), older_release, "", "");
        let address = cluster[1].address.clone();
        assert!(
            older_release().args(["put", "ice", "floe", "--endpoints", &address]).status().unwrap().success()
        );
        for node in 1..=3 {
            cluster[node].start_with(running());
        }

        // Neither an upgraded node nor a new one starts, and the former can still go back.
        cluster[3].stop();
        let refusal = "runs a release before 0.6, or has not finished its upgrade: stop all nodes";
        assert!(failure_of(&mut cluster[3].command(floe())).contains(refusal));
        assert!(failure_of(&mut cluster.add_joining("").command(floe())).contains(refusal));
        cluster[3].start_with(running());

        cluster.kill(&[1, 2, 3]);
        cluster[1].start();
        cluster[2].start();
        let client = client_at(&address);
        await_cluster(&client, |status| status.version == ClusterVersion::NEWEST);
        assert_eq!(client.get_blocking("ice").unwrap().unwrap(), "floe");

        // The others say what to do about a node that was left behind, and it catches up once it is upgraded.
        cluster[3].start_with(running());
        await_that("node 3 is rejected", || {
            let log = cluster[1].log();
            log.contains("a release before 0.6: upgrade the cluster")
                || log.contains("release 0.6: upgrade it")
        });
        cluster[3].start();
        await_settled(&client, 3);
        cluster[3].stop();
        // The old release stops at whichever it reads first, the copy of the registry or the boot record.
        let failure = failure_of(&mut cluster[3].command(running()));
        assert!(failure.contains("cluster.floe") || failure.contains("its format version is 5"), "{failure}");
    }
}

#[test]
#[ignore = "needs release 0.5: see the header"]
fn older_client_and_older_cluster_are_told_what_to_upgrade() {
    let dir = temp_dir();
    let mut cluster = Processes::new(dir.path());
    cluster.add("--new").start();
    cluster.add("--new").start_with(older_release());
    let get = |mut program: Command, node: usize| {
        failure_of(program.args(["get", "key", "--endpoints", &cluster[node].address]))
    };
    let message = get(older_release(), 1);
    assert!(message.contains("serves clients from release 0.6 on: upgrade the client"), "{message}");
    let message = get(floe(), 2);
    assert!(message.contains("runs a release before 0.6: upgrade the cluster"), "{message}");
}

#[test]
#[ignore = "needs the previous release: see the header"]
fn embedded_node_that_is_held_back_can_return_to_the_previous_release() {
    let temp = unpacked("4212052c.tar.gz");
    let dir = temp.path().join("embedded");
    let verify = || previous_release().args(["wal", "verify"]).arg(&dir).output().unwrap();
    for finishes in [false, true] {
        let engine = floe::Engine::builder(&dir).set("finish_upgrade_alone", finishes).open().unwrap();
        engine.client().put_blocking("ice", "berg").unwrap();
        engine.shutdown();
        assert_eq!(verify().status.success(), !finishes, "{:?}", verify());
    }
}
