//! Readers that race with a commit on their keys, in interleavings that random operations rarely produce.

use super::ClientPort;
use super::unlocked_reads;
use super::workload::{Attempt, start};
use crate::world::clock::MS;
use floe_raft::Nanos;
use floe_shard::KeyRange;
use floe_shard::transaction::{Change, SmallBytes, Span};
use std::sync::Arc;

pub(super) async fn any(port: Arc<dyn ClientPort>) {
    if port.below(3) == 0 {
        return absent_row_comes_and_goes(port).await;
    }
    match port.below(5) {
        0 => snapshots_around_commit(port).await,
        1 => commit_during_validation(port).await,
        2 => unlocked_reads::race(port).await,
        _ => reads_around_commit(port, 20 * MS).await,
    }
}

/// Runs the races while nobody else writes, so that rows get old enough for clock drift to matter.
pub(super) async fn run_without_other_writers(port: Arc<dyn ClientPort>) {
    for pause_ns in [20 * MS, 20 * MS, 2_000 * MS] {
        reads_around_commit(port.clone(), pause_ns).await;
    }
    commit_during_validation(port.clone()).await;
    unlocked_reads::race(port.clone()).await;
    for _ in 0..12 {
        commit_during_page(port.clone()).await;
    }
}

/// Draws keys that are not counters.
pub(super) fn any_keys<const N: usize>(port: &Arc<dyn ClientPort>) -> [SmallBytes; N] {
    [(); N].map(|()| port.key(port.any_key_index() & !1))
}

/// Puts the first key, and puts or deletes the second.
pub(super) async fn commit(port: Arc<dyn ClientPort>, [first, second]: [SmallBytes; 2]) {
    let second = if first != second && port.below(3) == 0 {
        Change::Delete(second)
    } else {
        Change::Put(second, "".into())
    };
    drop(Attempt::begin(&port).commit(vec![Change::Put(first, "".into()), second]).await);
}

/// Reads one key at about the time of a commit, and the other one after it.
async fn reads_around_commit(port: Arc<dyn ClientPort>, pause_ns_max: Nanos) {
    let keys = any_keys(&port);
    let attempt = Attempt::begin(&port.sibling(port.below(2) * 60 * MS));
    // This first read makes the leaders start to keep a history of writes.
    drop(Attempt::begin(&port).get_many(&keys).await);
    let committed = start(commit(port.clone(), keys.clone()));
    port.sleep(port.below(MS << port.below(5))).await;
    drop(attempt.get_many(&keys[..1]).await);
    committed.await;
    port.sleep(port.below(pause_ns_max)).await;
    drop(attempt.get_many(&keys[1..]).await);
}

/// Lets a commit be applied while a job reads the page with one of its keys, and reads the other key afterwards.
async fn commit_during_page(port: Arc<dyn ClientPort>) {
    let keys = any_keys(&port);
    let attempt = Attempt::begin(&port);
    let committed = start(commit(port.clone(), keys.clone()));
    port.sleep(port.below((MS / 4) << port.below(5))).await;
    drop(attempt.read(Span::Range(keys[0].clone(), keys[0].successor().successor()), 0, false).await);
    committed.await;
    drop(attempt.get_many(&keys[1..]).await);
}

/// Reads a freshly written row, which forces a validation round. A commit and another read may come before that
/// round's response.
async fn commit_during_validation(port: Arc<dyn ClientPort>) {
    let [first, new, last] = any_keys(&port);
    let attempt = Attempt::begin(&port.sibling(80 * MS));
    drop(attempt.get_many(std::slice::from_ref(&first)).await);
    commit(port.clone(), [new.clone(), new.clone()]).await;
    let other = attempt.clone();
    let validated = start(async move { drop(other.get_many(&[new]).await) });
    port.sleep(5 * MS).await;
    commit(port, [first, last.clone()]).await;
    drop(attempt.get_many(&[last]).await);
    validated.await;
}

/// Reads an absent row, and then a row that exists only while the first one does too. The first is gone again by the
/// time it is read a second time.
async fn absent_row_comes_and_goes(port: Arc<dyn ClientPort>) {
    let [absent, other, third] = any_keys(&port);
    if absent == other || absent == third {
        return;
    }
    let write = |changes| {
        let attempt = Attempt::begin(&port);
        async move { drop(attempt.commit(changes).await) }
    };
    let put = |key: &SmallBytes| Change::Put(key.clone(), "".into());
    write(vec![put(&third), Change::Delete(absent.clone())]).await;
    let attempt = Attempt::begin(&port.sibling(80 * MS));
    drop(attempt.get_many(std::slice::from_ref(&absent)).await);
    write(vec![put(&absent), put(&other)]).await;
    let key = other.clone();
    let read = start(async move { drop(attempt.get_many(&[key]).await) });
    port.sleep(port.below(40 * MS)).await;
    write(vec![put(&other), Change::Delete(absent)]).await;
    read.await;
}

/// Takes one snapshot before a commit and two after it. The node may still be busy with the first when the others
/// arrive.
async fn snapshots_around_commit(port: Arc<dyn ClientPort>) {
    let snapshot = |port: Arc<dyn ClientPort>| start(async move { port.snapshot(KeyRange::all()).await });
    let first = snapshot(port.clone());
    let [key] = any_keys(&port);
    port.sleep(port.below(20 * MS)).await;
    commit(port.clone(), [key.clone(), key]).await;
    for taken in [first, snapshot(port.clone()), snapshot(port)] {
        taken.await;
    }
}
