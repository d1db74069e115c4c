//! Checks that a role that is limited to a prefix also permits the requests that a client sends automatically for calls
//! within that prefix, such as shard lookups and the release of views.

use super::{Ca, connect};
use crate::fixture::NamedCounters;
use crate::transactions::conflict_once;
use floe::machine::Machines;
use floe::watch::Event;
use floe::{Engine, KeyRange, Mutation, ReadError, ScanOptions, TransactError, WriteBatch, WriteError};
use floe_core::views::held_views::VIEWS_MAX;
use std::assert_matches;
use std::sync::Arc;
use std::time::Duration;

#[test]
fn dropped_scan_releases_its_view_under_prefix_role() {
    let ca = Ca::new();
    let engine = ca.cluster(1).remove(0);
    for (key, len) in [("shop/1", 1), ("shop/2", 1 << 20), ("shop/3", 1)] {
        engine.client().put_blocking(key, vec![7; len]).unwrap();
    }
    let client = connect(&engine, &ca.client("shop", Some("read:shop/")));
    for _ in 0..VIEWS_MAX + 10 {
        assert!(client.pages(ScanOptions::prefix("shop/")).next_blocking().unwrap().unwrap().len() < 3);
    }
    engine.client().snapshot_blocking(&[KeyRange::all()]).unwrap();
}

/// The first prefix has five shards, so `read` widens its snapshot until it covers all that the role may read.
#[test]
fn read_and_snapshot_all_cover_only_the_prefixes_of_their_role() {
    let ca = Ca::new();
    let engine = ca.cluster(1).remove(0);
    let keys = ["shop/1", "shop/2", "shop/3", "shop/4", "shop/5", "prices/1"];
    engine.client().admin().split_all_blocking(&keys[1..5]).unwrap();
    for key in keys.iter().chain(&["staff/1"]) {
        engine.client().put_blocking(key, "").unwrap();
    }
    let client = connect(&engine, &ca.client("shop", Some("write:shop/,read:prices/")));
    let read = |keys: &[&str]| {
        client.read_blocking(|tx| {
            conflict_once(&tx, &client, "shop/1")?;
            keys.iter().map(|key| tx.get_blocking(key)).collect::<Result<Vec<_>, _>>()
        })
    };
    assert_eq!(read(&keys), Ok(vec![Some("".into()); keys.len()]));
    for keys in [&["staff/1"][..], &[&keys[..], &["staff/1"]].concat()] {
        let denied = read(keys);
        assert_matches!(denied, Err(TransactError::Read(ReadError::Denied(_))));
    }

    let snapshot = client.snapshot_all_blocking(Duration::ZERO).unwrap();
    assert_eq!(snapshot.get_many_blocking(keys), Ok(vec![Some("".into()); keys.len()]));
    assert!(
        snapshot.get_blocking("staff/1").is_err() && snapshot.scan_blocking(ScanOptions::default()).is_err()
    );
    let commits = ["shop/2", "prices/2"].map(|key| {
        let tx = snapshot.begin_read_write();
        tx.get_blocking("prices/1").unwrap();
        tx.put(key, "");
        tx.commit_blocking()
    });
    assert_matches!(commits, [Ok(()), Err(TransactError::Write(WriteError::Denied(_)))]);
}

#[test]
fn prefix_role_can_look_up_shard_after_split() {
    let ca = Ca::new();
    let machines = Machines::new(|_| NamedCounters::default()).with_splits().build();
    let engine = Engine::open_tuned_with(ca.settings(1).remove(0), Arc::new(machines)).unwrap();
    let files = ca.client("shop", Some("write:b/"));
    let [writer, reader, stray] = [(); 3].map(|()| connect(&engine, &files));
    engine.client().admin().split_all_blocking(&["b/", "b0"]).unwrap();
    assert_eq!(writer.execute_blocking("b/1", "b/1").unwrap().reply, "1");
    assert_eq!(reader.query_blocking("b/1", "").unwrap(), "1");
    assert_matches!(stray.execute_blocking("a/1", "a/1"), Err(WriteError::Denied(_)));
}

#[test]
fn prefix_role_can_watch_only_its_prefix_and_cannot_set_ttl() {
    let ca = Ca::new();
    let engine = ca.cluster(1).remove(0);
    let client = connect(&engine, &ca.client("shop", Some("write:shop/")));
    engine.client().split_blocking("shop/5").unwrap();
    let mut events = client.watch_prefix("shop/").into_iter().map(Result::unwrap);
    assert!(events.any(|event| event == Event::CaughtUp));
    client.put_blocking("shop/7", "").unwrap();
    assert!(events.any(|event| matches!(event, Event::Changes { .. })));
    assert_matches!(client.watch_prefix("shop").into_iter().next(), Some(Err(ReadError::Denied(_))));
    let refused = client.admin().set_ttl_blocking("shop/".."shop0", Some(crate::fixture::GUARD)).unwrap_err();
    assert!(refused.to_string().contains("admin"), "{refused}");
}

#[test]
fn mutations_and_appends_need_write_access_to_all_possible_keys() {
    let ca = Ca::new();
    let engine = ca.cluster(1).remove(0);
    for (role, key, is_allowed) in [
        ("write:shop/", "shop/", true),
        ("write:shop/", "shop/orders/", true),
        ("write:shop/", "shop", false),
        ("write:shop/", "staff/", false),
        ("read:shop/", "shop/orders/", false),
    ] {
        let client = connect(&engine, &ca.client("shop", Some(role))).exactly_once();
        let [appending, mutating] = [(); 2].map(|()| client.begin());
        appending.append(key, "");
        mutating.mutate(key, Mutation::Append("x".into()));
        let write = client.write_blocking(WriteBatch::new().mutate(key, Mutation::Append("x".into())));
        let commits = [appending, mutating].map(|transaction| format!("{:?}", transaction.commit_blocking()));
        for result in commits.into_iter().chain([format!("{write:?}")]) {
            assert!(result.contains(if is_allowed { "Ok" } else { "Denied" }), "{role} on {key}: {result}");
        }
    }
    // A condition reveals whether its key exists, so it needs access too.
    let client = connect(&engine, &ca.client("shop", Some("write:shop/")));
    let probe = client
        .write_blocking(WriteBatch::new().if_absent("staff/").mutate("shop/a", Mutation::Max("x".into())));
    assert_matches!(probe, Err(WriteError::Denied(_)));
    assert_eq!(engine.client().scan_blocking(ScanOptions::default()).unwrap().len(), 4);
}
