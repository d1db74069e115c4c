//! Checks that transactions that contend for hot keys are queued.

use super::{cluster, number};
use crate::api::clients;
use crate::fixture::{GUARD, eventually, holds, run, side_by_side};
use floe::{TransactError, WriteBatch};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

#[test]
fn contended_transactions_need_few_retries_and_status_names_hot_key() {
    let cluster = cluster(3, "lsm");
    let attempts = AtomicU64::new(0);
    let clients = clients(&cluster).map(|client| client.with_timeout(GUARD).exactly_once());
    side_by_side(0..24, |caller| {
        let client = &clients[caller % 2];
        let keys = [["a-hot", "z-hot"], ["z-hot", "a-hot"]][caller / 12];
        for _ in 0..5 {
            let raise = |tx: floe::Transaction| {
                attempts.fetch_add(1, Relaxed);
                for (key, value) in keys.into_iter().zip(tx.get_many_blocking(keys)?) {
                    tx.put(key, (value.map_or(0, |value| number(&value)) + 1).to_string());
                }
                Ok::<_, TransactError>(())
            };
            client.transact_blocking(raise).unwrap();
            client
                .write_across_blocking(WriteBatch::new().add(keys[0], 1).add(keys[1], 1))
                .unwrap()
                .committed()
                .unwrap();
        }
    });
    let status = String::from_utf8(run(cluster.address(1), &["status"]).stdout).unwrap();
    assert!(
        status.lines().any(|line| line.starts_with("most contended keys") && line.contains("-hot")),
        "{status}"
    );
    assert_eq!(
        clients[0].get_many_blocking(["a-hot", "z-hot"]).unwrap(),
        [Some("240".into()), Some("240".into())]
    );
    let retries = attempts.into_inner() - 120;
    assert!((1..=3 * 120).contains(&retries), "{retries}");
    let counted =
        |of: fn(floe::Metrics) -> u64| cluster.engines().map(|engine| of(engine.metrics())).sum::<u64>();
    eventually(|| holds(counted(|metrics| metrics.transaction_retries), |count| *count > retries / 2));
    assert!(counted(|metrics| metrics.commit_retries) > 0);
}

#[test]
fn put_waits_until_claim_on_its_key_expires() {
    let cluster = cluster(1, "lsm");
    for client in clients(&cluster) {
        client.write_across_blocking(WriteBatch::new().put("a", "")).unwrap().committed().unwrap();
        let silent = client.begin();
        let began = Instant::now();
        silent.get_for_update_blocking("a").unwrap();
        client.with_timeout(GUARD).put_blocking("a", "plain").unwrap();
        assert!(began.elapsed() >= Duration::from_millis(900));
        silent.put("a", "late");
        assert_eq!(silent.commit_blocking(), Err(TransactError::Conflict));
    }
}
