//! A queue with versionstamped keys. Producers append to it, consumers scan and trim it, and it sometimes splits.
//!
//! The queue lies among the other keys of the transactions, so their scans, range deletes, snapshots and watches cover
//! it too. `checker/transactions.rs` checks that its keys are in the order of their commits.

use super::ClientPort;
use super::workload::{Attempt, start};
use crate::world::clock::MS;
use floe_shard::KeyRange;
use floe_shard::transaction::{Append, Change};
use std::sync::Arc;

pub(crate) const PREFIX: &[u8] = b"\x80\x00tq";

/// Runs a producer, or a consumer that races with two of them.
pub(crate) async fn any(port: Arc<dyn ClientPort>) {
    if port.below(2) == 0 {
        return produce(port).await;
    }
    for operation in [start(consume(port.clone())), start(produce(port.clone())), start(produce(port))] {
        operation.await;
    }
}

/// Appends one or two values, often together with writes in other shards.
async fn produce(port: Arc<dyn ClientPort>) {
    port.sleep(port.below(MS << port.below(5))).await;
    let mut changes = if port.below(2) == 0 { port.any_changes() } else { Vec::new() };
    for _ in 0..=port.below(2) {
        changes.push(Change::Append(Append::new(PREFIX.into(), "".into()).into()));
    }

    let attempt = Attempt::begin(&port);
    match attempt.commit(changes).await {
        Ok(()) if port.below(16) == 0 => port.suggest_split(attempt.appended_keys()[0].clone()),
        // No split, merge or recovery may leave the next key outside the queue's last shard.
        Err(error) if error.to_string().contains("shard boundary") => {
            port.checkers().fail("append", error.to_string())
        }
        _ => {}
    }
}

/// Scans the queue, and commits a write that depends on the scan. Sometimes that also empties the queue.
async fn consume(port: Arc<dyn ClientPort>) {
    let queue = KeyRange::prefix(PREFIX.into());
    let attempt = Attempt::begin(&port);
    if attempt.read(queue.clone().into(), 0, port.below(2) == 0).await.is_ok() {
        let mut changes = port.any_changes();
        if port.below(2) == 0 {
            changes.push(Change::DeleteRange(queue.start.into(), queue.end.into()));
        }
        drop(attempt.commit(changes).await);
    }
}
