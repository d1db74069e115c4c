//! Scans over a few keys, forward or in reverse, in one shard or several. Some take many pages, and other clients
//! write in between.
//!
//! The requests are those that `Client::scan` would send: the remainder of the whole range goes to the shard that
//! owns its beginning. All pages of one shard must come from the same state as the first. That is checked in two
//! ways. Each row counts as a read at the time of the first page ([`floe_checker`]), and all rows together must
//! form one consistent view ([`crate::checker::snapshots`]).

use super::keys::successor;
use super::{Call, ClientId, Clients, OperationKind, PendingOperation};
use crate::checker::Violation;
use crate::checker::raft_safety::RaftSafetyChecker;
use bytes::Bytes;
use floe_core::op::Op;
use floe_raft::Nanos;
use floe_shard::{Consistency, Descriptor, KeyRange, Query, Rest, Row, ShardId, ViewId};
use std::ops::Range;
use std::time::Duration;

/// A page of a scan.
#[derive(Clone, Debug)]
pub(super) struct Page {
    shard: Descriptor,
    /// What is left of the scan's range.
    range: KeyRange,
    /// The remaining row limit, or 0 for no limit.
    limit: u32,
    /// The limit on the bytes of keys and values in one page.
    bytes_max: u32,
    reverse: bool,
    consistency: Consistency,
    /// The view that earlier pages were read from.
    earlier: Option<HeldView>,
}

/// The view that a shard holds for the later pages of a scan.
#[derive(Clone, Copy, Debug)]
struct HeldView {
    id: ViewId,
    /// The view was taken between the first page's request and its response.
    called: Nanos,
    answered: Nanos,
}

impl Clients {
    pub(super) fn scan(&mut self, now: Nanos, client: ClientId, key: u32) -> Call {
        let to = (key + self.random.below(7) as u32).min(self.keys.len());
        let [start, end] = [key, to].map(|at| self.keys.bound(&mut self.random, at));
        // A scan with an unbounded end always gets a row limit.
        let is_open = [10, 10].map(|percent| self.random.percent(percent));
        let start = if is_open[0] { Bytes::new() } else { start };
        let end = if is_open[1] { Bytes::new() } else { end.max(successor(&start)) };
        let limit = self.random.between(u64::from(is_open != [false; 2]), 6) as u32;
        let reverse = self.random.percent(40);
        // A scan of one prefix can skip SSTables by their prefix filters.
        let of_prefix = self.keys.prefix_range(key).filter(|_| self.random.percent(25));
        let range = of_prefix.unwrap_or(KeyRange { start, end });
        let max = Duration::from_millis(150);
        let page = Page {
            shard: self.keys.first_shard(&range, reverse),
            range,
            limit,
            bytes_max: *self.random.pick(&[1, 1, 200, 1 << 20]),
            reverse,
            consistency: match self.random.below(10) {
                0 => Consistency::LinearizableLocal,
                1 => Consistency::Stale { max },
                _ => Consistency::Linearizable,
            },
            earlier: None,
        };
        self.request_page(now, client, page)
    }

    /// Requests the next page of a scan. Occasionally abandons the scan instead, and releases its view by
    /// requesting an empty range, as `Pages` does when it is dropped.
    pub(super) fn request_next_page(&mut self, now: Nanos, client: ClientId, mut page: Page) -> Call {
        if page.earlier.is_some() && self.random.percent(5) {
            let nowhere = Bytes::from_static(b"\0");
            page.range = KeyRange { start: nowhere.clone(), end: nowhere };
        }
        self.request_page(now, client, page)
    }

    fn request_page(&mut self, now: Nanos, client: ClientId, page: Page) -> Call {
        let Page { ref shard, limit, bytes_max, reverse, consistency, earlier, .. } = page;
        let KeyRange { start, end } = page.range.clone();
        let view = earlier.map(|view| view.id);
        let query = Query::Scan { start, end, limit, bytes_max, reverse, view };
        let request = Op::Read { shard: shard.shard, range_epoch: shard.epoch.range, query, consistency };
        self.call(now, client, self.keys.initial_shard_of(shard), OperationKind::Scan(page), request)
    }

    /// Checks a page and prepares the next one. All pages of a shard count as read at some moment during the first
    /// request.
    #[allow(clippy::too_many_arguments)]
    pub(super) fn end_page(
        &mut self,
        now: Nanos,
        client: ClientId,
        mut pending: PendingOperation,
        page: &Page,
        rows: &[Row],
        rest: &Rest,
        history: &RaftSafetyChecker,
    ) -> Result<(), Violation> {
        self.counts.read += 1;
        let found = self.keys_of(page, rows)?;
        let mut taken_by = now;
        if let Some(HeldView { called, answered, .. }) = page.earlier {
            pending.called = called;
            taken_by = answered;
        }
        // If more rows follow, the page says nothing about the keys beyond its last row.
        let mut known = self.keys.within(&page.shard, &page.range);
        match found.last() {
            _ if *rest == Rest::Nothing => {}
            Some(last) if page.reverse => known.start = *last,
            Some(last) => known.end = last + 1,
            None => return Err(Violation::new("read", "an empty page says that more rows follow")),
        }
        for key in known {
            let row = found.iter().position(|found| *found == key).map(|at| &rows[at].value);
            let stored = self.record_read(taken_by, client, &pending, key, row, page.consistency, history)?;
            self.clients.entry(client).or_default().scanned.insert(key, stored);
        }
        let next = self.next_page(page, rows, rest, (pending.called, taken_by));
        if next.as_ref().is_none_or(|next| next.earlier.is_none()) {
            self.scan_ended(client, pending.shard);
        }
        self.counts.pages += u64::from(next.is_some());
        self.clients.entry(client).or_default().scan = next;
        Ok(())
    }

    /// Returns the keys of a page's rows, and checks that they are in the requested range and order, and within the
    /// limits.
    fn keys_of(&self, page: &Page, rows: &[Row]) -> Result<Vec<u32>, Violation> {
        let within: Range<u32> = self.keys.within(&page.shard, &page.range);
        let key = |row: &Row| within.clone().find(|key| self.keys.name(*key) == row.key);
        let found: Option<Vec<u32>> = rows.iter().map(key).collect();
        let in_order = |one: &u32, next: &u32| if page.reverse { one > next } else { one < next };
        let bytes: usize = rows.iter().map(|row| row.key.len() + row.value.value.len()).sum();
        let fits = (page.limit == 0 || rows.len() <= page.limit as usize)
            && (rows.len() < 2 || bytes <= page.bytes_max as usize);
        found.filter(|found| fits && found.is_sorted_by(in_order)).ok_or_else(|| {
            let found: Vec<_> = rows.iter().map(|row| &row.key).collect();
            Violation::new("read", format!("{page:?}, of the keys {within:?}, was answered with {found:?}"))
        })
    }

    /// Returns the next page to request, or `None` if the scan is complete.
    fn next_page(&self, page: &Page, rows: &[Row], rest: &Rest, taken: (Nanos, Nanos)) -> Option<Page> {
        let mut next = page.clone();
        if page.limit > 0 {
            next.limit -= rows.len() as u32;
            if next.limit == 0 {
                return None;
            }
        }
        let ends_at = match rest {
            Rest::Nothing => {
                let shard = &page.shard.range;
                let remaining = &page.range;
                let is_done = if page.reverse {
                    shard.start <= remaining.start
                } else {
                    shard.end.is_empty() || (!remaining.end.is_empty() && shard.end >= remaining.end)
                };
                if is_done {
                    return None;
                }
                if page.reverse { shard.start.clone() } else { shard.end.clone() }
            }
            _ if page.reverse => rows.last()?.key.clone(),
            _ => successor(&rows.last()?.key),
        };
        if page.reverse {
            next.range.end = ends_at;
        } else {
            next.range.start = ends_at;
        }
        if *rest == Rest::Nothing {
            next.shard = self.keys.first_shard(&next.range, page.reverse);
        }
        next.earlier = match rest {
            Rest::Held(view) => Some(HeldView { id: *view, called: taken.0, answered: taken.1 }),
            _ => None,
        };
        Some(next)
    }

    pub(super) fn scan_ended(&mut self, client: ClientId, shard: ShardId) {
        let seen = std::mem::take(&mut self.clients.entry(client).or_default().scanned);
        if seen.len() > 1 {
            self.snapshots.record_read(shard, seen);
        }
    }
}
