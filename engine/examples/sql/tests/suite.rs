//! Runs GlueSQL's own test suite on three nodes. Each table and each index is split off into its own shard when it is
//! created.

use floe::testing::Cluster;
use floe::{Client, NodeId};
use floe_sql::{Storage, entries_of, rows_of};
use gluesql_core::prelude::{Glue, Payload, Value};
use gluesql_core::store::Store;
use gluesql_test_suite::*;

struct OnThreeNodes(Glue<Storage>);

impl Tester<Storage> for OnThreeNodes {
    fn new(_: &str) -> Self {
        let cluster = start();
        let mut storage = Storage::new(&cluster.connect().unwrap());
        storage.after_commit = Box::new(move |storage| split(storage, &cluster.client(1)));
        Self(Glue::new(storage))
    }

    fn get_glue(&mut self) -> &mut Glue<Storage> {
        &mut self.0
    }
}

/// Starts a cluster with long election timeouts. A leader change causes a conflict, and the suite does not retry
/// statements, so there must be no spurious elections.
fn start() -> Cluster {
    let patient = [("shards", "1"), ("election_timeout_max", "4s"), ("election_timeout_min", "2s")];
    Cluster::start_with(3, |_, builder| {
        patient.iter().fold(builder, |builder, (name, value)| builder.set(name, value))
    })
    .unwrap()
}

fn split(storage: &Storage, client: &Client) {
    for schema in storage.fetch_all_schemas().unwrap() {
        let indexes = schema.indexes.iter().map(|index| entries_of(&schema.table_name, &index.name));
        for start in indexes.chain([rows_of(&schema.table_name)]) {
            if client.shard_of(&start) == client.shard_of(&start[..start.len() - 1]) {
                client.split_blocking(&start).unwrap();
                spread_leaders(client);
            }
        }
    }
}

/// Balances the leaders now. The nodes would do that automatically, but possibly in the middle of a statement.
fn spread_leaders(client: &Client) {
    for (shard, _) in client.admin().shards() {
        let leader = NodeId((shard.0 - 1) % 3 + 1);
        assert!(
            (0..100).any(|_| client.admin().transfer_leadership(shard, leader).wait().is_ok()),
            "the leadership of {shard} cannot be transferred"
        );
    }
}

generate_store_tests!(test, OnThreeNodes);
generate_alter_table_tests!(test, OnThreeNodes);
generate_custom_function_tests!(test, OnThreeNodes);
generate_index_tests!(test, OnThreeNodes);
generate_transaction_tests!(test, OnThreeNodes);
generate_alter_table_index_tests!(test, OnThreeNodes);
generate_transaction_alter_table_tests!(test, OnThreeNodes);
generate_transaction_index_tests!(test, OnThreeNodes);
generate_metadata_table_tests!(test, OnThreeNodes);
generate_metadata_index_tests!(test, OnThreeNodes);

#[test]
fn concurrent_connections_preserve_unique_constraint_and_indexed_sum() {
    let cluster = start();
    let mut first = Storage::new(&cluster.client(1));
    first
        .run("CREATE TABLE t (id INT PRIMARY KEY, name INT UNIQUE, n INT); CREATE INDEX by_n ON t (n)")
        .unwrap();
    first.run("INSERT INTO t VALUES (1, -1, 500), (2, -2, 500)").unwrap();
    split(&first, &cluster.client(1));
    assert_eq!(cluster.client(1).admin().shards().len(), 3);
    let number = |storage: &mut Storage, sql| match storage.run(sql).unwrap().remove(0) {
        Payload::Select { rows, .. } => rows[0][0].clone(),
        other => panic!("{other:?}"),
    };
    std::thread::scope(|scope| {
        for (node, client) in (1..=3).map(|node| (node, cluster.client(node))) {
            scope.spawn(move || {
                let mut storage = Storage::new(&client);
                for name in 0..20 {
                    let inserted =
                        storage.run(&format!("INSERT INTO t VALUES ({}, {name}, 0)", 100 * node + name));
                    assert!(
                        inserted.as_ref().err().is_none_or(|error| error.to_string().contains("unique")),
                        "{inserted:?}"
                    );
                    storage.run("UPDATE t SET n = n + 2 * id - 3 WHERE id < 3").unwrap();
                    assert_eq!(number(&mut storage, "SELECT SUM(n) FROM t WHERE n > 0"), Value::I64(1000));
                }
            });
        }
    });
    assert_eq!(number(&mut first, "SELECT COUNT(*) FROM t"), Value::I64(22));
}

#[test]
fn explicit_transaction_reads_stable_state_and_conflicts_only_at_commit() {
    let cluster = start();
    let [mut session, mut other] = [1, 2].map(|node| Storage::new(&cluster.client(node)));
    other.run("CREATE TABLE t (id INT PRIMARY KEY, n INT); INSERT INTO t VALUES (1, 0)").unwrap();
    for writes in [false, true] {
        let before = session.run("BEGIN; SELECT n FROM t").unwrap().pop();
        other.run("UPDATE t SET n = n + 1").unwrap();
        assert_eq!(session.run("SELECT n FROM t").unwrap().pop(), before);
        if writes {
            session.run("UPDATE t SET n = n + 10").unwrap();
        }
        let error = session.run("COMMIT").err();
        assert_eq!(error.is_some_and(|error| error.to_string().contains("conflict")), writes);
    }
    assert_eq!(session.run("SELECT n FROM t").unwrap(), other.run("SELECT 2 AS n").unwrap());
}
