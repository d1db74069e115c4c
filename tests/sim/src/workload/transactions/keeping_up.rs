//! Checks the guarantees for a watch consumer that keeps up. This runs after healing, because during faults a delay
//! would explain any gap.
//!
//! - A large write arrives as a change rather than as a gap, however full the buffers are.
//! - An idle consumer's cursor follows the shard's version, which a leadership transfer raises without any write.
//!   Otherwise a replica that has restarted since then would have to report a gap to it.

use super::ClientPort;
use super::consumers::next_before;
use crate::checker::Violation;
use crate::checker::mirrors::lowest_version;
use crate::cluster::Cluster;
use crate::world::clock::SEC;
use bytes::Bytes;
use floe_core::op::Op;
use floe_core::routing::port::Port;
use floe_core::routing::routing_table::Position;
use floe_core::watch::{Event, WatchStream};
use floe_raft::Nanos;
use floe_shard::transaction::Span;
use floe_shard::{Descriptor, KeyRange, WriteBatch};
use std::pin::pin;
use std::sync::Arc;

/// Larger than the smallest budget that a plan gives the change buffers.
const LARGE_BYTES: usize = 12 << 10;
/// Long enough for a poll to end and for the consumer's retries, but much shorter than a poll parks in a quiet
/// shard.
const NOTIFIED_WITHIN_NS: Nanos = 4 * SEC;

impl Cluster {
    /// Runs the checks of this module. Nothing else may write meanwhile.
    pub(super) fn require_no_gaps(&mut self) -> Result<(), Violation> {
        self.spawn_operation(|port| async { _ = keep_up(port).await }, |_| {});
        self.require_no_locks()
    }
}

/// A stream on one key.
struct Consumer {
    port: Arc<dyn ClientPort>,
    range: KeyRange,
    stream: WatchStream,
}

impl Consumer {
    /// Opens a stream and waits until it has caught up. Returns `None` if it does not, as when the node does not
    /// serve watches.
    async fn catch_up(port: &Arc<dyn ClientPort>, key: &Bytes) -> Option<Self> {
        let range = Span::Key(key.into()).to_range();
        let mut stream = port.caller().watch(Some(range.clone())).changes_only().stream();
        let mut end = pin!(port.sleep(2 * SEC));
        while next_before(&mut stream, end.as_mut()).await? != Ok(Event::CaughtUp) {}
        Some(Self { port: port.clone(), range, stream })
    }

    fn version(&self) -> u64 {
        lowest_version(&self.stream.cursor().to_string(), &self.range).unwrap_or(0)
    }

    /// Consumes events for a while, and checks any gaps. Returns `None` if the stream has ended.
    async fn follow(&mut self, ns: Nanos) -> Option<()> {
        let mut end = pin!(self.port.sleep(ns));
        let mut version = self.version();
        while let Some(item) = next_before(&mut self.stream, end.as_mut()).await {
            match item {
                Ok(Event::Gap { range })
                    if !self.port.checkers().gap_causes.explain_without_eviction(&range, version) =>
                {
                    let detail = format!("a consumer that keeps up at version {version} loses {range:?}");
                    self.port.checkers().fail("gap without a cause", detail);
                }
                Err(error) if !error.is_retryable() => return None,
                _ => version = self.version(),
            }
        }
        Some(())
    }
}

/// Sends an op to the key's shard, and ignores the outcome.
async fn send(port: &dyn Port, key: &Bytes, op: impl Fn(&Descriptor) -> Op) {
    let deadline = port.now() + SEC;
    port.route(Position::At(key.clone()), deadline, op).await;
}

async fn write(port: &dyn Port, key: &Bytes, batch: &WriteBatch) {
    let encode = |shard: &Descriptor| {
        floe_shard::encode(batch, shard.epoch.range).expect("the command is within the size limits")
    };
    send(port, key, |shard| Op::Write { shard: shard.shard, command: encode(shard) }).await;
}

async fn keep_up(port: Arc<dyn ClientPort>) -> Option<()> {
    let key = super::expiry::keys().next()?;
    let mut consumer = Consumer::catch_up(&port, &key).await?;
    write(&*port, &key, WriteBatch::new().put(key.clone(), vec![7; LARGE_BYTES])).await;
    consumer.follow(SEC).await?;

    send(&*port, &key, |shard| {
        let to = shard.replicas[port.below(shard.replicas.len() as u64) as usize].node;
        Op::TransferLeadership { shard: shard.shard, to }
    })
    .await;
    let current = Consumer::catch_up(&port, &key).await?.version();
    consumer.follow(NOTIFIED_WITHIN_NS).await?;
    if consumer.version() < current {
        let detail = format!(
            "an idle consumer stays at version {}, and its shard is at {current}",
            consumer.version()
        );
        port.checkers().fail("idle cursor advances", detail);
    }
    // The row is older than its TTL by now, so this is not mistaken for an early expiry.
    write(&*port, &key, WriteBatch::new().delete(key.clone())).await;
    Some(())
}
