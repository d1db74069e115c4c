//! Log entries that a replica lends to its caller instead of cloning them: see
//! [`Raft::ready_lent`](crate::Raft::ready_lent).
//!
//! Cloning or dropping an [`Entry`] updates an atomic reference count, and a batch of clones also needs a vector. A
//! caller that only encodes the entries can avoid both by reading them directly from the log.

use crate::message::{Body, LeaderStamp, Message};
use crate::types::{Entry, Index, Mark, ReplicaId, Term};

/// Borrowed entries in log order. They are in two slices, because the log is a ring buffer.
#[derive(Clone, Copy, Debug, Default)]
pub struct Entries<'a>(pub(crate) &'a [Entry], pub(crate) &'a [Entry]);

impl<'a> Entries<'a> {
    /// Wraps a slice of entries.
    #[inline]
    pub fn of(entries: &'a [Entry]) -> Self {
        Self(entries, &[])
    }

    /// Returns the number of entries.
    #[inline]
    pub fn len(self) -> usize {
        self.0.len() + self.1.len()
    }

    /// Whether there are no entries.
    #[inline]
    pub fn is_empty(self) -> bool {
        self.len() == 0
    }

    /// Iterates over the entries, oldest first.
    #[inline]
    pub fn iter(self) -> impl DoubleEndedIterator<Item = &'a Entry> {
        Iter(self)
    }

    /// Splits the entries into the first `count` and the rest.
    ///
    /// # Panics
    /// If there are fewer than `count` entries.
    #[inline]
    pub fn split_at(self, count: usize) -> (Self, Self) {
        match count.checked_sub(self.0.len()) {
            None => (Self::of(&self.0[..count]), Self(&self.0[count..], self.1)),
            Some(more) => (Self(self.0, &self.1[..more]), Self::of(&self.1[more..])),
        }
    }

    /// Clones the entries into a vector.
    pub fn to_vec(self) -> Vec<Entry> {
        [self.0, self.1].concat()
    }
}

/// Iterates over [`Entries`]. There is often only one, and then a chain of two iterators costs several times as much.
struct Iter<'a>(Entries<'a>);

impl<'a> Iterator for Iter<'a> {
    type Item = &'a Entry;

    #[inline]
    fn next(&mut self) -> Option<&'a Entry> {
        let Entries(front, back) = &mut self.0;
        front.split_off_first().or_else(|| back.split_off_first())
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.0.len(), Some(self.0.len()))
    }
}

impl DoubleEndedIterator for Iter<'_> {
    #[inline]
    fn next_back(&mut self) -> Option<Self::Item> {
        let Entries(front, back) = &mut self.0;
        back.split_off_last().or_else(|| front.split_off_last())
    }
}

/// A [`Message`] with a [`Body::Append`] whose entries are borrowed. The fields have the same meanings as there.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct LentAppend<'a> {
    /// The leader.
    pub from: ReplicaId,
    /// The follower.
    pub to: ReplicaId,
    /// The leader's term.
    pub term: Term,
    /// The mark right before the first entry.
    pub prev: Mark,
    /// The leader's commit index.
    pub commit: Index,
    /// The leader's [`crate::Raft::held_by_all`].
    pub held_by_all: Index,
    /// Contiguous, from `prev.index + 1`; may be empty.
    pub entries: Entries<'a>,
    /// Lease and stale-read stamps.
    pub stamp: LeaderStamp,
}

impl LentAppend<'_> {
    /// Converts this into an owned message, by cloning its entries.
    pub fn to_message(self) -> Message {
        let Self { from, to, term, prev, commit, held_by_all, entries, stamp } = self;
        let body = Body::Append { prev, commit, held_by_all, entries: entries.to_vec(), stamp };
        Message { from, to, term, body }
    }
}

/// A callback that sends a leader's append. The vector holds the messages that precede it.
pub(crate) type SendAppend<'a> = dyn FnMut(&mut Vec<Message>, LentAppend<'_>) + 'a;
