//! Moves and repairs a shard of the largest automatic split size, while it is being written.

use crate::fixture::{GUARD, await_settled, put_pipelined, retry_until, start_cluster};
use crate::storage::corruption::{metric, tables};
use floe::testing::Cluster;
use floe::{CheckOptions, Client, NodeId, ShardId};
use floe_checker::random::Random;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

const SHARD: ShardId = ShardId(1);
const VALUE_BYTES: usize = 16 << 10;
const ROWS_PER_MIB: u64 = (1 << 20) / VALUE_BYTES as u64;
/// The load overwrites this many MiB per second.
const LOAD_MIB_PER_SECOND: u32 = 4;
/// The receiver copies at this rate. The writes during one copy then take two thirds of the leader's log memory, which
/// is more than it keeps for a follower that lags, and less than what makes it abort a transfer.
const COPY_MIB_PER_SECOND: u32 = 12 * LOAD_MIB_PER_SECOND;

fn key(row: u64) -> [u8; 8] {
    row.to_be_bytes()
}

/// An incompressible value.
fn value(row: u64, round: u64) -> Vec<u8> {
    let mut random = Random::new(row << 24 | round);
    let mut value = Vec::with_capacity(VALUE_BYTES);
    while value.len() < VALUE_BYTES {
        value.extend_from_slice(&random.next_u64().to_le_bytes());
    }
    value
}

/// Overwrites rows all over the shard at a steady rate, and records the round in which each was last written.
fn overwrite_until(is_done: &AtomicBool, client: &Client, rounds: &mut [u64]) {
    let count = rounds.len() as u64;
    let mut random = Random::new(1);
    let mut round = 0;
    while !is_done.load(Relaxed) {
        let next_at = Instant::now() + Duration::from_secs(1) / LOAD_MIB_PER_SECOND;
        round += 1;
        let first = random.below(count);
        let rows = || (0..ROWS_PER_MIB).map(|step| (first + step * (count / ROWS_PER_MIB)) % count);
        put_pipelined(client, rows().map(|row| (key(row), value(row, round))));
        for row in rows() {
            rounds[row as usize] = round;
        }
        std::thread::sleep(next_at.saturating_duration_since(Instant::now()));
    }
}

/// Ends the load even if the test fails, because the scope waits for it.
struct StopLoad<'a>(&'a AtomicBool);

impl Drop for StopLoad<'_> {
    fn drop(&mut self) {
        self.0.store(true, Relaxed);
    }
}

fn await_step(what: &str, limit: Duration, mut is_done: impl FnMut() -> bool) {
    let began = Instant::now();
    retry_until(limit, Duration::from_millis(100), || is_done().ok_or(what));
    println!("{what} took {:.1?}", began.elapsed());
}

fn corrupt_all_tables(cluster: &Cluster, node: u64) {
    for table in tables(&cluster.dir(node)) {
        // A compaction may have removed the file in the meantime.
        if let Ok(file) = File::options().write(true).open(table) {
            file.write_all_at(&[0xAA; 64], 1000).unwrap();
        }
    }
}

/// `LARGE_SHARD_MIB` sets the size. The log memory is an eighth of it, as it is by default for 4 GiB.
#[test]
#[ignore = "takes minutes, and up to 40 GB of disk space: .ci/large runs it"]
fn large_shard_moves_and_is_repaired_under_load() {
    let mib: u64 = std::env::var("LARGE_SHARD_MIB").map_or(4096, |text| text.parse().unwrap());
    let cluster = start_cluster(4, |node| {
        node.set("log_memory_bytes", format!("{}MiB", (mib / 8).max(8)))
            .set("election_timeout_max", "2s")
            .set("election_timeout_min", "1s")
    });
    cluster
        .engine(4)
        .tune(&[("store.background_bytes_per_second", &format!("{COPY_MIB_PER_SECOND}MiB"))])
        .unwrap();
    let client = cluster.client(1).exactly_once().with_timeout(GUARD);
    let admin = client.admin();
    let mut policy = await_settled(&client, 4).policy;
    policy.set_split_bytes(Some(0));
    admin.set_policy(policy).wait().unwrap();
    for first in (0..mib).map(|mib| mib * ROWS_PER_MIB) {
        put_pipelined(&client, (first..first + ROWS_PER_MIB).map(|row| (key(row), value(row, 0))));
    }

    let mut rounds = vec![0; (mib * ROWS_PER_MIB) as usize];
    let is_done = AtomicBool::new(false);
    let limit = GUARD + Duration::from_secs(mib / 4);
    let check = || admin.check_blocking(&CheckOptions::default(), |_| {});
    std::thread::scope(|scope| {
        let _stop = StopLoad(&is_done);
        scope.spawn(|| overwrite_until(&is_done, &client, &mut rounds));

        admin.move_replica_blocking(SHARD, NodeId(3), NodeId(4)).unwrap();
        await_step("the move", limit, || {
            admin.explain(SHARD).wait().is_ok_and(|shard| shard.moving.is_none() && shard.voters.contains(&4))
        });
        assert_eq!(cluster.engine(4).metrics().dumps_installed, 1, "the shard was sent more than once");

        corrupt_all_tables(&cluster, 4);
        await_step("finding the corruption", limit, || {
            drop(check());
            ["replicas_damaged", "replicas_repaired"].iter().any(|name| metric(cluster.engine(4), name) > 0)
        });
        let commit = |node| cluster.engine(node).status().shards[0].commit;
        await_step("the repair", limit, || metric(cluster.engine(4), "replicas_repaired") > 0);
        let repaired_at = commit(1);
        await_step("catching up", limit, || cluster.engine(4).status().shards[0].applied >= repaired_at);
        assert_eq!(cluster.engine(4).metrics().dumps_installed, 2, "the shard was sent more than once");
    });

    await_step("electing node 4", GUARD, || admin.transfer_leadership(SHARD, NodeId(4)).wait().is_ok());
    let reader = cluster.client(4).with_timeout(GUARD);
    for (row, &round) in (0..).zip(&rounds) {
        assert!(reader.get_blocking(key(row)).unwrap().unwrap() == value(row, round), "row {row}");
    }
    assert_eq!(check().unwrap().findings, []);
}
