//! A long entry costs no election. Its core does nothing else while it applies the entry, so the core *announces a
//! pause* in its heartbeats, from when the entry is in its log until it is applied. Peers then wait that much longer.

use crate::table::Table;
use floe_raft::{Entries, Index, Nanos};
use std::collections::BTreeMap;

/// A shorter entry is applied within a heartbeat interval, whatever it holds.
const LONG_BYTES_MIN: usize = 256 << 10;
/// The densest batches take about 30 ns per byte. Others may be using the processor, too.
const NS_PER_BYTE: Nanos = 128;

/// The replicas that have long entries to apply: by slot, the last one's index and the longest one's pause.
#[derive(Default)]
pub(super) struct Pauses(BTreeMap<usize, (Index, Nanos)>);

impl Pauses {
    /// These entries have entered a replica's log. Returns whether a long one is among them.
    pub(super) fn note(&mut self, slot: usize, entries: Entries<'_>) -> bool {
        let mut has_long = false;
        for entry in entries.iter().filter(|entry| entry.data.len() >= LONG_BYTES_MIN) {
            let (index, pause) = self.0.entry(slot).or_default();
            (*index, *pause) = (entry.mark.index, (entry.data.len() as Nanos * NS_PER_BYTE).max(*pause));
            has_long = true;
        }
        has_long
    }

    /// The longest pause that is still ahead. A turn applies one long entry at most.
    pub(super) fn longest_ahead(&mut self, table: &Table) -> Nanos {
        self.0.retain(|&slot, &mut (index, _)| {
            let replica = &table[slot];
            replica.takes_part()
                && (replica.applied.index + 1..=replica.raft.last_mark().index).contains(&index)
        });
        self.0.values().map(|&(_, pause)| pause).max().unwrap_or(0)
    }
}
