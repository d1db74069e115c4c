//! Tests how a transaction ends. Its error reports `is_surely_not_done` only if nothing was written, and is final only
//! if a retry would fail in the same way.

use std::assert_matches;

use super::cluster;
use crate::api::clients;
use crate::fixture::{GUARD, start_cluster};
use floe::{Mutation, TransactError, Transaction};

#[test]
fn commit_inside_transact_closure_is_rejected() {
    let cluster = start_cluster(1, |node| node);
    let client = cluster.client(1);
    for ignores_the_error in [false, true] {
        let outcome = client.transact_blocking(|tx| {
            tx.add("balance", 40);
            tx.commit_blocking().or_else(|error| if ignores_the_error { Ok(()) } else { Err(error) })
        });
        assert_eq!(client.get_blocking("balance"), Ok(None));
        let error = outcome.unwrap_err();
        assert!(error.is_surely_not_done() && error.to_string().contains("`Client::begin`"), "{error}");
    }
}

#[test]
fn second_commit_returns_outcome_of_first() {
    let cluster = start_cluster(1, |node| node);
    let client = cluster.client(1);
    let winner = client.begin();
    let loser = client.begin();
    loser.get_blocking("balance").unwrap();
    for (tx, outcome) in [(&winner, Ok(())), (&loser, Err(TransactError::Conflict))] {
        tx.add("balance", 40);
        for _ in 0..2 {
            assert_eq!(tx.clone().commit_blocking(), outcome);
        }
    }
    winner.add("balance", 1);
    assert!(winner.commit_blocking().is_err(), "that addition came too late");
    assert_eq!(client.get_blocking("balance").unwrap().unwrap(), "40");
}

/// The row `head` names the row to write, which is in another shard. Another writer makes that row unusable, and points
/// `head` to a new one.
#[test]
fn failure_caused_by_outdated_read_is_reported_as_conflict() {
    type Write = fn(&Transaction, &[u8]);
    let writes: [Write; 4] = [
        |tx, key| tx.mutate(key.to_vec(), Mutation::Append("x".into())),
        |tx, key| tx.add(key.to_vec(), 1),
        |tx, key| {
            if key == b"z/full" {
                tx.if_version(key, 1);
            }
        },
        |tx, key| tx.if_absent(key),
    ];
    let cluster = cluster(1, "lsm");
    for client in clients(&cluster).map(|client| client.with_timeout(GUARD)) {
        client.put_blocking("z/full", vec![b'x'; 1 << 20]).unwrap();
        // The first write decides the primary, and with it the protocol.
        for (write, first_key) in
            writes.iter().flat_map(|write| ["head", "header", "a", "zz"].map(|key| (write, key)))
        {
            let attempt = |tx: &Transaction, is_overtaken: bool| {
                let head = tx.get_blocking("head")?.unwrap();
                if is_overtaken {
                    client.put_blocking("head", "z/new").unwrap();
                }
                tx.put(first_key, head.clone());
                write(tx, &head);
                Ok::<_, TransactError>(())
            };
            client.delete_blocking("z/new").unwrap();
            client.put_blocking("head", "z/full").unwrap();
            let error = client.transact_blocking(|tx| attempt(&tx, false)).unwrap_err();
            assert_matches!(
                error,
                TransactError::TooLarge(_)
                    | TransactError::NotACounter(_)
                    | TransactError::WrongVersion(_)
                    | TransactError::AlreadyExists(_),
                "with valid reads, the failure is final: {error:?}"
            );
            let retried = client.transact_blocking(|tx| attempt(&tx, tx.previous_conflict().is_none()));
            assert_eq!(retried, Ok(()), "after {error:?}, with {first_key} first");

            client.put_blocking("head", "z/full").unwrap();
            let tx = client.begin();
            attempt(&tx, true).unwrap();
            assert_eq!(tx.commit_blocking(), Err(TransactError::Conflict));
        }
    }
}
