//! [`Views`] is the client's handle on a cross-shard snapshot. It finds the view that contains a key, renews the
//! snapshot in the background, and releases it when dropped.
//!
//! Each view stays on the node that took it, so reads go to that node even if the shard has since split, moved or
//! changed its leader.

use super::Caller;
use crate::error::{ReadError, read_failure};
use crate::key_text::escape;
use crate::op::{HeldView, HolderRequest, Op, Reply};
use crate::routing::port::Port;
use crate::routing::slot::Wait;
use crate::routing::task::{Promise, spawn};
use crate::transaction::common::{by_node, normalized, release_views};
use crate::views::PAGE_BYTES_MAX;
use crate::views::held_views::HELD_NS_MAX;
use floe_os::environment::len_limit;
use floe_raft::Nanos;
use floe_shard::transaction::{Page, Reads, SmallBytes, Span};
use floe_shard::{
    Consistency, Descriptor, Epoch, KeyRange, NodeId, Query, QueryResult, Rest, ShardId, UnknownReason,
    ViewId,
};
use parking_lot::Mutex;
use std::fmt;
use std::sync::{Arc, Weak};

/// The renewal interval. It is short enough that several renewals in a row may be lost.
const RENEW_NS: Nanos = HELD_NS_MAX / 6;
/// The maximum number of gets in flight.
const GETS_MAX: usize = 64;

/// The views of a snapshot, and the nodes that hold them.
pub struct Views {
    pub ranges: Vec<KeyRange>,
    /// Sorted by key.
    held: Vec<HeldView>,
    /// The snapshot's id, and the port for renewing and releasing it. `None` for a backup, which manages its
    /// checkpoints itself.
    lease: Option<(u128, Arc<dyn Port>)>,
}

impl Caller {
    /// Takes a snapshot.
    pub async fn snapshot(self, ranges: Vec<KeyRange>) -> Result<Arc<Views>, ReadError> {
        // A task receives the response, so that the views are released even if this future has been dropped by then.
        let taken = Arc::new(Promise::default());
        let result = Arc::clone(&taken);
        spawn(async move { result.fulfill(Mutex::new(Some(self.take_snapshot(ranges).await))) });
        taken.wait().await.lock().take().expect("only this future takes the result")
    }

    async fn take_snapshot(self, ranges: Vec<KeyRange>) -> Result<Arc<Views>, ReadError> {
        let ranges = normalized(ranges).map_err(|error| ReadError::Refused(error.to_string()))?;
        let request = Op::Snapshot { spans: ranges.iter().cloned().map(Span::from).collect(), backup: None };
        let (id, held) = match self.send_with_retries(&request, self.deadline()).await {
            Ok(Reply::Snapshot(snapshot)) => *snapshot,
            other => return Err(read_failure(other.err().unwrap_or(Reply::MISMATCHED))),
        };
        let views = Arc::new(Views { ranges, held, lease: Some((id, self.port)) });
        spawn(renew(Arc::downgrade(&views)));
        Ok(views)
    }
}

/// Renews the snapshot until it is dropped. The task keeps neither the snapshot nor the client alive.
async fn renew(views: Weak<Views>) {
    while let Some(pause) = views.upgrade().and_then(|views| views.sleep_until_renewal()) {
        if pause.await != Reply::Done {
            return;
        }
        let Some(views) = views.upgrade() else { return };
        views.send_renewals();
    }
}

impl Views {
    fn sleep_until_renewal(&self) -> Option<Wait> {
        let (_, port) = self.lease.as_ref()?;
        Some(port.sleep(RENEW_NS))
    }

    fn send_renewals(&self) {
        let Some((id, port)) = &self.lease else { return };
        for node in by_node(&self.held).into_keys() {
            port.send(Op::Holder(node, HolderRequest::Renew(*id)), port.now() + RENEW_NS);
        }
    }

    pub fn of_checkpoint(checkpoint: HeldView) -> Arc<Self> {
        Arc::new(Self { ranges: vec![checkpoint.span.to_range()], held: vec![checkpoint], lease: None })
    }

    /// Returns the shard and the view in which a scan of this range starts.
    pub fn first_view_of(&self, range: &KeyRange, reverse: bool) -> Result<(Descriptor, ViewId), ReadError> {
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
        let view = self.held[..preceding].last().ok_or(ReadError::from_unknown(UnknownReason::BadAnswer))?;
        // A view stays readable whatever happens to its shard, so the epoch and the members are placeholders.
        let descriptor = Descriptor {
            shard: ShardId(view.shard),
            range: view.span.to_range(),
            epoch: Epoch { range: 1, membership: 1 },
            replicas: Arc::default(),
            next_replica_id: 0,
            feature_level: 0,
        };
        Ok((descriptor, ViewId { node: NodeId(view.node), number: view.number }))
    }

    /// Requests one key, or the first page of a range. `options` supplies the limit, the direction and the keys-only
    /// flag.
    pub(super) fn page(
        &self,
        port: &dyn Port,
        span: &Span,
        options: &Reads,
        deadline: Nanos,
    ) -> Result<impl Future<Output = Result<Page, ReadError>> + use<>, ReadError> {
        let Reads { limit, reverse, is_keys_only, .. } = *options;
        let (Descriptor { shard, range, .. }, view) = self.first_view_of(&span.to_range(), reverse)?;
        let requested = span.clip(&range).ok_or(ReadError::from_unknown(UnknownReason::BadAnswer))?;
        let KeyRange { start, end } = requested.clone();
        // An odd size requests resume markers, which let a page end early in a long run of deleted rows.
        let mut query =
            Query::Scan { start, end, limit, bytes_max: (PAGE_BYTES_MAX - 1) | 1, reverse, view: Some(view) };
        if is_keys_only {
            query.set_keys_only();
        }
        let consistency = Consistency::Linearizable;
        let reply = port.send(Op::Read { shard, range_epoch: 1, query, consistency, is_keys_only }, deadline);
        Ok(async move {
            match reply.await {
                Reply::Rows { rows, rest } => {
                    Ok(Page::new(requested.into(), reverse, QueryResult::Rows(rows, rest != Rest::Nothing)))
                }
                other => Err(read_failure(other)),
            }
        })
    }

    /// Reads many keys, and returns their values in the order of the keys.
    pub async fn get_many(
        &self,
        port: &dyn Port,
        keys: &[SmallBytes],
        deadline: Nanos,
    ) -> Result<Vec<Option<SmallBytes>>, ReadError> {
        let mut values = Vec::with_capacity(keys.len());
        let mut window = len_limit(GETS_MAX);
        while values.len() < keys.len() {
            let request_key =
                |key: &SmallBytes| self.page(port, &Span::Key(key.clone()), &Reads::default(), deadline);
            let pages = Vec::from_iter(keys[values.len()..].iter().take(window).map(request_key));
            let mut is_busy = false;
            for page in pages {
                match page?.await {
                    // The values must stay in order, so all keys from the rejected one on are read again.
                    _ if is_busy => {}
                    // A node rejects reads while large responses pile up, and those may be this call's own.
                    Err(ReadError::Busy(_)) if window > 1 => {
                        is_busy = true;
                        window = window.div_ceil(4);
                    }
                    page => values.push(page?.rows.pop().map(|(.., value)| value)),
                }
            }
        }
        Ok(values)
    }
}

impl Drop for Views {
    fn drop(&mut self) {
        if let Some((id, port)) = &self.lease {
            release_views(&**port, *id, &self.held, false);
        }
    }
}

impl fmt::Debug for Views {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.ranges.fmt(f)
    }
}
