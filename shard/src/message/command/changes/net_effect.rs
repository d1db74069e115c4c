//! Rewrites the changes of one log entry so that its range deletes don't overlap.
//!
//! A reply clips each range delete to the watched keys, which replaces its bounds by the watch's. These can be far
//! longer: a batch of 10,000 range deletes with one-byte bounds takes 200 KB, but 320 MB once each is clipped to a
//! prefix of 16 KB. Disjoint ranges can't grow like that, because each bound of the watch lies in at most one of them.
//!
//! ```text
//! entry:       delete a..m,  put c,  delete b..z,  put d
//! net effect:  delete a..z,  put d
//! ```
//!
//! An entry is atomic, so no reader could have seen the puts that are left out.

use super::records::{ChangeRecord, RecordedChange};
use crate::message::command::transaction::Span;
use std::collections::BTreeMap;

/// The exclusive end of a range.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum End<'a> {
    Before(&'a [u8]),
    Unbounded,
}

/// Maps the start of each range to its end. No two ranges overlap or touch.
#[derive(Default)]
struct DisjointRanges<'a>(BTreeMap<&'a [u8], End<'a>>);

impl<'a> DisjointRanges<'a> {
    fn contains(&self, key: &'a [u8]) -> bool {
        self.0.range::<&[u8], _>(..=key).next_back().is_some_and(|(_, end)| End::Before(key) < *end)
    }

    fn insert(&mut self, mut start: &'a [u8], mut end: End<'a>) {
        if end <= End::Before(start) {
            return;
        }
        if let Some((&lower_start, &lower_end)) = self.0.range::<&[u8], _>(..start).next_back()
            && lower_end >= End::Before(start)
        {
            start = lower_start;
        }
        while let Some((&next_start, &next_end)) = self.0.range::<&[u8], _>(start..).next()
            && End::Before(next_start) <= end
        {
            end = end.max(next_end);
            self.0.remove(next_start);
        }
        self.0.insert(start, end);
    }
}

/// Returns the union of the range deletes among these changes, and the puts and deletes that no later range delete has
/// undone, in their order. Applying the former and then the latter has the same result as the changes. O(n log n).
pub(crate) fn separate_range_deletes<'a, T>(
    changes: impl DoubleEndedIterator<Item = T>,
    span_of: impl Fn(&T) -> Span<&'a [u8]>,
) -> (impl Iterator<Item = Span<&'a [u8]>>, impl Iterator<Item = T>) {
    let mut deleted = DisjointRanges::default();
    let mut surviving = Vec::new();
    // Going backwards, `deleted` always holds the range deletes that come after the change.
    for change in changes.rev() {
        match span_of(&change) {
            Span::Range(start, []) => deleted.insert(start, End::Unbounded),
            Span::Range(start, end) => deleted.insert(start, End::Before(end)),
            Span::Key(key) if deleted.contains(key) => {}
            Span::Key(_) => surviving.push(change),
        }
    }
    let ranges = deleted.0.into_iter().map(|(start, end)| match end {
        End::Before(end) => Span::Range(start, end),
        End::Unbounded => Span::Range(start, &[][..]),
    });
    (ranges, surviving.into_iter().rev())
}

/// Changes with the same result as the record's, whose range deletes are disjoint.
pub(crate) fn net_effect(record: ChangeRecord<'_>) -> impl Iterator<Item = RecordedChange<'_>> {
    let (deleted, others) =
        separate_range_deletes(Vec::from_iter(record).into_iter(), |change| change.span());
    deleted.map(RecordedChange::Delete).chain(others)
}
