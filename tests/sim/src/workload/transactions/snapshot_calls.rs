//! The calls that are built on snapshots: `read`, `snapshot_all`, and transactions that read a snapshot and write.
//!
//! Each commits writes of its own at the moments that matter, because other clients rarely hit those.

use super::ClientPort;
use super::races::{any_keys, commit};
use super::workload::{Attempt, start};
use crate::world::clock::{MS, SEC, US};
use floe_core::error::{ReadError, TransactError};
use floe_core::transaction::{Caller, ConflictReason, SnapshotCache, Transaction, Views};
use floe_raft::Nanos;
use floe_shard::KeyRange;
use floe_shard::transaction::Span;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};

/// `read` promises that this widening covers all keys.
const LAST_WIDENING: u64 = 3;

/// What the clients of one node share, as the clones of one client would.
#[derive(Default)]
pub(crate) struct SharedClient {
    cache: Arc<SnapshotCache>,
    /// The snapshot that the latest call has got.
    latest: Weak<Views>,
}

pub(super) async fn any(port: Arc<dyn ClientPort>) {
    match port.below(3) {
        0 => read(port).await,
        1 => share(port).await,
        _ => read_and_write(port).await,
    }
}

fn cache_of(port: &Arc<dyn ClientPort>) -> Arc<SnapshotCache> {
    port.checkers().shared_clients.entry(port.node()).or_default().cache.clone()
}

/// Reads a key, some keys or a range.
async fn read_anything(port: &Arc<dyn ClientPort>, attempt: &Attempt) -> Result<(), TransactError> {
    let any_key = || port.key(port.any_key_index());
    match port.below(6) {
        0 => attempt.get_for_update(any_key()).await,
        1 => attempt.get_many(&[any_key(), any_key()]).await,
        2 => attempt.read(Span::Key(any_key()), 0, false).await,
        _ => attempt.read(port.any_range(8).into(), port.below(3) as usize, port.below(2) == 0).await,
    }
}

/// Calls `read` with a closure whose attempts each read other keys.
pub(crate) async fn read(port: Arc<dyn ClientPort>) {
    let reader = port.sibling(0);
    let since = port.moment();
    let ignores_errors = port.below(2) == 0;
    let mut widenings = 0;
    let mut is_on_snapshot = false;
    let body = |transaction: Transaction| {
        let reason = transaction.previous_conflict().map(|conflict| conflict.reason);
        let checkers = &mut *port.checkers();
        is_on_snapshot = reason.is_some();
        checkers.snapshot_calls.attempts_on_snapshots += u64::from(is_on_snapshot);
        if reason == Some(ConflictReason::OutsideSnapshot) {
            widenings += 1;
            checkers.snapshot_calls.widenings += 1;
            checkers.snapshot_calls.widenings_to_all_keys += u64::from(widenings == LAST_WIDENING);
            if widenings > LAST_WIDENING {
                checkers.fail("widening", "a read is outside the snapshot of all keys".into());
            }
        }
        read_attempt(
            port.clone(),
            Attempt::since(&port, transaction, since),
            reason.is_none(),
            ignores_errors,
        )
    };
    let timeout_ns = [300 * MS, 3 * SEC, 3 * SEC][port.below(3) as usize];
    let result = Caller { timeout_ns, ..reader.caller() }.read(&cache_of(&port), body).await;
    match result {
        Ok(ignored) if ignored.contains(&TransactError::Conflict) => {
            port.checkers().fail("widening", "`read` returns the result of a failed attempt".into())
        }
        Ok(ignored) if ignored.is_empty() && is_on_snapshot => {
            port.checkers().snapshot_calls.successes_on_snapshots += 1
        }
        Err(TransactError::Conflict) => port.checkers().fail("no conflict", "`read` has conflicted".into()),
        Ok(_) | Err(_) => {}
    }
    if reader.state().has_queued_freely.load(Relaxed) {
        port.checkers().fail("no claims", "`read` has queued without having tried a snapshot".into());
    }
}

/// Runs one attempt of `read`. Returns the errors that it has ignored.
async fn read_attempt(
    port: Arc<dyn ClientPort>,
    attempt: Attempt,
    is_first: bool,
    ignores_errors: bool,
) -> Result<Vec<TransactError>, TransactError> {
    let mut results = Vec::new();
    if port.below(4) < if is_first { 3 } else { 1 } {
        let keys = any_keys(&port);
        results.push(attempt.get_many(&keys[..1]).await);
        commit(port.clone(), keys.clone()).await;
        results.push(attempt.get_many(&keys[1..]).await);
    } else {
        for _ in 0..=port.below(2) {
            results.push(read_anything(&port, &attempt).await);
        }
    }
    if ignores_errors {
        return Ok(results.into_iter().filter_map(Result::err).collect());
    }
    results.into_iter().try_for_each(|result| result).map(|()| Vec::new())
}

/// Draws an age of zero, or of any order of magnitude up to two seconds.
fn any_age(port: &Arc<dyn ClientPort>) -> Nanos {
    if port.below(3) == 0 { 0 } else { port.below((125 * US) << port.below(15)) }
}

/// Calls `snapshot_all`. Returns the snapshot, and the earliest moment that it may show.
async fn snapshot_all(port: &Arc<dyn ClientPort>, max_age_ns: Nanos) -> Option<(Arc<Views>, usize)> {
    let since = port.checkers().committed.moment_before(max_age_ns);
    let views = port.caller().snapshot_all(&cache_of(port), max_age_ns).await.ok()?;
    let checkers = &mut *port.checkers();
    let latest = &mut checkers.shared_clients.entry(port.node()).or_default().latest;
    let previous = std::mem::replace(latest, Arc::downgrade(&views));
    checkers.snapshot_calls.shared_snapshots += u64::from(previous.ptr_eq(latest));
    Some((views, since))
}

/// Reads all keys from a shared snapshot.
async fn read_shared(port: Arc<dyn ClientPort>, max_age_ns: Nanos) {
    let Some((views, since)) = snapshot_all(&port, max_age_ns).await else { return };
    let attempt = Attempt::since(&port, port.caller().begin_in(views.clone()), 0);
    let read = attempt.read(KeyRange::all().into(), 0, port.below(2) == 0).await;
    port.checkers().committed.on_read("snapshot age", since, &attempt.reads());
    if read == Err(ReadError::SnapshotGone.into())
        && snapshot_all(&port, 2 * SEC).await.is_some_and(|(next, _)| Arc::ptr_eq(&next, &views))
    {
        port.checkers().fail("shared snapshot", "a snapshot is shared although it is gone".into());
    }
}

/// Calls `snapshot_all` before and after a commit. The first call's response may still be on its way when the second
/// begins, and its snapshot is just too old for the third.
pub(crate) async fn share(port: Arc<dyn ClientPort>) {
    let first = start(read_shared(port.sibling(port.below(2) * 60 * MS), any_age(&port)));
    port.sleep(port.below((MS / 4) << port.below(10))).await;
    commit(port.clone(), any_keys(&port)).await;
    let committed_at = port.now();
    let second = start(read_shared(port.clone(), any_age(&port)));
    first.await;
    read_shared(port.clone(), port.below(port.now() - committed_at)).await;
    second.await;
}

/// Reads a snapshot with and without checks, and commits a write. Meanwhile its rows may change and its shards split.
pub(crate) async fn read_and_write(port: Arc<dyn ClientPort>) {
    let Some((views, since)) = snapshot_all(&port, any_age(&port)).await else { return };
    let transaction = port.caller().begin_read_write_in(views);
    let unchecked = Attempt::since(&port, transaction.unchecked(), since);
    let checked = Attempt::since(&port, transaction, since);
    for _ in 0..=port.below(3) {
        if port.below(4) == 0 {
            commit(port.clone(), any_keys(&port)).await;
        }
        let attempt = if port.below(3) == 0 { &unchecked } else { &checked };
        if read_anything(&port, attempt).await == Err(TransactError::Conflict) {
            port.checkers().fail("no conflict", "a read of a snapshot has conflicted".into());
        }
    }
    port.checkers().committed.on_read("opacity", since, &[checked.reads(), unchecked.reads()].concat());

    if port.below(8) == 0 {
        port.suggest_split(port.key(port.any_key_index()).to_bytes());
        port.sleep(port.below(SEC)).await;
    }
    let outcome = checked.commit(port.any_changes()).await;
    let counts = &mut port.checkers().snapshot_calls;
    counts.commits += u64::from(outcome.is_ok());
    counts.conflicts += u64::from(outcome == Err(TransactError::Conflict));
}
