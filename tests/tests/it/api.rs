//! Tests the library as an application uses it: the builder, errors, scans, cross-shard calls, administration and
//! `floe::testing`. Most tests run with both an embedded and a remote client.

mod admin;
mod errors;
mod many;
mod opening;
mod rows;

use floe::testing::Cluster;
use floe::{Bytes, Client, WriteBatch};

pub fn clients(cluster: &Cluster) -> [Client; 2] {
    [cluster.client(1), cluster.connect().unwrap()]
}

/// Writes each key with itself as its value.
fn fill(client: &Client, keys: impl IntoIterator<Item: AsRef<[u8]>>) {
    let puts = Vec::from_iter(keys.into_iter().map(|key| client.put(&key, &key)));
    for put in puts {
        put.wait().unwrap();
    }
}

fn numbered(number: usize) -> String {
    format!("{number:06}")
}

/// Writes the keys `numbered(0..count)`, each with itself as its value. They are written in batches of 1,000, so no
/// shard boundary may fall inside a batch.
fn fill_numbered(client: &Client, count: usize) {
    for first in (0..count).step_by(1000) {
        let mut batch = WriteBatch::new();
        for at in first..count.min(first + 1000) {
            batch.put(numbered(at), numbered(at));
        }
        client.write_blocking(&batch).unwrap().written().unwrap();
    }
}

fn all_keys(client: &Client) -> Vec<Bytes> {
    client.scan_range(..).keys_only().into_iter().collect::<Result<_, _>>().unwrap()
}
