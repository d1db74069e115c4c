//! The body of the durable store's Raft snapshots. It contains either all rows, for sending to a follower, or the
//! number of a tree on this node. `checkpoint` and `manifest` define the other kinds of body.
//!
//! ```text
//!  0  magic "FLOELSM2"
//!  8  kind u32: 1 = rows, 2 = a tree | 0 u32
//! 16  state hash u64
//! 24  rows: 0 u64  | a tree: its number u64
//! 32  rows x { key_len u32, value_len u32, version u64, key, value }, keys ascending, to the end
//! ```
//!
//! The body has no checksum of its own, because the snapshot file has one.

use super::error::StoreError;
use super::view::LsmView;
use floe_shard::kinds::LSM_SNAPSHOT_MAGIC;
use floe_shard::{Dump, KEY_BYTES_MAX, KeyRange, VALUE_BYTES_MAX};
use std::io::{self, Read, Write};

const HEADER_BYTES: usize = 32;
/// The size of a row's header, which precedes its key and value.
const ROW_HEADER_BYTES: usize = 16;
const ROWS: u32 = 1;
const TREE: u32 = 2;

/// Encodes a snapshot body that refers to a tree.
pub(super) fn encode_tree_reference(hash: u64, tree: u64) -> [u8; HEADER_BYTES] {
    header(TREE, hash, tree)
}

fn header(kind: u32, hash: u64, number: u64) -> [u8; HEADER_BYTES] {
    let mut bytes = [0; HEADER_BYTES];
    bytes[..8].copy_from_slice(LSM_SNAPSHOT_MAGIC);
    bytes[8..12].copy_from_slice(&kind.to_le_bytes());
    bytes[16..24].copy_from_slice(&hash.to_le_bytes());
    bytes[24..].copy_from_slice(&number.to_le_bytes());
    bytes
}

/// Returns the state hash and the number in a header, or `None` if the bytes are not a header of this kind.
fn decode_header(kind: u32, bytes: &[u8; HEADER_BYTES]) -> Option<(u64, u64)> {
    let u64_at = |at: usize| bytes[at..at + 8].first_chunk().map(|chunk| u64::from_le_bytes(*chunk));
    let hash = u64_at(16)?;
    let number = u64_at(24)?;
    (header(kind, hash, number) == *bytes).then_some((hash, number))
}

/// Returns the state hash and the tree number, or `None` if the body does not refer to a tree.
pub(super) fn decode_tree_reference(bytes: &[u8]) -> Option<(u64, u64)> {
    decode_header(TREE, bytes.try_into().ok()?)
}

/// An incremental parser for a snapshot of rows, which arrives in parts that may be split at any byte.
#[derive(Default)]
pub(super) struct RowReader {
    hash: Option<u64>,
    /// Bytes that have arrived but have not been parsed yet.
    bytes: Vec<u8>,
    last_key: Option<Vec<u8>>,
}

impl RowReader {
    /// Creates a reader whose buffer has an initial capacity of `bytes`.
    pub(super) fn with_capacity(bytes: usize) -> Self {
        Self { bytes: Vec::with_capacity(bytes), ..Self::default() }
    }

    /// Returns the number of buffered bytes.
    pub(super) fn buffered_bytes(&self) -> usize {
        self.bytes.len()
    }

    /// Appends the next part.
    ///
    /// # Errors
    /// Fails if the snapshot does not start with the header for rows.
    pub(super) fn add(&mut self, part: &[u8]) -> Result<(), StoreError> {
        self.bytes.extend_from_slice(part);
        if self.hash.is_none()
            && let Some(header) = self.bytes.first_chunk()
        {
            let (hash, _) = decode_header(ROWS, header).ok_or_else(|| {
                StoreError::other(
                    "the leader's snapshot holds no rows of the durable store: all nodes must have the same \
                     `store.kind`",
                )
            })?;
            self.hash = Some(hash);
            self.bytes.drain(..HEADER_BYTES);
        }
        Ok(())
    }

    /// Consumes the complete rows in the buffer, and calls `visitor` with the key, version and value of each, in key
    /// order.
    ///
    /// # Errors
    /// Stops at the first error from `visitor`, or at a row that is malformed or out of order.
    pub(super) fn read(
        &mut self,
        mut visitor: impl FnMut(&[u8], u64, &[u8]) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        if self.hash.is_none() {
            return Ok(());
        }
        let mut rest = &self.bytes[..];
        while let Some((key, version, value)) = split_row(&mut rest)? {
            let is_first = self.last_key.is_none();
            let last_key = self.last_key.get_or_insert_default();
            if !is_first && key <= &last_key[..] {
                return Err(StoreError::other("the rows of a snapshot are not in order"));
            }
            last_key.clear();
            last_key.extend_from_slice(key);
            visitor(key, version, value)?;
        }
        let read = self.bytes.len() - rest.len();
        self.bytes.drain(..read);
        Ok(())
    }

    /// Returns the state hash.
    ///
    /// # Errors
    /// Fails if the header has not arrived.
    pub(super) fn hash(&self) -> Result<u64, StoreError> {
        let len = self.bytes.len();
        self.hash.ok_or_else(|| {
            StoreError::other(format!("the snapshot ends after {len} bytes, within its header"))
        })
    }

    /// Checks that no bytes are left, after all parts were added and all rows were read.
    ///
    /// # Errors
    /// Fails if the snapshot ends in the middle of a row.
    pub(super) fn finish(&self) -> Result<(), StoreError> {
        match self.bytes.len() {
            0 => Ok(()),
            left => Err(StoreError::other(format!("the snapshot ends {left} bytes into a row"))),
        }
    }
}

/// The key, version and value of a row.
pub(super) type RawRow<'a> = (&'a [u8], u64, &'a [u8]);

/// Splits the first row off `rest`. Returns `None` if `rest` does not contain a complete row.
pub(super) fn split_row<'a>(rest: &mut &'a [u8]) -> Result<Option<RawRow<'a>>, StoreError> {
    let Some((header, after)) = rest.split_first_chunk::<ROW_HEADER_BYTES>() else { return Ok(None) };
    let (key_len, value_len, version) = decode_row_header(header);
    if key_len > KEY_BYTES_MAX || value_len > VALUE_BYTES_MAX {
        return Err(StoreError::corruption(format!(
            "the snapshot is corrupt: a row has a key of {key_len} bytes and a value of {value_len}"
        )));
    }
    let Some((row, after)) = after.split_at_checked(key_len + value_len) else { return Ok(None) };
    *rest = after;
    Ok(Some((&row[..key_len], version, &row[key_len..])))
}

/// Reads the next row into `buffer`. The buffer grows only as data arrives, so a corrupt length cannot cause a huge
/// allocation.
pub(super) fn read_row<'a>(from: &mut impl Read, buffer: &'a mut Vec<u8>) -> io::Result<RawRow<'a>> {
    let mut header = [0; ROW_HEADER_BYTES];
    from.read_exact(&mut header)?;
    let (key_len, value_len, version) = decode_row_header(&header);
    buffer.clear();
    if from.take((key_len + value_len) as u64).read_to_end(buffer)? < key_len + value_len {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok((&buffer[..key_len], version, &buffer[key_len..]))
}

/// Decodes a row's header into the key length, the value length and the version.
fn decode_row_header(header: &[u8; ROW_HEADER_BYTES]) -> (usize, usize, u64) {
    let len = |at: usize| u32::from_le_bytes(header.as_chunks().0[at]) as usize;
    (len(0), len(1), u64::from_le_bytes(header.as_chunks().0[1]))
}

/// A snapshot that contains all rows of a view within a key range.
pub(super) struct FullSnapshot {
    view: LsmView,
    range: KeyRange,
    hash: u64,
}

impl FullSnapshot {
    pub(super) fn new(view: LsmView, range: KeyRange, hash: u64) -> Self {
        Self { view, range, hash }
    }
}

impl Dump for FullSnapshot {
    fn write(self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(&header(ROWS, self.hash, 0))?;
        let mut written = Ok(());
        let KeyRange { start, end } = &self.range;
        let read =
            self.view.visit((start, (!end.is_empty()).then_some(end)), false, u64::MAX, &mut |key, found| {
                written = write_row(out, &key, found.version, &found.value);
                written.is_ok()
            });
        written.and(read.map(drop).map_err(io::Error::other))
    }
}

/// Writes one row.
pub(super) fn write_row(out: &mut dyn Write, key: &[u8], version: u64, value: &[u8]) -> io::Result<()> {
    out.write_all(&(key.len() as u32).to_le_bytes())?;
    out.write_all(&(value.len() as u32).to_le_bytes())?;
    out.write_all(&version.to_le_bytes())?;
    out.write_all(key)?;
    out.write_all(value)
}

#[cfg(test)]
mod tests {
    use super::super::memtable::{Memtable, value};
    use super::*;
    use floe_shard::StoredKey;

    fn whole(rows: Vec<(StoredKey, super::super::memtable::Entry)>) -> Box<FullSnapshot> {
        let mut active = Memtable::default();
        active.set_all(rows);
        Box::new(FullSnapshot::new(LsmView { active, ..LsmView::default() }, KeyRange::all(), 77))
    }

    fn sample() -> Vec<u8> {
        let rows = [("", value(2, b"no key")), ("a", value(3, b"one")), ("b", value(4, b"")), ("c", None)];
        let rows = rows.map(|(key, entry)| (StoredKey::new(key.as_bytes()), entry));
        let mut bytes = Vec::new();
        whole(rows.into()).write(&mut bytes).unwrap();
        bytes
    }

    type Row = (Vec<u8>, u64, Vec<u8>);

    /// Returns the state hash and the rows.
    fn read<'a>(parts: impl IntoIterator<Item = &'a [u8]>) -> Result<(u64, Vec<Row>), StoreError> {
        let mut reader = RowReader::default();
        let mut rows = Vec::new();
        for part in parts {
            reader.add(part)?;
            reader.read(|key, version, value| {
                rows.push((key.to_vec(), version, value.to_vec()));
                Ok(())
            })?;
        }
        reader.finish()?;
        reader.hash().map(|hash| (hash, rows))
    }

    #[test]
    fn snapshot_rows_round_trip_when_split_at_any_bytes() {
        let bytes = sample();
        let row = |key: &str, version, value: &str| (key.into(), version, value.into());
        let rows = vec![row("", 2, "no key"), row("a", 3, "one"), row("b", 4, "")];
        for first in 0..=bytes.len() {
            for second in first..=bytes.len() {
                let parts = [&bytes[..first], &bytes[first..second], &bytes[second..]];
                assert_eq!(read(parts), Ok((77, rows.clone())), "cut at {first} and {second}");
            }
        }
    }

    #[test]
    fn truncated_or_malformed_row_snapshot_is_rejected() {
        let bytes = sample();
        let row_ends = |at: &usize| [32, 54, 74, bytes.len()].contains(at);
        for at in (0..bytes.len()).filter(|at| !row_ends(at)) {
            assert!(read([&bytes[..at]]).is_err(), "cut at {at}");
        }
        assert!(read([&encode_tree_reference(77, 5)[..]]).is_err(), "a tree");
        let swapped = [&bytes[..32], &bytes[54..74], &bytes[32..54], &bytes[74..]].concat();
        assert!(read([&swapped[..]]).is_err(), "not in order");
        let mut oversized = bytes[..40].to_vec();
        oversized[36..40].fill(0xFF);
        oversized.extend_from_slice(&[0; 8]);
        assert!(read([&oversized[..]]).unwrap_err().to_string().contains("4294967295"), "an oversized row");
    }

    #[test]
    fn tree_reference_round_trips_and_rejects_corrupt_header() {
        let bytes = encode_tree_reference(77, 5);
        assert_eq!(decode_tree_reference(&bytes), Some((77, 5)));
        assert_eq!(decode_tree_reference(&sample()[..32]), None);
        for at in 0..16 {
            let mut corrupted = bytes;
            corrupted[at] ^= 0x20;
            assert_eq!(decode_tree_reference(&corrupted), None, "byte {at} flipped");
            assert_eq!(decode_tree_reference(&bytes[..at]), None, "cut at {at}");
        }
    }

    /// A writer that accepts only a few bytes and counts the calls.
    struct LimitedWriter {
        room: usize,
        calls: usize,
    }

    impl Write for LimitedWriter {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.calls += 1;
            self.room = self.room.checked_sub(bytes.len()).ok_or(io::ErrorKind::StorageFull)?;
            Ok(bytes.len())
        }
        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn full_snapshot_streams_rows_and_stops_at_first_write_error() {
        let key = |at: u64| (StoredKey::new(&at.to_be_bytes()), value(at, &[7; 100]));
        let mut out = LimitedWriter { room: 1000, calls: 0 };
        let error = whole((0..10_000).map(key).collect()).write(&mut out).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
        assert!(out.calls < 50, "{} writes to a writer that accepts only 1,000 bytes", out.calls);
    }
}
