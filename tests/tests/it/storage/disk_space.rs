//! Checks that a node frees the disk space of a shard that has moved away.

use crate::fixture::{GUARD, address, await_cluster, join, small, temp_dir};
use floe::{Config, Engine, NodeState};
use std::fs::read_dir;
use std::path::{Path, PathBuf};
use std::time::Instant;

/// Returns the files below a directory that this process has open, including deleted ones.
fn open_below(dir: &Path) -> Vec<PathBuf> {
    let targets = read_dir("/proc/self/fd").unwrap().flatten().map(|fd| fd.path().read_link());
    targets.flatten().filter(|file| file.starts_with(dir)).collect()
}

pub fn has_tables(store: &Path) -> bool {
    let trees = read_dir(store).unwrap().flatten();
    trees.flat_map(|tree| read_dir(tree.path().join("tables"))).flatten().next().is_some()
}

#[test]
fn a_drained_node_keeps_no_table_open() {
    let temp = temp_dir();
    let mut config = small(Config::embedded(temp.path().join("1")));
    config.listen = Some(address());
    config.cluster = 7;
    config.shards = 1;
    config.replication = 1;
    config.flush_log_bytes = 256 << 10;
    let first = Engine::open(config).unwrap();
    let client = first.client();
    let store = temp.path().canonicalize().unwrap().join("1/store");
    let until = Instant::now() + GUARD;
    for row in 0_u32.. {
        client.put_blocking(row.to_be_bytes(), [7; 8 << 10]).unwrap();
        client.get_blocking(0_u32.to_be_bytes()).unwrap();
        if row >= 200 && open_below(&store).iter().any(|file| file.parent().unwrap().ends_with("tables")) {
            break;
        }
        assert!(Instant::now() < until, "no table is read");
    }
    let second = join(temp.path(), "2", &first);
    second.client().admin().drain(first.node()).wait().unwrap();
    await_cluster(&second.client(), |status| {
        status.node(first.node().0).unwrap().state == NodeState::Gone && !has_tables(&store)
    });
    await_cluster(&second.client(), |_| open_below(&store).is_empty());
}
