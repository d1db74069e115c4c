//! Entries that a replica lends to its caller: see [`Raft::ready_lent`](crate::Raft::ready_lent).
//!
//! A clone of an [`Entry`] counts a reference atomically, and so does its drop. A run of clones also needs a vector. A
//! caller that only encodes the entries needs neither, so it reads them where they lie in the log.

use crate::message::{Body, LeaderStamp, Message};
use crate::types::{Entry, Index, Mark, ReplicaId, Term};

/// Borrowed entries in order. The log is a ring, so they lie in two slices.
#[derive(Clone, Copy, Debug, Default)]
pub struct Entries<'a>(pub(crate) &'a [Entry], pub(crate) &'a [Entry]);

impl<'a> Entries<'a> {
    /// The entries of a slice.
    #[inline]
    pub fn of(entries: &'a [Entry]) -> Self {
        Self(entries, &[])
    }

    /// How many there are.
    #[inline]
    pub fn len(self) -> usize {
        self.0.len() + self.1.len()
    }

    /// Whether there are none.
    #[inline]
    pub fn is_empty(self) -> bool {
        self.len() == 0
    }

    /// The entries, the oldest first.
    #[inline]
    pub fn iter(self) -> impl DoubleEndedIterator<Item = &'a Entry> {
        self.0.iter().chain(self.1)
    }

    /// The first `count` entries, and the others.
    ///
    /// # Panics
    /// If there are fewer.
    #[inline]
    pub fn split_at(self, count: usize) -> (Self, Self) {
        match count.checked_sub(self.0.len()) {
            None => (Self::of(&self.0[..count]), Self(&self.0[count..], self.1)),
            Some(more) => (Self(self.0, &self.1[..more]), Self::of(&self.1[more..])),
        }
    }

    /// Clones of the entries.
    pub fn to_vec(self) -> Vec<Entry> {
        [self.0, self.1].concat()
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
    /// The same append with clones of its entries.
    pub fn to_message(self) -> Message {
        let Self { from, to, term, prev, commit, held_by_all, entries, stamp } = self;
        let body = Body::Append { prev, commit, held_by_all, entries: entries.to_vec(), stamp };
        Message { from, to, term, body }
    }
}

/// Takes a leader's append. The list has the messages that come before it.
pub(crate) type SendAppend<'a> = dyn FnMut(&mut Vec<Message>, LentAppend<'_>) + 'a;
