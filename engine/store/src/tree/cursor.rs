//! [`Cursor`]: a merging iterator over several sorted runs, used by scans and compactions.
//!
//! For each key it yields the row from the newest run, which may be a tombstone. Rows are borrowed from their
//! blocks, so iterating does not allocate per row. There are few runs, so the cursor keeps them in a sorted vector
//! instead of a heap.
//!
//! The index has the key and the version of a long row, so its block is read only by [`Cursor::load_value`]. A cursor
//! therefore holds at most one large value, however many runs it merges.

mod run;

use self::run::RunCursor;
use super::cache::CacheHint;
use super::extent::{Extent, Run, overlapping};
use super::files::ReadTier;
use super::{Tables, stored_keys_between, user_key};
use crate::error::StoreError;
use crate::format::Keys;
use std::borrow::Cow;
use std::cmp::Ordering;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// How a scan reads.
#[derive(Clone, Copy)]
pub(crate) struct ReadOptions {
    pub(crate) reverse: bool,
    pub(crate) tier: ReadTier,
    /// Whether long values will be skipped, so that they should not be read ahead.
    pub(crate) is_keys_only: bool,
}

impl ReadOptions {
    /// Reads whole rows in ascending order, and may block on the disk.
    pub(crate) const FORWARD: Self = Self { reverse: false, tier: ReadTier::Disk, is_keys_only: false };
}

/// What the index says about a long row whose block has not been read.
#[derive(Clone, Copy)]
pub(crate) struct UnreadValue {
    pub(crate) version: u64,
    /// A lower bound on the length of the value.
    pub(crate) len_min: usize,
}

impl Tables {
    /// Returns a cursor over the keys from `low` (inclusive) to `high` (exclusive, or unbounded if `None`),
    /// including tombstones.
    pub(crate) fn rows(
        &self,
        low: &[u8],
        high: Option<&[u8]>,
        options: ReadOptions,
    ) -> Result<Cursor<'_>, StoreError> {
        let keys = stored_keys_between(low, high);
        let cursor = Cursor::new(&self.runs, ScanSpec { keys, options, hint: CacheHint::Sometimes })?;
        // Count the scans that have to merge several runs, because enough of them trigger a compaction.
        if cursor.order.len() > 1 {
            self.folder.scans.fetch_add(1, Relaxed);
        }
        Ok(cursor)
    }
}

/// The specification of a scan: which stored keys it reads, in which direction, and how it uses the disk and the
/// cache.
pub(super) struct ScanSpec {
    pub(super) keys: Keys,
    pub(super) options: ReadOptions,
    pub(super) hint: CacheHint,
}

impl ScanSpec {
    fn next<I: DoubleEndedIterator>(&self, left: &mut I) -> Option<I::Item> {
        if self.options.reverse { left.next_back() } else { left.next() }
    }
}

/// An iterator that is positioned at the newest row of a key. It must not be used after an error.
pub(crate) struct Cursor<'a> {
    spec: ScanSpec,
    /// One cursor per run, newest first.
    runs: Vec<RunCursor<'a>>,
    /// The indexes of the runs that still have rows, sorted by their current key and then from newest to oldest.
    order: Vec<usize>,
}

impl<'a> Cursor<'a> {
    pub(super) fn new(runs: &'a [Run], spec: ScanSpec) -> Result<Self, StoreError> {
        let runs = Vec::from_iter(runs.iter().map(|run| RunCursor::new(overlapping(run, &spec.keys))));
        let mut cursor = Self { spec, order: (0..runs.len()).collect(), runs };
        // This is an insertion sort: going backwards, each run is positioned and moved into the sorted tail.
        for at in (0..cursor.order.len()).rev() {
            cursor.step_at(at)?;
        }
        Ok(cursor)
    }

    /// Returns the current user key, or `None` at the end.
    pub(crate) fn key(&self) -> Option<Cow<'_, [u8]>> {
        self.stored_key().map(user_key)
    }

    pub(super) fn stored_key(&self) -> Option<&[u8]> {
        self.order.first().map(|&run| &self.runs[run].key[..])
    }

    /// Whether the current row is a tombstone.
    pub(crate) fn is_deleted(&self) -> bool {
        self.unread_value().is_none() && self.value().is_none()
    }

    /// Describes the current value if it has yet to be loaded.
    #[inline]
    pub(crate) fn unread_value(&self) -> Option<UnreadValue> {
        self.runs[*self.order.first()?].unread_value()
    }

    /// Reads the current value, unless it is in memory already.
    #[inline]
    pub(crate) fn load_value(&mut self) -> Result<(), StoreError> {
        match self.order.first() {
            Some(&run) => self.runs[run].load_value(&self.spec),
            None => Ok(()),
        }
    }

    /// Returns the current value in its stored form, or `None` for a tombstone.
    ///
    /// # Panics
    /// If the value is long and has not been loaded.
    #[inline]
    pub(crate) fn value(&self) -> Option<&[u8]> {
        self.runs[*self.order.first()?].value()
    }

    /// If a forward scan has just entered a block within which no other run has a key, returns its extent. Also
    /// returns the next key of any other run, if there is one.
    #[inline]
    pub(super) fn undisturbed_block(&self) -> Option<(&'a Arc<Extent>, Option<&[u8]>)> {
        let (extent, last_key) = self.runs[*self.order.first()?].entered_block()?;
        let next = self.order.get(1).map(|&run| &self.runs[run].key[..]);
        next.is_none_or(|next| last_key < next).then_some((extent, next))
    }

    /// Advances to the next key.
    pub(crate) fn step(&mut self) -> Result<(), StoreError> {
        // Skip the older rows of the current key first, while the newest run still has the key to compare with.
        while let [first, second, ..] = self.order[..]
            && self.runs[first].compare(&self.runs[second]).is_eq()
        {
            self.step_at(1)?;
        }
        self.step_at(0)
    }

    /// Advances the run at position `at` of `order`, and moves it back to its sorted position.
    fn step_at(&mut self, mut at: usize) -> Result<(), StoreError> {
        let Some(&run) = self.order.get(at) else { return Ok(()) };
        if !self.runs[run].step(&self.spec)? {
            self.order.remove(at);
            return Ok(());
        }
        while let Some(&next) = self.order.get(at + 1) {
            let by_key = self.runs[next].compare(&self.runs[run]);
            let in_scan_order = if self.spec.options.reverse { by_key.reverse() } else { by_key };
            // For equal keys the newer run, which has the lower index, comes first.
            if in_scan_order.then(next.cmp(&run)) != Ordering::Less {
                break;
            }
            self.order.swap(at, at + 1);
            at += 1;
        }
        Ok(())
    }
}
