//! The soak's watch of all keys, which keeps the version of each row and verifies each event.
//!
//! A put must have an intact value and be newer than what the mirror has, and only rows with a TTL may be deleted.
//! The watch reloads the rows after a gap, so the mirror must end up with the last value of every key.

use super::mix::is_expiring;
use crate::harness::traffic::PAYLOAD;
use crate::load::caller::Caller;
use crate::load::workload::{id_of, version_of};
use floe::Client;
use floe::watch::{Change, Event};
use parking_lot::Mutex;
use serde::Serialize;
use std::sync::atomic::{AtomicBool, Ordering};

/// What the watch has delivered.
#[derive(Default, Serialize)]
pub struct WatchCounts {
    pub puts: u64,
    /// Deletes of rows with a TTL.
    pub expired: u64,
    pub gaps: u64,
    pub errors: u64,
    /// Rows and changes that were corrupt, repeated, out of order or never written.
    pub wrong: u64,
}

#[derive(Clone, Copy, Default)]
struct MirroredRow {
    /// The benchmark's version, which is embedded in the value.
    version: u32,
    /// Floe's version of the row.
    order: u64,
}

/// The rows of the callers' keys, by id.
pub struct Mirror(Mutex<Vec<MirroredRow>>);

impl Mirror {
    pub fn new(callers: &[Caller]) -> Self {
        let keys = callers.iter().map(|caller| caller.keys.len()).sum();
        Self(Mutex::new(vec![MirroredRow::default(); keys]))
    }

    /// Applies events until the first one after `is_over` was set, or until the watch fails permanently.
    pub fn follow(&self, client: &Client, is_over: &AtomicBool) -> WatchCounts {
        let mut counts = WatchCounts::default();
        for event in client.watch(..) {
            match event {
                Ok(event) => self.apply(&event, &mut counts),
                Err(error) => {
                    eprintln!("{:>14}  {error}", "watch");
                    counts.errors += 1;
                }
            }
            if is_over.load(Ordering::Relaxed) {
                break;
            }
        }
        counts
    }

    /// The number of keys whose last value the mirror does not have. Writes with an unknown outcome may still arrive.
    pub fn stale_keys(&self, callers: &[Caller]) -> usize {
        let rows = self.0.lock();
        let mut stale = 0;
        for caller in callers {
            for key in &caller.keys {
                let version = rows[key.id as usize].version;
                let is_unknown =
                    caller.unknown.get(&key.id).is_some_and(|unknown| unknown.contains(&version));
                stale += usize::from(version != key.current && !is_unknown);
            }
        }
        stale
    }

    fn apply(&self, event: &Event, counts: &mut WatchCounts) {
        match event {
            Event::Rows { rows, .. } => {
                for row in rows.iter().filter(|row| !is_expiring(&row.key)) {
                    // After a gap, the mirror may already have this version.
                    let replaced = self.store(&row.key, &row.value.value, row.value.version);
                    counts.wrong += u64::from(replaced.is_none_or(|order| order > row.value.version));
                }
            }
            Event::Changes { version, changes, .. } => {
                for change in changes {
                    match change {
                        Change::Put { key, .. } if is_expiring(key) => counts.puts += 1,
                        Change::Put { key, value, .. } => {
                            counts.puts += 1;
                            let replaced = self.store(key, value, *version);
                            counts.wrong += u64::from(replaced.is_none_or(|order| order >= *version));
                        }
                        Change::Delete { key, .. } if is_expiring(key) => counts.expired += 1,
                        _ => counts.wrong += 1,
                    }
                }
            }
            Event::Gap { .. } => counts.gaps += 1,
            _ => {}
        }
    }

    /// Stores a row, and returns the order of the one that it replaces. Returns `None` if no caller wrote this row.
    fn store(&self, key: &[u8], value: &[u8], order: u64) -> Option<u64> {
        let id = id_of(key)?;
        let version = version_of(id, value, PAYLOAD)?;
        let mut rows = self.0.lock();
        Some(std::mem::replace(rows.get_mut(id as usize)?, MirroredRow { version, order }).order)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load::caller::ExpectedKeys;
    use crate::load::workload::{fill_value, key};

    #[test]
    fn mirror_detects_missing_repeated_and_corrupt_changes_and_deleted_rows() {
        let mut callers = ExpectedKeys::new(1, |_| 0).distribute(1);
        callers[0].keys[0].current = 2;
        let mirror = Mirror::new(&callers);
        let put = |version| {
            let mut value = vec![0; PAYLOAD];
            fill_value(0, version, &mut value);
            Change::Put { key: key(0).to_vec().into(), value: value.into() }
        };
        let wrong_in = |version, change| {
            let mut counts = WatchCounts::default();
            mirror.apply(&Event::Changes { version, changes: vec![change] }, &mut counts);
            counts.wrong
        };
        assert_eq!((wrong_in(10, put(1)), mirror.stale_keys(&callers)), (0, 1));
        assert_eq!((wrong_in(11, put(2)), mirror.stale_keys(&callers)), (0, 0));
        assert_eq!(wrong_in(11, put(2)), 1);
        assert_eq!(wrong_in(12, Change::Put { key: key(0).to_vec().into(), value: "corrupt".into() }), 1);
        assert_eq!(wrong_in(13, Change::Delete { key: key(0).to_vec().into() }), 1);
        assert_eq!(wrong_in(14, Change::Delete { key: "expiring/1".into() }), 0);
    }
}
