//! What keys may hold while many callers write and read them at once.
//!
//! Writes that overlap may take effect in any order. The engine names the order that it chose: each acknowledgement
//! and each value read carries the engine's version, here called *order*. A caller notes what is known of a key
//! before it calls ([`Known`]). The answer must not be older than that.

use crate::load::caller::Book;
use crate::load::tally::ErrorKind;
use crate::load::workload::{KEY_LEN, KeyState, Verdict, id_of, version_of};
use floe::{Row, Versioned};
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use std::collections::BTreeSet;

/// What was known of a key when a call began. The default is that of a key that nobody had written.
#[derive(Clone, Copy, Debug, Default)]
pub struct Known {
    /// The newest version that was acknowledged or read; 0 = none.
    version: u32,
    /// The order of that version; 0 = not seen yet.
    order: u64,
    /// The oldest version that could still take effect.
    open_from: u32,
}

struct Entry {
    state: KeyState,
    /// The order of `state.current`.
    order: u64,
    /// Versions that are under way or of unknown outcome.
    open: BTreeSet<u32>,
    /// Versions that must never show.
    refused: BTreeSet<u32>,
}

impl Entry {
    fn new(state: KeyState, open: BTreeSet<u32>) -> Self {
        Self { state, order: 0, open, refused: BTreeSet::new() }
    }

    fn known(&self) -> Known {
        let open_from = self.open.first().copied().unwrap_or(self.state.issued + 1);
        Known { version: self.state.current, order: self.order, open_from }
    }

    /// Learns that `version` took effect as `order`, unless that contradicts what is known.
    fn learn(&mut self, version: u32, order: u64) -> Verdict {
        let fits = if version == self.state.current {
            self.order == 0 || self.order == order
        } else {
            order < self.order || order > self.order && self.open.contains(&version)
        };
        if !fits {
            return Verdict::Wrong;
        }
        if order > self.order {
            (self.state.current, self.order) = (version, order);
        }
        Verdict::Right
    }
}

/// All keys during a phase, for any thread.
pub struct Ledger {
    /// The keys that the phase began with.
    loaded: Vec<Mutex<Entry>>,
    /// The keys with the numbers after them.
    inserted: Mutex<Vec<Entry>>,
    payload: usize,
}

impl Ledger {
    /// Begins with what `book` knows.
    pub fn new(book: &Book, payload: usize) -> Self {
        let open = |id| book.unknown.get(&id).into_iter().flatten().copied().collect();
        let loaded = book.keys.iter().map(|&state| Mutex::new(Entry::new(state, open(state.id)))).collect();
        Self { loaded, inserted: Mutex::default(), payload }
    }

    /// What is known once all calls have ended.
    pub fn into_book(self) -> Book {
        let mut book = Book::new(0, |_| 0);
        let entries = self.loaded.into_iter().map(Mutex::into_inner).chain(self.inserted.into_inner());
        for Entry { state, mut open, .. } in entries {
            open.remove(&state.current);
            if !open.is_empty() {
                book.unknown.insert(state.id, open.into_iter().collect());
            }
            book.keys.push(state);
        }
        book
    }

    /// Adds a key without a value, and returns its number.
    pub fn add(&self, shard_of: impl FnOnce(u32) -> u32) -> u32 {
        let mut inserted = self.inserted.lock();
        let id = u32::try_from(self.loaded.len() + inserted.len()).expect("memory ends before 2^32 keys");
        inserted.push(Entry::new(KeyState::new(id, shard_of(id)), BTreeSet::new()));
        id
    }

    fn find(&self, id: u32) -> Option<MappedMutexGuard<'_, Entry>> {
        match (id as usize).checked_sub(self.loaded.len()) {
            None => Some(MutexGuard::map(self.loaded[id as usize].lock(), |entry| entry)),
            Some(place) => MutexGuard::try_map(self.inserted.lock(), |all| all.get_mut(place)).ok(),
        }
    }

    fn entry(&self, id: u32) -> MappedMutexGuard<'_, Entry> {
        self.find(id).expect("callers choose among the ledger's keys")
    }

    /// Issues a key's next version.
    pub fn begin_write(&self, id: u32) -> (KeyState, Known) {
        let entry = &mut *self.entry(id);
        entry.state.issued += 1;
        entry.open.insert(entry.state.issued);
        (entry.state, entry.known())
    }

    /// Judges the outcome of a write.
    pub fn end_write(&self, (sent, before): (KeyState, Known), outcome: Result<u64, ErrorKind>) -> Verdict {
        let mut entry = self.entry(sent.id);
        let verdict = match outcome {
            Err(ErrorKind::Unknown) => return Verdict::Right,
            Ok(order) if order <= before.order => Verdict::Lost,
            Ok(order) => entry.learn(sent.issued, order),
            Err(_) if entry.state.current == sent.issued => Verdict::Wrong,
            Err(_) => {
                entry.refused.insert(sent.issued);
                Verdict::Right
            }
        };
        entry.open.remove(&sent.issued);
        verdict
    }

    /// The key's shard, and what is known of the key now.
    pub fn begin_read(&self, id: u32) -> (u32, Known) {
        let entry = self.entry(id);
        (entry.state.shard, entry.known())
    }

    /// Judges what a linearizable read found.
    pub fn end_read(&self, id: u32, before: Known, found: Option<&Versioned>) -> Verdict {
        let Some(&Versioned { version: order, ref value }) = found else {
            return if before.version == 0 { Verdict::Right } else { Verdict::Lost };
        };
        let (Some(version @ 1..), Some(mut entry)) = (version_of(id, value, self.payload), self.find(id))
        else {
            return Verdict::Wrong;
        };
        if version > entry.state.issued || entry.refused.contains(&version) {
            Verdict::Wrong
        } else if version != before.version && (order <= before.order || version < before.open_from) {
            Verdict::Lost
        } else {
            entry.learn(version, order)
        }
    }

    /// Judges the rows of a scan. `expected` holds the first `limit` keys from `start` on that existed when the scan
    /// began. Newer keys may push the last of them out.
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
                Some((key, _)) if key[..] != *row.key => Verdict::Lost,
                Some((_, before)) => self.end_read(id, *before, Some(&row.value)),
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

    /// Four keys that hold version 2.
    fn ledger() -> Ledger {
        let mut book = Book::new(4, |_| 0);
        book.keys.iter_mut().for_each(|state| (state.current, state.issued) = (2, 2));
        Ledger::new(&book, 16)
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
    fn writes_that_overlap_take_either_order_but_no_read_goes_back() {
        let ledger = ledger();
        assert_eq!(read(&ledger, 1, 5), Lost);
        let (three, four, early) = (ledger.begin_write(0), ledger.begin_write(0), ledger.begin_read(0).1);
        assert_eq!([read(&ledger, 4, 20), read(&ledger, 3, 21), read(&ledger, 4, 20)], [Right, Right, Lost]);
        assert_eq!([ledger.end_write(three, Ok(21)), ledger.end_write(four, Ok(20))], [Right, Right]);
        assert_eq!(ledger.end_read(0, early, Some(&found(0, 2, 10))), Right);
        assert_eq!([ledger.end_read(0, early, None), read(&ledger, 2, 10)], [Lost, Lost]);
        assert_eq!(ledger.end_write(ledger.begin_write(0), Ok(19)), Lost);
        assert_eq!(ledger.into_book().keys[0].current, 3);
    }

    #[test]
    fn a_write_of_unknown_outcome_may_show_and_a_refused_or_invented_one_may_not() {
        let ledger = ledger();
        for kind in [ErrorKind::Unknown, ErrorKind::Unknown, ErrorKind::Busy] {
            ledger.end_write(ledger.begin_write(0), Err(kind));
        }
        assert_eq!([6, 5, 4].map(|version| read(&ledger, version, 20)), [Wrong, Wrong, Right]);
        assert_eq!(ledger.into_book().unknown[&0], [3]);
    }

    #[test]
    fn a_scan_has_every_row_once_and_in_order() {
        let ledger = ledger();
        let mut ids = [0, 1, 2, 3];
        ids.sort_by_key(|&id| key(id));
        // The second key is inserted while the scan runs.
        let expected = [0, 2, 3].map(|place| (key(ids[place]), ledger.begin_read(ids[place]).1));
        let scan = |places: &[usize], version| {
            let row =
                |&at: &usize| Row { key: key(ids[at]).to_vec().into(), value: found(ids[at], version, 9) };
            ledger.end_scan(&[], 3, &expected, &places.iter().map(row).collect::<Vec<_>>())
        };
        assert_eq!([scan(&[0, 2, 3], 2), scan(&[0, 1, 2], 2)], [Right; 2]);
        assert_eq!([scan(&[0, 1, 3], 2), scan(&[0, 2], 2), scan(&[0, 2, 3], 1)], [Lost; 3]);
        assert_eq!([scan(&[0, 2, 2], 2), scan(&[0, 1, 2, 3], 2)], [Wrong; 2]);
    }
}
