//! [`HashedRows`]: an unordered memtable layer, made of packed rows in append-only chunks and a hash index. The
//! core is its only writer, and other threads read it concurrently without a lock.
//!
//! Inserting into an ordered tree allocates the value, takes a CPU cache miss at each level, and copies a path if a
//! view shares the tree. Here a put or a get touches one index slot and one row. Only scans and flushes need the
//! keys in order, so they sort or select on demand. `active.rs` decides when a memtable uses this layer.
//!
//! # Views
//!
//! A row's *address* is its offset in 8-byte words from the start of the first chunk. An index slot holds the
//! address of its key's newest row, and each row *links* to the row that it replaced. A clone of `HashedRows` is a
//! point-in-time view: it shares the chunks and the index, but has its own `end`, the address at which later rows
//! begin. A view follows the links until it reaches a row below its `end`.
//!
//! For example, suppose that each row takes four words. The core writes `k = 1` and `x = 7`, a reader takes a view,
//! and the core then writes `k = 2` and `n = 5`:
//!
//! ```text
//! index     k -> 9      x -> 5      n -> 13
//!
//! address   1           5           9           13          17
//! chunk     | k = 1     | x = 7     | k = 2     | n = 5     |
//!           | no link   | no link   | link: 1   | no link   |
//!                                   ^ the view's end        ^ the writer's end
//! ```
//!
//! When the view looks up `k`, the slot gives address 9. That is not below the view's end, so it follows the link
//! to address 1 and returns `k = 1`. When it looks up `n`, address 13 is also too new and has no link, so the view
//! does not contain `n`. The writer has copied nothing for the reader.
//!
//! # Garbage
//!
//! While no view exists, a row is overwritten in place if the new row has the same length in words. Otherwise the
//! old row remains as garbage. Once there is more garbage than live data, a small memtable copies its live rows
//! into new chunks. A large one keeps the garbage until it is flushed.
//!
//! # Invariants
//!
//! - Of all clones, only the one in the active memtable is ever written to.
//! - A row that a view can reach is never modified.
//! - A row is complete before a slot points to it, because slots are stored with `Release` and loaded with
//!   `Acquire`.
//! - The hash has a random seed, so clients cannot choose keys that collide. The seed does not affect results,
//!   because rows are only ever iterated in sorted order.

mod select;

use super::packed::{PackedRow, ROW_WORDS_MAX, fits, pack, row_words, rows_of, words_of};
use super::{Entry, Range};
use floe_raft::prefetch;
use floe_shard::StoredKey;
use std::borrow::Cow;
use std::hash::{BuildHasher, RandomState};
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};
use std::sync::{Arc, LazyLock, OnceLock};

/// The size of a chunk in words (32 KiB). A row never spans two chunks. The first chunk starts small and grows to
/// this size, because a node may have thousands of shards with a few rows each.
const CHUNK_WORDS: usize = if cfg!(test) { 64 } else { 4 << 10 };
/// At this many keys no more rows are accepted. The limit bounds the time needed to grow the index or sort for a
/// scan.
const KEYS_MAX: usize = if cfg!(test) { 100 } else { 750_000 };
/// The corresponding limit on the words of rows and garbage (128 MiB).
const WORDS_MAX: usize = if cfg!(test) { 4 << 10 } else { 16 << 20 };
/// If the live rows exceed this size, garbage stays until the flush, because copying them would stall the core.
const COLLECTED_BYTES_MAX: u64 = if cfg!(test) { 10 << 10 } else { 2 << 20 };
/// This many keys can be sorted in less than a millisecond, so any thread that scans may do it.
const QUICKLY_SORTED_MAX: usize = if cfg!(test) { 32 } else { 4 << 10 };
/// The initial number of index slots, and of entries in the chunk directory.
const CAPACITY_MIN: usize = 4;
/// Tests use only a few bits of the hash, so that keys collide.
const HASH_MASK: u32 = if cfg!(test) { 0x3F } else { u32::MAX };
/// The maximum number of rows in a batch. Rows are inserted in batches so that their cache misses overlap.
const BATCH_ROWS: usize = if cfg!(test) { 4 } else { 16 };
/// The same limit while the first chunk is still growing. Thousands of longer batches would fill the write buffer.
const SMALL_BATCH_ROWS: usize = BATCH_ROWS / 2;
/// A batch is also full once it holds this many words.
const BATCH_WORDS: usize = 512;
/// How many rows ahead an iteration prefetches.
const ROWS_AHEAD: usize = 8;
/// A get prefetches this much of its row, whose length it does not know yet.
const GET_PREFETCH_WORDS: usize = 20;
/// The null address. The first word of the first chunk is unused, so no row has it. An empty slot is also 0.
const NO_ROW: u32 = 0;

const _: () = assert!(ROW_WORDS_MAX < CHUNK_WORDS, "a row fits the first chunk, whose first word is unused");

static SEED: LazyLock<u64> = LazyLock::new(|| RandomState::new().hash_one(0));

#[inline]
fn hash_of(key: &[u8]) -> u32 {
    let mix = |word: u64| {
        let product = u128::from(word) * 0x9E37_79B9_7F4A_7C15;
        (product >> 64) as u64 ^ product as u64
    };
    let hash = words_of(key).fold(*SEED, |hash, word| mix(hash ^ word));
    (mix(hash ^ key.len() as u64) >> 32) as u32 & HASH_MASK
}

/// Packed rows that are waiting to be inserted, oldest first. Until then, each row's link field holds its key's
/// hash.
#[derive(Default)]
pub(super) struct RowBatch {
    words: Vec<AtomicU64>,
    len: usize,
}

impl RowBatch {
    /// Appends a row. The caller has checked that it is small enough to be packed.
    #[inline]
    pub(super) fn push(&mut self, key: &[u8], version: u64, value: Option<&[u8]>) {
        debug_assert!(
            fits(key.len(), value),
            "a row of {} words is too large to pack",
            row_words(key, value)
        );
        if self.words.capacity() == 0 {
            self.words.reserve_exact((SMALL_BATCH_ROWS * row_words(key, value)).min(BATCH_WORDS));
        }
        pack(&mut self.words, hash_of(key), key, version, value);
        self.len += 1;
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Whether the batch should now be added to `rows`.
    pub(super) fn is_full(&self, rows: &HashedRows) -> bool {
        let rows_max = if rows.is_small() { SMALL_BATCH_ROWS } else { BATCH_ROWS };
        self.len >= rows_max || self.words.len() >= BATCH_WORDS
    }

    pub(super) fn rows(&self) -> impl Iterator<Item = PackedRow<'_>> {
        rows_of(&self.words)
    }

    /// Prefetches the memory that the next row will be written to.
    pub(super) fn prefetch(&mut self) {
        let spare = self.words.spare_capacity_mut();
        prefetch(&spare[..spare.len().min(24)]);
    }
}

/// The index and the chunk directory, which the writer shares with its views.
///
/// When either is full, the writer switches to a larger `SharedIndex` that refers to the same chunks. Existing views
/// keep the old one, which already covers every row that they can see.
struct SharedIndex {
    /// An open-addressing hash table with linear probing. A slot holds a key's hash in its upper half and the
    /// address of the key's newest row in its lower half. The length is a power of two, and at least a quarter of
    /// the slots are empty, so every probe terminates.
    slots: Box<[AtomicU64]>,
    chunks: Box<[OnceLock<Arc<[AtomicU64]>>]>,
    /// Whether the rows have been scanned. Every `SharedIndex` that refers to these chunks holds this `Arc`, so its
    /// reference count also reveals views that still use an older `SharedIndex`.
    is_scanned: Arc<AtomicBool>,
}

impl SharedIndex {
    fn new(slots: usize, chunks: usize, is_scanned: Arc<AtomicBool>) -> Self {
        let slots = (0..slots).map(|_| AtomicU64::new(0)).collect();
        Self { slots, chunks: (0..chunks).map(|_| OnceLock::new()).collect(), is_scanned }
    }

    /// Returns a larger index and chunk directory for the same rows. The rows themselves are not copied, unless the
    /// first chunk has to grow to `first_words`. Views then keep the old chunk, in which nothing changes any more.
    fn grown(&self, slots: usize, chunks: usize, first_words: usize) -> Self {
        let mut grown = Self::new(slots, chunks, self.is_scanned.clone());
        grown.chunks[..self.chunks.len()].clone_from_slice(&self.chunks);
        let first = self.chunks[0].get().map_or(&[][..], |chunk| chunk);
        if first.len() < first_words {
            grown.chunks[0] = new_chunk(first, first_words).into();
        }
        // Each slot contains its hash, so rehashing reads no rows. `Relaxed` is enough, because only the writer
        // stores slots and no other thread can see `grown` yet.
        for slot in self.slots.iter().map(|slot| slot.load(Relaxed)).filter(|&slot| slot != 0) {
            let (empty_slot, _) = grown.probe((slot >> 32) as u32, |_| None::<()>);
            empty_slot.store(slot, Relaxed);
        }
        grown
    }

    fn first_slot(&self, hash: u32) -> usize {
        hash as usize & (self.slots.len() - 1)
    }

    /// Returns the first slot with this hash for whose address `accept` returns a value, together with that value.
    /// If there is none, returns the empty slot at which the search ended, which is where the key would be
    /// inserted.
    #[inline]
    fn probe<T>(&self, hash: u32, accept: impl Fn(u32) -> Option<T>) -> (&AtomicU64, Option<T>) {
        let mut at = self.first_slot(hash);
        loop {
            // This pairs with the `Release` store in `append`, and makes the row and its chunk visible.
            let slot = self.slots[at].load(Acquire);
            if slot == 0 {
                return (&self.slots[at], None);
            }
            if (slot >> 32) as u32 == hash
                && let Some(found) = accept(slot as u32)
            {
                return (&self.slots[at], Some(found));
            }
            at = (at + 1) & (self.slots.len() - 1);
        }
    }

    /// Returns the words from `address` to the end of its chunk.
    #[inline]
    fn words_from(&self, address: u32) -> &[AtomicU64] {
        let chunk = self.chunks[address as usize / CHUNK_WORDS].get();
        &chunk.expect("a chunk is allocated before its first row")[address as usize % CHUNK_WORDS..]
    }

    #[inline]
    fn row(&self, address: u32) -> PackedRow<'_> {
        PackedRow::first_of(self.words_from(address))
    }

    #[inline]
    fn prefetch(&self, address: u32, words: usize) {
        let all = self.words_from(address);
        prefetch(&all[..all.len().min(words)]);
    }

    /// Writes a row at `end`, or at the start of the next chunk if it does not fit. Then advances `end` past the
    /// row and points `slot` to it.
    #[inline]
    fn append(&self, end: &mut usize, row: PackedRow<'_>, link: u32, (slot, hash): (&AtomicU64, u32)) {
        let fits_in_chunk = *end % CHUNK_WORDS + row.words.len() <= CHUNK_WORDS;
        let address = if fits_in_chunk { *end } else { end.next_multiple_of(CHUNK_WORDS) };
        debug_assert!((link as usize) < address, "the row at {address} links forward to {link}");
        let chunk = self.chunks[address / CHUNK_WORDS].get_or_init(|| new_chunk(&[], CHUNK_WORDS));
        row.copy_to(&chunk[address % CHUNK_WORDS..], link);
        *end = address + row.words.len();

        // Publish the row last, so that a reader who sees the address also sees all of the row, including its link.
        slot.store(u64::from(hash) << 32 | address as u64, Release);
    }
}

/// Allocates a chunk of `words` that starts with a copy of `contents`.
fn new_chunk(contents: &[AtomicU64], words: usize) -> Arc<[AtomicU64]> {
    let chunk: Arc<[AtomicU64]> = (0..words).map(|_| AtomicU64::new(0)).collect();
    for (to, from) in chunk.iter().zip(contents) {
        to.store(from.load(Relaxed), Relaxed);
    }
    chunk
}

/// Totals over the newest row of each key.
#[derive(Clone, Copy, Default)]
struct Counts {
    keys: usize,
    words: usize,
    bytes: u64,
    deleted: u64,
    /// The words of all rows, including garbage.
    appended_words: usize,
}

impl Counts {
    fn replace(&mut self, old: Option<PackedRow<'_>>, new: PackedRow<'_>) {
        self.keys += usize::from(old.is_none());
        self.words = self.words + new.words.len() - old.map_or(0, |old| old.words.len());
        self.bytes = self.bytes + new.bytes() - old.map_or(0, PackedRow::bytes);
        self.deleted =
            self.deleted + u64::from(new.is_deleted()) - u64::from(old.is_some_and(PackedRow::is_deleted));
    }
}

/// The keys in ascending order, each with the address of its row.
type SortedKeys = Vec<(StoredKey, u32)>;

/// An unordered map from each key to its newest row. A clone is a point-in-time view.
pub(crate) struct HashedRows {
    shared: Arc<SharedIndex>,
    /// Rows at this address or above were written after this view was taken. The writer appends here.
    end: usize,
    /// The length of the first chunk.
    first_words: usize,
    counts: Counts,
    /// The sorted keys, which all scans of this view share.
    order: OnceLock<SortedKeys>,
    /// The number of scans that have had to do without them (`hashed/select.rs`).
    selections: AtomicU32,
}

/// The cached order is not cloned, because the writer clones in order to add rows, which would invalidate it.
impl Clone for HashedRows {
    fn clone(&self) -> Self {
        Self { shared: self.shared.clone(), order: OnceLock::new(), selections: AtomicU32::new(0), ..*self }
    }
}

impl HashedRows {
    pub(super) fn new() -> Self {
        Self::with_capacity(CAPACITY_MIN, CAPACITY_MIN, 0)
    }

    fn with_capacity(slots: usize, chunks: usize, first_words: usize) -> Self {
        let mut shared = SharedIndex::new(slots, chunks, Arc::default());
        shared.chunks[0] = new_chunk(&[], first_words).into();
        Self {
            shared: Arc::new(shared),
            first_words,
            end: NO_ROW as usize + 1,
            counts: Counts::default(),
            order: OnceLock::new(),
            selections: AtomicU32::new(0),
        }
    }

    /// Returns the approximate memory used by the live rows.
    pub(super) fn row_bytes(&self) -> u64 {
        self.counts.bytes
    }

    /// Returns the memory that replaced rows still occupy, plus the unused part of the first chunk.
    pub(super) fn garbage_bytes(&self) -> u64 {
        8 * (self.counts.appended_words - self.counts.words + self.first_words.saturating_sub(self.end))
            as u64
    }

    fn is_small(&self) -> bool {
        self.first_words < CHUNK_WORDS
    }

    /// Returns the number of keys.
    pub(super) fn len(&self) -> usize {
        self.counts.keys
    }

    /// Returns the number of tombstones.
    pub(super) fn deleted(&self) -> u64 {
        self.counts.deleted
    }

    /// Whether more rows should be added. This is false after a scan, because each write would force the next scan
    /// to sort again.
    pub(super) fn accepts_rows(&self) -> bool {
        self.counts.keys < KEYS_MAX && self.end < WORDS_MAX && !self.shared.is_scanned.load(Relaxed)
    }

    /// Whether a scan can start without sorting many keys.
    pub(super) fn is_quick_to_scan(&self) -> bool {
        self.counts.keys <= QUICKLY_SORTED_MAX || self.order.get().is_some()
    }

    /// Returns the entry for a key, or `None` if this layer has no row for it.
    #[inline]
    pub(super) fn get(&self, key: &[u8]) -> Option<Entry> {
        self.find(key).map(PackedRow::entry)
    }

    #[inline]
    pub(super) fn find(&self, key: &[u8]) -> Option<PackedRow<'_>> {
        let row_with_key = |newest| {
            let row = self.shared.row(self.visible_address(newest)?);
            row.has_key(key).then_some(row)
        };
        let (_slot, row) = self.shared.probe(hash_of(key), row_with_key);
        row
    }

    /// Prefetches a key's index slot at depth 1, and the start of its newest row at depth 2.
    pub(crate) fn prefetch(&self, key: &[u8], depth: u8) {
        let hash = hash_of(key);
        if depth == 1 {
            prefetch(&self.shared.slots[self.shared.first_slot(hash)]);
        } else if let Some(address) = self.shared.probe(hash, Some).1 {
            self.shared.prefetch(address, GET_PREFETCH_WORDS);
        }
    }

    /// Given the address of a key's newest row, returns the address of the row that this view sees. Returns `None`
    /// if the key was first written after the view was taken.
    #[inline]
    fn visible_address(&self, mut address: u32) -> Option<u32> {
        // Links always point to lower addresses, and `NO_ROW` is below every `end`, so the loop terminates.
        while address as usize >= self.end {
            address = self.shared.row(address).link();
        }
        (address != NO_ROW).then_some(address)
    }

    /// Inserts the rows of a batch and empties it. Only the core calls this.
    pub(super) fn add(&mut self, batch: &mut RowBatch) {
        self.order = OnceLock::new();
        self.reserve_for(batch);

        // Overwriting in place is safe only if no view can reach the chunks. A view holds either this `SharedIndex` or
        // an older one, and the older ones share `is_scanned`, so both must be uniquely owned. No view can appear
        // during this call, because taking one would require cloning `self`.
        let has_views =
            Arc::get_mut(&mut self.shared).and_then(|shared| Arc::get_mut(&mut shared.is_scanned)).is_none();
        let shared = &*self.shared;

        // Prefetch all slots, and then all rows that will be replaced, so that the batch's cache misses overlap.
        // Within a batch, `row.link()` is the hash of the key.
        for row in batch.rows() {
            prefetch(&shared.slots[shared.first_slot(row.link())]);
        }
        for row in batch.rows() {
            if let Some(old) = shared.probe(row.link(), |address| Some(shared.words_from(address))).1 {
                prefetch(&old[..old.len().min(if has_views { 4 } else { row.words.len() })]);
            }
        }

        // Insert in order, so that the last write to a key wins.
        for row in batch.rows() {
            let row_with_key = |address| {
                let old = shared.row(address);
                old.has_key_of(row).then_some((address, old))
            };
            let (slot, old) = shared.probe(row.link(), row_with_key);
            self.counts.replace(old.map(|(_, old)| old), row);
            match old {
                // The link can be dropped: no view exists, and every future view will see this row.
                Some((_, old)) if !has_views && old.words.len() == row.words.len() => {
                    row.copy_to(old.words, NO_ROW)
                }
                // Append, and link to the old row so that existing views can still find it.
                _ => {
                    let link = old.map_or(NO_ROW, |(address, _)| address);
                    shared.append(&mut self.end, row, link, (slot, row.link()));
                    self.counts.appended_words += row.words.len();
                }
            }
        }

        debug_assert!(
            4 * self.counts.keys <= 3 * shared.slots.len(),
            "{} keys fill more than three quarters of {} slots",
            self.counts.keys,
            shared.slots.len()
        );

        batch.words.clear();
        batch.len = 0;

        // Free the buffer, because a shard with few rows may not be written again for a long time.
        if self.is_small() {
            *batch = RowBatch::default();
        }

        // Collect garbage only once it exceeds the live rows by a chunk, which amortizes the cost of copying. A few
        // rows are copied sooner, so that their chunk stays small.
        let Counts { words, appended_words, bytes, .. } = self.counts;
        if appended_words > 2 * words + CHUNK_WORDS.min(words) && bytes <= COLLECTED_BYTES_MAX {
            *self = self.without_garbage();
        }
    }

    /// Grows the index, the chunk directory and the first chunk, if necessary, so that the whole batch fits.
    fn reserve_for(&mut self, batch: &RowBatch) {
        // Assume the worst case: every key is new, and every chunk wastes a maximum-size row at its end.
        let slots = (self.counts.keys + batch.len) * 4 / 3 + 1;
        let chunks = self.end / CHUNK_WORDS + batch.words.len() / (CHUNK_WORDS - ROW_WORDS_MAX) + 2;
        let has_slots = self.shared.slots.len();
        let has_chunks = self.shared.chunks.len();
        let first_words = CHUNK_WORDS.min(self.end + batch.words.len());
        if slots > has_slots || chunks > has_chunks || first_words > self.first_words {
            if first_words > self.first_words {
                self.first_words = (self.first_words * 3 / 2).clamp(first_words, CHUNK_WORDS);
            }
            let [slots, chunks] =
                [slots.max(has_slots), chunks.max(has_chunks)].map(usize::next_power_of_two);
            self.shared = Arc::new(self.shared.grown(slots, chunks, self.first_words));
        }
    }

    /// Copies the live rows into new chunks. Existing views keep the old chunks.
    fn without_garbage(&self) -> Self {
        let chunks = self.shared.chunks.len().max(self.counts.words / (CHUNK_WORDS - ROW_WORDS_MAX) + 1);
        let counts = Counts { appended_words: self.counts.words, ..self.counts };
        let mut new =
            Self { counts, ..Self::with_capacity(self.shared.slots.len(), chunks, self.first_words) };

        // The new index has the same size, so each key can keep its slot without being rehashed. `self` is the
        // writer, so every slot points to a live row.
        for (from, to) in self.shared.slots.iter().zip(&new.shared.slots) {
            let slot = from.load(Relaxed);
            if slot != 0 {
                let hash = (slot >> 32) as u32;
                let row = self.shared.row(slot as u32);
                new.shared.append(&mut new.end, row, NO_ROW, (to, hash));
            }
        }
        new
    }

    /// Returns a view that has its keys sorted in advance.
    pub(super) fn sorted(&self) -> Self {
        Self { order: self.sort().into(), ..self.clone() }
    }

    /// Returns the keys in order. Sorts them, without caching the result, unless the order is already cached.
    pub(super) fn order(&self) -> Cow<'_, SortedKeys> {
        self.order.get().map_or_else(|| Cow::Owned(self.sort()), Cow::Borrowed)
    }

    /// Sorts the keys that this view sees, in O(n log n).
    fn sort(&self) -> SortedKeys {
        let mut order = Vec::with_capacity(self.counts.keys);
        let mut buffer = Vec::new();
        // The writer may be updating slots concurrently. `visible_address` maps whichever address is loaded to this
        // view's row.
        let addresses =
            self.shared.slots.iter().filter_map(|slot| self.visible_address(slot.load(Acquire) as u32));
        let addresses = Vec::from_iter(addresses);
        for (at, &address) in addresses.iter().enumerate() {
            if let Some(next) = addresses.get(at + ROWS_AHEAD) {
                self.shared.prefetch(*next, 4);
            }
            order.push((self.shared.row(address).key(&mut buffer), address));
        }
        debug_assert_eq!(
            order.len(),
            self.counts.keys,
            "a view sees exactly the keys from before it was taken"
        );
        order.sort_unstable_by(|(one, _), (other, _)| one.cmp(other));
        order
    }

    /// Iterates over the rows within a key range. `order` must come from [`HashedRows::order`].
    pub(super) fn in_order<'a>(
        &'a self,
        order: &'a SortedKeys,
        (low, high): &Range,
    ) -> impl DoubleEndedIterator<Item = (&'a StoredKey, PackedRow<'a>)> + use<'a> {
        let from_low = &order[order.partition_point(|(key, _)| key < low)..];
        // Skip the second binary search if the range extends beyond the last key.
        let cut = high.as_ref().filter(|high| from_low.last().is_some_and(|(last, _)| last >= *high));
        let len = cut.map_or(from_low.len(), |high| from_low.partition_point(|(key, _)| key < high));
        from_low[..len].iter().enumerate().map(move |(at, (key, address))| {
            if let Some(next) = from_low.get(at + ROWS_AHEAD) {
                self.shared.prefetch(next.1, 24);
            }
            (key, self.shared.row(*address))
        })
    }
}
