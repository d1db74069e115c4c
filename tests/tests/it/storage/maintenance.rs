//! Tests range size estimates, `floe compact`, write throttling, and memory budgets that are set to "auto".

#![allow(clippy::unwrap_used, reason = "what fails in a helper is a failed test")]

use crate::fixture::{
    await_that, eventually, holds, side_by_side, start_cluster, stderr_of_failure, stdout_of_line, temp_dir,
};
use floe::{Client, Engine, ScanOptions, WriteBatch};

fn metric(engine: &Engine, name: &str) -> u64 {
    engine.metrics().counters().into_iter().find(|counter| counter.0 == name).unwrap().2
}

/// Puts 1,000 rows of 1,000 bytes.
fn fill(client: &Client, prefix: &str) {
    for first in (0..1000).step_by(100) {
        let mut batch = WriteBatch::new();
        for row in first..first + 100 {
            batch.put(format!("{prefix}{row:03}"), vec![7; 996]);
        }
        eventually(|| client.write(&batch).wait()).written().unwrap();
    }
}

#[test]
fn size_of_estimates_ranges_across_shards_in_both_stores() {
    side_by_side(["lsm", "memory"], |kind| {
        let cluster = start_cluster(3, |node| {
            node.boundaries(["b", "b500"]).set("store.kind", kind).set("flush_log_bytes", "300KiB")
        });
        for prefix in ["a", "b", "c"] {
            fill(&cluster.client(1), prefix);
        }
        for admin in [cluster.client(2).admin(), cluster.connect().unwrap().admin()] {
            let sizes = [
                (admin.size_of_blocking(..), 3000),
                (admin.size_of_blocking("b".."c"), 1000),
                (admin.size_of_blocking("a900".."b200"), 300),
                (admin.size_of_blocking("x"..), 0),
                (admin.size_of_blocking("c".."a"), 0),
            ];
            for (size, rows) in sizes.map(|(size, rows)| (size.unwrap(), rows)) {
                let is_close = [size.rows, size.bytes / 1000]
                    .iter()
                    .all(|estimate| estimate.abs_diff(rows) <= rows / 15);
                assert!(is_close, "{kind}: {size:?} for {rows} rows");
            }
        }
    });
}

#[test]
fn compact_shrinks_replicas_of_range_and_reports_down_node() {
    let mut cluster = start_cluster(3, |node| {
        let never_compacted = node.set("store.compact_after_tables", "16").set("store.compression", "none");
        never_compacted.boundaries(["b"]).set("flush_log_bytes", "600KiB")
    });
    let address = cluster.engine(1).local_addr().unwrap().to_string();
    for prefix in ["a", "b", "a", "b", "a", "b"] {
        fill(&cluster.client(1), prefix);
    }
    let await_megabytes = |range: std::ops::Range<u64>| {
        let of_node = |node| metric(cluster.engine(node), "store_disk_bytes") / 1_000_000;
        eventually(|| {
            holds([1, 2, 3].map(of_node), |all| all.iter().all(|megabytes| range.contains(megabytes)))
        });
    };
    await_megabytes(4..7);
    assert_eq!(stdout_of_line(&address, "compact --prefix a"), "replicas compacted: 3\n");
    await_megabytes(3..5);
    assert_eq!(cluster.client(2).admin().compact_blocking(.., |_| {}).unwrap().replicas, 6);
    await_megabytes(2..3);
    assert!(
        stderr_of_failure(&address, &["compact", "--start", "b", "--end", "a"])
            .contains("--end must be greater than")
    );
    cluster.stop(3);
    assert!(stderr_of_failure(&address, &["compact"]).contains("node 3: "));
}

#[test]
fn compact_moves_rows_into_sstables_from_new_restarted_and_split_shards() {
    let mut cluster = start_cluster(1, |node| node.boundaries(["b", "c"]).set("store.compression", "none"));
    let compact_to = |engine: &Engine, replicas: u64, bytes: std::ops::Range<u64>| {
        let report = engine.client().admin().compact_blocking(.., |_| {}).unwrap();
        assert_eq!((report.replicas, report.failures), (replicas, Vec::new()));
        eventually(|| holds(metric(engine, "store_disk_bytes"), |found| bytes.contains(found)));
        eventually(|| holds(metric(engine, "write_buffer_bytes"), |found| *found == 0));
    };
    eventually(|| cluster.client(1).put_blocking("c", vec![7; 20_000]));
    cluster.stop(1);
    cluster.restart(1).unwrap();
    eventually(|| cluster.client(1).get_blocking("c"));
    compact_to(cluster.engine(1), 3, 20_000..100_000);

    fill(&cluster.client(1), "a");
    compact_to(cluster.engine(1), 3, 1_000_000..1_300_000);

    fill(&cluster.client(1), "b");
    for key in ["a500", "b500"] {
        eventually(|| cluster.client(1).split_blocking(key));
    }
    compact_to(cluster.engine(1), 5, 2_000_000..2_500_000);
}

#[test]
fn writers_are_throttled_not_rejected_while_scans_pin_write_buffer() {
    let dir = temp_dir();
    let engine = Engine::builder(dir.path()).set("store.write_buffer_bytes", "4MiB").open().unwrap();
    let client = engine.client();
    let mut held = Vec::new();
    let mut puts = 0;
    await_that("a writer is slowed", || {
        client.put_blocking(puts.to_string(), [7; 100_000]).unwrap();
        puts += 1;
        let mut pages = client.pages(ScanOptions::default());
        pages.next_blocking().unwrap().unwrap();
        // A scan holds a part of the write buffer only if it begins during a flush, which is a matter of chance. So
        // this may take more scans than a node has views for.
        if held.len() == 200 {
            held.clear();
        }
        held.push(pages);
        metric(&engine, "writes_slowed") > 0
    });
    assert!(puts > 25 && metric(&engine, "busy") == 0, "after {puts} puts");
}

#[test]
fn memory_bytes_is_divided_among_budgets_that_are_not_set_explicitly() {
    let dir = temp_dir();
    let builder = Engine::builder(dir.path()).set("memory_bytes", "512MiB").set("log_memory_bytes", "32MiB");
    let engine = builder.open().unwrap();
    let budgets = ["store.write_buffer_bytes", "store.cache_bytes", "log_memory_bytes"];
    assert_eq!(budgets.map(|name| engine.settings().get(name).unwrap()), ["78 MiB", "137 MiB", "32 MiB"]);
    assert!(engine.tune(&[("log_memory_bytes", "auto")]).unwrap_err().to_string().contains("restart"));
    engine.tune(&[("log_memory_bytes", "512MiB")]).unwrap();
}
