//! Operations that applications use less often: transactions on snapshots, batches with mutations, and transactions
//! with thousands of range deletes.

use super::workload::Attempt;
use super::{ClientPort, backups, buffering};
use crate::world::clock::SEC;
use floe_core::op::{Op, Response};
use floe_shard::transaction::{Change, RANGE_DELETES_MAX, SmallBytes, Span};
use floe_shard::{KEY_BYTES_MAX, KeyRange, WriteBatch};
use std::sync::Arc;

/// The most transactions that one call of [`delete_many_ranges`] commits.
const COMMITS_MAX: usize = 8;

pub(super) async fn any(port: Arc<dyn ClientPort>) {
    match port.below(10) {
        0..4 => buffering::transact(port).await,
        4..6 => read_snapshot(port).await,
        6..8 => write_mutating_batch(port).await,
        8 => backups::any(port).await,
        _ => delete_many_ranges(port).await,
    }
}

/// Draws a size just below, at or above `most`. Unless `is_extreme`, it may also be near any smaller power of two.
fn any_size(port: &Arc<dyn ClientPort>, most: usize, is_extreme: bool) -> usize {
    let power = if is_extreme { most } else { most >> port.below(most.ilog2().into()) };
    power + port.below(3) as usize - 1
}

/// Takes a snapshot as a client does, and reads it through a transaction.
pub(crate) async fn read_snapshot(port: Arc<dyn ClientPort>) {
    let since = port.moment();
    let Ok(snapshot) = port.caller().snapshot(vec![KeyRange::all()]).await else { return };
    let attempt = Attempt::since(&port, port.caller().begin_in(snapshot), since);
    for _ in 0..=port.below(3) {
        let keys = Vec::from_iter((0..=port.below(4)).map(|_| port.key(port.any_key_index())));
        drop(attempt.get_many(&keys).await);
        drop(attempt.read(port.any_range(8).into(), port.below(4) as usize, port.below(2) == 0).await);
    }
}

/// Sends one attempt of a batch that writes a row, and mutates a counter of the same shard if there is one.
pub(crate) async fn write_mutating_batch(port: Arc<dyn ClientPort>) {
    let mut changes = port.any_changes();
    let map = port.routing_table().map();
    let shard = map.locate(changes[0].span().start()).expect("the map covers every key");
    let count = port.checkers().keys;
    let counter = (7..count).step_by(8).map(|at| port.key(at)).find(|key| shard.range.contains(key));
    changes.truncate(1);
    changes.extend(counter.map(|key| Change::Mutate(key, vec![port.any_mutation()])));

    let writer = port.checkers().committed.begin(Vec::new(), &mut changes);
    let mut batch = WriteBatch::new();
    for change in changes {
        match change {
            Change::Put(key, value) => batch.put(key.to_bytes(), value.to_bytes()),
            Change::Mutate(key, mutations) => batch.mutate(key.to_bytes(), mutations[0].clone()),
            _ => unreachable!("the batch has no other changes"),
        };
    }
    let command =
        floe_shard::encode(&batch, shard.epoch.range).expect("the command is within the size limits");
    match port.send(Op::Write { shard: shard.shard, command }, port.now() + SEC).await {
        Response::Written { .. } => port.checkers().committed.on_outcome(writer, true),
        Response::Rejected(_) => port.checkers().committed.on_outcome(writer, false),
        _ => {}
    }
}

/// Deletes overlapping ranges just above a key, up to as many as are allowed and one more. Meanwhile the operator may
/// split the shard there, at a key of any length. The transaction is then repeated until the split has happened.
pub(crate) async fn delete_many_ranges(port: Arc<dyn ClientPort>) {
    let key = port.key(port.any_key_index());
    let above = |suffix: &[u8]| SmallBytes::from(&[&key[..], suffix].concat()[..]);
    let range = |number: u16| {
        let [high, low] = number.to_be_bytes();
        Change::DeleteRange(above(&[0, high, low]), above(&[u8::MAX, high, low]))
    };
    let mut changes = Vec::from_iter(port.any_changes().into_iter().take(1));
    let is_extreme = port.below(2) == 0;
    let covering_range = Span::Range(key.clone(), above(&[u8::MAX; 2])).to_range();
    if !port.checkers().foreign_keys.iter().any(|key| covering_range.contains(key)) {
        changes.extend((0..any_size(&port, RANGE_DELETES_MAX, is_extreme) as u16).map(range));
    }
    let boundary = above(&vec![b'~'; any_size(&port, KEY_BYTES_MAX - key.len(), is_extreme)]).to_bytes();
    let splits = port.below(4) > 0;
    if splits {
        port.suggest_split(boundary.clone());
    }
    let commits_max = if splits { COMMITS_MAX } else { 1 };
    for _ in 0..commits_max {
        let is_committed = Attempt::begin(&port).commit(changes.clone()).await.is_ok();
        if !is_committed
            || port
                .routing_table()
                .map()
                .locate(&boundary)
                .is_some_and(|descriptor| descriptor.range.start == boundary)
        {
            break;
        }
    }
}
