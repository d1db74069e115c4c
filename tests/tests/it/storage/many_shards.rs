//! Tests a node on which many shards are written at once.

use crate::fixture::{GUARD, eventually, holds, temp_dir};
use floe::Engine;
use std::time::Duration;

#[test]
fn restart_replays_no_more_than_the_log_memory() {
    const ROUNDS: u8 = 90;
    let dir = temp_dir();
    let open = || {
        let builder = Engine::builder(dir.path()).set("shards", 64).set("log_memory_bytes", "8MiB");
        builder.open().unwrap()
    };
    let keys = Vec::from_iter((0..64).map(|shard| [4 * shard + 1]));

    // This is 23 MiB of log. It is too little for any shard to be saved on its own, or for a shutdown to trim the WAL.
    let engine = open();
    let client = engine.client().with_timeout(GUARD);
    for round in 1..=ROUNDS {
        for put in Vec::from_iter(keys.iter().map(|key| client.put(key, vec![round; 4 << 10]))) {
            put.wait().unwrap();
        }
    }
    // A checkpoint covers about 360 KiB at most. The writes keep the WAL from shrinking just because it is idle.
    eventually(|| {
        client.put_blocking(keys[0], vec![ROUNDS; 4 << 10]).unwrap();
        std::thread::sleep(Duration::from_millis(200));
        holds(engine.metrics().store_checkpoints, |&checkpoints| checkpoints >= 40)
    });
    assert_eq!(engine.metrics().store_flushes, 0, "small memtables need no SSTable");
    // Lets the core save the rest of the excess, one shard per tick.
    std::thread::sleep(Duration::from_secs(2));
    engine.shutdown();

    let engine = open();
    let client = engine.client().with_timeout(GUARD);
    for key in &keys {
        assert_eq!(client.get_blocking(key).unwrap().as_deref(), Some(&[ROUNDS; 4 << 10][..]));
    }
    let replayed_mib = (engine.metrics().applied * (4 << 10)) >> 20;
    assert!(replayed_mib <= 10, "{replayed_mib} MiB were replayed");
}
