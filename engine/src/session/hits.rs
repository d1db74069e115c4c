//! [`Hits`] collects the results of a frame's gets, until its session encodes them all under one lock.
//!
//! Small values from a memtable are copied into one shared buffer, so that a get needs no allocation.

use super::Ticket;
use bytes::Bytes;
use floe_core::op::Response;
use floe_core::protocol::codec::COPY_BYTES_MAX;
use floe_raft::Nanos;
use floe_shard::{Versioned, View};
use std::ops::Range;

/// The space that is reserved in advance for each value.
const VALUE_BYTES_EXPECTED: usize = 128;
const BYTES_MAX: usize = 1 << 20;

/// The result of one get.
pub(crate) enum Hit {
    /// The value is at this position in the shared buffer.
    Copied {
        version: u64,
        value: Range<usize>,
    },
    Owned(Option<Versioned>),
}

/// The results of gets, in order.
pub(crate) struct Hits {
    pub(crate) all: Vec<(Ticket, Hit)>,
    /// The gets of transactions, each with the age of its row.
    pub(super) unlocked: Vec<(Ticket, Hit, Nanos)>,
    /// The responses to those gets of transactions whose values are too long for a short row.
    pub(super) long_responses: Vec<(Ticket, Response)>,
    values: Vec<u8>,
    /// The size of the values that are not in that buffer.
    owned_bytes: usize,
}

impl Hits {
    pub(crate) fn with_capacity(gets: usize) -> Self {
        let values = Vec::with_capacity(gets * VALUE_BYTES_EXPECTED);
        Self {
            all: Vec::with_capacity(gets),
            unlocked: Vec::new(),
            long_responses: Vec::new(),
            values,
            owned_bytes: 0,
        }
    }

    /// Whether the results should be passed to the session now, which rejects those that it has no room for.
    pub(crate) fn is_full(&self) -> bool {
        self.values.len() + self.owned_bytes >= BYTES_MAX
    }

    /// Reads a key and adds the result. Returns false if the view cannot read it without blocking.
    pub(crate) fn read(&mut self, ticket: Ticket, view: &dyn View, key: &[u8]) -> bool {
        let Some(hit) = self.find(view, key) else { return false };
        self.all.push((ticket, hit));
        true
    }

    /// Like [`Hits::read`], for a transaction. It also returns false if `age_of` knows no age for the row's version.
    pub(crate) fn read_unlocked(
        &mut self,
        ticket: Ticket,
        view: &dyn View,
        key: &[u8],
        age_of: impl FnOnce(Option<u64>) -> Option<Nanos>,
    ) -> bool {
        let Some(hit) = self.find(view, key) else { return false };
        let row = self.row(&hit);
        let Some(age_ns) = age_of(row.map(|(version, _)| version)) else { return false };
        if row.is_some_and(|(_, value)| value.len() >= COPY_BYTES_MAX) {
            self.long_responses
                .push((ticket, Response::unlocked_row(key.into(), self.to_owned(&hit), age_ns)));
        } else {
            self.unlocked.push((ticket, hit, age_ns));
        }
        true
    }

    #[inline]
    fn find(&mut self, view: &dyn View, key: &[u8]) -> Option<Hit> {
        let start = self.values.len();
        let copied = view.append_now(key, &mut self.values);
        let copied = copied.map(|version| Hit::Copied { version, value: start..self.values.len() });
        copied.or_else(|| {
            let row = view.get_now(key)?;
            self.owned_bytes += row.as_ref().map_or(0, |row| row.value.len());
            Some(Hit::Owned(row))
        })
    }

    /// Returns the version and the value that a get has found.
    pub(crate) fn row<'a>(&'a self, hit: &'a Hit) -> Option<(u64, &'a [u8])> {
        match hit {
            Hit::Copied { version, value } => Some((*version, &self.values[value.clone()])),
            Hit::Owned(row) => row.as_ref().map(|row| (row.version, &row.value[..])),
        }
    }

    /// Like [`Hits::row`], but the result does not borrow. A large value is shared and not copied.
    pub(super) fn to_owned(&self, hit: &Hit) -> Option<Versioned> {
        match hit {
            Hit::Owned(row) => row.clone(),
            Hit::Copied { version, value } => Some(Versioned {
                version: *version,
                value: Bytes::copy_from_slice(&self.values[value.clone()]),
            }),
        }
    }
}
