//! [`Results`]: what came of the writes that count once. A copy of such a write gets the first one's result.
//!
//! The table is a part of a shard's replicated state. Dumps hold it, and both halves of a split keep all of it.
//!
//! Invariant: of a write that was executed, the table has the result, or the write's number is below its handle's
//! lowest open one, or it isn't above the *horizon*. Clocks make the numbers, so they decide who is forgotten first,
//! and never what is executed.
//!
//! ```text
//! horizon u64 | handles x { id u128, lowest open number u64, count u32, results }      nothing if the table is empty
//! result:  number u64 | kind u8: 0 written, 1 written with a reply, 2 condition failed
//!          | version or condition u64 | length u32 | reply
//! ```

use std::collections::BTreeMap;

use bytes::{BufMut, Bytes};
use floe_raft::{Part, Planted, is_planted};

use crate::command::Stamp;
use crate::cursor::Cursor;
use crate::query::Versioned;
use crate::request::{Answer, Refusal};

/// Most bytes of the encoded handles. All replicas must forget alike, so this is a part of the commands' version.
const BYTES_MAX: usize = 64 << 10;
const HANDLE_BYTES: usize = 28;
const RESULT_BYTES: usize = 21;

/// See the head of this file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Results {
    handles: BTreeMap<u128, Handle>,
    horizon: u64,
    bytes: usize,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Handle {
    lowest_open: u64,
    results: BTreeMap<u64, Noted>,
}

/// An answer as it is encoded.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Noted {
    kind: u8,
    number: u64,
    reply: Bytes,
}

impl Noted {
    fn of(answer: &Answer) -> Option<Self> {
        let (kind, number, reply) = match answer {
            Answer::Written { version } => (0, *version, Bytes::new()),
            Answer::Value(Some(Versioned { version, value })) => (1, *version, value.clone()),
            Answer::ConditionFailed { condition } => (2, u64::from(*condition), Bytes::new()),
            _ if is_planted(Planted::RefusalNoted) => (2, 0, Bytes::new()),
            _ => return None,
        };
        Some(Self { kind, number, reply })
    }

    fn answer(&self) -> Answer {
        match self.kind {
            0 => Answer::Written { version: self.number },
            1 if floe_raft::Bug::SumNotRepeated.is_planted() => Answer::Written { version: self.number },
            1 => Answer::Value(Some(Versioned { version: self.number, value: self.reply.clone() })),
            _ => Answer::ConditionFailed { condition: self.number as u32 },
        }
    }

    fn bytes(&self) -> usize {
        RESULT_BYTES + self.reply.len()
    }
}

impl Handle {
    fn newest(&self) -> u64 {
        self.results.last_key_value().map_or(self.lowest_open, |(number, _)| *number)
    }

    fn bytes(&self) -> usize {
        HANDLE_BYTES + self.results.values().map(Noted::bytes).sum::<usize>()
    }
}

impl Part for Results {
    fn empty() -> &'static Self {
        const { &Self { handles: BTreeMap::new(), horizon: 0, bytes: 0 } }
    }

    fn is_empty(&self) -> bool {
        self == Self::empty()
    }
}

impl Results {
    /// What came of an earlier copy of the write.
    pub fn get(&self, stamp: Stamp) -> Option<Answer> {
        self.handles.get(&stamp.handle)?.results.get(&stamp.number).map(Noted::answer)
    }

    /// The answer to a write that isn't to be executed, because an earlier copy was, or may have been.
    pub fn recall(&self, stamp: Stamp) -> Option<Answer> {
        let lowest_open = self.handles.get(&stamp.handle).map_or(0, |handle| handle.lowest_open);
        let horizon = self.horizon.max(lowest_open.saturating_sub(1));
        self.get(stamp)
            .or((stamp.number <= horizon).then_some(Answer::Refused(Refusal::Forgotten { horizon })))
    }

    /// Notes the answer to a write that [`Results::recall`] had none for. A refusal isn't noted: the next copy may
    /// fare better.
    pub fn note(&mut self, stamp: Stamp, answer: &Answer) {
        let Some(noted) = Noted::of(answer) else { return };
        self.bytes += noted.bytes() + if self.handles.contains_key(&stamp.handle) { 0 } else { HANDLE_BYTES };
        let handle = self.handles.entry(stamp.handle).or_default();
        handle.results.insert(stamp.number, noted);
        handle.lowest_open = handle.lowest_open.max(stamp.lowest_open);
        while let Some(answered) =
            handle.results.first_entry().filter(|first| *first.key() < handle.lowest_open)
        {
            self.bytes -= answered.remove().bytes();
        }
        while self.bytes > BYTES_MAX
            && let Some((&id, oldest)) = self.handles.iter().min_by_key(|(_, handle)| handle.newest())
        {
            if !is_planted(Planted::HorizonStays) {
                self.horizon = self.horizon.max(oldest.newest());
            }
            self.bytes -= oldest.bytes();
            self.handles.remove(&id);
        }
    }

    /// A cheap summary, equal on all replicas at one mark; 0 for an empty table.
    pub(crate) fn summary(&self) -> u64 {
        self.horizon.rotate_left(20) ^ self.bytes as u64
    }

    /// The table as bytes.
    pub fn encode(&self) -> Bytes {
        if self.is_empty() {
            return Bytes::new();
        }
        let mut out = Vec::with_capacity(8 + self.bytes);
        out.put_u64_le(self.horizon);
        for (id, handle) in &self.handles {
            out.put_u128_le(*id);
            out.put_u64_le(handle.lowest_open);
            out.put_u32_le(handle.results.len() as u32);
            for (number, noted) in &handle.results {
                out.put_u64_le(*number);
                out.put_u8(noted.kind);
                out.put_u64_le(noted.number);
                out.put_u32_le(noted.reply.len() as u32);
                out.put_slice(&noted.reply);
            }
        }
        out.into()
    }

    /// The table that the bytes encode; `None` if they are no table.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (mut cursor, mut handles) = (Cursor::new(bytes), BTreeMap::new());
        let horizon = if bytes.is_empty() { 0 } else { cursor.u64()? };
        while !cursor.is_empty() {
            let handle: &mut Handle = handles.entry(u128::from_le_bytes(cursor.array()?)).or_default();
            handle.lowest_open = cursor.u64()?;
            for _ in 0..cursor.u32()? {
                let (of, kind, number, len) = (cursor.u64()?, cursor.u8()?, cursor.u64()?, cursor.len32()?);
                handle
                    .results
                    .insert(of, Noted { kind, number, reply: Bytes::copy_from_slice(cursor.take(len)?) });
            }
        }
        let bytes = handles.values().map(Handle::bytes).sum();
        (bytes <= BYTES_MAX).then_some(Self { handles, horizon, bytes })
    }
}
