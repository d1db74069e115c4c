//! Tests `floe::Error`, `written`, and the retry loop that the manual shows.

use super::clients;
use crate::fixture::start_cluster;
use floe::{
    BusyReason, Client, ClusterError, Error, NodeId, ReadError, ShardId, TransferError, UnknownReason,
    WriteBatch, WriteError,
};
use std::assert_matches;
use std::time::Duration;

fn retry<T>(mut call: impl FnMut() -> Result<T, floe::Error>) -> Result<T, floe::Error> {
    let mut pause = Duration::from_millis(10);
    loop {
        match call() {
            Err(error) if error.is_retryable() && pause < Duration::from_secs(10) => {
                std::thread::sleep(pause)
            }
            outcome => return outcome,
        }
        pause *= 2;
    }
}

#[test]
fn retry_loop_in_manual_matches_tested_code() {
    let code = include_str!("errors.rs");
    let manual = include_str!("../../../../docs/src/embedding.md");
    let function = &code[code.find("fn retry").unwrap()..code.find("#[test]").unwrap()];
    assert!(manual.contains(function));
}

#[test]
fn written_turns_failed_condition_into_final_error() {
    let lock = |client: &Client| -> Result<u64, Error> {
        Ok(client
            .write_blocking(WriteBatch::new().if_absent("x").if_absent("lock").put("lock", "me"))?
            .written()?)
    };
    let cluster = start_cluster(1, |node| node);
    let [embedded, remote] = clients(&cluster);
    let version = lock(&embedded).unwrap();
    assert_eq!(remote.get_versioned_blocking("lock").unwrap().unwrap().version, version);
    let error = lock(&remote).unwrap_err();
    assert_matches!(error, Error::ConditionFailed(failed) if failed.condition == 1);
    assert!(error.is_surely_not_done() && !error.is_retryable());
    assert_eq!(error.to_string(), "condition 1 didn't hold, so nothing was written");
}

#[test]
fn retry_loop_does_not_retry_permanent_errors() {
    fn fails_once<T, E: Into<Error>>(call: impl Fn() -> Result<T, E>) {
        let mut calls = 0;
        let outcome = retry(|| {
            calls += 1;
            call().map(drop).map_err(Into::into).inspect_err(|error| assert_eq!(calls, 1, "{error:?}"))
        });
        assert!(outcome.is_err());
    }
    let mut cluster = start_cluster(1, |node| node.boundaries(["m"]));
    for client in clients(&cluster) {
        client.put_blocking("text", "no number").unwrap();
        fails_once(|| client.put_blocking("", "no key"));
        fails_once(|| client.get_blocking(""));
        fails_once(|| client.add_blocking("text", 1));
        fails_once(|| client.write_blocking(WriteBatch::new().delete("a").delete("z")));
        fails_once(|| client.admin().drain(NodeId(9)).wait());
        fails_once(|| client.admin().transfer_leadership(ShardId(1), NodeId(9)).wait());
    }
    fails_once(|| Client::connect(&[""; 0]));
    fails_once(|| floe::Engine::builder(cluster.dir(1)).open());
    let client = cluster.client(1);
    cluster.stop(1);
    fails_once(|| client.put_blocking("a", ""));
    fails_once(|| client.exactly_once().put_blocking("a", ""));
    fails_once(|| client.get_blocking("a"));
    fails_once(|| client.delete_range_blocking(..));
    fails_once(|| client.admin().status().wait());
    fails_once(|| client.admin().split_blocking("b"));
    fails_once(|| client.admin().tune_blocking(NodeId(1), &[]));
    fails_once(|| client.admin().transfer_leadership(ShardId(1), NodeId(1)).wait());
}

#[test]
fn retry_loop_survives_outage_and_applies_add_once() {
    let mut cluster = start_cluster(1, |node| node);
    let remote = cluster.connect().unwrap();
    cluster.stop(1);
    assert!(cluster.connect().unwrap_err().is_retryable());
    let mut client = remote.with_timeout(Duration::from_millis(200));
    // After a read has timed out, the client knows that its connection is gone.
    assert!(client.get_blocking("visits").unwrap_err().is_retryable());
    let mut calls = 0;
    let sum = retry(|| {
        calls += 1;
        if calls == 3 {
            cluster.restart(1)?;
            client = remote.clone();
        }
        Ok(client.add_blocking("visits", 1)?)
    });
    assert_eq!((sum.unwrap(), calls >= 3), (1, true));
}

#[test]
fn unknown_outcome_is_retryable_only_for_idempotent_calls() {
    let unknown = UnknownReason::Disconnected;
    let cases: [(Error, _, _); 6] = [
        (WriteError::OutcomeUnknown(unknown).into(), false, false),
        (TransferError::OutcomeUnknown(unknown).into(), true, false),
        (ClusterError::Unanswered("no leader".into()).into(), true, false),
        (WriteError::Busy(BusyReason::Requests).into(), true, true),
        (WriteError::Unavailable("the node has shut down".into()).into(), true, true),
        (ReadError::SnapshotGone.into(), true, true),
    ];
    for (error, is_retryable, is_surely_not_done) in cases {
        assert_eq!(
            (error.is_retryable(), error.is_surely_not_done()),
            (is_retryable, is_surely_not_done),
            "{error}"
        );
    }
}

#[test]
fn batch_without_conditions_is_applied_or_fails() {
    let cluster = start_cluster(1, |node| node);
    for client in clients(&cluster) {
        client.put_blocking("count", "7\n").unwrap();
        client.put_blocking("history", vec![b'x'; 1 << 20]).unwrap();
        let mut with_counter = WriteBatch::new();
        with_counter.put("order", "paid").add("count", 1);
        let mut with_mutation = WriteBatch::new();
        with_mutation.put("order", "paid").mutate("history", floe::Mutation::Append("paid".into()));
        for batch in [with_counter, with_mutation] {
            assert_matches!(client.write_blocking(&batch), Err(WriteError::Refused(_)));
            assert_matches!(client.write_with_sums(&batch).wait(), Err(WriteError::Refused(_)));
            assert_matches!(client.write_across_blocking(&batch), Err(WriteError::Refused(_)));
        }
        assert_eq!(client.get_blocking("order"), Ok(None));
    }
}
