//! [`ReadSet`]: what a transaction has read, as the conditions of its commit.

use super::moment::LockId;
use floe_shard::transaction::{Check, Page, Span, Voucher};
use std::collections::BTreeMap;

struct Found {
    rows: u32,
    newest: Option<u64>,
    lock: LockId,
}

#[derive(Default)]
pub(super) struct ReadSet {
    /// One for each key and each page. With one for a whole scan, a newer row of one page would hide a change in
    /// another.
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

    /// Every replica reads the ranges again if they have up to `rows_max` rows. For more, the leaders vouch.
    pub(super) fn take_checks(&mut self, rows_max: usize) -> Vec<Check> {
        let are_vouched = self.scanned_rows > rows_max;
        let check = |(span, Found { rows, newest, lock: (route, lock) })| match (span, newest) {
            (Span::Key(key), Some(version)) => Check::Version(key, version),
            (Span::Key(key), None) => Check::Absent(key),
            (Span::Range(start, end), _) if are_vouched => {
                Check::Vouched(Voucher { range: (start, end), shard: route.shard.0, lock }.into())
            }
            (Span::Range(start, end), _) => Check::Rows((start, end), rows, newest.unwrap_or(0)),
        };
        std::mem::take(&mut self.found).into_iter().map(check).collect()
    }
}
