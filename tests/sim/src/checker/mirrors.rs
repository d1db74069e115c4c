//! What a watch yields, and what expiry deletes, against the history of each row.
//!
//! The history comes from the machines' rows after each write, so it owes nothing to the shards' buffers.
//!
//! - After each event, a mirror has each key as it was at the version that the cursor gives that key.
//! - A cursor passes a key's change only with that change's event, and only once. Rows and gaps are the exceptions.
//! - No event names a key that isn't watched.
//! - No row expires early.

use super::Violation;
use bytes::Bytes;
use floe_core::watch::{Change, Cursor, Event};
use floe_raft::Nanos;
use floe_shard::transaction::Span;
use floe_shard::{KeyRange, Row, Versioned};
use std::collections::BTreeMap;

/// For each key and version, its row and when a machine has first had that. A row is older than its version here
/// only if a recovery has brought it back.
#[derive(Default)]
pub struct RowHistory(BTreeMap<Bytes, BTreeMap<u64, (Option<Versioned>, Nanos)>>);

impl RowHistory {
    /// Takes all rows of a range after a write that no machine had applied before. Returns the keys that it has
    /// deleted, each with the age of its row.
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

    /// Takes all rows of a range that a recovery has rewound, and that continues from `version`.
    pub fn on_rewound(&mut self, now: Nanos, version: u64, range: &KeyRange, rows: &[Row]) {
        for row in rows {
            self.0.entry(row.key.clone()).or_default();
        }
        for (key, history) in self.0.iter_mut().filter(|(key, _)| range.contains(key)) {
            let row = rows.iter().find(|row| row.key == key).map(|row| row.value.clone());
            if history.last_key_value().and_then(|(_, (last, _))| last.as_ref()) != row.as_ref() {
                // A row that comes back is as old as its write. One that was never applied before may have any age.
                let written_at =
                    row.as_ref().map_or(now, |row| history.get(&row.version).map_or(0, |it| it.1));
                history.insert(version, (row, written_at));
            }
        }
    }

    /// A key's row as of a version.
    pub fn row_at(&self, key: &Bytes, version: u64) -> Option<Versioned> {
        let (_, (row, _)) = self.0.get(key)?.range(..=version).next_back()?;
        row.clone()
    }
}

/// What a consumer keeps.
pub struct Mirror {
    /// What it watches.
    pub range: KeyRange,
    /// As of the cursor.
    pub rows: BTreeMap<Bytes, Versioned>,
    /// The cursor's text; empty before the first event.
    pub cursor: String,
}

/// Reads a cursor's text. Returns what gives a key's version.
fn versions_in(cursor: &str) -> impl Fn(&Bytes) -> Option<u64> {
    let pieces = Vec::from_iter(cursor.split('.').filter_map(|piece| piece.split_once('-')));
    move |key| {
        let key = format!("{key:x}");
        u64::from_str_radix(pieces.iter().rfind(|(start, _)| **start <= *key)?.1, 16).ok()
    }
}

/// The lowest version that a cursor's text gives any key of a range.
pub fn lowest_version(cursor: &str, range: &KeyRange) -> Option<u64> {
    let (start, end) = (format!("{:x}", range.start), format!("{:x}", range.end));
    let pieces = cursor.split('.').filter_map(|piece| piece.split_once('-'));
    let further = pieces.filter(|(first, _)| *start < **first && (end.is_empty() || **first < *end));
    let versions = further.filter_map(|(_, version)| u64::from_str_radix(version, 16).ok());
    versions.chain(versions_in(cursor)(&range.start)).min()
}

impl Mirror {
    /// Applies an event, after which the stream has this cursor.
    ///
    /// # Errors
    /// The promise that was broken.
    pub fn follow(&mut self, event: &Event, cursor: &Cursor, history: &RowHistory) -> Result<(), Violation> {
        let (named, former) = (self.apply(event), std::mem::replace(&mut self.cursor, cursor.to_string()));
        let broken = |property, what: String| {
            Err(Violation::new(property, format!("{what} after {event:?}, from {former} to {cursor}")))
        };
        if let Some(stray) = named.iter().find(|range| !self.range.covers(range)) {
            return broken("only watched keys", format!("{stray:?}"));
        }
        let (before, after) = (versions_in(&former), versions_in(&self.cursor));
        for (key, changes) in history.0.iter().filter(|(key, _)| self.range.contains(key)) {
            let (before, after) = (before(key), after(key));
            let mut passed =
                changes.range(before.unwrap_or(0) + 1..).map(|it| *it.0).take_while(|it| Some(*it) <= after);
            let is_in_order = match event {
                _ if !named.iter().any(|range| range.contains(key)) => {
                    before <= after && passed.next().is_none()
                }
                Event::Changes { version, .. } => {
                    before.is_some_and(|it| it < *version) && passed.all(|it| it == *version)
                }
                Event::Rows { .. } => before.is_none() && after.is_some(),
                _ => after.is_none(),
            };
            if !is_in_order {
                return broken("each change once", format!("{key:?} has {:x?}", changes.keys()));
            }
            if let Some(row) = after.map(|version| history.row_at(key, version))
                && row.as_ref() != self.rows.get(key)
            {
                return broken("mirror", format!("{key:?} is {:?}, not {row:?},", self.rows.get(key)));
            }
        }
        Ok(())
    }

    /// Returns the keys that the event names.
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
