//! Tests of `read`. With 16 shards, the first four bits of a key are the position of its shard.

use super::model_cluster::{ModelCluster, SECOND};
use crate::error::{ReadError, TransactError};
use crate::routing::port::{MS, Port};
use crate::scan_options::ScanOptions;
use crate::transaction::{ConflictReason, SnapshotCache, Transaction};
use floe_shard::KeyRange;
use parking_lot::Mutex;
use std::assert_matches;
use std::sync::Arc;

/// Calls `read`. `body` also gets the cluster, and the number of its attempt from 0.
fn read<T: Send + 'static, F: Future<Output = Result<T, TransactError>> + Send + 'static>(
    cluster: &Arc<ModelCluster>,
    body: impl Fn(Transaction, Arc<ModelCluster>, u8) -> F + Send + 'static,
) -> Result<T, TransactError> {
    let caller = cluster.caller();
    let shared = cluster.clone();
    let mut attempts = 0_u8;
    let numbered = move |tx| {
        attempts = attempts.saturating_add(1);
        body(tx, shared.clone(), attempts - 1)
    };
    let result = cluster.run(async move { caller.read(&SnapshotCache::default(), numbered).await });
    assert!(!cluster.state.lock().has_claims);
    result
}

/// Reads `a` before and after a write, which is a conflict unless the attempt has a snapshot.
async fn read_around_write(tx: &Transaction, cluster: &ModelCluster) -> Result<(), TransactError> {
    let before = tx.get_for_update("a").await?;
    cluster.put("a", "new");
    assert_eq!(tx.get("a").await?, before);
    Ok(())
}

/// The number of shards in each snapshot so far.
fn shard_counts(cluster: &ModelCluster) -> Vec<usize> {
    let map = cluster.table.map();
    let count = |ranges: &Vec<KeyRange>| ranges.iter().flat_map(|range| map.covering(range)).count();
    cluster.state.lock().snapshot_requests.iter().map(count).collect()
}

#[test]
fn read_without_conflicts_sends_the_same_requests_as_transact() {
    async fn body(tx: Transaction) -> Result<usize, TransactError> {
        tx.get_many([[0x10], [0x20]]).await?;
        Ok(tx.scan(ScanOptions::range("a", "z")).await?.len())
    }
    let cluster = ModelCluster::new(16);
    assert_eq!(read(&cluster, |tx, _, _| body(tx)), Ok(0));
    let requests = std::mem::take(&mut cluster.state.lock().requests);
    assert_eq!(cluster.run(cluster.caller().transact(body)), Ok(0));
    assert_eq!(requests, cluster.state.lock().requests);
}

#[test]
fn attempts_that_ignore_their_errors_are_discarded_and_kept_clones_hold_nothing() {
    let cluster = ModelCluster::new(16);
    let clones = Arc::new(Mutex::new(Vec::new()));
    let kept = clones.clone();
    let returned = read(&cluster, move |tx, cluster, attempt| {
        kept.lock().push(tx.clone());
        async move {
            drop(read_around_write(&tx, &cluster).await);
            drop(tx.get([0xF0]).await);
            Ok(attempt)
        }
    });
    assert_eq!((returned, shard_counts(&cluster)), (Ok(2), vec![1, 2]));
    let reasons =
        Vec::from_iter(clones.lock().iter().map(|tx| tx.conflict().map(|conflict| conflict.reason)));
    assert_eq!(reasons, [Some(ConflictReason::KeyChanged), Some(ConflictReason::OutsideSnapshot), None]);
    let last = clones.lock()[2].clone();
    assert!(cluster.run(async move { last.get("a").await }).is_err());
    let state = cluster.state.lock();
    assert!(state.locks.is_empty() && state.held.is_empty());
}

#[test]
fn third_widening_covers_all_keys() {
    let cluster = ModelCluster::new(16);
    let returned = read(&cluster, |tx, cluster, attempt| async move {
        read_around_write(&tx, &cluster).await?;
        tx.get([(attempt % 16) << 4]).await.map(|_| attempt)
    });
    assert_eq!((returned, shard_counts(&cluster)), (Ok(4), vec![1, 2, 3, 16]));
}

#[cfg(feature = "planted")]
#[test]
#[should_panic = "left == right"]
fn planted_widening_never_covers_all_is_found() {
    use floe_raft::Bug;
    Bug::plant(Some(Bug::WideningNeverCoversAll));
    third_widening_covers_all_keys();
}

#[test]
fn snapshot_covers_the_whole_range_of_a_scan_only_if_that_has_no_limit() {
    for (limit, reverse, expected) in [(0, false, [1, 9]), (1, false, [1, 2]), (1, true, [1, 2])] {
        let cluster = ModelCluster::new(16);
        cluster.put([0x81], "");
        cluster.put([0xF1], "");
        let rows = read(&cluster, move |tx, cluster, _| async move {
            read_around_write(&tx, &cluster).await?;
            tx.scan(ScanOptions { start: vec![0x80, 1].into(), end: "".into(), limit, reverse }).await
        });
        assert_eq!(rows.unwrap().len(), if limit == 0 { 2 } else { 1 });
        assert_eq!(shard_counts(&cluster), expected);
    }
}

#[test]
fn snapshot_covers_the_whole_range_of_a_stream_only_after_its_first_page() {
    for (rows, expected) in [(1, [2]), (2, [9])] {
        let cluster = ModelCluster::new(16);
        cluster.put([0x81], "");
        cluster.put([0x91], "");
        let result = read(&cluster, move |tx, cluster, _| async move {
            let mut stream = tx.scan_range([0x80, 1]..).stream();
            for _ in 0..rows {
                stream.next().await.unwrap()?;
            }
            read_around_write(&tx, &cluster).await
        });
        assert_eq!((result, shard_counts(&cluster)), (Ok(()), expected.into()));
    }
}

#[test]
fn snapshot_covers_the_whole_range_of_a_count_at_once() {
    let cluster = ModelCluster::new(16);
    let count = read(&cluster, |tx, cluster, _| async move {
        read_around_write(&tx, &cluster).await?;
        tx.count([0x80, 1]..).await
    });
    assert_eq!((count, shard_counts(&cluster)), (Ok(0), vec![1, 9]));
}

#[test]
fn first_snapshot_covers_unchecked_reads() {
    let cluster = ModelCluster::new(16);
    cluster.put([0x81], "");
    let result = read(&cluster, |tx, cluster, _| async move {
        let unchecked = tx.unchecked();
        unchecked.get([0x11]).await?;
        unchecked.get_many([[0x21], [0x31]]).await?;
        unchecked.scan(ScanOptions { limit: 1, ..ScanOptions::range(vec![0x80, 1], "") }).await?;
        read_around_write(&tx, &cluster).await
    });
    assert_eq!((result, shard_counts(&cluster)), (Ok(()), vec![5]));
}

#[test]
fn read_of_more_shards_than_a_snapshot_has_ranges_closes_gaps() {
    let cluster = ModelCluster::new(1_024);
    let values = read(&cluster, |tx, cluster, _| async move {
        let values = tx.get_many((0..300_u16).map(|at| (at * 128 + 1).to_be_bytes())).await?;
        read_around_write(&tx, &cluster).await.map(|()| values.len())
    });
    assert_eq!(values, Ok(300));
    assert_matches!(shard_counts(&cluster)[..], [300..350], "{:?}", shard_counts(&cluster));
}

#[test]
fn read_outlasts_a_rejected_snapshot_and_one_that_ends() {
    let cluster = ModelCluster::new(16);
    cluster.state.lock().busy_snapshots = 2;
    let returned = read(&cluster, |tx, cluster, attempt| async move {
        if attempt == 1 {
            cluster.state.lock().held.clear();
        }
        drop(read_around_write(&tx, &cluster).await);
        Ok(tx.previous_conflict().map(|conflict| conflict.reason))
    });
    assert_eq!((returned, shard_counts(&cluster)), (Ok(Some(ConflictReason::SnapshotGone)), vec![1, 1]));
}

#[test]
fn read_that_cannot_finish_times_out_instead_of_conflicting() {
    let timed_out = Err(ReadError::TimedOut.into());
    let cluster = ModelCluster::new(16);
    assert_eq!(read(&cluster, |tx, _, _| async move { Err::<(), _>(tx.retry()) }), timed_out);
    assert_eq!(cluster.snapshots_taken(), 0, "a requested retry pauses no writer");
    let ending = read(&cluster, |tx, cluster, _| async move {
        cluster.state.lock().held.clear();
        read_around_write(&tx, &cluster).await
    });
    assert_eq!(ending, timed_out);
    assert!(cluster.now() < 22 * SECOND);
}

#[test]
fn snapshots_stay_within_the_role_and_keep_its_adjacent_grants_apart() {
    let cluster = ModelCluster::new(1);
    let grants = Vec::from(["a", "b"].map(|prefix| KeyRange::prefix(prefix.into())));
    cluster.state.lock().grants = Some(grants.clone());
    let denied = read(&cluster, |tx, cluster, _| async move {
        read_around_write(&tx, &cluster).await?;
        tx.get("b").await.expect("the role may read it");
        tx.get("c").await
    });
    assert_matches!(denied, Err(TransactError::Read(ReadError::Denied(_))));
    assert_eq!(cluster.state.lock().snapshot_requests, [grants]);
}

#[test]
fn write_or_commit_fails_the_call() {
    let cluster = ModelCluster::new(1);
    let written = read(&cluster, |tx, _, _| async move {
        tx.put("a", "");
        Ok(())
    });
    assert!(written.unwrap_err().to_string().contains("is read-only"));
    let committed = read(&cluster, |tx, _, _| async move { Ok(tx.commit().await.is_ok()) });
    assert!(committed.unwrap_err().to_string().contains("nothing to commit"));
    assert_eq!(cluster.state.lock().requests, 0);
}

#[test]
fn consecutive_reads_with_conflicts_leave_the_writers_nine_tenths_of_the_time() {
    let cluster = ModelCluster::new(1);
    let shared = cluster.clone();
    cluster.run(async move {
        let cache = SnapshotCache::default();
        let until = shared.now() + SECOND;
        while shared.now() < until {
            let cluster = &shared;
            let body = |tx| async move { read_around_write(&tx, cluster).await };
            shared.caller().read(&cache, body).await.unwrap();
        }
    });
    assert_eq!(cluster.state.lock().snapshot_latency_ns, MS);
    assert!((95..=101).contains(&cluster.snapshots_taken()), "{}", cluster.snapshots_taken());
}

#[test]
fn concurrent_reads_with_conflicts_leave_the_writers_nine_tenths_of_the_time() {
    for callers in [8, 2] {
        let cluster = ModelCluster::new(1);
        cluster.state.lock().rounds = Some(Vec::new());
        let cache = Arc::new(SnapshotCache::default());
        let until = cluster.now() + SECOND;
        let start_caller = |_| {
            let shared = cluster.clone();
            let cache = cache.clone();
            cluster.start(async move {
                let mut reads = 0;
                while shared.now() < until {
                    let cluster = &shared;
                    let body = |tx| async move { read_around_write(&tx, cluster).await };
                    shared.caller().read(&cache, body).await.unwrap();
                    reads += 1;
                }
                reads
            })
        };
        for finish in Vec::from_iter((0..callers).map(start_caller)) {
            let reads = finish();
            assert!(reads >= 15, "one of {callers} callers has finished only {reads} reads");
        }
        // Each round pauses the writers for a millisecond.
        let rounds = cluster.state.lock().rounds.take().unwrap().len();
        assert!(rounds <= 101, "{callers} callers have caused {rounds} pauses");
    }
}

#[test]
fn read_does_not_need_the_shards_and_keys_that_it_never_reads() {
    // The first key is in a shard that the closure reads, and the second is in another one.
    for stuck_key in [&b"b"[..], &[0xF0]] {
        let cluster = ModelCluster::new(16);
        cluster.state.lock().stuck_key = Some(stuck_key);
        let shared = cluster.clone();
        let kept = Arc::new(Mutex::new(Vec::new()));
        let clones = kept.clone();
        let result = cluster.run(async move {
            let cluster = &shared;
            let body = |tx: Transaction| {
                clones.lock().push(tx.clone());
                async move {
                    // The writer wins every time, unless a snapshot or a claim keeps it out.
                    tx.get("a").await?;
                    if cluster.state.lock().claims.is_empty() {
                        cluster.put("a", "new");
                    }
                    tx.get("a").await?;
                    for shard in 0..6 {
                        tx.get([shard << 4]).await?;
                    }
                    Ok::<_, TransactError>(())
                }
            };
            shared.caller().read(&SnapshotCache::default(), body).await
        });
        assert_eq!(result, Ok(()));
        assert!(cluster.now() < 3 * SECOND && kept.lock().len() <= 5);
        let state = cluster.state.lock();
        assert!(state.claims.is_empty() && state.locks.is_empty() && state.held.is_empty());
    }
}

#[test]
fn read_that_keeps_conflicting_in_the_queue_waits_longer_for_a_slow_snapshot() {
    let cluster = ModelCluster::new(1);
    cluster.state.lock().snapshot_latency_ns = 1_500 * MS;
    let shared = cluster.clone();
    let result = cluster.run(async move {
        let cluster = &shared;
        let body = |tx| async move {
            cluster.sleep(100 * MS).await;
            read_around_write(&tx, cluster).await
        };
        shared.caller().read(&SnapshotCache::default(), body).await
    });
    assert_eq!(result, Ok(()));
    assert!(cluster.state.lock().claims.is_empty());
}
