//! [`HashedRows`]: packed rows in chunks, with a hash index. The core writes them while others read, without a lock.
//!
//! A put into a tree allocates its value, misses the processor's cache at each level, and copies a path if a view
//! shares the tree. Here it touches one slot of the index and one row, and so does a get. Only scans and flushes need
//! the order of the keys, and they sort.
//!
//! A row's *address* counts words from the beginning of the first chunk. A copy of the rows is a view: it shares chunks
//! and index, and knows where its rows end. A slot names the newest row of its key, and each row links to the one that
//! it has replaced. So a view follows the links until it comes to a row before its end.
//!
//! ```text
//! index    | hash, address |--------------------------+
//!                                                     v
//! chunks   | k = 1 | other rows ... |   ...   |     k = 2 |
//!              ^                    ^ a view ends     |
//!              +--------------------------------------+ link
//! ```
//!
//! While there is no view, a row is overwritten in place by one of its length. Otherwise the old row stays as garbage.
//! Once there is more garbage than rows, the rows are copied into new chunks.
//!
//! Invariants:
//! - Only one of all copies is ever written to: that of the active memtable.
//! - No word of a row that a view can reach is written again.
//! - A row is complete before its slot names it: the slot is stored with `Release`, and loaded with `Acquire`.
//! - The hash has a random seed, so that nobody can choose keys that collide. Rows leave only sorted.

use super::packed::{Packed, ROW_WORDS_MAX, pack, rows_of, words_of};
use super::{Entry, Range};
use floe_raft::prefetch;
use floe_shard::StoredKey;
use std::borrow::Cow;
use std::hash::{BuildHasher, RandomState};
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, LazyLock, OnceLock};

/// Words of a chunk: 32 KiB. No row spans two chunks.
const CHUNK_WORDS: usize = if cfg!(test) { 64 } else { 4 << 10 };
/// With so many keys no more rows are taken. The bound keeps it short to grow the index, and to sort for a scan.
const KEYS_MAX: usize = if cfg!(test) { 100 } else { 750_000 };
/// The same for the words of rows and garbage: 128 MiB.
const WORDS_MAX: usize = if cfg!(test) { 4 << 10 } else { 16 << 20 };
/// Garbage among more rows than this stays until the flush, because copying them would hold up the core.
const COLLECTED_BYTES_MAX: u64 = if cfg!(test) { 10 << 10 } else { 2 << 20 };
/// So many keys are sorted in less than a millisecond, on whichever thread scans.
const QUICKLY_SORTED_MAX: usize = 4 << 10;
/// The least number of slots, and of places for chunks.
const ROOM_MIN: usize = 4;
/// Tests use few bits of the hash, so that keys collide.
const HASH_MASK: u32 = if cfg!(test) { 0x3F } else { u32::MAX };
/// Rows are added in batches, whose cache misses overlap. A batch has at most so many rows.
const BATCH_ROWS: usize = if cfg!(test) { 4 } else { 16 };
/// A batch is also full with so many words.
const BATCH_WORDS: usize = 512;
/// Whoever goes through all rows prefetches so far ahead.
const ROWS_AHEAD: usize = 8;
/// No row has this address. An empty slot is 0 as well.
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

/// Rows that wait to be added, from old to new. Their links hold the hashes of their keys.
#[derive(Default)]
pub(super) struct Batch {
    words: Vec<AtomicU64>,
    len: usize,
}

impl Batch {
    /// Takes a row that may be packed.
    #[inline]
    pub(super) fn push(&mut self, key: &[u8], version: u64, value: Option<&[u8]>) {
        pack(&mut self.words, hash_of(key), key, version, value);
        self.len += 1;
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(super) fn is_full(&self) -> bool {
        self.len >= BATCH_ROWS || self.words.len() >= BATCH_WORDS
    }

    pub(super) fn rows(&self) -> impl Iterator<Item = Packed<'_>> {
        rows_of(&self.words)
    }

    /// Prefetches the place of the next rows.
    pub(super) fn prefetch(&mut self) {
        prefetch(self.words.spare_capacity_mut());
    }
}

/// What all copies share. When slots or places for chunks run out, the writer goes on in a larger one.
struct Shared {
    /// A key's hash in the upper half, the address of its newest row in the lower. Probed linearly; their number is a
    /// power of two, and at least a quarter is empty.
    slots: Box<[AtomicU64]>,
    chunks: Box<[OnceLock<Arc<[AtomicU64]>>]>,
    /// Whether a scan has come. Every `Shared` that has these chunks holds this, so its count tells of them.
    is_scanned: Arc<AtomicBool>,
}

impl Shared {
    fn new(slots: usize, chunks: usize, is_scanned: Arc<AtomicBool>) -> Self {
        let slots = (0..slots).map(|_| AtomicU64::new(0)).collect();
        Self { slots, chunks: (0..chunks).map(|_| OnceLock::new()).collect(), is_scanned }
    }

    /// The same rows with more room.
    fn grown(&self, slots: usize, chunks: usize) -> Self {
        let mut grown = Self::new(slots, chunks, self.is_scanned.clone());
        grown.chunks[..self.chunks.len()].clone_from_slice(&self.chunks);
        for slot in self.slots.iter().map(|slot| slot.load(Relaxed)).filter(|&slot| slot != 0) {
            grown.probe((slot >> 32) as u32, |_| None::<()>).0.store(slot, Relaxed);
        }
        grown
    }

    fn first_slot(&self, hash: u32) -> usize {
        hash as usize & (self.slots.len() - 1)
    }

    /// The first slot with this hash whose address `accept` takes, or else the empty slot at which the search ends.
    #[inline]
    fn probe<T>(&self, hash: u32, accept: impl Fn(u32) -> Option<T>) -> (&AtomicU64, Option<T>) {
        let mut at = self.first_slot(hash);
        loop {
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

    /// The words from an address to the end of its chunk.
    #[inline]
    fn words_from(&self, address: u32) -> &[AtomicU64] {
        let chunk = self.chunks[address as usize / CHUNK_WORDS].get();
        &chunk.expect("a chunk is made before its first row")[address as usize % CHUNK_WORDS..]
    }

    #[inline]
    fn row(&self, address: u32) -> Packed<'_> {
        Packed::first_of(self.words_from(address))
    }

    #[inline]
    fn prefetch(&self, address: u32, words: usize) {
        let all = self.words_from(address);
        prefetch(&all[..all.len().min(words)]);
    }

    /// Writes a row at `end` or at the next chunk's beginning, moves `end` behind it, and makes `slot` name it.
    #[inline]
    fn append(&self, end: &mut usize, row: Packed<'_>, link: u32, (slot, hash): (&AtomicU64, u32)) {
        let fits = *end % CHUNK_WORDS + row.words.len() <= CHUNK_WORDS;
        let address = if fits { *end } else { end.next_multiple_of(CHUNK_WORDS) };
        let new_chunk = || (0..CHUNK_WORDS).map(|_| AtomicU64::new(0)).collect();
        row.copy_to(
            &self.chunks[address / CHUNK_WORDS].get_or_init(new_chunk)[address % CHUNK_WORDS..],
            link,
        );
        *end = address + row.words.len();
        slot.store(u64::from(hash) << 32 | address as u64, Release);
    }
}

/// Sums over the newest row of each key.
#[derive(Clone, Copy, Default)]
struct Counts {
    keys: usize,
    words: usize,
    bytes: u64,
    deleted: u64,
    /// Words of these rows and of the garbage.
    appended_words: usize,
}

impl Counts {
    fn replace(&mut self, old: Option<Packed<'_>>, new: Packed<'_>) {
        self.keys += usize::from(old.is_none());
        self.words = self.words + new.words.len() - old.map_or(0, |old| old.words.len());
        self.bytes = self.bytes + new.bytes() - old.map_or(0, Packed::bytes);
        self.deleted =
            self.deleted + u64::from(new.is_deleted()) - u64::from(old.is_some_and(Packed::is_deleted));
    }
}

/// Keys in their order, with the addresses of their rows.
type Order = Vec<(StoredKey, u32)>;

/// The newest row of each key, in no order.
pub(crate) struct HashedRows {
    shared: Arc<Shared>,
    /// Rows from this address on came later.
    end: usize,
    counts: Counts,
    /// The first scan sorts for all.
    order: OnceLock<Order>,
}

/// A copy is made to be written to, which outdates the order.
impl Clone for HashedRows {
    fn clone(&self) -> Self {
        Self { shared: self.shared.clone(), end: self.end, counts: self.counts, order: OnceLock::new() }
    }
}

impl HashedRows {
    pub(super) fn new() -> Self {
        Self::with_room(ROOM_MIN, ROOM_MIN)
    }

    fn with_room(slots: usize, chunks: usize) -> Self {
        let shared = Arc::new(Shared::new(slots, chunks, Arc::default()));
        Self { shared, end: NO_ROW as usize + 1, counts: Counts::default(), order: OnceLock::new() }
    }

    /// What its rows take in memory, roughly.
    pub(super) fn row_bytes(&self) -> u64 {
        self.counts.bytes
    }

    /// What the rows that were replaced still take.
    pub(super) fn garbage_bytes(&self) -> u64 {
        8 * (self.counts.appended_words - self.counts.words) as u64
    }

    /// Rows that say "deleted".
    pub(super) fn deleted(&self) -> u64 {
        self.counts.deleted
    }

    /// Whether more rows should be added. Not once it is scanned: each later scan would have to sort again.
    pub(super) fn takes_rows(&self) -> bool {
        self.counts.keys < KEYS_MAX && self.end < WORDS_MAX && !self.shared.is_scanned.load(Relaxed)
    }

    /// Whether a scan needn't sort many keys.
    pub(super) fn is_quick_to_scan(&self) -> bool {
        self.counts.keys <= QUICKLY_SORTED_MAX || self.order.get().is_some()
    }

    /// The entry for a key; `None` = it has no row.
    #[inline]
    pub(super) fn get(&self, key: &[u8]) -> Option<Entry> {
        self.find(key).map(Packed::entry)
    }

    #[inline]
    pub(super) fn find(&self, key: &[u8]) -> Option<Packed<'_>> {
        let of_key = |newest| Some(self.shared.row(self.own(newest)?)).filter(|row| row.has_key(key));
        self.shared.probe(hash_of(key), of_key).1
    }

    /// The address of this copy's row of a key, given that of the key's newest row.
    #[inline]
    fn own(&self, mut address: u32) -> Option<u32> {
        while address as usize >= self.end {
            address = self.shared.row(address).link();
        }
        (address != NO_ROW).then_some(address)
    }

    /// Adds the rows of a batch, and empties it.
    pub(super) fn add(&mut self, batch: &mut Batch) {
        self.order = OnceLock::new();
        self.make_room(batch);
        let has_views =
            Arc::get_mut(&mut self.shared).and_then(|it| Arc::get_mut(&mut it.is_scanned)).is_none();
        let shared = &*self.shared;
        batch.rows().for_each(|row| prefetch(&shared.slots[shared.first_slot(row.link())]));
        for row in batch.rows() {
            if let Some(old) = shared.probe(row.link(), |address| Some(shared.words_from(address))).1 {
                prefetch(&old[..old.len().min(if has_views { 4 } else { row.words.len() })]);
            }
        }
        for row in batch.rows() {
            let of_key = |address| Some((address, shared.row(address))).filter(|it| it.1.has_key_of(row));
            let (slot, old) = shared.probe(row.link(), of_key);
            self.counts.replace(old.map(|(_, old)| old), row);
            match old {
                Some((_, old)) if !has_views && old.words.len() == row.words.len() => {
                    row.copy_to(old.words, NO_ROW)
                }
                _ => {
                    shared.append(&mut self.end, row, old.map_or(NO_ROW, |old| old.0), (slot, row.link()));
                    self.counts.appended_words += row.words.len();
                }
            }
        }
        batch.words.clear();
        batch.len = 0;
        let Counts { words, appended_words, bytes, .. } = self.counts;
        if appended_words > 2 * words + CHUNK_WORDS && bytes <= COLLECTED_BYTES_MAX {
            *self = self.without_garbage();
        }
    }

    fn make_room(&mut self, batch: &Batch) {
        let slots = (self.counts.keys + batch.len) * 4 / 3 + 1;
        let chunks = self.end / CHUNK_WORDS + batch.words.len() / (CHUNK_WORDS - ROW_WORDS_MAX) + 2;
        let (has_slots, has_chunks) = (self.shared.slots.len(), self.shared.chunks.len());
        if slots > has_slots || chunks > has_chunks {
            let [slots, chunks] =
                [slots.max(has_slots), chunks.max(has_chunks)].map(usize::next_power_of_two);
            self.shared = Arc::new(self.shared.grown(slots, chunks));
        }
    }

    /// The same rows in new chunks. Views keep the old ones.
    fn without_garbage(&self) -> Self {
        let chunks = self.shared.chunks.len().max(self.counts.words / (CHUNK_WORDS - ROW_WORDS_MAX) + 1);
        let counts = Counts { appended_words: self.counts.words, ..self.counts };
        let mut new = Self { counts, ..Self::with_room(self.shared.slots.len(), chunks) };
        for (from, to) in self.shared.slots.iter().zip(&new.shared.slots) {
            let slot = from.load(Relaxed);
            if slot != 0 {
                new.shared.append(
                    &mut new.end,
                    self.shared.row(slot as u32),
                    NO_ROW,
                    (to, (slot >> 32) as u32),
                );
            }
        }
        new
    }

    /// A copy that keeps the order of its keys.
    pub(super) fn sorted(&self) -> Self {
        Self { order: self.sort().into(), ..self.clone() }
    }

    /// The order of the keys. Sorts them, unless that was kept.
    pub(super) fn order(&self) -> Cow<'_, Order> {
        self.order.get().map_or_else(|| Cow::Owned(self.sort()), Cow::Borrowed)
    }

    /// Sorts the keys. O(n log n).
    fn sort(&self) -> Order {
        let (mut order, mut buffer) = (Vec::with_capacity(self.counts.keys), Vec::new());
        let addresses = self.shared.slots.iter().filter_map(|slot| self.own(slot.load(Acquire) as u32));
        let addresses = Vec::from_iter(addresses);
        for (at, &address) in addresses.iter().enumerate() {
            addresses.get(at + ROWS_AHEAD).into_iter().for_each(|next| self.shared.prefetch(*next, 4));
            order.push((self.shared.row(address).key(&mut buffer), address));
        }
        order.sort_unstable_by(|(one, _), (other, _)| one.cmp(other));
        order
    }

    /// The rows of a range, in the order that [`HashedRows::order`] gave.
    pub(super) fn in_order<'a>(
        &'a self,
        order: &'a Order,
        (low, high): &Range,
    ) -> impl DoubleEndedIterator<Item = (&'a StoredKey, Packed<'a>)> + use<'a> {
        let from_low = &order[order.partition_point(|(key, _)| key < low)..];
        let cut = high.as_ref().filter(|high| from_low.last().is_some_and(|(last, _)| last >= *high));
        let len = cut.map_or(from_low.len(), |high| from_low.partition_point(|(key, _)| key < high));
        from_low[..len].iter().enumerate().map(move |(at, (key, address))| {
            from_low.get(at + ROWS_AHEAD).into_iter().for_each(|next| self.shared.prefetch(next.1, 24));
            (key, self.shared.row(*address))
        })
    }

    /// The rows of a range, for a scan. The first one sorts them, and from then on no more rows are added.
    pub(crate) fn scan<'a>(
        &'a self,
        range: &Range,
    ) -> impl DoubleEndedIterator<Item = (StoredKey, Entry)> + use<'a> {
        let sort = || {
            self.shared.is_scanned.store(true, Relaxed);
            self.sort()
        };
        self.in_order(self.order.get_or_init(sort), range).map(|(key, row)| (key.clone(), row.entry()))
    }
}
