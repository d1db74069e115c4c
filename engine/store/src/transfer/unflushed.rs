//! The last file of an SSTable transfer, which contains the rows that the leader has only in memory.
//!
//! The file does not exist on the leader's disk. The leader encodes each chunk on demand from a view of its
//! memtables, and the follower flushes the file on top of the SSTables that it has received. The leader therefore
//! needs neither disk space for a flush nor the Raft log entries of these rows.
//!
//! ```text
//!  0  state hash u64
//!  8  number of deleted ranges u64
//! 16  each range as a row: its start as the key, its end as the value
//!     rows as in `checkpoint`, to the end
//! ```

use std::io::{self, BufRead, BufReader, Read};

use bytes::Bytes;
use floe_os::environment;
use floe_os::vfs::{DataPath, File};
use floe_shard::{KeyRange, StoredKey};
use xxhash_rust::xxh3::Xxh3Default;

use super::manifest::Content;
use crate::checkpoint::{DELETED, write_entry};
use crate::error::StoreError;
use crate::flush::FlushWriter;
use crate::memtable::{Memtable, Range};
use crate::snapshot_format::{read_row, write_row};
use crate::tree::{FlushRecord, Tree};

/// The approximate distance between bookmarks. A chunk is encoded starting from the last bookmark before it.
const BOOKMARK_BYTES: usize = if cfg!(test) { 700 } else { 64 << 10 };
const READ_BYTES: usize = 256 << 10;

/// The leader's side: a virtual file that can be read at any offset.
pub(crate) struct UnflushedSource {
    /// The bytes before the first row.
    head: Vec<u8>,
    memtable: Memtable,
    range: KeyRange,
    /// The file offset and key of some rows, in ascending order.
    bookmarks: Vec<(u64, Bytes)>,
    pub(crate) content: Content,
}

impl UnflushedSource {
    /// Computes the file's length, checksum and bookmarks. This visits all rows, so the core must not call it.
    pub(crate) fn new(hash: u64, memtable: Memtable, range: KeyRange) -> Self {
        let deleted = memtable.ranges().to_vec();
        let memtable = memtable.sorted();
        let mut head = [hash, deleted.len() as u64].map(u64::to_le_bytes).concat();
        for (low, high) in deleted {
            let high = high.map_or_default(|high| high.to_bytes());
            expect_written(write_row(&mut head, &low.to_bytes(), DELETED, &high));
        }
        let mut sum = Xxh3Default::new();
        let mut len = 0;
        let mut piece = head.clone();
        let mut bookmarks = Vec::new();
        memtable.visit(&range, &mut |key, entry| {
            if bookmarks.is_empty() || piece.len() as u64 >= environment::limit(BOOKMARK_BYTES as u64) {
                sum.update(&piece);
                len += piece.drain(..).len() as u64;
                bookmarks.push((len, Bytes::copy_from_slice(key)));
            }
            expect_written(write_entry(&mut piece, key, entry));
            true
        });
        sum.update(&piece);
        let content = Content { len: len + piece.len() as u64, checksum: sum.digest128() };
        Self { head, memtable, range, bookmarks, content }
    }

    /// Encodes `len` bytes starting at `offset`. The range must lie within the file.
    pub(crate) fn read(&self, offset: u64, len: usize) -> Bytes {
        debug_assert!(
            offset + len as u64 <= self.content.len,
            "{len} bytes at {offset} exceed {:?}",
            self.content
        );
        let mut bytes = Vec::with_capacity(len + 2 * BOOKMARK_BYTES);
        let passed_bookmarks = self.bookmarks.partition_point(|(at, _)| *at <= offset);
        let (skipped, start) = match self.bookmarks[..passed_bookmarks].last() {
            Some((at, key)) => ((offset - at) as usize, key),
            None => {
                bytes.extend(self.head[offset as usize..].iter().take(len));
                (0, &self.range.start)
            }
        };
        self.memtable.visit(
            &KeyRange { start: start.clone(), end: self.range.end.clone() },
            &mut |key, entry| {
                expect_written(write_entry(&mut bytes, key, entry));
                bytes.len() < skipped + len
            },
        );
        Bytes::from(bytes).slice(skipped..skipped + len)
    }
}

fn expect_written(written: io::Result<()>) {
    written.expect("writing to a vector cannot fail");
}

/// The follower's side, which streams the downloaded file one row at a time.
pub(crate) struct UnflushedFile {
    pub(crate) hash: u64,
    deleted: Vec<Range>,
    rest: BufReader<File>,
}

impl UnflushedFile {
    pub(crate) fn open(path: &DataPath) -> io::Result<Self> {
        let mut rest = BufReader::with_capacity(READ_BYTES, path.open()?);
        let mut numbers = [[0; 8]; 2];
        rest.read_exact(numbers.as_flattened_mut())?;
        let [hash, ranges] = numbers.map(u64::from_le_bytes);
        let mut buffer = Vec::new();
        let range = |_| {
            let (low, _, high) = read_row(&mut rest, &mut buffer)?;
            Ok((StoredKey::new(low), (!high.is_empty()).then(|| StoredKey::new(high))))
        };
        Ok(Self { hash, deleted: (0..ranges).map(range).collect::<io::Result<_>>()?, rest })
    }

    /// Writes into `tree` what a flush on the leader would have written.
    pub(crate) fn flush(mut self, tree: &Tree, head: FlushRecord) -> Result<(), StoreError> {
        FlushWriter::flush(tree, &std::mem::take(&mut self.deleted), head, |writer| self.write(writer))
            .map(drop)
    }

    fn write(mut self, writer: &mut FlushWriter) -> Result<(), StoreError> {
        let fail = |error| StoreError::io_in("reading the leader's unflushed rows", &error);
        let mut buffer = Vec::new();
        let mut last_key: Option<Vec<u8>> = None;
        while !self.rest.fill_buf().map_err(fail)?.is_empty() {
            let (key, version, value) = read_row(&mut self.rest, &mut buffer).map_err(fail)?;
            if Some(key) <= last_key.as_deref() {
                return Err(StoreError::other("the leader's unflushed rows are not in order"));
            }
            key.clone_into(last_key.get_or_insert_default());
            writer.set(key, (version != DELETED).then_some((version, value)))?;
        }
        Ok(())
    }
}
