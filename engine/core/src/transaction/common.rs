//! Helpers that both clients and coordinators use: for the ranges and views of a snapshot, for waiting, and for
//! stamping a command.

use crate::op::{HeldView, HolderRequest, Op, Outcome, Response};
use crate::routing::port::{BACKGROUND_TIMEOUT_NS, MS, Port};
use bytes::Bytes;
use floe_raft::Nanos;
use floe_shard::{CommandHead, KEY_BYTES_MAX, KeyRange, NodeId, Rejection, Stamp};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::Poll;

/// The maximum number of ranges in one snapshot.
pub(super) const RANGES_MAX: usize = 256;
/// The maximum number of checkpoints that one request drops, so that it fits in a frame.
const DROPPED_MAX: usize = 1 << 17;
/// A timer cannot be cancelled, so a waiting call sets short ones until its deadline.
const TIMER_NS_MAX: Nanos = 250 * MS;

/// Why the ranges of a snapshot are invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum RangesError {
    #[error("a key of {0} bytes; at most {KEY_BYTES_MAX}")]
    KeyTooLong(usize),
    #[error("a snapshot of {0} ranges; at most {RANGES_MAX}")]
    TooMany(usize),
}

/// Sorts the ranges, drops empty ones, and merges those that overlap or touch.
pub(super) fn merged(mut ranges: Vec<KeyRange>) -> Vec<KeyRange> {
    ranges.retain(|range| range.end.is_empty() || range.start < range.end);
    ranges.sort_by(|one, other| one.start.cmp(&other.start));
    ranges.dedup_by(|next, last| {
        let touches = last.end.is_empty() || next.start <= last.end;
        if touches && !last.covers(next) {
            last.end = next.end.clone();
        }
        touches
    });
    ranges
}

/// Like [`merged`], for the ranges of a snapshot.
///
/// # Errors
/// There are too many ranges, or a bound is too long.
pub(super) fn normalized(ranges: Vec<KeyRange>) -> Result<Vec<KeyRange>, RangesError> {
    let ranges = merged(ranges);
    let longest = ranges.iter().map(|range| range.start.len().max(range.end.len())).max().unwrap_or(0);
    if longest > KEY_BYTES_MAX + 1 {
        return Err(RangesError::KeyTooLong(longest));
    }
    if ranges.len() > RANGES_MAX {
        return Err(RangesError::TooMany(ranges.len()));
    }
    Ok(ranges)
}

/// Tells the nodes to release views, without waiting. If a request is lost, the views expire.
pub(super) fn release_views(port: &dyn Port, snapshot: u128, views: &[HeldView], are_checkpoints: bool) {
    for (node, numbers) in by_node(views) {
        let send = |request| drop(port.send(Op::Holder(node, request), port.now() + BACKGROUND_TIMEOUT_NS));
        if are_checkpoints {
            for numbers in numbers.chunks(DROPPED_MAX) {
                send(HolderRequest::DropCheckpoints(snapshot, Some(numbers.to_vec())));
            }
        } else {
            send(HolderRequest::Release(snapshot));
        }
    }
}

/// Groups the view numbers by the node that holds them.
pub(super) fn by_node(views: &[HeldView]) -> BTreeMap<NodeId, Vec<u64>> {
    let mut by_node = BTreeMap::<_, Vec<_>>::new();
    for view in views {
        by_node.entry(NodeId(view.node)).or_default().push(view.number);
    }
    by_node
}

/// Waits for a future, or fails at the deadline.
pub(super) async fn wait_until<T>(
    port: &dyn Port,
    deadline: Nanos,
    future: impl Future<Output = T>,
) -> Outcome<T> {
    let mut future = pin!(future);
    let mut timer = None;
    poll_fn(|context| {
        if let Poll::Ready(output) = future.as_mut().poll(context) {
            return Poll::Ready(Ok(output));
        }
        loop {
            let left_ns = deadline.saturating_sub(port.now());
            if left_ns == 0 {
                return Poll::Ready(Err(Response::Rejected(Rejection::DeadlinePassed)));
            }
            match Pin::new(timer.get_or_insert_with(|| port.sleep(left_ns.min(TIMER_NS_MAX)))).poll(context) {
                Poll::Pending => return Poll::Pending,
                Poll::Ready(Response::Done) => timer = None,
                Poll::Ready(failure) => return Poll::Ready(Err(failure)),
            }
        }
    })
    .await
}

/// Adds an exactly-once stamp to a plain command.
pub(super) fn stamped(command: &[u8], stamp: Option<Stamp>) -> Bytes {
    let (head, payload) = CommandHead::split(command).expect("the command was just encoded");
    CommandHead { stamp, ..head }.join(payload)
}
