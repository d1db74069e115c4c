//! Keeps large entries from causing elections.
//!
//! A core does nothing else while it applies an entry, so a large one delays its heartbeats. From when such an
//! entry is appended until it is applied, the core therefore *announces a pause* in its heartbeats, and its peers
//! wait that much longer before they suspect it.

use crate::replica::table::ReplicaTable;
use floe_raft::{Entries, Index, Nanos};
use std::collections::BTreeMap;

/// Any entry smaller than this is applied within a heartbeat interval.
const LONG_BYTES_MIN: usize = 256 << 10;
/// The estimated time to apply one byte. The densest batches take about 30 ns, and the rest is a margin for a
/// shared CPU.
const NS_PER_BYTE: Nanos = 128;

/// The replicas with large entries to apply, by slot: the index of the last such entry, and the pause for the
/// largest.
#[derive(Default)]
pub(super) struct Pauses(BTreeMap<usize, (Index, Nanos)>);

impl Pauses {
    /// Records entries that were appended to a replica's log. Returns whether any of them is large.
    pub(super) fn record(&mut self, slot: usize, entries: Entries<'_>) -> bool {
        let mut has_long = false;
        for entry in entries.iter().filter(|entry| entry.data.len() >= LONG_BYTES_MIN) {
            let (index, pause) = self.0.entry(slot).or_default();
            *index = entry.mark.index;
            *pause = (entry.data.len() as Nanos * NS_PER_BYTE).max(*pause);
            has_long = true;
        }
        has_long
    }

    /// Returns the longest pause that is still ahead. Pauses do not add up, because a turn applies at most one
    /// large entry.
    pub(super) fn longest_ahead(&mut self, table: &ReplicaTable) -> Nanos {
        // Forget the entries that have been applied or truncated.
        self.0.retain(|&slot, &mut (index, _)| {
            let replica = &table[slot];
            replica.is_participating()
                && (replica.applied.index + 1..=replica.raft.last_mark().index).contains(&index)
        });
        self.0.values().map(|&(_, pause)| pause).max().unwrap_or(0)
    }
}
