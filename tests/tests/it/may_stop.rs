//! May a node stop now? `floe may-stop`, `/may-stop` and `/ready` say so.

use crate::commands::{run, says};
use crate::elastic::{address, await_cluster, next_round};
use crate::lost_store::await_that;
use crate::processes::{GUARD, Process, floe, http, temp_dir};
use floe::Client;
use std::path::Path;

struct Node {
    _process: Process,
    address: String,
    metrics: String,
}

impl Node {
    fn start(dir: &Path, options: &str) -> Self {
        let (address, metrics) = (address(), address());
        let line = format!("node {options} --listen {address} --metrics {metrics} --set cores=1");
        let mut process =
            Process::start(floe().current_dir(dir).env("RUST_LOG", "error").args(line.split(' ')));
        process.await_line("serves on");
        Self { _process: process, address, metrics }
    }

    fn await_page(&self, path: &str, status: &str, part: &str) {
        await_that(&format!("{path} answers {status} and {part:?}"), || {
            let page = http(&self.metrics, path);
            page[9..].starts_with(status) && page.contains(part)
        });
    }
}

#[test]
fn no_other_node_may_stop_until_one_that_has_lost_its_volume_is_replaced() {
    let dir = temp_dir();
    let first = Node::start(dir.path(), "--new --dir 1 --set shards=4");
    let join = |name| Node::start(dir.path(), &format!("--join {} --dir {name}", first.address));
    let (second, third) = (join("2"), join("3"));
    let client = Client::connect(&[&first.address]).unwrap().with_timeout(GUARD);
    await_cluster(&client, |it| it.is_settled && it.under_replicated == 0 && it.meta_voters.len() == 3);
    says(&first.address, &["balance", "--mode", "repair-only"]);
    next_round(&client, 0);
    let status = |line: &[&str]| run(&first.address, line).status.code();
    assert_eq!(says(&second.address, &["may-stop", "--wait", "60"]), "node 2 may stop now\n");
    assert_eq!([status(&["may-stop", "2", "3"]), status(&["may-stop", "9"])], [Some(1), Some(2)]);
    second.await_page("/ready", "200", "");

    drop(third);
    assert_eq!(status(&["may-stop", "2"]), Some(1), "at once, before the meta shard misses a report");
    let empty = join("4");
    for path in ["/health", "/ready"] {
        assert!(http(&empty.metrics, path)[9..].starts_with("503"));
        empty.await_page(path, "503", "floe drain 3");
    }
    second.await_page("/may-stop", "503", "node 3 doesn't answer");
    second.await_page("/ready", "200", "");
    says(&first.address, &["may-stop", "4", "--wait", "60"]);
    drop(second);
    let second = join("2");
    second.await_page("/health", "200", "");
    second.await_page("/ready", "503", "node 3 doesn't answer");

    says(&first.address, &["drain", "3"]);
    empty.await_page("/ready", "200", "");
    second.await_page("/may-stop", "200", "node 2 may stop now");
    drop(second);
    next_round(&client.exactly_once(), 1);
}
