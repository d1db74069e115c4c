//! [`ReadSet`] records what a transaction has read, and turns it into the conditions of the commit.
//!
//! A key is checked by its version or its absence. A scanned page is checked by its row count and its highest
//! version, which detects phantoms without listing the rows: a later put has a higher version, and a delete lowers
//! the count.

use super::conflict::Conflict;
use super::read_validator::LockId;
use floe_shard::transaction::{Check, LeaderValidatedRange, Page, Span};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

/// A summary of the rows that were found in one span.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Summary {
    pub(super) rows: u32,
    pub(super) newest: Option<u64>,
}

impl Summary {
    pub(super) fn of(Page { rows, .. }: &Page) -> Self {
        Self { rows: rows.len() as u32, newest: rows.iter().map(|(_, version, _)| *version).max() }
    }
}

#[derive(Default)]
pub(super) struct ReadSet {
    /// One entry per key and per page. A single entry for a whole scan would be unsafe, because a high version in
    /// one page could hide a later change in another.
    found: BTreeMap<Span, (Summary, LockId)>,
    scanned_rows: usize,
    bytes: usize,
}

impl ReadSet {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn spans(&self) -> impl Iterator<Item = &Span> {
        self.found.keys()
    }

    /// Records a read. Fails if the same span was read before with another result.
    pub(super) fn add(&mut self, span: &Span, summary: Summary, lock: LockId) -> Result<(), Conflict> {
        match self.found.entry(span.clone()) {
            Entry::Occupied(earlier) if earlier.get().0 != summary => return Err(Conflict::changed(span)),
            Entry::Occupied(_) => {}
            Entry::Vacant(entry) => {
                entry.insert((summary, lock));
                self.scanned_rows += scanned_rows(span, summary);
                self.bytes += span.size();
            }
        }
        Ok(())
    }

    pub(super) fn remove(&mut self, span: &Span) {
        if let Some((summary, _)) = self.found.remove(span) {
            self.scanned_rows -= scanned_rows(span, summary);
            self.bytes -= span.size();
        }
    }

    /// Returns the reads that depend on one of these locks, which must be sorted. Takes time linear in all reads.
    pub(super) fn under(&self, locks: &[LockId]) -> Vec<(Span, Summary)> {
        let reads = self.found.iter().filter(|(_, (_, lock))| locks.binary_search(lock).is_ok());
        reads.map(|(span, (summary, _))| (span.clone(), *summary)).collect()
    }

    /// Returns the conditions of the commit. If the scans returned up to `rows_max` rows in total, every replica
    /// reads the ranges again. Beyond that, the leaders validate them with their optimistic locks.
    pub(super) fn take_checks(&mut self, rows_max: usize) -> Vec<Check> {
        let are_vouched = self.scanned_rows > rows_max;
        let check = |(span, (Summary { rows, newest }, (route, lock))): (Span, (Summary, LockId))| match (
            span, newest,
        ) {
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

fn scanned_rows(span: &Span, summary: Summary) -> usize {
    if let Span::Range(..) = span { summary.rows as usize } else { 0 }
}
