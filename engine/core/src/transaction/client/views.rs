//! [`Views`] is the client's handle on a cross-shard snapshot. It finds the view that contains a key, renews the
//! snapshot in the background, and releases it when dropped.
//!
//! Each view stays on the node that took it, so reads go to that node even if the shard has since split, moved or
//! changed its leader.
//!
//! A get is read on the caller's thread if this process holds the view and the row is cached. Otherwise it is sent as a
//! scan of one key, which the node recognizes and serves like a plain get (`views/unlocked_reads.rs`). As for plain
//! gets, many such requests are in flight, so they share frames and system calls.

use super::Caller;
use super::snapshot_request::RENEW_NS;
use crate::error::{ReadError, read_failure};
use crate::key_text::escape;
use crate::op::{HeldView, HolderRequest, Op, Response};
use crate::routing::port::{NO_ROOM, NoRoomBackoff, Port};
use crate::routing::routing_table::Position;
use crate::routing::slot::Wait;
use crate::routing::task::{Promise, spawn};
use crate::transaction::common::{by_node, normalized, release_views};
use crate::views::PAGE_BYTES_MAX;
use floe_os::environment::len_limit;
use floe_raft::Nanos;
use floe_shard::transaction::{Page, Reads, SmallBytes, Span};
use floe_shard::{
    Consistency, Descriptor, Epoch, KeyRange, NodeId, Query, QueryResult, Rejection, Rest, ShardId,
    UnknownReason, ViewId,
};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::fmt;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};

/// The number of gets that a call has in flight before it knows the size of its values, and afterwards.
const FIRST_GETS_MAX: usize = 64;
const GETS_MAX: usize = 256;
/// Fewer gets are sent if their responses are expected to exceed this size together.
const GET_BYTES_MAX: usize = 8 << 20;

/// The views of a snapshot, and the nodes that hold them.
pub struct Views {
    pub ranges: Vec<KeyRange>,
    /// Sorted by key.
    held: Vec<HeldView>,
    /// The snapshot's id, and the port for renewing and releasing it. `None` for a backup, which manages its
    /// checkpoints itself.
    lease: Option<(u128, Arc<dyn Port>)>,
    /// A read has found one of the views gone.
    is_gone: AtomicBool,
    is_released: AtomicBool,
}

impl Caller {
    /// Takes a snapshot.
    pub async fn snapshot(self, ranges: Vec<KeyRange>) -> Result<Arc<Views>, ReadError> {
        let ranges = normalized(ranges).map_err(|error| ReadError::Refused(error.to_string()))?;
        let deadline = self.deadline();
        self.snapshot_by(ranges, deadline).await
    }

    /// Like [`Caller::snapshot`], but sends the ranges as they are, without merging those that touch.
    pub(super) async fn snapshot_by(
        self,
        ranges: Vec<KeyRange>,
        deadline: Nanos,
    ) -> Result<Arc<Views>, ReadError> {
        // A task receives the response, so that the views are released even if this future has been dropped by then.
        let taken = Arc::new(Promise::default());
        let result = Arc::clone(&taken);
        spawn(async move { result.fulfill(Mutex::new(Some(self.take_snapshot(ranges, deadline).await))) });
        taken.wait().await.lock().take().expect("only this future takes the result")
    }

    async fn take_snapshot(self, spans: Vec<KeyRange>, deadline: Nanos) -> Result<Arc<Views>, ReadError> {
        let ranges = normalized(spans.clone()).map_err(|error| ReadError::Refused(error.to_string()))?;
        let (id, held) = self.request_snapshot(spans, None, deadline).await.map_err(read_failure)?;
        let views = Views::new(ranges, held, Some((id, self.port)));
        spawn(renew(Arc::downgrade(&views)));
        Ok(views)
    }
}

/// Renews the snapshot until it is dropped. The task keeps neither the snapshot nor the client alive.
async fn renew(views: Weak<Views>) {
    while let Some(pause) = views.upgrade().and_then(|views| views.sleep_until_renewal()) {
        if pause.await != Response::Done {
            return;
        }
        let Some(views) = views.upgrade() else { return };
        views.send_renewals();
    }
}

impl Views {
    fn new(ranges: Vec<KeyRange>, held: Vec<HeldView>, lease: Option<(u128, Arc<dyn Port>)>) -> Arc<Self> {
        Arc::new(Self { ranges, held, lease, is_gone: false.into(), is_released: false.into() })
    }

    pub(super) fn port(&self) -> Option<&dyn Port> {
        self.lease.as_ref().map(|(_, port)| &**port)
    }

    /// The shards, each with the log index of its view.
    pub(super) fn shard_states(&self) -> Vec<(u64, u64)> {
        self.held.iter().map(|view| (view.shard, view.index)).collect()
    }

    /// Records that a read has found one of the views gone, so that the snapshot is no longer shared.
    pub fn on_view_gone(&self) {
        self.is_gone.store(true, Relaxed);
    }

    pub(super) fn is_gone(&self) -> bool {
        self.is_gone.load(Relaxed)
    }

    /// Releases the views without waiting for the last handle to be dropped.
    pub(super) fn release(&self) {
        if let Some((id, port)) = &self.lease
            && !self.is_released.swap(true, Relaxed)
        {
            release_views(&**port, *id, &self.held, false);
        }
    }

    fn sleep_until_renewal(&self) -> Option<Wait> {
        if self.is_released.load(Relaxed) { None } else { Some(self.port()?.sleep(RENEW_NS)) }
    }

    fn send_renewals(&self) {
        let Some((id, port)) = &self.lease else { return };
        for node in by_node(&self.held).into_keys() {
            port.send(Op::Holder(node, HolderRequest::Renew(*id)), port.now() + RENEW_NS);
        }
    }

    pub fn of_checkpoint(checkpoint: HeldView) -> Arc<Self> {
        Self::new(vec![checkpoint.span.to_range()], vec![checkpoint], None)
    }

    /// Returns the part of a span that a read covers before it leaves the snapshot, or `None` if it starts outside.
    pub(super) fn leading_part(&self, span: &Span, reverse: bool) -> Option<Span> {
        let start = Position::of(span, reverse);
        let range = self.ranges.iter().find(|range| start.is_within(range))?;
        if span.is_within(range) { Some(span.clone()) } else { span.clip(range).map(Span::from) }
    }

    /// Returns the view in which a scan of this range starts.
    fn first_held(&self, range: &KeyRange, reverse: bool) -> Result<&HeldView, ReadError> {
        if !self.ranges.iter().any(|own| own.covers(range)) {
            let start = escape(&range.start);
            let end = escape(&range.end);
            return Err(ReadError::Refused(format!(
                "the keys \"{start}\"..\"{end}\" are outside the snapshot's ranges"
            )));
        }
        let preceding = self.held.partition_point(|view| {
            if reverse {
                range.end.is_empty() || view.span.start() < &range.end[..]
            } else {
                view.span.start() <= &range.start[..]
            }
        });
        self.held[..preceding].last().ok_or(ReadError::from_unknown(UnknownReason::BadAnswer))
    }

    /// Returns the shard and the view in which a scan of this range starts.
    pub fn first_view_of(&self, range: &KeyRange, reverse: bool) -> Result<(Descriptor, ViewId), ReadError> {
        let view = self.first_held(range, reverse)?;
        // A view stays readable whatever happens to its shard, so the epoch and the members are placeholders.
        let descriptor = Descriptor {
            shard: ShardId(view.shard),
            range: view.span.to_range(),
            epoch: Epoch { range: 1, membership: 1 },
            replicas: Arc::default(),
            next_replica_id: 0,
            feature_level: 0,
        };
        Ok((descriptor, id_of(view)))
    }

    /// Reads one key, or the first page of a range. `options` supplies the limit, the direction and the keys-only flag.
    pub(super) async fn page(
        &self,
        port: &dyn Port,
        span: &Span,
        options: &Reads,
        deadline: Nanos,
    ) -> Result<Page, ReadError> {
        let view = self.first_held(&span.to_range(), options.reverse)?;
        let requested =
            span.clip(&view.span.to_range()).ok_or(ReadError::from_unknown(UnknownReason::BadAnswer))?;
        let send = || port.send(request_for(view, requested.clone(), options), deadline);
        let response = port.resend_while_full(send(), deadline, send).await;
        let covered = if let Span::Key(_) = span { span.clone() } else { requested.into() };
        self.page_of(response, covered, options.reverse)
    }

    fn page_of(&self, response: Response, covered: Span, reverse: bool) -> Result<Page, ReadError> {
        match response {
            Response::Rows { rows, rest } => {
                Ok(Page::new(covered, reverse, QueryResult::Rows(rows, rest != Rest::Nothing)))
            }
            Response::Rejected(Rejection::ViewGone) => {
                self.on_view_gone();
                Err(ReadError::SnapshotGone)
            }
            other => Err(read_failure(other)),
        }
    }

    /// Reads many keys, and returns their values in the order of the keys.
    pub async fn get_many(
        &self,
        port: &dyn Port,
        keys: &[SmallBytes],
        deadline: Nanos,
    ) -> Result<Vec<Option<SmallBytes>>, ReadError> {
        let mut values = vec![None; keys.len()];
        let take = |at: usize, mut page: Page| values[at] = page.rows.pop().map(|(.., value)| value);
        self.read_keys(port, keys, deadline, take).await?;
        Ok(values)
    }

    /// Reads many keys, and passes each page to `take` with the position of its key.
    pub(super) async fn read_keys(
        &self,
        port: &dyn Port,
        keys: &[SmallBytes],
        deadline: Nanos,
        mut take: impl FnMut(usize, Page),
    ) -> Result<(), ReadError> {
        let mut unsent = 0..keys.len();
        let mut rejected = Vec::new();
        let mut in_flight = VecDeque::new();
        let mut window = len_limit(FIRST_GETS_MAX);
        let mut backoff = NoRoomBackoff::default();
        loop {
            while in_flight.len() < window
                && let Some(at) = rejected.pop().or_else(|| unsent.next())
            {
                let key = Span::Key(keys[at].clone());
                let range = key.to_range();
                let view = self.first_held(&range, false)?;
                if let Some(row) = port.get_from_snapshot(id_of(view), &keys[at]) {
                    take(at, Page::new(key, false, QueryResult::Value(row)));
                } else {
                    in_flight
                        .push_back((at, port.send(request_for(view, range, &Reads::default()), deadline)));
                }
            }

            let Some((at, sent)) = in_flight.pop_front() else { return Ok(()) };
            match sent.await {
                // A node rejects reads while large responses pile up, and those may be this call's own.
                Response::Rejected(Rejection::Busy(_)) if !in_flight.is_empty() || window > 1 => {
                    rejected.push(at);
                    window = window.div_ceil(2);
                }
                response if response == NO_ROOM => {
                    rejected.push(at);
                    backoff.wait(port, deadline).await.map_err(read_failure)?;
                }
                response => {
                    // The read either fails here or makes progress, so its backoff starts again.
                    let response = std::mem::take(&mut backoff).explain(response);
                    let fitting = GET_BYTES_MAX / response.row_bytes().max(1);
                    window = (window + 1).min(fitting).clamp(1, len_limit(GETS_MAX));
                    take(at, self.page_of(response, Span::Key(keys[at].clone()), false)?);
                }
            }
        }
    }
}

fn id_of(view: &HeldView) -> ViewId {
    ViewId { node: NodeId(view.node), number: view.number }
}

/// Builds the request for the first page of a range within a view.
fn request_for(view: &HeldView, KeyRange { start, end }: KeyRange, options: &Reads) -> Op {
    let Reads { limit, reverse, is_keys_only, .. } = *options;
    // An odd size requests resume markers, which let a page end early in a long run of deleted rows.
    let bytes_max = (PAGE_BYTES_MAX - 1) | 1;
    let mut query = Query::Scan { start, end, limit, bytes_max, reverse, view: Some(id_of(view)) };
    if is_keys_only {
        query.set_keys_only();
    }
    let consistency = Consistency::Linearizable;
    Op::Read { shard: ShardId(view.shard), range_epoch: 1, query, consistency }
}

impl Drop for Views {
    fn drop(&mut self) {
        self.release();
    }
}

impl fmt::Debug for Views {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.ranges.fmt(f)
    }
}
