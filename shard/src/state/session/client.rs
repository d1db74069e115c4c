//! [`Session`] holds the stored results of one client's writes to a shard, and [`TableSize`] accounts for their memory.

use std::collections::VecDeque;
use std::ops::{AddAssign, SubAssign};

use bytes::{BufMut, Bytes};
use floe_raft::{Index, if_planted};

use crate::message::cursor::Cursor;
use crate::message::query::Versioned;
use crate::message::request::{REPLY_BYTES_MAX, ShardResponse};

// The kinds of a `StoredResult`, which are part of the encoding.
const WRITTEN: u8 = 0;
const WRITTEN_WITH_REPLY: u8 = 1;
const CONDITION_FAILED: u8 = 2;

/// The size of a session table, or of part of one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct TableSize {
    sessions: usize,
    results: usize,
    reply_bytes: usize,
}

impl TableSize {
    pub(super) const ZERO: Self = Self { sessions: 0, results: 0, reply_bytes: 0 };
    pub(super) const SESSION: Self = Self { sessions: 1, ..Self::ZERO };

    pub(super) fn sessions(self) -> usize {
        self.sessions
    }

    /// The encoded size in a table that has not applied an expiry yet.
    pub(super) fn unexpiring_bytes(self) -> usize {
        28 * self.sessions + 21 * self.results + self.reply_bytes
    }

    /// The size that counts against the table's limit. It is above the encoded size.
    ///
    /// All replicas must reject the same writes, so changing these weights needs a new version of
    /// [`Expiry`](super::Expiry).
    pub(super) fn memory_bytes(self) -> usize {
        160 * self.sessions + 80 * self.results + self.reply_bytes
    }

    fn of<'a>(results: impl IntoIterator<Item = &'a StoredResult>) -> Self {
        results.into_iter().fold(Self::ZERO, |sum, stored| Self {
            results: sum.results + 1,
            reply_bytes: sum.reply_bytes + stored.reply.len(),
            ..sum
        })
    }
}

impl AddAssign for TableSize {
    fn add_assign(&mut self, other: Self) {
        self.sessions += other.sessions;
        self.results += other.results;
        self.reply_bytes += other.reply_bytes;
    }
}

impl SubAssign for TableSize {
    fn sub_assign(&mut self, other: Self) {
        self.sessions -= other.sessions;
        self.results -= other.results;
        self.reply_bytes -= other.reply_bytes;
    }
}

/// The stored answer to one write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct StoredResult {
    number: u64,
    kind: u8,
    /// The write's version, or the index of the condition that failed.
    detail: u64,
    /// A copy of the reply, because the machine's reply may be a slice that pins a large buffer.
    reply: Box<[u8]>,
}

impl StoredResult {
    /// Returns `None` for a rejection, which is not stored. A table that does not expire keeps even an oversized
    /// response, because all replicas must reach the same table, whichever build applied the entry.
    pub(super) fn of(number: u64, answer: &ShardResponse, expires: bool) -> Option<Self> {
        let (kind, detail, reply): (_, _, &[u8]) = match answer {
            ShardResponse::Written { version } => (WRITTEN, *version, &[]),
            ShardResponse::Value(Some(reply)) if expires && reply.value.len() > REPLY_BYTES_MAX => {
                (WRITTEN, reply.version, &[])
            }
            ShardResponse::Value(Some(Versioned { version, value })) => (WRITTEN_WITH_REPLY, *version, value),
            ShardResponse::ConditionFailed { condition } => (CONDITION_FAILED, u64::from(*condition), &[]),
            _ => {
                return None;
            }
        };
        Some(Self { number, kind, detail, reply: reply.into() })
    }

    fn answer(&self) -> ShardResponse {
        match self.kind {
            WRITTEN => ShardResponse::Written { version: self.detail },
            WRITTEN_WITH_REPLY => {
                if_planted!(Bug::SumNotRepeated => return ShardResponse::Written { version: self.detail });
                let value = Bytes::copy_from_slice(&self.reply);
                ShardResponse::Value(Some(Versioned { version: self.detail, value })).without_long_reply()
            }
            _ => ShardResponse::ConditionFailed { condition: self.detail as u32 },
        }
    }
}

/// The results of one client session's writes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Session {
    /// Writes with a lower number are no longer applied.
    pub(super) lowest_open: u64,
    /// The log index of the last applied write, or 0 in a table that has not applied an expiry yet.
    pub(super) used_at: Index,
    /// Sorted by write number.
    results: VecDeque<StoredResult>,
}

impl Session {
    pub(super) fn new(lowest_open: u64) -> Self {
        Self { lowest_open, used_at: 0, results: VecDeque::with_capacity(1) }
    }

    pub(super) fn into_results(self) -> VecDeque<StoredResult> {
        self.results
    }

    fn find(&self, number: u64) -> Result<usize, usize> {
        self.results.binary_search_by_key(&number, |stored| stored.number)
    }

    pub(super) fn get(&self, number: u64) -> Option<ShardResponse> {
        self.find(number).ok().map(|at| self.results[at].answer())
    }

    /// An upper bound on the numbers of the writes that were applied.
    pub(super) fn highest_number(&self) -> u64 {
        self.results.back().map_or(0, |last| last.number).max(self.lowest_open)
    }

    /// Whether a write with a higher number was already applied.
    pub(super) fn is_overtaken(&self, number: u64) -> bool {
        self.results.back().is_some_and(|last| number < last.number)
    }

    pub(super) fn size(&self) -> TableSize {
        TableSize { sessions: 1, ..TableSize::of(&self.results) }
    }

    /// Stores a result, and returns the added size. If the write already has a result, that one stays.
    pub(super) fn insert(&mut self, stored: StoredResult) -> TableSize {
        let Err(at) = self.find(stored.number) else { return TableSize::ZERO };
        let size = TableSize::of([&stored]);
        self.results.insert(at, stored);
        size
    }

    /// The size that [`Session::advance`] would free.
    pub(super) fn droppable(&self, lowest_open: u64) -> TableSize {
        TableSize::of(self.results.iter().take_while(|stored| stored.number < lowest_open))
    }

    /// Drops the results that the client no longer waits for, and returns their size.
    pub(super) fn advance(&mut self, lowest_open: u64) -> TableSize {
        let droppable = self.droppable(lowest_open);
        self.lowest_open = self.lowest_open.max(lowest_open);
        self.results.drain(..droppable.results);
        debug_assert!(
            self.results.back().is_none_or(|last| last.number >= lowest_open),
            "the results are not sorted: one below {lowest_open} remains"
        );
        if self.results.capacity() > 4 * self.results.len() {
            self.results.shrink_to(2 * self.results.len());
        }
        droppable
    }

    pub(super) fn encode(&self, expires: bool, out: &mut Vec<u8>) {
        out.put_u64_le(self.lowest_open);
        out.put_u32_le(self.results.len() as u32);
        if expires {
            out.put_u64_le(self.used_at);
        }
        for stored in &self.results {
            out.put_u64_le(stored.number);
            out.put_u8(stored.kind);
            out.put_u64_le(stored.detail);
            out.put_u32_le(stored.reply.len() as u32);
            out.put_slice(&stored.reply);
        }
    }

    pub(super) fn decode(expires: bool, cursor: &mut Cursor<'_>) -> Option<Self> {
        let mut session = Self::new(cursor.u64()?);
        let count = cursor.u32()?;
        session.used_at = if expires { cursor.u64()? } else { 0 };
        for _ in 0..count {
            let number = cursor.u64()?;
            let kind = cursor.u8()?;
            let detail = cursor.u64()?;
            let len = cursor.len32()?;
            if kind > CONDITION_FAILED || session.results.back().is_some_and(|last| last.number >= number) {
                return None;
            }
            session.results.push_back(StoredResult { number, kind, detail, reply: cursor.take(len)?.into() });
        }
        Some(session)
    }
}
