//! Verifies reads of keys that many callers write concurrently.
//!
//! Concurrent writes may take effect in any order, so the benchmark cannot predict a key's value. It uses two
//! numbers instead. A *version* is the benchmark's own counter of a key's writes, which is embedded in the value.
//! An *order* is Floe's version of the row, which comes with every acknowledgement and every read, and reveals the
//! order that Floe chose.
//!
//! Before each call, a caller takes a snapshot of what is known about the key ([`Known`]). Linearizability requires
//! that the response is not older than that snapshot.
//!
//! For example, suppose that versions 5 and 6 are written concurrently, and are acknowledged with orders 91 and 90.
//! Then version 5 is the current value. A read that starts afterwards and returns version 6 is stale, and counts as
//! a lost write.

use crate::load::caller::ExpectedKeys;
use crate::load::tally::ErrorKind;
use crate::load::workload::{KEY_LEN, KeyState, Verdict, id_of, version_of};
use floe::{Row, Versioned};
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use std::collections::BTreeSet;

/// What was known about a key when a call began. The default describes a key that has never been written.
#[derive(Clone, Copy, Debug, Default)]
pub struct Known {
    /// The most recent version that was acknowledged or read, or 0 if there is none.
    version: u32,
    /// The order of that version, or 0 if it has not been observed yet.
    order: u64,
    /// The oldest version that could still take effect.
    open_from: u32,
}

struct Entry {
    state: KeyState,
    /// The order of `state.current`.
    order: u64,
    /// The versions that are in flight or whose outcome is unknown.
    open: BTreeSet<u32>,
    /// The versions whose writes were rejected, and which must therefore never be read.
    rejected: BTreeSet<u32>,
}

impl Entry {
    fn new(state: KeyState, open: BTreeSet<u32>) -> Self {
        Self { state, order: 0, open, rejected: BTreeSet::new() }
    }

    fn known(&self) -> Known {
        let open_from = self.open.first().copied().unwrap_or(self.state.issued + 1);
        Known { version: self.state.current, order: self.order, open_from }
    }

    /// Records that `version` took effect at position `order`. Returns `Wrong` if that contradicts what is known.
    fn record_order(&mut self, version: u32, order: u64) -> Verdict {
        // The current version must always have the same order. Another version is either older, or is an open write
        // that has now superseded the current one.
        let is_consistent = if version == self.state.current {
            self.order == 0 || self.order == order
        } else {
            order < self.order || order > self.order && self.open.contains(&version)
        };
        if !is_consistent {
            return Verdict::Wrong;
        }
        if order > self.order {
            self.state.current = version;
            self.order = order;
        }
        Verdict::Right
    }
}

/// The entries of inserted keys. They are stored in chunks, because doubling one large vector would stop all callers
/// for as long as it takes to copy it.
#[derive(Default)]
struct Inserted {
    /// All but the last are full.
    chunks: Vec<Vec<Entry>>,
    len: usize,
}

impl Inserted {
    const CHUNK_LEN: usize = 1 << 14;

    fn push(&mut self, entry: Entry) {
        if self.len.is_multiple_of(Self::CHUNK_LEN) {
            self.chunks.push(Vec::with_capacity(Self::CHUNK_LEN));
        }
        self.chunks[self.len / Self::CHUNK_LEN].push(entry);
        self.len += 1;
    }

    fn get_mut(&mut self, index: usize) -> Option<&mut Entry> {
        self.chunks.get_mut(index / Self::CHUNK_LEN)?.get_mut(index % Self::CHUNK_LEN)
    }
}

/// The state of all keys during a phase, shared between threads.
pub struct Ledger {
    /// The keys that existed at the start of the phase.
    loaded: Vec<Mutex<Entry>>,
    /// The keys inserted during the phase. Their ids follow those of the loaded keys.
    inserted: Mutex<Inserted>,
    payload: usize,
}

impl Ledger {
    /// Creates a ledger from the expected state of the keys.
    pub fn new(expected_keys: &ExpectedKeys, payload: usize) -> Self {
        let open = |id| expected_keys.unknown.get(&id).into_iter().flatten().copied().collect();
        let loaded =
            expected_keys.keys.iter().map(|&state| Mutex::new(Entry::new(state, open(state.id)))).collect();
        Self { loaded, inserted: Mutex::default(), payload }
    }

    /// Converts the ledger back into the expected keys, after all calls have finished.
    pub fn into_expected_keys(self) -> ExpectedKeys {
        let mut expected_keys = ExpectedKeys::new(0, |_| 0);
        let inserted = self.inserted.into_inner().chunks.into_iter().flatten();
        let entries = self.loaded.into_iter().map(Mutex::into_inner).chain(inserted);
        for Entry { state, mut open, .. } in entries {
            open.remove(&state.current);
            if !open.is_empty() {
                expected_keys.unknown.insert(state.id, open.into_iter().collect());
            }
            expected_keys.keys.push(state);
        }
        expected_keys
    }

    /// Adds a key that has no value yet, and returns its id.
    pub fn add(&self, shard_of: impl FnOnce(u32) -> u32) -> u32 {
        let mut inserted = self.inserted.lock();
        let id = u32::try_from(self.loaded.len() + inserted.len).expect("2^32 keys don't fit in memory");
        inserted.push(Entry::new(KeyState::new(id, shard_of(id)), BTreeSet::new()));
        id
    }

    fn find(&self, id: u32) -> Option<MappedMutexGuard<'_, Entry>> {
        match (id as usize).checked_sub(self.loaded.len()) {
            None => Some(MutexGuard::map(self.loaded[id as usize].lock(), |entry| entry)),
            Some(index) => MutexGuard::try_map(self.inserted.lock(), |all| all.get_mut(index)).ok(),
        }
    }

    fn entry(&self, id: u32) -> MappedMutexGuard<'_, Entry> {
        self.find(id).expect("callers choose among the ledger's keys")
    }

    /// Allocates the key's next version for a write. The result must be passed to `end_write`.
    pub fn begin_write(&self, id: u32) -> (KeyState, Known) {
        let entry = &mut *self.entry(id);
        entry.state.issued += 1;
        entry.open.insert(entry.state.issued);
        (entry.state, entry.known())
    }

    /// Records and verifies the outcome of a write, which is its order if it succeeded.
    pub fn end_write(&self, (sent, before): (KeyState, Known), outcome: Result<u64, ErrorKind>) -> Verdict {
        let mut entry = self.entry(sent.id);
        let verdict = match outcome {
            // The version stays open, because the write may still take effect.
            Err(ErrorKind::Unknown) => return Verdict::Right,
            // A write must be ordered after everything that was known when it began.
            Ok(order) if order <= before.order => Verdict::Lost,
            Ok(order) => entry.record_order(sent.issued, order),
            // The write was rejected, yet a read has returned its value.
            Err(_) if entry.state.current == sent.issued => Verdict::Wrong,
            Err(_) => {
                entry.rejected.insert(sent.issued);
                Verdict::Right
            }
        };
        entry.open.remove(&sent.issued);
        if entry.open.is_empty() {
            // An emptied set keeps its last node, which would nearly double the memory of an inserted key.
            entry.open = BTreeSet::new();
        }
        verdict
    }

    /// Returns the key's shard and a snapshot of what is known about the key, to pass to `end_read`.
    pub fn begin_read(&self, id: u32) -> (u32, Known) {
        let entry = self.entry(id);
        (entry.state.shard, entry.known())
    }

    /// Verifies the result of a linearizable read.
    pub fn end_read(&self, id: u32, before: Known, found: Option<&Versioned>) -> Verdict {
        let Some(&Versioned { version: order, ref value }) = found else {
            return if before.version == 0 { Verdict::Right } else { Verdict::Lost };
        };
        let (Some(version @ 1..), Some(mut entry)) = (version_of(id, value, self.payload), self.find(id))
        else {
            return Verdict::Wrong;
        };

        if version > entry.state.issued || entry.rejected.contains(&version) {
            Verdict::Wrong
        } else if version != before.version && (order <= before.order || version < before.open_from) {
            Verdict::Lost
        } else {
            entry.record_order(version, order)
        }
    }

    /// Verifies the rows of a scan.
    ///
    /// `expected` holds the first `limit` keys at or after `start` that existed when the scan began. Keys that were
    /// inserted since then may also appear, and may push the last expected keys beyond the limit.
    pub fn end_scan(
        &self,
        start: &[u8],
        limit: usize,
        expected: &[([u8; KEY_LEN], Known)],
        rows: &[Row],
    ) -> Verdict {
        let begins_early = rows.first().is_some_and(|row| *row.key < *start);
        if rows.len() > limit || begins_early || !rows.is_sorted_by(|a, b| a.key < b.key) {
            return Verdict::Wrong;
        }

        let mut expected = expected.iter().peekable();
        for row in rows {
            let Some(id) = id_of(&row.key) else { return Verdict::Wrong };
            let verdict = match expected.next_if(|(key, _)| key[..] <= *row.key) {
                // The scan skipped a key that must exist.
                Some((key, _)) if key[..] != *row.key => Verdict::Lost,
                Some((_, before)) => self.end_read(id, *before, Some(&row.value)),
                // The key was inserted during the scan.
                None => self.end_read(id, Known::default(), Some(&row.value)),
            };
            if verdict != Verdict::Right {
                return verdict;
            }
        }

        if rows.len() < limit && expected.peek().is_some() { Verdict::Lost } else { Verdict::Right }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load::workload::{fill_value, key};
    use Verdict::{Lost, Right, Wrong};

    /// A ledger of four keys that each hold version 2.
    fn ledger() -> Ledger {
        let mut expected_keys = ExpectedKeys::new(4, |_| 0);
        for state in expected_keys.keys.iter_mut() {
            state.current = 2;
            state.issued = 2;
        }
        Ledger::new(&expected_keys, 16)
    }

    fn found(id: u32, version: u32, order: u64) -> Versioned {
        let mut value = vec![0; 16];
        fill_value(id, version, &mut value);
        Versioned { version: order, value: value.into() }
    }

    fn read(ledger: &Ledger, version: u32, order: u64) -> Verdict {
        ledger.end_read(0, ledger.begin_read(0).1, Some(&found(0, version, order)))
    }

    #[test]
    fn ledger_accepts_either_order_of_concurrent_writes_but_no_stale_read() {
        let ledger = ledger();
        assert_eq!(read(&ledger, 1, 5), Lost);
        let three = ledger.begin_write(0);
        let four = ledger.begin_write(0);
        let early = ledger.begin_read(0).1;
        assert_eq!([read(&ledger, 4, 20), read(&ledger, 3, 21), read(&ledger, 4, 20)], [Right, Right, Lost]);
        assert_eq!([ledger.end_write(three, Ok(21)), ledger.end_write(four, Ok(20))], [Right, Right]);
        assert_eq!(ledger.end_read(0, early, Some(&found(0, 2, 10))), Right);
        assert_eq!([ledger.end_read(0, early, None), read(&ledger, 2, 10)], [Lost, Lost]);
        assert_eq!(ledger.end_write(ledger.begin_write(0), Ok(19)), Lost);
        assert_eq!(ledger.into_expected_keys().keys[0].current, 3);
    }

    #[test]
    fn ledger_accepts_read_of_unknown_write_but_not_of_rejected_or_unsent_one() {
        let ledger = ledger();
        for kind in [ErrorKind::Unknown, ErrorKind::Unknown, ErrorKind::Busy] {
            ledger.end_write(ledger.begin_write(0), Err(kind));
        }
        assert_eq!([6, 5, 4].map(|version| read(&ledger, version, 20)), [Wrong, Wrong, Right]);
        assert_eq!(ledger.into_expected_keys().unknown[&0], [3]);
    }

    #[test]
    fn inserted_keys_never_move_and_keep_their_ids_across_chunks() {
        let ledger = ledger();
        let first = ledger.add(|id| id);
        let address = std::ptr::from_ref(&*ledger.entry(first));
        for _ in 0..2 * Inserted::CHUNK_LEN {
            let id = ledger.add(|id| id);
            assert_eq!(ledger.begin_read(id).0, id);
        }
        assert_eq!(std::ptr::from_ref(&*ledger.entry(first)), address);
        let count = 5 + 2 * Inserted::CHUNK_LEN as u32;
        assert!(ledger.find(count).is_none());
        assert!(ledger.into_expected_keys().keys.iter().map(|key| key.id).eq(0..count));
    }

    #[test]
    fn ledger_detects_missing_stale_duplicate_and_excess_rows_in_a_scan() {
        let ledger = ledger();
        let mut ids = [0, 1, 2, 3];
        ids.sort_by_key(|&id| key(id));
        // The second key is inserted while the scan runs.
        let expected = [0, 2, 3].map(|index| (key(ids[index]), ledger.begin_read(ids[index]).1));
        let scan = |indexes: &[usize], version| {
            let row =
                |&at: &usize| Row { key: key(ids[at]).to_vec().into(), value: found(ids[at], version, 9) };
            ledger.end_scan(&[], 3, &expected, &indexes.iter().map(row).collect::<Vec<_>>())
        };
        assert_eq!([scan(&[0, 2, 3], 2), scan(&[0, 1, 2], 2)], [Right; 2]);
        assert_eq!([scan(&[0, 1, 3], 2), scan(&[0, 2], 2), scan(&[0, 2, 3], 1)], [Lost; 3]);
        assert_eq!([scan(&[0, 2, 2], 2), scan(&[0, 1, 2, 3], 2)], [Wrong; 2]);
    }
}
