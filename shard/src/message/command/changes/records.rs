//! The encoding of changes, both in a buffer and in the response to a poll. Each record holds the changes of one
//! log entry. The format is part of the protocol, and its integers are little-endian.
//!
//! ```text
//! record:  version u64 | length u32 | changes
//! change:  kind u8 | length u32 | length u32 | key or start | value or end
//! ```

use crate::message::command::transaction::Span;
use crate::message::cursor::Cursor;

/// The size of a record without its changes.
pub(crate) const RECORD_HEAD_BYTES: usize = 12;
const CHANGE_HEAD_BYTES: usize = 9;

/// One change.
#[derive(Clone, Copy)]
pub enum RecordedChange<'a> {
    /// A put of a key and a value.
    Put(&'a [u8], &'a [u8]),
    /// A delete of a key or a range.
    Delete(Span<&'a [u8]>),
}

impl<'a> RecordedChange<'a> {
    pub(crate) fn span(self) -> Span<&'a [u8]> {
        match self {
            Self::Put(key, _) => Span::Key(key),
            Self::Delete(span) => span,
        }
    }

    /// The number of bytes that [`RecordedChange::append_to`] appends.
    pub(crate) fn encoded_len(self) -> usize {
        let (_, first, second) = self.fields();
        CHANGE_HEAD_BYTES + first.len() + second.len()
    }

    fn fields(self) -> (u8, &'a [u8], &'a [u8]) {
        match self {
            Self::Put(key, value) => (0, key, value),
            Self::Delete(Span::Key(key)) => (1, key, &[]),
            Self::Delete(Span::Range(start, end)) => (2, start, end),
        }
    }

    pub(crate) fn append_to(self, out: &mut Vec<u8>) {
        let (kind, first, second) = self.fields();
        out.push(kind);
        out.extend_from_slice([first, second].map(|field| (field.len() as u32).to_le_bytes()).as_flattened());
        out.extend_from_slice(first);
        out.extend_from_slice(second);
    }
}

/// Appends a record with the changes that `fill` appends. If there are none, nothing is appended.
pub(crate) fn append_record(out: &mut Vec<u8>, version: u64, fill: impl FnOnce(&mut Vec<u8>)) {
    let at = out.len();
    out.extend_from_slice(&version.to_le_bytes());
    out.extend_from_slice(&[0; 4]);
    fill(out);
    match out.len() - at - RECORD_HEAD_BYTES {
        0 => out.truncate(at),
        len => out[at + 8..at + RECORD_HEAD_BYTES].copy_from_slice(&(len as u32).to_le_bytes()),
    }
}

/// An iterator over the changes of one entry. If bytes remain after it ends, they are malformed.
pub struct ChangeRecord<'a>(pub &'a [u8]);

impl<'a> Iterator for ChangeRecord<'a> {
    type Item = RecordedChange<'a>;

    fn next(&mut self) -> Option<RecordedChange<'a>> {
        let mut cursor = Cursor::new(self.0);
        let [kind] = cursor.array()?;
        let first = cursor.len32()?;
        let second = cursor.len32()?;
        let change = match (kind, cursor.take(first)?, cursor.take(second)?) {
            (0, key, value) => RecordedChange::Put(key, value),
            (1, key, _) => RecordedChange::Delete(Span::Key(key)),
            (2, start, end) => RecordedChange::Delete(Span::Range(start, end)),
            _ => return None,
        };
        self.0 = cursor.rest();
        Some(change)
    }
}

/// An iterator over records and their versions. If bytes remain after it ends, they are malformed.
pub struct ChangeRecords<'a>(pub &'a [u8]);

impl<'a> Iterator for ChangeRecords<'a> {
    type Item = (u64, ChangeRecord<'a>);

    fn next(&mut self) -> Option<Self::Item> {
        let mut cursor = Cursor::new(self.0);
        let version = cursor.u64()?;
        let len = cursor.len32()?;
        let record = ChangeRecord(cursor.take(len)?);
        self.0 = cursor.rest();
        Some((version, record))
    }
}
