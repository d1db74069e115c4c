//! The list of a snapshot's views, for a snapshot that has too many for one response.
//!
//! The coordinator holds such a list as one more view, and responds with only its address. The client scans it in
//! pages like any other view, through any node, and then releases it. A scan of a range returns a row for each shard
//! that overlaps the range:
//!
//! ```text
//! key     the shard's first key within the scanned range
//! value   shard (8) | log index (8) | node (8) | view number (8) | the end of the shard's range
//! ```
//!
//! The client scans the same ranges that it has asked a snapshot of, so its role allows that.

use crate::op::HeldView;
use crate::routing::port::Port;
use bytes::{Buf, BufMut, Bytes};
use floe_shard::transaction::Span;
use floe_shard::{KeyRange, Query, QueryResult, Row, StateView, Versioned, View};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

/// An upper bound on the size of a view in a frame or a page, without its keys.
const VIEW_BYTES: usize = 64;
/// The memory that a node's lists may use. One list always fits, because it shares its keys with the routing table, and
/// is smaller than that table.
const HELD_BYTES_MAX: usize = 32 << 20;

/// The size of the views in a response.
pub(super) fn size_of_views(views: &[HeldView]) -> usize {
    views.iter().map(|view| VIEW_BYTES + view.span.size()).sum()
}

/// The id under which a snapshot's list is held. It differs from the snapshot's, so that it can be released earlier.
pub(super) fn id_of_list(snapshot: u128) -> u128 {
    !snapshot
}

/// Returns the address of the list if a response has one instead of the views. It is marked by a span that is not a
/// range.
pub(super) fn address_in(response: &[HeldView]) -> Option<&HeldView> {
    response.first().filter(|first| matches!(first.span, Span::Key(_)))
}

/// Decodes a row of a list.
pub(super) fn view_of(Row { key, value: Versioned { mut value, .. } }: Row) -> Option<HeldView> {
    let mut next = || value.try_get_u64_le().ok();
    let [shard, index, node, number] = [next()?, next()?, next()?, next()?];
    let range = KeyRange { start: key, end: value };
    range.contains(&range.start).then(|| HeldView { shard, span: range.into(), index, node, number })
}

fn row_of(view: &HeldView, scan_start: &Bytes) -> Row {
    let KeyRange { start, end } = view.span.to_range();
    let mut value = Vec::new();
    for field in [view.shard, view.index, view.node, view.number] {
        value.put_u64_le(field);
    }
    value.put_slice(&end);
    Row { key: start.max(scan_start.clone()), value: Versioned { version: 1, value: value.into() } }
}

/// Bounds the memory of the lists that a node holds.
#[derive(Default)]
pub(super) struct ViewLists {
    bytes: Arc<AtomicUsize>,
}

impl ViewLists {
    /// Holds a snapshot's views, which are in key order, as a list. Returns its address, or `None` if there is no room.
    pub(super) fn hold(&self, port: &dyn Port, snapshot: u128, views: Arc<[HeldView]>) -> Option<HeldView> {
        // A scan names a shard, although that only selects the core that serves it.
        let shard = views.first()?.shard;
        let bytes = size_of_val(&*views);
        let others = self.bytes.fetch_add(bytes, Relaxed);
        let list = ViewList { views, node_bytes: self.bytes.clone() };
        if others > 0 && others + bytes > HELD_BYTES_MAX {
            return None;
        }
        let held =
            port.hold_view(id_of_list(snapshot), StateView { view: Arc::new(list), range: KeyRange::all() })?;
        Some(HeldView { shard, span: Span::Key("".into()), index: 0, node: held.node.0, number: held.number })
    }
}

struct ViewList {
    views: Arc<[HeldView]>,
    node_bytes: Arc<AtomicUsize>,
}

impl Drop for ViewList {
    fn drop(&mut self) {
        self.node_bytes.fetch_sub(size_of_val(&*self.views), Relaxed);
    }
}

impl View for ViewList {
    /// A node serves a scan of one key as a get, so this returns the row of that scan.
    fn get(&self, key: &[u8]) -> Result<Option<Versioned>, String> {
        let before = &self.views[..self.views.partition_point(|view| view.span.start() <= key)];
        let view = before.last().filter(|view| view.span.to_range().contains(key));
        Ok(view.map(|view| row_of(view, &Bytes::new()).value))
    }

    fn read(&self, query: &Query, _: &KeyRange) -> Result<QueryResult, String> {
        let Query::Scan { start, end, limit: 0, bytes_max, reverse: false, .. } = query else {
            return Err("a list of views can only be scanned forwards, without a limit".into());
        };
        let scanned = Span::Range(&start[..], &end[..]);
        let first = self
            .views
            .partition_point(|view| view.span.start() < &start[..] && !view.span.overlaps(&scanned));
        let mut rows = Vec::new();
        let mut bytes = 0;
        for view in self.views[first..].iter().take_while(|view| view.span.overlaps(&scanned)) {
            if !rows.is_empty() && bytes >= *bytes_max as usize {
                return Ok(QueryResult::Rows(rows, true));
            }
            bytes += VIEW_BYTES + view.span.size();
            rows.push(row_of(view, start));
        }
        Ok(QueryResult::Rows(rows, false))
    }
}
