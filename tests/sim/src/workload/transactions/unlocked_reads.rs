//! A reader that races with a commit while its rows are old enough to be read from views, without a lock. Random
//! operations write the few keys too often for that.

use super::ClientPort;
use super::races::{any_keys, commit};
use super::workload::Attempt;
use crate::world::clock::{MS, SEC};
use floe_shard::transaction::SmallBytes;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

/// Reads one key before a commit on two keys, and the other one after it. The first response may be taken last, as if
/// it had been overtaken. In between, the reader may pause for long enough that clock drift matters.
pub(crate) async fn race(port: Arc<dyn ClientPort>) {
    let keys = any_keys(&port);
    publish_notes(&port, &keys).await;
    let attempt = Attempt::begin(&port);
    let mut first_read = pin!(attempt.get_many(&keys[..1]));
    let is_overtaken = if port.below(3) == 0 {
        matches!(first_read.as_mut().poll(&mut Context::from_waker(Waker::noop())), Poll::Pending)
    } else {
        drop(first_read.as_mut().await);
        false
    };

    commit(port.clone(), keys.clone()).await;
    publish_notes(&port, &keys).await;
    let pause_ns = if port.below(3) == 0 { 0 } else { port.below(4 * SEC) };
    port.sleep(pause_ns).await;
    drop(attempt.get_many(&keys[1..]).await);
    if is_overtaken {
        drop(first_read.await);
    }
}

/// Makes the leaders of these keys keep a history, and publish views whose notes cover the current rows.
async fn publish_notes(port: &Arc<dyn ClientPort>, keys: &[SmallBytes]) {
    drop(Attempt::begin(port).get_many(keys).await);
    port.sleep(60 * MS).await;
    drop(Attempt::begin(port).get_many(keys).await);
}
