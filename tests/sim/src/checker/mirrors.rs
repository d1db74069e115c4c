//! Checks the events of watches, and the deletes of expiry, against the history of each row.
//!
//! The history is taken from the state machines' rows after each write, so it is independent of the shards' change
//! buffers. Each consumer applies its events to a `Mirror` of the watched rows. The properties are:
//!
//! - After each event, the mirror holds each key as it was at the cursor's version for that key.
//! - The cursor passes a change of a key only with the event for that change, and only once. `Rows` and `Gap`
//!   events are the exceptions.
//! - No event names a key that is not watched.
//! - No row expires early. `transactions/expiry.rs` checks this with the ages from `RowHistory`.

use super::Violation;
use bytes::Bytes;
use floe_core::watch::{Change, Cursor, Event};
use floe_raft::Nanos;
use floe_shard::transaction::Span;
use floe_shard::{KeyRange, Row, Versioned};
use std::collections::BTreeMap;

/// For each key and version, the row and the time at which a state machine first had it. A row's own version is
/// lower than the version that it is filed under only if a recovery has brought it back.
#[derive(Default)]
pub struct RowHistory(BTreeMap<Bytes, BTreeMap<u64, (Option<Versioned>, Nanos)>>);

impl RowHistory {
    /// Records the rows of a range after a write that no state machine had applied before. Returns the keys that
    /// the write has deleted, each with the age of its row.
    pub fn on_written(
        &mut self,
        now: Nanos,
        version: u64,
        range: &KeyRange,
        rows: &[Row],
    ) -> Vec<(Bytes, Nanos)> {
        for Row { key, value } in rows.iter().filter(|row| row.value.version == version) {
            self.0.entry(key.clone()).or_default().entry(version).or_insert((Some(value.clone()), now));
        }
        let mut deleted = Vec::new();
        for (key, history) in self.0.iter_mut().filter(|(key, _)| range.contains(key)) {
            if let Some((_, (Some(_), since))) = history.last_key_value().filter(|last| *last.0 < version)
                && rows.binary_search_by(|row| row.key.cmp(key)).is_err()
            {
                deleted.push((key.clone(), now - since));
                history.insert(version, (None, now));
            }
        }
        deleted
    }

    /// Records the rows of a range that a recovery has rolled back, and that continues from `version`. Returns the
    /// keys whose rows have changed.
    pub fn on_rolled_back(&mut self, now: Nanos, version: u64, range: &KeyRange, rows: &[Row]) -> Vec<Bytes> {
        let mut changed = Vec::new();
        for row in rows {
            self.0.entry(row.key.clone()).or_default();
        }
        for (key, history) in self.0.iter_mut().filter(|(key, _)| range.contains(key)) {
            let row = rows.iter().find(|row| row.key == key).map(|row| row.value.clone());
            if history.last_key_value().and_then(|(_, (last, _))| last.as_ref()) != row.as_ref() {
                // A restored row is as old as its original write. One that was never applied before may have any
                // age.
                let written_at = match &row {
                    Some(row) => history.get(&row.version).map_or(0, |(_, written_at)| *written_at),
                    None => now,
                };
                history.insert(version, (row, written_at));
                changed.push(key.clone());
            }
        }
        changed
    }

    /// A key's row as of a version.
    pub fn row_at(&self, key: &Bytes, version: u64) -> Option<Versioned> {
        let (_, (row, _)) = self.0.get(key)?.range(..=version).next_back()?;
        row.clone()
    }
}

/// A consumer's copy of the rows that it watches.
pub struct Mirror {
    /// The watched range.
    pub range: KeyRange,
    /// The rows as of the cursor.
    pub rows: BTreeMap<Bytes, Versioned>,
    /// The cursor's text; empty before the first event.
    pub cursor: String,
}

/// Parses a cursor's text, and returns a function that gives the cursor's version for a key.
fn versions_in(cursor: &str) -> impl Fn(&Bytes) -> Option<u64> {
    let pieces = Vec::from_iter(cursor.split('.').filter_map(|piece| piece.split_once('-')));
    move |key| {
        let key = format!("{key:x}");
        u64::from_str_radix(pieces.iter().rfind(|(start, _)| **start <= *key)?.1, 16).ok()
    }
}

/// The lowest version that a cursor's text gives any key of a range.
pub fn lowest_version(cursor: &str, range: &KeyRange) -> Option<u64> {
    let start = format!("{:x}", range.start);
    let end = format!("{:x}", range.end);
    let pieces = cursor.split('.').filter_map(|piece| piece.split_once('-'));
    let further = pieces.filter(|(first, _)| *start < **first && (end.is_empty() || **first < *end));
    let versions = further.filter_map(|(_, version)| u64::from_str_radix(version, 16).ok());
    versions.chain(versions_in(cursor)(&range.start)).min()
}

impl Mirror {
    /// Applies an event, and checks the mirror against the history. `cursor` is the stream's cursor after the
    /// event.
    ///
    /// # Errors
    /// Returns a violation of one of the properties in the module's header.
    pub fn apply_and_check(
        &mut self,
        event: &Event,
        cursor: &Cursor,
        history: &RowHistory,
    ) -> Result<(), Violation> {
        let named = self.apply(event);
        let former = std::mem::replace(&mut self.cursor, cursor.to_string());
        let violation = |property, what: String| {
            Err(Violation::new(property, format!("{what} after {event:?}, from {former} to {cursor}")))
        };
        if let Some(unwatched) = named.iter().find(|range| !self.range.covers(range)) {
            return violation("only watched keys", format!("{unwatched:?}"));
        }

        let before = versions_in(&former);
        let after = versions_in(&self.cursor);
        for (key, changes) in history.0.iter().filter(|(key, _)| self.range.contains(key)) {
            let before = before(key);
            let after = after(key);
            // These are the changes of this key that the cursor has just moved past.
            let later_versions = changes.range(before.unwrap_or(0) + 1..).map(|(version, _)| *version);
            let mut passed = later_versions.take_while(|version| Some(*version) <= after);
            let is_in_order = match event {
                _ if !named.iter().any(|range| range.contains(key)) => {
                    before <= after && passed.next().is_none()
                }
                Event::Changes { version, .. } => {
                    before.is_some_and(|before| before < *version) && passed.all(|passed| passed == *version)
                }
                Event::Rows { .. } => before.is_none() && after.is_some(),
                _ => after.is_none(),
            };
            if !is_in_order {
                return violation("each change once", format!("{key:?} has {:x?}", changes.keys()));
            }
            if let Some(row) = after.map(|version| history.row_at(key, version))
                && row.as_ref() != self.rows.get(key)
            {
                return violation("mirror", format!("{key:?} is {:?}, not {row:?},", self.rows.get(key)));
            }
        }
        Ok(())
    }

    /// Applies an event to the rows, and returns the key ranges that it names.
    fn apply(&mut self, event: &Event) -> Vec<KeyRange> {
        let mut replace = |range: KeyRange, rows: &[Row]| {
            self.rows.retain(|key, _| !range.contains(key));
            self.rows.extend(rows.iter().map(|row| (row.key.clone(), row.value.clone())));
            range
        };
        let only = |key: &Bytes| Span::Key(key.into()).to_range();
        match *event {
            Event::Rows { ref range, ref rows } => vec![replace(range.clone(), rows)],
            Event::Gap { ref range } => vec![range.clone()],
            Event::Changes { version, ref changes } => {
                Vec::from_iter(changes.iter().map(|change| match change.clone() {
                    Change::Put { key, value } => {
                        replace(only(&key), &[Row { key, value: Versioned { version, value } }])
                    }
                    Change::Delete { key } => replace(only(&key), &[]),
                    Change::DeleteRange { range } => replace(range, &[]),
                    other => unreachable!("the checker doesn't know {other:?}"),
                }))
            }
            _ => Vec::new(),
        }
    }
}
