//! The consistency rules between one shard's records, for example that entries leave no gap. The writer asserts
//! them before it appends a record, and recovery checks the same rules before it applies one.

use super::record::INDEX_MAX;
use super::{Record, ShardState};
use floe_raft::{Entries, Index, Mark, ReplicaId, Term};

/// The part of a shard's state that its next record is checked against. Invariant: `flushed.index <= last`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ShardBounds {
    pub replica: ReplicaId,
    pub flushed: Mark,
    pub last: Index,
    pub generation: u64,
    pub term: Term,
}

/// Whether a record changes anything.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RecordEffect {
    Applied,
    /// The record reports a flush of a state that a snapshot has since replaced.
    Ignored,
}

type CheckResult = Result<RecordEffect, &'static str>;

impl ShardBounds {
    /// The bounds of a complete state.
    pub fn of(state: &ShardState) -> Result<Self, &'static str> {
        if state.flushed.index > INDEX_MAX {
            return Err("the flushed index exceeds the maximum index");
        }
        check_contiguous(Entries::of(&state.entries), state.flushed.index + 1)?;
        if state.replica.get() < state.lowest_replica {
            return Err("a reset's replica id is below its own minimum replica id");
        }
        Ok(Self {
            replica: state.replica,
            flushed: state.flushed,
            last: state.flushed.index + state.entries.len() as u64,
            generation: state.generation,
            term: state.hard_state.term,
        })
    }

    /// Checks the shard's next record, and updates the bounds.
    pub fn step(&mut self, record: &Record) -> CheckResult {
        debug_assert!(self.flushed.index <= self.last, "flushed beyond the end of the Raft log: {self:?}");
        match record {
            Record::Entries { replica, entries, .. } => self.on_entries(*replica, Entries::of(entries)),
            Record::HardState { replica, state, .. } => {
                self.check_replica(*replica)?;
                if state.term < self.term {
                    return Err("a hard state's term decreases");
                }
                self.term = state.term;
                Ok(RecordEffect::Applied)
            }
            Record::TruncatePrefix { replica, flushed, generation, .. } => {
                self.on_truncate(*replica, *flushed, *generation)
            }
            Record::SnapshotInstall { replica, mark, generation, keep_suffix, .. } => {
                self.on_install(*replica, *mark, *generation, *keep_suffix)
            }
            Record::ShardReset(_)
            | Record::SnapshotReset(..)
            | Record::ShardTombstone { .. }
            | Record::Promise { .. } => {
                unreachable!("{record:?} doesn't depend on a shard's bounds")
            }
        }
    }

    fn check_replica(&self, replica: ReplicaId) -> Result<(), &'static str> {
        if replica == self.replica {
            Ok(())
        } else {
            Err("a record belongs to a different replica than its shard's last reset")
        }
    }

    /// [`ShardBounds::step`] for a record of entries.
    #[inline(always)]
    pub fn on_entries(&mut self, replica: ReplicaId, entries: Entries<'_>) -> CheckResult {
        self.check_replica(replica)?;
        let first = entries.iter().next().ok_or("an entries record is empty")?.mark.index;
        if first <= self.flushed.index {
            return Err("entries overwrite the flushed part of the Raft log");
        }
        if first > self.last + 1 {
            return Err("entries leave a gap in their shard's Raft log");
        }
        check_contiguous(entries, first)?;
        self.last = first + entries.len() as u64 - 1;
        Ok(RecordEffect::Applied)
    }

    fn on_truncate(&mut self, replica: ReplicaId, flushed: Mark, generation: u64) -> CheckResult {
        self.check_replica(replica)?;
        if generation < self.generation {
            return Ok(RecordEffect::Ignored);
        }
        if flushed.index < self.flushed.index {
            return Err("the flushed index decreases");
        }
        if flushed.index > self.last {
            return Err("the flushed index is beyond the end of the Raft log");
        }
        self.flushed = flushed;
        self.generation = generation;
        Ok(RecordEffect::Applied)
    }

    fn on_install(
        &mut self,
        replica: ReplicaId,
        mark: Mark,
        generation: u64,
        keep_suffix: bool,
    ) -> CheckResult {
        self.check_replica(replica)?;
        if generation < self.generation {
            return Err("a snapshot's generation decreases");
        }
        if mark.index > INDEX_MAX {
            return Err("a snapshot's index exceeds the maximum index");
        }
        if mark.index < self.flushed.index {
            return Err("a snapshot's index is below the flushed index");
        }
        if keep_suffix && mark.index > self.last {
            return Err("a snapshot keeps a suffix of the Raft log, but is beyond its end");
        }
        self.flushed = mark;
        self.generation = generation;
        self.last = if keep_suffix { self.last } else { mark.index };
        Ok(RecordEffect::Applied)
    }
}

/// Checks that entries start at `first` and have no gap, and that their terms never decrease.
#[inline(always)]
fn check_contiguous(entries: Entries<'_>, first: Index) -> Result<(), &'static str> {
    let mut term = 0;
    for (index, entry) in (first..).zip(entries.iter()) {
        if entry.mark.index != index {
            return Err("entry indexes are not contiguous");
        }
        if entry.mark.term < term {
            return Err("entry terms decrease");
        }
        term = entry.mark.term;
    }
    Ok(())
}
