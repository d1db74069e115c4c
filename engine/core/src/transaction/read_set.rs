//! [`ReadSet`] records what a transaction has read, and turns it into the conditions of the commit.
//!
//! A key is checked by its version or its absence. A scanned page is checked by its row count and its highest
//! version, which detects phantoms without listing the rows: a later put has a higher version, and a delete lowers
//! the count.

use super::read_validator::LockId;
use floe_shard::transaction::{Check, LeaderValidatedRange, Page, Span};
use std::collections::BTreeMap;

/// A summary of the rows that were found in one span.
struct Found {
    rows: u32,
    newest: Option<u64>,
    lock: LockId,
}

#[derive(Default)]
pub(super) struct ReadSet {
    /// One entry per key and per page. A single entry for a whole scan would be unsafe, because a high version in
    /// one page could hide a later change in another.
    found: BTreeMap<Span, Found>,
    scanned_rows: usize,
    bytes: usize,
}

impl ReadSet {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn add(&mut self, lock: LockId, Page { covered, rows, .. }: &Page) {
        self.found.entry(covered.clone()).or_insert_with(|| {
            self.scanned_rows += if let Span::Range(..) = covered { rows.len() } else { 0 };
            self.bytes += covered.size();
            Found { rows: rows.len() as u32, newest: rows.iter().map(|(_, version, _)| *version).max(), lock }
        });
    }

    /// Returns the conditions of the commit. If the scans returned up to `rows_max` rows in total, every replica
    /// reads the ranges again. Beyond that, the leaders validate them with their optimistic locks.
    pub(super) fn take_checks(&mut self, rows_max: usize) -> Vec<Check> {
        let are_vouched = self.scanned_rows > rows_max;
        let check = |(span, Found { rows, newest, lock: (route, lock) })| match (span, newest) {
            (Span::Key(key), Some(version)) => Check::Version(key, version),
            (Span::Key(key), None) => Check::Absent(key),
            (Span::Range(start, end), _) if are_vouched => Check::Vouched(
                LeaderValidatedRange { range: (start, end), shard: route.shard.0, lock }.into(),
            ),
            (Span::Range(start, end), _) => Check::Rows((start, end), rows, newest.unwrap_or(0)),
        };
        std::mem::take(&mut self.found).into_iter().map(check).collect()
    }
}
