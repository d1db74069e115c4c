//! [`ActiveMemtable`]: the mutable memtable that commands write to. It chooses the layer for each new row.
//!
//! | state of the memtable | new rows go into |
//! |---|---|
//! | It has few rows. | the tree, which uses the least memory |
//! | It has reached [`HASHED_FROM`] rows. | the hashed rows, to which the tree's rows are also moved |
//! | Its hashed rows were scanned or are full, or it received a range delete or a large row. | the tree, until the next flush |
//!
//! An insert into either layer causes CPU cache misses. Rows are therefore buffered, and inserted together when
//! enough have accumulated or when somebody reads. Readers must go through `ActiveMemtable::drained`, which drains the
//! buffer.

use super::hashed::{HashedRows, RowBatch};
use super::packed::{PackedRow, fits};
use super::{Entry, Memtable, WriteBuffer, row_bytes, value};
use crate::ranges::RangeTombstones;
use floe_raft::Nanos;
use floe_shard::{Pressure, StoredKey};
use std::num::NonZeroU64;
use std::sync::Arc;

/// The number of buffered rows at which a busy shard inserts them into the tree.
const UNSORTED_MAX: usize = if cfg!(test) { 5 } else { 512 };
/// The same threshold for a shard that is rarely written. With thousands of such shards, long buffers would fill
/// the write buffer.
const UNSORTED_SLOW: usize = if cfg!(test) { 3 } else { 8 };
/// Rows of this total size are inserted however few they are. The buffer also holds overwritten rows, which would make
/// a shard that rewrites a few large values look expensive to save, so that it flushed too often and kept a long WAL.
const UNSORTED_BYTES_MAX: u64 = 256 << 10;
/// A shard counts as busy if it would fill the long buffer within this time.
const FILLED_WITHIN_NS: Nanos = 1_000_000_000;
/// From this many rows on, a small chunk and its index use less memory than the tree.
const HASHED_FROM: usize = 6;
/// If one command grows the tree beyond this many rows, they stay in the tree, because moving them would stall the
/// core.
const HASHED_UP_TO: usize = if cfg!(test) { 30 } else { 2048 };

/// The memtable that commands write to.
#[derive(Default)]
pub(crate) struct ActiveMemtable {
    memtable: Memtable,
    /// The buffer for the hashed layer. It is `Some` while new rows go there, and then the tree and `unsorted` are
    /// empty.
    batch: Option<RowBatch>,
    /// The buffer for the tree, oldest first. Its rows are newer than everything in `memtable`.
    unsorted: Vec<(StoredKey, Entry)>,
    /// The memory charged for the rows in `batch` or `unsorted`.
    buffered_bytes: u64,
    /// Whether `unsorted` filled quickly the last time.
    is_busy: bool,
    /// Whether rows must go into the tree until the next flush.
    stays_in_tree: bool,
    /// When `unsorted` was last found full.
    filled_at: Option<NonZeroU64>,
}

impl ActiveMemtable {
    /// Creates a memtable from the rows of a checkpoint, at startup.
    pub(crate) fn restored(rows: Vec<(StoredKey, Entry)>) -> Self {
        let mut active = Self { stays_in_tree: !rows.iter().all(may_be_packed), ..Self::default() };
        active.memtable.set_all(rows);
        active.maybe_hash(usize::MAX);
        active
    }

    /// Sets a key's value; `None` deletes the key.
    #[inline]
    pub(crate) fn set(&mut self, key: &[u8], version: u64, bytes: Option<&[u8]>) {
        if !fits(key.len(), bytes) {
            self.stay_in_tree();
        }
        self.buffered_bytes += row_bytes(key.len(), bytes.map_or(0, <[u8]>::len));
        let Some(batch) = &mut self.batch else {
            if self.unsorted.capacity() == 0 && self.filled_at.is_some() {
                self.unsorted.reserve_exact(UNSORTED_SLOW);
            }
            return self.unsorted.push((StoredKey::new(key), bytes.and_then(|bytes| value(version, bytes))));
        };
        batch.push(key, version, bytes);
        if self.memtable.hashed().is_some_and(|hashed| batch.is_full(hashed)) {
            self.drained();
        }
    }

    /// Deletes all keys from `low` to `high`, in this memtable and in everything older.
    pub(crate) fn delete_range(&mut self, low: StoredKey, high: Option<StoredKey>) {
        // Ranges hide the whole hashed layer beneath them, so later rows must go into the tree above.
        self.stay_in_tree();
        self.drained().delete_range(low, high);
    }

    /// Finishes a command, and inserts the buffered rows into the tree if the buffer is full. `now` is called only
    /// in that case, so most commands do not read the clock.
    #[inline]
    pub(crate) fn end_command(&mut self, now: impl FnOnce() -> Nanos, write_buffer: &WriteBuffer) {
        let rows = self.unsorted.len();
        let rows_max = if self.is_busy { UNSORTED_MAX } else { UNSORTED_SLOW };
        if rows >= rows_max {
            let now = now();
            let allowed_ns = FILLED_WITHIN_NS / UNSORTED_MAX as Nanos * rows as Nanos;
            let before = std::mem::replace(&mut self.filled_at, NonZeroU64::new(now));
            self.is_busy = before.is_some_and(|at| now.saturating_sub(at.get()) <= allowed_ns);
            self.drained();
            if self.is_busy && write_buffer.pressure() == Pressure::None {
                self.unsorted.reserve_exact(UNSORTED_MAX);
            }
        } else if rows > 0 && self.buffered_bytes >= UNSORTED_BYTES_MAX {
            self.drained();
        }
        self.maybe_hash(HASHED_UP_TO);
    }

    #[inline]
    fn maybe_hash(&mut self, rows_max: usize) {
        if !self.stays_in_tree && (HASHED_FROM..=rows_max).contains(&self.memtable.rows.len()) {
            self.move_rows_to_hashed_layer();
        }
    }

    /// Moves the tree's rows into a new hashed layer, which also receives subsequent rows.
    fn move_rows_to_hashed_layer(&mut self) {
        let mut hashed = HashedRows::new();
        let mut batch = RowBatch::default();
        let old = std::mem::take(self.drained());
        // Only the tree's rows are moved, so anything else in the memtable would be lost.
        assert!(
            old.ranges.is_empty() && old.hashed.is_none(),
            "a memtable with {} deleted ranges or with hashed rows is being hashed",
            old.ranges.len()
        );
        old.rows.visit(&StoredKey::new(b""), None, false, &mut |key, entry| {
            let version = entry.as_ref().map_or(0, |row| row.version);
            batch.push(&key.to_bytes(), version, entry.as_ref().map(|row| &row.value[..]));
            if batch.is_full(&hashed) {
                hashed.add(&mut batch);
            }
            true
        });
        drop(old);
        hashed.add(&mut batch);
        self.memtable.hashed = Some(Arc::new(hashed));
        self.batch = Some(batch);
    }

    /// Sends all further rows to the tree, including those that are buffered for the hashed layer.
    fn stay_in_tree(&mut self) {
        self.stays_in_tree = true;
        if let Some(batch) = self.batch.take() {
            let mut buffer = Vec::new();
            self.unsorted.extend(batch.rows().map(|row| (row.key(&mut buffer), row.entry())));
        }
    }

    /// Inserts all buffered rows and returns the memtable. Also frees the memory of `unsorted`.
    pub(crate) fn drained(&mut self) -> &mut Memtable {
        if let (Some(batch), Some(hashed)) = (&mut self.batch, &mut self.memtable.hashed)
            && !batch.is_empty()
        {
            debug_assert!(
                self.memtable.rows.is_empty() && self.memtable.ranges.is_empty() && self.unsorted.is_empty(),
                "new hashed rows would be hidden by older rows or ranges above them"
            );
            // If a view shares the hashed rows, `make_mut` clones only their small handle, not the rows.
            if hashed.accepts_rows() { Arc::make_mut(hashed).add(batch) } else { self.stay_in_tree() }
        }
        let rows = std::mem::take(&mut self.unsorted);
        if !rows.is_empty() {
            self.memtable.set_all(rows);
        }
        self.buffered_bytes = 0;
        &mut self.memtable
    }

    /// Returns the memtable and starts an empty one.
    pub(crate) fn take(&mut self) -> Memtable {
        let memtable = std::mem::take(self.drained());
        self.batch = None;
        self.stays_in_tree = false;
        memtable
    }

    /// Whether the memtable has switched from hashed rows back to the tree, which only a flush can undo.
    pub(crate) fn has_left_hashed_rows(&self) -> bool {
        self.batch.is_none() && self.memtable.hashed.is_some()
    }

    /// Prefetches the memory that the next row will be written to.
    pub(crate) fn prefetch(&mut self) {
        if let Some(hashed) = self.memtable.hashed() {
            floe_raft::prefetch(hashed);
        }
        match &mut self.batch {
            Some(batch) => batch.prefetch(),
            None => {
                if let Some(next_slot) = self.unsorted.spare_capacity_mut().first() {
                    floe_raft::prefetch(next_slot);
                }
            }
        }
    }

    /// Returns the number of rows. A key may count more than once.
    pub(crate) fn row_count(&self) -> u64 {
        let buffered = self.unsorted.len() + self.batch.as_ref().map_or(0, RowBatch::len);
        (self.memtable.rows.len() + self.memtable.hashed().map_or(0, HashedRows::len) + buffered) as u64
    }

    /// Returns the approximate memory used by rows and ranges.
    pub(crate) fn row_bytes(&self) -> u64 {
        self.memtable.row_bytes() + self.buffered_bytes
    }

    /// Like `row_bytes`, but includes garbage and the unused capacity of `unsorted`.
    #[inline]
    pub(crate) fn bytes(&self) -> u64 {
        let spare = self.unsorted.capacity() - self.unsorted.len();
        self.memtable.bytes() + self.buffered_bytes + (spare * size_of::<(StoredKey, Entry)>()) as u64
    }

    /// Returns the approximate number of tombstones, and the deleted ranges.
    pub(crate) fn deletions(&self) -> (u64, &RangeTombstones) {
        let packed = self.batch.iter().flat_map(|batch| batch.rows()).map(PackedRow::is_deleted);
        let buffered = self.unsorted.iter().map(|(_, entry)| entry.is_none()).chain(packed);
        let hashed = self.memtable.hashed().map_or(0, HashedRows::deleted);
        (self.memtable.deleted + hashed + buffered.map(u64::from).sum::<u64>(), self.memtable.ranges())
    }
}

fn may_be_packed((key, entry): &(StoredKey, Entry)) -> bool {
    fits(key.len(), entry.as_ref().map(|row| &row.value[..]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memtable::BufferCharge;
    use std::sync::atomic::{AtomicBool, Ordering};

    #[test]
    fn only_busy_shard_gets_long_row_buffer_and_is_charged_for_it() {
        let write_buffer = WriteBuffer::new(1 << 20);
        let mut active = ActiveMemtable::default();
        let mut now = 0;
        // Writes rows with this pause between them. Returns the highest number of rows that were buffered.
        let mut write = |active: &mut ActiveMemtable, rows: usize, pause_ns: Nanos| {
            let one = |_| {
                now += pause_ns;
                active.set(b"a", 1, None);
                let buffered = active.unsorted.len();
                active.end_command(|| now, &write_buffer);
                buffered
            };
            (0..rows).map(one).max()
        };
        assert_eq!(write(&mut active, 4 * UNSORTED_SLOW, FILLED_WITHIN_NS), Some(UNSORTED_SLOW));
        assert_eq!((active.unsorted.capacity(), active.bytes()), (0, active.row_bytes()));
        assert_eq!(write(&mut active, UNSORTED_SLOW + UNSORTED_MAX, 1), Some(UNSORTED_MAX));
        let reserved = (UNSORTED_MAX * size_of::<(StoredKey, Entry)>()) as u64;
        assert_eq!(active.bytes(), active.row_bytes() + reserved);
        write(&mut active, UNSORTED_MAX, FILLED_WITHIN_NS);
        assert_eq!(active.unsorted.capacity(), 0, "a shard that is no longer busy reserves no buffer");
        let mut charge = BufferCharge::new(&write_buffer);
        charge.set(1 << 20);
        write(&mut active, UNSORTED_SLOW, 1);
        assert_eq!(active.unsorted.capacity(), 0, "no buffer is reserved while memory is short");
    }

    const KEYS: u8 = 40;

    /// Overwrites every key with this version. The value consists of copies of the version, so that torn reads show up.
    fn overwrite(active: &mut ActiveMemtable, version: u64) {
        let write_buffer = WriteBuffer::new(1 << 20);
        let value = [version.to_le_bytes(); 4];
        for key in 0..KEYS {
            active.set(&[key], version, Some(value.as_flattened()));
            active.end_command(|| 1, &write_buffer);
        }
    }

    fn assert_version(view: &Memtable, version: u64) {
        let expected = value(version, [version.to_le_bytes(); 4].as_flattened());
        for key in 0..KEYS {
            assert_eq!(view.get(&[key]), Some(expected.clone()), "key {key}");
        }
    }

    #[test]
    fn overwrites_leave_no_garbage_without_views_and_bounded_garbage_with_them() {
        let mut active = ActiveMemtable::default();
        overwrite(&mut active, 1);
        let bytes = active.drained().bytes();
        let mut most = 0;
        for version in 2..20 {
            overwrite(&mut active, version);
        }
        assert_eq!(active.drained().bytes(), bytes);
        for version in 20..200 {
            let view = active.drained().clone();
            overwrite(&mut active, version);
            assert_version(&view, version - 1);
            most = most.max(active.drained().bytes());
        }
        assert!(bytes < most && most < 2 * bytes, "{most} bytes for rows of {bytes}");
        assert!(active.batch.is_some() && active.memtable.rows.is_empty());
    }

    #[test]
    fn append_hashed_skips_deleted_and_shadowed_rows() {
        let mut active = ActiveMemtable::default();
        overwrite(&mut active, 7);
        active.set(&[1], 8, None);
        active.drained();
        active.delete_range(StoredKey::new(&[2]), Some(StoredKey::new(&[3])));
        active.set(&[3], 9, Some(b"in the tree"));
        let view = active.drained();
        let mut out = vec![0xFF];
        let versions = [0, 1, 2, 3, KEYS].map(|key| view.append_hashed(&[key], &mut out));
        assert_eq!(versions, [Some(7), None, None, None, None]);
        assert_eq!(out, [&[0xFF], [7_u64.to_le_bytes(); 4].as_flattened()].concat());
    }

    #[test]
    fn views_keep_their_rows_while_the_first_chunk_grows() {
        let mut rows = HashedRows::new();
        let mut batch = RowBatch::default();
        let mut views = Vec::new();
        for version in 1..50 {
            batch.push(&[version as u8 % 9], version, Some(b""));
            rows.add(&mut batch);
            views.push((version, rows.clone()));
        }
        assert_eq!(views[0].1.garbage_bytes(), 0, "one row needs no more than its own size");
        for (newest, view) in views {
            for version in (1..=newest).rev().take(9) {
                assert_eq!(view.get(&[version as u8 % 9]), Some(value(version, b"")), "view {newest}");
            }
        }
    }

    #[test]
    fn rows_written_after_scan_bypass_hashed_layer_until_flush() {
        let mut active = ActiveMemtable::default();
        overwrite(&mut active, 1);
        let view = active.drained().clone();
        assert_eq!(view.hashed().unwrap().scan(&(StoredKey::new(&[10]), None), false, 0).count(), 30);
        overwrite(&mut active, 2);
        assert!(
            std::ptr::eq(active.drained().hashed().unwrap(), view.hashed().unwrap())
                && active.has_left_hashed_rows()
        );
        assert_version(&active.take(), 2);
        overwrite(&mut active, 3);
        assert!(active.batch.is_some());
    }

    #[test]
    fn view_on_another_thread_is_unaffected_by_concurrent_overwrites() {
        let mut active = ActiveMemtable::default();
        let is_done = AtomicBool::new(false);
        let published = parking_lot::Mutex::new(None);
        let read = || {
            while !is_done.load(Ordering::Relaxed) {
                let taken = published.lock().take();
                if let Some((view, version)) = taken {
                    assert_version(&view, version);
                }
                std::thread::yield_now();
            }
        };
        std::thread::scope(|scope| {
            scope.spawn(read);
            for version in 1..2000 {
                overwrite(&mut active, version);
                if version % 3 == 0 {
                    *published.lock() = Some((active.drained().clone(), version));
                }
            }
            is_done.store(true, Ordering::Relaxed);
        });
    }
}
