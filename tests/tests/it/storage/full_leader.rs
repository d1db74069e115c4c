//! Checks that writes and backups continue if the disk of one of three nodes is full.

use crate::fixture::{address, await_cluster, join, small, stdout_of, temp_dir, verify_and_overwrite};
use crate::storage::full_disk::Mount;
use floe::{Config, Engine};
use std::fs::File;
use std::io::Write;

#[test]
fn node_with_full_disk_transfers_all_leaderships() {
    let (dir, Some(mount)) = (temp_dir(), Mount::new(48 << 20)) else { return };
    let config = Config { listen: Some(address()), shards: 6, ..Config::embedded(mount.path()) };
    let full = Engine::open(small(config)).unwrap();
    let others = ["2", "3"].map(|name| join(dir.path(), name, &full));
    let client = others[0].client().exactly_once();
    await_cluster(&client, |status| {
        status.is_settled && status.under_replicated == 0 && status.meta_voters.len() == 3
    });
    // The node frees any space that its WAL can spare, so the filler has to keep growing.
    let filler = File::options().append(true).open(mount.fill()).unwrap();
    await_cluster(&client, |status| {
        while (&filler).write_all(&[0; 4096]).is_ok() {}
        status.is_settled
            && status.nodes[0].leads == 0
            && status.meta_leader != 1
            && full.metrics().cores_unfit == 1
    });
    verify_and_overwrite(&client, 0);
    stdout_of(others[0].address().unwrap(), &["backup", dir.path().join("saved").to_str().unwrap()]);
}
