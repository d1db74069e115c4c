//! Tests `floe may-stop`, `/may-stop` and `/ready`, which report whether it is safe to stop a node.

use crate::fixture::{Processes, await_cluster, client_at, run, stdout_of, temp_dir, verify_and_overwrite};

/// Node 3 is killed, and a new node 4 starts in its place, as if node 3 had lost its volume. Node 2 may not stop until
/// node 3 has been drained and its replicas are replaced.
#[test]
fn may_stop_is_denied_until_node_with_lost_volume_is_replaced() {
    let dir = temp_dir();
    let mut cluster = Processes::new(dir.path());
    cluster.add("--new --set cores=1 --set shards=4").with_metrics().start();
    for _ in 2..=3 {
        cluster.add_joining("--set cores=1").with_metrics().start();
    }
    let first = cluster[1].address.clone();
    let client = client_at(&first);
    await_cluster(&client, |status| {
        status.is_settled && status.under_replicated == 0 && status.meta_voters.len() == 3
    });
    stdout_of(&first, &["balance", "--mode", "repair-only"]);
    verify_and_overwrite(&client, 0);
    let status = |line: &[&str]| run(&first, line).status.code();
    assert_eq!(stdout_of(&cluster[2].address, &["may-stop", "--wait", "60"]), "node 2 may stop now\n");
    assert_eq!([status(&["may-stop", "2", "3"]), status(&["may-stop", "9"])], [Some(1), Some(2)]);
    cluster[2].await_page("/ready", "200", "");

    cluster[3].kill();
    assert_eq!(status(&["may-stop", "2"]), Some(1), "at once, before the meta shard misses a report");
    cluster.add_joining("--set cores=1").with_metrics().start();
    for path in ["/health", "/ready"] {
        assert!(cluster[4].page(path)[9..].starts_with("503"));
        cluster[4].await_page(path, "503", "floe drain 3");
    }
    cluster[2].await_page("/may-stop", "503", "node 3 doesn't respond");
    cluster[2].await_page("/ready", "200", "");
    stdout_of(&first, &["may-stop", "4", "--wait", "60"]);
    cluster[2].start();
    cluster[2].await_page("/health", "200", "");
    cluster[2].await_page("/ready", "503", "node 3 doesn't respond");

    stdout_of(&first, &["drain", "3"]);
    cluster[4].await_page("/ready", "200", "");
    cluster[2].await_page("/may-stop", "200", "node 2 may stop now");
    cluster[2].kill();
    verify_and_overwrite(&client.exactly_once(), 1);
}
