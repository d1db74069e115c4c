//! [`OptimisticLocks`]: what transactions have read of a shard. Such a lock blocks nobody. A write to one of its keys
//! drops it, so a lock that is still there shows that its reads are still true.

use super::request::{READ_KEYS_MAX, Token};
use super::span::{Span, hull};
use super::span_index::SpanIndex;
use crate::request::RequestId;
use floe_raft::{Bug, Nanos};
use std::collections::BTreeMap;

/// A lock that isn't used for this long is dropped. A transaction may pause for 30 s, and its last renewal may be up
/// to 10 s old when the pause begins.
const UNUSED_NS_MAX: Nanos = 40_000_000_000;
/// What a lock, or a span in the index, takes besides its keys.
const ENTRY_BYTES: usize = 256;
/// Writes that are noted while one page is read. With more, the page counts as overwritten.
const NOTED_MAX: usize = 1024;

struct Lock {
    reader: u128,
    used_at: Nanos,
    spans: Vec<Span>,
}

/// The optimistic locks of one shard.
#[derive(Default)]
pub(super) struct OptimisticLocks {
    /// The oldest comes first.
    locks: BTreeMap<Token, Lock>,
    readers: BTreeMap<u128, Token>,
    index: SpanIndex<Token>,
    bytes: usize,
    /// No lock expires before this time.
    next_expiry: Nanos,
    /// What was written into the asked span of each page that a job reads. How much it covers isn't known yet.
    noted: BTreeMap<RequestId, Vec<Span>>,
    asked: SpanIndex<RequestId>,
}

impl OptimisticLocks {
    pub(super) fn is_empty(&self) -> bool {
        self.locks.is_empty() && self.noted.is_empty()
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The reader's lock, which counts as used.
    pub(super) fn renew(&mut self, now: Nanos, reader: u128) -> Option<Token> {
        let token = *self.readers.get(&reader)?;
        self.locks.get_mut(&token)?.used_at = now;
        Some(token)
    }

    /// Whether nobody has written what was read under this lock.
    pub(super) fn is_whole(&self, lock: Token, span: Span<&[u8]>) -> bool {
        self.locks.contains_key(&lock) || Bug::VouchAnyLock.is_planted() && self.index.first(span).is_some()
    }

    /// Gives a reader without a lock one that covers nothing.
    pub(super) fn open(&mut self, now: Nanos, reader: u128, token: Token) -> Token {
        self.readers.insert(reader, token);
        self.locks.insert(token, Lock { reader, used_at: now, spans: Vec::with_capacity(1) });
        self.bytes += ENTRY_BYTES;
        token
    }

    pub(super) fn cover(&mut self, token: Token, span: &Span) {
        let Some(lock) = self.locks.get_mut(&token) else { return };
        if lock.spans.len() > READ_KEYS_MAX
            && matches!(span, Span::Key(_))
            && self.index.find(span.borrowed(), |it| it == token).is_some()
        {
            return;
        }
        let span = span.copied();
        self.bytes += ENTRY_BYTES + span.size();
        self.index.insert(span.clone(), token);
        lock.spans.push(span);
    }

    pub(super) fn begin_page(&mut self, id: RequestId, asked: Span) {
        self.noted.insert(id, Vec::new());
        self.asked.insert(asked, id);
    }

    /// A job has read a page. The lock covers it, or is dropped if some of it was written meanwhile.
    pub(super) fn end_page(&mut self, id: RequestId, asked: &Span, token: Token, covered: &Span) {
        let Some(noted) = self.noted.remove(&id) else { return };
        self.asked.remove(asked.borrowed(), id);
        let is_overwritten = noted.len() == NOTED_MAX || noted.iter().any(|span| span.overlaps(covered));
        if is_overwritten && !Bug::WritesDuringPageMissed.is_planted() {
            return self.remove(token);
        }
        self.cover(token, covered);
    }

    pub(super) fn on_write(&mut self, span: Span<&[u8]>) {
        while let Some(token) = self.index.first(span) {
            self.remove(token);
        }
        self.asked.visit(span, |id| {
            if let Some(noted) = self.noted.get_mut(&id).filter(|noted| noted.len() < NOTED_MAX) {
                noted.push(span.copied());
            }
        });
    }

    pub(super) fn release(&mut self, reader: u128) {
        self.readers.get(&reader).copied().into_iter().for_each(|token| self.remove(token));
    }

    /// Drops the locks that nobody uses. O(1) until one of them can have expired.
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

    /// Drops the oldest locks, or joins their many spans, until all take no more than this.
    pub(super) fn shrink_to(&mut self, bytes: usize) {
        while let Some((&token, lock)) = self.locks.first_key_value().filter(|_| self.bytes > bytes) {
            let all = (lock.spans.len() > READ_KEYS_MAX)
                .then(|| hull(lock.spans.iter().map(Span::borrowed)))
                .flatten();
            let Lock { reader, used_at, .. } = *lock;
            self.remove(token);
            if let Some(all) = all {
                self.open(used_at, reader, token);
                self.cover(token, &all);
            }
        }
    }

    fn remove(&mut self, token: Token) {
        let Some(lock) = self.locks.remove(&token) else { return };
        self.readers.remove(&lock.reader);
        self.bytes -= ENTRY_BYTES;
        for span in &lock.spans {
            self.index.remove(span.borrowed(), token);
            self.bytes -= ENTRY_BYTES + span.size();
        }
    }
}
