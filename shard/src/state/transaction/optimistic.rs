//! [`OptimisticLocks`] records which keys and ranges each transaction has read from a shard's leader.
//!
//! An optimistic lock blocks nobody. A write to any of its keys drops the whole lock, so a lock that still exists
//! proves that its reads are still valid. Dropping a lock early, for example to save memory, is always safe: at
//! worst it causes a needless conflict.
//!
//! A scan that runs in a background job needs extra care, because the range that its page covers is known only
//! afterwards. Writes to the requested range are recorded in the meantime, and compared with the page when the job
//! ends.
//!
//! All locks share one index, from which a dropped lock has to remove its spans one by one. For a long transaction that
//! would stall the core, so the later spans of a large lock are in an index of its own, which is dropped as a whole.

use crate::message::command::transaction::{Span, Token, covering_span};
use crate::message::leader_request::READ_KEYS_MAX;
use crate::message::request::RequestId;
use crate::state::locks::SpanIndex;
use floe_raft::{Nanos, if_planted};
use std::collections::BTreeMap;

/// A lock that is unused for this long is dropped. A transaction may be idle for 30 s, and its last renewal may be
/// up to 10 s old when the idle period begins.
const UNUSED_NS_MAX: Nanos = 40_000_000_000;
/// The memory cost of a lock or of an indexed span, in addition to the keys.
const ENTRY_BYTES: usize = 256;
/// The maximum number of writes that are recorded while one page is read. At this number the page counts as
/// overwritten.
const PAGE_WRITES_MAX: usize = 1024;
/// How many spans of one lock are in the shared index. A write has to search the own index of each lock that has more,
/// and the memory budget allows only a few such locks.
const SHARED_SPANS_MAX: usize = 8192;

struct OptimisticLock {
    reader: u128,
    used_at: Nanos,
    spans: Vec<Span>,
}

/// The optimistic locks of one shard.
#[derive(Default)]
pub(super) struct OptimisticLocks {
    /// Oldest first.
    locks: BTreeMap<Token, OptimisticLock>,
    readers: BTreeMap<u128, Token>,
    /// The first `SHARED_SPANS_MAX` spans of each lock.
    index: SpanIndex<Token>,
    /// The further spans of the locks that have any.
    own_indexes: BTreeMap<Token, SpanIndex<Token>>,
    bytes: usize,
    /// No lock expires before this time.
    next_expiry: Nanos,
    /// For each page that a job is reading, the writes to its requested span since the job started.
    page_writes: BTreeMap<RequestId, Vec<Span>>,
    /// The requested spans of those pages.
    requested: SpanIndex<RequestId>,
}

impl OptimisticLocks {
    pub(super) fn is_empty(&self) -> bool {
        self.locks.is_empty() && self.page_writes.is_empty()
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the reader's lock, if it has one, and postpones its expiry.
    pub(super) fn renew(&mut self, now: Nanos, reader: u128) -> Option<Token> {
        let token = *self.readers.get(&reader)?;
        self.locks.get_mut(&token)?.used_at = now;
        Some(token)
    }

    /// Whether the lock is intact, which means that nothing read under it has been written since.
    pub(super) fn is_intact(&self, lock: Token, span: Span<&[u8]>) -> bool {
        let exists = self.locks.contains_key(&lock);
        if_planted!(Bug::VouchAnyLock if !exists => return self.index.first(span).is_some());
        exists
    }

    /// Creates an empty lock for a reader that has none.
    pub(super) fn open(&mut self, now: Nanos, reader: u128, token: Token) -> Token {
        let previous = self.readers.insert(reader, token);
        debug_assert_eq!(previous, None, "reader {reader} already has a lock");
        self.locks.insert(token, OptimisticLock { reader, used_at: now, spans: Vec::with_capacity(1) });
        self.bytes += ENTRY_BYTES;
        token
    }

    /// Adds a span to a lock, if the lock still exists.
    pub(super) fn cover(&mut self, token: Token, span: &Span) {
        let Some(lock) = self.locks.get_mut(&token) else { return };
        let is_in = |index: &SpanIndex<Token>| index.find(span.borrowed(), |owner| owner == token).is_some();
        // Checking for duplicates costs a lookup, so only large locks do it.
        if lock.spans.len() > READ_KEYS_MAX
            && matches!(span, Span::Key(_))
            && (is_in(&self.index) || self.own_indexes.get(&token).is_some_and(is_in))
        {
            return;
        }
        let span = span.copied();
        self.bytes += ENTRY_BYTES + span.size();
        let is_shared = lock.spans.len() < SHARED_SPANS_MAX;
        let index = if is_shared { &mut self.index } else { self.own_indexes.entry(token).or_default() };
        index.insert(span.clone(), token);
        lock.spans.push(span);
    }

    /// Starts recording the writes to a span that a background job is about to scan.
    pub(super) fn begin_page(&mut self, id: RequestId, requested: Span) {
        self.page_writes.insert(id, Vec::new());
        self.requested.insert(requested, id);
    }

    /// Called when a job has read a page. Adds the page to the lock, or drops the lock if a part of the page was
    /// written in the meantime.
    pub(super) fn end_page(&mut self, id: RequestId, requested: &Span, token: Token, covered: &Span) {
        let Some(writes) = self.page_writes.remove(&id) else { return };
        self.requested.remove(requested.borrowed(), id);
        let mut is_overwritten =
            writes.len() == PAGE_WRITES_MAX || writes.iter().any(|span| span.overlaps(covered));
        if_planted!(Bug::WritesDuringPageMissed if is_overwritten => is_overwritten = false);
        if is_overwritten {
            return self.remove(token);
        }
        self.cover(token, covered);
    }

    /// Drops every lock that overlaps a written span, and records the write for the pages that are being read.
    pub(super) fn on_write(&mut self, span: Span<&[u8]>) {
        while let Some(token) = self.index.first(span) {
            self.remove(token);
        }
        while let Some(token) = self.own_indexes.values().find_map(|index| index.first(span)) {
            self.remove(token);
        }
        self.requested.visit(span, |id| {
            if let Some(writes) = self.page_writes.get_mut(&id)
                && writes.len() < PAGE_WRITES_MAX
            {
                writes.push(span.copied());
            }
        });
    }

    pub(super) fn release(&mut self, reader: u128) {
        if let Some(token) = self.readers.get(&reader).copied() {
            self.remove(token);
        }
    }

    /// Drops the expired locks. Takes constant time until one of them can have expired.
    pub(super) fn expire(&mut self, now: Nanos) {
        if now < self.next_expiry {
            return;
        }
        let unused = self.locks.iter().filter(|(_, lock)| now >= lock.used_at + UNUSED_NS_MAX);
        for token in Vec::from_iter(unused.map(|(token, _)| *token)) {
            self.remove(token);
        }
        self.next_expiry = self.locks.values().map(|lock| lock.used_at).min().unwrap_or(now) + UNUSED_NS_MAX;
    }

    /// Reduces the memory to `bytes`, starting with the oldest locks. A lock with many spans is first replaced by
    /// one range that covers them all, and any other lock is dropped.
    pub(super) fn shrink_to(&mut self, bytes: usize) {
        while self.bytes > bytes
            && let Some((&token, lock)) = self.locks.first_key_value()
        {
            let has_many_spans = lock.spans.len() > READ_KEYS_MAX;
            let covering =
                if has_many_spans { covering_span(lock.spans.iter().map(Span::borrowed)) } else { None };
            let OptimisticLock { reader, used_at, .. } = *lock;
            self.remove(token);
            if let Some(covering) = covering {
                self.open(used_at, reader, token);
                self.cover(token, &covering);
            }
        }
    }

    fn remove(&mut self, token: Token) {
        let Some(lock) = self.locks.remove(&token) else { return };
        self.readers.remove(&lock.reader);
        self.bytes -= ENTRY_BYTES + lock.spans.iter().map(|span| ENTRY_BYTES + span.size()).sum::<usize>();
        for span in lock.spans.iter().take(SHARED_SPANS_MAX) {
            self.index.remove(span.borrowed(), token);
        }
        self.own_indexes.remove(&token);
        debug_assert_eq!(self.readers.len(), self.locks.len(), "each lock has exactly one reader");
        debug_assert!(
            !self.locks.is_empty() || (self.bytes == 0 && self.index.is_empty()),
            "the last lock has left {} bytes behind, and the spans {:?}",
            self.bytes,
            self.index
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_lock_shares_few_spans_and_is_dropped_by_a_write_to_any() {
        let key = |number: usize| Span::Key(number.to_be_bytes()[..].into());
        let count = 2 * SHARED_SPANS_MAX;
        for written in [0, SHARED_SPANS_MAX - 1, SHARED_SPANS_MAX, count - 1] {
            let mut locks = OptimisticLocks::default();
            let token = locks.open(0, 7, Token(1, 1));
            for number in (0..count).chain([count - 1]) {
                locks.cover(token, &key(number));
            }
            assert_eq!(locks.locks[&token].spans.len(), count, "a duplicate is not added");
            let shared = (0..count).filter(|number| locks.index.first(key(*number).borrowed()).is_some());
            assert_eq!(shared.count(), SHARED_SPANS_MAX);

            locks.on_write(key(count).borrowed());
            assert_eq!(locks.renew(0, 7), Some(token));
            locks.on_write(key(written).borrowed());
            assert!(locks.is_empty() && locks.own_indexes.is_empty() && locks.bytes() == 0);
        }
    }
}
