//! Tests writes that have to read a corrupt row, such as additions and mutations. A replica must neither guess their
//! result nor stop its shard.

use std::assert_matches;

use super::{CORRUPT_ROW, VALUE, assert_repaired, filled_cluster, flip_bit, key, largest_table, make_leader};
use crate::fixture::side_by_side;
use floe::testing::Cluster;
use floe::{Mutation, WriteBatch, WriteError};

/// Starts a cluster in which node 1 cannot read [`CORRUPT_ROW`]. The restart empties its cache.
fn with_corrupt_row(nodes: u64) -> Cluster {
    let mut cluster = filled_cluster(nodes, &[]);
    cluster.stop(1);
    flip_bit(&largest_table(&cluster, 1));
    cluster.restart(1).unwrap();
    cluster
}

#[test]
fn addition_on_corrupt_row_does_not_stall_sole_replica() {
    let mut cluster = with_corrupt_row(1);
    let client = cluster.client(1);

    // A write that waits for its rows to be read from disk is still applied before later writes.
    let first = client.write(WriteBatch::new().if_equals(key(0), VALUE.to_vec()).put("b", "first"));
    client.put_blocking("b", "second").unwrap();
    first.wait().unwrap().written().unwrap();

    let error = client.write(WriteBatch::new().add(key(CORRUPT_ROW), 1)).wait().unwrap_err();
    assert_matches!(&error, WriteError::Unavailable(why) if why.contains("is corrupt at"));
    client.put_blocking("c", "").unwrap();
    cluster.restart(1).unwrap();
    assert!(cluster.client(1).get_blocking(key(0)).unwrap().is_some());
    assert_eq!(cluster.client(1).get_blocking("b").unwrap().unwrap(), "second");
}

#[test]
fn transactional_addition_on_corrupt_row_does_not_stall_sole_replica() {
    let mut cluster = with_corrupt_row(1);
    let transaction = cluster.client(1).begin();
    transaction.add(key(CORRUPT_ROW), 1);
    let error = transaction.commit_blocking().unwrap_err();
    assert!(error.to_string().contains("is corrupt at"), "{error:?}");
    cluster.client(1).put_blocking("c", "").unwrap();
    cluster.restart(1).unwrap();
    assert!(cluster.client(1).get_blocking("c").unwrap().is_some());
}

fn extend_corrupt_row() -> WriteBatch {
    WriteBatch::new().mutate(key(CORRUPT_ROW), Mutation::Append("x".into())).clone()
}

#[test]
fn mutation_on_corrupt_row_does_not_stall_sole_replica() {
    let mut cluster = with_corrupt_row(1);
    let error = cluster.client(1).write_blocking(&extend_corrupt_row()).unwrap_err();
    assert_matches!(&error, WriteError::Unavailable(why) if why.contains("is corrupt at"));
    cluster.client(1).put_blocking("c", "").unwrap();
    cluster.restart(1).unwrap();
    assert!(cluster.client(1).get_blocking("c").unwrap().is_some());
}

#[test]
fn mutation_on_corrupt_row_applies_once_and_replica_is_repaired() {
    // The corrupt replica is first the leader, and then a follower.
    side_by_side([1, 2], |leader| {
        let mut cluster = with_corrupt_row(3);
        make_leader(&cluster, "a", leader);
        let client = cluster.connect().unwrap().exactly_once();
        client.write_blocking(&extend_corrupt_row()).unwrap().written().unwrap();

        // Restore the row's usual value only if the mutation's result is right, because `assert_repaired` expects it.
        let extended = [&VALUE[..], b"x"].concat();
        let mut undo = WriteBatch::new();
        undo.if_equals(key(CORRUPT_ROW), extended).put(key(CORRUPT_ROW), VALUE.to_vec());
        client.write_blocking(&undo).unwrap().written().unwrap();
        assert_repaired(&mut cluster);
    });
}
