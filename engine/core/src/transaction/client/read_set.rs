//! [`ReadSet`] records what a transaction has read, and turns it into the conditions of the commit.
//!
//! A key is checked by its version or its absence. A scanned page is checked by its row count and its highest
//! version, which detects phantoms without listing the rows: a later put has a higher version, and a delete lowers
//! the count. A row that was read from a decided part has no version yet, so it is checked by its value.

use super::conflict::Conflict;
use super::read_validator::LockId;
use floe_shard::transaction::{Check, LeaderValidatedRange, Page, SmallBytes, Span};
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

/// A summary of the rows that were found in one span.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct ReadSummary {
    pub(super) rows: u32,
    pub(super) newest: Option<u64>,
    /// The value of a row without a version.
    pub(super) value: Option<SmallBytes>,
}

impl ReadSummary {
    pub(super) fn of(Page { rows, .. }: &Page) -> Self {
        let value = if let [(_, 0, value)] = &rows[..] { Some(value.clone()) } else { None };
        Self { rows: rows.len() as u32, newest: rows.iter().map(|(_, version, _)| *version).max(), value }
    }

    /// Whether this is a row without a version, and the page has the same value.
    pub(super) fn has_value_of(&self, page: &Page) -> bool {
        self.value.is_some() && self.value.as_ref() == page.rows.first().map(|(.., value)| value)
    }

    fn size(&self, span: &Span) -> usize {
        span.size() + self.value.as_ref().map_or(0, |value| value.len())
    }
}

/// Inclusive bounds on the spans under one lock.
struct Extent {
    first: Span,
    last: Span,
}

fn extend(extents: &mut BTreeMap<LockId, Extent>, lock: LockId, span: &Span) {
    let extent = extents.entry(lock).or_insert_with(|| Extent { first: span.clone(), last: span.clone() });
    if *span < extent.first {
        extent.first = span.clone();
    } else if *span > extent.last {
        extent.last = span.clone();
    }
}

#[derive(Default)]
pub(super) struct ReadSet {
    /// One entry per key and per page. A single entry for a whole scan would be unsafe, because a high version in
    /// one page could hide a later change in another.
    by_span: BTreeMap<Span, (ReadSummary, LockId)>,
    /// For each lock, the part of `by_span` that contains its reads. Most transactions never lose a lock, so this is
    /// built when it is first needed.
    extents: Option<BTreeMap<LockId, Extent>>,
    scanned_rows: usize,
    bytes: usize,
    /// Whether a row without a version has been read.
    has_values: bool,
}

impl ReadSet {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn scanned_rows(&self) -> usize {
        self.scanned_rows
    }

    pub(super) fn spans(&self) -> impl Iterator<Item = &Span> {
        self.by_span.keys()
    }

    /// Like [`ReadSet::add`], but lets the page replace an earlier read of the same value without a version.
    pub(super) fn add_page(&mut self, page: &Page, lock: LockId) -> Result<(), Conflict> {
        if self.has_values
            && self.by_span.get(&page.covered).is_some_and(|(earlier, _)| earlier.has_value_of(page))
        {
            self.remove(&page.covered);
        }
        self.add(&page.covered, ReadSummary::of(page), lock)
    }

    /// Records a read. Fails if the same span was read before with another result.
    pub(super) fn add(&mut self, span: &Span, summary: ReadSummary, lock: LockId) -> Result<(), Conflict> {
        match self.by_span.entry(span.clone()) {
            Entry::Occupied(earlier) if earlier.get().0 != summary => return Err(Conflict::changed(span)),
            Entry::Occupied(_) => {}
            Entry::Vacant(entry) => {
                self.scanned_rows += scanned_rows(span, &summary);
                self.bytes += summary.size(span);
                self.has_values |= summary.value.is_some();
                entry.insert((summary, lock));
                if let Some(extents) = &mut self.extents {
                    extend(extents, lock, span);
                }
            }
        }
        Ok(())
    }

    pub(super) fn remove(&mut self, span: &Span) {
        if let Some((summary, _)) = self.by_span.remove(span) {
            self.scanned_rows -= scanned_rows(span, &summary);
            self.bytes -= summary.size(span);
        }
    }

    /// Returns the sorted locks on which the scanned ranges depend.
    pub(super) fn locks_of_ranges(&self) -> Vec<LockId> {
        let ranges = self.by_span.iter().filter(|(span, _)| matches!(span, Span::Range(..)));
        Vec::from_iter(BTreeSet::from_iter(ranges.map(|(_, (_, lock))| *lock)))
    }

    /// Returns the first reads that depend on one of these locks, and whether there are more. They have at most
    /// `rows_max` rows together, unless it is a single one. A read that has found nothing counts as one row.
    pub(super) fn first_under_locks(
        &mut self,
        locks: &[LockId],
        rows_max: usize,
    ) -> (Vec<(Span, ReadSummary)>, bool) {
        let extents = self.extents.get_or_insert_with(|| {
            let mut extents = BTreeMap::new();
            for (span, (_, lock)) in &self.by_span {
                extend(&mut extents, *lock, span);
            }
            extents
        });
        let mut reads = Vec::new();
        let mut rows = 0;
        for lock in locks {
            let Some(extent) = extents.get_mut(lock) else { continue };
            let candidates = self.by_span.range(&extent.first..=&extent.last);
            let mut own = candidates.filter(|(_, (_, other))| other == lock).peekable();
            // Shrink the extent, so that the next call does not pass the reads that have moved to other locks.
            let Some((first, _)) = own.peek() else {
                extents.remove(lock);
                continue;
            };
            extent.first = (*first).clone();
            for (span, (summary, _)) in own {
                rows += summary.rows.max(1) as usize;
                if rows > rows_max && !reads.is_empty() {
                    return (reads, true);
                }
                reads.push((span.clone(), summary.clone()));
            }
        }
        (reads, false)
    }

    /// Returns the conditions of the commit. If the scans returned up to `rows_max` rows in total, every replica
    /// reads the ranges again. Beyond that, the leaders validate them with their optimistic locks.
    pub(super) fn checks(&self, rows_max: usize) -> Vec<Check> {
        let is_leader_validated = self.scanned_rows > rows_max;
        let check = |span: Span, summary: ReadSummary, (route, lock): LockId| match (span, summary) {
            (Span::Key(key), ReadSummary { value: Some(value), .. }) => Check::Equals(key, value),
            (Span::Key(key), ReadSummary { newest: Some(version), .. }) => Check::Version(key, version),
            (Span::Key(key), _) => Check::Absent(key),
            (Span::Range(start, end), _) if is_leader_validated => Check::LeaderValidated(
                LeaderValidatedRange { range: (start, end), shard: route.shard.0, lock }.into(),
            ),
            (Span::Range(start, end), ReadSummary { rows, newest, .. }) => {
                Check::Rows((start, end), rows, newest.unwrap_or(0))
            }
        };
        self.by_span
            .iter()
            .map(|(span, (summary, lock))| check(span.clone(), summary.clone(), *lock))
            .collect()
    }
}

fn scanned_rows(span: &Span, summary: &ReadSummary) -> usize {
    if let Span::Range(..) = span { summary.rows as usize } else { 0 }
}
