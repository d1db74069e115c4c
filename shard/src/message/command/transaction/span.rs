//! [`Span`] is the set of keys that a read, a write or a lock covers. This module also extracts the spans of plain
//! commands and queries, so that they can be checked against locks.

use super::part::ITEM_BYTES;
use super::small_bytes::SmallBytes;
use crate::message::command::{EffectView, as_plain, with_batch};
use crate::message::descriptor::KeyRange;
use crate::message::query::Query;
use rkyv::{Archive, Deserialize, Serialize};

/// One key, or a range of keys.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Span<K = SmallBytes> {
    /// A single key.
    Key(K),
    /// The keys from the first (inclusive) to the second (exclusive). An empty end means unbounded.
    Range(K, K),
}

/// How a span is accessed. For locks, a write conflicts with reads and writes, and a read conflicts only with
/// writes.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Access {
    /// The rows are read.
    Read,
    /// The rows are written.
    Write,
}

impl<K: AsRef<[u8]>> Span<K> {
    /// The lowest key of the span.
    pub fn start(&self) -> &[u8] {
        let (Self::Key(start) | Self::Range(start, _)) = self;
        start.as_ref()
    }

    /// Whether the span extends to this key or beyond.
    pub(crate) fn reaches(&self, key: &[u8]) -> bool {
        self.end() >= (false, key, true)
    }

    /// A sort key for the span's end: whether it is unbounded, the end key, and whether that key is included.
    pub(crate) fn end(&self) -> (bool, &[u8], bool) {
        match self {
            Self::Key(key) => (false, key.as_ref(), true),
            Self::Range(_, end) => (end.as_ref().is_empty(), end.as_ref(), false),
        }
    }

    /// Whether the two spans have a key in common.
    pub fn overlaps(&self, other: &Span<impl AsRef<[u8]>>) -> bool {
        self.reaches(other.start()) && other.reaches(self.start())
    }

    /// Whether the range contains the whole span.
    pub fn is_within(&self, range: &KeyRange) -> bool {
        range.contains(self.start()) && (range.end.is_empty() || !self.reaches(&range.end))
    }

    pub(crate) fn borrowed(&self) -> Span<&[u8]> {
        match self {
            Self::Key(key) => Span::Key(key.as_ref()),
            Self::Range(start, end) => Span::Range(start.as_ref(), end.as_ref()),
        }
    }

    /// A deep copy, which does not keep a larger shared buffer alive.
    pub(crate) fn copied(&self) -> Span {
        match self.borrowed() {
            Span::Key(key) => Span::Key(SmallBytes::from(key)),
            Span::Range(start, end) => Span::Range(SmallBytes::from(start), SmallBytes::from(end)),
        }
    }

    /// The size that counts against memory limits. The archived form is smaller.
    pub fn size(&self) -> usize {
        let end_bytes = if let Self::Range(_, end) = self { end.as_ref().len() } else { 0 };
        ITEM_BYTES + self.start().len() + end_bytes
    }
}

impl<'a> Span<&'a SmallBytes> {
    pub(crate) fn slices(self) -> Span<&'a [u8]> {
        match self {
            Self::Key(key) => Span::Key(key),
            Self::Range(start, end) => Span::Range(start, end),
        }
    }

    /// Converts to an owned span that shares the buffers of its keys.
    pub fn cloned(self) -> Span {
        match self {
            Self::Key(key) => Span::Key(key.clone()),
            Self::Range(start, end) => Span::Range(start.clone(), end.clone()),
        }
    }
}

impl Span {
    /// The range that contains the same keys.
    pub fn to_range(&self) -> KeyRange {
        match self {
            Self::Key(key) => KeyRange { start: key.to_bytes(), end: key.successor().to_bytes() },
            Self::Range(start, end) => KeyRange { start: start.to_bytes(), end: end.to_bytes() },
        }
    }

    /// The intersection with a range, or `None` if it is empty.
    pub fn clip(&self, range: &KeyRange) -> Option<KeyRange> {
        let KeyRange { start, end } = self.to_range();
        let start = start.max(range.start.clone());
        let end = std::cmp::min_by_key(&end, &range.end, |end| (end.is_empty(), *end)).clone();
        (end.is_empty() || start < end).then_some(KeyRange { start, end })
    }
}

/// The smallest span that contains all the given ones.
pub(crate) fn covering_span<K: AsRef<[u8]> + Copy + Eq>(
    mut spans: impl Iterator<Item = Span<K>>,
) -> Option<Span> {
    let (mut first, mut last) = spans.next().map(|span| (span, span))?;
    for span in spans {
        if span.start() < first.start() {
            first = span;
        }
        if span.end() > last.end() {
            last = span;
        }
    }
    if first == last {
        return Some(first.copied());
    }
    let end = last.copied().to_range().end;
    Some(Span::Range(first.start().into(), end.into()))
}

impl From<KeyRange> for Span {
    fn from(KeyRange { start, end }: KeyRange) -> Self {
        Self::Range(start.into(), end.into())
    }
}

/// The span that a get or a scan requests.
pub(crate) fn span_of(query: &Query) -> Span<&[u8]> {
    match query {
        Query::Get { key } => Span::Key(key),
        Query::Scan { start, end, .. } => Span::Range(start, end),
    }
}

/// Visits the spans that the payload of a plain command reads and writes.
pub(crate) fn visit_batch(payload: &[u8], mut visit: impl FnMut(Span<&[u8]>, Access)) {
    if let Some((key, _)) = as_plain(payload) {
        return visit(Span::Key(key), Access::Write);
    }
    // A malformed payload touches nothing.
    _ = with_batch(payload, |batch| {
        for key in batch.keys_read() {
            visit(Span::Key(key), Access::Read);
        }
        for effect in batch.command.effects.iter() {
            let span = match effect {
                EffectView::Put { key, .. } | EffectView::Delete { key } => Span::Key(key.get()),
                EffectView::DeleteRange { start, end } => Span::Range(start.get(), end.get()),
            };
            visit(span, Access::Write);
        }
    });
}

/// Whether the payload of a plain command deletes anything.
pub(crate) fn batch_deletes(payload: &[u8]) -> bool {
    let is_put = |effect: &EffectView| matches!(effect, EffectView::Put { .. });
    match as_plain(payload) {
        Some((_, value)) => value.is_none(),
        None => with_batch(payload, |batch| !batch.command.effects.iter().all(is_put)).unwrap_or(false),
    }
}
