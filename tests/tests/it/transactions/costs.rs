//! Tests that a transaction does no more work than it needs to. The tests count bytes or compare CPU times, so that
//! they also pass on a busy machine.

use crate::fixture::{GUARD, Processes, start_cluster, temp_dir};
use floe::{ScanOptions, WriteBatch};
use floe_checker::random::Random;

#[test]
fn commit_validates_large_rows_without_reading_their_values() {
    const VALUE_BYTES: u64 = 200_000;
    let dir = temp_dir();
    let cluster =
        Processes::start(dir.path(), 3, "flush_log_bytes = \"1 MiB\"\nstore.cache_bytes = \"1 MiB\"");
    let client = cluster.client();
    let mut random = Random::new(1);
    let versions = Vec::from_iter((0..30).map(|row| {
        let value = Vec::from_iter((0..VALUE_BYTES / 8).flat_map(|_| random.next_u64().to_le_bytes()));
        (format!("files/{row}"), client.put_blocking(format!("files/{row}"), value).unwrap())
    }));
    client.admin().compact_blocking(.., |_| {}).unwrap();
    let read_by = |node| {
        let counters = std::fs::read_to_string(format!("/proc/{}/io", cluster[node].process_id())).unwrap();
        counters.lines().find_map(|line| line.strip_prefix("rchar: ")?.parse::<u64>().ok()).unwrap()
    };
    let bytes_read = || (1..=3).map(read_by).sum::<u64>();

    let tx = client.begin();
    assert_eq!(tx.count_blocking("files/".."files0"), Ok(30));
    for (key, version) in versions {
        tx.if_version(key, version);
    }
    tx.put("count", "30");
    let before = bytes_read();
    tx.commit_blocking().unwrap();
    let read = bytes_read() - before;
    assert!(read < 10 * VALUE_BYTES, "the commit has read {read} bytes");
}

#[test]
fn scan_between_range_deletes_takes_linear_time() {
    let cluster = start_cluster(1, |node| node);
    let client = cluster.client(1).with_timeout(GUARD);
    let cpu_ns = || {
        let text = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap();
        text.split(' ').next().unwrap().parse::<u64>().unwrap()
    };
    let mut batch = WriteBatch::new();
    for user in 0..8192 {
        batch.put(format!("users/{user:04}/name"), "");
    }
    client.write_blocking(&batch).unwrap().written().unwrap();

    // Both halves scan the same number of rows, in 16 transactions and in one.
    let [in_many, in_one] = [512, 8192].map(|users| {
        let before = cpu_ns();
        for _ in 0..8192 / users {
            let tx = client.begin();
            for user in (0..users).step_by(2) {
                tx.delete_prefix(format!("users/{user:04}/"));
            }
            let options = ScanOptions::range("users/", format!("users/{users:04}")).reverse();
            let rows = tx.scan_blocking(options).unwrap();
            let expected = (1..users).step_by(2).rev().map(|user| format!("users/{user:04}/name"));
            assert!(rows.into_iter().map(|row| row.key).eq(expected));
        }
        cpu_ns() - before
    });
    assert!(in_one < 5 * in_many, "{in_one} ns against {in_many} ns");
}
