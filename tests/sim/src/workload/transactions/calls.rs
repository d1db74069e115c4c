//! Whole calls of `transact`, which retry their body and queue for contended keys. A call must keep the same ticket
//! across its attempts, and once the faults are over, every call must finish.

use super::ClientPort;
use super::workload::{Attempt, start};
use crate::world::clock::{MS, SEC};
use floe_core::error::TransactError;
use floe_core::routing::port::Port;
use floe_core::transaction::Caller;
use floe_raft::Nanos;
use floe_shard::transaction::{Change, SmallBytes, Span};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};

/// How long a call may take without faults.
const TIMEOUT_NS: Nanos = 20 * SEC;
const NO_WRITER: usize = usize::MAX;

/// What each attempt of a call does, in this order.
#[derive(Clone, Default)]
struct Script {
    for_update: Option<SmallBytes>,
    keys: Vec<SmallBytes>,
    /// A range to scan, with its row limit and whether it is reversed.
    scan: Option<(Span, usize, bool)>,
    pause_ns: Nanos,
    changes: Vec<Change>,
}

impl Script {
    async fn attempt(&self, attempt: Attempt, port: &dyn Port) -> Result<usize, TransactError> {
        if let Some(key) = self.for_update.clone() {
            attempt.get_for_update(key).await?;
        }
        attempt.get_many(&self.keys).await?;
        if let Some((range, limit, reverse)) = self.scan.clone() {
            attempt.read(range, limit, reverse).await?;
        }
        port.sleep(self.pause_ns).await;
        Ok(attempt.write(self.changes.clone()))
    }

    async fn call(&self, port: &Arc<dyn ClientPort>, timeout_ns: Nanos) -> Result<(), TransactError> {
        let port = &port.sibling(0);
        let writer = &AtomicUsize::new(NO_WRITER);
        let end_attempt = |is_applied| match writer.swap(NO_WRITER, Relaxed) {
            NO_WRITER => {}
            last => port.checkers().committed.on_outcome(last, is_applied),
        };
        let body = |transaction| {
            // The body runs again only if the previous attempt did not commit.
            end_attempt(false);
            async move {
                let number = self.attempt(Attempt::of(port, transaction), &**port).await?;
                writer.store(number, Relaxed);
                Ok(())
            }
        };
        let outcome = Caller { timeout_ns, ..port.caller() }.transact(body).await;
        if outcome.as_ref().err().is_none_or(TransactError::is_surely_not_done) {
            end_attempt(outcome.is_ok());
        }
        let tickets = port.state().tickets();
        if tickets.len() > 1 {
            port.checkers()
                .fail("one ticket per call", format!("one call has had several tickets: {tickets:?}"));
        }
        outcome
    }

    /// Repeats the call until it succeeds. It may be rejected, for example by a shard that is moving, but must not
    /// starve.
    async fn retry_until_committed(self, port: Arc<dyn ClientPort>) {
        let until = port.now() + TIMEOUT_NS;
        while let Err(error) = self.call(&port, until.saturating_sub(port.now())).await {
            if port.now() >= until {
                return port
                    .checkers()
                    .fail("starvation", format!("a call on {:?} ends as {error:?}", self.keys));
            }
            port.sleep(50 * MS).await;
        }
    }
}

fn put(key: &SmallBytes) -> Change {
    Change::Put(key.clone(), "".into())
}

/// Runs a random call that reads a key that it also writes, and possibly some others.
pub(crate) async fn any(port: Arc<dyn ClientPort>) {
    let changes = port.any_changes();
    let any_key = || port.key(port.any_key_index());
    let written = SmallBytes::from(changes[0].span().start());
    if port.below(30) == 0 {
        return crash_with_claim(&port, written).await;
    }
    let script = Script {
        for_update: (port.below(4) == 0).then(any_key),
        keys: (0..port.below(3)).map(|_| any_key()).chain([written]).collect(),
        scan: (port.below(2) == 0)
            .then(|| (port.any_range(8).into(), port.below(3) as usize, port.below(2) == 0)),
        pause_ns: port.below(10 * MS),
        changes,
    };
    drop(script.call(&port, [300 * MS, 2 * SEC][port.below(2) as usize]).await);
}

/// Claims a key and then goes silent, as a client that crashes would.
async fn crash_with_claim(port: &Arc<dyn ClientPort>, key: SmallBytes) {
    let port = port.sibling(0);
    let attempt = Attempt::begin(&port);
    drop(attempt.get_for_update(key).await);
    port.state().is_dead.store(true, Relaxed);
}

/// Runs five calls that contend for two keys and write them in both orders. One call is slow, and plain puts to one
/// of the keys continue throughout.
pub(crate) async fn contend_for_two_keys(port: Arc<dyn ClientPort>) {
    let last = port.checkers().keys - 2;
    let keys = [0, last].map(|at| port.key(at));
    let has_ended = Arc::new(AtomicBool::new(false));
    let puts = start({
        let port = port.clone();
        let key = keys[0].clone();
        let has_ended = has_ended.clone();
        async move {
            while !has_ended.load(Relaxed) {
                drop(Attempt::begin(&port).commit(vec![put(&key)]).await);
                port.sleep(40 * MS).await;
            }
        }
    });
    let calls = Vec::from_iter((0..5).map(|at| {
        let changes = vec![put(&keys[at % 2]), put(&keys[1 - at % 2])];
        let pause_ns = if at == 0 { 150 * MS } else { 0 };
        start(
            Script { keys: keys.to_vec(), pause_ns, changes, ..Script::default() }
                .retry_until_committed(port.clone()),
        )
    }));
    for call in calls {
        call.await;
    }
    has_ended.store(true, Relaxed);
    puts.await;
}
