//! Serves the gets of a transaction in another process from a published view, without a lock.
//!
//! A read at the leader's replica takes an optimistic lock, which the client has to release later. Most transactions
//! never use that lock, because the age of their rows proves that their reads are consistent. So if a request accepts
//! it, and the view's note says that all its rows are old, the response has only their age. Otherwise the same request
//! continues to the replica, and the client needs no second round trip.
//!
//! The gateway calls this for its remote clients, and a core for the requests that other nodes have forwarded. Both
//! also serve the gets of snapshots here. Those name their view, and need neither a lease nor an age.
//!
//! The client takes the rows as valid from `response - age` until `request`, as it does for any read
//! (`transaction/client/read_validator.rs`). That holds for three reasons:
//!
//! - The view is read under the lease, like a linearizable get, so it was current at some time after the request.
//! - The view refuses a key with a write lock, whose transaction may have committed already.
//! - The age ends before the response leaves, and is shortened by the lease margins to allow for the client's clock.

use super::PAGE_BYTES_MAX;
use super::read_cell::ReadCells;
use crate::op::{Op, Response};
use floe_os::environment::len_limit;
use floe_raft::Nanos;
use floe_shard::transaction::Page;
use floe_shard::{Consistency, QueryResult, Rest, Row};

/// Returns the response and the number of keys that it covers, or `None` if the request must take the usual path.
/// It never blocks. `clock` is called once, after the view is loaded.
pub fn serve(cells: &ReadCells, request: &Op, clock: impl FnOnce() -> Nanos) -> Option<(Response, u64)> {
    if let Some((view, key)) = request.as_snapshot_get() {
        let row = cells.views.get_from_snapshot(view, key)?;
        let rows = Vec::from_iter(row.map(|value| Row { key: key.clone(), value }));
        return Some((Response::Rows { rows, rest: Rest::Nothing }, 1));
    }
    let (route, reads) = request.as_unlocked_read()?;
    let open = cells.load(route.shard, Consistency::Linearizable)?;
    let note = open.note()?;
    let now = clock();
    let consistency = Consistency::Linearizable;

    let mut pages = Vec::with_capacity(reads.spans.len());
    let mut age_ns = Nanos::MAX;
    let mut bytes = 0;
    for (span, _) in &reads.spans {
        let key = span.start();
        let row = open.view_with(route.range_epoch, key, consistency, now)?.get_now(key)?;
        age_ns = age_ns.min(note.age_ns(row.as_ref().map(|row| row.version), now)?);
        let page = Page::new(span.clone(), false, QueryResult::Value(row));
        bytes += page.size();
        pages.push(page);
        // The client requests the remaining keys again.
        if bytes >= len_limit(PAGE_BYTES_MAX as usize) {
            break;
        }
    }
    let key_count = pages.len() as u64;
    Some((Response::unlocked_pages(pages, age_ns), key_count))
}

#[cfg(test)]
mod tests;
